"""Counts the entries of each array by state. The ids of the entries of one array have a common prefix.

After an interrupted merge, entries can exist without their array. They run like any other tasks.

An array is *open* from its start until all its entries have ended. Its entries get their rows gradually.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from taskd.core.tasks.arrays import ARRAY_PREFIX_BYTES, Entries, array_prefix_of, number_of
from taskd.core.tasks.spec import DEFERRED, SUCCEEDED, TaskState
from taskd.core.tasks.task import Task


class ArrayCount(Struct, eq=False):
    """The entries of one array."""

    prefix: bytes  # the common prefix of the ids of the entries
    counts: list[int]  # the number of entries that have a row, by state
    unfinished: set[int] = set()  # the numbers of unfinished entries
    array: Task | None = None  # the array's own task, while the array is open
    entries: Entries | None = None  # makes the specs of new entries
    limited_sweep: bytes = b""  # the id of the sweep, if its arrays share a `max_concurrent`
    # The numbers that still need a row; None until they are known.
    numbers: Iterator[int] | None = None
    _next_number: int | None = None  # the next value of `numbers`
    position: int = -1  # the last number that was taken
    written_ahead: set[int] = set()  # numbers after the position that already have a row
    to_cancel: list[int] | None = None  # the numbers of the entries to cancel; None unless the array is being cancelled
    is_reading: bool = False  # whether a read or a cancellation of its entries is in progress

    def set_unwritten(self, numbers: Iterator[int], position: int) -> None:
        """Set the numbers that need a row. Numbers after `position` that have got a row meanwhile are skipped."""
        self.numbers = numbers
        self.position = position
        self.written_ahead = {number for number in self.written_ahead if number > position}
        self._next_number = next(numbers, None)

    def peek_unwritten(self) -> int | None:
        """The next entry number that needs a row; None if no number is left."""
        assert self.numbers is not None
        while self._next_number in self.written_ahead:
            self.written_ahead.remove(self._next_number)
            self._next_number = next(self.numbers, None)
        return self._next_number

    def mark_written(self, number: int) -> None:
        """Record that the entry `number`, which `peek_unwritten` returned, gets its row now."""
        assert self.numbers is not None
        self.position = number
        self._next_number = next(self.numbers, None)


class ArrayCounts:
    """The counts of all arrays. `dirty` holds the counts that have changed since arrays.py last looked."""

    def __init__(self) -> None:
        self._by_prefix: dict[bytes, ArrayCount] = {}
        self._by_limited_sweep: dict[bytes, dict[ArrayCount, None]] = {}  # of open arrays
        self.dirty: dict[ArrayCount, None] = {}
        self.unfinished_prefixes: set[bytes] = set()  # prefixes of unfinished arrays, whether or not they are open yet

    def get(self, task_id: bytes) -> ArrayCount | None:
        """The counts for an array, given its id or the id of an entry."""
        return self._by_prefix.get(array_prefix_of(task_id))

    def with_array(self) -> list[tuple[ArrayCount, Task]]:
        """The counts of each open array, with the array."""
        return [(tally, tally.array) for tally in self._by_prefix.values() if tally.array is not None]

    def sharing_limit(self, tally: ArrayCount) -> list[ArrayCount]:
        """`tally`, and the counts of the other open arrays that share its sweep's `max_concurrent`; newest first."""
        sharing = {tally, *self._by_limited_sweep.get(tally.limited_sweep, ())}
        return sorted(sharing, key=lambda other: other.prefix, reverse=True)

    def mark_dirty(self, prefix: bytes) -> ArrayCount:
        """Mark the counts for this array prefix as changed, and return them. They are created if needed."""
        tally = self._by_prefix.get(prefix)
        if tally is None:
            state_count = max(TaskState) + 1
            tally = ArrayCount(prefix, [0] * state_count)
            self._by_prefix[prefix] = tally
        self.dirty[tally] = None
        return tally

    def open(self, array: Task) -> None:
        """Attach an array that has become open to its counts, so that its entries can be written."""
        tally = self.mark_dirty(array_prefix_of(array.id))
        tally.array = array
        tally.entries = Entries(array.id, array.spec)
        if array.spec.array is not None and array.spec.array.max_concurrent:
            tally.limited_sweep = array.spec.array.sweep or array.id
            self._by_limited_sweep.setdefault(tally.limited_sweep, {})[tally] = None

    def close(self, array: Task) -> None:
        """Detach an array that is no longer open from its counts, and from the `max_concurrent` limit of its sweep."""
        tally = self.mark_dirty(array_prefix_of(array.id))
        tally.array = None
        tally.entries = None
        self.unfinished_prefixes.discard(tally.prefix)
        sharing = self._by_limited_sweep.get(tally.limited_sweep, {})
        sharing.pop(tally, None)
        if not sharing:
            self._by_limited_sweep.pop(tally.limited_sweep, None)

    def forget(self, tally: ArrayCount) -> None:
        """Drop counts that have no open array and no unfinished entry."""
        del self._by_prefix[tally.prefix]

    def add_entry(self, task_id: bytes, state: TaskState) -> None:
        """Count an entry in this state, because the entry has got a row or has changed its state."""
        tally = self.mark_dirty(task_id[:ARRAY_PREFIX_BYTES])
        number = number_of(task_id)
        tally.counts[state] += 1
        if state < SUCCEEDED:
            tally.unfinished.add(number)
        if number > tally.position:
            tally.written_ahead.add(number)

    def remove_entry(self, task_id: bytes, state: TaskState) -> None:
        """Stop counting an entry in this state, because the entry changes its state or was purged."""
        tally = self.mark_dirty(task_id[:ARRAY_PREFIX_BYTES])
        tally.counts[state] -= 1
        tally.unfinished.discard(number_of(task_id))

    def move(self, task_id: bytes, before: TaskState, state: TaskState) -> None:
        """Count an entry's change of state.

        Its end or deferral marks the array as dirty, because that makes room for another entry.
        """
        tally = self._by_prefix[task_id[:ARRAY_PREFIX_BYTES]]
        tally.counts[before] -= 1
        tally.counts[state] += 1
        if state >= SUCCEEDED:
            tally.unfinished.discard(number_of(task_id))
            self.dirty[tally] = None
        elif state is DEFERRED:
            self.dirty[tally] = None
