"""Reads a directory that its program may be modifying. Never follows symlinks. All functions raise OSError."""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator

from blake3 import blake3

from taskd.files.archive import OPEN_REGULAR, RESERVED_PREFIX
from taskd.files.results import file_state
from taskd.files.snapshots.index import CHUNK_BYTES, DIGEST_BYTES, HOLE
from taskd.files.writing import OnBytes

PYTHON_CACHE = b"__pycache__"
_RESERVED_PREFIX = os.fsencode(RESERVED_PREFIX)
_ZEROS = bytes(CHUNK_BYTES)
_VANISHED_ERRORS = (FileNotFoundError, NotADirectoryError)


def walk(root: bytes, *, with_caches: bool = False) -> Iterator[tuple[bytes, os.stat_result]]:
    """Yield the name and stat result of everything under `root`, except taskd's internal files. Parents come first."""
    pending = [b""]
    while pending:
        prefix = pending.pop()
        basenames: list[bytes] = []
        with contextlib.suppress(*_VANISHED_ERRORS):
            basenames = os.listdir(root + b"/" + prefix)
        for basename in basenames:
            name = prefix + basename
            if name.startswith(_RESERVED_PREFIX) or (basename == PYTHON_CACHE and not with_caches):
                continue
            try:
                status = os.lstat(root + b"/" + name)
            except _VANISHED_ERRORS:
                continue
            if stat.S_ISDIR(status.st_mode):
                pending.append(name + b"/")
            yield name, status


def tree_checksum(root: bytes) -> int:
    """Checksum all metadata that a snapshot covers, except directory timestamps, to detect changes cheaply."""
    checksum = 0
    for name, status in walk(root):
        checksum += hash((name, status.st_mode if stat.S_ISDIR(status.st_mode) else file_state(status)))
    return checksum


def chunk_digest(chunk: bytes) -> bytes:
    """Return the digest of a chunk, or HOLE if it contains only zeros.

    The task is paused during hashing, so this uses BLAKE3, which is several times as fast as SHA-256.
    """
    return HOLE if _ZEROS.startswith(chunk) else blake3(chunk).digest(DIGEST_BYTES)


def read_chunks(path: bytes, size: int, start: int = 0) -> Iterator[tuple[bytes, bytes]]:
    """Yield the digest and data of each chunk of a file, from offset `start` up to `size`.

    Holes in a sparse file are not read, and yield empty data.
    """
    descriptor = os.open(path, OPEN_REGULAR)
    try:
        data_offset = -1
        for offset in range(start, size, CHUNK_BYTES):
            end = min(offset + CHUNK_BYTES, size)
            if size > CHUNK_BYTES and data_offset < offset:
                data_offset = _next_data_offset(descriptor, offset)
            if data_offset >= end:
                yield HOLE, b""
                continue
            data = os.pread(descriptor, end - offset, offset)
            if len(data) < end - offset:
                raise OSError(errno.ESTALE, "the file shrank while it was being read", os.fsdecode(path))
            yield chunk_digest(data), data
    finally:
        os.close(descriptor)


def _next_data_offset(descriptor: int, offset: int) -> int:
    """Return the first offset at or after `offset` that contains data, skipping any hole.

    Returns the file size if only a hole follows, or `offset` if the file system does not support SEEK_DATA.
    """
    try:
        return os.lseek(descriptor, offset, os.SEEK_DATA)
    except OSError as error:
        return os.fstat(descriptor).st_size if error.errno == errno.ENXIO else offset


def content_signature(path: bytes, status: os.stat_result, on_progress: OnBytes) -> bytes:
    """Return a symlink's target, a regular file's concatenated chunk digests, or b"" for anything else."""
    if stat.S_ISLNK(status.st_mode):
        return os.readlink(path)
    digests = []
    if stat.S_ISREG(status.st_mode):
        for digest, data in read_chunks(path, status.st_size):
            digests.append(digest)
            on_progress(len(data))
    return b"".join(digests)
