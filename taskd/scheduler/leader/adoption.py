"""Adoption: a command that was declared lost continues, if its worker returns before the next attempt (decision 0132).

The attempt keeps its key. So only the leader's row changes, and the worker never learns of the loss.
"""

from __future__ import annotations

from taskd.core.effects import Log
from taskd.core.tasks.retry import LONG_RUN_S
from taskd.core.tasks.spec import QUEUED
from taskd.core.tasks.task import Task
from taskd.protocol.messages import AttemptKey
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.leader.lifecycle import TaskLifecycle
from taskd.scheduler.leader.policy import SchedulingPolicy
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

RETURN_S = 15.0  # Workers that one fault has cut off come back within this time of each other.


class Adoption:
    """Decides which lost attempts go on."""

    def __init__(self, context: LeaderContext, lifecycle: TaskLifecycle, policy: SchedulingPolicy) -> None:
        self._context = context
        self._lifecycle = lifecycle
        self._policy = policy

    def on_command_found(self, worker: KnownWorker, key: AttemptKey, now: float) -> None:
        """Reopen a lost attempt that this worker turns out to be running, if its task is still queued."""
        task = self._lifecycle.tasks.get(key.task_id)
        if task is None or not _waits_after_loss(task, key, worker.node_id):
            return
        assert task.scheduling_class is not None
        if self._policy.is_at_limit(task.scheduling_class):
            return  # Another task has taken its place, and a limit may protect a licence or a database.
        self._lifecycle.reopen(task, self._context.utc(now))
        worker.assign(task)
        fields: dict[str, object] = {"task": key.task_text, "worker": worker.name}
        self._context.outbox.after_durable(Log("info", "lost attempt adopted", fields))


def may_still_run(task: Task, registry: WorkerRegistry, now_utc: float) -> bool:
    """Whether the lost attempt of a queued command started long ago, and may still run on its disconnected worker."""
    last = task.record.attempts[-1] if task.record.attempts else None
    if last is None or not last.is_presumed_lost or task.spec.type != "command":
        return False
    worker = registry.get(last.worker)
    is_away = worker is not None and not worker.is_connected
    return is_away and 0 < last.started_utc <= now_utc - LONG_RUN_S


def has_just_come(worker: KnownWorker, now_utc: float) -> bool:
    """Whether this worker has connected within RETURN_S. If so, others that the same fault cut off may follow soon."""
    return abs(now_utc - worker.seen_utc) < RETURN_S


def _waits_after_loss(task: Task, key: AttemptKey, node_id: int) -> bool:
    """Whether the task is queued because this attempt was given up, and has had no later attempt."""
    attempts = task.record.attempts
    if task.state is not QUEUED or not attempts:
        return False
    last = attempts[-1]
    is_same_attempt = last.key(task.id) == key and last.worker == node_id  # The key includes the signature.
    has_successor = any(attempt.number > last.number for attempt in attempts)
    return is_same_attempt and last.is_presumed_lost and not has_successor
