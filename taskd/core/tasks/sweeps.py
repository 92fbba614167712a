"""Sweeps: an array together with all its retries.

Each index in a sweep has one current task: the one in the latest array that contains that index. See
docs/decisions/0047-array-tasks-are-ordinary-tasks.md.

The leader and the API each load the rows in their own way, but only this module interprets them.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from itertools import chain, pairwise

from taskd.core.tasks.arrays import ARRAY_INDEX_MAX, array_task_id, has_index, is_array
from taskd.core.tasks.spec import CANCELLED, OPEN, SUCCEEDED, decode_record, decode_spec
from taskd.protocol.messages import TaskRow


def linked_arrays(row: TaskRow) -> list[bytes]:
    """Return the IDs of an array's predecessor and retry, or of the array that an array task belongs to.

    Following these links reaches all arrays of a sweep.
    """
    spec = decode_spec(row.spec)
    ids = (spec.retry_of, row.retried_as) if spec.array_task is None else (spec.array_task.array,)
    return [task_id for task_id in ids if task_id and is_array(task_id)]


def progress_text(running: int, waiting: int) -> str:
    """Describe a sweep's progress, for `taskd explain`."""
    return f"{running:,} of its tasks are running, {waiting:,} are waiting"


class SweepArray:
    """One array of a sweep."""

    def __init__(self, row: TaskRow) -> None:
        self.row = row
        self.id = row.id
        self.spec = decode_spec(row.spec)
        assert self.spec.array is not None
        self.array = self.spec.array

    @property
    def is_finished(self) -> bool:
        return self.row.state >= SUCCEEDED

    @property
    def was_cancelled(self) -> bool:
        """Whether the array was cancelled or is being cancelled.

        Only then can it finish with unmaterialized tasks.
        """
        return self.row.state == CANCELLED or decode_record(self.row.record).cancel_requested

    @property
    def has_opened(self) -> bool:
        """Whether this finished array got past its start time and dependencies, and began running tasks.

        Only an array that reached the state OPEN has its task counts as its `reason`.
        """
        record = decode_record(self.row.record)
        return bool(record.reason) and record.reason_code != "dependency"

    @property
    def first_task_id(self) -> bytes:
        """The ID of the array task that is materialized first, and purged first."""
        first, _ = self.array.index_ranges[0]
        return array_task_id(self.id, first)


