"""Selects the files to send with a task."""

import os
import re
import stat
import sys
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, NamedTuple

from taskd.errors import InvalidRequest
from taskd.files.archive import BACKUP_NAME, DEPTH_MAX, MEMBERS_MAX, RESERVED_PREFIX, Member, link_may_escape

if TYPE_CHECKING:
    from taskd.client.files.ignore_rules import IgnoreRules

# Conflict directories created by destination.py. The ID must contain a letter: task-20260101 belongs to the user.
_CONFLICT_DIRECTORY = re.compile(r"task-(?![0-9]{8})[0-9a-f]{8}(-[0-9]+)?")


class Source(NamedTuple):
    """A file or directory that the user specified."""

    path: str
    name: str  # its path in the task's directory, with forward slashes; empty for the task's directory itself


class FileSet:
    """The files, directories and symlinks of several sources. Methods raise InvalidRequest and OSError.

    Args:
        excluded_names: Names in the task's directory to skip, because they are sent another way.
        is_filtered: Skip whatever `.gitignore`, `.taskdignore` or `is_never_sent` excludes.
        root: The project root, or else the user's directory. A source inside it keeps its relative path.
    """

    def __init__(self, excluded_names: Collection[str] = (), *, is_filtered: bool = True, root: str = "") -> None:
        self.members: dict[str, Member] = {}  # by name in the task's directory
        self.sources: list[list[Member]] = []  # the same members, grouped by source
        self.has_directory = False  # whether one of the sources is a directory
        self.ignored_names: list[str] = []  # Directory names end with a slash.
        self._excluded_names = excluded_names
        self._is_filtered = is_filtered
        self._root = root and os.path.join(os.path.realpath(root), "")

    @property
    def files(self) -> list[Member]:
        return [member for member in self.members.values() if not stat.S_ISDIR(member.mode)]

    def add(self, source: Source, nested_names: Collection[str] = ()) -> None:
        """Add a file, or a directory with its contents. The source itself is added even if it is ignored or a symlink.

        `nested_names` are other sources inside this one. They are skipped, because they are added separately.
        """
        path = os.path.realpath(source.path, strict=True)
        source_member = _make_member(source.name, path, os.lstat(path))
        if not (source_member.is_file or source_member.is_directory):
            raise InvalidRequest(f"{source.path} is neither a file nor a directory")
        self.sources.append([])
        self._add_member(source_member)
        if not source_member.is_directory:
            return
        self.has_directory = True
        rules = None
        if self._is_filtered:
            # Imported lazily, so that single files and data do not pay for loading pathspec.
            from taskd.client.files.ignore_rules import IgnoreRules  # noqa: PLC0415

            rules = IgnoreRules.for_source(path, is_explicit=bool(source.name))
        self._add_contents(source_member, f"{source.name}/".lstrip("/"), rules, {*nested_names, *self._excluded_names})

    def add_empty(self, directory: Source) -> None:
        """Add a directory without its contents. Locally, it may be a symlink."""
        self.sources.append([])
        self._add_member(_make_member(directory.name, directory.path, os.stat(directory.path)))

    def _add_contents(
        self, directory: Member, source_prefix: str, rules: IgnoreRules | None, skipped: Collection[str]
    ) -> None:
        """Add a directory's contents recursively, except names that are `skipped` or that `rules` exclude.

        `source_prefix` is the common prefix of all names in the current source. No symlink may point outside it.
        """
        prefix = f"{directory.name}/".lstrip("/")
        if prefix.count("/") + 2 >= DEPTH_MAX:
            inner = prefix.removeprefix(source_prefix).partition("/")[0]
            raise InvalidRequest(f"{inner!r} has more than {DEPTH_MAX} levels of directories")
        parent = os.path.join(directory.path, "")
        for basename in sorted(os.listdir(parent)):
            try:
                member = _make_member(prefix + basename, parent + basename, os.lstat(parent + basename))
            except FileNotFoundError:
                continue  # The file was removed concurrently.
            kind = stat.S_IFMT(member.mode)
            if kind not in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK) or member.name in skipped:
                continue
            if basename.startswith(BACKUP_NAME):
                continue
            if rules is not None:
                if is_never_sent(member.path, may_be_directory=kind != stat.S_IFREG):
                    continue
                if _CONFLICT_DIRECTORY.fullmatch(basename) or rules.is_excluded(
                    basename, is_directory=member.is_directory
                ):
                    self.ignored_names.append(member.name + ("/" if kind == stat.S_IFDIR else ""))
                    continue
            if kind == stat.S_IFLNK and link_may_escape(member.name.removeprefix(source_prefix), member.target):
                advice = self._advice_for_link(member)
                raise InvalidRequest(f"{member.path!r} is a symlink that points outside the directory: {advice}")
            self._add_member(member)
            if kind == stat.S_IFDIR:
                inner_rules = rules.for_subdirectory(member.path) if rules is not None else None
                self._add_contents(member, source_prefix, inner_rules, skipped)

    def _advice_for_link(self, link: Member) -> str:
        """Return advice for the error about a symlink that points outside the directory being sent."""
        if not self._is_filtered:
            return "pass --data a directory that also contains the target, or replace the link with a copy"
        # Specifying the link helps only if it then arrives at the same path. A path inside the root does. Any other
        # path arrives under its last component, which is correct only for a top-level link.
        if link.path == self._root + link.name.replace("/", os.sep) or "/" not in link.name:
            return "pass it to --data or --send, or exclude it in .taskdignore"
        return "replace it with a copy, or exclude it in .taskdignore"

    def _add_member(self, member: Member) -> None:
        """Add a member to the current source, unless it is already in the set.

        Raises InvalidRequest if two different files would get the same name, or there are too many.
        """
        if not member.name:
            return  # The task's directory itself needs no member.
        other = self.members.setdefault(member.name, member)
        if other is member:
            self.sources[-1].append(member)
        elif other.path != member.path:
            message = f"{other.path} and {member.path} would both be sent as {member.name!r}"
            raise InvalidRequest(f"{message}: rename one, or send their directories")
        if len(self.members) > MEMBERS_MAX:
            raise InvalidRequest(
                f"cannot send more than {MEMBERS_MAX:,} files: pack them into one archive, or use a shared disk"
            )


