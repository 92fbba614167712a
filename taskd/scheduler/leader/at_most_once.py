"""Keeps tasks back that must not run twice, as long as another scheduler may know that they have run.

A new leader may lack the last decisions of an earlier one, because it was down or not in sync. Tasks that have run
meanwhile are still in its queue. Most tasks may run again. Those with `on_lost = "fail"` wait until all schedulers are
back, but not longer than `restart_grace_s` in a term, whatever workers say.
"""

from __future__ import annotations

from collections.abc import Iterable

from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.protocol.messages import AttemptKey
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.replication.standby_tracker import StandbyTracker


class AtMostOnceGuard:
    """Decides how long a new leader keeps back the tasks that must not run twice."""

    def __init__(self, context: LeaderContext, queue: ReadyQueue, standbys: StandbyTracker) -> None:
        self._context = context
        self._queue = queue
        self._standbys = standbys
        self._kept_until = 0.0

    def begin(self, until: float, *, is_behind: bool) -> None:
        """Start the term. `is_behind`: this scheduler may lack commits of the last leader that it knows of."""
        self._kept_until = until
        if is_behind:
            self._keep_back()

    def on_attempts_reported(self, keys: Iterable[AttemptKey], now: float) -> None:
        """Check the attempts that a worker reports. An attempt from an unknown commit shows that rows are missing."""
        if now >= self._kept_until:
            return
        covers = self._context.outbox.version_vector.covers
        of_unknown_commits = (key for key in keys if not covers(key.commit_id))
        if any(self._context.common.signer.verified_keys(of_unknown_commits)):
            self._keep_back()

    def _keep_back(self) -> None:
        self._queue.kept_until_utc = self._context.utc(self._kept_until)

    @property
    def next_deadline(self) -> float | None:
        """When the tasks are released, monotonic. None if no task is kept back."""
        return self._kept_until if self._queue.kept_until_utc is not None else None

    def end_turn(self, now: float) -> None:
        """Release the tasks if the time is over, or if all schedulers have been merged."""
        if self._queue.kept_until_utc is not None and (now >= self._kept_until or self._standbys.has_all_commits(now)):
            self._queue.kept_until_utc = None
            self._queue.mark_all_fresh()
