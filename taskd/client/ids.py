"""Task ids (UUIDv7, RFC 9562). The client makes them, so that a submission that is sent twice makes one task."""

from __future__ import annotations

import os
import threading
import time

# An id consists of the milliseconds, a counter with a random start, and random bits. The counter keeps the tasks of one
# submission in order; the random bits make the ids of two processes differ.
_COUNTER_BITS = 42
_TAIL_BITS = 32

_lock = threading.Lock()
_last_ms = 0
_counter = 0


def new_id() -> str:
    """A new id as text, greater than all earlier ids of this process."""
    global _last_ms, _counter
    now_ms = time.time_ns() // 1_000_000
    noise = int.from_bytes(os.urandom(9))
    with _lock:
        if now_ms > _last_ms:
            _last_ms = now_ms
            _counter = noise >> _TAIL_BITS & (1 << _COUNTER_BITS - 2) - 1  # The upper bits are free for counting.
        else:
            _counter += 1
        counter = _counter
        last_ms = _last_ms
    digits = (
        f"{last_ms:012x}7{counter >> 30:03x}{0b10 << 30 | counter & 0x3FFF_FFFF:08x}{noise & (1 << _TAIL_BITS) - 1:08x}"
    )
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"
