"""The core's disk reads and writes, and the effects that must wait for them."""
