"""Manages a node's peer connections: admission, one connection per pair of nodes, and message dispatch.

Workers connect to every scheduler they discover. Between two schedulers, the one with the higher node ID dials.
Discovery provides only hints; certificates prove a node's identity. handshake_limits.py rate-limits unknown clients on
the listening port.
"""

import asyncio
import contextlib
import errno
import socket
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Sequence
from math import inf
from random import Random
from typing import Any

from msgspec import Struct

from taskd.core.events import KeysChanged, NodeIdCollided, PeerDown, PeerUp, Received, VersionRejected
from taskd.errors import ConfigError
from taskd.protocol import messages as msg
from taskd.protocol.session import LeadershipStatus, PeerSession
from taskd.protocol.versions import VersionRefusal
from taskd.transport import handshake_limits
from taskd.transport.acceptor import Acceptor, create_listener, reset_connection
from taskd.transport.address_book import AddressBook
from taskd.transport.connection import Connection, format_address, monotonic
from taskd.transport.dial_errors import DIAL_ERROR_TTL_S, DialCause, DialErrors
from taskd.transport.dialing import Dialer, split_address
from taskd.transport.handshake_limits import HandshakeLimiter, rate_limit_key
from taskd.transport.keyring import KeyRing, Keys
from taskd.transport.peer_exchange import RESEND_S, PeerExchange
from taskd.transport.rejected_nodes import RejectedNodes
from taskd.transport.rejection_log import RejectionLog
from taskd.transport.rotation import KeyRotation
from taskd.util.formats.problem import Problem
from taskd.util.system import periodic

PORT_DEFAULT = 7710
# Listening on all addresses is safe, because both sides must present a TLS certificate.
ALL_ADDRESSES = ("", "*", "::", "0.0.0.0")  # noqa: S104
# Peers connected at the same time. Limited, because one worker key can be used for any number of nodes.
PEERS_MAX = 4096
PEERS_PER_HOST_MAX = 1536
KNOWN_NODES_MAX = 8192  # Previously connected nodes to track, for counting reconnects.
DUPLICATES_MAX = 4  # Maximum number of other nodes with our node ID to check concurrently.
DUPLICATE_REDIAL_S = 10.0
INITIAL_CONNECT_S = 5.0  # The same as the handshake timeout.
INITIAL_CONNECT_POLL_S = 0.02

_CALLS = (msg.Request, msg.RequestPart, msg.Response, msg.ResponsePart, msg.Taken, msg.Abandon)
Log = Callable[..., None]
MeshEvent = PeerUp | PeerDown | Received | NodeIdCollided | VersionRejected | KeysChanged


class PeerView(Struct, frozen=True):
    """A connected peer. `clock_offset_s` is the peer's clock minus ours."""

    node: msg.NodeInfo
    address: str
    fingerprint: str  # identifies the cluster key that opened the peer's connection
    round_trip_s: float | None
    clock_offset_s: float | None
    files_port: int  # 0: none
    problems: tuple[Problem, ...] = ()  # as reported by the peer
    latest_fingerprint: str = ""  # identifies the newest cluster key that the peer has

    @property
    def node_name(self) -> str:
        return self.node.name


class _LivenessProbe(Struct, frozen=True):
    """A ping that checks whether a connection's peer is still alive."""

    connection: Connection
    ping_number: int


