"""Limits task history by unmarking retained tasks that are a year old or exceed their owner's row quota.

A finished task with a retention mark (the `notability` column) is not purged (see tasks/history.py).

The review itself deletes nothing: an unmarked task is purged like any other, `finished_age_max` after this last change.
All arrays of a sweep are unmarked in one commit, so a failover cannot leave part of a sweep behind.
"""

from collections import Counter, deque
from collections.abc import Callable
from functools import partial

from taskd.core.effects import ReadRetained
from taskd.core.events import RetainedRead
from taskd.core.tasks.arrays import is_array
from taskd.core.tasks.history import FAILED_CALL, MARK_PRECEDENCE, NOT_RETAINED, RetainedRow
from taskd.core.tasks.spec import SUCCEEDED
from taskd.core.tasks.sweeps import Sweep
from taskd.core.tasks.task import Task
from taskd.protocol.messages import CommitId, TaskRow
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.disk.version_vector import VersionVector
from taskd.scheduler.leader.retention import Retention
from taskd.scheduler.leader.sweep_reads import count_array_tasks, read_arrays, read_final_state

BATCH_ROWS = 200  # maximum number of full rows read per step


class HistoryReview:
    """One incremental pass over the retained tasks: by the precedence of their marks, and then newest first."""

    def __init__(
        self, context: LeaderContext, retention: Retention, is_merging: Callable[[], bool], now: float
    ) -> None:
        """Begin a review pass. The age cutoffs are fixed here for the whole pass."""
        settings = context.settings
        self._context = context
        self._is_merging = is_merging
        self._counted_before_utc = context.utc(now) - settings.finished_age_max_s  # newer tasks are always kept
        self._expired_before_utc = context.utc(now) - settings.history_age_max_s
        self._expired_commits = VersionVector(retention.commits_older_than(settings.history_age_max_s))
        self._remaining_marks = deque(MARK_PRECEDENCE)
        self._cursor = b""  # start of the next page for `_remaining_marks[0]`
        self._retained_rows = Counter[str]()  # by owner
        self._checked_arrays: set[bytes] = set()
        # Tasks and sweeps to unmark. Each item maps row IDs to the commit ID that was checked.
        self._to_unmark = deque[dict[bytes, CommitId]]()
        # Sweeps that are retained only for failed calls, which their retries may have fixed. Each has its row count.
        self._retried_sweeps = deque[tuple[Sweep, int]]()

    @property
    def is_done(self) -> bool:
        return not self._remaining_marks and not self._to_unmark and not self._retried_sweeps

    def step(self, then: Callable[[float], None], now: float) -> None:
        """Advance the review by one batch, then call `then`.

        A batch removes queued retention marks, reads the outcome of one retried sweep, or checks the next page of
        retained tasks.
        """
        if self._to_unmark:
            self._unmark_batch(then, now)
            return
        if self._retried_sweeps:
            self._check_retried_sweep(then)
            return
        before = self._cursor
        notability = self._remaining_marks[0]
        self._context.read(lambda call: ReadRetained(call, notability, before), partial(self._on_page, then))

    def _on_page(self, then: Callable[[float], None], page: RetainedRead, now: float) -> None:
        """Queue the tasks and sweeps in `page` that should lose their retention mark, then call `then`.

        Sweeps need additional reads, so the page is truncated after BATCH_ROWS arrays.
        """
        rows = [row for row in page.rows if 0 < row.finished_s < self._counted_before_utc]
        array_ids = [row.id for row in rows if is_array(row.id)]
        self._cursor = page.before or b""
        if len(array_ids) > BATCH_ROWS:
            del array_ids[BATCH_ROWS:]
            rows = [row for row in rows if row.id >= array_ids[-1]]
            self._cursor = array_ids[-1]
        elif page.before is None:
            self._remaining_marks.popleft()

        def on_arrays(arrays: dict[bytes, TaskRow], now: float) -> None:
            count_array_tasks(self._context, arrays.values(), partial(check_page, arrays), now)

        def check_page(arrays: dict[bytes, TaskRow], task_counts: dict[bytes, int], now: float) -> None:
            for row in rows:
                if not is_array(row.id):
                    self._check_task(row)
                elif row.id in arrays and row.id not in self._checked_arrays:
                    self._check_sweep(Sweep(row.id, arrays), task_counts)
            then(now)

        read_arrays(self._context, array_ids, on_arrays, now)

    def _check_task(self, row: RetainedRow) -> None:
        """Queue a task to become purgeable if it has expired or exceeds its owner's history quota."""
        if self._is_expired(row) or not self._charge_quota(row.owner, 1):
            self._to_unmark.append({row.id: row.commit_id})

    def _check_sweep(self, sweep: Sweep, task_counts: dict[bytes, int]) -> None:
        """Queue a sweep to become purgeable if all its arrays have expired, or it exceeds its owner's row quota.

        A sweep with an unfinished or recently finished array is left alone. `task_counts` is keyed by array ID.
        """
        arrays = [part.row for part in sweep.arrays]
        self._checked_arrays.update(row.id for row in arrays)
        if not all(0 < row.finished_s < self._counted_before_utc for row in arrays):
            return
        row_count = sum(1 + task_counts[row.id] for row in arrays)
        if sweep.latest.row.state == SUCCEEDED and {row.notability for row in arrays} <= {NOT_RETAINED, FAILED_CALL}:
            self._retried_sweeps.append((sweep, row_count))
        else:
            self._keep_or_unmark(sweep, row_count, is_fixed=False)

    def _check_retried_sweep(self, then: Callable[[float], None]) -> None:
        sweep, row_count = self._retried_sweeps.popleft()

        def on_state(state: int | None, now: float) -> None:
            self._keep_or_unmark(sweep, row_count, is_fixed=state == SUCCEEDED)
            then(now)

        read_final_state(self._context, sweep, on_state)

    def _keep_or_unmark(self, sweep: Sweep, row_count: int, *, is_fixed: bool) -> None:
        arrays = [part.row for part in sweep.arrays]
        if is_fixed or all(map(self._is_expired, arrays)) or not self._charge_quota(arrays[0].owner, row_count):
            self._to_unmark.append({row.id: row.commit_id for row in arrays})

    def _is_expired(self, row: RetainedRow | TaskRow) -> bool:
        """Whether a task is too old to retain, by both wall-clock time and accumulated leader uptime."""
        return row.finished_s < self._expired_before_utc and self._expired_commits.covers(row.commit_id)

    def _charge_quota(self, owner: str, row_count: int) -> bool:
        """Charge `row_count` rows to the owner's quota if they fit, and return whether they did.

        Rows that do not fit are not charged, so an oversized sweep does not displace older tasks.
        """
        if self._retained_rows[owner] + row_count > self._context.settings.history_rows_max:
            return False
        self._retained_rows[owner] += row_count
        return True

    def _unmark_batch(self, then: Callable[[float], None], now: float) -> None:
        """Remove the retention mark from the next batch of queued tasks and sweeps, then call `then`.

        Any that changed after being checked are left for the next review.
        """
        groups = [self._to_unmark.popleft() for _ in range(min(BATCH_ROWS, len(self._to_unmark)))]

        def unmark(rows: dict[bytes, TaskRow], now: float) -> None:
            for group in groups:
                is_unchanged = group == {task_id: rows[task_id].commit_id for task_id in group if task_id in rows}
                if is_unchanged and not self._is_merging():
                    for task_id in group:
                        task = Task.from_row(rows[task_id])
                        task.notability = NOT_RETAINED
                        self._context.outbox.amend(task)
            then(now)

        self._context.read_rows([task_id for group in groups for task_id in group], unmark, now)
