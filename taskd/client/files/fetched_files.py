"""Gets the files that tasks have returned, and keeps tasks apart that return the same name. This module blocks.

A file's *place* is the local path at which the user expects it. If several tasks want the same place, their files are
*set aside*: each goes into a directory task-ID instead (see destination.py).
"""

from __future__ import annotations

import errno
import io
import logging
import os
import re
import shlex
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from itertools import islice
from pathlib import PurePosixPath
from threading import current_thread, main_thread
from typing import BinaryIO, Protocol

from msgspec.structs import replace

from taskd.client.answers import Result
from taskd.client.arrays import short_id
from taskd.client.errors import ApiError
from taskd.client.files import backups
from taskd.client.files.destination import Destination, DestinationWriter, IncomingArchive
from taskd.client.files.fetch_directory import directory_for
from taskd.client.files.overwrite import WhyAside
from taskd.client.left_files import has_left_files
from taskd.errors import FilesDeleted, Forbidden, NotFound, TaskdError, short_list
from taskd.files.archive import decompress
from taskd.files.tar import BLOCK_BYTES
from taskd.files.writing import make_durable
from taskd.schema.tasks import UNFINISHED, FilesView
from taskd.util.formats.sizes import format_size
from taskd.util.formats.values import format_duration

NOT_OWN = "only the owner of a task and administrators can fetch its files"
NAMED_MAX = 4  # The most files that one sentence names.
STALE_NAMED_MAX = 3
# With these reasons the command fails, because a script would go on with another file than the task's.
_UNEXPECTED = (WhyAside.EDITED, WhyAside.OCCUPIED, WhyAside.HIDDEN)
_NOT_STORED = (NotFound.code, FilesDeleted.code)
_IN_SPITE_OF_FORCE = (WhyAside.SAME_NAME, WhyAside.OCCUPIED, WhyAside.HIDDEN)


class Downloads(Protocol):
    """What FetchedFiles needs from TaskFiles, which describes it."""

    def get(self, name: str, size: int, file: BinaryIO) -> None: ...

    def resumes(self, task_id: str) -> bool: ...


