"""The time in the id of a task: the first 48 bits are the milliseconds, UTC, at which the id was made.

An id that is derived from an idempotency key must be the same on every scheduler, so its time is rounded down to the
start of a window. Lists order such *keyed* tasks by their submission time instead.
"""

from __future__ import annotations

from taskd.core.tasks.arrays import is_entry
from taskd.protocol.messages import TaskRow

# About 15 minutes. It is a multiple of 2**16, so that a database can recognize a keyed id by two zero bytes.
KEY_WINDOW_MS = 14 << 16
KEYED_MARKER = b"\0\0"
KEYED_MARKER_OFFSET = 4
TIME_PART_BYTES = 8  # The first half of an ID or list position.
POSITION_UNITS_PER_S = 1000 << 16


def is_keyed(task_id: bytes) -> bool:
    """Whether the time in this id may have been rounded. It is harmless that some other ids match by chance."""
    return task_id.startswith(KEYED_MARKER, KEYED_MARKER_OFFSET) and not is_entry(task_id)


def list_position(row: TaskRow) -> bytes:
    """The sort key of a task in lists: 16 bytes that are comparable with ids. The stores compute the same in SQL.

    For a keyed task, it is the submission time in units of 2**-16 ms, followed by the second half of the id, which
    counts the tasks of one submission. For other tasks, it is the id.
    """
    if not is_keyed(row.id):
        return row.id
    return int(row.submitted_s * POSITION_UNITS_PER_S).to_bytes(TIME_PART_BYTES) + row.id[TIME_PART_BYTES:]


def last_id_of(time_utc: float) -> bytes:
    """The highest id that can have been made until this time."""
    time_ms = int(min(max(time_utc, 0.0) * 1000, (1 << 48) - 1))
    return time_ms.to_bytes(6) + b"\xff" * 10
