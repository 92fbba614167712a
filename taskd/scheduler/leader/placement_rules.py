"""Rules that exclude a task from a worker that otherwise has capacity.

`PlacementRule` lists them and `PlacementRules.blocking_rule` applies them.

Placement checks only the first task of each scheduling class, but these rules differ between tasks of the same class. A
blocked task therefore moves to a side queue (tasks/ready_queue.py) to avoid head-of-line blocking.
"""

from collections.abc import Iterable, Iterator
from enum import Enum
from math import inf

from taskd.core.tasks.checkpoints import resume_state
from taskd.core.tasks.class_queue import PlacementHistory, Restriction
from taskd.core.tasks.groups import GroupKey, task_group_key
from taskd.core.tasks.retry import is_failure
from taskd.core.tasks.spec import SUCCEEDED, Outcome
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.avoidance import avoided_workers
from taskd.scheduler.leader.breakers import Breakers
from taskd.scheduler.leader.download_ahead import DownloadsAhead
from taskd.scheduler.leader.memory_estimates import MemoryEstimator
from taskd.scheduler.leader.parents import Parents
from taskd.scheduler.leader.rejections import RejectionTracker
from taskd.scheduler.leader.reservation import Reservations
from taskd.scheduler.leader.start_backoff import StartBackoff
from taskd.scheduler.leader.task_cache import TaskCache
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

REBOOT_S_MAX = 600.0  # A server can take several minutes to boot.


class PlacementRule(Enum):
    """A rule that excludes a task from a worker. The values are the reasons that `explain` reports."""

    STATE = "StateElsewhere"  # Only another worker has the latest state of this `resume` task.
    AVOIDANCE = "FailedThere"  # The task recently failed on this worker (avoidance.py).
    FAILURES = "WorkerExcluded"  # The worker is ejected from the task's group (breakers.py).
    BACKOFF = "CannotStart"  # The worker could not start or serve such a task (start_backoff.py).
    MISS = "NoProgram"  # The worker is missing the task's program (rejections.py).
    MEMORY = "Memory"  # The task's expected memory is not available (memory_estimates.py).
    DELIVERIES = "Deliveries"  # The worker has too many pending result uploads for this owner.
    RESERVATION = "WorkerReserved"  # The worker is reserved for a larger task (reservation.py).


