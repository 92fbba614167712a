"""Finds a command's leftover files: those that are new or changed, and were not returned.

Each attempt has a sandbox root on its worker, which contains the scratch directory WORK. The whole sandbox root is
searched, because a program may also write to `../results`. Names are relative to the scratch directory.

This code runs as the task's user. The task can tamper with the record of known files, but only misleads itself.
"""

import contextlib
import json
import os
import stat
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

import msgspec
from msgspec import Struct

from taskd.files.archive import RESERVED_PREFIX
from taskd.files.results import State, file_state, link_target_state

WORK = "work"
KNOWN_FILES_RECORD = f"{RESERVED_PREFIX}known"  # in the sandbox root
HISTORY = f"{RESERVED_PREFIX}history"  # a DirectoryHistory, in the sandbox root of a `resume` task
# Exists in that sandbox root while no command is running and all its files are synced.
CLEAN = f"{RESERVED_PREFIX}clean"
MANY_FILES = 100
RECORD_BYTES_MAX = 256 << 20  # enough for a million files
BYTES_MAX = 1 << 53  # Sparse files can add up to more than a report can hold.
_READABLE = stat.S_IRUSR | stat.S_IXUSR
# Nothing under these names is a result: Python and tool caches, and taskd's own files.
NON_RESULT_NAMES = frozenset(
    {"__pycache__", ".pytest_cache", ".mypy_cache", ".ruff_cache", ".slurm", KNOWN_FILES_RECORD, HISTORY, CLEAN}
)


class DiskUsage(NamedTuple):
    """An amount of disk space, in bytes and inodes."""

    size_bytes: int = 0
    inodes: int = 0

    @staticmethod
    def total(usages: Iterable[DiskUsage]) -> DiskUsage:
        listed = list(usages)
        return DiskUsage(sum(usage.size_bytes for usage in listed), sum(usage.inodes for usage in listed))

    def plus(self, other: DiskUsage) -> DiskUsage:
        return DiskUsage.total((self, other))

    def minus(self, other: DiskUsage) -> DiskUsage:
        """Subtract `other`, clamping the bytes and inodes at zero."""
        return DiskUsage(max(0, self.size_bytes - other.size_bytes), max(0, self.inodes - other.inodes))

    def times(self, factor: float) -> DiskUsage:
        return DiskUsage(int(self.size_bytes * factor), int(self.inodes * factor))

    def exceeds(self, other: DiskUsage) -> bool:
        """Whether this has more bytes or more inodes."""
        return self.size_bytes > other.size_bytes or self.inodes > other.inodes


NO_USAGE = DiskUsage()


