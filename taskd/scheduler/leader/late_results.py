"""Results of attempts that are not, or no longer, the open attempt of their task.

A success finishes an unfinished task, whichever leader handed it out. If the task has ended, the result is added to its
record, so that second runs are visible. A result is not acknowledged while the rows of its leader are missing, so the
worker sends it again. If all schedulers are merged and none knows the attempt, its row was lost with a disk.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

from taskd.core.effects import Forged
from taskd.core.tasks.spec import Outcome
from taskd.core.tasks.task import Task
from taskd.protocol.messages import AttemptEnded, AttemptKey, Cancel, Finished, TaskRow
from taskd.scheduler.context import EnsureLoaded, LeaderContext
from taskd.scheduler.leader.lifecycle import TaskLifecycle
from taskd.scheduler.leader.retention import Retention
from taskd.scheduler.leader.worker_registry import WorkerRegistry
from taskd.scheduler.replication.standby_tracker import StandbyTracker


class LateResults:
    """Processes late results. For `ensure_loaded`, see Leader. `acknowledged` collects keys by worker. `on_finished` is
    called again for results whose tasks had to be loaded."""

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
        self._stats = context.common.stats
        self._ensure_loaded = ensure_loaded
        self._standbys = standbys
        self._retention = retention
        self._to_acknowledge = acknowledged
        self._on_finished = on_finished

    def process(self, sender: int, late: list[AttemptEnded], now: float) -> None:
        """Process results, and acknowledge those whose commit is known, now or after a read. A result without a valid
        signature is ignored and never acknowledged, because another scheduler may know an older secret."""
        genuine = set(self._context.common.signer.verified_keys(dict.fromkeys(ended.key for ended in late)))
        if forged := [ended.key for ended in late if ended.key not in genuine]:
            self._outbox.after_durable(Forged(sender, "Finished", forged[0], len(forged)))
        has_all_commits = self._standbys.has_all_commits(now)
        # For each result whose task is not in memory: whether we know the commit that created the attempt.
        not_in_memory: dict[AttemptEnded, bool] = {}
        for ended in [ended for ended in late if ended.key in genuine]:
            key = ended.key
            task = self._lifecycle.tasks.get(key.task_id)
            is_commit_known = self._outbox.version_vector.covers(key.commit_id) or has_all_commits
            if task is None:
                not_in_memory[ended] = is_commit_known
            elif ended.outcome == Outcome.OK:
                if task.key is not None:
                    self._cancel_open_attempt(task, task.key)
                self._lifecycle.on_late_success(task, ended, sender, self._context.utc(now))
                self._acknowledge(sender, key)
            elif is_commit_known:
                self._lifecycle.record_late_result(task, ended, sender)
                self._acknowledge(sender, key)
        if not_in_memory:
            self._look_up(sender, not_in_memory, now)

    def _acknowledge(self, sender: int, key: AttemptKey) -> None:
        """Queue the acknowledgement of a late result, and stop tracking its attempt as one of an unknown leader."""
        self._to_acknowledge[sender].append(key)
        self._stats.late_results += 1
        if (worker := self._registry.get(sender)) is not None:
            worker.foreign_attempts.pop(key, None)

    def _cancel_open_attempt(self, task: Task, key: AttemptKey) -> None:
        """Call off the open attempt of a task, because another attempt has succeeded."""
        worker = self._registry.get_or_add(task.record.attempts[-1].worker)
        worker.release(task)
        if worker.is_connected:
            self._outbox.send(worker.node_id, Cancel(self._context.term, (key,), is_given_up=True))

    def _look_up(self, sender: int, not_in_memory: dict[AttemptEnded, bool], now: float) -> None:
        """Read the tasks of these results from disk. A result is added to the record of a finished task. Results of
        unfinished tasks are processed again, when the tasks are in memory."""
        ids = sorted({ended.key.task_id for ended in not_in_memory})

        def found(rows: dict[bytes, TaskRow], now: float) -> None:
            """Add results to the records of finished tasks, and process again those whose tasks are now in memory."""
            ended_tasks: dict[bytes, Task] = {}
            loaded: list[AttemptEnded] = []
            for ended, is_known in not_in_memory.items():
                task_id = ended.key.task_id
                row = rows.get(task_id)
                if task_id in self._lifecycle.tasks:
                    loaded.append(ended)
                    continue
                # Schedulers may have come or gone during the read, so the commit must be known before and after it.
                is_covered = self._outbox.version_vector.covers(ended.key.commit_id)
                is_known_still = is_covered or self._standbys.has_all_commits(now)
                if not (is_known and is_known_still):
                    continue  # The worker will send the result again.
                # A task that is purged, or is about to be, has no record to update.
                if row is not None and not self._retention.may_be_purged(row):
                    task = ended_tasks.setdefault(task_id, Task.from_row(row))
                    self._lifecycle.record_late_result(task, ended, sender)
                self._acknowledge(sender, ended.key)
            if loaded:
                self._on_finished(sender, Finished(tuple(loaded)), now)

        self._ensure_loaded(ids, found, now)
