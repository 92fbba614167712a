"""The daemon's implementation of the API's service: the node-level part, combined with the cluster and task parts."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import cached_property

from msgspec.structs import replace

from taskd.api.dispatch import dispatch
from taskd.api.restrictions import RestrictedUsers
from taskd.api.service import (
    ApiRequest,
    ApiResponse,
    Caller,
    CleanedArchives,
    CleanRequest,
    LocalReads,
    Service,
    StreamedBody,
)
from taskd.api.time_slicing import TimeSlicer
from taskd.core import events as ev
from taskd.core.tasks.archives import AbsentArchives
from taskd.core.tasks.schedule import Access
from taskd.daemon.admin.backup import Backups
from taskd.daemon.archive_retention import ArchiveRetention
from taskd.daemon.audit import AuditLog
from taskd.daemon.curves import CurveProcess
from taskd.daemon.files import Files
from taskd.daemon.ids import IdSource
from taskd.daemon.local_worker import forward_to_local_worker
from taskd.daemon.lost_state import LOST_STATE
from taskd.daemon.relay.calls import PeerCalls
from taskd.daemon.relay.executors import ExecutorShutdown
from taskd.daemon.relay.relay import Relay
from taskd.daemon.schedule_owner_check import AccessCheck
from taskd.daemon.shell import Shell, monotonic
from taskd.daemon.status.cluster_problems import ClusterProblems
from taskd.daemon.status.cluster_view import ClusterViews
from taskd.daemon.status.live_feed import LiveFeed
from taskd.daemon.status.metrics import NodeCollector
from taskd.daemon.status.problems import ProblemList
from taskd.daemon.task_service import DaemonTasks
from taskd.daemon.worker.runners import WorkerRunners
from taskd.errors import Conflict, StoreError
from taskd.scheduler.scheduler import Scheduler
from taskd.schema.cluster import (
    ClusterView,
    FileStore,
    MovedPort,
    OwnWorker,
    PauseRequest,
    Ready,
    Reloaded,
)
from taskd.store.base import Store

# During a failover, reads wait for the next leader because the local replica may be incomplete.
READ_WAIT_S = 1.0
DISK_CHECK_S = 1.0


class DaemonService:
    """Implements taskd.api.service.NodeService, which documents each method. `api` is the whole Service."""

    def __init__(
        self,
        shell: Shell,
        calls: PeerCalls,
        files: Files,
        *,
        cluster: str,
        state_dir: str,
        socket: str,
        reads_only_own_tasks: bool,
        restricted_users: RestrictedUsers,
        free_disk_min_bytes: int,
        audit_log: AuditLog,
        access: AccessCheck,
        executor_shutdown: ExecutorShutdown,
        curves: CurveProcess,
        backups: Backups | None,
        runners: WorkerRunners | None,
    ) -> None:
        """`backups` is None without a SQLite database. `runners` is None if this node is not a worker."""
        peers = shell.mesh.peers
        supervisor = runners.supervisor if runners is not None else None
        self._shell = shell
        self._node = shell.node
        self._files = files
        self._views = ClusterViews(shell, cluster, peers, state_dir, supervisor)
        cluster_problems = ClusterProblems(shell, self._views, peers, files.server.replication_problems)
        self.problems = ProblemList(shell, peers, self._views.node_name, cluster_problems)
        self.problems.add_checks(self._views.problems)
        self._metrics = NodeCollector(shell, lambda: shell.mesh.reconnects, peers, self.problems.current)
        self._relay = Relay(shell, calls, lambda request: dispatch(request, self.api, is_relayed=True))
        self._runners = runners
        self.registrations = runners.registrations if runners is not None else None
        self._socket = socket
        self.reload: Callable[[], Awaitable[Reloaded]] = _reject_reload  # replaced once the daemon has started
        self._access = access
        self._backups = backups
        self._audit_log = audit_log
        self._free_disk_min_bytes = free_disk_min_bytes
        self._ids = IdSource()
        time_slicer = TimeSlicer()
        tasks = DaemonTasks(
            shell,
            calls,
            files,
            self._views,
            time_slicer,
            executor_shutdown=executor_shutdown,
            curves=curves,
            runners=runners,
        )
        self.api = Service(
            self, self._views, tasks, time_slicer, reads_only_own_tasks, restricted_users=restricted_users
        )
        self.problems.add_checks(self.api.failures.problems)
        self.feed = LiveFeed(shell, self.status, reads_only_own_tasks=reads_only_own_tasks)

    @property
    def _scheduler(self) -> Scheduler:
        assert self._node.scheduler is not None
        return self._node.scheduler

    @property
    def _store(self) -> Store:
        assert self._shell.store is not None
        return self._shell.store

    @property
    def is_leader(self) -> bool:
        return self._shell.is_leader

    @property
    def node_id(self) -> int:
        return self._node.info.node_id

    async def relay(self, request: ApiRequest) -> ApiResponse:
        return await self._relay.forward(request)

    async def local_reads(self) -> LocalReads:
        """Return which reads this node may serve from its local database instead of relaying them to the leader.

        If the leader was just lost, wait briefly for the next one, because the local replica may be incomplete.
        """
        shell = self._shell
        if shell.store is None:
            return LocalReads.NOTHING
        if shell.leader is None:
            remaining_s = shell.leaderless_since + READ_WAIT_S - monotonic()
            if remaining_s > 0:
                await shell.subscriptions.wait_for_leader(remaining_s)
        if shell.leader is None or self.is_leader:
            return LocalReads.ALL
        return LocalReads.SETTLED if self._scheduler.is_in_sync else LocalReads.NOTHING

    def now_utc(self) -> float:
        return self._shell.utc()

    def new_task_id(self) -> bytes:
        return self._ids.next(self.now_utc())

    def audit(self, request: ApiRequest, response: ApiResponse) -> None:
        self._audit_log.record(request, response, self.now_utc())

    def key_ids(self) -> list[str]:
        return self._scheduler.signer.key_ids()

    def digests(self, text: str) -> list[bytes]:
        """Return keyed hashes of `text`, one per accepted cluster key. Only schedulers can compute them."""
        return self._scheduler.signer.digests(text)

    async def is_access_revoked(self, access: Access, /) -> bool:
        """Whether the user or token behind a schedule has lost access to the cluster."""
        return await self._access.is_access_revoked(access)

    def status(self) -> ClusterView:
        """Return the cluster's status as this node sees it, including the current problems."""
        visibility = "own" if self.api.reads_only_own_tasks else "all"
        # Whose tasks users may read. Only a scheduler's setting counts.
        visibilities = () if self._node.scheduler is None else (visibility,)
        view = replace(self._views.cluster(), read=visibilities, moved_ports=self.moved_ports())
        return view.with_problems(self.problems.current())

    def moved_ports(self) -> tuple[MovedPort, ...]:
        """Return the ports that this scheduler picked because the default ones were in use.

        This is informational rather than a problem, because two schedulers can share a machine. A port that causes harm
        is reported separately.
        """
        listeners = (self._shell.mesh, self._files.server)
        return tuple(
            MovedPort(self._node.info.name, listener.conflicting_port, listener.port)
            for listener in listeners
            if listener.conflicting_port
        )

    def ready(self) -> Ready:
        return self._views.ready()

    def metrics(self) -> bytes:
        return self._metrics.render()

    def live(self, caller: Caller, /) -> AsyncIterator[bytes]:
        """Stream summaries of the cluster as JSON, for `GET /v1/live`."""
        return self.feed.read(caller)

    def backup(self) -> AsyncIterator[bytes]:
        """Stream a backup of the SQLite database. Raises Conflict if there is none, or if it has lost its state."""
        if self._shell.store is not None and self._shell.store.is_shared:
            raise Conflict("the tasks are in PostgreSQL: back up that database, for example with pg_dump")
        if self._backups is None:
            raise Conflict(
                "this daemon is a worker and has nothing to back up. "
                "Start this machine's scheduler if it has one, or make the backup where a scheduler runs"
            )
        if (lost := self.problems.local_problem(LOST_STATE)) is not None:
            raise Conflict(
                f"refusing to make a backup, because it could replace a good one: {lost.text}. First {lost.advice}"
            )
        return self._backups.stream()

    async def set_pause(self, user: str, pause_request: PauseRequest | None, /) -> OwnWorker:
        """Pause this node's worker on behalf of `user`, or resume it if `pause_request` is None. Raises Conflict."""
        if self._runners is None:
            raise Conflict(
                "this daemon runs no tasks, so there is nothing to pause. Run `taskd pause` on the machine of a "
                "worker, or `taskd node drain NAME` here"
            )
        return await self._runners.availability.set_pause(self._shell, self._runners.offer, user, pause_request)

    async def forward_to_local_worker(self, request: ApiRequest, wait_s: float, /) -> ApiResponse:
        return await forward_to_local_worker(self._socket, request, wait_s)

    async def put_archive(self, caller: Caller, name: str, upload: StreamedBody, /) -> ApiResponse:
        return await self._files.transfers.put(caller, name, upload)

    async def get_archive(self, caller: Caller, name: str, /) -> ApiResponse:
        return await self._files.transfers.get(caller, name)

    async def read_stream(self, caller: Caller, name: str, /) -> ApiResponse:
        return await self._files.transfers.read_stream(caller, name)

    @cached_property
    def archive_retention(self) -> ArchiveRetention:
        """The component that deletes archives from the file store. Schedulers only."""
        return ArchiveRetention(self._files, self._store, self._scheduler.metadata)

    async def clean_archives(self, request: CleanRequest, /) -> CleanedArchives:
        return await self.archive_retention.clean(request)

    async def absent_archives(self, names: set[str], /) -> AbsentArchives:
        return await self._files.deletion.find_absent(names) if names else {}

    @asynccontextmanager
    async def protecting_archives(self, names: set[str], /) -> AsyncIterator[AbsentArchives]:
        """Protect these archives while the block submits tasks that need them. Yields those that are missing."""
        with self._files.deletion.pins.pin(names):
            yield await self._files.deletion.find_absent(names, should_protect=True) if names else {}

    async def file_store(self) -> FileStore:
        return await self._files.access.usage()

    async def check_disk_once(self) -> None:
        """Check the free space, and notify the node when the disk becomes full or has space again."""
        was_full = bool(self._views.disk_full)
        with suppress(StoreError):  # Commits will fail too, and report the reason.
            self._views.check_free_space(self._store.free_bytes(), self._free_disk_min_bytes)
        if bool(self._views.disk_full) != was_full:
            self._shell.post_event(ev.SpaceChanged(not was_full))


async def _reject_reload() -> Reloaded:
    raise Conflict("the daemon is still starting: try again")
