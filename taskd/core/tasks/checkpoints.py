"""Computes from the row of a task with `resume` which saved state its next attempt starts from.

An attempt works in a *directory* on its worker. A *copy* is a checkpoint of that directory in the file store; a *final*
copy is taken after the command has ended. The *origin* of an attempt is what it started from: the beginning, a
directory or a copy. A *fallback* is an older copy that an automatic retry tries when an attempt fails early, because
its origin may be damaged. A *repair* is a change to a directory by `taskd exec`. A *chain* is a task with its manual
retries.

The state of an attempt is newer than that of all before it in the record, whatever their numbers, and whenever it was
reported. See docs/decisions/0131-resume-from-directory-snapshots.md.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from taskd.core.tasks.spec import (
    ORIGIN_START,
    SUCCEEDED,
    Attempt,
    KeptCopy,
    Outcome,
    Record,
    ResumeState,
    ReturnedFiles,
    TaskSpec,
    UsedDirectory,
    decode_record,
    decode_report,
    decode_spec,
    encode,
)
from taskd.protocol.messages import AttemptOrigin, CheckpointCopy, CopyStatus, TaskRow, Term

COPIES_KEPT = 2  # For each attempt.
DIRECTORIES_MAX = 8
PROVEN_S = 600.0  # An attempt that has run for this long has been able to use its state.
FALLBACK_S_MAX = 3600.0  # The most work that is repeated because an attempt has failed early.
RECENT_S = 900.0  # After a loss, a copy that is this much older than the directory is as good as the directory.

_OWN_FAILURES = (Outcome.EXIT_NONZERO, Outcome.SIGNAL)
_COPY_ID = re.compile(r"([0-9a-f]{32}|)/((?:[0-9]{1,19}\.){5}[0-9a-f]{32})/([0-9]{1,18})")


class CopyId(NamedTuple):
    """For which copy an archive was sent to the file store."""

    chain: str  # `ResumeState.chain` in hexadecimal. Empty for the files of an attempt that has not succeeded.
    fence: str  # the fencing token of the attempt
    number: int  # 0 for the files that the attempt returns

    @classmethod
    def parse(cls, text: str) -> CopyId | None:
        """The reverse of `text`; None for any other text."""
        found = _COPY_ID.fullmatch(text)
        if found is None:
            return None
        chain, fence, number = found.groups()
        return cls(chain, fence, int(number))

    @property
    def text(self) -> str:
        return f"{self.chain}/{self.fence}/{self.number}"

    @property
    def task_id(self) -> bytes:
        return task_of_fence(self.fence)

    @property
    def is_result(self) -> bool:
        """Whether the archive holds the files that the attempt returns, instead of a checkpoint."""
        return self.number == 0


def dispatch_order(fence: str) -> tuple[int, ...]:
    """A sort key for fencing tokens: by the rank of the term, and then by the commit that created the attempt."""
    epoch, node_id, boot, lsn = map(int, fence.split(".")[:4])
    return (*Term(epoch, node_id, boot).rank(), lsn)


def attempt_of_fence(fence: str) -> int:
    """The number of the attempt with this fencing token."""
    return int(fence.split(".")[-2])


def task_of_fence(fence: str) -> bytes:
    """The id of the task, which is the last part of an attempt's fencing token."""
    return bytes.fromhex(fence.rpartition(".")[2])


# -- Recording ---------------------------------------------------------------------------------------------------------


def record_copies(attempt: Attempt, status: CopyStatus | None) -> bool:
    """Add what a worker has reported to an attempt. Returns whether anything was new."""
    if status is None:
        return False
    before = attempt.origin, attempt.copies
    attempt.origin = attempt.origin or status.origin
    if status.newest is not None:
        attempt.copies = join_copies((*attempt.copies, status.newest))
    return (attempt.origin, attempt.copies) != before


def join_copies(copies: Iterable[CheckpointCopy]) -> tuple[CheckpointCopy, ...]:
    """Merge the copies that several versions of one attempt list, and keep the newest COPIES_KEPT, oldest first.

    Ties between equal numbers are broken by the encoding, so the order of the input does not matter.
    """
    by_number = {copy.number: copy for copy in sorted(copies, key=lambda copy: (copy.number, encode(copy)))}
    return tuple(by_number.values())[-COPIES_KEPT:]


def join_origins(one: AttemptOrigin | None, other: AttemptOrigin | None) -> AttemptOrigin | None:
    """Merge the origins in two versions of one attempt. If they differ, the choice is arbitrary but deterministic."""
    return max(filter(None, (one, other)), key=encode, default=None)


# -- The state ---------------------------------------------------------------------------------------------------------


