"""Routes `logging` records to the running task's output and to the worker's log."""

import logging
import sys
from collections.abc import Callable

from taskd.core.tasks.spec import Report, escape_surrogates
from taskd.util.system.running_task import handler_call
from taskd.worker.runner.handlers.messages import TEXT_CHARS_MAX, Logged

LINE_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"


def lower_root_level() -> None:
    """Set the root log level to INFO. Call this before loading the application, which may override it."""
    logging.getLogger().setLevel(logging.INFO)


class TaskLog(logging.Handler):
    """A handler for the root logger. Add it after loading the application, or `logging.basicConfig` becomes a no-op.

    In a shared process, stderr already goes to the worker's log, so records are not printed to it.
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
        """Log the running call's failure to the worker's log."""
        if report.error is not None:
            self._forward(logging.WARNING, "", f"{report.error.type}: {report.error.message}")

    def _forward(self, level: int, logger: str, text: str) -> None:
        """Send a record to the worker's log, tagged with the running call's task ID and handler, if any."""
        get_current = handler_call.get(None)
        call = get_current() if get_current is not None else None
        task_id = call.task_id if call is not None else ""
        handler = call.type if call is not None else ""
        self._send(
            Logged(level, escape_surrogates(logger[:255]), escape_surrogates(text[:TEXT_CHARS_MAX]), task_id, handler)
        )


def _is_printed_elsewhere(record: logging.LogRecord) -> bool:
    """Whether one of the application's logging handlers writes this record to the task's output."""
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        for handler in logger.handlers:
            is_console = isinstance(handler, logging.StreamHandler) and handler.stream in (sys.stdout, sys.stderr)
            if is_console and record.levelno >= handler.level and handler.filter(record):
                return True
        logger = logger.parent
    return False
