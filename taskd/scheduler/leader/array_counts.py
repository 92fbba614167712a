"""Counts each array's tasks by state. The IDs of one array's tasks share a prefix.

After an interrupted merge, array tasks can exist without their array. They run like any other tasks.

An array is open from its start until all its tasks have finished. Its tasks are materialized (given rows) gradually.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from taskd.core.tasks.arrays import ARRAY_PREFIX_BYTES, Entries, array_prefix_of, number_of
from taskd.core.tasks.spec import DEFERRED, SUCCEEDED, TaskState
from taskd.core.tasks.task import Task


class ArrayCount(Struct, eq=False):
    """The counters and materialization progress of one array."""

    prefix: bytes  # the ID prefix shared by the array's tasks
    counts: list[int]  # materialized tasks, by state
    unfinished: set[int] = set()  # the indexes of unfinished tasks
    array: Task | None = None  # the array's own task, while the array is open
    entries: Entries | None = None  # builds the specs of new array tasks
    limited_sweep: bytes = b""  # the ID of the sweep, if its arrays share a `max_concurrent`
    # The indexes that still need a row; None until they are known.
    numbers: Iterator[int] | None = None
    _next_number: int | None = None  # the next value of `pending_indexes`
    position: int = -1  # the last index that was taken
    written_ahead: set[int] = set()  # indexes after `position` that already have a row
    to_cancel: list[int] | None = None  # the indexes of the tasks to cancel; None unless the array is being cancelled
    is_reading: bool = False  # whether a read or cancellation of its tasks is in progress

    def set_unwritten(self, numbers: Iterator[int], position: int) -> None:
        """Set the indexes that need a row. Those after `position` that got one in the meantime are skipped."""
        self.numbers = numbers
        self.position = position
        self.written_ahead = {number for number in self.written_ahead if number > position}
        self._next_number = next(numbers, None)

    def peek_unwritten(self) -> int | None:
        """Return the next index that needs a row, or None if none is left."""
        assert self.numbers is not None
        while self._next_number in self.written_ahead:
            self.written_ahead.remove(self._next_number)
            self._next_number = next(self.numbers, None)
        return self._next_number

    def mark_written(self, number: int) -> None:
        """Record that `index`, which `peek_unmaterialized` returned, is getting its row now."""
        assert self.numbers is not None
        self.position = number
        self._next_number = next(self.numbers, None)


class ArrayCounts:
    """The counters of all arrays. `dirty` holds those that changed since arrays.py last processed them."""

    def __init__(self) -> None:
        self._by_prefix: dict[bytes, ArrayCount] = {}
        self._by_limited_sweep: dict[bytes, dict[ArrayCount, None]] = {}  # of open arrays
        self.dirty: dict[ArrayCount, None] = {}
        self.unfinished_prefixes: set[bytes] = set()  # prefixes of unfinished arrays, whether or not they are open yet

    def get(self, task_id: bytes) -> ArrayCount | None:
        """Return an array's counters, given its ID or the ID of one of its tasks."""
        return self._by_prefix.get(array_prefix_of(task_id))

    def with_array(self) -> list[tuple[ArrayCount, Task]]:
        """Return (counters, array) for each open array."""
        return [(tally, tally.array) for tally in self._by_prefix.values() if tally.array is not None]

    def sharing_limit(self, tally: ArrayCount) -> list[ArrayCount]:
        """Return the counters of this and all other open arrays under the same `max_concurrent`, newest first."""
        sharing = {tally, *self._by_limited_sweep.get(tally.limited_sweep, ())}
        return sorted(sharing, key=lambda other: other.prefix, reverse=True)

    def mark_dirty(self, prefix: bytes) -> ArrayCount:
        """Mark the counters for this array prefix as changed and return them, creating them if necessary."""
        tally = self._by_prefix.get(prefix)
        if tally is None:
            state_count = max(TaskState) + 1
            tally = ArrayCount(prefix, [0] * state_count)
            self._by_prefix[prefix] = tally
        self.dirty[tally] = None
        return tally

    def open(self, array: Task) -> None:
        """Attach a newly opened array to its counters, so that its tasks can be materialized."""
        tally = self.mark_dirty(array_prefix_of(array.id))
        tally.array = array
        tally.entries = Entries(array.id, array.spec)
        if array.spec.array is not None and array.spec.array.max_concurrent:
            tally.limited_sweep = array.spec.array.sweep or array.id
            self._by_limited_sweep.setdefault(tally.limited_sweep, {})[tally] = None

    def close(self, array: Task) -> None:
        """Detach an array that is no longer open from its counters and from its sweep's `max_concurrent` limit."""
        tally = self.mark_dirty(array_prefix_of(array.id))
        tally.array = None
        tally.entries = None
        self.unfinished_prefixes.discard(tally.prefix)
        sharing = self._by_limited_sweep.get(tally.limited_sweep, {})
        sharing.pop(tally, None)
        if not sharing:
            self._by_limited_sweep.pop(tally.limited_sweep, None)

    def forget(self, tally: ArrayCount) -> None:
        """Drop counters that have no open array and no unfinished task."""
        del self._by_prefix[tally.prefix]

    def add_entry(self, task_id: bytes, state: TaskState) -> None:
        """Count an array task in this state, because it was materialized or changed state."""
        tally = self.mark_dirty(task_id[:ARRAY_PREFIX_BYTES])
        number = number_of(task_id)
        tally.counts[state] += 1
        if state < SUCCEEDED:
            tally.unfinished.add(number)
        if number > tally.position:
            tally.written_ahead.add(number)

    def remove_entry(self, task_id: bytes, state: TaskState) -> None:
        """Stop counting an array task in this state, because it is changing state or was purged."""
        tally = self.mark_dirty(task_id[:ARRAY_PREFIX_BYTES])
        tally.counts[state] -= 1
        tally.unfinished.discard(number_of(task_id))

    def move(self, task_id: bytes, before: TaskState, state: TaskState) -> None:
        """Count an array task's state change.

        Finishing or being deferred marks the array as dirty, because it frees capacity for another task.
        """
        tally = self._by_prefix[task_id[:ARRAY_PREFIX_BYTES]]
        tally.counts[before] -= 1
        tally.counts[state] += 1
        if state >= SUCCEEDED:
            tally.unfinished.discard(number_of(task_id))
            self.dirty[tally] = None
        elif state is DEFERRED:
            self.dirty[tally] = None
