"""Parses task IDs, and generates deterministic IDs for requests that may be sent twice.

An ID is a UUIDv7 (RFC 9562). Its first 48 bits are the time in milliseconds, so IDs sort by age.
"""

from hashlib import blake2s

from taskd.core.tasks.id_times import KEY_WINDOW_MS
from taskd.errors import InvalidRequest

FUTURE_S_MAX = 3600.0  # How far a client-supplied ID may be ahead of the leader's clock.

KEY_AGE_MS = 24 * 3600 * 1000  # An Idempotency-Key is valid for at least this long.

_HYPHENS = slice(8, 24, 5)
_VERSION_7 = 0x70
_VARIANT = 0x80
_LOW_BITS = (1 << 62) - 1  # Mask for the bits below the variant, in the second half of an ID.
# Version 0.11 derived different IDs from a key. They are still looked up, so that its keys survive an upgrade.
_OLD_WINDOW_MS = 15 * 60 * 1000
_OLD_INDEX_BITS = 17


def parse_id(text: str) -> bytes | None:
    """Parse a UUID, with or without hyphens, into 16 bytes. Return None if the text is not a UUID."""
    if len(text) == 36 and text[_HYPHENS] == "----":
        text = text.replace("-", "")
    if len(text) != 32:
        return None
    try:
        task_id = bytes.fromhex(text)
    except ValueError:
        return None
    return task_id if len(task_id) == 16 else None  # fromhex skips whitespace


def parse_client_id(text: str, now_utc: float, field: str) -> bytes:
    """Parse a client-supplied ID.

    Raises InvalidRequest if it is not a recent UUIDv7, because lists, pagination and the database rely on ID order.
    """
    task_id = parse_id(text)
    if task_id is None or not _is_version_7(task_id):
        raise InvalidRequest(
            f"{text!r} is not a time-ordered UUID (version 7): omit `id` to have one generated. "
            "To make resubmitting safe, send an Idempotency-Key header",
            field=field,
        )
    if _is_far_in_future(task_id, now_utc):
        problem = "the clock that generated this ID is more than an hour ahead of the leader's: set the client's clock"
        raise InvalidRequest(problem, field=field)
    return task_id


def _is_version_7(task_id: bytes) -> bool:
    return task_id[6] & 0xF0 == _VERSION_7 and task_id[8] & 0xC0 == _VARIANT


def _is_far_in_future(task_id: bytes, now_utc: float) -> bool:
    return int.from_bytes(task_id[:6]) > (now_utc + FUTURE_S_MAX) * 1000


class RequestIds:
    """The IDs of the tasks that one request creates, counting up from `first_id`.

    The node that received the request generates `first_id`, so if the next leader handles the same request again, it
    creates the same tasks instead of duplicates.
    """

    def __init__(self, first_id: bytes, now_utc: float) -> None:
        """Start the sequence of task IDs at `first_id`, which the node that received the request generated.

        Raises InvalidRequest if it is not a UUIDv7, or if that node's clock is far ahead of `now_utc`.
        """
        if len(first_id) != 16 or not _is_version_7(first_id):
            raise InvalidRequest("another node relayed this request with an invalid ID")
        if _is_far_in_future(first_id, now_utc):
            raise InvalidRequest(
                "the clock of the node that received the request is more than an hour ahead of the leader's"
            )
        self._high = first_id[:8]
        self._low = int.from_bytes(first_id[8:]) & _LOW_BITS

    def id(self, index: int) -> bytes:
        """Return the ID of the task at this index: `first_id` plus `index`, with the UUID variant bits intact."""
        return self._high + (_VARIANT << 56 | self._low + index & _LOW_BITS).to_bytes(8)


def run_ids(digest: bytes, at_utc: float) -> RequestIds:
    """Return the task IDs for a scheduled run: UUIDv7s with the run's time, and `digest` as the random bits.

    Every leader computes the same IDs for a run. Only schedulers know the digest, so users cannot claim future IDs.
    """
    version_byte = _VERSION_7 | (digest[0] & 0xF)
    variant_byte = _VARIANT | (digest[2] & 0x3F)
    bits = bytes((version_byte, digest[1], variant_byte))
    return RequestIds(round(at_utc * 1000).to_bytes(6) + bits + digest[3:10], at_utc)


def keyed_id(digest: bytes, now_utc: float) -> bytes:
    """Return the first task's ID for an Idempotency-Key that is used for the first time now.

    Keys are not stored. The ID is a UUIDv7 with the start of the current window as its time and a hash as its random
    bits, so every scheduler derives the same ID. `digest` is a hash of the user and the key that only schedulers can
    compute, so a user cannot predict an ID, even from the IDs of another window.
    """
    return _keyed_id_in(digest, int(now_utc * 1000) // KEY_WINDOW_MS)


def candidate_keyed_ids(digest: bytes, now_utc: float) -> list[bytes]:
    """Return every ID that the first task could have if this key was used before and has not expired."""
    ids = [_keyed_id_in(digest, window) for window in _windows(KEY_WINDOW_MS, now_utc)]
    return ids + [_old_keyed_id_in(digest, window) for window in _windows(_OLD_WINDOW_MS, now_utc)]


def _windows(window_ms: int, now_utc: float) -> range:
    """Return the time windows in which an unexpired Idempotency-Key may first have been used, latest first.

    A task ID derives from the key and its window's number, so a repeated request must be looked up in each. They cover
    the last day, plus the future windows that a leader with a fast clock may have used.
    """
    now_ms = int(now_utc * 1000)
    first = max(0, now_ms - KEY_AGE_MS) // window_ms
    last = (now_ms + int(FUTURE_S_MAX * 1000)) // window_ms
    return range(last, first - 1, -1)


def _keyed_id_in(digest: bytes, window: int) -> bytes:
    """Derive a task ID from an Idempotency-Key's digest and the number of the time window of its first use."""
    hashed = int.from_bytes(blake2s(digest + window.to_bytes(8)).digest()[:10])
    return _build_uuid7(window * KEY_WINDOW_MS, hashed & 0xFFF, hashed >> 12)


def _old_keyed_id_in(digest: bytes, window: int) -> bytes:
    """Derive a task ID from an Idempotency-Key's digest as version 0.11 did, so that its keys survive an upgrade."""
    hashed = int.from_bytes(blake2s(digest + window.to_bytes(8)).digest()[:8])
    return _build_uuid7(window * _OLD_WINDOW_MS, hashed & 0xFFF, hashed >> 12 << _OLD_INDEX_BITS)


def _build_uuid7(time_ms: int, high_bits: int, low_bits: int) -> bytes:
    high = time_ms << 16 | _VERSION_7 << 8 | high_bits
    return (high << 64 | _VARIANT << 56 | low_bits & _LOW_BITS).to_bytes(16)
