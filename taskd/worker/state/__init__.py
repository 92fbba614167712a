"""The worker's state machine: decides when attempts start and stop, and what to report."""
