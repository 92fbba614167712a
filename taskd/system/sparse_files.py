"""Reads a file whose start was dropped with `linux.drop_before`."""

from __future__ import annotations

import errno
import os


def read_kept(descriptor: int, offset: int, bytes_max: int) -> tuple[int, bytes]:
    """The first bytes from `offset` on that were not dropped, and their offset. Raises OSError.

    Dropping leaves a hole at the front of a file, and a hole reads as zeros. The file system is asked about holes only
    then, so a wrong answer cannot cost any text.
    """
    while True:
        data = os.pread(descriptor, bytes_max, offset)
        if b"\0" not in data or (first_kept := _first_kept(descriptor)) <= offset:
            return offset, data
        offset = first_kept


def _first_kept(descriptor: int) -> int:
    try:
        return os.lseek(descriptor, 0, os.SEEK_DATA)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return os.fstat(descriptor).st_size  # The whole file is one hole.
