"""Captures the stdout and stderr of a handler process in two in-memory files.

Each call owns a byte range of these files, so nothing is copied during the call. The files also capture the output of C
code and child processes, and the final output of a process that crashes.
"""

import contextlib
import fcntl
import os
from typing import NamedTuple

from taskd.core.tasks.spec import OUTPUT_TAIL_BYTES
from taskd.util.system.linux import memfd_create, punch_hole_before

RETAINED_BYTES_MAX = 1 << 20  # Per stream. Beyond this size, everything except the tail is dropped.
STDOUT = 1
STDERR = 2


class WrittenOutput(NamedTuple):
    """The size and tail of each output stream of an attempt. Field names match those of Report."""

    stdout_bytes: int = 0
    stderr_bytes: int = 0
    stdout_tail: bytes = b""
    stderr_tail: bytes = b""


def create_memory_file(name: str) -> int:
    """Create an append-only in-memory file and return its descriptor. Raises OSError."""
    descriptor = memfd_create(name)
    fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_APPEND)
    return descriptor


def read_output_since(
    stdout_fd: int, stderr_fd: int, stdout_start: int, stderr_start: int, tail_bytes_max: int = OUTPUT_TAIL_BYTES
) -> WrittenOutput:
    """Return the sizes and tails of the output written since the given offsets."""
    stdout_bytes, stdout_tail = _size_and_tail(stdout_fd, stdout_start, tail_bytes_max)
    stderr_bytes, stderr_tail = _size_and_tail(stderr_fd, stderr_start, tail_bytes_max)
    return WrittenOutput(stdout_bytes, stderr_bytes, stdout_tail, stderr_tail)


class MemoryCapture:
    """Splits the stdout and stderr of a process into per-call output."""

    def __init__(self, *descriptors: int) -> None:
        """`descriptors` are the stdout and stderr of another process. If omitted, capture the current process."""
        # The offsets at which the output of the next call starts.
        self.stdout_start = 0
        self.stderr_start = 0
        # Duplicate the descriptors: a handler may reopen descriptor 1 on another file, which must never be truncated.
        self._stdout_fd, self._stderr_fd = descriptors or (os.dup(STDOUT), os.dup(STDERR))

    def take(self, tail_bytes_max: int = OUTPUT_TAIL_BYTES) -> WrittenOutput:
        """Return the output written since the previous call to this method, and advance the offsets past it."""
        stdout_fd = self._stdout_fd
        stderr_fd = self._stderr_fd
        try:
            stdout_end = os.lseek(stdout_fd, 0, os.SEEK_END)
            stderr_end = os.lseek(stderr_fd, 0, os.SEEK_END)
        except OSError:  # A handler closed the descriptors, so its output is lost.
            return WrittenOutput()
        if stdout_end == self.stdout_start and stderr_end == self.stderr_start:
            return WrittenOutput()
        written = read_output_since(stdout_fd, stderr_fd, self.stdout_start, self.stderr_start, tail_bytes_max)
        self.stdout_start = _truncate_if_large(stdout_fd, stdout_end)
        self.stderr_start = _truncate_if_large(stderr_fd, stderr_end)
        return written

    def drop_excess(self) -> None:
        """Drop old output so that a call cannot exhaust memory. Call this periodically while a call runs."""
        for descriptor, start in ((self._stdout_fd, self.stdout_start), (self._stderr_fd, self.stderr_start)):
            with contextlib.suppress(OSError):
                size = os.lseek(descriptor, 0, os.SEEK_END)
                if size - start > RETAINED_BYTES_MAX:
                    punch_hole_before(descriptor, size - OUTPUT_TAIL_BYTES)


def _size_and_tail(descriptor: int, start: int, bytes_max: int) -> tuple[int, bytes]:
    """Return the number of bytes after offset `start`, and the last `bytes_max` of them."""
    try:
        size = os.lseek(descriptor, 0, os.SEEK_END)
        if size < start:  # The file was truncated.
            start = 0
        tail_start = max(start, size - bytes_max)
        return size - start, os.pread(descriptor, size - tail_start, tail_start)
    except OSError, OverflowError:  # The task process controls both the offset and the file size.
        return 0, b""


def _truncate_if_large(descriptor: int, size: int) -> int:
    """Empty a handler's in-memory stdout or stderr file between calls if it is large, to free memory.

    Returns the offset at which the next call's output starts.
    """
    if size <= RETAINED_BYTES_MAX:
        return size
    with contextlib.suppress(OSError):
        os.ftruncate(descriptor, 0)
        return 0
    return size
