"""Places where a test can kill taskd, as by `kill -9`, between two steps that must not depend on each other.

`TASKD_FAILPOINT=NAME` in the environment kills the process at its first call of this point, `NAME:COUNT` at the call
with this number. Without the variable, a point is a call of an empty function.
"""

from __future__ import annotations

import os
import signal

VARIABLE = "TASKD_FAILPOINT"


class _Trap:
    """Counts the calls of one point and kills the process."""

    def __init__(self, wanted: str) -> None:
        """Raises ValueError."""
        self._name, colon, count = wanted.partition(":")
        self._hits_left = int(count) if colon else 1
        if not self._name or self._hits_left < 1:
            raise ValueError(f"{VARIABLE} must be NAME or NAME:COUNT, with a COUNT of 1 or more, not {wanted!r}")

    def hit(self, name: str, *, with_parent: bool = False) -> None:
        """Count a call of the failpoint `name`.

        At the chosen call, kill this process, and on request its parent first.
        """
        if name != self._name:
            return
        self._hits_left -= 1
        if self._hits_left:
            return
        if with_parent and (parent := os.getppid()) > 1:  # 1: the parent is already gone, and init has replaced it.
            os.kill(parent, signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)


def hit(name: str, *, with_parent: bool = False) -> None:
    """Mark the failpoint `name`. If the process is killed here and `with_parent` is set, its parent is killed first."""


if os.environ.get(VARIABLE):
    hit = _Trap(os.environ[VARIABLE]).hit
