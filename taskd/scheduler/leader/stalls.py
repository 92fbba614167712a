"""Detects work that is making no progress even though no error was reported.

These queries are read-only. They inspect class queue heads and active attempts, never the whole backlog. Times are UTC
seconds.
"""

from collections.abc import Iterator
from typing import Literal, NamedTuple

from msgspec import Struct

from taskd.core.tasks.class_queue import ClassQueue
from taskd.core.tasks.scheduling_class import Blocker, SchedulingClass
from taskd.core.tasks.spec import RUNNING
from taskd.core.tasks.task import Task
from taskd.protocol.messages import IDLE_S_MAX
from taskd.scheduler.leader.leader import Leader
from taskd.scheduler.leader.start_backoff import PAUSE_S_MAX
from taskd.scheduler.leader.worker_registry import KnownWorker
from taskd.util.formats.natural_order import natural_key

STALLED_S = 15.0
QUIET_S = 5.0  # after a task finishes, how long the next one gets to start and be reported
CLASS_QUEUES_MAX = 32  # class queues checked against each free worker: oldest first, parked queues last
REJECTION_STREAK_S_MIN = PAUSE_S_MAX  # shorter streaks are normal, e.g. during a failover


class Deadlock(Struct, frozen=True):
    """Child tasks that cannot start because their running parents hold all the capacity they could use.

    The leader cannot tell whether a parent is really waiting. One that is only computing will finish on its own.
    """

    task: bytes  # the child that has waited longest
    owner: str
    since_utc: float  # when that child became ready
    parents: tuple[bytes, ...]  # the running tasks that block the child
    workers: tuple[str, ...]  # the workers that run these parents
    cap: Blocker | None = None  # the queue or limit that the parents fill; None if they hold slots or resources


class StalledTask(Struct, frozen=True):
    """A task that is making no progress on a worker."""

    task: bytes
    owner: str
    since_utc: float
    node_id: int
    worker: str
    # not_sent: the leader is not dispatching it, although the worker has capacity and no rule blocks it.
    # unstarted_tasks: the worker has the task and capacity, but reports nothing about it.
    # idle: its current phase is making no progress.
    # store_full: its results are waiting for free space in the file store.
    # returned: the worker keeps rejecting it.
    symptom: Literal["not_sent", "not_begun", "idle", "store_full", "returned"]
    detail: str = ""  # reported by the worker; show only to users who may read the task


class IdleReservation(Struct, frozen=True):
    """A reservation that keeps a worker's slots idle while other tasks wait for them."""

    task: bytes  # ID of the task that holds the reservation
    owner: str
    since_utc: float
    node_id: int
    idle_slots: int


# -- Deadlocks ---------------------------------------------------------------------------------------------------------


def find_deadlocks(leader: Leader) -> list[Deadlock]:
    """Find queued tasks that cannot start because the tasks that submitted them hold the capacity they need.

    Returns one deadlock per owner, that of the longest-waiting child task, oldest first.
    """
    parents = _waiting_parents(leader)
    if not parents:
        return []
    children = _waiting_children(leader, parents)
    by_owner: dict[str, Deadlock] = {}
    for child in sorted(children.values(), key=lambda task: task.changed_s):
        if child.spec.owner not in by_owner and (deadlock := _detect_deadlock(leader, child, parents)):
            by_owner[child.spec.owner] = deadlock
    return list(by_owner.values())


def _waiting_children(leader: Leader, parents: dict[bytes, Task]) -> dict[SchedulingClass, Task]:
    """Return one child of `parents` per scheduling class that is queued on the leader or on a worker."""
    children: dict[SchedulingClass, Task] = {}
    for class_queue in leader.task_cache.queue.class_queues():
        child = class_queue.first() if class_queue.scheduling_class.has_parent else None
        if child is not None and not _is_child(child, parents):
            child = next((task for task in class_queue.in_memory() if _is_child(task, parents)), None)
        if child is not None:
            children.setdefault(class_queue.scheduling_class, child)
    for worker in leader.registry:
        for task in worker.unstarted_tasks:
            if _is_child(task, parents) and task.scheduling_class is not None:
                children.setdefault(task.scheduling_class, task)
    return children


def find_deadlock_for(leader: Leader, task: Task) -> Deadlock | None:
    """Return the deadlock that prevents this ready or assigned task from starting, if any."""
    return _detect_deadlock(leader, task, _waiting_parents(leader)) if task.spec.parent else None


