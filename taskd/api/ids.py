"""Reads task ids, and makes ids for requests that may be sent twice.

An id is a UUIDv7 (RFC 9562). Its first 48 bits are the time in milliseconds, so ids sort by age.
"""

from __future__ import annotations

from hashlib import blake2s

from taskd.core.tasks.id_times import KEY_WINDOW_MS
from taskd.errors import InvalidRequest

FUTURE_S_MAX = 3600.0  # How far a client's own id may be ahead of the leader's clock.

KEY_AGE_MS = 24 * 3600 * 1000  # An Idempotency-Key is remembered for at least this long.

_HYPHENS = slice(8, 24, 5)
_VERSION_7 = 0x70
_VARIANT = 0x80
_LOW_BITS = (1 << 62) - 1  # Mask for the bits below the variant, in the second half of an id.
# Version 0.11 derived other ids from a key. They are still looked up, so that its keys survive an upgrade.
_OLD_WINDOW_MS = 15 * 60 * 1000
_OLD_INDEX_BITS = 17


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


def keyed_id(digest: bytes, now_utc: float) -> bytes:
    """The id of the first task for an Idempotency-Key that is first used now.

    Keys are not stored. The id is a UUIDv7 with the start of the current window as its time, and a hash as its random
    bits, so every scheduler derives the same id. `digest` is a hash of the user and the key that only schedulers can
    compute, so a user cannot predict an id, even from the ids of another window.
    """
    return _keyed_id_in(digest, int(now_utc * 1000) // KEY_WINDOW_MS)


def earlier_keyed_ids(digest: bytes, now_utc: float) -> list[bytes]:
    """All ids that the first task can have if this key is still remembered."""
    ids = [_keyed_id_in(digest, window) for window in _windows(KEY_WINDOW_MS, now_utc)]
    return ids + [_old_keyed_id_in(digest, window) for window in _windows(_OLD_WINDOW_MS, now_utc)]


def _windows(window_ms: int, now_utc: float) -> range:
    """The windows of the last day, newest first, and those that a leader with a fast clock may have used."""
    now_ms = int(now_utc * 1000)
    first = max(0, now_ms - KEY_AGE_MS) // window_ms
    last = (now_ms + int(FUTURE_S_MAX * 1000)) // window_ms
    return range(last, first - 1, -1)


def _keyed_id_in(digest: bytes, window: int) -> bytes:
    hashed = int.from_bytes(blake2s(digest + window.to_bytes(8)).digest()[:10])
    return _version_7(window * KEY_WINDOW_MS, hashed & 0xFFF, hashed >> 12)


def _old_keyed_id_in(digest: bytes, window: int) -> bytes:
    hashed = int.from_bytes(blake2s(digest + window.to_bytes(8)).digest()[:8])
    return _version_7(window * _OLD_WINDOW_MS, hashed & 0xFFF, hashed >> 12 << _OLD_INDEX_BITS)


def _version_7(time_ms: int, high_bits: int, low_bits: int) -> bytes:
    high = time_ms << 16 | _VERSION_7 << 8 | high_bits
    return (high << 64 | _VARIANT << 56 | low_bits & _LOW_BITS).to_bytes(16)
