"""The rules for merging two versions of a task, written by leaders that did not know of each other.

Each part of a task has its own rule. Attempts are matched by their token, and the more advanced version wins. A request
to cancel is kept if either version has it. Of two results the higher rank wins, and then the later commit. So versions
can be merged in any order, and repeatedly, with the same result: the merge is a CRDT join. (Shapiro, Preguiça, Baquero,
Zawirski: "Conflict-free Replicated Data Types", SSS 2011.)
"""

from __future__ import annotations

from msgspec.structs import replace

from taskd.core.tasks.bounds import encode_record
from taskd.core.tasks.checkpoints import join_copies, join_origins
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


def join(mine: TaskRow, theirs: TaskRow, commit_id: CommitId) -> TaskRow:
    """Merge two rows of one task into a row of the commit `commit_id`.

    Raises:
        msgspec.DecodeError: One of the rows is damaged.
    """
    my_record = decode_record(mine.record)
    their_record = decode_record(theirs.record)
    attempts = _join_attempts(my_record.attempts, their_record.attempts)
    accepted = min(
        (commit_id for commit_id in (my_record.accepted, their_record.accepted) if commit_id is not None),
        key=CommitId.rank,
        default=None,
    )
    cancel_wanted = my_record.cancel_wanted or their_record.cancel_wanted
    finished_versions = [
        (row, record) for row, record in ((mine, my_record), (theirs, their_record)) if TaskState(row.state).is_final
    ]
    if finished_versions:
        row, winner = max(finished_versions, key=lambda version: _decision_rank(*version))
        attempts = _closed_but(attempts, None)
        if winner.attempts:  # The attempt whose outcome is the task's result must be last in the list.
            token = _token(winner.attempts[-1])
            attempts.sort(key=lambda attempt: (_token(attempt) == token, _token(attempt)))
        record = Record(attempts, cancel_wanted, 0.0, winner.reason, accepted, winner.decided, winner.reason_code)
        state = row.state
        finished_s = row.finished_s
    else:
        still_open = [attempt for attempt in attempts if _may_stay_open(attempt, attempts)]
        current = max(still_open, key=lambda attempt: (attempt.term.rank(), attempt.lsn), default=None)
        attempts = _closed_but(attempts, current)
        attempts.sort(key=lambda attempt: (attempt is current, _token(attempt)))
        due_utc = max(my_record.due_utc, their_record.due_utc) if current is None else 0.0
        record = Record(attempts, cancel_wanted, due_utc, "", accepted, decided=None)
        state = int(_open_state(record, current, max(mine.state, theirs.state)))
        finished_s = 0.0
    record.cancelled_by = max(my_record.cancelled_by, their_record.cancelled_by)
    record.runs_alone = my_record.runs_alone or their_record.runs_alone
    record.memory_bytes = max(my_record.memory_bytes, their_record.memory_bytes)
    changed_s = max(mine.changed_s, theirs.changed_s)
    retried_as = max(mine.retried_as, theirs.retried_as)
    base = _row_with_valid_spec(mine, theirs)
    joined = replace(base, state=state, changed_s=changed_s, finished_s=finished_s, retried_as=retried_as)
    notability = max(mine.notability, theirs.notability)
    return replace(joined, record=encode_record(record), notability=notability).at(commit_id)


def _row_with_valid_spec(mine: TaskRow, theirs: TaskRow) -> TaskRow:
    """Choose the row whose spec the merged task keeps: ours, unless the rows have different Slurm job numbers.

    If two leaders have accepted one job, each has given it a number. The client asked the second leader because the
    first one did not answer, so the user knows the later number.
    """
    if mine.job_number == theirs.job_number or mine.owner != theirs.owner:
        return mine
    return max(mine, theirs, key=lambda row: (row.submitted_s, row.job_number))


def _may_stay_open(attempt: Attempt, attempts: list[Attempt]) -> bool:
    """Whether an attempt is open, and may remain so after the merge.

    An attempt that was declared lost and then taken back (adopted) may not, if a leader has handed out a later one.
    """
    is_void = attempt.adoptions > 0 and any(other.number > attempt.number for other in attempts)
    return attempt.outcome is None and not is_void


def _open_state(record: Record, current: Attempt | None, further: int) -> TaskState:
    """The state of a merged task that has not ended.

    `current` is its open attempt, if any, and `further` the more advanced of the states of its two versions.
    """
    if current is not None:
        if record.cancel_wanted:
            return TaskState.CANCELLING
        return TaskState.RUNNING if current.started_utc else TaskState.ASSIGNED
    if record.due_utc:
        return TaskState.RETRYING if record.attempts else TaskState.SCHEDULED
    # Without attempts, one version may still wait for other tasks, or the task is an array.
    return TaskState.QUEUED if record.attempts else TaskState(further)


def _decision_rank(row: TaskRow, record: Record) -> tuple[object, ...]:
    """A sort key for the results of a task: success beats failure, cancellation and expiry; then the later commit
    wins."""
    decided = record.decided or _NEVER
    # The last three fields only break ties, to make the order total.
    return _RANK[TaskState(row.state)], decided.rank(), row.state, row.finished_s, record.reason


def _token(attempt: Attempt) -> _Token:
    """The identity of an attempt, which is the same in all its versions."""
    return attempt.number, attempt.term.rank(), attempt.lsn


def _join_attempts(ours: list[Attempt], theirs: list[Attempt]) -> list[Attempt]:
    joined: dict[_Token, Attempt] = {}
    for attempt in (*ours, *theirs):
        token = _token(attempt)
        known = joined.get(token)
        joined[token] = attempt if known is None else _join_attempt(known, attempt)
    return [joined[token] for token in sorted(joined)]


def _join_attempt(one: Attempt, other: Attempt) -> Attempt:
    """Merge two versions of one attempt: take the more advanced one, and add what only the other one knows."""
    return replace(
        max(one, other, key=_progress),
        worker=max(one.worker, other.worker),
        dispatched_utc=max(one.dispatched_utc, other.dispatched_utc),
        started_utc=max(one.started_utc, other.started_utc),
        signature=max(one.signature, other.signature),
        origin=join_origins(one.origin, other.origin),
        copies=join_copies((*one.copies, *other.copies)),
        has_run_long=one.has_run_long or other.has_run_long,
        stopped_because=max(one.stopped_because, other.stopped_because),
    )


def _progress(attempt: Attempt) -> tuple[object, ...]:
    """A sort key for versions of an attempt: open, lost, adopted, lost again, and so on. Any other outcome comes from
    the worker, and ranks above all of these."""
    outcome = attempt.outcome
    has_ended = outcome not in (None, Outcome.LOST)
    end = () if outcome is None else (-int(outcome), attempt.ended_utc, attempt.report, attempt.reason)
    return has_ended, attempt.adoptions, end


def _closed_but(attempts: list[Attempt], current: Attempt | None) -> list[Attempt]:
    """Return the attempts, with all open attempts except `current` marked as lost.

    The new values depend only on what every version of an attempt has, so the order of merges does not matter.
    """

    def closed(attempt: Attempt) -> Attempt:
        if attempt.outcome is not None or attempt is current:
            return attempt
        return replace(
            attempt,
            ended_utc=attempt.dispatched_utc,
            outcome=Outcome.LOST,
            report=b"",
            reason=RAN_TWICE,
            is_surplus=True,
        )

    return [closed(attempt) for attempt in attempts]
