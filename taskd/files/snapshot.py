"""Packs files as they were at one moment, while their program goes on."""

from __future__ import annotations

import heapq
import os
from collections.abc import Mapping, Sequence
from typing import Self

from taskd.errors import TaskdError
from taskd.files.activity import sample_of
from taskd.files.archive import OPEN_REGULAR, ArchiveWriter, Member, Sink
from taskd.files.results import check_count, result_name

HELD_FILES_MAX = 256  # A shim has 1,024 descriptors.


class FileChanged(TaskdError):
    """A file no longer has the content that it had at the moment of a snapshot."""


class FileSnapshot:
    """The members of an archive. The newest files are held open, so the program may replace or remove them.

    Args:
        logs: The files that may grow, by path, each with its `sample_of`.
    """

    def __init__(self, members: Sequence[Member], logs: Mapping[str, int | None]) -> None:
        """Raises InvalidRequest if there are too many members."""
        check_count(len(members))
        self.members = members
        self._logs = logs
        self._held: dict[str, int] = {}  # descriptors by path

    def __enter__(self) -> Self:
        """Raises OSError."""
        files = (member for member in self.members if member.is_file and member.path)
        newest = heapq.nlargest(HELD_FILES_MAX, files, key=lambda member: member.changed_ns)
        try:
            for path in {member.path for member in newest}:
                self._held[path] = os.open(path, OPEN_REGULAR)
        except OSError:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        while self._held:
            os.close(self._held.popitem()[1])

    def pack(self, file: Sink) -> int:
        """Write the archive, and return how many members it has, without notes. Raises FileChanged, OSError."""
        writer = ArchiveWriter(file)
        for member in self.members:
            if not (member.is_file and member.path):
                writer.add(member)
                continue
            held = self._held.get(member.path)
            descriptor = os.open(member.path, OPEN_REGULAR) if held is None else os.dup(held)
            try:
                writer.add_open(member, descriptor)
                if writer.has_padded or not self._is_unchanged(member, descriptor):
                    raise FileChanged(f"{result_name(member.name)} was written again while it was copied")
            finally:
                os.close(descriptor)
        writer.end()
        return sum(bool(result_name(member.name)) for member in self.members)

    def _is_unchanged(self, member: Member, descriptor: int) -> bool:
        """The time of the last change of status does not count, because a removal of the name sets it too."""
        status = os.fstat(descriptor)
        if status.st_ino != member.inode:
            return False
        if (status.st_size, status.st_mtime_ns) == (member.size, member.modified_ns):
            return True
        return member.path in self._logs and sample_of(descriptor, member.size) == self._logs[member.path]