class Sweep:
    """The sweep containing the array `array_id`. `rows` holds its row and all rows reachable via `linked_arrays`."""

    def __init__(self, array_id: bytes, rows: Mapping[bytes, TaskRow]) -> None:
        self.arrays = _sweep_arrays(array_id, rows)  # oldest first
        self.first = self.arrays[0]
        self.latest = self.arrays[-1]
        # If two leaders retried the same array, the retry that it does not reference needs a separate sweep ID.
        forks = [sweep_array for older, sweep_array in pairwise(self.arrays) if older.row.retried_as != sweep_array.id]
        self.root = forks[-1] if forks else self.first  # the array that gives the sweep its ID
        self.id = self.root.id
        # The arrays for which this is `Sweep(array)`.
        self.arrays_since_root = self.arrays[self.arrays.index(self.root) :]
        self.range_count = sum(len(sweep_array.array.index_ranges) for sweep_array in self.arrays)
        self.has_all_arrays = not (self.first.spec.retry_of or self.latest.row.retried_as)
        self.unfinished = [sweep_array for sweep_array in self.arrays if not sweep_array.is_finished]

    @property
    def latest_unskipped(self) -> SweepArray:
        """The latest array that was not skipped, or the first if all were."""
        return next((it for it in reversed(self.arrays) if not decode_record(it.row.record).is_skipped), self.first)

    @cached_property
    def current(self) -> dict[SweepArray, list[range]]:
        """The index ranges whose latest run is in each array, omitting arrays that retries fully superseded.

        Cost grows with `range_count`.
        """
        current: dict[SweepArray, list[range]] = {}
        for indexes, sweep_array in self._ranges(0, ARRAY_INDEX_MAX):
            current.setdefault(sweep_array, []).append(indexes)
        return current

    def current_task_ids(self, sweep_array: SweepArray) -> Iterator[bytes]:
        return (array_task_id(sweep_array.id, index) for index in chain.from_iterable(self.current[sweep_array]))

    def indexes(self, first: int = 0, last: int = ARRAY_INDEX_MAX) -> Iterator[int]:
        """Iterate over the sweep's indexes from `first` to `last`, in order."""
        return chain.from_iterable(indexes for indexes, _ in self._ranges(first, last))

    def array_with(self, index: int) -> SweepArray:
        """Return the latest of the sweep's arrays (its first run or a retry) that includes this task index."""
        starts, holders = self._interval_map
        sweep_array = holders[bisect_right(starts, index) - 1]
        assert sweep_array is not None, index
        return sweep_array

    def current_task_id(self, index: int) -> bytes:
        return array_task_id(self.array_with(index).id, index)

    def history(self, index: int) -> list[bytes]:
        """Return the IDs of all array tasks with this index, newest first."""
        return [
            array_task_id(sweep_array.id, index)
            for sweep_array in reversed(self.arrays)
            if has_index(sweep_array.array, index)
        ]

    def retried_task_ids(self, sweep_array: SweepArray) -> Iterator[bytes]:
        """Yield the IDs of the tasks in `sweep_array` whose index was rerun by a later array of the sweep."""
        for first, last in sweep_array.array.index_ranges:
            for indexes, holder in self._ranges(first, last):
                if holder is not sweep_array:
                    yield from (array_task_id(sweep_array.id, index) for index in indexes)

    def deciding_array(self, unsuccessful: Sequence[SweepArray]) -> SweepArray:
        """Return the array whose state is reported as the state of the whole sweep.

        An unfinished array wins, preferably one that is open and not cancelled. Next is the last to finish of
        `unsuccessful` (the arrays with a current task that did not succeed), and otherwise the latest.
        """
        if self.unfinished:
            return max(
                self.unfinished, key=lambda sweep_array: (sweep_array.row.state == OPEN, not sweep_array.was_cancelled)
            )
        return max(unsuccessful, key=lambda sweep_array: sweep_array.row.finished_s, default=self.latest)

    @cached_property
    def _interval_map(self) -> tuple[list[int], list[SweepArray | None]]:
        """An interval map from each index to the array that holds its current task.

        `holders[i]` covers the indexes from `starts[i]` up to `starts[i + 1]`; None marks a gap. Arrays are inserted
        oldest first, so a retry overwrites the indexes that it repeats.
        """
        starts = [0, ARRAY_INDEX_MAX + 1]
        holders: list[SweepArray | None] = [None, None]
        for sweep_array in self.arrays:
            for first, last in sweep_array.array.index_ranges:
                low = bisect_left(starts, first)
                high = bisect_right(starts, last + 1)
                holders[low:high] = [sweep_array, holders[high - 1]]
                starts[low:high] = [first, last + 1]
        return starts, holders

    def _ranges(self, first: int, last: int) -> Iterator[tuple[range, SweepArray]]:
        """Yield the sweep's indexes from `first` to `last` as ranges, each with the latest array containing it."""
        starts, holders = self._interval_map
        for position in range(bisect_right(starts, first) - 1, bisect_right(starts, last)):
            if (sweep_array := holders[position]) is not None:
                yield range(max(first, starts[position]), min(last + 1, starts[position + 1])), sweep_array


def _sweep_arrays(array_id: bytes, rows: Mapping[bytes, TaskRow]) -> list[SweepArray]:
    """Return all arrays of the sweep that `array_id` belongs to, oldest first.

    The links are followed forward to the latest retry, and from there back to the first array. Both loops stop at an
    array that they have already seen, because corrupt rows could form a cycle.
    """
    seen = {array_id}
    while (later := rows[array_id].retried_as) in rows and later not in seen:
        seen.add(later)
        array_id = later
    arrays: dict[bytes, SweepArray] = {}
    while array_id in rows and array_id not in arrays:
        arrays[array_id] = SweepArray(rows[array_id])
        array_id = arrays[array_id].spec.retry_of
    return list(reversed(arrays.values()))
