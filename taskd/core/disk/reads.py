"""Reads of our own disk that the core has asked for. Each answer goes to the part that asked."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from taskd.core.disk.outbox import Outbox
from taskd.core.effects import Read
from taskd.core.events import ReadDone

ReadEffect = Callable[[int], Read]  # makes the effect for a call number
Then = Callable[[Any, float], None]  # is told the answer, and the time

AT_ONCE_MAX = 64  # Asked for and not answered. The shell makes a few at a time and does not need to hold more.


class Reads:
    """Readings under way, by call number. More than may be said at once wait here, first come, first served: behind
    each is a client, a worker or a scheduler that waits for it, and those are bounded where they come in."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._said: dict[int, tuple[Then, int]] = {}
        self._waiting: deque[tuple[ReadEffect, Then]] = deque()
        self._count = 0

    def ask(self, make: ReadEffect, then: Then) -> None:
        """Have something read; what is durable now is in the answer."""
        self._waiting.append((make, then))
        self._say_on()

    def answered(self, event: ReadDone, now: float) -> None:
        then, read = self._said.pop(event.call)
        self._outbox.recent_changes.end_read(read)
        self._say_on()
        then(event, now)

    def _say_on(self) -> None:
        while self._waiting and len(self._said) < AT_ONCE_MAX:
            make, then = self._waiting.popleft()
            self._count += 1
            self._said[self._count] = then, self._outbox.recent_changes.begin_read()
            self._outbox.at_once(make(self._count))
