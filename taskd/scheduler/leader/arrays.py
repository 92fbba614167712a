"""Writes the entries of open arrays, some thousands ahead of the workers, and ends arrays when all entries have ended.

No counter is stored; a new leader computes them from the rows. At the end of an array its rows are counted again.
Entries that never got a row, because a leader or a merge was interrupted, are written then.

A *tally* holds the counts of one array (array_counts.py). A *dirty* tally is looked at when the turn ends.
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

# The most unfinished entries of one array. This many tasks of one class stay in memory (settings.window).
WINDOW = 8000
BATCH = 1000  # Entries that are written, or cancelled, in one turn.


class Progress(Struct, frozen=True):
    """The progress of an array. `to_come` counts the entries that have no row yet."""

    total: int
    to_come: int
    queued: int
    running: int
    succeeded: int
    failed: int
    cancelled: int


class Arrays:
    """The open arrays of one term. `cancel` cancels tasks by their ids. `room` returns how many entries of an owner may
    be written now, or None while arrays must not change."""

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
        """How far an open array is."""
        tally = self._array_counts.get(array)
        if tally is None or tally.array is None:
            return None
        return progress_of(tally.array.spec, tally.counts)

    def progress_text(self, array: bytes) -> str:
        """How far an open array is, in words."""
        progress = self.progress(array)
        if progress is None:
            return "its tasks are being counted"
        text = running_text(progress.running, progress.to_come + progress.queued)
        if names := self._failing_workers.names_for(array):
            text += f"; excluded because its last tasks failed there: {names}"
        return text

    def first_waiting(self, array: bytes) -> bytes | None:
        """The id of the lowest entry that has a row and does not run. None if there is none.

        If the array has no unfinished row, as in its first moments, this is the entry that is about to get one.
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
        """Read how far each array has come, then call `then`."""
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
        """Count the entries that have a row, then call `then` if the array is still open."""

        def found(event: EntriesRead, now: float) -> None:
            tally.is_reading = False
            self._array_counts.dirty[tally] = None
            if tally.array is not None:
                then(tally, tally.array, event, now)

        tally.is_reading = True
        self._context.after_commit(lambda now: self._context.read(lambda call: ReadEntries(call, array.id), found))

    def _restore_progress(self, tally: ArrayCount, array: Task, event: EntriesRead, now: float) -> None:
        """Restore an array's progress from its rows: how many entries have ended, and with which number to continue."""
        assert array.spec.array is not None
        for state, count in event.counts.items():
            if state >= SUCCEEDED:
                tally.counts[state] = count
        last = -1 if event.last is None else event.last
        tally.set_unwritten(numbers_from(array.spec.array, last + 1), last)

    # -- Each turn -----------------------------------------------------------------------------------------------------

    def end_turn(self, now: float) -> None:
        """At the end of a turn: write the next entries, and finish complete arrays."""
        dirty = self._array_counts.dirty
        writes_left = BATCH
        # The end of an entry makes room in each array of its sweep.
        due = {other: None for tally in dirty for other in self._array_counts.sharing_limit(tally)}
        dirty.update(due)
        for tally in due:
            array = tally.array
            if tally.is_reading:
                del dirty[tally]  # The end of the read marks the array as dirty again.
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
        """Write as many further entries as the array's limit allows, but at most `count_max`. Returns how many.

        When all entries have been written and have ended, this starts the final count of their rows.
        """
        array_spec = array.spec.array
        assert array_spec is not None
        if tally.numbers is None:  # The array came from another scheduler.
            self._read_entry_counts(tally, array, self._restore_progress)
            return 0
        # Deferred entries do not count, or a dead machine would stall the sweep.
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
            return written  # An item could not be read. The array stays dirty, so that `end_turn` ends it early.
        if tally.peek_unwritten() is None and not tally.unfinished:
            self._read_entry_counts(tally, array, self._on_final_count)
        elif tally.peek_unwritten() is None or written >= room:
            del self._array_counts.dirty[tally]  # The array is marked as dirty again when its next entry ends.
        return written

    def _write(self, tally: ArrayCount, array: Task, number: int, now: float) -> None:
        """Create the task for the entry `number`. If its item cannot be read, cancel the whole array."""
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

    # -- Entries without a row -----------------------------------------------------------------------------------------

    def write_absent(self, ids: Iterable[bytes], now: float) -> None:
        """Write a row for each of these ids that is an entry of an open array. The ids have no rows yet. A worker may
        report the result of such an entry because another leader was further ahead, or a client may cancel the
        entry."""
        for task_id in ids:
            tally = self._array_counts.get(task_id) if is_entry(task_id) else None
            array = tally.array if tally is not None else None
            if tally is None or array is None or array.spec.array is None:
                continue
            number = number_of(task_id)
            if has_number(array.spec.array, number):
                self._write(tally, array, number, now)

    # -- The end -------------------------------------------------------------------------------------------------------

    def _on_final_count(self, tally: ArrayCount, array: Task, event: EntriesRead, now: float) -> None:
        """Finish the array if the final count shows a row for each entry. Otherwise find the gaps."""
        if tally.unfinished or array.record.cancel_wanted:
            return
        assert array.spec.array is not None
        tally.counts = [event.counts.get(state, 0) for state in range(len(tally.counts))]
        if sum(tally.counts) >= count_of(array.spec.array):
            self._finish(tally, array, now)
        else:
            self._find_missing(tally, array)

    def _find_missing(self, tally: ArrayCount, array: Task) -> None:
        """Scan the stored ids of an array's entries, and arrange for the entries without a row to be written."""
        assert array.spec.array is not None
        expected = numbers_from(array.spec.array, 0)
        missing: list[int] = []
        tally.is_reading = True
        tally.written_ahead.clear()
        tally.set_unwritten(iter(()), -1)  # Entries that get a row during the read are noted in `written_ahead`.

        def on_ids(event: IdsRead, now: float) -> None:
            """Compare one page of stored ids with the expected numbers.

            Both ascend, so each skipped number is missing.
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
            tally.set_unwritten(chain(missing, expected), -1)  # The numbers after the last stored id are missing too.
            self._array_counts.dirty[tally] = None

        def read_ids(after: bytes) -> None:
            self._context.read(lambda call: ReadIds(call, after), on_ids)

        read_ids(tally.prefix)

    def _end_early(self, tally: ArrayCount, array: Task, now: float) -> None:
        """Cancel the unfinished entries in batches, because the array was cancelled or too many entries have failed."""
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
        """Whether more entries have failed than the array's `max_failures` allows."""
        assert array.spec.array is not None
        most = array.spec.array.max_failures
        return most is not None and _failed_count(tally.counts) > most

    def _finish(self, tally: ArrayCount, array: Task, now: float) -> None:
        """End an array, with the state that follows from its entries, and with their counts as the reason."""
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
    """How far an array is, from the number of its rows in each state."""
    assert spec.array is not None
    total = count_of(spec.array)
    written = sum(counts)
    failed = _failed_count(counts)
    running = counts[RUNNING] + counts[CANCELLING]
    succeeded = counts[SUCCEEDED]
    cancelled = counts[CANCELLED]
    queued = written - running - succeeded - failed - cancelled
    return Progress(total, total - written, queued, running, succeeded, failed, cancelled)
