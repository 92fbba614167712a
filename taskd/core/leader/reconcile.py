"""What workers already run when they register with a new leader, partly for leaders that this one does not know.

No work is thrown away because it is unknown: an attempt of a leader whose rows we lack waits until they are here. If we
have these rows, and it is not the open attempt of its task, it is not needed any more.
"""

from __future__ import annotations

from taskd.core.context import LeaderContext
from taskd.core.effects import Forged
from taskd.core.leader.lifecycle import TaskLifecycle
from taskd.core.leader.worker_registry import KnownWorker, WorkerRegistry
from taskd.core.tasks.arrays import is_entry
from taskd.core.tasks.spec import TaskState
from taskd.core.tasks.task import Task
from taskd.protocol.messages import AttemptKey, TaskRow


class Reconciler:
    """The leader's tasks and workers, where other leaders have had a hand in them."""

    def __init__(self, context: LeaderContext, lifecycle: TaskLifecycle, registry: WorkerRegistry) -> None:
        self._context = context
        self._outbox = context.outbox
        self._lifecycle = lifecycle
        self.tasks = lifecycle.tasks  # in memory
        self._registry = registry

    # -- Attempts that a worker holds ----------------------------------------------------------------------------------

    def sort_out(self, worker: KnownWorker, held: tuple[AttemptKey, ...], now: float) -> list[AttemptKey]:
        """Which of the attempts held at a worker are not wanted. Those of tasks that only wait for somebody to run them
        become theirs; those that we cannot judge yet are kept in `worker.foreign`. Without its seal an attempt counts
        for nothing."""
        unwanted = []
        forged = []
        worker.foreign = {}
        metadata = dict.fromkeys(held)
        genuine = set(
            self._context.common.signer.genuine(key for key in metadata if self._lifecycle.current(key) is None)
        )
        for key in metadata:
            if self._lifecycle.current(key) is not None:
                if self.tasks[key.task_id].state is TaskState.CANCELLING:
                    unwanted.append(key)
            elif key not in genuine:
                forged.append(key)
            elif self._outbox.version_vector.covers(key.commit_id):
                unwanted.append(key)
            else:
                task = self.tasks.get(key.task_id)
                if task is not None and task.attempt(key) is not None:
                    unwanted.append(key)  # Given up, when the history of its leader was joined to ours.
                elif task is not None and task.state is TaskState.QUEUED and not task.record.cancel_wanted:
                    self._lifecycle.resume(task, key, worker.node_id, self._context.utc(now))
                    worker.give(task)
                else:
                    worker.foreign[key] = None
        if forged:
            self._outbox.after_durable(Forged(worker.node_id, "Register", forged[0], len(forged)))
        return unwanted

    # -- Rows that another scheduler gives us --------------------------------------------------------------------------

    def current(self, task_id: bytes) -> TaskRow | None:
        """A task as a row, if it is in memory."""
        task = self.tasks.get(task_id)
        return task.row(self._outbox.commit_id) if task is not None else None

    def adopt(self, row: TaskRow, mine: TaskRow | None, now: float) -> None:
        """Take over what a merge has found out about a task, which was `mine` here: it goes on from there."""
        now_s = self._context.utc(now)
        if mine is not None:
            if row.job_number != mine.job_number:  # An update would leave the spec as it is.
                self._outbox.take([row.at(self._outbox.commit_id)])
            self._lifecycle.task_cache.load_back(mine)
            if mine.finished_s and is_entry(mine.id):
                self._lifecycle.task_cache.array_counts.leave(mine.id, TaskState(mine.state))
        before = self._released(row.id)
        given = before.key if before is not None else None
        task = self._lifecycle.adopt(row, is_new=mine is None, now_s=now_s)
        if task.key is not None:
            self._give(task, task.key, now_s, is_ours=task.key == given)

    def drop(self, row: TaskRow) -> None:
        """Another scheduler has purged a task after all that we know of it: nothing is to be done for it any more."""
        self._lifecycle.task_cache.load_back(row)
        task = self._released(row.id)
        if task is not None:
            self._lifecycle.task_cache.take_out(task)
            self._lifecycle.note(task)

    def _released(self, task_id: bytes) -> Task | None:
        """A task in memory, which no worker has any more as far as we count."""
        task = self.tasks.get(task_id)
        if task is not None and task.key is not None:
            self._registry.known(task.record.attempts[-1].worker).release(task)
        return task

    def _give(self, task: Task, key: AttemptKey, now_s: float, *, is_ours: bool) -> None:
        """Count an attempt as given to its worker. `is_ours`: so it was before, and may be only on its way there."""
        worker = self._registry.known(task.record.attempts[-1].worker)
        worker.give(task)
        if worker.is_connected and key not in worker.foreign and not is_ours:
            # It has told us everything that it holds.
            worker.release(task)
            self._lifecycle.lose(task, "its worker has lost it", "worker_forgot", now_s)
