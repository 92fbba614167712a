"""Materializes the tasks of open arrays, a few thousand ahead of the workers, and finishes completed arrays.

No counters are stored; a new leader computes them from the rows. When an array is about to finish, its rows are counted
again, and any tasks that never got a row (because a leader or a merge was interrupted) are materialized then.

Each array's counters are in array_counts.py. Dirty counters are processed at the end of each tick.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import chain, takewhile

from msgspec import Struct

from taskd.core.effects import Log, ReadEntries, ReadIds
from taskd.core.events import EntriesRead, IdsRead, NewTask
from taskd.core.tasks.arrays import count_of, entry_id, has_number, is_entry, number_of, numbers_from
from taskd.core.tasks.spec import (
    CANCELLED,
    CANCELLING,
    DEFERRED,
    FAILED,
    FAILED_STATES,
    RUNNING,
    SUCCEEDED,
    TaskSpec,
    encode,
)
from taskd.core.tasks.sweeps import running_text
from taskd.core.tasks.task import Task
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.leader.array_counts import ArrayCount
from taskd.scheduler.leader.failing_workers import FailingWorkers
from taskd.scheduler.leader.lifecycle import TaskLifecycle

# The maximum unfinished tasks per array. This many tasks of one class stay in memory (settings.window).
WINDOW = 8000
BATCH = 1000  # Array tasks materialized or cancelled per tick.


class Progress(Struct, frozen=True):
    """An array's progress. `to_come` counts the unmaterialized tasks."""

    total: int
    to_come: int
    queued: int
    running: int
    succeeded: int
    failed: int
    cancelled: int


