"""Reads a file whose beginning was deallocated with `linux.punch_hole_before`."""

import errno
import os


def read_past_hole(descriptor: int, offset: int, bytes_max: int) -> tuple[int, bytes]:
    """Read up to `bytes_max` from `offset`, skipping the leading hole. Return the actual offset and the data.

    A hole reads as zeros. SEEK_DATA is only used if the data contains a zero byte, so a wrong result from the file
    system cannot cause ordinary text to be skipped. Raises OSError.
    """
    while True:
        data = os.pread(descriptor, bytes_max, offset)
        if b"\0" not in data or (data_start := _first_data_offset(descriptor)) <= offset:
            return offset, data
        offset = data_start


def _first_data_offset(descriptor: int) -> int:
    """Return the offset at which the file's leading hole ends."""
    try:
        return os.lseek(descriptor, 0, os.SEEK_DATA)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return os.fstat(descriptor).st_size  # The whole file is one hole.
