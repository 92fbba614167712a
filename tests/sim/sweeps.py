"""Generates submissions with arrays and with dependencies on each other or on older tasks."""

import json
import zlib
from hashlib import blake2b
from typing import TYPE_CHECKING

from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.arrays import (
    array_id,
    array_task_id,
    array_task_id_prefix,
    array_task_index,
    indexes_from,
    is_array,
    is_array_task,
)
from taskd.core.tasks.spec import ArraySpec, Condition, TaskSpec, encode
from tests.sim.sweep_rules import array_of, arrays_of_sweep, current_array_tasks, has_succeeded

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

DELAY_S = 1.5
REFERENCED_TASKS = 3  # How many tasks per array may be cancelled or depended on individually.


def new_array_id(sim: Simulation) -> bytes:
    """Derive an array ID from a new submission ID, as the leader does."""
    origin = sim.new_id()
    return array_id(origin, blake2b(origin, digest_size=16).digest())


def submit_linked(sim: Simulation, timeout_s: float) -> None:
    """Submit a few tasks that depend on each other and on older tasks."""
    random, clients = sim.engine.random, sim.clients
    tasks: list[ev.NewTask] = []
    referenceable_ids: list[bytes] = []
    for _ in range(random.choice((1, 1, 2, 5))):
        spec = replace(clients.draw_spec(), after=_draw_conditions(sim, referenceable_ids))
        if spec.after and len(clients.ids) % 3 == 0:
            spec = replace(spec, delay_s=DELAY_S, not_before_utc=0.0)
        if random.random() < 0.5:
            new = ev.NewTask(sim.new_id(), spec, encode(spec))
            sim.plans[new.id] = clients.draw_plan()
            referenceable_ids.append(new.id)
        else:
            retried, array = (_draw_retry(sim) if random.random() < 0.4 else None) or (b"", _draw_array(sim))
            # A retry that waited for its own sweep would deadlock. The API gives it the first array's conditions.
            spec = replace(spec, deadline_utc=0.0, retry_of=retried, after=() if retried else spec.after)
            new = new_array(sim, spec if spec.after else replace(spec, delay_s=0.0), array)
            numbers = list(indexes_from(array, 0))
            scale = 4 / (4 + len(numbers))  # Shorten the tasks of large arrays to save time.
            for number in numbers:
                sim.plans[array_task_id(new.id, number)] = clients.draw_plan(scale)
            referenceable_ids += [
                new.id,
                *(array_task_id(new.id, random.choice(numbers)) for _ in range(REFERENCED_TASKS)),
            ]
        tasks.append(new)
    clients.submit_tasks(tasks, timeout_s=timeout_s)
    clients.ids += [task_id for task_id in referenceable_ids if is_array_task(task_id)]


def new_array(sim: Simulation, spec: TaskSpec, array: ArraySpec) -> ev.NewTask:
    """Create an array without submitting it."""
    spec = replace(spec, argv=("true", "{}"), array=array)
    return ev.NewTask(new_array_id(sim), spec, encode(spec))


def _draw_retry(sim: Simulation) -> tuple[bytes, ArraySpec] | None:
    """Pick a sweep, which may still be running. Return its newest array and a retry of some finished tasks, or None."""
    random = sim.engine.random
    leaders = [host for host in sim.schedulers if host.is_up and host.leader == host.node_id]
    rows = random.choice(leaders).database.rows if leaders else {}
    newest = [row for row in rows.values() if is_array(row.id) and not row.retried_as]
    if not newest:
        return None
    arrays = arrays_of_sweep(random.choice(newest).id, rows.get)
    results = {
        array_task_index(task_id): has_succeeded(task_id, rows.get) for _, task_id in current_array_tasks(arrays)
    }
    numbers = [
        number
        for number, result in sorted(results.items())
        if random.random() < {None: 0, True: 0.2, False: 0.9}[result]
    ]
    old = array_of(arrays[0])
    retry = replace(old, index_ranges=tuple((number, number) for number in numbers), sweep=old.sweep or arrays[0].id)
    return (arrays[0].id, retry) if numbers else None


def _draw_array(sim: Simulation) -> ArraySpec:
    random = sim.engine.random
    count = random.choice((1, 2, 5, 5, 12, random.randint(12, 60)))
    first = random.choice((1, 1, 7))
    numbers: tuple[tuple[int, int], ...] = ((first, first + count - 1),)
    if count > 2 and random.random() < 0.3:  # Skip one index.
        gap = random.randint(first + 1, first + count - 2)
        numbers = ((first, gap - 1), (gap + 1, first + count - 1))
    items = [f"item {number}" for number in range(1, first + count)]
    return ArraySpec(
        numbers,
        max_concurrent=random.choice((0, 0, 1, 2, 5)),
        max_failures=random.choice((None, None, None, 0, 2)),
        items=(zlib.compress(json.dumps(items).encode()),) if random.random() < 0.3 else (),
    )


def _draw_conditions(sim: Simulation, earlier: list[bytes]) -> tuple[Condition, ...]:
    """Generate conditions on earlier tasks in the list, on older accepted tasks, and occasionally on an unknown ID."""
    random = sim.engine.random
    accepted = sim.checker.accepted
    array_prefixes = {array_task_id_prefix(task_id) for task_id in accepted if is_array(task_id)}
    older = [
        it
        for it in sim.clients.ids[-20:]
        if it in accepted or (is_array_task(it) and array_task_id_prefix(it) in array_prefixes)
    ]
    conditions: dict[bytes, Condition] = {}
    for _ in range(random.choice((0, 1, 1, 2, 3))):
        kind = random.random()
        candidates = earlier if earlier and kind < 0.6 else older
        upstream = random.choice(candidates) if candidates and kind < 0.97 else sim.new_id()
        roll = random.random()
        conditions[upstream] = Condition(upstream, allows_failure=roll < 0.5, allows_success=roll >= 0.3)
    return tuple(conditions.values())
