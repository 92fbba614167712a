"""Reconciles the attempts that workers hold, including those from unknown leaders, with this leader's rows.

Unknown work is never discarded: an attempt is left alone until its leader's rows have been merged. After that, any
attempt that is not its task's active attempt is cancelled, unless adoption.py lets it continue.
"""

from taskd.core.effects import ReportForgery
from taskd.core.tasks.arrays import is_array_task
from taskd.core.tasks.spec import Attempt, TaskState
from taskd.core.tasks.task import Task
from taskd.protocol.messages import AttemptKey, AttemptProgress, Cancel, TaskRow
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.leader.adoption import Adoption
from taskd.scheduler.leader.lifecycle import TaskLifecycle
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry


class Reconciler:
    """Applies the decisions of other leaders to this leader's tasks and workers."""

    def __init__(
        self, context: LeaderContext, lifecycle: TaskLifecycle, registry: WorkerRegistry, adoption: Adoption
    ) -> None:
        self._context = context
        self._outbox = context.outbox
        self._lifecycle = lifecycle
        self.tasks = lifecycle.tasks  # in-memory tasks
        self._registry = registry
        self._adoption = adoption

    # -- Attempts held by workers --------------------------------------------------------------------------------------

    def reconcile_attempts(self, worker: KnownWorker, held: tuple[AttemptKey, ...], now: float) -> None:
        """Compare the attempts that a worker reports having (`held`) with our rows, and cancel the unneeded ones.

        They can differ after a failover or a reconnect. If another leader dispatched a task that is still queued here,
        that attempt becomes the task's active attempt. Other attempts whose rows are missing are tracked in
        `worker.foreign_attempts`. Attempts with an invalid signature are ignored and reported.
        """
        unwanted = []
        forged = []
        worker.foreign_attempts = {}
        orphans = self._resolve_orphans(worker, held, now)
        keys = dict.fromkeys(key for key in held if key not in orphans)
        verified = set(
            self._context.scheduler.signer.verified_keys(
                key for key in keys if self._lifecycle.task_for_active_attempt(key) is None
            )
        )
        for key in keys:
            if self._lifecycle.task_for_active_attempt(key) is not None:
                if self.tasks[key.task_id].state is TaskState.CANCELLING:
                    unwanted.append(key)
            elif key not in verified:
                forged.append(key)
            elif self._outbox.version_vector.covers(key.commit_id):
                unwanted.append(key)
            else:
                task = self.tasks.get(key.task_id)
                if task is not None and task.attempt(key) is not None:
                    unwanted.append(key)  # The attempt was abandoned in the merge with its leader.
                elif task is not None and task.state is TaskState.QUEUED and not task.record.cancel_requested:
                    self._lifecycle.adopt_attempt(task, key, worker.node_id, self._context.utc(now))
                    worker.assign(task)
                else:
                    worker.foreign_attempts[key] = None
        if forged:
            self._outbox.after_durable(ReportForgery(worker.node_id, "Register", forged[0], len(forged)))
        self._cancel_on_worker(worker, unwanted)

    def _resolve_orphans(self, worker: KnownWorker, held: tuple[AttemptKey, ...], now: float) -> set[AttemptKey]:
        """Adopt or stop the attempts in `held` that were presumed lost but are still alive, and return their keys."""
        keys: set[AttemptKey] = set()
        for key in held:
            if key in worker.commands and (task := self.tasks.get(key.task_id)) is not None:
                keys.update(orphan.key(task.id) for orphan in self._adoption.orphans(task))
                self._adoption.decide(task, now)
        return keys

    def _cancel_on_worker(self, worker: KnownWorker, keys: list[AttemptKey]) -> None:
        """Tell a worker to stop these attempts, flagging as abandoned those that are no longer active here.

        A no-op if the worker is disconnected: it is reconciled when it registers again.
        """
        if not worker.is_connected:
            return
        for key in keys:
            worker.on_cancel_sent(key)
        term = self._context.term
        cancelled = tuple(key for key in keys if self._lifecycle.task_for_active_attempt(key) is not None)
        if cancelled:
            self._outbox.send(worker.node_id, Cancel(term, cancelled))
        abandoned = tuple(key for key in keys if self._lifecycle.task_for_active_attempt(key) is None)
        if abandoned:
            self._outbox.send(worker.node_id, Cancel(term, abandoned, is_abandoned=True))

    # -- Rows received from other schedulers ---------------------------------------------------------------------------

    def row_in_memory(self, task_id: bytes) -> TaskRow | None:
        """Return a task's row, or None if the task is not in memory."""
        task = self.tasks.get(task_id)
        return task.row(self._outbox.commit_id) if task is not None else None

    def adopt(self, row: TaskRow, local_row: TaskRow | None, now: float) -> None:
        """Apply `row`, the result of merging with another scheduler, and start or stop attempts on workers to match.

        `local_row` is the task's row before the merge, if it had one.
        """
        now_utc = self._context.utc(now)
        if local_row is not None:
            if row.job_number != local_row.job_number:  # A normal update would not write the spec.
                self._outbox.write_received_rows([row.with_commit_id(self._outbox.commit_id)])
            self._lifecycle.task_cache.load_back(local_row)
            if local_row.finished_s and is_array_task(local_row.id):
                self._lifecycle.task_cache.array_counts.remove_task(local_row.id, TaskState(local_row.state))
        previous = self._release_from_worker(row.id)
        local_attempt = previous.record.active_attempt if previous is not None else None
        progress = previous.progress if previous is not None else None
        task = self._lifecycle.adopt(row, is_new=local_row is None, now_utc=now_utc)
        task.progress = None
        if task.key is not None:
            was_active_here = local_attempt is not None and local_attempt.key(task.id) == task.key
            self._assign_or_lose(task, task.key, now_utc, was_active_here=was_active_here)
        if local_attempt is None:
            self._adoption.decide(task, now)
        else:
            self._reconcile_local_attempt(task, local_attempt, progress, now)

    def _reconcile_local_attempt(
        self, task: Task, local_attempt: Attempt, progress: AttemptProgress | None, now: float
    ) -> None:
        """Keep or stop the attempt that was active on this leader before a merge. If kept, restore its `progress`.

        If the merge made it an orphan, adoption.py decides.
        """
        key = local_attempt.key(task.id)
        worker = self._registry.get_or_add(local_attempt.worker)
        if worker.is_connected and task.spec.type == "command" and not local_attempt.started_utc:
            worker.commands.setdefault(key, None)  # The worker has not reported it yet.
        is_orphan = any(orphan.key(task.id) == key for orphan in self._adoption.orphans(task))
        self._adoption.decide(task, now)
        if task.key == key:
            task.progress = progress
            if progress is not None and progress.is_delivery:
                worker.start_delivery(task)
        if not is_orphan and _is_superseded(task, key):
            self._cancel_on_worker(worker, [key])

    def drop_purged(self, row: TaskRow) -> None:
        """Drop a task that a merge showed another scheduler to have purged after our last change to it."""
        self._lifecycle.task_cache.load_back(row)
        task = self._release_from_worker(row.id)
        if task is not None:
            self._lifecycle.task_cache.remove(task)
            self._lifecycle.report_to_dependencies(task)

    def _release_from_worker(self, task_id: bytes) -> Task | None:
        """Release a task from its worker, if it has one. Return the task, or None if it is not in memory."""
        task = self.tasks.get(task_id)
        if task is not None and task.key is not None:
            self._registry.get_or_add(task.record.attempts[-1].worker).release(task)
        return task

    def _assign_or_lose(self, task: Task, key: AttemptKey, now_utc: float, *, was_active_here: bool) -> None:
        """Assign a merged task's active attempt to its worker, or declare it lost if the worker does not have it.

        An attempt that `was_active_here` before the merge is not lost, because it may still be in transit to the
        worker. A cancellation from the other leader is forwarded to the worker.
        """
        worker = self._registry.get_or_add(task.record.attempts[-1].worker)
        worker.assign(task)
        is_held = key in worker.foreign_attempts or key in worker.commands or key in worker.pending_results
        if worker.is_connected and not is_held and not was_active_here:
            # The worker has reported all its attempts, and this attempt was not among them.
            worker.release(task)
            self._lifecycle.lose_attempt(task, "its worker no longer has it", "worker_forgot", now_utc)
        elif task.state is TaskState.CANCELLING and not was_active_here:
            self._cancel_on_worker(worker, [key])


def _is_superseded(task: Task, key: AttemptKey) -> bool:
    """Whether a merge made this attempt obsolete. An attempt that was only presumed lost may still finish its task."""
    has_other_attempt = task.key is not None and task.key != key
    return has_other_attempt or task.state in (TaskState.CANCELLING, TaskState.CANCELLED, TaskState.SUCCEEDED)
