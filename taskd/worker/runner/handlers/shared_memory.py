"""Memory that the pool shares with one handler process, holding the current call and the unsent results.

A process sends its results in batches. If unsent results died with the process, finished calls would rerun, and the
pool could not tell which call crashed it. Shared memory outlives the process, so the pool knows every result and which
call was running. The cost per call is one copy and a few stores.

Only the process writes. The pool reads the results only after the process has died.
"""

import mmap
import os

import msgspec

from taskd.util.ipc.frames import HEADER_BYTES
from taskd.util.system import linux
from taskd.worker.runner.handlers.messages import Done, decode_done

PAGE_BYTES = 4 << 20  # Size of the mapping. Only the parts that were written use memory.
# Indexes of eight-byte words.
_CALL_NUMBER, _STARTED_UTC, _RESULTS, _STEP, _STDOUT, _STDERR = range(6)
_WORDS = 8
_ARRAY_HEADER_BYTES = 5  # msgpack: 0xdd and a four-byte count.
# Results start here, leaving space for their frame's header.
_ITEMS_OFFSET = _WORDS * 8 + HEADER_BYTES + _ARRAY_HEADER_BYTES
_LENGTH_BITS = 32  # The count and length of the results share one word, so that they are updated atomically.
_LENGTH_MASK = (1 << _LENGTH_BITS) - 1


class SharedPage:
    """The shared memory of one process. `descriptor` is its memfd, which the caller may close afterwards."""

    def __init__(self, descriptor: int) -> None:
        self._memory = mmap.mmap(descriptor, PAGE_BYTES)
        self._view = memoryview(self._memory)
        self._words = self._view[: _WORDS * 8].cast("Q")
        self._times = self._view[: _WORDS * 8].cast("d")

    @staticmethod
    def create_memfd() -> int:
        """Create a new, empty page and return its descriptor. Raises OSError."""
        descriptor = linux.memfd_create("taskd-handler-page", allows_sealing=True)
        try:
            os.ftruncate(descriptor, PAGE_BYTES)
            # Otherwise a handler could truncate the file, and reading it would crash the daemon (SIGBUS).
            linux.seal_size(descriptor)
        except OSError:
            os.close(descriptor)
            raise
        return descriptor

    def close(self) -> None:
        self._words.release()
        self._times.release()
        self._view.release()
        self._memory.close()

    # -- Written by the process ----------------------------------------------------------------------------------------

    def set_loading_step(self, step: str) -> None:
        """Record the current loading step, so that the pool can identify a step that crashes or hangs. "" means
        done.
        """
        text = step.encode(errors="replace")[:1024]
        self._memory[_ITEMS_OFFSET : _ITEMS_OFFSET + len(text)] = text
        self._words[_STEP] = len(text)

    def set_current_call(self, number: int, started_utc: float, stdout_from: int, stderr_from: int) -> None:
        """Record the call that is starting and its output offsets, so that the pool can attribute a crash to it."""
        words = self._words
        self._times[_STARTED_UTC] = started_utc
        words[_STDOUT] = stdout_from
        words[_STDERR] = stderr_from
        words[_CALL_NUMBER] = number

    def add_result(self, item: bytes) -> bool:
        """Append a msgpack-encoded Done, which the pool recovers if this process dies before sending it.

        Returns False if the page is full.
        """
        results = self._words[_RESULTS]
        start = _ITEMS_OFFSET + (results & _LENGTH_MASK)
        stop = start + len(item)
        if stop > PAGE_BYTES:
            return False
        self._memory[start:stop] = item
        self._words[_RESULTS] = results + (1 << _LENGTH_BITS) + len(item)
        return True

    @property
    def has_results(self) -> bool:
        return self._words[_RESULTS] != 0

    def frame(self) -> memoryview:
        """Return the unsent call results in shared memory as one IPC frame for the pool, without copying them.

        The length prefix and msgpack array header are written in place before the results.
        """
        count, length = divmod(self._words[_RESULTS], 1 << _LENGTH_BITS)
        header = (length + _ARRAY_HEADER_BYTES).to_bytes(HEADER_BYTES, "big") + b"\xdd" + count.to_bytes(4, "big")
        start = _ITEMS_OFFSET - len(header)
        self._memory[start:_ITEMS_OFFSET] = header
        return self._view[start : _ITEMS_OFFSET + length]

    def clear_results(self) -> None:
        self._words[_RESULTS] = 0

    # -- Read by the pool ----------------------------------------------------------------------------------------------

    @property
    def step(self) -> str:
        """The loading step that the process was in, if any."""
        return self._memory[_ITEMS_OFFSET : _ITEMS_OFFSET + min(self._words[_STEP], 1024)].decode(errors="replace")

    @property
    def last_started(self) -> int:
        """The number of the most recently started call."""
        return self._words[_CALL_NUMBER]

    @property
    def started_utc(self) -> float:
        return self._times[_STARTED_UTC]

    @property
    def output_offsets(self) -> tuple[int, int]:
        """The offsets in stdout and stderr at which the output of the last call starts."""
        return self._words[_STDOUT], self._words[_STDERR]

    def results(self) -> list[Done]:
        """Return the results that the process had not sent when it died, or an empty list if it corrupted them."""
        try:
            return decode_done(self.frame()[HEADER_BYTES:]) if self.has_results else []
        except msgspec.DecodeError, OverflowError, ValueError:
            return []