def _waiting_parents(leader: Leader) -> dict[bytes, Task]:
    """Return the possibly blocked parents, by ID: those with unfinished children and no descendant doing work."""
    parents = {task.id: task for worker in leader.registry for task in leader.rules.parents.running_on(worker)}
    if not parents:
        return parents
    running = (task for worker in leader.registry for task in worker.assigned.values() if task.state is RUNNING)
    active = [task for task in running if task.id not in parents]
    while active:
        task = active.pop()
        if _is_child(task, parents):
            active.append(parents.pop(task.spec.parent))
    return parents


def _is_child(task: Task, parents: dict[bytes, Task]) -> bool:
    """Whether the task's parent is in `parents` and has the same owner."""
    parent = parents.get(task.spec.parent)
    return parent is not None and parent.spec.owner == task.spec.owner


def _detect_deadlock(leader: Leader, child: Task, parents: dict[bytes, Task]) -> Deadlock | None:
    """Return this child's deadlock, if `parents` exhaust its queue, its limit or all suitable workers.

    A paused queue is not a deadlock.
    """
    settings = leader.policy.queues.get(child.spec.queue)
    if not _is_child(child, parents) or (settings is not None and settings.paused):
        return None
    assert child.scheduling_class is not None
    blockers = _parents_holding_limit(leader, child.scheduling_class, parents)
    limit = leader.policy.blocking_limit(child.scheduling_class) if blockers else None
    blockers = blockers or _parents_holding_workers(leader, child.scheduling_class, parents)
    if not blockers:
        return None
    workers = sorted({leader.registry.name_of(task.record.attempts[-1].worker) for task in blockers}, key=natural_key)
    return Deadlock(
        child.id, child.spec.owner, child.changed_s, tuple(task.id for task in blockers), tuple(workers), limit
    )


def _parents_holding_limit(leader: Leader, scheduling_class: SchedulingClass, parents: dict[bytes, Task]) -> list[Task]:
    """Return the parents that exhaust the queue, limit or `user_max` blocking this scheduling class.

    Empty if nothing blocks the class, or if any other task holds part of the limit and so will eventually release it.
    """
    limit = leader.policy.blocking_limit(scheduling_class)
    if limit is None:
        return []
    kind, name = limit
    if kind == "user":
        owner_tasks = (task for worker in leader.registry for task in worker.active_tasks if task.spec.owner == name)
        counted = [
            task
            for task in owner_tasks
            if task.scheduling_class and leader.policy.counts_toward_user_max(task.scheduling_class)
        ]
        return counted if all(task.id in parents for task in counted) else []
    holders = [
        task
        for task in parents.values()
        if task.scheduling_class is not None and limit in task.scheduling_class.blockers
    ]
    return holders if len(holders) == leader.policy.in_use[limit] else []


def _parents_holding_workers(
    leader: Leader, scheduling_class: SchedulingClass, parents: dict[bytes, Task]
) -> list[Task]:
    """Return the parents whose resources keep this class off every available worker that could run it.

    Empty if a task of the class would fit alongside the parents on any of those workers.
    """
    holders: list[Task] = []
    for worker in leader.registry:
        if worker.is_available and worker.could_run(scheduling_class):
            parents_on_worker = [task for task in worker.assigned.values() if task.id in parents]
            if not worker.missing_resources(scheduling_class, parents_on_worker):
                return []
            holders += parents_on_worker
    return holders


# -- Stalled tasks -----------------------------------------------------------------------------------------------------


def stalled_tasks(leader: Leader, now_utc: float) -> list[StalledTask]:
    """Return at most one stalled task per worker and owner."""
    workers = [worker for worker in leader.registry if worker.is_available] if leader.is_dispatching else []
    found = (
        *_not_dispatched(leader, workers, now_utc),
        *_not_started(workers, now_utc),
        *_rejected_repeatedly(leader),
        *_without_progress(leader, now_utc),
    )
    return list({(stalled.node_id, stalled.owner): stalled for stalled in found}.values())


def _without_progress(leader: Leader, now_utc: float) -> Iterator[StalledTask]:
    """Yield the attempts whose setup or result upload has made no progress for IDLE_S_MAX."""
    for worker in leader.registry:
        if not worker.is_connected:
            continue
        for task in worker.assigned.values():
            progress = task.progress
            if progress is not None and progress.idle_s >= IDLE_S_MAX:
                since_utc = now_utc - progress.idle_s
                yield StalledTask(
                    task.id,
                    task.spec.owner,
                    since_utc,
                    worker.node_id,
                    worker.name,
                    "store_full" if progress.is_store_full else "idle",
                    f"the worker {progress.text}",
                )


