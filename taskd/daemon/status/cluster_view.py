"""Builds the user-facing cluster view from a node's state: nodes, queues, leader and replicas."""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import NamedTuple

import msgspec

from taskd.api.service import HandlerDefaults, ParamsCheck
from taskd.core import events as ev
from taskd.core.tasks.privilege_guards import task_kinds
from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.slots import SLOT_PARTS
from taskd.core.tasks.spec import MILLI_PER_UNIT, TaskSpec, TaskState
from taskd.daemon.handler_registry import find_handler
from taskd.daemon.shell import Shell, monotonic
from taskd.daemon.status.machine_view import usage_view
from taskd.daemon.status.service_view import service_list
from taskd.errors import NoLeader
from taskd.protocol.messages import HandlerInfo, MetadataKind, NodeInfo
from taskd.scheduler.disk.metadata import MetadataTable
from taskd.scheduler.disk.nodes import OUT_OF_SYNC_S_MAX
from taskd.scheduler.leader.leader import AWAIT_WORKERS_S
from taskd.scheduler.leader.policy import DEFAULT_QUEUE_SETTINGS
from taskd.scheduler.leader.worker_registry import KnownWorker
from taskd.scheduler.replication.standby_tracker import StandbyView
from taskd.scheduler.scheduler import Scheduler
from taskd.schema.cluster import (
    ClusterView,
    HandlerView,
    LimitView,
    NodeView,
    QueueView,
    Ready,
    Replication,
    SchedulerView,
    SupervisorView,
)
from taskd.schema.services import ServiceList
from taskd.store.usage import WorkerSize
from taskd.transport.dial_errors import DialCause
from taskd.transport.mesh import PeerView
from taskd.util.formats.problem import Problem
from taskd.util.formats.sizes import format_size
from taskd.version import VERSION
from taskd.worker.runner.supervisor_client import SupervisorClient

NO_STANDBY = "new tasks are refused: no standby keeps a replica, and min_replicas requires one"
NO_SYNC_STANDBY = (
    "new tasks are refused: min_replicas requires a replica, but the database has no synchronous_standby_names"
)
SCHEMA_CACHE_SIZE = 1000  # Cached schema validity checks; each schema is up to 64 KiB.
OFFER_POLL_S = 0.01
DISK_FULL = "the scheduler's disk is full: free some space"
NO_DATABASE = "the schedulers' database is not responding: see `taskd store check URL`"


class _Link(msgspec.Struct, frozen=True):
    """How this node reaches another node, or itself."""

    address: str
    clock_offset_s: float | None
    round_trip_s: float | None
    files_port: int
    fingerprint: str  # of that node's latest cluster key


class _Sighting(NamedTuple):
    """When a scheduler was last seen, and under which name."""

    name: str
    seen_utc: float


