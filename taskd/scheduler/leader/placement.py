"""Task placement: chooses the next task to run and the worker to run it on.

**The next task** is chosen by these criteria, in order (`_RoundItem`):

1. Highest queue priority.
2. Smallest owner share, if `fair_share` is on. A share is the largest fraction of any one resource, or of the slots,
   used by the owner's active attempts. This is dominant resource fairness (Ghodsi et al., NSDI 2011); see policy.py.
   For a call to a service with `max_concurrent`, it is the fraction of that service's capacity. Shares are recomputed
   after each placement.
3. Highest task priority.
4. Oldest task.

A task is skipped if it fits nowhere or its queue or limit is full. This is backfilling, as in Slurm. To avoid
starvation, a large task reserves a worker (reservation.py).

**The worker** must offer the task's type, meet its constraints, have enough resources, and pass all placement rules
(`PlacementRules.blocking_rule`). The remaining workers are ranked as follows (`_Candidate`):

1. Workers that can start the task immediately. Among these, GPU workers come last unless the task needs GPUs.
2. Lowest load, including the new task. Load is the highest utilization among the resources that the task needs, and
   its service's capacity or else the slots. This is weighted least-connections load balancing.
3. For calls, the least recently used worker. Commands skip this, so that a rerun finds its cached environment.
4. Lowest node ID.

At a load above 1, the task would be queued on the worker. Only short tasks are allowed to do that (prefetch.py); all
others stay in the leader's queue until a worker has capacity.

**The cost** of a round is independent of the queue length. Tasks that fit the same workers form a class queue, and only
its first task is examined. A class queue that found no capacity is "stuck" and from then on only tries workers that
have gained capacity. All other class queues are "fresh" (tasks/ready_queue.py).

A *parked* class queue is skipped until the queue or limit that blocks it has capacity again.
"""

from collections.abc import Iterator
from heapq import heapify, heappop, heappush, heapreplace
from math import inf

from msgspec import Struct
from msgspec.structs import replace

from taskd.core.tasks.class_queue import ClassQueue, Rank
from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.core.tasks.scheduling_class import NO_WORKER, Blocker, SchedulingClass
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.exec_placement import place_exec_tasks
from taskd.scheduler.leader.notify_placement import place_notifications
from taskd.scheduler.leader.placement_rules import PlacementRules
from taskd.scheduler.leader.prefetch import may_prefetch
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry, load_max

FULL_LOAD = 1.0  # load of a worker that is exactly full, with no tasks queued on it
NO_LOAD_ALLOWED = -1.0


def place(
    queue: ReadyQueue, registry: WorkerRegistry, rules: PlacementRules, prefetch_s: float, prefetch_max: int
) -> Iterator[tuple[Task, KnownWorker]]:
    """Run one scheduling round: assign queued tasks until nothing more fits, yielding each with its worker.

    `prefetch_s` and `prefetch_max` limit how much work, in seconds and in tasks, is sent ahead to wait on a busy
    worker.
    """
    registry.count_totals()
    queue.unpark(registry.policy.pop_freed_limits())
    _unpark_for_new_offers(queue, registry)
    rules.reservations.start_round()
    yield from place_notifications(queue, registry, rules.now_utc)
    if registry.under_disk_pressure:
        yield from place_exec_tasks(queue, registry, rules)
    with_new_capacity = [worker for worker in registry.pop_with_new_capacity() if worker.is_available]
    if with_new_capacity:
        queue.prefetch_load_max = inf  # Reconsider all class queues.
    for worker in with_new_capacity:
        worker.calls.allow_prefetching()
    if queue.fresh or (queue.stuck and with_new_capacity):
        yield from _Round(queue, registry, with_new_capacity, rules, prefetch_s, prefetch_max).run()


class _RoundItem(Struct, order=True):
    """A class queue's entry in the heap of a placement round. The smallest goes first.

    Only the first three fields affect ordering, because task ranks are unique.
    """

    negated_queue_priority: int
    owner_share: tuple[float, int]  # and the owner's last turn
    rank: Rank  # of its first task: by priority, then by age
    class_queue: ClassQueue
    load_limit: float  # maximum load at which a worker may get its tasks
    group: _WorkerGroup  # the workers to try
    candidates: list[_Candidate] | None = None  # a heap; None until the item is first visited
    needs_free_slot: bool = False  # its first task may not be prefetched to a busy worker


