"""The output files of one attempt, from its start until its end is in the journal.

The worker makes two new files for each attempt, and the shim appends to them (worker/supervisor/shim/output.py). So the
output continues while the worker is restarted.
"""

from __future__ import annotations

import asyncio
import contextlib
import os

from taskd.core.tasks.spec import OUTPUT_TAIL_BYTES
from taskd.protocol.messages import AttemptKey
from taskd.util.ipc.frames import close_all
from taskd.util.system.sparse_files import read_kept
from taskd.worker.runner.output.memory_capture import WrittenOutput
from taskd.worker.runner.output.retention import STREAMS, UNKNOWN_AUTHOR, Stream


class Capture:
    """The files of an attempt in `directory`. Their names are its fencing token and the name of the stream."""

    def __init__(self, directory: str, key: AttemptKey) -> None:
        self.key = key
        self.paths = {stream: f"{directory}/{key.fence}.{stream}" for stream in STREAMS}
        self.keeps_short = False  # True: keep even short output, because the task's record may drop this report.
        self.author = UNKNOWN_AUTHOR
        self.sizes: dict[Stream, int] = {}  # known when the attempt has ended
        self.errors: dict[Stream, OSError] = {}  # why a file could not be read when the attempt ended
        self.ended = asyncio.Event()

    def create(self) -> list[int]:
        """Make the files. Returns descriptors that append to stdout and stderr. Raises OSError."""
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
        files: list[int] = []
        try:
            for path in self.paths.values():
                files.append(os.open(path, flags, 0o600))
        except OSError:
            close_all(files)
            for stream in STREAMS:
                self.remove(stream)
            raise
        return files

    def end(self) -> WrittenOutput:
        """Mark the attempt as ended, and return the sizes and tails of its output. Read errors go into `errors`."""
        stdout_tail = self._read_tail("stdout")
        stderr_tail = self._read_tail("stderr")
        self.ended.set()
        return WrittenOutput(self.sizes["stdout"], self.sizes["stderr"], stdout_tail, stderr_tail)

    def _read_tail(self, stream: Stream) -> bytes:
        """Note the size of a file, and return its tail."""
        self.sizes[stream] = 0
        try:
            size = self.sizes[stream] = os.stat(self.paths[stream]).st_size
            if not size:
                return b""
            with open(self.paths[stream], "rb", buffering=0) as file:
                _, tail = read_kept(file.fileno(), max(0, size - OUTPUT_TAIL_BYTES), OUTPUT_TAIL_BYTES)
                return tail
        except OSError as error:
            self.errors[stream] = error
            self.keeps_short = True  # The worker may be out of file descriptors, so the files are the only copy.
            return b""

    def is_in_report(self, stream: Stream) -> bool:
        """Whether the task's record has all of this stream, so that the file is no longer needed. Only valid after the
        attempt has ended."""
        return self.sizes[stream] <= (0 if self.keeps_short else OUTPUT_TAIL_BYTES)

    def remove(self, stream: Stream) -> None:
        """Remove a file, if it exists."""
        with contextlib.suppress(OSError):
            os.unlink(self.paths[stream])


def attempt_of(name: str) -> tuple[bytes, int, Stream]:
    """The task id, the number of the attempt and the stream in the name of a file. Raises ValueError."""
    *_, number, task, stream = name.split(".")
    return bytes.fromhex(task), int(number), STREAMS[STREAMS.index(stream)]
