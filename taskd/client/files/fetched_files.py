"""Writes the files that tasks have returned, among the user's own files. This module blocks."""

from __future__ import annotations

import io
import itertools
import os
import posixpath
import re
import shlex
import stat
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import BinaryIO, Protocol

from taskd.client.answers import Result
from taskd.client.arrays import short_id
from taskd.client.files.fetch_directory import directory_for, valid_names
from taskd.client.windows import IS_WINDOWS, folded, why_invalid
from taskd.errors import Forbidden, short_list
from taskd.files.archive import decompress, read_headers, read_members
from taskd.files.patterns import ANY_DIRECTORIES, for_any_entry, matches, split_parents
from taskd.files.results import State, result_name, state_of
from taskd.files.tar import PERMISSIONS, Header
from taskd.files.writing import replace_file
from taskd.formats.placeholders import Placeholders
from taskd.schema.tasks import UNFINISHED, FilesView

NOT_OWN = "only the owner of a task and administrators can fetch its files"
NAMED_MAX = 4  # The most files that one sentence names.


class Downloads(Protocol):
    """What FetchedFiles needs from TaskFiles, which describes it."""

    submitted_ns: int

    def get(self, name: str, size: int, file: BinaryIO) -> None: ...

    def resumes(self, task_id: str) -> bool: ...


