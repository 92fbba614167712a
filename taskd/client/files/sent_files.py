"""Remembers which paths this user has sent with a task, so that a retry can send their present state.

The records are in the user's own cache. A path never comes from the daemon, which could then read any file of the user.
"""

from __future__ import annotations

import hashlib
import json
import os
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import groupby
from typing import Any, NamedTuple

from taskd.client.files.task_inputs import FIELDS, TaskInputs
from taskd.client.user_cache import Records
from taskd.files.archive import Member
from taskd.files.tar import name_bytes

NAMES_MAX = 500  # Names in one snapshot. With more files, a name stands for a whole directory.
DEPTH_MAX = 8
PENDING_MAX = 10_000
PACKAGES = "the list of packages"

_ORIGINS = Records("sent-paths")  # an Origin, by the id of a task or array
_SNAPSHOTS = Records("sent-states")  # FileStates, by its key
_ENTRY_PATHS = Records("sent-entry-paths")  # the paths of the entries of an array, by their key


class Origin(NamedTuple):
    """Where the files of a task come from."""

    directory: str  # the absolute path at which relative paths start
    send: tuple[str, ...]
    data: tuple[str, ...]
    project: bool
    words: tuple[str, ...]  # the command, if the task has a project: it may name a script with its own packages
    snapshot: str = ""  # the key of the state that the files had
    fetch: tuple[str, ...] = ()  # The directories that these patterns name are sent, without their contents.
    entry_paths: str = ""  # the key for `recall_entry_paths`, if the entries of an array have their own files

    @property
    def options(self) -> dict[str, Any]:
        """The options as the user has typed them."""
        return {"send": self.send, "data": self.data, "project": self.project, "fetch": self.fetch}


class FileStates(NamedTuple):
    """The state of the files of a task: a checksum of size, mode and modification time, by name."""

    depth: int  # A name has at most this many parts. Deeper files count for their directory.
    checksums: dict[str, int]


class SentFiles:
    """Links the archives that a client has named to the ids of the tasks that are submitted with them."""

    def __init__(self) -> None:
        self._pending: dict[tuple[str, tuple[str, ...]], Origin] = {}  # by `_archives_key` and the command's words
        self._saved_snapshot = ""

    def on_named(self, options: Mapping[str, Any], directory: str, words: Sequence[str], inputs: TaskInputs) -> None:
        """Note the origin of the archives in `inputs`."""
        is_project = bool(options.get("project"))
        entries = inputs.entries.wanted
        origin = Origin(
            directory=os.path.abspath(directory),
            send=tuple(path for path in map(str, options.get("send", ())) if path not in entries.templates),
            data=tuple(map(str, options.get("data", ()))),
            project=is_project,
            words=tuple(words) if is_project else (),
            snapshot=self.save_snapshot(inputs),
            fetch=tuple(map(str, options.get("fetch", ()))),
            entry_paths=_save_entry_paths(entries.paths) if entries.paths else "",
        )
        key = _archives_key(inputs.fields), tuple(words)
        self._pending.pop(key, None)
        self._pending[key] = origin
        if len(self._pending) > PENDING_MAX:
            del self._pending[next(iter(self._pending))]

    def on_accepted(self, tasks: Iterable[tuple[str, Mapping[str, Any], Sequence[str]]]) -> None:
        """Remember the origins of tasks. Each item has the id, the fields that were submitted, and the words."""
        origins = {}
        for task_id, fields, words in tasks:
            archives = _archives_key(fields)
            # With --from-json, the files are named once for all commands.
            if origin := self._pending.get((archives, tuple(words))) or self._pending.get((archives, ())):
                origins[task_id] = origin
        remember(origins)

    def save_snapshot(self, inputs: TaskInputs) -> str:
        """Remember the state of these files, and return its key."""
        files = _by_directory(inputs)
        depth = next(depth for depth in range(DEPTH_MAX, -1, -1) if _count_names(files, depth) <= NAMES_MAX)
        snapshot = FileStates(depth, _checksums(files, inputs, depth))
        key = hashlib.sha256(json.dumps(snapshot).encode()).hexdigest()[:16]
        if key != self._saved_snapshot:  # Many tasks in a row usually have the same files.
            _SNAPSHOTS.remember({key: snapshot})
            self._saved_snapshot = key
        return key


