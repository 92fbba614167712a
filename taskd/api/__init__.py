"""The client API: JSON over HTTP, on the Unix socket and over HTTPS."""
