"""Every error that a user or another node can be shown: a stable code, an HTTP status, and a text that says what to do.

The docstring of a class is its default text. `field` names the part of the request that is wrong, where one is.
"""

from __future__ import annotations

from collections.abc import Sequence


class TaskdError(Exception):
    """Something went wrong inside taskd."""

    code: str = "internal"
    status: int = 500

    def __init__(self, message: str | None = None, *, field: str | None = None) -> None:
        self.message = message if message is not None else " ".join((type(self).__doc__ or "").split())
        self.field = field
        super().__init__(self.message)


class InvalidRequest(TaskdError):
    """The request is not valid."""

    code = "invalid"
    status = 400


class Unauthorized(TaskdError):
    """A token is required."""

    code = "unauthorized"
    status = 401


class Forbidden(TaskdError):
    """You may not do this: it takes a member of the group taskd-admin, or a token with the role admin."""

    code = "forbidden"
    status = 403


class NotFound(TaskdError):
    """Not found."""

    code = "not_found"
    status = 404


class MethodNotAllowed(TaskdError):
    """This path does not support this method."""

    code = "method_not_allowed"
    status = 405


class Ambiguous(TaskdError):
    """Several task ids end in these characters, or several Slurm jobs have this number; give more of the id."""

    code = "ambiguous"
    status = 409


class Conflict(TaskdError):
    """The state of the task does not allow this."""

    code = "conflict"
    status = 409


class FilesMissing(Conflict):
    """The leader does not have files that this task names."""

    code = "files_missing"


class TooSlow(TaskdError):
    """The rest of the request did not arrive in time."""

    code = "too_slow"
    status = 408


class TooLarge(TaskdError):
    """The request is larger than the limit."""

    code = "too_large"
    status = 413


class Overloaded(TaskdError):
    """Too many tasks or requests are waiting; try again later."""

    code = "overloaded"
    status = 429


class RateLimited(TaskdError):
    """Too many requests per second for one user: submit many tasks in one request, and slow down."""

    code = "rate_limited"
    status = 429


class NoLeader(TaskdError):
    """No scheduler leads at the moment. Try again in a few seconds, or see `taskd cluster status`."""

    code = "no_leader"
    status = 503


class Unavailable(TaskdError):
    """This part of the cluster does not answer at the moment."""

    code = "unavailable"
    status = 503


class Stopping(Unavailable):
    """This daemon is stopping; ask again."""


class DiskHangs(Unavailable):
    """A disk does not answer."""


class DiskFull(TaskdError):
    """The scheduler's disk is nearly full: no new tasks are taken until space is free again."""

    code = "disk_full"
    status = 507


class NoDaemon(TaskdError):
    """No taskd daemon answers on this machine; start one with `taskd start --role scheduler,worker`."""

    code = "no_daemon"
    status = 503


class ConfigError(TaskdError):
    """The configuration is not valid."""

    code = "config"


class AlreadyRunning(TaskdError):
    """Another daemon already uses this state directory."""

    code = "already_running"


class StoreError(TaskdError):
    """The database could not be read or written."""

    code = "store"


class NoRoom(StoreError):
    """The disk of the database is full. Nothing was written, so the same can be tried again."""


class DatabaseDamaged(StoreError):
    """A part of the database cannot be read, and never will be."""


class FilesDamaged(TaskdError):
    """A stored copy of the files of a task does not have the bytes that were sent."""


class ProtocolError(TaskdError):
    """The peer violates the protocol."""

    code = "protocol"


class Refused(TaskdError):
    """The peer was refused."""

    code = "refused"


def short_list(names: Sequence[str], at_most: int) -> str:
    """The first `at_most` names for a message, with an ellipsis if there are more: "a, b, …"."""
    more = ", …" if len(names) > at_most else ""
    return ", ".join(names[:at_most]) + more
