"""Computes, from a `resume` task's row, which saved state its next attempt starts from.

An attempt works in a directory on its worker. A snapshot of that directory is kept in the file store; a final snapshot
is one taken after the command exited. An attempt's origin is what it started from: scratch, a directory or a snapshot.
A fallback is an older snapshot that an automatic retry uses when an attempt fails early, because its origin may be
corrupt. A repair is a change to a directory made with `taskd exec`. A chain is a task plus its manual retries.

An attempt's state is newer than that of all attempts before it in the record, regardless of their numbers and of when
it was reported. See docs/decisions/0131-resume-from-directory-snapshots.md.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from taskd.core.tasks.spec import (
    FRESH_START_TEXT,
    ORIGIN_TEXT_PREFIX,
    SUCCEEDED,
    Attempt,
    Outcome,
    Record,
    ResultFiles,
    ResumeState,
    SavedSnapshot,
    TaskSpec,
    UsedDirectory,
    decode_record,
    decode_report,
    decode_spec,
    encode,
)
from taskd.protocol.messages import AttemptOrigin, DirectorySnapshot, SnapshotStatus, TaskRow, Term

SNAPSHOTS_KEPT = 2  # Per attempt.
DIRECTORIES_MAX = 8
PROVEN_S = 600.0  # An attempt that has run this long has proven that its state is usable.
FALLBACK_S_MAX = 3600.0  # The maximum work that is repeated because an attempt failed early.
RECENT_S = 900.0  # After a loss, a snapshot up to this much older than the directory is as good as the directory.

_TASK_FAILURES = (Outcome.EXIT_NONZERO, Outcome.SIGNAL)
_SNAPSHOT_ID = re.compile(r"([0-9a-f]{32}|)/((?:[0-9]{1,19}\.){5}[0-9a-f]{32})/([0-9]{1,18})")


class SnapshotId(NamedTuple):
    """Identifies the snapshot (or result) for which an archive was uploaded to the file store."""

    chain: str  # `ResumeState.chain` in hexadecimal. Empty for the files of an attempt that has not succeeded.
    fence: str  # the attempt's fencing token
    number: int  # 0 for the files that the attempt returns

    @classmethod
    def parse(cls, text: str) -> SnapshotId | None:
        """Parse the format produced by `text`, or return None if it does not match."""
        match = _SNAPSHOT_ID.fullmatch(text)
        if match is None:
            return None
        chain, fence, number = match.groups()
        return cls(chain, fence, int(number))

    @property
    def text(self) -> str:
        return f"{self.chain}/{self.fence}/{self.number}"

    @property
    def task_id(self) -> bytes:
        return parse_fence_task_id(self.fence)

    @property
    def is_result(self) -> bool:
        """Whether the archive holds the files that the attempt returns, rather than a snapshot."""
        return self.number == 0


def dispatch_order(fence: str) -> tuple[int, ...]:
    """Return a sort key for a fencing token: the term's rank, then the commit that created the attempt."""
    epoch, node_id, boot, lsn = map(int, fence.split(".")[:4])
    return (*Term(epoch, node_id, boot).rank(), lsn)


def parse_fence_attempt_number(fence: str) -> int:
    return int(fence.split(".")[-2])


def parse_fence_task_id(fence: str) -> bytes:
    return bytes.fromhex(fence.rpartition(".")[2])


# -- Recording ---------------------------------------------------------------------------------------------------------


def record_snapshots(attempt: Attempt, status: SnapshotStatus | None) -> bool:
    """Store what a worker reported about an attempt: the state that it resumed from, and its latest snapshot.

    Returns whether the attempt changed.
    """
    if status is None:
        return False
    before = attempt.origin, attempt.snapshots
    attempt.origin = attempt.origin or status.origin
    if status.newest is not None:
        attempt.snapshots = merge_snapshots((*attempt.snapshots, status.newest))
    return (attempt.origin, attempt.snapshots) != before


def merge_snapshots(snapshots: Iterable[DirectorySnapshot]) -> tuple[DirectorySnapshot, ...]:
    """Merge the snapshots listed by several versions of one attempt, keeping the latest SNAPSHOTS_KEPT, oldest first.

    Ties between equal numbers are broken by the encoding, so the input order does not matter.
    """
    by_number = {
        snapshot.number: snapshot
        for snapshot in sorted(snapshots, key=lambda snapshot: (snapshot.number, encode(snapshot)))
    }
    return tuple(by_number.values())[-SNAPSHOTS_KEPT:]


def merge_origins(one: AttemptOrigin | None, other: AttemptOrigin | None) -> AttemptOrigin | None:
    """Reconcile what two replicas of one attempt record as the state that it resumed from.

    If they differ, the result is arbitrary but deterministic, so that all schedulers converge.
    """
    return max(filter(None, (one, other)), key=encode, default=None)


# -- Resume state ------------------------------------------------------------------------------------------------------


