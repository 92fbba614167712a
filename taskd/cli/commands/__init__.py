"""One module for each command of `taskd`."""
