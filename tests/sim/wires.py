"""Byte-level connections with real sessions, frames and heartbeats, which can break in the middle of a frame."""

from typing import TYPE_CHECKING, Any

from taskd.errors import ProtocolError, Refused
from taskd.protocol import messages as msg
from taskd.protocol.frames import encode
from taskd.protocol.session import PeerSession, State
from tests.sim.engine import Engine
from tests.sim.network import HEARTBEAT_S, SILENCE_S, ConnectionEnd

if TYPE_CHECKING:
    from tests.sim.peers import Peers

TIMER_S = 0.0001  # Timer lateness, because clocks with different origins round differently.


class WireEnd(ConnectionEnd):
    """One node's end of a connection whose payloads are bytes."""

    def __init__(self, engine: Engine, peers: Peers, is_outbound: bool) -> None:
        super().__init__(engine, peers, is_outbound)
        self._session: PeerSession
        self._received_at = engine.now
        self._timer_at = float("inf")
        self._is_admitted = False

    def send_hello(self) -> None:
        """Create the session and start the handshake."""
        host, theirs = self.peers.host, self.other.peers.host.info
        self._session = PeerSession(
            host.info, "sim", theirs.node_id, theirs.roles, now=host.monotonic(), utc=host.utc,
            heartbeat_s=HEARTBEAT_S, timeout_s=SILENCE_S, leadership_status=host.standing, protocol=host.protocol,
        )  # fmt: skip
        self._flush_session()

    # -- Receiving -----------------------------------------------------------------------------------------------------

    def on_packet(self, payload: Any) -> None:
        """Feed received bytes to the session in random chunks. None means that the peer closed the connection."""
        if not self.is_open:
            return
        if payload is None:
            self.close("the connection was closed", notifies_peer=False)
            return
        data: bytes = payload
        random = self._engine.random
        cuts = sorted(random.randint(0, len(data)) for _ in range(random.choice((0, 0, 1, 3))))
        for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True):
            if start < end and self.is_open:
                self._feed(data[start:end])

    def _feed(self, data: bytes) -> None:
        self._received_at = self._engine.now
        try:
            received = self._session.receive(data, self.peers.host.monotonic())
        except (ProtocolError, Refused) as error:
            self._flush_session()
            if self._session.refusal is not None:
                self.peers.version_refused(self, self._session.refusal)
            self.pipe.write(encode(msg.Goodbye(f"refused: {error.message}")))
            self.close(error.message)
            return
        self._flush_session()
        if self._session.peer is not None and not self._is_admitted:
            self._is_admitted = True
            self.peer = self._session.peer
            self.peers.connection_open(self)
        if received and self.is_open:
            self.peers.connection_received(self, tuple(received))
        if self._session.goodbye is not None:
            self.close(self._session.goodbye, notifies_peer=False, is_orderly=True)

    def truncate(self, payload: Any) -> Any:
        """Return a random prefix of the packet."""
        return payload if payload is None else payload[: self._engine.random.randint(1, len(payload))]

    def idle_s(self) -> float:
        """Return the time since data last arrived."""
        return self._engine.now - self._received_at

    def expect_silence(self, is_silent: Any, *arguments: Any) -> None:
        """Do nothing: the session detects timeouts itself."""

    # -- Sending -------------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Send the queued messages as one packet."""
        if self._queue and self.is_open:
            self.pipe.write(b"".join(map(encode, self._queue)))
        self._queue.clear()

    def goodbye(self, reason: str) -> None:
        """Send a goodbye and close."""
        if self.is_open:
            self.flush()
            if self._session.state is State.OPEN:
                self.pipe.write(encode(msg.Goodbye(reason)))
            self.close(reason)

    def _flush_session(self) -> None:
        frames = self._session.pop_outgoing()
        if frames:
            self.pipe.write(b"".join(frames))
        self._set_timer()

    def _set_timer(self) -> None:
        due = self._session.next_deadline() - self.peers.host.base_s
        if due < self._timer_at:
            self._timer_at = due
            self._engine.at(max(due, self._engine.now) + TIMER_S, self.peers.host.deliver, self._on_timer)

    def _on_timer(self) -> None:
        self._timer_at = float("inf")
        if not self.is_open:
            return
        try:
            self._session.on_deadline(self.peers.host.monotonic())
        except ProtocolError as error:
            self.close(error.message)
            return
        self._flush_session()
