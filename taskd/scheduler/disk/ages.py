"""Measures the age of commits without a wall clock, in leader time: the total seconds that leaders have run.

A stamp records the leader time at which a commit already existed.

A wall clock can be wrong by years, either now or when a task finished. So anything that is discarded for its age must
also be old in leader time. Leader time and its stamps are stored in one watermark row. Each version of that row is
valid on its own, so a merge may keep any version: an age can be underestimated, but never overestimated.
"""

from functools import lru_cache

import msgspec
from msgspec import Struct

from taskd.core.events import Loaded
from taskd.protocol.messages import CommitId, NodeRow, Term
from taskd.scheduler.disk.metadata import MetadataTable
from taskd.scheduler.disk.outbox import Outbox
from taskd.scheduler.disk.version_vector import VersionVector

LEADER_TIME_WATERMARK = "leader seconds"  # It has no owner.
TERMS_MAX = 1000  # Only this many latest terms get stamps. Earlier terms count as old once the first of these does.


class Stamp(Struct, frozen=True, array_like=True):
    """This commit, and all earlier commits of its term, existed at leader time `count_s`."""

    count_s: float
    commit_id: CommitId


class Stamps(Struct, frozen=True):
    """The value of the watermark."""

    commits: tuple[Stamp, ...] = ()  # oldest first
    # Scheduler node ID -> (its row's `seen_utc`, the leader time since which the row has had that value).
    schedulers: dict[int, tuple[float, float]] = {}


_decode_stamps = lru_cache(1)(msgspec.msgpack.Decoder(Stamps).decode)


class Ages:
    """Reads the leader time watermark, which leader/retention.py writes."""

    def __init__(self, metadata: MetadataTable) -> None:
        self._metadata = metadata

    @property
    def leader_time_s(self) -> float:
        """The seconds that leaders have run, as last written."""
        return self._metadata.watermark("", LEADER_TIME_WATERMARK)

    @property
    def stamps(self) -> Stamps:
        row = self._metadata.get("mark", "", LEADER_TIME_WATERMARK)
        return _decode_stamps(row.value) if row is not None else Stamps()

    def lsns_older_than(self, age_s: float) -> dict[Term, int]:
        """Return, per term, the sequence number (lsn) of the last commit that is at least `age_s` old in leader time.

        Leader time counts only the seconds that leaders have run, so a wrong wall clock cannot make a commit look old.
        """
        cutoff_s = self.leader_time_s - age_s
        return {stamp.commit_id.term: stamp.commit_id.lsn for stamp in self.stamps.commits if stamp.count_s <= cutoff_s}

    def commits_older_than(self, age_s: float, durable: VersionVector) -> tuple[CommitId, ...]:
        """Return, for each term, the last commit that is at least `age_s` old in leader time.

        Only the latest TERMS_MAX terms of `durable` have stamps. If the first of them is old, so are all earlier terms.
        """
        lsns = self.lsns_older_than(age_s)
        commit_ids = [CommitId(term, lsn) for term, lsn in lsns.items()]
        last_commits = durable.commit_ids()
        if len(last_commits) > TERMS_MAX and last_commits[-TERMS_MAX].term in lsns:
            commit_ids += last_commits[:-TERMS_MAX]
        return tuple(commit_ids)

    def out_of_sync_s(self, scheduler: NodeRow) -> float:
        """Return a lower bound on how long this scheduler has been out of sync, in leader time.

        The result is 0 if the scheduler has been seen again since it was stamped.
        """
        seen_utc, since_s = self.stamps.schedulers.get(scheduler.node_id, (None, 0.0))
        return self.leader_time_s - since_s if seen_utc == scheduler.seen_utc else 0.0


def stored_commits_older_than(loaded: Loaded, age_s: float) -> VersionVector:
    """Return the commits in a loaded database that are at least `age_s` old in leader time."""
    metadata = MetadataTable(Outbox())
    metadata.load(loaded.metadata)
    return VersionVector(Ages(metadata).commits_older_than(age_s, VersionVector(loaded.version_vector)))
