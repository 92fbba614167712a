"""Checks that a result never changes once it has been reported as non-provisional."""

from typing import TYPE_CHECKING

from taskd.protocol.messages import CommitId, TaskRow
from tests.sim.rows import is_final, record_of
from tests.sim.trace_format import short
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.simulation import Simulation

POLL_S = 0.2


class Results:
    """Polls all schedulers for results, and records those that are not provisional."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self._unsettled: dict[bytes, None] = {}  # Tasks that have finished on some scheduler.
        # The deciding commit, the reporting host, and the node IDs of the schedulers that it knew.
        self._settled: dict[bytes, tuple[CommitId | None, str, set[int]]] = {}
        self._lost_disks: set[int] = set()  # By node ID.
        self._is_polling = False

    def on_database_lost(self, host: Host) -> None:
        self._lost_disks.add(host.node_id)

    def on_row_written(self, host: Host, row: TaskRow) -> None:
        # A shared database has a single history, so invariant 5 suffices.
        if not is_final(row) or self.sim.shared is not None or row.id in self.sim.checker.purged:
            return
        if row.id in self._settled:
            self._check(host, row)
            return
        self._unsettled[row.id] = None
        if not self._is_polling:
            self._is_polling = True
            self.sim.engine.after(POLL_S, self._poll)

    def _check(self, host: Host, row: TaskRow) -> None:
        reported, reporter, known = self._settled[row.id]
        decided = record_of(row.record).decided
        if decided is None or decided == reported:
            return
        # The guarantee excludes schedulers that lost their disk or were unknown to the cluster.
        decider = decided.term.node_id
        if decider in known and decider not in self._lost_disks and not self.sim.is_id_shared(decider):
            raise Violation(
                "35", f"{reporter} reported a final result for {short(row.id)}, but {host.name} has a different one"
            )

    def _poll(self) -> None:
        for host in self.sim.schedulers:
            self.query(host, list(self._unsettled))
        self._is_polling = bool(self._unsettled) and not self.sim.is_healed
        if self._is_polling:
            self.sim.engine.after(POLL_S, self._poll)

    def query(self, host: Host, ids: list[bytes]) -> None:
        """Query a scheduler for results. It responds locally only if it is in sync or has no leader."""
        scheduler = host.node.scheduler if host.is_up and host.paused_since is None else None
        if scheduler is None or not (scheduler.is_in_sync or host.leader is None):
            return
        for task_id in ids:
            row = host.database.rows.get(task_id)
            if task_id in self._unsettled and row and is_final(row) and not scheduler.is_provisional(row.commit_id):
                known = {node.node_id for node in host.database.nodes.values() if "scheduler" in node.roles}
                self._settled[task_id] = (record_of(row.record).decided, host.name, known)
                del self._unsettled[task_id]
