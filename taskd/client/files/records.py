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
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from taskd.client.draft import TaskDraft
from taskd.client.files.task_inputs import FIELDS, TaskInputs
from taskd.client.project.choice import NO_CHOICE, EnvironmentChoice
from taskd.client.user_cache import Records
from taskd.errors import Forbidden
from taskd.files.archive import Member
from taskd.files.results import State

_RECORDS = Records("submissions")  # by the id of a task or an array
_EARLY_COPIES = Records("early-copies")  # apart, so that a loop of fetches pushes no submission out of the cache
_FETCHED = Records("fetched")  # the size and the time of each file that a task with `resume` has returned
EARLY_COPIES_MAX = 5000  # for one task


class SubmissionRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The options of a submission that name files on this machine."""

    directory: str  # the absolute path at which relative paths start
    to: str  # the absolute path for the results
    owners: frozenset[int]  # the users who owned these two directories, and those above them
    submitted_ns: int
    fetch: tuple[str, ...] = ()
    send: tuple[str, ...] = ()
    entry_paths: tuple[str, ...] = ()  # what the paths with placeholders have become
    data: tuple[str, ...] = ()
    project: bool = False
    words: tuple[str, ...] = ()  # the command, if the task has a project: it may name a script with its own packages
    choice: EnvironmentChoice = NO_CHOICE
    checkpoint: tuple[str, ...] | None = None  # see TaskInputs
    archives: str = ""  # the `archives_key` of the files that were sent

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
            checkpoint=inputs.checkpoint,
            archives=archives_key(inputs.fields),
        )

    def check_owners(self, directory: str, advice: str) -> None:
        """Raise Forbidden if another user has taken over a recorded directory, for example after /tmp was cleaned."""
        for path, owner in _owners(directory):
            if sys.platform != "win32" and owner not in self.owners and owner != os.geteuid():
                raise Forbidden(f"{path} has changed its owner since the task was submitted. {advice}")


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
            found[task_id] = msgspec.convert(record, SubmissionRecord)
    return found


def early_copies(task_id: str) -> list[State]:
    """The states of the files that were fetched from a task while it ran."""
    return msgspec.convert(_EARLY_COPIES.recall(task_id) or [], list[State])


def add_early_copies(task_id: str, states: Collection[State]) -> None:
    """Remember files that were fetched from an unfinished task, so that its newer files may replace them."""
    by_inode = {state[1]: state for state in (*early_copies(task_id), *states)}
    _EARLY_COPIES.remember({task_id: list(by_inode.values())[-EARLY_COPIES_MAX:]})


def resuming_submission(task_id: str) -> int:
    """The `submitted_ns` in the record of a task or an array with `resume`; otherwise 0."""
    record = _RECORDS.recall(task_id)
    return int(record["submitted_ns"]) if record and "checkpoint" in record else 0


def add_fetched(submitted_ns: int, files: Mapping[str, os.stat_result]) -> None:
    """Remember that the files at these paths have come from a submission or its retries."""
    _FETCHED.remember({_fetched_key(submitted_ns, path): [it.st_size, it.st_mtime_ns] for path, it in files.items()})


def fetched_among(submitted_ns: int, files: Collection[Member]) -> dict[str, bool]:
    """The names of the files whose paths `add_fetched` has recorded. True for those that have not changed since."""
    keys = {file.name: _fetched_key(submitted_ns, file.path) for file in files}
    known = _FETCHED.recall_many(set(keys.values()))
    return {it.name: known[keys[it.name]] == [it.size, it.modified_ns] for it in files if keys[it.name] in known}


def _fetched_key(submitted_ns: int, path: str) -> str:
    """The key in the cache for one fetched file. The time of a submission serves as its identity."""
    return hashlib.sha256(os.fsencode(f"{submitted_ns} {os.path.realpath(path)}")).hexdigest()[:14]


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
