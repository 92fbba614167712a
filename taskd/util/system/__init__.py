"""Operating system helpers shared by taskd's processes: paths, processes, users and calls that may hang."""
