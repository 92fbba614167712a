"""Archives: the files that travel with a task, and the results that come back.

An archive is a tar file (tar.py). Its name is the SHA-256 of its bytes. The same files give the same bytes, so they are
sent once. Hostile archives are read here too.
"""

from __future__ import annotations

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

SIZE_CHECK_NAME = "f" * 64  # An upload with this name only asks whether the store has room for its size.
# With this query, a node passes an archive on while it still fetches that archive from a scheduler. The transfer breaks
# off if the fetch fails, so the client must be able to ask again.
WHILE_FETCHING_QUERY = "follow"
# A POST with this query makes a node download an archive into its cache while the leader is still receiving it.
PREFETCH_QUERY = "prefetch"
NAMES_MAX = 2_000_000  # Files and directories in one archive.
# Directories that an archive only implies, beyond one for each member. Each takes 4 KiB on a disk, and two bytes here.
IMPLIED_MAX = 100_000
DEPTH_MAX = 200  # Levels of nested directories in one archive.
INLINE_BYTES_MAX = 64 << 10  # An archive up to this size may travel inside the report of its attempt, compressed.
GZIP = 16 + 15  # The `wbits` with which zlib reads and writes the format of gzip.
READ_BYTES = 256 << 10
OURS = ".taskd-"  # The prefix of names that are not the user's, such as that of a file which is not complete yet.
BACKUP_NAME = f"{OURS}backup"  # The directory for the local files that a fetch has displaced.
# A retry sends this JSON object with the names of its files that a fetch wrote. False: they came from another task.
FETCHED_LIST = f"{OURS}fetched"
PROGRAM_STARTS = (b"#!", b"\x7fELF")  # The first bytes of the files that Linux can run.

# A file may have been replaced since it was found. So do not follow a link, and do not wait for a pipe. Windows has
# only the first of these flags, and only Windows has it.
OPEN_REGULAR = os.O_RDONLY | sum(getattr(os, flag, 0) for flag in ("O_BINARY", "O_NOFOLLOW", "O_NONBLOCK"))


class Member(Header, gc=False):
    """A file, directory or link that goes into an archive."""

    path: str = ""  # where it is on this machine; empty for a file without content that exists only in the archive
    inode: int = 0
    changed_ns: int = 0  # `st_ctime_ns`

    @classmethod
    def of(cls, name: str, path: str, status: os.stat_result) -> Member:
        """The member for a path with this result of `lstat`. Raises OSError."""
        mode = status.st_mode
        size = status.st_size if stat.S_ISREG(mode) else 0
        target = os.readlink(path).replace(os.sep, "/") if stat.S_ISLNK(mode) else ""
        return cls(name, mode, size, status.st_mtime_ns, target, path, status.st_ino, status.st_ctime_ns)


class Sink(Protocol):
    """Takes bytes, as a file does."""

    def write(self, data: bytes, /) -> object: ...


WriteArchive = Callable[[Sink], object]  # Writes the same bytes at each call.


class HashingWriter:
    """Computes the name and the size of an archive, and passes its bytes on to a file, if one is given."""

    def __init__(self, file: Sink | None = None) -> None:
        self.bytes = 0
        self._file = file
        self._hash = hashlib.sha256()

    @property
    def name(self) -> str:
        """The name of the archive so far: its SHA-256, as 64 hexadecimal digits."""
        return self._hash.hexdigest()

    def write(self, data: bytes, /) -> None:
        """Take the next bytes."""
        self._hash.update(data)
        self.bytes += len(data)
        if self._file is not None:
            self._file.write(data)


def leads_out(name: str, target: str) -> bool:
    """Whether a link may lead out of the directory that `name` is relative to.

    `..` is only fine at the beginning of the target: after the name of another link it could lead anywhere.
    """
    parts = [part for part in target.split("/") if part not in ("", ".")]
    climbs = parts.count("..")
    return target.startswith("/") or climbs > name.count("/") or ".." in parts[climbs:]


# -- Writing -----------------------------------------------------------------------------------------------------------


