"""The file server, a process that stores task files and transfers them between nodes."""
