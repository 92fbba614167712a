"""Presents a sweep to users as a single unit: one state, one count, and one row in listings.

A sweep consists of arrays: the first run and its retries. The current task for an index is the one in the newest array
that contains that index. An array is open from the time it stops waiting until all its tasks have finished. The leader
materializes array tasks gradually, so some have no row yet. See core/tasks/sweeps.py.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from contextlib import suppress
from itertools import islice

from msgspec.structs import replace

from taskd.api.service import Service
from taskd.core.tasks.arrays import count_of, entry_id, is_array, is_entry, number_of
from taskd.core.tasks.spec import CANCELLED, OPEN, QUEUED, SUCCEEDED, TaskState, decode_record, encode
from taskd.core.tasks.sweeps import Sweep, SweepPart, linked_arrays
from taskd.errors import NotFound
from taskd.protocol.messages import TaskRow, id_text
from taskd.store.base import Query

STATES_AT_ONCE = 1000
LARGE_ENTRIES = 10_000  # Counting this many takes about 50 ms.
MANY_RANGES = 2000  # Indexing this many takes about 5 ms.
LARGE_COUNT_S = 600.0  # How long the count of a large array's finished tasks is cached.
ENDED = ("succeeded", "failed", "cancelled")
COUNTED = ("to_come", "queued", "running", *ENDED)


class Sweeps:
    """Per-request cache of sweeps. Methods raise NotFound for a sweep that is being purged."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._cache: dict[bytes, Sweep] = {}  # by array ID
        self._counts: dict[SweepPart, Counter[str]] = {}

    async def of(self, array_id: bytes) -> Sweep:
        """Return the sweep that an array belongs to, loading all its arrays by following retry links."""
        if array_id not in self._cache:
            rows = await self._read_linked_arrays(array_id)
            sweep = Sweep(array_id, rows)
            if await self._is_being_purged(sweep):
                raise _incomplete(sweep.id)
            self._cache[array_id] = sweep
            self._cache |= {part.id: sweep for part in sweep.own_parts}
            if len(sweep.parts) > 1 and sweep.range_count > MANY_RANGES:
                # Fill this cached property in a thread, so that it does not block the event loop later.
                await asyncio.to_thread(lambda: sweep.current)
        return self._cache[array_id]

    async def reload(self, array_id: bytes) -> Sweep:
        """Like `of_array`, but bypass the cache."""
        self._cache.pop(array_id, None)
        return await self.of(array_id)

    async def _read_linked_arrays(self, array_id: bytes) -> dict[bytes, TaskRow]:
        """Return the rows of an array and of all arrays linked to it by retries, by ID. Raises NotFound."""
        rows: dict[bytes, TaskRow] = {}
        wanted = [array_id]
        while wanted:
            found = await self._service.tasks.rows(wanted)
            rows.update((row.id, row) for row in found)
            wanted = [linked for row in found for linked in linked_arrays(row) if linked not in rows]
        if array_id not in rows:
            raise NotFound(f"there is no task {id_text(array_id)}")
        return rows

    async def of_row(self, row: TaskRow) -> Sweep:
        """Return the sweep that an array or array task belongs to."""
        return await self.of(row.id if is_array(row.id) else linked_arrays(row)[0])

    async def current(self, row: TaskRow) -> bytes:
        """Return the ID of a task's newest retry, or its own ID if it was never retried."""
        if is_array(row.id):
            return (await self.of(row.id)).newest.id
        if is_entry(row.id):
            with suppress(NotFound):  # After an interrupted merge, array tasks can exist without their array.
                return (await self.of_row(row)).current_entry(number_of(row.id))
        while row.retried_as and (later := await self._service.tasks.rows([row.retried_as])):
            (row,) = later
        return row.id

    async def states(self, sweep: Sweep, numbers: Iterable[int]) -> AsyncIterator[tuple[int, int]]:
        """Yield each index with the state of its current array task."""
        left = iter(numbers)
        while entries := {number: sweep.current_entry(number) for number in islice(left, STATES_AT_ONCE)}:
            states = await self._service.tasks.states(list(entries.values()))
            for number, entry in entries.items():
                yield number, states[entry] if entry in states else state_without_row(sweep.part_with(number))

    async def count(self, sweep: Sweep) -> dict[str, int]:
        """Count the sweep's current tasks by state, for `TaskView.count`."""
        count = Counter[str]()
        for part in sweep.current:
            if part not in self._counts:
                self._counts[part] = await self._count_current(sweep, part)
            count.update(self._counts[part])
        return {"total": count.total()} | {word: count[word] for word in COUNTED}

    async def with_sweep_state(self, row: TaskRow) -> TaskRow:
        """Return an array's row with its sweep's state, finish time and reason. Other rows are returned unchanged.

        For a retried sweep that has finished, the reason is usually a summary such as "98 succeeded, 2 failed".
        """
        if not is_array(row.id):
            return row
        sweep = await self.of(row.id)
        deciding = await self._deciding_part(sweep)
        state = await self._shown_state(deciding.row)
        if len(sweep.parts) == 1:
            return replace(deciding.row, state=state)
        record = decode_record(deciding.row.record)
        keeps_own_reason = record.reason_code == "administrator" or (record.reason_code and deciding is sweep.newest)
        if deciding.has_ended and not keeps_own_reason:
            count = await self.count(sweep)
            record.reason = ", ".join(f"{count[word]} {word}" for word in ENDED if count[word])
            record.reason_code = ""
        last = max((part.row for part in sweep.parts), key=lambda row: row.changed_s)
        finished_s = 0.0 if sweep.unfinished else max(part.row.finished_s for part in sweep.parts)
        row = replace(row, state=state, changed_s=last.changed_s, finished_s=finished_s)
        return replace(row, record=encode(record)).at(last.commit_id)

    async def scan(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        """Like `TaskService.scan`, but list only one array per sweep, and only current array tasks.

        That array has its sweep's state, which is also what state filters match. `query.array` selects a whole sweep.
        """
        next_array_before = None  # cursor to continue from once this array is exhausted
        if query.array:
            # Array tasks are scanned one array at a time, in descending ID order. Find the array at the cursor.
            arrays = sorted(part.id for part in (await self.of(query.array)).current)
            if query.before:
                arrays = [array for array in arrays if entry_id(array, 0) < query.before]
            if not arrays:
                return [], None
            query = replace(query, array=arrays.pop())
            if arrays:
                next_array_before = entry_id(query.array, 0)
        elif len(self._cache) > query.limit:
            # Keep the cache small during a long scan. Sweeps without retries are cheap to load again.
            self._cache = {array: sweep for array, sweep in self._cache.items() if len(sweep.parts) > 1}
        rows, before = await self._scan_by_shown_state(query)
        return rows, before or next_array_before

    async def _scan_by_shown_state(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        """Return one page of rows and the next cursor. Open arrays are filtered by their display state."""
        wanted = query.states
        if QUEUED in wanted and not query.array:  # An open array may be shown as queued.
            query = replace(query, states=tuple(sorted({*wanted, int(OPEN)})))
        rows, before = await self._service.tasks.scan(query)
        rows = [row for row in rows if await self._is_listed(row)]
        rows = [replace(row, state=await self._shown_state(row)) if row.state == OPEN else row for row in rows]
        if wanted:
            rows = [row for row in rows if row.state in wanted]
        return rows, before

    async def _shown_state(self, array: TaskRow) -> int:
        """Return an array's user-visible state. An open array is "queued" until its sweep has started a task."""
        if array.state != OPEN or decode_record(array.record).cancel_wanted:
            return array.state
        sweep = await self.of(array.id)
        in_memory = self._service.tasks.progress(array.id) if len(sweep.parts) == 1 else None
        count = in_memory or await self.count(sweep)
        has_started = count["running"] or count["succeeded"] or count["failed"]
        return array.state if has_started else int(QUEUED)

    async def _is_listed(self, row: TaskRow) -> bool:
        """Whether listings include this row. They omit retried array tasks and all but one array of each sweep."""
        if is_entry(row.id):
            return await self.current(row) == row.id
        if not is_array(row.id):
            return True
        try:
            sweep = await self.of(row.id)
            return row.id == (await self._deciding_part(sweep)).id
        except NotFound:
            return False

    async def _deciding_part(self, sweep: Sweep) -> SweepPart:
        """Return the array whose state represents the whole sweep.

        In order of preference: an unfinished array, the last one to finish with an unsuccessful current task, or the
        newest.
        """
        if sweep.unfinished or len(sweep.parts) == 1:
            return sweep.deciding_part(())
        await self.count(sweep)  # fills `_counts`
        return sweep.deciding_part([part for part in sweep.current if self._counts[part].keys() != {"succeeded"}])

    async def _count_current(self, sweep: Sweep, part: SweepPart) -> Counter[str]:
        """Count one array's current (not retried) tasks by state.

        The store counts a whole array quickly, but looking up individual tasks is slow. So if few tasks are current,
        look those up. Otherwise look up the retried tasks and subtract them from the array's count.
        """
        total = count_of(part.array)
        current = sum(map(len, sweep.current[part]))

        async def shared_if_large(which: str, count: Callable[[], Coroutine[None, None, Counter[str]]]) -> Counter[str]:
            """Run `count`. For a large array, the result is cached across requests under `cache_key`."""
            if total <= LARGE_ENTRIES:
                return await count()
            return await self._service.time_slicer.shared((part.id, current, which), LARGE_COUNT_S, count)

        if part.row.state == SUCCEEDED:
            return Counter(succeeded=current)
        if part.has_ended and 2 * current <= total:
            return await shared_if_large("current", lambda: self._count_ended(sweep.current_entries(part)))
        retried = await shared_if_large("retried", lambda: self._count_ended(sweep.retried_entries(part)))
        whole = shared_if_large("all", lambda: self._count_array(part)) if part.has_ended else self._count_array(part)
        return await whole - retried

    async def _count_array(self, part: SweepPart) -> Counter[str]:
        """Count all of an array's tasks by state. Once it has finished, unmaterialized tasks count as cancelled."""
        counts = await self._service.tasks.count(part.row)
        count = Counter({word: counts[word] for word in COUNTED})
        if part.has_ended:
            count["cancelled"] += count.pop("to_come")
        return count

    async def _count_ended(self, entries: Iterator[bytes]) -> Counter[str]:
        """Count these finished array tasks by state. A task without a row was cancelled before it was materialized."""
        count = Counter[str]()
        while page := list(islice(entries, STATES_AT_ONCE)):
            states = await self._service.tasks.states(page)
            count.update(_COUNTED_AS[states.get(entry, CANCELLED)] for entry in page)
        return count

    async def _is_being_purged(self, sweep: Sweep) -> bool:
        """Whether a purge of this expired sweep is in progress.

        A purge takes several steps, and users must not see half a sweep. It has started if an array is missing, or if
        an array's first task is, because that task is deleted first.
        """
        age_max_s = self._service.cluster.finished_age_max_s()
        if not age_max_s or any(part.row.notability for part in sweep.parts):
            return False
        before_utc = self._service.node.now_utc() - age_max_s
        if not all(0 < part.row.finished_s < before_utc for part in sweep.parts):
            return False
        firsts = [part.first_entry for part in sweep.parts if _has_had_entries(part)]
        return not sweep.has_all_arrays or len(await self._service.tasks.states(firsts)) < len(firsts)


def state_without_row(part: SweepPart) -> TaskState:
    """Return the state of an array task that has no row. Raises NotFound if it should have one."""
    if part.has_ended and not part.was_cancelled:
        raise _incomplete(part.id)
    return CANCELLED if part.has_ended else QUEUED


def _has_had_entries(part: SweepPart) -> bool:
    """Whether an array definitely materialized tasks. A cancelled array may have been cancelled while waiting."""
    if not part.was_cancelled:
        return True
    if not part.has_opened:
        return False  # It was still waiting for its dependencies.
    may_have_awaited_its_turn = part.spec.retry_of and part.array.max_concurrent
    return not may_have_awaited_its_turn


def _incomplete(array_id: bytes) -> NotFound:
    return NotFound(f"part of sweep {id_text(array_id)} was deleted or is on a scheduler that is offline")


def _counted_as(state: TaskState) -> str:
    """Return the COUNTED_STATES bucket for a state. For example, `timed_out` counts as "failed"."""
    if state.word in COUNTED:
        return state.word
    if state.is_final:
        return "failed"
    return "running" if state is TaskState.CANCELLING else "queued"


_COUNTED_AS = {int(state): _counted_as(state) for state in TaskState}