class FetchedFiles:
    """Writes the files of one task or of many. Use it in a `with` block. Methods raise TaskdError and OSError.

    Tasks arrive one by one, and any later one may have the same name. So two kinds of archives are held back, at most
    until the block ends: that of the first entry of a sweep, and those that would replace a file.

    Args:
        files: Downloads the archives.
        destination: Where the files go.
        is_single: Only one task is fetched, so nothing is held back.
        task_id: See DestinationWriter.
    """

    def __init__(
        self, files: Downloads, destination: Destination, *, is_single: bool = False, task_id: str = ""
    ) -> None:
        self.destination = destination
        self.gaps = Counter[str]()  # how many tasks have no files, by reason
        self.warnings = Counter[str]()  # how many tasks have each warning
        self.unavailable = Counter[str]()  # how many tasks have wanted files that could not be fetched, by reason
        self.with_left_files: list[Result] = []  # among the tasks of `take`
        self._copied_utc: dict[str, float] = {}  # by the id of each task whose files came from a copy: its time
        self._why_not_stored: dict[str, str] = {}  # why returned files are gone, by the short name of the task
        self._files = files
        self._is_single = is_single
        self._writer = DestinationWriter(destination, cache(files.resumes), task_id)
        self._first_archive_by_path: dict[
            str, IncomingArchive
        ] = {}  # by path: the first archive with a file for that place
        self._conflicting_paths: set[str] = set()  # the places for which several tasks have a file
        self._entry_states: dict[str, str] = {}  # of all entries so far, by id
        self._compared_entries: set[str] = set()  # the ids of the entries that have succeeded, and have files
        self._spool_offsets: dict[IncomingArchive, int] = {}  # each with its position in `_spool`
        self._spool: BinaryIO | None = None
        self._is_aborted = False

    def __enter__(self) -> FetchedFiles:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type is not None:
            self.abort()
            return
        try:
            self.close()
        except BaseException:
            self.abort()
            raise

    def abort(self) -> None:
        """Drop the archives that were held back, and log what was displaced so far. No later fetch would report it."""
        for sentence in self._describe_backups():
            logging.getLogger("taskd").warning("%s", sentence)
        self._is_aborted = True
        if self._spool is not None:
            self._spool.close()  # This raises OSError if the disk is full.

    def close(self) -> None:
        """Write the archives that were held back. The end of a `with` block calls this, unless the block has failed."""
        if self._spool is not None:
            with self._spool:
                self._write_spooled(list(self._spool_offsets), is_last=True)
        make_durable(self.written)  # The user may now delete the other copies.
        self._writer.backups.trim_earlier()

    @property
    def written(self) -> list[str]:
        """The paths that were written, in order."""
        return list(self._writer.written)

    @property
    def removed(self) -> list[str]:
        """The paths that were moved to the backup, because their task has deleted them."""
        return self._writer.removed

    @property
    def problem(self) -> str:
        """A sentence about a file that is not where the user expects it; empty if there is none."""
        problems = [*self._describe_not_stored(), *self.unavailable, *self._describe_files_aside(_UNEXPECTED)]
        return self._writer.refusal or next(iter(problems), "")

    def sentences(self) -> list[str]:
        """Describe the files that were replaced, written elsewhere or are missing: one sentence for each reason."""
        sentences = self.displacements()
        sentences += filter(None, [*self._describe_files_aside(list(WhyAside)), self._writer.refusal])
        gaps = (f"{count:,} task{'s have' if count > 1 else ' has'} {why}" for why, count in self.gaps.items())
        sentences += (why if count == 1 else f"{count:,} tasks: {why}" for why, count in self.unavailable.items())
        return [*self._describe_copies(), *sentences, *self._describe_not_stored(), *gaps]

    def displacements(self) -> list[str]:
        """Describe the local files that were moved to the backup, and stale or missing files next to the results."""
        sentences = [] if self._is_aborted else self._describe_backups()
        if stale := [os.path.normpath(path) for path in islice(self._writer.stale_files(), STALE_NAMED_MAX + 1)]:
            directory = os.path.commonpath(list(map(os.path.dirname, stale))) or "."
            names = short_list(stale, STALE_NAMED_MAX)
            sentences.append(f"{directory}/ also has files that the task did not return, which may be stale: {names}")
        if missing := self._writer.missing:
            sentences.append(f"not fetched, because the task did not change these sent files: {_listed(missing)}")
        return sentences

    def _describe_backups(self) -> list[str]:
        replaced = self._writer.replaced
        backup = f"backup in {_listed(self._writer.backups.directories)}"
        if self._writer.backups.is_short_lived():
            backup += f" (backups exceed {format_size(backups.BYTES_MAX)}, so the next fetch deletes its largest files)"
        sentences = []
        if replaced:
            sentences.append(f"replaced {_count(replaced)}: {_listed(replaced)}; {backup}")
        if self.removed:
            removed = sorted(self.removed)
            sentences.append(f"removed {_count(removed)} that the task deleted: {_listed(removed)}; {backup}")
        return sentences

    def _describe_copies(self) -> list[str]:
        """A sentence on the age of the files that came from copies of tasks' directories; none without such files."""
        if not self._copied_utc:
            return []
        age = format_duration(max(1, round(time.time() - min(self._copied_utc.values()))))
        count = len(self._copied_utc)
        if self._is_single:
            return [f"the files are from a copy of the task's directory, taken {age} ago"]
        if count == 1:
            return [f"the files of 1 task are from a copy of its directory, taken {age} ago"]
        return [f"the files of {count:,} tasks are from copies of their directories, taken up to {age} ago"]

    def take(self, result: Result) -> None:
        """Download and write the files that a task has returned, or count it as a task without files."""
        if has_left_files(result):
            self.with_left_files.append(replace(result, result=None, files=None))
        if result.files is None:
            if not self.take_from_copy(result):
                self.compare(result)
                self._count_task_without_files(result)
            return
        directory = directory_for(self.destination.to, result)
        os.makedirs(directory, exist_ok=True)
        try:
            with self._with_retry_advice(result, directory), self._open(result.files, directory) as file:
                self.write(result, file)
        except ApiError as error:
            if error.code not in _NOT_STORED:
                raise
            self._note_not_stored(result, error)
        if not result.files.count and not self.removed:  # The archive has only a manifest.
            self._count_task_without_files(result)

    def _note_not_stored(self, result: Result, error: ApiError) -> None:
        """Record that the file store no longer has a task's files, so that fetching can go on with the other tasks.

        If only one task is fetched, the error is raised instead.
        """
        name = short_id(result.id) if result.index is None else f"{short_id(result.array or '')}.{result.index}"
        if result.leftover is not None:
            advice = f"its worker may still have them: taskd fetch {name} PATTERN"
            error = ApiError(error.status, error.code, error.problem, advice=advice)
        if self._is_single:
            raise error
        self.compare(replace(result, files=None))
        self._why_not_stored[name] = error.message

    def _describe_not_stored(self) -> list[str]:
        """Sentences on the tasks whose files are gone: the reason for the first task, and the names of the others."""
        names = list(self._why_not_stored)
        sentences = [f"{name}: {self._why_not_stored[name]}" for name in names[:1]]
        if len(names) > 1:
            sentences.append(f"the files of these tasks are not stored either: {short_list(names[1:], NAMED_MAX)}")
        return sentences

    def take_from_copy(self, result: Result, patterns: Sequence[str] = ()) -> bool:
        """Write files from the newest copy of a task's directory, and return whether there were any.

        The default for `patterns` is the task's `fetch`. Files that it has returned are left out: those may be newer.
        """
        if result.snapshot is not None and not result.snapshot.index:
            raise Forbidden(NOT_OWN)
        if result.snapshot is None or not (patterns or result.snapshot.fetch):
            return False
        directory = directory_for(self.destination.to, result)
        try:
            with self._with_retry_advice(result, directory):
                return self._write_from_copy(result, patterns, directory)
        except ApiError as error:
            if error.code not in _NOT_STORED:
                raise
            self.warnings[f"the copy of the task's directory is not available: {error.message}"] += 1
            return False

    def _write_from_copy(self, result: Result, patterns: Sequence[str], directory: str) -> bool:
        """Download the matching files from the copy of a task's directory, and write them. False if none match.

        A copy consists of an index and of packs with the contents. They are assembled into a temporary tar archive.
        """
        from taskd.files.copies.copied_results import CopiedResults  # noqa: PLC0415  # Few commands need it.

        copy = result.snapshot
        assert copy is not None
        with self._download(copy.index, size_bytes=0, directory=None) as index:
            found = CopiedResults(index, copy.directory, patterns or copy.fetch, copy.fetch if result.files else ())
        self.warnings.update(found.warnings)
        if not found.members:
            return False
        os.makedirs(directory, exist_ok=True)
        if found.size_bytes > shutil.disk_usage(directory).free:  # A small copy can describe petabytes of zeros.
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        with tempfile.TemporaryFile(dir=directory) as archive:
            found.begin(archive)
            for name, size_bytes in found.packs.items():
                with self._download(name, size_bytes, directory) as pack:
                    found.fill(archive, name, pack)
            self.write(result, archive)
        self._copied_utc[result.id] = copy.taken
        return True

    def write(self, result: Result, file: BinaryIO) -> None:
        """Write a tar archive with files of a task, which may still run. The file must be able to seek.

        The caller may close the file afterwards. A second archive of the same task replaces files of the first.
        """
        archive = IncomingArchive(result, file, self.destination)
        os.makedirs(archive.directory, exist_ok=True)
        has_only_manifest = result.files is not None and not result.files.count
        if not (archive.files or archive.directory_modes or has_only_manifest or result.id in self._copied_utc):
            self.note_no_match()
        self._claim(archive)
        if self._must_wait(archive):
            self._spool_archive(archive, file)
        else:
            self._writer.write(archive, file, self._conflicts_of(archive))

    def fetch_command(self, task: str) -> str:
        """The command that fetches the same files of this task or sweep into the same directory."""
        to = "" if self.destination.to == "." else f" --to {shlex.quote(self.destination.to)}"
        return f"taskd fetch {self.destination.selection or task}{to}"

    def note_no_match(self) -> None:
        """Count one of several tasks that has none of the wanted files."""
        if not self._is_single:
            patterns = self.destination.patterns
            deeper = [f"**/{pattern}" for pattern in patterns if "/" not in pattern and pattern not in (".", "*", "**")]
            advice = f". To look in subdirectories too: {shlex.join(deeper)}" if deeper else ""
            self.gaps[f"no file that matches {shlex.join(patterns)}{advice}"] += 1

    def compare(self, result: Result) -> None:
        """Register a task whose files are not to be written, so that its file names still count in conflicts.

        Its archive is read only if the result contains it, or if a held archive is waiting for such a comparison.
        """
        if result.index is not None:
            self._entry_states[result.id] = result.state
        if result.files is not None and (result.files.data or self._spool_offsets):
            try:
                with self._open(result.files, next((held.directory for held in self._spool_offsets), ".")) as file:
                    archive = IncomingArchive(result, file, self.destination)
            except TaskdError:
                return  # Its files are gone, so they cannot take any place.
            self._claim(archive)

    def _claim(self, archive: IncomingArchive) -> None:
        """Register the places that an archive wants, and resolve conflicts with earlier archives.

        Files that a rival has already written are moved aside. Held archives are written if they need not wait any
        more.
        """
        result = archive.result
        rivals: dict[IncomingArchive, None] = {}
        for path in archive.files:
            first = self._first_archive_by_path.setdefault(path, archive)
            if first.result.id != result.id and path not in self._conflicting_paths:
                self._conflicting_paths.add(path)
                rivals[first] = None
        for rival in rivals:
            self._writer.take_back(rival, self._conflicts_of(rival))
        could_compare = self._can_compare
        if result.index is not None:
            self._entry_states[result.id] = result.state
            if result.is_success and archive.files:
                self._compared_entries.add(result.id)
        self._write_spooled(rivals if could_compare == self._can_compare else list(self._spool_offsets))

    @property
    def _can_compare(self) -> bool:
        """Whether two entries have succeeded with files, which shows whether entries return the same names."""
        return len(self._compared_entries) > 1

    def _knows_all_names(self) -> bool:
        """Whether all entries have ended, and enough have succeeded to tell whether their file names conflict.

        If nearly all entries have failed, only their retries will show whether the names differ.
        """
        states = set(self._entry_states.values())
        is_enough = self._can_compare or states == {"succeeded"} or len(self._entry_states) == 1
        return is_enough and states.isdisjoint(UNFINISHED)

    def _conflicts_of(self, archive: IncomingArchive) -> dict[str, WhyAside]:
        """The places that an archive must not take, because another task wants them too.

        If one file of an entry conflicts, all its files are set aside, because those of a checkpoint belong together.
        """
        shared = [path for path in archive.files if path in self._conflicting_paths]
        is_entry = archive.result.index is not None
        return dict.fromkeys(archive.files if shared and is_entry else shared, WhyAside.SAME_NAME)

    def _must_wait(self, archive: IncomingArchive) -> bool:
        """Whether to hold an archive back, because other tasks may still return files with the same names."""
        if self._is_single or _has_unique_paths(archive.result, self.destination):
            return False
        if self._writer.sets_all_aside(archive.result):
            return False
        places = archive.files.keys() - self._conflicts_of(archive).keys()
        is_first_entry = archive.result.index is not None and not (self._can_compare or _is_named_after_entry(archive))
        if is_first_entry:
            return bool(places)
        return any(_is_taken(path) for path in places if not archive.was_fetched(path))

    def _spool_archive(self, archive: IncomingArchive, file: BinaryIO) -> None:
        """Append an archive to the temporary spool file, where it waits until `_write_spooled` writes its files."""
        if self._spool is None:
            self._spool = tempfile.TemporaryFile(dir=archive.directory)  # noqa: SIM115  # closed by `__exit__`
        self._spool_offsets[archive] = self._spool.seek(0, os.SEEK_END)
        shutil.copyfileobj(file, self._spool)
        self._spool.write(bytes(2 * BLOCK_BYTES))  # Without its end, an archive would continue with the next one.

    def _write_spooled(self, archives: Collection[IncomingArchive], *, is_last: bool = False) -> None:
        """Write those of these archives that are held, and need not wait any longer.

        With `is_last`, no more tasks follow, so none waits. If conflicts are still possible, entries are set aside.
        """
        is_undecided = is_last and not (self.destination.force or self._knows_all_names())
        for archive in archives:
            if archive in self._spool_offsets and (is_last or not self._must_wait(archive)):
                apart = self._conflicts_of(archive)
                if is_undecided and archive.result.index is not None:
                    apart = apart or dict.fromkeys(archive.files, WhyAside.UNDECIDED)
                assert self._spool is not None
                self._spool.seek(self._spool_offsets.pop(archive))
                with self._with_retry_advice(archive.result, archive.directory):
                    self._writer.write(archive, self._spool, apart)

    @contextmanager
    def _open(self, returned: FilesView, directory: str) -> Iterator[BinaryIO]:
        """The archive that a result contains or names. A large one is downloaded to a temporary file in `directory`."""
        if not returned.name:
            raise Forbidden(NOT_OWN)
        if returned.data:
            yield io.BytesIO(decompress(returned.data))
        else:
            with self._download(returned.name, returned.bytes, directory) as file:
                yield file

    @contextmanager
    def _download(self, name: str, size_bytes: int, directory: str | None) -> Iterator[BinaryIO]:
        with tempfile.TemporaryFile(dir=directory) as file:
            self._files.get(name, size_bytes, file)
            yield file

    @contextmanager
    def _with_retry_advice(self, result: Result, directory: str) -> Iterator[None]:
        """Add to an OSError how the user can try again."""
        try:
            yield
        except OSError as error:
            command = self.fetch_command(short_id(result.array or result.id))
            again = f"{error.strerror or error}. To try again: {command}"
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                again += "\nWhile files are unpacked, they need twice their size. With --to, you can use another disk"
            raise OSError(error.errno, again, error.filename or directory) from None

    def _count_task_without_files(self, result: Result) -> None:
        """Count a task that has returned no files, under a reason that completes the sentence "3 tasks have ..."."""
        patterns = self.destination.patterns
        name = short_id(result.array or result.id)
        why = f"not ended: taskd wait {name}" if result.state in UNFINISHED else "neither succeeded nor returned a file"
        if result.is_success:
            why = f"returned no file that matches --fetch {shlex.join(patterns)}"
        if not (result.is_success and result.warnings):  # Warnings already name the missing patterns.
            self.gaps[why if patterns else "been submitted without --fetch"] += 1

    def _describe_files_aside(self, reasons: Collection[WhyAside]) -> Iterator[str]:
        """Yield sentences on the files that were set aside for these reasons. They suggest --force where it helps."""
        groups = defaultdict[tuple[WhyAside, str], list[str]](list)
        for path, file in self._writer.written.items():
            if file.why_aside is not None and file.why_aside in reasons:
                advice = f". To write among your files: {self.fetch_command(file.task)} --force"
                groups[file.why_aside, "" if file.why_aside in _IN_SPITE_OF_FORCE else advice].append(path)
        for (why, advice), paths in groups.items():
            yield f"wrote {_count(paths)} to a new directory, because {why.value}: {_listed(sorted(paths))}{advice}"


