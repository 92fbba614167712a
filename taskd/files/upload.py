"""Uploads an attempt's results and snapshots to the file store. Runs in the shim, using blocking I/O."""

import contextlib
import json
import socket
import time
import zlib
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import BinaryIO, Literal

from msgspec import Struct
from msgspec.structs import replace

from taskd.core.tasks.checkpoints import SnapshotId
from taskd.core.tasks.spec import ResultFiles, escape_surrogates
from taskd.errors import Conflict, DiskFull, NotFound, TaskdError, Unavailable, error_message_from_response
from taskd.files.archive import GZIP_WBITS, INLINE_BYTES_MAX, SIZE_CHECK_NAME, HashingWriter, Member, Sink, WriteArchive
from taskd.files.manifest import NO_MANIFEST, ResultManifest
from taskd.files.results import pack_results, result_name
from taskd.files.staging import FileTransfer
from taskd.protocol.messages import COMPRESSED_BYTES_MAX, OptionalArchiveName

# Check for space in the store before reading more than this. A sparse file can be petabytes long.
UNCHECKED_BYTES_MAX = 256 << 20
PROGRESS_INTERVAL_S = 0.5
SNAPSHOT_HEADER = "X-Taskd-Copy"  # The archive belongs to a `resume` task: see SnapshotId.
_ERRORS: dict[int, type[TaskdError]] = {404: NotFound, 409: Conflict, 429: Unavailable, 503: Unavailable, 507: DiskFull}

Step = Literal["packs", "sends"]
Wait = Callable[[TaskdError], None]


class DeliveryProgress(Struct, array_like=True, frozen=True):
    """The progress of an attempt's result or snapshot upload."""

    files: int  # 0 for a snapshot
    size_bytes: int
    first_name: str
    step: Step
    fraction: float  # of this step, from 0 to 1; nonzero only if there was progress since the last report
    wait_reason: str = ""
    is_store_full: bool = False
    part: int = 0  # A snapshot has several parts, and `fraction` restarts for each.
    archive: OptionalArchiveName = ""  # the result archive, while the store is receiving it

    def waiting(self, error: TaskdError) -> DeliveryProgress:
        """Return a report that the upload has stalled because of this error."""
        is_store_full = isinstance(error, DiskFull)
        return replace(self, step="sends", fraction=0.0, wait_reason=error.message, is_store_full=is_store_full)


class StoreConnection:
    """Sends requests to the local file server, without retries.

    Methods raise OSError and TaskdError. Unavailable and DiskFull are retryable.
    """

    def __init__(self, transfer: FileTransfer, snapshot_id: SnapshotId | None) -> None:
        self._transfer = transfer
        self._snapshot_id = snapshot_id
        self._socket: socket.socket | None = None

    def interrupt(self) -> None:
        """Make the current request fail. Call this from another thread."""
        if (connection := self._socket) is not None:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def request(self, method: str, name: str, size_bytes: int = 0, write: WriteArchive = lambda _: None) -> None:
        """Send one request for the archive `name`, and raise the corresponding error if it fails.

        `write` is called only after the leader has accepted the size, so a rejection never looks like progress.
        """
        status = 503  # used if the file server is unreachable
        text = b""
        with contextlib.suppress(ConnectionError, FileNotFoundError):
            status, text = self._exchange(self._build_request_head(method, name, size_bytes), write)
        if status != 200:
            message = (
                error_message_from_response(json.loads(text))
                if text[:1] == b"{"
                else "the local daemon is not responding"
            )
            raise _ERRORS.get(status, TaskdError)(message)

    def _build_request_head(self, method: str, name: str, size_bytes: int) -> bytes:
        """Build the HTTP request line and headers for the archive `name`."""
        lines = [f"{method} /v1/files/{name} HTTP/1.0", "Host: taskd", f"Authorization: Bearer {self._transfer.key}"]
        lines.append(f"Content-Length: {size_bytes}")
        if size_bytes:
            lines.append("Expect: 100-continue")
        if self._snapshot_id is not None:
            lines.append(f"{SNAPSHOT_HEADER}: {self._snapshot_id.text}")
        return "\r\n".join([*lines, "", ""]).encode()

    def _exchange(self, head: bytes, write: WriteArchive) -> tuple[int, bytes]:
        """Send the head, then the body after "100 Continue". Return the final response's status and body."""
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as response:
            self._socket = connection
            connection.connect(self._transfer.socket)
            connection.sendall(head)
            status, body = _read_response(response)
            if status != 100:
                return status, body
            # If the daemon stops reading, its response explains why.
            with contextlib.suppress(ConnectionError), connection.makefile("wb") as request:
                write(request)
            return _read_response(response)


