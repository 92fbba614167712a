"""What the leader decides: placement, retries, dependencies and schedules."""
