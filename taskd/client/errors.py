"""Client exceptions: daemon errors, an unreachable daemon, and unsuccessful tasks.

All are TaskdErrors, whose `message` explains what went wrong and what to do. A wait that times out raises TimeoutError.
"""

from collections.abc import Mapping
from typing import Any

from taskd.errors import NoDaemon, ProtocolError, TaskdError

__all__ = [
    "ApiError",
    "ConnectionLost",
    "NoDaemon",
    "ProtocolError",
    "TaskCancelled",
    "TaskError",
    "TaskExpired",
    "TaskFailed",
    "TaskTimedOut",
    "TaskdError",
]


class ApiError(TaskdError):
    """The daemon rejected a request.

    Args:
        status: The HTTP status.
        code: A stable, machine-readable error code, such as "not_found" or "overloaded".
        problem: A human-readable description of the error. `message` combines it with the advice.
        field: The invalid request field, if known.
        advice: What to do next, unless `problem` already covers it.
        details: Machine-readable details. For the code "files_missing", "archives" lists the missing files.
    """

    def __init__(
        self,
        status: int,
        code: str,
        problem: str,
        field: str | None = None,
        advice: str = "",
        details: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(problem, field=field, advice=advice, details=details)
        self.status = status
        self.code = code

    def __str__(self) -> str:
        """Return the message, prefixed with the offending field if the request was invalid."""
        return f"{self.field}: {self.message}" if self.status == 400 and self.field else self.message


class ConnectionLost(NoDaemon):
    """The connection closed before the response was complete. The request may or may not have taken effect."""

    default_advice = "check that the daemon is still responding: taskd status"


class TaskError(TaskdError):
    """A task did not succeed. Base class of TaskFailed, TaskCancelled, TaskTimedOut and TaskExpired.

    Args:
        message: A human-readable description of the outcome.
        task_id: The task's ID.
        reason: The reason recorded by the cluster. May be empty.
    """

    code = "task"

    def __init__(self, message: str, task_id: str, reason: str = "") -> None:
        super().__init__(message)
        self.task_id = task_id
        self.reason = reason


class TaskFailed(TaskError):
    """A task failed. Each argument is also an attribute.

    Args:
        message: A human-readable description of the outcome.
        task_id: The task's ID.
        reason: The reason recorded by the cluster. May be empty.
        error_type: The class name of the exception that the handler raised.
        error_message: That exception's message.
        traceback: That exception's traceback on the worker.
        exit_code: The command's exit code.
        signal: The number of the signal that killed the process.
    """

    code = "task_failed"

    def __init__(
        self,
        message: str,
        task_id: str,
        reason: str = "",
        *,
        error_type: str = "",
        error_message: str = "",
        traceback: str = "",
        exit_code: int | None = None,
        signal: int | None = None,
    ) -> None:
        super().__init__(message, task_id, reason)
        self.error_type = error_type
        self.error_message = error_message
        self.traceback = traceback
        self.exit_code = exit_code
        self.signal = signal
        if traceback:
            self.add_note(f"In the worker:\n{traceback.rstrip()}")


class TaskCancelled(TaskError):
    """A task was cancelled. Has the same arguments and attributes as TaskError."""

    code = "task_cancelled"


class TaskTimedOut(TaskError):
    """A task ran longer than its `timeout`. Has the same arguments and attributes as TaskError."""

    code = "task_timed_out"


class TaskExpired(TaskError):
    """A task did not start before its `deadline`. Has the same arguments and attributes as TaskError."""

    code = "task_expired"
