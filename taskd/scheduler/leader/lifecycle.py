"""Task state transitions on the leader, from acceptance to completion. Every change is written to the outbox.

task_cache.py decides which tasks are in memory and which are only on disk.

Task times use the wall clock; connection times use the monotonic clock. An attempt is *active* until it has an outcome.
"""

from taskd.core.effects import AnnounceNode
from taskd.core.events import NewTask
from taskd.core.tasks import retry
from taskd.core.tasks.arrays import array_task_id_prefix, is_array_task
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.checkpoints import record_snapshots, snapshot_work_s
from taskd.core.tasks.history import FAILED_CALL, NOT_RETAINED, compute_retention_mark, stronger_mark
from taskd.core.tasks.spec import (
    ASSIGNED,
    CANCELLED,
    CANCELLING,
    DEFERRED,
    EXPIRED,
    FAILED,
    NO_REPORT,
    OPEN,
    QUEUED,
    REJECTIONS_KEPT,
    REPORTS_KEPT,
    RETRYING,
    RUNNING,
    SCHEDULED,
    SUCCEEDED,
    TIMED_OUT,
    WAITING,
    WORKER_RESTARTED,
    Attempt,
    Outcome,
    ReasonCode,
    Record,
    TaskState,
    decode_report,
    is_lost_with_shared_process,
)
from taskd.core.tasks.task import Task
from taskd.core.tasks.timers import TimerKind
from taskd.protocol.messages import NO_PROGRESS, AttemptEnded, AttemptKey, AttemptStarted, SnapshotStatus, TaskRow
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.leader.task_cache import TaskCache

# Cached because enum member lookup is slow (see the states in spec.py).
_OUTCOMES = {int(outcome): outcome for outcome in Outcome}
REASON_CHARS_MAX = 200
_OK = Outcome.OK
_EXCEPTION = Outcome.EXCEPTION
_LOST = Outcome.LOST
_PREEMPTED = Outcome.PREEMPTED
_RETURNED = Outcome.RETURNED
_UNAVAILABLE = Outcome.UNAVAILABLE


