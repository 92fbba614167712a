"""Which archives of the file store the row of a task names, and for what.

A *copy* is a checkpoint of the directory of a task with `resume` (see checkpoints.py).
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Literal

from msgspec import Struct

from taskd.core.tasks.checkpoints import copied_output, newest_files, resume_state
from taskd.core.tasks.spec import (
    SUCCEEDED,
    ResumeState,
    TaskSpec,
    decode_record,
    decode_report,
    decode_spec,
    sent_archives,
)
from taskd.protocol.messages import CheckpointCopy, TaskRow
from taskd.util.formats.limits import ARCHIVE_NAME_PATTERN

_NAMES = re.compile(ARCHIVE_NAME_PATTERN.encode())

# "cleaned": by `taskd clean`. "evicted": the room was needed. "purged": its old task is no longer listed.
DeletionReason = Literal["cleaned", "evicted", "purged"]


class Deletion(Struct, frozen=True, array_like=True):
    """Why and when a scheduler has deleted an archive that a listed task may name."""

    reason: DeletionReason
    at_utc: float


# The archives that are not stored, of those that were looked for. None: no deletion is recorded.
AbsentArchives = dict[str, Deletion | None]


@dataclass(slots=True)
class NamedArchives:
    """The archives that one task names."""

    needed: set[str]  # its inputs, output and results
    newest: list[CheckpointCopy] = field(default_factory=list)  # the copies from which its next attempt would start
    spare: set[str] = field(default_factory=set)  # of all copies. Older copies give way when the store is full.
    superseded: set[str] = field(default_factory=set)  # those that a retry has inherited, and no longer needs

    @property
    def of_newest(self) -> set[str]:
        """The archives of the copies from which the task's next attempt would start."""
        return {name for copy in self.newest for name in copy.archives}

    @property
    def kept(self) -> set[str]:
        """All archives that stay in the store because of this task."""
        return self.needed | self.of_newest | self.spare


def archives_of_task(row: TaskRow) -> NamedArchives:
    """The archives that a task refers to, grouped by how much it needs them.

    An ordinary task needs every archive that its row names. The row of a task with `resume` also names the archives of
    outdated copies, so that row has to be decoded.
    """
    if b"resume" not in row.spec or not (spec := decode_spec(row.spec)).resumes:  # The first test is much quicker.
        return NamedArchives(names_in(row.spec, row.record))
    record = decode_record(row.record)
    named = NamedArchives(set(sent_archives(spec)))
    named.needed.update(filter(None, map(copied_output, record.attempts)))
    if (files := newest_files(record.attempts)) is not None:
        named.needed.add(files.name)
    if row.state != SUCCEEDED:
        states = [resume_state(row.id, spec, record)] if spec.array is None else inherited_states(spec)
        for state in states:
            named.spare |= state.archives
            named.newest += (kept.copy for kept in (state.newest, state.fallback) if kept is not None)
    if row.state < SUCCEEDED:
        for attempt in record.attempts:
            if attempt.is_presumed_lost and attempt.copies:  # An adoption would make this the newest snapshot again.
                named.spare.update(attempt.copies[-1].archives)
    if spec.files is not None and spec.files.inherited is not None:
        named.superseded = spec.files.inherited.archives - named.of_newest
    return named


def made_archives(row: TaskRow) -> set[str]:
    """The archives with the returned files and the copied output of all attempts of a task."""
    attempts = decode_record(row.record).attempts
    returned = {files.name for attempt in attempts if (files := decode_report(attempt.report).files) is not None}
    return returned | set(filter(None, map(copied_output, attempts)))


def inherited_states(spec: TaskSpec) -> list[ResumeState]:
    """The saved states that a retry with `resume` has taken over from the original task.

    A single task has at most one such state, and an array at most one for each entry.
    """
    if spec.array is not None:
        return list(spec.array.inherited.values())
    return [spec.files.inherited] if spec.files is not None and spec.files.inherited is not None else []


def names_in(*values: bytes) -> set[str]:
    """Search these encoded values for anything that looks like the name of an archive.

    Reading known fields would not be enough, because calls of Python functions name archives inside their params.
    """
    return {found.decode() for value in values for found in _NAMES.findall(value)}
