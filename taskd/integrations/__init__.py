"""Adapters for other systems: Slurm commands, notifications, and the PostgreSQL outbox forwarder."""
