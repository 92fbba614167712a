"""Cluster metadata: queues, schedules, nodes and watermarks, all stored and replicated by the same rules.

A watermark (kind "mark") is a number that only grows, such as a schedule's progress, the Slurm job counter, or leader
time (ages.py).

A scheduler's metadata always reflects exactly the commits in its version vector: the rows arrive together with the
version vector, never before it. A removed row therefore needs no tombstone. If a scheduler has the commit that created
a row but not the row, it has removed it.

All metadata is in memory, because it is small: at most METADATA_BYTES_MAX per row, and TOTAL_BYTES_MAX for all queues
and schedules. Each owner has a share of the total.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping

from taskd.core.tasks.schedule import watermark_name
from taskd.errors import DiskFull
from taskd.protocol.messages import CommitId, MetadataKey, MetadataKind, MetadataRow, NodeRow, decode_node
from taskd.scheduler.disk.outbox import Outbox
from taskd.scheduler.disk.version_vector import VersionVector
from taskd.scheduler.quotas import owner_quota

TOTAL_BYTES_MAX = 8 << 20
ROW_BYTES = 256  # The size charged for a row in addition to its owner, name and value.
SCHEDULE_BYTES = 4 << 10  # The extra size charged for a schedule: for its watermarks, and for starting its runs.


class MetadataTable:
    """The metadata rows that are on disk or are being written."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._rows: dict[MetadataKey, MetadataRow] = {}
        self._bytes: Counter[str] = Counter()  # the size charged to each owner
        self.version = 0  # incremented whenever a queue or a schedule changes
        self.nodes: dict[int, NodeRow] = {}  # the rows of kind "node", by node ID
        self.schedulers: dict[int, VersionVector] = {}  # the commits that each scheduler has

    def load(self, rows: Iterable[MetadataRow]) -> None:
        self._outbox.durable_metadata = {row.key: row for row in rows}
        self._reset(self._outbox.durable_metadata.values())

    def roll_back(self) -> None:
        """Undo the changes that the outbox dropped when we stopped leading."""
        self._reset(self._outbox.written_metadata())

    def row(self, key: MetadataKey) -> MetadataRow | None:
        """Return the row with this key, even if it is a watermark without a value."""
        return self._rows.get(key)

    def rows_of_kind(self, kind: MetadataKind) -> Iterator[MetadataRow]:
        """Iterate over the rows of one kind that have a value."""
        return (row for row in self._rows.values() if row.kind == kind and row.value)

    def get(self, kind: MetadataKind, owner: str, name: str) -> MetadataRow | None:
        """Return the row with this key, or None if it is missing or has no value."""
        row = self._rows.get((kind, owner, name))
        return row if row is not None and row.value else None

    def watermark(self, owner: str, name: str) -> float:
        """Return a watermark's number, or 0 if it does not exist."""
        row = self._rows.get(("mark", owner, name))
        return row.number if row is not None else 0.0

    # -- Local changes -------------------------------------------------------------------------------------------------

    def change(
        self, kind: MetadataKind, owner: str, name: str, value: bytes, now_utc: float, *, may_use_reserve: bool = False
    ) -> None:
        """Write a metadata row, such as a schedule, with our next commit. An empty `value` removes the row.

        A removal always succeeds. `may_use_reserve` allows using the space that is reserved for administrators.

        Raises:
            DiskFull: The row does not fit into its owner's share.
        """
        before = self._rows.get((kind, owner, name))
        if value:
            row = self._new_row((kind, owner, name), value, number=0.0, now_utc=now_utc)
            self._check_quota(row, before, may_use_reserve=may_use_reserve)
            self._write(row)
        elif before is not None:
            self._write(before.removal())
        if kind == "schedule" and before is not None:
            self._remove_unused_watermarks()

    def raise_watermark(self, owner: str, name: str, number: float, now_utc: float, value: bytes = b"") -> None:
        """Raise a watermark (a stored number that only grows) in our next commit. A lower number is ignored."""
        if number > self.watermark(owner, name):
            self._write(self._new_row(("mark", owner, name), value, number, now_utc))

    def _new_row(self, key: MetadataKey, value: bytes, number: float, now_utc: float) -> MetadataRow:
        """Build a row for the open commit. `number` is a watermark's value.

        A replacement keeps the ID of the commit that created the original row, which merges use to detect removals.
        """
        commit_id = self._outbox.commit_id
        before = self._rows.get(key)
        return MetadataRow(*key, value, number, now_utc, commit_id, before.created if before is not None else commit_id)

    def _check_quota(self, row: MetadataRow, before: MetadataRow | None, *, may_use_reserve: bool) -> None:
        """Raise DiskFull if replacing `before` with `row` would exceed the owner's quota."""
        added_bytes = _charged_bytes(row) - _charged_bytes(before)
        owner_bytes = self._bytes[row.owner]
        quota_bytes = owner_quota(TOTAL_BYTES_MAX, self._bytes.total() - owner_bytes, may_use_reserve=may_use_reserve)
        if added_bytes > 0 and owner_bytes + added_bytes > quota_bytes:
            subject = f"the schedules of {row.owner}" if row.kind == "schedule" else "queue settings"
            raise DiskFull(
                f"{subject} are currently limited to {quota_bytes >> 10:,} KiB, and use {owner_bytes >> 10:,} KiB: "
                "remove some",
                details={"owner": row.owner},
            )

    def _remove_unused_watermarks(self) -> None:
        """Remove the watermarks of schedules that have changed or are gone.

        Only watermarks of schedules have an owner.
        """
        used = {
            (row.owner, watermark_name(kind, row)) for row in self.rows_of_kind("schedule") for kind in ("dealt", "ran")
        }
        for row in [row for row in self._rows.values() if row.kind == "mark" and row.owner]:
            if (row.owner, row.name) not in used:
                self._write(row.removal())

    # -- Rows from other schedulers ------------------------------------------------------------------------------------

    def apply(self, changes: Iterable[MetadataRow]) -> None:
        """Write the rows and removals of our leader's commit."""
        for row in changes:
            self._write(row)

    def replace_all(self, rows: Mapping[MetadataKey, MetadataRow]) -> None:
        """Write the changes and removals that make the table equal to `rows`."""
        for row in [row for key, row in self._rows.items() if key not in rows]:
            self._write(row.removal())
        for key, row in rows.items():
            if self._rows.get(key) != row:
                self._write(row)

    def merge(self, rows: Mapping[MetadataKey, MetadataRow], theirs: VersionVector) -> list[MetadataRow]:
        """Merge all rows from another scheduler, whose version vector is `theirs`.

        The caller adds `theirs` to our version vector in the same commit. Returns the queue and schedule rows that a
        concurrent change overwrote or removed.
        """
        we_cover = self._outbox.covers
        merged = {}
        overwritten = []
        for key in self._rows | dict(rows):
            local = self._rows.get(key)
            remote = rows.get(key)
            winner = _merge_row(local, remote, we_cover, theirs.covers)
            if winner is not None:
                merged[key] = winner
            for row, other_side_covers in ((local, theirs.covers), (remote, we_cover)):
                if row is None or row == winner:
                    continue
                if row.kind in _USER_KINDS and not other_side_covers(row.commit_id):
                    overwritten.append(row)
        self.replace_all(merged)
        self._remove_unused_watermarks()
        return overwritten

    # -- Memory --------------------------------------------------------------------------------------------------------

    def _reset(self, rows: Iterable[MetadataRow]) -> None:
        for row in list(self._rows.values()):
            self._apply_in_memory(row.removal())
        for row in rows:
            self._apply_in_memory(row)

    def _write(self, row: MetadataRow) -> None:
        self._apply_in_memory(row)
        self._outbox.write_metadata(row)

    def _apply_in_memory(self, row: MetadataRow) -> None:
        """Apply a row or a removal to the table, and to the sizes and indexes that are derived from it."""
        before = self._rows.get(row.key)
        self._bytes[row.owner] += _charged_bytes(row) - _charged_bytes(before)
        if not self._bytes[row.owner]:
            del self._bytes[row.owner]
        row.apply_to(self._rows)
        if row.kind in _USER_KINDS:
            self.version += 1
        elif row.kind == "node":
            self._index_node(row)

    def _index_node(self, row: MetadataRow) -> None:
        """Update `nodes` and `schedulers` from the row of a node, or from its removal."""
        node_id = int(row.name)
        self.schedulers.pop(node_id, None)
        if row.is_removal:
            self.nodes.pop(node_id, None)
            return
        node = self.nodes[node_id] = decode_node(row.value)
        if "scheduler" in node.roles:
            self.schedulers[node_id] = VersionVector(node.version_vector)


