"""Reads sweeps from disk for the leader's dependency and purge decisions."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from taskd.core.effects import ReadEntries, ReadStates
from taskd.core.events import EntriesRead, StatesRead
from taskd.core.tasks.arrays import count_of, is_array
from taskd.core.tasks.spec import SUCCEEDED
from taskd.core.tasks.sweeps import Sweep, SweepPart, linked_arrays
from taskd.protocol.messages import TaskRow
from taskd.scheduler.context import LeaderContext

STATES_AT_ONCE = 2000


def read_arrays(
    context: LeaderContext, ids: list[bytes], then: Callable[[dict[bytes, TaskRow], float], None], now: float
) -> None:
    """Call `then` with the current rows of every array in the sweeps that `ids` (arrays or array tasks) belong to.

    Follows links between arrays until no new array appears, then rereads all rows in a single read, because only the
    rows from the last read are known to be current.
    """
    known = dict.fromkeys(ids)  # an ordered set

    def read(wanted: list[bytes], now: float) -> None:
        """Read these rows, and follow their links to further arrays."""

        def found(rows: dict[bytes, TaskRow], now: float) -> None:
            """Read any newly linked arrays. Once there are none, reread all rows together and call `then`."""
            new = {array: None for row in rows.values() for array in linked_arrays(row) if array not in known}
            known.update(new)
            has_read_all_together = len(wanted) == len(known)
            if new:
                read(list(new), now)
            elif not has_read_all_together:
                read(list(known), now)
            else:
                then({task_id: row for task_id, row in rows.items() if is_array(task_id)}, now)

        context.read_rows(wanted, found, now)

    read(list(known), now)


def count_entries(
    context: LeaderContext, arrays: Iterable[TaskRow], then: Callable[[dict[bytes, int], float], None], now: float
) -> None:
    """Call `then` with the number of materialized tasks in each of these finished arrays.

    Only cancelled arrays need a read; all others are fully materialized.
    """
    parts = list(map(SweepPart, arrays))
    counts = {part.id: count_of(part.array) for part in parts}
    cancelled = [part.id for part in parts if part.was_cancelled]

    def count_next(now: float) -> None:
        if cancelled:
            context.read(lambda call: ReadEntries(call, cancelled[-1]), counted)
        else:
            then(counts, now)

    def counted(event: EntriesRead, now: float) -> None:
        counts[cancelled.pop()] = sum(event.counts.values())
        count_next(now)

    count_next(now)


def read_end(context: LeaderContext, sweep: Sweep, then: Callable[[int | None, float], None]) -> None:
    """Call `then` with the state of a sweep whose arrays have finished, or with None if some rows are missing."""
    entries = _entries_to_check(sweep)

    def read(page: dict[bytes, SweepPart]) -> None:
        """Read the states of one page of array tasks, continuing until a task is missing or unsuccessful."""

        def found(event: StatesRead, now: float) -> None:
            """Report the sweep's state if this page determines it; otherwise read the next page."""
            unsuccessful = [
                part for entry, part in page.items() if SUCCEEDED not in (part.row.state, event.states.get(entry))
            ]
            if any(entry not in event.states and not part.was_cancelled for entry, part in page.items()):
                then(None, now)
            elif not unsuccessful and (next_page := dict(islice(entries, STATES_AT_ONCE))):
                read(next_page)
            else:
                then(sweep.deciding_part(unsuccessful).row.state, now)

        context.read(lambda call: ReadStates(call, list(page)), found)

    read(dict(islice(entries, STATES_AT_ONCE)))


def _entries_to_check(sweep: Sweep) -> Iterator[tuple[bytes, SweepPart]]:
    """Yield the ID and array of each array task whose state determines the sweep's final state.

    If an array succeeded, one task is enough to show that its purge has not started.
    """
    for part in sweep.current:
        count = 1 if part.row.state == SUCCEEDED else None
        yield from ((entry, part) for entry in islice(sweep.current_entries(part), count))
