"""Fetches task result files, and keeps apart files that several tasks return under the same name. Blocking.

If several tasks have a file for the same local path, their files are diverted to conflict directories named task-ID
(see destination.py).
"""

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

from taskd.client.arrays import short_id
from taskd.client.errors import ApiError
from taskd.client.files import backups
from taskd.client.files.destination import Destination, DestinationWriter, IncomingArchive
from taskd.client.files.fetch_directory import directory_for
from taskd.client.files.overwrite import ConflictReason
from taskd.client.leftover_files import has_leftover_files
from taskd.client.responses import Result
from taskd.errors import FilesDeleted, Forbidden, NotFound, TaskdError, short_list
from taskd.files.archive import decompress
from taskd.files.tar import BLOCK_BYTES
from taskd.files.writing import make_durable
from taskd.schema.tasks import UNFINISHED, FilesView
from taskd.util.formats.sizes import format_size
from taskd.util.formats.values import format_duration

NOT_OWNER_MESSAGE = "only the owner of a task and administrators can fetch its files"
LISTED_MAX = 4  # most files listed in one message
STALE_LISTED_MAX = 3
# These conflicts fail the command, because a script would otherwise continue with a file that is not the task's.
_FAILING_REASONS = (ConflictReason.EDITED, ConflictReason.OCCUPIED, ConflictReason.HIDDEN)
_NOT_STORED_CODES = (NotFound.code, FilesDeleted.code)
_UNAFFECTED_BY_FORCE = (ConflictReason.SAME_NAME, ConflictReason.OCCUPIED, ConflictReason.HIDDEN)


class Downloads(Protocol):
    """The subset of TaskFiles that FetchedFiles needs."""

    def get(self, name: str, size: int, file: BinaryIO) -> None: ...

    def resumes(self, task_id: str) -> bool: ...


