"""Which task goes next, and which worker gets it.

**The next task** is chosen by these criteria, in this order (`_Turn`):

1. The highest priority of its queue.
2. The owner with the smallest share. A share is the largest fraction of any one resource, or of the slots, that the
   owner's open attempts use. This is dominant resource fairness (Ghodsi et al., NSDI 2011); see policy.py. Shares are
   counted again after each task, and only with `fair_share`.
3. The highest priority of the task itself.
4. The oldest task.

A task that cannot go anywhere is skipped, and so is a task whose queue or limit is full. This is backfilling, as in
Slurm. A large task would starve that way, so it reserves a worker (reservation.py).

**Its worker** must offer the task's type, meet its constraints, and have enough resources. No placement rule may forbid
it: `PlacementRules.rule_against` knows them all. The choice among the remaining workers is (`_Candidate`):

1. A worker that can start the task at once. Workers with GPUs come last among these, unless the task needs GPUs.
2. The lowest load, counted with the new task. A load is the largest used fraction of the slots, of a resource that
   the task needs, or of its service's capacity. This is the "least connections" of load balancers, weighted by size.
3. For calls, the least recently used worker. Commands skip this, so that a rerun finds its cached environment.
4. The lowest node id.

At a load above 1, the task would have to wait at the worker. Only short tasks may do that (prefetch.py). All others
stay in the queue until a worker has room.

**The cost** of a round does not grow with the length of the queue. Tasks that fit the same workers form a class queue,
of which only the first task is looked at. A class queue that has found no room is "stuck", and from then on tries only
the workers that have gained capacity. All other class queues are "fresh" (tasks/ready_queue.py).

To *park* a class queue is to skip it until the queue or limit that stops it (its *cap*) has room again.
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

FULL = 1.0  # The load of a worker that has no more room, and at which no task waits.
NO_LOAD_ALLOWED = -1.0


def place(
    queue: ReadyQueue, registry: WorkerRegistry, rules: PlacementRules, prefetch_s: float, prefetch_max: int
) -> Iterator[tuple[Task, KnownWorker]]:
    """Take tasks from the queue and yield each with its worker, already counted there, until nothing more fits."""
    registry.count_totals()
    queue.unpark(registry.policy.take_freed())
    _unpark_for_new_offers(queue, registry)
    rules.reservations.begin_round()
    yield from place_notifications(queue, registry, rules.now_utc)
    if registry.under_disk_pressure:
        yield from place_exec_tasks(queue, registry, rules)
    grown = [worker for worker in registry.take_with_new_capacity() if worker.may_take]
    if grown:
        queue.prefetch_load_max = inf  # All class queues are asked again.
    if queue.fresh or (queue.stuck and grown):
        yield from _Round(queue, registry, grown, rules, prefetch_s, prefetch_max).run()


class _Turn(Struct, order=True):
    """The place of a class queue in a round. The smallest goes first. The first three fields decide, because no two
    tasks have the same rank."""

    minus_queue_priority: int
    owner_share: float
    rank: Rank  # of its first task: by priority, then by age
    class_queue: ClassQueue
    load_limit: float  # the load up to which a worker may get its tasks
    group: _Group  # the workers to try
    candidates: list[_Candidate] | None = None  # a heap; None before its first turn
    needs_free_slot: bool = False  # Its first task was not allowed to wait at a busy worker.


class _Candidate(Struct, order=True):
    """A worker that could run the tasks of a class queue. The smallest is the best."""

    is_busy: bool  # The task would wait at the worker.
    wastes_gpus: bool
    load: float  # with one more task
    last_placement: int
    node_id: int
    worker: KnownWorker

    @classmethod
    def of(cls, worker: KnownWorker, scheduling_class: SchedulingClass, load: float) -> _Candidate:
        """Rate a worker for a task of this class. `load` is the worker's load with that task."""
        is_busy = load > FULL
        wastes_gpus = not is_busy and "gpus" in worker.offer.capacity and not scheduling_class.needs_gpus
        last_placement = scheduling_class.last_placements.get(worker.node_id, 0)
        return cls(is_busy, wastes_gpus, load, last_placement, worker.node_id, worker)