def _save_entry_paths(paths: Sequence[str]) -> str:
    key = hashlib.sha256(json.dumps(paths).encode()).hexdigest()[:16]
    _ENTRY_PATHS.remember({key: paths})
    return key


def recall_entry_paths(origin: Origin) -> list[str]:
    """The paths of the entries of an array. Empty if the entries have no files, or if the record is lost."""
    return (_ENTRY_PATHS.recall(origin.entry_paths) or []) if origin.entry_paths else []


def remember(origins: Mapping[str, Origin]) -> None:
    """Remember origins by the ids of their tasks."""
    if origins:
        _ORIGINS.remember(origins)


def recall(task_ids: Collection[str]) -> dict[str, Origin]:
    """The origins of those tasks that this user has submitted on this machine."""
    remembered = _ORIGINS.recall_many(task_ids)
    origins = {
        task_id: Origin(directory, tuple(send), tuple(data), project, tuple(words), snapshot, tuple(fetch), paths)
        for task_id, (directory, send, data, project, words, snapshot, fetch, paths) in remembered.items()
    }
    return {task_id: one for task_id, one in origins.items() if not one.entry_paths or recall_entry_paths(one)}


def changes_since(snapshot_key: str, inputs: TaskInputs) -> list[str]:
    """What differs from an earlier snapshot, such as "sim.sh" and "old.sh (removed)"."""
    remembered = _SNAPSHOTS.recall(snapshot_key)
    if remembered is None:
        return ["unknown files"]
    depth, old = remembered
    new = _checksums(_by_directory(inputs), inputs, depth)
    return [
        *(name for name in sorted(new.keys() & old.keys()) if new[name] != old[name]),
        *(f"{name} (new)" for name in sorted(new.keys() - old.keys())),
        *(f"{name} (removed)" for name in sorted(old.keys() - new.keys())),
    ]


def _archives_key(fields: Mapping[str, Any]) -> str:
    return json.dumps([fields.get(name) for name in FIELDS], sort_keys=True)


def _by_directory(inputs: TaskInputs) -> dict[tuple[str, ...], list[Member]]:
    """The files of a task, by the path of their directory in the task's directory."""
    # The names of data start at the directory that has its link.
    sets = [("", [*inputs.sent.files, *inputs.entries.files])]
    sets += [(link.rpartition("/")[0], shared.files) for link, shared in inputs.data.items()]
    found = defaultdict[tuple[str, ...], list[Member]](list)
    for parent, files in sets:
        for directory, members in groupby(files, lambda member: member.name.rpartition("/")[0]):
            found[tuple(filter(None, f"{parent}/{directory}".split("/")))] += members
    return found


def _count_names(files: Mapping[tuple[str, ...], Sequence[Member]], depth: int) -> int:
    single_files = sum(len(members) for directory, members in files.items() if len(directory) < depth)
    return single_files + len({directory[:depth] for directory in files if len(directory) >= depth})


def _checksums(files: Mapping[tuple[str, ...], Sequence[Member]], inputs: TaskInputs, depth: int) -> dict[str, int]:
    groups = defaultdict[str, list[Member]](list)
    for directory, members in files.items():
        if len(directory) >= depth:
            groups[f"{'/'.join(directory[:depth]) or '.'}/"] += members
            continue
        for member in members:
            groups["/".join((*directory, member.name.rpartition("/")[2]))].append(member)
    checksums = {
        name: zlib.crc32(name_bytes("".join([f"{it.name} {it.size} {it.mode} {it.modified_ns} " for it in members])))
        for name, members in groups.items()
    }
    if environment := inputs.fields.get("project", {}).get("environment"):
        checksums[PACKAGES] = zlib.crc32(environment.encode())
    return checksums
