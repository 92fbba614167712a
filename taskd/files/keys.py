"""The keys with which tasks use files.sock. The user of a task may have no other access to this socket."""

from __future__ import annotations

import hmac
from typing import NamedTuple


class TaskRights(NamedTuple):
    """A key allows storing results, which are charged to `owner`. It does not allow reading: the worker does that."""

    owner: str
    origin: str


def task_key(secret: str, owner: str, origin: str) -> str:
    """A key for these rights, signed with the daemon's secret."""
    rights = f"{owner.encode().hex()}.{origin}"
    return f"{rights}.{_signature(secret, rights)}"


def rights_of(secret: str, key: str) -> TaskRights | None:
    """The rights in a key; None if it was not made with this secret."""
    rights, _, signature = key.rpartition(".")
    if not key.isascii() or not hmac.compare_digest(signature, _signature(secret, rights)):
        return None
    owner, origin = rights.split(".")
    return TaskRights(bytes.fromhex(owner).decode(), origin)


def _signature(secret: str, rights: str) -> str:
    return hmac.digest(secret.encode(), rights.encode(), "sha256").hex()
