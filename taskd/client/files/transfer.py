"""Transfer helpers: progress reporting, size checks, and concurrent uploads."""

import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress

from taskd.client.windows import WAIT_STEP_S
from taskd.errors import InvalidRequest
from taskd.files.archive import Sink

# Called with the bytes transferred and the total size, and with (0, 0) once the transfer finishes or fails.
TransferCallback = Callable[[int, int], object]


class _TransferAborted(Exception):
    """The transfer that an upload belongs to has failed."""


class FilesChanged(InvalidRequest):
    """Files changed after their archive was hashed."""


class UploadBody:
    """An upload body with a declared size. Raises `too_long_error` instead of exceeding it."""

    def __init__(
        self, connection: Sink, size: int, too_long_error: Exception, on_sent: Callable[[int], object]
    ) -> None:
        self.sent_bytes = 0
        self._connection = connection
        self._size = size
        self._too_long_error = too_long_error
        self._on_sent = on_sent

    def write(self, data: bytes, /) -> None:
        """Send a chunk and report progress. Raises the given error if the body would exceed its declared size."""
        if self.sent_bytes + len(data) > self._size:
            raise self._too_long_error
        self._connection.write(data)
        self.sent_bytes += len(data)
        self._on_sent(self.sent_bytes)


class TransferProgress:
    """Reports the progress of one transfer, which may span several archives in several threads."""

    def __init__(self, total_bytes: int, on_progress: TransferCallback) -> None:
        self._total_bytes = total_bytes
        self._on_progress = on_progress
        self._transferred_bytes = 0
        self._bytes_by_archive: dict[str, int] = {}
        self._is_closed = False
        self._lock = threading.Lock()

    def update(self, name: str, transferred_bytes: int) -> None:
        """Record the bytes transferred of one archive and report the total, which drops if an upload restarts.

        Raises _TransferAborted if the transfer is already closed. That stops an upload still running in another thread.
        """
        with self._lock:
            if self._is_closed:
                raise _TransferAborted
            self._transferred_bytes += transferred_bytes - self._bytes_by_archive.get(name, 0)
            self._bytes_by_archive[name] = transferred_bytes
            self._on_progress(self._transferred_bytes, self._total_bytes)

    def __enter__(self) -> TransferProgress:
        return self

    def __exit__(self, *error: object) -> None:
        with self._lock:
            self._is_closed = True
            self._on_progress(0, 0)


def upload_concurrently(upload: Callable[[str], None], names: Sequence[str]) -> None:
    """Call `upload` for each name, two at a time, and raise the first error.

    One archive is packed and sent while the leader fsyncs and replicates the other. A thread pool would prevent the
    process from exiting on Ctrl-C until its uploads had received responses.
    """
    pending = deque(names)
    errors: list[BaseException] = []

    def upload_remaining() -> None:
        try:
            while not errors and (name := _pop_next(pending)):
                upload(name)
        except BaseException as error:
            errors.append(error)

    if len(names) == 1:
        upload(names[0])
        return
    helper_thread = threading.Thread(target=upload_remaining, name="taskd-upload", daemon=True)
    helper_thread.start()
    upload_remaining()
    while not errors and helper_thread.is_alive():
        helper_thread.join(WAIT_STEP_S)
    if errors:
        raise errors[0]


def _pop_next(names: deque[str]) -> str:
    """Remove and return the first name, or "" if none is left. Thread-safe."""
    with suppress(IndexError):
        return names.popleft()
    return ""
