"""A PostgreSQL store shared by all schedulers. Imported only if `[store] url` is set."""