class KnownFiles(Struct):
    """The files of an attempt that its user already has, as long as they stay unchanged."""

    sent: dict[str, State] = {}  # includes files written by the installation; for a symlink, its target's state
    sent_links: dict[str, str] = {}  # the target of each input symlink
    returned: list[State] = []  # no names, because a symlink can return a file under another name

    @classmethod
    def load(cls, sandbox_root: str) -> KnownFiles:
        """Load the record from a sandbox root.

        The task can tamper with it, so a missing, oversized or corrupt record counts as empty.
        """
        with contextlib.suppress(OSError, ValueError, RecursionError):
            descriptor = os.open(f"{sandbox_root}/{KNOWN_FILES_RECORD}", os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            with open(descriptor, "rb") as file:
                if (size_bytes := os.fstat(descriptor).st_size) <= RECORD_BYTES_MAX:
                    return msgspec.convert(json.loads(file.read(size_bytes)), cls)
        return cls()

    def save(self, sandbox_root: str) -> None:
        """Atomically replace the record in a sandbox root. Raises OSError."""
        temporary = f"{sandbox_root}/{KNOWN_FILES_RECORD}-{os.getpid()}"
        try:
            with open(temporary, "xb") as file:
                # Unlike msgspec, json can write names that are not UTF-8.
                file.write(json.dumps(msgspec.structs.asdict(self)).encode())
            os.replace(temporary, f"{sandbox_root}/{KNOWN_FILES_RECORD}")
        except OSError:
            with contextlib.suppress(OSError):
                os.unlink(temporary)
            raise


class DirectorySurvey(NamedTuple):
    """The leftover files and disk usage of a sandbox root."""

    leftover: dict[str, int]  # size in bytes of each leftover file, by name
    usage: DiskUsage  # of the whole sandbox
    modified_utc: dict[str, float]  # mtime of each readable leftover file, by name

    @property
    def leftover_bytes(self) -> int:
        return min(sum(self.leftover.values()), BYTES_MAX)


def survey(
    sandbox_root: str,
    known: KnownFiles,
    data_links: Collection[str] = (),
    on_many_files: Callable[[], object] = lambda: None,
    *,
    has_exited: bool = False,
) -> DirectorySurvey:
    """Find the leftover files in a sandbox root, and measure its disk usage.

    An unreadable directory counts as one leftover file, so that it is retained.

    `on_many_files` is called once if there are enough files for this to be slow. If the command `has_exited`, the
    sandbox root is made private again and every directory is made readable by its owner, so that its files are counted
    and can be fetched.
    """
    returned = set(known.returned)

    def is_known(name: str, path: str, status: os.stat_result) -> bool:
        """Whether the user already has this file or link: it is unchanged since it was sent or returned."""
        state = file_state(status)
        if stat.S_ISLNK(status.st_mode):
            with contextlib.suppress(OSError):
                if name in data_links or os.readlink(path) == known.sent_links.get(name):
                    return True
                state = link_target_state(path)
        return state == known.sent.get(name) or state in returned

    def relative_name(path: str) -> str:
        inner = path.removeprefix(f"{sandbox_root}/")
        return inner.removeprefix(f"{WORK}/") if inner.startswith(f"{WORK}/") else f"../{inner}"

    leftover_sizes = {}
    modified_utc = {}
    unreadable: list[str] = []
    size_bytes = 0
    inodes = 1
    hard_linked: set[int] = set()  # hard-linked inodes that were already counted
    if has_exited:
        _set_mode(sandbox_root, stat.S_IRWXU)
    for path, status in _walk(sandbox_root, unreadable):
        if has_exited and stat.S_ISDIR(status.st_mode) and status.st_mode & _READABLE != _READABLE:
            _set_mode(path, stat.S_IMODE(status.st_mode) | _READABLE)

        if status.st_ino not in hard_linked:
            size_bytes += status.st_blocks * 512
        if status.st_nlink > 1:
            hard_linked.add(status.st_ino)
        inodes += 1
        if inodes == MANY_FILES:
            on_many_files()

        if stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode):
            name = relative_name(path)
            if NON_RESULT_NAMES.isdisjoint(name.split("/")) and not is_known(name, path, status):
                leftover_sizes[name] = status.st_size
                modified_utc[name] = status.st_mtime
    leftover_sizes |= dict.fromkeys(map(relative_name, unreadable), 0)
    return DirectorySurvey(leftover_sizes, DiskUsage(size_bytes, inodes), modified_utc)


def _set_mode(path: str, mode: int) -> None:
    with contextlib.suppress(OSError):
        os.chmod(path, mode)


def _walk(sandbox_root: str, unreadable: list[str]) -> Iterator[tuple[str, os.stat_result]]:
    """Yield each path under a directory without following symlinks. Unreadable directories go into `unreadable`."""
    pending = [sandbox_root]
    while pending:
        directory = pending.pop()
        try:
            for basename in os.listdir(directory):
                path = f"{directory}/{basename}"
                with contextlib.suppress(FileNotFoundError):  # The command may still be running.
                    status = os.lstat(path)
                    if stat.S_ISDIR(status.st_mode):
                        pending.append(path)
                    yield path, status
        except FileNotFoundError:
            pass
        except OSError:
            unreadable.append(directory)
