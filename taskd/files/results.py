"""Finds the files that a command returns, and names them for its archive.

In an archive of results, names start at the directory in which the command has started. A project's command may also
return files from above that directory. A tar file should not contain `..`, so PARENT stands for it.

A link is returned as the content behind it, because a real link among the user's files could redirect later results.
"""

from __future__ import annotations

import errno
import itertools
import os
import stat
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from taskd.errors import InvalidRequest
from taskd.files.archive import BACKUP_NAME, DEPTH_MAX, NAMES_MAX, OURS, ArchiveWriter, Member, Sink
from taskd.files.manifest import NO_ARCHIVE, NO_MANIFEST, ManifestFile, ResultManifest
from taskd.files.patterns import from_root, matches, may_contain_match, split_parents, with_plain_parents
from taskd.files.tar import READ_BY_OTHERS, Header

PARENT = f"{OURS}parent"

# Errors that a command can cause. After any other error, the results would be incomplete by a fault of the machine.
_ERRNOS_OF_ONE_FILE = (errno.ENOENT, errno.EACCES, errno.EPERM, errno.ELOOP, errno.ENOTDIR, errno.ENAMETOOLONG)

State = tuple[int, int, int, int, int]
Warn = Callable[[str], object]


def state_of(status: os.stat_result) -> State:
    """A value that changes with the content or the mode of a file, even if a program restores its modification time.
    Its first number is the mode."""
    return status.st_mode, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def state_behind_link(path: str) -> State:
    """The state of a file, or of a link's target. Results follow links, so a link that was sent has changed only if its
    target has. Raises OSError."""
    try:
        return state_of(os.stat(path))
    except OSError:
        return state_of(os.lstat(path))


def result_name(stored_name: str) -> str:
    """Convert a name in the archive to the name that the user sees, by replacing each leading PARENT with `..`.

    Returns an empty string if the name consists only of PARENT components.
    """
    if not stored_name.startswith(OURS):
        return stored_name
    parts = stored_name.split("/")
    parents = next((index for index, part in enumerate(parts) if part != PARENT), len(parts))
    if parents == len(parts):
        return ""
    return "/".join([*[".."] * parents, *parts[parents:]])


class SentTree(NamedTuple):
    """What was in the private directory of an attempt before its command, by names that start there."""

    states: Mapping[str, State]  # of files and directories, and of the targets of links
    links: Mapping[str, Header]
    data: Collection[str] = ()  # the links to data sets, which are never returned
    built: Collection[str] = ()  # those of `states` that the installation of the project has written


class FoundLink(NamedTuple):
    """A link that the search has followed, or has tried to follow."""

    member: Member
    behind: list[str]  # the names of the matches that were reached through the link


class SearchedTree(Protocol):
    """The files among which results are searched. Methods raise OSError."""

    def basenames(self, path: str) -> list[str]:
        """The names in a directory."""

    def status(self, path: str) -> os.stat_result:
        """As `os.lstat`."""

    def member(self, name: str, path: str, status: os.stat_result) -> Member:
        """As `Member.of`."""

    def resolve(self, path: str) -> str:
        """The path of the same file without links."""


class _TreeOnDisk:
    def basenames(self, path: str) -> list[str]:
        return os.listdir(path)

    def status(self, path: str) -> os.stat_result:
        return os.lstat(path)

    def member(self, name: str, path: str, status: os.stat_result) -> Member:
        return Member.of(name, path, status)

    def resolve(self, path: str) -> str:
        return os.path.realpath(path, strict=True)


