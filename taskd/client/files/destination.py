"""Writes fetched files into the user's directory, diverting conflicts into a new conflict directory, task-ID.

A member is a file, directory or symlink in a task's archive, and its name is its path in that archive. Its destination
is the local path at which the user expects it.
"""

import itertools
import os
import posixpath
import re
import shutil
import stat
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import PurePosixPath
from typing import BinaryIO, NamedTuple

from taskd.client.arrays import short_id
from taskd.client.files import records
from taskd.client.files.backups import FetchBackups
from taskd.client.files.fetch_directory import directory_for, fixed_prefix, valid_names
from taskd.client.files.overwrite import ConflictReason, FileAction, LocalFile, decide_action
from taskd.client.files.stale_files import literal_prefixes, matching_files
from taskd.client.responses import Result
from taskd.client.windows import IS_WINDOWS, fold_path, invalid_name_reason
from taskd.files.archive import BACKUP_NAME, READ_BYTES, read_headers, read_members
from taskd.files.manifest import read_manifest
from taskd.files.patterns import ANY_DIRECTORIES, generalize_placeholders, matches, split_parents
from taskd.files.results import State, file_state, result_name
from taskd.files.tar import PERMISSIONS, Header
from taskd.files.writing import replace_file, update_metadata
from taskd.util.formats.placeholders import Placeholders, item_placeholders


class Destination(NamedTuple):
    """Which result files to fetch, and where to put them."""

    patterns: Sequence[str]
    to: str = "."  # `{#}` and `{NAME}` are filled in per array task.
    # The directory in which the user specified the patterns. A file such as `../a.csv` is written above `to` only if
    # `to` is this directory. None if the patterns come from the daemon, where another user may have chosen them.
    start: str | None = "."
    force: bool = False
    submitted_ns: int = 0  # for tasks without a local record; 0 if unknown
    protect_since_ns: int = 0  # Later changes are conflicts, even if they precede the latest retry.
    selection: str = ""  # the `taskd fetch` arguments that select these files; empty if all are selected

    @staticmethod
    def merge(destinations: Sequence[Destination]) -> Destination:
        """Merge the destinations of tasks whose files go to the same directory."""
        patterns = dict.fromkeys(pattern for destination in destinations for pattern in destination.patterns)
        return destinations[0]._replace(patterns=list(patterns))


