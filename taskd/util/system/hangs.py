"""Detects when another local process hangs.

See docs/decisions/0068-health-checks-and-stall-detection.md.
"""

import asyncio
from collections.abc import Callable

CHECK_INTERVAL_S = 2.0
HANG_TIMEOUT_S = 30.0  # A healthy disk under heavy load can take many seconds for one operation.


class HangDetector:
    """Monitors one process until it hangs or `close` is called.

    A process is hung if a response is pending and the process has not run for HANG_TIMEOUT_S. Time is measured by
    counting checks rather than reading a clock, so periods when this process was also suspended do not count.

    Args:
        pending_marker: Returns None if no response is pending, otherwise a number that changes with each response.
        on_hung: Called at most once.
        pid: The process to inspect in /proc. If 0, only responses count as activity.
    """

    def __init__(self, pending_marker: Callable[[], int | None], on_hung: Callable[[], object], pid: int = 0) -> None:
        """Start checking periodically whether a process has stopped responding, and call `on_hung` once if so.

        `pending_marker` returns None while no response is pending, otherwise a number that changes with each response.
        """
        self.pid = pid
        self.waited_s = 0.0  # time spent waiting for the pending response, whether or not the process ran
        self._pending_marker = pending_marker
        self._on_hung = on_hung
        self._last_marker: int | None = None
        self._last_switches: int | None = None
        self._inactive_s = 0.0
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(CHECK_INTERVAL_S, self._check)

    def close(self) -> None:
        self._timer.cancel()

    def _check(self) -> None:
        """Call `on_hung` if the process has owed a response without running for HANG_TIMEOUT_S."""
        marker = self._pending_marker()
        if marker is None or marker != self._last_marker:
            self.waited_s = 0.0
            self._inactive_s = 0.0
        else:
            self.waited_s += CHECK_INTERVAL_S
            self._inactive_s = 0.0 if self._has_run() else self._inactive_s + CHECK_INTERVAL_S
        self._last_marker = marker
        if self._inactive_s >= HANG_TIMEOUT_S:
            self._on_hung()
        else:
            self._timer = self._loop.call_later(CHECK_INTERVAL_S, self._check)

    def _has_run(self) -> bool:
        """Whether the process's main thread is runnable or has woken up since the last call."""
        try:
            with open(f"/proc/{self.pid}/status", "rb") as file:
                status = dict(line.split(b":", 1) for line in file)
        except OSError:
            return False
        previous_switches = self._last_switches
        self._last_switches = int(status.get(b"voluntary_ctxt_switches", 0))
        return status[b"State"].split()[0] == b"R" or previous_switches not in (None, self._last_switches)
