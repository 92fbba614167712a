"""The entries of arrays, counted as they come, move and end. The entries of one array are a family: their ids begin
alike.

Entries can be here without their array, after a merge that broke off. They run like any other tasks.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from taskd.core.tasks.arrays import ARRAY_PREFIX_BYTES, Entries, array_prefix_of, number_of
from taskd.core.tasks.spec import SUCCEEDED, TaskState
from taskd.core.tasks.task import Task


class ArrayCount(Struct, eq=False):
    """The entries of one array."""

    id: bytes
    counts: list[int]  # of its rows, by state
    open: set[int] = set()  # the numbers of unfinished ones
    array: Task | None = None  # while it is open
    entries: Entries | None = None  # makes new ones
    # Numbers that still need a row; None until it is known which. `position`: the last one that was taken.
    numbers: Iterator[int] | None = None
    _coming: int | None = None  # out of them
    position: int = -1
    strangers: set[int] = set()  # numbers behind the position that have got a row in another way
    to_cancel: list[int] | None = None  # once the array is to be cancelled
    is_reading: bool = False  # about its rows on the disk

    def needs(self, numbers: Iterator[int], position: int) -> None:
        """These numbers need a row, except those that have got one since all up to `position` were looked at."""
        self.numbers = numbers
        self.position = position
        self.strangers = {number for number in self.strangers if number > position}
        self._coming = next(numbers, None)

    def next(self) -> int | None:
        """The next number that needs a row; None if there is none."""
        assert self.numbers is not None
        while self._coming in self.strangers:
            self.strangers.remove(self._coming)
            self._coming = next(self.numbers, None)
        return self._coming

    def take(self, number: int) -> None:
        """The next number gets its row now."""
        assert self.numbers is not None
        self.position = number
        self._coming = next(self.numbers, None)


class ArrayCounts:
    """Those of one reign. In `stirred` are those that arrays.py has to look at, because something has changed."""

    def __init__(self) -> None:
        self._all: dict[bytes, ArrayCount] = {}
        self.stirred: dict[ArrayCount, None] = {}
        self.expected: set[bytes] = set()  # families whose array has not ended, whether or not it is open yet

    def get(self, task_id: bytes) -> ArrayCount | None:
        """The family of an array or entry."""
        return self._all.get(array_prefix_of(task_id))

    def with_array(self) -> list[tuple[ArrayCount, Task]]:
        """Those whose array is open, with it."""
        return [(family, family.array) for family in self._all.values() if family.array is not None]

    def mark_dirty(self, family_id: bytes) -> ArrayCount:
        """The family with this id. Something has changed in it."""
        family = self._all.get(family_id)
        if family is None:
            family = self._all[family_id] = ArrayCount(family_id, [0] * (max(TaskState) + 1))
        self.stirred[family] = None
        return family

    def open(self, array: Task) -> None:
        """An array is open from now on."""
        family = self.mark_dirty(array_prefix_of(array.id))
        family.array, family.entries = array, Entries(array.id, array.spec)

    def close(self, array: Task) -> None:
        """An array is not open any more."""
        family = self.mark_dirty(array_prefix_of(array.id))
        family.array = family.entries = None
        self.expected.discard(family.id)

    def forget(self, family: ArrayCount) -> None:
        """It has no array here and no unfinished entry."""
        del self._all[family.id]

    def enter(self, task_id: bytes, state: TaskState) -> None:
        """An entry has got a row, or comes back with another state."""
        family = self.mark_dirty(task_id[:ARRAY_PREFIX_BYTES])
        number = number_of(task_id)
        family.counts[state] += 1
        if state < SUCCEEDED:
            family.open.add(number)
        if number > family.position:
            family.strangers.add(number)

    def leave(self, task_id: bytes, state: TaskState) -> None:
        """An entry is not in this state any more. It comes back with another one, or was purged."""
        family = self.mark_dirty(task_id[:ARRAY_PREFIX_BYTES])
        family.counts[state] -= 1
        family.open.discard(number_of(task_id))

    def move(self, task_id: bytes, before: TaskState, state: TaskState) -> None:
        family = self._all[task_id[:ARRAY_PREFIX_BYTES]]
        family.counts[before] -= 1
        family.counts[state] += 1
        if state >= SUCCEEDED:
            family.open.discard(number_of(task_id))
            self.stirred[family] = None
