"""The output of attempts on a worker: storing it, and reading it."""