def write(members: Iterable[Member], file: Sink) -> None:
    """Write an archive of these files as they are now, and of these links and directories without their contents.

    Pass a HashingWriter to compute the archive's name. Files may change, so a second call may write other bytes. Raises
    InvalidRequest, OSError.
    """
    writer = ArchiveWriter(file)
    for member in members:
        writer.add(member, as_it_is_now=True)
    writer.end()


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
    """Writes one archive. Small files are joined, so that the sink gets few and large pieces."""

    def __init__(self, file: Sink) -> None:
        self.has_padded = False  # True: a file became shorter while it was read, and zeros stand for its rest.
        self._file = file
        self._pieces: list[bytes] = []
        self._buffered_bytes = 0

    def add(self, member: Member, *, as_it_is_now: bool = False) -> None:
        """Add a member, with the size, mode and time that it had when it was found, or `as_it_is_now`.

        Raises InvalidRequest, OSError. Nothing was added if the file could not be opened.
        """
        if not (member.path and member.is_file):
            self._write(tar.encode(member))
            return
        descriptor = os.open(member.path, OPEN_REGULAR)
        try:
            header = _current_header(member, descriptor) if as_it_is_now else member
            self._write(tar.encode(header))
            self._copy_content(descriptor, header.size, member.path)
        finally:
            os.close(descriptor)

    def end(self) -> None:
        """Write the end of the archive."""
        self._pieces.append(tar.END)
        self._flush()

    def _copy_content(self, descriptor: int, size: int, path: str) -> None:
        """Write exactly the `size` bytes that the header announced, filling up with zeros if the file has shrunk."""
        missing = size
        while missing:
            wanted = min(READ_BYTES, missing)
            try:
                piece = os.read(descriptor, wanted)
            except OSError as error:
                raise OSError(error.errno, error.strerror, path) from None
            if not piece:
                piece = bytes(wanted)
                self.has_padded = True
            self._write(piece)
            missing -= len(piece)
        if padding := tar.padding(size):
            self._write(padding)

    def _write(self, piece: bytes) -> None:
        self._pieces.append(piece)
        self._buffered_bytes += len(piece)
        if self._buffered_bytes >= READ_BYTES:
            self._flush()

    def _flush(self) -> None:
        self._file.write(b"".join(self._pieces))
        self._pieces.clear()
        self._buffered_bytes = 0


def _current_header(member: Member, descriptor: int) -> Header:
    """Build a header from the open file, which may have changed since `member` was found."""
    status = os.fstat(descriptor)
    mode = status.st_mode
    if not stat.S_ISREG(mode):
        raise InvalidRequest(f"{member.path} is not a file any more: try again")
    if sys.platform == "win32":  # Windows has no execute bit. Scripts and programs get one.
        mode = stat.S_IFREG | (0o755 if os.read(descriptor, 4).startswith(PROGRAM_STARTS) else 0o644)
        os.lseek(descriptor, 0, os.SEEK_SET)
    return Header(member.name, mode, status.st_size, status.st_mtime_ns)


# -- Reading -----------------------------------------------------------------------------------------------------------


def decompress(data: bytes) -> bytes:
    """Decompress a small archive that came inside the report of an attempt. Raises ProtocolError."""
    try:
        return zlib.decompressobj(GZIP).decompress(data, INLINE_BYTES_MAX)
    except zlib.error as error:
        raise ProtocolError(f"the files of the task are damaged: {error}") from None


def read_members(file: BinaryIO) -> Iterator[tuple[Header, Iterator[bytes]]]:
    """Each member of an archive, with its content, which can be read until the next member is taken.

    Names are relative, and have no `.` or `..`. Raises ProtocolError.
    """
    for header in _checked_headers(file):
        content = _content(file, header.size)
        if header.name:
            yield header, content
        # Skip what the caller has not read, to reach the next header.
        for _ in content:
            pass


def read_headers(file: BinaryIO) -> Iterator[Header]:
    """Yield the header of each member of a seekable archive, and finally restore the file's position.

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

    Raises ProtocolError if a name leads out of the directory, or if the archive is too deep or has too many names.
    """
    directories: set[int] = set()  # the hashes of the names of all parents, which unpacking creates
    last_parents: list[str] = []
    for count, header in enumerate(tar.headers(file), 1):
        parts = header.name.split("/")
        if header.name.startswith("/") or ".." in parts:
            raise ProtocolError(f"the archive has a file for another directory: {header.name!r}")
        if "" in parts or "." in parts:
            parts = [part for part in parts if part not in ("", ".")]
            header.name = "/".join(parts)
        if len(parts) > DEPTH_MAX:
            raise ProtocolError(f"the archive has more than {DEPTH_MAX} levels of directories")
        if parts[:-1] != last_parents:
            last_parents = parts[:-1]
            directories.update(hash(tuple(parts[:depth])) for depth in range(1, len(parts)))
        if count > NAMES_MAX:
            raise ProtocolError(f"the archive has more than {NAMES_MAX:,} files")
        if len(directories) > count + IMPLIED_MAX:
            raise ProtocolError("the archive has far more directories than members: add the directories to it")
        yield header


def _content(file: BinaryIO, size: int) -> Iterator[bytes]:
    """The content of a member. Afterwards the file is at the next header."""
    for start in range(0, size, READ_BYTES):
        yield tar.read_exactly(file, min(READ_BYTES, size - start))
    tar.read_exactly(file, -size % tar.BLOCK_BYTES)
