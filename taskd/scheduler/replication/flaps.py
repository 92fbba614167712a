"""Detects flapping peers.

A peer that keeps disconnecting is reported as a problem, and a flapping scheduler waits longer before leading again.
"""

from itertools import pairwise

HISTORY_S = 3600.0
DISCONNECTS_MAX = 32  # per peer
PEERS_MAX = 4096  # bounded because one worker key can be used by any number of nodes
WAIT_MAX_S = 600.0
# A peer is flapping after this many disconnects, each less than STEADY_S apart. A restart looks like a disconnect, so a
# few must not be enough.
FLAPPING_LOSSES = 5
STEADY_S = 45.0


class FlapDetector:
    """Records each peer's recent disconnect times (monotonic).

    The times are kept across terms, because a scheduler that repeatedly leads, crashes and returns is a standby in a
    different term each time.
    """

    def __init__(self) -> None:
        self._disconnect_times: dict[int, list[float]] = {}

    def record_disconnect(self, node_id: int, now: float) -> None:
        """Record that a peer disconnected without a clean shutdown."""
        times = [time for time in self._disconnect_times.pop(node_id, ()) if time > now - HISTORY_S]
        self._disconnect_times[node_id] = [*times, now][-DISCONNECTS_MAX:]
        if len(self._disconnect_times) > PEERS_MAX:
            del self._disconnect_times[next(iter(self._disconnect_times))]

    def is_flapping(self, node_id: int, now: float) -> bool:
        """Whether a peer keeps disconnecting. This clears STEADY_S after its last disconnect."""
        times = self._disconnect_times.get(node_id, [])[-FLAPPING_LOSSES:]
        if len(times) < FLAPPING_LOSSES:
            return False
        return all(later - earlier < STEADY_S for earlier, later in pairwise([*times, now]))

    def leadership_delay_s(self, node_id: int, healthy_since: float, base_s: float) -> float:
        """Return how long a scheduler must stay in sync as a standby before it may lead, so that flapping is damped.

        It has been in sync since `healthy_since`. The delay is `base_s`, doubled for each additional disconnect within
        an hour, and capped at ten minutes or `base_s`, whichever is longer.
        """
        repeated_losses = (
            sum(1 for time in self._disconnect_times.get(node_id, ()) if time > healthy_since - HISTORY_S) - 1
        )
        return min(base_s * 2.0 ** min(max(repeated_losses, 0), 30), max(WAIT_MAX_S, base_s))
