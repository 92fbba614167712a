"""A TCP connection to a peer: banner, TLS, hello, then messages in both directions.

Writes are batched into one per event loop iteration.
"""

import asyncio
import ssl
import time
from collections.abc import Callable, Sequence
from typing import Protocol, cast

from taskd.errors import ProtocolError, Refused
from taskd.protocol.frames import encode
from taskd.protocol.messages import Goodbye, Message, NodeInfo, Role
from taskd.protocol.session import LeadershipStatus, Mismatch, PeerSession, State
from taskd.transport.dial_errors import DialErrors
from taskd.transport.handshake_limits import rate_limit_key
from taskd.transport.keyring import KeyRejected, KeyRing, server_name
from taskd.util.formats.problem import Problem

# Sent in plaintext before TLS starts, along with the public fingerprints of the accepted keys. The banner helps detect
# clients of other protocols. It is also needed on uvloop, which loses handshake bytes that arrive before `start_tls` is
# called.
BANNER = b"taskd1 "
BANNER_BYTES_MAX = 64
HANDSHAKE_TIMEOUT_S = 5.0
CLOSE_TIMEOUT_S = 1.0
GOODBYE_CHARS_MAX = 1000
PROCESSING_BUDGET_S = 0.01  # After this long on one peer's messages, the rest waits for the next event loop iteration.
BUFFERED_BYTES_MAX = 64 << 20  # Unsent data for a slow peer. Beyond this limit the connection is closed.
BUFFERED_BYTES_HIGH = 1 << 20  # Relayed call bodies wait while more than this is unsent.
_UNKNOWN_KEY_NAME = "CALLBACK_FAILED"  # OpenSSL's reason when a client requests a key that is not in the keyring.
# OpenSSL error reasons that indicate a cluster key mismatch, and their messages.
_KEY_REASONS = {
    "CERTIFICATE_VERIFY_FAILED": "has another cluster key",
    "TLSV1_ALERT_UNKNOWN_CA": "does not accept our cluster key",
    _UNKNOWN_KEY_NAME: "asks for a cluster key that is not ours",
}
# This does not indicate a different key: the banner or the server name would have shown that.
_HANDSHAKE_ABORTED = "aborted the handshake"


class MeshContext(Protocol):
    """The mesh interface used by its components: shared connection settings and callbacks."""

    node: NodeInfo
    cluster: str
    port: int
    heartbeat_s: float
    peer_timeout_s: float
    dial_errors: DialErrors
    leadership_status: Callable[[], LeadershipStatus]

    @property
    def keyring(self) -> KeyRing: ...

    def connection_open(self, connection: Connection) -> None: ...
    def connection_received(self, connection: Connection, messages: list[Message]) -> None: ...
    def connection_lost(self, connection: Connection, reason: str, is_rejection: bool) -> None: ...
    def new_connection(self) -> Connection: ...
    def track_half_open(self, connection: Connection) -> None: ...
    def connection_to(self, target: int | str) -> Connection | None: ...
    def add_hint(self, node_id: int, addresses: Sequence[str], name: str, until: float) -> None: ...


