"""Builds the arrays in a submission and resolves its dependencies."""

import asyncio
from collections import defaultdict
from collections.abc import Mapping

from msgspec.structs import replace

from taskd.api.bodies import is_batch, prefix_error_field
from taskd.api.conditions import merge_conditions, parse_condition
from taskd.api.ids import parse_id
from taskd.api.selection import find_row
from taskd.api.service import ApiRequest, ParamsCheck, Service
from taskd.api.submit.after_files import check_sources
from taskd.api.submit.arrays import new_array
from taskd.api.sweeps import Sweeps
from taskd.api.unmaterialized_tasks import rows_with_unmaterialized
from taskd.core.events import NewTask
from taskd.core.tasks.spec import Condition, TaskSpec, decode_spec, encode
from taskd.errors import Ambiguous, InvalidRequest, NotFound, TaskdError, TooLarge
from taskd.schema.tasks import Submission

ATOMIC_TASKS_MAX = 2000  # A list of up to this many tasks is accepted atomically. A longer list is written in batches.


async def resolve_arrays_and_dependencies(
    tasks: list[NewTask],
    linked: Mapping[int, tuple[Submission, ParamsCheck | None]],
    client_ids: Mapping[bytes, int],
    request: ApiRequest,
    service: Service,
) -> None:
    """Update `tasks` in place: build the arrays, and resolve the references in `after` to task IDs.

    These steps read the store, so they run after the individual tasks are validated. `linked` has the arrays and the
    tasks with `after`, by index in the submission. `client_ids` maps client-supplied IDs to their indexes.

    Raises InvalidRequest, TooLarge, NotFound, Ambiguous.
    """
    index_by_name: dict[str, int] = {}  # the index of the last task so far with each name
    stored_ids: dict[str, bytes] = {}  # by reference to a task outside this submission
    sweeps = Sweeps(service)

    def find_index(name: str) -> int | None:
        """Return the index in this submission of the task with this "@name" or ID."""
        if name.startswith("@"):
            return index_by_name.get(name[1:])
        task_id = parse_id(name.lower())
        return client_ids.get(task_id) if task_id is not None else None

    async def resolve(name: str, index: int, field: str) -> bytes:
        """Resolve a reference in the `after` field of the task at `index` to a task ID."""
        earlier = find_index(name)
        if earlier is not None and earlier < index:
            if len(tasks) > ATOMIC_TASKS_MAX:
                raise TooLarge(
                    f"a list whose tasks depend on each other can have at most {ATOMIC_TASKS_MAX} tasks", field=field
                )
            return tasks[earlier].id
        if name.startswith("@"):
            raise InvalidRequest(f"no earlier task of this list has the name {name[1:]!r}", field=field)
        if name not in stored_ids:
            # An empty name becomes a space, because `find_row` treats an empty string as the task in the URL.
            stored_ids[name] = await sweeps.current_id(await find_row(request, service, name or " ", field))
            await asyncio.sleep(0)  # One task can reference thousands of others.
        return stored_ids[name]

    async def conditions(submission: Submission, index: int) -> tuple[Condition, ...]:
        """Resolve the `after` field of the task at `index`.

        A repeated submission keeps its stored dependencies if its references have stopped being valid, for example
        after a purge. idempotency.py compares the references.
        """
        task = tasks[index]
        try:
            after = merge_conditions(
                [
                    replace(condition, id=await resolve(name, index, f"after[{position}]"))
                    for position, (name, condition) in enumerate(map(parse_condition, submission.after))
                ]
            )
            if submission.after_files:
                check_sources(task.spec.owner, await _upstream_specs(after, tasks, service))
        except NotFound, Ambiguous, InvalidRequest:
            rows = await service.tasks.rows([task.id])
            if not rows:
                raise
            return decode_spec(rows[0].spec).after
        return after

    indexed_count = 0
    for index, (submission, check) in linked.items():
        index_by_name.update((tasks[position].spec.name, position) for position in range(indexed_count, index))
        indexed_count = index
        await asyncio.sleep(0)
        try:
            if submission.array is not None:
                tasks[index] = await new_array(tasks[index], submission, check, service)
            if submission.after or submission.after_files:
                spec = replace(tasks[index].spec, after=await conditions(submission, index))
                tasks[index] = NewTask(tasks[index].id, spec, encode(spec))
        except TaskdError as error:
            if is_batch(request.body):
                prefix_error_field(error, index)
            raise


async def check_shared_names(
    tasks: list[NewTask], linked: Mapping[int, tuple[Submission, ParamsCheck | None]], service: Service
) -> None:
    """Raise InvalidRequest if `@name` passes over an older task of that name that no task in the list depends on.

    The author probably meant both. The dependencies of `tasks` must be resolved.
    """
    if len(tasks) > ATOMIC_TASKS_MAX:
        return  # Such a list cannot use `@name`.
    upstream_ids: set[bytes] = set()
    await service.time_slicer.map(lambda task: upstream_ids.update(after.id for after in task.spec.after), tasks)
    unused_by_name = defaultdict[str, list[int]](list)  # the indexes of the tasks so far that nothing depends on
    for index, task in enumerate(tasks):
        submission, _ = linked.get(index, (None, None))
        if submission is not None:
            await asyncio.sleep(0)
            for position, (name, _) in enumerate(map(parse_condition, submission.after)):
                unused = unused_by_name.get(name[1:]) if name.startswith("@") else None
                if unused and not await service.tasks.stored_ids([task]):
                    raise InvalidRequest(
                        f"several earlier tasks are named {name[1:]!r}, but only the last one would be waited for, and "
                        f"no task waits for the one at [{unused[0]}]: give each its own `name`",
                        field=f"[{index}].after[{position}]",
                    )
        if task.id not in upstream_ids:
            unused_by_name[task.spec.name].append(index)


async def _upstream_specs(
    after: tuple[Condition, ...], submitted: list[NewTask], service: Service
) -> dict[bytes, TaskSpec]:
    """Return the specs of the tasks in `after`, by ID, whether stored or `submitted` in the same request."""
    ids = {condition.id for condition in after}
    found = {task.id: task.spec for task in submitted[:ATOMIC_TASKS_MAX] if task.id in ids}
    rows = await rows_with_unmaterialized(list(ids - found.keys()), service)
    return found | dict(await service.time_slicer.map(lambda row: (row.id, decode_spec(row.spec)), rows))
