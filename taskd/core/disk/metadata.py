"""What users have named: queues, schedules, and marks of how far these have come. Written down and copied like nodes.
The counter of Slurm jobs is a mark too.

All of it is in memory, because there is little of it: at most NAMED_BYTES_MAX for each row, and TOTAL_BYTES_MAX in all.
Each owner has a share of that. Deleted rows count until they are forgotten.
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
ROW_BYTES = 256  # What a row counts in addition to its owner, name and value.
SCHEDULE_BYTES = 4 << 10  # What a schedule counts in addition: for its marks, and for the work of starting its runs.

MetadataKey = tuple[str, str, str]  # kind, owner and name


class MetadataTable:
    """Rows as they are on the disk or on their way there."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._rows: dict[MetadataKey, MetadataRow] = {}
        self._bytes: Counter[str] = Counter()  # by owner
        self._deleted: Deadlines[MetadataKey] = Deadlines()  # when they were deleted, UTC
        self.version = 0  # changes with every queue and schedule
        self._before: dict[MetadataKey, MetadataRow | None] = {}  # what our next commit replaces
        self._commit_id: CommitId | None = None  # of that commit

    def load(self, rows: Iterable[MetadataRow]) -> None:
        """What the disk holds at start."""
        for key in list(self._rows):
            self._remove(key)
        for row in rows:
            self._put(row)
        self.version += 1

    def rows(self) -> tuple[MetadataRow, ...]:
        """All of them, also those that were deleted lately."""
        return tuple(self._rows.values())

    def row(self, key: MetadataKey) -> MetadataRow | None:
        """One of them, also if it was deleted lately."""
        return self._rows.get(key)

    def of(self, kind: MetadataKind) -> Iterator[MetadataRow]:
        """Those of one kind that exist."""
        return (row for row in self._rows.values() if row.kind == kind and row.value)

    def get(self, kind: MetadataKind, owner: str, name: str) -> MetadataRow | None:
        """One of them, if it exists."""
        row = self._rows.get((kind, owner, name))
        return row if row is not None and row.value else None

    def watermark(self, owner: str, name: str) -> float:
        """The number of a mark; 0 without one."""
        row = self._rows.get(("mark", owner, name))
        return row.number if row is not None else 0.0

    def change(
        self, kind: MetadataKind, owner: str, name: str, value: bytes, now_s: float, *, may_use_reserve: bool = False
    ) -> None:
        """Write one with the next commit of ours. Without a value it is deleted, which always works if it exists.
        Raises DiskFull."""
        self._forget_deleted(now_s)
        before = self._rows.get((kind, owner, name))
        if value or before is None:
            row = MetadataRow(kind, owner, name, value, 0.0, now_s, self._outbox.commit_id)
            self._check_room(row, before, may_use_reserve=may_use_reserve)
        self._decide(kind, owner, name, value, 0.0, now_s)
        if (
            kind == "schedule"
            and before is not None
            and before.value
            and before.commit_id != self._rows[before.key].commit_id
        ):
            for mark in (watermark_name("dealt", before), watermark_name("ran", before)):
                self.mark(owner, mark, inf, now_s)

    def _check_room(self, row: MetadataRow, before: MetadataRow | None, *, may_use_reserve: bool) -> None:
        """Raises DiskFull if the owner's share has no room for this row instead of the one before it."""
        more = _counted_bytes(row)
        if before is not None:
            more -= _counted_bytes(before)
            if before.kind == "schedule" and before.value:  # Its two marks stay as deleted rows.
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
        """Set a mark with the next commit of ours. It never goes back. Infinite: it is needed no more."""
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
        """We lead no more: what the next commit was to change is as it was, because the outbox drops its tasks, too."""
        for key, row in self._before.items() if self._commit_id == self._outbox.commit_id else ():
            if key in self._rows and self._rows[key].commit_id == self._commit_id:
                self._remove(key)
                self._outbox.forget_name(key)
                if row is not None:
                    self._write(row)

    def learn(self, rows: Iterable[MetadataRow]) -> list[MetadataRow]:
        """Take in what another scheduler has, where it wins. Returns rows of ours that were lost by that."""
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
        self._outbox.name(row)
        self.version += row.kind != "mark"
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
    """About what a row takes in memory. In a message it takes less, unless its names are far from ASCII."""
    return ROW_BYTES + len(row.owner) + len(row.name) + len(row.value)


def _counted_bytes(row: MetadataRow) -> int:
    """What a row counts in its owner's share. Marks that are in use cannot be refused, so their schedule pays ahead."""
    if _is_deleted(row) or row.kind == "queue":
        return row_bytes(row)
    return row_bytes(row) + SCHEDULE_BYTES if row.kind == "schedule" else 0


def _is_deleted(row: MetadataRow) -> bool:
    return row.number == inf if row.kind == "mark" else not row.value


def _wins(row: MetadataRow, other: MetadataRow) -> bool:
    return (row.number, row.commit_id.rank()) > (other.number, other.commit_id.rank())  # Only marks have a number.