def monotonic() -> float:
    """Return monotonic seconds including suspend, so that a laptop knows on wake that its peers have dropped it."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Connection(asyncio.Protocol):
    """An inbound or outbound peer connection."""

    def __init__(self, mesh: MeshContext, is_outbound: bool) -> None:
        self.is_outbound = is_outbound
        self.address = ""
        self.host = ""  # IP address of the peer
        self.session: PeerSession | None = None
        self.fingerprint = ""  # identifies the cluster key that both sides use
        self.key_role: Role = "worker"  # the role whose key the peer proved it has
        self.files_port = 0  # if the peer is a scheduler and reported one
        self.latest_fingerprint = ""  # of the peer's newest key, if reported
        self.problems: tuple[Problem, ...] = ()  # as reported by the peer
        self.last_received_at = 0.0
        self.hello_received: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._mesh = mesh
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._early_data = bytearray()  # bytes that arrived before the session could read them
        self._banner: asyncio.Future[tuple[str, ...]] = self._loop.create_future()
        self._is_encrypted = False
        self._has_other_key = False
        self.is_key_error = False  # whether it was closed because of a cluster key error
        self._frames: list[bytes] = []
        self._is_flush_scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._is_paused = False
        self._drain_waiters: list[asyncio.Future[None]] = []
        self._is_closed = False

    @property
    def peer(self) -> NodeInfo | None:
        """The peer, after a valid hello."""
        return self.session.peer if self.session is not None else None

    @property
    def mismatch(self) -> Mismatch | None:
        """Why the peer was rejected, if it appears to be a taskd node."""
        if self.session is not None:
            return self.session.mismatch
        return "other_key" if self._has_other_key else None

    @property
    def source(self) -> str:
        """The key for counting rejections: the peer's address, plus its node ID once it has presented a certificate."""
        source = rate_limit_key(self.host)
        return f"{source} node {self.session.certified_id}" if self.session is not None else source

    # -- Opening -------------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Record the transport and peer address of a new TCP connection. Ignored once the TLS upgrade has begun."""
        if self._is_encrypted:
            return
        self._transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        self.address = format_address(peer[0], peer[1]) if peer else "?"
        self.host = strip_ipv4_mapping(peer[0]) if peer else ""
        if not self.is_outbound:
            self._transport.pause_reading()  # Reading resumes when the TLS handshake starts.

    async def secure(self) -> None:
        """Exchange the banner, do the TLS handshake, and start the session. Never raises: errors go to the mesh."""
        assert self._transport is not None
        if self._is_closed:
            return
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                context, name = await self._exchange_banner(self._transport)
                if self._is_closed:
                    return
                self._is_encrypted = True
                transport = await self._loop.start_tls(
                    self._transport,
                    self,
                    context,
                    server_side=not self.is_outbound,
                    server_hostname=name,
                    ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S,
                )
            tls = transport.get_extra_info("ssl_object") if transport is not None else None
            if transport is None or tls is None:  # uvloop returns None if the connection has just closed.
                raise Refused(_HANDSHAKE_ABORTED)
            self._transport = transport
            transport.set_write_buffer_limits(high=BUFFERED_BYTES_HIGH)
            credentials = self._mesh.keyring.credentials_for_context(tls.context)
            node_id, roles, self.key_role = credentials.identify(tls.getpeercert(True))
            self.fingerprint = credentials.fingerprint
        except TimeoutError:
            self.close("did not finish the handshake in time", is_rejection=True)
        except ssl.SSLError as error:
            self._has_other_key |= error.reason == _UNKNOWN_KEY_NAME
            self.close(_tls_reason(error), is_rejection=True, is_key_error=error.reason in _KEY_REASONS)
        except (ProtocolError, Refused) as error:
            self.close(error.message, is_rejection=True, is_key_error=isinstance(error, KeyRejected))
        except OSError:
            self.close(_HANDSHAKE_ABORTED, is_rejection=True)
        else:
            mesh = self._mesh
            self.session = PeerSession(
                mesh.node,
                mesh.cluster,
                node_id,
                roles,
                now=monotonic(),
                utc=time.time,
                heartbeat_s=mesh.heartbeat_s,
                timeout_s=mesh.peer_timeout_s,
                leadership_status=mesh.leadership_status,
            )
            early = bytes(self._early_data)
            self._early_data = bytearray()
            self._receive(early)

    async def _exchange_banner(self, transport: asyncio.Transport) -> tuple[ssl.SSLContext, str | None]:
        """Send or read the accepted key fingerprints. Return the TLS context and, for a client, the SNI name.

        Raises Refused.
        """
        keyring = self._mesh.keyring
        if self.is_outbound:
            offered = await self._banner
            try:
                credentials = keyring.credentials_to_dial(offered)
            except Refused:
                # The handshake will fail, but it tells the scheduler that a node with another key wants to join.
                self._has_other_key = True
                credentials = keyring.current
            return credentials.client, server_name(credentials)
        assert keyring.current.server is not None
        transport.write(BANNER + ",".join(keyring.fingerprints).encode() + b"\n")
        return keyring.current.server, None

    # -- Receiving -----------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """Pass bytes to the session. Before it exists, buffer them; before TLS, parse them as the banner."""
        if self.session is not None:
            self._receive(data)
            return
        self._early_data += data
        if not self._is_encrypted:
            self._receive_plaintext()
        elif len(self._early_data) > BUFFERED_BYTES_HIGH:
            self.close("sent too much data before its hello", is_rejection=True)

    def _receive_plaintext(self) -> None:
        """Parse the data received before TLS, which may only be the banner: a line of cluster key fingerprints.

        Any extra bytes close the connection. They could have been injected by a man in the middle, and must never be
        treated as coming from the peer.
        """
        if not self.is_outbound or self._banner.done():
            self.close("sent unexpected data before the TLS handshake", is_rejection=True)
        elif not (self._early_data.startswith(BANNER) or BANNER.startswith(self._early_data)):
            self.close("is not a taskd scheduler", is_rejection=True)
        elif self._early_data.endswith(b"\n"):
            offered = self._early_data[len(BANNER) : -1].decode(errors="replace").split(",")
            self._early_data.clear()
            self._banner.set_result(tuple(offered))
        elif b"\n" in self._early_data or len(self._early_data) > BANNER_BYTES_MAX:
            self.close("sent unexpected data before the TLS handshake", is_rejection=True)

    def _receive(self, data: bytes) -> None:
        """Feed decrypted bytes to the session, and notify the mesh of a completed hello and of any messages.

        The connection is closed if the peer is rejected, violates the protocol, or sends Goodbye.
        """
        session = self.session
        assert session is not None
        was_open = session.state is State.OPEN
        self.last_received_at = monotonic()
        try:
            messages = session.receive(data, self.last_received_at) if data else []
        except (ProtocolError, Refused) as error:
            self._reject(error.message, is_self=session.is_self)
            return
        if session.read_pause_s > 0:
            self._pause_reading(session.read_pause_s)
        self._send_session_frames()
        if not was_open and session.peer is not None:
            self.last_received_at = monotonic()
            if not self.hello_received.done():
                self.hello_received.set_result(None)
            self._mesh.connection_open(self)
        if messages and not self._is_closed:
            self._mesh.connection_received(self, messages)
            # Uvloop would read up to 8 MB in this iteration.
            if monotonic() - self.last_received_at > PROCESSING_BUDGET_S:
                self._pause_reading(0.0)
        if session.goodbye is not None:
            self.close(session.goodbye)

    def _reject(self, reason: str, *, is_self: bool) -> None:
        """Close the connection to a peer that the session has rejected."""
        self._send_session_frames()  # Our hello, if still unsent, lets the peer detect the same mismatch.
        # Dialing ourselves is not a rejection: a taskd.toml shared by all machines also lists this one.
        is_rejection = not is_self
        if is_rejection:  # The peer has a key for this cluster, so it is safe to send it the reason.
            self._queue(encode(Goodbye(f"refused: {reason}"[:GOODBYE_CHARS_MAX])))
        self._flush()
        self.close(reason, is_rejection)

    def _pause_reading(self, pause_s: float) -> None:
        """Stop reading for a while, so that a flood from one peer does not slow down the others."""
        transport = self._transport
        if transport is not None and transport.is_reading():
            transport.pause_reading()
            self._loop.call_later(pause_s, self._resume_reading)

    def _resume_reading(self) -> None:
        if not self._is_closed and self._transport is not None:
            self._transport.resume_reading()

    def _send_session_frames(self) -> None:
        """Queue the session's control frames (hello, ping, pong), and set the timer for its next deadline."""
        assert self.session is not None
        for frame in self.session.pop_outgoing():
            self._queue(frame)
        self._set_timer()

    def _set_timer(self) -> None:
        """Make sure that the timer fires no later than the session's next deadline."""
        assert self.session is not None
        if self._is_closed:
            return
        due_at = self.session.next_deadline()
        if self._timer is not None:
            if due_at >= self._timer_at:
                # Keep the timer: it checks the deadline when it fires, which is cheaper than moving it for every
                # message.
                return
            self._timer.cancel()
        self._timer_at = due_at
        self._timer = self._loop.call_later(max(0.0, due_at - monotonic()), self._on_timer)

    def _on_timer(self) -> None:
        """Let the session send a heartbeat that is due, or close the connection if the peer has timed out."""
        self._timer = None
        assert self.session is not None
        try:
            self.session.on_deadline(monotonic())
        except ProtocolError as error:
            self.close(error.message)
            return
        self._send_session_frames()

    # -- Sending -------------------------------------------------------------------------------------------------------

    def send(self, message: Message) -> None:
        """Queue a message, to be sent with all others from this event loop iteration.

        A message too large for a frame closes the connection, because the peer must not get later messages without it.
        """
        if self._is_closed:
            return
        try:
            frame = encode(message)
        except ProtocolError as error:
            self.close(str(error), is_rejection=True)
        else:
            self._queue(frame)

    def probe(self) -> int:
        """Send a ping, and return its number, which `session.last_acked_ping` reaches when the peer replies."""
        assert self.session is not None
        ping_number = self.session.probe(monotonic())
        self._send_session_frames()
        return ping_number

    def _queue(self, frame: bytes) -> None:
        self._frames.append(frame)
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Send all queued frames in one write. Close the connection if the peer has fallen too far behind."""
        self._is_flush_scheduled = False
        if not self._frames or self._transport is None or self._is_closed:
            return
        frames = self._frames
        self._frames = []
        data = frames[0] if len(frames) == 1 else b"".join(frames)
        self._transport.write(data)
        if self._transport.get_write_buffer_size() > BUFFERED_BYTES_MAX:
            self.close("is reading too slowly")

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        for waiter in self._drain_waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._drain_waiters.clear()

    async def drained(self) -> None:
        """Wait until the write buffer drains or the connection closes."""
        if self._is_paused and not self._is_closed:
            waiter = self._loop.create_future()
            self._drain_waiters.append(waiter)
            await waiter

    # -- Closing -------------------------------------------------------------------------------------------------------

    def goodbye(self, reason: str, taken_by: str = "", *, is_copy: bool = False) -> None:
        """Send Goodbye and close the connection.

        `taken_by` is the name of a node that already uses the peer's ID. `is_copy` means that one of the two runs from
        a copy of the other's disk.
        """
        if self.session is not None and self.session.state is State.OPEN and not self._is_closed:
            self._queue(encode(Goodbye(reason, taken_by, is_copy)))
            self._flush()
        self.close(reason)

    def close(self, reason: str, is_rejection: bool = False, *, is_key_error: bool = False) -> None:
        """Close immediately. The mesh is notified only once, with the first reason.

        `is_rejection` marks a failed handshake or a protocol violation, which the mesh logs. `is_key_error` means that
        the cluster key was the cause.
        """
        if self._is_closed:
            return
        # Report the key mismatch regardless of how the scheduler ended the handshake.
        if self.is_outbound and self.mismatch == "other_key":
            reason = "has another cluster key"
            is_rejection = True
            is_key_error = True
        self._is_closed = True
        self.is_key_error = is_key_error
        if self._timer is not None:
            self._timer.cancel()
        self._fail_banner_wait(reason)
        self.resume_writing()
        if self._transport is not None:
            if self.session is None:
                self._transport.abort()  # The peer is not identified, so unsent data can be dropped.
            else:
                self._transport.close()
                # A peer that does not read must not keep the connection open.
                self._loop.call_later(CLOSE_TIMEOUT_S, self._transport.abort)
        self._mesh.connection_lost(self, reason, is_rejection)
        if not self.closed.done():
            self.closed.set_result(None)

    def connection_lost(self, error: Exception | None) -> None:
        self._fail_banner_wait("closed the connection")
        self.close(str(error) if error else "the connection was closed")

    def _fail_banner_wait(self, reason: str) -> None:
        """Fail a handshake that is still waiting for the peer's banner."""
        if not self._banner.done():
            self._banner.set_exception(Refused(reason))
            self._banner.exception()  # Mark the exception as retrieved: the future may have no waiter.


def _tls_reason(error: ssl.SSLError) -> str:
    """Return a human-readable reason for a failed handshake."""
    reason = error.reason or str(error)
    messages: dict[str, str] = {
        **_KEY_REASONS,
        "PEER_DID_NOT_RETURN_A_CERTIFICATE": "presents no certificate",
        "TLSV13_ALERT_CERTIFICATE_REQUIRED": "requires a certificate",
        "UNSUPPORTED_PROTOCOL": "does not speak TLS 1.3",
        "WRONG_VERSION_NUMBER": "does not speak TLS",
        "HTTP_REQUEST": "speaks HTTP instead of TLS",
    }
    return messages.get(reason, f"failed the TLS handshake ({reason})")


def strip_ipv4_mapping(host: str) -> str:
    """Strip the prefix that an IPv4 address gets on an IPv6 socket."""
    return host.removeprefix("::ffff:")


def format_address(host: str, port: int) -> str:
    """Format an address as HOST:PORT or [IPv6]:PORT, as in the settings."""
    host = strip_ipv4_mapping(host)
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
