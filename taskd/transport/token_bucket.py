"""A token bucket for rate limiting. Pure: callers pass the monotonic time in seconds as `now`."""


class TokenBucket:
    """Holds up to `burst` tokens. Starts full and refills at `rate` tokens per second."""

    __slots__ = ("_burst", "_rate", "_refilled_at", "_tokens")

    def __init__(self, rate: float, burst: float, now: float) -> None:
        self._rate = rate
        self._burst = burst
        self._tokens = burst
        self._refilled_at = now

    def has_token(self, now: float) -> bool:
        """Refill the bucket and return whether a token is available."""
        self._tokens = min(self._burst, self._tokens + (now - self._refilled_at) * self._rate)
        self._refilled_at = now
        return self._tokens >= 1.0

    def try_acquire(self, now: float) -> bool:
        """Consume a token. Return False if none is available."""
        if not self.has_token(now):
            return False
        self._tokens -= 1.0
        return True

    def refund(self) -> None:
        """Return a consumed token to the bucket."""
        self._tokens = min(self._burst, self._tokens + 1.0)