def _make_member(name: str, path: str, status: os.stat_result) -> Member:
    if not stat.S_ISDIR(status.st_mode):
        return Member.from_stat(name, path, status)
    # Omit a directory's mtime, because files that are not sent change it too.
    return Member(name, stat.S_IFDIR | 0o755 if sys.platform == "win32" else status.st_mode, path=path)


def collect(sources: Collection[Source], excluded_names: Collection[str] = (), root: str = "") -> FileSet:
    """Gather the files to upload from these sources, applying the ignore rules. See FileSet for the options.

    A source inside another one is sent even if the outer one excludes it.
    """
    file_set = FileSet(excluded_names, root=root)
    for source in sources:
        inner = {other.name for other in sources if _is_nested_in(other, source)}
        file_set.add(source, inner)
    return file_set


def _is_nested_in(inner: Source, outer: Source) -> bool:
    """Whether `inner` is inside `outer`, at the same relative path locally and in the task's directory."""
    prefix = f"{outer.name}/".lstrip("/")
    expected_path = os.path.join(outer.path, inner.name.removeprefix(prefix))
    return (
        inner != outer
        and inner.name.startswith(prefix)
        and os.path.realpath(expected_path) == os.path.realpath(inner.path)
    )


def is_never_sent(path: str, *, may_be_directory: bool = True) -> bool:
    """Whether a file or directory is useless on another machine: git metadata, a cache, or an environment."""
    name = os.path.basename(path)
    if name in (".git", "__pycache__") or name.startswith(RESERVED_PREFIX):
        return True
    return may_be_directory and any(
        os.path.exists(os.path.join(path, marker)) for marker in ("pyvenv.cfg", "conda-meta")
    )


def total_size(members: Iterable[Member]) -> int:
    return sum(member.size for member in members)
