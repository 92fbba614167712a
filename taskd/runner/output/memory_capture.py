"""What handlers print: stdout and stderr of a handler process are two files in memory, and each call has a stretch of
them. So nothing is copied while it is written, what C code and child processes write is there too, and so is what a
process said last before it died.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import sys
from io import TextIOWrapper
from typing import NamedTuple

from taskd.core.tasks.spec import OUTPUT_TAIL_BYTES
from taskd.linux import drop_before

KEPT_BYTES_MAX = 1 << 20  # Of one stream: beyond this, and outside the tail, what was written goes.
STDOUT = 1
STDERR = 2


class WrittenOutput(NamedTuple):
    """What an attempt wrote: sizes, and the last OUTPUT_TAIL_BYTES of each stream. `_asdict` is for a Report."""

    stdout_bytes: int = 0
    stderr_bytes: int = 0
    stdout_tail: bytes = b""
    stderr_tail: bytes = b""


def make_file(name: str) -> int:
    """The descriptor of a new file in memory that can only be appended to. Raises OSError."""
    descriptor = os.memfd_create(name, os.MFD_CLOEXEC)
    fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_APPEND)
    return descriptor


def read_written(stdout_fd: int, stderr_fd: int, stdout_from: int, stderr_from: int) -> WrittenOutput:
    """What was written to these files from these offsets on."""
    stdout_bytes, stdout_tail = _stretch(stdout_fd, stdout_from)
    stderr_bytes, stderr_tail = _stretch(stderr_fd, stderr_from)
    return WrittenOutput(stdout_bytes, stderr_bytes, stdout_tail, stderr_tail)


class MemoryCapture:
    """The streams of a process, by default of this one."""

    def __init__(self, *descriptors: int) -> None:
        self.stdout_from = self.stderr_from = 0  # Where the output of the next call begins.
        self._stdout_fd, self._stderr_fd = descriptors or (STDOUT, STDERR)
        self._own = () if descriptors else (sys.stdout, sys.stderr)
        for stream in self._own:
            if isinstance(stream, TextIOWrapper):
                # By lines: so the last words of a process that dies are there.
                stream.reconfigure(encoding="utf-8", errors="backslashreplace", line_buffering=True)

    def take(self) -> WrittenOutput:
        """What was written since the last time."""
        stdout_fd = self._stdout_fd
        stderr_fd = self._stderr_fd
        try:
            for stream in self._own:
                stream.flush()
            stdout_to = os.lseek(stdout_fd, 0, os.SEEK_END)
            stderr_to = os.lseek(stderr_fd, 0, os.SEEK_END)
        except Exception:  # A handler has closed or replaced them: its loss.
            return WrittenOutput()
        if stdout_to == self.stdout_from and stderr_to == self.stderr_from:
            return WrittenOutput()
        written = read_written(stdout_fd, stderr_fd, self.stdout_from, self.stderr_from)
        self.stdout_from, self.stderr_from = _trimmed(stdout_fd, stdout_to), _trimmed(stderr_fd, stderr_to)
        return written

    def bound(self) -> None:
        """Keep a call that prints without end from filling the memory; to be called now and then while one runs."""
        for descriptor, start in ((self._stdout_fd, self.stdout_from), (self._stderr_fd, self.stderr_from)):
            with contextlib.suppress(OSError):
                size = os.lseek(descriptor, 0, os.SEEK_END)
                if size - start > KEPT_BYTES_MAX:
                    drop_before(descriptor, size - OUTPUT_TAIL_BYTES)


def _stretch(descriptor: int, start: int) -> tuple[int, bytes]:
    """How many bytes there are from `start` on, and the last of them."""
    try:
        size = os.lseek(descriptor, 0, os.SEEK_END)
        if size < start:  # Somebody has cut it off.
            start = 0
        tail_from = max(start, size - OUTPUT_TAIL_BYTES)
        return size - start, os.pread(descriptor, size - tail_from, tail_from)
    except OSError:
        return 0, b""


def _trimmed(descriptor: int, size: int) -> int:
    """Empty the file where it has grown, between two calls; where the next call's output begins."""
    if size <= KEPT_BYTES_MAX:
        return size
    with contextlib.suppress(OSError):
        os.ftruncate(descriptor, 0)
        return 0
    return size
