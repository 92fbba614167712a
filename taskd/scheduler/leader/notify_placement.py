"""Places `notify` tasks. They use no slot, so a notification never waits behind long tasks."""

from __future__ import annotations

from collections.abc import Iterator

from taskd.core.tasks.class_queue import ClassQueue
from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.core.tasks.scheduling_class import NO_WORKER, Cap
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.avoidance import avoided_by
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

NO_ROOM: Cap = ("worker", "notify")  # blocks `notify` tasks while all eligible workers are full


def place_notifications(
    queue: ReadyQueue, registry: WorkerRegistry, now_utc: float
) -> Iterator[tuple[Task, KnownWorker]]:
    """Assign `notify` tasks and yield each with its worker.

    Afterward their class queues are empty or parked, so the main placement round never sees them.
    """
    queue.unpark([NO_ROOM])
    class_queues = [class_queue for class_queue in queue.fresh if class_queue.scheduling_class.is_notify]
    while class_queues:  # Round-robin across owners, one task each.
        for class_queue in class_queues:
            if placed := _place_first(class_queue, queue, registry, now_utc):
                yield placed
        class_queues = [class_queue for class_queue in class_queues if class_queue in queue.fresh]


def _place_first(
    class_queue: ClassQueue, queue: ReadyQueue, registry: WorkerRegistry, now_utc: float
) -> tuple[Task, KnownWorker] | None:
    """Assign the class queue's first task to a worker, or park the class queue."""
    scheduling_class = class_queue.scheduling_class
    if cap := registry.policy.stopped_by(scheduling_class):
        queue.park(class_queue, cap)
        return None
    able = [worker for worker in registry if worker.could_run(scheduling_class)]
    free = [worker for worker in able if worker.may_take and worker.could_start(scheduling_class)]
    if not free:
        queue.park(class_queue, NO_ROOM if able else NO_WORKER)
        return None
    task = queue.pop(class_queue)
    avoided = avoided_by(task, now_utc)  # Another worker may be able to reach the address.
    best = min(free, key=lambda worker: (worker.node_id in avoided, worker.notifying, worker.node_id))
    best.assign(task)
    return task, best
