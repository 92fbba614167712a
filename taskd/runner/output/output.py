"""The output of tasks on this worker: lent files while they run (capture.py), kept files afterwards (archive.py), and
one way to read both, from any offset, to the end or for as long as an attempt runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import struct
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

from taskd.core.tasks.spec import ErrorInfo, error_info
from taskd.protocol.messages import AttemptKey
from taskd.runner.output.archive import STREAMS, Archive, Stream
from taskd.runner.output.capture import Capture, Slot
from taskd.supervisor.workdirs import remove_tree

STREAM_BYTES_MAX = 256 << 20  # Of one stream of one attempt, by default; past it the oldest part is dropped.
CHUNK_BYTES = 64 << 10
# How long a reader who follows waits before it looks again: short after news, longer in a lull.
POLL_S_MIN, POLL_S_MAX = 0.01, 0.1
_RECORD = struct.Struct(">16sQ")  # Of the table, by slot number: task id, number of the attempt.


class Output:
    """Everything that the attempts of one worker write. `directory` is the worker's state directory."""

    def __init__(self, directory: Path, stream_bytes_max: int = STREAM_BYTES_MAX) -> None:
        self.archive = Archive(directory / "output")
        self._stream_bytes_max = stream_bytes_max
        self._directory = str(directory / "slots")
        self._lent: dict[tuple[bytes, int], Capture] = {}
        self._free: list[Slot] = []
        self._slots_made = 0
        self._table_fd = -1  # The table says which attempt has which slot, if the daemon is killed.

    async def open(self, held: Mapping[AttemptKey, int]) -> None:
        """Get ready. `held` has the attempts that continue since an earlier daemon, with the numbers of their slots.
        What others wrote goes to the archive. Raises OSError."""
        await asyncio.to_thread(self._open, held)

    def _open(self, held: Mapping[AttemptKey, int]) -> None:
        os.makedirs(self._directory, 0o700, exist_ok=True)
        self._table_fd = os.open(f"{self._directory}/table", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        table = os.pread(self._table_fd, os.fstat(self._table_fd).st_size, 0)
        kept = {*held.values()}
        for number in {*range(len(table) // _RECORD.size)} - kept:
            task_id, attempt = _RECORD.unpack_from(table, number * _RECORD.size)
            for stream in STREAMS:
                path = f"{self._directory}/{number}/{stream}"
                with contextlib.suppress(FileNotFoundError):
                    if os.stat(path).st_size:
                        self.archive.keep(path, task_id, attempt, stream)
        for name in {*os.listdir(self._directory)} - {"table", *map(str, kept)}:
            remove_tree(f"{self._directory}/{name}")
        self._slots_made = max(kept, default=-1) + 1
        for key, number in held.items():
            self._lent[key.task_id, key.number] = Capture(key, Slot(self._directory, number))

    def begin(self, key: AttemptKey) -> Capture:
        """Files for an attempt that is about to begin. Raises OSError."""
        if self._free:
            slot = self._free.pop()
        else:
            slot = Slot(self._directory, self._slots_made)
            self._slots_made += 1
        try:
            os.pwrite(self._table_fd, _RECORD.pack(key.task_id, key.number), slot.number * _RECORD.size)
            capture = self._lent[key.task_id, key.number] = Capture(key, slot)
        except OSError:
            self._free.append(slot)
            raise
        return capture

    def resumed(self, key: AttemptKey) -> Capture:
        """The files of an attempt that still runs since an earlier daemon."""
        return self._lent[key.task_id, key.number]

    def release(self, capture: Capture) -> None:
        """The report of an attempt that has ended is in the journal, with its short outputs. Archive the others."""
        key = capture.key.task_id, capture.key.number
        for stream, file in capture.slot.files.items():
            try:
                if not capture.is_short(stream) or (capture.keeps_short and capture.sizes[stream]):
                    file.bound(self._stream_bytes_max)  # It may have written much since the last look.
                    self.archive.keep(file.path, *key, stream)
                    file.close()
                elif not file.is_unused():
                    file.discard()
                elif capture.sizes[stream]:
                    file.clear()
            except OSError:  # A full disk. The report has its tail all the same.
                file.discard()
        capture.slot.take_input()
        self._free.append(capture.slot)
        if self._lent.get(key) is capture:
            del self._lent[key]

    def bound(self) -> list[tuple[AttemptKey, ErrorInfo]]:
        """Keep every stream of running attempts within its limit. Returns the attempts that have to be ended because
        the file system cannot do that, with the reason."""
        ending = []
        for capture in self._lent.values():
            try:
                for file in capture.slot.files.values():
                    file.bound(self._stream_bytes_max)
            except OSError as error:
                why = f"it wrote more than {self._stream_bytes_max} bytes to one stream: {error.strerror or error}"
                ending.append((capture.key, error_info("OutputTooLarge", why)))
        return ending

    async def stream(
        self, task_id: bytes, number: int, stream: Stream, offset: int = 0, follow: bool = False
    ) -> AsyncIterator[bytes]:
        """The bytes from `offset` on in parts of at most 64 KiB; with `follow` until the attempt has ended, each part
        within 0.1 s of being written, and everything written before the end. Dropped bytes are replaced by a line that
        says so. Nothing, if the attempt is unknown here, or has ended and its report has all that it wrote.
        An `offset` below 0 counts from the end so far: the answer is only the same offset from the start, as digits."""
        capture = self._lent.get((task_id, number))
        path = self.archive.path(task_id, number, stream) if capture is None else capture.slot.files[stream].path
        try:
            # A descriptor of its own: the file may be moved when the attempt ends.
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return
        try:
            wait_s, seen = POLL_S_MIN, 0
            while True:
                has_ended = capture is None or bool(capture.sizes)
                size = capture.sizes[stream] if capture is not None and has_ended else os.fstat(fd).st_size
                if size < seen:  # The task has cut off its own output.
                    offset = 0
                seen = size
                if offset < 0:
                    yield b"%d" % max(0, size + offset)
                    return
                if capture is not None and has_ended and capture.is_short(stream):
                    if offset < size:
                        yield capture.tails[stream][offset:]  # The file may be another attempt's by now.
                    return
                start = max(offset, _first_kept(fd, size))
                if start > offset:
                    yield b"[taskd: %d bytes were dropped here, the output is too long to keep it all]\n" % (
                        start - offset
                    )
                part = os.pread(fd, max(0, min(CHUNK_BYTES, size - start)), start)
                offset = start + len(part)
                if part:
                    wait_s = POLL_S_MIN
                    yield part
                elif has_ended or not follow:
                    return
                else:
                    assert capture is not None
                    await _wait_for_end(capture, wait_s)
                    wait_s = min(wait_s * 2, POLL_S_MAX)
        finally:
            os.close(fd)

    async def close(self) -> None:
        """Let go of all files. After all attempts have ended."""
        for slot in self._free:
            slot.close()
        self._free.clear()
        if self._table_fd >= 0:
            os.close(self._table_fd)
            self._table_fd = -1


async def _wait_for_end(capture: Capture, timeout_s: float) -> None:
    if capture.ended is None:
        capture.ended = asyncio.Event()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await capture.ended.wait()


def _first_kept(fd: int, size: int) -> int:
    """Where the first byte is that was not dropped: dropping leaves a hole at the front of a file."""
    try:
        return min(os.lseek(fd, 0, os.SEEK_DATA), size)
    except OSError:  # All of it is one hole.
        return size
