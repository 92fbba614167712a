"""Checks that a repeated submission refers to the same upstream tasks as the stored task.

Only IDs and `@name` are compared, because `last` and other names may refer to a newer task the second time. The stored
task depends on the run that was the latest when it was submitted, so the ID of an earlier run matches too.
"""

import asyncio
import re
from collections.abc import Sequence

from msgspec.structs import replace

from taskd.api.conditions import merge_conditions, parse_condition
from taskd.api.ids import parse_id
from taskd.api.selection import find_row, is_definitely_id
from taskd.api.service import ApiRequest, Service
from taskd.api.submit.arrays import array_ids
from taskd.api.sweeps import Sweeps
from taskd.api.unmaterialized_tasks import rows_with_unmaterialized
from taskd.core.events import NewTask
from taskd.core.tasks.arrays import array_task_index, is_array, is_array_task
from taskd.core.tasks.spec import Condition, decode_spec
from taskd.errors import Ambiguous, InvalidRequest, NotFound

_SELECTOR_START = re.compile(r"[. ]")
_NO_TASK = b""


class DependencyComparison:
    """Compares the `after` fields of one request, whose new tasks are `tasks`, with those of the stored tasks."""

    def __init__(self, tasks: list[NewTask], request: ApiRequest, service: Service) -> None:
        self._tasks = tasks
        self._request = request
        self._service = service
        self._sweeps = Sweeps(service)
        self._ids_by_name: dict[str, bytes] = {}  # of the first `_named_count` tasks
        self._named_count = 0
        self._runs: dict[bytes, set[bytes]] = {}  # by stored upstream task: the IDs that stand for it
        self._partly_purged: set[bytes] = set()  # the stored upstream tasks whose earlier runs are not all known

    async def matches(self, index: int, written: Sequence[str], stored: tuple[Condition, ...]) -> bool:
        """Whether the references of the task at `index` agree with `stored`. Indexes must ascend from call to call."""
        if not written or not stored:
            return not (written or stored)
        self._ids_by_name.update((task.spec.name, task.id) for task in self._tasks[self._named_count : index])
        self._named_count = index
        stored_ids = {condition.id for condition in stored}
        known = []
        for name, condition in map(parse_condition, written):
            if (upstream := await self._identify(name, stored_ids)) is not None:
                known.append(replace(condition, id=upstream))
        if len(known) < len(written):
            return all(condition.id in stored_ids for condition in known)
        return set(merge_conditions(known)) == set(stored)

    async def _identify(self, name: str, stored_ids: set[bytes]) -> bytes | None:
        """Return which of `stored_ids` a reference stands for, _NO_TASK for none, or None if that cannot be known."""
        if name.startswith("@"):
            return self._ids_by_name.get(name[1:], _NO_TASK)
        task_id = parse_id(name.lower())
        if task_id is not None:
            if task_id in stored_ids:
                return task_id
            # An array in the same list is referred to by the ID that the client gave it.
            if array := stored_ids.intersection(array_ids(task_id, self._service)):
                return array.pop()
        await asyncio.sleep(0)
        try:
            row = await find_row(self._request, self._service, name or " ")
        except NotFound, Ambiguous, InvalidRequest:
            if task_id is None:
                return None
            return await self._find_run(task_id, stored_ids, may_be_retried=True)
        is_id = is_definitely_id(_SELECTOR_START.split(name)[0]) or row.id.hex().endswith(name.lower())
        if not is_id:
            return None
        may_be_retried = bool(row.retried_as) or is_array_task(row.id)
        return await self._find_run(row.id, stored_ids, may_be_retried=may_be_retried)

    async def _find_run(self, task_id: bytes, stored_ids: set[bytes], *, may_be_retried: bool) -> bytes | None:
        """Return the stored upstream task that is a run of this task. See `_identify`."""
        if task_id in stored_ids:
            return task_id
        for upstream in stored_ids:
            if upstream not in self._runs:
                self._runs[upstream] = await self._read_runs(upstream)
            if task_id in self._runs[upstream]:
                return upstream
        return None if may_be_retried and not self._partly_purged.isdisjoint(stored_ids) else _NO_TASK

    async def _read_runs(self, upstream: bytes) -> set[bytes]:
        """Return the IDs of a task's earlier runs. In a sweep, the later runs count too: they replace the task."""
        runs: set[bytes] = set()
        run = upstream
        while rows := await rows_with_unmaterialized([run], self._service):
            (row,) = rows
            if is_array(run) or is_array_task(run):
                try:
                    sweep = await self._sweeps.of_row(row)
                except NotFound:
                    break
                if is_array(run):
                    return {array.id for array in sweep.arrays}
                return set(sweep.history(array_task_index(run)))
            run = decode_spec(row.spec).retry_of
            if not run or run in runs:
                return runs
            runs.add(run)
        self._partly_purged.add(upstream)
        return runs
