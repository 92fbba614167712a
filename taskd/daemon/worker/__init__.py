"""The parts of a daemon that only a worker has."""
