"""The lifecycle of one connection: hello, heartbeats, timeout and goodbye.

Pure: bytes and `now` in, messages and bytes out.

    GREETING ── their hello is valid ──▶ OPEN ── goodbye ──▶ CLOSED

A peer counts as connected only after its hello has been checked against its certificate. On ProtocolError (the peer
violated the protocol) or Refused (the peer may not connect), the connection must be closed. A peer with a different
protocol version is sent a VersionRefusal, and is rejected once its own VersionRefusal arrives.
"""

from collections.abc import Callable
from enum import Enum, auto
from math import floor
from typing import Literal

from msgspec import Struct

from taskd.errors import ProtocolError, Refused
from taskd.protocol import messages as msg
from taskd.protocol.frames import FrameReader, encode, split_frame
from taskd.protocol.versions import VersionRefusal, decode_refusal, protocol_of_hello

HELLO_TIMEOUT_S = 5.0
LATE_HEARTBEATS = 1.5  # After this many heartbeat intervals without a ping, the peer is late.
# After at most this many intervals, a node sends its own ping, to measure the round trip and the peer's clock.
MEASURE_HEARTBEATS = 8
PING_TICKS_PER_HEARTBEAT = 2  # Pings are aligned to this many ticks per heartbeat interval.
WINDOW_S = 1.0
GREETING_BYTES_MAX = 64 << 10  # Bytes that a peer may send up to and including its Hello.
BYTES_PER_S_MAX = 256 << 20  # Bytes per second from one peer. Further bytes are read in the next second.
ROUND_TRIPS_KEPT = 8  # The shortest of the kept round trips gives the best estimate of the clock difference.

_SESSION_MESSAGES = frozenset({msg.Hello, msg.Ping, msg.Pong, msg.Goodbye})  # Handled by the session itself.

Mismatch = Literal["other_key", "other_version", "other_cluster", "same_id"]
"""Why two taskd nodes cannot work together."""


class LeadershipStatus(Struct, frozen=True):
    """What a node reports about its leadership to a node with a different protocol version. See VersionRefusal."""

    is_leader: bool = False
    may_lead: bool = False


class State(Enum):
    """The state of a session."""

    GREETING = auto()
    OPEN = auto()
    CLOSED = auto()


class PeerRateLimiter:
    """Rate limits for one peer, per second. They also apply to nodes that have the cluster key.

    The limits on messages are far above what a healthy node sends. A node that exceeds them is disconnected before it
    slows down other nodes. A node that sends too many bytes is only delayed.
    """

    __slots__ = ("_bytes", "_counts", "_window_started_at")

    def __init__(self, now: float) -> None:
        self._window_started_at = now
        self._bytes = 0
        self._counts: dict[type[msg.Message], int] = {}

    def count_bytes(self, size_bytes: int, now: float) -> float:
        """Count bytes received from a peer, and return how many seconds to pause reading if it exceeds its rate."""
        if now - self._window_started_at >= WINDOW_S:
            self._window_started_at = now
            self._bytes = 0
            self._counts.clear()
        self._bytes += size_bytes
        return self._window_started_at + WINDOW_S - now if self._bytes > BYTES_PER_S_MAX else 0.0

    def count_message(self, kind: type[msg.Message]) -> None:
        """Count a message. Raises ProtocolError if it exceeds the limit."""
        count = self._counts.get(kind, 0) + 1
        self._counts[kind] = count
        if count > msg.MESSAGES_PER_S_MAX[kind]:
            raise ProtocolError(f"the peer sent more than {msg.MESSAGES_PER_S_MAX[kind]} {kind.__name__} in a second")


class _TimedPing(Struct, frozen=True):
    """A ping whose Pong will measure the round-trip time and clock offset."""

    number: int
    sent_at: float
    sent_utc: float


