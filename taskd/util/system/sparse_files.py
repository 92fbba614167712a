"""Reads a file whose start was dropped with `linux.drop_before`."""

from __future__ import annotations

import errno
import os


def read_kept(descriptor: int, offset: int, bytes_max: int) -> tuple[int, bytes]:
    """Read up to `bytes_max` from `offset`, skipping what was dropped. Returns the actual offset and the data.

    The dropped part is a hole, which reads as zeros. The file system is asked where the hole ends only if the data has
    a zero byte, so a wrong answer cannot make us skip plain text. Raises OSError.
    """
    while True:
        data = os.pread(descriptor, bytes_max, offset)
        if b"\0" not in data or (first_kept := _first_kept(descriptor)) <= offset:
            return offset, data
        offset = first_kept


def _first_kept(descriptor: int) -> int:
    """The offset at which the hole at the start of a file ends."""
    try:
        return os.lseek(descriptor, 0, os.SEEK_DATA)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return os.fstat(descriptor).st_size  # The whole file is one hole.
