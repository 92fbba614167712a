"""Formats and handling for task input files and results."""
