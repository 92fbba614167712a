"""Opens the TCP port of a scheduler's file server, and checks that the leader's port is reachable."""

import asyncio
import errno
import socket
from collections.abc import Sequence

from taskd.daemon.shell import monotonic
from taskd.errors import ConfigError
from taskd.fileserver.schedulers import Cluster, FilesPort
from taskd.protocol.messages import NodeInfo
from taskd.transport.acceptor import create_listener, reset_connection
from taskd.transport.dialing import split_address
from taskd.transport.mesh import ALL_ADDRESSES, PeerView
from taskd.util.formats.problem import Problem
from taskd.util.system.time_scale import scaled

PORT_DEFAULT = 7712
PROBE_S = 20.0  # Interval between probes of the leader's file port.
PROBE_RETRY_S = 5.0  # Interval between probes while that port is unreachable.
PROBE_TIMEOUT_S = 3.0
DEFER_S = 10
# Connection errors with a local cause. EADDRNOTAVAIL means that the ephemeral ports are exhausted.
_LOCAL_ERRNOS = (errno.EADDRNOTAVAIL, errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class LeaderProbe:
    """Checks whether the leader's file port accepts connections from this node."""

    def __init__(self, node: NodeInfo) -> None:
        self.is_reachable = False
        self._node = node
        self._probed_cluster = Cluster(None, ())  # the schedulers at the last probe
        self._problem: Problem | None = None  # the result of the last probe
        self._next_probe_at = 0.0

    async def probe_if_due(self, cluster: Cluster) -> None:
        """Update `is_reachable` by probing the leader's file port, periodically and when the schedulers change."""
        if cluster.leader is None:
            return
        if cluster == self._probed_cluster and monotonic() < self._next_probe_at:
            return
        # `schedulers` lists only connected peers, so it omits the leader if that is this node.
        leader = next((port for port in cluster.schedulers if port.node_id == cluster.leader), None)
        if leader is None:
            self._problem = None
            self.is_reachable = cluster.leader == self._node.node_id
        else:
            self._problem = await asyncio.to_thread(_probe, leader)
            self.is_reachable = self._problem is None
        self._probed_cluster = cluster
        self._next_probe_at = monotonic() + scaled(PROBE_S if self.is_reachable else PROBE_RETRY_S)

    def problems(self, leader: int | None) -> list[Problem]:
        """On a worker, report the last probe's failure, unless it probed a previous leader."""
        if self._problem is None or "worker" not in self._node.roles:
            return []
        return [self._problem] if self._probed_cluster.leader == leader else []


def open_port(addresses: Sequence[str]) -> socket.socket:
    """Listen on the file port: PORT_DEFAULT, or any free port if that fails.

    Binds to the host of `addresses` if they all share one, and otherwise to all interfaces. Raises ConfigError.
    """
    hosts = {split_address(address)[0] for address in addresses}
    host = hosts.pop() if len(hosts) == 1 else ""
    host = "" if host in ALL_ADDRESSES else host
    try:
        sock = create_listener(host, PORT_DEFAULT)
    except OSError as error:
        if error.errno == errno.EADDRNOTAVAIL:
            text = f"cannot listen on {host}: this machine does not have that address. Is its network or VPN up?"
            raise ConfigError(text, field="network.listen") from None
        sock = create_listener(host, 0)
    sock.setblocking(False)
    # With TCP_DEFER_ACCEPT, the kernel reports a connection only once it has data, so workers can probe the port
    # without starting the file server.
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, DEFER_S)
    return sock


def build_files_port(peer: PeerView) -> FilesPort:
    """Return the address and identity of a connected scheduler's file server."""
    host, _ = split_address(peer.address)
    return FilesPort(peer.node.node_id, peer.node.name, host, peer.files_port, peer.fingerprint, peer.node.boot)


def _probe(leader: FilesPort) -> Problem | None:
    """Try to connect to the leader's file port. Return the problem, or None on success. Blocking."""
    try:
        reset_connection(socket.create_connection((leader.host, leader.port), PROBE_TIMEOUT_S))
    except OSError as error:
        if error.errno in _LOCAL_ERRNOS:
            reason = "all its local ports are in use" if error.errno == errno.EADDRNOTAVAIL else error.strerror
            text = f"tasks with files cannot run here because this machine cannot open a connection: {reason}"
            return Problem("files_port", text, "find the program that has too many connections there: sudo ss -tanp")
        text = f"tasks with files cannot run here because TCP port {leader.port} of the leader cannot be reached"
        return Problem("files_port", text, f"open TCP port {leader.port} in the firewall of {leader.name}")
    return None