class IncomingArchive:
    """The members of one task's archive and their local paths. Raises ProtocolError if the archive is corrupt."""

    def __init__(self, result: Result, file: BinaryIO, destination: Destination) -> None:
        """Read the archive's headers and compute each requested file's destination. Nothing is written."""
        self.result = result
        self.manifest = read_manifest(file)
        self.directory = directory_for(destination.to, result)
        start = destination.start
        self.is_at_start = start is not None and os.path.abspath(destination.to) == os.path.abspath(start)
        generalized = [_generalize_pattern(pattern, result) for pattern in destination.patterns]
        # The names that the task may write: the user's patterns, plus variants with wildcards for placeholders.
        self.allowed = [
            *destination.patterns,
            *(wider for pattern in generalized for wider in generalize_placeholders(pattern)),
        ]
        self._has_placeholders = any("{}" in pattern for pattern in generalized)
        self.directory_modes: dict[str, int] = {}  # by name
        self.files: dict[str, Header] = {}  # the files that are safe to write, by destination path
        self.identical: dict[str, os.stat_result] = {}  # local files that already have the member's content
        for member in read_headers(file):
            member.name = result_name(member.name)
            if member.is_directory:
                self.directory_modes[member.name] = member.mode
            elif self.is_requested(member) and not self.unsafe_reason(member):
                path = self.local_path(member.name)
                self.files[path] = member
                if (status := _status_if_identical(path, member, file)) is not None:
                    self.identical[path] = status

    def was_fetched(self, path: str) -> bool:
        """Whether the local file has the member's content and mtime, as it does after an earlier fetch."""
        return path in self.identical and self.identical[path].st_mtime_ns == self.files[path].modified_ns

    def is_requested(self, member: Header) -> bool:
        """Whether this member matches the user's patterns.

        Wildcards do not match hidden names, but a placeholder may have produced one. So if the patterns have
        placeholders, hidden files also count as requested. They are later diverted to the conflict directory.
        """
        is_hidden_item = self._has_placeholders and member.is_file and "/." in f"/{member.name}"
        return bool(member.name) and (is_hidden_item or matches(member.name, self.allowed))

    def unsafe_reason(self, member: Header, conflict_dir: str = "") -> str:
        """Return the reason why a member must not be written, or "" if it is safe.

        Call this before any access to its path: for some names, even a stat makes Windows connect to another computer.
        """
        if member.is_link:  # Workers send the content instead. A symlink could redirect the next task's files.
            return "it is a link"
        if any(fold_path(part).startswith(BACKUP_NAME) for part in member.name.split("/")):
            return f"{BACKUP_NAME} is reserved for backups"
        return invalid_name_reason(*self._split_name(member.name, conflict_dir)) if IS_WINDOWS else ""

    def local_path(self, name: str, conflict_dir: str = "") -> str:
        """Return the local path for an archive name: its destination, or its path under `conflict_dir` if given."""
        rest, base = self._split_name(name, conflict_dir)
        return os.path.join(base, *rest.split("/"))

    def make_directories(self, name: str, conflict_dir: str) -> None:
        """Create the archive's directories leading up to the member `name`, under `conflict_dir` if given.

        Existing directories keep their permissions.
        """
        for ancestor in itertools.accumulate(name.split("/"), posixpath.join):
            if ancestor in self.directory_modes:
                permissions = self.directory_modes[ancestor] & PERMISSIONS | stat.S_IRWXU
                os.makedirs(self.local_path(ancestor, conflict_dir), permissions, exist_ok=True)

    def _split_name(self, name: str, conflict_dir: str) -> tuple[str, str]:
        """Return a fetched file's name without leading `..` components, and the local directory to put it under.

        That is `conflict_dir` if one is given. Otherwise the `..` components are followed only when fetching into the
        directory in which the user specified the patterns (`is_at_start`).
        """
        parents, rest = split_parents(name)
        if conflict_dir:
            return rest, conflict_dir
        if self.is_at_start:
            steps_up = [".."] * parents
            return rest, os.path.join(self.directory, *steps_up)
        return rest, self.directory


class WrittenFile(NamedTuple):
    """The origin of a fetched local file."""

    task_id: str
    name: str  # in the archive
    conflict_reason: ConflictReason | None
    short_task_id: str  # as shown to the user


