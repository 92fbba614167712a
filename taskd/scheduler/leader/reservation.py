"""Reserves a worker for a task that fits nowhere, so that smaller tasks cannot starve it by taking each freed slot.

A reservation belongs to a class queue and is for that queue's first task, the *holder*. Each worker and each class
queue has at most one reservation. Times are UTC seconds.

A reservation is *pinned* if running tasks are being preempted for its holder. If no task finishes on a reserved worker
for a long time, its tasks become deadlock *suspects*: they may be waiting for tasks that the reservation blocks.
"""

from collections.abc import Callable, Container, Iterable, Iterator

from taskd.core.tasks.class_queue import ClassQueue, task_rank
from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.memory_estimates import MemoryEstimator
from taskd.scheduler.leader.parents import Parents
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

# Suspect a deadlock if no task finishes on the reserved worker for this long. The timeout doubles each time for a given
# reservation, so the holder eventually starts.
DEADLOCK_TIMEOUT_INITIAL_S = 300.0


class Reservation:
    """A worker reserved for the first task of a class queue."""

    def __init__(self, class_queue: ClassQueue, worker: KnownWorker) -> None:
        self.class_queue = class_queue
        self.worker = worker
        self.load_limit = 1.0  # maximum load at which the worker may get the holder
        self.is_pinned = False  # tasks are being preempted for the holder, so it cannot be outranked or moved
        self.idle_since_utc: float | None = None  # when it started keeping waiting tasks out of a free slot
        # Tasks that were running when the worker stalled. They may be waiting for children with no running parent set.
        self._suspects: list[Task] = []
        self._deadlock_timeout_s = DEADLOCK_TIMEOUT_INITIAL_S

    @property
    def holder(self) -> Task | None:
        return self.class_queue.first()

    def may_be_awaited(self, task: Task) -> bool:
        """Whether a deadlock suspect on the reserved worker may have submitted `task` and be waiting for it.

        This is a guess: any task submitted after the suspect was dispatched qualifies.
        """
        return any(suspect.record.attempts[-1].dispatched_utc <= task.spec.submitted_s for suspect in self._suspects)

    def tick(self, now_utc: float, *, is_blocking_tasks: bool) -> None:
        """Track how long slots have been idle, and suspect a deadlock if no task has finished for a long time.

        `is_blocking_tasks` is whether a placement rule currently keeps any task off this worker.
        """
        worker = self.worker
        if not is_blocking_tasks or worker.slots_taken >= worker.offer.slots:
            self.idle_since_utc = None
        elif self.idle_since_utc is None:
            self.idle_since_utc = now_utc
        elif not self._suspects and now_utc - max(self.idle_since_utc, worker.freed_utc) >= self._deadlock_timeout_s:
            self._suspects = worker.started_tasks

    def review_suspects(self) -> None:
        """Once any task suspected of a deadlock has finished, clear the suspicion and double the deadlock timeout."""
        if any(suspect.id not in self.worker.assigned for suspect in self._suspects):
            self._suspects = []
            self._deadlock_timeout_s *= 2


