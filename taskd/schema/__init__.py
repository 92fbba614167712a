"""The JSON of the API, for the daemon and for its clients: strict requests, and lenient answers."""
