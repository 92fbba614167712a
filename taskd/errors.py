"""Errors reported to users and other nodes. Each has a stable code, an HTTP status and an actionable message.

Clients should branch on `code`, `field` and `details`, never on the message. A class's docstring is its default
message.
"""

from collections.abc import Mapping, Sequence
from typing import Any

NO_DAEMON_EXIT_CODE = 3  # exit code of a command that fails with NoDaemon

NO_RESPONSE_TYPE = "NoAnswer"  # Error type of an HTTP call that was abandoned before the service responded.
INVALID_RESPONSE_TYPE = "InvalidResponse"  # Error type of an HTTP call whose 2xx response is not evidently a success.


class TaskdError(Exception):
    """Something went wrong inside taskd."""

    code: str = "internal"
    status: int = 500
    default_advice = ""  # used only with the default message

    def __init__(
        self,
        problem: str | None = None,
        *,
        field: str | None = None,
        advice: str = "",
        details: Mapping[str, Any] | None = None,
    ) -> None:
        """Create an error.

        Args:
            problem: Human-readable description of the error.
            field: The offending request field, if known.
            advice: Human-readable next step. A client that takes this step automatically shows only `problem`.
            details: Machine-readable JSON data; each subclass documents its keys. Any error may have `owner`, the user
                or address that exceeded its quota, or `node`, the other node that caused the error (empty if its name
                is unknown).
        """
        if problem is None:
            problem = " ".join((type(self).__doc__ or "").split())
            advice = advice or self.default_advice
        self.problem = problem
        self.field = field
        self.advice = advice
        self.details = dict(details or {})
        self.message = f"{problem.rstrip('.')}; {advice}" if advice else problem
        super().__init__(self.message)

    def __reduce__(self) -> tuple[object, ...]:
        return _unpickle, (type(self), self.args, self.__dict__)


def _unpickle(cls: type[TaskdError], args: tuple[object, ...], state: dict[str, object]) -> TaskdError:
    """Restore a pickled error without calling `__init__`. Process pools pickle the errors that their tasks raise."""
    error = cls.__new__(cls, *args)
    error.args = args
    error.__dict__.update(state)
    return error


class InvalidRequest(TaskdError):
    """The request is not valid."""

    code = "invalid"
    status = 400


class Unauthorized(TaskdError):
    """A token is required."""

    code = "unauthorized"
    status = 401


class Forbidden(TaskdError):
    """Permission denied: this requires membership in the taskd-admin group, or a token with the admin role."""

    code = "forbidden"
    status = 403


class NotFound(TaskdError):
    """Not found."""

    code = "not_found"
    status = 404


class DirectoryGone(NotFound):
    """The task's directory no longer exists on its worker."""

    code = "directory_gone"


class FilesDeleted(NotFound):
    """These files were deleted by `taskd clean`, or expired and were evicted to free disk space."""

    code = "files_deleted"


class MethodNotAllowed(TaskdError):
    """This path does not support this method."""

    code = "method_not_allowed"
    status = 405


class Ambiguous(TaskdError):
    """Several task IDs end with these characters, or several Slurm jobs have this number."""

    code = "ambiguous"
    status = 409
    default_advice = "specify more of the ID"


class Conflict(TaskdError):
    """The task's state does not allow this operation."""

    code = "conflict"
    status = 409


class WorkerUnreachable(Conflict):
    """The task's directory is on a worker that is offline or cannot read it."""

    code = "worker_unreachable"


class FilesMissing(Conflict):
    """The leader is missing files that this task references."""

    code = "files_missing"

    def __init__(self, archives: Sequence[str]) -> None:
        """`details["archives"]` lists the archives to upload."""
        problem = f"the leader is missing files for this task: {short_list(archives, 1)}"
        super().__init__(
            problem,
            advice="uploaded files are deleted after finished_age_max or by `taskd clean`: upload them again",
            details={"archives": list(archives)},
        )


class TooSlow(TaskdError):
    """The rest of the request did not arrive in time."""

    code = "too_slow"
    status = 408


class TooLarge(TaskdError):
    """The request exceeds the size limit."""

    code = "too_large"
    status = 413


class Overloaded(TaskdError):
    """Too many tasks or requests are waiting."""

    code = "overloaded"
    status = 429
    default_advice = "try again later"


class RateLimited(TaskdError):
    """Too many requests per second for one user."""

    code = "rate_limited"
    status = 429
    default_advice = "reduce the request rate, or submit tasks in batches"


class NoLeader(TaskdError):
    """The cluster currently has no leader."""

    code = "no_leader"
    status = 503
    default_advice = "try again in a few seconds, or see `taskd cluster status`"


class Unavailable(TaskdError):
    """This part of the cluster is not responding."""

    code = "unavailable"
    status = 503


class Stopping(Unavailable):
    """This daemon is stopping."""

    default_advice = "try again"


class DiskUnresponsive(Unavailable):
    """A disk is not responding."""


class UserDirectoryUnresponsive(Unavailable):
    """The user directory service is not responding."""


class DiskFull(TaskdError):
    """The scheduler's disk is nearly full: new tasks are rejected until space is freed."""

    code = "disk_full"
    status = 507


class NoDaemon(TaskdError):
    """No taskd daemon is responding on this machine."""

    code = "no_daemon"  # details: `is_denied`, if access to the socket is denied or the certificate does not match
    status = 503
    default_advice = "start one with `taskd start --role scheduler,worker`"


class ConfigError(TaskdError):
    """The configuration is not valid."""

    code = "config"


class AlreadyRunning(TaskdError):
    """Another daemon already uses this state directory."""

    code = "already_running"


class StoreError(TaskdError):
    """The database could not be read or written."""

    code = "store"


class DatabaseFull(StoreError):
    """The database disk is full. Nothing was written, so the operation can be retried."""


class DatabaseCorrupt(StoreError):
    """Part of the database is corrupt and cannot be read."""


class FilesCorrupt(TaskdError):
    """The stored files of a task do not match the data that was uploaded."""


class ProtocolError(TaskdError):
    """The peer violated the protocol."""

    code = "protocol"


class Refused(TaskdError):
    """The peer was rejected."""

    code = "refused"


def short_list(names: Sequence[str], limit: int) -> str:
    """Join the first `limit` names, adding an ellipsis if there are more: "a, b, …"."""
    ellipsis = ", …" if len(names) > limit else ""
    return ", ".join(names[:limit]) + ellipsis


def error_message_from_response(response: Mapping[str, Any]) -> str:
    """Return the human-readable message (problem and advice) of a JSON error response."""
    error = response["error"]
    return TaskdError(str(error["message"]), advice=str(error.get("advice", ""))).message


def describe(error: Exception) -> str:
    """Format an exception for use at the end of a user-facing message."""
    if isinstance(error, OSError) and error.strerror:
        name = error.filename.decode(errors="replace") if isinstance(error.filename, bytes) else error.filename
        return f"{name}: {error.strerror}" if name else error.strerror
    return error.message if isinstance(error, TaskdError) else str(error) or type(error).__name__