def resume_state(task_id: bytes, spec: TaskSpec, record: Record) -> ResumeState:
    """Return the snapshots and directories from which a `resume` task's next attempt can continue.

    The state inherited from the task that it retries, if any, is the starting point.
    """
    assert spec.files is not None
    state = spec.files.inherited or ResumeState(task_id)
    for attempt in record.attempts:
        was_cancelled = record.cancel_requested and attempt is record.attempts[-1]
        state = _after_attempt(state, attempt.key(task_id).fence, attempt, was_cancelled=was_cancelled)
    return state


def snapshot_work_s(task_id: bytes, spec: TaskSpec, record: Record) -> float:
    """Return the seconds of work in the snapshot that the next attempt would start from, or 0 without one."""
    state = resume_state(task_id, spec, record)
    saved = state.fallback or state.newest
    if saved is None:
        return 0.0
    # `saved.work_s` assumes that each attempt continued the previous one, so it would double-count concurrent attempts.
    for attempt in record.attempts:
        if saved.snapshot in attempt.snapshots:
            return attempt.initial_work_s + saved.snapshot.ran_s
    return saved.work_s


def state_for_retry(row: TaskRow) -> ResumeState | None:
    """Return the resume state that a finished task's retry inherits, or None if it starts afresh.

    A success ends the chain. The caller passes the result through `with_chosen_fallback`.
    """
    spec = decode_spec(row.spec)
    if not spec.resumes or row.state == SUCCEEDED:
        return None
    state = resume_state(row.id, spec, decode_record(row.record))
    return state if state.snapshots or state.directories else None


def with_chosen_fallback(state: ResumeState, *, use_previous: bool) -> ResumeState:
    """Return the state for a manual retry, which falls back to an older snapshot (if any) only on request."""
    if not use_previous:
        return replace(state, fallback=None)
    return replace(state, fallback=state.fallback or next(iter(state.while_running), None))


def after_repairs(state: ResumeState, repairs: Mapping[str, int]) -> ResumeState:
    """Return the state after `taskd exec` modified some directories.

    If the latest directory was modified, the next attempt must run on that worker. It must not fall back to an older
    snapshot, which would not have the changes.

    Args:
        repairs: Maps the fencing token of each modified directory to its worker's node ID.
    """
    if not state.directories or state.directories[-1].fence not in repairs:
        return state
    *older, latest = state.directories
    directories = (*older, replace(latest, is_repaired=True))
    return replace(
        state, directories=directories, required_worker=repairs[latest.fence], fallback=None, while_running=()
    )


def _after_attempt(before: ResumeState, fence: str, attempt: Attempt, *, was_cancelled: bool) -> ResumeState:
    """Return a task's resume state after one more attempt, adding its run time, snapshots and directory.

    If the directory holds substantial work that is in no snapshot, the next attempt is pinned to the same worker
    (`required_worker`).
    """
    is_lost = attempt.outcome is Outcome.LOST
    if attempt.origin is None:
        # No start was reported, but a lost attempt may have left a directory. While a fallback is pending, the last
        # directory must remain the one that it displaces. A worker recognizes an unreported directory by itself.
        if not is_lost or before.fallback is not None:
            return before
        return _with_directory(before, UsedDirectory(fence, attempt.dispatched_utc, is_lost, worker=attempt.worker))
    start = _state_at_start(before, attempt.origin)
    new_snapshots = [SavedSnapshot(snapshot, start.work_s + snapshot.ran_s) for snapshot in reversed(attempt.snapshots)]
    state = replace(start, work_s=start.work_s + _run_time_s(attempt))
    if new_snapshots:
        state = replace(state, newest=new_snapshots[0], directories=())
        snapshotted_utc = new_snapshots[0].snapshot.taken_utc
    else:
        unsaved_s = start.work_s - start.snapshot_work_s
        snapshotted_utc = attempt.started_utc - unsaved_s
    state = _with_fallback(state, new_snapshots, attempt, was_cancelled=was_cancelled)
    directory = UsedDirectory(fence, snapshotted_utc, is_lost, state.is_repaired, attempt.worker)
    needs_same_worker = _is_far_ahead_of_snapshot(attempt, directory)
    return replace(_with_directory(state, directory), required_worker=attempt.worker if needs_same_worker else 0)


def _with_fallback(
    state: ResumeState, new_snapshots: list[SavedSnapshot], attempt: Attempt, *, was_cancelled: bool
) -> ResumeState:
    """Return the resume state with an older snapshot to fall back to if this attempt failed early.

    An early failure suggests a corrupt saved state, so the next attempt starts from the latest untried snapshot in
    `while_running` (those taken before the command exited), unless the task has already fallen back. An attempt that
    started from scratch or ran for PROVEN_S had a sound state, so its `new_snapshots` replace those candidates.
    """
    assert attempt.origin is not None
    new_while_running = tuple(saved for saved in new_snapshots if not saved.snapshot.is_final)
    if attempt.origin.kind == "beginning" or _run_time_s(attempt) >= PROVEN_S:
        return replace(state, while_running=new_while_running, has_fallen_back=False)
    recent = tuple(saved for saved in state.while_running if state.work_s - saved.work_s <= FALLBACK_S_MAX)
    untried = [saved for saved in recent if saved.snapshot.index != attempt.origin.index]
    is_task_failure = attempt.outcome in _TASK_FAILURES and not was_cancelled
    fallback = None
    if untried and is_task_failure and not state.has_fallen_back:
        fallback = untried[0]
    return replace(state, while_running=recent or new_while_running, fallback=fallback)


