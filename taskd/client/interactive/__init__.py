"""The client's end of streams into a running command: terminals, processes with pipes, and forwarded ports.

Slurm's commands use this package too, so it needs only the standard library. It does not work on Windows.
"""
