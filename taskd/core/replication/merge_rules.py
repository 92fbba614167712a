"""The join of two versions of one task, made by leaders that did not know of each other.

A task is a product of parts, and each part has a join of its own: attempts by their token, further along wins; the wish
to cancel, or; the decision, the greatest by rank and then by the commit that made it. So histories can be joined in any
order, and again, with the same result. (Shapiro, Preguiça, Baquero, Zawirski: "Conflict-free Replicated Data Types",
SSS 2011.)
"""

from __future__ import annotations

from msgspec.structs import replace

from taskd.core.tasks.spec import RAN_TWICE, Attempt, Outcome, Record, TaskState, decode_record, encode
from taskd.protocol.messages import CommitId, TaskRow, Term

_RANK = {
    TaskState.EXPIRED: 1, TaskState.CANCELLED: 2, TaskState.FAILED: 3, TaskState.TIMED_OUT: 3, TaskState.SUCCEEDED: 4,
}  # fmt: skip
_NEVER = CommitId(Term(0, 0, 0), 0)

_Token = tuple[int, tuple[int, int, int], int]


def join(mine: TaskRow, theirs: TaskRow, commit_id: CommitId) -> TaskRow:
    """What two rows of one task come to, as changed by the commit `commit_id`. Raises msgspec.DecodeError where one is
    damaged."""
    one = decode_record(mine.record)
    other = decode_record(theirs.record)
    attempts = _join_attempts(one.attempts, other.attempts)
    accepted = min(
        (commit_id for commit_id in (one.accepted, other.accepted) if commit_id is not None),
        key=CommitId.rank,
        default=None,
    )
    cancel_wanted = one.cancel_wanted or other.cancel_wanted
    final = [(row, record) for row, record in ((mine, one), (theirs, other)) if TaskState(row.state).is_final]
    if final:
        row, winner = max(final, key=lambda it: _decision_rank(*it))
        attempts = _closed_but(attempts, None)
        if winner.attempts:  # The one that speaks for the task is the last.
            token = _token(winner.attempts[-1])
            attempts.sort(key=lambda attempt: (_token(attempt) == token, _token(attempt)))
        record = Record(attempts, cancel_wanted, 0.0, winner.reason, accepted, winner.decided)
        state = row.state
        finished_s = row.finished_s
    else:
        still_open = [attempt for attempt in attempts if attempt.outcome is None]
        current = max(still_open, key=lambda attempt: (attempt.term.rank(), attempt.lsn), default=None)
        attempts = _closed_but(attempts, current)
        attempts.sort(key=lambda attempt: (attempt is current, _token(attempt)))
        due_s = max(one.due_s, other.due_s) if current is None else 0.0
        record = Record(attempts, cancel_wanted, due_s, "", accepted, None)
        state = int(_open_state(record, current, max(mine.state, theirs.state)))
        finished_s = 0.0
    changed_s = max(mine.changed_s, theirs.changed_s)
    retried_as = max(mine.retried_as, theirs.retried_as)
    base = _with_valid_number(mine, theirs)
    joined = replace(base, state=state, changed_s=changed_s, finished_s=finished_s, retried_as=retried_as)
    return replace(joined, record=encode(record)).at(commit_id)


def _with_valid_number(mine: TaskRow, theirs: TaskRow) -> TaskRow:
    """The row whose spec is kept. If two leaders have accepted one Slurm job, each has given it a number. The client
    asked the second leader because the first one did not answer, so the user knows the later number."""
    if mine.job_number == theirs.job_number or mine.owner != theirs.owner:
        return mine
    return max(mine, theirs, key=lambda row: (row.submitted_s, row.job_number))


def _open_state(record: Record, current: Attempt | None, further: int) -> TaskState:
    if current is not None:
        if record.cancel_wanted:
            return TaskState.CANCELLING
        return TaskState.RUNNING if current.started_s else TaskState.ASSIGNED
    if record.due_s:
        return TaskState.RETRYING if record.attempts else TaskState.SCHEDULED
    # Neither has an attempt: one may wait for other tasks still, or both are arrays.
    return TaskState.QUEUED if record.attempts else TaskState(further)


def _decision_rank(row: TaskRow, record: Record) -> tuple[object, ...]:
    decided = record.decided or _NEVER
    # The rest makes the order total where nothing else tells two decisions apart.
    return _RANK[TaskState(row.state)], decided.rank(), row.state, row.finished_s, record.reason


def _token(attempt: Attempt) -> _Token:
    return attempt.number, attempt.term.rank(), attempt.lsn


def _join_attempts(ours: list[Attempt], theirs: list[Attempt]) -> list[Attempt]:
    joined: dict[_Token, Attempt] = {}
    for attempt in (*ours, *theirs):
        token = _token(attempt)
        known = joined.get(token)
        joined[token] = attempt if known is None else _join_attempt(known, attempt)
    return [joined[token] for token in sorted(joined)]


def _join_attempt(one: Attempt, other: Attempt) -> Attempt:
    return replace(
        max(one, other, key=_progress),
        worker=max(one.worker, other.worker),
        dispatched_s=max(one.dispatched_s, other.dispatched_s),
        started_s=max(one.started_s, other.started_s),
        seal=max(one.seal, other.seal),
    )


def _progress(attempt: Attempt) -> tuple[object, ...]:
    """How far an attempt is: what its worker said of its end counts above what a leader assumed."""
    outcome = attempt.outcome
    if outcome is None:
        return 0, 0, 0.0, b"", ""
    stage = 1 if outcome is Outcome.LOST else 2
    return stage, -int(outcome), attempt.ended_s, attempt.report, attempt.reason


def _closed_but(attempts: list[Attempt], current: Attempt | None) -> list[Attempt]:
    """The attempts, all open ones but `current` given up. All that is written is known in every version of them, so
    that it does not matter in which join it is done."""
    return [
        attempt
        if attempt.outcome is not None or attempt is current
        else replace(attempt, ended_s=attempt.dispatched_s, outcome=Outcome.LOST, report=b"", reason=RAN_TWICE)
        for attempt in attempts
    ]
