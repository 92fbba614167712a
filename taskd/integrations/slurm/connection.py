"""Connects the Slurm commands to the daemon."""

from taskd.client.transport import Transport

RETRY_S = 30.0  # Long enough for a failover or a daemon restart.


def connect() -> Transport:
    return Transport(retry_timeout_s=RETRY_S)
