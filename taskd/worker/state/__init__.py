"""What a worker decides: when attempts start and end, and what it reports."""
