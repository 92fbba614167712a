"""The keys with which tasks use files.sock. The user of a task may have no other access to this socket."""

from __future__ import annotations

import hmac
import re
from typing import NamedTuple

from taskd.protocol.messages import AttemptKey

_TICKET = re.compile(r"([0-9a-f]{32})-[0-9a-f]{64}")


class TaskRights(NamedTuple):
    """A key allows storing results, which are charged to `owner`. It does not allow reading: the worker does that."""

    owner: str
    origin: str
    ticket: str = ""


def attempt_ticket(key: AttemptKey) -> str:
    """Return the token by which an upload proves that it belongs to this attempt.

    It is an HMAC under the attempt's signature, which only the schedulers and the attempt's worker know.
    """
    return f"{key.task_id.hex()}-{hmac.digest(key.signature, key.fence.encode(), 'sha256').hex()}"


def task_of_ticket(ticket: str) -> bytes | None:
    """The id of the task; None if this text is not a ticket."""
    found = _TICKET.fullmatch(ticket)
    return bytes.fromhex(found[1]) if found else None


def task_key(secret: str, owner: str, origin: str, attempt: AttemptKey | None = None) -> str:
    """A key for these rights, signed with the daemon's secret."""
    rights = f"{owner.encode().hex()}.{origin}"
    if attempt is not None:
        rights += f".{attempt_ticket(attempt)}"
    return f"{rights}.{_signature(secret, rights)}"


def rights_of(secret: str, key: str) -> TaskRights | None:
    """The rights in a key; None if it was not made with this secret."""
    rights, _, signature = key.rpartition(".")
    if not key.isascii() or not hmac.compare_digest(signature, _signature(secret, rights)):
        return None
    owner, *others = rights.split(".")
    return TaskRights(bytes.fromhex(owner).decode(), *others)


def _signature(secret: str, rights: str) -> str:
    return hmac.digest(secret.encode(), rights.encode(), "sha256").hex()
