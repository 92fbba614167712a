"""How often each scheduler was lost recently. A scheduler that keeps failing waits longer before it leads again."""

from __future__ import annotations

KEPT_S = 3600.0
WAIT_MAX_S = 600.0


class Flaps:
    """The monotonic times at which each scheduler was lost.

    The times are kept across terms, because a scheduler that repeatedly leads, dies and returns is a standby in a
    different term each time.
    """

    def __init__(self) -> None:
        self._times: dict[int, list[float]] = {}

    def note(self, node_id: int, now: float) -> None:
        """A scheduler was lost."""
        times = [time for time in self._times.get(node_id, ()) if time > now - KEPT_S]
        self._times[node_id] = [*times, now]

    def wait_s(self, node_id: int, well_since: float, base_s: float) -> float:
        """How long a scheduler that has been in sync since `well_since` stays a standby.

        The wait is `base_s`, doubled for each further loss within an hour. The limit is ten minutes or `base_s`,
        whichever is longer.
        """
        again = sum(1 for time in self._times.get(node_id, ()) if time > well_since - KEPT_S) - 1
        return min(base_s * 2.0 ** min(max(again, 0), 30), max(WAIT_MAX_S, base_s))
