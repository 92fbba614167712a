"""Decides whether another process of this machine hangs: see
docs/decisions/0068-health-checks-and-stall-detection.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

CHECK_S = 2.0
HUNG_S = 30.0  # A healthy disk under heavy load can take many seconds for one operation.


class HangDetector:
    """Watches one process until it hangs, or until `close`.

    A process hangs if it owes an answer and has not run for HUNG_S. The seconds are counted by checks and not read from
    a clock, so the time in which this process was suspended too does not count.

    Args:
        awaited: Returns None if the process owes no answer. Otherwise a number that changes with each of its answers.
        on_hung: Called at most once.
        pid: The process, if the kernel can be asked about it. With 0, only its answers show that it runs.
    """

    def __init__(self, awaited: Callable[[], int | None], on_hung: Callable[[], object], pid: int = 0) -> None:
        self.pid = pid
        self.waited_s = 0.0  # for the answer that the process owes, whether it has run or not
        self._awaited = awaited
        self._on_hung = on_hung
        self._last_awaited: int | None = None
        self._last_switches: int | None = None
        self._inactive_s = 0.0
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(CHECK_S, self._check)

    def close(self) -> None:
        """Stop watching."""
        self._timer.cancel()

    def _check(self) -> None:
        """Every CHECK_S: add up how long the process has owed the same answer without running, and report a hang."""
        awaited = self._awaited()
        if awaited is None or awaited != self._last_awaited:
            self.waited_s = 0.0
            self._inactive_s = 0.0
        else:
            self.waited_s += CHECK_S
            self._inactive_s = 0.0 if self._has_run() else self._inactive_s + CHECK_S
        self._last_awaited = awaited
        if self._inactive_s >= HUNG_S:
            self._on_hung()
        else:
            self._timer = self._loop.call_later(CHECK_S, self._check)

    def _has_run(self) -> bool:
        """Whether the main thread runs, waits for a processor, or has woken up since the last call."""
        try:
            with open(f"/proc/{self.pid}/status", "rb") as file:
                status = dict(line.split(b":", 1) for line in file)
        except OSError:
            return False
        before = self._last_switches
        self._last_switches = int(status.get(b"voluntary_ctxt_switches", 0))
        return status[b"State"].split()[0] == b"R" or before not in (None, self._last_switches)
