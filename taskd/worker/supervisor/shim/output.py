"""Copies what a process writes from a pipe to the worker's file: stdout, stderr, or its answers to the worker.

The process gets a pipe and never the file. So `> /dev/stderr` cannot truncate what it wrote before, no process that it
leaves behind can write to the file later, and it holds no lock that the worker waits for.
"""

from __future__ import annotations

import errno
import fcntl
import os
import time
from collections.abc import Callable

from taskd.util.system.linux import drop_before

CHUNK_BYTES = 64 << 10
CHUNKS_AT_ONCE = 16
FLOOD_BYTES = 4096  # A chunk of this size comes from a full buffer of the program, so the next one is near.
# The command is blocked for this long if the disk is full. Meanwhile the disk guard can end the task that fills it.
DISK_FULL_S_MAX = 10.0


class OutputLost(Exception):
    """The output cannot be kept. The argument is the reason."""


class OutputCopier:
    """One stream. Raises OSError.

    Args:
        file: The descriptor to append to. It stays with the caller.
        bytes_max: If the file holds more, its older half is dropped. Offsets stay the same. None for a pipe.
        wait_for_space: Called while the disk is full. It waits a moment, and returns False to give up.
        on_output: Gets each chunk that the process has written.
        tail_bytes: How much of the file's end `tail` returns.
    """

    def __init__(
        self,
        file: int,
        bytes_max: int | None,
        wait_for_space: Callable[[], bool],
        on_output: Callable[[bytes], object] = lambda _: None,
        tail_bytes: int = 0,
    ) -> None:
        # The write end stays open here too. The shim waits for the end of processes, not for the end of the pipe.
        self._read_end, self.write_end = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(self._read_end, False)
        self._file = file
        self._bytes_max = bytes_max
        self._wait_for_space = wait_for_space
        self._on_output = on_output
        self._tail = bytearray()
        self._tail_bytes = tail_bytes
        self._size = 0
        self._dropped = 0
        self._has_failed = False

    def fileno(self) -> int:
        """The read end of the pipe, for select."""
        return self._read_end

    def copy(self) -> int:
        """Copy one chunk, and return its size or 0. Raises OutputLost once, and then discards all output."""
        try:
            data = os.read(self._read_end, CHUNK_BYTES)
        except BlockingIOError:
            return 0
        self._on_output(data)
        self.write(data)
        return len(data)

    def copy_some(self) -> None:
        """Copy a few chunks while more arrive. That is cheaper than a wait for each. Raises OutputLost."""
        for _ in range(CHUNKS_AT_ONCE):
            if self.copy() < FLOOD_BYTES:
                return

    def copy_rest(self) -> None:
        """Copy what is in the pipe now, even if a process outside the task keeps writing. Raises OutputLost."""
        bytes_left = fcntl.fcntl(self._read_end, fcntl.F_GETPIPE_SZ)
        while bytes_left > 0 and (copied := self.copy()):
            bytes_left -= copied

    def write(self, data: bytes) -> None:
        """Append to the file. Raises OutputLost once, and then discards all output."""
        if self._has_failed:
            return
        try:
            self._append(data)
            if self._bytes_max is not None:
                self._drop_old(self._bytes_max)
        except OSError as error:
            self._has_failed = True
            problem = f"the worker cannot keep more than {self._size} bytes of its output: {error.strerror}"
            raise OutputLost(problem) from None

    def tail(self) -> tuple[bytes, int]:
        """The last bytes that were written, and their offset in the stream."""
        return bytes(self._tail), self._size - len(self._tail)

    def close(self) -> None:
        """Close the pipe."""
        os.close(self._read_end)
        os.close(self.write_end)

    def _drop_old(self, bytes_max: int) -> None:
        """If the file holds more than `bytes_max`, free all but the newest `bytes_max / 2` by punching a hole."""
        size = os.lseek(self._file, 0, os.SEEK_END)
        if size < self._dropped:  # The worker has emptied the file between two calls.
            self._dropped = 0
        if size - self._dropped > bytes_max:
            self._dropped = drop_before(self._file, size - bytes_max // 2)

    def _append(self, data: bytes) -> None:
        """Write all of `data`, and update the tail. On a full disk, retry for up to DISK_FULL_S_MAX. Raises OSError."""
        give_up_at = time.monotonic() + DISK_FULL_S_MAX
        while data:
            try:
                written = os.write(self._file, data)
            except OSError as error:
                is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
                if not is_full or time.monotonic() > give_up_at or not self._wait_for_space():
                    raise
            else:
                self._size += written
                if self._tail_bytes:
                    self._tail += data[:written]
                    del self._tail[: -self._tail_bytes]
                data = data[written:]
