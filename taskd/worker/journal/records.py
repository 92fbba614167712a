"""Checksummed records in an append-only file.

Each record's header holds the body's length and checksum, and a checksum of the header itself. A valid header followed
by too few bytes therefore indicates a torn write after a crash. Anything else is corruption.
"""

import struct
import zlib
from collections.abc import Iterator
from enum import Enum
from typing import BinaryIO

MAGIC = b"TASKDJ2\n"  # The digit is the format version.
OBSOLETE_MAGIC = b"TASKDJ1\n"

_HEADER = struct.Struct(">III")  # body length, body CRC-32, CRC-32 of the previous eight bytes
_LENGTH_AND_CHECKSUM = struct.Struct(">II")
_CHUNK_BYTES = 1 << 20


class Ending(Enum):
    """What follows the last valid record."""

    CLEAN = "nothing"
    TORN = "the beginning of a record: the process or the machine died while it was written"
    CORRUPT = "corrupted data"


def pack_record(body: bytes) -> bytes:
    """Prefix a body of at most 4 GiB with its record header."""
    start = _LENGTH_AND_CHECKSUM.pack(len(body), zlib.crc32(body))
    return b"".join((start, zlib.crc32(start).to_bytes(4), body))


class RecordReader:
    """Iterates over a file's records from the start.

    `valid_bytes` is the end of the last valid record, and `ending` describes what follows it. Both are final once
    iteration finishes.
    """

    def __init__(self, file: BinaryIO) -> None:
        self.valid_bytes = 0
        self.ending = Ending.CLEAN
        self._file = file

    def __iter__(self) -> Iterator[bytes]:
        """Yield the body of each record, and stop at the first that is incomplete or corrupt. Raises OSError."""
        magic = self._file.read(len(MAGIC))
        if magic != MAGIC:
            if magic:
                self._set_ending(is_torn=MAGIC.startswith(magic))
            return
        self.valid_bytes = len(MAGIC)
        while header := self._file.read(_HEADER.size):
            if len(header) < _HEADER.size:
                return self._set_ending(is_torn=True)
            length, body_checksum, header_checksum = _HEADER.unpack(header)
            if zlib.crc32(header[: _LENGTH_AND_CHECKSUM.size]) != header_checksum:
                return self._set_ending(is_torn=False)
            body = self._file.read(length)
            if len(body) < length:
                return self._set_ending(is_torn=True)
            if zlib.crc32(body) != body_checksum:
                return self._set_ending(is_torn=False)
            yield body
            self.valid_bytes += len(header) + length

    def reject(self) -> None:
        """Mark the last yielded record as corrupt. The caller must then stop iterating."""
        self.ending = Ending.CORRUPT

    def _set_ending(self, *, is_torn: bool) -> None:
        """Classify the invalid bytes after the last good record as a torn write or as corruption."""
        # After a machine crash, a file can end with zeros that were never written.
        self.ending = Ending.TORN if is_torn or self._is_zero_from(self.valid_bytes) else Ending.CORRUPT

    def _is_zero_from(self, offset: int) -> bool:
        """Whether the file holds only zero bytes from `offset` on, as a machine crash during a write can leave."""
        self._file.seek(offset)
        while chunk := self._file.read(_CHUNK_BYTES):
            if chunk.count(0) < len(chunk):
                return False
        return True
