"""Decides which commits are old enough for their finished tasks to be deleted, without trusting the clock.

The *count* is the total of the seconds that leaders have run. A *stamp* records the count at which a commit already
existed, so the commit's age is at least the difference. This module writes both, and disk/ages.py reads them.
"""

from __future__ import annotations

from taskd.core.tasks.spec import encode
from taskd.protocol.messages import CommitId, TaskRow
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.disk import ages
from taskd.scheduler.disk.ages import COUNT, Stamp, Stamps
from taskd.scheduler.disk.nodes import AWAY_MAX_S
from taskd.scheduler.disk.version_vector import VersionVector

STAMPS_PER_AGE = 100  # Stamps of one term within `finished_age_max`. A task may stay for one such interval longer.
STAMPS_MAX = 4000  # Keeps the watermark below METADATA_BYTES_MAX.


class Retention:
    """The count during one term."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self._ages = context.common.ages
        self._leader_time_s = 0.0  # the count at the monotonic time `_counted_at`
        self._counted_at = 0.0
        self._released = VersionVector()  # all commits that `old_commits` has returned

    def begin(self, now: float) -> None:
        """Continue the stored count. The time in which nobody led is not counted, because only a clock knows it."""
        self._leader_time_s = self._ages.leader_time_s
        self._counted_at = now

    def advance_leader_time(self, now: float) -> None:
        """Add the time since the last call to the count, and stamp the commits that are durable."""
        if self._ages.leader_time_s != self._leader_time_s:
            self.begin(now)  # A merge has brought the count of another leader, which may be only a moment old.
            return
        self._leader_time_s += now - self._counted_at
        self._counted_at = now
        stamps = Stamps(self._commit_stamps(), self._scheduler_stamps())
        self._context.common.metadata.raise_watermark(
            "", COUNT, self._leader_time_s, self._context.utc(now), encode(stamps)
        )

    def old_commits(self) -> tuple[CommitId, ...]:
        """For each term, the last commit that is older than `finished_age_max`. Their tasks may be purged from now."""
        old = self.commits_older_than(self._context.settings.finished_age_max_s)
        for commit_id in old:
            self._released.advance(commit_id)
        return old

    def commits_older_than(self, age_s: float) -> tuple[CommitId, ...]:
        return self._ages.old_commits(age_s, self._context.outbox.version_vector)

    def may_be_purged(self, row: TaskRow) -> bool:
        """Whether a task may be deleted at any moment. Such a task must not be written."""
        return bool(row.finished_s) and not row.notability and self._released.covers(row.commit_id)

    def _commit_stamps(self) -> tuple[Stamp, ...]:
        """The stamps to store: the earlier ones thinned out, and a new one for each term that has unstamped commits.

        A term gets at most STAMPS_PER_AGE stamps within `finished_age_max`.
        """
        age_max_s = self._context.settings.finished_age_max_s or AWAY_MAX_S
        durable = self._context.outbox.version_vector.commit_ids()[-ages.TERMS_MAX :]
        terms = {commit_id.term for commit_id in durable}
        stamps = self._thinned([it for it in self._ages.stamps.commits if it.commit_id.term in terms], age_max_s)
        last_stamps = {stamp.commit_id.term: stamp for stamp in stamps}
        due_count_s = self._leader_time_s - age_max_s / STAMPS_PER_AGE
        for commit_id in durable:
            last = last_stamps.get(commit_id.term)
            if last is None or (last.commit_id.lsn < commit_id.lsn and last.count_s <= due_count_s):
                stamps.append(Stamp(self._leader_time_s, commit_id))
        return tuple(stamps[-STAMPS_MAX:])

    def _thinned(self, stamps: list[Stamp], age_max_s: float) -> list[Stamp]:
        """These stamps without most of those that are older than `age_max_s`.

        Old stamps only measure the year for which notable tasks are kept, which needs less precision. So each term
        keeps its last stamp of each hundredth of that year, and one from before the year.
        """
        year_s = self._context.settings.history_age_max_s
        young = [stamp for stamp in stamps if stamp.count_s > self._leader_time_s - age_max_s]
        last_of_period = {}
        for stamp in stamps[: len(stamps) - len(young)]:
            is_within_year = stamp.count_s > self._leader_time_s - year_s
            period = stamp.count_s // (year_s / STAMPS_PER_AGE) if is_within_year else None
            last_of_period[stamp.commit_id.term, period] = stamp
        return sorted(last_of_period.values(), key=lambda stamp: stamp.count_s) + young

    def _scheduler_stamps(self) -> dict[int, tuple[float, float]]:
        """For each scheduler: when it was last in sync (UTC), and the count at which that value was first noticed.

        The count shows for how long a scheduler has been away, even if the clock is wrong.
        """
        known = self._ages.stamps.schedulers
        stamps = {}
        for row in self._context.common.nodes.values():
            if "scheduler" in row.roles:
                stamp = known.get(row.node_id)
                is_unchanged = stamp is not None and stamp[0] == row.seen_utc
                stamps[row.node_id] = known[row.node_id] if is_unchanged else (row.seen_utc, self._leader_time_s)
        return stamps
