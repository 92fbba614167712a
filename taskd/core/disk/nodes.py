"""The nodes that the cluster knows, including disconnected nodes. Their rows are stored and replicated like tasks."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator, Mapping
from operator import itemgetter

from msgspec.structs import replace

from taskd.core.disk.ages import Ages
from taskd.core.disk.outbox import Outbox
from taskd.protocol.messages import FORGOTTEN_MAX, FORGOTTEN_S, NodeInfo, NodeRow

AWAY_MAX_S = 7 * 86_400.0  # A scheduler that has been out of sync for this long is no longer waited for.


class KnownNodes(Mapping[int, NodeRow]):
    """The node rows that are on disk or are being written, by node id.

    The row of a forgotten node is kept for a while, so that a scheduler that was away does not bring the node back. The
    store removes such rows by the same rule.
    """

    def __init__(self, outbox: Outbox, ages: Ages) -> None:
        self._outbox = outbox
        self._ages = ages
        self._rows: dict[int, NodeRow] = {}
        self._forgotten: OrderedDict[int, float] = OrderedDict()  # when each node was forgotten, oldest first

    def __getitem__(self, node_id: int) -> NodeRow:
        return self._rows[node_id]

    def __iter__(self) -> Iterator[int]:
        return iter(self._rows)

    def __len__(self) -> int:
        return len(self._rows)

    def load(self, rows: list[NodeRow]) -> None:
        """Replace all rows with the rows that were read from disk."""
        self._rows = {row.node_id: row for row in rows}
        self._forgotten.update(sorted(((row.node_id, row.seen_s) for row in rows if not row.roles), key=itemgetter(1)))

    def write(self, row: NodeRow) -> None:
        """Store a row, unless it is unchanged."""
        if self._rows.get(row.node_id) != row:
            self._rows[row.node_id] = row
            self._outbox.node(row)
            self._forgotten.pop(row.node_id, None)
            if not row.roles:
                self._forgotten[row.node_id] = row.seen_s
                self._remove_forgotten(row.seen_s)

    def _remove_forgotten(self, now_s: float) -> None:
        forgotten = self._forgotten
        while len(forgotten) > FORGOTTEN_MAX or next(iter(forgotten.values())) < now_s - FORGOTTEN_S:
            node_id, _ = forgotten.popitem(last=False)
            del self._rows[node_id]

    def forget(self, node_id: int, now_s: float) -> None:
        """Keep only the node's name, which is still shown with the attempts of old tasks."""
        old = self._rows.get(node_id)
        self.write(NodeRow(node_id, old.name if old is not None else str(node_id), (), None, now_s))

    def write_worker(self, row: NodeRow, *, is_connected: bool) -> None:
        """Store a worker's row.

        A disconnected worker keeps its stored roles. A worker that is also a scheduler keeps its `seen_s`, which is the
        time when it was last in sync.
        """
        old = self._rows.get(row.node_id)
        # A forgotten node is back. The leader that forgot the node may have had a clock that is ahead of ours.
        if old is not None and not old.roles:
            row = replace(row, seen_s=max(row.seen_s, old.seen_s + 1.0))
        elif old is not None:
            roles = row.roles if is_connected else old.roles
            seen_s = old.seen_s if "scheduler" in roles and "scheduler" in old.roles else row.seen_s
            row = replace(row, roles=roles, seen_s=seen_s)
        self.write(row)

    def write_scheduler(self, node: NodeInfo, seen_s: float) -> None:
        """Store a scheduler's row. `seen_s` is when the scheduler was last in sync, or 0 for never."""
        old = self._rows.get(node.node_id)
        drain_reason = old.drain_reason if old is not None else None
        self.write(NodeRow(node.node_id, node.name, node.roles, drain_reason, seen_s))

    def learn(self, row: NodeRow) -> bool:
        """Store a row from another leader if it is newer than our row. Return whether the row was stored."""
        old = self._rows.get(row.node_id)
        if old is not None and old.seen_s >= row.seen_s:
            return False
        self.write(row)
        return True

    def workers(self) -> Iterator[NodeRow]:
        return (row for row in self._rows.values() if "worker" in row.roles)

    def schedulers(self, now_s: float) -> Iterator[NodeRow]:
        """The schedulers that were in sync within the last AWAY_MAX_S, by the clock or by the count of ages.py."""
        return (
            row
            for row in self._rows.values()
            if "scheduler" in row.roles
            and row.seen_s
            and (row.seen_s > now_s - AWAY_MAX_S or self._ages.unseen_s(row) < AWAY_MAX_S)
        )

    def away(self, now_s: float, present: Container[int]) -> list[NodeRow]:
        """The schedulers not in `present`, which may have commits that we lack. Empty with a shared database."""
        if self._outbox.is_shared:
            return []
        return [row for row in self.schedulers(now_s) if row.node_id not in present]


def is_doubtful(ended_s: float, decided_by: int, away: Iterable[NodeRow]) -> bool:
    """Whether a task's result may still be superseded: a scheduler in `away` was last in sync before the task ended,
    and did not decide the result itself."""
    return any(other.seen_s < ended_s and other.node_id != decided_by for other in away)
