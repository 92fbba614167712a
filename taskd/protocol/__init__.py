"""The protocol between nodes: messages, frames, and the session of one connection. Pure: no I/O, no clock."""