class ResultUpload:
    """Uploads one attempt's results to the store.

    Args:
        members: The archive's members. May be empty if there is a `manifest`.
        on_progress: Called during the transfer and before each wait.
        wait: Called with the error while a daemon, a scheduler or disk space is unavailable. It sleeps before the next
            try, or raises to give up.
        snapshot_id: For a `resume` task: see SnapshotId.
    """

    def __init__(
        self,
        transfer: FileTransfer,
        members: Sequence[Member],
        on_progress: Callable[[DeliveryProgress], object],
        wait: Wait,
        snapshot_id: SnapshotId | None = None,
        manifest: ResultManifest = NO_MANIFEST,
    ) -> None:
        self._connection = StoreConnection(transfer, snapshot_id)
        self._members = members
        self._manifest = manifest
        self._on_progress = on_progress
        self._wait = wait
        first_name = escape_surrogates(result_name(members[0].name)) if members else "the list of its files"
        self._progress = DeliveryProgress(
            files=len(members) or 1,
            size_bytes=sum(member.size for member in members),
            first_name=first_name,
            step="packs",
            fraction=0.0,
        )

    def run(self, warn: Callable[[str], None]) -> ResultFiles | None:
        """Pack and deliver the results. Return their description, or None if no file is readable.

        A small archive is inlined in the report. A larger one is in the file store when this returns. It is packed
        twice, once to compute its digest and once to send it, so that it needs no local disk space. `warn` is called
        with a message for each unreadable file.

        Raises OSError, TaskdError, and whatever `wait` raises.
        """
        size_bytes = self._progress.size_bytes
        if size_bytes > UNCHECKED_BYTES_MAX:
            self._store(SIZE_CHECK_NAME, size_bytes, lambda _: None)
        pack = partial(pack_results, self._members, warn=cache(warn), manifest=self._manifest)
        prefix = _PrefixBuffer()
        archive = HashingWriter(_ProgressSink(prefix, size_bytes, partial(self._report, "packs")))
        count = pack(archive)
        if self._members and not count:
            return None
        if archive.bytes <= INLINE_BYTES_MAX:
            compressed = zlib.compress(prefix.content, wbits=GZIP_WBITS)
            if len(compressed) <= COMPRESSED_BYTES_MAX:
                return ResultFiles(archive.name, archive.bytes, count, compressed)
        self._store(archive.name, archive.bytes, pack)
        return ResultFiles(archive.name, archive.bytes, count)

    def _store(self, name: str, size_bytes: int, pack: WriteArchive) -> None:
        """Upload the archive that `pack` writes, retrying while the store is unavailable or full.

        The leader verifies the bytes against the digest `name`. A mismatch means that a file changed after hashing.
        """
        file_changed_error = TaskdError(
            "a file changed while it was being sent: copy it into the task's directory first"
        )

        def send(request: Sink) -> None:
            report = partial(self._report, "sends", archive=name)
            report(0.0)
            sent = _ProgressSink(request, size_bytes, report)
            pack(sent)
            if sent.done_bytes != size_bytes:
                raise file_changed_error
            report(1.0)

        self._report("sends", 0.0)
        while True:
            try:
                return self._connection.request("PUT", name, size_bytes, send)
            except Conflict:
                raise file_changed_error from None
            except (Unavailable, DiskFull) as error:
                self._on_progress(self._progress.waiting(error))
                self._wait(error)

    def _report(self, step: Step, fraction: float, archive: str = "") -> None:
        self._on_progress(replace(self._progress, step=step, fraction=fraction, archive=archive))


