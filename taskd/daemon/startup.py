"""The daemon's startup steps. `main.py` calls them in this order, and an exit stack unwinds them in reverse.

On-disk state is opened first, then all components are constructed and connected. Only then does the daemon use the
network.
"""

import asyncio
import contextlib
import os
import sys
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path
from random import Random
from typing import Any

from msgspec.structs import asdict, replace

from taskd.api.dispatch import dispatch, error_response
from taskd.api.endpoints.schedules import start_run
from taskd.api.server import socket_file
from taskd.api.server.app import serve
from taskd.api.server.rate_limits import UserLimits
from taskd.api.server.unix_auth import ADMIN_GROUP, UnixAuthenticator
from taskd.api.service import ApiRequest, ApiResponse
from taskd.config.settings import Config, tokens_path
from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.schedule import ScheduledRun
from taskd.daemon import lost_state
from taskd.daemon.addresses import SAVE_INTERVAL_S, AddressPersister
from taskd.daemon.admin.backup import Backups
from taskd.daemon.audit import AuditLog
from taskd.daemon.curves import CURVES_PATH, CurveProcess
from taskd.daemon.default_socket import CHECK_S as DEFAULT_SOCKET_CHECK_S
from taskd.daemon.default_socket import DefaultSocketLinks
from taskd.daemon.files import Files
from taskd.daemon.https import HttpsServer
from taskd.daemon.join_log import NO_LEADER_WARNING_S, LeaderlessWarning
from taskd.daemon.logs import log
from taskd.daemon.lost_state import StateLossCheck
from taskd.daemon.relay import directories, executors, outputs
from taskd.daemon.relay.calls import CallMessage, PeerCalls
from taskd.daemon.schedule_owner_check import ACCESS_PATH, AccessCheck
from taskd.daemon.sd_notify import StartupReporter
from taskd.daemon.service import DaemonService
from taskd.daemon.shell import Shell
from taskd.daemon.state_dir import Identity, StateDirectory
from taskd.daemon.subscriptions import Subscriptions
from taskd.daemon.worker.runners import WorkerRunners, resolve_task_user
from taskd.discovery import Discovery
from taskd.errors import DatabaseFull, StoreError, TaskdError, UserDirectoryUnresponsive
from taskd.node import Node
from taskd.protocol.messages import NodeInfo, Role
from taskd.protocol.session import LeadershipStatus
from taskd.scheduler.scheduler import Scheduler
from taskd.store.base import Store, StoreUnavailable
from taskd.store.sqlite.store import SQLiteStore
from taskd.transport.keyring import Keys
from taskd.transport.mesh import Mesh, MeshEvent
from taskd.transport.tls import SchedulerKey
from taskd.util.formats.cron import next_after
from taskd.util.system import periodic
from taskd.util.system.file_status import path_exists
from taskd.util.system.paths import SOCKET_NAME
from taskd.util.system.time_scale import scaled
from taskd.util.system.user_directory import UserDirectory
from taskd.worker.journal.journal import Journal
from taskd.worker.runner.output.output import RUNNING_DIRECTORY_NAME

RETRY_S = 0.5

# Handlers for the paths under /internal/. A path that ends with "/" matches as a prefix.
_InternalRoutes = dict[str, Callable[[ApiRequest], Awaitable[ApiResponse]]]