class ClusterViews:
    """The cluster as one node sees it. Implements taskd.api.service.ClusterService, which documents each method."""

    def __init__(
        self,
        shell: Shell,
        cluster: str,
        peers: Callable[[], Sequence[PeerView]],
        state_dir: str,
        supervisor: SupervisorClient | None,
    ) -> None:
        self.disk_full = ""  # which disk is nearly full, and how much space is free and needed
        self._shell = shell
        self._node = shell.node
        self._cluster = cluster
        self._peers = peers
        self._state_dir = state_dir
        self._supervisor = supervisor
        # Scheduler ID -> its name and when it was last connected (UTC).
        self._sightings: dict[int, _Sighting] = {}
        self._peers_seen_utc: dict[int, float] = {}  # when each node was last connected to this node

    @property
    def _scheduler(self) -> Scheduler:
        assert self._node.scheduler is not None
        return self._node.scheduler

    def node_name(self, node_id: int) -> str:
        """Return a node's name, or its ID as a string if the name is unknown."""
        if node_id == self._node.info.node_id:
            return self._node.info.name
        scheduler = self._node.scheduler
        if scheduler is not None:
            worker = scheduler.registry.get(node_id)
            if worker is not None:
                return worker.name
            if node_id in scheduler.nodes:
                return scheduler.nodes[node_id].name
        return next((peer.node.name for peer in self._peers() if peer.node.node_id == node_id), str(node_id))

    def handlers(self) -> list[HandlerView]:
        """Return the available handler and service types, omitting handlers with an invalid schema."""
        found: dict[tuple[str, str, bytes, int, float], HandlerView] = {}
        for worker in self._scheduler.registry:
            if not worker.is_connected:
                continue
            services = (
                HandlerInfo(type, b"{}", retries=service.retries, timeout_s=service.timeout_s)
                for type, service in worker.offer.services_by_type().items()
            )
            for handler in (*worker.offer.handlers, *services):
                if not _is_json_object(handler.schema):
                    continue  # A malicious worker's schema would break this response for all users.
                key = (handler.type, handler.version, handler.schema, handler.retries, handler.timeout_s)
                view = found.get(key)
                if view is None:
                    schema = msgspec.Raw(handler.schema)
                    view = found[key] = HandlerView(
                        handler.type, handler.summary, handler.version, schema, [], handler.retries, handler.timeout_s
                    )
                view.nodes.append(worker.node_id)
                found[key] = msgspec.structs.replace(view, concurrency=max(view.concurrency, handler.concurrency))
        return [found[key] for key in sorted(found)]

    async def services(self) -> ServiceList:
        leader = self._scheduler.leader
        if leader is None:
            raise NoLeader()
        return await service_list(leader, monotonic())

    async def wait_for_offers(self) -> bool:
        """Wait briefly for the workers to send their offers to a new leader, and return whether it waited.

        If so, the caller should repeat any validation that depended on their task types.
        """
        deadline = monotonic() + AWAIT_WORKERS_S
        has_waited = False
        while (leader := self._scheduler.leader) is not None and leader.is_awaiting_workers and monotonic() < deadline:
            has_waited = True
            await asyncio.sleep(OFFER_POLL_S)
        return has_waited

    # -- Schedulers ----------------------------------------------------------------------------------------------------

    def schedulers(self) -> list[SchedulerView]:
        """Return all known schedulers: the leader first, then the others in order of succession (by ID)."""
        connected = {peer.node.node_id: peer.node.name for peer in self._peers() if "scheduler" in peer.node.roles}
        scheduler = self._node.scheduler
        local_info = self._node.info
        standbys: dict[int, StandbyView] = {}
        if scheduler is not None:
            connected[local_info.node_id] = local_info.name
            standbys = {view.node_id: view for view in scheduler.standbys(monotonic())}
        self._update_sightings(connected)
        views = [
            self._scheduler_view(node_id, name, node_id in connected, seen_utc, standbys.get(node_id))
            for node_id, (name, seen_utc) in self._sightings.items()
        ]
        return sorted(views, key=lambda view: (view.replication != "leading", view.node_id))

    def _update_sightings(self, connected: dict[int, str]) -> None:
        """Update when each scheduler was last seen, and drop unregistered ones that have been offline for
        OUT_OF_SYNC_S_MAX.

        The database has these times too, but is updated infrequently, so this node's may be newer.
        """
        now_utc = self._shell.utc()
        for node_id, name in connected.items():
            self._sightings[node_id] = _Sighting(name, now_utc)
        scheduler = self._node.scheduler
        if scheduler is not None:
            self._merge_stored_sightings(scheduler)
        for node_id, sighting in list(self._sightings.items()):
            if sighting.seen_utc > now_utc - OUT_OF_SYNC_S_MAX:
                continue
            # A scheduler stored by the cluster stays until `taskd node forget` removes it. Workers are not notified of
            # that.
            if scheduler is None or not scheduler.nodes.is_scheduler(node_id):
                del self._sightings[node_id]

    def _merge_stored_sightings(self, scheduler: Scheduler) -> None:
        """Update when each scheduler was last seen from the replicated node rows, where those are newer.

        A scheduler that was removed from the cluster since we last saw it is dropped.
        """
        for row in scheduler.nodes.values():
            sighting = self._sightings.get(row.node_id)
            if sighting is not None and sighting.seen_utc >= row.seen_utc:
                continue
            if not row.roles:  # The node was removed (a tombstone) after we last saw it.
                self._sightings.pop(row.node_id, None)
            elif "scheduler" in row.roles:
                self._sightings[row.node_id] = _Sighting(row.name, row.seen_utc)

    def _scheduler_view(
        self, node_id: int, name: str, is_connected: bool, seen_utc: float, standby: StandbyView | None
    ) -> SchedulerView:
        """Describe one scheduler. `standby` is its replication progress, which only the leader knows."""
        stage = self._replication(node_id, is_connected, standby)
        # The lag in commits and in seconds; None if it is unknown.
        lag: tuple[int | None, float | None] = (0, 0.0) if stage == "leading" else (None, None)
        if stage != "leading" and standby is not None and standby.stage in ("in_sync", "stalled"):
            lag = standby.lag_commits, standby.lag_s
        offline_seen_utc = seen_utc if stage == "away" else None
        replicated = standby.sent_tasks if standby is not None and standby.stage == "catching_up" else None
        return SchedulerView(node_id, name, stage, *lag, self._may_lead(node_id), offline_seen_utc, replicated)

    def _replication(self, node_id: int, is_connected: bool, standby: StandbyView | None) -> Replication | None:
        """Return a scheduler's replication stage, or None if this node cannot know it."""
        scheduler = self._node.scheduler
        is_self = node_id == self._node.info.node_id
        if node_id == self._shell.leader:
            return "leading"
        if standby is not None and standby.stage == "in_sync":
            return "in_sync"
        if is_self:
            assert scheduler is not None
            if self._shell.leader is None:
                return None  # Without a leader, "in sync" has no meaning.
            return "in_sync" if scheduler.is_in_sync else "catching_up"
        if not is_connected:
            return "away"
        return "catching_up" if self._shell.is_leader else None

    def _may_lead(self, node_id: int) -> bool:
        """Whether a scheduler is eligible to lead. A worker-only node knows this only about the leader."""
        scheduler = self._node.scheduler
        if scheduler is None:
            return node_id == self._shell.leader
        if node_id == self._node.info.node_id:
            return not self._shell.is_stopping and scheduler.election.is_ready(monotonic())
        return scheduler.election.may_lead(node_id)

    # -- Nodes ---------------------------------------------------------------------------------------------------------

    def is_offline(self, node_id: int) -> bool:
        """Whether a worker is known to be disconnected. Only the leader knows that."""
        worker = self._scheduler.registry.get(node_id)
        return self._shell.is_leader and (worker is None or not worker.is_connected)

    def record_peers_seen(self) -> None:
        """Record which nodes are connected now. Call this every few seconds, on standbys too.

        A leader that dies cannot persist when it last saw them, and the stored times may be a day old.
        """
        self.schedulers()  # This updates when each scheduler was last seen.
        known = self._scheduler.nodes
        seen_utc = self._peers_seen_utc | {peer.node.node_id: self._shell.utc() for peer in self._peers()}
        self._peers_seen_utc = {node_id: at_utc for node_id, at_utc in seen_utc.items() if node_id in known}

    def seen_utc(self, worker: KnownWorker) -> float:
        """When a worker was last known to be connected, UTC."""
        return max(worker.seen_utc, self._peers_seen_utc.get(worker.node_id, 0.0))

    def nodes(self) -> list[NodeView]:
        """All known nodes, schedulers first."""
        scheduler = self._node.scheduler
        assert scheduler is not None
        peers = {peer.node.node_id: peer for peer in self._peers()}
        workers = {worker.node_id: worker for worker in scheduler.registry}
        replicas = {view.node_id: view for view in self.schedulers()}
        infos = {info.node_id: info for info in (self._node.info, *(peer.node for peer in peers.values()))}
        views = [
            self._node_view(
                node_id, infos.get(node_id), workers.get(node_id), peers.get(node_id), replicas.get(node_id)
            )
            for node_id in {**infos, **workers, **replicas}
        ]
        return sorted(views, key=lambda view: (not view.is_leader, "scheduler" not in view.roles, view.node_id))

    def worker_sizes(self) -> dict[int, WorkerSize]:
        """Return each worker's CPUs and GPUs for usage reports, omitting workers never seen with slots."""
        return {worker.node_id: _build_worker_size(worker) for worker in self._scheduler.registry if worker.slot_cpus}

    async def drain(self, node_id: int, reason: str | None) -> None:
        await self._shell.call(lambda call: ev.DrainRequested(call, node_id, reason))

    async def forget(self, node_id: int) -> None:
        await self._shell.call(lambda call: ev.ForgetRequested(call, node_id))

    def _node_view(
        self,
        node_id: int,
        info: NodeInfo | None,
        worker: KnownWorker | None,
        peer: PeerView | None,
        replica: SchedulerView | None,
    ) -> NodeView:
        """Combine everything known about a node. A source is None if the node is offline or does not have that role."""
        is_self = node_id == self._node.info.node_id
        is_connected = is_self or peer is not None
        running = 0
        if worker is not None:
            running = sum(1 for task in worker.without_deliveries() if task.state is not TaskState.ASSIGNED)
        offer = worker.offer if worker is not None else None
        seen_utc = self.seen_utc(worker) if worker is not None else 0.0
        if replica is not None and replica.seen:
            seen_utc = max(seen_utc, replica.seen)
        link = self._link(peer, is_self=is_self)
        return NodeView(
            node_id=node_id,
            name=info.name if info is not None else self.node_name(node_id),
            roles=self._roles(node_id, info),
            state=_node_state(worker, is_connected=is_connected),
            is_leader=node_id == self._shell.leader,
            version=info.version if info is not None else "",
            address=link.address,
            slots=offer.slots if offer is not None else 0,
            running=running,
            waiting=len(worker.assigned) - len(worker.deliveries) - running if worker is not None else 0,
            capacity=_to_whole_units(offer.full_capacity) if offer is not None else {},
            reserved=_to_whole_units(worker.used) if worker is not None else {},
            usage=usage_view(worker.usage) if worker is not None else None,
            labels=offer.labels if offer is not None else {},
            types=sorted(worker.types) if worker is not None else [],
            clock_offset_s=link.clock_offset_s,
            round_trip_s=link.round_trip_s,
            drain_reason=(worker.drain_reason or "") if worker is not None else "",
            seen=self._shell.utc() if is_connected else seen_utc,
            replication=replica.replication if replica is not None else None,
            lag_commits=replica.lag_commits if replica is not None else None,
            lag_s=replica.lag_s if replica is not None else None,
            may_lead=replica is not None and replica.may_lead,
            fingerprint=link.fingerprint,
            unavailable_reason=offer.unavailable_reason if offer is not None and is_connected else "",
            unavailable_code=offer.unavailable_code if offer is not None and is_connected else "",
            files_port=link.files_port,
        )

    def _roles(self, node_id: int, info: NodeInfo | None) -> list[str]:
        """Return the roles that a node announces, or else the stored ones. Unknown nodes are workers."""
        if info is not None:
            return list(info.roles)
        scheduler = self._node.scheduler
        row = scheduler.nodes.get(node_id) if scheduler is not None else None
        if row is not None and row.roles:
            return list(row.roles)
        return ["worker"]

    def _link(self, peer: PeerView | None, *, is_self: bool) -> _Link:
        """Return the connection details of a node: this node itself, a connected `peer`, or (if None) an
        offline node.
        """
        if is_self:
            scheduler = self._node.scheduler
            files_port = scheduler.leadership.files_port if scheduler is not None else 0
            return _Link(
                "local",
                clock_offset_s=0.0,
                round_trip_s=0.0,
                files_port=files_port,
                fingerprint=self._shell.mesh.fingerprint,
            )
        if peer is not None:
            return _Link(peer.address, peer.clock_offset_s, peer.round_trip_s, peer.files_port, peer.latest_fingerprint)
        return _Link(address="", clock_offset_s=None, round_trip_s=None, files_port=0, fingerprint="")

    # -- Queues and limits ---------------------------------------------------------------------------------------------

    def queues(self) -> list[QueueView]:
        """All queues that have settings or unfinished tasks, by name."""
        assert self._node.scheduler is not None
        policy = self._node.scheduler.registry.policy
        unfinished = Counter[str]()
        for (_, queue), count in self._node.scheduler.counts().items():
            unfinished[queue] += count
        prefetched = Counter(task.spec.queue for worker in self._node.scheduler.registry for task in worker.backlog)
        views = []
        for name in sorted(unfinished.keys() | policy.queues.keys()):
            queue_settings = policy.queues.get(name, DEFAULT_QUEUE_SETTINGS)
            running = policy.in_use["queue", name] - prefetched[name]
            views.append(
                QueueView(
                    name,
                    queue_settings.max_concurrent,
                    queue_settings.paused,
                    queue_settings.priority,
                    running,
                    waiting=unfinished[name] - running,
                    rate=queue_settings.rate,
                )
            )
        return views

    def limits(self) -> list[LimitView]:
        """List the named concurrency limits in use, each with the number of attempts holding it, per owner."""
        assert self._node.scheduler is not None
        leader = self._node.scheduler.leader
        holders = self._node.scheduler.registry.limit_holders()
        names = sorted(leader.limits_in_use()) if leader is not None else ()
        return [LimitView(name, holders[name].total(), dict(holders[name])) for name in names]

    def handler(self, type: str) -> tuple[HandlerDefaults, ParamsCheck | None]:
        return find_handler(type, self._scheduler.registry)

    def would_reject(self, worker: int, spec: TaskSpec) -> bool:
        """Whether a worker would reject this task because of its owner or origin. False for an unknown worker."""
        known_worker = self._scheduler.registry.get(worker)
        return known_worker is not None and bool(
            known_worker.rejected_kinds & task_kinds(spec.type, spec.owner, spec.origin)
        )

    def is_excluded(self, worker: int, spec: TaskSpec) -> bool:
        """Whether a worker is connected and not drained, but could never run this task."""
        known_worker = self._scheduler.registry.get(worker)
        if known_worker is None or not known_worker.is_connected or known_worker.drain_reason is not None:
            return False
        return not known_worker.could_run_later(SchedulingClass(spec))

    def is_any_scheduler_offline(self) -> bool:
        """Whether a recently seen scheduler is not in sync now. It may have files that are missing here."""
        leader = self._scheduler.leader
        in_sync = leader.standbys.in_sync if leader is not None else []
        present = (self._node.info.node_id, *in_sync)
        return bool(self._scheduler.nodes.recently_seen(self._shell.utc(), exclude=present))

    def finished_age_max_s(self) -> float:
        return self._scheduler.settings.finished_age_max_s

    @property
    def metadata(self) -> MetadataTable:
        return self._scheduler.metadata

    async def set_metadata(
        self, kind: MetadataKind, owner: str, name: str, value: bytes, *, may_use_reserve: bool = False
    ) -> None:
        await self._shell.call(lambda call: ev.MetadataChangeRequested(call, kind, owner, name, value, may_use_reserve))

    # -- The whole cluster ---------------------------------------------------------------------------------------------

    def cluster(self) -> ClusterView:
        """Return this node's view of the cluster, without problems."""
        info = self._node.info
        leader = self._shell.leader
        term = self._shell.term
        scheduler = self._node.scheduler
        tasks: dict[str, int] = {}
        connected: list[KnownWorker] = []
        if self._shell.is_leader and scheduler is not None:
            for (state, _queue), count in scheduler.counts().items():
                tasks[state] = tasks.get(state, 0) + count
            connected = [worker for worker in scheduler.registry if worker.is_connected]
        drained = [worker for worker in connected if worker.drain_reason is not None]
        replicas = self.schedulers()
        rejection = self.rejection_problem()
        return ClusterView(
            cluster=self._cluster,
            node_id=info.node_id,
            name=info.name,
            roles=list(info.roles),
            leader=leader,
            leader_name=self.node_name(leader) if leader is not None else None,
            term=term.epoch if term is not None else None,
            health="ok",
            reason="",
            durability="replicated" if self._is_replicated() else "local",
            schedulers=sum(1 for view in replicas if view.replication != "away"),
            workers=len(connected),
            slots=sum(worker.offer.slots for worker in connected),
            running=tasks.get("running", 0),
            tasks=tasks,
            version=VERSION,
            replicas=replicas,
            by_leader=self._shell.is_leader,
            refuses=rejection.text if rejection else "",
            workers_drained=len(drained),
            slots_drained=sum(worker.offer.slots for worker in drained),
            state_dir=self._state_dir,
            supervisor=_supervisor_view(self._supervisor) if self._supervisor is not None else None,
            shares_database=scheduler is not None and scheduler.outbox.is_shared,
        )

    def _is_replicated(self) -> bool:
        """Whether this node knows of a second replica of the tasks.

        A standby without a shared database knows only whether it is one itself.
        """
        scheduler = self._node.scheduler
        if scheduler is None:
            return False
        if self._shell.is_leader or scheduler.outbox.is_shared:
            return scheduler.durability == "replicated"
        return scheduler.is_in_sync

    def rejection_problem(self) -> Problem | None:
        """Return the problem that makes this leader reject new tasks, if any."""
        scheduler = self._node.scheduler
        if not self._shell.is_leader or scheduler is None:
            return None
        if scheduler.is_below_min_replicas and scheduler.outbox.is_shared:
            return Problem("no_standby", NO_SYNC_STANDBY, "set it in postgresql.conf, or set min_replicas = 0")
        if scheduler.is_below_min_replicas:
            return Problem("no_standby", NO_STANDBY, "start another scheduler, or set min_replicas = 0")
        if self._shell.is_waiting_for_space:
            return Problem("disk", DISK_FULL, self._disk_advice)
        if self._shell.is_store_unreachable:
            return Problem("database", NO_DATABASE, "start PostgreSQL, or see its log")
        if self.disk_full:
            return Problem("disk", f"new tasks are refused: {self.disk_full}", self._disk_advice)
        return None

    def problems(self) -> list[Problem]:
        """Report a full disk if this node is a standby. For the leader, see `rejection_problem`."""
        if self._shell.is_leader or not self.disk_full:
            return []
        return [Problem("disk", self.disk_full, self._disk_advice, subject="database")]

    @property
    def _disk_advice(self) -> str:
        return f"free some space on {self._node.info.name}: df -h {self._state_dir}"

    def check_free_space(self, free_bytes: int, required_bytes: int) -> None:
        """Record whether the scheduler's disk has enough space for new tasks."""
        is_full = self._shell.is_waiting_for_space or free_bytes < required_bytes
        disk = f"the disk of {self._state_dir} on {self._node.info.name}"
        sizes = f"{format_size(free_bytes)} free, {format_size(required_bytes)} needed"
        self.disk_full = f"{disk} is nearly full: {sizes}" if is_full else ""

    def no_leader_reason(self) -> str:
        """Explain why this node has no leader. Only valid while it has none."""
        scheduler = self._node.scheduler
        if scheduler is None:
            names = self._connected_schedulers()
            if names:
                return f"no scheduler leads yet, of those that are connected: {', '.join(names)}"
            dial_errors = "; ".join(self._shell.mesh.dial_errors.messages(monotonic()))
            return (
                f"no scheduler is connected: {dial_errors or 'none is running, or the network blocks the connection'}"
            )
        if scheduler.is_loading:
            return "this scheduler is becoming the leader and is still loading its tasks"
        return scheduler.election.no_leader_reason(monotonic())

    def dial_causes(self) -> set[DialCause]:
        """Return the causes of the connection failures that `no_leader_reason` lists."""
        if self._node.scheduler is not None or self._connected_schedulers():
            return set()
        return self._shell.mesh.dial_errors.causes(monotonic())

    def _connected_schedulers(self) -> list[str]:
        return sorted(peer.node.name for peer in self._peers() if "scheduler" in peer.node.roles)

    def ready(self) -> Ready:
        """Whether this node has a leader, which can be itself, and has not lost its database."""
        if self._shell.is_stopping or self._shell.exited.done():
            return Ready(False, "this daemon is stopping", is_stopping=True)
        if self._shell.leader is None:
            return Ready(False, self.no_leader_reason())
        if self._shell.is_store_removed:
            return Ready(False, "the database of this scheduler was removed")
        return Ready(True, "")


