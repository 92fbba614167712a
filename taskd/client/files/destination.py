"""Writes returned files among the user's own. A file that cannot take its place goes into a new directory task-ID.

A *member* is a file, directory or link in a task's archive, and its *name* is its path in that archive. Its *place* is
the path on this machine at which the user expects it. To set a file *aside* is to write it into task-ID instead.
"""

from __future__ import annotations

import itertools
import os
import posixpath
import re
import shutil
import stat
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import cache, cached_property
from typing import BinaryIO, NamedTuple

from taskd.client.answers import Result
from taskd.client.arrays import short_id
from taskd.client.files import records
from taskd.client.files.fetch_directory import directory_for, valid_names
from taskd.client.windows import IS_WINDOWS, folded, why_invalid
from taskd.files.archive import READ_BYTES, read_headers, read_members
from taskd.files.patterns import ANY_DIRECTORIES, for_any_entry, matches, split_parents
from taskd.files.results import State, result_name, state_of
from taskd.files.tar import PERMISSIONS, Header
from taskd.files.writing import replace_file
from taskd.schema.tasks import UNFINISHED
from taskd.util.formats.placeholders import Placeholders, item_placeholders


class Destination(NamedTuple):
    """Which returned files the user wants, and where."""

    patterns: Sequence[str]
    to: str = "."  # `{#}` and `{NAME}` are filled for each entry.
    # The directory at which the user has typed the patterns. Only if `to` is this directory, a file such as `../a.csv`
    # is written above it. None: the patterns come from the daemon, and somebody else may have chosen them.
    start: str | None = "."
    force: bool = False
    waits_since_ns: int = 0  # when a command that waits has begun. Files that are edited later are kept.
    submitted_ns: int = 0
    checkpoint: Collection[str] | None = None  # see TaskInputs
    selection: str = ""  # the arguments of `taskd fetch` for these files, unless they are all that were returned

    @staticmethod
    def joined(several: Sequence[Destination]) -> Destination:
        """One destination for tasks whose files go to the same directory."""
        checkpoints = [one.checkpoint for one in several if one.checkpoint is not None]
        return several[0]._replace(
            patterns=list(dict.fromkeys(pattern for one in several for pattern in one.patterns)),
            checkpoint=set[str]().union(*checkpoints) if checkpoints else None,
        )


class WhyAside(Enum):
    """Why a file is in the directory of its task. Each value follows the word "because"."""

    SAME_NAME = "several tasks have returned the same name"
    UNDECIDED = "other tasks of the sweep may still return the same name"
    NOT_TYPED = "this machine has no record that you asked for these files"
    NOT_SUCCEEDED = "the files of a task that has not succeeded may be incomplete"
    NOT_ENDED = "a task that has not ended never overwrites your files"
    NOT_RESUMED = "your own checkpoint was not sent, so the task has not continued from it"
    EDITED = "your file was changed after the task was submitted"
    OCCUPIED = "another file or directory is in the way"
    HIDDEN = "a placeholder is not allowed to produce a hidden file name"


