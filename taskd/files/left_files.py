"""Finds the files that a command has left: those that are new or changed, and were not returned.

Each attempt of a command has a directory on its worker, here called its top. The private directory is WORK in there.
The whole top is searched, because a program may also write to `../results`. Names start at the private directory.

This code runs as the user of the task. The task can change the record of its known files, and so only misleads itself.
"""

from __future__ import annotations

import contextlib
import json
import os
import stat
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

import msgspec
from msgspec import Struct

from taskd.files.archive import OURS
from taskd.files.results import State, state_behind_link, state_of

WORK = "work"
RECORD = f"{OURS}known"  # in the top
HISTORY = f"{OURS}history"  # in the top of a task with `resume`: a DirectoryHistory
CLEAN = f"{OURS}clean"  # in the same top, while no command runs there and all its files are on the disk
MANY = 100
RECORD_BYTES_MAX = 256 << 20  # enough for a million files
BYTES_MAX = 1 << 53  # Sparse files can add up to more than a report can hold.
_READABLE = stat.S_IRUSR | stat.S_IXUSR
# Nothing below these names is a result: the caches of Python and its tools, and what taskd itself writes.
NO_RESULTS = frozenset({"__pycache__", ".pytest_cache", ".mypy_cache", ".ruff_cache", ".slurm", RECORD, HISTORY, CLEAN})


class DiskUsage(NamedTuple):
    """An amount of room on a disk."""

    size_bytes: int = 0
    inodes: int = 0

    @staticmethod
    def total(usages: Iterable[DiskUsage]) -> DiskUsage:
        listed = list(usages)
        return DiskUsage(sum(usage.size_bytes for usage in listed), sum(usage.inodes for usage in listed))

    def plus(self, other: DiskUsage) -> DiskUsage:
        return DiskUsage.total((self, other))

    def minus(self, other: DiskUsage) -> DiskUsage:
        """Subtract `other`. Neither the bytes nor the inodes go below zero."""
        return DiskUsage(max(0, self.size_bytes - other.size_bytes), max(0, self.inodes - other.inodes))

    def times(self, factor: float) -> DiskUsage:
        return DiskUsage(int(self.size_bytes * factor), int(self.inodes * factor))

    def exceeds(self, other: DiskUsage) -> bool:
        """Whether this has more bytes or more inodes."""
        return self.size_bytes > other.size_bytes or self.inodes > other.inodes


NO_USAGE = DiskUsage()


class KnownFiles(Struct):
    """The files of an attempt that its user already has, as long as they do not change."""

    sent: dict[str, State] = {}  # also what the installation has written. For a link, the state of its target
    sent_links: dict[str, str] = {}  # the target of each link that was sent
    returned: list[State] = []  # without names, because a link can return a file under another name

    @classmethod
    def load(cls, top: str) -> KnownFiles:
        """The record in a top. If it is missing or damaged, no file is known."""
        with contextlib.suppress(OSError, ValueError, RecursionError):
            descriptor = os.open(f"{top}/{RECORD}", os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            with open(descriptor, "rb") as file:
                if (size_bytes := os.fstat(descriptor).st_size) <= RECORD_BYTES_MAX:
                    return msgspec.convert(json.loads(file.read(size_bytes)), cls)
        return cls()

    def save(self, top: str) -> None:
        """Replace the record in a top. Raises OSError."""
        temporary = f"{top}/{RECORD}-{os.getpid()}"
        try:
            with open(temporary, "xb") as file:
                # Unlike msgspec, this module can write names that are not UTF-8.
                file.write(json.dumps(msgspec.structs.asdict(self)).encode())
            os.replace(temporary, f"{top}/{RECORD}")
        except OSError:
            with contextlib.suppress(OSError):
                os.unlink(temporary)
            raise


class DirectorySurvey(NamedTuple):
    """The content of a top."""

    left: dict[str, int]  # the size of each left file in bytes, by name
    usage: DiskUsage  # of everything
    modified_utc: dict[str, float]  # of the left files that can be read, by name; UTC

    @property
    def left_bytes(self) -> int:
        return min(sum(self.left.values()), BYTES_MAX)


def survey(
    top: str,
    known: KnownFiles,
    data_links: Collection[str] = (),
    on_many: Callable[[], object] = lambda: None,
    *,
    has_ended: bool = False,
) -> DirectorySurvey:
    """Find the left files in a top directory, and measure its disk usage.

    A directory that cannot be read counts as one left file, so that it is kept.

    `on_many` is called once if there are so many files that this may take long. If the command `has_ended`, the top is
    closed to other users again, and each directory is opened to its owner, so that its files count and can be fetched.
    """
    returned = set(known.returned)

    def is_known(name: str, path: str, status: os.stat_result) -> bool:
        """Whether the user already has this file or link: it is unchanged since it was sent or returned."""
        state = state_of(status)
        if stat.S_ISLNK(status.st_mode):
            with contextlib.suppress(OSError):
                if name in data_links or os.readlink(path) == known.sent_links.get(name):
                    return True
                state = state_behind_link(path)
        return state == known.sent.get(name) or state in returned

    def name_of(path: str) -> str:
        """The path relative to the private directory."""
        inner = path.removeprefix(f"{top}/")
        return inner.removeprefix(f"{WORK}/") if inner.startswith(f"{WORK}/") else f"../{inner}"

    left_sizes = {}
    modified_utc = {}
    unreadable: list[str] = []
    size_bytes = 0
    inodes = 1
    hard_linked: set[int] = set()  # the inodes with several names whose bytes are counted
    if has_ended:
        _set_mode(top, stat.S_IRWXU)
    for path, status in _walk(top, unreadable):
        if has_ended and stat.S_ISDIR(status.st_mode) and status.st_mode & _READABLE != _READABLE:
            _set_mode(path, stat.S_IMODE(status.st_mode) | _READABLE)

        if status.st_ino not in hard_linked:
            size_bytes += status.st_blocks * 512
        if status.st_nlink > 1:
            hard_linked.add(status.st_ino)
        inodes += 1
        if inodes == MANY:
            on_many()

        if stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode):
            name = name_of(path)
            if NO_RESULTS.isdisjoint(name.split("/")) and not is_known(name, path, status):
                left_sizes[name] = status.st_size
                modified_utc[name] = status.st_mtime
    left_sizes |= dict.fromkeys(map(name_of, unreadable), 0)
    return DirectorySurvey(left_sizes, DiskUsage(size_bytes, inodes), modified_utc)


def _set_mode(path: str, mode: int) -> None:
    with contextlib.suppress(OSError):
        os.chmod(path, mode)


def _walk(top: str, unreadable: list[str]) -> Iterator[tuple[str, os.stat_result]]:
    """Each path below a directory, without following links. Directories that cannot be read go into `unreadable`."""
    pending = [top]
    while pending:
        directory = pending.pop()
        try:
            for basename in os.listdir(directory):
                path = f"{directory}/{basename}"
                with contextlib.suppress(FileNotFoundError):  # The command may still run.
                    status = os.lstat(path)
                    if stat.S_ISDIR(status.st_mode):
                        pending.append(path)
                    yield path, status
        except FileNotFoundError:
            pass
        except OSError:
            unreadable.append(directory)
