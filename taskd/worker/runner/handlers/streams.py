"""Detects when a call closes or replaces `sys.stdout` or `sys.stderr`, which later calls in the process also need.

The streams are never restored: dropping a replacement would close the descriptor or buffer that it shares.
"""

import contextlib
import fcntl
import sys
from io import TextIOWrapper
from typing import TextIO

from taskd.worker.runner.output.memory_capture import STDERR, STDOUT

REPLACED_WARNING = (
    "output may be missing: this call or another one in its process has replaced sys.stdout or sys.stderr"
)


class StandardStreams:
    """This process's standard streams, as they were after the application was loaded."""

    def __init__(self) -> None:
        self.are_closed = False  # Later calls could not print, so the process must be replaced.
        self._original_streams = (sys.stdout, sys.stderr)
        for stream in self._original_streams:
            if isinstance(stream, TextIOWrapper):
                # Line buffering preserves the last output of a process that crashes.
                stream.reconfigure(encoding="utf-8", errors="backslashreplace", line_buffering=True)

    def flush(self) -> tuple[str, ...]:
        """Flush the streams after a call, and set `are_closed` if one was closed.

        Returns a warning if a stream was replaced by one whose output the worker does not capture.
        """
        current = (sys.stdout, sys.stderr)
        for stream, descriptor in zip(current, (STDOUT, STDERR), strict=True):
            try:
                fcntl.fcntl(descriptor, fcntl.F_GETFD)  # Raises OSError if the descriptor is closed.
                stream.flush()
            except Exception as error:  # The application may have installed any object as the stream.
                self.are_closed |= isinstance(error, OSError | ValueError)
        if current == self._original_streams:
            return ()
        for stream in self._original_streams:
            with contextlib.suppress(Exception):  # Its replacement may have detached it.
                stream.flush()
        return () if all(map(self._is_captured, current)) else (REPLACED_WARNING,)

    def _is_captured(self, stream: TextIO) -> bool:
        """Whether text written to this stream reaches the task's output."""
        try:
            return stream in self._original_streams or stream.fileno() in (STDOUT, STDERR)
        except Exception:
            return False
