"""Locks and fills a directory in the worker's cache (cache.py), from the shim.

A directory is filled in place, because virtual environments cannot be moved. The shim holds a lock meanwhile and writes
a completion marker last. A directory without the marker was interrupted, and the next shim fills it again.
"""

import contextlib
import fcntl
import glob
import os
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from taskd.files.leftover_files import DiskUsage
from taskd.util.system import linux
from taskd.util.system.private_files import sync_directory
from taskd.worker.supervisor.shim.task_files import read_if_possible

MARKER = "complete"  # Contains the directory's size in bytes (0 for data) and its inode count.
_FILLING_PREFIX = "filling-"
_MARKER_BYTES_MAX = 40


def recorded_usage(path: str) -> DiskUsage | None:
    """Return the disk usage in a cache directory's completion marker, or None if it was never fully written."""
    fields = read_if_possible(f"{path}/{MARKER}", _MARKER_BYTES_MAX).split()[:2]
    are_numbers = all(field.isdigit() for field in fields)
    if not fields or not are_numbers:
        return None
    return DiskUsage(*map(int, fields))


@contextlib.contextmanager
def locked(path: str, wait: Callable[[], None]) -> Iterator[None]:
    """Hold a directory's lock, calling `wait` repeatedly while another shim has it. Raises OSError."""
    while (descriptor := try_lock(path)) is None:
        wait()
    try:
        yield
    finally:
        os.close(descriptor)


def try_lock(directory: str) -> int | None:
    """Lock a directory and return the lock's descriptor, or None if another shim has it. Raises OSError."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return None
    return descriptor


@contextlib.contextmanager
def filling(path: str) -> Iterator[None]:
    """Mark a directory as being filled while a tool writes to it without syncing. Raises OSError.

    After a power loss, such files may be empty. A locked marker file is therefore synced to disk before the block, and
    removed only once the new files are synced too. `abandoned_markers` finds the markers left by a crash.
    """
    descriptor, temporary = tempfile.mkstemp(dir=path)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        marker_path = f"{path}/{_FILLING_PREFIX}{os.path.basename(temporary)}"
        os.rename(temporary, marker_path)
        sync_directory(Path(path))
        try:
            yield
        finally:
            linux.sync_file_system(descriptor)
            Path(marker_path).unlink(missing_ok=True)
    finally:
        os.close(descriptor)


def mark_untrusted(path: str) -> None:
    """Mark a directory's content as unreliable, as an interrupted `filling` would. Raises OSError."""
    Path(path, f"{_FILLING_PREFIX}failed").touch()


def abandoned_markers(path: str) -> list[str]:
    """Return the `filling` markers that no live shim holds. If there are any, the directory may be incomplete."""
    abandoned = []
    for marker_path in glob.glob(f"{glob.escape(path)}/{_FILLING_PREFIX}*"):
        with contextlib.suppress(OSError), open(marker_path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            if os.path.exists(marker_path):
                abandoned.append(marker_path)
    return abandoned


def measure(path: str) -> DiskUsage:
    """Return the disk usage of a directory's contents. Raises OSError."""
    sizes = [_size_per_link(os.path.join(parent, name)) for parent, _, names in os.walk(path) for name in names]
    return DiskUsage(sum(sizes), len(sizes))


def mark_complete(path: str, usage: DiskUsage) -> None:
    """Sync the directory's contents to disk, then write the completion marker. Raises OSError."""
    with open(f"{path}/{MARKER}", "w", encoding="utf-8") as marker:
        linux.sync_file_system(marker.fileno())
        marker.write(f"{usage.size_bytes} {usage.inodes}")


def _size_per_link(path: str) -> int:
    """Return a file's size divided by its hard link count, so that shared files are not counted twice.

    Environments share their files with uv's downloads.
    """
    try:
        status = os.lstat(path)
    except FileNotFoundError:  # Another build uses the same downloads.
        return 0
    return status.st_size // max(1, status.st_nlink)