class _Candidate(Struct, order=True):
    """A worker that could run a class queue's tasks. The best candidate sorts first."""

    is_busy: bool  # the task would be queued on the worker
    wastes_gpus: bool
    load: float  # with one more task
    last_placement: int
    node_id: int
    worker: KnownWorker

    @classmethod
    def for_worker(cls, worker: KnownWorker, scheduling_class: SchedulingClass, load: float) -> _Candidate:
        """Rank a worker for a task of this class. `load` is the worker's load including that task."""
        is_busy = load > FULL_LOAD
        wastes_gpus = not is_busy and "gpus" in worker.offer.capacity and not scheduling_class.needs_gpus
        last_placement = scheduling_class.last_placements.get(worker.node_id, 0)
        return cls(is_busy, wastes_gpus, load, last_placement, worker.node_id, worker)


class _Round:
    """One placement round. Class queues stay in a heap until they are empty or find no capacity."""

    def __init__(
        self,
        queue: ReadyQueue,
        registry: WorkerRegistry,
        with_new_capacity: list[KnownWorker],
        rules: PlacementRules,
        prefetch_s: float,
        prefetch_max: int,
    ) -> None:
        """`with_new_capacity` lists the workers that gained capacity since the last round."""
        self._queue = queue
        self._registry = registry
        self._policy = registry.policy
        self._rules = rules
        self._prefetch_s = prefetch_s
        self._prefetch_max = prefetch_max
        self._with_new_capacity = _WorkerGroup(with_new_capacity)
        self._all_workers = _WorkerGroup([worker for worker in registry if worker.is_available] if queue.fresh else [])
        # Include stuck class queues if a worker gained capacity, or if a fresh class queue may reserve a worker: it
        # must not reserve one that an earlier class queue is waiting for.
        may_reserve = any(class_queue.scheduling_class.needs for class_queue in queue.fresh)
        groups = (
            dict.fromkeys(queue.stuck, self._with_new_capacity)
            if self._with_new_capacity.workers or may_reserve
            else {}
        )
        groups |= dict.fromkeys(queue.fresh, self._all_workers)
        owners = {class_queue.scheduling_class.owner for class_queue in groups}
        self._has_competing_owners = self._policy.is_fair and len(owners) > 1
        self._heap = [self._make_item(class_queue, group) for class_queue, group in groups.items()]
        heapify(self._heap)
        self._highest_limit = max((item.load_limit for item in self._heap), default=0.0)
        # Workers that had free slots when `prefetch_load_max` last dropped. No skipped task is waiting for them.
        self._unclaimed = _with_free_slots(self._all_workers.workers)

    def run(self) -> Iterator[tuple[Task, KnownWorker]]:
        """Yield each placed task with its worker. Each iteration advances the class queue at the top of the heap."""
        while self._heap:
            item = self._heap[0]
            scheduling_class = item.class_queue.scheduling_class
            if (share := self._owner_share(scheduling_class)) > item.owner_share:
                heapreplace(self._heap, replace(item, owner_share=share))  # The owner's share has grown.
            elif limit := self._policy.blocking_limit(scheduling_class):
                self._park(item, limit)
            elif item.candidates is None:
                self._init_candidates(item)
            elif (best := self._best_candidate(item.candidates, item)) is None:
                self._skip(item)
            elif task := self._try_to_place(item, best):
                yield task, best.worker

    # -- Task order ----------------------------------------------------------------------------------------------------

    def _make_item(self, class_queue: ClassQueue, group: _WorkerGroup) -> _RoundItem:
        """Build a class queue's heap item from its first task. `group` holds the workers to try."""
        rank = class_queue.head()
        assert rank is not None
        priority = self._policy.priority(class_queue.scheduling_class)
        share = self._owner_share(class_queue.scheduling_class)
        return _RoundItem(-priority, share, rank, class_queue, self._compute_load_limit(class_queue), group)

    def _owner_share(self, scheduling_class: SchedulingClass) -> tuple[float, int]:
        """Return the share and last turn of this class's owner, or zeros if no owners compete in this round."""
        if not self._has_competing_owners:
            return 0.0, 0
        return self._policy.placement_share(scheduling_class), self._policy.last_turn(scheduling_class)

    def _compute_load_limit(self, class_queue: ClassQueue) -> float:
        """Return the maximum load at which a worker may get this class queue's tasks. Above 1 means prefetching."""
        scheduling_class = class_queue.scheduling_class
        if self._queue.is_on_hold(scheduling_class):
            return NO_LOAD_ALLOWED
        if class_queue.has_estimate or scheduling_class.has_deadline or self._policy.is_limited(scheduling_class):
            return FULL_LOAD  # Never prefetch: workers are unaware of estimates, deadlines and limits.
        if scheduling_class.runs_once:
            return FULL_LOAD  # If the worker were lost, a prefetched task would fail without ever starting.
        return load_max(scheduling_class, self._prefetch_s, self._prefetch_max)

    def _advance(self, item: _RoundItem) -> None:
        """Reposition the current class queue after its first task was removed, or drop it if it is empty.

        Any reservation for that task is released.
        """
        self._rules.reservations.release(item.class_queue)
        rank = item.class_queue.head()
        if rank is None:
            heappop(self._heap)
        else:
            item.rank = rank
            item.needs_free_slot = False
            heapreplace(self._heap, item)

    def _park(self, item: _RoundItem, limit: Blocker) -> None:
        """Skip the current class queue, in this round and later ones, until `limit` no longer blocks it."""
        self._queue.park(item.class_queue, limit)
        heappop(self._heap)

    def _skip(self, item: _RoundItem) -> None:
        """Drop the current class queue from this round and mark it stuck, because no worker has capacity for it.

        To prevent starvation, it may reserve a worker, and later tasks are not prefetched to the slots it is waiting
        for.
        """
        limit = FULL_LOAD if item.needs_free_slot else item.load_limit
        limit_before = self._queue.prefetch_load_max
        self._mark_stuck(item, limit)
        if self._queue.prefetch_load_max < limit_before:
            self._unclaimed = _with_free_slots(self._all_workers.workers or self._with_new_capacity.workers)
        self._rules.reservations.on_no_capacity(item.class_queue, min(limit, limit_before), item.group.workers)
        heappop(self._heap)

    def _mark_stuck(self, item: _RoundItem, limit: float) -> None:
        """Mark a class queue as stuck, and limit prefetching to the slots and services that it waits for."""
        self._queue.mark_stuck(item.class_queue, limit)
        if limit <= 0:
            return
        scheduling_class = item.class_queue.scheduling_class
        for worker in item.group.with_limited_services:
            service = worker.calls.limited.get(scheduling_class.type)
            if service is not None and limit < service.prefetch_load_max and worker.could_run(scheduling_class):
                service.prefetch_load_max = limit

    # -- Worker selection ----------------------------------------------------------------------------------------------

    def _init_candidates(self, item: _RoundItem) -> None:
        """Find a class queue's candidate workers on its first visit, or drop it from the round if there are none."""
        if item.group.load_lower_bound() <= item.load_limit:
            item.candidates = item.group.candidates(item.class_queue.scheduling_class)
            if not item.candidates and not _has_eligible_worker(item.class_queue, self._registry):
                self._park(item, NO_WORKER)
            return
        self._skip(item)
        if min(self._with_new_capacity.load_lower_bound(), self._all_workers.load_lower_bound()) > self._highest_limit:
            # No worker has capacity for any class queue.
            for other in self._heap:
                self._mark_stuck(other, other.load_limit)
            self._heap.clear()

    def _best_candidate(self, candidates: list[_Candidate], item: _RoundItem) -> _Candidate | None:
        """Return the best worker in the `candidates` heap that has capacity for the next task, or None.

        The heap is updated lazily: its loads may be stale, but are never too high. A worker is also dropped if giving
        it this task would delay an earlier task that was skipped.
        """
        scheduling_class = item.class_queue.scheduling_class
        while candidates:
            best = candidates[0]
            load = best.worker.load_with(scheduling_class)
            if load > best.load:
                heapreplace(candidates, _Candidate.for_worker(best.worker, scheduling_class, load))
                continue
            if best.worker.has_capacity(load, item.load_limit) and not self._would_delay_earlier_task(item, best, load):
                return best
            heappop(candidates)  # Free capacity only shrinks during a round.
        return None

    def _would_delay_earlier_task(self, item: _RoundItem, best: _Candidate, load: float) -> bool:
        """Whether prefetching at this load would take the capacity that a skipped class queue is waiting for."""
        scheduling_class = item.class_queue.scheduling_class
        if (service := best.worker.calls.limited.get(scheduling_class.type)) is None:
            return load > self._queue.prefetch_load_max and best.worker not in self._unclaimed
        return load > service.prefetch_load_max or (scheduling_class.has_needs and load > self._queue.prefetch_load_max)

    def _try_to_place(self, item: _RoundItem, best: _Candidate) -> Task | None:
        """Assign the class queue's first task to `best` and return the task.

        If that is not allowed, drop the candidate or move the task to a side queue, and return None.
        """
        task = item.class_queue.first()
        assert task is not None
        assert item.candidates is not None
        worker = best.worker
        if self._rules.blocking_rule(task, worker, item.load_limit) is not None:
            self._rules.blocked_workers[worker.node_id] = worker
            if not self._move_to_side_queue(task, item):
                heappop(item.candidates)
            return None
        if best.is_busy and not may_prefetch(task, worker, self._rules, self._policy):
            item.needs_free_slot = True
            heappop(item.candidates)
            return None
        if self._would_starve_earlier_task(item, worker):
            heappop(item.candidates)
            return None
        return self._assign(task, item, best)

    def _assign(self, first: Task, item: _RoundItem, best: _Candidate) -> Task:
        """Assign the class queue's first task, or a task from the same sweep whose input the worker already has."""
        worker = best.worker
        task = self._rules.downloads.pick_task_for(first, worker)
        if task is first:
            self._queue.pop(item.class_queue)
        else:
            self._queue.remove(task)
        worker.assign(task)
        scheduling_class = item.class_queue.scheduling_class
        if scheduling_class.type != "command":
            scheduling_class.placements += 1
            scheduling_class.last_placements[worker.node_id] = scheduling_class.placements
        if not best.is_busy:
            worker.advanced_utc = self._rules.now_utc
        if self._has_competing_owners:
            self._policy.record_turn(scheduling_class)
        self._policy.rates.on_placed(task.spec.queue)
        self._rules.on_placed(task, worker)
        self._advance(item)
        return task

    def _would_starve_earlier_task(self, item: _RoundItem, worker: KnownWorker) -> bool:
        """Whether adding an async handler call to this full worker would starve a task that should run first.

        Concurrent calls share a slot, so overlapping calls could hold it forever.
        """
        is_concurrent_call = worker.slot_parts_for(item.class_queue.scheduling_class) > 0
        if not is_concurrent_call or worker.slots_taken < worker.offer.slots:
            return False
        for other in self._queue.stuck:
            waiting = other.scheduling_class
            needs_slot = worker.could_run(waiting) and waiting.type not in worker.calls.limited
            needs_whole_slot = needs_slot and not worker.slot_parts_for(waiting)
            if needs_whole_slot and other.is_ready and self._make_item(other, self._with_new_capacity) < item:
                return True
        return False

    def _move_to_side_queue(self, task: Task, item: _RoundItem) -> bool:
        """Move a task to a side queue if it is barred from workers that the tasks behind it can use.

        This avoids head-of-line blocking. Returns whether the task moved.
        """
        restriction = self._rules.compute_restriction(task)
        if restriction is None or restriction == item.class_queue.restriction:
            return False
        side_queue = self._queue.move(task, restriction)
        if side_queue is None:
            return False
        self._advance(item)
        if len(side_queue) == 1:  # The side queue is new, so add it to this round.
            self._all_workers = _WorkerGroup([worker for worker in self._registry if worker.is_available])
            heappush(self._heap, self._make_item(side_queue, self._all_workers))
        return True


