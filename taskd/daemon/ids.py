"""Makes task ids: UUIDv7 (RFC 9562). They are ordered by time, so new rows are added at the end of the database's
tree.
"""

from __future__ import annotations

from random import Random, SystemRandom

from taskd.api.ids import FUTURE_S_MAX

NO_ID = bytes(16)  # Below every id.
_COUNTER_BITS = 42  # Below the millisecond: a random start that is counted up, so that ids of one source stay in order.
# The lowest 32 bits start in the lower half. A request counts its tasks from its own id on and never reaches the next
# id.
_RANDOM_BITS = 31


class IdSource:
    """Makes ids in strictly increasing order, unless the clock is set back by more than FUTURE_S_MAX. Otherwise a clock
    that was a year ahead for a moment would put all later tasks into the future."""

    def __init__(self) -> None:
        # Ids must be unique, not secret, so one random seed from the system is enough.
        self._random = Random(SystemRandom().getrandbits(256))  # noqa: S311
        self._last_ms = 0
        self._counter = 0

    def next(self, now_s: float) -> bytes:
        """A new id, 16 bytes, for the UTC time `now_s`."""
        now_ms = int(now_s * 1000)
        if now_ms > self._last_ms or now_ms < self._last_ms - FUTURE_S_MAX * 1000:
            self._last_ms = now_ms
            self._counter = self._random.getrandbits(_COUNTER_BITS - 1)  # The top bit stays free for counting.
        else:
            self._counter += 1
        counter = self._counter
        # 48 bits of time, version 7, 12 bits, variant 2, 30 bits of the counter, a zero, and 31 random bits.
        high = self._last_ms << 16 | 0x7000 | counter >> 30
        low = 0b10 << 62 | (counter & 0x3FFF_FFFF) << 32 | self._random.getrandbits(_RANDOM_BITS)
        return high.to_bytes(8, "big") + low.to_bytes(8, "big")
