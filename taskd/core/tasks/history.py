"""Decides which finished tasks are retained for a year instead of `finished_age_max`.

The retention mark is stored in the row's `notability` column. An array's mark also covers its tasks. See
docs/decisions/0113-retention-and-eviction.md.
"""

from msgspec import Struct

from taskd.core.tasks.spec import FAILED_STATES, NOTIFY, Attempt, Record, TaskSpec, decode_report
from taskd.protocol.messages import CommitId, Term

HISTORY_S = 365 * 86_400.0
HISTORY_ROWS_MAX = 100_000  # per owner
RETAINED_RUN_S = 60.0
# Values of `TaskRow.notability`. They are stored: never reuse one.
NOT_RETAINED = 0
WITHOUT_FILES = 1
HAS_FILES = 2
FAILED_CALL = 3  # also a task that a failed call cancelled
# If an owner has too many retained tasks, those with an earlier mark take precedence.
MARK_PRECEDENCE = (HAS_FILES, WITHOUT_FILES, FAILED_CALL)

_NOT_CALLS = frozenset({"command", "python", NOTIFY})


class RetainedRow(Struct, frozen=True, array_like=True, gc=False):
    """The TaskRow columns that determine how long a task is retained."""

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


def is_failed_call(spec: TaskSpec, state: int) -> bool:
    """Whether this is a call, or an array of calls, whose work is undone until somebody retries it."""
    return state in FAILED_STATES and spec.type not in _NOT_CALLS


def stronger_mark(one: int, other: int) -> int:
    """Return the retention mark that takes precedence."""
    return next((mark for mark in MARK_PRECEDENCE if mark in (one, other)), NOT_RETAINED)


def compute_retention_mark(spec: TaskSpec, record: Record, state: int, finished_s: float) -> int:
    """Return the retention mark of a task that reached the final `state` at the UTC time `finished_s`.

    Commands and arrays are retained for producing files, running long, or having a name to fetch files by. Calls are
    retained for failing.
    """
    if spec.is_from_schedule:
        return NOT_RETAINED
    if spec.array is not None:
        run_s = finished_s - max(spec.submitted_s, spec.not_before_utc)
    elif spec.type != "command":
        return FAILED_CALL if is_failed_call(spec, state) else NOT_RETAINED
    elif any(_has_files(spec, attempt) for attempt in record.attempts):
        return HAS_FILES
    else:
        run_s = sum(attempt.ended_utc - attempt.started_utc for attempt in record.attempts if attempt.started_utc)
    # If this task were purged, `taskd fetch NAME` would silently get the files of an older task with that name.
    is_fetched_by_name = bool(spec.name) and spec.returns_files
    if run_s >= RETAINED_RUN_S or is_fetched_by_name:
        return WITHOUT_FILES
    return FAILED_CALL if is_failed_call(spec, state) else NOT_RETAINED


def _has_files(spec: TaskSpec, attempt: Attempt) -> bool:
    """Whether an attempt produced files, which makes its task worth retaining longer.

    Results, leftover files and snapshots count. So does a `taskd exec` session that may have changed another task's
    files.
    """
    report = decode_report(attempt.report)
    if spec.exec_of is not None and spec.exec_of.fence:
        return not report.has_no_file_changes
    has_result_files = report.files is not None and report.files.count > 0
    has_leftover = report.leftover is not None and report.leftover.count > 0
    return has_result_files or has_leftover or bool(attempt.snapshots)
