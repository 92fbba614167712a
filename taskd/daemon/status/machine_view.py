"""Builds the user-facing view of a worker's machine: its measured usage and running tasks."""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain, islice

from taskd.api.task_views import command_text
from taskd.core.tasks.spec import ASSIGNED
from taskd.core.tasks.task import Task
from taskd.protocol.messages import Usage, id_text
from taskd.scheduler.leader.worker_registry import KnownWorker
from taskd.schema.cluster import GpuView, NodeTask, UsageView

TASKS_MAX = 10  # Tasks listed per node. The limit keeps a list of a thousand nodes fast.
OWNERS_MAX = 5  # Owners listed per node.


def usage_view(usage: Usage | None) -> UsageView | None:
    if usage is None:
        return None
    gpus = [
        GpuView(gpu.name, gpu.model, gpu.memory_bytes, gpu.memory_used_bytes, gpu.load, gpu.is_used_outside, gpu.owners)
        for gpu in usage.gpus
    ]
    return UsageView(
        cpus=usage.cpus,
        cpu_load=usage.cpu_load,
        memory=usage.memory_bytes,
        memory_available=min(usage.memory_available_bytes, usage.memory_bytes),
        disk_free=usage.disk_free_bytes,
        gpus=gpus,
    )


def used_amounts(usage: Usage | None) -> dict[str, tuple[float, float]]:
    """Return a machine's (used, total) CPUs, memory bytes and GPUs. A GPU at half load counts as 0.5.

    Resources that the worker could not measure are omitted.
    """
    if usage is None:
        return {}
    loads = [gpu.load for gpu in usage.gpus if gpu.load is not None]
    amounts = {
        "cpus": (usage.cpu_load * usage.cpus, float(usage.cpus)),
        "memory": (float(max(0, usage.memory_bytes - usage.memory_available_bytes)), float(usage.memory_bytes)),
        "gpus": (sum(loads), float(len(loads))),
    }
    return {name: (used, total) for name, (used, total) in amounts.items() if total}


def used_totals(workers: Iterable[KnownWorker]) -> dict[str, tuple[float, float]]:
    """Return the measured (used, total) CPUs, memory bytes and GPUs, summed over these workers."""
    totals: dict[str, tuple[float, float]] = {}
    for worker in workers:
        for name, (used, total) in used_amounts(worker.usage).items():
            used_before, total_before = totals.get(name, (0.0, 0.0))
            totals[name] = (used_before + used, total_before + total)
    return totals


def gpus_used_externally(usage: Usage | None) -> list[str]:
    """The names of the GPUs that are in use outside taskd."""
    if usage is None:
        return []
    return [gpu.name for gpu in usage.gpus if gpu.is_used_outside]


def node_tasks(worker: KnownWorker) -> list[NodeTask]:
    """Return a worker's longest-running tasks."""
    return [
        NodeTask(id_text(task.id), task.spec.owner, task.spec.name, command_text(task.spec))
        for task in islice(_running_tasks(worker), TASKS_MAX)
    ]


def node_owners(worker: KnownWorker) -> dict[str, int]:
    """Return the number of slots that each of a worker's top owners occupies."""
    return dict(Counter(task.spec.owner for task in _tasks_in_slots(worker)).most_common(OWNERS_MAX))


def _running_tasks(worker: KnownWorker) -> Iterator[Task]:
    return (task for task in chain(_tasks_in_slots(worker), worker.calls.open_calls()) if task.state is not ASSIGNED)


def _tasks_in_slots(worker: KnownWorker) -> Iterator[Task]:
    """Return the tasks that occupy the worker's slots: its first assigned tasks. Thousands more may be queued.

    An unavailable worker offers 0 slots and has no queued tasks, so all of its tasks count.
    """
    tasks = (task for task in worker.without_deliveries() if task.spec.type not in worker.calls.limited)
    return islice(tasks, worker.offer.slots or None)
