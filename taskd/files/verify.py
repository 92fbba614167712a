"""Verifies a stored file against its name, which is its SHA-256, while it is being read."""

import contextlib
import errno
import io
import os
from collections.abc import Iterator
from typing import Any, BinaryIO

from taskd.errors import FilesCorrupt, ProtocolError
from taskd.files.archive import READ_BYTES, HashingWriter

READ_CHUNK_BYTES = 1 << 20


class VerifyingReader(io.FileIO):
    """Reads an open file and hashes the bytes that are read sequentially. `verify` reads the rest.

    Closing the reader leaves the descriptor open.
    """

    def __init__(self, descriptor: int, name: str) -> None:
        super().__init__(descriptor, closefd=False)
        self._name = name
        self._hasher = HashingWriter()

    def readinto(self, buffer: Any) -> int:
        """See io.RawIOBase. Raises FilesCorrupt, OSError."""
        start = self.tell()
        chunk = self.read_at(start, len(buffer))
        buffer[: len(chunk)] = chunk
        self.seek(start + len(chunk))
        return len(chunk)

    def read_at(self, start: int, size: int) -> bytes:
        """Read at an offset without moving the position, and hash any bytes that continue the hashed prefix.

        Raises FilesCorrupt, OSError.
        """
        chunk = read_stored(self.fileno(), self._name, start, size)
        if start <= self._hasher.bytes:
            self._hasher.write(chunk[self._hasher.bytes - start :])
        return chunk

    def read_unhashed(self) -> bytes:
        """Read and hash the next unhashed chunk. Returns b"" at EOF. Raises FilesCorrupt, OSError."""
        return self.read_at(self._hasher.bytes, READ_CHUNK_BYTES)

    def verify(self) -> None:
        """Hash the rest of the file. Raises FilesCorrupt if the digest does not match its name, or OSError."""
        while self.read_unhashed():
            pass
        if self._hasher.name != self._name:
            raise FilesCorrupt(f"the stored archive {self._name} is corrupt")


def read_stored(descriptor: int, name: str, start: int, size: int = READ_CHUNK_BYTES) -> bytes:
    """Read a byte range of the open archive `name`. Raises FilesCorrupt on EIO, otherwise OSError."""
    try:
        return os.pread(descriptor, size, start)
    except OSError as error:
        if error.errno == errno.EIO:
            raise FilesCorrupt(f"the stored archive {name} cannot be read from disk") from None
        raise


@contextlib.contextmanager
def open_verified(descriptor: int, name: str) -> Iterator[BinaryIO]:
    """Yield a stored file for reading. Raises FilesCorrupt afterwards if the file does not match its name.

    The file is also verified if the block fails, because corruption can cause any kind of unpacking error.
    """
    reader = VerifyingReader(descriptor, name)
    with io.BufferedReader(reader, READ_BYTES) as file:
        try:
            yield file
        except OSError, ProtocolError:
            reader.verify()
            raise
        reader.verify()
