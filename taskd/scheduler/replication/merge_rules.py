"""Rules for merging two versions of a task that were written concurrently by different leaders.

Each part of a task has its own rule. Attempts are matched by token, and the more advanced version wins. A cancel
request is kept if either version has it. Between two results, the higher rank wins, then the later commit. The merge is
therefore commutative, associative and idempotent: a CRDT join. (Shapiro, Preguiça, Baquero, Zawirski: "Conflict-free
Replicated Data Types", SSS 2011.)

Attempts are totally ordered, and only the last may stay active, even if it has actually finished. Rows cannot show
which processes are alive, so this choice is provisional; leader/adoption.py corrects it.
"""

from math import inf

from msgspec.structs import replace

from taskd.core.tasks.checkpoints import merge_origins, merge_snapshots
from taskd.core.tasks.history import stronger_mark
from taskd.core.tasks.size_limits import encode_record
from taskd.core.tasks.spec import RAN_TWICE, Attempt, Outcome, Record, TaskState, decode_record
from taskd.protocol.messages import CommitId, TaskRow, Term

_RANK = {
    TaskState.EXPIRED: 1,
    TaskState.CANCELLED: 2,
    TaskState.FAILED: 3,
    TaskState.TIMED_OUT: 3,
    TaskState.SUCCEEDED: 4,
}
_NEVER = CommitId(Term(0, 0, 0), 0)

_Token = tuple[int, tuple[int, int, int], int]


def merge_rows(mine: TaskRow, theirs: TaskRow, commit_id: CommitId) -> TaskRow:
    """Merge two versions of a task's row that different leaders wrote concurrently, as a row at `commit_id`.

    The attempts are combined. A finished version beats an unfinished one, and at most the last attempt stays active.

    Raises:
        msgspec.DecodeError: One of the rows is corrupt.
    """
    my_record = decode_record(mine.record)
    their_record = decode_record(theirs.record)
    attempts = _merge_attempts(my_record.attempts, their_record.attempts)
    accepted = min(
        (commit_id for commit_id in (my_record.accepted, their_record.accepted) if commit_id is not None),
        key=CommitId.rank,
        default=None,
    )
    cancel_requested = my_record.cancel_requested or their_record.cancel_requested
    versions = ((mine, my_record), (theirs, their_record))
    finished_versions = [(row, record) for row, record in versions if TaskState(row.state).is_final]
    if finished_versions:
        row, winner = max(finished_versions, key=lambda version: _decision_rank(*version))
        attempts = _with_result_last(list(map(_close_as_lost, attempts)), TaskState(row.state), winner)
        record = Record(attempts, cancel_requested, 0.0, winner.reason, accepted, winner.decided, winner.reason_code)
        record.is_skipped = winner.is_skipped
        state = row.state
        finished_s = row.finished_s
    else:
        attempts[:-1] = map(_close_as_lost, attempts[:-1])
        row, latest = max(versions, key=lambda version: _wait_rank(*version))
        record = Record(attempts, cancel_requested, latest.due_utc, "", accepted, decided=None)
        state = int(_unfinished_state(record, row.state if attempts else max(mine.state, theirs.state)))
        finished_s = 0.0
    record.cancelled_by = max(my_record.cancelled_by, their_record.cancelled_by)
    record.runs_alone = my_record.runs_alone or their_record.runs_alone
    record.memory_bytes = max(my_record.memory_bytes, their_record.memory_bytes)
    changed_s = max(mine.changed_s, theirs.changed_s)
    retried_as = max(mine.retried_as, theirs.retried_as)
    base = _row_with_valid_spec(mine, theirs)
    merged = replace(base, state=state, changed_s=changed_s, finished_s=finished_s, retried_as=retried_as)
    notability = stronger_mark(mine.notability, theirs.notability)
    return replace(merged, record=encode_record(record), notability=notability).with_commit_id(commit_id)


def _row_with_valid_spec(mine: TaskRow, theirs: TaskRow) -> TaskRow:
    """Choose the row whose spec the merged task keeps: ours, unless the rows have different Slurm job numbers.

    If two leaders accepted the same job, each assigned it a number. The client only tried the second leader because the
    first did not respond, so the user knows the later number.
    """
    if mine.job_number == theirs.job_number or mine.owner != theirs.owner:
        return mine
    return max(mine, theirs, key=lambda row: (row.submitted_s, row.job_number))


def _with_result_last(attempts: list[Attempt], state: TaskState, winner: Record) -> list[Attempt]:
    """Move the attempt that holds the result of a finished task to the end of the list."""
    if not attempts:
        return attempts
    if state in (TaskState.CANCELLED, TaskState.EXPIRED) or not winner.attempts:
        # No attempt decided this, and the winner's last one may come from an earlier merge.
        result = max(attempts, key=lambda attempt: (not attempt.is_surplus, _precedence(attempt)))
    else:
        result = winner.attempts[-1]
    return sorted(attempts, key=lambda attempt: _token(attempt) == _token(result))


