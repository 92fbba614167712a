"""A leader that may not decide at the moment: it looks around after standing still, or hands over to another.

What comes meanwhile waits here. It is done when the leader goes on, or answered by the next one.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum

HAND_OVER_S = 1.0  # To let everything become durable, and again for the other to claim; then the leader goes on.

SUCCESSOR_WAIT_S = 5.0  # A leader that stops waits so long for a standby that is connected and not in sync yet.


class QuiesceReason(Enum):
    """What a leader waits for."""

    LOOKING_AROUND = "it stood still and looks around"
    AWAITING_SUCCESSOR = "it stops once another has everything"
    FINISHING = "it hands over once the other has everything"
    HANDING_OVER = "another is about to claim"


class Quiesce:
    """At most one at a time."""

    def __init__(self) -> None:
        self.why: QuiesceReason | None = None
        self.successor: int | None = None  # the node id of the next leader
        self.until: float | None = None
        self._deferred: list[Callable[[float], None]] = []

    def __bool__(self) -> bool:
        return self.why is not None

    def begin(self, why: QuiesceReason, until: float, successor: int | None = None) -> None:
        """Decide nothing from now on, or go on to the next step of a hand-over."""
        self.why = why
        self.until = until
        self.successor = successor if successor is not None else self.successor

    def defer(self, event: Callable[[float], None]) -> None:
        self._deferred.append(event)

    def end(self, now: float) -> None:
        """Do what has waited."""
        deferred = self._deferred
        self._deferred = []
        self.why = self.successor = self.until = None
        for event in deferred:
            event(now)
