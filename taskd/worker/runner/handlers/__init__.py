"""Python handlers: their processes, and the calls that these get."""