class IncomingArchive:
    """The names in the archive of one task, and their places here. Raises ProtocolError if it is damaged anywhere."""

    def __init__(self, result: Result, file: BinaryIO, destination: Destination, sent: Collection[str] = ()) -> None:
        """Read the archive's headers, and work out the place of each wanted file. Nothing is written."""
        self.result = result
        self.sent = sent  # the names that were also sent with the task, as far as that is known
        self.directory = directory_for(destination.to, result)
        start = destination.start
        self.is_at_start = start is not None and os.path.abspath(destination.to) == os.path.abspath(start)
        generalized = [_generalized(pattern, result) for pattern in destination.patterns]
        # The names that the task may write: the user's patterns, also with wildcards for their placeholders.
        self.allowed = [*destination.patterns, *(wider for pattern in generalized for wider in for_any_entry(pattern))]
        self._has_items = any("{}" in pattern for pattern in generalized)
        self.directory_modes: dict[str, int] = {}  # by name
        self.files: dict[str, Header] = {}  # those that can be written, by the path of their place
        self.identical: set[str] = set()  # the places that already hold their file, from an earlier fetch
        for member in read_headers(file):
            member.name = result_name(member.name)
            if member.is_directory:
                self.directory_modes[member.name] = member.mode
            elif self.is_wanted(member) and not self.why_unsafe(member):
                path = self.path_of(member.name)
                self.files[path] = member
                if _is_copy(path, member, file):
                    self.identical.add(path)

    @cached_property
    def early_copies(self) -> set[State]:
        """The states of the local files that were fetched while this task ran. Its newer files may replace them."""
        return set(records.early_copies(self.result.id))

    def is_wanted(self, member: Header) -> bool:
        """Whether the user has asked for this member.

        Wildcards do not match hidden names, but a placeholder may have produced one. So with placeholders in the
        patterns, hidden files count as wanted too. They are later set aside.
        """
        is_hidden_item = self._has_items and member.is_file and "/." in f"/{member.name}"
        return bool(member.name) and (is_hidden_item or matches(member.name, self.allowed))

    def why_unsafe(self, member: Header, aside: str = "") -> str:
        """Why a member must not be written; empty if it is safe.

        Call this before any access to its path: for some names, even a look makes Windows connect to another computer.
        """
        if member.is_link:  # A worker sends the content instead. A link could redirect the files of the next task.
            return "it is a link"
        return why_invalid(*self._rest_and_base(member.name, aside)) if IS_WINDOWS else ""

    def path_of(self, name: str, aside: str = "") -> str:
        """The local path for a name in the archive: its usual place, or below the directory `aside` if given."""
        rest, base = self._rest_and_base(name, aside)
        return os.path.join(base, *rest.split("/"))

    def make_directories(self, name: str, aside: str) -> None:
        """Make the archive's directories on the way to a name. Those that exist keep their permissions."""
        for ancestor in itertools.accumulate(name.split("/"), posixpath.join):
            if ancestor in self.directory_modes:
                permissions = self.directory_modes[ancestor] & PERMISSIONS | stat.S_IRWXU
                os.makedirs(self.path_of(ancestor, aside), permissions, exist_ok=True)

    def _rest_and_base(self, name: str, aside: str) -> tuple[str, str]:
        """Split a name into its part after any leading `..`, and the local directory that this part is relative to.

        The `..` are followed only from the directory in which the user has typed the patterns.
        """
        parents, rest = split_parents(name)
        if aside:
            return rest, aside
        if self.is_at_start:
            steps_up = [".."] * parents
            return rest, os.path.join(self.directory, *steps_up)
        return rest, self.directory


class WrittenFile(NamedTuple):
    """Where a file on this machine has come from."""

    task_id: str
    name: str  # in the archive
    why_aside: WhyAside | None
    task: str  # the short id that the user can type


