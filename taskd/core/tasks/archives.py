"""Determines which file store archives a task's row references, and how much each is needed.

For snapshots, see checkpoints.py.
"""

import re
from dataclasses import dataclass, field
from typing import Literal

from msgspec import Struct

from taskd.core.tasks.checkpoints import latest_result_files, resume_state, snapshot_output_archive
from taskd.core.tasks.spec import (
    SUCCEEDED,
    ResumeState,
    TaskSpec,
    decode_record,
    decode_report,
    decode_spec,
    input_archives,
)
from taskd.protocol.messages import DirectorySnapshot, TaskRow
from taskd.util.formats.limits import ARCHIVE_NAME_PATTERN

_ARCHIVE_NAME = re.compile(ARCHIVE_NAME_PATTERN.encode())

# "cleaned": by `taskd clean`. "evicted": to free space. "purged": its task is no longer listed.
DeletionReason = Literal["cleaned", "evicted", "purged"]


class Deletion(Struct, frozen=True, array_like=True):
    """Why and when a scheduler deleted an archive that a listed task may still reference."""

    reason: DeletionReason
    at_utc: float


# The requested archives that are not in the store. None: no deletion was recorded.
AbsentArchives = dict[str, Deletion | None]


@dataclass(slots=True)
class ReferencedArchives:
    """The archives that one task references."""

    needed: set[str]  # its inputs, output and results
    latest_snapshots: list[DirectorySnapshot] = field(default_factory=list)  # what its next attempt would start from
    # From all snapshots; older ones are evicted when the store is full.
    evictable: set[str] = field(default_factory=set)
    superseded: set[str] = field(default_factory=set)  # inherited by a retry, but no longer needed

    @property
    def latest_snapshot_archives(self) -> set[str]:
        """The archives of the snapshots that the task's next attempt would start from."""
        return {name for snapshot in self.latest_snapshots for name in snapshot.archives}

    @property
    def retained(self) -> set[str]:
        """All archives that are retained in the store because of this task."""
        return self.needed | self.latest_snapshot_archives | self.evictable


def referenced_archives(row: TaskRow) -> ReferencedArchives:
    """Return the archives that a task references, grouped by how much it needs them.

    A regular task needs every archive that its row mentions. The row of a `resume` task also mentions the archives of
    outdated snapshots, so it has to be decoded.
    """
    if b"resume" not in row.spec or not (spec := decode_spec(row.spec)).resumes:  # The first test is much faster.
        return ReferencedArchives(find_archive_names(row.spec, row.record))
    record = decode_record(row.record)
    referenced = ReferencedArchives(set(input_archives(spec)))
    referenced.needed.update(filter(None, map(snapshot_output_archive, record.attempts)))
    if (files := latest_result_files(record.attempts)) is not None:
        referenced.needed.add(files.name)
    if row.state != SUCCEEDED:
        states = [resume_state(row.id, spec, record)] if spec.array is None else inherited_states(spec)
        for state in states:
            referenced.evictable |= state.archives
            referenced.latest_snapshots += (
                saved.snapshot for saved in (state.newest, state.fallback) if saved is not None
            )
    if row.state < SUCCEEDED:
        for attempt in record.attempts:
            if attempt.is_presumed_lost and attempt.snapshots:  # An adoption would make this the latest snapshot again.
                referenced.evictable.update(attempt.snapshots[-1].archives)
    if spec.files is not None and spec.files.inherited is not None:
        referenced.superseded = spec.files.inherited.archives - referenced.latest_snapshot_archives
    return referenced


def output_archives(row: TaskRow) -> set[str]:
    """Return the archives that hold the result files and stored output of all of a task's attempts."""
    attempts = decode_record(row.record).attempts
    results = {files.name for attempt in attempts if (files := decode_report(attempt.report).files) is not None}
    return results | set(filter(None, map(snapshot_output_archive, attempts)))


def inherited_states(spec: TaskSpec) -> list[ResumeState]:
    """Return the saved states that a `resume` retry inherited from the original task.

    A single task has at most one such state, and an array at most one per array task.
    """
    if spec.array is not None:
        return list(spec.array.inherited.values())
    return [spec.files.inherited] if spec.files is not None and spec.files.inherited is not None else []


def find_archive_names(*values: bytes) -> set[str]:
    """Search encoded values for anything that looks like an archive name.

    Reading known fields would not be enough, because Python function calls reference archives inside their params.
    """
    return {match.decode() for value in values for match in _ARCHIVE_NAME.findall(value)}
