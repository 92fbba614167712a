"""Locks and fills a directory in the worker's cache (cache.py), from the shim.

A directory is filled in place, because virtual environments cannot be moved. The shim holds a lock meanwhile and writes
a completion marker last. A directory without the marker was interrupted, and the next shim fills it again.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import os
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from taskd.files.left_files import DiskUsage
from taskd.util.system import linux
from taskd.util.system.private_files import sync_directory
from taskd.worker.supervisor.shim.task_files import read_if_possible

MARKER = "complete"  # Contains the directory's size in bytes (0 for data) and its inode count.
_FILLING = "filling-"
_MARKER_BYTES_MAX = 40


def recorded_usage(path: str) -> DiskUsage | None:
    """Return the recorded size of a complete directory, or None if it is incomplete."""
    words = read_if_possible(f"{path}/{MARKER}", _MARKER_BYTES_MAX).split()[:2]
    are_numbers = all(word.isdigit() for word in words)
    if not words or not are_numbers:
        return None
    return DiskUsage(*map(int, words))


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
        mark = f"{path}/{_FILLING}{os.path.basename(temporary)}"
        os.rename(temporary, mark)
        sync_directory(Path(path))
        try:
            yield
        finally:
            linux.sync_file_system(descriptor)
            Path(mark).unlink(missing_ok=True)
    finally:
        os.close(descriptor)


def distrust(path: str) -> None:
    """Mark a directory's content as unreliable, as an interrupted `filling` would. Raises OSError."""
    Path(path, f"{_FILLING}failed").touch()


def abandoned_marks(path: str) -> list[str]:
    """Return the `filling` markers that no shim holds. If there are any, the directory cannot be trusted."""
    found = []
    for mark in glob.glob(f"{glob.escape(path)}/{_FILLING}*"):
        with contextlib.suppress(OSError), open(mark, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            if os.path.exists(mark):
                found.append(mark)
    return found


def measure(path: str) -> DiskUsage:
    """Return the disk usage of a directory's contents. Raises OSError."""
    sizes = [_share_of(os.path.join(parent, name)) for parent, _, names in os.walk(path) for name in names]
    return DiskUsage(sum(sizes), len(sizes))


def mark_complete(path: str, usage: DiskUsage) -> None:
    """Sync the directory's contents to disk, then write the completion marker. Raises OSError."""
    with open(f"{path}/{MARKER}", "w", encoding="utf-8") as marker:
        linux.sync_file_system(marker.fileno())
        marker.write(f"{usage.size_bytes} {usage.inodes}")


def _share_of(path: str) -> int:
    """Return a file's size divided by its hard link count. Environments share their files with uv's downloads."""
    try:
        status = os.lstat(path)
    except FileNotFoundError:  # Another build uses the same downloads.
        return 0
    return status.st_size // max(1, status.st_nlink)