class _LoadBound(Struct, order=True):
    load: float  # `KnownWorker.load_lower_bound`; it may have risen since
    node_id: int
    worker: KnownWorker


class _WorkerGroup:
    """Workers that are tried for the same class queues.

    The group's lowest load rules out most classes in a single check, so a thousand classes do not cost a thousand
    checks per worker.
    """

    def __init__(self, workers: list[KnownWorker]) -> None:
        self.workers = workers
        self.with_limited_services = [worker for worker in workers if worker.calls.limited]
        self._bounds = [
            _LoadBound(worker.load_lower_bound, worker.node_id, worker) for worker in workers if worker.offer.slots
        ]
        heapify(self._bounds)

    def candidates(self, scheduling_class: SchedulingClass) -> list[_Candidate]:
        """Return a heap of the workers that could run tasks of this class."""
        candidates = [
            _Candidate.for_worker(worker, scheduling_class, worker.load_with(scheduling_class))
            for worker in self.workers
            if worker.could_run(scheduling_class)
        ]
        heapify(candidates)
        return candidates

    def load_lower_bound(self) -> float:
        """Return a lower bound on the load of any worker in the group after adding one task; inf if there is none.

        Placement uses it to rule out the whole group without checking each worker.
        """
        while self._bounds:
            lowest = self._bounds[0]
            load = lowest.worker.load_lower_bound
            if load == lowest.load:
                return load
            heapreplace(self._bounds, replace(lowest, load=load))
        return inf


def _unpark_for_new_offers(queue: ReadyQueue, registry: WorkerRegistry) -> None:
    """Unpark the class queues that had no suitable worker, if a new or changed worker could run them."""
    for worker in registry.with_new_capacity.values():
        if worker.has_new_offer:
            worker.has_new_offer = False
            queue.unpark_for(worker.could_run)


def _has_eligible_worker(class_queue: ClassQueue, registry: WorkerRegistry) -> bool:
    """Whether any known worker could run this class queue's tasks. If not, the queue can be parked.

    A true result is cached; if it goes stale, the only effect is that placement keeps visiting the queue.
    """
    class_queue.had_worker = class_queue.had_worker or any(
        worker.could_run(class_queue.scheduling_class) for worker in registry
    )
    return class_queue.had_worker


def _with_free_slots(workers: list[KnownWorker]) -> set[KnownWorker]:
    return {worker for worker in workers if worker.slots_taken < worker.offer.slots}
