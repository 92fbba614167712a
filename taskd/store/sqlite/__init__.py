"""A scheduler's database in SQLite."""
