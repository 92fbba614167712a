"""Worker-only daemon components."""
