"""Helps users recover from disk pressure on a worker.

Builds a problem that lists the largest task directories, and reserves enough space to run `taskd fetch` and
`taskd exec`. `DiskSpaceMonitor` decides whether there is pressure.
"""

import contextlib
import os
import shlex
from collections.abc import Iterable
from typing import NamedTuple

from taskd.files.eviction import DiskState
from taskd.util.formats.problem import Problem
from taskd.util.formats.sizes import format_size
from taskd.worker.supervisor.disk_space import measure_disk

DISK_PRESSURE = "disk_pressure"  # problem kind
LISTED_DIRECTORIES_MAX = 3
LISTED_BYTES_MIN = 1 << 20  # A smaller directory is not worth deleting.

RESERVE_BYTES = 4 << 20
DISK_SIZE_DIVISOR = 64  # On a small disk, the reserved space is the disk's size divided by this number.
RELEASE_BYTES = 256 << 10  # Enough for the directories of a shim, and for a few screens of output.


class DirectorySize(NamedTuple):
    size_bytes: int
    task: str  # a task ID that CLI commands accept
    is_running: bool


def pressure_problem(path: str, disk: DiskState, directories: Iterable[DirectorySize]) -> Problem:
    """Build the disk pressure problem for `path`. All users can see it, so tasks are listed by ID, never by name."""
    free = format_size(disk.free.size_bytes)
    text = f"the disk of {path} is nearly full: {free} free, {format_size(disk.recovery_bytes)} needed for new tasks"
    advice = f"free some space: df -h {shlex.quote(path)}"
    largest = sorted((it for it in directories if it.size_bytes >= LISTED_BYTES_MIN), reverse=True)[
        :LISTED_DIRECTORIES_MAX
    ]
    if largest:
        text += f". Largest task directories: {', '.join(map(_describe, largest))}"
    if finished := next((it.task for it in largest if not it.is_running), ""):
        advice = f"fetch what you need from a finished task, then delete its files: taskd clean {finished}; or {advice}"
    return Problem(DISK_PRESSURE, text, advice, path).truncated()


def _describe(directory: DirectorySize) -> str:
    state = ", running" if directory.is_running else ""
    return f"{directory.task} ({format_size(directory.size_bytes)}{state})"


class DiskReserve:
    """A ballast file that reserves space on the disk of `directory`, because even `mkdir` fails on a full ext4.

    It is released in small steps, since a running task may consume whatever is freed.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        is_mount_point = os.path.ismount(os.path.realpath(directory))
        self._path = f"{directory}/.reserve" if is_mount_point else f"{directory}.reserve"

    def fill(self) -> None:
        """Grow the ballast file to its full size, if the disk has space to spare. Best effort."""
        with contextlib.suppress(OSError):
            disk = measure_disk(self._directory)
            size_bytes = min(RESERVE_BYTES, disk.total.size_bytes // DISK_SIZE_DIVISOR)
            if disk.free.size_bytes < disk.recovery_bytes + size_bytes:
                return
            descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
            try:
                if os.fstat(descriptor).st_size < size_bytes:
                    os.posix_fallocate(descriptor, 0, size_bytes)
            finally:
                os.close(descriptor)

    def release_if_full(self) -> None:
        """Shrink the ballast file by RELEASE_BYTES if less than that is free, so that a shim can start on a
        full disk.
        """
        with contextlib.suppress(OSError):
            if measure_disk(self._directory).free.size_bytes < RELEASE_BYTES:
                os.truncate(self._path, max(0, os.stat(self._path).st_size - RELEASE_BYTES))