class PlacementRules:
    """Placement rule state for one term."""

    def __init__(self, task_cache: TaskCache, registry: WorkerRegistry) -> None:
        self._queue = task_cache.queue
        self._registry = registry
        self.parents = Parents(task_cache)
        self.breakers = Breakers(task_cache, registry, self._is_breaker_peer)
        self.backoff = StartBackoff(task_cache)
        self.rejections = RejectionTracker(task_cache, registry, self.backoff)
        self.memory = MemoryEstimator(registry, task_cache.array_counts)
        self.reservations = Reservations(task_cache.queue, registry, self.parents, self.memory, self._excluded_workers)
        self.downloads = DownloadsAhead(task_cache)
        self.blocked_workers: dict[int, KnownWorker] = {}  # workers with capacity where a rule blocked a task
        self._to_recall: dict[tuple[int, GroupKey], None] = {}  # (node ID, group); ordered for determinism
        self.now_utc = 0.0  # the time of the last round or tick
        self._now = -inf  # the time of the last tick; monotonic

    def blocking_rule(self, task: Task, worker: KnownWorker, load_limit: float = 1.0) -> PlacementRule | None:
        """Return the rule that excludes this task from this worker, if any.

        `load_limit` is the highest load that the task's class allows; above 1 means prefetching. It limits backfilling
        on a reserved worker.
        """
        if rule := self._excluded_workers(task, (worker,)).get(worker.node_id):
            return rule
        if not self.memory.fits(task, worker) and not self._has_only_parents(task, worker):
            return PlacementRule.MEMORY
        if self.reservations.blocks(task, worker, load_limit):
            return PlacementRule.RESERVATION
        return None

    def _excluded_workers(self, task: Task, workers: Iterable[KnownWorker]) -> dict[int, PlacementRule]:
        """Return the workers that would not get the task even if idle, as a map from node ID to rule.

        `workers` applies only to the delivery limit check, so the result may include other workers.
        """
        if (awaited := self.awaited_worker(task)) is not None:
            excluded = {worker.node_id: PlacementRule.STATE for worker in self._registry if worker is not awaited}
        else:
            excluded = self._avoided_workers(task)
        for node_id in self.backoff.paused_workers(task):
            if excluded.get(node_id) is not PlacementRule.MISS:
                excluded[node_id] = PlacementRule.BACKOFF
        for node_id in self.memory.too_small_workers(task, excluded):
            excluded[node_id] = PlacementRule.MEMORY
        if task.spec.returns_files:
            for worker in workers:
                if worker.is_at_delivery_limit(task.spec.owner):
                    excluded[worker.node_id] = PlacementRule.DELIVERIES
        return excluded

    def awaited_worker(self, task: Task) -> KnownWorker | None:
        """Return the worker whose directory a `resume` task is waiting for, if that worker could run the task.

        A worker with the only copy of the state is awaited for up to REBOOT_S_MAX after it goes offline. A task that
        falls back to an older snapshot merely prefers the worker with the abandoned state, because that worker then
        protects the displaced directory.
        """
        if not task.spec.resumes:
            return None
        assert task.scheduling_class is not None
        state = resume_state(task.id, task.spec, task.record)
        node_id = state.required_worker if state.fallback is None else state.displaced_worker
        worker = self._registry.get(node_id) if node_id else None
        if worker is None or (state.fallback is not None and not worker.is_available):
            return None
        # A worker that is stopping or has not registered this term offers no types, so its abilities are unknown.
        if worker.offer.types and not worker.could_run_later(task.scheduling_class):
            return None
        if not worker.is_connected:
            return worker if self._now < worker.lost_at + REBOOT_S_MAX else None
        return None if node_id in self.memory.too_small_workers(task, {}) else worker

    def _avoided_workers(self, task: Task) -> dict[int, PlacementRule]:
        """Return the workers that this task should avoid if it has a choice, as a map from node ID to rule.

        From strongest to weakest: the worker is missing the program, its circuit breaker has tripped for the task's
        group, or it recently failed this task. Each rule applies only if it leaves the task some worker to wait for,
        however busy.
        """
        excluded: dict[int, PlacementRule] = {}
        missing_prerequisite = self.rejections.workers_missing_prerequisite(task)
        if missing_prerequisite and self._has_other_worker(task, missing_prerequisite):
            excluded = dict.fromkeys(self.rejections.workers_missing_program(task), PlacementRule.MISS)
        ejected = self.breakers.ejected(task)
        if ejected:
            excluded = dict.fromkeys(ejected, PlacementRule.FAILURES) | excluded
        avoided = avoided_workers(task, self.now_utc)
        if avoided and self._has_other_worker(task, missing_prerequisite | ejected | avoided):
            excluded = dict.fromkeys(avoided, PlacementRule.AVOIDANCE) | excluded
        return excluded

    def _is_breaker_peer(self, task: Task, worker: KnownWorker) -> bool:
        """Whether the circuit breaker may count this worker as an alternative to a failing one for this task.

        Calls never wait for a worker that is busy with other work. A sweep does, because a delay is better than losing
        the sweep to a broken worker.
        """
        assert task.scheduling_class is not None
        if worker.node_id in self.rejections.workers_missing_prerequisite(
            task
        ) or worker.node_id in self.backoff.paused_workers(task):
            return False
        if task.spec.array_task is not None:
            return True
        is_reserved = worker in self.reservations.by_worker
        return not is_reserved and worker.could_start(task.scheduling_class) and self.memory.fits(task, worker)

    def _has_only_parents(self, task: Task, worker: KnownWorker) -> bool:
        """Whether this task has a running parent, and only parent tasks use memory on this worker.

        If so, the task may start even when memory is low, because the parents may be waiting for their children.
        """
        ancestors = self.parents.ancestors(task)
        if not ancestors:
            return False
        parents = {*ancestors, *self.parents.running_on(worker)}
        others = (other for other in worker.without_deliveries() if other not in parents)
        return not any(self.memory.expected_bytes(other, worker) for other in others)

    def _has_other_worker(self, task: Task, node_ids: frozenset[int]) -> bool:
        """Whether any available worker outside `node_ids` could run this task."""
        assert task.scheduling_class is not None
        others = (worker for worker in self._registry if worker.node_id not in node_ids)
        return any(worker.is_available and worker.could_run(task.scheduling_class) for worker in others)

    # -- Side queues ---------------------------------------------------------------------------------------------------

    def compute_restriction(self, task: Task) -> Restriction | None:
        """Return what makes this task harder to place than others of its scheduling class, or None if nothing does.

        Examples are a memory estimate, or workers on which it failed. Tasks with equal restrictions share a side queue,
        so that they do not block the rest.
        """
        estimate = self.memory.estimate(task)
        key = task_group_key(task.id, task.spec)
        shares_class = task.spec.array_task is not None or task.spec.type == "python"  # with other groups
        is_restricted = estimate or key in self.breakers.tripped or key in self.backoff.pauses
        group = key if shares_class and is_restricted else b""
        history = self._placement_history(task)
        if not (group or history or estimate or task.spec.parent):
            return None
        ancestor_workers = frozenset(ancestor.record.attempts[-1].worker for ancestor in self.parents.ancestors(task))
        return Restriction(group, history, ancestor_workers, estimate > 0, task.record.memory_bytes.bit_length())

    def _placement_history(self, task: Task) -> PlacementHistory | None:
        """Return the workers that a task avoids or waits for because of its earlier attempts, or None.

        Tasks with different histories go to separate side queues, to avoid head-of-line blocking.
        """
        if (awaited := self.awaited_worker(task)) is not None:
            return PlacementHistory(
                frozenset(), paused=self.backoff.paused_workers(task), required_worker=awaited.node_id
            )
        if not task.record.attempts:
            return None
        avoided = avoided_workers(task, self.now_utc)
        if task.id not in self.backoff.pauses:
            return PlacementHistory(avoided) if avoided else None
        return PlacementHistory(
            avoided, self.rejections.workers_missing_prerequisite(task), self.backoff.paused_workers(task)
        )

    # -- State updates -------------------------------------------------------------------------------------------------

    def on_placed(self, task: Task, worker: KnownWorker) -> None:
        """Report a placement to the circuit breakers and the start backoff, which may count it as a probe of the
        worker.
        """
        if self.breakers.tripped:
            self.breakers.on_placed(task, worker)
        if self.backoff.pauses:
            self.backoff.on_placed(task, worker)

    def on_ended(self, task: Task, now: float) -> None:
        """Update the circuit breakers and the start backoff with the outcome of the task's last attempt.

        If the worker keeps failing this task's group, or is paused for it, this also schedules a recall of the group's
        unstarted tasks there, so that they can run elsewhere.
        """
        if task.state is SUCCEEDED:
            self.breakers.on_success(task, now)
            return
        attempt = task.record.attempts[-1]
        key = task_group_key(task.id, task.spec)
        if is_failure(attempt.outcome) and not task.record.cancel_requested:
            if self.breakers.on_failure(task, now):
                self._to_recall[attempt.worker, key] = None
        else:
            self.breakers.on_no_result(task)
        if attempt.outcome is Outcome.PREEMPTED:
            self.backoff.on_recalled(task)
        elif attempt.worker in self.backoff.pauses.get(key, ()):
            self._to_recall[attempt.worker, key] = None

    def pop_tasks_to_recall(self) -> Iterator[tuple[KnownWorker, list[Task]]]:
        """Yield (worker, tasks) pairs: unstarted tasks to recall, because their task group has started failing
        there.
        """
        while self._to_recall:
            (node_id, key), _ = self._to_recall.popitem()
            if (worker := self._registry.get(node_id)) is not None:
                yield (
                    worker,
                    [
                        task
                        for task in worker.unstarted_tasks
                        if task_group_key(task.id, task.spec) == key and not task.is_recalled
                    ],
                )

    def review(self, now_utc: float) -> None:
        """Release outdated reservations, and retry blocked workers if a reservation, breaker or backoff changed.

        Called before and after each placement round.
        """
        self.now_utc = now_utc
        self.reservations.release_outdated()
        if self.reservations.has_changed or self.breakers.has_changed or self.backoff.has_changed:
            self.reservations.has_changed = False
            self.breakers.has_changed = False
            self.backoff.has_changed = False
            self._retry_blocked_workers()

    def tick(self, now: float, now_utc: float) -> None:
        """Reevaluate the rules. Called once a second, because rules also lapse with time or when a worker leaves."""
        self.now_utc = now_utc
        self._now = now
        self.breakers.tick(now)
        self.backoff.tick(now)
        self.memory.tick(now_utc)
        self.downloads.tick()
        self.rejections.tick(now, now_utc)
        for worker, reservation in self.reservations.by_worker.items():
            reservation.tick(now_utc, is_blocking_tasks=worker.node_id in self.blocked_workers)
        for side_queue in self._queue.side_queues():
            if side_queue.restriction is not None and side_queue.restriction.history is not None:
                for task in side_queue.in_memory():
                    if self._placement_history(task) != side_queue.restriction.history:
                        self._queue.move(task, None)
        self._retry_blocked_workers()

    def _retry_blocked_workers(self) -> None:
        """Make the next placement round retry the workers where a rule blocked a task."""
        self._registry.with_new_capacity.update(self.blocked_workers)
        self.blocked_workers.clear()
