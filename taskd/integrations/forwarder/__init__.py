"""`taskd forward`: submits tasks that applications write to an outbox table in their PostgreSQL database."""
