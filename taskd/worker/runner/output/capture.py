"""An attempt's output files, from its start until its outcome is journaled.

The worker creates two files per attempt, and the shim appends to them (worker/supervisor/shim/output.py), so output
continues while the worker restarts.
"""

import asyncio
import contextlib
import os

from taskd.core.tasks.spec import OUTPUT_TAIL_BYTES
from taskd.protocol.messages import AttemptKey
from taskd.util.ipc.frames import close_all
from taskd.util.system.sparse_files import read_past_hole
from taskd.worker.runner.output.memory_capture import WrittenOutput
from taskd.worker.runner.output.retention import STREAMS, UNKNOWN_OWNERSHIP, Stream


class Capture:
    """An attempt's output files in `directory`, named after its fencing token and the stream."""

    def __init__(self, directory: str, key: AttemptKey) -> None:
        self.key = key
        self.paths = {stream: f"{directory}/{key.fence}.{stream}" for stream in STREAMS}
        self.should_keep_short_output = False  # Set if the task's record may drop this report.
        self.ownership = UNKNOWN_OWNERSHIP
        self.sizes: dict[Stream, int] = {}  # set when the attempt finishes
        self.errors: dict[Stream, OSError] = {}  # errors from reading the files when the attempt finished
        self.finished = asyncio.Event()

    def create(self) -> list[int]:
        """Create the attempt's stdout and stderr files, and return append-only descriptors for them.

        The caller owns the descriptors. Raises OSError.
        """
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

    def finish(self) -> WrittenOutput:
        """Mark the attempt as finished, and return its output sizes and tails. Read errors are stored in `errors`."""
        stdout_tail = self._read_tail("stdout")
        stderr_tail = self._read_tail("stderr")
        self.finished.set()
        return WrittenOutput(self.sizes["stdout"], self.sizes["stderr"], stdout_tail, stderr_tail)

    def _read_tail(self, stream: Stream) -> bytes:
        """Store the size of a stream's file in `sizes` and return its tail. A read error goes into `errors`."""
        self.sizes[stream] = 0
        try:
            size = self.sizes[stream] = os.stat(self.paths[stream]).st_size
            if not size:
                return b""
            with open(self.paths[stream], "rb", buffering=0) as file:
                _, tail = read_past_hole(file.fileno(), max(0, size - OUTPUT_TAIL_BYTES), OUTPUT_TAIL_BYTES)
                return tail
        except OSError as error:
            self.errors[stream] = error
            # The worker may be out of file descriptors, so the files are the only copy.
            self.should_keep_short_output = True
            return b""

    def is_in_report(self, stream: Stream) -> bool:
        """Whether the task's record holds this entire stream, making the file unnecessary. Valid after `finish`."""
        return self.sizes[stream] <= (0 if self.should_keep_short_output else OUTPUT_TAIL_BYTES)

    def remove(self, stream: Stream) -> None:
        with contextlib.suppress(OSError):
            os.unlink(self.paths[stream])


def parse_output_file_name(name: str) -> tuple[bytes, int, Stream]:
    """Parse an output file name into (task ID, attempt number, stream). Raises ValueError."""
    *_, number, task, stream = name.split(".")
    return bytes.fromhex(task), int(number), STREAMS[STREAMS.index(stream)]
