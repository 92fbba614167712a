"""Keys that authorize tasks to use files.sock, which the task's user may otherwise have no access to."""

import hmac
import re
from typing import NamedTuple

from taskd.protocol.messages import AttemptKey

_TICKET = re.compile(r"([0-9a-f]{32})-[0-9a-f]{64}")


class TaskPermissions(NamedTuple):
    """What a task key grants: storing results, charged to `owner`. It grants no read access; the worker reads."""

    owner: str
    origin: str
    ticket: str = ""


def attempt_ticket(key: AttemptKey) -> str:
    """Return the token that proves that an upload belongs to this attempt.

    It is an HMAC keyed with the attempt's signature, which only the schedulers and the attempt's worker know.
    """
    return f"{key.task_id.hex()}-{hmac.digest(key.signature, key.fence.encode(), 'sha256').hex()}"


def task_id_from_ticket(ticket: str) -> bytes | None:
    """Return the task ID in a ticket, or None if the ticket is malformed."""
    match = _TICKET.fullmatch(ticket)
    return bytes.fromhex(match[1]) if match else None


def task_key(secret: str, owner: str, origin: str, attempt: AttemptKey | None = None) -> str:
    """Create the signed key that lets a task store results through files.sock, charged to `owner`.

    `origin` is the role of the node that received the submission. With `attempt`, the key also proves that uploads
    belong to that attempt.
    """
    permissions = f"{owner.encode().hex()}.{origin}"
    if attempt is not None:
        permissions += f".{attempt_ticket(attempt)}"
    return f"{permissions}.{_signature(secret, permissions)}"


def verify_task_key(secret: str, key: str) -> TaskPermissions | None:
    """Return the permissions in a key, or None if it was not signed with `secret`."""
    permissions, _, signature = key.rpartition(".")
    if not key.isascii() or not hmac.compare_digest(signature, _signature(secret, permissions)):
        return None
    owner, *other_fields = permissions.split(".")
    return TaskPermissions(bytes.fromhex(owner).decode(), *other_fields)


def _signature(secret: str, permissions: str) -> str:
    return hmac.digest(secret.encode(), permissions.encode(), "sha256").hex()
