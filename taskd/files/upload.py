"""Packs the results of one attempt, and sends them to the file store. This runs in the shim, and blocks."""

from __future__ import annotations

import contextlib
import json
import socket
import time
import zlib
from collections.abc import Callable, Sequence
from functools import cache
from typing import BinaryIO, Literal

from msgspec import Struct

from taskd.core.tasks.checkpoints import CopyId
from taskd.core.tasks.spec import ReturnedFiles, encodable
from taskd.errors import TaskdError, message_in
from taskd.files.archive import GZIP, INLINE_BYTES_MAX, SIZE_CHECK_NAME, HashingWriter, Member, Sink
from taskd.files.results import pack_results, result_name
from taskd.files.staging import FileTransfer
from taskd.protocol.messages import COMPRESSED_BYTES_MAX

STORE_FULL = 507
BUSY = (429, 503, STORE_FULL)  # HTTP statuses after which the same request can succeed later.
# The store is asked for room before more than this is read. A sparse file can have petabytes.
UNCHECKED_BYTES_MAX = 256 << 20
PROGRESS_S = 0.5  # The time between two reports of progress.
COPY_HEADER = "X-Taskd-Copy"  # The archive is this copy of a checkpoint: see CopyId.

Step = Literal["packs", "sends"]
Pack = Callable[[Sink], int]  # Writes the archive, and returns how many members it has, without notes.


class DeliveryProgress(Struct, array_like=True, frozen=True):
    """How far the results of an attempt have come."""

    files: int
    size_bytes: int
    first_name: str
    step: Step
    fraction: float  # of this step, from 0 to 1. Above 0 only if bytes have moved since the last report.
    waits_because: str = ""
    is_store_full: bool = False


