"""Decides when a task may be prefetched to a busy worker, and when it is recalled (decision 0010).

Short tasks are prefetched so that no slot sits idle while a result is in transit. `load_max` in worker_registry.py
determines how many. A worker starts tasks in arrival order, and "short" is only an estimate, so two rules protect more
urgent tasks: a task is never prefetched behind one with lower priority, and no task is queued on a worker for more than
a second. Times are UTC seconds.
"""

from collections.abc import Iterable, Iterator

from taskd.core.tasks.spec import ASSIGNED
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.placement_rules import PlacementRules
from taskd.scheduler.leader.policy import SchedulingPolicy
from taskd.scheduler.leader.worker_registry import KnownWorker, is_short

RECALL_WAITED_S = 1.0  # maximum time queued on a worker
RECALL_TASK_S_MIN = 0.02  # shorter tasks finish faster than they could be moved to an idle worker


def may_prefetch(task: Task, worker: KnownWorker, rules: PlacementRules, policy: SchedulingPolicy) -> bool:
    """Whether a short task may be sent to a busy worker early, so that it starts as soon as a slot frees up.

    Workers start tasks in arrival order, so the last task assigned there must also be short and must not have lower
    priority.
    """
    if abs(rules.now_utc - worker.advanced_utc) >= RECALL_WAITED_S:
        return False  # The worker's tasks turned out not to be short.
    last = next(reversed(worker.assigned.values()))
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

    The leader recalls these to rebalance. At most one task per idle slot is yielded.
    """
    idle: list[KnownWorker] = []
    idle_slots = 0
    overloaded: list[KnownWorker] = []
    for worker in workers:
        if worker.is_available:
            free = worker.offer.slots - worker.slots_taken
            if free > 0:
                idle.append(worker)
                idle_slots += free
            if free < 0 or worker.has_throttled_calls:
                overloaded.append(worker)
    for worker in overloaded:
        if not idle_slots:
            return
        waiting = [task for task in worker.backlog if task.state is ASSIGNED and not task.is_recalled]
        tasks = [task for task in waiting if _would_start_sooner_elsewhere(task, idle, rules)]
        tasks = tasks[-idle_slots:]
        idle_slots -= len(tasks)
        if tasks:
            yield worker, tasks


def _would_start_sooner_elsewhere(task: Task, idle: list[KnownWorker], rules: PlacementRules) -> bool:
    """Whether an idle worker could start this waiting task now, and the task is long enough to be worth moving."""
    scheduling_class = task.scheduling_class
    assert scheduling_class is not None
    if (scheduling_class.mean_s or 0.0) < RECALL_TASK_S_MIN:
        return False
    return any(worker.could_start(scheduling_class) and rules.blocking_rule(task, worker) is None for worker in idle)
