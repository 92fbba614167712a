"""Which finished tasks are notable, and so stay listed for a year instead of `finished_age_max`.

The row of a task has this as a mark, `notability`. The mark of an array stands for its entries. See
docs/decisions/0113-retention-and-eviction.md.
"""

from __future__ import annotations

from msgspec import Struct

from taskd.core.tasks.spec import Attempt, Record, TaskSpec, decode_report
from taskd.protocol.messages import CommitId, Term

HISTORY_S = 365 * 86_400.0
HISTORY_ROWS_MAX = 100_000  # for each owner
NOTABLE_RUN_S = 60.0
# The values of `TaskRow.notability`. If an owner has too many notable tasks, those with files stay.
ORDINARY = 0
WITHOUT_FILES = 1
HAS_FILES = 2


class NotableRow(Struct, frozen=True, array_like=True, gc=False):
    """The columns of a TaskRow that decide how long it stays notable."""

    id: bytes
    owner: str
    finished_s: float
    epoch: int
    node_id: int
    boot: int
    lsn: int

    @property
    def commit_id(self) -> CommitId:
        return CommitId(Term(self.epoch, self.node_id, self.boot), self.lsn)


def notability_of(spec: TaskSpec, record: Record, finished_s: float) -> int:
    """Classify a task that has ended at the UTC time `finished_s`: HAS_FILES, WITHOUT_FILES or ORDINARY.

    Only commands and arrays can be notable: by producing files, by running long, or by having a name to fetch files by.
    """
    if spec.is_from_schedule:
        return ORDINARY
    if spec.array is not None:
        run_s = finished_s - max(spec.submitted_s, spec.not_before_utc)
    elif spec.type != "command":
        return ORDINARY
    elif any(_has_files(spec, attempt) for attempt in record.attempts):
        return HAS_FILES
    else:
        run_s = sum(attempt.ended_utc - attempt.started_utc for attempt in record.attempts if attempt.started_utc)
    # If this task were purged, `taskd fetch NAME` would silently get the files of an older task with its name.
    is_fetched_by_name = bool(spec.name) and spec.returns_files
    return WITHOUT_FILES if run_s >= NOTABLE_RUN_S or is_fetched_by_name else ORDINARY


def _has_files(spec: TaskSpec, attempt: Attempt) -> bool:
    """Whether an attempt has returned or left files, or may have repaired those of another task."""
    report = decode_report(attempt.report)
    if spec.exec_of is not None and spec.exec_of.fence:
        return not report.has_changed_no_file
    has_returned = report.files is not None and report.files.count > 0
    has_left = report.left is not None and report.left.count > 0
    return has_returned or has_left or bool(attempt.copies)
