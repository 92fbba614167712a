"""Python handlers: the process pool and call dispatch."""