class DestinationWriter:
    """Writes archives to one destination. Methods raise OSError and TaskdError.

    Args:
        destination: Where the files go.
        resumes: Returns whether a task or array has the `resume` option.
        task_id: The ID to name the conflict directory after. By default there is one directory per task or array.
    """

    def __init__(self, destination: Destination, resumes: Callable[[str], bool], task_id: str = "") -> None:
        self.written: dict[str, WrittenFile] = {}  # by path, in order
        self.replaced: list[str] = []  # paths of the user's files that were replaced
        self.removed: list[str] = []  # paths of the user's files that the task deleted
        self.missing: list[str] = []  # paths of input files that are missing from a fetched directory
        self.backups = FetchBackups(fixed_prefix(destination.to))
        self.rejection = ""  # message about the last file that could not be written anywhere
        self._destination = destination
        self._is_resumable = resumes
        self._task_id = task_id
        self._conflict_directories: dict[tuple[str, str], str] = {}  # by (parent directory, task)
        self._written_states: set[State] = set()
        self._touched_inodes: set[int] = set()  # This writer changed their ctime, which their hard links share.
        self._load_record = cache(records.load_one)
        self._fetch_history = records.FetchHistory()
        self._overlaid: dict[str, tuple[IncomingArchive, str]] = {}  # directories with replaced files, and their names
        self._unchanged_paths: set[str] = set()  # input files that are also part of the results
        self._unrecorded_files: dict[str, os.stat_result] = {}  # files from the current archive, by path
        self._paths_by_folded_path: dict[str, str] = {}  # each written path, by its `fold_path` form

    def write(self, archive: IncomingArchive, file: BinaryIO, conflicts: Mapping[str, ConflictReason]) -> None:
        """Extract the requested files of a task's result archive into the user's directory.

        `conflicts` maps the paths that other tasks may also write to the reason for diverting them to a conflict
        directory.
        """
        try:
            self._write_members(archive, file, conflicts)
        finally:
            self._record_fetched(archive.result)

    def diverts_all(self, result: Result) -> bool:
        """Whether all of a task's files go to the conflict directory, because its attempt failed or was stopped.

        Such files may be incomplete and must not be mistaken for results. `force` and `resume` disable this.
        """
        if self._destination.force or result.state in ("succeeded", "assigned", "running"):
            return False
        return not self._is_resumable(result.array or result.id)

    def stale_files(self) -> Iterator[str]:
        """Yield the older local files that are now mixed in with fetched results, so the user can be warned.

        They are in directories where the fetch overwrote files, but did not come from these tasks or their sweep.
        """
        for archive, directory in self._overlaid.values():
            submitted_ns, _ = self._submission_times_ns(archive.result)
            for path in map(archive.local_path, matching_files(directory, archive.allowed, archive.local_path)):
                if path in self.written or path in self._unchanged_paths:
                    continue
                with suppress(OSError):
                    status = os.stat(path)
                    fetched = self._fetch_history.lookup(path, status.st_size, status.st_mtime_ns)
                    is_from_same_sweep = (
                        archive.result.index is not None and fetched and fetched.submitted_ns == submitted_ns
                    )
                    if not is_from_same_sweep and file_state(status) not in self._written_states:
                        yield path

    def _submission_times_ns(self, result: Result) -> tuple[int, int]:
        """Return when a task was first submitted, and when it was last submitted or retried.

        The first time also identifies the task in the records of fetched files.
        """
        record = self._load_record(result.array or result.id)
        if record is None:
            return self._destination.submitted_ns, self._destination.submitted_ns
        return record.submitted_ns, record.retried_ns or record.submitted_ns

    def _record_fetched(self, result: Result) -> None:
        """Record the files just written, so that a later fetch or retry does not mistake them for user edits."""
        if self._unrecorded_files:
            submitted_ns, _ = self._submission_times_ns(result)
            records.add_fetched(submitted_ns, self._unrecorded_files)
            self._unrecorded_files.clear()

    def _write_members(self, archive: IncomingArchive, file: BinaryIO, conflicts: Mapping[str, ConflictReason]) -> None:
        """Write each requested member to its destination, or to the conflict directory.

        The paths in `conflicts` are always diverted.
        """
        directories: set[str] = set()  # names that are real directories in the archive
        overwritten: set[str] = set()  # parent directories of the names that already existed locally
        divert_all_reason = None
        if self.diverts_all(archive.result):
            divert_all_reason = ConflictReason.NOT_SUCCEEDED
        elif len(conflicts) == len(archive.files):  # Every file is diverted, so divert the directories too.
            divert_all_reason = next(iter(conflicts.values()), None)
        if archive.result.is_success and archive.result.index is None and divert_all_reason is None:
            self._remove_deleted(archive)
        for member, content in read_members(file):
            member.name = result_name(member.name)
            if member.is_directory:
                directories.add(member.name)
            if not archive.is_requested(member) or self._record_rejection(member, archive.unsafe_reason(member)):
                continue
            path = archive.local_path(member.name)
            blocker = _find_blocker(member, archive, directories)
            conflict_reason = (
                divert_all_reason or conflicts.get(path) or self._conflict_reason(member, archive, blocker)
            )
            may_be_blocked = blocker or not member.is_directory
            local = (
                self._local_file(blocker or member.name, archive)
                if may_be_blocked and conflict_reason is None
                else None
            )
            action = decide_action(conflict_reason, local, force=self._destination.force)
            if blocker and isinstance(action, FileAction):
                self._clear_path(archive.local_path(blocker))
            elif action is FileAction.REPLACE or (action is FileAction.SKIP and not archive.was_fetched(path)):
                overwritten.add(posixpath.dirname(member.name))
            self._write_member(member, content, archive, action)
        self._record_stale_candidates(archive, overwritten)
        if divert_all_reason is None:
            self._record_missing(archive)

    def _remove_deleted(self, archive: IncomingArchive) -> None:
        """Move input files that the task deleted into the backup, if they are unchanged locally."""
        for file in sorted(archive.manifest.deleted, key=lambda file: file.result_name, reverse=True):
            member = Header(file.name, stat.S_IFDIR if file.is_directory else stat.S_IFREG)
            if archive.unsafe_reason(member) or self._pattern_conflict_reason(member, archive) is not None:
                continue
            parents = list(PurePosixPath(file.name).parents)[:-1]
            if any(os.path.islink(archive.local_path(str(parent))) for parent in parents):
                continue  # Run locally, the command might have removed only the symlink.
            path = archive.local_path(member.name)
            if file.is_directory:
                with suppress(OSError):  # The directory is not empty.
                    os.rmdir(path)
            elif _has_size_and_mtime(path, file.size, file.modified_ns):
                local = self._local_file(member.name, archive)
                if decide_action(None, local, force=self._destination.force) is FileAction.REPLACE:
                    self._back_up(path)
                    self.removed.append(path)

    def _record_stale_candidates(self, archive: IncomingArchive, overwritten: Collection[str]) -> None:
        """Record the fetched directories in which local files were overwritten, so that `stale_files` can scan them.

        Such a directory now mixes new results with older files. `overwritten` holds the parent directories of the
        overwritten files.
        """
        if not overwritten:
            return
        self._unchanged_paths.update(archive.local_path(file.name) for file in archive.manifest.unchanged_files())
        for directory in literal_prefixes(archive.allowed):
            if any(f"{name}/".startswith(f"{directory}/") for name in overwritten):
                self._overlaid.setdefault(archive.local_path(directory), (archive, directory))

    def _record_missing(self, archive: IncomingArchive) -> None:
        """Record the input files that are missing from a fetched directory, in order to warn the user.

        A task does not return input files that it left unchanged, so a directory fetched elsewhere with `--to` is
        incomplete.
        """
        if not archive.manifest.unchanged:
            return
        directories = [f"{directory}/" for directory in literal_prefixes(archive.allowed)]
        fetched = tuple(
            name for name in directories if any(header.name.startswith(name) for header in archive.files.values())
        )
        for file in archive.manifest.unchanged_files():
            is_expected = file.name.startswith(fetched) and not posixpath.basename(file.name).startswith(".git")
            if is_expected and not archive.unsafe_reason(Header(file.name, stat.S_IFREG)):
                path = archive.local_path(file.name)
                if not os.path.lexists(path):
                    self.missing.append(path)

    def move_to_conflict_dir(self, archive: IncomingArchive, paths: Collection[str]) -> None:
        """Move a task's already written files to its conflict directory, because a later task has the same names."""
        for path in paths:
            written = self.written.get(path)
            if written is None or written.task_id != archive.result.id or not os.path.isfile(path):
                continue
            conflict_dir = self._conflict_directory(archive)
            new_path = archive.local_path(written.name, conflict_dir)
            if not os.path.lexists(new_path):
                archive.make_directories(written.name, conflict_dir)
                os.makedirs(os.path.dirname(new_path), exist_ok=True)
                shutil.move(path, new_path)
                self._unrecorded_files[new_path] = os.stat(new_path)
                self._record_fetched(archive.result)
                self.written[new_path] = self.written.pop(path)._replace(conflict_reason=ConflictReason.SAME_NAME)

    def _conflict_reason(self, member: Header, archive: IncomingArchive, blocker: str) -> ConflictReason | None:
        """Return why an archive member must go to the conflict directory regardless of local edits, or None.

        `blocker` is the name of a local file that is where the member needs a directory, or "".
        """
        if (reason := self._pattern_conflict_reason(member, archive)) is not None:
            return reason
        path = archive.local_path(blocker or member.name)
        if not blocker and (member.is_directory or not os.path.lexists(path)):
            return None
        is_irreplaceable = not matches(blocker, archive.allowed) if blocker else os.path.isdir(path)
        return ConflictReason.OCCUPIED if is_irreplaceable or self._has_other_file(path, member, archive) else None

    def _pattern_conflict_reason(self, member: Header, archive: IncomingArchive) -> ConflictReason | None:
        """Return why the fetch patterns divert an archive member to the conflict directory, or None if they do not.

        Patterns that came from the daemon (`start` is None) may have been chosen by another user, so they allow
        overwriting local files only with `force`. A member that matches no pattern is a hidden file whose name came
        from a placeholder.
        """
        if self._destination.start is None and not self._destination.force:
            return ConflictReason.NOT_REQUESTED
        return None if matches(member.name, archive.allowed) else ConflictReason.HIDDEN

    def _local_file(self, name: str, archive: IncomingArchive) -> LocalFile | None:
        """Inspect the local file or symlink at a member's destination, to decide whether it may be replaced.

        The result shows whether it is identical to the member, changed after the submission, or came from an earlier
        fetch of this task. None means that there is nothing to protect.
        """
        path = archive.local_path(name)
        if not os.path.lexists(path):
            return None
        status = os.stat(path) if os.path.isfile(path) else os.lstat(path)
        if file_state(status) in self._written_states:
            return None  # This writer just wrote this same file, possibly under another name through a link.
        if path in archive.identical and file_state(archive.identical[path]) == file_state(status):
            return LocalFile(is_identical=True, is_changed=False, is_from_task=False)
        submitted_ns, latest_ns = self._submission_times_ns(archive.result)
        latest_ns = min(filter(None, [latest_ns, self._destination.protect_since_ns]), default=0)
        # Unlike the mtime, the ctime also shows that an older file was moved or copied here.
        changed_ns = status.st_mtime_ns if IS_WINDOWS else status.st_ctime_ns
        is_changed = 0 < latest_ns < changed_ns and status.st_ino not in self._touched_inodes
        fetched = self._fetch_history.lookup(path, status.st_size, status.st_mtime_ns) if is_changed else None
        if fetched is None:
            return LocalFile(is_identical=False, is_changed=is_changed, is_from_task=False)
        return LocalFile(
            is_identical=False,
            is_changed=latest_ns < fetched.fetched_ns,
            is_from_task=fetched.submitted_ns == submitted_ns,
        )

    def _clear_path(self, path: str) -> None:
        """Vacate `path` for a fetched file: back up the user's file, or delete one that this writer created."""
        if not os.path.lexists(path):
            return
        if file_state(os.lstat(path)) in self._written_states:
            os.unlink(path)
        else:
            self._back_up(path)
            self.replaced.append(path)

    def _back_up(self, path: str) -> None:
        self._touched_inodes.add(os.lstat(path).st_ino)
        self.backups.move(path)

    def _has_other_file(self, path: str, member: Header, archive: IncomingArchive) -> bool:
        """Whether this fetch already wrote a different result file to `path`, which `member` would overwrite.

        Paths are also compared in `fold_path` form, because a file system may treat A.txt and a.txt as one file.
        """
        written_path = self._paths_by_folded_path.get(fold_path(path), path)
        other = self.written.get(written_path)
        is_other = other is not None and (other.task_id, other.name) != (archive.result.id, member.name)
        return is_other and _is_same_file(written_path, path)

    def _write_member(
        self, member: Header, content: Iterator[bytes], archive: IncomingArchive, action: FileAction | ConflictReason
    ) -> None:
        """Write one archive member, and record the written file.

        `action` is what to do at its destination, or the reason for diverting it to the conflict directory. An
        identical file (SKIP) only has its metadata updated.
        """
        reason = action if isinstance(action, ConflictReason) else None
        conflict_dir = self._conflict_directory(archive) if reason else ""
        path = archive.local_path(member.name, conflict_dir)
        if conflict_dir:
            clash = (
                "another file has the same name: fetch it separately"
                if self._has_other_file(path, member, archive)
                else ""
            )
            if self._record_rejection(member, clash or archive.unsafe_reason(member, conflict_dir)):
                return
        archive.make_directories(member.name, conflict_dir)
        if member.is_file:
            if action is FileAction.SKIP:
                self._touched_inodes.add(os.lstat(path).st_ino)
                update_metadata(path, member)
            else:
                replace_file(path, member, content, before_replace=partial(self._clear_path, path))
            self.written[path] = WrittenFile(archive.result.id, member.name, reason, self._display_id(archive.result))
            status = os.stat(path)
            if action is not FileAction.SKIP:
                self._written_states.add(file_state(status))
            self._unrecorded_files[path] = status
            self._paths_by_folded_path[fold_path(path)] = path

    def _record_rejection(self, member: Header, reason: str) -> bool:
        """Record that the member is skipped, unless `reason` is empty. Return whether it is skipped."""
        if reason:
            self.rejection = f"{member.name} was not written, because {reason}"
        return bool(reason)

    def _display_id(self, result: Result) -> str:
        """Return the ID used in messages and in task-ID: this writer's, or else the array's or the task's."""
        return short_id(self._task_id or result.array or result.id)

    def _conflict_directory(self, archive: IncomingArchive) -> str:
        """Return where to put a task's fetched files that cannot be written to their normal paths.

        That is task-ID, or task-ID/INDEX for an array task. The first call creates task-ID, or task-ID-2 and so on if
        that exists. An existing directory is never reused, because it could contain anything, including symlinks.
        """
        task = re.sub(r"[^0-9a-z]", "", self._display_id(archive.result))  # The ID comes from the daemon.
        key = archive.directory, task
        if key not in self._conflict_directories:
            first = os.path.join(archive.directory, f"task-{task}")
            for path in itertools.chain([first], (f"{first}-{number}" for number in itertools.count(2))):
                with suppress(FileExistsError):
                    os.mkdir(path)
                    break
            self._conflict_directories[key] = path
        task_directory = self._conflict_directories[key]
        return (
            task_directory if archive.result.index is None else os.path.join(task_directory, str(archive.result.index))
        )