class TaskLifecycle:
    """Applies task state transitions during one term."""

    def __init__(self, context: LeaderContext, task_cache: TaskCache) -> None:
        self.task_cache = task_cache
        # Aliases into the task cache; these are on the hot path.
        self.tasks = task_cache.tasks
        self.queue = task_cache.queue
        self._timers = task_cache.timers
        self._outbox = context.outbox
        self._signer = context.scheduler.signer
        self._stats = context.scheduler.stats
        self._random = context.scheduler.random
        self._crash_limit = context.settings.crash_limit
        self._snapshot_problems: dict[AttemptKey, str] = {}  # see SnapshotStatus
        # For dependencies.py: new tasks with dependencies and, while any exist, every task that finishes.
        self.dependency_changes: list[Task] = []
        self.has_dependents = False

    # -- External changes ----------------------------------------------------------------------------------------------

    def load(self, backlog: Backlog, now_utc: float) -> list[Task]:
        """Load unfinished tasks from the store, and return those with an active attempt."""
        tasks = self.task_cache.load(backlog)
        for task in tasks:
            if task.spec.after:
                self.report_to_dependencies(task)
            self._resolve_merged(task, now_utc)
        return [task for task in tasks if task.key is not None]

    def adopt(self, row: TaskRow, *, is_new: bool, now_utc: float) -> Task:
        """Replace a task with `row`, the result of merging with another scheduler, and persist it.

        `is_new` means that this scheduler had no row for the task.
        """
        task = self.tasks.get(row.id)
        merged = Task.from_row(row)
        if task is None:
            task = merged
        else:
            self.task_cache.remove(task)
            task.update_from(merged)
        if is_new:
            self._outbox.insert(task)
        else:
            self._outbox.update(task)
        if task.spec.after or self.has_dependents:
            self.report_to_dependencies(task)
        if task.state < SUCCEEDED:
            self.task_cache.add(task)
            self._resolve_merged(task, now_utc)
        elif task.spec.array_task is not None and is_array_task(task.id):
            self.task_cache.array_counts.add_task(task.id, task.state)
        return task

    def report_to_dependencies(self, task: Task) -> None:
        """Queue a task for the dependency tracker, which updates `--after` conditions at the end of the tick."""
        self.dependency_changes.append(task)
        self.has_dependents = True

    def _resolve_merged(self, task: Task, now_utc: float) -> None:
        """Prevent a task from rerunning if a merge left it without an active attempt and it must not get another.

        One leader may have stored a cancellation while the attempt finished under another. Open arrays are skipped,
        because an array finishes only after its tasks do. The merge itself also closes attempts, regardless of
        `on_lost`.
        """
        if task.key is None and task.record.cancel_requested and task.state is not OPEN:
            self.finish(task, CANCELLED, now_utc)
        elif task.state is QUEUED and task.spec.on_lost == "fail" and task.record.is_last_run_lost:
            self._defer(task, now_utc)

    def accept(self, new: NewTask, now_utc: float) -> bool:
        """Add a new task in its initial state and write its row, or return False if its ID already exists.

        A duplicate is detected even if the original finished, and left memory, after the store was queried for it.
        """
        if new.id in self.tasks or self._outbox.is_outdated(new.id, None):
            return False
        spec = new.spec
        is_early = spec.not_before_utc > now_utc
        state = SCHEDULED if is_early else QUEUED
        if spec.after and not is_array_task(new.id):
            is_early = False
            state = WAITING
        elif spec.array is not None and not is_early:
            state = OPEN
        task = Task(new.id, spec, new.spec_bytes, state, Record([], due_utc=spec.not_before_utc if is_early else 0.0))
        if spec.array_task is not None:
            # Its array may have waited for a start time or dependencies.
            task.changed_s = max(now_utc, spec.submitted_s)
        self.task_cache.add(task)
        self._outbox.insert(task)
        if spec.array is None:
            self._stats.count_submitted(spec.type, spec.queue)
        if state is WAITING:
            self.report_to_dependencies(task)
        return True

    def on_dependencies_met(self, task: Task, now_utc: float) -> None:
        """Queue a task whose dependencies are met, or schedule it for its start time or the end of its delay."""
        due_utc = max(task.spec.not_before_utc, now_utc + task.spec.delay_s)
        if due_utc > now_utc:
            task.record.due_utc = due_utc
            self.task_cache.move(task, SCHEDULED, now_utc)
            self._outbox.update(task)
        else:
            self._requeue(task, now_utc)

    def on_dependency_unmet(
        self, task: Task, reason: str, now_utc: float, *, is_skipped: bool, is_after_failed_call: bool
    ) -> None:
        """Cancel a waiting task whose dependencies can never be met.

        It is retained with the failed call that caused this, so that a retry of that call can finish the chain.
        """
        task.record.is_skipped = is_skipped
        self.finish(task, CANCELLED, now_utc, reason, "dependency")
        if is_after_failed_call and not task.spec.is_from_schedule:
            self._mark_retained(task, FAILED_CALL)

    def link_retry(self, task: Task, retry_id: bytes) -> None:
        """Record that `retry_id` retries this finished task, or some of this array's tasks.

        The retry inherits the task's retention mark, so that it stays in the history as long as the failure does. A
        single failed call loses its mark instead, because the retry now stands for the undone work.
        """
        task.retried_as = max(task.retried_as, retry_id)
        if task.notability == FAILED_CALL and task.spec.array is None:
            task.notability = NOT_RETAINED
        if task.notability and retry_id in self.tasks:  # Otherwise the failure would outlive its successful retry.
            self._mark_retained(self.tasks[retry_id], task.notability)
        if task.finished_s:
            self._outbox.amend(task)
        else:
            self._outbox.update(task)

    def cancel(self, task: Task, now_utc: float, user: str = "") -> None:
        """Cancel a task immediately if it has no active attempt, otherwise once the attempt finishes.

        `user` is the requester, or empty if taskd itself cancels the task.
        """
        if task.record.cancel_requested:
            return
        task.record.cancel_requested = True
        task.record.cancelled_by = "" if user == task.spec.owner else user
        if task.state is OPEN:
            # The array's tasks are cancelled first.
            self.task_cache.array_counts.mark_dirty(array_task_id_prefix(task.id))
            self._outbox.update(task)
        elif task.key is None:
            self.finish(task, CANCELLED, now_utc)
        else:
            self.task_cache.move(task, CANCELLING, now_utc)
            self._outbox.update(task)

    # -- Attempts ------------------------------------------------------------------------------------------------------

    def create_attempt(self, task: Task, worker: int, now_utc: float) -> AttemptKey:
        """Create the next attempt of a just-dequeued task, assigned to `worker`."""
        outbox = self._outbox
        attempts = task.record.attempts
        number = max(len(attempts), *(attempt.number for attempt in attempts)) + 1 if attempts else 1
        generation = attempts[-1].generation if attempts else 0
        if number == 1 and task.spec.array_task is None:  # Array tasks inherit their array's time.
            self._stats.wait.observe(now_utc - task.changed_s)
        term = outbox.term
        lsn = outbox.lsn
        signature = self._signer.sign_attempt(task.id, number, term, lsn)
        attempt = Attempt(number, term, lsn, worker, now_utc, signature=signature, generation=generation)
        if task.spec.files is not None and task.spec.files.resume:
            attempt.snapshot_work_s = snapshot_work_s(task.id, task.spec, task.record)
        attempts.append(attempt)
        key = AttemptKey(task.id, number, term, lsn, signature)
        task.key = key
        task.is_recalled = False
        self.task_cache.move(task, ASSIGNED, now_utc)
        outbox.update(task)
        return key

    def task_for_active_attempt(self, key: AttemptKey) -> Task | None:
        """Return the task whose active attempt is `key`, or None if that attempt has finished or is unknown."""
        task = self.tasks.get(key.task_id)
        return task if task is not None and task.key == key else None

    def on_started(self, started: AttemptStarted, now_utc: float) -> None:
        """Record the snapshots, progress and start time that a worker reports for an active attempt."""
        task = self.task_for_active_attempt(started.key)
        if task is not None and started.snapshots is not None and task.spec.resumes:
            self._record_snapshots(task, started.key, started.snapshots)
        if task is not None and started.progress not in (None, task.progress):
            line = started.progress.line
            if line != (task.progress or NO_PROGRESS).line:
                worker = task.record.attempts[-1].worker
                self._outbox.after_durable(AnnounceNode("task.progress", worker, line, task.id, task.spec.owner))
            task.progress = started.progress
        if task is None or task.state is not ASSIGNED or not started.started_utc:
            return  # The attempt has no process yet, or has since finished, been cancelled or been lost.
        task.record.attempts[-1].started_utc = started.started_utc
        self.task_cache.move(task, RUNNING, now_utc)
        self._outbox.update(task)

    def _record_snapshots(self, task: Task, key: AttemptKey, status: SnapshotStatus) -> None:
        """Store the snapshots that a worker reports for an attempt, and track any snapshot error."""
        if record_snapshots(task.record.attempts[-1], status):
            self._outbox.amend(task)
        if status.problem:
            self._snapshot_problems[key] = status.problem
        else:
            self._snapshot_problems.pop(key, None)

    def snapshot_problem(self, task: Task) -> str:
        """Return why snapshots of a running task are failing, or "" if they are not."""
        return self._snapshot_problems.get(task.key, "") if task.key is not None else ""

    def tasks_with_snapshot_problems(self) -> list[Task]:
        return [task for key in self._snapshot_problems if (task := self.task_for_active_attempt(key)) is not None]

    def on_ended(self, task: Task, result: AttemptEnded, now_utc: float) -> None:
        """Record the result of a task's active attempt, then finish, retry or requeue the task."""
        outcome = _OUTCOMES[result.outcome]
        attempt = task.record.attempts[-1]
        attempt.started_utc = result.started_utc or attempt.started_utc
        attempt.ended_utc = result.ended_utc
        attempt.report = result.report
        attempt.declared_retries = result.declared_retries
        if attempt.preemption_reason and outcome is not _OK and outcome is not _LOST:
            outcome = _PREEMPTED  # A worker that restarted in the meantime reports the signal as a failure.
            attempt.reason = attempt.preemption_reason
        if outcome is _UNAVAILABLE and not retry.is_unavailable_retry_free(task.spec, task.record, now_utc):
            outcome = _EXCEPTION
        if task.spec.files is not None and task.spec.files.resume:
            record_snapshots(attempt, decode_report(result.report).snapshots)
        if result.started_utc and outcome not in (_PREEMPTED, _RETURNED, _UNAVAILABLE):
            duration_s = result.ended_utc - result.started_utc if result.ended_utc > result.started_utc else 0.0
            self._stats.observe_duration(task.spec.type, duration_s)
            assert task.scheduling_class is not None
            if not task.record.cancel_requested:  # A cancelled run's duration is not representative.
                if task.scheduling_class.mean_s is None:  # Now every worker can prefetch, not just this one.
                    self.queue.mark_fresh(task.scheduling_class)
                task.scheduling_class.record_duration(duration_s)
        if outcome is _LOST:
            # The worker's journal shows that the attempt started, but not when. This is the earliest possible time.
            attempt.started_utc = attempt.started_utc or attempt.dispatched_utc
            if is_lost_with_shared_process(result.report):
                self.task_cache.isolate(task)
            self.lose_attempt(task, _loss_reason(attempt), "worker_restarted", now_utc)
            return
        self._close_attempt(task, attempt, outcome)
        if outcome is _OK:
            self.finish(task, SUCCEEDED, now_utc)
        elif task.record.cancel_requested:
            self.finish(task, CANCELLED, now_utc)
        elif outcome is _RETURNED:
            self._requeue(task, now_utc)
        elif outcome is _UNAVAILABLE:
            self._retry_after(task, retry.unavailable_delay_s(task.record, now_utc), now_utc)
        elif outcome is _PREEMPTED:
            if result.started_utc and task.spec.on_lost == "fail":
                self._fail_or_defer(task, now_utc)
            else:
                self._requeue(task, now_utc)
        elif not self._schedule_retry(task, now_utc):
            self._fail_or_defer(task, now_utc)

    def lose_attempt(self, task: Task, reason: str, cause: str, now_utc: float) -> None:
        """Close the active attempt as lost, and requeue the task unless `on_lost` or the crash limit forbids it."""
        attempt = task.record.attempts[-1]
        attempt.reason = reason
        attempt.ended_utc = attempt.ended_utc or now_utc
        self._close_attempt(task, attempt, _LOST)
        self._stats.lost[cause] += 1
        if task.record.cancel_requested:
            self.finish(task, CANCELLED, now_utc, reason)
        elif task.spec.on_lost == "fail" or retry.is_lost_too_often(task.record, self._crash_limit):
            self._fail_or_defer(task, now_utc)
        else:
            self._requeue(task, now_utc)

    def _fail_or_defer(self, task: Task, now_utc: float) -> None:
        """Fail a task, or defer the failure (see deferred_failures.py) if its command may still be running."""
        if task.spec.type == "command" and any(attempt.may_still_run for attempt in task.record.attempts):
            self._defer(task, now_utc)
        else:
            self._fail(task, now_utc)

    def _defer(self, task: Task, now_utc: float) -> None:
        self.task_cache.move(task, DEFERRED, now_utc)
        self._outbox.update(task)

    def end_deferral(self, task: Task, now_utc: float) -> None:
        """Fail a deferred task, or retry it if a merge showed that its attempt failed rather than being lost."""
        if not (retry.is_failure(task.record.attempts[-1].outcome) and self._schedule_retry(task, now_utc)):
            self._fail(task, now_utc)

    def _fail(self, task: Task, now_utc: float) -> None:
        has_timed_out = task.record.attempts[-1].outcome is Outcome.TIMEOUT
        self.finish(task, TIMED_OUT if has_timed_out else FAILED, now_utc, _failure_reason(task))

    # -- Foreign, lost and late attempts -------------------------------------------------------------------------------

    def adopt_attempt(self, task: Task, key: AttemptKey, worker: int, now_utc: float) -> None:
        """Make an attempt that a worker already has the active attempt of a queued task, to avoid a second run.

        Another leader dispatched the attempt, and its row has not been merged yet.
        """
        self.queue.remove(task)
        _make_current(task.record, Attempt.from_key(key, worker, now_utc))
        task.key = key
        self.task_cache.move(task, ASSIGNED, now_utc)
        self._outbox.update(task)

    def supersede(self, task: Task, reason: str, now_utc: float) -> None:
        """Close the active attempt as lost, so that an earlier attempt with more work can be revived in its place.

        This does not count toward the task's retries or crash limit.
        """
        attempt = task.record.attempts[-1]
        attempt.reason = reason
        attempt.ended_utc = now_utc
        attempt.is_surplus = True
        self._close_attempt(task, attempt, _LOST)
        self._requeue(task, now_utc)

    def reopen(self, task: Task, attempt: Attempt, now_utc: float) -> None:
        """Make an attempt that was presumed lost the task's active attempt again, because its worker still runs it.

        The task must have no active attempt. See adoption.py.
        """
        if task.state is not QUEUED:
            self._requeue(task, now_utc)
            task.record.due_utc = 0.0
        self.queue.remove(task)
        _make_current(task.record, attempt)
        attempt.outcome = None
        attempt.ended_utc = 0.0
        attempt.reason = ""
        attempt.is_surplus = False
        task.key = attempt.key(task.id)
        task.is_recalled = False
        self.task_cache.move(task, ASSIGNED, now_utc)
        if attempt.started_utc:
            self.task_cache.move(task, RUNNING, now_utc)
        self._outbox.update(task)

    def on_late_success(self, task: Task, result: AttemptEnded, worker: int, now_utc: float) -> None:
        """Mark a task as succeeded because an attempt that was given up as lost, or was unknown, reported success.

        Any replacement attempt that is still active is closed as lost.
        """
        attempt = task.record.active_attempt
        if attempt is not None:
            attempt.reason = "another attempt succeeded first"
            attempt.ended_utc = now_utc
            self._close_attempt(task, attempt, _LOST)
        late = task.attempt(result.key) or Attempt.from_key(result.key, worker, 0.0)
        _apply_late_result(late, result)
        # The last attempt in the list is the task's result.
        task.record.attempts = [other for other in task.record.attempts if other is not late] + [late]
        _record_late_snapshot(task, late)
        self.finish(task, SUCCEEDED, now_utc)

    def record_late_result(self, task: Task, result: AttemptEnded, worker: int) -> None:
        """Record the result of an attempt that no longer determines the task's state, such as one declared lost.

        Its snapshots are recorded too, unless a later attempt has any.
        """
        attempts = task.record.attempts
        late = task.attempt(result.key)
        if late is None:
            late = Attempt.from_key(result.key, worker, result.started_utc)
            attempts.insert(max(0, len(attempts) - 1), late)  # The last attempt stays the task's result.
        is_final_attempt = task.state >= SUCCEEDED and late is attempts[-1]
        is_success = result.outcome == _OK  # Always record a success, or its output and files would be deleted.
        if late.outcome is None or (late.outcome is _LOST and (is_success or not is_final_attempt)):
            _apply_late_result(late, result)
            successors = attempts[attempts.index(late) + 1 :]
            if not any(successor.snapshots for successor in successors):
                _record_late_snapshot(task, late)
            self._outbox.update(task)

    def _schedule_retry(self, task: Task, now_utc: float) -> bool:
        """Schedule a retry after a failed attempt, or return False if the task may not be retried.

        A handler or service can forbid the retry. A handler can also set its delay, and a service can lengthen it.
        """
        failure_count = retry.count_failures(task.record)
        if failure_count > retry.allowed_retries(task.spec, task.record):
            return False
        failed = task.record.attempts[-1]
        report = decode_report(failed.report) if failed.outcome is _EXCEPTION else NO_REPORT
        if report.is_final:
            return False
        self._stats.retries += 1
        delay_s = max(retry.backoff_delay_s(task.spec.backoff, failure_count, self._random), report.backoff_s_min)
        self._retry_after(task, delay_s if report.retry_after_s is None else report.retry_after_s, now_utc)
        return True

    def _retry_after(self, task: Task, delay_s: float, now_utc: float) -> None:
        task.record.due_utc = now_utc + delay_s
        self.task_cache.move(task, RETRYING, now_utc)
        self._outbox.update(task)

    def _close_attempt(self, task: Task, attempt: Attempt, outcome: Outcome) -> None:
        """Set the active attempt's outcome, reset per-attempt state, and trim old attempts from the record."""
        attempt.outcome = outcome
        # The time taken to detect a loss does not count as run time.
        was_unreachable = outcome is _LOST and task.unreachable_since_utc > 0
        ran_until_utc = task.unreachable_since_utc if was_unreachable else attempt.ended_utc
        if attempt.started_utc and ran_until_utc - attempt.started_utc >= retry.LONG_RUN_S:
            attempt.has_run_long = True
        task.unreachable_since_utc = 0.0
        if self._snapshot_problems:
            self._snapshot_problems.pop(attempt.key(task.id), None)
        task.key = None
        task.progress = None
        task.measured_bytes = 0
        attempts = task.record.attempts
        if len(attempts) <= REPORTS_KEPT:
            return
        if outcome is _RETURNED and len(attempts) > REJECTIONS_KEPT:
            _drop_oldest_rejection(attempts, attempt.worker)
        attempts[-1 - REPORTS_KEPT].report = b""

    def _requeue(self, task: Task, now_utc: float) -> None:
        """Queue a task. An array is opened instead, so that its tasks get materialized."""
        self.task_cache.move(task, QUEUED if task.spec.array is None else OPEN, now_utc)
        self._outbox.update(task)

    def finish(self, task: Task, state: TaskState, now_utc: float, reason: str = "", code: ReasonCode = "") -> None:
        """Move a task to a terminal state. It must have no active attempt."""
        if state is CANCELLED and task.record.cancelled_by:
            reason = f"cancelled by {task.record.cancelled_by}" + (f"; {reason}" if reason else "")
            code = code or "administrator"
        task.record.reason = reason
        task.record.reason_code = code
        self.task_cache.move(task, state, now_utc)
        attempts = task.record.attempts
        outcome = attempts[-1].outcome if attempts else None
        spec = task.spec
        if spec.array is None:
            self._stats.count_finished(spec.type, spec.queue, state, outcome)
        else:
            self.task_cache.array_counts.close(task)
        self._outbox.update(task)
        if retention_mark := compute_retention_mark(spec, task.record, state, now_utc):
            self._mark_retained(task, retention_mark)
        if self.has_dependents:
            self.dependency_changes.append(task)

    def _mark_retained(self, task: Task, retention_mark: int) -> None:
        """Raise a task's retention mark so that it stays listed longer.

        For an array task, the array is marked instead.
        """
        marked: Task | None = task
        if is_array_task(task.id):
            counters = self.task_cache.array_counts.get(task.id)
            marked = counters.array if counters is not None else None
        if marked is not None and (mark := stronger_mark(marked.notability, retention_mark)) != marked.notability:
            marked.notability = mark
            self._outbox.amend(marked)

    def tick(self, now_utc: float) -> bool:
        """Run due timers, and return whether more are due."""
        for kind, task_id in self._timers.pop_due(now_utc):
            self._on_due(kind, task_id, now_utc)
        return self._timers.has_due(now_utc)

    def _on_due(self, kind: TimerKind, task_id: bytes, now_utc: float) -> None:
        """Handle a task's timer: queue the task at its start time, or expire it at its deadline."""
        task = self.tasks.get(task_id)
        if task is None:
            return  # The start time and deadline fired together, and the task just expired.
        if kind is TimerKind.READY:
            task.record.due_utc = 0.0
            self._requeue(task, now_utc)
        else:
            self.finish(task, EXPIRED, now_utc, "it did not start before its deadline")