class Reservations:
    """All worker reservations. `excluded_workers` returns the node IDs of the workers that a task must not use."""

    def __init__(
        self,
        queue: ReadyQueue,
        registry: WorkerRegistry,
        parents: Parents,
        memory: MemoryEstimator,
        excluded_workers: Callable[[Task, list[KnownWorker]], Container[int]],
    ) -> None:
        self.by_worker: dict[KnownWorker, Reservation] = {}
        self.by_class_queue: dict[ClassQueue, Reservation] = {}
        self.has_changed = False  # since placement last checked
        self._queue = queue
        self._registry = registry
        self._parents = parents
        self._memory = memory
        self._excluded_workers = excluded_workers
        # State of the current placement round.
        self._skipped_classes: list[SchedulingClass] = []  # classes that were tried and did not fit
        self._claimed_workers: set[KnownWorker] = set()  # workers known to be able to run one of those classes

    def worker_for(self, task: Task) -> KnownWorker | None:
        """Return the worker that is reserved for this task, if any."""
        for worker, reservation in self.by_worker.items():
            holder = reservation.holder
            if holder is not None and holder.id == task.id:
                return worker
        return None

    def blocks(self, task: Task, worker: KnownWorker, load_limit: float = 1.0) -> bool:
        """Whether a reservation for another task excludes this task from this worker.

        The task is allowed if it outranks the holder of an unpinned reservation, fits alongside the holder, or may be
        awaited by a task on the worker. `load_limit` is the highest load that the task's class allows.
        """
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
        if load <= min(load_limit, reservation.load_limit) and self._memory.can_backfill(task, worker, holder):
            return False
        return not self._avoids_deadlock(task, reservation)

    def _avoids_deadlock(self, task: Task, reservation: Reservation) -> bool:
        """Whether the task must be allowed on the reserved worker because a task there may be waiting for it."""
        worker = reservation.worker
        if any(ancestor.id in worker.assigned for ancestor in self._parents.ancestors(task)):
            return True
        return reservation.may_be_awaited(task) and self._eligible_workers(task, self._registry) == [worker]

    def _outranks(self, task: Task, holder: Task) -> bool:
        """Whether `task` goes before `holder` regardless of owner shares.

        Shares are ignored because they change as the worker empties, which would make the reservation flap.
        """
        assert task.scheduling_class is not None
        assert holder.scheduling_class is not None
        policy = self._registry.policy
        if difference := policy.priority(task.scheduling_class) - policy.priority(holder.scheduling_class):
            return difference > 0
        if policy.is_fair and task.spec.owner != holder.spec.owner:
            return False
        return task_rank(task) < task_rank(holder)

    def release(self, class_queue: ClassQueue) -> None:
        reservation = self.by_class_queue.pop(class_queue, None)
        if reservation is not None:
            del self.by_worker[reservation.worker]
            self.has_changed = True

    def release_outdated(self) -> None:
        """Release each reservation whose holder is gone or blocked, or whose worker can no longer run the holder."""
        for class_queue, reservation in list(self.by_class_queue.items()):
            holder = reservation.holder
            if holder is None or not self._can_start(class_queue) or not self._candidates(holder, [reservation.worker]):
                self.release(class_queue)
                self._queue.mark_all_fresh()
            else:
                reservation.review_suspects()

    def _can_start(self, class_queue: ClassQueue) -> bool:
        """Whether this queue's tasks could start if there were capacity."""
        scheduling_class = class_queue.scheduling_class
        is_blocked = self._registry.policy.blocking_limit(scheduling_class) is not None
        return not is_blocked and not self._queue.is_on_hold(scheduling_class)

    # -- Preemption support --------------------------------------------------------------------------------------------

    def needs_only_capacity(self, class_queue: ClassQueue) -> bool:
        """Whether preempting other tasks would let this queue's first task start, because nothing else blocks it.

        False if a preemption is already in progress for this queue, or for a task that may exhaust a limit they share.
        """
        scheduling_class = class_queue.scheduling_class
        pinned_queues = (pinned_queue.class_queue for pinned_queue in self.by_worker.values() if pinned_queue.is_pinned)
        if any(
            pinned_queue is class_queue
            or self._registry.policy.share_a_limit(scheduling_class, pinned_queue.scheduling_class)
            for pinned_queue in pinned_queues
        ):
            return False
        return not scheduling_class.is_notify and self._can_start(class_queue)

    def pinnable_workers(self, task: Task, workers: Iterable[KnownWorker]) -> Iterator[KnownWorker]:
        """Yield the workers on which tasks could be preempted for `task`, and that can then be reserved for it.

        Excludes workers that have prefetched tasks, already have a pinned reservation, or are reserved for a task that
        is placed earlier.
        """
        assert task.scheduling_class is not None
        policy = self._registry.policy

        def placement_order(scheduling_class: SchedulingClass) -> tuple[int, float]:
            """Sort key: higher queue priority first, then the owner with the smaller share."""
            return -policy.priority(scheduling_class), policy.share(scheduling_class.owner)

        task_order = placement_order(task.scheduling_class)
        for worker in self._candidates(task, workers):
            other = self.by_worker.get(worker)
            is_taken = other is not None and (
                other.is_pinned or placement_order(other.class_queue.scheduling_class) < task_order
            )
            if not is_taken and worker.slots_taken <= worker.offer.slots:
                yield worker

    def pin(self, class_queue: ClassQueue, worker: KnownWorker) -> None:
        """Reserve a worker on which tasks are being preempted, so the freed capacity goes to this queue's head.

        A pinned reservation cannot be outranked or moved. It replaces any other reservation of the worker or the class
        queue.
        """
        reservation = self._set_reservation(class_queue, worker)
        reservation.is_pinned = True
        reservation.load_limit = 1.0
        self._registry.with_new_capacity[worker.node_id] = worker

    def pinned_holders(self) -> list[Task]:
        """Return the tasks for which others are being preempted."""
        return [it.holder for it in self.by_worker.values() if it.is_pinned and it.holder is not None]

    def unpin_idle(self) -> None:
        """Release each pinned reservation whose holder was not placed although all its victims have stopped."""
        for worker, reservation in list(self.by_worker.items()):
            was_tried = reservation.is_pinned and worker.node_id not in self._registry.with_new_capacity
            if was_tried and not any(task.preemption_reason for task in worker.assigned.values()):
                self.release(reservation.class_queue)
                self._queue.mark_all_fresh()

    # -- Placement rounds ----------------------------------------------------------------------------------------------

    def start_round(self) -> None:
        self._skipped_classes.clear()
        self._claimed_workers.clear()

    def on_no_capacity(self, class_queue: ClassQueue, load_limit: float, tried_workers: list[KnownWorker]) -> None:
        """Reserve a worker for this queue's first task if it needs one, or move its reservation to a better worker.

        Placement calls this for each class queue, in placement order, when the task fits on none of `tried_workers`
        within `load_limit`.
        """
        if load_limit < 0:
            return  # The class is on hold and would not use any capacity.
        scheduling_class = class_queue.scheduling_class
        reservation = self.by_class_queue.get(class_queue)
        if reservation is not None:
            if not reservation.is_pinned:
                self._reserve(class_queue, load_limit, [reservation.worker, *tried_workers])
        elif scheduling_class.needs or class_queue.has_estimate:
            if not self._registry.is_large(scheduling_class):
                # A small task that only needs a slot gets the next one that frees up.
                tried_workers = [worker for worker in tried_workers if worker.free_capacity(scheduling_class.type)]
            eligible = [
                worker
                for worker in tried_workers
                if worker not in self._claimed_workers and worker.could_run(scheduling_class)
            ]
            self._reserve(class_queue, load_limit, [worker for worker in eligible if not self._is_claimed(worker)])
        self._skipped_classes.append(scheduling_class)

    def _is_claimed(self, worker: KnownWorker) -> bool:
        """Whether a task earlier in the placement order is waiting for this worker's slots or resources."""
        rivals = (it for it in self._skipped_classes if it.has_needs or worker.takes_slot(it.type))
        if any(map(worker.could_run, rivals)):
            self._claimed_workers.add(worker)
        return worker in self._claimed_workers

    def _reserve(self, class_queue: ClassQueue, load_limit: float, workers: list[KnownWorker]) -> None:
        """Reserve the least loaded suitable worker for this queue's first task.

        Workers held by parent tasks come last. Ties go to the first worker, so a reservation does not move needlessly.
        """
        task = class_queue.first() if workers else None
        if task is None:
            return
        candidates = [worker for worker in self._candidates(task, workers) if self._can_reserve(task, worker)]
        if not candidates:
            return
        scheduling_class = class_queue.scheduling_class
        best = min(
            candidates,
            key=lambda worker: (self._is_held_by_parents(worker, task), worker.load_for_reservation(scheduling_class)),
        )
        self._set_reservation(class_queue, best).load_limit = load_limit

    def _set_reservation(self, class_queue: ClassQueue, worker: KnownWorker) -> Reservation:
        """Reserve this worker for this class queue, releasing any other reservation that either has."""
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

    def _can_reserve(self, task: Task, worker: KnownWorker) -> bool:
        """Whether the worker is unreserved, or its reservation is unpinned and this task holds or outranks it."""
        reservation = self.by_worker.get(worker)
        if reservation is not None and reservation.is_pinned:
            return False
        holder = reservation.holder if reservation is not None else None
        return holder is None or holder is task or self._outranks(task, holder)

    def _eligible_workers(self, task: Task, workers: Iterable[KnownWorker]) -> list[KnownWorker]:
        """Return the workers that could run the task if they were idle."""
        assert task.scheduling_class is not None
        eligible = [worker for worker in workers if worker.is_available and worker.could_run(task.scheduling_class)]
        excluded = self._excluded_workers(task, eligible)
        return [worker for worker in eligible if worker.node_id not in excluded]

    def _candidates(self, task: Task, workers: Iterable[KnownWorker]) -> list[KnownWorker]:
        """Return the workers that could be reserved for the task."""
        eligible = self._eligible_workers(task, workers)
        if self._parents.ancestors(task):  # A parent might not finish until this task does.
            return [worker for worker in eligible if not self._is_held_by_parents(worker, task)]
        return eligible

    def _is_held_by_parents(self, worker: KnownWorker, task: Task) -> bool:
        """Whether the task fits on this worker only after parent tasks finish.

        Those may be waiting for their children, so reserving this worker risks a deadlock.
        """
        assert task.scheduling_class is not None
        ancestors = [ancestor for ancestor in self._parents.ancestors(task) if ancestor.id in worker.assigned]
        parents = list({*self._parents.running_on(worker), *ancestors})
        return bool(parents) and bool(worker.missing_resources(task.scheduling_class, parents))