def _node_state(worker: KnownWorker | None, *, is_connected: bool) -> str:
    """Return a node's displayed state: up, draining, drained, stopped (cleanly) or lost.

    `worker` is None if the node is not a known worker.
    """
    if not is_connected:
        has_stopped = worker is not None and worker.has_stopped
        return "stopped" if has_stopped else "lost"
    if worker is None or worker.drain_reason is None:
        return "up"
    return "draining" if worker.assigned else "drained"


def _to_whole_units(milli_units: dict[str, int]) -> dict[str, float]:
    return {name: amount / MILLI_PER_UNIT for name, amount in milli_units.items()}


@lru_cache(SCHEMA_CACHE_SIZE)
def _is_json_object(text: bytes) -> bool:
    """Whether bytes from another node are a valid JSON object."""
    try:
        return isinstance(msgspec.json.decode(text), dict)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return False


def _supervisor_view(supervisor: SupervisorClient) -> SupervisorView:
    return SupervisorView(supervisor.version, supervisor.no_cgroups_reason, supervisor.shared_user)


def _build_worker_size(worker: KnownWorker) -> WorkerSize:
    """Return a worker's CPUs and GPUs in whole units, and how many calls of each handler share a slot."""
    capacity = worker.offer.full_capacity
    concurrency = {type: SLOT_PARTS // parts for type, parts in worker.slot_parts.items()}
    return WorkerSize(
        cpus_per_slot=worker.slot_cpus / MILLI_PER_UNIT,
        cpus=capacity.get("cpus", 0) / MILLI_PER_UNIT,
        gpus=capacity.get("gpus", 0) / MILLI_PER_UNIT,
        concurrency=concurrency,
        slotless_types=tuple(worker.calls.limited),
    )
