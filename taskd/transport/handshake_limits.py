"""Rate-limits TLS handshakes on the peer port. Pure: no I/O, no clock.

A handshake costs milliseconds of CPU time, and any machine that can reach the port can start one. Every address
therefore has a budget of failed handshakes, and all unknown addresses also share a common budget. Connections over
budget are closed before anything is read. A handshake that ends in a valid hello is refunded, so many workers on one
machine can connect concurrently. Addresses of known nodes have separate budgets, so a flood from elsewhere does not
lock them out.
"""

import ipaddress
from collections import OrderedDict

from taskd.transport.token_bucket import TokenBucket

HALF_OPEN_MAX = 128  # Accepted connections that have not sent a hello yet, across all addresses.
HALF_OPEN_PER_SOURCE_MAX = 32
UNKNOWN_TOTAL_PER_S = 40.0  # Handshakes across all unknown addresses: about a tenth of a CPU.
UNKNOWN_TOTAL_BURST = 160.0
SOURCE_PER_S = 10.0  # Handshakes per unknown address.
SOURCE_BURST = 40.0
KNOWN_PER_S = 20.0  # Handshakes per known address.
KNOWN_BURST = 100.0
REFUNDS_PER_S = 50.0  # Handshakes refunded per address after a valid hello.
REFUNDS_BURST = 2000.0
KNOWN_TTL_S = 86_400.0  # How long an address is known after a node was last seen there.
SOURCES_MAX = 4096  # Maximum addresses in each table of HandshakeLimiter.
IPV6_PREFIX = 64  # An IPv6 network of this size counts as one source, because one machine can use all its addresses.


class HandshakeLimiter:
    """The handshake budgets of one listening node."""

    def __init__(self, now: float) -> None:
        self._unknown_total_budget = TokenBucket(UNKNOWN_TOTAL_PER_S, UNKNOWN_TOTAL_BURST, now)
        # Budgets of unknown addresses, least recently used first.
        self._unknown_budgets: OrderedDict[str, TokenBucket] = OrderedDict()
        self._known_budgets: OrderedDict[str, TokenBucket] = OrderedDict()  # budgets of known addresses
        self._last_seen_at: OrderedDict[str, float] = OrderedDict()  # when a node was last seen at each address
        self._refund_budgets: OrderedDict[str, TokenBucket] = OrderedDict()

    def admit(self, host: str, now: float) -> str:
        """Charge a handshake to an address's budget. Return the rejection reason, or "" if it is allowed."""
        is_known = self.is_known(host, now)
        if is_known:
            bucket = _get_or_create_bucket(self._known_budgets, host, KNOWN_PER_S, KNOWN_BURST, now)
        else:
            bucket = _get_or_create_bucket(self._unknown_budgets, rate_limit_key(host), SOURCE_PER_S, SOURCE_BURST, now)
        if not bucket.has_token(now):
            return "starts too many handshakes"
        if not is_known and not self._unknown_total_budget.try_acquire(now):
            return "connects while too many unknown peers are starting handshakes"
        bucket.try_acquire(now)
        return ""

    def on_hello(self, host: str, now: float) -> None:
        """Credit an authenticated peer's handshake back to the rate limit, and mark its address as known.

        In effect only failed handshakes count, and known addresses are not locked out by a flood from elsewhere.
        Refunds are rate-limited too, so even a node with a key cannot cause unlimited handshakes.
        """
        was_known = self.is_known(host, now)
        if _get_or_create_bucket(self._refund_budgets, host, REFUNDS_PER_S, REFUNDS_BURST, now).try_acquire(now):
            bucket = self._known_budgets.get(host) if was_known else self._unknown_budgets.get(rate_limit_key(host))
            if bucket is not None:
                bucket.refund()
            if not was_known:
                self._unknown_total_budget.refund()
        self.mark_known(host, now)

    def mark_known(self, host: str, now: float) -> None:
        """Record that a node of our cluster is at this address."""
        self._last_seen_at[host] = now
        self._last_seen_at.move_to_end(host)
        if len(self._last_seen_at) > SOURCES_MAX:
            self._last_seen_at.popitem(last=False)

    def known_hosts(self, now: float) -> dict[str, float]:
        """Return the seconds since each known address was last seen, oldest first."""
        return {host: now - seen_at for host, seen_at in self._last_seen_at.items() if now - seen_at < KNOWN_TTL_S}

    def restore(self, known: dict[str, float], now: float) -> None:
        """Restore what `known_hosts` returned in an earlier process. Call before listening."""
        for host, ago_s in sorted(known.items(), key=lambda item: -item[1]):
            self.mark_known(host, now - ago_s)

    def is_known(self, host: str, now: float) -> bool:
        """Whether a node of our cluster was recently seen at this address."""
        seen_at = self._last_seen_at.get(host)
        return seen_at is not None and now - seen_at < KNOWN_TTL_S


def _get_or_create_bucket(
    buckets: OrderedDict[str, TokenBucket], source: str, rate: float, burst: float, now: float
) -> TokenBucket:
    """Return a source's token bucket from a bounded LRU table, creating it if needed."""
    bucket = buckets.get(source)
    if bucket is None:
        if len(buckets) >= SOURCES_MAX:
            # Evict the least recently used bucket. Either it has refilled by now, or the shared budget is throttling
            # all unknown addresses anyway.
            buckets.popitem(last=False)
        bucket = buckets[source] = TokenBucket(rate, burst, now)
    else:
        buckets.move_to_end(source)
    return bucket


def rate_limit_key(host: str) -> str:
    """Return the rate-limiting key for a host: its IPv4 address, or its IPv6 /64, which one machine can fill."""
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return host
    if address.version == 4:
        return host
    return str(ipaddress.IPv6Network((int(address) >> IPV6_PREFIX << IPV6_PREFIX, IPV6_PREFIX)))
