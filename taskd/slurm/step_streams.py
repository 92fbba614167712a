"""The standard streams of a step's tasks: the options --input, --output, --error and --label."""

from __future__ import annotations

import os
import stat
import tempfile
import threading
from collections.abc import Mapping
from contextlib import suppress

from taskd.slurm import options as opt
from taskd.slurm.output_files import OutputFiles, file_name
from taskd.slurm.parser import GivenOptions

CHUNK_BYTES = 64 << 10


class StepStreams:
    """Opens the streams of all tasks. Threads copy the data that tasks cannot read or write directly."""

    def __init__(self, options: GivenOptions, tasks: int) -> None:
        self._options = options
        self._tasks = tasks
        self._output_files = OutputFiles(appends=bool(options.get(opt.OPEN_MODE)))
        self._shared_input: SharedInput | None = None
        self._feeders: list[threading.Thread] = []
        self._labellers: list[threading.Thread] = []
        self._write_lock = threading.Lock()

    def open_for(self, task: int, variables: Mapping[str, str]) -> tuple[int, int, int]:
        """The descriptors 0, 1 and 2 of a task. The caller closes them. Raises OSError."""
        output = self._options.text(opt.OUTPUT)
        error = self._options.text(opt.ERROR) or output
        return (
            self._input(task, variables),
            self._output(output, 1, task, variables),
            self._output(error, 2, task, variables),
        )

    def start(self) -> None:
        for thread in (*self._feeders, *self._labellers):
            thread.start()

    def finish(self) -> None:
        """Wait until the output of the tasks is written."""
        for thread in self._labellers:
            thread.join()

    def _input(self, task: int, variables: Mapping[str, str]) -> int:
        pattern = self._options.text(opt.INPUT)
        if _is_left_out(pattern, task):
            return os.open(os.devnull, os.O_RDONLY)
        if _is_file(pattern):
            return os.open(file_name(pattern, variables), os.O_RDONLY)
        if self._tasks == 1 or pattern.isdecimal() or stat.S_ISCHR(os.fstat(0).st_mode):
            return os.dup(0)
        self._shared_input = self._shared_input or SharedInput()
        read_end, write_end = os.pipe()
        self._feeders.append(threading.Thread(target=self._shared_input.copy_to, args=(write_end,), daemon=True))
        return read_end

    def _output(self, pattern: str, stream: int, task: int, variables: Mapping[str, str]) -> int:
        if _is_left_out(pattern, task):
            return os.open(os.devnull, os.O_WRONLY)
        file = self._output_files.open(file_name(pattern, variables)) if _is_file(pattern) else None
        target = stream if file is None else file
        if not self._options.get(opt.LABEL):
            return os.dup(target)
        label = f"{task:{len(str(self._tasks - 1))}}: ".encode()
        read_end, write_end = os.pipe()
        self._labellers.append(threading.Thread(target=self._copy_lines, args=(read_end, target, label), daemon=True))
        return write_end

    def _copy_lines(self, source: int, target: int, label: bytes) -> None:
        # If the target fails, the pipe is closed, so the task gets SIGPIPE as it would without labels.
        with suppress(OSError), open(source, "rb") as lines, open(target, "wb", closefd=False) as file:
            while line := lines.readline(CHUNK_BYTES):
                with self._write_lock:
                    file.write(label + line.removesuffix(b"\n") + b"\n")
                    file.flush()


def _is_file(pattern: str) -> bool:
    """Whether the value of an option is a file, and not a choice of tasks."""
    return pattern.lower() not in ("", "all", "none") and not pattern.isdecimal()


def _is_left_out(pattern: str, task: int) -> bool:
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
        if data := os.pread(self._spool.fileno(), CHUNK_BYTES, offset):
            return data
        with self._lock:
            if offset == self._spool.tell():  # No other thread has read more meanwhile.
                self._spool.write(os.read(0, CHUNK_BYTES))
        return os.pread(self._spool.fileno(), CHUNK_BYTES, offset)
