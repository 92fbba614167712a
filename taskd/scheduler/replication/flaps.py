"""How often each peer was lost recently. A peer that keeps failing is a problem, and a scheduler that keeps failing
waits longer before it leads again."""

from __future__ import annotations

from itertools import pairwise

KEPT_S = 3600.0
TIMES_MAX = 32  # for one peer
PEERS_MAX = 4096  # Limited, because one worker key can be used for any number of nodes.
WAIT_MAX_S = 600.0
# A peer flaps if it was lost so many times, and never steady for STEADY_S in between. A restart looks like a loss, so a
# few losses must not be enough.
FLAPPING_LOSSES = 5
STEADY_S = 45.0


class Flaps:
    """The monotonic times at which each peer was lost.

    The times are kept across terms, because a scheduler that repeatedly leads, dies and returns is a standby in a
    different term each time.
    """

    def __init__(self) -> None:
        self._disconnect_times: dict[int, list[float]] = {}

    def record_disconnect(self, node_id: int, now: float) -> None:
        """Record that a peer has disconnected without a goodbye."""
        times = [time for time in self._disconnect_times.pop(node_id, ()) if time > now - KEPT_S]
        self._disconnect_times[node_id] = [*times, now][-TIMES_MAX:]
        if len(self._disconnect_times) > PEERS_MAX:
            del self._disconnect_times[next(iter(self._disconnect_times))]

    def is_flapping(self, node_id: int, now: float) -> bool:
        """Whether a peer is lost again and again. This ends STEADY_S after its last loss."""
        times = self._disconnect_times.get(node_id, [])[-FLAPPING_LOSSES:]
        if len(times) < FLAPPING_LOSSES:
            return False
        return all(later - earlier < STEADY_S for earlier, later in pairwise([*times, now]))

    def wait_s(self, node_id: int, well_since: float, base_s: float) -> float:
        """How long a scheduler that has been in sync since `well_since` stays a standby.

        The wait is `base_s`, doubled for each further loss within an hour. The limit is ten minutes or `base_s`,
        whichever is longer.
        """
        repeated_losses = sum(1 for time in self._disconnect_times.get(node_id, ()) if time > well_since - KEPT_S) - 1
        return min(base_s * 2.0 ** min(max(repeated_losses, 0), 30), max(WAIT_MAX_S, base_s))
