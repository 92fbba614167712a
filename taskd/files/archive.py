"""Reads and writes the archives that carry task inputs and results.

An archive is a tar file (tar.py) named by its SHA-256. The same files always produce the same bytes, so they are
uploaded only once. The readers must handle malicious archives.
"""

import hashlib
import io
import os
import shutil
import stat
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import BinaryIO, Protocol

from taskd.errors import InvalidRequest, ProtocolError
from taskd.files import tar
from taskd.files.tar import Header

SIZE_CHECK_NAME = "f" * 64  # An upload with this name only checks whether the store has space for its size.
# With this query, a node streams an archive while still fetching it from a scheduler. The transfer is aborted if the
# fetch fails, so the client must be able to retry.
WHILE_FETCHING_QUERY = "follow"
# A POST with this query makes a node download an archive into its cache while the leader is still receiving it.
PREFETCH_QUERY = "prefetch"
MEMBERS_MAX = 2_000_000  # Files and directories in one archive.
# Allowed beyond one per member. Each implied directory costs 4 KiB on disk but only two bytes in the archive.
IMPLIED_DIRECTORIES_MAX = 100_000
DEPTH_MAX = 200  # Levels of nested directories in one archive.
INLINE_BYTES_MAX = 64 << 10  # An archive up to this size may be compressed and inlined in its attempt's report.
GZIP_WBITS = 16 + 15  # The `wbits` value that selects zlib's gzip format.
READ_BYTES = 256 << 10
RESERVED_PREFIX = ".taskd-"  # Marks taskd's internal file names, such as those of partial files.
BACKUP_NAME = f"{RESERVED_PREFIX}backup"  # The directory for local files displaced by a fetch.
# A JSON object, sent with a retry, that lists the files written by a fetch. False means they came from another task.
FETCHED_LIST = f"{RESERVED_PREFIX}fetched"
EXECUTABLE_MAGIC = (b"#!", b"\x7fELF")  # The leading bytes of files that Linux can execute.

# A file may have been replaced since it was scanned, so do not follow symlinks or block on a FIFO. O_BINARY exists only
# on Windows, which has neither of the other flags.
OPEN_REGULAR = os.O_RDONLY | sum(getattr(os, flag, 0) for flag in ("O_BINARY", "O_NOFOLLOW", "O_NONBLOCK"))


class Member(Header, gc=False):
    """A file, directory or symlink to add to an archive."""

    path: str = ""  # local path; "" for an empty file that exists only in the archive
    inode: int = 0
    changed_ns: int = 0  # `st_ctime_ns`

    @classmethod
    def from_stat(cls, name: str, path: str, status: os.stat_result) -> Member:
        """Create a member from a path and its `lstat` result. Raises OSError."""
        mode = status.st_mode
        size = status.st_size if stat.S_ISREG(mode) else 0
        target = os.readlink(path).replace(os.sep, "/") if stat.S_ISLNK(mode) else ""
        return cls(name, mode, size, status.st_mtime_ns, target, path, status.st_ino, status.st_ctime_ns)


class Sink(Protocol):
    """A file-like object that accepts bytes."""

    def write(self, data: bytes, /) -> object: ...


WriteArchive = Callable[[Sink], object]  # Must write the same bytes on every call.


class HashingWriter:
    """Computes an archive's digest and size, optionally passing the bytes on to a file."""

    def __init__(self, file: Sink | None = None) -> None:
        self.bytes = 0
        self._file = file
        self._hash = hashlib.sha256()

    @property
    def name(self) -> str:
        """The archive's name: the hex SHA-256 of the bytes written so far."""
        return self._hash.hexdigest()

    def write(self, data: bytes, /) -> None:
        self._hash.update(data)
        self.bytes += len(data)
        if self._file is not None:
            self._file.write(data)


def link_may_escape(name: str, target: str) -> bool:
    """Whether a symlink could point outside the directory that `name` is relative to.

    `..` is safe only at the start of the target: after a component that is itself a symlink, it could point anywhere.
    """
    parts = [part for part in target.split("/") if part not in ("", ".")]
    parent_steps = parts.count("..")
    return target.startswith("/") or parent_steps > name.count("/") or ".." in parts[parent_steps:]


# -- Writing -----------------------------------------------------------------------------------------------------------


def write(members: Iterable[Member], file: Sink) -> None:
    """Write an archive of `members`, using each file's current state. Directories and symlinks are not followed.

    Pass a HashingWriter to compute the digest. Files may change, so a second call may write different bytes. Raises
    InvalidRequest, OSError.
    """
    writer = ArchiveWriter(file)
    for member in members:
        writer.add(member, should_restat=True)
    writer.finish()


def write_contents(contents: Mapping[str, bytes | Path], file: Sink) -> None:
    """Write an archive with one file for each name, whose content is given as bytes or as a path.

    All members get the same time and mode, so equal contents give equal archives. Raises OSError.
    """
    for name, content in sorted(contents.items()):
        with io.BytesIO(content) if isinstance(content, bytes) else content.open("rb") as source:
            size = source.seek(0, os.SEEK_END)
            source.seek(0)
            file.write(tar.encode(Header(name, stat.S_IFREG | 0o644, size)))
            shutil.copyfileobj(source, file)
            file.write(tar.padding(size))
    file.write(tar.END)


