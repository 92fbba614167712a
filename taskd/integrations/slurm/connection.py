"""The connection of Slurm's commands to the daemon."""

from __future__ import annotations

from taskd.client.transport import Transport

RETRY_S = 30.0  # Long enough for a change of leaders, or a restart of the daemon.


def connect() -> Transport:
    return Transport(retry_timeout_s=RETRY_S)
