"""Stores and streams the output of commands on this worker.

Output goes to capture files while a command runs (capture.py) and is archived afterward (retention.py). This module
reads both from any offset, optionally following a running attempt.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, Collection
from pathlib import Path

from taskd.curves.queries import StoredStream
from taskd.protocol.messages import AttemptKey
from taskd.util.system.sparse_files import read_past_hole
from taskd.worker.runner.output.capture import Capture, parse_output_file_name
from taskd.worker.runner.output.retention import POINTS_SUFFIX, STREAMS, OutputRetention, Stream

CHUNK_BYTES = 64 << 10
# Polling interval when following output. It backs off while no output arrives.
POLL_S_MIN = 0.01
POLL_S_MAX = 0.1
RUNNING_DIRECTORY_NAME = "running"  # Holds the output of running commands.


class Output:
    """The live and archived output of a worker's commands. `directory` is the worker's state directory."""

    def __init__(self, directory: Path) -> None:
        self.archive = OutputRetention(directory / "output")
        self._directory = str(directory / RUNNING_DIRECTORY_NAME)
        self._captures: dict[tuple[bytes, int], Capture] = {}  # by (task ID, attempt number)

    async def open(self, held_keys: Collection[AttemptKey]) -> None:
        """Load the output archive, and add the files that a previous daemon left behind. Raises OSError.

        `held_keys` are the attempts that are still running from that daemon. Their files stay in place.
        """
        await asyncio.to_thread(self.archive.open)
        await asyncio.to_thread(self._archive_lost_outputs, {key.fence for key in held_keys})

    def _archive_lost_outputs(self, held_fences: set[str]) -> None:
        """Archive the output files left by a previous daemon, except those of the attempts in `held_fences`.

        Their attempts were lost and have no report, so these files are the only copy. Empty files are deleted.
        """
        os.makedirs(self._directory, 0o700, exist_ok=True)
        for dir_entry in list(os.scandir(self._directory)):
            if dir_entry.name.rpartition(".")[0] in held_fences:
                continue
            if dir_entry.stat().st_size:
                with contextlib.suppress(ValueError):  # Not an output file name.
                    self.archive.add(dir_entry.path, *parse_output_file_name(dir_entry.name))
            else:
                os.unlink(dir_entry.path)

    def start_capture(self, key: AttemptKey) -> tuple[Capture, list[int]]:
        """Create the output files of a new attempt. The caller owns the returned descriptors. Raises OSError."""
        capture = Capture(self._directory, key)
        files = capture.create()
        self._captures[key.task_id, key.number] = capture
        return capture, files

    def resume_capture(self, key: AttemptKey) -> Capture:
        """Register and return the existing capture of an attempt started by a previous daemon."""
        capture = self._captures[key.task_id, key.number] = Capture(self._directory, key)
        return capture

    def release(self, capture: Capture) -> None:
        """Archive a finished attempt's output streams that do not fit in its report, and delete the rest.

        Call this only after the report has been journaled.
        """
        key = capture.key.task_id, capture.key.number
        for stream in STREAMS:
            if not capture.is_in_report(stream):
                with contextlib.suppress(OSError):  # The disk is full. Readers can see how much is missing.
                    self.archive.add(capture.paths[stream], *key, stream, capture.ownership)
            capture.remove(stream)
        if self._captures.get(key) is capture:  # Two leaders can assign the same number to different attempts.
            del self._captures[key]

    def locate(self, task_id: bytes, attempt_number: int, stream: Stream) -> StoredStream:
        """Return the paths of an attempt's stdout or stderr and of the cache of metrics parsed from it.

        The files may not exist. The cache always lives in the archive so that it is deleted with the archived output.
        """
        archived_path = self.archive.path(task_id, attempt_number, stream)
        capture = self._captures.get((task_id, attempt_number))
        return StoredStream(
            archived_path if capture is None else capture.paths[stream], archived_path + POINTS_SUFFIX, capture is None
        )

    async def stream(
        self, task_id: bytes, attempt_number: int, stream: Stream, offset: int = 0, follow: bool = False
    ) -> AsyncGenerator[tuple[int, bytes]]:
        """Yield the output from `offset` as (offset, chunk) pairs of up to 64 KiB, skipping dropped ranges.

        A negative `offset` is relative to the current end. The first pair has an empty chunk and the resolved absolute
        offset. With `follow`, keep streaming until the attempt finishes. Yields nothing if the attempt is unknown on
        this worker, or if it has finished and its report contains all of its output.
        """
        capture = self._captures.get((task_id, attempt_number))
        path = self.archive.path(task_id, attempt_number, stream) if capture is None else capture.paths[stream]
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
                is_finished = capture is None or capture.finished.is_set()
                start, data = read_past_hole(descriptor, offset, CHUNK_BYTES)
                if data:
                    yield start, data
                    offset = start + len(data)
                    wait_s = POLL_S_MIN
                elif capture is None or is_finished or not follow:
                    return
                else:
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(capture.finished.wait(), wait_s)
                    wait_s = min(wait_s * 2, POLL_S_MAX)
        finally:
            os.close(descriptor)
