"""Runs the file servers of several nodes on loopback."""

import hashlib
import http.client
import os
import signal
import socket
import ssl
from pathlib import Path

import msgspec
from aiohttp import web_fileresponse

from taskd.config.settings import Config, NodeSection, SchedulerSection
from taskd.files.keys import task_key
from taskd.fileserver.attempt_claims import AttemptClaim, CheckedClaim, verify_claim
from taskd.fileserver.main import MESSAGE_BYTES_MAX, PING, Setup, main
from taskd.fileserver.replication import Comparison
from taskd.fileserver.schedulers import Cluster, FilesPort
from taskd.protocol.messages import NodeInfo, Role, TaskRow
from taskd.transport.keyring import KeyRing, Keys, server_name
from taskd.transport.tls import Key, SchedulerKey

KEY = SchedulerKey(bytes(range(32)))
SECRET = "secret-of-the-daemon"
TASK_HEADERS = {"Authorization": f"Bearer {task_key(SECRET, 'ana', 'scheduler')}"}


def sha256_hex(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


class Node:
    """A node's file server, with a fake daemon and a client."""

    def __init__(self, home: Path, node_id: int, *roles: Role, key: Key = KEY, files_max: int = 1 << 30) -> None:
        self.node_id = node_id
        self.files = home / f"files{node_id}"
        self.files.mkdir(exist_ok=True)
        self.socket = str(home / f"{node_id}.sock")
        self.port = 0
        local = socket.socket(socket.AF_UNIX)
        Path(self.socket).unlink(missing_ok=True)  # Left by this node's previous process.
        local.bind(self.socket)
        local.listen()
        listeners = [local]
        if "scheduler" in roles:
            listeners.append(socket.create_server(("127.0.0.1", 0)))
            self.port = listeners[1].getsockname()[1]
        self._control, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        info = NodeInfo(node_id, f"n{node_id}", roles, b"s" * 16, 1, "1")
        config = Config(NodeSection(files_max=files_max), scheduler=SchedulerSection(free_disk_min_bytes=0))
        self._control.send(msgspec.msgpack.encode(Setup(info, Keys(key).text, str(self.files), config, SECRET)))
        self._ring = KeyRing(Keys(key), info)
        self._pid = os.fork()  # Starting a new interpreter would take half a second.
        if self._pid == 0:
            try:
                self._control.close()
                web_fileresponse.NOSENDFILE = True  # The daemon sets this through an environment variable.
                for each in listeners:
                    each.setblocking(False)
                main([str(each.detach()) for each in (child_end, *listeners)])
            finally:
                os._exit(1)
        for each in (child_end, *listeners):
            each.close()

    def stop(self) -> None:
        """Kill the file server if it is still running."""
        if self._control.fileno() < 0:
            return
        os.kill(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)
        self._control.close()

    def lose_daemon(self) -> int:
        """Simulate the daemon dying with a response unread, and return the file server's exit code."""
        self._control.send(PING)
        self._control.recv(1, socket.MSG_PEEK)
        self._control.close()
        return os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])

    def freeze(self) -> None:
        """Simulate an unresponsive machine."""
        os.kill(self._pid, signal.SIGSTOP)

    def send_cluster_state(self, leader: Node | None, *schedulers: Node) -> None:
        """Send the file server the current leader and the connected schedulers, as the daemon would."""
        ports = (
            FilesPort(it.node_id, f"n{it.node_id}", "127.0.0.1", it.port, KEY.fingerprint, boot=1)
            for it in schedulers
            if it is not self
        )
        self._control.send(msgspec.msgpack.encode(Cluster(leader.node_id if leader else None, tuple(ports))))

    def next_comparison(self) -> Comparison:
        self._control.settimeout(30)
        return msgspec.msgpack.decode(self._control.recv(MESSAGE_BYTES_MAX), type=Comparison)

    def respond_to_claim(self, row: TaskRow) -> None:
        """Respond to the next attempt claim as a daemon that has `row` would."""
        self._control.settimeout(30)
        claim = None
        while not isinstance(claim, AttemptClaim):
            claim = msgspec.msgpack.decode(self._control.recv(MESSAGE_BYTES_MAX), type=Comparison | AttemptClaim)
        self._control.send(msgspec.msgpack.encode(CheckedClaim(claim, verify_claim(claim, row))))

    def wait_for_report(self, text: str) -> None:
        """Wait for a comparison with other schedulers that reports a problem containing `text` (none, if empty)."""
        while True:
            comparison = self.next_comparison()
            if comparison.cluster.schedulers and (
                text in "".join(comparison.problems.values()) if text else not comparison.problems
            ):
                return

    def request(
        self, method: str, name: str, content: bytes | None = None, *, at: Node | None = None, **headers: str
    ) -> tuple[int, bytes]:
        """Send a request to the local socket or, with `at`, to another node's port using this node's certificate."""
        connection = http.client.HTTPConnection("files")
        connection.sock = self.connect(at) if at else socket.socket(socket.AF_UNIX)
        try:
            if not at:
                connection.sock.connect(self.socket)
            connection.request(method, f"/v1/files/{name}", content, headers)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def connect(self, other: Node, source: str = "127.0.0.1") -> ssl.SSLSocket:
        """Open a TLS connection from the address `source` to another node's port."""
        tcp_socket = socket.create_connection(("127.0.0.1", other.port), source_address=(source, 0))
        return self._ring.current.client.wrap_socket(tcp_socket, server_hostname=server_name(self._ring.current))

    def has(self, content: bytes) -> bool:
        path = self.files / sha256_hex(content)
        return path.exists() and path.read_bytes() == content
