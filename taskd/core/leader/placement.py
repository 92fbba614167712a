"""Which worker gets which task.

The next task is of the queue with the highest priority, then of the owner who uses least; of that owner's tasks it is
the best by priority and age (policy.py). It goes to the worker that would be least loaded with it, by whatever is
scarcest there, so that it waits nowhere while another worker could begin it.
A task that fits nowhere now does not hold back those of other shapes, except on one reserved worker
(placement_rules.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heappush, heapreplace
from math import inf

from taskd.core.leader.placement_rules import PlacementRules
from taskd.core.leader.worker_registry import KnownWorker, Roster, load_max
from taskd.core.tasks.class_queue import Line, Rank
from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.core.tasks.scheduling_class import NO_WORKER, Cap, Shape
from taskd.core.tasks.spec import ASSIGNED
from taskd.core.tasks.task import Task

RECALL_TASK_S_MIN = 0.02  # Shorter tasks are done sooner where they are than they could be fetched back.
# Unless they wait for so long already: behind one that takes far longer than others of its shape.
RECALL_WAITED_S = 1.0

# A heap of workers by their rank (see `_rank`), then by the load that they would have with one task more.
Options = list[tuple[int, float, int, KnownWorker]]


class _Group:
    """Workers that are asked for the same shapes. Of many shapes most are passed over by what is known of all these
    workers together: with a thousand shapes in the queue each worker is not asked a thousand times."""

    __slots__ = ("_lightest", "workers")

    def __init__(self, workers: list[KnownWorker]) -> None:
        self.workers = workers
        self._lightest = [(it.load_at_least, it.node_id, it) for it in workers if it.offer.slots]
        heapify(self._lightest)

    def options(self, shape: Shape) -> Options:
        """Those that could run tasks of this shape."""
        loads = [(it.load_with(shape), it) for it in self.workers if it.could_run(shape)]
        options = [(_rank(it, shape, load), load, it.node_id, it) for load, it in loads]
        heapify(options)
        return options

    def load_at_least(self) -> float:
        """With a task more, whatever it needs, none of them would have less."""
        lightest = self._lightest
        while lightest:
            known, node_id, worker = lightest[0]
            load = worker.load_at_least
            if load == known:
                return load
            heapreplace(lightest, (load, node_id, worker))
        return inf


# A line at its first task: minus the priority of its queue, the share of its owner, the task's rank, and the load up to
# which workers of this group may be given its tasks.
_Head = tuple[int, float, Rank, Line, float, _Group]


def place(
    queue: ReadyQueue, roster: Roster, rules: PlacementRules, prefetch_s: float, prefetch_max: int
) -> Iterator[tuple[Task, KnownWorker]]:
    """Take tasks from the queue and yield each with its worker, already counted there, until nothing more fits."""
    roster.count_totals()
    queue.unpark(roster.order.take_freed())
    _unpark_for_new_offers(queue, roster)
    rules.reservation.begin_round()
    return _Round(queue, roster, rules, prefetch_s, prefetch_max).run()


class _Round:
    """One round of placement. Lines take turns in a heap, and leave it when they are empty or find no room."""

    def __init__(
        self, queue: ReadyQueue, roster: Roster, rules: PlacementRules, prefetch_s: float, prefetch_max: int
    ) -> None:
        self._queue = queue
        self._roster = roster
        self._order = roster.order
        self._rules = rules
        self._prefetch_s = prefetch_s
        self._prefetch_max = prefetch_max
        # Stuck lines only ask the workers that have got more room. Fresh lines ask all workers.
        self._grown = _Group([worker for worker in roster.take_grown() if worker.may_take])
        self._everyone = _Group([worker for worker in roster if worker.may_take] if queue.fresh else [])
        # A large task only reserves a worker if no earlier line waits for that worker.
        asks_stuck = self._grown.workers or any(roster.is_large(line.shape) for line in queue.fresh)
        lines = [(line, self._grown) for line in (queue.stuck if asks_stuck else ())]
        lines += [(line, self._everyone) for line in queue.fresh]
        self._is_shared = self._order.is_fair and len({line.shape.owner for line, _ in lines}) > 1
        self._heads = [self._head_of(line, group) for line, group in lines]
        heapify(self._heads)  # No two ranks are equal: each ends in the id of a task.
        self._limit_max = max((limit for *_, limit, _ in self._heads), default=0.0)
        if self._grown.workers:
            queue.limit_behind = inf  # All lines are asked again.
        self._free = _with_free_slots(self._everyone.workers)  # when `limit_behind` last fell
        self._options: dict[Line, Options] = {}

    def _head_of(self, line: Line, group: _Group) -> _Head:
        rank = line.head()
        assert rank is not None
        shape = line.shape
        limit = -1.0 if self._queue.is_kept_back(shape) else load_max(shape, self._prefetch_s, self._prefetch_max)
        if self._order.is_capped(shape):
            limit = min(limit, 1.0)  # It never waits at a worker.
        share = self._order.share(shape.owner) if self._is_shared else 0.0
        return (-self._order.priority(shape), share, rank, line, limit, group)

    def run(self) -> Iterator[tuple[Task, KnownWorker]]:
        heads = self._heads
        order = self._order
        while heads:
            priority, share, rank, line, limit, group = heads[0]
            shape = line.shape
            if self._is_shared and (share_now := order.share(shape.owner)) > share:
                heapreplace(heads, (priority, share_now, rank, line, limit, group))
                continue  # Other tasks of this owner have begun since.
            if (shape.limits or order.queues) and order.is_capped(shape) and (cap := order.stopped_by(shape)):
                self._park(line, cap)
                continue
            options = self._options.get(line)
            if options is None:
                self._find_options(line, limit, group)
                continue
            worker = _least_loaded(options, shape, limit, self._queue.limit_behind, self._free)
            if worker is None:
                self._no_room(line, limit)
            elif task := self._take(line, worker, options, limit):
                yield task, worker

    def _find_options(self, line: Line, limit: float, group: _Group) -> None:
        """The first turn of a line: find the workers that could run its tasks."""
        if group.load_at_least() <= limit:
            options = self._options[line] = group.options(line.shape)
            if not options and not _has_worker(line, self._roster):
                self._park(line, NO_WORKER)
            return
        self._no_room(line, limit)
        if min(self._grown.load_at_least(), self._everyone.load_at_least()) > self._limit_max:
            # No worker has room for anything.
            for _, _, _, other, other_limit, _ in self._heads:
                self._queue.found_no_room(other, other_limit)
            self._heads.clear()

    def _take(self, line: Line, worker: KnownWorker, options: Options, limit: float) -> Task | None:
        """Give the first task of a line to the first worker of its options, unless a rule is against that."""
        rules = self._rules
        task = line.first()
        assert task is not None
        entry = task.spec.entry
        if entry is not None and options[0][1] > 1 and not rules.exclusions.may_prefetch(entry.array, worker):
            heappop(options)
            return None
        if rules.rule_against(task, worker, limit) is not None:
            rules.kept_free[worker.node_id] = worker
            if not self._set_aside(task, line):
                heappop(options)
            return None
        self._queue.pop(line)
        worker.give(task)
        if entry is not None and rules.exclusions.arrays_with_exclusions:
            rules.exclusions.on_placed(entry.array, worker)
        self._advance(line)
        return task

    def _set_aside(self, task: Task, line: Line) -> bool:
        """Move the first task of a line to a side line, if the tasks behind it may go where it may not."""
        restriction = self._rules.restriction_of(task)
        if restriction is None or restriction == line.restriction:
            return False
        side_line = self._queue.move(task, restriction)
        if side_line is None:
            return False
        self._advance(line)
        if len(side_line) == 1:  # It is new, and takes its turn in this round.
            self._everyone = _Group([worker for worker in self._roster if worker.may_take])
            heappush(self._heads, self._head_of(side_line, self._everyone))
        return True

    def _advance(self, line: Line) -> None:
        """The line whose turn it is has lost its first task."""
        if line is self._rules.reservation.line:
            self._rules.reservation.release()
        rank = line.head()
        if rank is None:
            heappop(self._heads)
        else:
            priority, share, _, _, limit, group = self._heads[0]
            heapreplace(self._heads, (priority, share, rank, line, limit, group))

    def _park(self, line: Line, cap: Cap) -> None:
        self._queue.park(line, cap)
        heappop(self._heads)

    def _no_room(self, line: Line, limit: float) -> None:
        limit_behind = self._queue.limit_behind
        self._queue.found_no_room(line, limit)
        if self._queue.limit_behind < limit_behind:
            self._free = _with_free_slots(self._everyone.workers or self._grown.workers)
        self._rules.reservation.on_no_room(line, min(limit, limit_behind), self._grown.workers)
        heappop(self._heads)


def _unpark_for_new_offers(queue: ReadyQueue, roster: Roster) -> None:
    for worker in roster.grown.values():
        if worker.has_new_offer:
            worker.has_new_offer = False
            queue.unpark_for(worker.could_run)


def _has_worker(line: Line, roster: Roster) -> bool:
    """Whether any known worker could run these tasks. A yes is remembered, because it only saves parking them."""
    line.had_worker = line.had_worker or any(worker.could_run(line.shape) for worker in roster)
    return line.had_worker


def _with_free_slots(workers: list[KnownWorker]) -> set[KnownWorker]:
    return {worker for worker in workers if len(worker.assigned) < worker.offer.slots}


def _rank(worker: KnownWorker, shape: Shape, load: float) -> int:
    """Where a task can begin at once comes first, and there GPUs are kept free for tasks that need them."""
    return 2 if load > 1 else int("gpus" in worker.offer.capacity and not shape.needs_gpus)


def _least_loaded(
    options: Options, shape: Shape, limit: float, limit_elsewhere: float, free: set[KnownWorker]
) -> KnownWorker | None:
    """The worker of least load that has room: up to `limit` for those in `free`. Loads in the heap may be out of date:
    only ever too low."""
    while options:
        _, known, node_id, worker = options[0]
        load = worker.load_with(shape)
        if load > known:
            heapreplace(options, (_rank(worker, shape, load), load, node_id, worker))
        elif worker.has_room(load, limit if limit <= limit_elsewhere or worker in free else limit_elsewhere):
            return worker
        else:
            heappop(options)  # Room only shrinks while placing.
    return None


def misplaced(
    workers: Iterable[KnownWorker], rules: PlacementRules, now_s: float, task_s_min: float = RECALL_TASK_S_MIN
) -> Iterator[tuple[KnownWorker, list[Task]]]:
    """Work that waits at one worker while another could begin it at once: of shapes that take `task_s_min` or more on
    average, and what has waited for long."""
    idle: list[KnownWorker] = []
    idle_slots = 0
    crowded: list[tuple[KnownWorker, int]] = []
    for worker in workers:
        if worker.may_take:
            free = worker.offer.slots - len(worker.assigned)
            if free > 0:
                idle.append(worker)
                idle_slots += free
            elif free < 0:
                crowded.append((worker, -free))
    for worker, excess in crowded:
        if not idle_slots:
            return
        last = list(worker.assigned.values())[-excess:]
        waiting = [task for task in last if task.state is ASSIGNED and not task.is_recalled]
        tasks = [task for task in waiting if _is_sooner_elsewhere(task, idle, rules, now_s, task_s_min)]
        tasks = tasks[-idle_slots:]
        idle_slots -= len(tasks)
        if tasks:
            yield worker, tasks


def _is_sooner_elsewhere(
    task: Task, idle: list[KnownWorker], rules: PlacementRules, now_s: float, task_s_min: float
) -> bool:
    shape = task.shape
    assert shape is not None
    waited_s = now_s - task.record.attempts[-1].dispatched_s
    return ((shape.mean_s or 0.0) >= task_s_min or waited_s >= RECALL_WAITED_S) and any(
        worker.could_start(shape) and rules.rule_against(task, worker) is None for worker in idle
    )
