"""Which worker gets which task.

The next task comes from the queue with the highest priority, then from the owner who uses least. That owner's tasks go
by priority and age (policy.py). The task goes to the worker that would be least loaded with it, measured by the
scarcest resource there. So a task never waits at one worker while another could start it. A task that fits nowhere does
not delay other scheduling classes, except on a reserved worker (placement_rules.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heappush, heapreplace
from math import inf

from taskd.core.leader.notify_placement import place_notifications
from taskd.core.leader.placement_rules import PlacementRules
from taskd.core.leader.worker_registry import KnownWorker, WorkerRegistry, load_max
from taskd.core.tasks.class_queue import ClassQueue, Rank
from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.core.tasks.scheduling_class import NO_WORKER, Cap, SchedulingClass
from taskd.core.tasks.spec import ASSIGNED
from taskd.core.tasks.task import Task

RECALL_TASK_S_MIN = 0.02  # Shorter tasks are not recalled, because they finish sooner than a recall would take.
# Short tasks are recalled too after this wait: they are behind an unusually long task.
RECALL_WAITED_S = 1.0

# A heap of workers by their rank (see `_rank`), then by the load that they would have with one task more.
Options = list[tuple[int, float, int, KnownWorker]]


class _Group:
    """Workers that are tried for the same class queues. The lowest load in the group rules out most classes at once, so
    a thousand classes do not cost a thousand checks of each worker."""

    __slots__ = ("_lightest", "workers")

    def __init__(self, workers: list[KnownWorker]) -> None:
        self.workers = workers
        self._lightest = [(worker.load_at_least, worker.node_id, worker) for worker in workers if worker.offer.slots]
        heapify(self._lightest)

    def options(self, scheduling_class: SchedulingClass) -> Options:
        """The workers that could run tasks of this class."""
        loads = [
            (worker.load_with(scheduling_class), worker)
            for worker in self.workers
            if worker.could_run(scheduling_class)
        ]
        options = [(_rank(worker, scheduling_class, load), load, worker.node_id, worker) for load, worker in loads]
        heapify(options)
        return options

    def load_at_least(self) -> float:
        """A lower bound for the load of any of these workers with one more task."""
        lightest = self._lightest
        while lightest:
            known, node_id, worker = lightest[0]
            load = worker.load_at_least
            if load == known:
                return load
            heapreplace(lightest, (load, node_id, worker))
        return inf


# A class queue in the heap of a round: minus the priority of its queue, the share of its owner, the rank of its first
# task, the class queue, the load limit for its tasks, and the workers to try.
_Head = tuple[int, float, Rank, ClassQueue, float, _Group]


def place(
    queue: ReadyQueue, registry: WorkerRegistry, rules: PlacementRules, prefetch_s: float, prefetch_max: int
) -> Iterator[tuple[Task, KnownWorker]]:
    """Take tasks from the queue and yield each with its worker, already counted there, until nothing more fits."""
    registry.count_totals()
    queue.unpark(registry.policy.take_freed())
    _unpark_for_new_offers(queue, registry)
    rules.reservations.begin_round()
    yield from place_notifications(queue, registry, rules.now_s)
    yield from _Round(queue, registry, rules, prefetch_s, prefetch_max).run()


class _Round:
    """One round of placement. Class queues take turns in a heap, and leave it when they are empty or find no
    capacity."""

    def __init__(
        self, queue: ReadyQueue, registry: WorkerRegistry, rules: PlacementRules, prefetch_s: float, prefetch_max: int
    ) -> None:
        self._queue = queue
        self._registry = registry
        self._policy = registry.policy
        self._rules = rules
        self._prefetch_s = prefetch_s
        self._prefetch_max = prefetch_max
        # Stuck class queues only try the workers that have gained capacity. Fresh class queues try all workers.
        self._grown = _Group([worker for worker in registry.take_grown() if worker.may_take])
        self._everyone = _Group([worker for worker in registry if worker.may_take] if queue.fresh else [])
        # A task that needs resources may reserve a worker, but only if no earlier class queue waits for that worker.
        class_queues: list[tuple[ClassQueue, _Group]] = []
        if self._grown.workers or any(class_queue.scheduling_class.needs for class_queue in queue.fresh):
            class_queues += [(class_queue, self._grown) for class_queue in queue.stuck]
        class_queues += [(class_queue, self._everyone) for class_queue in queue.fresh]
        self._is_shared = (
            self._policy.is_fair and len({class_queue.scheduling_class.owner for class_queue, _ in class_queues}) > 1
        )
        self._heads = [self._head_of(class_queue, group) for class_queue, group in class_queues]
        heapify(self._heads)  # No two ranks are equal: each ends in the id of a task.
        self._limit_max = max((limit for *_, limit, _ in self._heads), default=0.0)
        if self._grown.workers:
            queue.limit_behind = inf  # All class queues are asked again.
        # The workers that had free slots when `limit_behind` last decreased.
        self._free = _with_free_slots(self._everyone.workers)
        self._options: dict[ClassQueue, Options] = {}

    def _head_of(self, class_queue: ClassQueue, group: _Group) -> _Head:
        rank = class_queue.head()
        assert rank is not None
        scheduling_class = class_queue.scheduling_class
        if self._queue.is_kept_back(scheduling_class):
            limit = -1.0
        else:
            limit = load_max(scheduling_class, self._prefetch_s, self._prefetch_max)
        if class_queue.has_estimate or scheduling_class.has_deadline or self._policy.is_capped(scheduling_class):
            limit = min(limit, 1.0)  # Never prefetched, because a worker knows no estimates, deadlines or limits.
        share = self._policy.share(scheduling_class.owner) if self._is_shared else 0.0
        return (-self._policy.priority(scheduling_class), share, rank, class_queue, limit, group)

    def run(self) -> Iterator[tuple[Task, KnownWorker]]:
        heads = self._heads
        policy = self._policy
        while heads:
            priority, share, rank, class_queue, limit, group = heads[0]
            scheduling_class = class_queue.scheduling_class
            if self._is_shared and (share_now := policy.share(scheduling_class.owner)) > share:
                heapreplace(heads, (priority, share_now, rank, class_queue, limit, group))
                continue  # Other tasks of this owner have started since.
            if (
                (scheduling_class.limits or policy.queues or policy.user_max)
                and policy.is_capped(scheduling_class)
                and (cap := policy.stopped_by(scheduling_class))
            ):
                self._park(class_queue, cap)
                continue
            options = self._options.get(class_queue)
            if options is None:
                self._find_options(class_queue, limit, group)
                continue
            worker = _least_loaded(options, scheduling_class, limit, self._queue.limit_behind, self._free)
            if worker is None:
                self._no_room(class_queue, limit, group)
            elif task := self._take(class_queue, worker, options, limit):
                yield task, worker

    def _find_options(self, class_queue: ClassQueue, limit: float, group: _Group) -> None:
        """The first turn of a class queue: find the workers that could run its tasks."""
        if group.load_at_least() <= limit:
            options = self._options[class_queue] = group.options(class_queue.scheduling_class)
            if not options and not _has_worker(class_queue, self._registry):
                self._park(class_queue, NO_WORKER)
            return
        self._no_room(class_queue, limit, group)
        if min(self._grown.load_at_least(), self._everyone.load_at_least()) > self._limit_max:
            # No worker has capacity for anything.
            for _, _, _, other, other_limit, _ in self._heads:
                self._queue.found_no_room(other, other_limit)
            self._heads.clear()

    def _take(self, class_queue: ClassQueue, worker: KnownWorker, options: Options, limit: float) -> Task | None:
        """Give the first task of a class queue to the first worker in `options`, unless a placement rule forbids it."""
        rules = self._rules
        task = class_queue.first()
        assert task is not None
        entry = task.spec.entry
        if entry is not None and options[0][1] > 1 and not rules.exclusions.may_prefetch(entry.array, worker):
            heappop(options)
            return None
        if worker.slot_parts and self._keeps_slot_from_older(class_queue, worker):
            heappop(options)
            return None
        if rules.rule_against(task, worker, limit) is not None:
            rules.kept_free[worker.node_id] = worker
            if not self._set_aside(task, class_queue):
                heappop(options)
            return None
        if rules.downloads.sweeps and (sibling := rules.downloads.take(task, worker)) is not task:
            task = sibling
            self._queue.remove(task)
        else:
            self._queue.pop(class_queue)
        worker.give(task)
        if self._policy.queues:
            self._policy.rates.on_placed(task.spec.queue)
        if entry is not None and rules.exclusions.arrays_with_exclusions:
            rules.exclusions.on_placed(entry.array, worker)
        if rules.returns.works:
            rules.returns.on_placed(task, worker)
        self._advance(class_queue)
        return task

    def _keeps_slot_from_older(self, class_queue: ClassQueue, worker: KnownWorker) -> bool:
        """Whether one more concurrent call would keep a slot from an older task. Otherwise calls that overlap could
        hold their slot for ever."""
        if not worker.parts_of(class_queue.scheduling_class) or worker.slots_taken < worker.offer.slots:
            return False
        own_turn = self._head_of(class_queue, self._grown)[:3]
        return any(
            worker.could_run(other.scheduling_class)
            and not worker.parts_of(other.scheduling_class)
            and other.head() is not None
            and self._head_of(other, self._grown)[:3] < own_turn
            for other in self._queue.stuck
        )

    def _set_aside(self, task: Task, class_queue: ClassQueue) -> bool:
        """Move the first task of a class queue to a side queue, if later tasks may use workers that this task may not
        use."""
        restriction = self._rules.restriction_of(task)
        if restriction is None or restriction == class_queue.restriction:
            return False
        side_queue = self._queue.move(task, restriction)
        if side_queue is None:
            return False
        self._advance(class_queue)
        if len(side_queue) == 1:  # The side queue is new, and takes its turn in this round.
            self._everyone = _Group([worker for worker in self._registry if worker.may_take])
            heappush(self._heads, self._head_of(side_queue, self._everyone))
        return True

    def _advance(self, class_queue: ClassQueue) -> None:
        """The class queue whose turn it is has lost its first task."""
        if class_queue in self._rules.reservations.by_class_queue:
            self._rules.reservations.release(class_queue)
        rank = class_queue.head()
        if rank is None:
            heappop(self._heads)
        else:
            priority, share, _, _, limit, group = self._heads[0]
            heapreplace(self._heads, (priority, share, rank, class_queue, limit, group))

    def _park(self, class_queue: ClassQueue, cap: Cap) -> None:
        self._queue.park(class_queue, cap)
        heappop(self._heads)

    def _no_room(self, class_queue: ClassQueue, limit: float, group: _Group) -> None:
        limit_behind = self._queue.limit_behind
        self._queue.found_no_room(class_queue, limit)
        if self._queue.limit_behind < limit_behind:
            self._free = _with_free_slots(self._everyone.workers or self._grown.workers)
        self._rules.reservations.on_no_room(class_queue, min(limit, limit_behind), group.workers)
        heappop(self._heads)


def _unpark_for_new_offers(queue: ReadyQueue, registry: WorkerRegistry) -> None:
    for worker in registry.grown.values():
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


def _rank(worker: KnownWorker, scheduling_class: SchedulingClass, load: float) -> int:
    """Lower is better. Workers that can start the task at once come first; of these, GPU workers come last unless the
    task needs GPUs."""
    return 2 if load > 1 else int("gpus" in worker.offer.capacity and not scheduling_class.needs_gpus)


def _least_loaded(
    options: Options, scheduling_class: SchedulingClass, limit: float, limit_elsewhere: float, free: set[KnownWorker]
) -> KnownWorker | None:
    """The least loaded worker that has capacity. Workers in `free` may be loaded up to `limit`, the others only up to
    `limit_elsewhere` too. Loads in the heap may be out of date, but are never too high."""
    while options:
        _, known, node_id, worker = options[0]
        load = worker.load_with(scheduling_class)
        if load > known:
            heapreplace(options, (_rank(worker, scheduling_class, load), load, node_id, worker))
        elif worker.has_room(load, limit if limit <= limit_elsewhere or worker in free else limit_elsewhere):
            return worker
        else:
            heappop(options)  # Free capacity only shrinks during a round.
    return None


def misplaced(
    workers: Iterable[KnownWorker], rules: PlacementRules, now_s: float, task_s_min: float = RECALL_TASK_S_MIN
) -> Iterator[tuple[KnownWorker, list[Task]]]:
    """Tasks that wait at one worker while another could start them at once. A task counts if its class takes
    `task_s_min` or more on average, or if it has waited for long."""
    idle: list[KnownWorker] = []
    idle_slots = 0
    crowded: list[tuple[KnownWorker, int]] = []
    for worker in workers:
        if worker.may_take:
            free = worker.offer.slots - worker.slots_taken
            if free > 0:
                idle.append(worker)
                idle_slots += free
            elif free < 0:
                crowded.append((worker, -free))
    for worker, excess in crowded:
        if not idle_slots:
            return
        last = worker.in_slots[-excess:]
        waiting = [task for task in last if task.state is ASSIGNED and not task.is_recalled]
        tasks = [task for task in waiting if _is_sooner_elsewhere(task, idle, rules, now_s, task_s_min)]
        tasks = tasks[-idle_slots:]
        idle_slots -= len(tasks)
        if tasks:
            yield worker, tasks


def _is_sooner_elsewhere(
    task: Task, idle: list[KnownWorker], rules: PlacementRules, now_s: float, task_s_min: float
) -> bool:
    scheduling_class = task.scheduling_class
    assert scheduling_class is not None
    waited_s = now_s - task.record.attempts[-1].dispatched_s
    return ((scheduling_class.mean_s or 0.0) >= task_s_min or waited_s >= RECALL_WAITED_S) and any(
        worker.could_start(scheduling_class) and rules.rule_against(task, worker) is None for worker in idle
    )