def _status_if_identical(path: str, member: Header, content: BinaryIO) -> os.stat_result | None:
    """Return the stat result of the file at `path` if it has the member's content, else None."""
    with suppress(OSError):
        status = os.stat(path)
        if stat.S_ISREG(status.st_mode) and status.st_size == member.size:
            with open(path, "rb") as file:
                if all(block == content.read(len(block)) for block in iter(lambda: file.read(READ_BYTES), b"")):
                    return status
    return None


def _has_size_and_mtime(path: str, size: int, modified_ns: int) -> bool:
    try:
        status = os.lstat(path)
    except OSError:
        return False
    return stat.S_ISREG(status.st_mode) and (status.st_size, status.st_mtime_ns) == (size, modified_ns)


def _find_blocker(member: Header, archive: IncomingArchive, directories: Collection[str]) -> str:
    """Return the name of a local file or symlink that is where the member needs a directory, or "".

    A symlink to a directory is followed, unless the archive has a real directory of that name (one of `directories`).
    For example, the user's `latest` symlink may point to an older run than the task's `latest`.
    """
    components = member.name.split("/")
    for count in range(split_parents(member.name)[0] + 1, len(components) + member.is_directory):
        name = "/".join(components[:count])
        path = archive.local_path(name)
        if not os.path.isdir(path):
            return name if os.path.lexists(path) else ""
        if name in directories and count < len(components) and os.path.islink(path):
            return name
    return ""


def _generalize_pattern(pattern: str, result: Result) -> str:
    """Replace sweep placeholders such as `{lr}` and `{.stem}` in a --fetch pattern by the wildcard `{}`.

    The real values are not filled in: they come from the daemon, which must not choose which files are overwritten.
    """
    names = valid_names(result.parameters)
    whole_directories = {f"{{{name}.dir}}" for name in ("", *names)}  # These may also stand for ".".
    pattern = "/".join(ANY_DIRECTORIES if part in whole_directories else part for part in pattern.split("/"))
    for placeholder in (*whole_directories, *item_placeholders(pattern)):
        pattern = pattern.replace(placeholder, "{}")
    return Placeholders(names).fill(pattern.replace("{#}", "{}"), dict.fromkeys(names, "{}"), 0) if names else pattern


def _is_same_file(first: str, second: str) -> bool:
    try:
        return os.path.samestat(os.lstat(first), os.lstat(second))
    except OSError:
        return False
