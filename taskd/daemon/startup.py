"""The parts of a daemon, one function for each. `main.py` calls them in this order; the stack closes them in reverse.

Each function returns a part that works, and leaves on the stack what closes it.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from hashlib import blake2b
from pathlib import Path
from random import Random
from typing import Any

from msgspec.structs import asdict

from taskd.api.dispatch import dispatch, error_response
from taskd.api.endpoints.schedules import start_run
from taskd.api.server.app import serve
from taskd.api.server.rate_limits import UserLimits
from taskd.api.server.unix_auth import UnixAuthenticator
from taskd.api.service import ApiRequest, ApiResponse
from taskd.config.settings import Config, tokens_path
from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.node import Node
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.schedule import ScheduledRun
from taskd.cron import next_after
from taskd.daemon.addresses import Addresses
from taskd.daemon.admin.backup import Backups
from taskd.daemon.audit import AuditLog
from taskd.daemon.files import Files
from taskd.daemon.https import Https
from taskd.daemon.join_log import report_search
from taskd.daemon.logs import log
from taskd.daemon.relay import executors
from taskd.daemon.relay.calls import Calls
from taskd.daemon.relay.outputs import PREFIX, answer_output
from taskd.daemon.schedule_access import ACCESS_PATH, AccessCheck
from taskd.daemon.sd_notify import Startup
from taskd.daemon.service import DaemonService
from taskd.daemon.shell import Shell
from taskd.daemon.state_dir import Identity, StateDirectory
from taskd.daemon.status.metrics import NodeCollector
from taskd.daemon.store_reader import watch_leader
from taskd.daemon.subscriptions import Subscriptions
from taskd.daemon.worker.availability import no_worker
from taskd.daemon.worker.runners import WorkerRunners
from taskd.errors import NoRoom, StoreError, TaskdError
from taskd.net.discovery import Discovery
from taskd.net.keyring import Keys
from taskd.net.mesh import Mesh
from taskd.net.tls import SchedulerKey
from taskd.protocol.messages import NodeInfo
from taskd.store.base import Store, StoreUnavailable
from taskd.store.journal.journal import Journal
from taskd.store.sqlite.store import SQLiteStore

ROOM_CHECK_S = 0.5


class Background:
    """Coroutines that run beside everything else, until the daemon stops. Calls of other nodes run in `group`."""

    def __init__(self, group: asyncio.TaskGroup) -> None:
        self.group = group
        self._tasks: set[asyncio.Task[None]] = set()

    @classmethod
    async def opened(cls, stack: AsyncExitStack) -> Background:
        """Closing it cancels and awaits them."""
        background = cls(await stack.enter_async_context(asyncio.TaskGroup()))
        stack.callback(lambda: [task.cancel() for task in background._tasks])
        return background

    def start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run it. An error in it ends the daemon."""
        task = self.group.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


# -- A scheduler's database --------------------------------------------------------------------------------------------


async def open_store(
    stack: AsyncExitStack,
    state: StateDirectory,
    stop_wanted: asyncio.Event,
    url: str,
    identity: Identity,
    startup: Startup,
) -> tuple[Store, ev.Loaded] | None:
    """Open the database as soon as its disk has room for that, or its server answers, and read what a scheduler needs
    at start. Returns None if told to stop first. Raises StoreError."""
    is_told = False
    while not stop_wanted.is_set():
        try:
            async with AsyncExitStack() as opened:
                store: Store
                if url:
                    store = await _open_shared(opened, url, identity)
                else:
                    store = SQLiteStore(state.of("scheduler") / "taskd.db")
                    opened.callback(store.close)
                loaded = await store.load()
                stack.push_async_exit(opened.pop_all())
                return store, loaded
        except (NoRoom, StoreUnavailable) as error:
            if not is_told:
                what = "free space on the disk of the database" if isinstance(error, NoRoom) else "the database"
                log("error", f"waiting for {what}", reason=error.message)
                startup.waits_for(f"{what}: {error.message}")
            is_told = True
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(stop_wanted.wait(), ROOM_CHECK_S)
    return None