class _Round:
    """One round of placement. Class queues take turns in a heap, and leave it when they are empty or find no room."""

    def __init__(
        self,
        queue: ReadyQueue,
        registry: WorkerRegistry,
        grown: list[KnownWorker],
        rules: PlacementRules,
        prefetch_s: float,
        prefetch_max: int,
    ) -> None:
        """`grown` are the workers that have gained capacity since the last round."""
        self._queue = queue
        self._registry = registry
        self._policy = registry.policy
        self._rules = rules
        self._prefetch_s = prefetch_s
        self._prefetch_max = prefetch_max
        self._with_new_capacity = _Group(grown)
        self._all_workers = _Group([worker for worker in registry if worker.may_take] if queue.fresh else [])
        # Stuck class queues take part if a worker has gained capacity. They also do if a fresh one may reserve a
        # worker, because it must not reserve one for which an earlier class queue waits.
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
        # The workers that had free slots when `prefetch_load_max` last fell. No skipped task waits for those slots.
        self._unclaimed = _with_free_slots(self._all_workers.workers)

    def run(self) -> Iterator[tuple[Task, KnownWorker]]:
        """Yield each placed task with its worker. Each iteration takes one step for the class queue that is first."""
        while self._turns:
            turn = self._turns[0]
            scheduling_class = turn.class_queue.scheduling_class
            if (share := self._share_of(scheduling_class)) > turn.owner_share:
                heapreplace(self._turns, replace(turn, owner_share=share))  # Its owner has got tasks meanwhile.
            elif cap := self._policy.stopped_by(scheduling_class):
                self._park(turn, cap)
            elif turn.candidates is None:
                self._begin_turn(turn)
            elif (best := self._best_of(turn.candidates, turn)) is None:
                self._skip(turn)
            elif task := self._try_to_place(turn, best):
                yield task, best.worker

    # -- The order of tasks --------------------------------------------------------------------------------------------

    def _turn_of(self, class_queue: ClassQueue, group: _Group) -> _Turn:
        """The position of a class queue in this round, by its first task. `group` has the workers to try for it."""
        rank = class_queue.head()
        assert rank is not None
        priority = self._policy.priority(class_queue.scheduling_class)
        share = self._share_of(class_queue.scheduling_class)
        return _Turn(-priority, share, rank, class_queue, self._load_limit_of(class_queue), group)

    def _share_of(self, scheduling_class: SchedulingClass) -> float:
        """The share of the cluster that this class's owner uses; 0 if no owners compete by fair share in this round."""
        return self._policy.share(scheduling_class.owner) if self._has_rival_owners else 0.0

    def _load_limit_of(self, class_queue: ClassQueue) -> float:
        """The load up to which a worker may get tasks of this class queue. Above FULL, tasks are prefetched."""
        scheduling_class = class_queue.scheduling_class
        if self._queue.is_kept_back(scheduling_class):
            return NO_LOAD_ALLOWED
        if class_queue.has_estimate or scheduling_class.has_deadline or self._policy.is_capped(scheduling_class):
            return FULL  # Never prefetched, because a worker knows no estimates, deadlines or limits.
        if scheduling_class.runs_once:
            return FULL  # If its worker is lost, a prefetched task would fail although it has never started.
        return load_max(scheduling_class, self._prefetch_s, self._prefetch_max)

    def _advance(self, turn: _Turn) -> None:
        """Reorder the current class queue after its first task has left, or drop it from the round if it is empty.

        A reservation for that task ends.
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
        """Drop the current class queue from the round, because no worker has room for it.

        The queue becomes stuck, and may reserve a worker. Later tasks must not be prefetched to the slots that it waits
        for.
        """
        limit = FULL if turn.needs_free_slot else turn.load_limit
        limit_before = self._queue.prefetch_load_max
        self._queue.found_no_room(turn.class_queue, limit)
        if self._queue.prefetch_load_max < limit_before:
            self._unclaimed = _with_free_slots(self._all_workers.workers or self._with_new_capacity.workers)
        self._rules.reservations.on_no_room(turn.class_queue, min(limit, limit_before), turn.group.workers)
        heappop(self._turns)

    # -- The choice of a worker ----------------------------------------------------------------------------------------

    def _begin_turn(self, turn: _Turn) -> None:
        """The first turn of a class queue: find its candidates, or give it up if there can be none."""
        if turn.group.load_at_least() <= turn.load_limit:
            turn.candidates = turn.group.candidates(turn.class_queue.scheduling_class)
            if not turn.candidates and not _has_worker(turn.class_queue, self._registry):
                self._park(turn, NO_WORKER)
            return
        self._skip(turn)
        if min(self._with_new_capacity.load_at_least(), self._all_workers.load_at_least()) > self._highest_limit:
            # No worker has room for anything.
            for other in self._turns:
                self._queue.found_no_room(other.class_queue, other.load_limit)
            self._turns.clear()

    def _best_of(self, candidates: list[_Candidate], turn: _Turn) -> _Candidate | None:
        """The best candidate that has room. Loads in the heap may be out of date, but are never too high."""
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
        """Give the first task of a class queue to its best candidate. If that is not allowed, drop the candidate or set
        the task aside, and return None."""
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
        """Hand out the first task of a class queue, or a task of the same sweep whose input the worker already has."""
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
        """Whether one more concurrent call would keep a slot from a task whose turn was earlier. Otherwise calls that
        overlap could hold their slot for ever."""
        is_concurrent_call = worker.parts_of(turn.class_queue.scheduling_class) > 0
        if not is_concurrent_call or worker.slots_taken < worker.offer.slots:
            return False
        for other in self._queue.stuck:
            needs_whole_slot = worker.could_run(other.scheduling_class) and not worker.parts_of(other.scheduling_class)
            if needs_whole_slot and other.is_ready and self._turn_of(other, self._with_new_capacity) < turn:
                return True
        return False

    def _set_aside(self, task: Task, turn: _Turn) -> bool:
        """Move the first task of a class queue to a side queue, if later tasks may use workers that this task may not
        use. Returns whether the task has moved."""
        restriction = self._rules.restriction_of(task)
        if restriction is None or restriction == turn.class_queue.restriction:
            return False
        side_queue = self._queue.move(task, restriction)
        if side_queue is None:
            return False
        self._advance(turn)
        if len(side_queue) == 1:  # The side queue is new, and takes its turn in this round.
            self._all_workers = _Group([worker for worker in self._registry if worker.may_take])
            heappush(self._turns, self._turn_of(side_queue, self._all_workers))
        return True


class _LoadBound(Struct, order=True):
    load: float  # `KnownWorker.load_at_least`; it may have risen since
    node_id: int
    worker: KnownWorker


class _Group:
    """Workers that are tried for the same class queues. The lowest load in the group rules out most classes at once, so
    a thousand classes do not cost a thousand checks of each worker."""

    def __init__(self, workers: list[KnownWorker]) -> None:
        self.workers = workers
        self._bounds = [_LoadBound(it.load_at_least, it.node_id, it) for it in workers if it.offer.slots]
        heapify(self._bounds)

    def candidates(self, scheduling_class: SchedulingClass) -> list[_Candidate]:
        """A heap of the workers that could run tasks of this class."""
        candidates = [
            _Candidate.of(worker, scheduling_class, worker.load_with(scheduling_class))
            for worker in self.workers
            if worker.could_run(scheduling_class)
        ]
        heapify(candidates)
        return candidates

    def load_at_least(self) -> float:
        """A lower bound for the load of any of these workers with one more task."""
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
    """Whether any known worker could run these tasks. True is cached: if it is out of date, the queue is merely not
    parked."""
    class_queue.had_worker = class_queue.had_worker or any(
        worker.could_run(class_queue.scheduling_class) for worker in registry
    )
    return class_queue.had_worker


def _with_free_slots(workers: list[KnownWorker]) -> set[KnownWorker]:
    return {worker for worker in workers if worker.slots_taken < worker.offer.slots}
