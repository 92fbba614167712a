"""The simulated network: in-order connections over links that can be slow or cut in one direction.

A plain ConnectionEnd passes message objects and does not simulate heartbeats. A silent peer is simply reported when the
session timeout would expire, so idle hours cost nothing. wires.py has the byte-level variant.
"""

from collections import deque
from typing import TYPE_CHECKING, Any

from taskd.protocol import messages as msg
from tests.sim.engine import Engine

if TYPE_CHECKING:
    from tests.sim.peers import Peers

HEARTBEAT_S = 0.5
SILENCE_S = 2.5
DIAL_TIMEOUT_S = 3.0
HELLO_TIMEOUT_S = 5.0
RETRANSMIT_S = 0.3  # The maximum delay of held packets after a link heals.


class NetworkLink:
    """One direction of the link between two machines."""

    def __init__(self, engine: Engine, delay_s: float, jitter_s: float) -> None:
        self.delay_s = delay_s
        self.jitter_s = jitter_s
        self.cut_since: float | None = None
        self.cuts = 0  # Active faults; the link heals when the last one ends.
        self.outage_count = 0  # Identifies the outage that a timeout belongs to.
        self.pipes: dict[Pipe, None] = {}
        self._engine = engine
        self._held: list[Pipe] = []

    @property
    def is_cut(self) -> bool:
        return self.cut_since is not None

    def draw_delay_s(self) -> float:
        return self.delay_s + self.jitter_s * self._engine.random.random()

    def cut(self) -> None:
        """Block all traffic. Receivers time out if the outage lasts long enough."""
        self.cuts += 1
        if self.cut_since is None:
            self.cut_since = self._engine.now
            self.outage_count += 1
            for pipe in self.pipes:
                pipe.receiver.expect_silence(self._is_silent, self.outage_count)

    def _is_silent(self, outage: int) -> bool:
        return self.is_cut and self.outage_count == outage

    def heal(self) -> None:
        """Undo one cut."""
        self.cuts = max(0, self.cuts - 1)
        if self.cuts or self.cut_since is None:
            return
        self.cut_since = None
        held, self._held = self._held, []
        for pipe in held:
            self._engine.after(RETRANSMIT_S * self._engine.random.random(), pipe.arrive)

    def hold(self, pipe: Pipe) -> None:
        """Hold a pipe's packets until the link heals."""
        self._held.append(pipe)


class Pipe:
    """The packets in flight in one direction of one connection."""

    def __init__(self, engine: Engine, link: NetworkLink, receiver: ConnectionEnd) -> None:
        self.link = link
        self.receiver = receiver
        self._engine = engine
        self._packets: deque[tuple[float, Any]] = deque()
        self._last_at = 0.0
        self._is_ended = False  # Nothing more can be written.
        link.pipes[self] = None

    def write(self, payload: Any) -> None:
        """Send a packet, which arrives after all earlier ones."""
        if self._is_ended:
            return
        at = self._engine.now + self.link.draw_delay_s()
        at = self._last_at = max(at, self._last_at)
        self._packets.append((at, payload))
        if len(self._packets) == 1:
            self._engine.at(at, self.arrive)

    def arrive(self) -> None:
        """Deliver the first packet, unless the link has been cut."""
        if not self._packets:
            return
        if self.link.is_cut:
            self.link.hold(self)
            return
        _, payload = self._packets.popleft()
        if self._packets:
            self._engine.at(max(self._packets[0][0], self._engine.now), self.arrive)
        if payload is None:
            self.discard()
        self.receiver.peers.host.deliver(self.receiver.on_packet, payload)

    def end(self, is_truncated: bool) -> None:
        """Close the pipe. The receiver sees EOF after the packets in flight, or after some of them if
        `is_truncated`.
        """
        if self._is_ended:
            return
        if is_truncated and self._packets:
            for _ in range(self._engine.random.randint(0, len(self._packets) - 1)):
                self._packets.pop()
            at, last = self._packets[-1]
            self._packets[-1] = (at, self.receiver.truncate(last))
        self.write(None)
        self._is_ended = True

    def discard(self) -> None:
        """Drop all packets in flight and any later ones."""
        self._is_ended = True
        self._packets.clear()
        self.link.pipes.pop(self, None)