def _failure_reason(task: Task) -> str:
    """Return why a task failed, or "" if its last attempt's report already shows why."""
    last = task.record.last_run or task.record.attempts[-1]
    if last.outcome is _PREEMPTED:
        return "its worker stopped while it was running, and on_lost is fail"
    if last.outcome is not _LOST:
        return ""
    if task.spec.on_lost == "fail":
        return f"lost ({last.reason}), and on_lost is fail"
    return f"lost {retry.count_losses(task.record.attempts)} times: the task itself may be the cause"


def _make_current(record: Record, attempt: Attempt) -> None:
    """Move an attempt to the end of the record, with a generation that keeps it last when stale rows are merged."""
    attempt.generation = max((other.generation + 1 for other in record.attempts), default=0)
    record.attempts = [*(other for other in record.attempts if other is not attempt), attempt]


def _drop_oldest_rejection(attempts: list[Attempt], worker: int) -> None:
    """Drop the oldest attempt that `worker` rejected, so that endless rejections do not grow the record.

    The last attempt is always kept.
    """
    for index, attempt in enumerate(attempts[:-1]):
        if attempt.outcome is _RETURNED and attempt.worker == worker:
            del attempts[index]
            return


def _apply_late_result(attempt: Attempt, result: AttemptEnded) -> None:
    """Record the result of an attempt that is no longer the task's active attempt."""
    outcome = _OUTCOMES[result.outcome]
    # A lost attempt stays lost unless it succeeded. It was already counted as lost and probably failed only because we
    # cancelled it. Recording a failure would use up a retry.
    if attempt.outcome is not _LOST or outcome is Outcome.OK:
        attempt.outcome = outcome
        attempt.reason = ""  # Clear the reason for abandoning the attempt.
    attempt.started_utc = result.started_utc or attempt.started_utc
    attempt.ended_utc = result.ended_utc
    attempt.report = result.report
    attempt.declared_retries = result.declared_retries


def _record_late_snapshot(task: Task, attempt: Attempt) -> None:
    if task.spec.resumes:
        record_snapshots(attempt, decode_report(attempt.report).snapshots)


def _loss_reason(attempt: Attempt) -> str:
    """Return why a worker reported an attempt as lost: the worker restarted, or an intermediate process died."""
    error = decode_report(attempt.report).error
    if error is None or error.type == WORKER_RESTARTED:
        return "its worker restarted"
    return error.message[:REASON_CHARS_MAX]
