"""A worker's journal of its attempts."""
