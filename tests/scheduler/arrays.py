"""Helpers that submit an array to a simulated cluster and read the states of its tasks."""

from typing import Any

from taskd.core import events as ev
from taskd.core.tasks.arrays import array_id, array_task_index, is_array_task
from taskd.core.tasks.spec import ArraySpec, TaskSpec, TaskState, encode
from tests.support.core_simulation import CoreSimulation


def submit(
    simulation: CoreSimulation, count: int, max_concurrent: int = 0, max_failures: int | None = None, **options: Any
) -> bytes:  # fmt: skip
    """Submit an array with indexes 1 to `count` and return its ID."""
    spec = TaskSpec(
        "command", argv=("run", "{}"), submitted_s=simulation.utc,
        array=ArraySpec(((1, count),), max_concurrent, max_failures), **options,
    )  # fmt: skip
    array = array_id(simulation.fresh_id(), simulation.fresh_id())
    simulation.request(lambda call: ev.Submitted(call, [ev.NewTask(array, spec, encode(spec))]))
    return array


def array_task_states(simulation: CoreSimulation) -> dict[int, TaskState]:
    return {
        array_task_index(id): TaskState(row.state) for id, row in simulation.hosts[1].rows.items() if is_array_task(id)
    }
