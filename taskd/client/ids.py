"""Generates task IDs (UUIDv7, RFC 9562). The client generates them, which makes submissions idempotent."""

import math
import os
import re
import threading
import time

from taskd.client.errors import ApiError

_COUNTER_BITS = 42  # The counter starts at a random value each millisecond, and keeps a generator's IDs in order.
# Only 31 of an ID's lowest 32 bits are random, and the top one is 0. The daemon can therefore number a request's tasks
# by counting up from the request's ID, without reaching the next ID.
_RANDOM_BITS = 31


class IdGenerator:
    """Generates strictly increasing UUIDv7 IDs, for clients and daemons. Not thread-safe.

    Args:
        set_back_s_max: If the clock is set back by more than this many seconds, IDs follow the clock instead of staying
            in order.
    """

    def __init__(self, set_back_s_max: float = math.inf) -> None:
        self._set_back_ms_max = set_back_s_max * 1000
        self._last_ms = 0
        self._counter = 0

    def next(self, now_utc: float) -> bytes:
        """Return a new 16-byte UUIDv7 for the UTC time `now_utc`."""
        now_ms = int(now_utc * 1000)
        if now_ms > self._last_ms or now_ms < self._last_ms - self._set_back_ms_max:
            self._last_ms = now_ms
            self._counter = _random_bits(_COUNTER_BITS - 1)  # The top bit stays free for counting.
        else:
            self._counter += 1
        counter = self._counter
        # 48 bits of time, version 7, 12 bits of the counter, variant 2, its other 30 bits, a zero, and 31 random bits.
        high = self._last_ms << 16 | 0x7000 | counter >> 30
        low = 0b10 << 62 | (counter & 0x3FFF_FFFF) << 32 | _random_bits(_RANDOM_BITS)
        return (high << 64 | low).to_bytes(16)


def _random_bits(count: int) -> int:
    """Return up to 64 random bits from the kernel.

    With a seeded generator, a forked child would repeat its parent's IDs, and a user could predict a daemon's next IDs
    and take them before other users do.
    """
    return int.from_bytes(os.urandom(8)) >> 64 - count


_lock = threading.Lock()
_generator = IdGenerator()


def new_id() -> str:
    """Return a new ID string, greater than all earlier IDs from this process."""
    with _lock:
        digits = _generator.next(time.time()).hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def parse_full_id(task_id: object) -> str:
    """Return a full ID or UUID object as a string. Raises ApiError for anything else, such as "last" or a suffix."""
    text = str(task_id)
    if re.fullmatch(r"[0-9a-fA-F]{8}(-?)(?:[0-9a-fA-F]{4}\1){3}[0-9a-fA-F]{12}", text) is None:
        raise ApiError(404, "not_found", f"{text!r:.80} is not a full task ID; Client.find accepts short forms")
    return text
