"""A token bucket, for limits on rates. Pure: the monotonic time is passed as `now`, in seconds."""

from __future__ import annotations


class TokenBucket:
    """Holds at most `burst` tokens. It is full at first, and gains `rate` tokens per second."""

    __slots__ = ("_at", "_burst", "_left", "_rate")

    def __init__(self, rate: float, burst: float, now: float) -> None:
        self._rate = rate
        self._burst = burst
        self._left = burst
        self._at = now

    def has(self, now: float) -> bool:
        """Add the tokens gained since the last call, and return whether one is available."""
        self._left = min(self._burst, self._left + (now - self._at) * self._rate)
        self._at = now
        return self._left >= 1.0

    def take(self, now: float) -> bool:
        """Take a token. Return False if none is available."""
        if not self.has(now):
            return False
        self._left -= 1.0
        return True

    def put_back(self) -> None:
        """Return a token."""
        self._left = min(self._burst, self._left + 1.0)