class ConnectionEnd:
    """One node's end of a connection whose payloads are tuples of messages."""

    def __init__(self, engine: Engine, peers: Peers, is_outbound: bool) -> None:
        self.peers = peers
        self.is_outbound = is_outbound
        self.peer: msg.NodeInfo | None = None
        self.pipe: Pipe  # Outgoing.
        self.other: ConnectionEnd
        self.closed_since: float | None = None
        self.target: Any = None  # The Dialer, on the outbound end.
        self._engine = engine
        self._queue: list[msg.Message] = []

    @property
    def is_open(self) -> bool:
        return self.closed_since is None

    def send_hello(self) -> None:
        """Start the handshake on a new connection."""
        self.pipe.write((msg.Hello(msg.PROTOCOL_VERSION, "sim", self.peers.host.info),))
        self._engine.after(HELLO_TIMEOUT_S, self._check_hello)

    def _check_hello(self) -> None:
        if self.peer is None and self.is_open:
            self.peers.host.deliver(self.close, "no hello")

    # -- Receiving -----------------------------------------------------------------------------------------------------

    def on_packet(self, payload: Any) -> None:
        """Handle a packet. None means that the peer closed the connection."""
        if not self.is_open:
            return
        if payload is None:
            self.close("the connection was closed", notifies_peer=False)
            return
        received: tuple[msg.Message, ...] = payload
        first = received[0]
        if isinstance(first, msg.Hello):
            if first.node.store_id == self.peers.host.info.store_id or first.node.node_id == self.peers.host.node_id:
                self.close("has our node ID")
                return
            self.peer = first.node
            self.peers.connection_open(self)
        elif isinstance(first, msg.Goodbye):
            self.close(first.reason, notifies_peer=False, is_orderly=True)
        elif self.peer is not None:
            self.peers.connection_received(self, received)

    def truncate(self, payload: Any) -> Any:
        """Return the part of a packet that arrives if the connection breaks in the middle of it."""
        return payload

    def idle_s(self) -> float:
        """Return the time since the last heartbeat would have arrived, if heartbeats were simulated."""
        link, other = self.other.pipe.link, self.other
        since = (link.cut_since, other.closed_since, other.peers.host.silent_since)
        silent = min((time for time in since if time is not None), default=None)
        beat_s = HEARTBEAT_S * self._engine.random.random()
        return beat_s if silent is None else self._engine.now - silent + beat_s

    def expect_silence(self, is_silent: Any, *arguments: Any) -> None:
        """Close the connection after the session timeout if `is_silent` still holds."""
        delay_s = SILENCE_S - HEARTBEAT_S * self._engine.random.random()
        self._engine.after(delay_s, self.peers.host.deliver, self._close_if_silent, is_silent, arguments)

    def _close_if_silent(self, is_silent: Any, arguments: tuple[Any, ...]) -> None:
        if self.is_open and is_silent(*arguments):
            self.close("silent")

    # -- Sending -------------------------------------------------------------------------------------------------------

    def send(self, message: msg.Message) -> bool:
        """Queue a message until the next flush. Return True if it is the first one."""
        self._queue.append(message)
        return len(self._queue) == 1

    def flush(self) -> None:
        """Send the queued messages as one packet."""
        if self._queue and self.is_open:
            self.pipe.write(tuple(self._queue))
        self._queue.clear()

    def goodbye(self, reason: str) -> None:
        """Send a goodbye and close."""
        if self.is_open:
            self.flush()
            self.pipe.write((msg.Goodbye(reason),))
            self.close(reason)

    def close(self, reason: str, *, notifies_peer: bool = True, is_orderly: bool = False) -> None:
        """Close immediately and notify the owner. The peer is notified once it is reachable."""
        if self.closed_since is not None:
            return
        self.closed_since = self._engine.now
        self._queue.clear()
        if notifies_peer or self.other.is_open:
            self.pipe.end(is_truncated=False)
        else:
            self.pipe.discard()
        self.peers.connection_lost(self, reason, is_orderly)

    def die(self, *, is_silent: bool) -> None:
        """Handle the death of the process: the OS closes the connection, unless the machine is down too."""
        if self.closed_since is not None:
            return
        self.closed_since = self._engine.now
        self._queue.clear()
        if is_silent:
            self.pipe.discard()
            if self.other.is_open:
                self.other.expect_silence(lambda: True)
        else:
            self.pipe.end(is_truncated=True)
