"""The API's HTTP server: sockets and caller authentication."""
