"""Verifies and, if necessary, rebuilds the data in a cache directory, from the shim.

A task or a cleaner of old files may modify the data at any time, so a record next to it holds checksums of names,
sizes, modes and mtimes. Data that differs is rebuilt in a new directory; running tasks hold a shared lock on their copy
and keep using it. See docs/decisions/0048-content-addressed-tar-archives.md.
"""

import contextlib
import fcntl
import glob
import os
import tempfile
import time
import zlib
from collections.abc import Callable
from typing import NamedTuple

import msgspec
from msgspec import Struct

from taskd.files.leftover_files import DiskUsage
from taskd.files.tar import name_bytes
from taskd.worker.supervisor.shim import cached_directory
from taskd.worker.supervisor.shim.task_files import read_if_possible
from taskd.worker.supervisor.workdirs import remove_contents

RECORD = "record"  # Its mtime is the time of the last verification.
VERIFY_INTERVAL_S = 60.0
ALWAYS_VERIFIED_NAMES_MAX = 1000  # This many names take only milliseconds, so they are verified for every attempt.
_COPY_PREFIX = "files"
_RECORD_BYTES_MAX = 1000
_OPEN_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


class LockedCopy(NamedTuple):
    """One copy of the data in its cache directory. No shim removes it until the `lock` descriptor is closed."""

    path: str
    lock: int


class TreeFingerprint(Struct, frozen=True):
    """The entry count and metadata checksums of a directory tree. Checksums are sums, so order does not matter."""

    names: int
    files_checksum: int
    others_checksum: int  # of directories and links


class _Record(Struct, frozen=True):
    directory: str  # the name of the latest copy
    description: TreeFingerprint


def metadata_checksum(name: str, status: os.stat_result) -> int:
    """Return a checksum of a file's name, mode, size and mtime. The content is not read."""
    return zlib.crc32(b"%s %d %d %d" % (name_bytes(name), status.st_mode, status.st_size, status.st_mtime_ns))


def fingerprint_tree(path: str) -> TreeFingerprint:
    """Checksum the names and metadata under a directory, to detect later whether cached data was modified.

    File contents are not read, and symlinks are not followed. Raises OSError.
    """
    names = 0
    files_checksum = 0
    others_checksum = 0
    prefixes = [""]
    while prefixes:
        prefix = prefixes.pop()
        directory = os.open(f"{path}/{prefix}", _OPEN_DIRECTORY)
        try:
            with os.scandir(directory) as dir_entries:
                for dir_entry in dir_entries:
                    name = prefix + dir_entry.name
                    names += 1
                    if dir_entry.is_file(follow_symlinks=False):
                        files_checksum += metadata_checksum(name, dir_entry.stat(follow_symlinks=False))
                    elif dir_entry.is_dir(follow_symlinks=False):
                        # Ignore a directory's size and mtime, which change even if a file is added and then removed.
                        others_checksum += zlib.crc32(name_bytes(name))
                        prefixes.append(f"{name}/")
                    else:
                        others_checksum += metadata_checksum(name, dir_entry.stat(follow_symlinks=False))
        finally:
            os.close(directory)
    return TreeFingerprint(names, files_checksum, others_checksum)


def open_if_recent(cached_path: str) -> LockedCopy | None:
    """Lock and return the latest unpacked copy of a cached data set, if it is intact and was verified recently.

    Otherwise return None. This is the fast path, and needs no lock on the cache directory `cached_path`.
    """
    try:
        age_s = time.time() - os.stat(f"{cached_path}/{RECORD}").st_mtime
    except OSError:
        return None
    return _open_latest(cached_path, always_verify=False) if abs(age_s) < VERIFY_INTERVAL_S else None


def open_or_create(cached_path: str, populate: Callable[[str], TreeFingerprint]) -> LockedCopy:
    """Lock and return an intact copy of the data, creating one if necessary. The caller must lock `cached_path`.

    `populate` fills an empty directory and returns its fingerprint. Raises OSError and anything that `populate` raises.
    """
    if copy := open_if_recent(cached_path):  # Another shim did the work in the meantime.
        return copy
    if copy := _open_latest(cached_path, always_verify=True):
        with contextlib.suppress(OSError):  # The next attempt checks again.
            os.utime(f"{cached_path}/{RECORD}")
        _remove_unused_copies(cached_path)
        return copy
    for name in (cached_directory.MARKER, RECORD):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(f"{cached_path}/{name}")
    _remove_unused_copies(cached_path)
    path = tempfile.mkdtemp(prefix=f"{_COPY_PREFIX}-", dir=cached_path)
    try:
        record = _Record(os.path.basename(path), populate(path))
        with open(f"{cached_path}/{RECORD}", "wb") as file:
            file.write(msgspec.json.encode(record))
        # The supervisor gets the size of data from its parts.
        cached_directory.mark_complete(cached_path, DiskUsage(0, record.description.names))
    except Exception:
        _remove_unused_copies(cached_path)  # Otherwise a disk that this copy filled would stay full.
        raise
    return LockedCopy(path, _lock(path, fcntl.LOCK_SH))


def latest_copy_path(cached_path: str) -> str:
    """Return the path of the latest unpacked copy of a cached data set, unverified and unlocked, or "" if none."""
    record = _read_record(cached_path)
    return "" if record is None else f"{cached_path}/{record.directory}"


def _open_latest(cached_path: str, *, always_verify: bool) -> LockedCopy | None:
    """Lock and return the latest unpacked copy of a cached data set, or None if it is missing or was modified.

    The lock is shared, and held while a task uses the copy. To save time, a large copy is checked for modifications
    only if `always_verify` is set or the copy has been emptied.
    """
    record = _read_record(cached_path)
    if record is None:
        return None
    path = f"{cached_path}/{record.directory}"
    with contextlib.suppress(OSError), contextlib.ExitStack() as cleanup:
        lock = _lock(path, fcntl.LOCK_SH)
        cleanup.callback(os.close, lock)
        must_verify = always_verify or record.description.names <= ALWAYS_VERIFIED_NAMES_MAX or not os.listdir(path)
        # Another shim may have replaced the copy before we had its lock.
        if _read_record(cached_path) != record:
            return None
        if must_verify and fingerprint_tree(path) != record.description:
            return None
        cleanup.pop_all()
        return LockedCopy(path, lock)
    return None


def _read_record(cached_path: str) -> _Record | None:
    """Return the directory name and fingerprint of a cached data set's latest unpacked copy.

    Returns None if the cache directory has not been filled yet, or the record is missing or corrupt.
    """
    if cached_directory.recorded_usage(cached_path) is None:
        return None
    try:
        return msgspec.json.decode(read_if_possible(f"{cached_path}/{RECORD}", _RECORD_BYTES_MAX), type=_Record)
    except ValueError:
        return None


def _lock(directory: str, lock_mode: int) -> int:
    """Lock a directory without blocking and return the descriptor. Raises OSError, including on a lock conflict."""
    descriptor = os.open(directory, _OPEN_DIRECTORY)
    try:
        fcntl.flock(descriptor, lock_mode | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _remove_unused_copies(cached_path: str) -> None:
    """Delete the unpacked copies of a cached data set on which no running task holds a lock.

    Copies accumulate because modified data is rebuilt in a new directory, while running tasks keep using the old one.
    """
    for path in glob.glob(f"{glob.escape(cached_path)}/{_COPY_PREFIX}*"):
        with contextlib.suppress(OSError):  # A task still uses this copy.
            lock = _lock(path, fcntl.LOCK_EX)
            try:
                remove_contents(path)
            finally:
                os.close(lock)
            os.rmdir(path)
