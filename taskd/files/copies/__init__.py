"""Copies of the directory of a task with `resume`: their format, and how they are made and restored."""