class DestinationWriter:
    """Writes archives to one destination. Methods raise OSError and TaskdError.

    Args:
        destination: Where the files go.
        resumes: Asks whether a task or an array has the option `resume`.
        task_id: The id after which the new directory is named. By default each task or array has its own.
    """

    def __init__(self, destination: Destination, resumes: Callable[[str], bool], task_id: str = "") -> None:
        self.written: dict[str, WrittenFile] = {}  # by path, in order
        self.replaced: list[str] = []  # the paths of the user's files that were replaced
        self.refusal = ""  # about the last file that was not written anywhere
        self._destination = destination
        self._is_resumable = resumes
        self._task_id = task_id
        self._new_directories: dict[tuple[str, str], str] = {}  # by their parent and their task
        self._written_states: set[State] = set()
        self._resuming_submission = cache(records.resuming_submission)
        self._unrecorded_files: dict[str, os.stat_result] = {}  # the files of the present archive, by path
        self._paths_by_folded_path: dict[str, str] = {}  # each written path, by its `folded` form

    def write(self, archive: IncomingArchive, file: BinaryIO, apart: Mapping[str, WhyAside]) -> None:
        """Write the wanted members of an archive. `apart` has the places that other tasks may want too, and why."""
        try:
            self._write_members(archive, file, apart)
        finally:
            self._record_fetched(archive.result)

    def sets_all_aside(self, result: Result) -> bool:
        """Whether all files of a task go into task-ID, because its attempt has failed or was stopped.

        Such files may be incomplete, and must not be mistaken for results. `force` and `resume` turn this off.
        """
        if self._destination.force or result.state in ("succeeded", "assigned", "running"):
            return False
        return not self._is_resumable(result.array or result.id)

    def _record_fetched(self, result: Result) -> None:
        """Record the files just written in the user's cache, if the task has `resume`.

        A retry sends these files again, and must not mistake them for changes that the user has made.
        """
        submitted_ns = self._resuming_submission(result.array or result.id)
        if not submitted_ns and self._destination.checkpoint is not None:  # The task is a retry from the dashboard.
            submitted_ns = self._destination.submitted_ns
        if submitted_ns:
            records.add_fetched(submitted_ns, self._unrecorded_files)
        self._unrecorded_files.clear()

    def _write_members(self, archive: IncomingArchive, file: BinaryIO, apart: Mapping[str, WhyAside]) -> None:
        """Write each wanted member to its place, or set it aside. `apart` has the paths that must be set aside.

        If the task has not ended, the files are recorded as early copies, which a later fetch may replace.
        """
        directories: set[str] = set()  # These names are directories in the archive, and not the user's links.
        why_all_aside = None
        if self.sets_all_aside(archive.result):
            why_all_aside = WhyAside.NOT_SUCCEEDED
        elif len(apart) == len(archive.files):  # Each file is set aside, so the directories follow.
            why_all_aside = next(iter(apart.values()), None)
        for member, content in read_members(file):
            member.name = result_name(member.name)
            if member.is_directory:
                directories.add(member.name)
            if not archive.is_wanted(member) or self._note_refusal(member, archive.why_unsafe(member)):
                continue
            obstacle = _obstacle_to(member, archive, directories)
            why_aside = (
                why_all_aside or apart.get(archive.path_of(member.name)) or self._why_aside(member, archive, obstacle)
            )
            if obstacle and why_aside is None:
                os.unlink(archive.path_of(obstacle))
                self.replaced.append(archive.path_of(obstacle))
            self._write_member(member, content, archive, why_aside)
        if archive.result.state in UNFINISHED:
            placed = (path for path in archive.files if path in self.written and path not in apart)
            records.add_early_copies(archive.result.id, [state_of(os.stat(path)) for path in placed])

    def take_back(self, archive: IncomingArchive, paths: Collection[str]) -> None:
        """Move files of a task from their places into its directory, because a later task has the same name."""
        for path in paths:
            written = self.written.get(path)
            if written is None or written.task_id != archive.result.id or not os.path.isfile(path):
                continue
            aside = self._aside_directory(archive)
            new = archive.path_of(written.name, aside)
            if not os.path.lexists(new):
                archive.make_directories(written.name, aside)
                os.makedirs(os.path.dirname(new), exist_ok=True)
                shutil.move(path, new)
                self._unrecorded_files[new] = os.stat(new)
                self._record_fetched(archive.result)
                self.written[new] = self.written.pop(path)._replace(why_aside=WhyAside.SAME_NAME)

    def _why_aside(self, member: Header, archive: IncomingArchive, obstacle: str) -> WhyAside | None:
        """Why a member cannot take its place; None if it can. `obstacle` is the result of `_obstacle_to`."""
        if self._destination.start is None and not self._destination.force:
            return WhyAside.NOT_TYPED
        if not matches(member.name, archive.allowed):
            return WhyAside.HIDDEN
        name = obstacle or member.name
        path = archive.path_of(name)
        if not obstacle and (member.is_directory or not os.path.lexists(path)):
            return None
        is_irreplaceable = not matches(obstacle, archive.allowed) if obstacle else os.path.isdir(path)
        if is_irreplaceable or self._has_other_file(path, member, archive):
            return WhyAside.OCCUPIED
        return None if self._destination.force else self._why_kept(name, member, archive)

    def _why_kept(self, name: str, member: Header, archive: IncomingArchive) -> WhyAside | None:
        """Why the user's existing file or link of this name must be kept; None if the member may replace it.

        A file is kept if the user has edited it in the meantime, if the task has not ended, or if it is an older
        checkpoint that the task has not received.
        """
        destination = self._destination
        result = archive.result
        task_id = result.array or result.id
        path = archive.path_of(name)
        status = os.stat(path) if os.path.isfile(path) else os.lstat(path)
        if state_of(status) in self._written_states:
            return None  # We have written this very file a moment ago, perhaps under a name that a link gives it.
        # Changes after this time are the user's edits. With 0, no change counts as one.
        since_ns = destination.submitted_ns if name in archive.sent else destination.waits_since_ns
        is_edited = 0 < since_ns < status.st_mtime_ns <= time.time_ns() and path not in archive.identical
        if is_edited or result.state in UNFINISHED:
            if state_of(status) in archive.early_copies:
                return None
            return WhyAside.EDITED if is_edited else WhyAside.NOT_ENDED
        is_unsent = archive.is_at_start and destination.checkpoint is not None and name not in destination.checkpoint
        is_older = max(status.st_mtime_ns, status.st_ctime_ns) < destination.submitted_ns
        if is_unsent and is_older and self._is_resumable(task_id):
            return WhyAside.NOT_RESUMED
        return None

    def _has_other_file(self, path: str, member: Header, archive: IncomingArchive) -> bool:
        """Whether this writer has already put a different returned file at this path.

        Paths are also compared in `folded` form, because a file system may treat A.txt and a.txt as one file.
        """
        spelling = self._paths_by_folded_path.get(folded(path), path)
        other = self.written.get(spelling)
        is_other = other is not None and (other.task_id, other.name) != (archive.result.id, member.name)
        return is_other and _is_same_file(spelling, path)

    def _write_member(
        self, member: Header, content: Iterator[bytes], archive: IncomingArchive, why: WhyAside | None
    ) -> None:
        """Write one member, and record it. With a reason in `why`, it goes into task-ID instead of its place."""
        aside = self._aside_directory(archive) if why else ""
        path = archive.path_of(member.name, aside)
        if aside:
            clash = "another file has its name: fetch it alone" if self._has_other_file(path, member, archive) else ""
            if self._note_refusal(member, clash or archive.why_unsafe(member, aside)):
                return
        archive.make_directories(member.name, aside)
        if member.is_file:
            if os.path.lexists(path) and path not in self.written:
                self.replaced.append(path)
            replace_file(path, member, content)
            self.written[path] = WrittenFile(archive.result.id, member.name, why, self._short_id_of(archive.result))
            status = os.stat(path)
            self._written_states.add(state_of(status))
            self._unrecorded_files[path] = status
            self._paths_by_folded_path[folded(path)] = path

    def _note_refusal(self, member: Header, why: str) -> bool:
        """If `why` is not empty, record that the member is skipped for that reason. Return whether it is skipped."""
        if why:
            self.refusal = f"{member.name} was not written, because {why}"
        return bool(why)

    def _short_id_of(self, result: Result) -> str:
        """The id for messages and for task-ID: the one given to this writer, or else that of the array or the task."""
        return short_id(self._task_id or result.array or result.id)

    def _aside_directory(self, archive: IncomingArchive) -> str:
        """The directory for the files that are set aside: task-ID, or task-ID/NUMBER for an entry.

        The first call creates task-ID, or task-ID-2 and so on if that exists. An existing directory is never used,
        because it could hold anything, including links.
        """
        task = re.sub(r"[^0-9a-z]", "", self._short_id_of(archive.result))  # The id comes from the daemon.
        key = archive.directory, task
        if key not in self._new_directories:
            first = os.path.join(archive.directory, f"task-{task}")
            for path in itertools.chain([first], (f"{first}-{number}" for number in itertools.count(2))):
                with suppress(FileExistsError):
                    os.mkdir(path)
                    break
            self._new_directories[key] = path
        task_directory = self._new_directories[key]
        return (
            task_directory if archive.result.index is None else os.path.join(task_directory, str(archive.result.index))
        )


