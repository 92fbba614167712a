"""Starts the file process (fileserver/main.py), replaces it when it hangs or ends, and reports its problems.

The daemon owns the listening sockets, so a connection waits while no file process runs, and makes the daemon start one.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import secrets
import shlex
import socket
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from taskd.api.server.socket_file import SocketFile
from taskd.api.server.unix_listener import close_listener
from taskd.config.settings import Config, WorkerSection
from taskd.daemon.file_port import PORT_DEFAULT, LeaderProbe, files_port_of, open_port
from taskd.daemon.logs import log
from taskd.daemon.shell import Shell, monotonic
from taskd.errors import Overloaded, StoreError
from taskd.fileserver.attempt_claims import AttemptClaim, CheckedClaim, ClaimVerdict, judge_claim
from taskd.fileserver.local_worker import StoreRoomMade, StoreRoomWanted
from taskd.fileserver.main import MESSAGE_BYTES_MAX, PING, Pong, Setup
from taskd.fileserver.replication import Comparison
from taskd.fileserver.schedulers import Cluster
from taskd.protocol.messages import NodeInfo
from taskd.scheduler.replication.flaps import STEADY_S, Flaps
from taskd.store.base import Store
from taskd.transport.mesh import Mesh
from taskd.util.formats.problem import Problem
from taskd.util.system import paths, subprograms
from taskd.util.system.hangs import HangDetector
from taskd.util.system.private_files import read_private, save_private

PEER_CHECK_S = 0.5  # How soon the file process learns of schedulers that connect or disconnect.
PING_S = 2.0
FAULT_S = 30.0  # A fault of the file process stays listed this long, because it may come and go.
# A comparison of files is a problem only after this time. It follows each change of schedulers, and starts processes.
COMPARISON_S_MAX = 25.0
EXIT_WAIT_S = 2.0
SEE_LOG = "see the log there: sudo journalctl -u 'taskd*'"
_VARIABLES = {
    # asyncio's sendfile raises AttributeError when the other end of a TLS connection is gone.
    "AIOHTTP_NOSENDFILE": "1",
    # The process trusts only the cluster key. aiohttp would spend a fifth of the start on the system's certificates.
    "SSL_CERT_FILE": os.devnull,
}
_decode_report = msgspec.msgpack.Decoder(Pong | Comparison | AttemptClaim | StoreRoomWanted).decode


class FileProcessMonitor:
    """The file process of one daemon, with its sockets and its settings."""

    def __init__(self, directory: Path, api_socket: str, config: Config, node: NodeInfo, gid: int | None) -> None:
        """`gid` is the group of files.sock. Raises ConfigError."""
        # This secret signs the keys of tasks. It is stored, because tasks continue while the daemon restarts.
        key_path = directory.with_name("files.key")
        self.secret = (read_private(key_path) or "").strip()
        if not self.secret:
            self.secret = secrets.token_hex(32)
            save_private(key_path, self.secret, force=True)
        self.port = 0  # 0: this node is not a scheduler
        self.leader_probe = LeaderProbe(node)
        self.config = config  # with finished_age_max from the last reload
        self.directory = directory
        self.node = node
        # The task user may lack access to the API, but tasks have keys. The file process itself rejects other users.
        mode = 0o666 if "worker" in node.roles else config.api.socket_mode
        self.socket = paths.files_socket(api_socket)
        path = Path(self.socket)
        if path.is_socket() or path.is_symlink():
            # The file process of a dead daemon may still listen here. Removal is safe, because we hold the API socket's
            # lock.
            path.unlink()
        self._socket_file = SocketFile(path, mode, gid)
        self._listeners = [self._socket_file.listen()]
        if "scheduler" in node.roles:
            self._listeners.append(open_port(config.network.listen))
            self.port = self._listeners[1].getsockname()[1]
        self._process: subprocess.Popen[bytes] | None = None
        self._control: socket.socket | None = None  # the connection to the file process, while it runs
        self.cluster = Cluster(None, ())  # A running file process is notified of each change.
        self._start_error = ""
        self._hang_detector: HangDetector | None = None  # while the file process runs
        self._pings = 0
        self._is_ping_unanswered = False  # True: the last ping is not answered yet.
        self._has_hung = False  # True: a file process was killed, and no other has answered since.
        self._hung_at = -math.inf
        self._hung_again_at = -math.inf  # when one has last hung soon after the one before it
        self._is_replaced = False  # True: this daemon has killed the file process.
        self._crashes = Flaps()
        self._fault = ""  # the last one that a file process has reported
        self._fault_at = -math.inf
        self._reported_problems: tuple[Problem, ...] = ()  # by the file process that runs now
        self._comparison: Comparison | None = None  # the last report of the file process
        self._compared_at = monotonic()  # when no comparison was outstanding for the last time
        self._claims: asyncio.Queue[AttemptClaim] = asyncio.Queue(1)
        self._room_requests: asyncio.Queue[StoreRoomWanted] = asyncio.Queue(1)

    @property
    def taken_port(self) -> int:
        """The default file port if it was in use, so that this scheduler had to choose another. Otherwise 0."""
        return 0 if self.port in (0, PORT_DEFAULT) else PORT_DEFAULT

    @property
    def is_running(self) -> bool:
        return self._process is not None

    def problems(self) -> list[Problem]:
        """Why tasks with files cannot run on this node."""
        found = self._socket_file.problems() + self.leader_probe.problems(self.cluster.leader)
        check_disk = f"check the disk: findmnt -T {shlex.quote(str(self.directory))}; sudo dmesg | tail"
        if self._start_error:
            text = f"the process that moves files cannot be started: {self._start_error}"
            found.append(Problem("file_server", text, SEE_LOG))
        elif self._has_hung or monotonic() < self._hung_again_at + STEADY_S:
            found.append(Problem("file_server", "the process that moves files does not answer", check_disk))
        elif self._crashes.is_flapping(self.node.node_id, monotonic()):
            found.append(Problem("file_server", "the process that moves files keeps exiting", SEE_LOG))
        elif monotonic() < self._fault_at + FAULT_S:
            found.append(Problem("file_server", f"files cannot be stored or moved: {self._fault}", check_disk))
        return [*found, *self._reported_problems]

    def copies_problems(self) -> dict[int | None, str]:
        """Why some archives may not be on all connected schedulers, by the node id of the other scheduler, if known."""
        if self._is_comparing:
            is_overdue = monotonic() > self._compared_at + COMPARISON_S_MAX
            return {None: "the schedulers have not finished comparing their files"} if is_overdue else {}
        if self._comparison is None or not self.cluster.schedulers:
            return {}
        return self._comparison.problems

    @property
    def _is_comparing(self) -> bool:
        """Whether the file process has yet to report on comparing its archives with the current schedulers."""
        if self._process is None or not self.cluster.schedulers:
            return False
        return self._comparison is None or self._comparison.cluster != self.cluster

    async def run(self, shell: Shell, mesh: Mesh, on_reachable: Callable[[], object]) -> None:
        """Start the file process when it is needed, and notify it of the leader. Runs until cancelled.

        `on_reachable` is called when `leader_probe.is_reachable` has changed.
        """
        if self._starts_at_once():
            self._start(mesh)
        while True:
            ports = [files_port_of(peer) for peer in mesh.peers() if peer.files_port]
            self._set_cluster(Cluster(shell.leader, tuple(ports)))
            if self._process is None:
                self._start_when_needed(mesh)
            was_reachable = self.leader_probe.is_reachable
            await self.leader_probe.probe_if_due(self.cluster)
            if self.leader_probe.is_reachable != was_reachable:
                on_reachable()
            await shell.subscriptions.wait_for_leader(PEER_CHECK_S)

    async def keep_pinging(self) -> None:
        """Ask the file process whether it answers, until cancelled."""
        while True:
            await asyncio.sleep(PING_S)
            if self._process is not None and not self._is_ping_unanswered:
                self._ping()

    async def keep_checking_claims(self, store: Store) -> None:
        """Check for the file process whether uploads come from the attempts that they claim, until cancelled.

        Only the daemon can look that up in the database.
        """
        while True:
            claim = await self._claims.get()
            verdict = ClaimVerdict.UNKNOWN
            with contextlib.suppress(StoreError, Overloaded):
                if rows := await store.rows([claim.task_id]):
                    verdict = judge_claim(claim, rows[0])
            if self._control is not None:
                self._send(CheckedClaim(claim, verdict))

    async def keep_making_room(self, make_room: Callable[[int], Awaitable[int]]) -> None:
        """Pass the store's requests for disk space to this daemon's worker, and answer them, until cancelled."""
        while True:
            request = await self._room_requests.get()
            evictable_bytes = await make_room(request.free_bytes)
            if self._control is not None:
                self._send(StoreRoomMade(request, evictable_bytes))

    async def keep_socket(self) -> None:
        """Create files.sock again whenever it was removed, until cancelled."""
        await self._socket_file.keep_listening(self._use_listener)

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
            self._kill_and_clean_up()
        for each in self._listeners:
            asyncio.get_running_loop().remove_reader(each)
            if each.family == socket.AF_UNIX:
                close_listener(each)
            each.close()

    def _starts_at_once(self) -> bool:
        """Whether the file process starts with the daemon, rather than on demand.

        A start takes up to a second, for which a worker's first task with files should not wait.
        """
        return "worker" in self.node.roles

    def _set_cluster(self, cluster: Cluster) -> None:
        """Store the current leader and schedulers, and send them to the file process if they have changed."""
        if not self._is_comparing:
            self._compared_at = monotonic()  # The next comparison is timed from here.
        if cluster != self.cluster and self._process is not None:
            self._send(cluster)
        self.cluster = cluster

    def _start_when_needed(self, mesh: Mesh) -> None:
        """Start the process now if it has work of its own, and otherwise at the next connection."""
        has_replicas = "scheduler" in self.node.roles and bool(self.cluster.schedulers)
        if self._has_hung:
            self._start(mesh)  # The answer of a new process ends the problem.
        elif has_replicas and self._has_archives():
            self._start(mesh)  # The first request of our file process makes the other schedulers start theirs.
        else:
            for each in self._listeners:
                asyncio.get_running_loop().add_reader(each, self._start, mesh)

    def _has_archives(self) -> bool:
        with contextlib.suppress(OSError), os.scandir(self.directory) as dir_entries:
            return next(dir_entries, None) is not None
        return False

    def _start(self, mesh: Mesh) -> None:
        """Start the file process, and hand it the listening sockets and a control connection with its setup."""
        loop = asyncio.get_running_loop()
        for each in self._listeners:
            loop.remove_reader(each)
        daemon_end, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self._control = daemon_end
        config = replace(self.config, worker=WorkerSection())  # Its services may not fit into one message.
        self._send(Setup(self.node, mesh.ring.keys.text, str(self.directory), config, self.secret))
        self._send(self.cluster)
        descriptors = [each.fileno() for each in (child_end, *self._listeners)]
        try:
            self._process = subprocess.Popen(
                subprograms.command("files", *descriptors),
                stdin=subprocess.DEVNULL,
                pass_fds=descriptors,
                env=subprograms.environment(os.environ | _VARIABLES),
                process_group=0,  # The daemon handles a Ctrl-C at the terminal.
            )
        except OSError as error:  # `run` tries again.
            log("error", "the process that moves files cannot be started", reason=str(error))
            self._start_error = str(error)
            self._control = None
            daemon_end.close()
        else:
            self._start_error = ""
            self._is_replaced = False
            loop.add_reader(daemon_end, self._on_readable, daemon_end)
            self._hang_detector = HangDetector(self._awaited_ping, self._on_hung, self._process.pid)
            self._ping()
        child_end.close()

    def _use_listener(self, local: socket.socket) -> None:
        """Switch to a newly created files.sock."""
        self.reload()  # The file process has only the old socket.
        asyncio.get_running_loop().remove_reader(self._listeners[0])
        close_listener(self._listeners[0])
        self._listeners[0] = local

    def _ping(self) -> None:
        self._pings += 1
        self._is_ping_unanswered = True
        self._send_bytes(PING)

    def _awaited_ping(self) -> int | None:
        """The number of the ping that is still unanswered, if any. The hang detector polls this."""
        return self._pings if self._is_ping_unanswered else None

    def _on_hung(self) -> None:
        """Kill the file process, which ends its connections. The next one starts only after it has exited, so that
        processes do not pile up on a disk that hangs."""
        log("error", "the process that moves files does not answer, and is being replaced")
        self._has_hung = True
        if monotonic() < self._hung_at + STEADY_S:
            self._hung_again_at = monotonic()
        self._hung_at = monotonic()
        self.reload()

    def _send(self, message: Setup | Cluster | CheckedClaim | StoreRoomMade) -> None:
        self._send_bytes(msgspec.msgpack.encode(message))

    def _send_bytes(self, message: bytes) -> None:
        assert self._control is not None
        try:
            self._control.send(message)
        except ConnectionError:
            pass  # The file process has ended. The next one gets this message at its start.
        except OSError:
            self.reload()  # The buffer is full, so the process has long stopped reading. Replace it.

    def _on_readable(self, control: socket.socket) -> None:
        """Handle one message from the file process. A closed connection means that the process has exited."""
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
        elif isinstance(report, StoreRoomWanted):
            if self._room_requests.full():
                self._room_requests.get_nowait()  # The file process has given this request up.
            self._room_requests.put_nowait(report)
        elif isinstance(report, AttemptClaim):
            if self._claims.full():
                self._claims.get_nowait()  # The file process waits only for the answer to its last question.
            self._claims.put_nowait(report)
        else:
            self._comparison = report

    def _on_pong(self, pong: Pong) -> None:
        self._is_ping_unanswered = False
        self._has_hung = False
        self._reported_problems = pong.problems
        if pong.fault:
            self._fault = pong.fault
            self._fault_at = monotonic()

    def _on_exit(self) -> None:
        """Clean up after the file process, and count a crash unless this daemon has killed it."""
        process = self._process
        assert process is not None
        self._kill_and_clean_up()
        if not self._is_replaced:
            log("error", "the process that moves files has ended", status=process.returncode)
            self._crashes.record_disconnect(self.node.node_id, monotonic())

    def _kill_and_clean_up(self) -> None:
        """Close the control connection, make sure that the process is dead, and forget its reports."""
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
        self._reported_problems = ()
        self._process = None
