"""Quiescing: the leader makes no decisions after its process was paused, or during a handover.

Requests are deferred in the meantime. They are handled when the leader continues, or retried with the next leader.
"""

from collections.abc import Callable
from enum import Enum

# The time limit for each step of a handover: making everything durable, and the successor's claim. After a timeout,
# the leader continues to lead.
HAND_OVER_S = 1.0

SUCCESSOR_WAIT_S = 5.0  # How long a stopping leader waits for a standby that is connected but not yet in sync.


class QuiesceReason(Enum):
    """What a quiesced leader is waiting for."""

    CHECKING_FOR_LEADER = "it was stalled, and is checking for a newer leader"
    AWAITING_SUCCESSOR = "it stops once another scheduler is in sync"
    FINISHING = "it hands over once its successor is in sync"
    HANDING_OVER = "another scheduler is about to take over"


class Quiesce:
    """The leader's current quiesce and its deferred calls. Falsy if the leader is not quiesced."""

    def __init__(self) -> None:
        self.reason: QuiesceReason | None = None
        self.successor: int | None = None  # the node ID of the next leader
        self.until: float | None = None
        self._deferred: list[Callable[[float], None]] = []

    def __bool__(self) -> bool:
        return self.reason is not None

    def start(self, reason: QuiesceReason, until: float, successor: int | None = None) -> None:
        """Pause the leader's decisions for `reason` until the deadline, or move to the next step of a handover."""
        self.reason = reason
        self.until = until
        self.successor = successor if successor is not None else self.successor

    def defer(self, callback: Callable[[float], None]) -> None:
        self._deferred.append(callback)

    def end(self, now: float) -> None:
        """Let the leader make decisions again, and run the calls that were deferred in the meantime."""
        deferred = self._deferred
        self._deferred = []
        self.reason = self.successor = self.until = None
        for callback in deferred:
            callback(now)
