"""The operating system, as several programs of taskd use it: paths, processes, users, and calls that may hang."""
