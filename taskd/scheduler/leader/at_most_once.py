"""Holds back tasks that must not run twice, while another scheduler may know that they already ran.

A new leader may be missing an earlier leader's last decisions, because it was down or out of sync. Tasks that ran in
the meantime are then still in its queue. Most tasks may run again. Those with `on_lost = "fail"` wait until all
schedulers are back, but no longer than `restart_grace_s` per term, regardless of what workers report.
"""

from __future__ import annotations

from collections.abc import Iterable

from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.protocol.messages import AttemptKey
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.replication.standby_tracker import StandbyTracker


class AtMostOnceGuard:
    """Decides how long a new leader holds back the tasks that must not run twice."""

    def __init__(self, context: LeaderContext, queue: ReadyQueue, standbys: StandbyTracker) -> None:
        self._context = context
        self._queue = queue
        self._standbys = standbys
        self._held_until = 0.0

    def begin(self, until: float, *, is_behind: bool) -> None:
        """Start the term. `is_behind` means that this scheduler may be missing commits from the last known leader."""
        self._held_until = until
        if is_behind:
            self._hold_back()

    def on_attempts_reported(self, keys: Iterable[AttemptKey], now: float) -> None:
        """Check the attempts that a worker reports. An attempt from an unknown commit shows that rows are missing."""
        if now >= self._held_until:
            return
        covers = self._context.outbox.version_vector.covers
        unknown_keys = (key for key in keys if not covers(key.commit_id))
        if any(self._context.common.signer.verified_keys(unknown_keys)):
            self._hold_back()

    def _hold_back(self) -> None:
        self._queue.held_until_utc = self._context.utc(self._held_until)

    @property
    def next_deadline(self) -> float | None:
        """The monotonic time at which the tasks are released, or None if none are held back."""
        return self._held_until if self._queue.held_until_utc is not None else None

    def end_turn(self, now: float) -> None:
        """Release the tasks if the hold has expired, or if all schedulers have been merged."""
        if self._queue.held_until_utc is not None and (now >= self._held_until or self._standbys.has_all_commits(now)):
            self._queue.held_until_utc = None
            self._queue.mark_all_fresh()