class PeerSession:
    """Our end of one connection. `certified_id` and `certified_roles` come from the peer's certificate.

    `leadership_status` is called when a peer with another version is rejected. `protocol` lets tests simulate other
    versions.
    """

    def __init__(
        self,
        node: msg.NodeInfo,
        cluster: str,
        certified_id: int,
        certified_roles: tuple[msg.Role, ...],
        *,
        now: float,
        utc: Callable[[], float],
        heartbeat_s: float = 0.5,
        timeout_s: float = 2.5,
        leadership_status: Callable[[], LeadershipStatus] = LeadershipStatus,
        protocol: int | None = None,
    ) -> None:
        self.state = State.GREETING
        self.peer: msg.NodeInfo | None = None
        self.goodbye: str | None = None
        self.taken_by = ""  # the name of another node with our node ID: the peer itself, or a node that it knows
        self.is_clone = False  # the node `taken_by` runs from a clone of our disk
        self.mismatch: Mismatch | None = None  # why the peer's hello was rejected
        self.refusal: VersionRefusal | None = None  # from a peer in our cluster with a different version
        self.protocol = msg.PROTOCOL_VERSION if protocol is None else protocol
        self.is_self = False  # the peer is this same process
        self.last_acked_ping = 0  # the number of our latest ping that the peer responded to
        self.round_trip_s: float | None = None
        self.clock_offset_s: float | None = None
        self._node = node
        self._cluster = cluster
        self.certified_id = certified_id
        self.certified_roles = frozenset(certified_roles)
        self._utc = utc
        self._heartbeat_s = heartbeat_s
        self._timeout_s = timeout_s
        self._leadership_status = leadership_status
        self._peer_protocol: int | None = None
        self._unread = b""  # received bytes, buffered until the peer's version is known
        self._reader = FrameReader(GREETING_BYTES_MAX)
        self._rate_limiter = PeerRateLimiter(now)
        self.read_pause_s = 0.0  # pause reading for this long: the peer exceeded its byte rate
        self._received_at = now
        self._hello_due_at = now + HELLO_TIMEOUT_S
        self._ping_due_at = now + heartbeat_s
        self._ping_number = 0
        self._pinged_at = now
        self._timed_ping: _TimedPing | None = None
        self._round_trips: list[tuple[float, float]] = []  # (round-trip seconds, peer's clock offset)
        self._outgoing: list[bytes] = [encode(msg.Hello(self.protocol, cluster, node))]

    def pop_outgoing(self) -> list[bytes]:
        frames = self._outgoing
        self._outgoing = []
        return frames

    def receive(self, data: bytes, now: float) -> list[msg.Message]:
        """Return the messages in `data` that are not for the session itself. Raises ProtocolError, Refused."""
        self._received_at = now
        received: list[msg.Message] = []
        self.read_pause_s = self._rate_limiter.count_bytes(len(data), now)
        if self._peer_protocol != self.protocol:
            data = self._check_version(data)
        count_message = self._rate_limiter.count_message
        for message in self._reader.feed(data):
            if self.state is State.GREETING:
                self._accept_hello(message, now)
            elif self.state is State.OPEN:
                kind = type(message)
                count_message(kind)
                if not msg.MAY_SEND[kind] & self.certified_roles:
                    roles = ",".join(sorted(self.certified_roles))
                    raise ProtocolError(f"a {roles} may not send {kind.__name__}")
                if kind in _SESSION_MESSAGES:
                    self._on_session_message(message, now)
                else:
                    received.append(message)
        return received

    def _check_version(self, data: bytes) -> bytes:
        """Buffer data until the peer's Hello shows its protocol version. If that is ours, return all buffered data.

        Otherwise return no data, send our VersionRefusal, and raise Refused on the peer's next frame, which should be
        its own VersionRefusal. Raises ProtocolError for a bad frame.
        """
        self._unread += data
        while (frame := split_frame(self._unread, GREETING_BYTES_MAX)) is not None:
            body, rest = frame
            if self._peer_protocol is not None:
                raise self._reject_version(self._peer_protocol, decode_refusal(body))
            protocol = protocol_of_hello(body)
            if protocol in (None, self.protocol):  # None: not a Hello, which `_accept_hello` rejects.
                self._peer_protocol = self.protocol
                readable = self._unread
                self._unread = b""
                return readable
            self._peer_protocol = protocol
            self._unread = rest
            self._send_version_refusal()
        return b""

    def _send_version_refusal(self) -> None:
        """Queue the VersionRefusal that identifies this node to a peer with a different version."""
        node = self._node
        leadership_status = self._leadership_status()
        refusal = VersionRefusal(
            self.protocol,
            node.version,
            self._cluster,
            node.name,
            leadership_status.is_leader,
            leadership_status.may_lead,
        )
        self._outgoing.append(encode(refusal))

    def _reject_version(self, protocol: int, refusal: VersionRefusal | None) -> Refused:
        """Record a version mismatch, with the peer's VersionRefusal if that is valid, and return the error to raise."""
        if refusal is not None and refusal.cluster != self._cluster:
            return self._reject_cluster(refusal.cluster)
        if refusal is not None and refusal.protocol == protocol and msg.is_printable(refusal.name + refusal.release):
            self.refusal = refusal
        self.mismatch = "other_version"
        where = "there" if protocol < self.protocol else "here"
        return Refused(
            f"speaks version {protocol} of the protocol, and we speak {self.protocol}: upgrade taskd {where}"
        )

    def _reject_cluster(self, cluster: str) -> Refused:
        self.mismatch = "other_cluster"
        return Refused(f"belongs to the cluster {cluster!r}, but this node belongs to {self._cluster!r}")

    def _accept_hello(self, message: msg.Message, now: float) -> None:
        """Validate the peer's first message and open the session. Raises Refused, ProtocolError.

        It must be a Hello from our cluster that matches the peer's certificate, and has neither our node ID nor our
        store ID.
        """
        if isinstance(message, msg.Goodbye):
            self.taken_by = message.taken_by
            self.is_clone = message.is_clone
            raise Refused(f"refuses this node: {message.reason}")
        if not isinstance(message, msg.Hello):
            raise ProtocolError(f"the first message must be Hello, not {type(message).__name__}")
        node = message.node
        if message.cluster != self._cluster:
            raise self._reject_cluster(message.cluster)
        if node.node_id != self.certified_id or not frozenset(node.roles) <= self.certified_roles:
            raise Refused(f"claims to be node {node.node_id}, but its certificate is for node {self.certified_id}")
        if node.store_id == self._node.store_id and node.boot == self._node.boot:
            self.is_self = True
            raise Refused("is this node itself")
        if node.store_id == self._node.store_id:
            self.taken_by = node.name
            self.is_clone = True
            self.mismatch = "same_id"
            raise Refused("runs from a copy of this node's disk: stop one of the two")
        if node.node_id == self._node.node_id:
            self.taken_by = node.name
            self.mismatch = "same_id"
            raise Refused(
                f"has our node ID {node.node_id} but a different store: start one of the two with a different --node-id"
            )
        self.peer = node
        self.state = State.OPEN
        self._ping(now)

    def _on_session_message(self, message: msg.Message, now: float) -> None:
        """Handle a connection-level message: a heartbeat or the peer's Goodbye. A second Hello is a ProtocolError."""
        if isinstance(message, msg.Ping):
            self._outgoing.append(encode(msg.Pong(message.number, self._utc())))
            self._postpone_ping(now)
        elif isinstance(message, msg.Pong):
            self._on_pong(message, now)
        elif isinstance(message, msg.Goodbye):
            self.goodbye = message.reason
            self.taken_by = message.taken_by
            self.is_clone = message.is_clone
            self.state = State.CLOSED
        else:
            raise ProtocolError("received a second Hello")

    def _postpone_ping(self, now: float) -> None:
        """Postpone our next ping, because the peer has sent a ping.

        Our Pong also shows that we are alive, so only the node with the lower ID needs to send pings. The other node
        still sends a ping when it receives none, and occasionally to measure the round trip.
        """
        assert self.peer is not None
        if self._node.node_id > self.peer.node_id and now < self._pinged_at + MEASURE_HEARTBEATS * self._heartbeat_s:
            self._ping_due_at = max(self._ping_due_at, now + LATE_HEARTBEATS * self._heartbeat_s)

    def _on_pong(self, message: msg.Pong, now: float) -> None:
        """Record a Pong. If its ping was timed, update the round-trip and clock offset estimates."""
        if message.number <= self._ping_number:
            self.last_acked_ping = max(self.last_acked_ping, message.number)
        ping = self._timed_ping
        if ping is None or message.number != ping.number:
            return
        self._timed_ping = None
        round_trip_s = now - ping.sent_at
        # The peer read its clock at some time during the round trip. Half-way is the best guess (RFC 5905, without its
        # filters).
        self._round_trips.append((round_trip_s, message.sent_utc - (ping.sent_utc + round_trip_s / 2)))
        del self._round_trips[:-ROUND_TRIPS_KEPT]
        self.round_trip_s, self.clock_offset_s = min(self._round_trips)

    def _ping(self, now: float) -> None:
        """Queue a ping and schedule the next.

        The ping measures the round-trip time and clock offset, unless an earlier measurement is outstanding.
        """
        self._ping_number += 1
        self._pinged_at = now
        sent_utc = self._utc()
        if self._timed_ping is None or now - self._timed_ping.sent_at > self._timeout_s:
            self._timed_ping = _TimedPing(self._ping_number, now, sent_utc)
        self._outgoing.append(encode(msg.Ping(self._ping_number, sent_utc)))
        # Align the pings of all connections to the same few ticks. A hundred pings in one event loop iteration take far
        # less CPU time than a hundred separate wakeups.
        step_s = self._heartbeat_s / PING_TICKS_PER_HEARTBEAT
        self._ping_due_at = floor((now + self._heartbeat_s) / step_s) * step_s

    def probe(self, now: float) -> int:
        """Send a ping immediately and return its number, which `last_acked_ping` reaches when the peer replies."""
        self._ping(now)
        return self._ping_number

    def next_deadline(self) -> float:
        """Return when `on_deadline` should next be called."""
        if self.state is State.GREETING:
            return self._hello_due_at
        return min(self._ping_due_at, self._received_at + self._timeout_s)

    def on_deadline(self, now: float) -> None:
        """Send a heartbeat, or give up on the peer. Raises ProtocolError if it was silent for too long."""
        if self.state is State.GREETING and now >= self._hello_due_at:
            raise ProtocolError(f"the peer sent no handshake within {HELLO_TIMEOUT_S:g} s")
        if self.state is State.OPEN:
            if now >= self._received_at + self._timeout_s:
                raise ProtocolError(f"silent for {now - self._received_at:.1f} s")
            if now >= self._ping_due_at:
                self._ping(now)
