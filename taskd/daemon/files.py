"""The daemon's side of files that travel with tasks. It opens the socket and the port, and starts the file process
(fileserver/main.py) at the first connection. So a cluster that sends no files pays nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import math
import os
import secrets
import shlex
import socket
import subprocess
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from http import HTTPStatus
from pathlib import Path

import aiohttp
import msgspec

from taskd.api.bodies import read_error
from taskd.api.dispatch import error_response
from taskd.api.server.socket_file import SocketFile
from taskd.api.server.unix_listener import close_listener
from taskd.api.service import ApiResponse
from taskd.api.time_slicing import FairShare
from taskd.config.settings import Config
from taskd.core.events import NewTask
from taskd.core.replication.flaps import STEADY_S, Flaps
from taskd.core.tasks.archives import AbsentArchives
from taskd.core.tasks.spec import sent_archives
from taskd.daemon.archive_pins import ArchivePins
from taskd.daemon.file_transfers import FileTransfers, no_answer, open_session, read_whole, url_of
from taskd.daemon.logs import log
from taskd.daemon.relay.outputs import error_of
from taskd.daemon.shell import Shell, monotonic
from taskd.errors import ConfigError, DiskFull, FilesDamaged, FilesMissing, Overloaded, StoreError, Unavailable
from taskd.files.verify import VerifyingReader
from taskd.fileserver.attempt_claims import AttemptClaim, CheckedClaim, ClaimVerdict, judge_claim
from taskd.fileserver.blob_store import NAME, ArchiveStore
from taskd.fileserver.main import MESSAGE_BYTES_MAX, PING, Pong, Setup, StoreLacksRoom, machine_error
from taskd.fileserver.old_replication import LOOKUP_NAME, LOOKUP_NAMES_MAX, ArchiveLookup
from taskd.fileserver.replication import CLEANED_HEADER, Comparison
from taskd.fileserver.schedulers import Cluster, FilesPort
from taskd.net.acceptor import listener, reset
from taskd.net.dialing import split_address
from taskd.net.mesh import ALL_ADDRESSES, Mesh, PeerView
from taskd.protocol.messages import NodeInfo, Problem
from taskd.schema.cluster import FileStore
from taskd.store.base import Store
from taskd.system import paths, subprograms
from taskd.system.hangs import HangDetector
from taskd.system.private_files import read_private, save_private

PORT_DEFAULT = 7712
PEER_CHECK_S = 0.5  # How soon the file process learns of schedulers that connect or disconnect.
PING_S = 2.0
FAULT_S = 30.0  # A fault of the file process stays listed this long, because it may come and go.
PROBE_S = 20.0  # Interval between probes of the leader's file port.
PROBE_AGAIN_S = 5.0  # Interval between probes while that port is closed.
PROBE_TIMEOUT_S = 3.0
# A comparison of files is a problem only after this time. It follows each change of schedulers, and starts processes.
COMPARISON_S_MAX = 25.0
DEFER_S = 10
RETRY_S = 1.0
DOWNLOAD_RETRY_S = 20.0  # A download that fails is repeated for this time, which is enough for a change of leaders.
COUNT_S = 1.0  # Interval between two looks at the size of a download.
DOWNLOADS_MAX = 3
PURGE_S = 600.0
MISSING_NAMED_MAX = 10_000  # Archives in one error. Clients read 1 MiB of it, and learn of the others next time.
EXIT_WAIT_S = 2.0
RENEWALS_AT_ONCE = 100  # Archives that are renewed in one turn of the event loop.
COUNTS_AT_ONCE = 4  # Concurrent requests for the copies of one submission. The file process limits our connections.
COUNTING_S_MAX = 20.0  # A silent standby delays each of these requests, and a client waits 30 s for its submission.
COUNTING_MAX = 24  # Submissions that make such requests at the same time.
OWNER_COUNTING_MAX = 8
SEE_LOG = "see the log there: sudo journalctl -u 'taskd*'"
# The errors of a connection whose cause is on this machine. EADDRNOTAVAIL means that all local ports are in use.
_LOCAL_ERRNOS = (errno.EADDRNOTAVAIL, errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
_decode_report = msgspec.msgpack.Decoder(Pong | Comparison | AttemptClaim | StoreLacksRoom).decode

OnBytes = Callable[[int], None]


class Files:
    """The store or cache of one daemon, and the process that serves it."""

    def __init__(self, directory: Path, api_socket: str, config: Config, node: NodeInfo, gid: int | None) -> None:
        """`gid` is the group of files.sock. Raises ConfigError."""
        # This secret signs the keys of tasks. It is stored, because tasks continue while the daemon restarts.
        key_path = directory.with_name("files.key")
        self.secret = (read_private(key_path) or "").strip()
        if not self.secret:
            self.secret = secrets.token_hex(32)
            save_private(key_path, self.secret, force=True)
        self.port = 0  # 0: this node is not a scheduler
        self.is_reachable = False  # whether the leader's port accepts connections from here
        self.config = config  # with finished_age_max from the last reload
        self.make_room: Callable[[int], asyncio.Event] | None = None  # on a worker: see Evictor
        self.wait_for_room: Callable[[int], Awaitable[None]] | None = None  # likewise
        self._directory = directory
        self._node = node
        # The task user may lack access to the API, but tasks have keys. The file process itself rejects other users.
        mode = 0o666 if "worker" in node.roles else config.api.socket_mode
        self.socket = paths.files_socket(api_socket)
        self.transfers = FileTransfers(self.socket)
        path = Path(self.socket)
        if path.is_socket() or path.is_symlink():
            # The file process of a dead daemon may still listen here. Removal is safe, because we hold the API socket's
            # lock.
            path.unlink()
        self._socket_file = SocketFile(path, mode, gid)
        self._listeners = [self._socket_file.listen()]
        if "scheduler" in node.roles:
            self._listeners.append(_open_port(config.network.listen))
            self.port = self._listeners[1].getsockname()[1]
        self._process: subprocess.Popen[bytes] | None = None
        self._control: socket.socket | None = None  # the connection to the file process, while it runs
        self._cluster = Cluster(None, ())  # the last Cluster that was sent to a running file process
        # The leader's id and the problem, if this worker's last probe has not reached its file port.
        self._unreached: tuple[int, Problem] | None = None
        self._start_error = ""
        self._hang_detector: HangDetector | None = None  # while the file process runs
        self._pings = 0
        self._is_ping_open = False  # True: the last ping is not answered yet.
        self._has_hung = False  # True: a file process was killed, and no other has answered since.
        self._hung_at = -math.inf
        self._hung_again_at = -math.inf  # when one has last hung soon after the one before it
        self._is_replaced = False  # True: this daemon has killed the file process.
        self._crashes = Flaps()
        self._fault = ""  # the last one that a file process has reported
        self._fault_at = -math.inf
        self._reported: tuple[Problem, ...] = ()  # by the file process that runs now
        self._comparison: Comparison | None = None  # the last report of the file process
        self._compared_at = monotonic()  # when no comparison was outstanding for the last time
        # Held while an archive is deleted, so that no task that needs the archive is accepted meanwhile.
        self.deleting = asyncio.Lock()
        self.pins = ArchivePins()
        self._counting = FairShare(COUNTING_MAX, OWNER_COUNTING_MAX)
        self._claims: asyncio.Queue[AttemptClaim] = asyncio.Queue(1)

    @property
    def taken_port(self) -> int:
        """The usual port, if another program has it. Otherwise 0."""
        return 0 if self.port in (0, PORT_DEFAULT) else PORT_DEFAULT

    @property
    def archives(self) -> ArchiveStore:
        """The archives of this node, with the present settings."""
        return ArchiveStore(self._directory, self.config)

    @property
    def bytes_max(self) -> int:
        """`[node] files_max`, or its default for this disk. Raises OSError."""
        return self.archives.bytes_max

    # -- For tasks -----------------------------------------------------------------------------------------------------

    @property
    def directory(self) -> Path:
        return self._directory

    @property
    def is_cache(self) -> bool:
        """Whether the archives here are only copies of those on the schedulers."""
        return "scheduler" not in self._node.roles

    def stored_bytes(self, name: str) -> int:
        """The size of an archive on this node; 0 if it is not here."""
        try:
            return self.archives.path(name).stat().st_size
        except OSError:
            return 0

    def remove_cached(self, names: Iterable[str]) -> None:
        """Blocks. Raises OSError."""
        assert self.is_cache
        for path in map(self.archives.path, names):
            path.unlink(missing_ok=True)

    async def open(self, name: str, on_bytes: OnBytes, *, verifies: bool = False) -> int:
        """Download an archive if it is missing, and open it. The descriptor works even if the cache evicts the archive.

        `on_bytes` is called with the size of each part that has arrived or was verified. With `verifies`, a damaged
        copy is removed and downloaded again. Raises OSError and TaskdError.
        """
        store = self.archives
        for _ in range(DOWNLOADS_MAX):  # In a small cache, another download can evict the archive before we open it.
            if not store.renew(name):
                await _count_arrivals(self._download(name), store, name, on_bytes)
            with contextlib.suppress(FileNotFoundError), store.path(name).open("rb") as file:
                if not verifies or await _is_intact(store, name, file.fileno(), on_bytes):
                    return os.dup(file.fileno())
        raise DiskFull("the worker's cache is too small for the files of its tasks: raise [node] files_max")

    async def _download(self, name: str) -> None:
        until = math.inf
        while (response := await self.try_download(name)).status >= 400:
            problem = error_of(response)
            if response.status == DiskFull.status and self.wait_for_room is not None:
                await self.wait_for_room(read_error(response.body).error.details.get("free_bytes_needed", 0))
            until = min(until, monotonic() + DOWNLOAD_RETRY_S)
            if not isinstance(problem, Unavailable) or response.status == DiskFull.status or monotonic() > until:
                raise problem
            await asyncio.sleep(RETRY_S)

    async def try_download(self, name: str) -> ApiResponse:
        """Ask for the first byte of an archive, so that the file process downloads it if it is missing."""
        return await self.ask("GET", name, Range="bytes=0-0")

    async def ask(self, method: str, name: str, **headers: str) -> ApiResponse:
        """Send a request that has a short answer to the file process."""
        async with open_session(self.socket) as session:
            return await self._ask(session, method, name, **headers)

    async def _ask(
        self, session: aiohttp.ClientSession, method: str, name: str, body: bytes | None = None, /, **headers: str
    ) -> ApiResponse:
        try:
            async with session.request(method, url_of(name), data=body, headers=headers) as response:
                return await read_whole(response)
        except (aiohttp.ClientError, OSError) as error:
            return error_response(no_answer(error))

    async def need(self, tasks: Iterable[NewTask]) -> bool:
        """Keep the files of these tasks from now on, and return whether each has a second copy.

        Files that this scheduler lacks are fetched from the other schedulers. Raises FilesMissing, DiskFull
        and Unavailable.
        """
        specs = [task.spec for task in tasks if task.spec.files is not None]
        names = {name for spec in specs for name in sent_archives(spec)}
        if not names:
            return True
        owner = specs[0].owner
        store = self.archives
        has_copies = bool(self._cluster.schedulers) and await self._have_copies(names, owner)
        async with self.deleting:
            missing = []
            for count, name in enumerate(names, 1):
                try:
                    if not store.renew(name):
                        missing.append(name)
                except OSError as error:
                    raise machine_error(error, self._node.name) from None
                if count % RENEWALS_AT_ONCE == 0:
                    await asyncio.sleep(0)
        if missing:
            raise FilesMissing(missing[:MISSING_NAMED_MAX])
        return has_copies

    async def _have_copies(self, names: set[str], owner: str) -> bool:
        """Copy these archives to all connected schedulers. Returns whether each has at least two copies."""
        waiting = set(names)
        copied = set()

        async def ask_for_some(session: aiohttp.ClientSession) -> None:
            while waiting:
                name = waiting.pop()
                response = await self._ask(session, "POST", name)
                if response.status == HTTPStatus.OK and json.loads(response.body)["copies"] > 1:
                    copied.add(name)

        async with self._counting.hold(owner, 1), open_session(self.socket) as session:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(COUNTING_S_MAX), asyncio.TaskGroup() as group:
                    for _ in range(COUNTS_AT_ONCE):
                        group.create_task(ask_for_some(session))
        return copied == names

    async def usage(self) -> FileStore:
        """What each owner has in the store. Raises Unavailable."""
        response = await self.ask("GET", "")
        if response.status != HTTPStatus.OK:
            raise error_of(response)
        return msgspec.json.decode(response.body, type=FileStore)

    def problems(self) -> list[Problem]:
        """Why tasks with files cannot run on this node."""
        found = self._socket_file.problems()
        if self._unreached is not None and self._unreached[0] == self._cluster.leader:
            found.append(self._unreached[1])
        check_disk = f"check the disk: findmnt -T {shlex.quote(str(self._directory))}; sudo dmesg | tail"
        if self._start_error:
            text = f"the process that moves files cannot be started: {self._start_error}"
            found.append(Problem("files_process", text, SEE_LOG))
        elif self._has_hung or monotonic() < self._hung_again_at + STEADY_S:
            found.append(Problem("files_process", "the process that moves files does not answer", check_disk))
        elif self._crashes.is_flapping(self._node.node_id, monotonic()):
            found.append(Problem("files_process", "the process that moves files ends again and again", SEE_LOG))
        elif monotonic() < self._fault_at + FAULT_S:
            found.append(Problem("files_process", f"files cannot be stored or moved: {self._fault}", check_disk))
        return [*found, *self._reported]

    def copies_problems(self) -> dict[int | None, str]:
        """Why some archives may not be on all connected schedulers, by the node id of the other scheduler, if known."""
        if self._is_comparing:
            is_overdue = monotonic() > self._compared_at + COMPARISON_S_MAX
            return {None: "the schedulers have not finished comparing their files"} if is_overdue else {}
        return self._comparison.problems if self._comparison is not None and self._cluster.schedulers else {}

    @property
    def _is_comparing(self) -> bool:
        if self._process is None or not self._cluster.schedulers:
            return False
        return self._comparison is None or self._comparison.cluster != self._cluster

    # -- The process ---------------------------------------------------------------------------------------------------

    async def run(self, shell: Shell, mesh: Mesh, on_reachable: Callable[[], object]) -> None:
        """Start the file process when it is needed, and notify it of the leader. Runs until cancelled.

        `on_reachable` is called when `is_reachable` has changed.
        """
        probed = None
        probe_at = 0.0
        while True:
            ports = [_files_port(peer) for peer in mesh.peers() if peer.files_port]
            cluster = Cluster(shell.leader, tuple(ports))
            has_changed = cluster != self._cluster
            if not self._is_comparing:
                self._compared_at = monotonic()
            self._cluster = cluster
            if self._process is None and self._has_hung:
                self._start(mesh)  # The answer of a new process ends the problem.
            elif self._process is None and self.port and ports and self._has_archives():
                self._start(mesh)  # The first request of our file process makes the other schedulers start theirs.
            elif self._process is None:
                for each in self._listeners:
                    asyncio.get_running_loop().add_reader(each, self._start, mesh)
            elif has_changed:
                self._send(cluster)
            if cluster.leader is not None and (cluster != probed or monotonic() >= probe_at):
                leader = next((port for port in ports if port.node_id == cluster.leader), None)
                problem = await asyncio.to_thread(_probe, leader) if leader is not None else None
                is_reachable = cluster.leader == self._node.node_id or (leader is not None and problem is None)
                probed = cluster
                probe_at = monotonic() + (PROBE_S if is_reachable else PROBE_AGAIN_S)
                self._unreached = None
                if problem is not None and "worker" in self._node.roles:
                    self._unreached = cluster.leader, problem
                if is_reachable != self.is_reachable:
                    self.is_reachable = is_reachable
                    on_reachable()
            await shell.subscriptions.wait_for_leader(PEER_CHECK_S)

    async def keep_pinging(self) -> None:
        """Ask the file process whether it answers, until cancelled."""
        while True:
            await asyncio.sleep(PING_S)
            if self._process is not None and not self._is_ping_open:
                self._ping()

    async def keep_checking_claims(self, store: Store) -> None:
        """Answer the questions of the file process about attempts, until cancelled."""
        while True:
            claim = await self._claims.get()
            verdict = ClaimVerdict.UNKNOWN
            with contextlib.suppress(StoreError, Overloaded):
                if rows := await store.rows([claim.task_id]):
                    verdict = judge_claim(claim, rows[0])
            if self._control is not None:
                self._send(CheckedClaim(claim, verdict))

    async def keep_socket(self) -> None:
        """Create files.sock again whenever it was removed, until cancelled."""
        await self._socket_file.keep(self._use_listener)

    def reload(self) -> None:
        """End the file process. The next file process starts with the current keys and settings."""
        if self._process is not None:
            self._is_replaced = True
            self._process.kill()

    def close(self) -> None:
        """End the process and remove the socket."""
        with contextlib.suppress(OSError):
            os.unlink(self.socket)
        if self._process is not None:
            self._ended()
        for each in self._listeners:
            asyncio.get_running_loop().remove_reader(each)
            if each.family == socket.AF_UNIX:
                close_listener(each)
            each.close()

    def _has_archives(self) -> bool:
        with contextlib.suppress(OSError), os.scandir(self._directory) as entries:
            return next(entries, None) is not None
        return False

    def _start(self, mesh: Mesh) -> None:
        loop = asyncio.get_running_loop()
        for each in self._listeners:
            loop.remove_reader(each)
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self._control = ours
        self._send(Setup(self._node, mesh.ring.keys.text, str(self._directory), self.config, self.secret))
        self._send(self._cluster)
        files = [each.fileno() for each in (theirs, *self._listeners)]
        try:
            self._process = subprocess.Popen(
                subprograms.command("files", *files),
                stdin=subprocess.DEVNULL,
                pass_fds=files,
                # asyncio's sendfile raises AttributeError when the other end of a TLS connection is gone.
                env=subprograms.environment({**os.environ, "AIOHTTP_NOSENDFILE": "1"}),
                process_group=0,  # The daemon handles a Ctrl-C at the terminal.
            )
        except OSError as error:  # `run` tries again.
            log("error", "the process that moves files cannot be started", reason=str(error))
            self._start_error = str(error)
        else:
            self._start_error = ""
            self._is_replaced = False
            loop.add_reader(ours, self._on_readable, ours)
            self._hang_detector = HangDetector(self._awaited_ping, self._on_hung, self._process.pid)
            self._ping()
        theirs.close()

    def _use_listener(self, local: socket.socket) -> None:
        self.reload()  # The file process has only the old socket.
        asyncio.get_running_loop().remove_reader(self._listeners[0])
        close_listener(self._listeners[0])
        self._listeners[0] = local

    def _ping(self) -> None:
        self._pings += 1
        self._is_ping_open = True
        self._send_bytes(PING)

    def _awaited_ping(self) -> int | None:
        return self._pings if self._is_ping_open else None

    def _on_hung(self) -> None:
        """Kill the file process, which ends its connections. The next one starts only after it has exited, so that
        processes do not pile up on a disk that hangs."""
        log("error", "the process that moves files does not answer, and is replaced")
        self._has_hung = True
        if monotonic() < self._hung_at + STEADY_S:
            self._hung_again_at = monotonic()
        self._hung_at = monotonic()
        self.reload()

    def _send(self, message: Setup | Cluster | CheckedClaim) -> None:
        self._send_bytes(msgspec.msgpack.encode(message))

    def _send_bytes(self, message: bytes) -> None:
        assert self._control is not None
        try:
            self._control.send(message)
        except ConnectionError:
            pass  # The file process has ended. The next one gets this message at its start.
        except OSError:
            self.reload()  # It has long stopped reading.

    def _on_readable(self, control: socket.socket) -> None:
        try:
            message = control.recv(MESSAGE_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:
            message = b""
        if not message:
            self._on_exit()
        elif isinstance(report := _decode_report(message), Pong):
            self._on_pong(report)
        elif isinstance(report, StoreLacksRoom):
            if self.make_room is not None:
                self.make_room(report.free_bytes_needed)
        elif isinstance(report, AttemptClaim):
            if self._claims.full():
                self._claims.get_nowait()  # The file process waits only for the answer to its last question.
            self._claims.put_nowait(report)
        else:
            self._comparison = report

    def _on_pong(self, pong: Pong) -> None:
        self._is_ping_open = False
        self._has_hung = False
        self._reported = pong.problems
        if pong.fault:
            self._fault = pong.fault
            self._fault_at = monotonic()

    def _on_exit(self) -> None:
        process = self._process
        assert process is not None
        self._ended()
        if not self._is_replaced:
            log("error", "the process that moves files has ended", status=process.returncode)
            self._crashes.note(self._node.node_id, monotonic())

    def _ended(self) -> None:
        assert self._process is not None
        assert self._control is not None
        assert self._hang_detector is not None
        self._hang_detector.close()
        asyncio.get_running_loop().remove_reader(self._control)
        self._control.close()
        self._control = None
        self._process.kill()  # The process may still be waiting for its disk.
        with contextlib.suppress(subprocess.TimeoutExpired):  # Its exit can hang while it closes its files.
            self._process.wait(EXIT_WAIT_S)
        self._comparison = None
        self._reported = ()
        self._process = None

    # -- Old archives --------------------------------------------------------------------------------------------------

    async def keep_pruning_cache(self) -> None:
        """On a node that is only a worker, delete the archives that no task has used for `finished_age_max`. A task
        that needs one downloads it again. Runs until cancelled."""
        while True:
            await asyncio.sleep(PURGE_S)
            archives = self.archives
            try:
                for name in await asyncio.to_thread(archives.expired):
                    await asyncio.to_thread(archives.purge, name)
            except OSError as error:
                log("error", "old files of tasks cannot be deleted", reason=str(error))

    async def watch_old_archives(self) -> None:
        """Start the file process if there are old archives, because it evicts them when the disk gets short."""
        with contextlib.suppress(OSError):
            version = await asyncio.to_thread(self.archives.old_version)
            if version and self._process is None:
                await self.ask("GET", "")

    async def announce_clean(self, name: str) -> None:
        """Tell the file process and the standbys that an archive was cleaned here. Raises Unavailable."""
        response = await self.ask("DELETE", name, **{CLEANED_HEADER: "1"})
        if response.status != HTTPStatus.OK:
            raise error_of(response)

    async def absent(self, names: set[str], *, keeps: bool = False) -> AbsentArchives:
        """Those of these archives that no scheduler that answers has. With `keeps`, the others are safe for an hour
        at least. Raises DiskFull, Unavailable."""
        valid = set(filter(NAME.fullmatch, names))  # Workers have reported these names.
        try:
            if keeps:
                async with self.deleting:
                    await asyncio.to_thread(self.archives.keep_for_task, valid)
            absent = await asyncio.to_thread(self.archives.absent, valid)
        except OSError as error:
            raise machine_error(error, self._node.name) from None
        if absent and self._cluster.schedulers:
            absent = await self._absent_elsewhere(list(absent), keeps=keeps)
        return absent | dict.fromkeys(names - valid)

    async def _absent_elsewhere(self, names: list[str], *, keeps: bool) -> AbsentArchives:
        absent: AbsentArchives = {}
        async with open_session(self.socket) as session:
            for start in range(0, len(names), LOOKUP_NAMES_MAX):
                body = msgspec.msgpack.encode(ArchiveLookup(names[start : start + LOOKUP_NAMES_MAX], keeps))
                response = await self._ask(session, "POST", LOOKUP_NAME, body)
                if response.status != HTTPStatus.OK:
                    raise error_of(response)
                absent |= msgspec.msgpack.decode(response.body, type=AbsentArchives)
        return absent


async def _count_arrivals(
    download: Coroutine[None, None, None], store: ArchiveStore, name: str, on_bytes: OnBytes
) -> None:
    """Run a download, and report its new bytes. Those of a download that has started again are not new."""
    counted_bytes = 0
    running = asyncio.create_task(download)
    try:
        while not running.done():
            await asyncio.wait([running], timeout=COUNT_S)
            new_bytes = max(0, store.arrived_bytes(name) - counted_bytes)
            counted_bytes += new_bytes
            on_bytes(new_bytes)
    finally:
        running.cancel()
    await running


async def _is_intact(store: ArchiveStore, name: str, descriptor: int, on_bytes: OnBytes) -> bool:
    """Verify an open archive, and remove it if it is damaged. Raises OSError."""
    with VerifyingReader(descriptor, name) as reader:
        try:
            while part := await asyncio.to_thread(reader.read_unhashed):
                on_bytes(len(part))
            reader.verify()
        except FilesDamaged as error:
            log("warning", "damaged files of tasks are fetched again", reason=error.message)
            store.drop_damaged(name, descriptor)
            return False
    return True


def _open_port(addresses: Sequence[str]) -> socket.socket:
    """Listen where the node listens, or everywhere if that is more than one address. Raises ConfigError."""
    hosts = {split_address(address)[0] for address in addresses}
    host = hosts.pop() if len(hosts) == 1 else ""
    host = "" if host in ALL_ADDRESSES else host
    try:
        made = listener(host, PORT_DEFAULT)
    except OSError as error:
        if error.errno == errno.EADDRNOTAVAIL:
            text = f"cannot listen on {host}: this machine does not have that address. Is its network or VPN up?"
            raise ConfigError(text, field="network.listen") from None
        made = listener(host, 0)
    made.setblocking(False)
    # The kernel reports a connection only when there is something to read. So workers can probe the port without
    # starting the file process.
    made.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, DEFER_S)
    return made


def _files_port(peer: PeerView) -> FilesPort:
    host, _ = split_address(peer.address)
    return FilesPort(peer.node.node_id, peer.node.name, host, peer.files_port, peer.fingerprint, peer.node.boot)


def _probe(leader: FilesPort) -> Problem | None:
    """The problem, unless the file port of the leader accepts a connection."""
    try:
        reset(socket.create_connection((leader.host, leader.port), PROBE_TIMEOUT_S))
    except OSError as error:
        if error.errno in _LOCAL_ERRNOS:
            why = "all its local ports are in use" if error.errno == errno.EADDRNOTAVAIL else error.strerror
            text = f"no task with files runs here, because this machine cannot open a connection: {why}"
            return Problem("files_port", text, "find the program that has too many connections there: sudo ss -tanp")
        text = f"no task with files runs here, because TCP port {leader.port} of the leader cannot be reached"
        return Problem("files_port", text, f"open TCP port {leader.port} in the firewall of {leader.name}")
    return None
