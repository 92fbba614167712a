"""The metadata: queues, schedules, and watermarks. These rows are stored and replicated like the rows of nodes.

A watermark (kind "mark") is a number that only grows, such as the progress of a schedule, the counter of Slurm jobs,
or the seconds that leaders have run (ages.py).

All metadata is in memory, because it is small: at most METADATA_BYTES_MAX for each row, and TOTAL_BYTES_MAX in total.
Each owner has a share of the total. Deleted rows count until they are forgotten.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from math import inf

from taskd.core.deadlines import Deadlines
from taskd.core.disk.outbox import Outbox
from taskd.core.shares import share
from taskd.core.tasks.schedule import watermark_name
from taskd.errors import DiskFull
from taskd.protocol.messages import FORGOTTEN_S, CommitId, MetadataKind, MetadataRow

TOTAL_BYTES_MAX = 8 << 20
ROW_BYTES = 256  # The size charged for a row in addition to its owner, name and value.
SCHEDULE_BYTES = 4 << 10  # The extra size charged for a schedule: for its watermarks, and for starting its runs.

MetadataKey = tuple[str, str, str]  # kind, owner and name


class MetadataTable:
    """The metadata rows that are on disk or are being written."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._rows: dict[MetadataKey, MetadataRow] = {}
        self._bytes: Counter[str] = Counter()  # the size charged to each owner
        self._deleted: Deadlines[MetadataKey] = Deadlines()  # when each deleted row was deleted, UTC
        self.version = 0  # incremented whenever a queue or a schedule changes
        self._before: dict[MetadataKey, MetadataRow | None] = {}  # the rows that our next commit replaces
        self._commit_id: CommitId | None = None  # the commit that `_before` belongs to

    def load(self, rows: Iterable[MetadataRow]) -> None:
        """Replace all rows with the rows that were read from disk."""
        for key in list(self._rows):
            self._remove(key)
        for row in rows:
            self._put(row)
        self.version += 1

    def rows(self) -> tuple[MetadataRow, ...]:
        """All rows, including recently deleted rows."""
        return tuple(self._rows.values())

    def row(self, key: MetadataKey) -> MetadataRow | None:
        """The row with this key, even if it was recently deleted."""
        return self._rows.get(key)

    def of(self, kind: MetadataKind) -> Iterator[MetadataRow]:
        """The rows of one kind that are not deleted."""
        return (row for row in self._rows.values() if row.kind == kind and row.value)

    def get(self, kind: MetadataKind, owner: str, name: str) -> MetadataRow | None:
        """The row with this key; None if it is missing or deleted."""
        row = self._rows.get((kind, owner, name))
        return row if row is not None and row.value else None

    def watermark(self, owner: str, name: str) -> float:
        """The number of a watermark; 0 if the watermark does not exist."""
        row = self._rows.get(("mark", owner, name))
        return row.number if row is not None else 0.0

    def change(
        self, kind: MetadataKind, owner: str, name: str, value: bytes, now_s: float, *, may_use_reserve: bool = False
    ) -> None:
        """Write a row with our next commit. An empty value deletes the row, which always succeeds if the row exists.

        Raises:
            DiskFull: The row does not fit into its owner's share.
        """
        self._forget_deleted(now_s)
        before = self._rows.get((kind, owner, name))
        if value or before is None:
            row = MetadataRow(kind, owner, name, value, 0.0, now_s, self._outbox.commit_id)
            self._check_share(row, before, may_use_reserve=may_use_reserve)
        self._decide(kind, owner, name, value, 0.0, now_s)
        if (
            kind == "schedule"
            and before is not None
            and before.value
            and before.commit_id != self._rows[before.key].commit_id
        ):
            for watermark in (watermark_name("dealt", before), watermark_name("ran", before)):
                self.mark(owner, watermark, inf, now_s)

    def _check_share(self, row: MetadataRow, before: MetadataRow | None, *, may_use_reserve: bool) -> None:
        """Raise DiskFull if replacing `before` with `row` would exceed the owner's share."""
        more = _counted_bytes(row)
        if before is not None:
            more -= _counted_bytes(before)
            if before.kind == "schedule" and before.value:  # The old schedule's two watermarks stay as deleted rows.
                more += 2 * (ROW_BYTES + len(row.owner) + len(watermark_name("dealt", before)))
        own = self._bytes[row.owner]
        most = share(TOTAL_BYTES_MAX, self._bytes.total() - own, may_use_reserve=may_use_reserve)
        if more > 0 and own + more > most:
            what = f"the schedules of {row.owner}" if row.kind == "schedule" else "the settings of queues"
            raise DiskFull(
                f"{what} may take {most >> 10:,} KiB at the moment, and take {own >> 10:,} KiB: remove some. "
                f"Each change and removal counts a little for {FORGOTTEN_S / 86_400:.0f} days"
            )

    def mark(self, owner: str, name: str, number: float, now_s: float, value: bytes = b"") -> None:
        """Raise a watermark with our next commit. A lower number is ignored. Infinity deletes the watermark."""
        if number > self.watermark(owner, name):
            self._decide("mark", owner, name, value, number, now_s)

    def _decide(self, kind: MetadataKind, owner: str, name: str, value: bytes, number: float, now_s: float) -> None:
        row = MetadataRow(kind, owner, name, value, number, now_s, self._outbox.commit_id)
        if row.commit_id != self._commit_id:
            self._commit_id = row.commit_id
            self._before = {}
        self._before.setdefault(row.key, self._rows.get(row.key))
        self._write(row)

    def take_back(self) -> None:
        """Undo the changes of our next commit when we stop leading, because the outbox also drops that commit's
        tasks."""
        if self._commit_id != self._outbox.commit_id:
            return
        for key, row in self._before.items():
            if key in self._rows and self._rows[key].commit_id == self._commit_id:
                self._remove(key)
                self._outbox.discard_metadata(key)
                if row is not None:
                    self._write(row)

    def learn(self, rows: Iterable[MetadataRow]) -> list[MetadataRow]:
        """Merge another scheduler's rows. Return our queues and schedules that these rows have replaced."""
        lost = []
        for row in rows:
            before = self._rows.get(row.key)
            if before is None or _wins(row, before):
                self._write(row)
                if before is not None and row.kind != "mark":
                    lost.append(before)
        return lost

    def _write(self, row: MetadataRow) -> None:
        self._put(row)
        self._outbox.write_metadata(row)
        if row.kind != "mark":
            self.version += 1
        if row.kind != "mark" or row.number == inf:
            self._forget_deleted(row.changed_s)

    def _put(self, row: MetadataRow) -> None:
        before = self._rows.get(row.key)
        self._rows[row.key] = row
        self._bytes[row.owner] += _counted_bytes(row) - (0 if before is None else _counted_bytes(before))
        if _is_deleted(row):
            self._deleted.set(row.key, row.changed_s)
        else:
            self._deleted.clear(row.key)

    def _remove(self, key: MetadataKey) -> None:
        row = self._rows.pop(key)
        self._deleted.clear(key)
        self._bytes[row.owner] -= _counted_bytes(row)
        if not self._bytes[row.owner]:
            del self._bytes[row.owner]

    def _forget_deleted(self, now_s: float) -> None:
        for key in self._deleted.pop_due(now_s - FORGOTTEN_S):
            self._remove(key)


def row_bytes(row: MetadataRow) -> int:
    """The approximate size of a row in memory. A message needs less, unless the names are mostly non-ASCII."""
    return ROW_BYTES + len(row.owner) + len(row.name) + len(row.value)


def _counted_bytes(row: MetadataRow) -> int:
    """The size charged to a row's owner. Live watermarks cannot be refused, so their schedule is charged in advance."""
    if _is_deleted(row) or row.kind == "queue":
        return row_bytes(row)
    return row_bytes(row) + SCHEDULE_BYTES if row.kind == "schedule" else 0


def _is_deleted(row: MetadataRow) -> bool:
    return row.number == inf if row.kind == "mark" else not row.value


def _wins(row: MetadataRow, other: MetadataRow) -> bool:
    return (row.number, row.commit_id.rank()) > (other.number, other.commit_id.rank())  # Only watermarks have a number.
