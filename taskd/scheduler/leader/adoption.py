"""Adoption: of a command's live attempts, the one with the most work survives (decision 0132).

An orphan is an attempt that is presumed lost, although a connected worker still has it. The leader either adopts it,
which reopens it under the same key, or stops it. Compare `disconnect.reconcile = "longest_running"` in Nomad.
"""

from math import inf

from taskd.core.effects import Log
from taskd.core.tasks.checkpoints import snapshot_work_s
from taskd.core.tasks.spec import Attempt
from taskd.core.tasks.task import Task
from taskd.protocol.messages import Cancel
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.leader.lifecycle import TaskLifecycle
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry


class Adoption:
    """Decides which attempt of a command survives."""

    def __init__(self, context: LeaderContext, lifecycle: TaskLifecycle, registry: WorkerRegistry) -> None:
        self._context = context
        self._lifecycle = lifecycle
        self._registry = registry
        # Tasks with orphans, whose active attempt cannot be compared yet.
        self.postponed: dict[bytes, Task] = {}

    def orphans(self, task: Task) -> list[Attempt]:
        """Return the task's attempts that are presumed lost but could continue on a connected worker."""
        orphans = []
        for attempt in task.record.attempts:
            worker = self._registry.get(attempt.worker)
            # The key includes the signature, so a worker cannot claim an attempt that it was not assigned.
            if attempt.is_presumed_lost and worker is not None and attempt.key(task.id) in worker.commands:
                orphans.append(attempt)
        return orphans

    def decide(self, task: Task, now: float) -> None:
        """Decide which attempt of a task keeps running after one that was presumed lost (an orphan) reappears.

        The orphan with the most work is adopted if it beats the active attempt. The losers are stopped, but only once
        the decision is durable. Idempotent.
        """
        self.postponed.pop(task.id, None)
        orphans = self.orphans(task)
        if not orphans:
            return
        if self._lifecycle.tasks.get(task.id) is task and not task.record.cancel_requested:
            if self._is_outcome_pending(task):
                self.postponed[task.id] = task
                return
            best = max(orphans, key=lambda orphan: self._work_s(task, orphan, now))
            rejection_reason = self._rejection_reason(task, best, now)
            if not rejection_reason:
                self._adopt(task, best, now)
                orphans.remove(best)
            elif task.key is None:  # Otherwise the active attempt shows why.
                best.reason = f"its worker was unreachable, and {rejection_reason}"
                self._context.outbox.amend(task)
        for orphan in orphans:
            self._stop(task, orphan)

    def decide_postponed(self, now: float) -> None:
        """Retry postponed adoption decisions.

        Call this before placement, so that a task that just lost its attempt is not dispatched again.
        """
        for task in list(self.postponed.values()):
            self.decide(task, now)

    def _is_outcome_pending(self, task: Task) -> bool:
        """Whether the active attempt may soon be lost (its worker is disconnected) or succeed (it has exited)."""
        current = task.record.active_attempt
        if current is None:
            return False
        worker = self._worker_for(current)
        has_exited = current.started_utc > 0 and worker.commands.get(current.key(task.id)) is None
        return has_exited or not worker.is_connected

    def _rejection_reason(self, task: Task, orphan: Attempt, now: float) -> str:
        """Return why an orphan must not be adopted as its task's active attempt, or "" if it may be."""
        rival_s = self._rival_work_s(task, orphan, now)
        if rival_s is not None and self._work_s(task, orphan, now) <= rival_s:
            return "another attempt has done more work"
        # A limit may protect a license or a database. An active attempt passes its place under the limit to the orphan.
        scheduling_class = self._lifecycle.queue.class_of(task.spec)
        if task.key is None and self._registry.policy.would_exceed_limit_if_reopened(
            scheduling_class, orphan.dispatched_utc
        ):
            return "other tasks filled its limit or queue meanwhile"
        return ""

    def _rival_work_s(self, task: Task, orphan: Attempt, now: float) -> float | None:
        """Return the seconds of work that would be discarded by reviving `orphan`, an attempt presumed lost.

        That is the work of the active attempt, or of a later attempt's snapshot. Returns -inf if there is an active
        attempt but it has no work to lose, and None if nothing competes with `orphan` at all.
        """
        current = task.record.active_attempt
        if current is not None and (work_s := self._work_s(task, current, now)) > -inf:
            return work_s
        attempts = task.record.attempts
        if any(successor.snapshots for successor in attempts[attempts.index(orphan) + 1 :]):
            return snapshot_work_s(task.id, task.spec, task.record)
        return None if current is None else -inf

    def _work_s(self, task: Task, attempt: Attempt, now: float) -> float:
        """Return an attempt's run time plus the work in the snapshot it resumed from, or -inf if not running."""
        started_at = self._worker_for(attempt).commands.get(attempt.key(task.id))
        if started_at is None:
            return -inf
        return attempt.initial_work_s + self._context.scheduler.awake(now) - started_at

    def _adopt(self, task: Task, orphan: Attempt, now: float) -> None:
        """Make an attempt that was presumed lost the task's active attempt again, and stop its replacement."""
        now_utc = self._context.utc(now)
        worker = self._worker_for(orphan)
        key = orphan.key(task.id)
        if (loser := task.record.active_attempt) is not None:
            self._worker_for(loser).release(task)
            self._lifecycle.supersede(task, f"attempt {orphan.number} on {worker.name} has done more work", now_utc)
            self._stop(task, loser)
        started_at = worker.commands[key]
        if started_at is not None and not orphan.started_utc:  # Its start report may have been ignored.
            orphan.started_utc = max(orphan.dispatched_utc, now_utc - (self._context.scheduler.awake(now) - started_at))
        self._lifecycle.reopen(task, orphan, now_utc)
        worker.assign(task)
        fields: dict[str, object] = {"task": key.task_text, "attempt": key.number, "worker": worker.name}
        self._context.outbox.after_durable(Log("info", "lost attempt adopted", fields))

    def _stop(self, task: Task, attempt: Attempt) -> None:
        key = attempt.key(task.id)
        self._worker_for(attempt).on_cancel_sent(key)
        self._context.outbox.send(attempt.worker, Cancel(self._context.term, (key,), is_abandoned=True))

    def _worker_for(self, attempt: Attempt) -> KnownWorker:
        return self._registry.get_or_add(attempt.worker)
