"""Per-queue rate limits. Tasks are dispatched at even intervals, with no burst allowance.

Nothing is persisted. A new leader does not know when the last task was dispatched, so it first waits one interval.
Times are monotonic.
"""

from collections import Counter

LATENESS_S = 0.002  # A timer may be this late without lowering the rate.
# Tasks are sent only after their commit. Allow at most this many seconds' worth to wait for it, or a slow commit would
# release them in a burst.
UNSENT_S = 0.02


class RateLimits:
    """Tracks when each rate-limited queue may dispatch its next task."""

    def __init__(self) -> None:
        self._rates: dict[str, float] | None = None  # tasks per second, by queue; None before the first `set_rates`
        self._now = 0.0
        self._next_at: dict[str, float] = {}
        self._throttled_queues: dict[str, None] = {}
        self._unsent = Counter[str]()
        self._placed: list[str] = []

    def set_rates(self, rates: dict[str, float], now: float) -> None:
        """Replace the rate limits (tasks per second, by queue).

        All rate-limited queues are throttled until the next `unthrottle_due`.
        """
        is_new_leader = self._rates is None
        self._rates = rates
        for queue, rate in rates.items():
            interval_ends_at = now + 1 / rate
            previous_at = interval_ends_at if is_new_leader else self._next_at.get(queue, now)
            self._next_at[queue] = min(previous_at, interval_ends_at)
        self._next_at = {queue: self._next_at[queue] for queue in rates}
        self._throttled_queues = dict.fromkeys(rates)

    def is_throttled(self, queue: str) -> bool:
        return queue in self._throttled_queues

    def unthrottle_due(self, now: float) -> list[str]:
        """Unthrottle and return the queues that may now dispatch a task. Call before each placement round."""
        self._now = now
        due = [queue for queue in self._throttled_queues if self._can_dispatch(queue)]
        for queue in due:
            del self._throttled_queues[queue]
        return due

    def next_deadline(self) -> float | None:
        """Return when `unthrottle_due` will next return a queue, ignoring queues that are waiting for `on_sent`."""
        return min((at for queue in self._throttled_queues if (at := self._next_at[queue]) > self._now), default=None)

    def on_placed(self, queue: str) -> None:
        """Charge a placed task to its queue's rate limit, and throttle the queue if its next task is not due yet."""
        if self._rates and queue in self._rates:
            self._next_at[queue] = max(self._next_at[queue], self._now - LATENESS_S) + 1 / self._rates[queue]
            self._unsent[queue] += 1
            self._placed.append(queue)
            if not self._can_dispatch(queue):
                self._throttled_queues[queue] = None

    def pop_placed(self) -> list[str]:
        """Return the queue name of each task placed since the last call. Pass the list to `on_sent` later."""
        placed = self._placed
        self._placed = []
        return placed

    def on_sent(self, queues: list[str], now: float) -> None:
        """Record that tasks placed from these queues have been committed and sent.

        After a slow commit the interval restarts now; otherwise the next task would follow immediately.
        """
        self._unsent -= Counter(queues)
        for queue, rate in (self._rates or {}).items():
            if queue in queues:
                self._next_at[queue] = max(self._next_at[queue], now - UNSENT_S + 1 / rate)
                if self._next_at[queue] > now:
                    self._throttled_queues[queue] = None

    def _can_dispatch(self, queue: str) -> bool:
        """Whether this queue's next task is due and not too many of its tasks are still awaiting their commit."""
        assert self._rates is not None
        return self._next_at[queue] <= self._now and self._unsent[queue] < max(1.0, self._rates[queue] * UNSENT_S)
