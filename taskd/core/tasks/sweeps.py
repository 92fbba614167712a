"""Sweeps: an array together with all its retries.

Each index in a sweep has one current task: the one in the newest array that contains that index. See
docs/decisions/0047-array-tasks-are-ordinary-tasks.md.

The leader and the API each load the rows in their own way, but only this module interprets them.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from itertools import chain, pairwise

from taskd.core.tasks.arrays import NUMBER_MAX, entry_id, has_number, is_array
from taskd.core.tasks.spec import CANCELLED, OPEN, SUCCEEDED, decode_record, decode_spec
from taskd.protocol.messages import TaskRow


def linked_arrays(row: TaskRow) -> list[bytes]:
    """Return the arrays that an array or array task references. Following these leads to all arrays in its sweep."""
    spec = decode_spec(row.spec)
    ids = (spec.retry_of, row.retried_as) if spec.entry is None else (spec.entry.array,)
    return [task_id for task_id in ids if task_id and is_array(task_id)]


def running_text(running: int, waiting: int) -> str:
    """Describe a sweep's progress, for `taskd explain`."""
    return f"{running:,} of its tasks are running, {waiting:,} are waiting"


class SweepPart:
    """One array of a sweep."""

    def __init__(self, row: TaskRow) -> None:
        self.row = row
        self.id = row.id
        self.spec = decode_spec(row.spec)
        assert self.spec.array is not None
        self.array = self.spec.array

    @property
    def has_ended(self) -> bool:
        return self.row.state >= SUCCEEDED

    @property
    def was_cancelled(self) -> bool:
        """Whether the array was cancelled or is being cancelled.

        Only then can it finish with unmaterialized tasks.
        """
        return self.row.state == CANCELLED or decode_record(self.row.record).cancel_wanted

    @property
    def has_opened(self) -> bool:
        """Whether this finished array was ever open, as opposed to finishing while scheduled or waiting.

        An array that was open has its task counts as its `reason`.
        """
        record = decode_record(self.row.record)
        return bool(record.reason) and record.reason_code != "dependency"

    @property
    def first_entry(self) -> bytes:
        """The ID of the array task that is materialized first, and purged first."""
        first, _ = self.array.numbers[0]
        return entry_id(self.id, first)


class Sweep:
    """The sweep containing the array `array_id`. `rows` holds its row and all rows reachable via `linked_arrays`."""

    def __init__(self, array_id: bytes, rows: Mapping[bytes, TaskRow]) -> None:
        self.parts = _parts_of(array_id, rows)  # oldest first
        self.first = self.parts[0]
        self.newest = self.parts[-1]
        # If two leaders retried the same array, the retry that it does not reference needs a separate sweep ID.
        forks = [part for older, part in pairwise(self.parts) if older.row.retried_as != part.id]
        self.root = forks[-1] if forks else self.first  # the array that gives the sweep its ID
        self.id = self.root.id
        self.own_parts = self.parts[self.parts.index(self.root) :]  # the arrays for which this is `Sweep(array)`
        self.range_count = sum(len(part.array.numbers) for part in self.parts)
        self.has_all_arrays = not (self.first.spec.retry_of or self.newest.row.retried_as)
        self.unfinished = [part for part in self.parts if not part.has_ended]

    @cached_property
    def current(self) -> dict[SweepPart, list[range]]:
        """The index ranges of the current tasks, for each array that has any. Cost grows with `range_count`."""
        current: dict[SweepPart, list[range]] = {}
        for numbers, part in self._ranges(0, NUMBER_MAX):
            current.setdefault(part, []).append(numbers)
        return current

    def current_entries(self, part: SweepPart) -> Iterator[bytes]:
        return (entry_id(part.id, number) for number in chain.from_iterable(self.current[part]))

    def numbers(self, first: int = 0, last: int = NUMBER_MAX) -> Iterator[int]:
        """Iterate over the sweep's indexes from `first` to `last`, in order."""
        return chain.from_iterable(numbers for numbers, _ in self._ranges(first, last))

    def part_with(self, number: int) -> SweepPart:
        """Return the array that holds the current task for one of the sweep's indexes."""
        starts, holders = self._index
        part = holders[bisect_right(starts, number) - 1]
        assert part is not None, number
        return part

    def current_entry(self, number: int) -> bytes:
        return entry_id(self.part_with(number).id, number)

    def history(self, number: int) -> list[bytes]:
        """Return the IDs of all array tasks with this index, newest first."""
        return [entry_id(part.id, number) for part in reversed(self.parts) if has_number(part.array, number)]

    def retried_entries(self, part: SweepPart) -> Iterator[bytes]:
        """Yield the IDs of an array's tasks that were superseded by a retry."""
        for first, last in part.array.numbers:
            for numbers, holder in self._ranges(first, last):
                if holder is not part:
                    yield from (entry_id(part.id, number) for number in numbers)

    def deciding_part(self, unsuccessful: Sequence[SweepPart]) -> SweepPart:
        """Return the array whose state is reported as the state of the whole sweep.

        An unfinished array wins, preferably one that is open and not cancelled. Next is the last to finish of
        `unsuccessful` (the arrays with a current task that did not succeed), and otherwise the newest.
        """
        if self.unfinished:
            return max(self.unfinished, key=lambda part: (part.row.state == OPEN, not part.was_cancelled))
        return max(unsuccessful, key=lambda part: part.row.finished_s, default=self.newest)

    @cached_property
    def _index(self) -> tuple[list[int], list[SweepPart | None]]:
        """An interval map from each index to the array that holds its current task.

        `holders[i]` covers the indexes from `starts[i]` up to `starts[i + 1]`; None marks a gap. Arrays are inserted
        oldest first, so a retry overwrites the indexes that it repeats.
        """
        starts = [0, NUMBER_MAX + 1]
        holders: list[SweepPart | None] = [None, None]
        for part in self.parts:
            for first, last in part.array.numbers:
                low = bisect_left(starts, first)
                high = bisect_right(starts, last + 1)
                holders[low:high] = [part, holders[high - 1]]
                starts[low:high] = [first, last + 1]
        return starts, holders

    def _ranges(self, first: int, last: int) -> Iterator[tuple[range, SweepPart]]:
        """Yield the sweep's indexes from `first` to `last` as ranges, each with the array that is current for it."""
        starts, holders = self._index
        for index in range(bisect_right(starts, first) - 1, bisect_right(starts, last)):
            if (part := holders[index]) is not None:
                yield range(max(first, starts[index]), min(last + 1, starts[index + 1])), part


def _parts_of(array_id: bytes, rows: Mapping[bytes, TaskRow]) -> list[SweepPart]:
    """Return all arrays of the sweep that `array_id` belongs to, oldest first.

    The links are followed forward to the newest retry, and from there back to the first array. Both loops stop at an
    array that they have already seen, because corrupt rows could form a cycle.
    """
    passed = {array_id}
    while (later := rows[array_id].retried_as) in rows and later not in passed:
        passed.add(later)
        array_id = later
    parts: dict[bytes, SweepPart] = {}
    while array_id in rows and array_id not in parts:
        parts[array_id] = SweepPart(rows[array_id])
        array_id = parts[array_id].spec.retry_of
    return list(reversed(parts.values()))
