"""The end of a stream that is kept in memory."""

from __future__ import annotations

from taskd.core.tasks.spec import OUTPUT_TAIL_BYTES


class StreamTail:
    """The `size` of a stream so far, and its last OUTPUT_TAIL_BYTES as `data`."""

    def __init__(self) -> None:
        self.size = 0
        self.data = bytearray()

    def add(self, data: bytes, size: int | None = None) -> None:
        """Append data. `size` is the new size of the stream, if bytes before `data` are missing."""
        if size is not None and size > self.size + len(data):
            self.data.clear()
        self.size = self.size + len(data) if size is None else size
        self.data += data
        del self.data[:-OUTPUT_TAIL_BYTES]

    def read(self, offset: int) -> tuple[int, bytes]:
        """The bytes from `offset` on that are still kept, and their offset."""
        first = self.size - len(self.data)
        start = max(offset, first)
        return start, bytes(self.data[start - first :])
