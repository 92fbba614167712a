"""The time in the id of a task: the first 48 bits are the milliseconds, UTC, at which the id was made."""

from __future__ import annotations


def last_id_of(time_utc: float) -> bytes:
    """The highest id that can have been made until this time."""
    time_ms = int(min(max(time_utc, 0.0) * 1000, (1 << 48) - 1))
    return time_ms.to_bytes(6) + b"\xff" * 10
