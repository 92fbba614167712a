"""The errors of the clients: errors from the daemon, a daemon that cannot be reached, and tasks that did not succeed.

All are TaskdErrors: `message` says what was wrong and what to do. A wait that takes too long raises TimeoutError.
"""

from __future__ import annotations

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
        code: A stable word for programs, such as "not_found" or "overloaded".
        problem: What is wrong, for people. `message` has this and the advice.
        field: The part of the request that is wrong, if that is known.
        advice: What to do next, for people, unless `problem` already says it.
        details: Facts for programs. With the code "files_missing", "archives" has the names of the missing files.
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
        """The message. For an invalid request, it begins with the field that is wrong."""
        return f"{self.field}: {self.message}" if self.status == 400 and self.field else self.message


class ConnectionLost(NoDaemon):
    """The connection ended before the answer was complete. The request may or may not have been carried out."""

    default_advice = "see whether the daemon still answers: taskd status"


class TaskError(TaskdError):
    """A task did not succeed. This is the base class of TaskFailed, TaskCancelled, TaskTimedOut and TaskExpired.

    Args:
        message: How the task ended, for people.
        task_id: The id of the task.
        reason: The reason that the cluster has recorded. It can be empty.
    """

    code = "task"

    def __init__(self, message: str, task_id: str, reason: str = "") -> None:
        super().__init__(message)
        self.task_id = task_id
        self.reason = reason


class TaskFailed(TaskError):
    """A task failed. Each argument is also an attribute.

    Args:
        message: How the task ended, for people.
        task_id: The id of the task.
        reason: The reason that the cluster has recorded. It can be empty.
        error_type: The class name of the exception that the handler raised.
        error_message: The message of that exception.
        traceback: Its traceback in the worker.
        exit_code: The exit code of a command.
        signal: The number of the signal that ended the process.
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
    """A task was cancelled. The arguments and attributes are those of TaskError."""

    code = "task_cancelled"


class TaskTimedOut(TaskError):
    """A task ran longer than its `timeout`. The arguments and attributes are those of TaskError."""

    code = "task_timed_out"


class TaskExpired(TaskError):
    """A task had not started when its `deadline` passed. The arguments and attributes are those of TaskError."""

    code = "task_expired"
