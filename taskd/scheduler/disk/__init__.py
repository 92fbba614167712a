"""What the core writes to its disk and reads from it, and what has to wait for that."""
