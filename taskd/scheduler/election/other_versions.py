"""Prevents schedulers with different protocol versions from leading at the same time.

Such schedulers share no terms and no rows. They only reject each other several times a second, and each rejection
reports whether its sender is leading. The rules are in "Versions" in docs/protocol.md.
"""

from msgspec import Struct

from taskd.core.events import VersionRejected

# How long a rejection stays valid. Long enough for a leader to restart with the new version, so that the next leader
# gets its rows before making any decisions.
REJECTION_VALID_S = 5.0
# How long a leader without workers keeps a newer scheduler waiting. Longer than a worker needs to restart and connect.
WITHOUT_WORKERS_S = 10.0
SCHEDULERS_MAX = 64


class _OtherScheduler(Struct):
    name: str
    is_newer: bool
    leads_until: float
    may_lead_until: float

    @property
    def blocks_until(self) -> float:
        """Until when this scheduler prevents us from claiming leadership."""
        if self.is_newer:
            return max(self.leads_until, self.may_lead_until)
        return self.leads_until


class OtherVersions:
    """The schedulers with other protocol versions that responded recently."""

    def __init__(self) -> None:
        self._schedulers: dict[int, _OtherScheduler] = {}  # ordered by latest response
        self._without_workers_since: float | None = None

    def on_rejected(self, event: VersionRejected, now: float) -> None:
        """Record, for REJECTION_VALID_S, whether a scheduler that rejected our version leads or would lead."""
        if not event.is_scheduler:
            return
        earlier = self._schedulers.pop(event.node_id, None)
        # "I lead" holds until it expires: after a handover, the successor's response may arrive a bit later.
        leads_until = earlier.leads_until if earlier is not None else now
        if event.is_leader:
            leads_until = now + REJECTION_VALID_S
        may_lead_until = now + REJECTION_VALID_S if event.may_lead else now
        self._schedulers[event.node_id] = _OtherScheduler(event.name, event.is_newer, leads_until, may_lead_until)
        if len(self._schedulers) > SCHEDULERS_MAX:
            del self._schedulers[next(iter(self._schedulers))]

    def forget(self, node_id: int) -> None:
        """Stop tracking a scheduler that has connected, because it now has our version."""
        self._schedulers.pop(node_id, None)

    def next_deadline(self, now: float) -> float | None:
        """Return when a scheduler with another version next stops blocking our leadership claim, or None."""
        times = [other.blocks_until for other in self._schedulers.values()]
        return min((time for time in times if time > now), default=None)

    def claim_blocked_reason(self, now: float) -> str:
        """Explain which scheduler with another version blocks our leadership claim. Empty if none does."""
        blocking = [other for other in self._schedulers.values() if now < other.blocks_until]
        for other in blocking:
            if now < other.leads_until:
                age = "a newer" if other.is_newer else "an older"
                return f"{other.name} leads with {age} version of taskd, so this scheduler waits"
        if blocking:
            return f"{blocking[0].name} has a newer version of taskd and takes precedence, so this scheduler waits"
        return ""

    def newer_leader(self, now: float) -> str | None:
        """Return the name of a scheduler that is leading with a newer version, if any."""
        for other in self._schedulers.values():
            if other.is_newer and now < other.leads_until:
                return other.name
        return None

    def newer_candidate(self, now: float) -> str | None:
        """Return the name of a scheduler that would lead with a newer version, if any."""
        for other in self._schedulers.values():
            if other.is_newer and now < other.may_lead_until:
                return other.name
        return None

    def has_blocked_too_long(self, now: float, *, blocks_without_workers: bool) -> bool:
        """Whether this leader should step down for a newer-version scheduler, having had no workers for
        WITHOUT_WORKERS_S.

        `blocks_without_workers` is whether a newer scheduler is waiting and no worker is connected now. It starts or
        resets the timer.
        """
        if not blocks_without_workers:
            self._without_workers_since = None
            return False
        if self._without_workers_since is None:
            self._without_workers_since = now
        return now >= self._without_workers_since + WITHOUT_WORKERS_S
