"""Per-user and per-address limits on request rate, memory for large bodies, and anonymous connections.

With these limits, a runaway client slows down only its own user.
"""

from collections import Counter

from taskd.api.time_slicing import FairShare
from taskd.transport.token_bucket import TokenBucket

BURST_S = 2.0  # A user's burst is this many seconds' worth of requests.
BUCKETS_MAX = 1024
# Memory for large bodies, held from their first bytes until the response. Further bodies are not read until memory is
# free.
BODIES_BYTES_MAX = 256 << 20
USER_BODIES_BYTES_MAX = 64 << 20


class RateLimit:
    """A token bucket per user or address.

    `per_s` is the sustained request rate (0: unlimited), and `burst` is the bucket size.
    """

    def __init__(self, per_s: float, burst: float) -> None:
        self._per_s = per_s
        self._burst = max(1.0, burst)
        self._buckets: dict[str, TokenBucket] = {}  # by user or address, least recently used first

    def try_acquire(self, user: str, now: float) -> bool:
        """Consume one token from this user's bucket at the monotonic time `now`. Return False if it is empty."""
        if not self._per_s:
            return True
        bucket = self._buckets.pop(user, None) or TokenBucket(self._per_s, self._burst, now)
        if len(self._buckets) >= BUCKETS_MAX:
            # Drop the least recently used bucket, which is full or nearly full.
            del self._buckets[next(iter(self._buckets))]
        self._buckets[user] = bucket
        return bucket.try_acquire(now)


class UserLimits(RateLimit):
    """The per-user limits of one daemon."""

    def __init__(self, per_s: int) -> None:
        super().__init__(per_s, per_s * BURST_S)
        self.bodies = FairShare(BODIES_BYTES_MAX, USER_BODIES_BYTES_MAX)


class AnonymousConnections[Connection]:
    """Tracks up to `limit` (at least 1) unauthenticated connections.

    At the limit, the address with the most connections loses its oldest, so idle connections from one address cannot
    lock out others.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._addresses: dict[Connection, str] = {}  # in order of arrival

    @property
    def is_full(self) -> bool:
        return len(self._addresses) >= self._limit

    def add(self, connection: Connection, address: str) -> None:
        self._addresses[connection] = address

    def remove(self, connection: Connection) -> None:
        """Remove a connection that was closed or authenticated. Idempotent."""
        self._addresses.pop(connection, None)

    def evict(self) -> Connection:
        """Remove and return the oldest connection of the busiest address. Raises ValueError if there is none."""
        counts = Counter(self._addresses.values())
        busiest = max(counts, key=counts.__getitem__)
        connection = next(connection for connection, address in self._addresses.items() if address == busiest)
        self.remove(connection)
        return connection
