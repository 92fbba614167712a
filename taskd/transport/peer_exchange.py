"""Peer exchange: schedulers send their peers the addresses of other schedulers.

A node that has found one scheduler thus finds all of them, even on a LAN without multicast. Like mDNS results, these
addresses are only hints. They also tell a node which schedulers it should be able to reach.
"""

import ipaddress
from collections.abc import Iterable

from taskd.protocol.messages import SCHEDULER_HINTS_MAX, SchedulerAddress, Schedulers
from taskd.transport.connection import Connection, MeshContext, format_address, monotonic
from taskd.transport.dialing import split_address
from taskd.util.formats.problem import Problem

RESEND_S = 60.0
HINT_LIFETIME_S = 600.0  # A hint expires after this time unless it is repeated, because its scheduler may be gone.
UNREACHABLE_AFTER_S = 20.0  # Time allowed to connect to a scheduler that another scheduler reported.
# The address book name for hints from peers. Hints from mDNS use the name of their record.
HINT_NAME = "reported by a scheduler"


class PeerExchange:
    """Tracks the schedulers that this node is connected to, and their listening addresses."""

    def __init__(self, mesh: MeshContext) -> None:
        self._mesh = mesh
        self._connections: dict[int, Connection] = {}
        self._listen_addresses: dict[int, str] = {}
        self._reported_by: dict[int, tuple[SchedulerAddress, ...]] = {}  # the last message of each connected scheduler
        self._unreached: dict[SchedulerAddress, float] = {}  # since when, monotonic

    async def run_once(self) -> None:
        """Resend the hints to all peers, because hints expire."""
        self._send_addresses(self._connections.values())

    def on_peer_up(self, connection: Connection) -> None:
        """Track a newly connected peer, and send it the addresses of the schedulers."""
        assert connection.peer is not None
        self._connections[connection.peer.node_id] = connection
        self._send_addresses([connection])
        self._update_unreached()

    def on_peer_down(self, node_id: int) -> None:
        """Stop tracking a disconnected peer. Other peers keep its address, because they may still reach it."""
        del self._connections[node_id]
        self._reported_by.pop(node_id, None)
        self._update_unreached()
        if self._listen_addresses.pop(node_id, None) is not None:
            self._send_addresses(self._connections.values())

    def on_schedulers(self, connection: Connection, message: Schedulers) -> None:
        """Handle a scheduler's report: send its listen address to our peers, and dial the other schedulers that it
        lists.
        """
        assert connection.peer is not None
        node_id = connection.peer.node_id
        address = format_address(connection.host, message.port)
        if message.port and self._listen_addresses.get(node_id) != address:
            self._listen_addresses[node_id] = address
            self._send_addresses(self._connections.values())
        for other in message.others:
            if _may_dial(other.address, connection.host):
                self._mesh.add_hint(other.node_id, [other.address], HINT_NAME, monotonic() + HINT_LIFETIME_S)
        self._reported_by[node_id] = message.others
        self._update_unreached()

    def problems(self, now: float) -> list[Problem]:
        """Report the schedulers that another scheduler can reach but we cannot. We could not follow them as leaders."""
        problems = []
        for scheduler, since in self._unreached.items():
            if now - since >= UNREACHABLE_AFTER_S:
                message = f"cannot connect to the scheduler at {scheduler.address}, although another scheduler can"
                advice = "check the network between these two machines, and open that port in the firewall"
                problems.append(Problem("scheduler_port", message, advice, subject=str(scheduler.node_id)))
        return problems

    def _update_unreached(self) -> None:
        """Track how long each scheduler reported by a peer has had no connection to us."""
        now = monotonic()
        unreached = {}
        for schedulers in self._reported_by.values():
            for scheduler in schedulers:
                if scheduler.node_id not in self._connections and scheduler.node_id != self._mesh.node.node_id:
                    unreached[scheduler] = self._unreached.get(scheduler, now)
        self._unreached = unreached

    def _send_addresses(self, connections: Iterable[Connection]) -> None:
        """If this node is a scheduler, send these peers its port and the addresses of the connected schedulers."""
        if "scheduler" not in self._mesh.node.roles:
            return
        schedulers = [SchedulerAddress(node_id, address) for node_id, address in self._listen_addresses.items()][
            -SCHEDULER_HINTS_MAX:
        ]
        message = Schedulers(self._mesh.port, tuple(schedulers))
        for connection in connections:
            connection.send(message)


def _may_dial(address: str, sender_host: str) -> bool:
    """Whether it is safe to connect to a scheduler address that the peer at `sender_host` reported.

    Private addresses are always allowed; public and loopback addresses only if the peer's own address is of the same
    kind.
    """
    try:
        ip = ipaddress.ip_address(split_address(address)[0])
        sender_ip = ipaddress.ip_address(sender_host)
    except ValueError:
        return False
    if ip.is_loopback or ip.is_global:
        return (ip.is_loopback, ip.is_global) == (sender_ip.is_loopback, sender_ip.is_global)
    return not (ip.is_unspecified or ip.is_multicast or ip.is_reserved or ip.is_link_local)
