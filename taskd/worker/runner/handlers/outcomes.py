"""Converts a handler's return value or exception into its attempt's report."""

import signal
from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from taskd.client.handler import declaration as declaring
from taskd.client.handler import hints
from taskd.client.handler.declaration import Handler, Retry
from taskd.client.handler.hints import InvalidParams
from taskd.core.tasks.spec import RESULT_BYTES_MAX, ErrorInfo, Outcome, Report, error_info
from taskd.util.formats.json_form import class_name, to_json

FRAMES_MAX = 100  # A traceback keeps only its last frames.
_RUNNER_DIRECTORY = __file__.rpartition("/")[0]
# These files and those in _RUNNER_DIRECTORY call the handler's code.
_RUNNER_FILES = (declaring.__file__, hints.__file__)


class Terminated(BaseException):
    """Raised inside a handler whose task was cancelled or timed out."""

    def __str__(self) -> str:
        return "the handler was interrupted at this point"


class UnusableResult(Exception):
    """A handler's return value cannot be used as its task's result."""

    def __init__(self, error_type: str, message: str) -> None:
        super().__init__(message)
        self.report = Report(error=error_info(error_type, message))


def result_json(value: Any) -> bytes:
    """Encode a handler's return value as JSON. Raises UnusableResult if that fails or the JSON is too large."""
    try:
        result = to_json(value, "result", is_result=True)
    except Exception as error:  # Encoding can run the returned object's code.
        message = f"the handler returned {class_name(type(value))}, which cannot be sent: {_safe_str(error)}"
        raise UnusableResult(type(error).__name__, message) from None
    return check_result_size(result)


def check_result_size(result: bytes) -> bytes:
    """Return `result` unchanged, or raise UnusableResult if it is too large."""
    if len(result) > RESULT_BYTES_MAX:
        message = f"the handler returned {len(result)} bytes of JSON; {RESULT_BYTES_MAX} are allowed"
        raise UnusableResult("ResultTooLarge", message)
    return result


def describe_failure(error: BaseException, handler: Handler | None) -> tuple[Outcome, Report]:
    """Return the outcome and report for a call that raised `error`. The caller adds the output.

    `Retry` sets the delay before the next attempt. An error not covered by the handler's `retry_on` is final.
    """
    report = error.report if isinstance(error, UnusableResult) else Report(error=describe_error(error))
    if isinstance(error, Terminated):
        return Outcome.SIGNAL, replace(report, signal=signal.SIGTERM)
    causes = list(_flatten_groups(error))
    if retries := [cause for cause in causes if isinstance(cause, Retry)]:
        return Outcome.EXCEPTION, replace(report, retry_after_s=retries[0].after_s)
    retry_on = handler.retry_on if handler is not None else None
    is_final = retry_on is not None and not any(isinstance(cause, retry_on) for cause in causes)
    return Outcome.EXCEPTION, replace(report, is_final=is_final)


def is_exit_request(error: BaseException) -> bool:
    """Whether a handler called `sys.exit`, which may have left the process in a state unfit for later calls."""
    return any(isinstance(cause, SystemExit) for cause in _flatten_groups(error))


def _flatten_groups(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and all those nested in it, such as the errors of an `asyncio.TaskGroup`."""
    pending = [error]  # No recursion, because groups can be nested to any depth.
    while pending:
        yield (exception := pending.pop())
        if isinstance(exception, BaseExceptionGroup):
            pending += reversed(exception.exceptions)


def describe_error(error: BaseException) -> ErrorInfo:
    """Describe an exception for a report. InvalidParams gets no traceback, because the handler has not run."""
    traceback = "" if isinstance(error, InvalidParams) else _format_traceback(error)
    return error_info(type(error).__name__, _safe_str(error), traceback)


def _format_traceback(error: BaseException) -> str:
    """Format the traceback from the handler's first frame, dropping taskd's and the event loop's frames."""
    import traceback  # noqa: PLC0415  # Most processes never need it.

    frames = frame = error.__traceback__
    while frame is not None:
        code = frame.tb_frame.f_code
        is_taskd_frame = code.co_filename in _RUNNER_FILES or code.co_filename.startswith(_RUNNER_DIRECTORY)
        if is_taskd_frame and code.co_name != "_on_term":  # That signal handler runs below the handler's frames.
            frames = frame.tb_next
        frame = frame.tb_next
    try:
        return "".join(traceback.format_exception(type(error), error, frames, limit=-FRAMES_MAX))
    except Exception:  # The user's exception cannot be formatted.
        return ""


def _safe_str(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return "(the error cannot be shown)"
