"""The client side of streams to a running command: terminals, piped processes, and forwarded ports.

The Slurm commands use this package too, so it depends only on the standard library. It does not work on Windows.
"""
