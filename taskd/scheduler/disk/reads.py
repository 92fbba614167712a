"""Tracks the core's database reads and routes each result to its requester."""

from collections import deque
from collections.abc import Callable
from typing import Any

from taskd.core.effects import Read
from taskd.core.events import ReadDone
from taskd.scheduler.disk.outbox import Outbox

ReadEffect = Callable[[int], Read]  # Builds the Read effect, given a call number.
ReadCallback = Callable[[Any, float], None]  # Receives a read's result and the current time.

CONCURRENT_READS_MAX = 64  # The shell runs only a few reads at a time, so it does not need to queue more.


class Reads:
    """The reads in progress, by call number. Reads beyond CONCURRENT_READS_MAX wait in a FIFO queue.

    The queue needs no limit: each read has a client, worker or scheduler waiting for it, and their numbers are bounded.
    """

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._in_progress: dict[int, tuple[ReadCallback, int]] = {}
        self._waiting: deque[tuple[ReadEffect, ReadCallback]] = deque()
        self._last_call = 0

    def request(self, make_effect: ReadEffect, callback: ReadCallback) -> None:
        """Request a read and call `callback` with the result, which includes everything that is durable now."""
        self._waiting.append((make_effect, callback))
        self._start_waiting()

    def on_read_done(self, event: ReadDone, now: float) -> None:
        callback, read = self._in_progress.pop(event.call)
        self._outbox.recent_changes.end_read(read)
        self._start_waiting()
        callback(event, now)

    def _start_waiting(self) -> None:
        """Start queued reads, up to the limit. Changes are tracked during each read, to detect stale results."""
        while self._waiting and len(self._in_progress) < CONCURRENT_READS_MAX:
            make_effect, callback = self._waiting.popleft()
            self._last_call += 1
            self._in_progress[self._last_call] = callback, self._outbox.recent_changes.start_read()
            self._outbox.emit_now(make_effect(self._last_call))