def resume_state(task_id: bytes, spec: TaskSpec, record: Record) -> ResumeState:
    """The state after all attempts of a task so far."""
    assert spec.files is not None
    state = spec.files.inherited or ResumeState(task_id)
    for attempt in record.attempts:
        was_cancelled = record.cancel_wanted and attempt is record.attempts[-1]
        state = _after_attempt(state, attempt.key(task_id).fence, attempt, was_cancelled=was_cancelled)
    return state


def snapshot_work_s(task_id: bytes, spec: TaskSpec, record: Record) -> float:
    """The seconds of work in the snapshot from which the next attempt would start; 0 without one."""
    state = resume_state(task_id, spec, record)
    kept = state.fallback or state.newest
    if kept is None:
        return 0.0
    # `kept.work_s` assumes that each attempt continued the one before it, so it would count concurrent attempts twice.
    for attempt in record.attempts:
        if kept.copy in attempt.copies:
            return attempt.initial_work_s + kept.copy.ran_s
    return kept.work_s


def state_for_retry(row: TaskRow) -> ResumeState | None:
    """What the retry of a finished task inherits. A success ends the chain, so its retry starts afresh.

    The caller passes the result through `with_chosen_fallback`.
    """
    spec = decode_spec(row.spec)
    if not spec.resumes or row.state == SUCCEEDED:
        return None
    state = resume_state(row.id, spec, decode_record(row.record))
    return state if state.copies or state.directories else None


def with_chosen_fallback(state: ResumeState, *, wants_previous: bool) -> ResumeState:
    """The state for a manual retry, which falls back to an older copy only on request, and if there is one."""
    if not wants_previous:
        return replace(state, fallback=None)
    return replace(state, fallback=state.fallback or next(iter(state.while_running), None))


def after_repairs(state: ResumeState, repairs: Mapping[str, int]) -> ResumeState:
    """The state after `taskd exec` has changed some directories.

    If the newest directory was changed, the next attempt has to run on that worker. It must not fall back on an older
    copy, which would lack the changes.

    Args:
        repairs: For the fencing token of each changed directory, the node id of its worker.
    """
    if not state.directories or state.directories[-1].fence not in repairs:
        return state
    *older, newest = state.directories
    directories = (*older, replace(newest, is_repaired=True))
    return replace(state, directories=directories, only_on=repairs[newest.fence], fallback=None, while_running=())


def _after_attempt(before: ResumeState, fence: str, attempt: Attempt, *, was_cancelled: bool) -> ResumeState:
    """Apply one attempt to the state: add its run time, its copies and its directory.

    If the directory holds much work that no copy has, the next attempt is tied to the same worker (`only_on`).
    """
    is_lost = attempt.outcome is Outcome.LOST
    if attempt.origin is None:
        # No start was reported, but a lost attempt may have left a directory. While a fallback is pending, the last
        # directory must remain the one that it displaces. A worker recognizes an unreported directory by itself.
        if not is_lost or before.fallback is not None:
            return before
        return _with_directory(before, UsedDirectory(fence, attempt.dispatched_utc, is_lost, worker=attempt.worker))
    start = _at_start(before, attempt.origin)
    new_copies = [KeptCopy(copy, start.work_s + copy.ran_s) for copy in reversed(attempt.copies)]
    state = replace(start, work_s=start.work_s + _run_time_s(attempt))
    if new_copies:
        state = replace(state, newest=new_copies[0], directories=())
        copied_utc = new_copies[0].copy.taken_utc
    else:
        uncopied_s = start.work_s - start.copied_work_s
        copied_utc = attempt.started_utc - uncopied_s
    state = _with_fallback(state, new_copies, attempt, was_cancelled=was_cancelled)
    directory = UsedDirectory(fence, copied_utc, is_lost, state.is_repaired, attempt.worker)
    needs_same_worker = _is_far_ahead_of_copy(attempt, directory)
    return replace(_with_directory(state, directory), only_on=attempt.worker if needs_same_worker else 0)


def _with_fallback(state: ResumeState, own: list[KeptCopy], attempt: Attempt, *, was_cancelled: bool) -> ResumeState:
    """Update the copies that can serve as a fallback, and choose one if this attempt has failed early.

    An attempt that started from the beginning or ran for PROVEN_S had a sound state, so its own copies (`own`) become
    the candidates. After an early failure, the newest untried candidate is chosen, unless the task has already fallen
    back.
    """
    assert attempt.origin is not None
    own_while_running = tuple(kept for kept in own if not kept.copy.is_final)
    if attempt.origin.kind == "beginning" or _run_time_s(attempt) >= PROVEN_S:
        return replace(state, while_running=own_while_running, has_fallen_back=False)
    recent = tuple(kept for kept in state.while_running if state.work_s - kept.work_s <= FALLBACK_S_MAX)
    untried = [kept for kept in recent if kept.copy.index != attempt.origin.index]
    has_failed_by_itself = attempt.outcome in _OWN_FAILURES and not was_cancelled
    fallback = None
    if untried and has_failed_by_itself and not state.has_fallen_back:
        fallback = untried[0]
    return replace(state, while_running=recent or own_while_running, fallback=fallback)


