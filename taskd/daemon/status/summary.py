"""Summarizes the cluster from the leader's existing counters, at a cost independent of the number of tasks."""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.spec import MILLI_PER_UNIT
from taskd.daemon.status.machine_view import gpus_used_externally, node_owners, used_amounts, used_totals
from taskd.protocol.messages import id_text
from taskd.scheduler.leader.explain import explain_ready
from taskd.scheduler.leader.worker_registry import KnownWorker
from taskd.scheduler.scheduler import Scheduler
from taskd.schema.cluster import ClusterView
from taskd.schema.live import Live, LiveCurves, LiveNode, LiveOwner, LiveWait
from taskd.util.formats.natural_order import natural_key

CLASSES_MAX = 50  # Wait reasons are computed for at most this many scheduling classes.
OWNERS_MAX = 100
OFFLINE_SHOWN_S = 86_400.0  # Disconnected machines are shown for a day.
# This text reveals no task types or constraints.
UNFIT_MESSAGE = "no worker can run it now: `taskd explain` shows its owner why"
NOT_READY = {
    "waiting": ("Dependency", "they are waiting for other tasks"),
    "scheduled": ("BeginTime", "their start time has not come yet"),
    "retrying": ("Backoff", "they will be retried after a delay"),
    "deferred": ("MayStillRun", "their commands may still run on an unreachable worker"),
    "unmaterialized": ("ArrayTasks", "their sweep runs only some of its tasks at a time"),
}


class TaskRates(NamedTuple):
    """Finished and failed tasks per second."""

    finished_per_s: float
    failed_per_s: float


def summarize(
    scheduler: Scheduler,
    cluster: ClusterView,
    utc: float,
    rates: TaskRates,
    waits: list[LiveWait],
    curves: LiveCurves,
) -> Live:
    """Summarize the cluster's tasks, nodes and users for the live view."""
    registry = scheduler.registry
    connected = {worker.name for worker in registry if worker.is_connected}

    def is_shown(worker: KnownWorker) -> bool:
        if worker.is_connected or worker.assigned:
            return True
        # A machine whose role changed has a new node ID. Its old ID remains as a stopped worker.
        if worker.has_stopped and worker.name in connected:
            return False
        return utc - worker.seen_utc < OFFLINE_SHOWN_S

    workers = list(filter(is_shown, registry))
    nodes = sorted(map(_live_node, workers), key=lambda node: (natural_key(node.name), node.node_id))
    registry.count_totals()
    running = sum(node.running for node in nodes if node.state not in ("lost", "stopped"))
    free = sum(max(node.slots - node.running, 0) for node in nodes if node.state == "up")
    return Live(
        at=round(utc, 3),
        cluster=cluster.cluster,
        health=cluster.health,
        problems=cluster.problems,
        leader=cluster.leader_name or "",
        disks=_disk_count(scheduler, cluster),
        tasks=cluster.tasks,
        ended=rates.finished_per_s,
        failed=rates.failed_per_s,
        slots=(running, running + free),
        reserved=_reserved_and_total(scheduler, workers),
        used=used_totals(workers),
        nodes=nodes,
        schedulers=_scheduler_connectivity(cluster),
        owners=_live_owners(scheduler, running),
        waits=waits,
        curves=curves,
    )


def _reserved_and_total(scheduler: Scheduler, workers: list[KnownWorker]) -> dict[str, tuple[float, float]]:
    """Return the (reserved, total) amount of each resource except slots."""
    reserved = Counter[str]()
    for worker in workers:
        capacity = worker.offer.capacity if worker.is_connected else {}
        # A worker may have more tasks than fit, because it prefetches the next ones.
        reserved.update({name: min(amount, capacity.get(name, 0)) for name, amount in worker.used.items()})
    totals = Counter(scheduler.registry.policy.totals)
    totals["gpus"] += sum(worker.offer.excluded_gpus for worker in workers if worker.is_connected)
    return {
        name: (reserved[name] / MILLI_PER_UNIT, total / MILLI_PER_UNIT)
        for name, total in totals.items()
        if total and name != "slots"
    }


def _live_node(worker: KnownWorker) -> LiveNode:
    """Summarize a worker's state, slots and resource utilization for the live cluster view."""
    note = worker.drain_reason or worker.offer.unavailable_reason
    if not worker.is_connected:
        state = "stopped" if worker.has_stopped else "lost"
        note = ""
    elif worker.drain_reason is not None:
        state = "draining" if worker.assigned else "drained"
    else:
        state = "up"
    slots = worker.offer.slots
    return LiveNode(
        node_id=worker.node_id,
        name=worker.name,
        state=state,
        slots=slots,
        # An unavailable worker offers no slots.
        running=min(worker.slots_taken, slots) if slots else worker.slots_taken,
        note=note,
        used={name: round(used / total, 2) for name, (used, total) in used_amounts(worker.usage).items()},
        owners=node_owners(worker),
        gpus_outside=gpus_used_externally(worker.usage),
        calls=worker.calls.open_count,
    )


def _scheduler_connectivity(cluster: ClusterView) -> dict[str, bool]:
    """Map each scheduler's name to whether it is connected."""
    connected = {replica.name for replica in cluster.replicas if replica.replication != "away"}
    return {replica.name: replica.name in connected for replica in cluster.replicas}


def _disk_count(scheduler: Scheduler, cluster: ClusterView) -> int:
    """Return how many disks hold an accepted task. Schedulers that share a database add no replica."""
    if scheduler.outbox.is_shared:
        return 2 if cluster.durability == "replicated" else 1
    return 1 + sum(1 for replica in cluster.replicas if replica.replication == "in_sync")


