"""Stores a local record of each submission with files: where it was made, and the paths that the user specified.

A retry sends these paths again, and only these patterns allow `taskd fetch` to write among the user's files. The
records live in the user's own cache. They never come from the daemon, which could otherwise read or replace any of the
user's files.
"""

import hashlib
import json
import os
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from taskd.client.draft import TaskDraft
from taskd.client.files.task_inputs import FIELDS, TaskInputs
from taskd.client.project.choice import NO_CHOICE, EnvironmentChoice
from taskd.client.user_cache import RecordCache
from taskd.errors import Forbidden
from taskd.files.archive import Member

_RECORDS = RecordCache("submissions")  # by task or array ID
_FETCHED = RecordCache("fetched")  # a FetchRecord for each file that a fetch wrote, by `_fetched_key`


class SubmissionRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The options of a submission that refer to local files."""

    directory: str  # absolute base directory for relative paths
    to: str  # absolute path for the results
    owners: frozenset[int]  # UIDs that owned these two directories and their parents
    submitted_ns: int  # also identifies the submission, together with its retries
    fetch: tuple[str, ...] = ()
    send: tuple[str, ...] = ()
    # The paths with placeholders, expanded.
    per_task_paths: tuple[str, ...] = msgspec.field(default=(), name="entry_paths")
    data: tuple[str, ...] = ()
    project: bool = False
    # Only with a project: it may run a script with inline dependencies.
    command_args: tuple[str, ...] = msgspec.field(default=(), name="words")
    choice: EnvironmentChoice = NO_CHOICE
    resume: bool = False
    archives: str = ""  # the `archives_key` of the files that were sent
    retried_ns: int = 0  # when this task was submitted, if it is a retry

    @classmethod
    def create(cls, directory: str = "", to: str = "") -> SubmissionRecord:
        """Return a new record, timestamped now and without any input paths. `to` defaults to `directory`."""
        directory = os.path.abspath(directory)
        to = os.path.abspath(to or directory)
        return cls(directory, to, frozenset(owner for _, owner in _owners(directory, to)), time.time_ns())

    def with_inputs(self, task: TaskDraft, command_args: Sequence[str], inputs: TaskInputs) -> SubmissionRecord:
        """Return this record with the task's input paths, so that a retry can send them again."""
        per_task = inputs.per_task.requested
        return msgspec.structs.replace(
            self,
            send=tuple(path for path in map(str, task.send or ()) if path not in per_task.templates),
            per_task_paths=tuple(per_task.paths),
            data=tuple(map(str, task.data or ())),
            project=bool(inputs.root),
            command_args=tuple(command_args) if inputs.root else (),
            choice=inputs.environment.choice if inputs.environment is not None else NO_CHOICE,
            resume=bool(task.resume),
            archives=archives_key(inputs.fields),
        )

    def check_owners(self, directory: str, advice: str) -> None:
        """Raise Forbidden if another user has taken over a recorded directory, for example after /tmp was cleaned."""
        for path, owner in _owners(directory):
            if sys.platform != "win32" and owner not in self.owners and owner != os.geteuid():
                raise Forbidden(f"the owner of {path} has changed since the task was submitted. {advice}")


class FetchRecord(NamedTuple):
    """The state of a local file right after a fetch wrote it."""

    size: int
    modified_ns: int
    submitted_ns: int  # identifies the task: see SubmissionRecord
    fetched_ns: int  # by the local clock, unlike file times on a network file system


def save(records: Mapping[str, SubmissionRecord]) -> None:
    if records:
        _RECORDS.put(msgspec.to_builtins(records))


def load(tasks: Mapping[str, str | None]) -> dict[str, SubmissionRecord]:
    """Load the submission records of those tasks that this user submitted or retried on this machine.

    `tasks` maps each ID to the ID of its original (`sweep` or `retry_of`), or to None. A retry without a record, such
    as one made in the dashboard, uses the original's.
    """
    stored = _RECORDS.get_many({*tasks, *filter(None, tasks.values())})
    found = {}
    for task_id, original in tasks.items():
        record = stored.get(task_id)
        if not record and original:
            record = stored.get(original)
        if record:
            found[task_id] = _decode(record)
    return found


def load_one(task_id: str) -> SubmissionRecord | None:
    """Load the record of exactly this task or array."""
    record = _RECORDS.get(task_id)
    return _decode(record) if record else None


def _decode(record: dict[str, Any]) -> SubmissionRecord:
    has_legacy_resume = "checkpoint" in record  # Version 0.11 had this field in place of `resume`.
    return msgspec.convert({"resume": has_legacy_resume} | record, SubmissionRecord)


def add_fetched(submitted_ns: int, files: Mapping[str, os.stat_result]) -> None:
    """Record the files that a fetch just wrote, so that later fetches and retries do not take them for edits.

    `submitted_ns` identifies the submission that produced them.
    """
    now_ns = time.time_ns()
    records = {
        _fetched_key(path): FetchRecord(status.st_size, status.st_mtime_ns, submitted_ns, now_ns)
        for path, status in files.items()
    }
    if records:
        _FETCHED.put(records)


class FetchHistory:
    """The records written by `add_fetched`, loaded on first use."""

    @cached_property
    def _records(self) -> dict[str, Any]:
        return _FETCHED.get_many()

    def lookup(self, path: str, size: int, modified_ns: int) -> FetchRecord | None:
        """Return the record of the file at this path, if a fetch wrote it and it is unmodified since."""
        record = self._records.get(_fetched_key(path))
        return FetchRecord(*record) if record and record[:2] == [size, modified_ns] else None


def find_fetched(submitted_ns: int, files: Iterable[Member]) -> dict[str, bool]:
    """Map the name of each of `files` that a fetch wrote to whether it came from this submission."""
    history = FetchHistory()
    records = {file.name: history.lookup(file.path, file.size, file.modified_ns) for file in files}
    return {name: record.submitted_ns == submitted_ns for name, record in records.items() if record is not None}


def _fetched_key(path: str) -> str:
    return hashlib.sha256(os.fsencode(os.path.realpath(path))).hexdigest()[:14]


def archives_key(fields: Mapping[str, Any]) -> str:
    """Return a short hash of the API `fields` that is equal for tasks with the same files."""
    archives = json.dumps([fields.get(name) for name in FIELDS], sort_keys=True)
    return hashlib.sha256(archives.encode()).hexdigest()[:16]


def _owners(*directories: str) -> Iterator[tuple[Path, int]]:
    """Yield (path, owner UID) for these directories and all their parents. A symlink also yields its target's UID.

    The owners are recorded at submission, to detect later that another user has taken over a directory.
    """
    for directory in map(Path, directories):
        for path in (*reversed(directory.parents), directory):
            with suppress(OSError):
                yield path, path.lstat().st_uid
                yield path, path.stat().st_uid
