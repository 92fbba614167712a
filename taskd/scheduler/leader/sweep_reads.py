"""Reads sweeps from disk for the leader's dependency and purge decisions."""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from taskd.core.effects import ReadArrayTaskCounts, ReadStates
from taskd.core.events import ArrayTaskCountsRead, StatesRead
from taskd.core.tasks.arrays import array_size, is_array
from taskd.core.tasks.spec import SUCCEEDED
from taskd.core.tasks.sweeps import Sweep, SweepArray, linked_arrays
from taskd.protocol.messages import TaskRow
from taskd.scheduler.context import LeaderContext

STATES_PER_READ = 2000


def read_arrays(
    context: LeaderContext, ids: list[bytes], then: Callable[[dict[bytes, TaskRow], float], None], now: float
) -> None:
    """Call `then` with the current rows of every array in the sweeps that `ids` (arrays or array tasks) belong to.

    Follows links between arrays until no new array appears, then rereads all rows in a single read, because only the
    rows from the last read are known to be current.
    """
    known = dict.fromkeys(ids)  # an ordered set

    def read(row_ids: list[bytes], now: float) -> None:
        def on_rows(rows: dict[bytes, TaskRow], now: float) -> None:
            """Read any newly linked arrays. Once there are none, reread all rows together and call `then`."""
            new_ids = {array: None for row in rows.values() for array in linked_arrays(row) if array not in known}
            known.update(new_ids)
            has_read_all_together = len(row_ids) == len(known)
            if new_ids:
                read(list(new_ids), now)
            elif not has_read_all_together:
                read(list(known), now)
            else:
                then({task_id: row for task_id, row in rows.items() if is_array(task_id)}, now)

        context.read_rows(row_ids, on_rows, now)

    read(list(known), now)


def count_array_tasks(
    context: LeaderContext, arrays: Iterable[TaskRow], then: Callable[[dict[bytes, int], float], None], now: float
) -> None:
    """Call `then` with the number of materialized tasks in each of these finished arrays.

    Only cancelled arrays need a read; all others are fully materialized.
    """
    arrays_in_sweep = list(map(SweepArray, arrays))
    counts = {array.id: array_size(array.array) for array in arrays_in_sweep}
    cancelled = [array.id for array in arrays_in_sweep if array.was_cancelled]

    def count_next(now: float) -> None:
        if cancelled:
            context.read(lambda call: ReadArrayTaskCounts(call, cancelled[-1]), on_counted)
        else:
            then(counts, now)

    def on_counted(event: ArrayTaskCountsRead, now: float) -> None:
        counts[cancelled.pop()] = sum(event.counts.values())
        count_next(now)

    count_next(now)


def read_final_state(context: LeaderContext, sweep: Sweep, then: Callable[[int | None, float], None]) -> None:
    """Call `then` with the state of a sweep whose arrays have finished, or with None if some rows are missing."""
    array_tasks = _array_tasks_to_check(sweep)

    def read(page: dict[bytes, SweepArray]) -> None:
        """Read the states of one page of array tasks, continuing until a task is missing or unsuccessful."""

        def on_states(event: StatesRead, now: float) -> None:
            """Report the sweep's state if this page determines it; otherwise read the next page."""
            unsuccessful = [
                array
                for task_id, array in page.items()
                if SUCCEEDED not in (array.row.state, event.states.get(task_id))
            ]
            if any(task_id not in event.states and not array.was_cancelled for task_id, array in page.items()):
                then(None, now)
            elif not unsuccessful and (next_page := dict(islice(array_tasks, STATES_PER_READ))):
                read(next_page)
            else:
                then(sweep.deciding_array(unsuccessful).row.state, now)

        context.read(lambda call: ReadStates(call, list(page)), on_states)

    read(dict(islice(array_tasks, STATES_PER_READ)))


def _array_tasks_to_check(sweep: Sweep) -> Iterator[tuple[bytes, SweepArray]]:
    """Yield the ID and array of each task whose row must be read to determine a finished sweep's state.

    An array that succeeded needs only its first task read, to confirm that the array is not being purged.
    """
    for array in sweep.current:
        count = 1 if array.row.state == SUCCEEDED else None
        yield from ((task_id, array) for task_id in islice(sweep.current_task_ids(array), count))