class Mesh:
    """A node's peers. Events are delivered synchronously and in order, on the event loop.

    Args:
        will_restart: Make `stop` skip the Goodbye so that peers wait for this node, unless `mark_permanent_stop` was
            called.
        leadership_status: Returns what to report to a node of another version.
    """

    def __init__(
        self,
        *,
        node: msg.NodeInfo,
        cluster: str,
        key: Keys,
        listen: Sequence[str],
        join: Sequence[str],
        heartbeat_s: float,
        peer_timeout_s: float,
        redial_max_s: float,
        random: Random,
        on_event: Callable[[MeshEvent], None],
        on_call: Callable[[int, Any, msg.Role], None],
        log: Log,
        will_restart: bool = False,
        leadership_status: Callable[[], LeadershipStatus] = LeadershipStatus,
    ) -> None:
        self.node = node
        self.cluster = cluster
        self.rotation = KeyRotation(key, node, self._connections, on_event, log)
        self.heartbeat_s = heartbeat_s
        self.peer_timeout_s = peer_timeout_s
        self.leadership_status = leadership_status
        self.reconnects = 0  # reconnects of peers since this process started
        self.port = 0
        self.conflicting_port = 0  # the default port, if another program is using it
        self.hosts: tuple[str, ...] = ()  # addresses that we listen on; empty: all
        self._listen = listen
        self._join = join
        self._on_event = on_event
        self._on_call = on_call
        self._log = log
        self.handshake_limiter = HandshakeLimiter(monotonic())
        self.rejections = RejectionLog(log)
        self.address_book = AddressBook()
        self.dial_errors = DialErrors()
        self._rejected_nodes = RejectedNodes()
        self._reported_problems = msg.Problems(())
        self._dialer = Dialer(self, self.address_book, redial_max_s, random)
        self._peer_exchange = PeerExchange(self)
        self._acceptors: list[Acceptor] = []
        self._half_open: dict[Connection, None] = {}  # oldest first
        self._open_connections: dict[int, Connection] = {}
        self.peer_hosts: Counter[str] = Counter()  # number of open connections, by host
        self._known_nodes: dict[int, None] = {}  # IDs of nodes that have connected, oldest first
        self._probes: dict[int, _LivenessProbe] = {}  # by node id
        self._tasks: set[asyncio.Task[None]] = set()
        self._duplicates: set[tuple[str, ...]] = set()  # the addresses of each node that announces our node ID
        self._will_restart = will_restart
        self._is_stopping = False

    # -- Starting and stopping -----------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Listen if this node is a scheduler, and connect to the addresses from the settings. Raises ConfigError."""
        if "scheduler" in self.node.roles:
            self._start_listening()
            self._spawn(periodic.every(RESEND_S, self._peer_exchange.run_once))
        self.rotation.start()
        for address in self._join:
            self._dialer.start(address)
        for node_id, address in self.address_book.recent_addresses(monotonic()).items():
            if address not in self._join:  # Also dial schedulers that we knew before the restart.
                self._dialer.start(node_id)

    async def wait_for_initial_connections(self, scheduler_ids: Collection[int]) -> None:
        """After `start`, wait until each known address has been tried once and these schedulers are connected.

        A scheduler gets INITIAL_CONNECT_S to be discovered, because its address may be unsaved or stale, and another
        INITIAL_CONNECT_S from the first dial to respond.
        """
        started_at = monotonic()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(INITIAL_CONNECT_S):
                await self._dialer.wait_until_tried()

        def is_awaited(node_id: int) -> bool:
            dialed_at = min(self._dialer.started_at.get(node_id, started_at), started_at + INITIAL_CONNECT_S)
            return node_id not in self._open_connections and monotonic() < dialed_at + INITIAL_CONNECT_S

        while any(map(is_awaited, scheduler_ids)):  # noqa: ASYNC110  # The deadlines move, and this runs only once.
            await asyncio.sleep(INITIAL_CONNECT_POLL_S)

    def _start_listening(self) -> None:
        """Open the listening sockets. Raises ConfigError if a configured address cannot be used.

        Without a configured address, use the default port, or any free port if that one is taken.
        """
        for address in self._listen or ("",):
            host, port = split_address(address) if address else ("", PORT_DEFAULT)
            host = "" if host in ALL_ADDRESSES else host
            try:
                listen_socket = create_listener(host, port)
            except OSError as error:
                if address:
                    advice = "; see which program uses it: ss -ltnp" if error.errno == errno.EADDRINUSE else ""
                    message = f"cannot listen on {address}: {error.strerror}{advice}"
                    raise ConfigError(message, field="network.listen") from None
                listen_socket = create_listener(host, 0)
                self.conflicting_port = port
            if host:
                self.hosts = (*self.hosts, host)
            self._acceptors.append(Acceptor(listen_socket, self._admit, self._accept, self._log_accept_error))
            self.port = self.port or listen_socket.getsockname()[1]  # The first port is advertised to peers.
            self._log("info", "listening", address=format_address(*listen_socket.getsockname()[:2]))

    def mark_permanent_stop(self) -> None:
        """Make `stop` send Goodbye, because this node will not restart right away."""
        self._will_restart = False

    async def stop(self, reason: str) -> None:
        """Close all connections. Peers get a Goodbye unless this node will restart."""
        self._is_stopping = True
        self.rotation.stop()
        for acceptor in self._acceptors:
            acceptor.close()
        for task in self._tasks:
            task.cancel()
        await self._dialer.stop()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for connection in (*self._half_open, *list(self._open_connections.values())):
            if self._will_restart:  # After a Goodbye, tasks that are still running would be reassigned.
                connection.close("restarting")
            else:
                connection.goodbye(reason)
        await asyncio.sleep(0)  # Let the transports write.

    @property
    def keyring(self) -> KeyRing:
        """The accepted keys and their TLS contexts."""
        return self.rotation.keyring

    @property
    def fingerprint(self) -> str:
        """Identifies this node's latest cluster key."""
        return self.keyring.keys.current.fingerprint

    def _connections(self) -> list[Connection]:
        """Return all connections that use a cluster key, including half-open ones."""
        return [
            connection for connection in (*self._open_connections.values(), *self._half_open) if connection.fingerprint
        ]

    # -- Sending and status --------------------------------------------------------------------------------------------

    def send(self, node_id: int, message: msg.Message) -> bool:
        """Queue a message for a peer, to be sent in this event loop iteration. Return False if it is not connected."""
        connection = self._open_connections.get(node_id)
        if connection is None:
            return False
        connection.send(message)
        return True

    def disconnect(self, node_id: int, reason: str) -> None:
        """Close the connection to a peer that violated the protocol. It is reconnected like any lost peer."""
        connection = self._open_connections.get(node_id)
        if connection is not None:
            self._log("warning", "peer disconnected", node=node_id, reason=reason)
            connection.goodbye(reason)

    async def drained(self, node_id: int) -> None:
        """Wait until this peer's write buffer drains."""
        connection = self._open_connections.get(node_id)
        if connection is not None:
            await connection.drained()

    def peers(self) -> list[PeerView]:
        """Return a status snapshot of each node that has an open connection to this one."""
        views = []
        for connection in self._open_connections.values():
            session = connection.session
            assert session is not None
            assert session.peer is not None
            views.append(
                PeerView(
                    node=session.peer,
                    address=connection.address,
                    fingerprint=connection.fingerprint,
                    round_trip_s=session.round_trip_s,
                    clock_offset_s=session.clock_offset_s,
                    files_port=connection.files_port,
                    problems=connection.problems,
                    latest_fingerprint=connection.latest_fingerprint or connection.fingerprint,
                )
            )
        return views

    def report_problems(self, problems: tuple[Problem, ...]) -> None:
        """Send this node's problems and key fingerprint to all schedulers if they changed, and to any that connect
        later.
        """
        report = msg.Problems(problems, self.fingerprint)
        if report != self._reported_problems:
            self._reported_problems = report
            for connection in self._open_connections.values():
                self._send_problems(connection)

    def _send_problems(self, connection: Connection) -> None:
        assert connection.peer is not None
        if "scheduler" in connection.peer.roles:
            connection.send(self._reported_problems)

    def problems(self) -> list[Problem]:
        """Return problems for nodes that cannot connect to this node, and schedulers that it cannot reach."""
        now = monotonic()
        return self._rejected_nodes.problems(now) + self._peer_exchange.problems(now)

    def max_silence_s(self) -> float:
        """Return the longest time that any connected peer has been silent, or 0 if there are no peers."""
        return max(
            (monotonic() - connection.last_received_at for connection in self._open_connections.values()), default=0.0
        )

    # -- Connecting ----------------------------------------------------------------------------------------------------

    def add_hint(self, node_id: int, addresses: Sequence[str], name: str = "", until: float = inf) -> None:
        """Record a scheduler's unverified addresses, from mDNS or a peer, and dial it unless it dials us.

        `name` identifies the announcement, and `until` is when it expires.
        """
        if node_id == self.node.node_id or self._is_stopping:
            return
        if "scheduler" in self.node.roles and node_id > self.node.node_id:
            return  # That node connects to us.
        dropped = self.address_book.add(node_id, name, addresses, until)
        if dropped is not None:
            self._dialer.drop(dropped)
        self._dialer.start(node_id)

    def remove_hint(self, node_id: int, name: str = "") -> None:
        self.address_book.remove(node_id, name)

    def add_foreign_node(self, address: str, cluster: str = "") -> None:
        """Record an announced scheduler from another cluster, to help explain why this node has no leader.

        `cluster` is its cluster name if it has our key, and empty if it has a different key.
        """
        cause, problem = DialCause.KEY, "runs a scheduler with another cluster key"
        if cluster:
            cause = DialCause.OTHER
            problem = f"runs a scheduler of the cluster {cluster!r}, and [node] cluster is {self.cluster!r} here"
        self.dial_errors.record(address, cause, problem, monotonic() + DIAL_ERROR_TTL_S)

    def add_duplicate_node(self, addresses: Sequence[str]) -> None:
        """Connect to another daemon that announces our own node ID, so that both sides detect the conflict."""
        duplicate_addresses = tuple(addresses)
        if (
            not self._is_stopping
            and len(self._duplicates) < DUPLICATES_MAX
            and duplicate_addresses not in self._duplicates
        ):
            self._duplicates.add(duplicate_addresses)
            self._spawn(self._keep_dialing_duplicate(duplicate_addresses))

    async def _keep_dialing_duplicate(self, addresses: tuple[str, ...]) -> None:
        """Redial a node with our ID for as long as it responds, so that both sides keep reporting the conflict."""
        try:
            while True:
                started_at = monotonic()
                await self._dialer.dial_any(addresses, None)
                if not self._rejected_nodes.saw_duplicate_id_since(started_at):
                    return
                await asyncio.sleep(DUPLICATE_REDIAL_S)
        finally:
            self._duplicates.discard(addresses)

    def new_connection(self) -> Connection:
        return Connection(self, is_outbound=True)

    def track_half_open(self, connection: Connection) -> None:
        """Track an outgoing connection as half-open, from the start of its handshake until its hello."""
        self._half_open[connection] = None

    def connection_to(self, target: int | str) -> Connection | None:
        """Return the open connection to a node ID or configured address, if any."""
        if isinstance(target, int):
            return self._open_connections.get(target)
        return next(
            (connection for connection in self._open_connections.values() if connection.address == target), None
        )

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in a background task, which `stop` cancels and awaits."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # -- Accepting -----------------------------------------------------------------------------------------------------

    def _admit(self, host: str, port: str) -> bool:
        """Whether the rate limits allow an incoming connection to start a TLS handshake. Rejections are logged."""
        now = monotonic()
        reason = self.handshake_limiter.admit(host, now)
        if reason:
            self.rejections.record(rate_limit_key(host), f"{host}:{port}", reason, now)
        return not reason

    def _accept(self, accepted: socket.socket) -> None:
        if self._is_stopping:
            reset_connection(accepted)
        else:
            self._spawn(self._secure(accepted))

    async def _secure(self, accepted: socket.socket) -> None:
        """Wrap an accepted socket in a Connection and run its TLS handshake, within the half-open connection limit."""
        connection = Connection(self, is_outbound=False)
        try:
            await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, accepted)
        except OSError:
            accepted.close()
            return
        except BaseException:
            accepted.close()
            raise
        self._limit_half_open(connection.host)
        self._half_open[connection] = None
        await connection.secure()

    def _limit_half_open(self, host: str) -> None:
        """Enforce the half-open connection limits before accepting another from `host`.

        The source with the most half-open connections loses its oldest, so an attacker only evicts its own.
        """
        accepted = [other for other in self._half_open if not other.is_outbound]
        source = rate_limit_key(host)
        from_source = [other for other in accepted if rate_limit_key(other.host) == source]
        if len(from_source) >= handshake_limits.HALF_OPEN_PER_SOURCE_MAX:
            from_source[0].close("has too many unfinished connections", is_rejection=True)
        elif len(accepted) >= handshake_limits.HALF_OPEN_MAX:
            ((busiest, _),) = Counter(rate_limit_key(other.host) for other in accepted).most_common(1)
            oldest = next(other for other in accepted if rate_limit_key(other.host) == busiest)
            oldest.close("has too many unfinished connections", is_rejection=True)

    def _log_accept_error(self, error: OSError) -> None:
        self.rejections.log_throttled(
            "accept", monotonic(), "error", "cannot accept connections", reason=error.strerror
        )

    # -- Connection callbacks ------------------------------------------------------------------------------------------

    def connection_open(self, connection: Connection) -> None:
        """Accept a peer that sent a valid hello, unless we already have a working connection to it."""
        self._half_open.pop(connection, None)
        node = connection.peer
        now = monotonic()
        assert node is not None
        if not connection.is_outbound:
            self.handshake_limiter.on_hello(connection.host, now)
        if not self._resolve_duplicate_connection(connection, node, now):
            return
        if len(self._open_connections) >= PEERS_MAX or self.peer_hosts[connection.host] >= PEERS_PER_HOST_MAX:
            connection.goodbye("too many nodes are connected")
            self.rejections.record(connection.source, connection.address, "too many nodes are connected", now)
            return
        if node.node_id in self._known_nodes:
            self.reconnects += 1
        self._known_nodes[node.node_id] = None
        if len(self._known_nodes) > KNOWN_NODES_MAX:
            del self._known_nodes[next(iter(self._known_nodes))]
        if connection.is_outbound:
            self.address_book.on_reached(node.node_id, node.store_id.hex(), connection.address, now)
        self._open_connections[node.node_id] = connection
        self.peer_hosts[connection.host] += 1
        self._peer_exchange.on_peer_up(connection)
        self._rejected_nodes.on_connected(connection.host, node.node_id)
        # Report only if there is something new: a problem, or a newer key than this connection's.
        if self._reported_problems.problems or self._reported_problems.fingerprint not in ("", connection.fingerprint):
            self._send_problems(connection)
        self._on_event(PeerUp(node))

    def _resolve_duplicate_connection(self, connection: Connection, node: msg.NodeInfo, now: float) -> bool:
        """Choose between a new connection and an existing one to the same node ID, and close the loser.

        Returns whether the new connection is kept. It wins only if the old one has been silent for two heartbeats.
        Otherwise it is a duplicate, or comes from another node with the same ID, a restarted process or a copied disk.
        """
        old = self._open_connections.get(node.node_id)
        if old is None or old.peer is None:
            return True
        if now - old.last_received_at >= 2 * self.heartbeat_s:
            old.close("replaced by a newer connection")
            return True
        if old.peer.store_id != node.store_id:
            reason = f"node ID {node.node_id} is taken by {old.peer.name}: start with a different --node-id"
            connection.goodbye(reason, old.peer.name)
            self._rejected_nodes.record("same_id", connection.host, f"has the same ID as {old.peer.name}", now)
            self.rejections.log_throttled(
                f"duplicate ID {node.node_id}",
                now,
                "error",
                "two nodes have the same ID",
                node=node.node_id,
                one=old.peer.name,
                other=node.name,
            )
        elif old.peer.boot == node.boot:
            connection.goodbye("already connected")
        else:
            self._check_restart_or_clone(connection, node, old, now)
        return False

    def _check_restart_or_clone(self, connection: Connection, node: msg.NodeInfo, old: Connection, now: float) -> None:
        """Determine whether a second process of a connected node is a restart or runs from a copied disk.

        After a restart the old process is dead, although its data may still arrive. So the old connection is pinged,
        and the new process retries shortly. A reply to the ping proves that the new process is a clone.
        """
        probe = self._probes.get(node.node_id)
        assert old.session is not None
        if probe is None or probe.connection is not old:
            self._probes[node.node_id] = _LivenessProbe(old, old.probe())
        elif old.session.last_acked_ping >= probe.ping_number:
            reason = f"a copy of the disk of node {node.node_id} is already running at {old.host}: stop one of the two"
            connection.goodbye(reason, old.peer.name if old.peer is not None else "", is_copy=True)
            self._rejected_nodes.record("same_id", connection.host, f"runs from a copy of the disk of {node.name}", now)
            self.rejections.log_throttled(
                f"copies of {node.node_id}",
                now,
                "error",
                "a copy of a node's disk is also running",
                node=node.node_id,
                name=node.name,
                one=old.address,
                other=connection.address,
            )
            return
        connection.goodbye("an earlier process of this node is connected: checking whether it is still alive")

    def connection_received(self, connection: Connection, messages: list[msg.Message]) -> None:
        """Dispatch a peer's messages: relayed API calls to `on_call`, and messages for the core to `on_event`."""
        assert connection.peer is not None
        node_id = connection.peer.node_id
        if self._open_connections.get(node_id) is not connection:
            return
        events: list[msg.Message] = []
        for message in messages:
            if isinstance(message, _CALLS):
                self._on_call(node_id, message, connection.key_role)
            elif isinstance(message, msg.Schedulers):
                self._peer_exchange.on_schedulers(connection, message)
            elif isinstance(message, msg.Problems):
                connection.problems = tuple(problem.truncated() for problem in message.problems)
                connection.latest_fingerprint = message.fingerprint
            else:
                if isinstance(message, msg.Leading):
                    connection.files_port = message.files_port
                events.append(message)
        if events:
            self._on_event(Received(node_id, events))

    def connection_lost(self, connection: Connection, reason: str, is_rejection: bool) -> None:
        """Clean up after a closed connection, and record the reason if it was rejected.

        The core gets PeerDown if this was the peer's active connection, and NodeIdCollided if our node ID turned out to
        be taken.
        """
        self._half_open.pop(connection, None)
        session = connection.session
        if is_rejection:
            self._record_rejection(connection, reason)
        node = connection.peer
        if node is not None and self._open_connections.get(node.node_id) is connection:
            del self._open_connections[node.node_id]
            self._probes.pop(node.node_id, None)
            self._peer_exchange.on_peer_down(node.node_id)
            self.peer_hosts[connection.host] -= 1
            if not self.peer_hosts[connection.host]:
                del self.peer_hosts[connection.host]
            is_orderly = session is not None and session.goodbye is not None
            self._on_event(PeerDown(node.node_id, reason, is_orderly))

        # Trust this only from a scheduler, because it can terminate a node that is starting.
        is_trusted = session is not None and "scheduler" in session.certified_roles
        if session is not None and session.taken_by and is_trusted and not self._is_stopping:
            self._on_event(NodeIdCollided(session.taken_by, connection.address, session.is_clone))

    def _record_rejection(self, connection: Connection, reason: str) -> None:
        """Log why a connection was rejected, and record the reason for the problem list."""
        session = connection.session
        self.rejections.record(
            connection.source, connection.address, reason, monotonic(), is_key_error=connection.is_key_error
        )
        if session is not None and session.refusal is not None:
            self._on_other_version(connection, session, session.refusal)
        elif connection.mismatch is not None:
            self._rejected_nodes.record(connection.mismatch, connection.host, reason, monotonic())
        if connection.is_outbound:
            cause = _dial_cause(connection)
            self.dial_errors.record(
                connection.address, cause, f"responded, but: {reason}", monotonic() + DIAL_ERROR_TTL_S
            )

    def _on_other_version(self, connection: Connection, session: PeerSession, refusal: VersionRefusal) -> None:
        """Record that a node of our cluster was rejected for using another protocol version.

        The core gets VersionRejected with that node's leadership status, which it cannot learn any other way.
        """
        now = monotonic()
        node_id = session.certified_id
        is_scheduler = "scheduler" in session.certified_roles
        self._rejected_nodes.record_other_version(node_id, refusal, now)
        if connection.is_outbound:
            self.address_book.on_version_mismatch(node_id, connection.address, now)
        elif is_scheduler:  # It may be the leader. As a known address, it gets through even in a handshake flood.
            self.handshake_limiter.on_hello(connection.host, now)
        if not self._is_stopping:
            is_newer = refusal.protocol > session.protocol
            self._on_event(
                VersionRejected(node_id, refusal.name, is_scheduler, is_newer, refusal.is_leader, refusal.may_lead)
            )


def _dial_cause(connection: Connection) -> DialCause:
    if connection.is_key_error:
        return DialCause.KEY
    return DialCause.VERSION if connection.mismatch == "other_version" else DialCause.OTHER