_USER_KINDS = ("queue", "schedule")  # the kinds that users write
_Covers = Callable[[CommitId], bool]


def _merge_row(
    local: MetadataRow | None, remote: MetadataRow | None, ours: _Covers, theirs: _Covers
) -> MetadataRow | None:
    """Return the winner of two schedulers' rows with the same key. A removal wins over any change to the same row.

    `ours` and `theirs` test whether each side has a commit. A side that has the commit that created a row, but not the
    row, has removed it.
    """
    if local is None:
        return None if remote is None or ours(remote.created) else remote
    if remote is None:
        return None if theirs(local.created) else local
    if local.kind != "mark" and ours(remote.created) != theirs(local.created):
        return local if ours(remote.created) else remote  # One side replaced the other's row with a new row.
    return remote if _supersedes(remote, local) else local


def _supersedes(row: MetadataRow, other: MetadataRow) -> bool:
    """Whether `row` beats another version of itself: the higher number wins, and then the later commit."""
    return (row.number, row.commit_id.rank()) > (other.number, other.commit_id.rank())  # Only watermarks have a number.


def _charged_bytes(row: MetadataRow | None) -> int:
    """Return the bytes that a row counts against its owner's quota.

    A schedule pays in advance for its watermarks, because writing those cannot be rejected.
    """
    if row is None or row.is_removal or row.kind not in _USER_KINDS:
        return 0
    size = ROW_BYTES + len(row.owner) + len(row.name) + len(row.value)
    return size + SCHEDULE_BYTES if row.kind == "schedule" else size
