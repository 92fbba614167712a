"""Decides which addresses may start a TLS handshake on the peer port. Pure: no I/O, no clock.

A handshake costs milliseconds of CPU time, and any machine that can reach the port can ask for one. So every address
has a budget of failed handshakes, and all unknown addresses also share a common budget. Connections above the budget
are closed before anything is read. A handshake that ends in a valid hello costs nothing, so many workers of one machine
can connect at once. Addresses of known nodes have their own budget, so a flood from elsewhere does not keep them out.
"""

from __future__ import annotations

import ipaddress
from collections import OrderedDict

from taskd.transport.token_bucket import TokenBucket

HALF_OPEN_MAX = 128  # Accepted connections that have not sent a hello yet, from all addresses together.
HALF_OPEN_PER_SOURCE_MAX = 32
STRANGERS_PER_S = 40.0  # Handshakes of all unknown addresses together: about a tenth of a CPU.
STRANGERS_BURST = 160.0
SOURCE_PER_S = 10.0  # Handshakes of one unknown address.
SOURCE_BURST = 40.0
KNOWN_PER_S = 20.0  # Handshakes of one address at which a node of our cluster is known.
KNOWN_BURST = 100.0
GREETED_PER_S = 50.0  # Handshakes of one address that are returned to its budget after a valid hello.
GREETED_BURST = 2000.0
KNOWN_S = 86_400.0  # How long an address is known after a node was last seen there.
SOURCES_MAX = 4096  # Addresses that each table of HandshakeLimiter remembers.
IPV6_PREFIX = 64  # An IPv6 network of this size counts as one source, because one machine can use all its addresses.


class HandshakeLimiter:
    """All budgets of one listening node."""

    def __init__(self, now: float) -> None:
        self._all_strangers = TokenBucket(STRANGERS_PER_S, STRANGERS_BURST, now)
        # Budgets of unknown addresses, least recently used first.
        self._stranger_budgets: OrderedDict[str, TokenBucket] = OrderedDict()
        self._known_budgets: OrderedDict[str, TokenBucket] = OrderedDict()  # budgets of known addresses
        self._last_seen_at: OrderedDict[str, float] = OrderedDict()  # address: when a node was last seen there
        self._refund_budgets: OrderedDict[str, TokenBucket] = OrderedDict()

    def admit(self, host: str, now: float) -> str:
        """Take a handshake from the budget of an address. Returns the reason for a refusal, or an empty text."""
        is_known = self.is_known(host, now)
        if is_known:
            bucket = _bucket(self._known_budgets, host, KNOWN_PER_S, KNOWN_BURST, now)
        else:
            bucket = _bucket(self._stranger_budgets, source_of(host), SOURCE_PER_S, SOURCE_BURST, now)
        if not bucket.has_token(now):
            return "starts too many handshakes"
        if not is_known and not self._all_strangers.take(now):
            return "connects while too many unknown peers are starting handshakes"
        bucket.take(now)
        return ""

    def on_hello(self, host: str, now: float) -> None:
        """Refund a handshake that ended in a valid hello, and mark its address as known.

        Refunds have a rate limit of their own, so even a node with a key cannot cause unlimited handshakes.
        """
        was_known = self.is_known(host, now)
        if _bucket(self._refund_budgets, host, GREETED_PER_S, GREETED_BURST, now).take(now):
            bucket = self._known_budgets.get(host) if was_known else self._stranger_budgets.get(source_of(host))
            if bucket is not None:
                bucket.put_back()
            if not was_known:
                self._all_strangers.put_back()
        self.mark_known(host, now)

    def mark_known(self, host: str, now: float) -> None:
        """Record that a node of our cluster is at this address."""
        self._last_seen_at[host] = now
        self._last_seen_at.move_to_end(host)
        if len(self._last_seen_at) > SOURCES_MAX:
            self._last_seen_at.popitem(last=False)

    def known_hosts(self, now: float) -> dict[str, float]:
        """Addresses of known nodes, and how many seconds ago they were seen, oldest first."""
        return {host: now - came_at for host, came_at in self._last_seen_at.items() if now - came_at < KNOWN_S}

    def remember(self, known: dict[str, float], now: float) -> None:
        """Restore what `known_hosts` returned in an earlier process. To be called before listening."""
        for host, ago_s in sorted(known.items(), key=lambda item: -item[1]):
            self.mark_known(host, now - ago_s)

    def is_known(self, host: str, now: float) -> bool:
        """Whether a node of our cluster was at this address lately."""
        came_at = self._last_seen_at.get(host)
        return came_at is not None and now - came_at < KNOWN_S


def _bucket(buckets: OrderedDict[str, TokenBucket], source: str, rate: float, burst: float, now: float) -> TokenBucket:
    """Return a source's token bucket from a table of limited size, and create it if it is missing."""
    bucket = buckets.get(source)
    if bucket is None:
        if len(buckets) >= SOURCES_MAX:
            # Drop the least recently used bucket. It is full again by now, or else the common budget is holding back
            # all unknown addresses.
            buckets.popitem(last=False)
        bucket = buckets[source] = TokenBucket(rate, burst, now)
    else:
        buckets.move_to_end(source)
    return bucket


def source_of(host: str) -> str:
    """What counts as one source: an IPv4 address, or the IPv6 network that one machine can fill."""
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return host
    if address.version == 4:
        return host
    return str(ipaddress.IPv6Network((int(address) >> IPV6_PREFIX << IPV6_PREFIX, IPV6_PREFIX)))
