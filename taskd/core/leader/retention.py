"""Counts the seconds that this leader runs, stamps commits with that count, and says which commits are old enough for
their finished tasks to be deleted. disk/ages.py describes the count."""

from __future__ import annotations

from taskd.core.context import LeaderContext
from taskd.core.disk.ages import COUNT, Stamp, Stamps
from taskd.core.disk.nodes import AWAY_MAX_S
from taskd.core.disk.version_vector import VersionVector
from taskd.core.tasks.spec import encode
from taskd.protocol.messages import CommitId, TaskRow

STAMPS_PER_AGE = 100  # Stamps of one term within `finished_age_max`. A task may stay for one such interval longer.
# These two bounds keep the watermark below METADATA_BYTES_MAX.
TERMS_MAX = 1000  # The newest terms, which get stamps. Earlier terms count as old when the first of these does.
STAMPS_MAX = 4000


class Retention:
    """The count during one term."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self._ages = context.common.ages
        self._count_s = 0.0  # the count at the monotonic time `_counted_at`
        self._counted_at = 0.0
        self._released = VersionVector()  # all commits that `old_commits` has returned

    def begin(self, now: float) -> None:
        """Continue the stored count. The time in which nobody led is not counted, because only a clock knows it."""
        self._count_s = self._ages.count_s
        self._counted_at = now

    def count(self, now: float) -> None:
        """Add the time since the last call to the count, and stamp the commits that are durable."""
        if self._ages.count_s != self._count_s:
            self.begin(now)  # A merge has brought the count of another leader, which may be only a moment old.
            return
        self._count_s += now - self._counted_at
        self._counted_at = now
        stamps = Stamps(self._commit_stamps(), self._scheduler_stamps())
        self._context.common.metadata.mark("", COUNT, self._count_s, self._context.utc(now), encode(stamps))

    def old_commits(self) -> tuple[CommitId, ...]:
        """For each term, the last commit that is older than `finished_age_max`."""
        lsns = self._ages.older_than(self._context.settings.finished_age_max_s)
        old = [CommitId(term, lsn) for term, lsn in lsns.items()]
        durable = self._context.outbox.version_vector.commit_ids()
        if len(durable) > TERMS_MAX and durable[-TERMS_MAX].term in lsns:
            old += durable[:-TERMS_MAX]
        for commit_id in old:
            self._released.advance(commit_id)
        return tuple(old)

    def may_be_purged(self, row: TaskRow) -> bool:
        """Whether a task may be deleted at any moment. Such a task must not be written."""
        return bool(row.finished_s) and self._released.covers(row.commit_id)

    def _commit_stamps(self) -> tuple[Stamp, ...]:
        age_max_s = self._context.settings.finished_age_max_s or AWAY_MAX_S
        durable = self._context.outbox.version_vector.commit_ids()[-TERMS_MAX:]
        terms = {commit_id.term for commit_id in durable}
        old = self._ages.older_than(age_max_s)
        # Of the old stamps of a term, only the last one says anything.
        stamps = [
            stamp
            for stamp in self._ages.stamps.commits
            if stamp.commit_id.term in terms and stamp.commit_id.lsn >= old.get(stamp.commit_id.term, 0)
        ]
        last_stamps = {stamp.commit_id.term: stamp for stamp in stamps}
        due_s = self._count_s - age_max_s / STAMPS_PER_AGE
        for commit_id in durable:
            last = last_stamps.get(commit_id.term)
            if last is None or (last.commit_id.lsn < commit_id.lsn and last.count_s <= due_s):
                stamps.append(Stamp(self._count_s, commit_id))
        return tuple(stamps[-STAMPS_MAX:])

    def _scheduler_stamps(self) -> dict[int, tuple[float, float]]:
        known = self._ages.stamps.schedulers
        stamps = {}
        for row in self._context.common.nodes.values():
            if "scheduler" in row.roles:
                stamp = known.get(row.node_id)
                is_unchanged = stamp is not None and stamp[0] == row.seen_s
                stamps[row.node_id] = known[row.node_id] if is_unchanged else (row.seen_s, self._count_s)
        return stamps
