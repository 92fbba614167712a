"""The rules that keep a task from a worker that has capacity. PlacementRule lists them.

Placement asks once for each scheduling class, but these rules differ between tasks of one scheduling class. So a task
that a rule stops moves to a side queue (tasks/ready_queue.py), where it does not hold up the tasks behind it.
"""

from __future__ import annotations

from enum import Enum

from taskd.core.leader.avoidance import avoided_by
from taskd.core.leader.download_ahead import DownloadsAhead
from taskd.core.leader.exclusion import Exclusions
from taskd.core.leader.memory_needs import MemoryNeeds
from taskd.core.leader.parents import Parents
from taskd.core.leader.reservation import Reservations
from taskd.core.leader.returns import Returns
from taskd.core.leader.task_cache import TaskCache
from taskd.core.leader.worker_registry import KnownWorker, WorkerRegistry
from taskd.core.tasks.class_queue import Restriction
from taskd.core.tasks.task import Task


class PlacementRule(Enum):
    """A rule that keeps a task from a worker. The values are the reasons that `explain` reports."""

    AVOIDANCE = "FailedThere"
    EXCLUSION = "WorkerExcluded"
    RETURN = "CannotStart"
    MISS = "NoProgram"
    MEMORY = "Memory"
    DELIVERIES = "Deliveries"
    RESERVATION = "WorkerReserved"


