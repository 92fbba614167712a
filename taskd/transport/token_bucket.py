"""A token bucket, for limits on rates. Pure: the monotonic time is passed as `now`, in seconds."""

from __future__ import annotations


class TokenBucket:
    """Holds at most `burst` tokens. It is full at first, and gains `rate` tokens per second."""

    __slots__ = ("_burst", "_rate", "_refilled_at", "_tokens")

    def __init__(self, rate: float, burst: float, now: float) -> None:
        self._rate = rate
        self._burst = burst
        self._tokens = burst
        self._refilled_at = now

    def has_token(self, now: float) -> bool:
        """Add the tokens gained since the last call, and return whether one is available."""
        self._tokens = min(self._burst, self._tokens + (now - self._refilled_at) * self._rate)
        self._refilled_at = now
        return self._tokens >= 1.0

    def take(self, now: float) -> bool:
        """Take a token. Return False if none is available."""
        if not self.has_token(now):
            return False
        self._tokens -= 1.0
        return True

    def put_back(self) -> None:
        """Return a token."""
        self._tokens = min(self._burst, self._tokens + 1.0)
