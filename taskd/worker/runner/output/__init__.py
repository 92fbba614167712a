"""Stores and reads the output of attempts on a worker."""