def _rejected_repeatedly(leader: Leader) -> Iterator[StalledTask]:
    """Yield a stall report for each worker and owner where the worker keeps failing to start the owner's tasks.

    A streak of rejections is reported immediately if it is the worker's fault, and otherwise once it has lasted
    REJECTION_STREAK_S_MIN.
    """
    for (node_id, owner), streak in leader.rules.rejections.streaks.items():
        if streak.is_worker_fault or streak.last_at - streak.first_at >= REJECTION_STREAK_S_MIN:
            name = leader.registry.name_of(node_id)
            yield StalledTask(streak.task, owner, streak.since_utc, node_id, name, "returned", streak.reason)


def _not_dispatched(leader: Leader, workers: list[KnownWorker], now_utc: float) -> Iterator[StalledTask]:
    """Yield tasks that have been queued for too long although a worker has capacity and nothing blocks them."""
    # Placement is about to try these workers anyway.
    pending = leader.registry.with_new_capacity.keys() | leader.rules.blocked_workers.keys()
    free = [it for it in workers if it.offer.slots and it.load_lower_bound <= 1 and it.node_id not in pending]
    if not free:
        return
    for class_queue, task in _overdue_heads(leader, now_utc):
        for worker in [worker for worker in free if worker.could_start(class_queue.scheduling_class)]:
            if leader.rules.blocking_rule(task, worker) is None:
                free.remove(worker)
                yield StalledTask(task.id, task.spec.owner, task.changed_s, worker.node_id, worker.name, "not_sent")


class _QueueHead(NamedTuple):
    class_queue: ClassQueue
    task: Task


def _overdue_heads(leader: Leader, now_utc: float) -> Iterator[_QueueHead]:
    """Yield the first task of each class queue if it has waited for STALLED_S and no limit blocks it.

    Queues that placement is about to try are skipped.
    """
    queue = leader.task_cache.queue
    heads = [
        _QueueHead(class_queue, task)
        for class_queue in queue.class_queues()
        if (task := class_queue.first()) is not None
    ]
    heads.sort(key=lambda head: (head.class_queue.parked_by is not None, head.task.changed_s))
    for head in heads[:CLASS_QUEUES_MAX]:
        scheduling_class = head.class_queue.scheduling_class
        if now_utc - head.task.changed_s < STALLED_S or head.class_queue in queue.fresh:
            continue
        if queue.is_on_hold(scheduling_class) or leader.policy.blocking_limit(scheduling_class) is not None:
            continue
        if head.class_queue.parked_by is not None and leader.registry.with_new_capacity:
            continue  # An attempt just finished, or a worker just joined.
        yield head


def _not_started(workers: list[KnownWorker], now_utc: float) -> Iterator[StalledTask]:
    """Yield tasks that a worker received long ago and has capacity for, but has not started."""
    for worker in workers:
        if now_utc - max(worker.reported_utc, worker.seen_utc) < QUIET_S:
            continue
        if worker.foreign_attempts:
            continue  # Another leader's attempts may be filling the slots. That is a separate problem.
        # The oldest assigned task, because a worker starts tasks in order.
        task = next(iter(worker.unstarted_tasks), None)
        if task is None or now_utc - task.changed_s < STALLED_S:
            continue
        assert task.scheduling_class is not None
        if (
            not worker.missing_resources(task.scheduling_class, worker.started_tasks)
            and not worker.may_be_short_of_cpus
        ):
            yield StalledTask(task.id, task.spec.owner, task.changed_s, worker.node_id, worker.name, "not_begun")


# -- Reservations that keep slots idle ---------------------------------------------------------------------------------


def idle_reservations(leader: Leader, now_utc: float, idle_s: float) -> Iterator[IdleReservation]:
    """Yield the reservations that have kept waiting tasks out of free slots for `idle_s`."""
    for worker, reservation in leader.rules.reservations.by_worker.items():
        holder = reservation.holder
        since_utc = reservation.idle_since_utc
        if holder is None or since_utc is None:
            continue
        idle_slots = worker.offer.slots - worker.slots_taken
        if idle_slots > 0 and now_utc - since_utc >= idle_s:
            yield IdleReservation(holder.id, holder.spec.owner, since_utc, worker.node_id, idle_slots)
