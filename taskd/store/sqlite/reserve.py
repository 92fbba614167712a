"""Reserves disk space next to the database, and releases it when the disk is full.

A user who fills a disk usually notices and frees space again. Until then, results and cancellations still have to be
written, and a restarted scheduler has to open its database. The reserved space allows both.
"""

import contextlib
import os
import time
from pathlib import Path

RESERVE_BYTES = 64 << 20
DISK_FRACTION_DIVISOR = 16  # On a small disk, the ballast file uses at most 1/16 of the disk.
OPENING_BYTES = 1 << 20
CHECK_INTERVAL_S = 1.0
SHARED_MEMORY_BYTES = 256 << 10  # Enough for a write-ahead log of 256 MiB.


class BallastFile:
    """A file that reserves disk space. It exists while the database is open, unless the disk is too full for it."""

    def __init__(self, database: Path) -> None:
        self._path = f"{database}-reserve"
        self._is_filled = False
        self._next_check_at = 0.0

    def fill(self) -> None:
        """Create the ballast file if it is missing and at least as much space would remain free.

        Cheap to call often.
        """
        now = time.monotonic()
        if self._is_filled or now < self._next_check_at:
            return
        self._next_check_at = now + CHECK_INTERVAL_S
        try:
            disk = os.statvfs(os.path.dirname(self._path))
            size_bytes = min(RESERVE_BYTES, disk.f_blocks * disk.f_frsize // DISK_FRACTION_DIVISOR)
            if disk.f_bavail * disk.f_frsize >= 2 * size_bytes:
                _allocate(self._path, size_bytes)
                self._is_filled = True
        except OSError:
            self.release()

    def free_space_for_open(self) -> None:
        """Delete the ballast file, so that the database can be opened even on a full disk.

        Raises OSError if OPENING_BYTES still cannot be allocated.
        """
        self.release()
        try:
            _allocate(self._path, OPENING_BYTES)
        finally:
            self.release()

    def release(self) -> bool:
        """Delete the ballast file to free its space. Return whether it existed, possibly from an earlier process."""
        self._is_filled = False
        try:
            os.unlink(self._path)
        except OSError:
            return False
        return True


def allocate_shared_memory(database: Path) -> None:
    """Preallocate the write-ahead log's shared-memory index file.

    SQLite extends that file by writing one byte per 4 KiB. With smaller disk blocks, writing to the rest of a page on a
    full disk kills the process with SIGBUS. Call this while another process has the database open and before this one
    opens it, because closing the file releases all of this process's locks on it.
    """
    with contextlib.suppress(OSError):
        _allocate(f"{database}-shm", SHARED_MEMORY_BYTES)


def _allocate(path: str, size_bytes: int) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    try:
        os.posix_fallocate(fd, 0, size_bytes)
    finally:
        os.close(fd)
