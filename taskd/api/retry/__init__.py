"""Manual retries: which tasks run again, and the specs of the new tasks."""