class ResultUpload:
    """The results of one attempt on their way to the store.

    Args:
        found: The members of the archive; at least one.
        on_progress: Called while bytes move, and before each wait.
        wait: Called with the reason while a daemon, a scheduler or disk space is missing. It pauses before the next
            try, or raises to give up.
        copy: For a task with `resume`: lets the store delete the archive when the task has newer ones.
    """

    def __init__(
        self,
        transfer: FileTransfer,
        found: Sequence[Member],
        on_progress: Callable[[DeliveryProgress], object],
        wait: Callable[[str], None],
        copy: CopyId | None = None,
    ) -> None:
        self._transfer = transfer
        self._found = found
        self.size_bytes = sum(member.size for member in found)
        self._names = list(filter(None, (result_name(member.name) for member in found)))
        self._on_progress = on_progress
        self._wait = wait
        self._copy = copy
        self._connection: socket.socket | None = None
        self._is_aborted = False

    def run(self, warn: Callable[[str], None]) -> ReturnedFiles | None:
        """Like `send`, for files that no longer change. `warn` gets a sentence for each that cannot be read."""
        if self.size_bytes > UNCHECKED_BYTES_MAX:
            self.check_room(self.size_bytes)
        warn_once = cache(warn)
        return self.send(lambda file: pack_results(self._found, file, warn_once))

    def check_room(self, size_bytes: int) -> None:
        """Wait until the store has room for so many bytes. Raises as `send` does."""
        self._store(SIZE_CHECK_NAME, size_bytes, bool)

    def send(self, pack: Pack) -> ReturnedFiles | None:
        """Return the files; None if none of them can be read. Raises OSError, TaskdError, and what `wait` raises.

        A small archive becomes part of the report. A larger one is in the file store when this returns. It is packed
        twice, first to compute its name and then for sending, so that it needs no space on this disk.
        """
        start = _FirstBytes()
        archive = HashingWriter(_ProgressSink(start, self.size_bytes, lambda fraction: self._report("packs", fraction)))
        count = pack(archive)
        if not count and len(self._names) == len(self._found):
            return None
        if archive.bytes <= INLINE_BYTES_MAX:
            compressed = zlib.compress(start.content, wbits=GZIP)
            if len(compressed) <= COMPRESSED_BYTES_MAX:
                return ReturnedFiles(archive.name, archive.bytes, count, compressed)
        self._store(archive.name, archive.bytes, pack)
        return ReturnedFiles(archive.name, archive.bytes, count)

    def abort(self) -> None:
        """Make `send` raise soon. Call this from another thread, again and again until it has."""
        self._is_aborted = True
        if (connection := self._connection) is not None:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def _report(self, step: Step, fraction: float, waits_because: str = "", *, is_store_full: bool = False) -> None:
        if self._is_aborted:
            raise TaskdError("the upload was given up")
        first_name = encodable(self._names[0] if self._names else "")
        self._on_progress(
            DeliveryProgress(
                len(self._names), self.size_bytes, first_name, step, fraction, waits_because, is_store_full
            )
        )

    def _store(self, name: str, size_bytes: int, pack: Pack) -> None:
        """Upload the archive. Retries while the daemon, a scheduler or disk space is unavailable."""
        self._report("sends", 0.0)
        while True:
            status = 503
            text = b""
            with contextlib.suppress(ConnectionError, FileNotFoundError):
                status, text = self._put(name, size_bytes, pack)
            if status == 200:
                return
            problem = message_in(json.loads(text)) if text[:1] == b"{" else "the local daemon does not answer"
            if status not in BUSY:
                raise TaskdError(problem)
            self._report("sends", 0.0, problem, is_store_full=status == STORE_FULL)
            self._wait(problem)

    def _put(self, name: str, size_bytes: int, pack: Pack) -> tuple[int, bytes]:
        """Send the archive once. Returns the status and the body of the answer.

        The body follows only when the leader has accepted its size, so a refused upload never looks like progress.
        """
        copy = f"{COPY_HEADER}: {self._copy.text}\r\n" if self._copy is not None else ""
        head = (
            f"PUT /v1/files/{name} HTTP/1.0\r\n"
            "Host: taskd\r\n"
            f"Content-Length: {size_bytes}\r\n"
            "Expect: 100-continue\r\n"
            f"{copy}"
            f"Authorization: Bearer {self._transfer.key}\r\n\r\n"
        )
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as answer:
            self._connection = connection
            connection.connect(self._transfer.socket)
            connection.sendall(head.encode())
            status, body = _read_response(answer)
            if status != 100:
                return status, body
            # If the daemon stops reading, its answer has the reason.
            with contextlib.suppress(ConnectionError), connection.makefile("wb") as request:
                self._send_body(request, name, size_bytes, pack)
            return _read_response(answer)

    def _send_body(self, request: Sink, name: str, size_bytes: int, pack: Pack) -> None:
        sent = HashingWriter(_ProgressSink(request, size_bytes, lambda fraction: self._report("sends", fraction)))
        pack(sent)
        if sent.name != name:
            raise TaskdError("a file changed while it was sent: copy it into the task's directory first")
        self._report("sends", 1.0)


class _ProgressSink:
    """Passes bytes on to a file, and reports at intervals which fraction of `total_bytes` it has taken."""

    def __init__(self, file: Sink, total_bytes: int, report: Callable[[float], None]) -> None:
        self._file = file
        self._total_bytes = total_bytes
        self._report = report
        self._done_bytes = 0
        self._report_at = time.monotonic() + PROGRESS_S

    def write(self, data: bytes, /) -> None:
        self._file.write(data)
        self._done_bytes += len(data)
        if (now := time.monotonic()) >= self._report_at:
            self._report_at = now + PROGRESS_S
            self._report(self._done_bytes / max(self._done_bytes, self._total_bytes))


class _FirstBytes:
    """Keeps the start of an archive. That is all of it, if the archive is small enough for a report."""

    content = b""

    def write(self, data: bytes, /) -> None:
        if len(self.content) < INLINE_BYTES_MAX:
            self.content += data


def _read_response(answer: BinaryIO) -> tuple[int, bytes]:
    """The status and the body of the next HTTP response. A connection that was closed counts as 503."""
    _, _, status = answer.readline().partition(b" ")
    length = 0
    while header := answer.readline().strip():
        name, _, value = header.partition(b":")
        if name.lower() == b"content-length":
            length = int(value)
    body = answer.read(length)
    return int(status[:3] or 503), body if len(body) == length else b""
