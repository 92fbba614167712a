"""The API's JSON schemas, shared by the daemon and its clients. Requests are strict; responses are lenient."""
