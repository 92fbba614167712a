"""Materializes the tasks of open arrays, a few thousand ahead of the workers, and finishes completed arrays.

No counters are stored; a new leader computes them from the rows. When an array is about to finish, its rows are counted
again, and any tasks that never got a row (because a leader or a merge was interrupted) are materialized then.

Each array's counters are in array_counts.py. Dirty counters are processed at the end of each tick.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import chain, takewhile

from msgspec import Struct

from taskd.core.effects import Log, ReadArrayTaskCounts, ReadIds
from taskd.core.events import ArrayTaskCountsRead, IdsRead, NewTask
from taskd.core.tasks.arrays import array_size, array_task_id, array_task_index, has_index, indexes_from, is_array_task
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
from taskd.core.tasks.sweeps import progress_text
from taskd.core.tasks.task import Task
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.leader.array_counts import ArrayCount
from taskd.scheduler.leader.failing_workers import FailingWorkers
from taskd.scheduler.leader.lifecycle import TaskLifecycle

# The maximum unfinished tasks per array. This many tasks of one class stay in memory (settings.window).
WINDOW = 8000
BATCH = 1000  # Array tasks materialized or cancelled per tick.


class Progress(Struct, frozen=True):
    """An array's progress. `unmaterialized` counts the unmaterialized tasks."""

    total: int
    unmaterialized: int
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
        task_capacity: Callable[[str], int | None],
        cancel: Callable[[list[bytes], str, Callable[[list[bytes], float], None], float], None],
    ) -> None:
        self._context = context
        self._lifecycle = lifecycle
        self._array_counts = lifecycle.task_cache.array_counts
        self._failing_workers = failing_workers
        self._task_capacity = task_capacity
        self._cancel = cancel

    def progress(self, array: bytes) -> Progress | None:
        """Return an open array's progress, or None if it is not open."""
        array_count = self._array_counts.get(array)
        if array_count is None or array_count.array is None:
            return None
        return compute_progress(array_count.array.spec, array_count.counts)

    def progress_text(self, array: bytes) -> str:
        """Describe an array's running and waiting tasks for `taskd explain`, and any workers excluded for failing."""
        progress = self.progress(array)
        if progress is None:
            return "its tasks are being counted"
        text = progress_text(progress.running, progress.unmaterialized + progress.queued)
        if names := self._failing_workers.ejected_names(array):
            text += f"; excluded because its last tasks failed there: {names}"
        return text

    def first_waiting(self, array: bytes) -> bytes | None:
        """Return the ID of an array's first materialized task that is not running, or None.

        If the array has no unfinished row, as when it has just opened, return the task that is about to get one.
        """
        array_count = self._array_counts.get(array)
        if array_count is None or array_count.array is None:
            return None
        spec = array_count.array.spec
        assert spec.array is not None
        if array_count.pending_indexes is None:  # The rows are being counted.
            return array_task_id(array, next(indexes_from(spec.array, 0)))
        if not array_count.unfinished and self._task_capacity(spec.owner):
            next_index = array_count.peek_unmaterialized()
            if next_index is not None:
                return array_task_id(array, next_index)
        for index in sorted(array_count.unfinished):
            task = self._lifecycle.task_cache.tasks.get(array_task_id(array, index))
            if task is None or task.state not in (RUNNING, CANCELLING):
                return array_task_id(array, index)
        return None

    # -- At the start of a term ----------------------------------------------------------------------------------------

    def load(self, callback: Callable[[float], None], now: float) -> None:
        """Rebuild each open array's progress from the database for a new leader, then call `callback`."""
        arrays = self._array_counts.open_arrays()
        remaining = len(arrays)
        if not remaining:
            callback(now)

        def on_counted(array_count: ArrayCount, array: Task, event: ArrayTaskCountsRead, now: float) -> None:
            nonlocal remaining
            self._restore_progress(array_count, array, event, now)
            remaining -= 1
            if not remaining:
                callback(now)

        for array_count, array in arrays:
            self._read_task_counts(array_count, array, on_counted)

    def _read_task_counts(
        self,
        array_count: ArrayCount,
        array: Task,
        callback: Callable[[ArrayCount, Task, ArrayTaskCountsRead, float], None],
    ) -> None:
        """Count an array's materialized tasks, then call `callback` if the array is still open."""

        def on_counted(event: ArrayTaskCountsRead, now: float) -> None:
            array_count.is_reading = False
            self._array_counts.dirty[array_count] = None
            if array_count.array is not None:
                callback(array_count, array_count.array, event, now)

        array_count.is_reading = True
        self._context.after_commit(
            lambda now: self._context.read(lambda call: ReadArrayTaskCounts(call, array.id), on_counted)
        )

    def _restore_progress(self, array_count: ArrayCount, array: Task, event: ArrayTaskCountsRead, now: float) -> None:
        """Restore an array's progress from its rows: how many tasks have finished, and the next index to
        materialize.
        """
        assert array.spec.array is not None
        for state, count in event.counts.items():
            if state >= SUCCEEDED:
                array_count.counts[state] = count
        last = -1 if event.last is None else event.last
        array_count.set_unmaterialized(indexes_from(array.spec.array, last + 1), last)

    # -- Each tick -----------------------------------------------------------------------------------------------------

    def end_tick(self, now: float) -> None:
        """Advance the dirty arrays: materialize up to BATCH tasks in total, and finish or abort arrays."""
        dirty = self._array_counts.dirty
        writes_left = BATCH
        # A finished task frees capacity in every array of its sweep.
        due = {other: None for array_count in dirty for other in self._array_counts.sharing_limit(array_count)}
        dirty.update(due)
        for array_count in due:
            array = array_count.array
            if array_count.is_reading:
                del dirty[array_count]  # The array is marked dirty again when the read completes.
            elif array is None:
                del dirty[array_count]
                if not array_count.unfinished:
                    self._array_counts.remove(array_count)
            elif array.record.cancel_requested or self._has_too_many_failures(array_count, array):
                del dirty[array_count]
                self._abort(array_count, array, now)
            elif (capacity := self._task_capacity(array.spec.owner)) is not None:
                writes_left -= self._materialize_next(array_count, array, min(writes_left, capacity), now)

    def _materialize_next(self, array_count: ArrayCount, array: Task, count_max: int, now: float) -> int:
        """Create rows for an array's next tasks, up to `count_max` and its concurrency limit. Returns how many.

        Once all tasks exist and have finished, this starts the final row count that finishes the array.
        """
        array_spec = array.spec.array
        assert array_spec is not None
        if array_count.pending_indexes is None:  # The array came from another scheduler.
            self._read_task_counts(array_count, array, self._restore_progress)
            return 0
        # Deferred tasks do not count, or a dead machine would stall the sweep.
        sharing = self._array_counts.sharing_limit(array_count)
        unfinished = sum(len(other.unfinished) - other.counts[DEFERRED] for other in sharing)
        capacity = (array_spec.max_concurrent or WINDOW) - unfinished
        if capacity < BATCH and unfinished and not array_spec.max_concurrent:
            capacity = 0  # Wait until a whole batch can be written.
        written = 0
        while written < min(capacity, count_max):
            index = array_count.peek_unmaterialized()
            if index is None or array.record.cancel_requested:
                break
            array_count.mark_materialized(index)
            self._materialize(array_count, array, index, now)
            written += 1
        if array.record.cancel_requested:
            return written  # An item could not be read. The array stays dirty, so that `end_tick` aborts it.
        if array_count.peek_unmaterialized() is None and not array_count.unfinished:
            self._read_task_counts(array_count, array, self._on_final_count)
        elif array_count.peek_unmaterialized() is None or written >= capacity:
            del self._array_counts.dirty[array_count]  # It is marked dirty again when its next task finishes.
        return written

    def _materialize(self, array_count: ArrayCount, array: Task, index: int, now: float) -> None:
        """Create the array task with this index. If its item cannot be read, cancel the whole array."""
        assert array_count.builder is not None
        now_utc = self._context.utc(now)
        try:
            spec = array_count.builder.spec(index)
        except (ValueError, IndexError) as error:
            self._context.outbox.after_durable(
                Log("error", "array cancelled", {"task": array.id.hex(), "reason": str(error)})
            )
            self._lifecycle.cancel(array, now_utc)
            return
        self._lifecycle.accept(NewTask(array_task_id(array.id, index), spec, encode(spec)), now_utc)

    # -- Unmaterialized tasks ------------------------------------------------------------------------------------------

    def materialize_missing(self, ids: Iterable[bytes], now: float) -> None:
        """Materialize early those of `ids` that belong to an open array. None of them may have a row yet.

        This is needed when a client cancels such a task, or a worker reports its result because another leader was
        further ahead.
        """
        for task_id in ids:
            array_count = self._array_counts.get(task_id) if is_array_task(task_id) else None
            array = array_count.array if array_count is not None else None
            if array_count is None or array is None or array.spec.array is None:
                continue
            index = array_task_index(task_id)
            if has_index(array.spec.array, index):
                self._materialize(array_count, array, index, now)

    # -- Finishing -----------------------------------------------------------------------------------------------------

    def _on_final_count(self, array_count: ArrayCount, array: Task, event: ArrayTaskCountsRead, now: float) -> None:
        """Finish the array if the final count shows a row for every task. Otherwise find the gaps."""
        if array_count.unfinished or array.record.cancel_requested:
            return
        assert array.spec.array is not None
        array_count.counts = [event.counts.get(state, 0) for state in range(len(array_count.counts))]
        if sum(array_count.counts) >= array_size(array.spec.array):
            self._finish(array_count, array, now)
        else:
            self._find_missing(array_count, array)

    def _find_missing(self, array_count: ArrayCount, array: Task) -> None:
        """Scan an array's stored task IDs, and queue the missing tasks to be materialized.

        An interrupted leader or merge can leave such gaps.
        """
        assert array.spec.array is not None
        expected = indexes_from(array.spec.array, 0)
        missing: list[int] = []
        array_count.is_reading = True
        array_count.materialized_ahead.clear()
        # Tasks materialized during the read are tracked in `materialized_ahead`.
        array_count.set_unmaterialized(iter(()), -1)

        def on_ids(event: IdsRead, now: float) -> None:
            """Compare one page of stored IDs with the expected indexes.

            Both ascend, so every skipped index is missing.
            """
            for task_id in event.ids:
                if not task_id.startswith(array_count.prefix):
                    break
                missing.extend(takewhile(array_task_index(task_id).__ne__, expected))
            else:
                if event.after is not None:
                    read_ids(event.after)
                    return
            array_count.is_reading = False
            # Indexes after the last stored ID are missing too.
            array_count.set_unmaterialized(chain(missing, expected), -1)
            self._array_counts.dirty[array_count] = None

        def read_ids(after: bytes) -> None:
            self._context.read(lambda call: ReadIds(call, after), on_ids)

        read_ids(array_count.prefix)

    def _abort(self, array_count: ArrayCount, array: Task, now: float) -> None:
        """Cancel an array's unfinished tasks in batches, because it was cancelled or too many tasks failed."""
        self._lifecycle.cancel(array, self._context.utc(now))
        if array_count.to_cancel is None:
            array_count.to_cancel = list(array_count.unfinished)
        if array_count.to_cancel:
            batch = array_count.to_cancel[:BATCH]
            array_count.to_cancel = array_count.to_cancel[BATCH:]
            array_count.is_reading = True

            def on_cancelled(cancelled_ids: list[bytes], now: float) -> None:
                array_count.is_reading = False
                self._array_counts.dirty[array_count] = None

            self._cancel(
                [array_task_id(array.id, index) for index in batch], array.record.cancelled_by, on_cancelled, now
            )
        elif not array_count.unfinished:
            self._finish(array_count, array, now)

    def _has_too_many_failures(self, array_count: ArrayCount, array: Task) -> bool:
        assert array.spec.array is not None
        max_failures = array.spec.array.max_failures
        return max_failures is not None and _failed_count(array_count.counts) > max_failures

    def _finish(self, array_count: ArrayCount, array: Task, now: float) -> None:
        """Finish an array, deriving its state from its tasks and using their counts as the reason."""
        progress = compute_progress(array.spec, array_count.counts)
        if progress.succeeded == progress.total:
            state = SUCCEEDED
        else:
            state = (
                CANCELLED
                if array.record.cancel_requested and not self._has_too_many_failures(array_count, array)
                else FAILED
            )
        counts = {
            "succeeded": progress.succeeded,
            "failed": progress.failed,
            "cancelled": progress.cancelled,
            "never started": progress.unmaterialized,
        }
        parts = {label: f"{count} {label}" for label, count in counts.items() if count}
        if failed_workers_text := self._failing_workers.describe_failure_location(
            array.id, progress.succeeded, progress.failed
        ):
            parts["failed"] += f", {failed_workers_text}"
        reason = ", ".join(parts.values())
        self._lifecycle.finish(
            array, state, self._context.utc(now), reason, "broken_workers" if failed_workers_text else ""
        )


def _failed_count(counts: Sequence[int]) -> int:
    return sum(counts[state] for state in FAILED_STATES)


def compute_progress(spec: TaskSpec, counts: Sequence[int]) -> Progress:
    """Summarize an array's progress from `counts`, the number of its task rows in each TaskState."""
    assert spec.array is not None
    total = array_size(spec.array)
    written = sum(counts)
    failed = _failed_count(counts)
    running = counts[RUNNING] + counts[CANCELLING]
    succeeded = counts[SUCCEEDED]
    cancelled = counts[CANCELLED]
    queued = written - running - succeeded - failed - cancelled
    return Progress(total, total - written, queued, running, succeeded, failed, cancelled)
