"""Submits the tasks that applications have put into their own PostgreSQL database. `taskd forward` runs it."""
