"""Finds the task that has to end because it fills the disk, before it harms other tasks or a scheduler beside them."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator, Mapping
from itertools import islice
from operator import itemgetter

from taskd.core.tasks.spec import ErrorInfo, error_info
from taskd.values import format_size

# With less than this free a disk is nearly full, and a directory with less is not what fills it.
CROWDED_BYTES = 16 << 20
PART_OF_DISK = 64  # Of a small disk it is this part.
PAUSE_S = 5.0  # For a directory to be removed, before another task has to end.
ENTRIES_MAX = 10_000  # Looked at in all directories together: some 30 ms.
DEPTH_MAX = 50


class DiskGuard:
    """Looks after the disk below one directory, where the private directories of attempts are."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._look_at = 0.0

    def find(self, directories: Mapping[str, str]) -> list[tuple[str, ErrorInfo]]:
        """The attempt that has to end, and why; mostly none. To be called often, with the private directories of all
        running attempts."""
        now = time.monotonic()
        if not directories or now < self._look_at:
            return []
        try:
            disk = os.statvfs(self._directory)
        except OSError:
            return []
        crowded_bytes = min(CROWDED_BYTES, disk.f_blocks * disk.f_frsize // PART_OF_DISK)
        if disk.f_bavail * disk.f_frsize >= crowded_bytes:
            return []
        self._look_at = now + PAUSE_S
        entries_max = ENTRIES_MAX // len(directories) + 1
        sizes = ((sum(islice(_sizes(path), entries_max)), name) for name, path in directories.items())
        size_bytes, name = max(sizes, key=itemgetter(0))
        if size_bytes < crowded_bytes:
            return []
        size = format_size(size_bytes)
        why = f"the worker's disk is nearly full, and this task had written more than any other: {size}"
        return [(name, error_info("DiskFull", why))]


def _sizes(name: str, parent: int | None = None, depth: int = 0) -> Iterator[int]:
    """What each file below a directory takes on the disk. Its task may change it meanwhile: no link is followed, and
    nothing but directories is opened."""
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
    with contextlib.suppress(OSError):
        directory = os.open(name, flags, dir_fd=parent)
        try:
            with os.scandir(directory) as entries:
                for entry in entries:
                    with contextlib.suppress(FileNotFoundError):
                        yield entry.stat(follow_symlinks=False).st_blocks * 512
                    if depth < DEPTH_MAX and entry.is_dir(follow_symlinks=False):
                        yield from _sizes(entry.name, directory, depth + 1)
        finally:
            os.close(directory)
