"""Peer exchange: schedulers send their peers the addresses of other schedulers.

A node that has found one scheduler thus finds all of them, even on a LAN without multicast. Like mDNS results, these
addresses are only hints. They also tell a node which schedulers it should be able to reach.
"""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Iterable

from taskd.protocol.messages import SCHEDULER_HINTS_MAX, SchedulerPlace, Schedulers
from taskd.transport.connection import Connection, MeshContext, address_text, monotonic
from taskd.transport.dialing import split_address
from taskd.util.formats.problem import Problem

RESEND_S = 60.0
HINT_LIFETIME_S = 600.0  # A hint expires after this time unless it is repeated, because its scheduler may be gone.
UNREACHED_S = 20.0  # Time allowed to connect to a scheduler that another scheduler reported.
# The address book name for hints from peers. Hints from mDNS use the name of their record.
HINT_NAME = "reported by a scheduler"


class PeerExchange:
    """Tracks the schedulers that this node is connected to, and their listening addresses."""

    def __init__(self, mesh: MeshContext) -> None:
        self._mesh = mesh
        self._connections: dict[int, Connection] = {}
        self._listen_addresses: dict[int, str] = {}
        self._named_by: dict[int, tuple[SchedulerPlace, ...]] = {}  # the last message of each connected scheduler
        self._unreached: dict[SchedulerPlace, float] = {}  # since when, monotonic

    async def keep_sending(self) -> None:
        """Resend the hints to all peers periodically, because hints expire. Runs until cancelled."""
        while True:
            await asyncio.sleep(RESEND_S)
            self._send_addresses(self._connections.values())

    def on_peer_up(self, connection: Connection) -> None:
        """Track a newly connected peer, and send it the addresses of the schedulers."""
        assert connection.peer is not None
        self._connections[connection.peer.node_id] = connection
        self._send_addresses([connection])
        self._update_unreached()

    def on_peer_down(self, node_id: int) -> None:
        """Stop tracking a disconnected peer. Other peers keep their hints, because they may still reach it."""
        del self._connections[node_id]
        self._named_by.pop(node_id, None)
        self._update_unreached()
        if self._listen_addresses.pop(node_id, None) is not None:
            self._send_addresses(self._connections.values())

    def on_schedulers(self, connection: Connection, message: Schedulers) -> None:
        """Handle a scheduler's report: tell our peers where it listens, and dial the other schedulers that it lists."""
        assert connection.peer is not None
        node_id = connection.peer.node_id
        place = address_text(connection.host, message.port)
        if message.port and self._listen_addresses.get(node_id) != place:
            self._listen_addresses[node_id] = place
            self._send_addresses(self._connections.values())
        for other in message.others:
            if _may_dial(other.address, connection.host):
                self._mesh.add_hint(other.node_id, [other.address], HINT_NAME, monotonic() + HINT_LIFETIME_S)
        self._named_by[node_id] = message.others
        self._update_unreached()

    def problems(self, now: float) -> list[Problem]:
        """Report the schedulers that another scheduler can reach but we cannot. We could not follow them as leaders."""
        found = []
        for place, since in self._unreached.items():
            if now - since >= UNREACHED_S:
                text = f"cannot connect to the scheduler at {place.address}, although another scheduler can"
                advice = "check the network between these two machines, and open that port in the firewall"
                found.append(Problem("scheduler_port", text, advice, subject=str(place.node_id)))
        return found

    def _update_unreached(self) -> None:
        """Track how long each scheduler reported by a peer has had no connection to us."""
        now = monotonic()
        unreached = {}
        for places in self._named_by.values():
            for place in places:
                if place.node_id not in self._connections and place.node_id != self._mesh.node.node_id:
                    unreached[place] = self._unreached.get(place, now)
        self._unreached = unreached

    def _send_addresses(self, connections: Iterable[Connection]) -> None:
        """If this node is a scheduler, send these peers its port and the addresses of the connected schedulers."""
        if "scheduler" not in self._mesh.node.roles:
            return
        places = [SchedulerPlace(node_id, place) for node_id, place in self._listen_addresses.items()][
            -SCHEDULER_HINTS_MAX:
        ]
        message = Schedulers(self._mesh.port, tuple(places))
        for connection in connections:
            connection.send(message)


def _may_dial(address: str, sender_host: str) -> bool:
    """Whether to dial an address reported by a peer.

    Private addresses are always allowed; public and loopback addresses only if the peer's own address is of the same
    kind.
    """
    try:
        ip = ipaddress.ip_address(split_address(address)[0])
        theirs = ipaddress.ip_address(sender_host)
    except ValueError:
        return False
    if ip.is_loopback or ip.is_global:
        return (ip.is_loopback, ip.is_global) == (theirs.is_loopback, theirs.is_global)
    return not (ip.is_unspecified or ip.is_multicast or ip.is_reserved or ip.is_link_local)
