"""The daemon's structured log: one line per event, as text or JSON.

Untrusted data cannot forge a line, because unprintable characters are escaped and tracebacks are indented. Cluster keys
that end up in a field are redacted. Lines are written straight to stderr, so the last one before a crash is not lost.
If the reader stalls, lines are dropped and counted so that the daemon does not block.
"""

import json
import logging
import math
import os
import re
import select
import sys
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import IO, Any

VALUE_CHARS_MAX = 2000  # Length limit for one field, for example an error from a peer.
STALLED_S = 0.2  # How long to wait for the log's reader before dropping lines.

_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
# Syslog priorities, which journald parses at the start of a line.
_SYSLOG_PRIORITIES = {logging.DEBUG: 7, logging.INFO: 6, logging.WARNING: 4, logging.ERROR: 3, logging.CRITICAL: 2}
_CLUSTER_KEY = re.compile(r"(taskd-(?:scheduler|worker)-key-v1:)[\w=-]+")
_BARE = re.compile(r"[^\s\"'=\\]+")

_logger = logging.getLogger("taskd")


def log(level: str, event: str, /, **fields: object) -> None:
    """Log an event. `level` is debug, info, warning or error."""
    level_number = _LEVELS[level]
    if _logger.isEnabledFor(level_number):
        _logger.log(level_number, event, extra={"fields": fields})


def log_bug(event: str, error: BaseException, /) -> None:
    """Log an unexpected error with its traceback."""
    _logger.error(event, exc_info=error)


def set_up_logging(
    level: str, format: str, environ: Mapping[str, str], stream: IO[str] | None = None
) -> logging.StreamHandler[IO[str]]:
    """Send all logs to stderr (or `stream`) in `format` (auto, text or json), and return the handler.

    A second call replaces the first handler.
    """
    stream = stream if stream is not None else sys.stderr
    is_journal = _is_journal(stream, environ)
    handler = _Handler(stream, is_journal)
    if format == "json":
        handler.setFormatter(_JsonLines())
    else:
        should_omit_time = format == "auto" and is_journal
        handler.setFormatter(_TextLines(shows_time=not should_omit_time))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)  # Libraries: only warnings and errors.
    logging.getLogger("aiohttp.access").setLevel(logging.WARNING)
    # zeroconf warns whenever an interface appears or disappears. discovery.py logs what matters.
    logging.getLogger("zeroconf").setLevel(logging.ERROR)
    set_level(level)
    return handler


def set_level(level: str) -> None:
    _logger.setLevel(_LEVELS[level])


class _Handler(logging.StreamHandler[IO[str]]):
    """Writes log lines, with a priority prefix for journald. Ignores write errors, which cannot be logged."""

    def __init__(self, stream: IO[str], is_journal: bool) -> None:
        super().__init__(stream)
        self._is_journal = is_journal
        self._dropped = 0

    def emit(self, record: logging.LogRecord) -> None:
        """Write the record, or drop it if the reader has stalled. Dropped lines are reported once it recovers."""
        if not _is_writable(self.stream, 0 if self._dropped else STALLED_S):
            self._dropped += 1
            return
        if self._dropped:
            event = "lines were dropped because nothing was reading the log"
            extra = {"fields": {"lines": self._dropped}}
            super().emit(_logger.makeRecord(_logger.name, logging.WARNING, "", 0, event, (), None, extra=extra))
            self._dropped = 0
        super().emit(record)

    def format(self, record: logging.LogRecord) -> str:
        prefix = f"<{_SYSLOG_PRIORITIES.get(record.levelno, 6)}>" if self._is_journal else ""
        return "\n".join(prefix + line for line in super().format(record).split("\n"))

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802 # overrides logging.Handler
        pass


class _TextLines(logging.Formatter):
    """`2026-03-01T09:00:00.123+01:00 warning worker lost worker=a open=3`, in the machine's time zone."""

    def __init__(self, shows_time: bool) -> None:
        super().__init__()
        self._shows_time = shows_time

    def format(self, record: logging.LogRecord) -> str:
        parts = [record.levelname.lower(), escape(_event(record))]
        if self._shows_time:
            timestamp = datetime.fromtimestamp(record.created).astimezone()
            parts.insert(0, timestamp.isoformat(timespec="milliseconds"))
        parts += [f"{name}={_quoted(_field_text(value))}" for name, value in _fields(record).items()]
        line = " ".join(parts)
        traceback = _traceback(record)
        return "\n".join([line, *("    " + escape(part) for part in traceback.splitlines())])


class _JsonLines(logging.Formatter):
    """One JSON object per line: time (UTC), level, event, and the fields."""

    def format(self, record: logging.LogRecord) -> str:
        timestamp = datetime.fromtimestamp(record.created, UTC)
        line: dict[str, object] = {
            "time": timestamp.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "event": _truncated(_event(record)),
        }
        for name, value in _fields(record).items():
            line.setdefault(name, value if _is_json_scalar(value) else _field_text(value))
        traceback = _traceback(record)
        if traceback:
            line["traceback"] = traceback
        return json.dumps(line)


def _is_json_scalar(value: object) -> bool:
    """Whether JSON can hold this value as a number, a boolean or null."""
    if isinstance(value, float):
        return math.isfinite(value)
    return value is None or isinstance(value, int)


def escape(text: str) -> str:
    """Escape unprintable characters, including newlines."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)


def _quoted(text: str) -> str:
    """Quote a field value if it would otherwise be ambiguous."""
    if text.isprintable() and _BARE.fullmatch(text):
        return text
    return '"' + escape(text.replace("\\", "\\\\").replace('"', '\\"')) + '"'


def _event(record: logging.LogRecord) -> str:
    """Return the record's message, prefixed with the logger name if it comes from a library."""
    message = _redact_keys(record.getMessage())
    return message if record.name == _logger.name else f"{record.name}: {message}"


def _fields(record: logging.LogRecord) -> dict[str, Any]:
    fields: dict[str, Any] = getattr(record, "fields", {})
    return fields


def _field_text(value: object) -> str:
    """Format a field value. Short byte strings are IDs; longer ones are user data, so only their size is logged."""
    if isinstance(value, bytes):
        return value.hex() if len(value) <= 16 else f"({len(value)} bytes)"
    if isinstance(value, float):
        return f"{value:.6g}"
    return _truncated(_redact_keys(str(value)))


def _traceback(record: logging.LogRecord) -> str:
    if not record.exc_info or record.exc_info[0] is None:
        return ""
    return _redact_keys(logging.Formatter().formatException(record.exc_info))


def _redact_keys(text: str) -> str:
    return _CLUSTER_KEY.sub(r"\1…", text)


def _truncated(text: str) -> str:
    return text if len(text) <= VALUE_CHARS_MAX else text[: VALUE_CHARS_MAX - 1] + "…"


def _is_writable(stream: IO[str], wait_s: float) -> bool:
    """Whether a typical line can be written without blocking."""
    poller = select.poll()
    try:
        poller.register(stream, select.POLLOUT)
    except OSError, ValueError:  # The stream is closed, or is not a file.
        return True
    return bool(poller.poll(wait_s * 1000))


def _is_journal(stream: IO[str], environ: Mapping[str, str]) -> bool:
    """Whether the stream is connected to journald.

    JOURNAL_STREAM is compared with the stream's device and inode, because processes inherit the variable even if their
    stderr is redirected.
    """
    try:
        stat = os.fstat(stream.fileno())
    except OSError, ValueError:
        return False
    return environ.get("JOURNAL_STREAM") == f"{stat.st_dev}:{stat.st_ino}"
