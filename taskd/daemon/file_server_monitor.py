"""Starts the file server (fileserver/main.py), restarts it when it hangs or exits, and reports its problems.

The daemon owns the listening sockets. While no file server is running, a new connection waits and makes the daemon
start one, as in socket activation.
"""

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
from taskd.daemon.file_port import PORT_DEFAULT, LeaderProbe, build_files_port, open_port
from taskd.daemon.logs import log
from taskd.daemon.shell import Shell, monotonic
from taskd.errors import Overloaded, StoreError
from taskd.fileserver.attempt_claims import AttemptClaim, CheckedClaim, ClaimVerdict, verify_claim
from taskd.fileserver.local_worker import ReclaimSpaceRequest, ReclaimSpaceResponse
from taskd.fileserver.main import MESSAGE_BYTES_MAX, PING, Pong, Setup
from taskd.fileserver.replication import Comparison
from taskd.fileserver.schedulers import Cluster
from taskd.protocol.messages import NodeInfo
from taskd.scheduler.replication.flaps import STEADY_S, FlapDetector
from taskd.store.base import Store
from taskd.transport.mesh import Mesh
from taskd.util.formats.problem import Problem
from taskd.util.system import paths, subprograms
from taskd.util.system.file_status import path_is_socket, path_is_symlink
from taskd.util.system.hangs import HangDetector
from taskd.util.system.private_files import read_private, save_private

PEER_CHECK_S = 0.5  # How quickly the file server is notified when schedulers connect or disconnect.
PING_S = 2.0
ERROR_DISPLAY_S = 30.0  # A file server error stays listed this long, because it may be intermittent.
# A file comparison becomes a problem only after this long. One runs after each scheduler change and starts processes.
COMPARISON_S_MAX = 25.0
EXIT_WAIT_S = 2.0
SEE_LOG = "see the log there: sudo journalctl -u 'taskd*'"
_EXTRA_ENVIRONMENT = {
    # asyncio's sendfile raises AttributeError when the other end of a TLS connection is gone.
    "AIOHTTP_NOSENDFILE": "1",
    # The file server trusts only the cluster key. aiohttp would spend a fifth of startup loading system certificates.
    "SSL_CERT_FILE": os.devnull,
}
_decode_report = msgspec.msgpack.Decoder(Pong | Comparison | AttemptClaim | ReclaimSpaceRequest).decode


