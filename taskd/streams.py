"""Makes stdout and stderr of a command line program safe to write to, whatever it has inherited."""

from __future__ import annotations

import io
import os
import select
import sys
from typing import Any, TextIO


def prepare_standard_streams() -> None:
    """After this, a write is complete or raises OSError.

    Python's own streams lose bytes: with PYTHONUNBUFFERED after a short write, and on a pipe that does not block.
    """
    if sys.stdout is None:  # It was closed. Writing shall fail, and no socket shall get its number.
        _open_null_device(1, os.O_RDONLY)
    if sys.stderr is None:
        _open_null_device(2, os.O_WRONLY)
    sys.stdout = _text_stream(1, sys.stdout)
    sys.stderr = _text_stream(2, sys.stderr)


def discard(stream: TextIO) -> None:
    """Drop the buffer of a stream that has failed, and all that follows. Otherwise it would fail again at exit."""
    _open_null_device(stream.fileno(), os.O_WRONLY)


def _open_null_device(number: int, flags: int) -> None:
    opened = os.open(os.devnull, flags)
    if opened != number:
        os.dup2(opened, number)
        os.close(opened)


def _text_stream(number: int, old: Any) -> TextIO:
    return io.TextIOWrapper(
        io.BufferedWriter(_BlockingFile(number, "w", closefd=False)),
        encoding=old.encoding if old else "utf-8",
        errors="backslashreplace",  # The encoding of the locale may lack characters of task names.
        line_buffering=old is None or old.line_buffering or old.write_through,
    )


class _BlockingFile(io.FileIO):
    """Waits for room, although another process may have set O_NONBLOCK on the same pipe."""

    def write(self, data: Any, /) -> int:
        while True:
            written: int | None = super().write(data)
            if written is not None:
                return written
            select.select([], [self], [])
