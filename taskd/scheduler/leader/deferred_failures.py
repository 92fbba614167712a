"""Defers the failure of a task whose command may still run on the other side of a network partition (decision 0132).

A failure is final, and outranks a running attempt in a merge. So an isolated scheduler must not record one for a
command that it has only presumed lost. lifecycle.py makes such a task DEFERRED, and this module ends the deferral, with
a failure or a retry, once there is no reason to wait. Without a missing scheduler, that happens in the same commit.
"""

from collections.abc import Container, Iterable

from taskd.core.tasks.task import Task
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.leader.lifecycle import TaskLifecycle
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry
from taskd.scheduler.replication.standby_tracker import StandbyTracker


class DeferredFailures:
    """Decides when deferred tasks fail. `registering` holds the node IDs of workers whose registration awaits a
    read.
    """

    def __init__(
        self,
        context: LeaderContext,
        lifecycle: TaskLifecycle,
        registry: WorkerRegistry,
        standbys: StandbyTracker,
        registering: Container[int],
    ) -> None:
        self._context = context
        self._lifecycle = lifecycle
        self._task_cache = lifecycle.task_cache
        self._registry = registry
        self._standbys = standbys
        self._registering = registering

    def awaited_workers(self, task: Task) -> list[KnownWorker]:
        """Return the workers that may still be running this task's command, or have yet to deliver its result."""
        workers = []
        for attempt in task.record.attempts:
            worker = self._registry.get(attempt.worker)
            if worker is None or not attempt.may_still_run:
                continue
            is_absent = not worker.is_connected and not worker.has_stopped
            if is_absent or attempt.key(task.id) in worker.pending_results:
                workers.append(worker)
        return workers

    def review_all(self, now: float) -> None:
        """Check whether the tasks whose failure was deferred in earlier ticks must still wait. Called once a second."""
        newly_deferred = self._task_cache.newly_deferred  # These may be adopted at the end of this tick.
        self._review([task for task in self._task_cache.deferred.values() if task.id not in newly_deferred], now)

    def review_new(self, now: float) -> None:
        """Check whether the tasks whose failure was deferred in this tick need to wait at all."""
        self._review(self._task_cache.pop_newly_deferred(), now)

    def _review(self, tasks: Iterable[Task], now: float) -> None:
        """Fail or retry each deferred task, unless it may still be running on a partitioned or returning worker."""
        if self._standbys.is_merging:
            return  # Node rows come last in a merge, so a worker that seems removed may only be unknown so far.
        may_be_partitioned = self._may_be_partitioned(now)
        for task in tasks:
            workers = self.awaited_workers(task)
            is_returning = any(worker.is_connected or worker.node_id in self._registering for worker in workers)
            if not workers or not (may_be_partitioned or is_returning):
                self._lifecycle.end_deferral(task, self._context.utc(now))

    def _may_be_partitioned(self, now: float) -> bool:
        """Whether a scheduler is missing, or has returned so recently that its workers may still be reconnecting."""
        if self._context.scheduler.is_shared:
            return False  # Only one scheduler can commit.
        has_just_returned = now < self._standbys.last_synced_at + self._context.settings.restart_grace_s
        return has_just_returned or not self._standbys.has_all_commits(now)