def _state_at_start(state: ResumeState, origin: AttemptOrigin) -> ResumeState:
    """Return the resume state as of an attempt's start, given what the attempt resumed from.

    `work_s` is set to the run time that `origin` preserves. Starting from the fallback snapshot discards all other
    saved states.
    """
    fallback = state.fallback
    state = replace(state, fallback=None)
    if origin.kind != "directory":  # Repairs exist only in a directory, so this attempt runs without them.
        state = replace(
            state, directories=tuple(replace(directory, is_repaired=False) for directory in state.directories)
        )
    if origin.kind == "beginning":
        return replace(state, work_s=0.0)
    if fallback is not None and origin.index == fallback.snapshot.index:
        return ResumeState(state.chain, newest=fallback, work_s=fallback.work_s, has_fallen_back=True)
    for saved in state.snapshots:
        if saved.snapshot.index == origin.index:
            return replace(state, newest=saved, work_s=saved.work_s)
    return replace(state, work_s=max(state.work_s, state.snapshot_work_s + origin.unsaved_s))


def _run_time_s(attempt: Attempt) -> float:
    """Return how long an attempt's command is known to have run.

    An active or lost attempt counts only up to its last snapshot, because its real end time is unknown.
    """
    until_snapshot_s = attempt.snapshots[-1].ran_s if attempt.snapshots else 0.0
    if attempt.outcome in (None, Outcome.LOST) or _has_final_snapshot(attempt):
        return until_snapshot_s
    return max(until_snapshot_s, attempt.ended_utc - attempt.started_utc)


def _has_final_snapshot(attempt: Attempt) -> bool:
    return bool(attempt.snapshots) and attempt.snapshots[-1].is_final


def _is_far_ahead_of_snapshot(attempt: Attempt, directory: UsedDirectory) -> bool:
    """Whether a finished attempt's directory holds enough unsaved work to be worth waiting for its worker."""
    if attempt.outcome is None or _has_final_snapshot(attempt):
        return False
    leftover = decode_report(attempt.report).leftover
    if leftover is not None and leftover.is_lost:  # The worker did not have the space to keep the directory.
        return False
    return directory.is_repaired or not directory.is_lost or attempt.ended_utc - directory.snapshotted_utc > RECENT_S


def _with_directory(state: ResumeState, directory: UsedDirectory) -> ResumeState:
    return replace(state, directories=(*state.directories, directory)[-DIRECTORIES_MAX:])


# -- Queries -----------------------------------------------------------------------------------------------------------


def latest_result_files(attempts: Sequence[Attempt]) -> ResultFiles | None:
    """Return the result files of a `resume` task's latest attempt, or None if it returned none.

    Attempts whose command never started (they have no `origin`) are skipped.
    """
    for attempt in reversed(attempts):
        files = decode_report(attempt.report).files
        if files is not None or attempt.origin is not None:
            return files
    return None


def origin_line(attempt: Attempt) -> str:
    """Describe what an attempt resumed from, including its number.

    Empty until its command has started, and if there was nothing to resume from.
    """
    if attempt.origin is None or attempt.origin.text == FRESH_START_TEXT:
        return ""
    return attempt.origin.text.replace(ORIGIN_TEXT_PREFIX, f"attempt {attempt.number}", 1)


def snapshot_output_archive(attempt: Attempt) -> str:
    """Return the archive with an attempt's curves and output tail as of its last snapshot; empty if there is none."""
    return attempt.snapshots[-1].output if attempt.snapshots else ""


def earlier_run_s(spec: TaskSpec, attempts: Sequence[Attempt]) -> float:
    """Return the total run time of a `resume` task's earlier attempts, or 0 for any other task."""
    if len(attempts) <= 1 or not spec.resumes:
        return 0.0
    total_s = 0.0
    for attempt in attempts[:-1]:
        if attempt.started_utc and not attempt.is_surplus:
            total_s += max(0.0, attempt.ended_utc - attempt.started_utc)
    return total_s


def is_settled(snapshot: SnapshotId, attempts: Sequence[Attempt]) -> bool:
    """Whether it is safe to decide from a task's attempts if this uploaded snapshot is needed or is garbage.

    A worker uploads a snapshot before reporting it, so a snapshot missing from the attempts may still be added. That is
    ruled out once the attempt has reported its outcome, or once this snapshot or a newer one is recorded.
    """
    for index, attempt in enumerate(attempts):
        if attempt.key(snapshot.task_id).fence != snapshot.fence:
            continue
        if attempt.outcome is not None and not attempt.is_presumed_lost:
            return True
        if snapshot.is_result:  # A lost attempt's success can still decide its task at any later time.
            return False
        was_reported = any(recorded.number >= snapshot.number for recorded in attempt.snapshots)
        return was_reported or any(later.snapshots for later in attempts[index + 1 :])
    return False