async def _open_shared(stack: AsyncExitStack, url: str, identity: Identity) -> Store:
    """The PostgreSQL database of all schedulers. Raises StoreUnavailable, StoreError."""
    try:
        from taskd.store.postgres.store import PostgresStore  # noqa: PLC0415  # asyncpg is optional
    except ModuleNotFoundError as error:
        raise StoreError(f"{error.name} is missing: {sys.executable} -m pip install {error.name}") from None
    # The same with each start, and no other node's, also of other clusters.
    own = blake2b(f"{identity.node_id} {identity.first_start}".encode(), digest_size=16)
    store = PostgresStore(url, own.digest())
    stack.callback(store.close)
    await store.open()
    return store


# -- A worker's runners and journal ------------------------------------------------------------------------------------


async def start_worker(
    stack: AsyncExitStack,
    state: StateDirectory,
    store_id: bytes,
    socket: str,
    config: Config,
    keys: Keys,
    files: Files,
    name: str,
) -> WorkerRunners:
    """Open the journal and the runners."""
    directory = state.of("worker")
    journal = Journal.open(directory / "journal")
    stack.callback(journal.close)
    if (damage := journal.damage) is not None:
        log("error", "the journal is damaged", moved_to=damage.moved_to, size_bytes=damage.size_bytes)
    work = WorkerRunners(
        directory,
        store_id,
        socket,
        config.worker,
        journal,
        files,
        name=name,
        holds_scheduler_key=isinstance(keys.current, SchedulerKey),
    )
    await work.runner.open()
    stack.push_async_callback(work.runner.close)
    await work.gpus.open()
    return work


# -- The node, and the shell around it ---------------------------------------------------------------------------------


def open_shell(
    stack: AsyncExitStack,
    info: NodeInfo,
    config: Config,
    opened: tuple[Store, ev.Loaded] | None,
    work: WorkerRunners | None,
    *,
    is_founder: bool,
) -> Shell:
    """Make a node and tell it what its disks hold. `opened`: see open_store. `is_founder`: this process made the
    cluster key, so there is no other scheduler to look for."""
    subscriptions = Subscriptions()
    stack.callback(subscriptions.close)
    store, loaded = opened or (None, None)
    settings = scheduler_settings(config) if store is not None else None
    offer = work.offer() if work is not None else None
    random = Random()  # noqa: S311  # jitter, no secret
    node = Node(info, random, settings, offer, is_founder=is_founder, next_after=next_after)
    journal = work.journal if work is not None else None
    shell = Shell(node, subscriptions, store, journal, stall_s=config.network.peer_timeout_s / 2)
    stack.callback(shell.close)
    if store is not None and loaded is not None:
        if isinstance(store, SQLiteStore):
            store.on_lost = shell.store_lost  # At once, without waiting for a commit that would fail.
        shell.newest_id = loaded.newest_id
        shell.post_event(loaded)
        if loaded.is_empty and not (is_founder or store.is_shared):
            log("info", "looking for other schedulers", seconds=round(config.scheduler.empty_wait_s))
    if work is not None:
        shell.runner = work.runner
        work.on_progress = shell.progressed
        work.on_gpus_changed = lambda: shell.post_event(ev.OfferChanged(work.offer()))
        shell.post_event(work.load_journal())
    return shell


def scheduler_settings(config: Config) -> SchedulerSettings:
    """The settings that a leader's decisions depend on. All but two have the same names."""
    given = asdict(config.scheduler)
    same = {name: given[name] for name in SchedulerSettings.__struct_fields__ if name in given}
    finished_age_max_s = config.scheduler.finished_age_max
    is_shared = bool(config.store.url)
    return SchedulerSettings(**same, finished_age_max_s=finished_age_max_s, is_shared=is_shared)


# -- Other nodes -------------------------------------------------------------------------------------------------------


async def open_mesh(
    stack: AsyncExitStack,
    background: Background,
    state: StateDirectory,
    config: Config,
    keys: Keys,
    shell: Shell,
    calls: Calls,
) -> Mesh:
    """Listen for other nodes and look for schedulers. Raises ConfigError."""
    info = shell.node.info
    network = config.network

    def on_event(event: ev.PeerUp | ev.PeerDown | ev.Received | ev.Collided) -> None:
        if isinstance(event, ev.PeerDown):
            calls.peer_down(event.node_id)
        shell.post_event(event)

    mesh = Mesh(
        node=info,
        cluster=config.node.cluster,
        key=keys,
        listen=network.listen,
        join=network.join,
        heartbeat_s=network.heartbeat_s,
        peer_timeout_s=network.peer_timeout_s,
        redial_max_s=network.redial_max_s,
        random=Random(),  # noqa: S311  # jitter, no secret
        on_event=on_event,
        on_call=calls.on_message,
        log=log,
    )
    shell.mesh = calls.mesh = mesh
    if (scheduler := shell.node.scheduler) is not None:
        scheduler.signer.change(*mesh.ring.signing_secrets)
        mesh.rotation.on_keys = lambda secrets, replaced: shell.post_event(ev.KeysChanged(secrets, replaced))
    addresses = Addresses(state.main / "addresses.json", mesh)
    addresses.load()
    await mesh.start()
    stack.push_async_callback(mesh.stop, "stopping")
    background.start(addresses.keep())
    if scheduler is None:
        background.start(report_search(shell, mesh, [*(["mDNS"] if network.mdns else []), *network.join]))
    if network.mdns:
        discovery = Discovery(
            info, lambda: mesh.ring.fingerprints, mesh, network.interfaces, log, lambda: shell.leader is not None
        )
        background.start(discovery.run())
    return mesh


