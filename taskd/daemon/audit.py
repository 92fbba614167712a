"""Writes audit.log: one JSON line per mutating request or backup download, successful or not.

Forged worker results are recorded too. The file is append-only. Records also go to the log, except ordinary
submissions, which can number thousands per second. A record shows who did what to which tasks and when, and never
contains params, commands, environments or other request bodies. Each line is written before the response is sent but is
not fsynced, so a machine crash may lose the last second.
"""

import os
import time
from datetime import UTC, datetime
from pathlib import Path

import msgspec
from msgspec import Struct

from taskd.api.service import ApiRequest, ApiResponse
from taskd.core.effects import ReportForgery
from taskd.daemon.logs import log
from taskd.transport.rejection_log import RejectionLog
from taskd.util.formats.urls import redact_http_url

TEXT_CHARS_MAX = 1000  # Length limit for the path or the query in one record.
_SUBMISSION_PATH = "/v1/tasks"

_encode = msgspec.json.Encoder().encode


class AuditRecord(Struct, frozen=True, omit_defaults=True):
    """One line of the audit log. `source` is the local process that sent the request, or the node that relayed it."""

    at: str
    user: str
    is_admin: bool
    source: str
    method: str
    path: str
    status: int
    query: dict[str, str] = {}
    action: str = msgspec.field(default="", name="did")


class AuditLog:
    """Appends records to `path`, rotating it to `path`.1 at `bytes_max`. A `bytes_max` of 0 disables the file."""

    def __init__(self, path: Path, bytes_max: int) -> None:
        """Open the audit file, unless it is disabled. Raises OSError."""
        self._path = path
        self._bytes_max = bytes_max
        self._fd = -1
        self._size_bytes = 0
        self._error_log = RejectionLog(log)
        self._forgery_log = RejectionLog(self._write_forgery)
        if bytes_max:
            self._open()

    def _open(self) -> None:
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
        self._fd = os.open(self._path, flags, 0o640)
        self._size_bytes = os.fstat(self._fd).st_size

    def record(self, request: ApiRequest, response: ApiResponse, now_utc: float) -> None:
        """Log a completed request and append it to the audit file. Never raises: file errors are logged."""
        at = datetime.fromtimestamp(now_utc, UTC).isoformat(timespec="milliseconds")
        query = {name: text[:TEXT_CHARS_MAX] for name, text in request.query.items()}
        if "url" in query:
            query["url"] = redact_http_url(request.query["url"])[:TEXT_CHARS_MAX]
        caller = request.caller
        record = AuditRecord(
            at=at,
            user=caller.user,
            is_admin=caller.is_admin,
            source=request.source,
            method=request.method,
            path=request.path[:TEXT_CHARS_MAX],
            status=response.status,
            query=query,
            action=response.audit_note,
        )
        if request.path != _SUBMISSION_PATH and not request.path.startswith("/v1/executors/"):  # These are routine.
            request_line = f"{record.method} {record.path}"
            if record.status >= 400 and not record.action:
                log("info", f"{record.user} was refused {request_line}", status=record.status, source=record.source)
            else:
                log("info", f"{record.user} {record.action or f'did {request_line}'}", source=record.source)
        if self._bytes_max:
            self._write(record)

    def record_forgery(self, effect: ReportForgery) -> None:
        """Record that a worker reported attempts that it was never assigned. Limited to one line a minute per
        worker.
        """
        self._forgery_log.log_throttled(
            str(effect.node_id),
            time.monotonic(),
            "warning",
            "attempt rejected: missing or invalid signature",
            node=effect.node_id,
            message=effect.message,
            fence=effect.key.fence,
            count=effect.count,
        )

    def _write_forgery(self, level: str, event: str, **fields: object) -> None:
        """Write a forgery that passed the rate limit in `record_forgery` to the log and the audit file."""
        log(level, event, **fields)
        at = datetime.now(UTC).isoformat(timespec="milliseconds")
        action = f"{event}: {fields['fence']}"
        if self._bytes_max:
            self._write(
                AuditRecord(
                    at=at,
                    user="",
                    is_admin=False,
                    source=f"node {fields['node']}",
                    method=str(fields["message"]),
                    path="",
                    status=403,
                    action=action,
                )
            )

    def _write(self, record: AuditRecord) -> None:
        """Append a line, and rotate the file first if it would grow too large. Errors are only logged."""
        line = _encode(record) + b"\n"
        try:
            if self._fd < 0:
                self._open()
            if self._size_bytes + len(line) > self._bytes_max and self._size_bytes:
                os.replace(self._path, f"{self._path}.1")
                self.close()
                self._open()
            self._size_bytes += os.write(self._fd, line)
        except OSError as error:
            message = "cannot write the audit file"
            self._error_log.log_throttled(
                "", time.monotonic(), "error", message, path=self._path, reason=error.strerror
            )

    def close(self) -> None:
        """Close the file. The next line opens it again, because it may have been renamed."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
