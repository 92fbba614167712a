"""The nodes known to the cluster, including disconnected ones. Their rows are metadata, which only leaders write."""

from collections.abc import Container, Iterable, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from taskd.core.tasks.history import HISTORY_S
from taskd.protocol.messages import CommitId, NodeInfo, NodeRow
from taskd.scheduler.disk.ages import Ages
from taskd.scheduler.disk.metadata import MetadataTable
from taskd.scheduler.disk.outbox import Outbox
from taskd.scheduler.disk.version_vector import VersionVector

OUT_OF_SYNC_S_MAX = 7 * 86_400.0  # A scheduler that has been out of sync for this long is no longer waited for.
# Tombstones of removed nodes are kept for this long, and for this many nodes.
TOMBSTONE_AGE_S_MAX = HISTORY_S
TOMBSTONES_MAX = 1000
TERMS_MAX = 1000  # The latest terms in the row of a scheduler. This keeps the row below METADATA_BYTES_MAX.


class KnownNodes(Mapping[int, NodeRow]):
    """The node rows that are on disk or are being written, by node ID."""

    def __init__(self, outbox: Outbox, metadata: MetadataTable, ages: Ages) -> None:
        self._outbox = outbox
        self._metadata = metadata
        self._ages = ages
        self._rows = metadata.nodes

    def __getitem__(self, node_id: int) -> NodeRow:
        return self._rows[node_id]

    def __iter__(self) -> Iterator[int]:
        return iter(self._rows)

    def __len__(self) -> int:
        return len(self._rows)

    def write(self, row: NodeRow) -> None:
        if self._rows.get(row.node_id) != row:
            self._metadata.change("node", "", str(row.node_id), msgspec.json.encode(row), row.seen_utc)

    def forget(self, node_ids: Iterable[int], now_utc: float) -> None:
        """Replace the rows of these nodes with tombstones, and delete tombstones that are too old or too many.

        A tombstone has no roles. It keeps the node's name, which is still shown with the attempts of old tasks.
        """
        for node_id in node_ids:
            existing = self._rows.get(node_id)
            self.write(NodeRow(node_id, existing.name if existing is not None else str(node_id), (), None, now_utc))
        newest_first = sorted((row for row in self._rows.values() if not row.roles), key=lambda row: -row.seen_utc)
        for index, row in enumerate(newest_first):
            if index >= TOMBSTONES_MAX or row.seen_utc < now_utc - TOMBSTONE_AGE_S_MAX:
                self._metadata.change("node", "", str(row.node_id), b"", now_utc)

    def write_worker(self, row: NodeRow, *, is_connected: bool) -> None:
        """Persist a worker's entry in the cluster's node table, without overwriting its scheduler state.

        A disconnected worker keeps its stored roles. A worker that is also a scheduler keeps its version vector, and
        its `seen_utc`, which is the time when it was last in sync.
        """
        existing = self._rows.get(row.node_id)
        if existing is not None and existing.roles:
            if not is_connected:
                row = replace(row, roles=existing.roles)
            if "scheduler" in row.roles and "scheduler" in existing.roles:
                row = replace(row, seen_utc=existing.seen_utc, version_vector=existing.version_vector)
        self.write(row)

    def write_scheduler(self, node: NodeInfo, seen_utc: float, commit_ids: Iterable[CommitId] = ()) -> None:
        """Store a scheduler's row. It was last in sync at `seen_utc`; `commit_ids` are added to its known commits."""
        existing = self._rows.get(node.node_id) or NodeRow(node.node_id, node.name, node.roles, None, seen_utc)
        version_vector = VersionVector((*existing.version_vector, *commit_ids)).commit_ids()[-TERMS_MAX:]
        self.write(
            NodeRow(node.node_id, node.name, node.roles, existing.drain_reason, seen_utc, version_vector=version_vector)
        )

    def workers(self) -> Iterator[NodeRow]:
        return (row for row in self._rows.values() if "worker" in row.roles)

    def is_scheduler(self, node_id: int) -> bool:
        """Whether this node is a scheduler of the cluster. A disconnected one counts until an operator forgets it."""
        return node_id in self._metadata.schedulers

    def schedulers_without(self, commit_id: CommitId) -> Iterator[int]:
        """Yield the node IDs of the schedulers that are not known to have this commit."""
        return (node_id for node_id, theirs in self._metadata.schedulers.items() if not theirs.covers(commit_id))

    def absent_schedulers(self, now_utc: float, present: Container[int]) -> list[NodeRow]:
        """Return the recently synced schedulers that are not in `present`, and so may have commits that we are missing.

        Empty if all schedulers share one database.
        """
        return [] if self._outbox.is_shared else self.recently_seen(now_utc, exclude=present)

    def recently_seen(self, now_utc: float, exclude: Container[int]) -> list[NodeRow]:
        """Return the schedulers that were in sync within the last OUT_OF_SYNC_S_MAX, except those in `exclude`."""
        rows = [self._rows[node_id] for node_id in self._metadata.schedulers if node_id not in exclude]
        return [row for row in rows if self._is_recent(row, now_utc)]

    def _is_recent(self, row: NodeRow, now_utc: float) -> bool:
        """Whether a scheduler was in sync within the last OUT_OF_SYNC_S_MAX.

        The wall clock may be wrong, so being recent by either the wall clock or leader time (ages.py) is enough.
        """
        is_recent_by_clock = row.seen_utc > now_utc - OUT_OF_SYNC_S_MAX
        return is_recent_by_clock or self._ages.out_of_sync_s(row) < OUT_OF_SYNC_S_MAX