def unwind_on_signals() -> None:
    """Make TERM and HUP raise SystemExit, so that a fetch removes its partial file and reports its backups.

    Only the command line calls this, because a library must leave signals to its program.
    """
    if sys.platform == "win32" or current_thread() is not main_thread():
        return
    # nohup ignores HUP, and `taskd run` handles both.
    numbers = [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) == signal.SIG_DFL]

    def on_signal(received: int, frame: object) -> None:
        for number in numbers:  # `timeout` and a closed terminal each send their signal twice.
            signal.signal(number, signal.SIG_IGN)
        sys.exit(128 + received)

    for number in numbers:
        signal.signal(number, on_signal)


def _has_unique_paths(result: Result, destination: Destination) -> bool:
    """Whether the placeholders that the user has typed give this task other paths than any other task."""

    def is_unique(path: str) -> bool:
        has_all_values = bool(result.parameters) and all(f"{{{name}}}" in path for name in result.parameters)
        return "{#}" in path or "{}" in path or has_all_values

    return all(is_unique(f"{destination.to}/{pattern}") for pattern in destination.patterns)


def _is_named_after_entry(archive: IncomingArchive) -> bool:
    """Whether each file has the values of its entry in its name, like a.mp4 for in/a.avi. Such names rarely repeat."""
    values = archive.result.parameters.values() or [str(archive.result.index)]
    # Each value must appear as a whole word, without a letter or a digit next to it.
    words = [rf"(?<![^\W_]){re.escape(PurePosixPath(value).stem)}(?![^\W_])" for value in values]
    return all(re.search(word, os.path.basename(path)) for path in archive.files for word in words)


def _is_taken(path: str) -> bool:
    """Whether there is something at this path, or a file in the place of one of its directories."""
    try:
        os.lstat(path)
    except OSError as error:
        return not isinstance(error, FileNotFoundError)
    return True


def _count(paths: Sequence[str]) -> str:
    """A text such as "1 file" or "3 files"."""
    return f"{len(paths):,} file{'' if len(paths) == 1 else 's'}"


def _listed(paths: Sequence[str]) -> str:
    return short_list([os.path.normpath(path) for path in paths], NAMED_MAX)
