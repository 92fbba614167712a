"""Persists worker rows, and removes workers that stay offline.

An operator can remove an offline node with `taskd node forget`. A worker is removed automatically after a week offline.
If too many are offline, those offline the longest are removed sooner, because one worker key can register any number of
IDs.
"""

from collections.abc import Iterable

from taskd.core import events as ev
from taskd.core.effects import AnnounceNode, Reply
from taskd.errors import Conflict, NotFound, TaskdError
from taskd.protocol import messages as msg
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.disk.nodes import OUT_OF_SYNC_S_MAX
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

PRUNE_S = 3600.0
ROW_REFRESH_S = 86_400.0  # how often a connected worker's row is rewritten
OFFLINE_WORKERS_MAX = 2000
# How far the limit may be exceeded before the excess offline workers are removed in one batch.
OFFLINE_WORKERS_SLACK = 500


class WorkerExpiry:
    """Keeps the stored worker rows and the registry in sync."""

    def __init__(self, context: LeaderContext, registry: WorkerRegistry) -> None:
        self._context = context
        self._registry = registry
        self._nodes = context.scheduler.nodes
        self._connected = context.scheduler.connected
        self._outbox = context.outbox

    def persist(self, worker: KnownWorker, now: float) -> None:
        """Write a worker's row, and prune offline workers if there are far too many."""
        self._write(worker)
        if len(self._registry) > len(self._connected) + OFFLINE_WORKERS_MAX + OFFLINE_WORKERS_SLACK:
            self.prune(now)

    def _write(self, worker: KnownWorker) -> None:
        """Persist a worker's name, drain state and last-seen time, so that later leaders know them too."""
        info = worker.info
        roles: tuple[msg.Role, ...] = info.roles if info is not None else ("worker",)
        row = msg.NodeRow(
            worker.node_id,
            worker.name,
            roles,
            worker.drain_reason,
            worker.seen_utc,
            worker.has_stopped,
            worker.excused_until_utc,
        )
        self._nodes.write_worker(row, is_connected=info is not None)

    # -- Removal -------------------------------------------------------------------------------------------------------

    def on_forget_requested(self, event: ev.ForgetRequested, now: float) -> None:
        """Handle `taskd node forget`: remove an offline worker or scheduler from the cluster."""
        error = self._removal_error(event.node_id)
        if error is None:
            self._remove_nodes([event.node_id], now)
        self._outbox.after_durable(Reply(event.call, error))

    def _removal_error(self, node_id: int) -> TaskdError | None:
        """Return why this node cannot be removed from the cluster, or None if it can."""
        worker = self._registry.get(node_id)
        row = self._nodes.get(node_id)
        if worker is None and (row is None or not row.roles):
            return NotFound(f"no node has ID {node_id}")
        if node_id == self._context.term.node_id or node_id in self._connected:
            return Conflict("the node is connected: stop taskd there first")
        if worker is not None and (count := len(worker.assigned) + len(worker.foreign_attempts)):
            return Conflict(
                f"the node still has {count} unfinished tasks: try again when they are declared lost, or cancel them"
            )
        return None

    def _remove_nodes(self, node_ids: list[int], now: float) -> None:
        self._nodes.forget(node_ids, self._context.utc(now))
        for node_id in node_ids:
            self._registry.remove(node_id)
            self._outbox.after_durable(AnnounceNode("node.forgotten", node_id, ""))

    def drop_former_workers(self, connected_nodes: Iterable[msg.NodeInfo]) -> None:
        """Drop idle workers whose nodes have reconnected without the worker role."""
        for node in connected_nodes:
            worker = self._registry.get(node.node_id)
            if worker is None or "worker" in node.roles:
                continue
            if not worker.assigned and not worker.foreign_attempts:
                self._registry.remove(node.node_id)

    def prune(self, now: float) -> None:
        """Remove workers that have been offline too long or exceed the limit, and refresh connected workers' rows."""
        now_utc = self._context.utc(now)
        offline: list[KnownWorker] = []
        for worker in self._registry:
            if worker.is_connected:
                if worker.seen_utc < now_utc - ROW_REFRESH_S:
                    worker.seen_utc = now_utc
                    self._write(worker)
            elif self._removal_error(worker.node_id) is None:
                offline.append(worker)
        # An offline scheduler may have the only replica of some tasks.
        offline = [worker for worker in offline if not self._nodes.is_scheduler(worker.node_id)]
        # Drained workers are kept longest.
        offline.sort(key=lambda worker: (worker.drain_reason is not None, worker.seen_utc))
        surplus = max(0, len(offline) - OFFLINE_WORKERS_MAX)
        expired = [worker.node_id for worker in offline[:surplus]]
        for worker in offline[surplus:]:
            if worker.drain_reason is None and worker.seen_utc < now_utc - OUT_OF_SYNC_S_MAX:
                expired.append(worker.node_id)
        self._remove_nodes(expired, now)

    def on_row_merged(self, node_id: int) -> None:
        """Update the worker registry after this node's row was changed or removed by another scheduler's history.

        During a partition, both sides can have a leader, and their histories are merged afterward. If the other side
        removed a worker that is still connected or has tasks here, the removal is undone by writing its row again.
        """
        row = self._nodes.get(node_id)
        worker = self._registry.get(node_id)
        if row is not None and "worker" in row.roles:
            self._registry.load_row(row)
        elif worker is not None and (row is None or not row.roles):
            if self._removal_error(node_id) is None:
                self._registry.remove(node_id)
            else:
                self._write(worker)