def _live_owners(scheduler: Scheduler, running: int) -> list[LiveOwner]:
    """Return each user's running and waiting task counts, largest cluster share first.

    `running` is the cluster's number of busy slots. Per-user running counts are estimates, because assigned tasks
    include prefetched ones.
    """
    policy = scheduler.registry.policy
    waiting = Counter[str]()
    for scheduling_class, count in scheduler.task_cache.queue.waiting_counts().items():
        waiting[scheduling_class.owner] += count
    for _, array in scheduler.task_cache.array_counts.open_arrays():
        progress = scheduler.progress(array.id)
        if progress is not None and progress.unmaterialized:
            waiting[array.spec.owner] += progress.unmaterialized
    # Workers prefetch short tasks. Assume that the same fraction of each owner's assigned tasks is running.
    assigned = sum(used["slots"] for used in policy.usage_by_owner.values())
    running_fraction = min(1.0, running / assigned) if assigned else 1.0
    assigned_calls = sum(worker.calls.count for worker in scheduler.registry)
    open_fraction = sum(worker.calls.open_count for worker in scheduler.registry) / max(1, assigned_calls)
    owners = []
    for name in policy.usage_by_owner.keys() | waiting.keys():
        used = policy.usage_by_owner.get(name, Counter[str]())
        gpus = running_fraction * used["gpus"] / MILLI_PER_UNIT
        share = round(running_fraction * policy.share(name), 3)
        count = round(running_fraction * used["slots"] + open_fraction * policy.service_calls(name))
        owners.append(LiveOwner(name, count, share, gpus, waiting[name]))
    return sorted(owners, key=lambda owner: (-owner.share, -owner.waiting, owner.owner))[:OWNERS_MAX]


def _unmaterialized_counts(scheduler: Scheduler) -> Counter[tuple[str, str, str]]:
    """Count unmaterialized array tasks by type, queue and owner, except in arrays with `max_concurrent`."""
    counts = Counter[tuple[str, str, str]]()
    for _, array in scheduler.task_cache.array_counts.open_arrays():
        progress = scheduler.progress(array.id)
        spec = array.spec
        # If an array limits its concurrency, its later tasks are waiting for that limit instead.
        if (
            progress is not None
            and progress.unmaterialized
            and spec.array is not None
            and not spec.array.max_concurrent
        ):
            counts[spec.type, spec.queue, spec.owner] += progress.unmaterialized
    return counts


def summarize_waits(scheduler: Scheduler, tasks: dict[str, int]) -> list[LiveWait]:
    """Group the waiting tasks by reason. Tasks that can never run come first, then large groups.

    `tasks` counts the unfinished tasks by state. Only the CLASSES_MAX largest scheduling classes are examined.
    """
    waiting = scheduler.task_cache.queue.waiting_counts()
    unmaterialized = _unmaterialized_counts(scheduler)
    scheduling_classes = sorted(waiting, key=lambda scheduling_class: -waiting[scheduling_class])[:CLASSES_MAX]
    unready = {state: tasks.get(state, 0) for state in NOT_READY}
    unready["deferred"] = min(len(scheduler.task_cache.deferred), unready["waiting"])
    unready["waiting"] -= unready["deferred"]
    for scheduling_class in scheduling_classes:
        # Unmaterialized array tasks wait for the same reason as the queued ones.
        extra_count = unmaterialized.pop((scheduling_class.type, scheduling_class.queue, scheduling_class.owner), 0)
        waiting[scheduling_class] += extra_count
        unready["unmaterialized"] -= extra_count
    waits = [_explain_class_wait(scheduler, examined, waiting[examined]) for examined in scheduling_classes]
    waits += [_general_wait(count, *NOT_READY[state]) for state, count in unready.items() if count]
    if unexamined := sum(waiting.values()) - sum(waiting[examined] for examined in scheduling_classes):
        waits.append(_general_wait(unexamined, "Others", "for reasons that `taskd explain` shows"))
    return _merge_by_reason(waits)


def without_requirements(waits: list[LiveWait]) -> list[LiveWait]:
    """Replace the explanations that quote a task's constraints or software, which are hidden from other users."""
    return _merge_by_reason(
        replace(wait, text=UNFIT_MESSAGE) if wait.reason == "NoMatchingNode" else wait for wait in waits
    )


def _explain_class_wait(scheduler: Scheduler, scheduling_class: SchedulingClass, count: int) -> LiveWait:
    """Explain why a scheduling class's `count` ready tasks wait."""
    explanation = explain_ready(scheduler, scheduling_class)
    first_id = scheduler.task_cache.queue.first_task_id(scheduling_class)
    return LiveWait(
        type=scheduling_class.type,
        queue=scheduling_class.queue,
        count=count,
        reason=explanation.reason,
        text=explanation.text,
        never=bool(explanation.fits) and all(fit.ever is False for fit in explanation.fits),
        left_s=None,
        first=id_text(first_id) if first_id else "",
    )


def _general_wait(count: int, reason: str, text: str) -> LiveWait:
    """Build a group of waiting tasks that is not specific to a type or queue."""
    return LiveWait(type="", queue="", count=count, reason=reason, text=text, never=False, left_s=None)


def _merge_by_reason(waits: Iterable[LiveWait]) -> list[LiveWait]:
    """Merge the groups that have the same reason. A group keeps a type or a queue only if all its tasks share it."""
    merged: dict[tuple[str, str, bool], LiveWait] = {}
    for wait in waits:
        key = (wait.reason, wait.text, wait.never)
        existing = merged.setdefault(key, wait)
        if existing is not wait:
            type = existing.type if existing.type == wait.type else ""
            queue = existing.queue if existing.queue == wait.queue else ""
            merged[key] = replace(existing, type=type, queue=queue, count=existing.count + wait.count)
    return sorted(merged.values(), key=lambda wait: (not wait.never, -wait.count))
