"""Deletes finished tasks that are old by both wall-clock time and accumulated leader uptime (retention.py).

A sweep is deleted as a whole: all its rows are kept while any of its arrays is recent, retained or in use.

Most old IDs belong to retained tasks, so a normal pass reads only the IDs that aged out within the last day. Once a day
(`SchedulerSettings.review_wait_s`), a pass reads all IDs and the history is reviewed.
"""

from collections.abc import Callable, Container
from functools import partial
from math import inf

from taskd.core.effects import ReadExpired
from taskd.core.events import IdsRead
from taskd.core.tasks.arrays import ARRAY_INDEX_MAX, array_task_id, array_task_id_prefix, is_array, is_array_task
from taskd.core.tasks.id_times import max_id_at
from taskd.core.tasks.sweeps import Sweep
from taskd.protocol.messages import TaskRow
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.leader.history_review import HistoryReview
from taskd.scheduler.leader.retention import Retention
from taskd.scheduler.leader.sweep_reads import read_arrays

ARRAYS_MAX = 200  # per step, because their rows must be read


class Purger:
    """Purges old tasks incrementally during one term.

    Args:
        context: The current term's context.
        retention: Determines which commits are old.
        is_in_use: Whether the task with this ID must be kept regardless of age.
        is_merging: Whether a merge is in progress. A merge compares incoming rows with ours, so nothing may be purged
            during one.
        has_all_commits: Whether we have every scheduler's commits. Otherwise a review could modify, and so resurrect, a
            task that another leader has purged.
    """

    def __init__(
        self,
        context: LeaderContext,
        retention: Retention,
        is_in_use: Callable[[bytes], bool],
        is_merging: Callable[[], bool],
        has_all_commits: Callable[[float], bool],
    ) -> None:
        self._context = context
        self._retention = retention
        self._is_in_use = is_in_use
        self._is_merging = is_merging
        self._has_all_commits = has_all_commits
        self._purged_up_to: bytes | None = None  # None between passes
        self._full_pass_at = -inf  # when the last pass over all IDs started
        self._reviewed_at = -inf  # when the last review started
        self._review: HistoryReview | None = None
        self._is_review_reading = False

    def step(self, on_more: Callable[[float], None], now: float) -> None:
        """Run one step of the purge and one of the history review. Each calls `on_more` if it has work left.

        A no-op during a merge.
        """
        if self._context.settings.finished_age_max_s and not self._is_merging():
            self._purge_step(on_more, now)
            if not self._is_review_reading and self._has_all_commits(now):
                self._review_step(on_more, now)

    def _review_step(self, on_more: Callable[[float], None], now: float) -> None:
        """Run one step of the history review, which unmarks old retained tasks. Start a new review if one is due."""
        if self._review is None:
            if now < self._reviewed_at + self._context.settings.review_wait_s:
                return
            self._reviewed_at = now
            self._review = HistoryReview(self._context, self._retention, self._is_merging, now)
        review = self._review

        def on_step(now: float) -> None:
            self._is_review_reading = False
            if review.is_done:
                self._review = None
            else:
                on_more(now)

        self._is_review_reading = True
        review.step(on_step, now)

    def _start_pass(self, before_utc: float, now: float) -> bytes:
        """Start a scan for tasks to purge, and return the ID after which to begin. IDs sort by creation time.

        A scan normally begins one day before the age cutoff `before_utc`, because most older IDs belong to retained
        tasks. Once a day it begins at the first ID.
        """
        review_interval_s = self._context.settings.review_wait_s
        if now < self._full_pass_at + review_interval_s:
            return max_id_at(before_utc - review_interval_s)
        self._full_pass_at = now
        return b""

    def _purge_step(self, on_more: Callable[[float], None], now: float) -> None:
        """Read the next page of old tasks and delete those that can be purged. Call `on_more` if more pages follow."""
        before_utc = self._context.utc(now) - self._context.settings.finished_age_max_s
        old_commits = self._retention.old_commits()
        if self._purged_up_to is None:
            self._purged_up_to = self._start_pass(before_utc, now)

        def on_old_ids(event: IdsRead, now: float) -> None:
            """Read the sweeps that these IDs belong to. The page is truncated after ARRAYS_MAX arrays."""
            ids = event.ids
            after = event.after
            # One ID per array (the last) is enough to find its sweep.
            members = list({array_task_id_prefix(id): id for id in ids if _is_in_sweep(id)}.values())
            if len(members) > ARRAYS_MAX:
                del members[ARRAYS_MAX:]
                after = members[-1]
                ids = ids[: ids.index(after) + 1]
            read_arrays(self._context, members, partial(purge, ids, after), now)

        def purge(ids: list[bytes], after: bytes | None, arrays: dict[bytes, TaskRow], now: float) -> None:
            """Delete the purgeable tasks among `ids`, and record that the pass continues from `after`."""
            if self._is_merging():
                return
            kept = self._kept_prefixes(arrays, before_utc)
            ids = [id for id in ids if not self._must_keep(id, kept)]
            if ids:
                self._context.outbox.purge(ids)
            if after and is_array_task(after) and array_task_id_prefix(after) in kept:
                # Skip the rest of a kept array, because purging an array must start at its first task.
                after = array_task_id(after, ARRAY_INDEX_MAX)
            self._purged_up_to = after
            if after is not None:
                on_more(now)

        start = self._purged_up_to
        self._context.read(lambda call: ReadExpired(call, before_utc, old_commits, start), on_old_ids)

    def _must_keep(self, task_id: bytes, kept_prefixes: Container[bytes]) -> bool:
        """Whether an old task is still in use, or belongs to an array that is kept."""
        if self._is_in_use(task_id):
            return True
        return _is_in_sweep(task_id) and array_task_id_prefix(task_id) in kept_prefixes

    def _kept_prefixes(self, arrays: dict[bytes, TaskRow], before_utc: float) -> set[bytes]:
        """Return the ID prefixes of all arrays in sweeps that have a recent, retained or in-use array."""
        kept: set[bytes] = set()
        visited: set[bytes] = set()  # excludes arrays before a fork, which also belong to another sweep
        for row in arrays.values():
            is_old = row.finished_s < before_utc and self._retention.may_be_purged(row)
            if (not is_old or self._is_in_use(row.id)) and row.id not in visited:
                sweep = Sweep(row.id, arrays)
                kept.update(array_task_id_prefix(part.id) for part in sweep.arrays)
                visited.update(part.id for part in sweep.arrays_since_root)
        return kept


def _is_in_sweep(task_id: bytes) -> bool:
    return is_array(task_id) or is_array_task(task_id)