def _is_copy(path: str, member: Header, content: BinaryIO) -> bool:
    """Whether the file at `path` has the size, the modification time and the content of a member.

    The time alone is not enough, because two files that are written at the same moment share it.
    """
    try:
        status = os.stat(path)
        if not stat.S_ISREG(status.st_mode) or (status.st_size, status.st_mtime_ns) != (
            member.size,
            member.modified_ns,
        ):
            return False
        with open(path, "rb") as file:
            return all(part == content.read(len(part)) for part in iter(lambda: file.read(READ_BYTES), b""))
    except OSError:
        return False


def _obstacle_to(member: Header, archive: IncomingArchive, directories: Collection[str]) -> str:
    """The name of a local file or link that is where the member needs a directory; empty if there is none.

    A link to a directory is followed, unless the archive has a real directory of that name (one of `directories`). For
    example, the user's link `latest` may point to an older run than the task's `latest`.
    """
    components = member.name.split("/")
    for count in range(split_parents(member.name)[0] + 1, len(components) + member.is_directory):
        name = "/".join(components[:count])
        path = archive.path_of(name)
        if not os.path.isdir(path):
            return name if os.path.lexists(path) else ""
        if name in directories and count < len(components) and os.path.islink(path):
            return name
    return ""


def _generalized(pattern: str, result: Result) -> str:
    """Replace placeholders such as `{lr}` and `{.stem}` in a pattern by `{}`, which stands for any value.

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
