"""Failpoints, where a test can SIGKILL taskd between two steps to check crash safety.

`TASKD_FAILPOINT=NAME` kills the process the first time that it hits the failpoint, and `NAME:COUNT` on hit number
COUNT. Without the variable, failpoints are no-ops.
"""

import os
import signal

VARIABLE = "TASKD_FAILPOINT"


class _ArmedFailpoint:
    """Counts the hits of one failpoint and kills the process on the selected hit."""

    def __init__(self, spec: str) -> None:
        """Parse NAME or NAME:COUNT. Raises ValueError."""
        self._name, colon, count = spec.partition(":")
        self._hits_remaining = int(count) if colon else 1
        if not self._name or self._hits_remaining < 1:
            raise ValueError(f"{VARIABLE} must be NAME or NAME:COUNT, with a COUNT of 1 or more, not {spec!r}")

    def hit(self, name: str, *, with_parent: bool = False) -> None:
        """Count a hit of the failpoint `name`. On the selected hit, kill the parent (if requested), then this
        process.
        """
        if name != self._name:
            return
        self._hits_remaining -= 1
        if self._hits_remaining:
            return
        if with_parent and (parent := os.getppid()) > 1:  # PID 1 means that the parent already exited.
            os.kill(parent, signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)


def hit(name: str, *, with_parent: bool = False) -> None:
    """Mark the failpoint `name`. If the process is killed here and `with_parent` is set, its parent is killed first."""


if os.environ.get(VARIABLE):
    hit = _ArmedFailpoint(os.environ[VARIABLE]).hit
