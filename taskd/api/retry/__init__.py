"""Manual retries: selects the tasks to rerun and builds the new task specs."""
