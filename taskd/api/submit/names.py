"""Validates user-supplied names of task types, queues and limits."""

import re

from taskd.errors import InvalidRequest
from taskd.util.formats.limits import LIMIT_MAX

NAME_CHARS_MAX = 255
OWNER_LIMIT_PREFIX = "own/"  # Marks a limit that is private to one owner.
_NAME_CACHE_SIZE = 4096
_NAME = re.compile(r"[^\s,\x00-\x1f\x7f](?:[^,\x00-\x1f\x7f]*[^\s,\x00-\x1f\x7f])?")

validated_names: set[str] = set()  # A cache: thousands of tasks share a few names.


def check_name(name: str, field: str) -> None:
    """Raise InvalidRequest if a type, queue or limit name is invalid. Valid names are cached in `validated_names`."""
    if _NAME.fullmatch(name) is None or not name.isprintable() or len(name) > NAME_CHARS_MAX:
        raise InvalidRequest(f"{name!r}: use printable characters, and no commas", field=field)
    if len(validated_names) >= _NAME_CACHE_SIZE:
        validated_names.clear()
    validated_names.add(name)


def parse_limits(texts: tuple[str, ...], owner: str) -> dict[str, int]:
    """Parse a task's concurrency limits, such as "matlab:5". Raises InvalidRequest.

    "own/scan" becomes "own/alice/scan", which no other owner can refer to.
    """
    limits: dict[str, int] = {}
    for index, text in enumerate(texts):
        field = f"limits[{index}]"
        name, colon, count = text.rpartition(":")
        if name.startswith(OWNER_LIMIT_PREFIX):
            name = _qualify_owner_limit(name.removeprefix(OWNER_LIMIT_PREFIX), owner, field)
        if name in limits:
            raise InvalidRequest(f"{text!r} appears twice", field=field)
        has_count = colon and count.isascii() and count.isdigit()
        if not has_count or not 1 <= int(count) <= LIMIT_MAX:
            raise InvalidRequest(
                f"{text!r} must look like matlab:2, with a number from 1 to {LIMIT_MAX:,}", field=field
            )
        check_name(name, field)
        limits[name] = int(count)
    return limits


def _qualify_owner_limit(name: str, owner: str, field: str) -> str:
    """Return the full name of a per-user concurrency limit, such as "own/alice/scan". Raises InvalidRequest."""
    if not name or "/" in name:  # A slash would let the name overlap with another owner's limits.
        raise InvalidRequest(
            f"a per-user limit must look like {OWNER_LIMIT_PREFIX}scan:2, with only one slash", field=field
        )
    return f"{OWNER_LIMIT_PREFIX}{owner}/{name}"
