"""The log of the daemon: one line for each event, with fields that explain it, as text for people or JSON for programs.

Data from outside cannot forge a line: unprintable characters are escaped, and tracebacks are indented. Cluster keys
that got into a field by mistake are removed. Lines go directly to stderr, so the last one before a crash is there.
While its reader takes nothing, lines are dropped and counted, so that the daemon continues.
"""

from __future__ import annotations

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
STALLED_S = 0.2  # Time to wait for the reader of the log, before lines are dropped.

_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
# The numbers of syslog. journald reads them at the start of a line.
_SYSLOG = {logging.DEBUG: 7, logging.INFO: 6, logging.WARNING: 4, logging.ERROR: 3, logging.CRITICAL: 2}
_KEY = re.compile(r"(taskd-(?:scheduler|worker)-key-v1:)[\w=-]+")
_BARE = re.compile(r"[^\s\"'=\\]+")

_logger = logging.getLogger("taskd")


def log(level: str, event: str, /, **fields: object) -> None:
    """Log an event. `level` is debug, info, warning or error."""
    number = _LEVELS[level]
    if _logger.isEnabledFor(number):
        _logger.log(number, event, extra={"fields": fields})


def log_bug(event: str, error: BaseException, /) -> None:
    """Log an unexpected error with its traceback."""
    _logger.error(event, exc_info=error)


def set_up(
    level: str, format: str, environ: Mapping[str, str], stream: IO[str] | None = None
) -> logging.StreamHandler[IO[str]]:
    """Send all logs of the process to stderr (or `stream`), in `format`: auto, text or json. Returns the handler. A
    second call replaces the first."""
    stream = stream if stream is not None else sys.stderr
    is_journal = _is_journal(stream, environ)
    handler = _Handler(stream, is_journal)
    if format == "json":
        handler.setFormatter(_JsonLines())
    else:
        leaves_time_to_journal = format == "auto" and is_journal
        handler.setFormatter(_TextLines(shows_time=not leaves_time_to_journal))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)  # Libraries: only warnings and errors.
    logging.getLogger("aiohttp.access").setLevel(logging.WARNING)
    # zeroconf warns about every interface that comes and goes. discovery.py logs what matters.
    logging.getLogger("zeroconf").setLevel(logging.ERROR)
    set_level(level)
    return handler


def set_level(level: str) -> None:
    """The lowest level that is logged from now on."""
    _logger.setLevel(_LEVELS[level])


class _Handler(logging.StreamHandler[IO[str]]):
    """Writes log lines. For journald, each line starts with its level. Write errors are ignored, because they cannot be
    logged."""

    def __init__(self, stream: IO[str], is_journal: bool) -> None:
        super().__init__(stream)
        self._is_journal = is_journal
        self._dropped = 0

    def emit(self, record: logging.LogRecord) -> None:
        """Write the record, or drop it if the reader has stalled. Dropped lines are reported when it reads again."""
        if not _is_writable(self.stream, 0 if self._dropped else STALLED_S):
            self._dropped += 1
            return
        if self._dropped:
            event = "lines were dropped, because nothing has read the log"
            extra = {"fields": {"lines": self._dropped}}
            super().emit(_logger.makeRecord(_logger.name, logging.WARNING, "", 0, event, (), None, extra=extra))
            self._dropped = 0
        super().emit(record)

    def format(self, record: logging.LogRecord) -> str:
        prefix = f"<{_SYSLOG.get(record.levelno, 6)}>" if self._is_journal else ""
        return "\n".join(prefix + line for line in super().format(record).split("\n"))

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802  # the logging module's own name
        pass


class _TextLines(logging.Formatter):
    """`2026-03-01T09:00:00.123+01:00 warning worker lost worker=a open=3`, in the machine's time zone."""

    def __init__(self, shows_time: bool) -> None:
        super().__init__()
        self._shows_time = shows_time

    def format(self, record: logging.LogRecord) -> str:
        parts = [record.levelname.lower(), escape(_event(record))]
        if self._shows_time:
            moment = datetime.fromtimestamp(record.created).astimezone()
            parts.insert(0, moment.isoformat(timespec="milliseconds"))
        parts += [f"{name}={_quoted(_text(value))}" for name, value in _fields(record).items()]
        line = " ".join(parts)
        traceback = _traceback(record)
        return "\n".join([line, *("    " + escape(part) for part in traceback.splitlines())])


class _JsonLines(logging.Formatter):
    """One JSON object per line: time (UTC), level, event, and the fields."""

    def format(self, record: logging.LogRecord) -> str:
        moment = datetime.fromtimestamp(record.created, UTC)
        line: dict[str, object] = {
            "time": moment.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "event": _truncated(_event(record)),
        }
        for name, value in _fields(record).items():
            line.setdefault(name, value if _is_json(value) else _text(value))
        traceback = _traceback(record)
        if traceback:
            line["traceback"] = traceback
        return json.dumps(line)


def _is_json(value: object) -> bool:
    """Whether JSON can hold this value as a number, a boolean or null."""
    if isinstance(value, float):
        return math.isfinite(value)
    return value is None or isinstance(value, int)


def escape(text: str) -> str:
    """The text on one line, with unprintable characters escaped."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)


def _quoted(text: str) -> str:
    """The value, in quotes if it could be misread."""
    if text.isprintable() and _BARE.fullmatch(text):
        return text
    return '"' + escape(text.replace("\\", "\\\\").replace('"', '\\"')) + '"'


def _event(record: logging.LogRecord) -> str:
    """The event. For a library's record also the name of the library."""
    message = _without_keys(record.getMessage())
    return message if record.name == _logger.name else f"{record.name}: {message}"


def _fields(record: logging.LogRecord) -> dict[str, Any]:
    fields: dict[str, Any] = getattr(record, "fields", {})
    return fields


def _text(value: object) -> str:
    """A field as text. Short bytes are ids. Longer ones are users' data, of which only the size is logged."""
    if isinstance(value, bytes):
        return value.hex() if len(value) <= 16 else f"({len(value)} bytes)"
    if isinstance(value, float):
        return f"{value:.6g}"
    return _truncated(_without_keys(str(value)))


def _traceback(record: logging.LogRecord) -> str:
    if not record.exc_info or record.exc_info[0] is None:
        return ""
    return _without_keys(logging.Formatter().formatException(record.exc_info))


def _without_keys(text: str) -> str:
    return _KEY.sub(r"\1…", text)


def _truncated(text: str) -> str:
    return text if len(text) <= VALUE_CHARS_MAX else text[: VALUE_CHARS_MAX - 1] + "…"


def _is_writable(stream: IO[str], wait_s: float) -> bool:
    """Whether a line of usual length can be written without blocking."""
    watched = select.poll()
    try:
        watched.register(stream, select.POLLOUT)
    except (OSError, ValueError):  # The stream is closed, or is not a file.
        return True
    return bool(watched.poll(wait_s * 1000))


def _is_journal(stream: IO[str], environ: Mapping[str, str]) -> bool:
    """Whether the stream goes to journald. The variable is compared with device and inode, because processes inherit it
    even if their stderr goes elsewhere."""
    try:
        found = os.fstat(stream.fileno())
    except (OSError, ValueError):
        return False
    return environ.get("JOURNAL_STREAM") == f"{found.st_dev}:{found.st_ino}"
