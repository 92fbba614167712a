"""Tracks possible scheduler addresses from mDNS, other schedulers and earlier connections. Does no I/O.

Any machine on the LAN can announce anything under any name. Announcements therefore never replace an address where a
node was actually reached, each name has its own addresses, and only the most recent unverified nodes are kept.

A node is *verified* once we have reached it, and *unverified* if it has only been announced.
"""

from collections import OrderedDict
from collections.abc import Sequence
from math import inf

from msgspec import Struct

UNVERIFIED_MAX = 64  # Nodes that were announced but never connected.
VERIFIED_MAX = 1000
NAMES_MAX = 4  # Announcements kept per node ID.
ADDRESSES_MAX = 16  # Addresses kept per announcement.
PERSIST_VERIFIED_S = 86_400.0  # How long after its last connection a node's address is still dialed on restart.
REDIAL_VERIFIED_S = 600.0  # How long after its last connection a node is dialed, even without an announcement.


class _AnnouncedAddresses(Struct):
    addresses: tuple[str, ...]
    until: float  # when they expire


class _Hint(Struct):
    """Address information for one node ID."""

    announcements: dict[str, _AnnouncedAddresses] = {}  # by announcement name, oldest first
    last_connected_at: float | None = None
    verified_name: str = ""  # the name under which this node announces itself
    verified_address: str = ""

    def since_connected_s(self, now: float) -> float:
        """Return the time since the node was last connected, or inf if it never was."""
        return inf if self.last_connected_at is None else now - self.last_connected_at


class AddressBook:
    """The possible addresses of each node."""

    def __init__(self) -> None:
        self._verified: OrderedDict[int, _Hint] = OrderedDict()
        self._unverified: OrderedDict[int, _Hint] = OrderedDict()

    def add(self, node_id: int, name: str, addresses: Sequence[str], until: float = inf) -> int | None:
        """Record a node's announcement `name`, which lists these addresses and expires at `until`.

        Anyone on the LAN can announce, so the number of unverified nodes is limited. Returns the ID of the evicted one,
        if any.
        """
        dropped: int | None = None
        hint = self._verified.get(node_id)
        if hint is None:
            hint = self._unverified.pop(node_id, None) or _Hint()
            self._unverified[node_id] = hint
            if len(self._unverified) > UNVERIFIED_MAX:
                dropped, _ = self._unverified.popitem(last=False)
        hint.announcements.pop(name, None)
        hint.announcements[name] = _AnnouncedAddresses(tuple(addresses[:ADDRESSES_MAX]), until)
        if len(hint.announcements) > NAMES_MAX:
            # Drop the oldest announcement, but never the one under the node's verified name.
            del hint.announcements[next(other for other in hint.announcements if other != hint.verified_name)]
        return dropped

    def remove(self, node_id: int, name: str) -> None:
        """Remove an announcement. Like announcements, removals are not authenticated."""
        hint = self._verified.get(node_id) or self._unverified.get(node_id)
        if hint is not None:
            hint.announcements.pop(name, None)
            if not hint.announcements:
                self._unverified.pop(node_id, None)

    def on_reached(self, node_id: int, name: str, address: str, now: float) -> None:
        """Record the address at which we reached a node, so that announcements cannot displace it.

        `name` is the name under which the node announces itself, or "" if unknown.
        """
        hint = self._verified.pop(node_id, None) or self._unverified.pop(node_id, None) or _Hint()
        self._verified[node_id] = hint
        hint.last_connected_at = now
        hint.verified_name = name
        hint.verified_address = address
        if len(self._verified) > VERIFIED_MAX:
            self._verified.popitem(last=False)

    def on_version_mismatch(self, node_id: int, address: str, now: float) -> None:
        """Record that the node was reached at this address but runs a different version. It counts as verified."""
        hint = self._verified.get(node_id)
        self.on_reached(node_id, hint.verified_name if hint is not None else "", address, now)

    def on_disconnected(self, node_id: int, now: float) -> None:
        """Record when the connection ended. The node is redialed for REDIAL_VERIFIED_S after that."""
        hint = self._verified.get(node_id)
        if hint is not None:
            hint.last_connected_at = now

    def recent_addresses(self, now: float) -> dict[int, str]:
        """Return the address of each node that was connected within the last day."""
        return {
            node_id: hint.verified_address
            for node_id, hint in self._verified.items()
            if hint.since_connected_s(now) < PERSIST_VERIFIED_S
        }

    def is_verified(self, node_id: int) -> bool:
        return node_id in self._verified

    def addresses(self, node_id: int, now: float) -> tuple[str, ...]:
        """Return the addresses to dial for a node, or () if dialing should stop.

        The verified address comes first, then those in the node's own announcement, then those in other announcements.
        """
        hint = self._verified.get(node_id) or self._unverified.get(node_id)
        if hint is None:
            return ()
        hint.announcements = {
            name: announced for name, announced in hint.announcements.items() if announced.until >= now
        }
        if not hint.announcements and hint.since_connected_s(now) > REDIAL_VERIFIED_S:
            return ()
        candidates = [hint.verified_address] if hint.verified_address else []
        if hint.verified_name in hint.announcements:
            candidates += hint.announcements[hint.verified_name].addresses
        for announced in reversed(hint.announcements.values()):
            candidates += announced.addresses
        return tuple(dict.fromkeys(candidates))
