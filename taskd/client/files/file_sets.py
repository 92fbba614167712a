"""Chooses the files that travel with a task, and divides them into archives."""

from __future__ import annotations

import os
import stat
from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, NamedTuple

from taskd.errors import InvalidRequest
from taskd.files.archive import DEPTH_MAX, NAMES_MAX, OURS, Member

if TYPE_CHECKING:
    from taskd.client.files.ignore_rules import IgnoreRules

LARGE_BYTES = 1 << 20  # A top-level file or directory of this size gets an archive of its own.
ARCHIVES_MAX = 32


class Source(NamedTuple):
    """A file or directory that the user has named."""

    path: str
    name: str  # its path in the task's directory, with forward slashes; empty: the task's directory itself


class FileSet:
    """The files, directories and links of several sources. Methods raise InvalidRequest and OSError.

    Args:
        without: Names in the task's directory that are skipped, because they travel in another way.
        is_filtered: Leave out what `.gitignore` and `.taskdignore` exclude, and what `is_never_sent` names.
    """

    def __init__(self, without: Collection[str] = (), *, is_filtered: bool = True) -> None:
        self.members: dict[str, Member] = {}  # by name in the task's directory
        self.has_directory = False  # whether one of the sources is a directory
        self._without = without
        self._is_filtered = is_filtered
        self._excluded: list[Member] = []

    @property
    def files(self) -> list[Member]:
        """The members that are not directories."""
        return [member for member in self.members.values() if not stat.S_ISDIR(member.status.st_mode)]

    @property
    def left_out(self) -> list[str]:
        """The names that ignore files exclude. The name of a directory ends with a slash."""
        return [member.name + ("/" if stat.S_ISDIR(member.status.st_mode) else "") for member in self._excluded]

    def add_empty(self, name: str) -> None:
        """Add a directory from `left_out` without its contents."""
        self._add_member(next(member for member in self._excluded if f"{member.name}/" == name))

    def add(self, source: Source, named: Collection[str] = ()) -> None:
        """Add a source, even if it is ignored or a link. `named` are the names of the other sources."""
        path = os.path.realpath(source.path, strict=True)
        status = os.lstat(path)
        if not (stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)):
            raise InvalidRequest(f"{source.path} is neither a file nor a directory")
        top = Member(source.name, "", path, status)
        self._add_member(top)
        if stat.S_ISDIR(status.st_mode):
            # Imported here, because sending single files does not have to wait for pathspec.
            from taskd.client.files.ignore_rules import IgnoreRules  # noqa: PLC0415

            self.has_directory = True
            rules = IgnoreRules.above(path, is_named=bool(source.name)) if self._is_filtered else None
            self._add_contents(top, rules, named)

    def _add_contents(self, directory: Member, rules: IgnoreRules | None, named: Collection[str]) -> None:
        if directory.inner_name.count("/") + 2 >= DEPTH_MAX:
            top = directory.inner_name.partition("/")[0]
            raise InvalidRequest(f"{top!r} has more than {DEPTH_MAX} levels of directories")
        if rules is not None:
            rules = rules.with_files_of(directory.path)
        for entry in sorted(os.listdir(directory.path)):
            path = os.path.join(directory.path, entry)
            try:
                member = Member(directory.top, f"{directory.inner_name}/{entry}".lstrip("/"), path, os.lstat(path))
            except FileNotFoundError:
                continue  # The file was removed in the meantime.
            is_directory = stat.S_ISDIR(member.status.st_mode)
            if member.name in named or self._is_skipped(member):
                continue
            if rules is not None and rules.exclude(entry, is_directory=is_directory):
                self._excluded.append(member)
                continue
            self._add_member(member)
            if is_directory:
                self._add_contents(member, rules.inside(entry) if rules is not None else None, named)

    def _is_skipped(self, member: Member) -> bool:
        if stat.S_IFMT(member.status.st_mode) not in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK):
            return True
        return member.name in self._without or (self._is_filtered and is_never_sent(member.path))

    def _add_member(self, member: Member) -> None:
        if not member.name:
            return
        other = self.members.setdefault(member.name, member)
        if other.path != member.path:
            text = f"{other.path} and {member.path} are both {member.name!r}"
            raise InvalidRequest(f"{text}: rename one, or send their directories")
        if len(self.members) > NAMES_MAX:
            raise InvalidRequest(f"there are more than {NAMES_MAX} files: pack them into one, or use .taskdignore")

    def archives(self) -> list[list[Member]]:
        """The members of each archive. Large top-level files and directories of the sources get their own archives, so
        that a change in another place does not send them again."""
        groups: defaultdict[tuple[str, str], list[Member]] = defaultdict(list)
        for member in self.members.values():
            groups[member.top, member.inner_name.partition("/")[0]].append(member)
        sizes = {key: size_of(members) for key, members in groups.items()}
        largest = sorted(groups, key=sizes.__getitem__, reverse=True)[: ARCHIVES_MAX - 1]
        separate = [groups.pop(key) for key in sorted(largest) if sizes[key] >= LARGE_BYTES]
        rest = sorted((member for members in groups.values() for member in members), key=lambda member: member.name)
        return [rest, *separate] if rest or not separate else separate


def collect(sources: Collection[Source], without: Collection[str] = ()) -> FileSet:
    """The files of these sources. A source inside another one is sent even if the outer one excludes it."""
    found = FileSet(without)
    for source in sources:
        inner = {other.name for other in sources if _is_at_its_place_in(other, source)}
        found.add(source, inner)
    return found


def _is_at_its_place_in(inner: Source, outer: Source) -> bool:
    prefix = f"{outer.name}/".lstrip("/")
    place = os.path.join(outer.path, inner.name.removeprefix(prefix))
    return inner != outer and inner.name.startswith(prefix) and os.path.realpath(place) == os.path.realpath(inner.path)


def is_never_sent(path: str) -> bool:
    """Whether an entry of a directory is of no use on another machine: git's data, a cache, or an environment."""
    name = os.path.basename(path)
    is_environment = any(os.path.exists(os.path.join(path, mark)) for mark in ("pyvenv.cfg", "conda-meta"))
    return is_environment or name in (".git", "__pycache__") or name.startswith(OURS)


def size_of(members: Iterable[Member]) -> int:
    """The bytes in the files among these members."""
    return sum(member.status.st_size for member in members if stat.S_ISREG(member.status.st_mode))
