"""The data (`--data`) in one entry of the worker's cache, as a shim checks and unpacks it.

A cleaner of old files or a task may change the data at any time. So the entry has a record with a digest of all names,
sizes and modification times. Data that differs is unpacked again, into a new directory: running tasks hold a shared
lock on their copy, and keep it. See docs/decisions/0097-stored-files-are-checked-again.md.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import hashlib
import os
import stat
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec
from msgspec import Struct

from taskd.supervisor import cache_entry
from taskd.supervisor.task_files import read_if_possible
from taskd.supervisor.workdirs import remove_contents

RECORD = "record"  # The modification time of this file is the time of the last check.
CHECK_S = 60.0
QUICK_NAMES_MAX = 1000  # So few names take some milliseconds, and are checked for each attempt.
_COPY_PREFIX = "files"
_RECORD_BYTES_MAX = 1000
_OPEN_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_WRITE_BITS = stat.S_IWUSR | stat.S_IWGRP | stat.S_IWOTH


class DataCopy(NamedTuple):
    """A directory with unpacked data. No shim removes it until the descriptor `lock` is closed."""

    path: str
    lock: int


class _Record(Struct, frozen=True):
    directory: str  # the name of the newest copy
    names: int
    digest: str


def open_if_recent(entry: str) -> DataCopy | None:
    """The data, unless it is missing or has to be checked. This is quick, and needs no lock on the entry."""
    try:
        age_s = time.time() - os.stat(f"{entry}/{RECORD}").st_mtime
    except OSError:
        return None
    return _open(entry, checks_any_size=False) if abs(age_s) < CHECK_S else None


def open_or_unpack(
    entry: str, unpack_into: Callable[[str], object], mark_complete: Callable[[str], object]
) -> DataCopy:
    """The data, which is checked, and unpacked if it differs. The caller holds the lock of the entry.

    Raises OSError, and what the two functions raise.
    """
    if copy := open_if_recent(entry):  # Another shim has done the work meanwhile.
        return copy
    if copy := _open(entry, checks_any_size=True):
        with contextlib.suppress(OSError):  # The next attempt checks again.
            os.utime(f"{entry}/{RECORD}")
        _remove_unused_copies(entry)
        return copy
    for name in (cache_entry.MARKER, RECORD):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(f"{entry}/{name}")
    _remove_unused_copies(entry)
    path = tempfile.mkdtemp(prefix=f"{_COPY_PREFIX}-", dir=entry)
    unpack_into(path)
    _remove_write_bits(path)
    with open(f"{entry}/{RECORD}", "wb") as file:
        file.write(msgspec.json.encode(_describe(path)))
    mark_complete(entry)
    return DataCopy(path, _lock(path, fcntl.LOCK_SH))


def _open(entry: str, *, checks_any_size: bool) -> DataCopy | None:
    """The newest copy; None if there is none, or it differs from its record."""
    record = _read_record(entry)
    if record is None:
        return None
    path = f"{entry}/{record.directory}"
    with contextlib.suppress(OSError), contextlib.ExitStack() as unless_intact:
        lock = _lock(path, fcntl.LOCK_SH)
        unless_intact.callback(os.close, lock)
        must_check = checks_any_size or record.names <= QUICK_NAMES_MAX or not os.listdir(path)
        # Another shim may have replaced the copy before we had its lock.
        if _read_record(entry) == record and (not must_check or _describe(path) == record):
            unless_intact.pop_all()
            return DataCopy(path, lock)
    return None


def _read_record(entry: str) -> _Record | None:
    if cache_entry.recorded_bytes(entry) is None:
        return None
    try:
        return msgspec.json.decode(read_if_possible(f"{entry}/{RECORD}", _RECORD_BYTES_MAX), type=_Record)
    except ValueError:
        return None


def _describe(directory: str) -> _Record:
    """Raises OSError."""
    digest = hashlib.sha256()
    names = 0
    for path in _paths_in(directory):
        status = os.lstat(path)
        # The size and time of a directory also change with a file that was added and removed again.
        details = () if stat.S_ISDIR(status.st_mode) else (status.st_size, status.st_mtime_ns)
        digest.update(ascii((path.removeprefix(directory), *details)).encode())
        names += 1
    return _Record(os.path.basename(directory), names, digest.hexdigest())


def _paths_in(directory: str) -> Iterator[str]:
    """Everything below a directory, always in the same order. Links are not followed."""
    for parent, directories, files in os.walk(directory):
        directories.sort()
        for name in (*directories, *sorted(files)):
            yield f"{parent}/{name}"


def _lock(directory: str, kind: int) -> int:
    """Returns the descriptor that holds the lock. Raises OSError, also if another shim has a lock that conflicts."""
    descriptor = os.open(directory, _OPEN_DIRECTORY)
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _remove_unused_copies(entry: str) -> None:
    for path in glob.glob(f"{glob.escape(entry)}/{_COPY_PREFIX}*"):
        with contextlib.suppress(OSError):  # A task still uses this copy.
            lock = _lock(path, fcntl.LOCK_EX)
            remove_contents(path)
            os.close(lock)
            os.rmdir(path)


def _remove_write_bits(directory: str) -> None:
    for path in (directory, *_paths_in(directory)):
        mode = os.lstat(path).st_mode
        if not stat.S_ISLNK(mode):
            os.chmod(path, stat.S_IMODE(mode) & ~_WRITE_BITS)
