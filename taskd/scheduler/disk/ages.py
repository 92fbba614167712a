"""The ages of commits, measured without a clock: in the seconds that leaders have run.

The *count* is the total of these seconds. A *stamp* records the count at which a commit already existed.

A clock can be wrong by years, now or when a task ended. So whatever is given up for its age must be old by this count
too. The count and its stamps are stored in one metadata row, a watermark. Each version of that row is true by itself,
so a merge may keep any version: an age can become too small, but never too large.
"""

from __future__ import annotations

from functools import lru_cache

import msgspec
from msgspec import Struct

from taskd.core.events import Loaded
from taskd.protocol.messages import CommitId, NodeRow, Term
from taskd.scheduler.disk.metadata import MetadataTable
from taskd.scheduler.disk.outbox import Outbox
from taskd.scheduler.disk.version_vector import VersionVector

COUNT = "leader seconds"  # The name of the watermark. It has no owner.
TERMS_MAX = 1000  # The newest terms, which get stamps. Earlier terms count as old when the first of these does.


class Stamp(Struct, frozen=True, array_like=True):
    """This commit, and all earlier commits of its term, existed when the count was `count_s`."""

    count_s: float
    commit_id: CommitId


class Stamps(Struct, frozen=True):
    """The value of the watermark."""

    commits: tuple[Stamp, ...] = ()  # oldest first
    # By the node id of a scheduler: the `seen_utc` of its row, and the count since which the row has that value.
    schedulers: dict[int, tuple[float, float]] = {}


_decode_stamps = lru_cache(1)(msgspec.msgpack.Decoder(Stamps).decode)


class Ages:
    """Reads the watermark. leader/retention.py writes it."""

    def __init__(self, metadata: MetadataTable) -> None:
        self._metadata = metadata

    @property
    def leader_time_s(self) -> float:
        """The seconds that leaders have run, as last written."""
        return self._metadata.watermark("", COUNT)

    @property
    def stamps(self) -> Stamps:
        row = self._metadata.get("mark", "", COUNT)
        return _decode_stamps(row.value) if row is not None else Stamps()

    def older_than(self, age_s: float) -> dict[Term, int]:
        """For each term, the last commit that is at least this old."""
        until_count_s = self.leader_time_s - age_s
        return {
            stamp.commit_id.term: stamp.commit_id.lsn for stamp in self.stamps.commits if stamp.count_s <= until_count_s
        }

    def old_commits(self, age_s: float, durable: VersionVector) -> tuple[CommitId, ...]:
        """For each term, the last commit that is at least `age_s` old.

        Only the newest TERMS_MAX terms of `durable` have stamps. If the first of them is old, so are all earlier terms.
        """
        lsns = self.older_than(age_s)
        old = [CommitId(term, lsn) for term, lsn in lsns.items()]
        last_commits = durable.commit_ids()
        if len(last_commits) > TERMS_MAX and last_commits[-TERMS_MAX].term in lsns:
            old += last_commits[:-TERMS_MAX]
        return tuple(old)

    def out_of_sync_s(self, scheduler: NodeRow) -> float:
        """For how many leader seconds, at least, this scheduler has not been in sync.

        The result is 0 if the scheduler has been seen again since it was stamped.
        """
        seen_utc, since_count_s = self.stamps.schedulers.get(scheduler.node_id, (None, 0.0))
        return self.leader_time_s - since_count_s if seen_utc == scheduler.seen_utc else 0.0


def stored_old_commits(loaded: Loaded, age_s: float) -> VersionVector:
    """The commits of a loaded database that are at least `age_s` old, measured in the seconds that leaders have run."""
    metadata = MetadataTable(Outbox())
    metadata.load(loaded.metadata)
    return VersionVector(Ages(metadata).old_commits(age_s, VersionVector(loaded.version_vector)))
