"""Handles late results: results of attempts that are not, or are no longer, their task's active attempt.

A success finishes an unfinished task, regardless of which leader dispatched the attempt. If the task has already
finished, the result is added to its record so that duplicate runs are visible. A result is not acknowledged while the
dispatching leader's rows are missing, so the worker resends it. If all schedulers have merged and none knows the
attempt, its row was lost in a disk failure.
"""

from collections import defaultdict
from collections.abc import Callable

from taskd.core.effects import ReportForgery
from taskd.core.tasks.spec import Outcome
from taskd.core.tasks.task import Task
from taskd.protocol.messages import AttemptEnded, AttemptKey, Cancel, Finished, TaskRow
from taskd.scheduler.context import EnsureLoaded, LeaderContext
from taskd.scheduler.leader.lifecycle import TaskLifecycle
from taskd.scheduler.leader.retention import Retention
from taskd.scheduler.leader.worker_registry import WorkerRegistry
from taskd.scheduler.replication.standby_tracker import StandbyTracker


class LateResults:
    """Processes late results.

    Args:
        ensure_loaded: See `Leader.ensure_loaded`.
        acknowledged: Collects the attempts to acknowledge, by worker.
        on_finished: Called again for results whose tasks had to be loaded from disk.
    """

    def __init__(
        self,
        context: LeaderContext,
        lifecycle: TaskLifecycle,
        registry: WorkerRegistry,
        standbys: StandbyTracker,
        retention: Retention,
        ensure_loaded: EnsureLoaded,
        acknowledged: defaultdict[int, list[AttemptKey]],
        on_finished: Callable[[int, Finished, float], None],
    ) -> None:
        self._context = context
        self._outbox = context.outbox
        self._lifecycle = lifecycle
        self._registry = registry
        self._stats = context.scheduler.stats
        self._ensure_loaded = ensure_loaded
        self._standbys = standbys
        self._retention = retention
        self._to_acknowledge = acknowledged
        self._on_finished = on_finished

    def process(self, sender: int, results: list[AttemptEnded], now: float) -> None:
        """Record results of attempts that are not their task's active attempt, such as ones that were presumed lost.

        A success finishes an unfinished task. Other results are acknowledged only once the commit that dispatched the
        attempt is known; until then the worker resends them. A result with an invalid signature is ignored but not
        acknowledged, because another scheduler may know an older secret.
        """
        verified = set(self._context.scheduler.signer.verified_keys(dict.fromkeys(result.key for result in results)))
        if forged := [result.key for result in results if result.key not in verified]:
            self._outbox.after_durable(ReportForgery(sender, "Finished", forged[0], len(forged)))
        has_all_commits = self._standbys.has_all_commits(now)
        # For each result whose task is not in memory: whether we know the commit that created the attempt.
        not_in_memory: dict[AttemptEnded, bool] = {}
        for result in [result for result in results if result.key in verified]:
            key = result.key
            task = self._lifecycle.tasks.get(key.task_id)
            is_commit_known = self._outbox.version_vector.covers(key.commit_id) or has_all_commits
            if task is None:
                not_in_memory[result] = is_commit_known
            elif result.outcome == Outcome.OK:
                if task.key is not None:
                    self._cancel_active_attempt(task, task.key)
                self._lifecycle.on_late_success(task, result, sender, self._context.utc(now))
                self._acknowledge(sender, key)
            elif is_commit_known:
                self._lifecycle.record_late_result(task, result, sender)
                self._acknowledge(sender, key)
        if not_in_memory:
            self._load_and_process(sender, not_in_memory, now)

    def _acknowledge(self, sender: int, key: AttemptKey) -> None:
        """Queue the acknowledgment of a late result, so that the worker `sender` stops resending it."""
        self._to_acknowledge[sender].append(key)
        self._stats.late_results += 1
        if (worker := self._registry.get(sender)) is not None:
            worker.foreign_attempts.pop(key, None)

    def _cancel_active_attempt(self, task: Task, key: AttemptKey) -> None:
        """Cancel a task's active attempt because another attempt succeeded."""
        worker = self._registry.get_or_add(task.record.attempts[-1].worker)
        worker.release(task)
        if worker.is_connected:
            self._outbox.send(worker.node_id, Cancel(self._context.term, (key,), is_abandoned=True))

    def _load_and_process(self, sender: int, not_in_memory: dict[AttemptEnded, bool], now: float) -> None:
        """Read from disk the tasks of late results that are not in memory, then record those results.

        `not_in_memory` maps each result to whether we know the commit that created its attempt. If not, a result for a
        finished task stays unacknowledged, so that the worker resends it.
        """
        ids = sorted({result.key.task_id for result in not_in_memory})

        def on_loaded(rows: dict[bytes, TaskRow], now: float) -> None:
            """Record the results of finished tasks, and reprocess those whose tasks are now in memory."""
            finished_tasks: dict[bytes, Task] = {}
            loaded: list[AttemptEnded] = []
            for result, is_known in not_in_memory.items():
                task_id = result.key.task_id
                row = rows.get(task_id)
                if task_id in self._lifecycle.tasks:
                    loaded.append(result)
                    continue
                # Schedulers may join or leave during the read, so the commit must be known both before and after.
                is_covered = self._outbox.version_vector.covers(result.key.commit_id)
                is_still_known = is_covered or self._standbys.has_all_commits(now)
                if not (is_known and is_still_known):
                    continue  # The worker will send the result again.
                # A task that is purged, or is about to be, has no record to update.
                if row is not None and not self._retention.may_be_purged(row):
                    task = finished_tasks.setdefault(task_id, Task.from_row(row))
                    self._lifecycle.record_late_result(task, result, sender)
                self._acknowledge(sender, result.key)
            if loaded:
                self._on_finished(sender, Finished(tuple(loaded)), now)

        self._ensure_loaded(ids, on_loaded, now)