class FetchedFiles:
    """Writes the files of one or more tasks. Use it as a context manager. Methods raise TaskdError and OSError.

    Tasks arrive one by one, and any later task may return the same file name. Two kinds of archives are therefore
    deferred, at most until the block exits: that of a sweep's first task, and those that would replace a file.

    Args:
        files: Downloads the archives.
        destination: Where the files go.
        is_single: Only one task is fetched, so nothing is deferred.
        task_id: See DestinationWriter.
    """

    def __init__(
        self, files: Downloads, destination: Destination, *, is_single: bool = False, task_id: str = ""
    ) -> None:
        self.destination = destination
        self.no_files_reasons = Counter[str]()  # number of tasks without files, by reason
        self.warnings = Counter[str]()  # number of tasks with each warning
        self.unavailable = Counter[str]()  # number of tasks whose requested files could not be fetched, by reason
        self.with_leftover_files: list[Result] = []  # among those passed to `fetch_result`
        self._snapshot_taken_utc: dict[str, float] = {}  # by task ID, for tasks whose files came from a snapshot
        self._not_stored_reasons: dict[str, str] = {}  # why result files are gone, by short task name
        self._files = files
        self._is_single = is_single
        self._writer = DestinationWriter(destination, cache(files.resumes), task_id)
        self._first_archive_by_path: dict[str, IncomingArchive] = {}  # the first archive with a file for each path
        self._conflicting_paths: set[str] = set()  # paths for which several tasks have a file
        self._array_task_states: dict[str, str] = {}  # for all array tasks seen so far, by ID
        self._compared_task_ids: set[str] = set()  # array tasks that succeeded and have files
        self._spool_offsets: dict[IncomingArchive, int] = {}  # deferred archives and their offsets in `_spool`
        self._spool: BinaryIO | None = None
        self._is_aborted = False

    def __enter__(self) -> FetchedFiles:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        """Write the deferred archives if the block succeeded. Drop them if the block or that write fails."""
        if error_type is not None:
            self.abort()
            return
        try:
            self.close()
        except BaseException:
            self.abort()
            raise

    def abort(self) -> None:
        """Abandon the fetch and drop the deferred archives.

        Logs the files backed up so far, which no later fetch would report.
        """
        for message in self._describe_backups():
            logging.getLogger("taskd").warning("%s", message)
        self._is_aborted = True
        if self._spool is not None:
            self._spool.close()  # Raises OSError if the disk is full.

    def close(self) -> None:
        """Finish the fetch: write the deferred archives, sync all written files, and trim old backups.

        Called when the `with` block exits without an error.
        """
        if self._spool is not None:
            with self._spool:
                self._write_spooled(list(self._spool_offsets), is_last=True)
        make_durable(self.written)  # The user may now delete the other copies.
        self._writer.backups.trim_old()

    @property
    def written(self) -> list[str]:
        """The paths that were written, in order."""
        return list(self._writer.written)

    @property
    def removed(self) -> list[str]:
        """The paths that were moved to the backup because their task deleted them."""
        return self._writer.removed

    @property
    def problem(self) -> str:
        """A message about a file that is not where the user expects it; empty if there is none."""
        problems = [*self._describe_not_stored(), *self.unavailable, *self._describe_diverted(_FAILING_REASONS)]
        return self._writer.rejection or next(iter(problems), "")

    def messages(self) -> list[str]:
        """Describe the files that were replaced, written elsewhere or are missing, with one message per reason."""
        messages = self.local_change_messages()
        messages += filter(None, [*self._describe_diverted(list(ConflictReason)), self._writer.rejection])
        no_files = (
            f"{count:,} task{'s have' if count > 1 else ' has'} {reason}"
            for reason, count in self.no_files_reasons.items()
        )
        messages += (
            reason if count == 1 else f"{count:,} tasks: {reason}" for reason, count in self.unavailable.items()
        )
        return [*self._describe_snapshots(), *messages, *self._describe_not_stored(), *no_files]

    def local_change_messages(self) -> list[str]:
        """Describe the local files that were moved to the backup, and stale or missing files next to the results."""
        messages = [] if self._is_aborted else self._describe_backups()
        if stale := [os.path.normpath(path) for path in islice(self._writer.stale_files(), STALE_LISTED_MAX + 1)]:
            directory = os.path.commonpath(list(map(os.path.dirname, stale))) or "."
            names = short_list(stale, STALE_LISTED_MAX)
            messages.append(f"{directory}/ also has files that the task did not return, which may be stale: {names}")
        if missing := self._writer.missing:
            messages.append(f"not fetched, because the task did not change these input files: {_format_paths(missing)}")
        return messages

    def _describe_backups(self) -> list[str]:
        """Return messages about the local files that the fetch replaced or removed, and where their backups are."""
        replaced = self._writer.replaced
        backup = f"backup in {_format_paths(self._writer.backups.directories)}"
        if self._writer.backups.will_be_trimmed():
            backup += f" (backups exceed {format_size(backups.BYTES_MAX)}, so the next fetch deletes its largest files)"
        messages = []
        if replaced:
            messages.append(f"replaced {_format_file_count(replaced)}: {_format_paths(replaced)}; {backup}")
        if self.removed:
            removed = sorted(self.removed)
            messages.append(
                f"removed {_format_file_count(removed)} that the task deleted: {_format_paths(removed)}; {backup}"
            )
        return messages

    def _describe_snapshots(self) -> list[str]:
        """Describe the age of the files that came from snapshots, if there are any."""
        if not self._snapshot_taken_utc:
            return []
        age = format_duration(max(1, round(time.time() - min(self._snapshot_taken_utc.values()))))
        count = len(self._snapshot_taken_utc)
        if self._is_single:
            return [f"the files are from a snapshot of the task's directory, taken {age} ago"]
        if count == 1:
            return [f"the files of 1 task are from a snapshot of its directory, taken {age} ago"]
        return [f"the files of {count:,} tasks are from snapshots of their directories, taken up to {age} ago"]

    def fetch_result(self, result: Result) -> None:
        """Download and write a task's result files, or count it as a task without files."""
        if has_leftover_files(result):
            self.with_leftover_files.append(replace(result, result=None, files=None))
        if result.files is None:
            if not self.fetch_from_snapshot(result):
                self.register_for_conflicts(result)
                self._count_task_without_files(result)
            return
        directory = directory_for(self.destination.to, result)
        os.makedirs(directory, exist_ok=True)
        try:
            with self._with_retry_advice(result, directory), self._open(result.files, directory) as file:
                self.write(result, file)
        except ApiError as error:
            if error.code not in _NOT_STORED_CODES:
                raise
            self._record_not_stored(result, error)
        if not result.files.count and not self.removed:  # The archive has only a manifest.
            self._count_task_without_files(result)

    def _record_not_stored(self, result: Result, error: ApiError) -> None:
        """Record that the file store no longer has a task's files, so that fetching can continue with other tasks.

        If only one task is being fetched, raise the error instead.
        """
        name = short_id(result.id) if result.index is None else f"{short_id(result.array or '')}.{result.index}"
        if result.leftover is not None:
            advice = f"its worker may still have them: taskd fetch {name} PATTERN"
            error = ApiError(error.status, error.code, error.problem, advice=advice)
        if self._is_single:
            raise error
        self.register_for_conflicts(replace(result, files=None))
        self._not_stored_reasons[name] = error.message

    def _describe_not_stored(self) -> list[str]:
        """Describe the tasks whose files are gone: the reason for the first, and the names of the others."""
        names = list(self._not_stored_reasons)
        messages = [f"{name}: {self._not_stored_reasons[name]}" for name in names[:1]]
        if len(names) > 1:
            messages.append(f"the files of these tasks are not stored either: {short_list(names[1:], LISTED_MAX)}")
        return messages

    def fetch_from_snapshot(self, result: Result, patterns: Sequence[str] = ()) -> bool:
        """Write files from the latest snapshot of a task's directory, and return whether there were any.

        `patterns` defaults to the task's `fetch`. Files that the task returned are skipped, because those may be newer.
        """
        if result.snapshot is not None and not result.snapshot.index:
            raise Forbidden(NOT_OWNER_MESSAGE)
        if result.snapshot is None or not (patterns or result.snapshot.fetch):
            return False
        directory = directory_for(self.destination.to, result)
        try:
            with self._with_retry_advice(result, directory):
                return self._write_from_snapshot(result, patterns, directory)
        except ApiError as error:
            if error.code not in _NOT_STORED_CODES:
                raise
            self.warnings[f"the snapshot of the task's directory is not available: {error.message}"] += 1
            return False

    def _write_from_snapshot(self, result: Result, patterns: Sequence[str], directory: str) -> bool:
        """Download and write the matching files from a task's snapshot. Return False if none match.

        A snapshot consists of an index and content packs, which are assembled into a temporary tar archive.
        """
        from taskd.files.snapshots.snapshot_results import SnapshotResults  # noqa: PLC0415  # Few commands need it.

        snapshot = result.snapshot
        assert snapshot is not None
        with self._download(snapshot.index, size_bytes=0, directory=None) as index:
            matched = SnapshotResults(
                index, snapshot.directory, patterns or snapshot.fetch, snapshot.fetch if result.files else ()
            )
        self.warnings.update(matched.warnings)
        if not matched.members:
            return False
        os.makedirs(directory, exist_ok=True)
        if matched.size_bytes > shutil.disk_usage(directory).free:  # A small snapshot can describe petabytes of zeros.
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        with tempfile.TemporaryFile(dir=directory) as archive:
            matched.write_skeleton(archive)
            for name, size_bytes in matched.packs.items():
                with self._download(name, size_bytes, directory) as pack:
                    matched.fill(archive, name, pack)
            self.write(result, archive)
        self._snapshot_taken_utc[result.id] = snapshot.taken
        return True

    def write(self, result: Result, file: BinaryIO) -> None:
        """Extract a seekable tar archive with the files of a task, which may still be running.

        The caller may close the file afterwards. A second archive from the same task replaces the files of the first.
        """
        archive = IncomingArchive(result, file, self.destination)
        os.makedirs(archive.directory, exist_ok=True)
        has_only_manifest = result.files is not None and not result.files.count
        if not (archive.files or archive.directory_modes or has_only_manifest or result.id in self._snapshot_taken_utc):
            self.record_no_match()
        self._claim_paths(archive)
        if self._should_defer(archive):
            self._spool_archive(archive, file)
        else:
            self._writer.write(archive, file, self._find_conflicts(archive))

    def fetch_command(self, task: str) -> str:
        """Return the command that fetches the same files of this task or sweep into the same directory."""
        to = "" if self.destination.to == "." else f" --to {shlex.quote(self.destination.to)}"
        return f"taskd fetch {self.destination.selection or task}{to}"

    def record_no_match(self) -> None:
        """Count a task that has none of the requested files, for the summary of a multi-task fetch."""
        if not self._is_single:
            patterns = self.destination.patterns
            deeper = [f"**/{pattern}" for pattern in patterns if "/" not in pattern and pattern not in (".", "*", "**")]
            advice = f". To search subdirectories too: {shlex.join(deeper)}" if deeper else ""
            self.no_files_reasons[f"no file that matches {shlex.join(patterns)}{advice}"] += 1

    def register_for_conflicts(self, result: Result) -> None:
        """Record the file names of a task that is not being fetched, so that they still count as conflicts.

        Its archive is read only if it is inline in the result, or if a deferred archive is waiting for a comparison.
        """
        if result.index is not None:
            self._array_task_states[result.id] = result.state
        if result.files is not None and (result.files.data or self._spool_offsets):
            try:
                with self._open(
                    result.files, next((deferred.directory for deferred in self._spool_offsets), ".")
                ) as file:
                    archive = IncomingArchive(result, file, self.destination)
            except TaskdError:
                return  # Its files are gone, so they cannot conflict.
            self._claim_paths(archive)

    def _claim_paths(self, archive: IncomingArchive) -> None:
        """Register an archive's destination paths, and resolve conflicts with earlier archives.

        Conflicting files that were already written move to their task's conflict directory. Deferred archives that no
        longer need to wait are written.
        """
        result = archive.result
        conflicting: dict[IncomingArchive, None] = {}
        for path in archive.files:
            first = self._first_archive_by_path.setdefault(path, archive)
            if first.result.id != result.id and path not in self._conflicting_paths:
                self._conflicting_paths.add(path)
                conflicting[first] = None
        for other in conflicting:
            self._writer.move_to_conflict_dir(other, self._find_conflicts(other))
        had_two_successful_tasks = self._has_two_successful_tasks
        if result.index is not None:
            self._array_task_states[result.id] = result.state
            if result.is_success and archive.files:
                self._compared_task_ids.add(result.id)
        self._write_spooled(
            conflicting if had_two_successful_tasks == self._has_two_successful_tasks else list(self._spool_offsets)
        )

    @property
    def _has_two_successful_tasks(self) -> bool:
        """Whether two array tasks succeeded with files, which shows whether the array's tasks return the same names."""
        return len(self._compared_task_ids) > 1

    def _are_conflicts_known(self) -> bool:
        """Whether all array tasks have finished, and enough succeeded to tell whether their file names conflict.

        If nearly all of them failed, only their retries will show whether the names differ.
        """
        states = set(self._array_task_states.values())
        is_enough = self._has_two_successful_tasks or states == {"succeeded"} or len(self._array_task_states) == 1
        return is_enough and states.isdisjoint(UNFINISHED)

    def _find_conflicts(self, archive: IncomingArchive) -> dict[str, ConflictReason]:
        """Return the paths that an archive must not write, because another task has files for them too.

        If one file of an array task conflicts, all its files are diverted, because a checkpoint's files belong
        together.
        """
        shared = [path for path in archive.files if path in self._conflicting_paths]
        is_array_task = archive.result.index is not None
        return dict.fromkeys(archive.files if shared and is_array_task else shared, ConflictReason.SAME_NAME)

    def _should_defer(self, archive: IncomingArchive) -> bool:
        """Whether to postpone writing an archive, because later tasks may still return files with the same names.

        This applies to a sweep's first task, unless its file names contain its parameters, and to any archive that
        would replace a local file.
        """
        if self._is_single or _has_unique_paths(archive.result, self.destination):
            return False
        if self._writer.diverts_all(archive.result):
            return False
        paths = archive.files.keys() - self._find_conflicts(archive).keys()
        is_first_array_task = archive.result.index is not None and not (
            self._has_two_successful_tasks or _is_named_after_task(archive)
        )
        if is_first_array_task:
            return bool(paths)
        return any(_is_occupied(path) for path in paths if not archive.was_fetched(path))

    def _spool_archive(self, archive: IncomingArchive, file: BinaryIO) -> None:
        """Append an archive to the temporary spool file, where it waits until `_write_spooled` writes its files."""
        if self._spool is None:
            self._spool = tempfile.TemporaryFile(dir=archive.directory)  # noqa: SIM115  # closed by `__exit__`
        self._spool_offsets[archive] = self._spool.seek(0, os.SEEK_END)
        shutil.copyfileobj(file, self._spool)
        self._spool.write(bytes(2 * BLOCK_BYTES))  # Without an end marker, the archive would run into the next one.

    def _write_spooled(self, archives: Collection[IncomingArchive], *, is_last: bool = False) -> None:
        """Extract those of `archives` that were deferred (spooled) and no longer need to wait.

        An archive waits while a later task might return the same file names, if it is from a sweep's first task or
        would replace a local file (`_should_defer`). With `is_last`, no more tasks follow, so nothing waits. If
        unfinished or failed array tasks could still cause conflicts then, each array task's files are diverted to its
        task-ID directory.
        """
        is_undecided = is_last and not (self.destination.force or self._are_conflicts_known())
        for archive in archives:
            if archive in self._spool_offsets and (is_last or not self._should_defer(archive)):
                conflicts = self._find_conflicts(archive)
                if is_undecided and archive.result.index is not None:
                    conflicts = conflicts or dict.fromkeys(archive.files, ConflictReason.UNDECIDED)
                assert self._spool is not None
                self._spool.seek(self._spool_offsets.pop(archive))
                with self._with_retry_advice(archive.result, archive.directory):
                    self._writer.write(archive, self._spool, conflicts)

    @contextmanager
    def _open(self, files_view: FilesView, directory: str) -> Iterator[BinaryIO]:
        """Open a result's inline archive, or download the one it references to a temporary file in `directory`."""
        if not files_view.name:
            raise Forbidden(NOT_OWNER_MESSAGE)
        if files_view.data:
            yield io.BytesIO(decompress(files_view.data))
        else:
            with self._download(files_view.name, files_view.bytes, directory) as file:
                yield file

    @contextmanager
    def _download(self, name: str, size_bytes: int, directory: str | None) -> Iterator[BinaryIO]:
        with tempfile.TemporaryFile(dir=directory) as file:
            self._files.get(name, size_bytes, file)
            yield file

    @contextmanager
    def _with_retry_advice(self, result: Result, directory: str) -> Iterator[None]:
        """Add instructions for retrying the fetch to any OSError."""
        try:
            yield
        except OSError as error:
            command = self.fetch_command(short_id(result.array or result.id))
            message = f"{error.strerror or error}. To try again: {command}"
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                message += "\nUnpacking files temporarily needs twice their size. Pass --to to use another disk"
            raise OSError(error.errno, message, error.filename or directory) from None

    def _count_task_without_files(self, result: Result) -> None:
        """Count a task that returned no files, under a reason that completes the sentence "3 tasks have ..."."""
        patterns = self.destination.patterns
        name = short_id(result.array or result.id)
        reason = (
            f"not finished: taskd wait {name}"
            if result.state in UNFINISHED
            else "neither succeeded nor returned a file"
        )
        if result.is_success:
            reason = f"returned no file that matches --fetch {shlex.join(patterns)}"
        if not (result.is_success and result.warnings):  # The warnings already list the unmatched patterns.
            self.no_files_reasons[reason if patterns else "been submitted without --fetch"] += 1

    def _describe_diverted(self, reasons: Collection[ConflictReason]) -> Iterator[str]:
        """Yield messages about files diverted to a conflict directory for one of these `reasons`."""
        groups = defaultdict[tuple[ConflictReason, str], list[str]](list)
        for path, file in self._writer.written.items():
            if file.conflict_reason is not None and file.conflict_reason in reasons:
                advice = f". To write them in place: {self.fetch_command(file.short_task_id)} --force"
                groups[file.conflict_reason, "" if file.conflict_reason in _UNAFFECTED_BY_FORCE else advice].append(
                    path
                )
        for (reason, advice), paths in groups.items():
            yield (
                f"wrote {_format_file_count(paths)} to a new directory, because {reason.value}: "
                f"{_format_paths(sorted(paths))}{advice}"
            )


