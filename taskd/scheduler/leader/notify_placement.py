"""Places `notify` tasks. They use no slot, so a notification never waits behind long tasks."""

from collections.abc import Iterator

from taskd.core.tasks.class_queue import ClassQueue
from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.core.tasks.scheduling_class import NO_WORKER, Blocker
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.avoidance import avoided_workers
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

NO_NOTIFY_CAPACITY: Blocker = ("worker", "notify")  # blocks `notify` tasks while all eligible workers are full


def place_notifications(
    queue: ReadyQueue, registry: WorkerRegistry, now_utc: float
) -> Iterator[tuple[Task, KnownWorker]]:
    """Assign `notify` tasks and yield each with its worker.

    Afterward their class queues are empty or parked, so the main placement round never sees them.
    """
    queue.unpark([NO_NOTIFY_CAPACITY])
    class_queues = [class_queue for class_queue in queue.fresh if class_queue.scheduling_class.is_notify]
    while class_queues:  # Round-robin across owners, one task each.
        for class_queue in class_queues:
            if placed := _place_first(class_queue, queue, registry, now_utc):
                yield placed
        class_queues = [class_queue for class_queue in class_queues if class_queue in queue.fresh]


def _place_first(
    class_queue: ClassQueue, queue: ReadyQueue, registry: WorkerRegistry, now_utc: float
) -> tuple[Task, KnownWorker] | None:
    """Assign the class queue's first `notify` task to the worker that has the fewest, and return both.

    If a limit blocks it or no worker can take it, park the queue and return None.
    """
    scheduling_class = class_queue.scheduling_class
    if limit := registry.policy.blocking_limit(scheduling_class):
        queue.park(class_queue, limit)
        return None
    eligible = [worker for worker in registry if worker.could_run(scheduling_class)]
    available = [worker for worker in eligible if worker.is_available and worker.could_start(scheduling_class)]
    if not available:
        queue.park(class_queue, NO_NOTIFY_CAPACITY if eligible else NO_WORKER)
        return None
    task = queue.pop(class_queue)
    avoided = avoided_workers(task, now_utc)  # Another worker may be able to reach the address.
    best = min(available, key=lambda worker: (worker.node_id in avoided, worker.notify_count, worker.node_id))
    best.assign(task)
    return task, best