class FetchedFiles:
    """Writes files that match the patterns to one directory, or to one for each entry (`{#}` in `to`).

    Without `force`, two kinds of files go into a new directory there, which is named after the task:

    - all files, unless the user has typed the patterns (`is_typed`). Somebody else may have chosen their names;
    - those that would replace a file, if their task has not succeeded and does not resume. They may be incomplete.

    Args:
        start: The directory at which the patterns start on this machine, if known. Only if `to` is this directory, a
            file such as `../results/a.csv` is written above it. Anywhere else it loses its `..`.
    """

    def __init__(
        self,
        files: Downloads,
        patterns: Sequence[str],
        to: str | os.PathLike[str],
        *,
        start: str | None = ".",
        is_typed: bool = True,
        force: bool = False,
    ) -> None:
        self.written: dict[str, None] = {}  # the paths that were written, in order
        self.problem = ""  # why the last rejected file was not written
        # The tasks and arrays whose files a later task gets. If these return the same name, that is only a `notice`.
        self.passed_on: set[str] = set()
        self.notice = ""
        self.gaps = Counter[str]()  # how many tasks have no files, by reason
        self.warnings = Counter[str]()  # how many tasks have each warning
        self._files = files
        self.patterns = list(patterns)
        self._passed_on_paths: set[str] = set()
        self._to = os.fspath(to)
        self._is_at_start = is_typed and start is not None and os.path.abspath(to) == os.path.abspath(start)
        self._is_trusted = is_typed or force
        self._force = force
        self._resumes: dict[str, bool] = {}  # by the id of a task or an array
        self._new_directories: dict[tuple[str, str], str] = {}  # by their parent and their task
        self._directory_modes: dict[str, int] = {}  # by their names in the archive that is being written
        self._written_states: set[State] = set()
        self._replaced: list[str] = []  # the paths of local files that were replaced
        self._diverted: dict[str, list[str]] = {}  # by task: the files that were written elsewhere, to keep local ones
        self._unsuccessful_paths: set[str] = set()  # the written paths whose task has not succeeded
        self._spellings: dict[str, str] = {}  # the path of each accepted file, by its `folded` form

    def sentences(self) -> list[str]:
        """Describe the files that were replaced, written elsewhere or are missing: one sentence for each reason."""
        gaps = (f"{count:,} task{'s have' if count > 1 else ' has'} {why}" for why, count in self.gaps.items())
        return [*self._about_local_files(), *filter(None, [self.problem, self.notice]), *gaps]

    def _about_local_files(self) -> Iterator[str]:
        if self._replaced:
            yield f"replaced {_count(self._replaced)}: {_listed(self._replaced)}"
        to = "" if self._to == "." else f" --to {shlex.quote(self._to)}"
        for task, paths in self._diverted.items():
            yield (
                f"kept {_count(paths)} of yours, because a task did not succeed. It returned {_listed(paths)}. "
                f"To replace yours: taskd fetch {task} --force{to}"
            )
        if not self._is_trusted and self.written:
            yield (
                "the files are in a new directory, because you have not typed the patterns of this task here. "
                "To write them among your files, name them in the command, or add --force"
            )

    def take(self, result: Result) -> list[str]:
        """Write the files of one task, and return their paths. Raises TaskdError, OSError."""
        name = short_id(result.array or result.id)
        if result.files is None:
            why = f"not ended: taskd wait {name}" if result.state in UNFINISHED else "not succeeded"
            if result.is_success:
                why = f"returned no file that matches --fetch {shlex.join(self.patterns)}"
            if not (result.is_success and result.warnings):  # Warnings already name the missing patterns.
                self.gaps[why if self.patterns else "been submitted without --fetch"] += 1
            return []
        if not result.files.name:
            raise Forbidden(NOT_OWN)
        directory = directory_for(self._to, result)
        os.makedirs(directory, exist_ok=True)
        try:
            with self._archive(result.files, directory) as file:
                # This reads the whole archive, so nothing is written from one that is damaged further on.
                self._directory_modes = {result_name(it.name): it.mode for it in read_headers(file) if it.is_directory}
                if not self._is_trusted:
                    return self._write(
                        file, self._new_directory(directory, name), result, lambda member, is_blocked: True
                    )
                return self._write_among_local_files(file, directory, result)
        except OSError as error:
            again = f"{error.strerror or error}. To try again: taskd fetch {name}"
            raise OSError(error.errno, again, error.filename or directory) from None

    def _write_among_local_files(self, file: BinaryIO, directory: str, result: Result) -> list[str]:
        name = short_id(result.array or result.id)
        kept: set[str] = set()  # the names in the archive that must not replace the local file

        def is_for_here(member: Header, is_blocked: bool) -> bool:
            path = self._path_in(directory, member.name)
            is_local_file = os.path.lexists(path) and not os.path.isdir(path) and path not in self.written
            if (is_local_file or is_blocked) and not self._may_replace(result):
                kept.add(member.name)
            return member.name not in kept

        paths = self._write(file, directory, result, is_for_here)
        if kept:
            file.seek(0)
            diverted = self._write(file, self._new_directory(directory, name), result, lambda it, _: it.name in kept)
            if diverted:
                self._diverted.setdefault(name, []).extend(diverted)
            paths += diverted
        return paths

    def _may_replace(self, result: Result) -> bool:
        if result.is_success or self._force:
            return True
        task_id = result.array or result.id
        if task_id not in self._resumes:
            self._resumes[task_id] = self._files.resumes(task_id)
        return self._resumes[task_id]

    def _new_directory(self, parent: str, task: str) -> str:
        """A directory for a task that this object has made. One that was there could hold anything, also links."""
        if (parent, task) not in self._new_directories:
            first = os.path.join(parent, "task-" + re.sub(r"[^0-9a-z]", "", task))  # The id comes from the daemon.
            for path in itertools.chain([first], (f"{first}-{number}" for number in itertools.count(2))):
                with suppress(FileExistsError):
                    os.mkdir(path)
                    break
            self._new_directories[parent, task] = path
        return self._new_directories[parent, task]

    def _write(
        self, file: BinaryIO, directory: str, result: Result, is_for_here: Callable[[Header, bool], bool]
    ) -> list[str]:
        """Write those files of an archive that match the patterns and belong in this directory. Returns their paths.

        `is_for_here` gets each member, and whether something is in the place of one of its directories.
        """
        general = [_with_items_for_names(pattern, result) for pattern in self.patterns]
        allowed = [*self.patterns, *(wider for pattern in general for wider in for_any_entry(pattern))]
        paths: dict[str, None] = {}
        directories: set[str] = set()  # These names are directories in the archive, and not the user's links.
        for member, content in read_members(file):
            member.name = result_name(member.name)
            if not member.name:
                continue
            if member.is_directory:
                directories.add(member.name)
            if not matches(member.name, allowed):
                if (
                    not member.is_directory
                    and any("{}" in pattern for pattern in general)
                    and "/." in f"/{member.name}"
                ):
                    command = f"taskd fetch {short_id(result.array or result.id)} {shlex.quote(member.name)}"
                    self.problem = f"{member.name} is hidden, and was not written: {command}"
                continue
            # This check is the first, because Windows would connect to another computer to look at some names.
            if IS_WINDOWS and (why := why_invalid(*self._place_in(directory, member.name))):
                self.problem = f"{member.name} was not written, because {why}. Let the task use another name"
                continue
            path = self._path_in(directory, member.name)
            obstacle = self._obstacle_to(member, directory, directories)
            if not is_for_here(member, bool(obstacle)):
                continue
            if path in paths and member.name.startswith("../"):
                command = f"taskd fetch {short_id(result.array or result.id)} {shlex.quote(member.name)} --to other"
                self.problem = f"{member.name} would be a second {os.path.normpath(path)}. To get it: {command}"
                continue
            if obstacle and not self._remove_obstacle(obstacle, directory, allowed, result):
                continue
            if not self._admit(member, path, result):
                continue
            self._make_listed_directories(directory, member.name)
            if member.is_file:
                replace_file(path, member, content)
                paths[path] = None
                self.written[path] = None
                self._written_states.add(state_of(os.stat(path)))
        if not result.is_success:
            self._unsuccessful_paths.update(paths)
        if (result.array or result.id) in self.passed_on:
            self._passed_on_paths.update(paths)
        return list(paths)

    def _make_listed_directories(self, directory: str, name: str) -> None:
        """Make the archive's directories on the way to a name. Those that exist keep their permissions."""
        for step in itertools.accumulate(name.split("/"), posixpath.join):
            if step in self._directory_modes:
                permissions = self._directory_modes[step] & PERMISSIONS | stat.S_IRWXU
                os.makedirs(self._path_in(directory, step), permissions, exist_ok=True)

    def _obstacle_to(self, member: Header, directory: str, directories: set[str]) -> str:
        """The name of what is here in the place of a directory that a member needs; empty if there is nothing.

        A link is followed, unless the task has something else there: its `latest` may lead to a newer directory.
        """
        steps = member.name.split("/")
        for count in range(split_parents(member.name)[0] + 1, len(steps) + member.is_directory):
            name = "/".join(steps[:count])
            path = self._path_in(directory, name)
            if not os.path.isdir(path):
                return name if os.path.lexists(path) else ""
            if name in directories and count < len(steps) and os.path.islink(path):
                return name
        return ""

    def _remove_obstacle(self, name: str, directory: str, allowed: Sequence[str], result: Result) -> bool:
        """Remove a file or link, if a returned file of that name could replace it. Otherwise note the problem."""
        path = self._path_in(directory, name)
        is_edited = not os.path.isdir(path) and _was_changed_since(path, self._files.submitted_ns)
        if not matches(name, allowed) or path in self.written or is_edited:
            command = f"taskd fetch {short_id(result.array or result.id)} --to other"
            self.problem = (
                f"{os.path.normpath(path)} is in the way of a returned directory. To get its files: {command}"
            )
            return False
        os.unlink(path)
        self._replaced.append(path)
        return True

    def _place_in(self, directory: str, name: str) -> tuple[str, str]:
        """A name without its `..`, and the directory at which it starts."""
        parents, rest = split_parents(name)
        may_leave = self._is_at_start and directory == self._to
        return rest, os.path.join(directory, *[".."] * parents) if may_leave else directory

    def _path_in(self, directory: str, name: str) -> str:
        """The path for a name from an archive, with the separators of this system."""
        rest, top = self._place_in(directory, name)
        return os.path.join(top, *rest.split("/"))

    def _admit(self, member: Header, path: str, result: Result) -> bool:
        """Decide whether a member that matches is written to this path, and note why not."""
        problem = self._why_not(member, path, short_id(result.array or result.id))
        if result.is_success and member.is_file and path in self._unsuccessful_paths:
            self._unsuccessful_paths.remove(path)  # The file of a task that has succeeded goes first.
            self.problem = problem
            return True
        if problem and (result.array or result.id) in self.passed_on and path in self._passed_on_paths:
            self.notice = problem
        else:
            self.problem = problem or self.problem
        if not problem and member.is_file:
            self._spellings[folded(path)] = path
            if os.path.lexists(path):
                self._replaced.append(path)
        return not problem

    def _why_not(self, member: Header, path: str, task: str) -> str:
        """Why a file that matches is not written; empty if it is."""
        shown = os.path.normpath(path)
        if member.is_link:  # A worker sends the content instead. A link could redirect the files of the next task.
            return f"{shown} is a link, which is not written"
        if not member.is_directory and path in self.written:
            return f"{shown} came from several tasks. To get all: taskd fetch {task} --to 'runs/{{#}}'"
        if not member.is_directory and os.path.isdir(path):
            return f"{shown} is a directory here. To get the file: taskd fetch {task} --to other"
        other = self._spellings.get(folded(path), path)
        if other != path and _is_same_file(other, path):
            return (
                f"{shown} was not written, because this file system takes it for {os.path.normpath(other)}. "
                f"To get it: taskd fetch {task} {shlex.quote(member.name)} --to other"
            )
        is_edited = member.is_file and _was_changed_since(path, self._files.submitted_ns)
        # We may have written this very file a moment ago, under another name that a link gives it.
        if is_edited and state_of(os.stat(path)) not in self._written_states:
            return (
                f"{shown} was changed here while the task ran, and is kept. "
                f"To replace it: taskd fetch {task} {shlex.quote(member.name)}"
            )
        return ""

    @contextmanager
    def _archive(self, returned: FilesView, directory: str) -> Iterator[BinaryIO]:
        """The archive that a result contains or names. A large one is downloaded to a temporary file in `directory`."""
        if returned.data:
            yield io.BytesIO(decompress(returned.data))
        else:
            with tempfile.TemporaryFile(dir=directory) as file:
                self._files.get(returned.name, returned.bytes, file)
                yield file


def _count(paths: Sequence[str]) -> str:
    return f"{len(paths):,} file{'' if len(paths) == 1 else 's'}"


def _listed(paths: Sequence[str]) -> str:
    return short_list([os.path.normpath(path) for path in paths], NAMED_MAX)


def _with_items_for_names(pattern: str, result: Result) -> str:
    """The pattern with `{}` for each named placeholder.

    The values come from the daemon, so they must not choose which files are overwritten.
    """
    names = valid_names(result.parameters)
    whole_directories = {f"{{{name}.dir}}" for name in names}  # Such a step may also be ".".
    pattern = "/".join(ANY_DIRECTORIES if step in whole_directories else step for step in pattern.split("/"))
    for directory in whole_directories:
        pattern = pattern.replace(directory, "{}")
    return Placeholders(names).fill(pattern.replace("{#}", "{}"), dict.fromkeys(names, "{}"), 0) if names else pattern


def _is_same_file(first: str, second: str) -> bool:
    try:
        return os.path.samestat(os.lstat(first), os.lstat(second))
    except OSError:
        return False


def _was_changed_since(path: str, time_ns: int) -> bool:
    try:
        return 0 < time_ns < os.stat(path).st_mtime_ns <= time.time_ns()
    except OSError:
        return False