def _at_start(state: ResumeState, origin: AttemptOrigin) -> ResumeState:
    """The state at the moment when an attempt starts from this origin.

    `work_s` is set to the work that the origin contains. A start from the fallback discards all other saved states.
    """
    fallback = state.fallback
    state = replace(state, fallback=None)
    if origin.kind != "directory":  # Repairs exist only in a directory, so this attempt runs without them.
        state = replace(state, directories=tuple(replace(it, is_repaired=False) for it in state.directories))
    if origin.kind == "beginning":
        return replace(state, work_s=0.0)
    if fallback is not None and origin.index == fallback.copy.index:
        return ResumeState(state.chain, newest=fallback, work_s=fallback.work_s, has_fallen_back=True)
    for kept in state.copies:
        if kept.copy.index == origin.index:
            return replace(state, newest=kept, work_s=kept.work_s)
    return replace(state, work_s=max(state.work_s, state.copied_work_s + origin.uncopied_s))


def _run_time_s(attempt: Attempt) -> float:
    """For how long the command of an attempt is known to have run.

    An open or lost attempt counts only until its last copy, because the time of its real end is unknown.
    """
    until_copy_s = attempt.copies[-1].ran_s if attempt.copies else 0.0
    if attempt.outcome in (None, Outcome.LOST) or _has_final_copy(attempt):
        return until_copy_s
    return max(until_copy_s, attempt.ended_utc - attempt.started_utc)


def _has_final_copy(attempt: Attempt) -> bool:
    return bool(attempt.copies) and attempt.copies[-1].is_final


def _is_far_ahead_of_copy(attempt: Attempt, directory: UsedDirectory) -> bool:
    """Whether the directory of an ended attempt holds enough uncopied work to be worth waiting for its worker."""
    if attempt.outcome is None or _has_final_copy(attempt):
        return False
    left = decode_report(attempt.report).left
    if left is not None and left.is_lost:  # The worker had no room to keep the directory.
        return False
    return directory.is_repaired or not directory.is_lost or attempt.ended_utc - directory.copied_utc > RECENT_S


def _with_directory(state: ResumeState, directory: UsedDirectory) -> ResumeState:
    return replace(state, directories=(*state.directories, directory)[-DIRECTORIES_MAX:])


# -- Other questions ---------------------------------------------------------------------------------------------------


def newest_files(attempts: Sequence[Attempt]) -> ReturnedFiles | None:
    """The files that the latest attempt has returned, if any. Attempts whose command never started are skipped."""
    for attempt in reversed(attempts):
        files = decode_report(attempt.report).files
        if files is not None or attempt.origin is not None:
            return files
    return None


def origin_line(attempt: Attempt) -> str:
    """What an attempt has started from, in words and with its number. Empty until its command has started."""
    return attempt.origin.text.replace(ORIGIN_START, f"attempt {attempt.number}", 1) if attempt.origin else ""


def copied_output(attempt: Attempt) -> str:
    """The archive with the curves and the end of the output of an attempt, as of its last copy; empty if none."""
    return attempt.copies[-1].output if attempt.copies else ""


def earlier_run_s(spec: TaskSpec, attempts: Sequence[Attempt]) -> float:
    """The total run time of the earlier attempts of a task that resumes; 0 for any other task."""
    if len(attempts) <= 1 or not spec.resumes:
        return 0.0
    total_s = 0.0
    for attempt in attempts[:-1]:
        if attempt.started_utc and not attempt.is_surplus:
            total_s += max(0.0, attempt.ended_utc - attempt.started_utc)
    return total_s


def is_settled(copy: CopyId, attempts: Sequence[Attempt]) -> bool:
    """Whether the task's row already shows for good if this uploaded copy is needed.

    A worker uploads a copy before it reports it, so a copy that the row lacks may still be added. That is ruled out
    once the attempt has reported its end, or once this copy or a newer one is recorded.
    """
    for index, attempt in enumerate(attempts):
        if attempt.key(copy.task_id).fence != copy.fence:
            continue
        if attempt.outcome is not None and not attempt.is_presumed_lost:
            return True
        if copy.is_result:  # The success of a lost attempt can decide its task at any later time.
            return False
        was_reported = any(own.number >= copy.number for own in attempt.copies)
        return was_reported or any(later.copies for later in attempts[index + 1 :])
    return False
