"""A worker is emptied for a task that fits nowhere. Otherwise smaller tasks would take each slot as it becomes free,
and the task would never start.

A reservation belongs to a class queue, and is for the first task of that queue: the holder. A worker has at most one
reservation, and so has a class queue. Times are UTC seconds.

A reservation is *pinned* if running tasks are being preempted for its holder. If no task ends on a reserved worker for
a long time, the tasks there become *suspects*: they may be waiting for tasks that the reservation keeps away.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator

from taskd.core.tasks.class_queue import ClassQueue, rank_of
from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.memory_needs import MemoryNeeds
from taskd.scheduler.leader.parents import Parents
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

# A deadlock is suspected if no task ends on the reserved worker for this long. Each further wait of one reservation is
# twice as long, so the holder starts in the end.
FIRST_SUSPICION_S = 300.0


class Reservation:
    """One worker that is emptied for the first task of one class queue."""

    def __init__(self, class_queue: ClassQueue, worker: KnownWorker) -> None:
        self.class_queue = class_queue
        self.worker = worker
        self.limit = 1.0  # the load up to which the worker may be given the holder
        self.is_pinned = False  # Tasks give way for the holder. So no task outranks it, and the reservation stays here.
        self.idle_since_utc: float | None = None  # since when waiting tasks are kept from a free slot
        # The tasks that ran when the worker made no progress. They may wait for children that name no running parent.
        self._suspects: list[Task] = []
        self._suspicion_s = FIRST_SUSPICION_S

    @property
    def holder(self) -> Task | None:
        return self.class_queue.first()

    def may_be_awaited(self, task: Task) -> bool:
        """Whether a suspect may have submitted this task, judging by their times, and so may be waiting for it."""
        return any(suspect.record.attempts[-1].dispatched_utc <= task.spec.submitted_s for suspect in self._suspects)

    def tick(self, now_utc: float, *, keeps_tasks_away: bool) -> None:
        """Note how long slots have been idle, and suspect a deadlock if no task has ended for a long time."""
        worker = self.worker
        if not keeps_tasks_away or worker.slots_taken >= worker.offer.slots:
            self.idle_since_utc = None
        elif self.idle_since_utc is None:
            self.idle_since_utc = now_utc
        elif not self._suspects and now_utc - max(self.idle_since_utc, worker.reported_utc) >= self._suspicion_s:
            self._suspects = worker.begun

    def review_suspects(self) -> None:
        """End the suspicion when one of the suspects has ended."""
        if any(suspect.id not in self.worker.assigned for suspect in self._suspects):
            self._suspects = []
            self._suspicion_s *= 2


class Reservations:
    """All reservations. `barred` returns the node ids of the workers that a task must not go to."""

    def __init__(
        self,
        queue: ReadyQueue,
        registry: WorkerRegistry,
        parents: Parents,
        memory: MemoryNeeds,
        barred: Callable[[Task, list[KnownWorker]], Container[int]],
    ) -> None:
        self.by_worker: dict[KnownWorker, Reservation] = {}
        self.by_class_queue: dict[ClassQueue, Reservation] = {}
        self.has_changed = False  # whether a reservation has changed since placement last looked
        self._queue = queue
        self._registry = registry
        self._parents = parents
        self._memory = memory
        self._barred_workers = barred
        # The state of the current round of placement:
        self._skipped_classes: list[SchedulingClass] = []  # the classes that have had their turn and did not fit
        self._claimed_workers: set[KnownWorker] = set()  # workers that are known to be able to run one of these classes

    def worker_for(self, task: Task) -> KnownWorker | None:
        """The worker that is emptied for this task, if any."""
        for worker, reservation in self.by_worker.items():
            holder = reservation.holder
            if holder is not None and holder.id == task.id:
                return worker
        return None

    def blocks(self, task: Task, worker: KnownWorker, limit: float = 1.0) -> bool:
        """Whether a reservation keeps this task from this worker. `limit` is the `load_max` of the task's class."""
        reservation = self.by_worker.get(worker)
        if reservation is None:
            return False
        holder = reservation.holder
        if holder is None or task is holder:
            return False
        if not reservation.is_pinned and self._outranks(task, holder):
            return False
        assert task.scheduling_class is not None
        assert holder.scheduling_class is not None
        load = worker.load_with_both(task.scheduling_class, holder.scheduling_class)
        if load <= min(limit, reservation.limit) and self._memory.leaves_room(task, worker, holder):
            return False
        return not self._avoids_deadlock(task, reservation)

    def _avoids_deadlock(self, task: Task, reservation: Reservation) -> bool:
        """Whether the task must start on the reserved worker, because a task there may wait for it."""
        worker = reservation.worker
        if any(ancestor.id in worker.assigned for ancestor in self._parents.ancestors(task)):
            return True
        return reservation.may_be_awaited(task) and self._able_workers(task, self._registry) == [worker]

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

    def release(self, class_queue: ClassQueue) -> None:
        """End the reservation of this class queue, if it has one."""
        reservation = self.by_class_queue.pop(class_queue, None)
        if reservation is not None:
            del self.by_worker[reservation.worker]
            self.has_changed = True

    def release_outdated(self) -> None:
        """End each reservation whose holder is gone or may not start, or whose worker cannot take the holder."""
        for class_queue, reservation in list(self.by_class_queue.items()):
            holder = reservation.holder
            if holder is None or not self._may_start(class_queue) or not self._candidates(holder, [reservation.worker]):
                self.release(class_queue)
                self._queue.mark_all_fresh()
            else:
                reservation.review_suspects()

    def _may_start(self, class_queue: ClassQueue) -> bool:
        """Whether the tasks of this queue lack nothing but capacity."""
        scheduling_class = class_queue.scheduling_class
        is_stopped = self._registry.policy.stopped_by(scheduling_class) is not None
        return not is_stopped and not self._queue.is_kept_back(scheduling_class)

    # -- For preemption.py ---------------------------------------------------------------------------------------------

    def lacks_only_room(self, class_queue: ClassQueue) -> bool:
        """Whether the first task of this queue could start if a preemption made room for it.

        False if a preemption is already in progress for this queue, or for a task that may fill a limit which both
        share.
        """
        wanted = class_queue.scheduling_class
        served = (it.class_queue for it in self.by_worker.values() if it.is_pinned)
        if any(it is class_queue or self._registry.policy.share_a_cap(wanted, it.scheduling_class) for it in served):
            return False
        return not wanted.is_notify and self._may_start(class_queue)

    def pinnable(self, task: Task, workers: Iterable[KnownWorker]) -> Iterator[KnownWorker]:
        """Yield the workers that could be pinned for this task, so that the room from a preemption would really go to
        it.

        That excludes workers with prefetched tasks, and workers that are pinned or reserved for a task with an earlier
        turn.
        """
        assert task.scheduling_class is not None
        policy = self._registry.policy

        def turn(scheduling_class: SchedulingClass) -> tuple[int, float]:
            """A sort key in the order of placement: the higher queue priority first, then the owner with the smaller
            share."""
            return -policy.priority(scheduling_class), policy.share(scheduling_class.owner)

        own_turn = turn(task.scheduling_class)
        for worker in self._candidates(task, workers):
            other = self.by_worker.get(worker)
            is_taken = other is not None and (other.is_pinned or turn(other.class_queue.scheduling_class) < own_turn)
            if not is_taken and worker.slots_taken <= worker.offer.slots:
                yield worker

    def pin(self, class_queue: ClassQueue, worker: KnownWorker) -> None:
        """Reserve this worker, in place of any other reservation that it or the class queue has."""
        reservation = self._set_reservation(class_queue, worker)
        reservation.is_pinned = True
        reservation.limit = 1.0
        self._registry.with_new_capacity[worker.node_id] = worker

    def pinned_holders(self) -> list[Task]:
        """The tasks for which others give way."""
        return [it.holder for it in self.by_worker.values() if it.is_pinned and it.holder is not None]

    def unpin_idle(self) -> None:
        """End each pinned reservation whose holder has not started, although all preempted tasks have left."""
        for worker, reservation in list(self.by_worker.items()):
            was_tried = reservation.is_pinned and worker.node_id not in self._registry.with_new_capacity
            if was_tried and not any(task.stopped_because for task in worker.assigned.values()):
                self.release(reservation.class_queue)
                self._queue.mark_all_fresh()

    # -- One round of placement ----------------------------------------------------------------------------------------

    def begin_round(self) -> None:
        self._skipped_classes.clear()
        self._claimed_workers.clear()

    def on_no_room(self, class_queue: ClassQueue, limit: float, asked: list[KnownWorker]) -> None:
        """Reserve a worker for the first task of this queue if it needs one, or move its reservation to a better
        worker.

        The task fits on none of the workers `asked`, up to the load `limit`. Placement calls this method for the class
        queues in the order of their turn.
        """
        if limit < 0:
            return  # The class is kept back, and would not use any capacity.
        scheduling_class = class_queue.scheduling_class
        reservation = self.by_class_queue.get(class_queue)
        if reservation is not None:
            if not reservation.is_pinned:
                self._reserve(class_queue, limit, [reservation.worker, *asked])
        elif scheduling_class.needs or class_queue.has_estimate:
            if not self._registry.is_large(scheduling_class):
                # A small task that only lacks a slot gets the next slot that becomes free.
                asked = [worker for worker in asked if worker.slots_taken < worker.offer.slots]
            able = [
                worker for worker in asked if worker not in self._claimed_workers and worker.could_run(scheduling_class)
            ]
            self._reserve(class_queue, limit, [worker for worker in able if not self._is_claimed(worker)])
        self._skipped_classes.append(scheduling_class)

    def _is_claimed(self, worker: KnownWorker) -> bool:
        """Whether a task whose turn comes earlier waits for this worker."""
        if any(map(worker.could_run, self._skipped_classes)):
            self._claimed_workers.add(worker)
        return worker in self._claimed_workers

    def _reserve(self, class_queue: ClassQueue, limit: float, workers: list[KnownWorker]) -> None:
        """Reserve the least loaded suitable worker for the first task of this queue.

        Workers that are held by parent tasks come last. Of equal workers the first wins, so a reservation does not move
        needlessly.
        """
        task = class_queue.first() if workers else None
        if task is None:
            return
        candidates = [worker for worker in self._candidates(task, workers) if self._may_reserve(task, worker)]
        if not candidates:
            return
        scheduling_class = class_queue.scheduling_class
        best = min(
            candidates,
            key=lambda worker: (self._is_held_by_parents(worker, task), worker.load_for_reservation(scheduling_class)),
        )
        self._set_reservation(class_queue, best).limit = limit

    def _set_reservation(self, class_queue: ClassQueue, worker: KnownWorker) -> Reservation:
        """Reserve this worker for this class queue, and end any other reservation that either of them has."""
        reservation = self.by_worker.get(worker)
        if reservation is None or reservation.class_queue is not class_queue:
            if reservation is not None:
                self.release(reservation.class_queue)
            self.release(class_queue)
            reservation = Reservation(class_queue, worker)
            self.by_worker[worker] = reservation
            self.by_class_queue[class_queue] = reservation
            self.has_changed = True
        return reservation

    def _may_reserve(self, task: Task, worker: KnownWorker) -> bool:
        """Whether the worker is not reserved for another task, or this task outranks that task."""
        reservation = self.by_worker.get(worker)
        if reservation is not None and reservation.is_pinned:
            return False
        holder = reservation.holder if reservation is not None else None
        return holder is None or holder is task or self._outranks(task, holder)

    def _able_workers(self, task: Task, workers: Iterable[KnownWorker]) -> list[KnownWorker]:
        """The workers that could run the task when they are empty."""
        assert task.scheduling_class is not None
        able = [worker for worker in workers if worker.may_take and worker.could_run(task.scheduling_class)]
        barred = self._barred_workers(task, able)
        return [worker for worker in able if worker.node_id not in barred]

    def _candidates(self, task: Task, workers: Iterable[KnownWorker]) -> list[KnownWorker]:
        """The workers that could be emptied for the task."""
        able = self._able_workers(task, workers)
        if self._parents.ancestors(task):  # A parent may not end before this task has ended.
            return [worker for worker in able if not self._is_held_by_parents(worker, task)]
        return able

    def _is_held_by_parents(self, worker: KnownWorker, task: Task) -> bool:
        """Whether the task fits on this worker only after parents have ended, which may be waiting for other tasks."""
        assert task.scheduling_class is not None
        ancestors = [ancestor for ancestor in self._parents.ancestors(task) if ancestor.id in worker.assigned]
        parents = list({*self._parents.running_on(worker), *ancestors})
        return bool(parents) and bool(worker.short_of(task.scheduling_class, parents))
