"""Presents a sweep to users as a single unit: one state, one count, and one row in listings.

A sweep consists of arrays: the first run and its retries. The current task for an index is the one in the latest array
that contains that index. An array is open from the time it stops waiting until all its tasks have finished. The leader
materializes array tasks gradually, so some have no row yet. See core/tasks/sweeps.py.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from contextlib import suppress
from itertools import islice

from msgspec.structs import replace

from taskd.api.service import Service
from taskd.core.tasks.arrays import array_size, array_task_id, array_task_index, is_array, is_array_task
from taskd.core.tasks.spec import CANCELLED, OPEN, QUEUED, SUCCEEDED, TaskState, decode_record, encode
from taskd.core.tasks.sweeps import Sweep, SweepArray, linked_arrays
from taskd.errors import NotFound
from taskd.protocol.messages import TaskRow, id_text
from taskd.store.base import Query

STATES_PER_BATCH = 1000
LARGE_ARRAY_TASKS = 10_000  # Counting this many takes about 50 ms.
MANY_RANGES = 2000  # Indexing this many takes about 5 ms.
LARGE_COUNT_CACHE_S = 600.0  # How long the count of a large array's finished tasks is cached.
FINISHED_STATES = ("succeeded", "failed", "cancelled")
COUNTED_STATES = ("unmaterialized", "queued", "running", *FINISHED_STATES)


class Sweeps:
    """Per-request cache of sweeps. Methods raise NotFound for a sweep that is being purged."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._cache: dict[bytes, Sweep] = {}  # by array ID
        self._counts: dict[SweepArray, Counter[str]] = {}

    async def of_array(self, array_id: bytes) -> Sweep:
        """Return the sweep that an array belongs to, loading all its arrays by following retry links.

        The result is cached. Raises NotFound if the sweep is being purged.
        """
        if array_id not in self._cache:
            rows = await self._read_linked_arrays(array_id)
            sweep = Sweep(array_id, rows)
            if await self._is_being_purged(sweep):
                raise _incomplete_sweep_error(sweep.id)
            self._cache[array_id] = sweep
            self._cache |= {sweep_array.id: sweep for sweep_array in sweep.arrays_since_root}
            if len(sweep.arrays) > 1 and sweep.range_count > MANY_RANGES:
                # Fill this cached property in a thread, so that it does not block the event loop later.
                await asyncio.to_thread(lambda: sweep.current)
        return self._cache[array_id]

    async def reload(self, array_id: bytes) -> Sweep:
        """Like `of_array`, but bypass the cache."""
        self._cache.pop(array_id, None)
        return await self.of_array(array_id)

    async def _read_linked_arrays(self, array_id: bytes) -> dict[bytes, TaskRow]:
        """Return the rows of an array and of all arrays linked to it by retries, by ID. Raises NotFound."""
        rows: dict[bytes, TaskRow] = {}
        pending_ids = [array_id]
        while pending_ids:
            found = await self._service.tasks.rows(pending_ids)
            rows.update((row.id, row) for row in found)
            pending_ids = [linked for row in found for linked in linked_arrays(row) if linked not in rows]
        if array_id not in rows:
            raise NotFound(f"task {id_text(array_id)} not found")
        return rows

    async def of_row(self, row: TaskRow) -> Sweep:
        """Return the sweep that an array or array task belongs to."""
        return await self.of_array(row.id if is_array(row.id) else linked_arrays(row)[0])

    async def current_id(self, row: TaskRow) -> bytes:
        """Return the ID of a task's latest retry, or its own ID if it was never retried."""
        if is_array(row.id):
            return (await self.of_array(row.id)).latest.id
        if is_array_task(row.id):
            with suppress(NotFound):  # After an interrupted merge, array tasks can exist without their array.
                return (await self.of_row(row)).current_task_id(array_task_index(row.id))
        while row.retried_as and (later := await self._service.tasks.rows([row.retried_as])):
            (row,) = later
        return row.id

    async def states(self, sweep: Sweep, indexes: Iterable[int]) -> AsyncIterator[tuple[int, int]]:
        """Yield each index with the state of its current array task."""
        remaining = iter(indexes)
        while task_ids := {index: sweep.current_task_id(index) for index in islice(remaining, STATES_PER_BATCH)}:
            states = await self._service.tasks.states(list(task_ids.values()))
            for index, task_id in task_ids.items():
                yield index, states[task_id] if task_id in states else state_without_row(sweep.array_with(index))

    async def count(self, sweep: Sweep) -> dict[str, int]:
        """Count the sweep's tasks by state, for `TaskView.count`. Only the latest retry of each index counts."""
        count = Counter[str]()
        for sweep_array in sweep.current:
            if sweep_array not in self._counts:
                self._counts[sweep_array] = await self._count_current(sweep, sweep_array)
            count.update(self._counts[sweep_array])
        return {"total": count.total()} | {state_name: count[state_name] for state_name in COUNTED_STATES}

    async def with_sweep_state(self, row: TaskRow) -> TaskRow:
        """Return an array's row with its sweep's state, finish time and reason. Other rows are returned unchanged.

        For a retried sweep that has finished, the reason is usually a summary such as "98 succeeded, 2 failed".
        """
        if not is_array(row.id):
            return row
        sweep = await self.of_array(row.id)
        deciding = await self._deciding_array(sweep)
        state = await self._display_state(deciding.row)
        if len(sweep.arrays) == 1:
            return replace(deciding.row, state=state)
        record = decode_record(deciding.row.record)
        keeps_own_reason = record.reason_code == "administrator" or (record.reason_code and deciding is sweep.latest)
        if deciding.is_finished and not keeps_own_reason:
            count = await self.count(sweep)
            record.reason = ", ".join(
                f"{count[state_name]} {state_name}" for state_name in FINISHED_STATES if count[state_name]
            )
            record.reason_code = ""
        last = max((sweep_array.row for sweep_array in sweep.arrays), key=lambda row: row.changed_s)
        finished_s = 0.0 if sweep.unfinished else max(sweep_array.row.finished_s for sweep_array in sweep.arrays)
        row = replace(row, state=state, changed_s=last.changed_s, finished_s=finished_s)
        return replace(row, record=encode(record)).with_commit_id(last.commit_id)

    async def scan(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        """Like `TaskService.scan`, but list only one array per sweep, and only current array tasks.

        That array has its sweep's state, which is also what state filters match. `query.array` selects a whole sweep.
        """
        next_array_before = None  # cursor to continue from once this array is exhausted
        if query.array:
            # Array tasks are scanned one array at a time, in descending ID order. Find the array at the cursor.
            arrays = sorted(sweep_array.id for sweep_array in (await self.of_array(query.array)).current)
            if query.before:
                arrays = [array for array in arrays if array_task_id(array, 0) < query.before]
            if not arrays:
                return [], None
            query = replace(query, array=arrays.pop())
            if arrays:
                next_array_before = array_task_id(query.array, 0)
        elif len(self._cache) > query.limit:
            # Keep the cache small during a long scan. Sweeps without retries are cheap to load again.
            self._cache = {array: sweep for array, sweep in self._cache.items() if len(sweep.arrays) > 1}
        rows, before = await self._scan_by_display_state(query)
        return rows, before or next_array_before

    async def _scan_by_display_state(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        """Return one page of rows and the next cursor. Open arrays are filtered by their `_display_state`."""
        requested_states = query.states
        if QUEUED in requested_states and not query.array:  # An open array may be shown as queued.
            query = replace(query, states=tuple(sorted({*requested_states, int(OPEN)})))
        rows, before = await self._service.tasks.scan(query)
        rows = [row for row in rows if await self._is_listed(row)]
        rows = [replace(row, state=await self._display_state(row)) if row.state == OPEN else row for row in rows]
        if requested_states:
            rows = [row for row in rows if row.state in requested_states]
        return rows, before

    async def _display_state(self, array: TaskRow) -> int:
        """Return an array's user-visible state. An open array is "queued" until its sweep has started a task."""
        if array.state != OPEN or decode_record(array.record).cancel_requested:
            return array.state
        sweep = await self.of_array(array.id)
        in_memory = self._service.tasks.progress(array.id) if len(sweep.arrays) == 1 else None
        count = in_memory or await self.count(sweep)
        has_started = count["running"] or count["succeeded"] or count["failed"]
        return array.state if has_started else int(QUEUED)

    async def _is_listed(self, row: TaskRow) -> bool:
        """Whether listings include this row. They omit retried array tasks and all but one array of each sweep."""
        if is_array_task(row.id):
            return await self.current_id(row) == row.id
        if not is_array(row.id):
            return True
        try:
            sweep = await self.of_array(row.id)
            return row.id == (await self._deciding_array(sweep)).id
        except NotFound:
            return False

    async def _deciding_array(self, sweep: Sweep) -> SweepArray:
        """Return the array whose state represents the whole sweep.

        In order of preference: an unfinished array, the last one to finish with an unsuccessful current task, or the
        latest.
        """
        if sweep.unfinished or len(sweep.arrays) == 1:
            return sweep.deciding_array(())
        await self.count(sweep)  # fills `_counts`
        return sweep.deciding_array(
            [sweep_array for sweep_array in sweep.current if self._counts[sweep_array].keys() != {"succeeded"}]
        )

    async def _count_current(self, sweep: Sweep, sweep_array: SweepArray) -> Counter[str]:
        """Count by state those of an array's tasks that no later retry of the sweep has superseded.

        The store counts a whole array quickly, but looking up individual tasks is slow. So if few tasks are current,
        look those up. Otherwise look up the retried tasks and subtract them from the array's count.
        """
        total = array_size(sweep_array.array)
        current_count = sum(map(len, sweep.current[sweep_array]))

        async def cached_if_large(
            cache_key: str, count: Callable[[], Coroutine[None, None, Counter[str]]]
        ) -> Counter[str]:
            """Run `count`. For a large array, the result is cached across requests under `cache_key`."""
            if total <= LARGE_ARRAY_TASKS:
                return await count()
            return await self._service.time_slicer.shared(
                (sweep_array.id, current_count, cache_key), LARGE_COUNT_CACHE_S, count
            )

        if sweep_array.row.state == SUCCEEDED:
            return Counter(succeeded=current_count)
        if sweep_array.is_finished and 2 * current_count <= total:
            return await cached_if_large("current", lambda: self._count_finished(sweep.current_task_ids(sweep_array)))
        retried = await cached_if_large("retried", lambda: self._count_finished(sweep.retried_task_ids(sweep_array)))
        count_all = (
            cached_if_large("all", lambda: self._count_array(sweep_array))
            if sweep_array.is_finished
            else self._count_array(sweep_array)
        )
        return await count_all - retried

    async def _count_array(self, sweep_array: SweepArray) -> Counter[str]:
        """Count all of an array's tasks by state. Once it has finished, unmaterialized tasks count as cancelled."""
        counts = await self._service.tasks.count(sweep_array.row)
        count = Counter({state_name: counts[state_name] for state_name in COUNTED_STATES})
        if sweep_array.is_finished:
            count["cancelled"] += count.pop("unmaterialized")
        return count

    async def _count_finished(self, task_ids: Iterator[bytes]) -> Counter[str]:
        """Count these finished array tasks by state. A task without a row was cancelled before it was materialized."""
        count = Counter[str]()
        while page := list(islice(task_ids, STATES_PER_BATCH)):
            states = await self._service.tasks.states(page)
            count.update(_COUNTED_AS[states.get(task_id, CANCELLED)] for task_id in page)
        return count

    async def _is_being_purged(self, sweep: Sweep) -> bool:
        """Whether a purge of this expired sweep is in progress.

        A purge takes several steps, and users must not see half a sweep. It has started if an array is missing, or if
        an array's first task is, because that task is deleted first.
        """
        age_max_s = self._service.cluster.finished_age_max_s()
        if not age_max_s or any(sweep_array.row.notability for sweep_array in sweep.arrays):
            return False
        before_utc = self._service.node.now_utc() - age_max_s
        if not all(0 < sweep_array.row.finished_s < before_utc for sweep_array in sweep.arrays):
            return False
        first_task_ids = [sweep_array.first_task_id for sweep_array in sweep.arrays if _had_task_rows(sweep_array)]
        return not sweep.has_all_arrays or len(await self._service.tasks.states(first_task_ids)) < len(first_task_ids)


def state_without_row(sweep_array: SweepArray) -> TaskState:
    """Return the state of an array task that has no row. Raises NotFound if it should have one."""
    if sweep_array.is_finished and not sweep_array.was_cancelled:
        raise _incomplete_sweep_error(sweep_array.id)
    return CANCELLED if sweep_array.is_finished else QUEUED


def _had_task_rows(sweep_array: SweepArray) -> bool:
    """Whether a finished array certainly created rows for its tasks, so that missing rows indicate a purge.

    An array that was cancelled while it was still waiting never created any.
    """
    if not sweep_array.was_cancelled:
        return True
    if not sweep_array.has_opened:
        return False  # It was still waiting for its dependencies.
    may_have_been_waiting = sweep_array.spec.retry_of and sweep_array.array.max_concurrent
    return not may_have_been_waiting


def _incomplete_sweep_error(array_id: bytes) -> NotFound:
    return NotFound(f"part of sweep {id_text(array_id)} was deleted or is on a scheduler that is offline")


def _counted_as(state: TaskState) -> str:
    """Return the COUNTED_STATES bucket for a state. For example, `timed_out` counts as "failed"."""
    if state.display_name in COUNTED_STATES:
        return state.display_name
    if state.is_final:
        return "failed"
    return "running" if state is TaskState.CANCELLING else "queued"


_COUNTED_AS = {int(state): _counted_as(state) for state in TaskState}