# -- Clients -----------------------------------------------------------------------------------------------------------


async def serve_api(
    stack: AsyncExitStack,
    background: Background,
    state: StateDirectory,
    config: Config,
    socket: str,
    shell: Shell,
    store: Store | None,
    work: WorkerRunners | None,
    mesh: Mesh,
    calls: Calls,
    audit: AuditLog,
    files: Files,
) -> DaemonService:
    """Answer clients on the socket and over HTTPS, and requests that other nodes relay. Raises ConfigError."""
    cluster = config.node.cluster
    free_min_bytes = config.scheduler.free_disk_min_bytes
    read_output = work.read_output if work is not None else None
    metrics = NodeCollector(
        shell,
        lambda: mesh.reconnects,
        mesh.peers,
        lambda: service.problems.current(),  # noqa: PLW0108  # The service does not exist yet.
        hides_types=config.api.read == "own",
    ).text
    backups = Backups(store, shell.node.info, cluster, free_min_bytes) if isinstance(store, SQLiteStore) else None
    executor_ends = executors.ExecutorEnds(calls, work.python.end_executor if work is not None else None)
    service: DaemonService = DaemonService(
        shell,
        calls,
        cluster,
        mesh.peers,
        files,
        read_output,
        metrics,
        free_min_bytes,
        backups,
        audit,
        str(state.path.absolute()),
        work.availability.set_pause if work is not None else no_worker,
        work.supervisor if work is not None else None,
        executor_ends,
        reads_own=config.api.read == "own",
    )
    service.problems.watch(shell.problems, mesh.problems, files.problems)
    if work is not None:
        service.problems.watch(work.problems)
    background.start(service.problems.run(mesh.report))
    if store is not None:
        background.start(service.feed.run())
        background.start(service.watch_disk())
    api = config.api
    access = AccessCheck(
        shell, calls, tokens_path(config), UnixAuthenticator(api.socket_group, api.socket_mode).may_connect
    )
    service.has_ended = access.has_ended

    async def answer(request: ApiRequest) -> ApiResponse:
        """Answer another node: a relayed request if this node leads, or a request of the leader."""
        try:
            if request.path == ACCESS_PATH:
                return await access.answer(request)
            if request.path.startswith(executors.PREFIX):
                return executor_ends.answer(request)
            if request.path.startswith(PREFIX):
                return answer_output(request, read_output)
        except TaskdError as error:
            return error_response(error)
        return await dispatch(request, service, is_relayed=True)

    async def start(run: ScheduledRun) -> None:
        left_out = await start_run(run, service)
        if left_out is not None:
            shell.post_event(left_out)

    calls.answer = answer
    shell.do[fx.StartRun] = lambda effect: background.start(start(effect.run))
    if store is not None and store.is_shared:
        background.start(watch_leader(store, shell.post_event, shell.node))
    if work is not None:
        work.inputs.ask.set_result(lambda request: dispatch(request, service))
    user_limits = UserLimits(api.requests_per_s_max)
    local = await serve(
        service,
        Path(socket),
        api.socket_mode,
        api.socket_group,
        body_bytes_max=api.body_bytes_max,
        user_limits=user_limits,
        pause_group=config.worker.pause_group,
    )
    stack.push_async_callback(local.close)
    if api.listen:
        https = await asyncio.to_thread(Https, service, config, user_limits)  # It may wait for a lock.
        stack.push_async_callback(https.close)
        service.problems.watch(https.problems)
        if not https.open():
            background.start(https.keep_trying())
    return service