class Arrays:
    """Manages the open arrays of one term.

    `cancel` cancels tasks by ID. `task_capacity` returns how many array tasks an owner may materialize now, or None
    while arrays must not change.
    """

    def __init__(
        self,
        context: LeaderContext,
        lifecycle: TaskLifecycle,
        failing_workers: FailingWorkers,
        room: Callable[[str], int | None],
        cancel: Callable[[list[bytes], str, Callable[[list[bytes], float], None], float], None],
    ) -> None:
        self._context = context
        self._lifecycle = lifecycle
        self._array_counts = lifecycle.task_cache.array_counts
        self._failing_workers = failing_workers
        self._room_for_entries = room
        self._cancel = cancel

    def progress(self, array: bytes) -> Progress | None:
        """Return an open array's progress, or None if it is not open."""
        tally = self._array_counts.get(array)
        if tally is None or tally.array is None:
            return None
        return progress_of(tally.array.spec, tally.counts)

    def progress_text(self, array: bytes) -> str:
        """Describe an open array's progress for users."""
        progress = self.progress(array)
        if progress is None:
            return "its tasks are being counted"
        text = running_text(progress.running, progress.to_come + progress.queued)
        if names := self._failing_workers.names_for(array):
            text += f"; excluded because its last tasks failed there: {names}"
        return text

    def first_waiting(self, array: bytes) -> bytes | None:
        """Return the ID of the lowest-indexed materialized task that is not running, or None.

        If the array has no unfinished row, as when it has just opened, return the task that is about to get one.
        """
        tally = self._array_counts.get(array)
        if tally is None or tally.array is None:
            return None
        spec = tally.array.spec
        assert spec.array is not None
        if tally.numbers is None:  # The rows are being counted.
            return entry_id(array, next(numbers_from(spec.array, 0)))
        if not tally.unfinished and self._room_for_entries(spec.owner):
            coming = tally.peek_unwritten()
            if coming is not None:
                return entry_id(array, coming)
        for number in sorted(tally.unfinished):
            task = self._lifecycle.task_cache.tasks.get(entry_id(array, number))
            if task is None or task.state not in (RUNNING, CANCELLING):
                return entry_id(array, number)
        return None

    # -- At the start of a term ----------------------------------------------------------------------------------------

    def load(self, then: Callable[[float], None], now: float) -> None:
        """Restore each open array's progress from disk, then call `callback`."""
        arrays = self._array_counts.with_array()
        left = len(arrays)
        if not left:
            then(now)

        def found(tally: ArrayCount, array: Task, event: EntriesRead, now: float) -> None:
            nonlocal left
            self._restore_progress(tally, array, event, now)
            left -= 1
            if not left:
                then(now)

        for tally, array in arrays:
            self._read_entry_counts(tally, array, found)

    def _read_entry_counts(
        self, tally: ArrayCount, array: Task, then: Callable[[ArrayCount, Task, EntriesRead, float], None]
    ) -> None:
        """Count an array's materialized tasks, then call `callback` if the array is still open."""

        def found(event: EntriesRead, now: float) -> None:
            tally.is_reading = False
            self._array_counts.dirty[tally] = None
            if tally.array is not None:
                then(tally, tally.array, event, now)

        tally.is_reading = True
        self._context.after_commit(lambda now: self._context.read(lambda call: ReadEntries(call, array.id), found))

    def _restore_progress(self, tally: ArrayCount, array: Task, event: EntriesRead, now: float) -> None:
        """Restore an array's progress from its rows: how many tasks have finished, and the next index to
        materialize.
        """
        assert array.spec.array is not None
        for state, count in event.counts.items():
            if state >= SUCCEEDED:
                tally.counts[state] = count
        last = -1 if event.last is None else event.last
        tally.set_unwritten(numbers_from(array.spec.array, last + 1), last)

    # -- Each tick -----------------------------------------------------------------------------------------------------

    def end_turn(self, now: float) -> None:
        """At the end of a tick, materialize the next array tasks and finish completed arrays."""
        dirty = self._array_counts.dirty
        writes_left = BATCH
        # A finished task frees capacity in every array of its sweep.
        due = {other: None for tally in dirty for other in self._array_counts.sharing_limit(tally)}
        dirty.update(due)
        for tally in due:
            array = tally.array
            if tally.is_reading:
                del dirty[tally]  # The array is marked dirty again when the read completes.
            elif array is None:
                del dirty[tally]
                if not tally.unfinished:
                    self._array_counts.forget(tally)
            elif array.record.cancel_wanted or self._has_too_many_failures(tally, array):
                del dirty[tally]
                self._end_early(tally, array, now)
            elif (room := self._room_for_entries(array.spec.owner)) is not None:
                writes_left -= self._write_next(tally, array, min(writes_left, room), now)

    def _write_next(self, tally: ArrayCount, array: Task, count_max: int, now: float) -> int:
        """Materialize as many tasks as the array's limit allows, up to `count_max`. Returns how many.

        Once all tasks are materialized and finished, this starts the final count of their rows.
        """
        array_spec = array.spec.array
        assert array_spec is not None
        if tally.numbers is None:  # The array came from another scheduler.
            self._read_entry_counts(tally, array, self._restore_progress)
            return 0
        # Deferred tasks do not count, or a dead machine would stall the sweep.
        sharing = self._array_counts.sharing_limit(tally)
        unfinished = sum(len(other.unfinished) - other.counts[DEFERRED] for other in sharing)
        room = (array_spec.max_concurrent or WINDOW) - unfinished
        if room < BATCH and unfinished and not array_spec.max_concurrent:
            room = 0  # Wait until a whole batch can be written.
        written = 0
        while written < min(room, count_max):
            number = tally.peek_unwritten()
            if number is None or array.record.cancel_wanted:
                break
            tally.mark_written(number)
            self._write(tally, array, number, now)
            written += 1
        if array.record.cancel_wanted:
            return written  # An item could not be read. The array stays dirty, so that `end_turn` aborts it.
        if tally.peek_unwritten() is None and not tally.unfinished:
            self._read_entry_counts(tally, array, self._on_final_count)
        elif tally.peek_unwritten() is None or written >= room:
            del self._array_counts.dirty[tally]  # It is marked dirty again when its next task finishes.
        return written

    def _write(self, tally: ArrayCount, array: Task, number: int, now: float) -> None:
        """Create the array task with this index. If its item cannot be read, cancel the whole array."""
        assert tally.entries is not None
        now_utc = self._context.utc(now)
        try:
            spec = tally.entries.spec(number)
        except (ValueError, IndexError) as error:
            self._context.outbox.after_durable(
                Log("error", "array cancelled", {"task": array.id.hex(), "reason": str(error)})
            )
            self._lifecycle.cancel(array, now_utc)
            return
        self._lifecycle.accept(NewTask(entry_id(array.id, number), spec, encode(spec)), now_utc)

    # -- Unmaterialized tasks ------------------------------------------------------------------------------------------

    def write_absent(self, ids: Iterable[bytes], now: float) -> None:
        """Materialize those of `ids` that belong to an open array. None of them may have a row yet.

        A worker may report such a task's result because another leader was further ahead, or a client may cancel it.
        """
        for task_id in ids:
            tally = self._array_counts.get(task_id) if is_entry(task_id) else None
            array = tally.array if tally is not None else None
            if tally is None or array is None or array.spec.array is None:
                continue
            number = number_of(task_id)
            if has_number(array.spec.array, number):
                self._write(tally, array, number, now)

    # -- Finishing -----------------------------------------------------------------------------------------------------

    def _on_final_count(self, tally: ArrayCount, array: Task, event: EntriesRead, now: float) -> None:
        """Finish the array if the final count shows a row for every task. Otherwise find the gaps."""
        if tally.unfinished or array.record.cancel_wanted:
            return
        assert array.spec.array is not None
        tally.counts = [event.counts.get(state, 0) for state in range(len(tally.counts))]
        if sum(tally.counts) >= count_of(array.spec.array):
            self._finish(tally, array, now)
        else:
            self._find_missing(tally, array)

    def _find_missing(self, tally: ArrayCount, array: Task) -> None:
        """Scan the stored IDs of an array's tasks, and queue those without a row to be materialized."""
        assert array.spec.array is not None
        expected = numbers_from(array.spec.array, 0)
        missing: list[int] = []
        tally.is_reading = True
        tally.written_ahead.clear()
        tally.set_unwritten(iter(()), -1)  # Tasks materialized during the read are tracked in `materialized_ahead`.

        def on_ids(event: IdsRead, now: float) -> None:
            """Compare one page of stored IDs with the expected indexes.

            Both ascend, so every skipped index is missing.
            """
            for task_id in event.ids:
                if not task_id.startswith(tally.prefix):
                    break
                missing.extend(takewhile(number_of(task_id).__ne__, expected))
            else:
                if event.after is not None:
                    read_ids(event.after)
                    return
            tally.is_reading = False
            tally.set_unwritten(chain(missing, expected), -1)  # Indexes after the last stored ID are missing too.
            self._array_counts.dirty[tally] = None

        def read_ids(after: bytes) -> None:
            self._context.read(lambda call: ReadIds(call, after), on_ids)

        read_ids(tally.prefix)

    def _end_early(self, tally: ArrayCount, array: Task, now: float) -> None:
        """Cancel an array's unfinished tasks in batches, because it was cancelled or too many tasks failed."""
        self._lifecycle.cancel(array, self._context.utc(now))
        if tally.to_cancel is None:
            tally.to_cancel = list(tally.unfinished)
        if tally.to_cancel:
            part = tally.to_cancel[:BATCH]
            tally.to_cancel = tally.to_cancel[BATCH:]
            tally.is_reading = True

            def cancelled(found: list[bytes], now: float) -> None:
                tally.is_reading = False
                self._array_counts.dirty[tally] = None

            self._cancel([entry_id(array.id, number) for number in part], array.record.cancelled_by, cancelled, now)
        elif not tally.unfinished:
            self._finish(tally, array, now)

    def _has_too_many_failures(self, tally: ArrayCount, array: Task) -> bool:
        """Whether more tasks have failed than the array's `max_failures` allows."""
        assert array.spec.array is not None
        most = array.spec.array.max_failures
        return most is not None and _failed_count(tally.counts) > most

    def _finish(self, tally: ArrayCount, array: Task, now: float) -> None:
        """Finish an array, deriving its state from its tasks and using their counts as the reason."""
        progress = progress_of(array.spec, tally.counts)
        if progress.succeeded == progress.total:
            state = SUCCEEDED
        else:
            state = (
                CANCELLED if array.record.cancel_wanted and not self._has_too_many_failures(tally, array) else FAILED
            )
        counts = {
            "succeeded": progress.succeeded,
            "failed": progress.failed,
            "cancelled": progress.cancelled,
            "never started": progress.to_come,
        }
        parts = {word: f"{count} {word}" for word, count in counts.items() if count}
        if where := self._failing_workers.where_failed(array.id, progress.succeeded, progress.failed):
            parts["failed"] += f", {where}"
        reason = ", ".join(parts.values())
        self._lifecycle.finish(array, state, self._context.utc(now), reason, "broken_workers" if where else "")


def _failed_count(counts: Sequence[int]) -> int:
    return sum(counts[state] for state in FAILED_STATES)


def progress_of(spec: TaskSpec, counts: Sequence[int]) -> Progress:
    """Compute an array's progress from its row counts by state."""
    assert spec.array is not None
    total = count_of(spec.array)
    written = sum(counts)
    failed = _failed_count(counts)
    running = counts[RUNNING] + counts[CANCELLING]
    succeeded = counts[SUCCEEDED]
    cancelled = counts[CANCELLED]
    queued = written - running - succeeded - failed - cancelled
    return Progress(total, total - written, queued, running, succeeded, failed, cancelled)
