"""The HTTP server of the API: its sockets, and who a caller is."""
