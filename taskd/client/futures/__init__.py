"""Functions of a program or a notebook on all machines, as with `concurrent.futures`."""
