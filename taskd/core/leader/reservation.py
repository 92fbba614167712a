"""One worker is emptied for the first large task that fits nowhere. Otherwise small tasks would take each slot as it
becomes free, and the large task would never start.

A task is large if it needs more of something than one slot's share. Other tasks need no reservation: they fit as soon
as one task of their size has ended. The reservation belongs to a line, and is for the first task of that line.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from taskd.core.leader.parents import Parents
from taskd.core.leader.worker_registry import KnownWorker, WorkerRegistry
from taskd.core.tasks.class_queue import ClassQueue, rank_of
from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.core.tasks.task import Task


class Reservation:
    """The only reservation of the cluster. `barred`: the node ids of the workers that a task must not go to."""

    def __init__(
        self, queue: ReadyQueue, registry: WorkerRegistry, parents: Parents, barred: Callable[[Task], frozenset[int]]
    ) -> None:
        self.class_queue: ClassQueue | None = None
        self.worker: KnownWorker | None = None
        self.limit = 1.0  # the load up to which the worker may be given the task
        self.has_changed = False  # since placement last looked
        self._queue = queue
        self._registry = registry
        self._parents = parents
        self._barred = barred
        # Of one round of placement:
        self._is_decided = False
        self._lines_before: list[ClassQueue] = []  # that found no room, and are not yet taken out of `_unclaimed`
        self._unclaimed: list[KnownWorker] | None = None  # workers that no earlier line waits for

    @property
    def task(self) -> Task | None:
        """The task that the worker is emptied for."""
        return self.class_queue.first() if self.class_queue is not None else None

    def blocks(self, task: Task, worker: KnownWorker, limit: float = 1.0) -> bool:
        """Whether the reservation keeps this task from this worker. `limit`: the `load_max` of the task's shape."""
        holder = self.task if worker is self.worker else None
        if holder is None or task is holder or self._outranks(task, holder) or self._parents.is_child(task):
            return False
        assert task.scheduling_class is not None
        assert holder.scheduling_class is not None
        return worker.load_with_both(task.scheduling_class, holder.scheduling_class) > min(limit, self.limit)

    def _outranks(self, task: Task, holder: Task) -> bool:
        """Whether a task goes first whatever the shares of owners are. Shares change while a worker is emptied, so
        they would take the reservation away again and again."""
        assert task.scheduling_class is not None
        assert holder.scheduling_class is not None
        policy = self._registry.policy
        if difference := policy.priority(task.scheduling_class) - policy.priority(holder.scheduling_class):
            return difference > 0
        if policy.is_fair and task.spec.owner != holder.spec.owner:
            return False
        return rank_of(task) < rank_of(holder)

    def release(self) -> None:
        self.class_queue = None
        self.worker = None
        self.has_changed = True

    def review(self) -> None:
        """End the reservation if its task is gone or may not start, or if its worker cannot take the task."""
        assert self.class_queue is not None
        assert self.worker is not None
        task = self.task
        if task is None or not self._may_start(self.class_queue) or not self._candidates(task, [self.worker]):
            self.release()
            self._queue.ask_all_again()

    # -- One round of placement ----------------------------------------------------------------------------------------

    def begin_round(self) -> None:
        self._is_decided = False
        self._lines_before.clear()
        self._unclaimed = None

    def on_no_room(self, class_queue: ClassQueue, limit: float, grown: list[KnownWorker]) -> None:
        """The first task of this line fits nowhere, up to the load `limit`. Lines come in the order of their turn.
        `grown`: the workers that have more room than in the last round."""
        if self._is_decided:
            return
        if class_queue is self.class_queue:
            assert self.worker is not None
            self._reserve(class_queue, limit, [self.worker, *grown])
            return
        if limit < 0:
            return  # It is kept back, and would not use any room.
        if (
            class_queue.scheduling_class.needs
            and self._registry.is_large(class_queue.scheduling_class)
            and self._may_take_over(class_queue)
        ):
            self._reserve(class_queue, limit, self._unclaimed_workers())
        self._lines_before.append(class_queue)

    def _may_start(self, class_queue: ClassQueue) -> bool:
        """Whether only room is missing."""
        return self._registry.policy.stopped_by(class_queue.scheduling_class) is None and not self._queue.is_kept_back(
            class_queue.scheduling_class
        )

    def _may_take_over(self, class_queue: ClassQueue) -> bool:
        task = class_queue.first()
        holder = self.task
        return task is not None and (holder is None or self._outranks(task, holder))

    def _unclaimed_workers(self) -> list[KnownWorker]:
        workers = self._unclaimed
        if workers is None:
            workers = [worker for worker in self._registry if worker.may_take]
        while workers and self._lines_before:
            scheduling_class = self._lines_before.pop().scheduling_class
            workers = [worker for worker in workers if not worker.could_run(scheduling_class)]
        self._unclaimed = workers
        return workers

    def _reserve(self, class_queue: ClassQueue, limit: float, workers: list[KnownWorker]) -> None:
        """Reserve the worker that lacks least; of equal ones the first, so that the reservation does not move."""
        task = class_queue.first()
        assert task is not None
        candidates = self._candidates(task, workers)
        if not candidates:
            return
        worker = min(
            candidates, key=lambda it: (self._is_held_by_parents(it, task), it.load_with(class_queue.scheduling_class))
        )
        self.has_changed |= class_queue is not self.class_queue or worker is not self.worker
        self.class_queue = class_queue
        self.worker = worker
        self.limit = limit
        self._is_decided = True

    def _candidates(self, task: Task, workers: Iterable[KnownWorker]) -> list[KnownWorker]:
        """Those of these workers that could be emptied for the task."""
        assert task.scheduling_class is not None
        able = [worker for worker in workers if worker.may_take and worker.could_run(task.scheduling_class)]
        if barred := self._barred(task):
            able = [worker for worker in able if worker.node_id not in barred]
        if self._parents.is_child(task):  # Its own parent may be the task that does not end.
            able = [worker for worker in able if not self._is_held_by_parents(worker, task)]
        return able

    def _is_held_by_parents(self, worker: KnownWorker, task: Task) -> bool:
        """Whether the task only fits after tasks have ended that may wait for other tasks."""
        assert task.scheduling_class is not None
        parents = self._parents.running_on(worker)
        return bool(parents) and bool(worker.short_of(task.scheduling_class, parents))
