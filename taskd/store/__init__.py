"""The scheduler's database, in SQLite or PostgreSQL."""
