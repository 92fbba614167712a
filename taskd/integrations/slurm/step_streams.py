"""The standard streams of a step's tasks: the options --input, --output, --error and --label.

The value of the first three, here called `pattern`, is a file name pattern, `all`, `none`, or the number of the only
task that is connected to srun's own stream.
"""

from __future__ import annotations

import io
import os
import select
import stat
import tempfile
import threading
from collections.abc import Mapping
from contextlib import suppress

from taskd.integrations.slurm import options as opt
from taskd.integrations.slurm.mpi import OPEN_MPI_SIGNS
from taskd.integrations.slurm.output_files import OutputFiles, file_name, without_inherited_array
from taskd.integrations.slurm.parser import GivenOptions

CHUNK_BYTES = 64 << 10
LINE_BYTES_MAX = 1 << 20
END_CHECK_MS = 200


class StepStreams:
    """Opens the streams of all tasks. Threads copy the data that tasks cannot read or write directly."""

    def __init__(self, options: GivenOptions, tasks: int) -> None:
        self._options = options
        self._tasks = tasks
        self._output_files = OutputFiles(appends=bool(options.get(opt.OPEN_MODE)))
        self._shared_input: SharedInput | None = None
        self._feeders: list[threading.Thread] = []
        self._writers: list[threading.Thread] = []
        self._write_lock = threading.Lock()
        self._have_tasks_ended = False
        self.shows_open_mpi = False  # whether a task has printed the error of Open MPI about srun

    def open_for(self, task: int, variables: Mapping[str, str]) -> tuple[int, int, int]:
        """The descriptors 0, 1 and 2 of a task. The caller closes them. Raises OSError."""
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
        """Wait until the output of the tasks is written. Call this when they have ended."""
        self._have_tasks_ended = True
        for thread in self._writers:
            thread.join()

    def _open_input(self, task: int, variables: Mapping[str, str]) -> int:
        """A new descriptor for a task's stdin: /dev/null, the file of --input, or srun's own input.

        If several tasks read srun's input from a file or a pipe, each gets a pipe with a full copy.
        """
        pattern = self._options.text(opt.INPUT)
        if _is_left_out(pattern, task):
            return os.open(os.devnull, os.O_RDONLY)
        if _is_file(pattern):
            return os.open(file_name(pattern, without_inherited_array(variables)), os.O_RDONLY)
        if self._tasks == 1 or pattern.isdecimal() or stat.S_ISCHR(os.fstat(0).st_mode):
            return os.dup(0)
        self._shared_input = self._shared_input or SharedInput()
        read_end, write_end = os.pipe()
        self._feeders.append(threading.Thread(target=self._shared_input.copy_to, args=(write_end,), daemon=True))
        return read_end

    def _open_output(self, pattern: str, stream: int, task: int, variables: Mapping[str, str]) -> int:
        """A new descriptor for a task's stdout (`stream` 1) or stderr (2), which leads to a file or to srun's stream.

        If lines need a label, or could mix with those of other tasks, it is a pipe from which a thread copies them.
        """
        if _is_left_out(pattern, task):
            return os.open(os.devnull, os.O_WRONLY)
        file = None
        if _is_file(pattern):
            file = self._output_files.open(file_name(pattern, without_inherited_array(variables)))
        target = stream if file is None else file
        has_label = self._options.get(opt.LABEL)
        if not has_label and (self._tasks == 1 or self._options.get(opt.UNBUFFERED)):
            return os.dup(target)
        label = f"{task:{len(str(self._tasks - 1))}}: ".encode() if has_label else b""
        read_end, write_end = os.pipe()
        self._writers.append(threading.Thread(target=self._copy_lines, args=(read_end, target, label), daemon=True))
        return write_end

    def _copy_lines(self, source: int, target: int, label: bytes) -> None:
        """Copy whole lines, so that those of different tasks are not mixed. A very long line is copied in pieces."""
        held = b""
        is_line_start = True
        # If the target fails, the pipe is closed, so the task gets SIGPIPE as if it wrote there itself.
        with suppress(OSError), open(source, "rb", buffering=0) as pipe:
            while data := self._read_output(pipe):
                held += data
                end = held.rfind(b"\n") + 1
                if not end and len(held) >= LINE_BYTES_MAX:
                    end = len(held)
                if end:
                    self._write(target, _labelled(held[:end], label, is_line_start))
                    is_line_start = held[:end].endswith(b"\n")
                    held = held[end:]
            if held:
                self._write(target, _labelled(held + b"\n", label, is_line_start) if label else held)

    def _read_output(self, pipe: io.FileIO) -> bytes:
        """The next output. Empty at its end, and after the end of the tasks even if a detached process has the pipe."""
        waiting = select.poll()
        waiting.register(pipe, select.POLLIN)
        while True:
            is_last_try = self._have_tasks_ended
            if waiting.poll(END_CHECK_MS):
                return pipe.read(CHUNK_BYTES)
            if is_last_try:
                return b""

    def _write(self, target: int, data: bytes) -> None:
        """Write output without interference from other threads, and note whether it has Open MPI's error about srun."""
        self.shows_open_mpi |= any(sign in data for sign in OPEN_MPI_SIGNS)
        with self._write_lock, open(target, "wb", closefd=False) as file:
            file.write(data)


def _labelled(text: bytes, label: bytes, is_line_start: bool) -> bytes:
    """The text with the label at the start of each line."""
    return (label if is_line_start else b"") + text[:-1].replace(b"\n", b"\n" + label) + text[-1:]


def _is_file(pattern: str) -> bool:
    """Whether the value of an option is a file, and not a choice of tasks."""
    return pattern.lower() not in ("", "all", "none") and not pattern.isdecimal()


def _is_left_out(pattern: str, task: int) -> bool:
    """Whether a task's stream is /dev/null, because the option says `none` or names another task."""
    return pattern.lower() == "none" or (pattern.isdecimal() and int(pattern) != task)


class SharedInput:
    """The standard input of srun, of which each task gets a copy.

    It is kept in a file, so that a task that reads nothing does not block the others.
    """

    def __init__(self) -> None:
        self._spool = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115  # It is needed until the process ends.
        self._lock = threading.Lock()

    def copy_to(self, pipe: int) -> None:
        """Write the whole input into this pipe, and close it."""
        offset = 0
        with suppress(BrokenPipeError), open(pipe, "wb") as file:
            while data := self._read(offset):
                file.write(data)
                file.flush()
                offset += len(data)

    def _read(self, offset: int) -> bytes:
        """The chunk of input at `offset`; empty at the end. The first thread to need it reads it into the spool."""
        if data := os.pread(self._spool.fileno(), CHUNK_BYTES, offset):
            return data
        with self._lock:
            if offset == self._spool.tell():  # No other thread has read more meanwhile.
                self._spool.write(os.read(0, CHUNK_BYTES))
        return os.pread(self._spool.fileno(), CHUNK_BYTES, offset)
