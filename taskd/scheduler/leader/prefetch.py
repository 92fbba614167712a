"""Decides when a task may be prefetched to a busy worker, and when it is recalled (decision 0010).

Short tasks are prefetched so that no slot sits idle while a result is in transit. `load_max` in worker_registry.py
determines how many. A worker starts tasks in arrival order, and "short" is only an estimate, so two rules protect more
urgent tasks: a task is never prefetched behind one with lower priority, and no task is queued on a worker for more than
a second. Times are UTC seconds.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator

from taskd.core.tasks.spec import ASSIGNED
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.placement_rules import PlacementRules
from taskd.scheduler.leader.policy import SchedulingPolicy
from taskd.scheduler.leader.worker_registry import KnownWorker, is_short

RECALL_WAITED_S = 1.0  # maximum time queued on a worker
RECALL_TASK_S_MIN = 0.02  # shorter tasks finish faster than they could be moved to an idle worker


def may_prefetch(task: Task, worker: KnownWorker, rules: PlacementRules, policy: SchedulingPolicy) -> bool:
    """Whether a short task may be sent to a busy worker early, so that it starts as soon as a slot frees up.

    Workers start tasks in arrival order, so the task that it would wait behind must also be short and must not have
    lower priority.
    """
    if abs(rules.now_utc - worker.advanced_utc) >= RECALL_WAITED_S:
        return False  # The worker's tasks turned out not to be short.
    last = worker.last_ahead_of(task)
    if last is None:
        return False  # It would wait for something of unknown duration, such as abandoned calls.
    assert last.scheduling_class is not None
    if not is_short(last.scheduling_class) or policy.has_higher_priority(task, last):
        return False
    return rules.breakers.may_prefetch(task, worker)


def prefetched_tasks(worker: KnownWorker) -> list[Task]:
    """Return the unrecalled tasks that may be waiting on the worker for a slot or resource."""
    if worker.slots_taken <= worker.offer.slots and not worker.is_overcommitted:
        return []
    return [task for task in worker.unstarted_tasks if not task.is_recalled]


def time_until_recall_s(task: Task, now_utc: float) -> float:
    """Return how much longer a prefetched task may wait on its worker."""
    waited_s = abs(now_utc - task.record.attempts[-1].dispatched_utc)  # The clock may have been set back.
    return RECALL_WAITED_S - waited_s


def misplaced_tasks(workers: Iterable[KnownWorker], rules: PlacementRules) -> Iterator[tuple[KnownWorker, list[Task]]]:
    """Yield each busy worker with the tasks prefetched to it that an idle worker could start immediately.

    The leader recalls these to rebalance. No more tasks are yielded than there is idle capacity for.
    """
    available = [worker for worker in workers if worker.is_available]
    yield from _misplaced_in_slots(available, rules)
    yield from _misplaced_calls(available, rules)


def _misplaced_in_slots(workers: list[KnownWorker], rules: PlacementRules) -> Iterator[tuple[KnownWorker, list[Task]]]:
    free_slots = {worker: worker.offer.slots - worker.slots_taken for worker in workers}
    idle = [worker for worker, free in free_slots.items() if free > 0]
    idle_slots = sum(free_slots[worker] for worker in idle)
    for worker, free in free_slots.items():
        if free < 0 and idle_slots and (tasks := _movable(worker.waiting_for_slots, idle, rules)[-idle_slots:]):
            idle_slots -= len(tasks)
            yield worker, tasks


def _misplaced_calls(workers: list[KnownWorker], rules: PlacementRules) -> Iterator[tuple[KnownWorker, list[Task]]]:
    """Yield throttled calls for which another instance has capacity. A service's last call stands for its types."""
    moved = Counter[str]()  # by type
    for worker in workers:
        for service in worker.calls.overloaded():
            type = next(reversed(service.calls.values())).spec.type
            idle = {other: free for other in workers if (free := other.free_capacity(type))}
            count = sum(idle.values()) - moved[type]
            if count > 0 and (tasks := _movable(service.throttled_calls(), idle, rules)[-count:]):
                moved[type] += len(tasks)
                yield worker, tasks


def _movable(waiting: list[Task], idle: Collection[KnownWorker], rules: PlacementRules) -> list[Task]:
    unstarted = (task for task in waiting if task.state is ASSIGNED and not task.is_recalled)
    return [task for task in unstarted if _would_start_sooner_elsewhere(task, idle, rules)]


def _would_start_sooner_elsewhere(task: Task, idle: Collection[KnownWorker], rules: PlacementRules) -> bool:
    """Whether an idle worker could start this waiting task now, and the task is long enough to be worth moving."""
    scheduling_class = task.scheduling_class
    assert scheduling_class is not None
    if (scheduling_class.mean_s or 0.0) < RECALL_TASK_S_MIN:
        return False
    return any(worker.could_start(scheduling_class) and rules.blocking_rule(task, worker) is None for worker in idle)
