"""Reads task ids, and makes ids for requests that may be sent twice.

An id is a UUIDv7 (RFC 9562). Its first 48 bits are the time in milliseconds, so ids sort by age.
"""

from __future__ import annotations

from hashlib import blake2s

from taskd.errors import InvalidRequest

FUTURE_S_MAX = 3600.0  # How far a client's own id may be ahead of the leader's clock.

# An Idempotency-Key is remembered for a day. Task ids made from a key contain the quarter of an hour (the window) in
# which the key was first used. The leader at that time may have had a clock that was ahead of ours.
KEY_WINDOW_MS = 15 * 60 * 1000
KEY_WINDOWS = 97
KEY_WINDOWS_AHEAD = 4  # FUTURE_S_MAX, counted in windows.

_HYPHENS = slice(8, 24, 5)
_VERSION_7 = 0x70
_VARIANT = 0x80
_LOW_BITS = (1 << 62) - 1  # Mask for the bits below the variant, in the second half of an id.
_INDEX_BITS = 17  # Bits for a task's index in its submission. Above them, 57 bits of the key's digest keep keys apart.


def parse_id(text: str) -> bytes | None:
    """The 16 bytes of a UUID, with or without hyphens; None if the text is not a UUID."""
    if len(text) == 36 and text[_HYPHENS] == "----":
        text = text.replace("-", "")
    if len(text) != 32:
        return None
    try:
        task_id = bytes.fromhex(text)
    except ValueError:
        return None
    return task_id if len(task_id) == 16 else None  # fromhex skips blanks


def parse_own_id(text: str, now_utc: float, field: str) -> bytes:
    """An id that a client chose. Raises InvalidRequest if it is not a recent UUIDv7, because lists, pages and the
    database rely on the order of ids."""
    task_id = parse_id(text)
    if task_id is None or not _is_version_7(task_id):
        raise InvalidRequest(
            f"{text!r} is not a UUID of version 7; leave `id` out, or send an Idempotency-Key instead", field=field
        )
    if _is_far_in_future(task_id, now_utc):
        problem = "the clock that generated this id is more than an hour ahead of the leader's: set the client's clock"
        raise InvalidRequest(problem, field=field)
    return task_id


def _is_version_7(task_id: bytes) -> bool:
    return task_id[6] & 0xF0 == _VERSION_7 and task_id[8] & 0xC0 == _VARIANT


def _is_far_in_future(task_id: bytes, now_utc: float) -> bool:
    return int.from_bytes(task_id[:6]) > (now_utc + FUTURE_S_MAX) * 1000


class RequestIds:
    """The ids of the tasks that one request makes. They are counted from `first_id`, which the node that got the
    request has made. If the next leader answers the same request again, it makes the same tasks, not new ones."""

    def __init__(self, first_id: bytes, now_utc: float) -> None:
        """Raises InvalidRequest if the id is not valid, or if the clock that made it is far ahead of `now_utc`."""
        if len(first_id) != 16 or not _is_version_7(first_id):
            raise InvalidRequest("another node relayed this request with an invalid id")
        if _is_far_in_future(first_id, now_utc):
            raise InvalidRequest(
                "the clock of the node that received the request is more than an hour ahead of the leader's"
            )
        self._high = first_id[:8]
        self._low = int.from_bytes(first_id[8:]) & _LOW_BITS

    def id(self, index: int) -> bytes:
        """The id of the new task at this index: `first_id` plus `index`, with the UUID variant bits intact."""
        return self._high + (_VARIANT << 56 | self._low + index & _LOW_BITS).to_bytes(8)


def run_ids(digest: bytes, at_utc: float) -> RequestIds:
    """The ids for the tasks of a scheduled run: UUIDv7 with the time of the run, and `digest` as the random bits.

    So every leader computes the same ids for a run. Only schedulers know the digest, so users cannot take future ids.
    """
    version_byte = _VERSION_7 | (digest[0] & 0xF)
    variant_byte = _VARIANT | (digest[2] & 0x3F)
    bits = bytes((version_byte, digest[1], variant_byte))
    return RequestIds(round(at_utc * 1000).to_bytes(6) + bits + digest[3:10], at_utc)


class KeyedIds:
    """The ids for an Idempotency-Key. If a user sends the same key again within a day, the ids are the same.

    Keys are not stored. The ids are computed from the key and from the *window*, the quarter of an hour, in which it
    was first used. So a repeated request is recognised by looking for its first id in each window of the last day.

    If a first request is sent twice exactly when a window ends, both copies may be accepted.
    """

    def __init__(self, digest: bytes, now_utc: float) -> None:
        """`digest` is a hash of the user and the key.

        Only schedulers can compute it, so a user cannot predict an id, even from the ids of another window.
        """
        self._digest = digest
        self._window = int(now_utc * 1000) // KEY_WINDOW_MS
        self._first = self._first_id_in(self._window)

    def candidates(self) -> list[bytes]:
        """The id of the first task for each remembered window in which the key may have been used first."""
        first = max(0, self._window - KEY_WINDOWS + 1)
        last = self._window + KEY_WINDOWS_AHEAD
        return [self._first_id_in(window).to_bytes(16) for window in range(last, first - 1, -1)]

    def adopt(self, known: bytes) -> None:
        """Make all further ids from `known`, an id from `candidates` that belongs to an existing task."""
        self._first = int.from_bytes(known)

    def id(self, index: int) -> bytes:
        """The id of the task at this place in the submission."""
        assert index < 1 << _INDEX_BITS
        return (self._first | index).to_bytes(16)

    def _first_id_in(self, window: int) -> int:
        """The id of the first task, as an integer, if the key was first used in this window.

        It is a UUIDv7 with the start of the window as its time, and a hash as its random bits. The lowest bits are
        zero, to leave room for the index of a task.
        """
        hashed = int.from_bytes(blake2s(self._digest + window.to_bytes(8)).digest()[:8])
        high = window * KEY_WINDOW_MS << 16 | _VERSION_7 << 8 | hashed & 0xFFF
        low = _VARIANT << 56 | (hashed >> 12 & (1 << (62 - _INDEX_BITS)) - 1) << _INDEX_BITS
        return high << 64 | low
