"""The I/O shell: the only package that connects the core to the disk, the network, tasks and clients."""