def _wait_rank(row: TaskRow, record: Record) -> tuple[object, ...]:
    """Sort key that picks which of two unfinished versions of a task supplies the merged state and due time.

    The version with the later attempt wins, so a backoff or deferral counts only if it follows the current attempt.
    """
    return max(map(_precedence, record.attempts), default=()), row.state == TaskState.DEFERRED, record.due_utc


def _unfinished_state(record: Record, furthest_state: int) -> TaskState:
    """Return the state of an unfinished merged task. `furthest_state` is the more advanced of its two versions."""
    if (current := record.active_attempt) is not None:
        if record.cancel_requested:
            return TaskState.CANCELLING
        return TaskState.RUNNING if current.started_utc else TaskState.ASSIGNED
    if furthest_state == TaskState.DEFERRED:
        return TaskState.DEFERRED
    if record.due_utc:
        return TaskState.RETRYING if record.attempts else TaskState.SCHEDULED
    # With no attempts, one version may still be waiting on dependencies, or the task is an array.
    return TaskState.QUEUED if record.attempts else TaskState(furthest_state)


def _decision_rank(row: TaskRow, record: Record) -> tuple[object, ...]:
    """Sort key for task results: success beats failure, cancellation and expiry; then the later commit wins."""
    decided = record.decided or _NEVER
    # The last three fields only break ties, to make the order total.
    return _RANK[TaskState(row.state)], decided.rank(), row.state, row.finished_s, record.reason


def _token(attempt: Attempt) -> _Token:
    """Return an attempt's identity, which is the same in all its versions."""
    return attempt.number, attempt.term.rank(), attempt.lsn


def _precedence(attempt: Attempt) -> tuple[object, ...]:
    """A sort key that puts the current attempt last. It never decreases from one version of an attempt to the next."""
    return attempt.generation, _token(attempt)


def _merge_attempts(ours: list[Attempt], theirs: list[Attempt]) -> list[Attempt]:
    """Return the union of two schedulers' attempts of one task, merging those in both, sorted by precedence."""
    merged: dict[_Token, Attempt] = {}
    for attempt in (*ours, *theirs):
        token = _token(attempt)
        existing = merged.get(token)
        merged[token] = attempt if existing is None else _merge_attempt(existing, attempt)
    return sorted(merged.values(), key=_precedence)


def _merge_attempt(one: Attempt, other: Attempt) -> Attempt:
    """Merge two schedulers' records of one attempt: take the more advanced, and add what only the other knows."""
    furthest = max(one, other, key=_progress)
    dispatched_utc = max(one.dispatched_utc, other.dispatched_utc)
    return replace(
        furthest,
        worker=max(one.worker, other.worker),
        dispatched_utc=dispatched_utc,
        ended_utc=dispatched_utc if _is_closed_by_merge(furthest) else furthest.ended_utc,
        started_utc=max(one.started_utc, other.started_utc),
        signature=max(one.signature, other.signature),
        origin=merge_origins(one.origin, other.origin),
        snapshots=merge_snapshots((*one.snapshots, *other.snapshots)),
        has_run_long=one.has_run_long or other.has_run_long,
        preemption_reason=max(one.preemption_reason, other.preemption_reason),
        reserved=max(one.reserved, other.reserved),
        snapshot_work_s=max(one.snapshot_work_s, other.snapshot_work_s),
        generation=max(one.generation, other.generation),
    )


def _progress(attempt: Attempt) -> tuple[object, ...]:
    """Sort key for versions of one attempt; the more advanced sorts last.

    An outcome that the worker reported always wins. Otherwise the higher generation does (adoption raises it), and
    within a generation: active < closed by a merge < lost.
    """
    outcome = attempt.outcome
    if outcome is None:
        return attempt.generation, 0
    if _is_closed_by_merge(attempt):
        return attempt.generation, 1
    generation = attempt.generation if outcome is Outcome.LOST else inf
    return generation, 2, -int(outcome), attempt.ended_utc, attempt.report, attempt.reason


def _close_as_lost(attempt: Attempt) -> Attempt:
    """Mark an attempt that a merge superseded as lost, unless it has already finished.

    The values do not depend on the order of merges, so all schedulers converge.
    """
    if attempt.outcome is not None:
        return attempt
    return replace(
        attempt, ended_utc=attempt.dispatched_utc, outcome=Outcome.LOST, report=b"", reason=RAN_TWICE, is_surplus=True
    )


def _is_closed_by_merge(attempt: Attempt) -> bool:
    return attempt.is_presumed_lost and attempt.reason == RAN_TWICE and attempt.ended_utc == attempt.dispatched_utc
