"""The inter-node protocol: messages, frames and per-connection sessions. Pure: no I/O, no clock."""
