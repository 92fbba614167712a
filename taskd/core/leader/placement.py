"""Which worker gets which task: plain functions over the ready queue and the roster.

The next task is of the queue with the highest priority, then of the owner who uses least; of that owner's tasks it is
the best by priority and age (order.py). It goes to the worker that would be least loaded with it, by whatever is
scarcest there, so that it waits nowhere while another worker could begin it.
A task that fits nowhere now does not hold back those of other shapes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heapreplace
from math import inf

from taskd.core.leader.roster import KnownWorker, Roster, load_max
from taskd.core.tasks.line import Line, Rank
from taskd.core.tasks.ready import ReadyQueue
from taskd.core.tasks.shape import NO_WORKER, Shape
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


def place(  # noqa: PLR0915  # one loop, and every task passes through it
    queue: ReadyQueue, roster: Roster, prefetch_s: float, prefetch_max: int
) -> Iterator[tuple[Task, KnownWorker]]:
    """Take tasks from the queue and yield each with its worker, already counted there, until nothing more fits."""
    order = roster.order
    roster.count_totals()
    queue.unpark(order.take_freed())
    _unpark_for_new_offers(queue, roster)
    grown = [worker for worker in roster.take_grown() if worker.may_take]
    everyone = [worker for worker in roster if worker.may_take] if queue.fresh else []
    groups = _Group(grown), _Group(everyone)
    lines = [(line, groups[0]) for line in (queue.stuck if grown else ())]
    lines += [(line, groups[1]) for line in queue.fresh]
    is_shared = order.is_fair and len({line.shape.owner for line, _ in lines}) > 1
    heads: list[_Head] = []
    for line, group in lines:
        rank, shape = line.head(), line.shape
        assert rank is not None
        limit = -1.0 if queue.is_kept_back(shape) else load_max(shape, prefetch_s, prefetch_max)
        if order.is_capped(shape):
            limit = min(limit, 1.0)  # It never waits at a worker.
        share = order.share(shape.owner) if is_shared else 0.0
        heads.append((-order.priority(shape), share, rank, line, limit, group))
    heapify(heads)  # No two ranks are equal: each ends in the id of a task.
    most = max((limit for *_, limit, _ in heads), default=0.0)
    if grown:
        queue.limit_behind = inf  # All lines are asked again.
    behind, free = queue.limit_behind, _with_free_slots(everyone)
    asked: dict[Line, Options] = {}
    while heads:
        priority, share, rank, line, limit, group = heads[0]
        shape = line.shape
        if is_shared and (now := order.share(shape.owner)) > share:
            heapreplace(heads, (priority, now, rank, line, limit, group))
            continue  # Others of this owner have begun since.
        if (shape.limits or order.queues) and order.is_capped(shape) and (cap := order.stopped_by(shape)) is not None:
            queue.park(line, cap)
            heappop(heads)
            continue
        options = asked.get(line)
        if options is None:
            if group.load_at_least() > limit:
                if all(each.load_at_least() > most for each in groups):
                    break  # No worker has room for anything.
                options = []
            else:
                options = group.options(shape)
                if not options and not _has_worker(line, roster):
                    queue.park(line, NO_WORKER)
                    heappop(heads)
                    continue
            asked[line] = options
        worker = _least_loaded(options, shape, limit, behind, free)
        if worker is None:
            queue.found_no_room(line, limit)
            if queue.limit_behind < behind:
                behind, free = queue.limit_behind, _with_free_slots(everyone or grown)
            heappop(heads)
            continue
        task = queue.pop(line)
        worker.give(task)
        yield task, worker
        next_rank = line.head()
        if next_rank is None:
            heappop(heads)
        else:
            heapreplace(heads, (priority, share, next_rank, line, limit, group))
    for _, _, _, line, limit, _ in heads:
        queue.found_no_room(line, limit)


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
    workers: Iterable[KnownWorker], now_s: float, task_s_min: float = RECALL_TASK_S_MIN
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
        tasks = [task for task in waiting if _is_sooner_elsewhere(task, idle, now_s, task_s_min)][-idle_slots:]
        idle_slots -= len(tasks)
        if tasks:
            yield worker, tasks


def _is_sooner_elsewhere(task: Task, idle: list[KnownWorker], now_s: float, task_s_min: float) -> bool:
    shape = task.shape
    assert shape is not None
    waited_s = now_s - task.record.attempts[-1].dispatched_s
    return ((shape.mean_s or 0.0) >= task_s_min or waited_s >= RECALL_WAITED_S) and any(
        worker.could_run(shape) and worker.load_with(shape) <= 1 for worker in idle
    )