def unwind_on_signals() -> None:
    """Make SIGTERM and SIGHUP raise SystemExit, so that a fetch removes its partial file and reports its backups.

    Only the CLI calls this, because a library must leave signal handling to the application.
    """
    if sys.platform == "win32" or current_thread() is not main_thread():
        return
    # nohup ignores SIGHUP, and `taskd run` installs its own handlers for both.
    signals = [signum for signum in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(signum) == signal.SIG_DFL]

    def on_signal(received: int, frame: object) -> None:
        for signum in signals:  # `timeout` and a closed terminal each send their signal twice.
            signal.signal(signum, signal.SIG_IGN)
        sys.exit(128 + received)

    for signum in signals:
        signal.signal(signum, on_signal)


def _has_unique_paths(result: Result, destination: Destination) -> bool:
    """Whether the placeholders in the destination give this task different paths from every other task."""

    def is_unique(path: str) -> bool:
        has_all_values = bool(result.parameters) and all(f"{{{name}}}" in path for name in result.parameters)
        return "{#}" in path or "{}" in path or has_all_values

    return all(is_unique(f"{destination.to}/{pattern}") for pattern in destination.patterns)


def _is_named_after_task(archive: IncomingArchive) -> bool:
    """Whether every result file's name contains the array task's parameters or index, like a.mp4 for in/a.avi.

    Such names rarely collide, so the files need not wait for a second result.
    """
    values = archive.result.parameters.values() or [str(archive.result.index)]
    # Each value must appear as a whole word, without a letter or a digit next to it.
    regexes = [rf"(?<![^\W_]){re.escape(PurePosixPath(value).stem)}(?![^\W_])" for value in values]
    return all(re.search(regex, os.path.basename(path)) for path in archive.files for regex in regexes)


def _is_occupied(path: str) -> bool:
    """Whether something exists at this path, or a file is in the way of one of its parent directories."""
    try:
        os.lstat(path)
    except OSError as error:
        return not isinstance(error, FileNotFoundError)
    return True


def _format_file_count(paths: Sequence[str]) -> str:
    return f"{len(paths):,} file{'' if len(paths) == 1 else 's'}"


def _format_paths(paths: Sequence[str]) -> str:
    return short_list([os.path.normpath(path) for path in paths], LISTED_MAX)
