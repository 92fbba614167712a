"""Splits a stream into lines. Results and output arrive as one JSON document on each line. Pure."""

from __future__ import annotations

from taskd.client.errors import ProtocolError
from taskd.client.request import error_from

LINE_BYTES_MAX = 64 << 20  # A result and its error are a few MiB, even with every character escaped.


class LineSplitter:
    """Makes whole lines from bytes that arrive in any pieces."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, data: bytes) -> list[bytes]:
        """Take in bytes and return the lines that are now complete, without empty ones. Raises ApiError if the last one
        reports an error of the daemon."""
        *lines, self._rest = (self._rest + data).split(b"\n")
        if len(self._rest) > LINE_BYTES_MAX:
            raise ProtocolError("a line of the answer is too long")
        if lines and lines[-1].startswith(b'{"error":'):
            raise error_from(503, lines[-1])
        return [line for line in lines if line]
