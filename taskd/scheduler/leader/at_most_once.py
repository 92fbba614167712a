"""Pauses the dispatch of tasks that must not run twice, while another scheduler may know that they already ran.

A new leader may be missing an earlier leader's last decisions, because it was down or out of sync. Tasks that ran in
the meantime are then still in its queue. Most tasks may run again. Those with `on_lost = "fail"` wait until all
schedulers are back, but no longer than `restart_grace_s` per term, regardless of what workers report.
"""

from collections.abc import Iterable

from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.protocol.messages import AttemptKey
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.replication.standby_tracker import StandbyTracker


class AtMostOnceGuard:
    """Decides how long a new leader pauses the dispatch of tasks that must not run twice."""

    def __init__(self, context: LeaderContext, queue: ReadyQueue, standbys: StandbyTracker) -> None:
        self._context = context
        self._queue = queue
        self._standbys = standbys
        self._paused_until = 0.0

    def start(self, until: float, *, is_behind: bool) -> None:
        """At the start of a term, set the deadline for pausing tasks that must not run twice.

        If `is_behind`, this scheduler may be missing the previous leader's last commits, so the pause starts
        immediately.
        """
        self._paused_until = until
        if is_behind:
            self._pause_dispatch()

    def on_attempts_reported(self, keys: Iterable[AttemptKey], now: float) -> None:
        """Pause the dispatch of at-most-once tasks if a worker reports an attempt from a commit that we do not have.

        Such an attempt proves that an earlier leader made decisions that we are missing, so tasks that look queued here
        may have run already. Only validly signed keys count, and only early in the term.
        """
        if now >= self._paused_until:
            return
        covers = self._context.outbox.version_vector.covers
        unknown_keys = (key for key in keys if not covers(key.commit_id))
        if any(self._context.scheduler.signer.verified_keys(unknown_keys)):
            self._pause_dispatch()

    def _pause_dispatch(self) -> None:
        self._queue.held_until_utc = self._context.utc(self._paused_until)

    @property
    def next_deadline(self) -> float | None:
        """The monotonic time at which dispatch resumes, or None if it is not paused."""
        return self._paused_until if self._queue.held_until_utc is not None else None

    def end_tick(self, now: float) -> None:
        """Resume dispatching at-most-once tasks once the pause has expired or we have every scheduler's commits."""
        if self._queue.held_until_utc is not None and (
            now >= self._paused_until or self._standbys.has_all_commits(now)
        ):
            self._queue.held_until_utc = None
            self._queue.mark_all_fresh()
