"""Presents and watches array tasks that have no row yet.

The leader materializes an array's tasks (writes their rows) gradually.
"""

from collections import defaultdict
from contextlib import suppress

from msgspec.structs import replace

from taskd.api.service import Service, Watch
from taskd.api.sweeps import Sweeps, state_without_row
from taskd.core.effects import Change
from taskd.core.tasks.arrays import (
    ArrayTaskBuilder,
    array_id_prefix,
    array_task_index,
    has_index,
    is_array_task,
    short_id,
)
from taskd.core.tasks.spec import (
    CANCELLED,
    OPEN,
    Record,
    TaskSpec,
    TaskState,
    decode_spec,
    encode,
)
from taskd.core.tasks.sweeps import SweepArray
from taskd.errors import Conflict, NotFound
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.tasks import Explanation
from taskd.store.base import Query

NEVER_STARTED_REASON = "its sweep finished before it could start"


async def rows_with_unmaterialized(ids: list[bytes], service: Service) -> list[TaskRow]:
    """Return the rows of the tasks that exist, with placeholder rows for unmaterialized array tasks."""
    rows = await service.tasks.rows(ids)
    if len(rows) < len(ids):
        known = {row.id for row in rows}
        missing = [task_id for task_id in ids if task_id not in known]
        sweeps = Sweeps(service)
        for array, spec, absent in await _group_by_array(missing, service):
            with suppress(NotFound):  # These array tasks were purged.
                await sweeps.of_array(array.id)  # only to raise NotFound for a sweep that is being purged
                array_tasks = ArrayTaskBuilder(array.id, spec)
                sweep_array = SweepArray(array)
                rows += [
                    _placeholder_row(task_id, sweep_array, array_tasks.spec(array_task_index(task_id)))
                    for task_id in absent
                ]
    return rows


def _placeholder_row(array_task_id: bytes, sweep_array: SweepArray, spec: TaskSpec) -> TaskRow:
    """Build a placeholder row for an unmaterialized array task from its array's row.

    The task is waiting while its array waits, queued while the array runs, and cancelled once the array has finished.
    """
    array = sweep_array.row
    state = state_without_row(sweep_array) if sweep_array.is_finished or array.state == OPEN else array.state
    record = encode(Record([], reason=NEVER_STARTED_REASON if sweep_array.is_finished else ""))
    return replace(
        array, id=array_task_id, state=int(state), name=spec.name, spec=encode(spec), record=record, retried_as=b""
    )


async def _group_by_array(ids: list[bytes], service: Service) -> list[tuple[TaskRow, TaskSpec, list[bytes]]]:
    """Group array task IDs by array, returning (array row, array spec, task IDs) for each."""
    by_prefix: dict[bytes, list[bytes]] = defaultdict(list)
    for task_id in filter(is_array_task, ids):
        by_prefix[array_id_prefix(task_id)].append(task_id)
    arrays = []
    for prefix, task_ids in by_prefix.items():
        # An array task's ID reveals only a prefix of its array's ID. Find the last row with that prefix.
        for row in await service.tasks.list(Query(before=prefix + b"\xff\xff\xff\xff", limit=1)):
            spec = decode_spec(row.spec)
            if row.id.startswith(prefix) and (array := spec.array) is not None:
                arrays.append(
                    (
                        row,
                        spec,
                        [
                            array_task_id
                            for array_task_id in task_ids
                            if has_index(array, array_task_index(array_task_id))
                        ],
                    )
                )
    return arrays


async def check_cancellable(rows: list[TaskRow], service: Service) -> None:
    """Raise Conflict for individual tasks of an array that is still waiting.

    Cancelling a task requires its row, and only an open array can materialize one.
    """
    waiting = [
        row.id for row in rows if is_array_task(row.id) and row.state in (TaskState.SCHEDULED, TaskState.WAITING)
    ]
    for array, _, _ in await _group_by_array(waiting, service):
        if array.state in (TaskState.SCHEDULED, TaskState.WAITING):
            raise Conflict(
                "individual tasks of a sweep can be cancelled only after it has started. Cancel the whole sweep, and "
                f"submit the others again: taskd cancel {short_id(array.id)}"
            )


async def explain_unmaterialized(array_task_id: bytes, service: Service) -> Explanation | None:
    """Explain why an unmaterialized array task is waiting, or return None if it is not."""
    for array, spec, _ in await _group_by_array([array_task_id], service):
        explanation = await service.tasks.explain(array.id)
        count = service.tasks.progress(array.id)
        index = array_task_index(array_task_id)
        if explanation is None or count is None or spec.array is None:
            return explanation
        lower_index_count = sum(
            min(last, index - 1) - first + 1 for first, last in spec.array.index_ranges if first < index
        )
        ahead = max(0, lower_index_count - count["succeeded"] - count["failed"] - count["cancelled"])
        text = f"{ahead:,} tasks of its sweep are ahead of it"
        if spec.array.max_concurrent:
            text += f"; at most {spec.array.max_concurrent:,} run at the same time"
        return Explanation(id_text(array_task_id), "queued", "ArrayTasks", text, position=ahead, until=None, nodes=[])
    return None


async def watch_with_unmaterialized(ids: list[bytes], service: Service) -> Watch:
    """Watch for these tasks to finish. Unmaterialized array tasks finish no later than their array."""
    array_task_ids = [task_id for task_id in ids if is_array_task(task_id)]
    without_row = (
        set(array_task_ids).difference(await service.tasks.states(array_task_ids)) if array_task_ids else set()
    )
    if not without_row:
        return await service.tasks.watch(ids)
    awaited = set(ids) - without_row
    # An array task without a row exists only if an array contains its index.
    unmaterialized_by_array: dict[bytes, list[bytes]] = {}
    for array, _spec, unmaterialized in await _group_by_array(list(without_row), service):
        unmaterialized_by_array[array.id] = unmaterialized
        awaited.update(unmaterialized)
    watch = await service.tasks.watch(list(awaited | unmaterialized_by_array.keys()))
    return _UnmaterializedWatch(watch, awaited, unmaterialized_by_array)


class _UnmaterializedWatch:
    """A Watch that also watches the arrays of unmaterialized tasks, since those tasks may never get a row."""

    def __init__(self, watch: Watch, awaited: set[bytes], arrays: dict[bytes, list[bytes]]) -> None:
        self._watch = watch
        self._awaited = awaited
        self._arrays = arrays
        self.close = watch.close

    async def next(self, timeout_s: float) -> list[Change]:
        """Wait up to `timeout_s`, and return the awaited tasks that finished since the last call.

        An array task that has no row yet produces no event, so it is reported as cancelled when its array finishes.
        """
        finished = {change.id: change for change in await self._watch.next(timeout_s)}
        for array in self._arrays.keys() & finished.keys():
            cancelled = replace(finished[array], state=CANCELLED, reason=NEVER_STARTED_REASON, name="")
            finished = {
                array_task_id: replace(cancelled, id=array_task_id) for array_task_id in self._arrays[array]
            } | finished
        found = self._awaited & finished.keys()
        self._awaited -= found
        return [finished[task_id] for task_id in found]

    @property
    def open(self) -> int:
        return len(self._awaited) if self._watch.open else 0
