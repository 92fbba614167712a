"""Decides which commits are old enough for their finished tasks to be purged, without trusting the wall clock.

*Leader time* is the total number of seconds that leaders have run. A *stamp* records a leader time at which a commit
already existed, which gives a lower bound on the commit's age. This module writes both; disk/ages.py reads them.
"""

from taskd.core.tasks.spec import encode
from taskd.protocol.messages import CommitId, TaskRow
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.disk import ages
from taskd.scheduler.disk.ages import LEADER_TIME_WATERMARK, Stamp, Stamps
from taskd.scheduler.disk.nodes import OUT_OF_SYNC_S_MAX
from taskd.scheduler.disk.version_vector import VersionVector

STAMPS_PER_AGE = 100  # per term within `finished_age_max`; a task may be kept one such interval longer
STAMPS_MAX = 4000  # Keeps the watermark below METADATA_BYTES_MAX.


class Retention:
    """Maintains leader time and commit stamps during one term."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self._ages = context.scheduler.ages
        self._leader_time_s = 0.0  # as of the monotonic time `_counted_at`
        self._counted_at = 0.0
        self._released = VersionVector()  # all commits that `old_commits` has returned

    def start(self, now: float) -> None:
        """Resume counting leader time (the total seconds that leaders have run) from its stored value.

        Time without a leader is not counted, because only the untrusted wall clock could measure it.
        """
        self._leader_time_s = self._ages.leader_time_s
        self._counted_at = now

    def advance_leader_time(self, now: float) -> None:
        """Add the time since the last call to the stored leader time, and record which commits exist by now.

        These records (stamps) later show a commit's age without relying on the wall clock.
        """
        if self._ages.leader_time_s != self._leader_time_s:
            self.start(now)  # A merge brought in another leader's value, which may be very recent.
            return
        self._leader_time_s += now - self._counted_at
        self._counted_at = now
        stamps = Stamps(self._commit_stamps(), self._scheduler_stamps())
        self._context.scheduler.metadata.raise_watermark(
            "", LEADER_TIME_WATERMARK, self._leader_time_s, self._context.utc(now), encode(stamps)
        )

    def old_commits(self) -> tuple[CommitId, ...]:
        """Return the cutoff for purging finished tasks: each term's last commit older than `finished_age_max`.

        As a side effect, `may_be_purged` becomes true for finished tasks up to the cutoff, so that they are not written
        again while a purge may be deleting them.
        """
        old = self.commits_older_than(self._context.settings.finished_age_max_s)
        for commit_id in old:
            self._released.advance(commit_id)
        return old

    def commits_older_than(self, age_s: float) -> tuple[CommitId, ...]:
        return self._ages.commits_older_than(age_s, self._context.outbox.version_vector)

    def may_be_purged(self, row: TaskRow) -> bool:
        """Whether a task may be purged at any time. Such a task must not be written."""
        return bool(row.finished_s) and not row.notability and self._released.covers(row.commit_id)

    def _commit_stamps(self) -> tuple[Stamp, ...]:
        """Return the (leader time, commit) stamps to store, from which the age of commits is later derived.

        Existing stamps are thinned out, and each term with newer commits gets a new one, at most STAMPS_PER_AGE times
        per `finished_age_max`.
        """
        age_max_s = self._context.settings.finished_age_max_s or OUT_OF_SYNC_S_MAX
        durable = self._context.outbox.version_vector.commit_ids()[-ages.TERMS_MAX :]
        terms = {commit_id.term for commit_id in durable}
        stamps = self._thin_stamps([it for it in self._ages.stamps.commits if it.commit_id.term in terms], age_max_s)
        last_stamps = {stamp.commit_id.term: stamp for stamp in stamps}
        due_leader_time_s = self._leader_time_s - age_max_s / STAMPS_PER_AGE
        for commit_id in durable:
            last = last_stamps.get(commit_id.term)
            if last is None or (last.commit_id.lsn < commit_id.lsn and last.count_s <= due_leader_time_s):
                stamps.append(Stamp(self._leader_time_s, commit_id))
        return tuple(stamps[-STAMPS_MAX:])

    def _thin_stamps(self, stamps: list[Stamp], age_max_s: float) -> list[Stamp]:
        """Return `stamps` with most of those older than `age_max_s` removed.

        Old stamps only measure the year for which retained tasks are kept, which needs less precision. Each term keeps
        its last stamp in each hundredth of that year, plus one from before it.
        """
        year_s = self._context.settings.history_age_max_s
        recent = [stamp for stamp in stamps if stamp.count_s > self._leader_time_s - age_max_s]
        last_of_period = {}
        for stamp in stamps[: len(stamps) - len(recent)]:
            is_within_year = stamp.count_s > self._leader_time_s - year_s
            period = stamp.count_s // (year_s / STAMPS_PER_AGE) if is_within_year else None
            last_of_period[stamp.commit_id.term, period] = stamp
        return sorted(last_of_period.values(), key=lambda stamp: stamp.count_s) + recent

    def _scheduler_stamps(self) -> dict[int, tuple[float, float]]:
        """Return, per scheduler, when it was last in sync (UTC) and the leader time when that value was first seen.

        The leader time shows how long a scheduler has been offline even if the clock is wrong.
        """
        known = self._ages.stamps.schedulers
        stamps = {}
        for row in self._context.scheduler.nodes.values():
            if "scheduler" in row.roles:
                stamp = known.get(row.node_id)
                is_unchanged = stamp is not None and stamp[0] == row.seen_utc
                stamps[row.node_id] = known[row.node_id] if is_unchanged else (row.seen_utc, self._leader_time_s)
        return stamps
