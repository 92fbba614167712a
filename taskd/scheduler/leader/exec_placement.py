"""Places `taskd exec` tasks on workers that are unavailable due to disk pressure, so that users can free space there.

Such a worker offers no slots, so regular placement never considers it.
"""

from collections.abc import Iterator

from taskd.core.tasks.class_queue import ClassQueue
from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.placement_rules import PlacementRules
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

EXEC_TASKS_MAX = 4  # per worker, in place of its slots


def place_exec_tasks(
    queue: ReadyQueue, registry: WorkerRegistry, rules: PlacementRules
) -> Iterator[tuple[Task, KnownWorker]]:
    """Assign queued `taskd exec` tasks to workers that are low on disk space, and yield the (task, worker) pairs.

    Regular placement skips these workers, but users need exec sessions there to free space.
    """
    class_queues = [class_queue for class_queue in (*queue.stuck, *queue.fresh) if class_queue.scheduling_class.is_exec]
    for worker in registry.under_disk_pressure.values():
        if not worker.is_connected or worker.drain_reason is not None:
            continue
        for class_queue in class_queues:
            while _may_start_first(class_queue, worker, queue, registry, rules):
                task = queue.pop(class_queue)
                worker.assign(task)
                registry.policy.rates.on_placed(task.spec.queue)
                rules.on_placed(task, worker)
                yield task, worker


def _may_start_first(
    class_queue: ClassQueue, worker: KnownWorker, queue: ReadyQueue, registry: WorkerRegistry, rules: PlacementRules
) -> bool:
    """Whether the `taskd exec` task at the head of `class_queue` may start on this low-disk worker now."""
    scheduling_class = class_queue.scheduling_class
    task = class_queue.first()
    if task is None or queue.is_on_hold(scheduling_class) or registry.policy.blocking_limit(scheduling_class):
        return False
    return _has_capacity(worker, scheduling_class) and rules.blocking_rule(task, worker) is None


def _has_capacity(worker: KnownWorker, scheduling_class: SchedulingClass) -> bool:
    """Whether a worker whose disk is nearly full can run another `taskd exec` task, so a user can free space.

    Such a worker offers no slots, so EXEC_TASKS_MAX limits these tasks instead.
    """
    specs = [task.spec for task in worker.without_deliveries()]
    if not worker.could_run(scheduling_class) or any(spec.exclusive for spec in specs):
        return False
    if sum(spec.exec_of is not None for spec in specs) >= EXEC_TASKS_MAX:
        return False
    return all(worker.shortfall(name, amount) <= 0 for name, amount in worker.effective_needs(scheduling_class))
