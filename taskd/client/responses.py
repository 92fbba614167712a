"""Decodes daemon responses into `taskd.schema` classes, and defines Result, which can raise a task's error."""

import logging
from typing import Any

import msgspec
from msgspec.structs import replace

from taskd.client.arrays import short_id
from taskd.client.errors import ApiError, TaskCancelled, TaskError, TaskExpired, TaskFailed, TaskTimedOut
from taskd.errors import NO_RESPONSE_TYPE, Forbidden
from taskd.schema.cluster import ClusterView, Handlers, Nodes, Queues, QueueView
from taskd.schema.curves import TaskCurves
from taskd.schema.directories import Cleaned, DirectoryListing
from taskd.schema.schedules import ScheduleView
from taskd.schema.services import ServiceList
from taskd.schema.tasks import (
    Accepted,
    AffectedTasks,
    ErrorView,
    Explanation,
    OutputPart,
    TaskDetail,
    TaskPage,
    TaskResult,
)
from taskd.schema.usage import UsageReport


class Result(TaskResult, frozen=True):
    """The outcome of a task.

    Attributes:
        id: The task ID.
        state: "succeeded", "failed", "cancelled", "timed_out" or "expired". `Handle.results` also lists unfinished
            array tasks, with their current state.
        result: The value that the handler or the HTTP service returned.
        exit_code: The exit code of a command.
        signal: The number of the signal that killed the process.
        error: The type, message and traceback of the exception.
        reason: Why the task finished in this state. For a failed command, its last line on stderr.
        attempts: The number of the last attempt. Attempts that never launched are numbered too.
        provisional: Whether some scheduler is not known to have this result, and may bring a different one.
        name: The name of the task.
        index: For an array task, its index.
        array: For an array task, the array's ID.
        files: The archive of the files that a command returned: `name`, `bytes`, `count` and `data`.
        retried_as: The ID of this task's latest retry.
        warnings: The last attempt's warnings.
        parameters: For an array task: its named parameters, its line as "item", or its handler's params. All values are
            strings.
        seconds: How long the last attempt ran, including the attempts that it resumed; None if unknown.
        reason_code: A machine-readable reason: "dependency", "broken_workers", "administrator" (cancelled by someone
            other than its owner), or empty.
        memory_peak: The last attempt's peak memory usage in bytes; None if unknown.
        metrics: Only from `Handle.results`, and only for a command without a result: the latest numbers in its output.
            "NaN", "Infinity" and "-Infinity" are strings.
        worker_name: The worker of the last attempt. From `Handle.results`, only while the task is running.
        origins: With `resume`: what each attempt resumed from, except those with nothing to resume.
        snapshot: With `resume`, unless the task succeeded: the latest snapshot of its directory, and when it was
            `taken`.
        hidden: Whether this is another user's task, of which you may see only the state. `value` then raises.
    """

    @property
    def is_success(self) -> bool:
        """Whether the task succeeded."""
        return self.state == "succeeded"

    def value(self) -> Any:
        """Return the result of the task, or raise its error.

        Returns:
            The result in its JSON form: see `Handle.result`.

        Raises:
            TaskFailed: The task failed. For a handler, `traceback` has the traceback from the worker.
            TaskCancelled: The task was cancelled.
            TaskTimedOut: The task ran longer than its `timeout` option.
            TaskExpired: The task had not started by its `deadline`.
            ApiError: The task succeeded, but it belongs to another user, and its result is hidden.
        """
        error = self.exception()
        if error is not None:
            raise error
        if self.hidden:
            task = short_id(self.id, self.array, self.index)
            problem = f"task {task} belongs to another user; only its owner and administrators can see its result"
            raise ApiError(Forbidden.status, Forbidden.code, problem)
        return self.result

    def each(self, count: int) -> list[Result]:
        """Split the result of a task that made several calls, as with `Client.map(chunk=...)`.

        Args:
            count: The number of calls in the task.

        Returns:
            One result per call. If the task failed as a whole, each call has that failure.
        """
        if self.result is None:
            return [self] * count
        return [
            replace(self, state="succeeded", result=value, error=None)
            if is_ok
            else replace(self, state="failed", result=None, error=msgspec.convert(value, ErrorView))
            for is_ok, value in self.result["calls"]
        ]

    def exception(self) -> TaskError | None:
        """Build the task's error without raising it.

        Returns:
            The error that `value` raises. None if the task succeeded.
        """
        if self.is_success:
            return None
        subject = f"task {short_id(self.id, self.array, self.index)}" + (f" ({self.name})" if self.name else "")
        cause = f": {self.reason}" if self.reason else ""
        if self.reason_code == "administrator":
            return TaskCancelled(f"{subject} was {self.reason}", self.id, self.reason)
        if self.error is not None and self.error.type == NO_RESPONSE_TYPE:
            cause += f"; {self.error.message}"
        if self.state == "cancelled":
            return TaskCancelled(f"{subject} was cancelled{cause}", self.id, self.reason)
        if self.state == "timed_out":
            return TaskTimedOut(f"{subject} ran longer than its timeout{cause}", self.id, self.reason)
        if self.state == "expired":
            return TaskExpired(f"{subject} expired{cause}", self.id, self.reason)
        detail = self.error or ErrorView("")
        if detail.type:
            cause = f": {detail.type}: {detail.message}" if detail.message else f": {detail.type}"
        elif self.signal is not None:
            cause = f": killed by signal {self.signal}"
        elif self.exit_code is not None:
            cause = f": exit code {self.exit_code}{cause}"
        return TaskFailed(
            f"{subject} {self.state or 'failed'}{cause}",
            self.id,
            self.reason,
            error_type=detail.type,
            error_message=detail.message,
            traceback=detail.traceback,
            exit_code=self.exit_code,
            signal=self.signal,
        )


def decode_wait_line(line: bytes) -> Result:
    """Decode one line of a result stream. A line that is not a result, such as progress, gets an empty `state`."""
    try:
        return decode_result(line)
    except msgspec.ValidationError:
        if "state" in msgspec.json.decode(line):
            raise
        return Result(id="", state="")


def read_accepted(response: bytes) -> Accepted:
    """Decode the response to a submission, and log its warnings."""
    accepted = _decode_accepted(response)
    for warning in accepted.warnings:
        logging.getLogger("taskd").warning("%s", warning)
    return accepted


_decode_accepted = msgspec.json.Decoder(Accepted).decode
decode_affected = msgspec.json.Decoder(AffectedTasks).decode
decode_cleaned = msgspec.json.Decoder(Cleaned).decode
decode_cluster = msgspec.json.Decoder(ClusterView).decode
decode_curves = msgspec.json.Decoder(TaskCurves).decode
decode_detail = msgspec.json.Decoder(TaskDetail).decode
decode_explanation = msgspec.json.Decoder(Explanation).decode
decode_listing = msgspec.json.Decoder(DirectoryListing).decode
decode_services = msgspec.json.Decoder(ServiceList).decode
decode_handlers = msgspec.json.Decoder(Handlers).decode
decode_nodes = msgspec.json.Decoder(Nodes).decode
decode_output = msgspec.json.Decoder(OutputPart).decode
decode_page = msgspec.json.Decoder(TaskPage).decode
decode_queue = msgspec.json.Decoder(QueueView).decode
decode_queues = msgspec.json.Decoder(Queues).decode
decode_result = msgspec.json.Decoder(Result).decode
decode_schedule = msgspec.json.Decoder(ScheduleView).decode
decode_usage = msgspec.json.Decoder(UsageReport).decode
