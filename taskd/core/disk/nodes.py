"""What the cluster remembers of its nodes, those that are away included; written down and copied like tasks."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator, Mapping
from operator import itemgetter

from msgspec.structs import replace

from taskd.core.disk.outbox import Outbox
from taskd.protocol.messages import FORGOTTEN_MAX, FORGOTTEN_S, NodeInfo, NodeRow

AWAY_MAX_S = 7 * 86_400.0  # A scheduler that was not here for so long is taken for given up.


class KnownNodes(Mapping[int, NodeRow]):
    """Node rows by node id, as they are on the disk or on their way there.

    Rows of nodes that were forgotten are kept for a while, so that no scheduler that was away meanwhile brings those
    nodes back. The store removes them by the same rule."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._rows: dict[int, NodeRow] = {}
        self._forgotten: OrderedDict[int, float] = OrderedDict()  # when, the oldest first

    def __getitem__(self, node_id: int) -> NodeRow:
        return self._rows[node_id]

    def __iter__(self) -> Iterator[int]:
        return iter(self._rows)

    def __len__(self) -> int:
        return len(self._rows)

    def load(self, rows: list[NodeRow]) -> None:
        """What the disk holds at start."""
        self._rows = {row.node_id: row for row in rows}
        self._forgotten.update(sorted(((row.node_id, row.seen_s) for row in rows if not row.roles), key=itemgetter(1)))

    def write(self, row: NodeRow) -> None:
        """Remember this; nothing is written where nothing has changed."""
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
        """Keep no more than the name, which attempts of old tasks are shown with."""
        old = self._rows.get(node_id)
        self.write(NodeRow(node_id, old.name if old is not None else str(node_id), (), None, now_s))

    def write_worker(self, row: NodeRow, *, is_connected: bool) -> None:
        """Remember a worker. Of one that is not here only what it was before is known of its roles; and of one that is
        a scheduler as well, it counts when it last was in sync."""
        old = self._rows.get(row.node_id)
        if old is not None and not old.roles:  # It is back. The clock of who forgot it may be ahead of ours.
            row = replace(row, seen_s=max(row.seen_s, old.seen_s + 1.0))
        elif old is not None:
            roles = row.roles if is_connected else old.roles
            seen_s = old.seen_s if "scheduler" in roles and "scheduler" in old.roles else row.seen_s
            row = replace(row, roles=roles, seen_s=seen_s)
        self.write(row)

    def write_scheduler(self, node: NodeInfo, seen_s: float) -> None:
        """Remember a scheduler: `seen_s` is when it last held everything, 0 for never."""
        old = self._rows.get(node.node_id)
        drain_reason = old.drain_reason if old is not None else None
        self.write(NodeRow(node.node_id, node.name, node.roles, drain_reason, seen_s))

    def learn(self, row: NodeRow) -> bool:
        """What another leader remembered counts where it is newer; whether it was."""
        old = self._rows.get(row.node_id)
        if old is not None and old.seen_s >= row.seen_s:
            return False
        self.write(row)
        return True

    def workers(self) -> Iterator[NodeRow]:
        return (row for row in self._rows.values() if "worker" in row.roles)

    def schedulers(self, now_s: float) -> Iterator[NodeRow]:
        """Those that have not been given up."""
        return (row for row in self._rows.values() if "scheduler" in row.roles and row.seen_s > now_s - AWAY_MAX_S)

    def away(self, now_s: float, here: Container[int]) -> list[NodeRow]:
        """Those schedulers without the ones that are here, if they may know something that others do not."""
        return [] if self._outbox.is_shared else [row for row in self.schedulers(now_s) if row.node_id not in here]


def is_doubtful(ended_s: float, decided_by: int, away: Iterable[NodeRow]) -> bool:
    """Whether another end of a task may still come to light: its own was decided after a scheduler that is away had
    last held everything, and by another one than that."""
    return any(other.seen_s < ended_s and other.node_id != decided_by for other in away)
