"""Helpers to decode task rows and check that one version of a row subsumes another."""

from functools import lru_cache

from taskd.core.tasks.arrays import is_array
from taskd.core.tasks.spec import (
    REJECTIONS_KEPT,
    Attempt,
    Outcome,
    Record,
    TaskSpec,
    TaskState,
    decode_record,
    decode_spec,
)
from taskd.protocol.messages import AttemptKey, TaskRow, Term

_S = TaskState
# PROTOCOL.md: succeeded > failed > cancelled > skipped. Timed out ranks as failed, and expired as skipped.
RANK = {_S.SUCCEEDED: 4, _S.FAILED: 3, _S.TIMED_OUT: 3, _S.CANCELLED: 2, _S.EXPIRED: 1}
OPEN = (_S.ASSIGNED, _S.RUNNING, _S.CANCELLING)

Token = tuple[int, Term, int]

# For a missing program or a 503, one leader may decide to move on while another decides to fail.
_DIFFERENT_VERDICTS = ((Outcome.RETURNED, Outcome.SPAWN_FAILED), (Outcome.UNAVAILABLE, Outcome.EXCEPTION))


@lru_cache(maxsize=4096)
def record_of(encoded: bytes) -> Record:
    """Decode a record. The result is cached and must not be modified."""
    return decode_record(encoded)


@lru_cache(maxsize=1024)
def spec_of(encoded: bytes) -> TaskSpec:
    return decode_spec(encoded)


def token_of(attempt: Attempt) -> Token:
    """Return the attempt's identity within its task."""
    return (attempt.number, attempt.term, attempt.lsn)


def key_of(row: TaskRow, attempt: Attempt) -> AttemptKey:
    return attempt.key(row.id)


def rank(state: int) -> int:
    """Return the merge precedence of a final state, or 0 for an unfinished one."""
    return RANK.get(TaskState(state), 0)


def is_final(row: TaskRow) -> bool:
    return row.state >= TaskState.SUCCEEDED


def missing_in(newer: TaskRow, older: TaskRow) -> str:
    """Describe information in `older` that is missing from `newer`, or return ""."""
    if older.retried_as > newer.retried_as:
        return "that it was retried"
    if newer.state == _S.WAITING != older.state:
        return "that it no longer waits for dependencies"
    if newer.record is older.record or newer.record == older.record:
        is_same = older.state in (newer.state, _S.WAITING)
        is_deferred = (older.state, newer.state) == (_S.QUEUED, _S.DEFERRED)  # Deferred by the other leader.
        return "" if is_same or is_deferred else f"state {newer.state} instead of {older.state}"
    new, old = record_of(newer.record), record_of(older.record)
    if old.cancel_requested and not new.cancel_requested:
        return "the cancellation request"
    if old.runs_alone and not new.runs_alone:
        return "that it runs alone"
    if old.memory_bytes > new.memory_bytes:
        return "its memory requirement"
    if old.cancelled_by > new.cancelled_by:
        return f"that {old.cancelled_by} cancelled it"
    if rank(older.state) > rank(newer.state):
        return f"the decision {TaskState(older.state).name}"
    attempts = {token_of(attempt): attempt for attempt in new.attempts}
    for attempt in old.attempts:
        counterpart = attempts.get(token_of(attempt))
        if counterpart is None and _may_be_dropped(attempt, new):
            continue
        if counterpart is None:
            return f"attempt {attempt.number} of lsn {attempt.lsn}"
        if attempt.started_utc and not counterpart.started_utc:
            return f"that attempt {attempt.number} started"
        if attempt.generation > counterpart.generation:
            return f"that attempt {attempt.number} was adopted"
        is_adopted = attempt.outcome is Outcome.LOST and counterpart.generation > attempt.generation
        if attempt.outcome is not None and counterpart.outcome is None and not is_adopted:
            return f"that attempt {attempt.number} ended"
        has_other_verdict = (attempt.outcome, counterpart.outcome) in _DIFFERENT_VERDICTS
        is_real = attempt.outcome not in (None, Outcome.LOST) and not has_other_verdict
        if is_real and counterpart.outcome is not attempt.outcome:
            return f"that attempt {attempt.number} ended with {attempt.outcome!r}"
    return ""


def _may_be_dropped(attempt: Attempt, newer: Record) -> bool:
    """Whether the attempt may be a rejection that was replaced by a later one from the same worker."""
    is_replaced = any(
        later.outcome is Outcome.RETURNED and later.worker == attempt.worker and later.number > attempt.number
        for later in newer.attempts
    )
    return is_replaced and len(newer.attempts) >= REJECTIONS_KEPT and attempt.outcome in (None, Outcome.RETURNED)


def inconsistency(row: TaskRow) -> str:
    """Describe an internal inconsistency of the row, or return ""."""
    state, record = TaskState(row.state), record_of(row.record)
    active_count = sum(1 for attempt in record.attempts if attempt.outcome is None)
    if active_count != (state in OPEN):
        return f"{state.name} with {active_count} active attempts"
    if (row.finished_s > 0) != state.is_final:
        return f"{state.name}, finished at {row.finished_s}"
    if len({token_of(attempt) for attempt in record.attempts}) != len(record.attempts):
        return "a duplicate attempt"
    if (
        state is TaskState.SUCCEEDED
        and not is_array(row.id)
        and all(attempt.outcome is not Outcome.OK for attempt in record.attempts)
    ):
        return "succeeded without a successful attempt"
    return ""
