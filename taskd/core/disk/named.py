"""What users have named: queues, schedules, and marks of how far these have come. Written down and copied like nodes.
The counter of Slurm jobs is a mark too.

All of it is in memory, because there is little of it: at most NAMED_BYTES_MAX for each row, and TOTAL_BYTES_MAX in all.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from math import inf

from taskd.core.disk.outbox import Outbox
from taskd.core.tasks.schedule import mark_name
from taskd.errors import DiskFull
from taskd.protocol.messages import FORGOTTEN_S, Dot, NamedKind, NamedRow

TOTAL_BYTES_MAX = 4 << 20


class Named:
    """Rows as they are on the disk or on their way there."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._rows: dict[tuple[str, str, str], NamedRow] = {}
        self.version = 0  # changes with every queue and schedule
        self._before: dict[tuple[str, str, str], NamedRow | None] = {}  # what our next commit replaces
        self._dot: Dot | None = None  # of that commit

    def load(self, rows: Iterable[NamedRow]) -> None:
        """What the disk holds at start."""
        self._rows = {row.key: row for row in rows}
        self.version += 1

    def rows(self) -> tuple[NamedRow, ...]:
        """All of them, also those that were deleted lately."""
        return tuple(self._rows.values())

    def of(self, kind: NamedKind) -> Iterator[NamedRow]:
        """Those of one kind that exist."""
        return (row for row in self._rows.values() if row.kind == kind and row.value)

    def get(self, kind: NamedKind, owner: str, name: str) -> NamedRow | None:
        """One of them, if it exists."""
        row = self._rows.get((kind, owner, name))
        return row if row is not None and row.value else None

    def marked(self, owner: str, name: str) -> float:
        """The number of a mark; 0 without one."""
        row = self._rows.get(("mark", owner, name))
        return row.number if row is not None else 0.0

    def change(self, kind: NamedKind, owner: str, name: str, value: bytes, now_s: float) -> None:
        """Write one with the next commit of ours. Without a value it is deleted. Raises DiskFull."""
        before = self._rows.get((kind, owner, name))
        size = sum(len(row.value) for row in self._rows.values()) - (len(before.value) if before is not None else 0)
        if value and size + len(value) > TOTAL_BYTES_MAX:
            raise DiskFull(f"all queues and schedules together may take {TOTAL_BYTES_MAX >> 20} MiB: remove some")
        self._decide(kind, owner, name, value, 0.0, now_s)
        if kind == "schedule" and before is not None and before.value and before.dot != self._rows[before.key].dot:
            for mark in (mark_name("dealt", before), mark_name("ran", before)):
                self.mark(owner, mark, inf, now_s)

    def mark(self, owner: str, name: str, number: float, now_s: float, value: bytes = b"") -> None:
        """Set a mark with the next commit of ours. It never goes back. Infinite: it is needed no more."""
        if number > self.marked(owner, name):
            self._decide("mark", owner, name, value, number, now_s)

    def _decide(self, kind: NamedKind, owner: str, name: str, value: bytes, number: float, now_s: float) -> None:
        row = NamedRow(kind, owner, name, value, number, now_s, self._outbox.dot)
        if row.dot != self._dot:
            self._dot, self._before = row.dot, {}
        self._before.setdefault(row.key, self._rows.get(row.key))
        self._write(row)

    def take_back(self) -> None:
        """We lead no more: what the next commit was to change is as it was, because the outbox drops its tasks, too."""
        for key, row in self._before.items() if self._dot == self._outbox.dot else ():
            if key in self._rows and self._rows[key].dot == self._dot:
                del self._rows[key]
                self._outbox.forget_name(key)
                if row is not None:
                    self._write(row)

    def learn(self, rows: Iterable[NamedRow]) -> list[NamedRow]:
        """Take in what another scheduler has, where it wins. Returns rows of ours that were lost by that."""
        lost = []
        for row in rows:
            before = self._rows.get(row.key)
            if before is None or _wins(row, before):
                self._write(row)
                if before is not None and row.kind != "mark":
                    lost.append(before)
        return lost

    def _write(self, row: NamedRow) -> None:
        self._rows[row.key] = row
        self._outbox.name(row)
        if row.kind == "mark" and row.number < inf:
            return
        self.version += row.kind != "mark"
        for key, old in list(self._rows.items()):
            is_deleted = old.number == inf if old.kind == "mark" else not old.value
            if is_deleted and old.changed_s < row.changed_s - FORGOTTEN_S:
                del self._rows[key]


def _wins(row: NamedRow, other: NamedRow) -> bool:
    return (row.number, row.dot.rank()) > (other.number, other.dot.rank())  # Only marks have a number.
