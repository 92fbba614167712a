"""Helpers shared by all packages: value formats, operating system calls and local IPC."""
