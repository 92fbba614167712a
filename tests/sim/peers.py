"""The connections of one running daemon, modeled on taskd.transport.mesh: dialing, admission and deduplication."""

from typing import TYPE_CHECKING

from taskd.core import events as ev
from taskd.protocol import messages as msg
from taskd.protocol.versions import VersionRefusal
from tests.sim.network import DIAL_TIMEOUT_S, HEARTBEAT_S, ConnectionEnd, Pipe
from tests.sim.wires import WireEnd

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.simulation import Simulation

REDIAL_MIN_S = 0.05
REDIAL_MAX_S = 3.0
REDIAL_OFTEN_S = 0.3  # From a scheduler to a scheduler of another version.
HANDSHAKE_TRIPS = 3  # Round trips before the first hello: TCP, the banner and TLS.

CALLS = (msg.Request, msg.Response)


class Dialer:
    """The dial state for one scheduler."""

    __slots__ = ("is_dialling", "target", "turn", "wait_s")

    def __init__(self, target: Host) -> None:
        self.target = target
        self.wait_s = 0.0
        self.is_dialling = False
        self.turn = 0  # Incremented to invalidate earlier scheduled dials.


class Peers:
    """All connections of one daemon process."""

    def __init__(self, sim: Simulation, host: Host) -> None:
        self.sim = sim
        self.host = host
        self.open: dict[int, ConnectionEnd] = {}
        self.ends: dict[ConnectionEnd, None] = {}  # Including those still in the handshake.
        self.is_closed = False
        self.dialers: dict[int, Dialer] = {}
        self._boot = host.boot

    # -- Dialing -------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Dial the schedulers that this node is responsible for dialing, and announce it to the nodes that dial it."""
        host = self.host
        for target in self.sim.hosts:
            if not target.is_scheduler or target is host:
                continue
            if host.is_scheduler and target.node_id > host.node_id:
                continue
            dialer = self.dialers[target.index] = Dialer(target)
            self._schedule_dial(dialer, self._random_delay_s(0.05))
        if host.is_scheduler:
            for other in self.sim.hosts:
                if other is not host and not self.sim.link(host, other).is_cut:
                    self.sim.engine.after(self._random_delay_s(0.05), self._announce, other)

    def _announce(self, other: Host) -> None:
        """Simulate mDNS: wake the other node's idle dialer for this host."""
        if self.is_closed or not other.is_up:
            return
        dialer = other.peers.dialers.get(self.host.index)
        if dialer is not None and not dialer.is_dialling and self.host.node_id not in other.peers.open:
            other.deliver(other.peers._schedule_dial, dialer, 0.0)

    def _random_delay_s(self, longest_s: float) -> float:
        return longest_s * (0.2 + 0.8 * self.sim.engine.random.random())

    def _schedule_dial(self, dialer: Dialer, delay_s: float) -> None:
        dialer.turn += 1
        self.sim.engine.after(delay_s, self.host.deliver_to_boot, self._boot, self._dial, dialer, dialer.turn)

    def _dial(self, dialer: Dialer, turn: int) -> None:
        if self.is_closed or turn != dialer.turn or dialer.is_dialling or dialer.target.node_id in self.open:
            return
        target, sim = dialer.target, self.sim
        outbound, inbound = sim.link(self.host, target), sim.link(target, self.host)
        dialer.is_dialling = True
        if outbound.is_cut or inbound.is_cut or target.is_off:
            sim.engine.after(DIAL_TIMEOUT_S, self.host.deliver_to_boot, self._boot, self._failed, dialer)
        elif not target.is_up:
            sim.engine.after(outbound.draw_delay_s() + inbound.draw_delay_s(), self._refused, dialer)
        else:
            delay_s = sum(outbound.draw_delay_s() + inbound.draw_delay_s() for _ in range(HANDSHAKE_TRIPS))
            sim.engine.after(delay_s, self._connected, dialer, target.boot)

    def _refused(self, dialer: Dialer) -> None:
        self.host.deliver_to_boot(self._boot, self._failed, dialer)

    def _connected(self, dialer: Dialer, boot: int) -> None:
        """Complete the handshake, unless a fault intervened."""
        target, sim = dialer.target, self.sim
        outbound, inbound = sim.link(self.host, target), sim.link(target, self.host)
        if self.is_closed or outbound.is_cut or inbound.is_cut or not target.is_up or target.boot != boot:
            self.host.deliver_to_boot(self._boot, self._failed, dialer)
            return
        self.connect_to(target).target = dialer

    def connect_to(self, target: Host) -> ConnectionEnd:
        """Open a connection to a running daemon. Both sides send a hello."""
        sim = self.sim
        kind = WireEnd if sim.is_byte_level or target.protocol != self.host.protocol else ConnectionEnd
        ours, theirs = kind(sim.engine, self, True), kind(sim.engine, target.peers, False)
        ours.other, theirs.other = theirs, ours
        ours.pipe = Pipe(sim.engine, sim.link(self.host, target), theirs)
        theirs.pipe = Pipe(sim.engine, sim.link(target, self.host), ours)
        self.ends[ours] = None
        target.peers.ends[theirs] = None
        ours.send_hello()
        theirs.send_hello()
        return ours

    def _failed(self, dialer: Dialer) -> None:
        if self.is_closed:
            return
        dialer.is_dialling = False
        dialer.wait_s = min(max(dialer.wait_s * 2, REDIAL_MIN_S), REDIAL_MAX_S)
        self._schedule_dial(dialer, dialer.wait_s * self.sim.engine.random.uniform(0.7, 1.3))

    # -- Connection callbacks, as in taskd.transport.mesh --------------------------------------------------------------

    def connection_open(self, end: ConnectionEnd) -> None:
        """Admit a peer after a valid hello, unless there is already a live connection to it."""
        node = end.peer
        assert node is not None
        old = self.open.get(node.node_id)
        if old is not None and old.peer is not None:
            is_alive = old.idle_s() < 2 * HEARTBEAT_S
            if old.peer.store_id != node.store_id and is_alive:
                end.goodbye(f"node ID {node.node_id} is taken")
                return
            if old.peer.boot == node.boot and is_alive:
                end.goodbye("already connected")
                return
            old.close("replaced by a newer connection")
        self.open[node.node_id] = end
        self.host.handle_event(ev.PeerUp(node))

    def version_refused(self, end: ConnectionEnd, refusal: VersionRefusal) -> None:
        """Report a rejection by a node of another version."""
        other = end.other.peers.host
        if end.target is not None and self.host.is_scheduler:
            end.target.wait_s = REDIAL_OFTEN_S / 2  # The failure doubles it.
        is_newer = refusal.protocol > self.host.protocol
        event = ev.VersionRejected(
            other.node_id, refusal.name, other.is_scheduler, is_newer, refusal.is_leader, refusal.may_lead
        )
        self.sim.checker.on_version_refused(self.host, event)
        self.host.handle_event(event)

    def connection_received(self, end: ConnectionEnd, messages: tuple[msg.Message, ...]) -> None:
        """Route received calls to the relay, and all other messages to the node."""
        assert end.peer is not None
        node_id = end.peer.node_id
        if self.open.get(node_id) is not end:
            return
        node_messages = [message for message in messages if not isinstance(message, CALLS)]
        for message in messages if len(node_messages) < len(messages) else ():
            if isinstance(message, CALLS):
                self.host.relay.on_message(node_id, message)
        if node_messages:
            for message in node_messages:
                self.sim.checker.on_delivered(self.host, node_id, message)
            self.host.handle_event(ev.Received(node_id, node_messages))

    def connection_lost(self, end: ConnectionEnd, reason: str, is_orderly: bool) -> None:
        """Report a lost connection and schedule a redial."""
        self.ends.pop(end, None)
        node = end.peer
        if node is not None and self.open.get(node.node_id) is end:
            del self.open[node.node_id]
            self.sim.checker.on_peer_lost(self.host, node.node_id)
            self.host.handle_event(ev.PeerDown(node.node_id, reason, is_orderly))
            self.host.relay.on_peer_lost(node.node_id)
        if self.is_closed:
            return
        for dialer in self.dialers.values():
            if dialer is end.target:
                dialer.is_dialling = False
                if node is not None:
                    dialer.wait_s = 0.0
                self._failed(dialer)
            elif node is not None and dialer.target.node_id == node.node_id and not dialer.is_dialling:
                self._failed(dialer)  # Another machine with the same node ID, or a connection that raced with the dial.

    # -- Shutdown ------------------------------------------------------------------------------------------------------

    def stop(self, *, sends_goodbye: bool) -> None:
        """Close all connections."""
        self.is_closed = True
        for end in list(self.ends):
            end.goodbye("stopping") if sends_goodbye else end.close("restarting")
        self.ends.clear()

    def die(self, *, is_silent: bool) -> None:
        """Drop all connections because the process died."""
        self.is_closed = True
        for end in list(self.ends):
            end.die(is_silent=is_silent)
        self.ends.clear()
        self.open.clear()
