"""One record for each submission with files: where it was made, and what the user has typed.

A retry sends these paths again, and only these patterns let `taskd fetch` write among the user's files. The records are
in the user's own cache. They never come from the daemon, which could then read or replace any file of the user.
"""

from __future__ import annotations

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
from taskd.client.user_cache import Records
from taskd.errors import Forbidden
from taskd.files.archive import Member

_RECORDS = Records("submissions")  # by the id of a task or an array
_FETCHED = Records("fetched")  # a FetchRecord for each file that a fetch has written, by `_fetched_key`


class SubmissionRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The options of a submission that name files on this machine."""

    directory: str  # the absolute path at which relative paths start
    to: str  # the absolute path for the results
    owners: frozenset[int]  # the users who owned these two directories, and those above them
    submitted_ns: int  # also identifies the submission, together with its retries
    fetch: tuple[str, ...] = ()
    send: tuple[str, ...] = ()
    entry_paths: tuple[str, ...] = ()  # what the paths with placeholders have become
    data: tuple[str, ...] = ()
    project: bool = False
    words: tuple[str, ...] = ()  # the command, if the task has a project: it may name a script with its own packages
    choice: EnvironmentChoice = NO_CHOICE
    resume: bool = False
    archives: str = ""  # the `archives_key` of the files that were sent
    retried_ns: int = 0  # when this task was submitted, if it is a retry

    @classmethod
    def at(cls, directory: str = "", to: str = "") -> SubmissionRecord:
        """The record of a submission that is made now, and sends nothing."""
        directory = os.path.abspath(directory)
        to = os.path.abspath(to or directory)
        return cls(directory, to, frozenset(owner for _, owner in _owners(directory, to)), time.time_ns())

    def sending(self, task: TaskDraft, words: Sequence[str], inputs: TaskInputs) -> SubmissionRecord:
        """This record, with the paths of the task from which `inputs` were gathered."""
        entries = inputs.entries.wanted
        return msgspec.structs.replace(
            self,
            send=tuple(path for path in map(str, task.send or ()) if path not in entries.templates),
            entry_paths=tuple(entries.paths),
            data=tuple(map(str, task.data or ())),
            project=bool(inputs.root),
            words=tuple(words) if inputs.root else (),
            choice=inputs.environment.choice if inputs.environment is not None else NO_CHOICE,
            resume=bool(task.resume),
            archives=archives_key(inputs.fields),
        )

    def check_owners(self, directory: str, advice: str) -> None:
        """Raise Forbidden if another user has taken over a recorded directory, for example after /tmp was cleaned."""
        for path, owner in _owners(directory):
            if sys.platform != "win32" and owner not in self.owners and owner != os.geteuid():
                raise Forbidden(f"{path} has changed its owner since the task was submitted. {advice}")


class FetchRecord(NamedTuple):
    """A local file as a fetch has left it."""

    size: int
    modified_ns: int
    submitted_ns: int  # identifies the task: see SubmissionRecord
    fetched_ns: int  # by this machine's clock, unlike the times of a file on a network file system


def remember(records: Mapping[str, SubmissionRecord]) -> None:
    """Remember records by the ids of their tasks."""
    if records:
        _RECORDS.remember(msgspec.to_builtins(records))


def recall(tasks: Mapping[str, str | None]) -> dict[str, SubmissionRecord]:
    """The records of those tasks that this user has submitted or retried on this machine.

    `tasks` maps each id to the id of its original (`sweep` or `retry_of`), or to None. The original's record is used
    for a retry that has none, for example because it was made in the dashboard.
    """
    known = _RECORDS.recall_many({*tasks, *filter(None, tasks.values())})
    found = {}
    for task_id, original in tasks.items():
        record = known.get(task_id)
        if not record and original:
            record = known.get(original)
        if record:
            found[task_id] = _decode(record)
    return found


def recall_one(task_id: str) -> SubmissionRecord | None:
    """The record of exactly this task or array."""
    record = _RECORDS.recall(task_id)
    return _decode(record) if record else None


def _decode(record: dict[str, Any]) -> SubmissionRecord:
    has_legacy_resume = "checkpoint" in record  # Version 0.11 had this field in place of `resume`.
    return msgspec.convert({"resume": has_legacy_resume} | record, SubmissionRecord)


def add_fetched(submitted_ns: int, files: Mapping[str, os.stat_result]) -> None:
    """Remember that a fetch of this submission has just written the files at these paths."""
    now_ns = time.time_ns()
    records = {
        _fetched_key(path): FetchRecord(status.st_size, status.st_mtime_ns, submitted_ns, now_ns)
        for path, status in files.items()
    }
    if records:
        _FETCHED.remember(records)


class FetchHistory:
    """What `add_fetched` has recorded. It is read on first use."""

    @cached_property
    def _records(self) -> dict[str, Any]:
        return _FETCHED.recall_many()

    def of(self, path: str, size: int, modified_ns: int) -> FetchRecord | None:
        """The record of the file at this path, if a fetch has written it and it is unmodified since."""
        record = self._records.get(_fetched_key(path))
        return FetchRecord(*record) if record and record[:2] == [size, modified_ns] else None


def fetched_among(submitted_ns: int, files: Iterable[Member]) -> dict[str, bool]:
    """The names of the files that a fetch has written, each with whether it came from this submission."""
    history = FetchHistory()
    records = {file.name: history.of(file.path, file.size, file.modified_ns) for file in files}
    return {name: record.submitted_ns == submitted_ns for name, record in records.items() if record is not None}


def _fetched_key(path: str) -> str:
    return hashlib.sha256(os.fsencode(os.path.realpath(path))).hexdigest()[:14]


def archives_key(fields: Mapping[str, Any]) -> str:
    """A short text that is equal for tasks with the same files. `fields` are those of the API."""
    archives = json.dumps([fields.get(name) for name in FIELDS], sort_keys=True)
    return hashlib.sha256(archives.encode()).hexdigest()[:16]


def _owners(*directories: str) -> Iterator[tuple[Path, int]]:
    """Yield these directories and all their parents, each with its owner's uid. For a link, the target's counts too."""
    for directory in map(Path, directories):
        for path in (*reversed(directory.parents), directory):
            with suppress(OSError):
                yield path, path.lstat().st_uid
                yield path, path.stat().st_uid
