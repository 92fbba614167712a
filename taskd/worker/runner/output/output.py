"""The output of commands on this worker: files while they run (capture.py), kept files afterwards (retention.py), and
one way to read both, from any offset, to the end or for as long as an attempt runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, Collection
from pathlib import Path

from taskd.curves.queries import StoredStream
from taskd.protocol.messages import AttemptKey
from taskd.util.system.sparse_files import read_kept
from taskd.worker.runner.output.capture import Capture, attempt_of
from taskd.worker.runner.output.retention import POINTS_SUFFIX, STREAMS, OutputRetention, Stream

CHUNK_BYTES = 64 << 10
# The polling interval while a reader follows the output. It grows while no output arrives.
POLL_S_MIN = 0.01
POLL_S_MAX = 0.1
RUNNING_NAME = "running"  # The directory for the output of running commands.


class Output:
    """Everything that the commands of one worker write. `directory` is the worker's state directory."""

    def __init__(self, directory: Path) -> None:
        self.archive = OutputRetention(directory / "output")
        self._directory = str(directory / RUNNING_NAME)
        self._captures: dict[tuple[bytes, int], Capture] = {}  # by task id and number of the attempt

    async def open(self, held: Collection[AttemptKey]) -> None:
        """Get ready. `held` are the attempts of an earlier daemon that continue. Raises OSError."""
        await asyncio.to_thread(self.archive.open)
        await asyncio.to_thread(self._archive_lost_outputs, {key.fence for key in held})

    def _archive_lost_outputs(self, held: set[str]) -> None:
        """Archive the output files that an earlier daemon has left, except those of the `held` fencing tokens.

        Their attempts were lost and have no report, so these files are the only copy. Empty files are deleted.
        """
        os.makedirs(self._directory, 0o700, exist_ok=True)
        for dir_entry in list(os.scandir(self._directory)):
            if dir_entry.name.rpartition(".")[0] in held:
                continue
            if dir_entry.stat().st_size:
                with contextlib.suppress(ValueError):  # The name is not that of an output file.
                    self.archive.keep(dir_entry.path, *attempt_of(dir_entry.name))
            else:
                os.unlink(dir_entry.path)

    def begin(self, key: AttemptKey) -> tuple[Capture, list[int]]:
        """Make the files of a new attempt. The descriptors for its shim belong to the caller. Raises OSError."""
        capture = Capture(self._directory, key)
        files = capture.create()
        self._captures[key.task_id, key.number] = capture
        return capture, files

    def resumed(self, key: AttemptKey) -> Capture:
        """Register the existing files of an attempt that an earlier daemon has started, and return them."""
        capture = self._captures[key.task_id, key.number] = Capture(self._directory, key)
        return capture

    def release(self, capture: Capture) -> None:
        """Archive an attempt's outputs that its report does not hold in full, and delete the others.

        Call this once the report is in the journal.
        """
        key = capture.key.task_id, capture.key.number
        for stream in STREAMS:
            if not capture.is_in_report(stream):
                with contextlib.suppress(OSError):  # The disk is full. Readers can see how much is missing.
                    self.archive.keep(capture.paths[stream], *key, stream, capture.author)
            capture.remove(stream)
        if self._captures.get(key) is capture:  # Two leaders can give the same number to different attempts.
            del self._captures[key]

    def locate(self, task_id: bytes, number: int, stream: Stream) -> StoredStream:
        """The path of an attempt's stdout or stderr, and that of the cache for the metrics parsed from it.

        The files may not exist. The cache is always in the archive, so that it is deleted with the archived output.
        """
        kept = self.archive.path(task_id, number, stream)
        capture = self._captures.get((task_id, number))
        return StoredStream(kept if capture is None else capture.paths[stream], kept + POINTS_SUFFIX, capture is None)

    async def stream(
        self, task_id: bytes, number: int, stream: Stream, offset: int = 0, follow: bool = False
    ) -> AsyncGenerator[tuple[int, bytes], None]:
        """The output from `offset` on, as pairs of an offset and at most 64 KiB. The offsets skip what was dropped.

        An `offset` below 0 counts from the end so far. The first pair is empty, and has that offset counted from the
        start. With `follow`, this continues until the attempt has ended. There are no pairs if the attempt is unknown
        here, or has ended and its report has all that it wrote.
        """
        capture = self._captures.get((task_id, number))
        path = self.archive.path(task_id, number, stream) if capture is None else capture.paths[stream]
        try:
            # The descriptor stays valid when the file is moved or removed.
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return
        try:
            if offset < 0:
                offset = max(0, os.fstat(descriptor).st_size + offset)
            yield offset, b""
            wait_s = POLL_S_MIN
            while True:
                has_ended = capture is None or capture.ended.is_set()
                start, data = read_kept(descriptor, offset, CHUNK_BYTES)
                if data:
                    yield start, data
                    offset = start + len(data)
                    wait_s = POLL_S_MIN
                elif capture is None or has_ended or not follow:
                    return
                else:
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(capture.ended.wait(), wait_s)
                    wait_s = min(wait_s * 2, POLL_S_MAX)
        finally:
            os.close(descriptor)
