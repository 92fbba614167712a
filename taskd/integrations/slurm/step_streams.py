"""Standard streams for a step's tasks: --input, --output, --error and --label.

The value of the first three, called `pattern` here, is a file name pattern, `all`, `none`, or the number of the only
task that is connected to srun's own stream.
"""

import io
import os
import select
import stat
import tempfile
import threading
from collections.abc import Mapping
from contextlib import suppress

from taskd.integrations.slurm import options as opt
from taskd.integrations.slurm.mpi import OPEN_MPI_ERROR_MARKERS
from taskd.integrations.slurm.output_files import OutputFiles, expand_pattern, without_inherited_array
from taskd.integrations.slurm.parser import OptionValues

CHUNK_BYTES = 64 << 10
LINE_BYTES_MAX = 1 << 20
EXIT_POLL_MS = 200


class StepStreams:
    """Opens the streams of all tasks. Threads copy the data that tasks cannot read or write directly."""

    def __init__(self, options: OptionValues, tasks: int) -> None:
        self._options = options
        self._tasks = tasks
        self._output_files = OutputFiles(appends=bool(options.get(opt.OPEN_MODE)))
        self._shared_input: SharedInput | None = None
        self._feeders: list[threading.Thread] = []
        self._writers: list[threading.Thread] = []
        self._write_lock = threading.Lock()
        self._have_tasks_exited = False
        self.has_open_mpi_error = False  # whether a task printed Open MPI's error about srun

    def open_for(self, task: int, variables: Mapping[str, str]) -> tuple[int, int, int]:
        """Open a task's stdin, stdout and stderr. The caller closes the descriptors. Raises OSError."""
        output = self._options.text(opt.OUTPUT)
        error = self._options.text(opt.ERROR) or output
        return (
            self._open_input(task, variables),
            self._open_output(output, 1, task, variables),
            self._open_output(error, 2, task, variables),
        )

    def start(self) -> None:
        for thread in (*self._feeders, *self._writers):
            thread.start()

    def finish(self) -> None:
        """Wait until all task output is written. Call this after the tasks have exited."""
        self._have_tasks_exited = True
        for thread in self._writers:
            thread.join()

    def _open_input(self, task: int, variables: Mapping[str, str]) -> int:
        """Open a descriptor for a task's stdin: /dev/null, the --input file, or srun's own stdin.

        If several tasks read srun's stdin from a file or a pipe, each gets a pipe with a full copy.
        """
        pattern = self._options.text(opt.INPUT)
        if _is_discarded(pattern, task):
            return os.open(os.devnull, os.O_RDONLY)
        if _is_file(pattern):
            return os.open(expand_pattern(pattern, without_inherited_array(variables)), os.O_RDONLY)
        if self._tasks == 1 or pattern.isdecimal() or stat.S_ISCHR(os.fstat(0).st_mode):
            return os.dup(0)
        self._shared_input = self._shared_input or SharedInput()
        read_end, write_end = os.pipe()
        self._feeders.append(threading.Thread(target=self._shared_input.copy_to, args=(write_end,), daemon=True))
        return read_end

    def _open_output(self, pattern: str, stream: int, task: int, variables: Mapping[str, str]) -> int:
        """Open a descriptor for a task's stdout (`stream` 1) or stderr (2), connected to a file or to srun's stream.

        If lines need a label or could interleave with other tasks' lines, it is a pipe that a thread copies from.
        """
        if _is_discarded(pattern, task):
            return os.open(os.devnull, os.O_WRONLY)
        file = None
        if _is_file(pattern):
            file = self._output_files.open(expand_pattern(pattern, without_inherited_array(variables)))
        target = stream if file is None else file
        has_label = self._options.get(opt.LABEL)
        if not has_label and (self._tasks == 1 or self._options.get(opt.UNBUFFERED)):
            return os.dup(target)
        label = f"{task:{len(str(self._tasks - 1))}}: ".encode() if has_label else b""
        read_end, write_end = os.pipe()
        self._writers.append(threading.Thread(target=self._copy_lines, args=(read_end, target, label), daemon=True))
        return write_end

    def _copy_lines(self, source: int, target: int, label: bytes) -> None:
        """Copy whole lines, so that output from different tasks is not interleaved. Very long lines are split."""
        pending = b""
        is_line_start = True
        # If the target fails, the pipe is closed, so the task gets SIGPIPE as if it wrote there itself.
        with suppress(OSError), open(source, "rb", buffering=0) as pipe:
            while data := self._read_output(pipe):
                pending += data
                end = pending.rfind(b"\n") + 1
                if not end and len(pending) >= LINE_BYTES_MAX:
                    end = len(pending)
                if end:
                    self._write(target, _prefix_lines(pending[:end], label, is_line_start))
                    is_line_start = pending[:end].endswith(b"\n")
                    pending = pending[end:]
            if pending:
                self._write(target, _prefix_lines(pending + b"\n", label, is_line_start) if label else pending)

    def _read_output(self, pipe: io.FileIO) -> bytes:
        """Read the next chunk. Return b"" at EOF, or once the tasks have exited even if a detached process holds the
        pipe.
        """
        poller = select.poll()
        poller.register(pipe, select.POLLIN)
        while True:
            is_last_try = self._have_tasks_exited
            if poller.poll(EXIT_POLL_MS):
                return pipe.read(CHUNK_BYTES)
            if is_last_try:
                return b""

    def _write(self, target: int, data: bytes) -> None:
        """Write output under the lock, and record whether it contains Open MPI's error about srun."""
        self.has_open_mpi_error |= any(marker in data for marker in OPEN_MPI_ERROR_MARKERS)
        with self._write_lock, open(target, "wb", closefd=False) as file:
            file.write(data)


def _prefix_lines(text: bytes, label: bytes, is_line_start: bool) -> bytes:
    return (label if is_line_start else b"") + text[:-1].replace(b"\n", b"\n" + label) + text[-1:]


def _is_file(pattern: str) -> bool:
    """Whether an option value is a file name rather than a task selector."""
    return pattern.lower() not in ("", "all", "none") and not pattern.isdecimal()


def _is_discarded(pattern: str, task: int) -> bool:
    """Whether a task's stream is /dev/null, because the option is `none` or selects another task."""
    return pattern.lower() == "none" or (pattern.isdecimal() and int(pattern) != task)


class SharedInput:
    """Fans out srun's standard input to every task.

    The input is spooled to a file, so that a task that does not read it cannot block the others.
    """

    def __init__(self) -> None:
        self._spool = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 # Needed until the process exits.
        self._lock = threading.Lock()

    def copy_to(self, pipe: int) -> None:
        """Write all of srun's standard input into one task's pipe, and close it. Stops if the task closes its end."""
        offset = 0
        with suppress(BrokenPipeError), open(pipe, "wb") as file:
            while data := self._read(offset):
                file.write(data)
                file.flush()
                offset += len(data)

    def _read(self, offset: int) -> bytes:
        """Return the input chunk at `offset`, or b"" at EOF. The first thread to need it reads it into the spool."""
        if data := os.pread(self._spool.fileno(), CHUNK_BYTES, offset):
            return data
        with self._lock:
            if offset == self._spool.tell():  # No other thread has read more meanwhile.
                self._spool.write(os.read(0, CHUNK_BYTES))
        return os.pread(self._spool.fileno(), CHUNK_BYTES, offset)
