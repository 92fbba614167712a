"""Deletes the finished tasks that are old both by the clock and by the running time of leaders (retention.py).

A sweep is deleted as a whole: all its rows stay while any of its arrays is young, notable or needed.

Old ids mostly belong to notable tasks. So a pass reads only the ids that have become old within the last day. Once a
day it reads all ids, and the history is reviewed. A day is `SchedulerSettings.review_wait_s`.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from functools import partial
from math import inf

from taskd.core.effects import ReadOld
from taskd.core.events import IdsRead
from taskd.core.tasks.arrays import NUMBER_MAX, array_prefix_of, entry_id, is_array, is_entry
from taskd.core.tasks.id_times import last_id_of
from taskd.core.tasks.sweeps import Sweep
from taskd.protocol.messages import TaskRow
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.leader.history_review import HistoryReview
from taskd.scheduler.leader.retention import Retention
from taskd.scheduler.leader.sweep_reads import read_arrays

ARRAYS_MAX = 200  # in one step, because their rows are read


class Purger:
    """The purges of one term. A pass over all tasks takes several steps.

    Args:
        context: The term.
        retention: Says which commits are old.
        is_in_use: Whether the task with this id must stay, however old it is.
        is_merging: A merge compares incoming rows with our rows, so no row may be purged meanwhile.
        is_all_here: Whether we know all that any scheduler knows. Without that, a review could change a task that
            another leader has purged, and so bring it back.
    """

    def __init__(
        self,
        context: LeaderContext,
        retention: Retention,
        is_in_use: Callable[[bytes], bool],
        is_merging: Callable[[], bool],
        is_all_here: Callable[[float], bool],
    ) -> None:
        self._context = context
        self._retention = retention
        self._is_in_use = is_in_use
        self._is_merging = is_merging
        self._is_all_here = is_all_here
        self._purged_up_to: bytes | None = None  # None between two passes
        self._read_all_at = -inf  # when the last pass over all ids began
        self._reviewed_at = -inf  # when the last review began
        self._review: HistoryReview | None = None
        self._is_review_reading = False

    def step(self, on_more: Callable[[float], None], now: float) -> None:
        """Take the next step of the purge, and of a review. Each calls `on_more` afterwards, unless it is over."""
        if self._context.settings.finished_age_max_s and not self._is_merging():
            self._purge_some(on_more, now)
            if not self._is_review_reading and self._is_all_here(now):
                self._review_some(on_more, now)

    def _review_some(self, on_more: Callable[[float], None], now: float) -> None:
        """Take the next step of the history review, which unmarks old notable tasks.

        Start a new review if one is due.
        """
        if self._review is None:
            if now < self._reviewed_at + self._context.settings.review_wait_s:
                return
            self._reviewed_at = now
            self._review = HistoryReview(self._context, self._retention, self._is_merging, now)
        review = self._review

        def on_step(now: float) -> None:
            self._is_review_reading = False
            if review.is_over:
                self._review = None
            else:
                on_more(now)

        self._is_review_reading = True
        review.step(on_step, now)

    def _begin_pass(self, before_utc: float, now: float) -> bytes:
        """Begin a pass, and return the id after which it reads. Ids sort by the time of their creation.

        A pass usually starts one day before the age limit `before_utc`. Once a day it starts at the very first id.
        """
        day_s = self._context.settings.review_wait_s
        if now < self._read_all_at + day_s:
            return last_id_of(before_utc - day_s)
        self._read_all_at = now
        return b""

    def _purge_some(self, on_more: Callable[[float], None], now: float) -> None:
        """Read the next page of old tasks, and delete those that need not stay.

        Calls `on_more` if more pages follow.
        """
        before_utc = self._context.utc(now) - self._context.settings.finished_age_max_s
        old_commits = self._retention.old_commits()
        if self._purged_up_to is None:
            self._purged_up_to = self._begin_pass(before_utc, now)

        def on_old_ids(event: IdsRead, now: float) -> None:
            """Read the sweeps that these ids belong to. The page is cut off after ARRAYS_MAX arrays."""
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
            """Delete the tasks among `ids` that need not stay, and note that the pass continues at `after`."""
            if self._is_merging():
                return
            kept = self._kept_prefixes(arrays, before_utc)
            ids = [id for id in ids if not self._must_stay(id, kept)]
            if ids:
                self._context.outbox.purge(ids)
            if after and is_entry(after) and array_prefix_of(after) in kept:
                # Skip the rest of a kept array, because the purge of an array must begin with its first entry.
                after = entry_id(after, NUMBER_MAX)
            self._purged_up_to = after
            if after is not None:
                on_more(now)

        start = self._purged_up_to
        self._context.read(lambda call: ReadOld(call, before_utc, old_commits, start), on_old_ids)

    def _must_stay(self, task_id: bytes, kept_prefixes: Container[bytes]) -> bool:
        """Whether an old task is still in use, or belongs to an array that is kept."""
        if self._is_in_use(task_id):
            return True
        return _is_in_sweep(task_id) and array_prefix_of(task_id) in kept_prefixes

    def _kept_prefixes(self, arrays: dict[bytes, TaskRow], before_utc: float) -> set[bytes]:
        """The prefixes of the entries of all sweeps that must stay."""
        kept: set[bytes] = set()
        visited: set[bytes] = set()  # Excludes the arrays before a fork, because they belong to another sweep too.
        for row in arrays.values():
            is_old = row.finished_s < before_utc and self._retention.may_be_purged(row)
            if (not is_old or self._is_in_use(row.id)) and row.id not in visited:
                sweep = Sweep(row.id, arrays)
                kept.update(array_prefix_of(part.id) for part in sweep.parts)
                visited.update(part.id for part in sweep.own_parts)
        return kept


def _is_in_sweep(task_id: bytes) -> bool:
    return is_array(task_id) or is_entry(task_id)