class PlacementRules:
    """The state of the rules during one term."""

    def __init__(self, task_cache: TaskCache, registry: WorkerRegistry) -> None:
        self._queue = task_cache.queue
        self._registry = registry
        self.parents = Parents(task_cache)
        self.returns = Returns(task_cache, registry)
        self.exclusions = Exclusions(registry, task_cache.array_counts, self.returns.missed_by)
        self.memory = MemoryNeeds(registry, task_cache.array_counts)
        self.reservations = Reservations(
            task_cache.queue, registry, self.parents, self.memory, self._not_worth_reserving
        )
        self.downloads = DownloadsAhead(task_cache)
        self.kept_free: dict[int, KnownWorker] = {}  # workers with capacity from which a rule kept a task away
        self.now_s = 0.0  # the time of the last round or tick, UTC

    def rule_against(self, task: Task, worker: KnownWorker, limit: float = 1.0) -> PlacementRule | None:
        """The rule that keeps this task from this worker, if any. `limit`: the `load_max` of the task's scheduling
        class."""
        if worker.deliveries and task.spec.returns_files and worker.is_at_delivery_bound(task.spec.owner):
            return PlacementRule.DELIVERIES
        may_be_barred = task.record.attempts or self.exclusions.arrays_with_exclusions or self.returns.works
        if may_be_barred and worker.node_id in self.barred(task):
            return self._rule_that_bars(task, worker.node_id)
        may_lack_memory = self.memory.sweeps or task.record.memory_bytes or task.spec.resources or worker.sole_task
        if may_lack_memory and not self.memory.fits(task, worker) and not self._has_only_parents(task, worker):
            return PlacementRule.MEMORY
        if worker in self.reservations.by_worker and self.reservations.blocks(task, worker, limit):
            return PlacementRule.RESERVATION
        return None

    def _has_only_parents(self, task: Task, worker: KnownWorker) -> bool:
        """Whether this is a child, and the memory there is taken by tasks that may be waiting for their children."""
        ancestors = self.parents.ancestors(task)
        if not ancestors:
            return False
        parents = {*ancestors, *self.parents.running_on(worker)}
        return all(other in parents or not self.memory.need(other, worker) for other in worker.in_slots)

    def _rule_that_bars(self, task: Task, node_id: int) -> PlacementRule:
        if node_id in self.returns.without_program(task):
            return PlacementRule.MISS
        if node_id in self.returns.paused_for(task):
            return PlacementRule.RETURN
        if node_id not in self._unwanted(task):
            return PlacementRule.MEMORY
        return PlacementRule.EXCLUSION if node_id in self._excluded(task) else PlacementRule.AVOIDANCE

    def barred(self, task: Task) -> frozenset[int]:
        """The node ids of the workers that do not get this task now."""
        barred = self.returns.paused_for(task) | self._unwanted(task)
        return barred | self.memory.too_small(task, barred) if task.record.memory_bytes else barred

    def _not_worth_reserving(self, task: Task) -> frozenset[int]:
        """The workers where this task would not start even if they were empty."""
        delivering = (worker for worker in self._registry if worker.deliveries) if task.spec.returns_files else ()
        return self.barred(task) | {it.node_id for it in delivering if it.is_at_delivery_bound(task.spec.owner)}

    def _unwanted(self, task: Task) -> frozenset[int]:
        """The workers that this task avoids, that are excluded, or that lack what it names. They never include
        all workers that could run it: they are dropped in this order, unless a healthy worker is expected back."""
        missed = self.returns.missed_by(task)
        excluded = self._excluded(task)
        for node_ids in (missed | excluded | avoided_by(task, self.now_s), missed | excluded):
            if node_ids and self._has_other_worker(task, node_ids):
                return node_ids
        entry = task.spec.entry
        if excluded and entry is not None and self.exclusions.awaits_worker(entry.array):
            return missed | excluded
        return missed if missed and self._has_other_worker(task, missed) else frozenset()

    def _avoided(self, task: Task) -> tuple[frozenset[int], ...]:
        """See `Restriction.avoided`."""
        by_rule = avoided_by(task, self.now_s), self.returns.missed_by(task), self.returns.paused_for(task)
        return by_rule if any(by_rule) else ()

    def _excluded(self, task: Task) -> frozenset[int]:
        entry = task.spec.entry
        return self.exclusions.excluded_for(entry.array) if entry is not None else frozenset()

    def _has_other_worker(self, task: Task, node_ids: frozenset[int]) -> bool:
        assert task.scheduling_class is not None
        return any(
            worker.may_take and worker.node_id not in node_ids and worker.could_run(task.scheduling_class)
            for worker in self._registry
        )

    def restriction_of(self, task: Task) -> Restriction | None:
        """What makes the rules treat this task differently from others of its scheduling class; None if nothing
        does."""
        entry = task.spec.entry
        has_exclusions = entry is not None and entry.array in self.exclusions.arrays_with_exclusions
        estimate = self.memory.estimate(task)
        array = entry.array if entry is not None and (has_exclusions or estimate) else b""
        avoided = self._avoided(task)
        if not (array or avoided or estimate or task.spec.parent):
            return None
        ancestor_workers = frozenset(ancestor.record.attempts[-1].worker for ancestor in self.parents.ancestors(task))
        return Restriction(array, avoided, ancestor_workers, estimate > 0, task.record.memory_bytes.bit_length())

    # -- When rules change ---------------------------------------------------------------------------------------------

    def review(self, now_s: float) -> None:
        """Before and after each round of placement: offer workers again that a rule no longer keeps free."""
        self.now_s = now_s
        if self.reservations.by_worker:
            self.reservations.review()
        if self.reservations.has_changed or self.exclusions.has_lifted or self.returns.has_lifted:
            self.reservations.has_changed = False
            self.exclusions.has_lifted = False
            self.returns.has_lifted = False
            self._offer_again()

    def tick(self, now: float, now_s: float) -> None:
        """Review the rules once a second, because rules also end with time, or when another worker leaves."""
        self.now_s = now_s
        self.exclusions.tick(now)
        self.memory.tick(now_s)
        self.downloads.tick()
        self.returns.tick(now, now_s)
        for worker, reservation in self.reservations.by_worker.items():
            reservation.tick(now_s, keeps_tasks_away=worker.node_id in self.kept_free)
        for side_queue in self._queue.side_queues():
            if side_queue.restriction is not None and side_queue.restriction.avoided:
                for task in side_queue.in_memory():
                    if self._avoided(task) != side_queue.restriction.avoided:
                        self._queue.move(task, None)
        self._offer_again()

    def _offer_again(self) -> None:
        self._registry.grown.update(self.kept_free)
        self.kept_free.clear()
