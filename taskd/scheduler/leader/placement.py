"""Task placement: chooses the next task to run and the worker to run it on.

**The next task** is chosen by these criteria, in order (`_RoundItem`):

1. Highest queue priority.
2. Smallest owner share, if `fair_share` is on. A share is the largest fraction of any one resource, or of the slots,
   used by the owner's open attempts. This is dominant resource fairness (Ghodsi et al., NSDI 2011); see policy.py.
   Shares are recomputed after each placement.
3. Highest task priority.
4. Oldest task.

A task is skipped if it fits nowhere or its queue or limit is full. This is backfilling, as in Slurm. To avoid
starvation, a large task reserves a worker (reservation.py).

**The worker** must offer the task's type, meet its constraints, have enough resources, and pass all placement rules
(`PlacementRules.rule_against`). The remaining workers are ranked as follows (`_Candidate`):

1. Workers that can start the task immediately. Among these, GPU workers come last unless the task needs GPUs.
2. Lowest load, including the new task. Load is the highest utilization among the slots, the resources that the task
   needs, and its service's capacity. This is weighted least-connections load balancing.
3. For calls, the least recently used worker. Commands skip this, so that a rerun finds its cached environment.
4. Lowest node ID.

At a load above 1, the task would be queued on the worker. Only short tasks are allowed to do that (prefetch.py); all
others stay in the leader's queue until a worker has capacity.

**The cost** of a round is independent of the queue length. Tasks that fit the same workers form a class queue, and only
its first task is examined. A class queue that found no capacity is "stuck" and from then on only tries workers that
have gained capacity. All other class queues are "fresh" (tasks/ready_queue.py).

A *parked* class queue is skipped until the queue or limit that blocks it has capacity again.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heapify, heappop, heappush, heapreplace
from math import inf

from msgspec import Struct
from msgspec.structs import replace

from taskd.core.tasks.class_queue import ClassQueue, Rank
from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.core.tasks.scheduling_class import NO_WORKER, Cap, SchedulingClass
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.exec_placement import place_exec_tasks
from taskd.scheduler.leader.notify_placement import place_notifications
from taskd.scheduler.leader.placement_rules import PlacementRules
from taskd.scheduler.leader.prefetch import may_prefetch
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry, load_max

FULL = 1.0  # load of a worker that is exactly full, with no tasks queued on it
NO_LOAD_ALLOWED = -1.0


def place(
    queue: ReadyQueue, registry: WorkerRegistry, rules: PlacementRules, prefetch_s: float, prefetch_max: int
) -> Iterator[tuple[Task, KnownWorker]]:
    """Dequeue and assign tasks until nothing more fits, yielding each task with its worker."""
    registry.count_totals()
    queue.unpark(registry.policy.take_freed())
    _unpark_for_new_offers(queue, registry)
    rules.reservations.begin_round()
    yield from place_notifications(queue, registry, rules.now_utc)
    if registry.under_disk_pressure:
        yield from place_exec_tasks(queue, registry, rules)
    grown = [worker for worker in registry.take_with_new_capacity() if worker.may_take]
    if grown:
        queue.prefetch_load_max = inf  # Reconsider all class queues.
    if queue.fresh or (queue.stuck and grown):
        yield from _Round(queue, registry, grown, rules, prefetch_s, prefetch_max).run()


class _Turn(Struct, order=True):
    """A class queue's entry in the heap of a placement round. The smallest goes first.

    Only the first three fields affect ordering, because task ranks are unique.
    """

    minus_queue_priority: int
    owner_share: float
    rank: Rank  # of its first task: by priority, then by age
    class_queue: ClassQueue
    load_limit: float  # maximum load at which a worker may get its tasks
    group: _Group  # the workers to try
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
    def of(cls, worker: KnownWorker, scheduling_class: SchedulingClass, load: float) -> _Candidate:
        """Rank a worker for a task of this class. `load` is the worker's load including that task."""
        is_busy = load > FULL
        wastes_gpus = not is_busy and "gpus" in worker.offer.capacity and not scheduling_class.needs_gpus
        last_placement = scheduling_class.last_placements.get(worker.node_id, 0)
        return cls(is_busy, wastes_gpus, load, last_placement, worker.node_id, worker)