class ArchiveWriter:
    """Writes one archive, buffering small files so that the sink receives few, large chunks."""

    def __init__(self, file: Sink) -> None:
        self.has_padded = False  # A file shrank while being read and was padded with zeros.
        self._file = file
        self._chunks: list[bytes] = []
        self._buffered_bytes = 0

    def add(self, member: Member, *, should_restat: bool = False) -> None:
        """Add a member with the size, mode and mtime from its scan, or with the current ones if `should_restat`.

        Raises InvalidRequest, OSError. Nothing is written if the file cannot be opened.
        """
        if not (member.path and member.is_file):
            self._write(tar.encode(member))
            return
        descriptor = os.open(member.path, OPEN_REGULAR)
        try:
            header = _current_header(member, descriptor) if should_restat else member
            self._write(tar.encode(header))
            self._copy_content(descriptor, header.size, member.path)
        finally:
            os.close(descriptor)

    def finish(self) -> None:
        self._chunks.append(tar.END)
        self._flush()

    def _copy_content(self, descriptor: int, size: int, path: str) -> None:
        """Write exactly the `size` bytes declared in the header, padding with zeros if the file has shrunk."""
        remaining = size
        while remaining:
            read_size = min(READ_BYTES, remaining)
            try:
                chunk = os.read(descriptor, read_size)
            except OSError as error:
                raise OSError(error.errno, error.strerror, path) from None
            if not chunk:
                chunk = bytes(read_size)
                self.has_padded = True
            self._write(chunk)
            remaining -= len(chunk)
        if padding := tar.padding(size):
            self._write(padding)

    def _write(self, chunk: bytes) -> None:
        self._chunks.append(chunk)
        self._buffered_bytes += len(chunk)
        if self._buffered_bytes >= READ_BYTES:
            self._flush()

    def _flush(self) -> None:
        self._file.write(b"".join(self._chunks))
        self._chunks.clear()
        self._buffered_bytes = 0


def _current_header(member: Member, descriptor: int) -> Header:
    """Build a header from the open file, which may have changed since `member` was scanned."""
    status = os.fstat(descriptor)
    mode = status.st_mode
    if not stat.S_ISREG(mode):
        raise InvalidRequest(f"{member.path} is no longer a regular file: try again")
    if sys.platform == "win32":  # Windows has no execute bit, so infer it from the content.
        mode = stat.S_IFREG | (0o755 if os.read(descriptor, 4).startswith(EXECUTABLE_MAGIC) else 0o644)
        os.lseek(descriptor, 0, os.SEEK_SET)
    return Header(member.name, mode, status.st_size, status.st_mtime_ns)


# -- Reading -----------------------------------------------------------------------------------------------------------


def decompress(data: bytes) -> bytes:
    """Decompress a small archive that was inlined in an attempt's report. Raises ProtocolError."""
    try:
        return zlib.decompressobj(GZIP_WBITS).decompress(data, INLINE_BYTES_MAX)
    except zlib.error as error:
        raise ProtocolError(f"the files of the task are corrupt: {error}") from None


def read_members(file: BinaryIO) -> Iterator[tuple[Header, Iterator[bytes]]]:
    """Yield each member's header and content. The content is readable only until the next member is requested.

    Names are relative and contain no `.` or `..`. Raises ProtocolError.
    """
    for header in _checked_headers(file):
        content = _read_content(file, header.size)
        if header.name:
            yield header, content
        # Skip what the caller has not read, to reach the next header.
        for _ in content:
            pass


def read_headers(file: BinaryIO) -> Iterator[Header]:
    """Yield each member's header from a seekable archive, then restore the file position.

    At each yield, the file is positioned at that member's content, which the caller may read. Raises ProtocolError.
    """
    start = file.tell()
    for header in _checked_headers(file):
        end = file.tell() + header.size + -header.size % tar.BLOCK_BYTES
        if header.name:
            yield header
        file.seek(end)
    file.seek(start)


def _checked_headers(file: BinaryIO) -> Iterator[Header]:
    """Yield the headers of an untrusted archive, with normalized names.

    Raises ProtocolError if a name escapes the directory, or if the archive is too deep or has too many members.
    """
    directories: set[int] = set()  # hashes of all parent paths, which unpacking creates
    last_parents: list[str] = []
    for count, header in enumerate(tar.headers(file), 1):
        parts = header.name.split("/")
        if header.name.startswith("/") or ".." in parts:
            raise ProtocolError(f"the archive has a path outside its directory: {header.name!r}")
        if "" in parts or "." in parts:
            parts = [part for part in parts if part not in ("", ".")]
            header.name = "/".join(parts)
        if len(parts) > DEPTH_MAX:
            raise ProtocolError(f"the archive has more than {DEPTH_MAX} levels of directories")
        if parts[:-1] != last_parents:
            last_parents = parts[:-1]
            directories.update(hash(tuple(parts[:depth])) for depth in range(1, len(parts)))
        if count > MEMBERS_MAX:
            raise ProtocolError(f"the archive has more than {MEMBERS_MAX:,} files")
        if len(directories) > count + IMPLIED_DIRECTORIES_MAX:
            raise ProtocolError(
                "the archive's paths imply far more directories than it has members: "
                "include an entry for each directory"
            )
        yield header


def _read_content(file: BinaryIO, size: int) -> Iterator[bytes]:
    """Yield a member's content in chunks, leaving the file at the next header."""
    for start in range(0, size, READ_BYTES):
        yield tar.read_exactly(file, min(READ_BYTES, size - start))
    tar.read_exactly(file, -size % tar.BLOCK_BYTES)