class FileServerMonitor:
    """Supervises a daemon's file server process, and owns its sockets and settings."""

    def __init__(self, directory: Path, api_socket: str, config: Config, node: NodeInfo, gid: int | None) -> None:
        """`gid` is the group of files.sock. Raises ConfigError."""
        # This secret signs task keys. It is persisted because tasks keep running across daemon restarts.
        key_path = directory.with_name("files.key")
        self.secret = (read_private(key_path) or "").strip()
        if not self.secret:
            self.secret = secrets.token_hex(32)
            save_private(key_path, self.secret, force=True)
        self.port = 0  # 0 if this node is not a scheduler
        self.leader_probe = LeaderProbe(node)
        self.config = config  # with finished_age_max from the last reload
        self.directory = directory
        self.node = node
        # The task user may have no API access, but tasks have keys. The file server itself rejects other users.
        mode = 0o666 if "worker" in node.roles else config.api.socket_mode
        self.socket = paths.files_socket(api_socket)
        path = Path(self.socket)
        if path_is_socket(path) or path_is_symlink(path):
            # A dead daemon's file server may still be listening here. Unlinking is safe because we hold the API
            # socket's lock.
            path.unlink()
        self._socket_file = SocketFile(path, mode, gid)
        self._listeners = [self._socket_file.listen()]
        if "scheduler" in node.roles:
            self._listeners.append(open_port(config.network.listen))
            self.port = self._listeners[1].getsockname()[1]
        self._process: subprocess.Popen[bytes] | None = None
        self._control: socket.socket | None = None  # connection to the running file server
        self.cluster = Cluster(None, ())  # A running file server is notified of each change.
        self._start_error = ""
        self._hang_detector: HangDetector | None = None  # set while the file server is running
        self._ping_count = 0
        self._is_ping_pending = False
        self._has_hung = False  # a hung file server was killed, and none has responded since
        self._hung_at = -math.inf
        self._hung_again_at = -math.inf  # time of the last hang that closely followed another
        self._was_killed = False  # the daemon killed the file server on purpose
        self._crashes = FlapDetector()
        self._last_error = ""  # as reported by the file server
        self._last_error_at = -math.inf
        self._reported_problems: tuple[Problem, ...] = ()  # from the current file server process
        self._comparison: Comparison | None = None  # the file server's latest report
        self._compared_at = monotonic()  # the last time that no comparison was outstanding
        self._claims: asyncio.Queue[AttemptClaim] = asyncio.Queue(1)
        self._space_requests: asyncio.Queue[ReclaimSpaceRequest] = asyncio.Queue(1)

    @property
    def conflicting_port(self) -> int:
        """The default file port if it was in use and this scheduler had to pick another, otherwise 0."""
        return 0 if self.port in (0, PORT_DEFAULT) else PORT_DEFAULT

    @property
    def is_running(self) -> bool:
        return self._process is not None

    def problems(self) -> list[Problem]:
        """Return the problems that prevent tasks with files from running on this node."""
        found = self._socket_file.problems() + self.leader_probe.problems(self.cluster.leader)
        disk_advice = f"check the disk: findmnt -T {shlex.quote(str(self.directory))}; sudo dmesg | tail"
        if self._start_error:
            text = f"the file server cannot be started: {self._start_error}"
            found.append(Problem("file_server", text, SEE_LOG))
        elif self._has_hung or monotonic() < self._hung_again_at + STEADY_S:
            found.append(Problem("file_server", "the file server is not responding", disk_advice))
        elif self._crashes.is_flapping(self.node.node_id, monotonic()):
            found.append(Problem("file_server", "the file server keeps exiting", SEE_LOG))
        elif monotonic() < self._last_error_at + ERROR_DISPLAY_S:
            found.append(
                Problem("file_server", f"files cannot be stored or transferred: {self._last_error}", disk_advice)
            )
        return [*found, *self._reported_problems]

    def replication_problems(self) -> dict[int | None, str]:
        """Return why archives may not be fully replicated, keyed by the other scheduler's ID if known.

        Nothing is reported while the schedulers are still comparing their archives, unless that is overdue.
        """
        if self._is_comparing:
            is_overdue = monotonic() > self._compared_at + COMPARISON_S_MAX
            return {None: "the schedulers have not finished comparing their files"} if is_overdue else {}
        if self._comparison is None or not self.cluster.schedulers:
            return {}
        return self._comparison.problems

    @property
    def _is_comparing(self) -> bool:
        """Whether the file server has yet to finish comparing its archives with the current schedulers."""
        if self._process is None or not self.cluster.schedulers:
            return False
        return self._comparison is None or self._comparison.cluster != self.cluster

    def start_eagerly(self, mesh: Mesh) -> None:
        """On a worker, start the file server now. That takes up to a second, which would delay the first task."""
        if "worker" in self.node.roles:
            self._start(mesh)

    async def run_once(self, shell: Shell, mesh: Mesh, on_reachable: Callable[[], object]) -> None:
        """Start the file server if it is needed, and inform it of the leader and the other schedulers.

        `on_reachable` is called if `leader_probe.is_reachable` changes.
        """
        ports = [build_files_port(peer) for peer in mesh.peers() if peer.files_port]
        self._set_cluster(Cluster(shell.leader, tuple(ports)))
        if self._process is None:
            self._start_when_needed(mesh)
        was_reachable = self.leader_probe.is_reachable
        await self.leader_probe.probe_if_due(self.cluster)
        if self.leader_probe.is_reachable != was_reachable:
            on_reachable()

    async def ping_once(self) -> None:
        """Ping the file server, to detect when it hangs."""
        if self._process is not None and not self._is_ping_pending:
            self._ping()

    async def serve_claim_checks(self, store: Store) -> None:
        """Serve the file server's requests to verify that an upload really comes from the attempt it names.

        The check needs the task's row, and only the daemon can read the database. Runs until cancelled.
        """
        while True:
            claim = await self._claims.get()
            verdict = ClaimVerdict.UNKNOWN
            with contextlib.suppress(StoreError, Overloaded):
                if rows := await store.rows([claim.task_id]):
                    verdict = verify_claim(claim, rows[0])
            if self._control is not None:
                self._send(CheckedClaim(claim, verdict))

    async def serve_space_requests(self, reclaim_space: Callable[[int], Awaitable[int]]) -> None:
        """Forward the file store's requests for disk space to the local worker and reply to them, until cancelled."""
        while True:
            request = await self._space_requests.get()
            evictable_bytes = await reclaim_space(request.free_bytes)
            if self._control is not None:
                self._send(ReclaimSpaceResponse(request, evictable_bytes))

    async def restore_socket_once(self) -> None:
        """Recreate files.sock if it was removed."""
        await self._socket_file.run_once(self._use_listener)

    def reload(self) -> None:
        """Kill the file server, so that the next one starts with the current keys and settings."""
        if self._process is not None:
            self._was_killed = True
            self._process.kill()

    def close(self) -> None:
        """Kill the file server and remove its socket."""
        with contextlib.suppress(OSError):
            os.unlink(self.socket)
        if self._process is not None:
            self._kill_and_clean_up()
        for listener in self._listeners:
            asyncio.get_running_loop().remove_reader(listener)
            if listener.family == socket.AF_UNIX:
                close_listener(listener)
            listener.close()

    def _set_cluster(self, cluster: Cluster) -> None:
        """Store the current leader and schedulers, and send them to the file server if they changed.

        A change makes the file server compare its archives with those of the other schedulers.
        """
        if not self._is_comparing:
            self._compared_at = monotonic()  # The next comparison is timed from here.
        if cluster != self.cluster and self._process is not None:
            self._send(cluster)
        self.cluster = cluster

    def _start_when_needed(self, mesh: Mesh) -> None:
        """Start the file server on the next connection to its sockets, as in socket activation.

        Start it immediately instead if the previous one hung, or if there are archives to replicate to other
        schedulers.
        """
        has_replicas = "scheduler" in self.node.roles and bool(self.cluster.schedulers)
        if self._has_hung:
            self._start(mesh)  # The problem clears once a new process responds.
        elif has_replicas and self._has_archives():
            self._start(mesh)  # Our file server's first request makes the other schedulers start theirs.
        else:
            for listener in self._listeners:
                asyncio.get_running_loop().add_reader(listener, self._start, mesh)

    def _has_archives(self) -> bool:
        with contextlib.suppress(OSError), os.scandir(self.directory) as dir_entries:
            return next(dir_entries, None) is not None
        return False

    def _start(self, mesh: Mesh) -> None:
        """Start the file server, passing it the listening sockets and a control connection with its setup."""
        loop = asyncio.get_running_loop()
        for listener in self._listeners:
            loop.remove_reader(listener)
        daemon_end, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self._control = daemon_end
        config = replace(self.config, worker=WorkerSection())  # The worker's services may not fit in one message.
        self._send(Setup(self.node, mesh.keyring.keys.text, str(self.directory), config, self.secret))
        self._send(self.cluster)
        descriptors = [listener.fileno() for listener in (child_end, *self._listeners)]
        try:
            self._process = subprocess.Popen(
                subprograms.command("files", *descriptors),
                stdin=subprocess.DEVNULL,
                pass_fds=descriptors,
                env=subprograms.environment(os.environ | _EXTRA_ENVIRONMENT),
                process_group=0,  # The daemon handles Ctrl-C.
            )
        except OSError as error:  # `run_once` retries.
            log("error", "the file server cannot be started", reason=str(error))
            self._start_error = str(error)
            self._control = None
            daemon_end.close()
        else:
            self._start_error = ""
            self._was_killed = False
            loop.add_reader(daemon_end, self._on_readable, daemon_end)
            self._hang_detector = HangDetector(self._pending_ping, self._on_hung, self._process.pid)
            self._ping()
        child_end.close()

    def _use_listener(self, listener: socket.socket) -> None:
        """Switch to a newly created files.sock."""
        self.reload()  # The file server only has the old socket.
        asyncio.get_running_loop().remove_reader(self._listeners[0])
        close_listener(self._listeners[0])
        self._listeners[0] = listener

    def _ping(self) -> None:
        self._ping_count += 1
        self._is_ping_pending = True
        self._send_bytes(PING)

    def _pending_ping(self) -> int | None:
        """Return the sequence number of the outstanding ping, if any. The hang detector polls this."""
        return self._ping_count if self._is_ping_pending else None

    def _on_hung(self) -> None:
        """Kill the hung file server, which closes its connections.

        The next one starts only after it exits, so that processes do not pile up on a hung disk. A second hang within
        STEADY_S is recorded, so that the problem stays listed after the restart.
        """
        log("error", "the file server is not responding; restarting it")
        self._has_hung = True
        if monotonic() < self._hung_at + STEADY_S:
            self._hung_again_at = monotonic()
        self._hung_at = monotonic()
        self.reload()

    def _send(self, message: Setup | Cluster | CheckedClaim | ReclaimSpaceResponse) -> None:
        self._send_bytes(msgspec.msgpack.encode(message))

    def _send_bytes(self, message: bytes) -> None:
        assert self._control is not None
        try:
            self._control.send(message)
        except ConnectionError:
            pass  # The file server exited. The next one gets this message at startup.
        except OSError:
            self.reload()  # The buffer is full, so the file server stopped reading long ago. Restart it.

    def _on_readable(self, control: socket.socket) -> None:
        """Handle one message from the file server. A closed connection means that it exited."""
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
        elif isinstance(report, ReclaimSpaceRequest):
            if self._space_requests.full():
                self._space_requests.get_nowait()  # The file server abandoned this request.
            self._space_requests.put_nowait(report)
        elif isinstance(report, AttemptClaim):
            if self._claims.full():
                self._claims.get_nowait()  # The file server waits only for the response to its latest claim.
            self._claims.put_nowait(report)
        else:
            self._comparison = report

    def _on_pong(self, pong: Pong) -> None:
        """Record that the file server responded to a ping, and store the problems that it reported."""
        self._is_ping_pending = False
        self._has_hung = False
        self._reported_problems = pong.problems
        if pong.error:
            self._last_error = pong.error
            self._last_error_at = monotonic()

    def _on_exit(self) -> None:
        """Clean up after the file server exits, and count a crash unless the daemon killed it."""
        process = self._process
        assert process is not None
        self._kill_and_clean_up()
        if not self._was_killed:
            log("error", "the file server exited", status=process.returncode)
            self._crashes.record_disconnect(self.node.node_id, monotonic())

    def _kill_and_clean_up(self) -> None:
        """Close the control connection, make sure that the file server is dead, and discard its reports."""
        assert self._process is not None
        assert self._control is not None
        assert self._hang_detector is not None
        self._hang_detector.close()
        asyncio.get_running_loop().remove_reader(self._control)
        self._control.close()
        self._control = None
        self._process.kill()  # The process may still be waiting for its disk.
        with contextlib.suppress(subprocess.TimeoutExpired):  # It can hang while closing its files.
            self._process.wait(EXIT_WAIT_S)
        self._comparison = None
        self._reported_problems = ()
        self._process = None
