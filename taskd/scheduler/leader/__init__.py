"""The leader's decisions: placement, retries, dependencies and schedules."""
