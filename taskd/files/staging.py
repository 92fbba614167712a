"""Puts the files of one attempt into its directory, and finds its results.

This runs in the shim, as the user of the task. So it can read and write what the command can, and nothing else.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from tarfile import TarInfo
from typing import BinaryIO

from msgspec import Struct

from taskd.core.tasks.spec import ProjectSpec
from taskd.errors import InvalidRequest
from taskd.files import after_files
from taskd.files.archive import Member, State, find_results, state_of, unpack
from taskd.files.patterns import matches
from taskd.files.verify import verified

# Disk space that large files must leave free. With less, the disk guard may end the largest task.
SPARE_BYTES = 32 << 20
_NO_STATE: State = (0, 0, 0, 0)


class FileTransfer(Struct, array_like=True, frozen=True):
    """How the files of a task are transferred. The shim gets them as open descriptors: see `StoredFiles`."""

    socket: str  # the socket of this machine's file process, to which the results are sent
    key: str  # the task's key for `socket` (see keys.py)
    fetch: tuple[str, ...] = ()  # patterns of the files to return
    has_input: bool = False
    data: dict[str, str] = {}  # see FilesSpec
    project: ProjectSpec | None = None
    resume: bool = False
    after_files: bool = False
    names: tuple[str, ...] = ()  # `FilesSpec.needed`

    @property
    def directory(self) -> str:
        """The directory of the project in which the task starts, relative to its private directory."""
        return self.project.directory if self.project is not None else ""


class StoredFiles(Struct, frozen=True):
    """The descriptors of the files that a task needs."""

    send: Sequence[int]
    data: dict[str, int]  # by the path of the link
    environment: int | None
    input: int | None
    checkpoint: int | None  # the files that an earlier attempt has returned
    after_files: int | None  # the files that earlier tasks have returned: see after_files.py
    # The name of each descriptor that the shim has to verify. The worker has verified `checkpoint` and `after_files`.
    names: dict[int, str]

    @classmethod
    def of(cls, transfer: FileTransfer, descriptors: Sequence[int]) -> StoredFiles:
        """Sort descriptors that are in the order of `FilesSpec.needed`. Then follow `after_files` and `checkpoint`."""
        rest = list(descriptors)
        checkpoint = rest.pop() if transfer.resume else None
        earlier = rest.pop() if transfer.after_files else None
        input_file = rest.pop() if transfer.has_input else None
        environment = rest.pop() if transfer.project is not None and transfer.project.environment else None
        sent = len(rest) - len(transfer.data)
        data = dict(zip(transfer.data, rest[sent:], strict=True))
        names = dict(zip(descriptors, transfer.names, strict=False))
        return cls(rest[:sent], data, environment, input_file, checkpoint, earlier, names)


class Staging:
    """The files of one attempt. All methods raise OSError, TaskdError, and what `on_bytes` raises.

    Args:
        directory: The private directory of the attempt.
        names: See `StoredFiles`.
        on_bytes: Called with the size of each part that is unpacked.
    """

    def __init__(
        self, transfer: FileTransfer, directory: str, names: dict[int, str], on_bytes: Callable[[int], None]
    ) -> None:
        self._names = names
        self._transfer = transfer
        self._directory = directory
        self._on_bytes = on_bytes
        self._sent: dict[str, State] = {}  # Files that have not changed since they were unpacked are not returned.

    def unpack(self, archives: Sequence[int]) -> None:
        """Put the files of these open archives into the directory."""
        for descriptor in archives:
            names = self.unpack_into(self._directory, descriptor)
            if doubled := self._sent.keys() & names:
                raise InvalidRequest(f"two of the files to send have the name {min(doubled)!r}: rename one")
            self._sent |= dict.fromkeys(names, _NO_STATE)
        # Only now, because the target of a link may be in a later archive.
        self._sent = {name: _state_behind_link(f"{self._directory}/{name}") for name in self._sent}
        os.makedirs(os.path.join(self._directory, self._transfer.directory), exist_ok=True)

    def unpack_after_files(self, descriptor: int) -> None:
        """Put the files of earlier tasks in place. Call this after `unpack`. Like sent files, they are returned only if
        they have changed."""
        inputs = os.path.join(self._transfer.directory, after_files.DIRECTORY)
        os.makedirs(f"{self._directory}/{inputs}", exist_ok=True)
        with self._open(descriptor) as archives:
            for name in after_files.directories(archives):
                path = f"{self._directory}/{inputs}/{name}"
                if os.path.lexists(path):
                    raise InvalidRequest(f"{inputs}/{name} was sent, and is also for an earlier task: rename one")
                os.mkdir(path)
                directory_fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
                try:
                    # Results have no links, unless a hostile worker has made the archive.
                    written = unpack(archives, directory_fd, lambda member: not member.issym(), on_bytes=self._on_bytes)
                finally:
                    os.close(directory_fd)
                self._sent |= {f"{inputs}/{name}/{file}": state_of(os.stat(f"{path}/{file}")) for file in written}

    def restore(self, checkpoint: int) -> None:
        """Put the files of an earlier attempt where that attempt had them. Call this after `unpack`: the files replace
        sent ones, and so count as changed."""

        def could_be_returned(member: TarInfo) -> bool:
            # Another worker has made this archive. It must not replace the program, or add links.
            return not member.issym() and matches(member.name, self._transfer.fetch)

        start = os.path.join(self._directory, self._transfer.directory)
        directory_fd = os.open(start, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            with self._open(checkpoint) as archive:
                # Results were read through links. The only links so far were sent, and stay inside the directory.
                unpack(archive, directory_fd, could_be_returned, follows_links=True, on_bytes=self._on_bytes)
        finally:
            os.close(directory_fd)

    def unpack_into(self, directory: str, descriptor: int) -> list[str]:
        """Put the files of an open archive into any directory, and return their names."""
        directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        try:
            with self._open(descriptor) as archive:
                return unpack(archive, directory_fd, on_bytes=self._on_bytes)
        finally:
            os.close(directory_fd)

    def link_data(self, name: str, target: str) -> None:
        """Give the task a link to data that it shares with other tasks."""
        path = f"{self._directory}/{name}"
        os.makedirs(os.path.dirname(path), exist_ok=True)
        if os.path.lexists(path):
            raise InvalidRequest(f"{name!r} is in --data and in --send: give it only once")
        os.symlink(target, path)

    def copy_input(self, descriptor: int, file: BinaryIO) -> None:
        """Copy the standard input of the command. The original belongs to the daemon, and must stay as it is."""
        with self._open(descriptor) as original:
            shutil.copyfileobj(original, file)

    def find_results(self, warn: Callable[[str], None]) -> list[Member]:
        """The files to return: those that match the patterns, unless they were sent and have not changed."""
        for name in self._transfer.data:  # Data is never returned.
            if os.path.islink(link := f"{self._directory}/{name}"):
                os.unlink(link)
        start = os.path.join(self._transfer.directory, "")
        unchanged = {name.removeprefix(start): state for name, state in self._sent.items() if name.startswith(start)}
        return find_results(os.path.join(self._directory, start), self._transfer.fetch, unchanged, warn)

    def first_written(self) -> str:
        """The top-level name of a file that the command has made or changed in its working directory; empty if there is
        none. Hidden files and Python's caches do not count."""
        start = os.path.join(self._directory, self._transfer.directory)
        for parent, directories, files in os.walk(start):
            directories[:] = sorted(name for name in directories if name[0] != "." and name != "__pycache__")
            for path in sorted(os.path.join(parent, name) for name in files if name[0] != "."):
                name = os.path.relpath(path, self._directory)
                if name not in self._transfer.data and self._sent.get(name) != _state_behind_link(path):
                    return os.path.relpath(path, start).partition("/")[0]
        return ""

    def _open(self, descriptor: int) -> AbstractContextManager[BinaryIO]:
        """Open a stored file for reading, if the disk has space for a copy. Closing raises FilesDamaged."""
        size = os.fstat(descriptor).st_size
        needed_bytes = size + min(size, SPARE_BYTES)
        disk = os.statvfs(self._directory)
        if (free_bytes := disk.f_bavail * disk.f_frsize) < needed_bytes:
            text = f"the disk of this worker has {free_bytes >> 20} MiB free, and they need {needed_bytes >> 20} MiB"
            raise OSError(errno.ENOSPC, text)
        if descriptor in self._names:
            return verified(descriptor, self._names[descriptor])
        return open(descriptor, "rb", closefd=False)


def _state_behind_link(path: str) -> State:
    """The state of a file, or of a link's target. Results follow links, so a link that was sent has changed only if its
    target has."""
    try:
        return state_of(os.stat(path))
    except OSError:
        return state_of(os.lstat(path))
