"""Deletes the finished tasks that are old both by the clock and by the count of retention.py.

A sweep is deleted as a whole: all its rows stay while any of its arrays is young, or is needed.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from taskd.core.context import LeaderContext
from taskd.core.effects import ReadOld
from taskd.core.events import IdsRead
from taskd.core.leader.retention import Retention
from taskd.core.leader.sweep_reads import read_arrays
from taskd.core.tasks.arrays import NUMBER_MAX, array_prefix_of, entry_id, is_array, is_entry
from taskd.core.tasks.sweeps import Sweep
from taskd.protocol.messages import TaskRow

ARRAYS_MAX = 200  # in one step, because their rows are read


class Purger:
    """The purges of one term. A pass over all tasks takes several steps.

    Args:
        context: The term.
        retention: Says which commits are old.
        is_in_use: Whether the task with this id must stay, however old it is.
        is_merging: A merge compares incoming rows with our rows, so no row may be purged meanwhile.
    """

    def __init__(
        self,
        context: LeaderContext,
        retention: Retention,
        is_in_use: Callable[[bytes], bool],
        is_merging: Callable[[], bool],
    ) -> None:
        self._context = context
        self._retention = retention
        self._is_in_use = is_in_use
        self._is_merging = is_merging
        self._purged_up_to = b""

    def step(self, on_more: Callable[[float], None], now: float) -> None:
        """Purge the next old tasks. Then call `on_more`, unless the pass is over."""
        age_max_s = self._context.settings.finished_age_max_s
        if not age_max_s or self._is_merging():
            return
        before_s = self._context.utc(now) - age_max_s
        old_commits = self._retention.old_commits()

        def found(event: IdsRead, now: float) -> None:
            ids = event.ids
            after = event.after
            # The last id of each array leads to its sweep.
            members = list({array_prefix_of(id): id for id in ids if _is_in_sweep(id)}.values())
            if len(members) > ARRAYS_MAX:
                del members[ARRAYS_MAX:]
                after = members[-1]
                ids = ids[: ids.index(after) + 1]
            read_arrays(self._context, members, partial(purge, ids, after), now)

        def purge(ids: list[bytes], after: bytes | None, arrays: dict[bytes, TaskRow], now: float) -> None:
            if self._is_merging():
                return
            kept = self._kept_prefixes(arrays, before_s)
            ids = [id for id in ids if not (self._is_in_use(id) or (_is_in_sweep(id) and array_prefix_of(id) in kept))]
            if ids:
                self._context.outbox.purge(ids)
            if after and is_entry(after) and array_prefix_of(after) in kept:
                after = entry_id(after, NUMBER_MAX)  # The purge of an array must begin with its first entry.
            self._purged_up_to = after or b""
            if after is not None:
                on_more(now)

        start = self._purged_up_to
        self._context.read(lambda call: ReadOld(call, before_s, old_commits, start), found)

    def _kept_prefixes(self, arrays: dict[bytes, TaskRow], before_s: float) -> set[bytes]:
        """The prefixes of the entries of all sweeps that must stay."""
        kept: set[bytes] = set()
        for row in arrays.values():
            is_old = row.finished_s < before_s and self._retention.may_be_purged(row)
            if (not is_old or self._is_in_use(row.id)) and array_prefix_of(row.id) not in kept:
                kept.update(array_prefix_of(part.id) for part in Sweep(row.id, arrays).parts)
        return kept


def _is_in_sweep(task_id: bytes) -> bool:
    return is_array(task_id) or is_entry(task_id)
