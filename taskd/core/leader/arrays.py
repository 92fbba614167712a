"""Writes the entries of open arrays, some thousands ahead of the workers, and ends arrays when all entries have ended.

Nothing is counted on disk: each counter follows from rows. So a new leader reads where to go on. At its end an array's
rows are counted: numbers that never got a row, because a leader or a merge broke off, are written then.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import chain, takewhile

from msgspec import Struct

from taskd.core.context import LeaderContext
from taskd.core.effects import Log, ReadEntries, ReadIds
from taskd.core.events import EntriesRead, IdsRead, NewTask
from taskd.core.leader.array_counts import ArrayCount
from taskd.core.leader.exclusion import Exclusions
from taskd.core.leader.lifecycle import TaskLifecycle
from taskd.core.tasks.arrays import count_of, entry_id, has_number, is_entry, number_of, numbers_from
from taskd.core.tasks.spec import CANCELLED, CANCELLING, FAILED, RUNNING, SUCCEEDED, TaskSpec, encode
from taskd.core.tasks.task import Task

WINDOW = 8000  # Unfinished entries of an array at most. So many of one shape stay in memory (settings.window).
BATCH = 1000  # Entries that are written, or cancelled, in one turn.


class Progress(Struct, frozen=True):
    """How far an array is. `to_come`: entries that have no row yet."""

    total: int
    to_come: int
    queued: int
    running: int
    succeeded: int
    failed: int
    cancelled: int


class Arrays:
    """Those of one reign. `cancel` cancels tasks by their ids. `room`: how many entries of an owner may be written
    now; None while nothing of arrays may be decided."""

    def __init__(
        self,
        context: LeaderContext,
        lifecycle: TaskLifecycle,
        exclusions: Exclusions,
        room: Callable[[str], int | None],
        cancel: Callable[[list[bytes], Callable[[list[bytes], float], None], float], None],
    ) -> None:
        self._context = context
        self._lifecycle = lifecycle
        self._array_counts = lifecycle.task_cache.array_counts
        self._exclusions = exclusions
        self._room = room
        self._cancel = cancel

    def progress(self, array: bytes) -> Progress | None:
        """How far an open array is."""
        family = self._array_counts.get(array)
        return None if family is None or family.array is None else progress_of(family.array.spec, family.counts)

    def text(self, array: bytes) -> str:
        """How far an open array is, in words."""
        progress = self.progress(array)
        if progress is None:
            return "its entries are being counted"
        left = progress.to_come + progress.queued
        text = f"{progress.running:,} of its tasks are running, {left:,} are waiting"
        if names := self._exclusions.names_for(array):
            text += f"; excluded because its tasks only failed there: {names}"
        return text

    # -- At the beginning of a reign -----------------------------------------------------------------------------------

    def load(self, then: Callable[[float], None], now: float) -> None:
        """Find out where to go on with each array, then go on."""
        arrays = self._array_counts.with_array()
        left = len(arrays)
        if not left:
            then(now)

        def found(family: ArrayCount, array: Task, event: EntriesRead, now: float) -> None:
            nonlocal left
            self._found_last(family, array, event, now)
            left -= 1
            if not left:
                then(now)

        for family, array in arrays:
            self._read(family, array, found)

    def _read(
        self, family: ArrayCount, array: Task, then: Callable[[ArrayCount, Task, EntriesRead, float], None]
    ) -> None:
        """Have the entries counted that have a row, then go on if the array is still open."""

        def found(event: EntriesRead, now: float) -> None:
            family.is_reading = False
            self._array_counts.stirred[family] = None
            if family.array is not None:
                then(family, family.array, event, now)

        family.is_reading = True
        self._context.after_commit(lambda now: self._context.read(lambda call: ReadEntries(call, array.id), found))

    def _found_last(self, family: ArrayCount, array: Task, event: EntriesRead, now: float) -> None:
        """How many entries have ended, and which one was written last."""
        assert array.spec.array is not None
        for state, count in event.counts.items():
            if state >= SUCCEEDED:
                family.counts[state] = count
        last = -1 if event.last is None else event.last
        family.needs(numbers_from(array.spec.array, last + 1), last)

    # -- Each turn -----------------------------------------------------------------------------------------------------

    def end_turn(self, now: float) -> None:
        """At the end of a turn: write the next entries, and end what is complete."""
        stirred = self._array_counts.stirred
        left = BATCH
        for family in list(stirred):
            array = family.array
            if family.is_reading:
                del stirred[family]  # It comes back with the answer.
            elif array is None:
                del stirred[family]
                if not family.open:
                    self._array_counts.forget(family)
            elif array.record.cancel_wanted or self._has_failed(family, array):
                del stirred[family]
                self._end_early(family, array, now)
            elif (room := self._room(array.spec.owner)) is not None:
                left -= self._write_next(family, array, min(left, room), now)

    def _write_next(self, family: ArrayCount, array: Task, left: int, now: float) -> int:
        """Write the next entries, `left` at most. Returns how many."""
        wanted = array.spec.array
        assert wanted is not None
        if family.numbers is None:  # It came from another scheduler.
            self._read(family, array, self._found_last)
            return 0
        free = (wanted.at_once or WINDOW) - len(family.open)
        if free < BATCH and family.open and not wanted.at_once:
            free = 0  # Soon, many together.
        count = 0
        while count < min(free, left) and (number := family.next()) is not None and not array.record.cancel_wanted:
            family.take(number)
            self._write(family, array, number, now)
            count += 1
        if array.record.cancel_wanted:
            pass  # An item could not be read.
        elif family.next() is None and not family.open:
            self._read(family, array, self._count)
        elif family.next() is None or count >= free:
            del self._array_counts.stirred[family]  # An entry that ends brings it back.
        return count

    def _write(self, family: ArrayCount, array: Task, number: int, now: float) -> None:
        assert family.entries is not None
        now_s = self._context.utc(now)
        try:
            spec = family.entries.spec(number)
        except (ValueError, IndexError) as error:
            self._context.outbox.after_durable(
                Log("error", "array cancelled", {"task": array.id.hex(), "reason": str(error)})
            )
            self._lifecycle.cancel(array, now_s)
            return
        self._lifecycle.accept(NewTask(entry_id(array.id, number), spec, encode(spec)), now_s)

    # -- Entries without a row -----------------------------------------------------------------------------------------

    def write_absent(self, ids: Iterable[bytes], now: float) -> None:
        """These tasks have no row: write those that are entries of open arrays. A worker may bring a result of one,
        because another leader was further; or a client wants to cancel it."""
        for task_id in ids:
            family = self._array_counts.get(task_id) if is_entry(task_id) else None
            array = family.array if family is not None else None
            if family is None or array is None or array.spec.array is None:
                continue
            number = number_of(task_id)
            if has_number(array.spec.array, number):
                self._write(family, array, number, now)

    # -- The end -------------------------------------------------------------------------------------------------------

    def _count(self, family: ArrayCount, array: Task, event: EntriesRead, now: float) -> None:
        """All numbers were written, and nothing is unfinished: whether each has a row."""
        if family.open or array.record.cancel_wanted:
            return
        assert array.spec.array is not None
        family.counts = [event.counts.get(state, 0) for state in range(len(family.counts))]
        if sum(family.counts) >= count_of(array.spec.array):
            self._finish(family, array, now)
        else:
            self._find_missing(family, array)

    def _find_missing(self, family: ArrayCount, array: Task) -> None:
        assert array.spec.array is not None
        wanted = numbers_from(array.spec.array, 0)
        missing: list[int] = []
        family.is_reading = True
        family.strangers.clear()
        family.needs(iter(()), -1)  # Those that get a row while we read are strangers.

        def found(event: IdsRead, now: float) -> None:
            for task_id in event.ids:
                if not task_id.startswith(family.id):
                    break
                missing.extend(takewhile(number_of(task_id).__ne__, wanted))
            else:
                if event.after is not None:
                    look(event.after)
                    return
            family.is_reading = False
            family.needs(chain(missing, wanted), -1)
            self._array_counts.stirred[family] = None

        def look(after: bytes) -> None:
            self._context.read(lambda call: ReadIds(call, after), found)

        look(family.id)

    def _end_early(self, family: ArrayCount, array: Task, now: float) -> None:
        """Somebody cancelled the array, or too many entries have failed: cancel the unfinished ones, part by part."""
        self._lifecycle.cancel(array, self._context.utc(now))
        if family.to_cancel is None:
            family.to_cancel = list(family.open)
        if family.to_cancel:
            part = family.to_cancel[:BATCH]
            family.to_cancel = family.to_cancel[BATCH:]
            family.is_reading = True

            def cancelled(found: list[bytes], now: float) -> None:
                family.is_reading = False
                self._array_counts.stirred[family] = None

            self._cancel([entry_id(array.id, number) for number in part], cancelled, now)
        elif not family.open:
            self._finish(family, array, now)

    def _has_failed(self, family: ArrayCount, array: Task) -> bool:
        """Whether more entries have failed than its owner allows."""
        assert array.spec.array is not None
        most = array.spec.array.max_failures
        return most is not None and _failed(family.counts) > most

    def _finish(self, family: ArrayCount, array: Task, now: float) -> None:
        progress = progress_of(array.spec, family.counts)
        if progress.succeeded == progress.total:
            state = SUCCEEDED
        else:
            state = CANCELLED if array.record.cancel_wanted and not self._has_failed(family, array) else FAILED
        counts = {
            "succeeded": progress.succeeded,
            "failed": progress.failed,
            "cancelled": progress.cancelled,
            "never started": progress.to_come,
        }
        parts = {word: f"{count} {word}" for word, count in counts.items() if count}
        if where := self._exclusions.where_failed(array.id, progress.succeeded, progress.failed):
            parts["failed"] += f", {where}"
        self._lifecycle.finish(array, state, self._context.utc(now), ", ".join(parts.values()))


def _failed(counts: Sequence[int]) -> int:
    return sum(counts[SUCCEEDED:]) - counts[SUCCEEDED] - counts[CANCELLED]


def progress_of(spec: TaskSpec, counts: Sequence[int]) -> Progress:
    """How far an array is, from the number of its rows in each state."""
    assert spec.array is not None
    total = count_of(spec.array)
    written = sum(counts)
    failed = _failed(counts)
    running = counts[RUNNING] + counts[CANCELLING]
    succeeded = counts[SUCCEEDED]
    cancelled = counts[CANCELLED]
    queued = written - running - succeeded - failed - cancelled
    return Progress(total, total - written, queued, running, succeeded, failed, cancelled)
