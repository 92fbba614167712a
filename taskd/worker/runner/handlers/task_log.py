"""Sends the records of `logging` to the output of the running task, and to the worker's log."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable

from taskd.core.tasks.spec import Report, encodable
from taskd.util.system.running_task import handler_call
from taskd.worker.runner.handlers.messages import TEXT_CHARS_MAX, Logged

LINE_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"


def lower_root_level() -> None:
    """Let records of the level INFO pass. Call this before the application is loaded, which may set another level."""
    logging.getLogger().setLevel(logging.INFO)


class TaskLog(logging.Handler):
    """A handler for the root logger. Add it after the application is loaded, or `logging.basicConfig` does nothing.

    In a shared process, stderr goes to the worker's log too. So records are not also printed there.
    """

    def __init__(self, send: Callable[[Logged], None], *, is_shared: bool = False) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter(LINE_FORMAT))
        self._send = send
        self._is_shared = is_shared

    def emit(self, record: logging.LogRecord) -> None:
        """Print a record to the task's stderr, unless it would appear twice, and send it to the worker's log."""
        try:
            if not (self._is_shared or _is_printed_elsewhere(record)):
                sys.stderr.write(f"{self.format(record)}\n")
            error = record.exc_info[1] if record.exc_info else None
            text = record.getMessage() if error is None else f"{record.getMessage()} ({type(error).__name__}: {error})"
            self._forward(record.levelno, record.name, text)
        except Exception:
            self.handleError(record)

    def report_failure(self, report: Report) -> None:
        """Write to the worker's log that the running call has failed."""
        if report.error is not None:
            self._forward(logging.WARNING, "", f"{report.error.type}: {report.error.message}")

    def _forward(self, level: int, logger: str, text: str) -> None:
        """Send a record to the worker's log, with the task id and the handler of the running call, if any."""
        describe = handler_call.get(None)
        call = describe() if describe is not None else None
        task_id = call.task_id if call is not None else ""
        handler = call.type if call is not None else ""
        self._send(Logged(level, encodable(logger[:255]), encodable(text[:TEXT_CHARS_MAX]), task_id, handler))


def _is_printed_elsewhere(record: logging.LogRecord) -> bool:
    """Whether a handler of the application writes this record to the task's output."""
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        for handler in logger.handlers:
            is_console = isinstance(handler, logging.StreamHandler) and handler.stream in (sys.stdout, sys.stderr)
            if is_console and record.levelno >= handler.level and handler.filter(record):
                return True
        logger = logger.parent
    return False
