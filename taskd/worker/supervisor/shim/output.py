"""Copies a process's stdout, stderr or replies from a pipe to the worker's file.

The process only ever gets a pipe, never the file. As a result, `> /dev/stderr` cannot truncate earlier output, leftover
processes cannot write to the file later, and the process holds no lock that the worker waits for.
"""

import errno
import fcntl
import os
import time
from collections.abc import Callable

from taskd.util.system.linux import punch_hole_before

CHUNK_BYTES = 64 << 10
CHUNKS_PER_BATCH = 16
FLOOD_BYTES = 4096  # A chunk this large means that the program flushed a full buffer, so more is probably coming.
# On a full disk, the command is blocked for this long, giving the disk guard time to stop the task that filled it.
DISK_FULL_S_MAX = 10.0


class OutputLost(Exception):
    """The output cannot be stored. The argument is the reason."""


class OutputCopier:
    """Copies one stream from a pipe to a file. Raises OSError.

    Args:
        file: The descriptor to append to. The caller still owns it.
        bytes_max: If the file grows beyond this, its older half is dropped; offsets do not change. None for a pipe.
        wait_for_space: Called while the disk is full. It waits briefly, and returns False to give up.
        on_output: Called with each chunk that the process writes.
        tail_bytes: How many trailing bytes `tail` returns.
    """

    def __init__(
        self,
        file: int,
        bytes_max: int | None,
        wait_for_space: Callable[[], bool],
        on_output: Callable[[bytes], object] = lambda _: None,
        tail_bytes: int = 0,
    ) -> None:
        # The write end stays open here too: the shim waits for processes to exit, not for EOF on the pipe.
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
        """Copy one chunk from the task's output pipe to its file. Return its size, or 0 if none is available.

        Raises OutputLost once if the file cannot be written, and then discards all output.
        """
        try:
            data = os.read(self._read_end, CHUNK_BYTES)
        except BlockingIOError:
            return 0
        self._on_output(data)
        self.write(data)
        return len(data)

    def copy_batch(self) -> None:
        """Copy up to CHUNKS_PER_BATCH chunks, which is cheaper than waiting for each. Raises OutputLost."""
        for _ in range(CHUNKS_PER_BATCH):
            if self.copy() < FLOOD_BYTES:
                return

    def drain(self) -> None:
        """Copy at most one pipe buffer, so that a writer outside the task cannot stall us. Raises OutputLost."""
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
            message = f"the worker cannot store more than {self._size} bytes of its output: {error.strerror}"
            raise OutputLost(message) from None

    def tail(self) -> tuple[bytes, int]:
        """Return the last bytes written and their offset in the stream."""
        return bytes(self._tail), self._size - len(self._tail)

    def close(self) -> None:
        os.close(self._read_end)
        os.close(self.write_end)

    def _drop_old(self, bytes_max: int) -> None:
        """Bound the disk usage of a task's output file: above `bytes_max`, keep only the last half of that amount.

        Older output is freed by punching a hole, so that offsets stay valid.
        """
        size = os.lseek(self._file, 0, os.SEEK_END)
        if size < self._dropped:  # The worker truncated the file between calls.
            self._dropped = 0
        if size - self._dropped > bytes_max:
            self._dropped = punch_hole_before(self._file, size - bytes_max // 2)

    def _append(self, data: bytes) -> None:
        """Write all of `data`, and update the tail. On a full disk, retry for up to DISK_FULL_S_MAX. Raises OSError."""
        deadline = time.monotonic() + DISK_FULL_S_MAX
        while data:
            try:
                written = os.write(self._file, data)
            except OSError as error:
                is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
                if not is_full or time.monotonic() > deadline or not self._wait_for_space():
                    raise
            else:
                self._size += written
                if self._tail_bytes:
                    self._tail += data[:written]
                    del self._tail[: -self._tail_bytes]
                data = data[written:]
