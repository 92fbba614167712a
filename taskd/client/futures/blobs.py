"""Large byte strings that are sent as content-addressed files, so that each machine receives them once."""

import hashlib
import threading
import weakref
from collections import deque
from collections.abc import Iterator


class Blob:
    """The bytes of one file. Kept while a call needs them, because a new leader may not have the file."""

    def __init__(self, name: str, data: bytes) -> None:
        self.name = name
        self.data = data


class BlobCache:
    """The blobs of one Executor, deduplicated by content. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._in_use = weakref.WeakValueDictionary[str, Blob]()
        self._unused: deque[str] = deque()

    def get(self, data: bytes | memoryview) -> tuple[Blob, bool]:
        """Return the content-addressed blob for these bytes, and whether it is new.

        Later changes to `data` do not affect the blob.
        """
        name = hashlib.sha256(data).hexdigest()
        with self._lock:
            if (blob := self._in_use.get(name)) is not None:
                return blob, False
        if not isinstance(data, bytes):
            return self.get(bytes(data))  # The copy is hashed again, because another thread may write to the buffer.
        with self._lock:
            blob = self._in_use.setdefault(name, Blob(name, data))
        weakref.finalize(blob, self._unused.append, name).atexit = False
        return blob, True

    def pop_unused(self) -> Iterator[str]:
        """Yield the names of the blobs that were dropped since the last call."""
        while self._unused:
            if (name := self._unused.popleft()) not in self._in_use:
                yield name

    def in_use(self) -> list[str]:
        with self._lock:
            return list(self._in_use)
