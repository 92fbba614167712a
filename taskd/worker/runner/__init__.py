"""The runners of a worker: they run commands, Python handlers, functions and HTTP calls, and keep the output."""