class ResultSearch:
    """Finds what matches the patterns of `fetch`. Links are followed. All names here start at `root`.

    Args:
        root: The private directory of the attempt.
        start: The directory in which the command has started, relative to `root`.
        patterns: They start at `start`.
        sent: What is returned only if it has changed.
        warn: Gets a sentence for each file that cannot be returned.
        tree: Where to search, if not on this machine's disk.
    """

    def __init__(
        self,
        root: str,
        start: str,
        patterns: Sequence[str],
        sent: SentTree,
        warn: Warn,
        *,
        tree: SearchedTree | None = None,
    ) -> None:
        self.changed: dict[str, Member] = {}  # the files and empty directories to return
        self._unchanged: list[str] = []  # the matching files that are still as they were sent
        self.links: list[FoundLink] = []  # only those that are not behind another link
        self.directories: list[Member] = []  # those that match or contain a match, and are not behind a link
        self._private_directories: list[Member] = []  # those that fewer users may read than a result in them
        self._tree = tree or _TreeOnDisk()
        self._root = root
        self._start = start
        self._typed_patterns = {from_root(start, pattern): pattern for pattern in with_plain_parents(patterns)}
        self._patterns = list(self._typed_patterns)
        self._unmatched = list(self._patterns)
        self._sent = sent
        self._warn = warn

    def run(self) -> None:
        """Search the tree, and fill `changed`, `links` and `directories`. Raises InvalidRequest, OSError."""
        self._search_in("", self._root, (self._tree.status(f"{self._root}/"),), None)

    @property
    def unmatched(self) -> list[str]:
        """The patterns that match nothing."""
        return [self._typed_patterns[pattern] for pattern in self._unmatched]

    def members(self) -> list[Member]:
        """The members for `changed`, with their names in the archive. Those without `..` come first.

        A directory with contents is a member in two cases. Before its contents, it replaces a link of the user that now
        leads to the wrong place. After them, it only carries the permissions that protect them.
        """
        found = (*self._directories_replacing_links(), *self.changed.values(), *self._private_directories)
        named = (replace(member, name=self._stored_name(member.name)) for member in found)
        members = [member for member in named if member.name]
        return sorted(members, key=lambda member: member.name.count(f"{PARENT}/"))

    def manifest(self, archives: Mapping[str, str]) -> ResultManifest:
        """The sent files that match, and that the command has deleted or left unchanged. Call this after `run`.

        `archives` has the name of the sent archive of each file that can be taken from one.
        """
        unchanged: dict[str, list[ManifestFile]] = {}
        for name in self._unchanged:
            unchanged.setdefault(archives.get(name, NO_ARCHIVE), []).append(self._as_sent(name))
        present = set(self._unchanged)
        candidates = (name for name in self._sent.states if name not in present and name not in self._sent.links)
        deleted = [self._as_sent(name) for name in candidates if matches(name, self._patterns) and self._is_gone(name)]
        return ResultManifest([file for file in deleted if file.result_name], unchanged, len(self._unchanged))

    def _as_sent(self, name: str) -> ManifestFile:
        mode, _, size, modified_ns, _ = self._sent.states[name]
        return ManifestFile.of(result_name(self._stored_name(name)), name, mode, size, modified_ns)

    def _is_gone(self, name: str) -> bool:
        """Whether nothing has this name any more, or a sent directory has become a file."""
        try:
            status = self._tree.status(f"{self._root}/{name}")
        except OSError as error:
            return error.errno in (errno.ENOENT, errno.ENOTDIR)
        sent_mode = self._sent.states[name][0]
        return stat.S_ISDIR(sent_mode) and stat.S_ISREG(status.st_mode)

    def _directories_replacing_links(self) -> Iterator[Member]:
        """Yield a directory member wherever a link on the user's machine must give way to a real directory.

        That is where the command has created or changed a link to a directory, or replaced a sent link by a directory.
        Otherwise the user's old link would redirect the results below it.
        """
        for link, behind in self.links:
            sent = self._sent.links.get(link.name)
            leads_to_directory = behind and behind != [link.name]
            is_new_or_changed = sent is None or sent.target != link.target
            if leads_to_directory and is_new_or_changed:
                yield Member(link.name, stat.S_IFDIR | 0o755)
        for directory in self.directories:
            if directory.name in self._sent.links and directory.name not in self.changed:
                yield directory

    def _stored_name(self, name: str) -> str:
        """Convert a name relative to `root` into its name in the archive, which is relative to `start`.

        The name climbs as many levels as the matching pattern with the fewest `..`, each written as PARENT. It is empty
        for the directories that this climb ends in or above.
        """
        if not self._start:
            return name
        fitting = [pattern for pattern in self._patterns if matches(name, [pattern])]
        fitting = fitting or [pattern for pattern in self._patterns if may_contain_match(name, [pattern])]
        parents = min(split_parents(self._typed_patterns[pattern])[0] for pattern in fitting)
        rest = name.split("/")[max(0, self._start.count("/") + 1 - parents) :]
        return "/".join([*[PARENT] * parents, *rest]) if rest else ""

    def _search_in(self, name: str, path: str, parents: tuple[os.stat_result, ...], link: FoundLink | None) -> None:
        """Visit everything in a directory that matches or may contain a match, and warn of what cannot be returned.

        `parents` has the status of each directory from the root to this one, to detect cycles. `link` is the first link
        that was followed on the way here.
        """
        basenames = sorted(self._tree.basenames(path))
        if name and not basenames and matches(name, self._patterns):
            self._record_match(name, path, parents[-1], link)
        for basename in basenames:
            inner = f"{name}/{basename}" if name else basename
            is_match = matches(inner, self._patterns)
            if not is_match and not may_contain_match(inner, self._patterns):
                continue
            try:
                self._visit(inner, f"{path}/{basename}", parents, link, is_match=is_match)
            except _NotReturned as problem:
                self._warn(f"not returned: {problem}")
            except OSError as error:
                if error.errno not in _ERRNOS_OF_ONE_FILE:
                    raise
                if is_match or error.errno != errno.ENOENT:
                    self._warn(f"not returned: {inner!r} cannot be read: {error.strerror}")

    def _visit(
        self, name: str, path: str, parents: tuple[os.stat_result, ...], link: FoundLink | None, *, is_match: bool
    ) -> None:
        """Handle one path: follow it if it is a link, then record a matching file, or search a directory.

        Raises _NotReturned or OSError if the path cannot be returned.
        """
        if (basename := name.rpartition("/")[2]) == PARENT or basename.startswith(BACKUP_NAME):
            raise _NotReturned(f"{name!r} is a name that taskd uses itself")
        status = self._tree.status(path)
        if stat.S_ISLNK(status.st_mode):
            if name in self._sent.data:
                return
            if link is None:
                link = FoundLink(self._tree.member(name, path, status), [])
                self.links.append(link)
            if self._leads_into_data(path):
                if is_match:
                    raise _NotReturned(f"{name!r} is a link into --data. To get it, let the command make a copy")
                return
            # Resolve the text of the link. Otherwise a link in /proc/self/fd could lead to files that the task cannot
            # reach.
            path = self._tree.resolve(path)
            status = self._tree.status(path)

        if not stat.S_ISDIR(status.st_mode):
            if is_match and not stat.S_ISREG(status.st_mode):
                raise _NotReturned(f"{name!r} is neither a file nor a directory")
            if is_match:
                self._record_match(name, path, status, link)
            return

        if any(os.path.samestat(status, parent) for parent in parents):
            raise _NotReturned(f"{name!r} is a link to a directory that contains it")
        if len(parents) + 1 >= DEPTH_MAX:
            raise _NotReturned(f"{name.partition('/')[0]!r} has more than {DEPTH_MAX} levels of directories")
        count_before = len(self.changed)
        self._search_in(name, path, (*parents, status), link)

        # If only this directory's permissions keep others from reading the results just found, they must travel too.
        just_found = itertools.islice(reversed(self.changed.values()), len(self.changed) - count_before)
        if any(member.mode & ~status.st_mode & READ_BY_OTHERS for member in just_found):
            self._private_directories.append(self._tree.member(name, path, status))
        if link is None and (is_match or len(self.changed) > count_before):
            self.directories.append(self._tree.member(name, path, status))

    def _leads_into_data(self, link: str) -> bool:
        """Whether a link points into one of the task's data sets (`--data`).

        The data set's own link may already have been removed. A real file or directory in its place is not data.
        """
        for data in (f"{self._root}/{name}" for name in self._sent.data):
            is_data = os.path.islink(data) or not os.path.exists(data)
            if is_data and f"{os.path.realpath(link)}/".startswith(f"{os.path.realpath(data)}/"):
                return True
        return False

    def _record_match(self, name: str, path: str, status: os.stat_result, link: FoundLink | None) -> None:
        """Add a match to `changed` unless it is still as it was sent, and mark its patterns as matched."""
        if link is not None:
            link.behind.append(name)
        if state_of(status) != self._sent.states.get(name):
            self.changed[name] = self._tree.member(name, path, status)
        elif stat.S_ISDIR(status.st_mode):
            return  # A sent directory that has stayed empty is not a match, so that the user is warned.
        elif name not in self._sent.built:
            self._unchanged.append(name)
        self._unmatched = [pattern for pattern in self._unmatched if not matches(name, [pattern])]
        check_count(len(self.changed))


class _NotReturned(Exception):
    """One match cannot be returned. The others can."""


def check_count(count: int) -> None:
    """Raise InvalidRequest if an archive cannot have so many members."""
    if count > NAMES_MAX:
        raise InvalidRequest(f"there are more than {NAMES_MAX:,} files: pack them into one")


def pack_results(members: Sequence[Member], file: Sink, warn: Warn, manifest: ResultManifest = NO_MANIFEST) -> int:
    """Write an archive of results, and return how many members it has.

    `warn` gets a sentence for each file that cannot be read. Raises InvalidRequest, OSError.
    """
    check_count(len(members))
    writer = ArchiveWriter(file)
    count = 0
    for member in members:
        try:
            writer.add(member)
        except (FileNotFoundError, PermissionError) as error:
            warn(f"not returned: {result_name(member.name)!r} cannot be read: {error.strerror}")
        else:
            count += 1
    writer.end()
    if manifest:
        file.write(manifest.encode())
    return count