class SnapshotUpload:
    """Uploads the archives of one snapshot. Implements SnapshotStore.

    `on_progress` and `wait` are as in ResultUpload.
    """

    def __init__(
        self,
        connection: StoreConnection,
        on_progress: Callable[[DeliveryProgress], object],
        wait: Wait,
    ) -> None:
        self._connection = connection
        self._on_progress = on_progress
        self._wait = wait
        self._progress = DeliveryProgress(files=0, size_bytes=0, first_name="", step="packs", fraction=0.0)
        self._read_bytes = 0
        self._report_at = time.monotonic() + PROGRESS_INTERVAL_S
        self._error: TaskdError | None = None

    def abort(self, error: TaskdError) -> None:
        """Make all methods raise `error`. Call this from another thread, repeatedly until one of them has raised."""
        self._error = error
        self._connection.interrupt()

    def on_bytes_read(self, size_bytes: int) -> None:
        """Count bytes read from the task's directory for the snapshot, and report progress periodically.

        The total is not known in advance, so each report shows the bytes so far as 100% of the packing step. Raises
        after `abort`.
        """
        self._raise_if_aborted()
        self._read_bytes += size_bytes
        if time.monotonic() >= self._report_at:
            self._report_at = time.monotonic() + PROGRESS_INTERVAL_S
            self._start_part(self._read_bytes)
            self._report("packs", 1.0)

    def check_space(self, size_bytes: int) -> None:
        """Check with the file store whether this many bytes fit, without sending any. Waits or raises if they
        do not.
        """
        self._start_part(size_bytes)
        self._request("PUT", SIZE_CHECK_NAME, size_bytes)

    def put(self, size_bytes: int, write: WriteArchive) -> str:
        """Upload an archive and return its name. `write` is called once to hash the bytes, and again to send them."""

        def send(request: Sink) -> None:
            write(_ProgressSink(request, size_bytes, partial(self._report, "sends")))
            self._report("sends", 1.0)

        self._start_part(size_bytes)
        archive = HashingWriter()
        write(_ProgressSink(archive, size_bytes, partial(self._report, "packs")))
        self._report("sends", 0.0)
        self._request("PUT", archive.name, size_bytes, send)
        return archive.name

    def has(self, name: str) -> bool:
        """Whether the store still has an archive. This also renews it for the next snapshot."""
        try:
            self._request("POST", name)
        except NotFound:
            return False
        return True

    def release(self, name: str) -> None:
        self._request("DELETE", name)

    def _request(self, method: str, name: str, size_bytes: int = 0, write: WriteArchive = lambda _: None) -> None:
        """Send a request, retrying while the store is unavailable or full, until `wait` raises or `abort` is called."""
        while True:
            self._raise_if_aborted()
            try:
                return self._connection.request(method, name, size_bytes, write)
            except (Unavailable, DiskFull) as error:
                self._raise_if_aborted()
                self._on_progress(self._progress.waiting(error))
                self._wait(error)

    def _start_part(self, size_bytes: int) -> None:
        self._progress = replace(self._progress, size_bytes=size_bytes, part=self._progress.part + 1)

    def _report(self, step: Step, fraction: float) -> None:
        self._raise_if_aborted()
        self._on_progress(replace(self._progress, step=step, fraction=fraction))

    def _raise_if_aborted(self) -> None:
        if self._error is not None:
            raise self._error


class _ProgressSink:
    """Forwards writes to a file and periodically reports the fraction of `total_bytes` written."""

    def __init__(self, file: Sink, total_bytes: int, report: Callable[[float], None]) -> None:
        self._file = file
        self._total_bytes = total_bytes
        self._report = report
        self.done_bytes = 0
        self._report_at = time.monotonic() + PROGRESS_INTERVAL_S

    def write(self, data: bytes, /) -> None:
        self._file.write(data)
        self.done_bytes += len(data)
        if (now := time.monotonic()) >= self._report_at:
            self._report_at = now + PROGRESS_INTERVAL_S
            self._report(self.done_bytes / max(self.done_bytes, self._total_bytes))


class _PrefixBuffer:
    """Keeps the start of an archive, which is all of it if the archive is small enough to inline."""

    content = b""

    def write(self, data: bytes, /) -> None:
        if len(self.content) < INLINE_BYTES_MAX:
            self.content += data


def _read_response(response: BinaryIO) -> tuple[int, bytes]:
    """Read the status and body of the next HTTP response. A closed connection counts as 503."""
    _, _, status = response.readline().partition(b" ")
    length = 0
    while header := response.readline().strip():
        name, _, value = header.partition(b":")
        if name.lower() == b"content-length":
            length = int(value)
    body = response.read(length)
    return int(status[:3] or 503), body if len(body) == length else b""
