"""Task runners for commands, Python handlers, functions and HTTP calls, and storage for their output."""