class BackgroundTasks:
    """Coroutines that run until the daemon stops. Calls from other nodes run directly in `group`."""

    def __init__(self, group: asyncio.TaskGroup) -> None:
        self.group = group
        self._tasks: set[asyncio.Task[None]] = set()

    @classmethod
    async def create(cls, stack: AsyncExitStack) -> BackgroundTasks:
        """Create an instance tied to `stack`. When the stack closes, all coroutines are cancelled and awaited."""
        background = cls(await stack.enter_async_context(asyncio.TaskGroup()))
        stack.callback(lambda: [task.cancel() for task in background._tasks])
        return background

    def start(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in the background. If it raises, the daemon exits."""
        task = self.group.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


@dataclass(frozen=True, kw_only=True)
class Resources:
    """The local resources that a daemon opens before it creates its node."""

    stack: AsyncExitStack  # closes all components
    config: Config  # as of process start
    state: StateDirectory
    socket: str  # the path of the API socket
    info: NodeInfo
    users: UserDirectory
    files: Files
    store: Store | None  # None if this node is not a scheduler
    loaded: ev.Loaded | None  # the content of `store`
    runners: WorkerRunners | None  # None if this node is not a worker


@dataclass(frozen=True, kw_only=True)
class Components:
    """A daemon's connected components."""

    resources: Resources
    background: BackgroundTasks
    mesh: Mesh
    shell: Shell
    audit: AuditLog
    service: DaemonService


# -- Users and groups --------------------------------------------------------------------------------------------------


async def wait_for_users(
    config: Config, stop_requested: asyncio.Event, startup: StartupReporter
) -> UserDirectory | None:
    """Wait until the user directory (for example LDAP) has resolved the users and groups that the daemon needs.

    The lookups warm the returned directory's cache, so that they cannot fail later. Returns None if the daemon is
    stopped first.
    """
    users = UserDirectory()
    is_logged = False
    while not stop_requested.is_set():
        try:
            await users.user_name(os.geteuid())
            await resolve_task_user(config.worker, users)
            for group in (config.api.socket_group, ADMIN_GROUP, config.worker.pause_group):
                await users.group_id(group)
        except (UserDirectoryUnresponsive, OSError) as error:
            if not is_logged:
                log("error", "waiting for the user directory service", reason=str(error))
                startup.report_waiting("the user directory service (for example LDAP), which is not responding")
            is_logged = True
        else:
            return users
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(stop_requested.wait(), RETRY_S)
    return None


# -- Scheduler database ------------------------------------------------------------------------------------------------


async def open_store(
    stack: AsyncExitStack,
    state: StateDirectory,
    stop_requested: asyncio.Event,
    config: Config,
    identity: Identity,
    *,
    startup: StartupReporter,
) -> tuple[Store, ev.Loaded] | None:
    """Open and load the database, retrying while its disk is full or its server is unreachable.

    Returns None if the daemon is stopped first. Raises StoreError, ClusterMismatchError.
    """
    is_logged = False
    while not stop_requested.is_set():
        try:
            async with AsyncExitStack() as store_stack:
                store: Store
                if config.store.url:
                    store = await _open_shared(store_stack, config, identity)
                else:
                    store = SQLiteStore(state.role_directory("scheduler") / "taskd.db")
                    store_stack.callback(store.close)
                loaded = await store.load()
                stack.push_async_exit(store_stack.pop_all())
                return store, loaded
        except (DatabaseFull, StoreUnavailable) as error:
            if not is_logged:
                subject = (
                    "free space on the disk of the database" if isinstance(error, DatabaseFull) else "the database"
                )
                log("error", f"waiting for {subject}", reason=error.message)
                startup.report_waiting(f"{subject}: {error.message}")
            is_logged = True
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(stop_requested.wait(), RETRY_S)
    return None


async def _open_shared(stack: AsyncExitStack, config: Config, identity: Identity) -> Store:
    """Open the shared PostgreSQL database. Raises StoreUnavailable, StoreError, ClusterMismatchError."""
    try:
        from taskd.store.postgres.store import PostgresStore  # noqa: PLC0415  # asyncpg is optional
    except ModuleNotFoundError as error:
        raise StoreError(f"{error.name} is missing: {sys.executable} -m pip install {error.name}") from None
    # This store ID is stable across restarts and unique among nodes, even across clusters.
    store_id_hash = blake2b(f"{identity.node_id} {identity.first_start}".encode(), digest_size=16)
    store = PostgresStore(config.store.url, store_id_hash.digest())
    stack.callback(store.close)
    await store.open()
    await store.claim_for_cluster(config.node.cluster)
    return store


# -- Worker runners and journal ----------------------------------------------------------------------------------------


async def start_worker(
    stack: AsyncExitStack,
    state: StateDirectory,
    store_id: bytes,
    socket: str,
    config: Config,
    *,
    keys: Keys,
    files: Files,
    name: str,
    users: UserDirectory,
) -> WorkerRunners:
    """Open the worker's journal and start the runners that execute its tasks. `stack` closes them."""
    settings = replace(config.worker, task_user=await resolve_task_user(config.worker, users))
    if settings.task_user != config.worker.task_user:
        log("info", "tasks do not run as root; [worker] task_user sets their user", user=settings.task_user)
    directory = state.role_directory("worker")
    journal = Journal.open(directory / "journal")
    stack.callback(journal.close)
    if (damage := journal.corruption) is not None:
        log("error", "the journal is damaged", moved_to=damage.moved_to, size_bytes=damage.size_bytes)
    # Each start creates that directory after the journal.
    elif journal.is_new and path_exists(directory / RUNNING_DIRECTORY_NAME):
        log(
            "error",
            "the journal is missing or empty: results that had not reached a leader are lost",
            state_dir=str(directory),
        )
    runners = WorkerRunners(
        directory,
        store_id,
        socket,
        settings,
        journal,
        files=files,
        name=name,
        holds_scheduler_key=isinstance(keys.current, SchedulerKey),
        scheduler_directory=state.role_directory("scheduler"),  # The services of both roles share one state directory.
        restricted_users=config.api.restricted_users,
    )
    stack.callback(runners.health.close)
    await runners.runner.open()
    stack.push_async_callback(runners.runner.close)
    await runners.gpus.open()
    return runners


# -- The node and its components ---------------------------------------------------------------------------------------


async def assemble(resources: Resources, keys: Keys, *, is_founder: bool) -> Components:
    """Construct and connect the components. Nothing is sent or received yet.

    Args:
        is_founder: This process created the cluster key, so no other scheduler can exist.
    """
    stack = resources.stack
    config = resources.config
    network = config.network

    # The shell and the calls send through the mesh, and the mesh delivers to them, but only after `join_cluster`.
    def on_event(event: MeshEvent) -> None:
        if isinstance(event, ev.PeerDown):
            calls.on_peer_down(event.node_id)
        shell.post_event(event)

    def on_call(node_id: int, message: CallMessage, key_role: Role) -> None:
        calls.on_message(node_id, message, key_role)

    def leadership_status() -> LeadershipStatus:
        """Return whether this node leads or may lead. The mesh reports this to nodes that run another version."""
        return LeadershipStatus(shell.node.is_leader_or_candidate, shell.node.may_lead)

    mesh = Mesh(
        node=resources.info,
        cluster=config.node.cluster,
        key=keys,
        listen=network.listen,
        join=network.join,
        heartbeat_s=network.heartbeat_s,
        peer_timeout_s=network.peer_timeout_s,
        redial_max_s=network.redial_max_s,
        random=Random(),  # noqa: S311 # jitter, not a secret
        on_event=on_event,
        on_call=on_call,
        log=log,
        # A worker's tasks survive a daemon crash, so peers expect it back unless it stops permanently.
        will_restart=resources.runners is not None,
        leadership_status=leadership_status,
    )
    shell = _open_shell(resources, mesh, is_founder=is_founder)
    audit = AuditLog(resources.state.main / "audit.log", config.api.audit_bytes_max)
    stack.callback(audit.close)
    background = await BackgroundTasks.create(stack)
    calls = PeerCalls(background.group, mesh)
    service = _open_service(resources, shell, calls, audit)

    async def start_scheduled(run: ScheduledRun) -> None:
        """Submit a due run of a schedule, and notify the node if the run was skipped."""
        skipped = await start_run(run, service.api)
        if skipped is not None:
            shell.post_event(skipped)

    _connect_scheduler(resources, shell, is_founder=is_founder)
    if shell.node.scheduler is not None:
        state_loss = StateLossCheck(resources.state.role_directory("scheduler"), shell.node.scheduler.outbox)
        service.problems.add_checks(state_loss.problems)
        background.start(periodic.every(lost_state.POLL_S, state_loss.run_once, first_s=lost_state.FIRST_COMMIT_POLL_S))
        stack.callback(state_loss.write_marker)  # The daemon may stop right after its first commit.
    if resources.runners is not None:
        resources.runners.connect(shell.post_event)
        resources.runners.inputs.connect(lambda request: dispatch(request, service.api))

    def on_run_due(effect: fx.StartRun) -> None:
        background.start(start_scheduled(effect.run))

    shell.connect({fx.ReportForgery: audit.record_forgery, fx.StartRun: on_run_due})
    background.start(shell.run())
    return Components(resources=resources, background=background, mesh=mesh, shell=shell, audit=audit, service=service)


def _open_shell(resources: Resources, mesh: Mesh, *, is_founder: bool) -> Shell:
    """Create the node's state machine and the I/O shell that drives it.

    `is_founder` means that this process created the cluster key, so no other scheduler can exist.
    """
    config = resources.config
    runners = resources.runners
    subscriptions = Subscriptions()
    resources.stack.callback(subscriptions.close)
    settings = scheduler_settings(config) if resources.store is not None else None
    offer = runners.offer() if runners is not None else None
    random = Random()  # noqa: S311 # jitter, not a secret
    node = Node(
        resources.info,
        random,
        settings,
        offer,
        is_founder=is_founder,
        next_after=next_after,
        files_port=resources.files.server.port,
    )
    shell = Shell(
        node,
        subscriptions,
        mesh,
        store=resources.store,
        journal=runners.journal if runners is not None else None,
        runner=runners.runner if runners is not None else None,
        stall_s=config.network.peer_timeout_s / 2,
    )
    resources.stack.callback(shell.close)
    return shell


def _open_service(resources: Resources, shell: Shell, calls: PeerCalls, audit: AuditLog) -> DaemonService:
    """Construct the service behind the API, and register it to handle calls from other nodes."""
    config = resources.config
    store = resources.store
    runners = resources.runners
    free_min_bytes = config.scheduler.free_disk_min_bytes
    backups = None
    if isinstance(store, SQLiteStore):
        backups = Backups(store, resources.info, config.node.cluster, free_min_bytes)
    authenticator = UnixAuthenticator(resources.users, config.api.socket_group, config.api.socket_mode)
    access = AccessCheck(shell, calls, tokens_path(config), authenticator.may_connect)
    executor_shutdown = executors.ExecutorShutdown(
        calls, runners.python.shut_down_executor if runners is not None else None
    )
    curves = CurveProcess(runners.output if runners is not None else None)
    resources.stack.push_async_callback(curves.close)
    service = DaemonService(
        shell,
        calls,
        resources.files,
        cluster=config.node.cluster,
        state_dir=str(resources.state.path.absolute()),
        socket=resources.socket,
        reads_only_own_tasks=config.api.read == "own",
        restricted_users=config.api.restricted_users,
        free_disk_min_bytes=free_min_bytes,
        audit_log=audit,
        access=access,
        executor_shutdown=executor_shutdown,
        curves=curves,
        backups=backups,
        runners=runners,
    )
    service.problems.add_checks(
        shell.problems, shell.mesh.problems, resources.files.server.problems, resources.users.problems
    )
    if runners is not None:
        service.problems.add_checks(runners.problems)
    if isinstance(store, SQLiteStore):
        service.problems.add_checks(store.problems)

    async def handle_executor_shutdown(request: ApiRequest) -> ApiResponse:
        return executor_shutdown.handle_request(request)

    async def handle_directories(request: ApiRequest) -> ApiResponse:
        return await directories.handle_directory_query(request, runners.directories if runners is not None else None)

    async def handle_output(request: ApiRequest) -> ApiResponse:
        return outputs.handle_output_request(
            request, runners.read_output if runners is not None else None, service.api.failures
        )

    internal_routes: _InternalRoutes = {
        ACCESS_PATH: access.handle_request,
        CURVES_PATH: curves.handle_request,
        directories.PATH: handle_directories,
        executors.PREFIX: handle_executor_shutdown,
        outputs.PREFIX: handle_output,
    }
    calls.serve(lambda request: _handle_peer_request(request, internal_routes, service))
    return service


async def _handle_peer_request(
    request: ApiRequest, internal_routes: _InternalRoutes, service: DaemonService
) -> ApiResponse:
    """Handle a peer's request: an internal one from the leader, or a relayed one if this node is the leader.

    An internal route that ends in "/" matches as a prefix.
    """
    for path, handler in internal_routes.items():
        matches = request.path.startswith(path) if path.endswith("/") else request.path == path
        if matches:
            try:
                return await handler(request)
            except TaskdError as error:
                return error_response(error)
    return await dispatch(request, service.api, is_relayed=True)


def _connect_scheduler(resources: Resources, shell: Shell, *, is_founder: bool) -> None:
    """Initialize this node's scheduler, if it has one, with the loaded database and the signing keys.

    `is_founder` means that this process created the cluster key, so there are no other schedulers to look for.
    """
    scheduler = shell.node.scheduler
    store = resources.store
    loaded = resources.loaded
    if scheduler is None or store is None or loaded is None:
        return
    if isinstance(store, SQLiteStore):
        store.watch_writer(shell.store_lost)  # Exit immediately instead of waiting for a commit to fail.
    shell.latest_id = loaded.newest_id
    shell.post_event(loaded)
    shell.post_event(ev.DialingChanged(is_dialing=True))
    if loaded.is_empty and not (is_founder or store.is_shared):
        log("info", "looking for other schedulers", seconds=round(resources.config.scheduler.empty_wait_s))
    scheduler.signer.set_secrets(*shell.mesh.keyring.signing_secrets)


def scheduler_settings(config: Config) -> SchedulerSettings:
    """Extract the settings that the leader's decisions depend on. All but two have the same name in the file."""
    configured = asdict(config.scheduler)
    same_named = {name: configured[name] for name in SchedulerSettings.__struct_fields__ if name in configured}
    finished_age_max_s = config.scheduler.finished_age_max
    is_shared = bool(config.store.url)
    settings = SchedulerSettings(**same_named, finished_age_max_s=finished_age_max_s, is_shared=is_shared)
    return replace(  # The pure core cannot read the time scale.
        settings,
        history_age_max_s=scaled(settings.history_age_max_s),
        preemption_wait_s=scaled(settings.preemption_wait_s),
        preemption_exempt_s=scaled(settings.preemption_exempt_s),
    )


# -- Other nodes -------------------------------------------------------------------------------------------------------


async def join_cluster(components: Components) -> None:
    """Listen for other nodes and discover schedulers. Raises ConfigError."""
    resources = components.resources
    network = resources.config.network
    mesh = components.mesh
    shell = components.shell
    addresses = AddressPersister(resources.state.main / "addresses.json", mesh)
    addresses.load()
    await mesh.start()
    resources.stack.callback(addresses.close)
    resources.stack.push_async_callback(mesh.stop, "stopping")
    for moved in components.service.moved_ports():
        log("info", "the default port is in use, so another one was chosen", usual=moved.usual, port=moved.port)
    components.background.start(periodic.every(SAVE_INTERVAL_S, addresses.run_once))
    if shell.node.scheduler is None:
        sources = ["mDNS", *network.join] if network.mdns else list(network.join)
        components.background.start(
            periodic.every(NO_LEADER_WARNING_S, LeaderlessWarning(shell, mesh, sources).run_once)
        )
    else:
        components.background.start(_report_initial_dials_done(shell, mesh, shell.node.scheduler))
    if network.mdns:
        discovery = Discovery(
            resources.info,
            lambda: mesh.keyring.fingerprints,
            mesh,
            network.interfaces,
            log,
            lambda: shell.leader is not None,
        )
        components.background.start(discovery.run())


async def _report_initial_dials_done(shell: Shell, mesh: Mesh, scheduler: Scheduler) -> None:
    """Notify the scheduler once the initial attempts to reach the other schedulers have finished.

    It does not claim leadership before then, because an existing leader may just be slow to respond.
    """
    others = scheduler.nodes.absent_schedulers(shell.utc(), present=(scheduler.node.node_id,))
    await mesh.wait_for_initial_connections([row.node_id for row in others])
    shell.post_event(ev.DialingChanged(is_dialing=False))


# -- Clients -----------------------------------------------------------------------------------------------------------


async def serve_api(components: Components) -> HttpsServer | None:
    """Serve clients on the Unix socket and, if configured, over HTTPS. Raises ConfigError."""
    stack = components.resources.stack
    config = components.resources.config
    api = config.api
    user_limits = UserLimits(api.requests_per_s_max)
    local_server = await serve(
        components.service.api,
        Path(components.resources.socket),
        api.socket_mode,
        api.socket_group,
        body_bytes_max=api.body_bytes_max,
        user_limits=user_limits,
        pause_group=config.worker.pause_group,
        users=components.resources.users,
    )
    stack.push_async_callback(local_server.close)
    assert local_server.file is not None
    components.service.problems.add_checks(local_server.file.problems)
    listener_task = components.background.start(
        periodic.every(socket_file.CHECK_INTERVAL_S, local_server.file.run_once, local_server.use_unix_listener)
    )
    stack.callback(listener_task.cancel)  # This runs before `local_server.close` removes the file.
    if local_server.file.path.name != SOCKET_NAME and not config.node.socket:
        default_socket = DefaultSocketLinks(local_server.file.path)
        default_socket.update()
        components.service.problems.add_checks(default_socket.problems)
        stack.callback(default_socket.hand_over)
        stack.callback(
            components.background.start(periodic.every(DEFAULT_SOCKET_CHECK_S, default_socket.run_once)).cancel
        )
    if not api.listen:
        return None
    https = HttpsServer(components.service.api, config, user_limits)
    stack.push_async_callback(https.close)
    components.service.problems.add_checks(https.problems)
    if not await https.open():
        components.background.start(https.retry_until_open())
    return https
