"""Every error that a user or another node can be shown: a stable code, an HTTP status, and a text that says what to do.

Programs decide by `code`, `field` and `details`, never by the text. The docstring of a class is its default text.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

NO_DAEMON_EXIT_CODE = 3  # of a command that has ended with NoDaemon

NO_ANSWER_TYPE = "NoAnswer"  # The error of an HTTP call that was given up while its service had not answered.


class TaskdError(Exception):
    """Something went wrong inside taskd."""

    code: str = "internal"
    status: int = 500
    default_advice = ""  # goes with the default text

    def __init__(
        self,
        problem: str | None = None,
        *,
        field: str | None = None,
        advice: str = "",
        details: Mapping[str, Any] | None = None,
    ) -> None:
        """
        Args:
            problem: What is wrong, for people.
            field: The part of the request that is wrong, if that is known.
            advice: What to do next, for people. A program that does this by itself shows only `problem`.
            details: Facts for programs, as JSON. Each class names its keys. Any error may have `owner`, the user or
                address whose share is full, or `node`, another node that has caused the error (empty if its name
                is not known).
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
        return _restored, (type(self), self.args, self.__dict__)


def _restored(cls: type[TaskdError], args: tuple[object, ...], state: dict[str, object]) -> TaskdError:
    """Restore a pickled error. Process pools pickle the errors of their tasks."""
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
    """You may not do this: it takes a member of the group taskd-admin, or a token with the role admin."""

    code = "forbidden"
    status = 403


class NotFound(TaskdError):
    """Not found."""

    code = "not_found"
    status = 404


class DirectoryGone(NotFound):
    """The worker of the task does not have its directory."""

    code = "directory_gone"


class FilesDeleted(NotFound):
    """These files were deleted by `taskd clean`, or because they were old and their room was needed."""

    code = "files_deleted"


class MethodNotAllowed(TaskdError):
    """This path does not support this method."""

    code = "method_not_allowed"
    status = 405


class Ambiguous(TaskdError):
    """Several task ids end in these characters, or several Slurm jobs have this number."""

    code = "ambiguous"
    status = 409
    default_advice = "give more of the id"


class Conflict(TaskdError):
    """The state of the task does not allow this."""

    code = "conflict"
    status = 409


class WorkerUnreachable(Conflict):
    """The directory of the task is on a worker that is off, or cannot read it."""

    code = "worker_unreachable"


class FilesMissing(Conflict):
    """The leader does not have files that this task names."""

    code = "files_missing"

    def __init__(self, archives: Sequence[str]) -> None:
        """`details["archives"]` has the names of the archives to upload."""
        problem = f"the leader lacks files of this task: {short_list(archives, 1)}"
        super().__init__(
            problem,
            advice="sent files are deleted after finished_age_max, and by `taskd clean`: send them again",
            details={"archives": list(archives)},
        )


class TooSlow(TaskdError):
    """The rest of the request did not arrive in time."""

    code = "too_slow"
    status = 408


class TooLarge(TaskdError):
    """The request is larger than the limit."""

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
    default_advice = "submit many tasks in one request, and slow down"


class NoLeader(TaskdError):
    """No scheduler leads at the moment."""

    code = "no_leader"
    status = 503
    default_advice = "try again in a few seconds, or see `taskd cluster status`"


class Unavailable(TaskdError):
    """This part of the cluster does not answer at the moment."""

    code = "unavailable"
    status = 503


class Stopping(Unavailable):
    """This daemon is stopping."""

    default_advice = "ask again"


class DiskHangs(Unavailable):
    """A disk does not answer."""


class DirectoryHangs(Unavailable):
    """The directory of users does not answer."""


class DiskFull(TaskdError):
    """The scheduler's disk is nearly full: no new tasks are taken until space is free again."""

    code = "disk_full"
    status = 507


class NoDaemon(TaskdError):
    """No taskd daemon answers on this machine."""

    code = "no_daemon"  # details: `is_denied`, if the socket is forbidden or the certificate is not the expected one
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


def message_in(answer: Mapping[str, Any]) -> str:
    """The text for people in the JSON of an error answer: the problem and the advice."""
    error = answer["error"]
    return TaskdError(str(error["message"]), advice=str(error.get("advice", ""))).message


def describe(error: Exception) -> str:
    """An error as the end of a sentence for users."""
    if isinstance(error, OSError) and error.strerror:
        name = error.filename.decode(errors="replace") if isinstance(error.filename, bytes) else error.filename
        return f"{name}: {error.strerror}" if name else error.strerror
    return error.message if isinstance(error, TaskdError) else str(error) or type(error).__name__
