"""Presents and watches array tasks that have no row yet.

The leader materializes an array's tasks (writes their rows) gradually.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress

from msgspec.structs import replace

from taskd.api.service import Service, Watch
from taskd.api.sweeps import Sweeps, state_without_row
from taskd.core.effects import Change
from taskd.core.tasks.arrays import Entries, array_prefix, has_number, is_entry, number_of, short_id
from taskd.core.tasks.spec import (
    CANCELLED,
    OPEN,
    Record,
    TaskSpec,
    TaskState,
    decode_spec,
    encode,
)
from taskd.core.tasks.sweeps import SweepPart
from taskd.errors import Conflict, NotFound
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.tasks import Explanation
from taskd.store.base import Query

TOO_LATE = "its sweep finished before it could start"


async def rows_of(ids: list[bytes], service: Service) -> list[TaskRow]:
    """Return the rows of the tasks that exist, with placeholder rows for unmaterialized array tasks."""
    rows = await service.tasks.rows(ids)
    if len(rows) < len(ids):
        known = {row.id for row in rows}
        missing = [task_id for task_id in ids if task_id not in known]
        sweeps = Sweeps(service)
        for array, spec, absent in await _arrays_of(missing, service):
            with suppress(NotFound):  # These array tasks were purged.
                await sweeps.of(array.id)  # only to raise NotFound for a sweep that is being purged
                entries = Entries(array.id, spec)
                part = SweepPart(array)
                rows += [_row_to_come(task_id, part, entries.spec(number_of(task_id))) for task_id in absent]
    return rows


def _row_to_come(entry: bytes, part: SweepPart, spec: TaskSpec) -> TaskRow:
    """Build a placeholder row for an unmaterialized array task from its array's row.

    The task is waiting while its array waits, queued while the array runs, and cancelled once the array has finished.
    """
    array = part.row
    state = state_without_row(part) if part.has_ended or array.state == OPEN else array.state
    record = encode(Record([], reason=TOO_LATE if part.has_ended else ""))
    return replace(array, id=entry, state=int(state), name=spec.name, spec=encode(spec), record=record, retried_as=b"")


async def _arrays_of(ids: list[bytes], service: Service) -> list[tuple[TaskRow, TaskSpec, list[bytes]]]:
    """Group array task IDs by array, returning (array row, array spec, task IDs) for each."""
    by_prefix: dict[bytes, list[bytes]] = defaultdict(list)
    for task_id in filter(is_entry, ids):
        by_prefix[array_prefix(task_id)].append(task_id)
    arrays = []
    for prefix, entries in by_prefix.items():
        # An array task's ID reveals only a prefix of its array's ID. Find the last row with that prefix.
        for row in await service.tasks.list(Query(before=prefix + b"\xff\xff\xff\xff", limit=1)):
            spec = decode_spec(row.spec)
            if row.id.startswith(prefix) and (array := spec.array) is not None:
                arrays.append((row, spec, [entry for entry in entries if has_number(array, number_of(entry))]))
    return arrays


async def check_cancellable(rows: list[TaskRow], service: Service) -> None:
    """Raise Conflict for tasks of an array that is still waiting: only an open array can materialize a task."""
    waiting = [row.id for row in rows if is_entry(row.id) and row.state in (TaskState.SCHEDULED, TaskState.WAITING)]
    for array, _, _ in await _arrays_of(waiting, service):
        if array.state in (TaskState.SCHEDULED, TaskState.WAITING):
            raise Conflict(
                "individual tasks of a sweep can be cancelled only after it has started. Cancel the whole sweep, and "
                f"submit the others again: taskd cancel {short_id(array.id)}"
            )


async def explain_to_come(entry: bytes, service: Service) -> Explanation | None:
    """Explain why an unmaterialized array task is waiting, or return None if it is not."""
    for array, spec, _ in await _arrays_of([entry], service):
        why = await service.tasks.explain(array.id)
        count = service.tasks.progress(array.id)
        number = number_of(entry)
        if why is None or count is None or spec.array is None:
            return why
        before = sum(min(last, number - 1) - first + 1 for first, last in spec.array.numbers if first < number)
        ahead = max(0, before - count["succeeded"] - count["failed"] - count["cancelled"])
        text = f"{ahead:,} tasks of its sweep are ahead of it"
        if spec.array.max_concurrent:
            text += f"; at most {spec.array.max_concurrent:,} run at the same time"
        return Explanation(id_text(entry), "queued", "Entries", text, position=ahead, until=None, nodes=[])
    return None


async def watch_entries(ids: list[bytes], service: Service) -> Watch:
    """Watch for these tasks to finish. Unmaterialized array tasks finish no later than their array."""
    entries = [task_id for task_id in ids if is_entry(task_id)]
    without_row = set(entries).difference(await service.tasks.states(entries)) if entries else set()
    if not without_row:
        return await service.tasks.watch(ids)
    wanted = set(ids) - without_row
    # An array task without a row exists only if an array contains its index.
    to_come_by_array: dict[bytes, list[bytes]] = {}
    for array, _spec, entries_to_come in await _arrays_of(list(without_row), service):
        to_come_by_array[array.id] = entries_to_come
        wanted.update(entries_to_come)
    watch = await service.tasks.watch(list(wanted | to_come_by_array.keys()))
    return _EntriesWatch(watch, wanted, to_come_by_array)


class _EntriesWatch:
    """A Watch that also watches the arrays of unmaterialized tasks, since those tasks may never get a row."""

    def __init__(self, watch: Watch, wanted: set[bytes], arrays: dict[bytes, list[bytes]]) -> None:
        self._watch = watch
        self._wanted = wanted
        self._arrays = arrays
        self.close = watch.close

    async def next(self, timeout_s: float) -> list[Change]:
        """Return the awaited tasks that finished. When an array finishes, its unmaterialized tasks are cancelled."""
        ended = {change.id: change for change in await self._watch.next(timeout_s)}
        for array in self._arrays.keys() & ended.keys():
            late = replace(ended[array], state=CANCELLED, reason=TOO_LATE, name="")
            ended = {entry: replace(late, id=entry) for entry in self._arrays[array]} | ended
        found = self._wanted & ended.keys()
        self._wanted -= found
        return [ended[task_id] for task_id in found]

    @property
    def open(self) -> int:
        return len(self._wanted) if self._watch.open else 0
