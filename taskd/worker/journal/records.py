"""Records in an append-only file. Each has a header with its length, the checksum of its body, and a checksum of the
header.

Because of its own checksum, a valid header that promises more bytes than there are means that a crash cut the record
short. Everything else is damage.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from enum import Enum
from typing import BinaryIO

MAGIC = b"TASKDJ2\n"  # The first bytes of a file. The digit is the version of the format.

_HEADER = struct.Struct(">III")  # bytes of the body, its CRC-32, CRC-32 of these eight bytes
_LENGTH_AND_SUM = struct.Struct(">II")
_CHUNK_BYTES = 1 << 20


class Ending(Enum):
    """What follows the last valid record."""

    CLEAN = "nothing"
    TORN = "the beginning of a record: the process or the machine died while it was written"
    DAMAGED = "corrupted data"


def pack(body: bytes) -> bytes:
    """The record of a body, at most 4 GiB."""
    start = _LENGTH_AND_SUM.pack(len(body), zlib.crc32(body))
    return b"".join((start, zlib.crc32(start).to_bytes(4), body))


class RecordReader:
    """Reads the records of a file from its start. `good_bytes` is the end of the last valid record, and `ending` is
    what follows that record. Both are final when the iteration has ended."""

    def __init__(self, file: BinaryIO) -> None:
        self.good_bytes = 0
        self.ending = Ending.CLEAN
        self._file = file

    def __iter__(self) -> Iterator[bytes]:
        """Yield the body of each record, and stop at the first that is incomplete or damaged. Raises OSError."""
        magic = self._file.read(len(MAGIC))
        if magic != MAGIC:
            if magic:
                self._set_ending(is_torn=MAGIC.startswith(magic))
            return
        self.good_bytes = len(MAGIC)
        while header := self._file.read(_HEADER.size):
            if len(header) < _HEADER.size:
                return self._set_ending(is_torn=True)
            length, body_sum, header_sum = _HEADER.unpack(header)
            if zlib.crc32(header[: _LENGTH_AND_SUM.size]) != header_sum:
                return self._set_ending(is_torn=False)
            body = self._file.read(length)
            if len(body) < length:
                return self._set_ending(is_torn=True)
            if zlib.crc32(body) != body_sum:
                return self._set_ending(is_torn=False)
            yield body
            self.good_bytes += len(header) + length

    def reject(self) -> None:
        """Mark the last returned record as damaged. The caller then has to stop iterating."""
        self.ending = Ending.DAMAGED

    def _set_ending(self, *, is_torn: bool) -> None:
        """Classify the invalid bytes after the last good record as a torn write or as damage."""
        # When a machine crashes, a file can end with zeros that were never written.
        self.ending = Ending.TORN if is_torn or self._is_zero_from(self.good_bytes) else Ending.DAMAGED

    def _is_zero_from(self, offset: int) -> bool:
        self._file.seek(offset)
        while chunk := self._file.read(_CHUNK_BYTES):
            if chunk.count(0) < len(chunk):
                return False
        return True
