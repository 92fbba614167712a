"""Detects a runaway writer that is about to fill a scheduler's disk. On other disks, programs just get ENOSPC.

Only scratch directories are measured. Homes, the cache and other programs share the disk, so the largest directory is
not always the cause. A task is stopped only if its directory consumed most of the recently free space. It may still be
the victim of an earlier writer, so its files are retained.
"""

import contextlib
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from taskd.core.tasks.spec import ErrorInfo, error_info
from taskd.util.formats.sizes import format_size
from taskd.worker.supervisor.disk_space import measure_disk

# A disk with less free space than this is nearly full. A task with a smaller directory is never stopped.
NEARLY_FULL_BYTES = 16 << 20
DISK_SIZE_DIVISOR = 64  # On a small disk, the threshold is the disk's size divided by this number.
COOLDOWN_S = 5.0  # Time for a stopped task to exit before another one is stopped.
FILES_MAX = 10_000  # Limit on the files examined across all directories, which takes about 30 ms.
DEPTH_MAX = 50


class _Baseline(NamedTuple):
    """An earlier measurement of the free space and of each attempt's scratch directory."""

    free_bytes: int
    sizes: dict[str, int]
    files_max: int  # how many files of each directory were examined


class DiskGuard:
    """Watches the disk that holds the attempts' scratch directories."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._next_check_at = 0.0
        self._baseline = _Baseline(0, {}, FILES_MAX)
        self.find_runaway({}, "")  # The first task may fill the disk before the next call.

    def find_runaway(
        self, directories: Mapping[str, Sequence[str]], scheduler_directory: str
    ) -> list[tuple[str, ErrorInfo]]:
        """Return [(name, error)] for the attempt that has nearly filled the disk, or [] if there is none.

        While the disk has free space, this only updates the baseline for measuring each directory's growth.

        Call this often. `directories` maps the name of each running attempt to its directories. The result is always
        empty unless `scheduler_directory` exists on the same file system.
        """
        now = time.monotonic()
        if now < self._next_check_at:
            return []
        try:
            disk = measure_disk(self._directory)
        except OSError:
            return []
        free_bytes = disk.free.size_bytes
        nearly_full_bytes = min(NEARLY_FULL_BYTES, disk.total.size_bytes // DISK_SIZE_DIVISOR)
        files_max = files_per_attempt(len(directories))
        baseline = self._baseline
        if free_bytes >= nearly_full_bytes:
            # Measuring is slow, so it is repeated only when the free space has halved or doubled.
            if not baseline.free_bytes / 2 < free_bytes < baseline.free_bytes * 2:
                self._update_baseline(directories, free_bytes, files_max)
            return []
        if not directories or not _is_on_device(scheduler_directory, disk.device):
            return []
        self._next_check_at = now + COOLDOWN_S
        # Files that the baseline skipped would look like growth.
        sizes = measure_directories(directories, min(files_max, baseline.files_max))
        grown_bytes, name = max((size - baseline.sizes.get(name, 0), name) for name, size in sizes.items())
        if sizes[name] < nearly_full_bytes or grown_bytes <= baseline.free_bytes / 2:
            return []
        reason = (
            "the task was stopped to protect the scheduler on the same disk: "
            f"{format_size(free_bytes)} free, and its directories had grown to {format_size(sizes[name])}"
        )
        return [(name, error_info("DiskFull", reason))]

    def _update_baseline(self, directories: Mapping[str, Sequence[str]], free_bytes: int, files_max: int) -> None:
        """Record the free space and each attempt's directory size, as the baseline for finding a runaway writer."""
        sizes = measure_directories(directories, files_max)
        with contextlib.suppress(OSError):
            # The walk races with writers, whose bytes then count as free space but not as growth. If that amounts to
            # half the free space, no task could reach the limit, so keep the previous baseline. Never keep a lower one,
            # because it would overstate a task's share.
            has_raced = measure_disk(self._directory).free.size_bytes <= free_bytes / 2
            if not has_raced or free_bytes > self._baseline.free_bytes:
                self._baseline = _Baseline(free_bytes, sizes, files_max)


def _is_on_device(path: str, device: int) -> bool:
    try:
        return os.stat(path).st_dev == device
    except OSError:
        return False


def files_per_attempt(attempt_count: int) -> int:
    """Return how many files per directory can be examined without blocking the supervisor."""
    return FILES_MAX // max(attempt_count, 1) + 1


def measure_directories(directories: Mapping[str, Sequence[str]], files_max: int) -> dict[str, int]:
    """Return each attempt's disk usage in bytes, counting at most `files_max` files per directory."""
    sizes = dict.fromkeys(directories, 0)
    for name, paths in directories.items():
        for path in paths:
            sizes[name] += sum(islice(file_sizes(path), files_max))
    return sizes


def file_sizes(name: str, parent_fd: int | None = None, depth: int = 0) -> Iterator[int]:
    """Yield the disk usage in bytes of each file under a directory.

    The task may modify the tree concurrently, so symlinks are never followed and only directories are opened.
    """
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
    with contextlib.suppress(OSError):
        directory_fd = os.open(name, flags, dir_fd=parent_fd)
        try:
            with os.scandir(directory_fd) as dir_entries:
                for dir_entry in dir_entries:
                    with contextlib.suppress(FileNotFoundError):
                        yield dir_entry.stat(follow_symlinks=False).st_blocks * 512
                    if depth < DEPTH_MAX and dir_entry.is_dir(follow_symlinks=False):
                        yield from file_sizes(dir_entry.name, directory_fd, depth + 1)
        finally:
            os.close(directory_fd)
