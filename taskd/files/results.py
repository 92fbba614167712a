"""Finds the files that a command returns, and assigns their names in the result archive.

Names in a result archive are relative to the command's working directory. A project's command may also return files
from above that directory. A tar file should not contain `..`, so PARENT is used instead.

Symlinks are dereferenced, because a real symlink among the user's files could redirect later results.
"""

import errno
import itertools
import os
import stat
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from taskd.errors import InvalidRequest
from taskd.files.archive import BACKUP_NAME, DEPTH_MAX, MEMBERS_MAX, RESERVED_PREFIX, ArchiveWriter, Member, Sink
from taskd.files.manifest import NO_ARCHIVE, NO_MANIFEST, ManifestFile, ResultManifest
from taskd.files.patterns import expand_hidden_parents, matches, may_contain_match, rebase_on_root, split_parents
from taskd.files.tar import READ_BY_OTHERS, Header

PARENT = f"{RESERVED_PREFIX}parent"

# Errors that the command can cause. Any other error is a machine failure that would leave the results incomplete.
_PER_FILE_ERRNOS = (errno.ENOENT, errno.EACCES, errno.EPERM, errno.ELOOP, errno.ENOTDIR, errno.ENAMETOOLONG)

State = tuple[int, int, int, int, int]
Warn = Callable[[str], object]


def file_state(status: os.stat_result) -> State:
    """Return a tuple that changes with a file's content or mode, even if a program restores the mtime.

    The first element is the mode.
    """
    return status.st_mode, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def link_target_state(path: str) -> State:
    """Return the stat fingerprint of a file, or of a symlink's target if it exists. Raises OSError.

    Results follow symlinks, so an input symlink counts as changed only if its target changed.
    """
    try:
        return file_state(os.stat(path))
    except OSError:
        return file_state(os.lstat(path))


def result_name(stored_name: str) -> str:
    """Convert a name in the archive to the path that the user sees, replacing each leading PARENT with `..`.

    Returns "" if the name consists only of PARENT components.
    """
    if not stored_name.startswith(RESERVED_PREFIX):
        return stored_name
    parts = stored_name.split("/")
    parents = next((index for index, part in enumerate(parts) if part != PARENT), len(parts))
    if parents == len(parts):
        return ""
    return "/".join([*[".."] * parents, *parts[parents:]])


class InputTree(NamedTuple):
    """The contents of an attempt's scratch directory before its command ran. Names are relative to it."""

    states: Mapping[str, State]  # for files, directories and symlink targets
    links: Mapping[str, Header]
    data: Collection[str] = ()  # symlinks to data sets, which are never returned
    built: Collection[str] = ()  # the names in `states` that were written by the project's installation


class FoundLink(NamedTuple):
    """A symlink that the search followed or tried to follow."""

    member: Member
    matched_names: list[str]  # the matches reached through the symlink


class SearchedTree(Protocol):
    """A file tree that can be searched for results. Methods raise OSError."""

    def basenames(self, path: str) -> list[str]:
        """Like `os.listdir`."""

    def status(self, path: str) -> os.stat_result:
        """Like `os.lstat`."""

    def member(self, name: str, path: str, status: os.stat_result) -> Member:
        """Like `Member.from_stat`."""

    def resolve(self, path: str) -> str:
        """Like `os.path.realpath`."""


class _TreeOnDisk:
    def basenames(self, path: str) -> list[str]:
        return os.listdir(path)

    def status(self, path: str) -> os.stat_result:
        return os.lstat(path)

    def member(self, name: str, path: str, status: os.stat_result) -> Member:
        return Member.from_stat(name, path, status)

    def resolve(self, path: str) -> str:
        return os.path.realpath(path, strict=True)