class _Round:
    """One placement round. Class queues stay in a heap until they are empty or find no capacity."""

    def __init__(
        self,
        queue: ReadyQueue,
        registry: WorkerRegistry,
        grown: list[KnownWorker],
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
        self._with_new_capacity = _Group(grown)
        self._all_workers = _Group([worker for worker in registry if worker.may_take] if queue.fresh else [])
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
        self._has_rival_owners = self._policy.is_fair and len(owners) > 1
        self._turns = [self._turn_of(class_queue, group) for class_queue, group in groups.items()]
        heapify(self._turns)
        self._highest_limit = max((turn.load_limit for turn in self._turns), default=0.0)
        # Workers that had free slots when `prefetch_load_max` last dropped. No skipped task is waiting for them.
        self._unclaimed = _with_free_slots(self._all_workers.workers)

    def run(self) -> Iterator[tuple[Task, KnownWorker]]:
        """Yield each placed task with its worker. Each iteration advances the class queue at the top of the heap."""
        while self._turns:
            turn = self._turns[0]
            scheduling_class = turn.class_queue.scheduling_class
            if (share := self._share_of(scheduling_class)) > turn.owner_share:
                heapreplace(self._turns, replace(turn, owner_share=share))  # The owner's share has grown.
            elif cap := self._policy.stopped_by(scheduling_class):
                self._park(turn, cap)
            elif turn.candidates is None:
                self._begin_turn(turn)
            elif (best := self._best_of(turn.candidates, turn)) is None:
                self._skip(turn)
            elif task := self._try_to_place(turn, best):
                yield task, best.worker

    # -- Task order ----------------------------------------------------------------------------------------------------

    def _turn_of(self, class_queue: ClassQueue, group: _Group) -> _Turn:
        """Build a class queue's heap item from its first task. `group` holds the workers to try."""
        rank = class_queue.head()
        assert rank is not None
        priority = self._policy.priority(class_queue.scheduling_class)
        share = self._share_of(class_queue.scheduling_class)
        return _Turn(-priority, share, rank, class_queue, self._load_limit_of(class_queue), group)

    def _share_of(self, scheduling_class: SchedulingClass) -> float:
        """Return the cluster share of this class's owner, or 0 if no owners compete for fair share in this round."""
        return self._policy.share(scheduling_class.owner) if self._has_rival_owners else 0.0

    def _load_limit_of(self, class_queue: ClassQueue) -> float:
        """Return the maximum load at which a worker may get this class queue's tasks. Above 1 means prefetching."""
        scheduling_class = class_queue.scheduling_class
        if self._queue.is_kept_back(scheduling_class):
            return NO_LOAD_ALLOWED
        if class_queue.has_estimate or scheduling_class.has_deadline or self._policy.is_capped(scheduling_class):
            return FULL  # Never prefetch: workers are unaware of estimates, deadlines and limits.
        if scheduling_class.runs_once:
            return FULL  # If the worker were lost, a prefetched task would fail without ever starting.
        return load_max(scheduling_class, self._prefetch_s, self._prefetch_max)

    def _advance(self, turn: _Turn) -> None:
        """Reposition the current class queue after its first task was removed, or drop it if it is empty.

        Any reservation for that task is released.
        """
        self._rules.reservations.release(turn.class_queue)
        rank = turn.class_queue.head()
        if rank is None:
            heappop(self._turns)
        else:
            turn.rank = rank
            turn.needs_free_slot = False
            heapreplace(self._turns, turn)

    def _park(self, turn: _Turn, cap: Cap) -> None:
        self._queue.park(turn.class_queue, cap)
        heappop(self._turns)

    def _skip(self, turn: _Turn) -> None:
        """Drop the current class queue from the round because no worker has capacity for it.

        The queue becomes stuck and may reserve a worker. Later tasks must not be prefetched to the slots it is waiting
        for.
        """
        limit = FULL if turn.needs_free_slot else turn.load_limit
        limit_before = self._queue.prefetch_load_max
        self._queue.found_no_room(turn.class_queue, limit)
        if self._queue.prefetch_load_max < limit_before:
            self._unclaimed = _with_free_slots(self._all_workers.workers or self._with_new_capacity.workers)
        self._rules.reservations.on_no_room(turn.class_queue, min(limit, limit_before), turn.group.workers)
        heappop(self._turns)

    # -- Worker selection ----------------------------------------------------------------------------------------------

    def _begin_turn(self, turn: _Turn) -> None:
        """Find a class queue's candidate workers on its first visit, or drop it from the round if there are none."""
        if turn.group.load_at_least() <= turn.load_limit:
            turn.candidates = turn.group.candidates(turn.class_queue.scheduling_class)
            if not turn.candidates and not _has_worker(turn.class_queue, self._registry):
                self._park(turn, NO_WORKER)
            return
        self._skip(turn)
        if min(self._with_new_capacity.load_at_least(), self._all_workers.load_at_least()) > self._highest_limit:
            # No worker has capacity for any class queue.
            for other in self._turns:
                self._queue.found_no_room(other.class_queue, other.load_limit)
            self._turns.clear()

    def _best_of(self, candidates: list[_Candidate], turn: _Turn) -> _Candidate | None:
        """Return the best candidate with capacity. Loads in the heap may be stale, but are never too high."""
        scheduling_class = turn.class_queue.scheduling_class
        while candidates:
            best = candidates[0]
            load = best.worker.load_with(scheduling_class)
            if load > best.load:
                heapreplace(candidates, _Candidate.of(best.worker, scheduling_class, load))
                continue
            would_delay_earlier_task = load > self._queue.prefetch_load_max and best.worker not in self._unclaimed
            if best.worker.has_room(load, turn.load_limit) and not would_delay_earlier_task:
                return best
            heappop(candidates)  # Free capacity only shrinks during a round.
        return None

    def _try_to_place(self, turn: _Turn, best: _Candidate) -> Task | None:
        """Assign the class queue's first task to `best` and return it.

        If that is not allowed, drop the candidate or move the task to a side queue, and return None.
        """
        task = turn.class_queue.first()
        assert task is not None
        assert turn.candidates is not None
        worker = best.worker
        if self._rules.rule_against(task, worker, turn.load_limit) is not None:
            self._rules.kept_free[worker.node_id] = worker
            if not self._set_aside(task, turn):
                heappop(turn.candidates)
            return None
        if best.is_busy and not may_prefetch(task, worker, self._rules, self._policy):
            turn.needs_free_slot = True
            heappop(turn.candidates)
            return None
        if self._keeps_slot_from_earlier(turn, worker):
            heappop(turn.candidates)
            return None
        return self._assign(task, turn, best)

    def _assign(self, first: Task, turn: _Turn, best: _Candidate) -> Task:
        """Assign the class queue's first task, or a task from the same sweep whose input the worker already has."""
        worker = best.worker
        task = self._rules.downloads.take_task_for(first, worker)
        if task is first:
            self._queue.pop(turn.class_queue)
        else:
            self._queue.remove(task)
        worker.assign(task)
        scheduling_class = turn.class_queue.scheduling_class
        if scheduling_class.type != "command":
            scheduling_class.placements += 1
            scheduling_class.last_placements[worker.node_id] = scheduling_class.placements
        if not best.is_busy:
            worker.advanced_utc = self._rules.now_utc
        self._policy.rates.on_placed(task.spec.queue)
        self._rules.on_placed(task, worker)
        self._advance(turn)
        return task

    def _keeps_slot_from_earlier(self, turn: _Turn, worker: KnownWorker) -> bool:
        """Whether one more concurrent call would keep a slot from a task that is ahead of it in the order.

        Without this check, overlapping calls could hold their slot forever.
        """
        is_concurrent_call = worker.parts_of(turn.class_queue.scheduling_class) > 0
        if not is_concurrent_call or worker.slots_taken < worker.offer.slots:
            return False
        for other in self._queue.stuck:
            needs_whole_slot = worker.could_run(other.scheduling_class) and not worker.parts_of(other.scheduling_class)
            if needs_whole_slot and other.is_ready and self._turn_of(other, self._with_new_capacity) < turn:
                return True
        return False

    def _set_aside(self, task: Task, turn: _Turn) -> bool:
        """Move the task to a side queue if tasks behind it can use workers that it cannot. Return whether it moved."""
        restriction = self._rules.restriction_of(task)
        if restriction is None or restriction == turn.class_queue.restriction:
            return False
        side_queue = self._queue.move(task, restriction)
        if side_queue is None:
            return False
        self._advance(turn)
        if len(side_queue) == 1:  # The side queue is new, so add it to this round.
            self._all_workers = _Group([worker for worker in self._registry if worker.may_take])
            heappush(self._turns, self._turn_of(side_queue, self._all_workers))
        return True


class _LoadBound(Struct, order=True):
    load: float  # `KnownWorker.load_at_least`; it may have risen since
    node_id: int
    worker: KnownWorker


class _Group:
    """Workers that are tried for the same class queues.

    The group's lowest load rules out most classes in a single check, so a thousand classes do not cost a thousand
    checks per worker.
    """

    def __init__(self, workers: list[KnownWorker]) -> None:
        self.workers = workers
        self._bounds = [_LoadBound(it.load_at_least, it.node_id, it) for it in workers if it.offer.slots]
        heapify(self._bounds)

    def candidates(self, scheduling_class: SchedulingClass) -> list[_Candidate]:
        """Return a heap of the workers that could run tasks of this class."""
        candidates = [
            _Candidate.of(worker, scheduling_class, worker.load_with(scheduling_class))
            for worker in self.workers
            if worker.could_run(scheduling_class)
        ]
        heapify(candidates)
        return candidates

    def load_at_least(self) -> float:
        """Return a lower bound on the load of any worker in the group after adding one task."""
        while self._bounds:
            lowest = self._bounds[0]
            load = lowest.worker.load_at_least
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


def _has_worker(class_queue: ClassQueue, registry: WorkerRegistry) -> bool:
    """Whether any known worker could run this class queue's tasks.

    A true result is cached; if it goes stale, the only effect is that the queue is not parked.
    """
    class_queue.had_worker = class_queue.had_worker or any(
        worker.could_run(class_queue.scheduling_class) for worker in registry
    )
    return class_queue.had_worker


def _with_free_slots(workers: list[KnownWorker]) -> set[KnownWorker]:
    return {worker for worker in workers if worker.slots_taken < worker.offer.slots}
