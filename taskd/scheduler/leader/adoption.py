"""Adoption: of the live attempts of a command, the one with the most work survives (decision 0132).

An *orphan* is an attempt that is presumed lost, although a connected worker still has it. The leader either adopts it,
which reopens it under the same key, or stops it. Compare `disconnect.reconcile = "longest_running"` in Nomad.
"""

from __future__ import annotations

from math import inf

from taskd.core.effects import Log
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
        # Tasks with orphans, whose open attempt cannot be compared until its worker registers or is declared lost.
        self.postponed: dict[bytes, Task] = {}

    def orphans(self, task: Task) -> list[Attempt]:
        """The task's attempts that are presumed lost, and could continue on a connected worker."""
        found = []
        for attempt in task.record.attempts:
            worker = self._registry.get(attempt.worker)
            # The key includes the signature, so a worker cannot claim an attempt that it was not assigned.
            if attempt.is_presumed_lost and worker is not None and attempt.key(task.id) in worker.commands:
                found.append(attempt)
        return found

    def decide(self, task: Task, now: float) -> None:
        """Adopt the best orphan of a task if it should survive, and stop the attempts that lose. Idempotent.

        Nothing is stopped before the decision is durable, because the outbox holds messages back until then.
        """
        self.postponed.pop(task.id, None)
        orphans = self.orphans(task)
        if not orphans:
            return
        if self._lifecycle.tasks.get(task.id) is task and not task.record.cancel_wanted:
            current = task.record.open_attempt
            if current is not None and not self._worker_of(current).is_connected:
                self.postponed[task.id] = task
                return
            best = max(orphans, key=lambda orphan: self._work_s(task, orphan, now))
            if self._should_adopt(task, best, now):
                self._adopt(task, best, now)
                orphans.remove(best)
            elif current is None:
                best.reason = "its worker was unreachable, and other tasks filled its limit or queue meanwhile"
                self._context.outbox.amend(task)
        for orphan in orphans:
            self._stop(task, orphan)

    def decide_postponed(self, now: float) -> None:
        """Call this before placement, so that a task that has just lost its open attempt is not dispatched again."""
        for task in list(self.postponed.values()):
            self.decide(task, now)

    def _should_adopt(self, task: Task, orphan: Attempt, now: float) -> bool:
        if (current := task.record.open_attempt) is not None:
            return self._work_s(task, orphan, now) > self._work_s(task, current, now)
        # Another task may have taken its place in a limit, which may protect a licence or a database.
        return not self._registry.policy.is_at_limit(self._lifecycle.queue.class_of(task.spec))

    def _work_s(self, task: Task, attempt: Attempt, now: float) -> float:
        """The running time of an attempt, plus the work in its starting snapshot; -inf if it is not running."""
        started_at = self._worker_of(attempt).commands.get(attempt.key(task.id))
        if started_at is None:
            return -inf
        return attempt.initial_work_s + self._context.common.awake(now) - started_at

    def _adopt(self, task: Task, orphan: Attempt, now: float) -> None:
        now_utc = self._context.utc(now)
        worker = self._worker_of(orphan)
        key = orphan.key(task.id)
        if (loser := task.record.open_attempt) is not None:
            self._worker_of(loser).release(task)
            self._lifecycle.supersede(task, f"attempt {orphan.number} on {worker.name} has done more work", now_utc)
            self._stop(task, loser)
        started_at = worker.commands[key]
        if started_at is not None and not orphan.started_utc:  # Its start report may have been ignored.
            orphan.started_utc = max(orphan.dispatched_utc, now_utc - (self._context.common.awake(now) - started_at))
        self._lifecycle.reopen(task, orphan, now_utc)
        worker.assign(task)
        fields: dict[str, object] = {"task": key.task_text, "attempt": key.number, "worker": worker.name}
        self._context.outbox.after_durable(Log("info", "lost attempt adopted", fields))

    def _stop(self, task: Task, attempt: Attempt) -> None:
        key = attempt.key(task.id)
        self._worker_of(attempt).commands.pop(key, None)
        self._context.outbox.send(attempt.worker, Cancel(self._context.term, (key,), is_given_up=True))

    def _worker_of(self, attempt: Attempt) -> KnownWorker:
        return self._registry.get_or_add(attempt.worker)
