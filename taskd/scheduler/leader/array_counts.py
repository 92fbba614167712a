"""Counts each array's tasks by state. The IDs of one array's tasks share a prefix.

After an interrupted merge, array tasks can exist without their array. They run like any other tasks.

An array is open from its start until all its tasks have finished. Its tasks are materialized (given rows) gradually.
"""

from collections.abc import Iterator

from msgspec import Struct

from taskd.core.tasks.arrays import ARRAY_PREFIX_BYTES, ArrayTaskBuilder, array_task_id_prefix, array_task_index
from taskd.core.tasks.spec import DEFERRED, SUCCEEDED, TaskState
from taskd.core.tasks.task import Task


class ArrayCount(Struct, eq=False):
    """The counters and materialization progress of one array."""

    prefix: bytes  # the ID prefix shared by the array's tasks
    counts: list[int]  # materialized tasks, by state
    unfinished: set[int] = set()  # the indexes of unfinished tasks
    array: Task | None = None  # the array's own task, while the array is open
    builder: ArrayTaskBuilder | None = None  # builds the specs of new array tasks
    limited_sweep: bytes = b""  # the ID of the sweep, if its arrays share a `max_concurrent`
    # The indexes that still need a row; None until they are known.
    pending_indexes: Iterator[int] | None = None
    _next_index: int | None = None  # the next value of `pending_indexes`
    position: int = -1  # the last index that was materialized
    materialized_ahead: set[int] = set()  # indexes after `position` that already have a row
    to_cancel: list[int] | None = None  # the indexes of the tasks to cancel; None unless the array is being cancelled
    is_reading: bool = False  # whether a read or cancellation of its tasks is in progress

    def set_unmaterialized(self, pending_indexes: Iterator[int], position: int) -> None:
        """Reset the array's progress: `pending_indexes` yields the indexes whose task rows are still to be created.

        `position` is the last index that was materialized, or -1. Later indexes that got a row in the meantime are
        skipped.
        """
        self.pending_indexes = pending_indexes
        self.position = position
        self.materialized_ahead = {index for index in self.materialized_ahead if index > position}
        self._next_index = next(pending_indexes, None)

    def peek_unmaterialized(self) -> int | None:
        """Return the next index that needs a row, without consuming it, or None if none is left."""
        assert self.pending_indexes is not None
        while self._next_index in self.materialized_ahead:
            self.materialized_ahead.remove(self._next_index)
            self._next_index = next(self.pending_indexes, None)
        return self._next_index

    def mark_materialized(self, index: int) -> None:
        """Record that `index`, which `peek_unmaterialized` returned, is getting its row now."""
        assert self.pending_indexes is not None
        self.position = index
        self._next_index = next(self.pending_indexes, None)


class ArrayCounts:
    """The counters of all arrays. `dirty` holds those that changed since arrays.py last processed them."""

    def __init__(self) -> None:
        self._by_prefix: dict[bytes, ArrayCount] = {}
        self._by_limited_sweep: dict[bytes, dict[ArrayCount, None]] = {}  # of open arrays
        self.dirty: dict[ArrayCount, None] = {}
        self.unfinished_prefixes: set[bytes] = set()  # prefixes of unfinished arrays, whether or not they are open yet

    def get(self, task_id: bytes) -> ArrayCount | None:
        """Return an array's counters, given its ID or the ID of one of its tasks."""
        return self._by_prefix.get(array_task_id_prefix(task_id))

    def open_arrays(self) -> list[tuple[ArrayCount, Task]]:
        """Return (counters, array) for each array that has started and not yet finished."""
        return [
            (array_count, array_count.array)
            for array_count in self._by_prefix.values()
            if array_count.array is not None
        ]

    def sharing_limit(self, array_count: ArrayCount) -> list[ArrayCount]:
        """Return the counters of this and all other open arrays under the same `max_concurrent`, newest first."""
        sharing = {array_count, *self._by_limited_sweep.get(array_count.limited_sweep, ())}
        return sorted(sharing, key=lambda other: other.prefix, reverse=True)

    def mark_dirty(self, prefix: bytes) -> ArrayCount:
        """Mark the counters for this array prefix as changed and return them, creating them if necessary."""
        array_count = self._by_prefix.get(prefix)
        if array_count is None:
            state_count = max(TaskState) + 1
            array_count = ArrayCount(prefix, [0] * state_count)
            self._by_prefix[prefix] = array_count
        self.dirty[array_count] = None
        return array_count

    def open(self, array: Task) -> None:
        """Attach an open array to its counters, so that its tasks can be materialized.

        The arrays of a sweep share its `max_concurrent` limit.
        """
        array_count = self.mark_dirty(array_task_id_prefix(array.id))
        array_count.array = array
        array_count.builder = ArrayTaskBuilder(array.id, array.spec)
        if array.spec.array is not None and array.spec.array.max_concurrent:
            array_count.limited_sweep = array.spec.array.sweep or array.id
            self._by_limited_sweep.setdefault(array_count.limited_sweep, {})[array_count] = None

    def close(self, array: Task) -> None:
        """Detach an array that is no longer open from its counters and from its sweep's `max_concurrent` limit."""
        array_count = self.mark_dirty(array_task_id_prefix(array.id))
        array_count.array = None
        array_count.builder = None
        self.unfinished_prefixes.discard(array_count.prefix)
        sharing = self._by_limited_sweep.get(array_count.limited_sweep, {})
        sharing.pop(array_count, None)
        if not sharing:
            self._by_limited_sweep.pop(array_count.limited_sweep, None)

    def remove(self, array_count: ArrayCount) -> None:
        """Drop counters that have no open array and no unfinished task."""
        del self._by_prefix[array_count.prefix]

    def add_task(self, task_id: bytes, state: TaskState) -> None:
        """Count an array task in this state, because it was materialized or changed state."""
        array_count = self.mark_dirty(task_id[:ARRAY_PREFIX_BYTES])
        index = array_task_index(task_id)
        array_count.counts[state] += 1
        if state < SUCCEEDED:
            array_count.unfinished.add(index)
        if index > array_count.position:
            array_count.materialized_ahead.add(index)

    def remove_task(self, task_id: bytes, state: TaskState) -> None:
        """Stop counting an array task in this state, because it is changing state or was purged."""
        array_count = self.mark_dirty(task_id[:ARRAY_PREFIX_BYTES])
        array_count.counts[state] -= 1
        array_count.unfinished.discard(array_task_index(task_id))

    def move(self, task_id: bytes, before: TaskState, state: TaskState) -> None:
        """Count an array task's state change.

        A finished or deferred task frees capacity for another, so it marks the array as dirty.
        """
        array_count = self._by_prefix[task_id[:ARRAY_PREFIX_BYTES]]
        array_count.counts[before] -= 1
        array_count.counts[state] += 1
        if state >= SUCCEEDED:
            array_count.unfinished.discard(array_task_index(task_id))
            self.dirty[array_count] = None
        elif state is DEFERRED:
            self.dirty[array_count] = None
