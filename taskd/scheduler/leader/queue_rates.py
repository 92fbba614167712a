"""The rate limits of queues: the leader hands out their tasks at even intervals, and saves up nothing for a burst.

Nothing is stored. A new leader does not know when the last task was handed out, so it first waits one interval. Times
are monotonic.
"""

from __future__ import annotations

from collections import Counter

LATENESS_S = 0.002  # A timer may be this late without lowering the rate.
# Tasks wait for their commit before they are sent. Only so many seconds of tasks may wait there, because they would all
# arrive at once after a slow commit.
UNSENT_S = 0.02


class RateLimits:
    """When each queue with a rate may hand out its next task."""

    def __init__(self) -> None:
        self._rates: dict[str, float] | None = None  # tasks per second, by queue; None before the first `set_rates`
        self._now = 0.0
        self._next_at: dict[str, float] = {}
        self._stopped_queues: dict[str, None] = {}
        self._unsent = Counter[str]()
        self._placed: list[str] = []

    def set_rates(self, rates: dict[str, float], now: float) -> None:
        """Use these rates from now on. All their queues are stopped until `take_due` has checked them."""
        is_new_leader = self._rates is None
        self._rates = rates
        for queue, rate in rates.items():
            interval_ends_at = now + 1 / rate
            before = interval_ends_at if is_new_leader else self._next_at.get(queue, now)
            self._next_at[queue] = min(before, interval_ends_at)
        self._next_at = {queue: self._next_at[queue] for queue in rates}
        self._stopped_queues = dict.fromkeys(rates)

    def is_stopped(self, queue: str) -> bool:
        return queue in self._stopped_queues

    def take_due(self, now: float) -> list[str]:
        """The queues that were stopped, and may now hand out a task. Call this before each round of placement."""
        self._now = now
        due = [queue for queue in self._stopped_queues if self._may_hand_out(queue)]
        for queue in due:
            del self._stopped_queues[queue]
        return due

    def next_deadline(self) -> float | None:
        """When `take_due` has something to return, unless it waits for `on_sent`."""
        return min((at for queue in self._stopped_queues if (at := self._next_at[queue]) > self._now), default=None)

    def on_placed(self, queue: str) -> None:
        """Count a task that was given to a worker, and stop its queue if the next task is not due yet."""
        if self._rates and queue in self._rates:
            self._next_at[queue] = max(self._next_at[queue], self._now - LATENESS_S) + 1 / self._rates[queue]
            self._unsent[queue] += 1
            self._placed.append(queue)
            if not self._may_hand_out(queue):
                self._stopped_queues[queue] = None

    def take_placed(self) -> list[str]:
        """The queue of each task that was placed since the last call. Pass them to `on_sent` later."""
        placed = self._placed
        self._placed = []
        return placed

    def on_sent(self, queues: list[str], now: float) -> None:
        """Note that placed tasks of these queues have been committed and sent.

        After a slow commit the interval starts now, because the next task would otherwise follow them at once.
        """
        self._unsent -= Counter(queues)
        for queue, rate in (self._rates or {}).items():
            if queue in queues:
                self._next_at[queue] = max(self._next_at[queue], now - UNSENT_S + 1 / rate)
                if self._next_at[queue] > now:
                    self._stopped_queues[queue] = None

    def _may_hand_out(self, queue: str) -> bool:
        """Whether the next task of this queue is due, and not too many of its tasks still wait for their commit."""
        assert self._rates is not None
        return self._next_at[queue] <= self._now and self._unsent[queue] < max(1.0, self._rates[queue] * UNSENT_S)