class ResultSearch:
    """Finds the files that match the `fetch` patterns, following symlinks. All names are relative to `root`.

    Args:
        root: The attempt's scratch directory.
        start: The command's working directory, relative to `root`.
        patterns: The patterns, relative to `start`.
        sent: The input files, which are returned only if they changed.
        warn: Called with a message for each file that cannot be returned.
        tree: The tree to search. Defaults to the local disk.
    """

    def __init__(
        self,
        root: str,
        start: str,
        patterns: Sequence[str],
        sent: InputTree,
        warn: Warn,
        *,
        tree: SearchedTree | None = None,
    ) -> None:
        self.changed: dict[str, Member] = {}  # the files and empty directories to return
        self._unchanged: list[str] = []  # matching input files that are unmodified
        self.links: list[FoundLink] = []  # only those not reached through another symlink
        # Those that match or contain a match, and are not reached through a symlink.
        self.directories: list[Member] = []
        self._private_directories: list[Member] = []  # those with stricter read permissions than a result inside them
        self._tree = tree or _TreeOnDisk()
        self._root = root
        self._start = start
        self._original_patterns = {
            rebase_on_root(start, pattern): pattern for pattern in expand_hidden_parents(patterns)
        }
        self._patterns = list(self._original_patterns)
        self._unmatched = list(self._patterns)
        self._sent = sent
        self._warn = warn

    def run(self) -> None:
        """Search the tree, and fill `changed`, `links` and `directories`. Raises InvalidRequest, OSError."""
        self._search_in("", self._root, (self._tree.status(f"{self._root}/"),), None)

    @property
    def unmatched(self) -> list[str]:
        """The patterns that match nothing."""
        return [self._original_patterns[pattern] for pattern in self._unmatched]

    def members(self) -> list[Member]:
        """List the contents of the result archive: the files that were found, under their names in the archive.

        Names without `..` come first. A non-empty directory is included in two cases. Before its contents, it replaces
        a symlink on the user's machine that now points to the wrong place. After its contents, it only carries the
        permissions that protect them.
        """
        candidates = (*self._directories_replacing_links(), *self.changed.values(), *self._private_directories)
        renamed = (replace(member, name=self._stored_name(member.name)) for member in candidates)
        members = [member for member in renamed if member.name]
        return sorted(members, key=lambda member: member.name.count(f"{PARENT}/"))

    def manifest(self, archives: Mapping[str, str]) -> ResultManifest:
        """List the input files that match the `fetch` patterns, but that the command deleted or left unchanged.

        The result archive holds only new and changed files, so a fetch needs this list to account for the rest.
        `archives` maps each file that can be taken from an input archive to that archive's name. Call after `run`.
        """
        unchanged: dict[str, list[ManifestFile]] = {}
        for name in self._unchanged:
            unchanged.setdefault(archives.get(name, NO_ARCHIVE), []).append(self._manifest_entry(name))
        present = set(self._unchanged)
        candidates = (name for name in self._sent.states if name not in present and name not in self._sent.links)
        deleted = [
            self._manifest_entry(name) for name in candidates if matches(name, self._patterns) and self._is_gone(name)
        ]
        return ResultManifest([file for file in deleted if file.result_name], unchanged, len(self._unchanged))

    def _manifest_entry(self, name: str) -> ManifestFile:
        mode, _, size, modified_ns, _ = self._sent.states[name]
        return ManifestFile.from_names(result_name(self._stored_name(name)), name, mode, size, modified_ns)

    def _is_gone(self, name: str) -> bool:
        """Whether the task deleted this input file or directory, or replaced the directory with a file."""
        try:
            status = self._tree.status(f"{self._root}/{name}")
        except OSError as error:
            return error.errno in (errno.ENOENT, errno.ENOTDIR)
        sent_mode = self._sent.states[name][0]
        return stat.S_ISDIR(sent_mode) and stat.S_ISREG(status.st_mode)

    def _directories_replacing_links(self) -> Iterator[Member]:
        """Yield a directory member wherever a symlink on the user's machine must be replaced by a real directory.

        This applies where the command created or changed a symlink to a directory, or replaced an input symlink with a
        directory. Otherwise the user's old symlink would redirect the results under it.
        """
        for link, matched_names in self.links:
            sent = self._sent.links.get(link.name)
            points_to_directory = matched_names and matched_names != [link.name]
            is_new_or_changed = sent is None or sent.target != link.target
            if points_to_directory and is_new_or_changed:
                yield Member(link.name, stat.S_IFDIR | 0o755)
        for directory in self.directories:
            if directory.name in self._sent.links and directory.name not in self.changed:
                yield directory

    def _stored_name(self, name: str) -> str:
        """Convert a name relative to `root` into its name in the archive, relative to the working directory.

        The name goes up as many levels as the matching pattern with the fewest `..`, each written as PARENT. Returns ""
        for directories at or above that level.
        """
        if not self._start:
            return name
        matching = [pattern for pattern in self._patterns if matches(name, [pattern])]
        matching = matching or [pattern for pattern in self._patterns if may_contain_match(name, [pattern])]
        parents = min(split_parents(self._original_patterns[pattern])[0] for pattern in matching)
        rest = name.split("/")[max(0, self._start.count("/") + 1 - parents) :]
        return "/".join([*[PARENT] * parents, *rest]) if rest else ""

    def _search_in(self, name: str, path: str, parents: tuple[os.stat_result, ...], link: FoundLink | None) -> None:
        """Visit each directory entry that matches or may contain a match, and warn about any that cannot be returned.

        `parents` holds the stat result of each directory from the root to this one, to detect cycles. `link` is the
        first symlink followed on the way here.
        """
        basenames = sorted(self._tree.basenames(path))
        if name and not basenames and matches(name, self._patterns):
            self._record_match(name, path, parents[-1], link)
        for basename in basenames:
            child_name = f"{name}/{basename}" if name else basename
            is_match = matches(child_name, self._patterns)
            if not is_match and not may_contain_match(child_name, self._patterns):
                continue
            try:
                self._visit(child_name, f"{path}/{basename}", parents, link, is_match=is_match)
            except _NotReturned as reason:
                self._warn(f"not returned: {reason}")
            except OSError as error:
                if error.errno not in _PER_FILE_ERRNOS:
                    raise
                if is_match or error.errno != errno.ENOENT:
                    self._warn(f"not returned: {child_name!r} cannot be read: {error.strerror}")

    def _visit(
        self, name: str, path: str, parents: tuple[os.stat_result, ...], link: FoundLink | None, *, is_match: bool
    ) -> None:
        """Search one path for result files: follow it if it is a symlink, then record a match or descend into it.

        `parents` are the enclosing directories, for cycle detection, and `link` is the outermost symlink that led here.
        Raises _NotReturned or OSError if the path cannot be returned.
        """
        if (basename := name.rpartition("/")[2]) == PARENT or basename.startswith(BACKUP_NAME):
            raise _NotReturned(f"{name!r} is a name reserved by taskd")
        status = self._tree.status(path)
        if stat.S_ISLNK(status.st_mode):
            if name in self._sent.data:
                return
            if link is None:
                link = FoundLink(self._tree.member(name, path, status), [])
                self.links.append(link)
            if self._points_into_data(path):
                if is_match:
                    raise _NotReturned(
                        f"{name!r} is a link into --data. To fetch it, have the command copy the file instead of "
                        "linking to it"
                    )
                return
            # Resolve the symlink textually. Otherwise a link in /proc/self/fd could expose files that the task cannot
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

        # If only this directory's permissions protect the results just found, include it in the archive.
        just_found = itertools.islice(reversed(self.changed.values()), len(self.changed) - count_before)
        if any(member.mode & ~status.st_mode & READ_BY_OTHERS for member in just_found):
            self._private_directories.append(self._tree.member(name, path, status))
        if link is None and (is_match or len(self.changed) > count_before):
            self.directories.append(self._tree.member(name, path, status))

    def _points_into_data(self, link: str) -> bool:
        """Whether a symlink points into one of the task's data sets (`--data`).

        The data set's own symlink may already have been removed. A real file or directory in its place is not data.
        """
        for data in (f"{self._root}/{name}" for name in self._sent.data):
            is_data = os.path.islink(data) or not os.path.exists(data)
            if is_data and f"{os.path.realpath(link)}/".startswith(f"{os.path.realpath(data)}/"):
                return True
        return False

    def _record_match(self, name: str, path: str, status: os.stat_result, link: FoundLink | None) -> None:
        """Add a match to `changed` unless it is an unmodified input file, and mark its patterns as matched."""
        if link is not None:
            link.matched_names.append(name)
        if file_state(status) != self._sent.states.get(name):
            self.changed[name] = self._tree.member(name, path, status)
        elif stat.S_ISDIR(status.st_mode):
            return  # An input directory that is still empty does not count as a match, so the user gets a warning.
        elif name not in self._sent.built:
            self._unchanged.append(name)
        self._unmatched = [pattern for pattern in self._unmatched if not matches(name, [pattern])]
        check_member_count(len(self.changed))


class _NotReturned(Exception):
    """A single match cannot be returned. Other matches are unaffected."""


def check_member_count(count: int) -> None:
    """Raise InvalidRequest if `count` exceeds the archive member limit."""
    if count > MEMBERS_MAX:
        raise InvalidRequest(f"cannot transfer more than {MEMBERS_MAX:,} files: pack them into one archive")


def pack_results(members: Sequence[Member], file: Sink, warn: Warn, manifest: ResultManifest = NO_MANIFEST) -> int:
    """Write a result archive and return its member count.

    `warn` is called with a message for each unreadable file. Raises InvalidRequest, OSError.
    """
    check_member_count(len(members))
    writer = ArchiveWriter(file)
    count = 0
    for member in members:
        try:
            writer.add(member)
        except (FileNotFoundError, PermissionError) as error:
            warn(f"not returned: {result_name(member.name)!r} cannot be read: {error.strerror}")
        else:
            count += 1
    writer.finish()
    if manifest:
        file.write(manifest.encode())
    return count
