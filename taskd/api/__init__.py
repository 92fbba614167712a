"""The API for clients: HTTP and JSON on the Unix socket, and over HTTPS."""
