"""Circuit breakers keep a work (tasks/work.py) from a worker on which it goes wrong.

A worker that fails quickly is always the least loaded one, and would attract most tasks. So each work has a breaker for
each worker. While the breaker is open, the worker gets only single trial tasks of that work, after pauses that double.
A trial that goes well closes the breaker. Two causes open it:

- Failures: several attempts in a row have failed there, and bad inputs do not explain that (`Work.failures_max`).
- An obstacle: the worker could not start an attempt, or its service was unavailable. One such attempt is enough.

The method is the outlier detection of Envoy, and `observe` of HAProxy. docs/decisions/0129-one-circuit-breaker.md has
the reasons for the details. All of this is in the leader's memory, so a new leader starts to count again. Times that
end in `_at` are monotonic, and workers are given by their node ids.

A breaker is *confirmed* once a success on another worker shows that its own worker is at fault. A work is *hopeless* if
it keeps failing on all workers.
"""

from __future__ import annotations

from collections.abc import Iterator

from taskd.core.tasks.spec import ASSIGNED, RUNNING, Attempt, Outcome, decode_report
from taskd.core.tasks.task import Task
from taskd.core.tasks.work import FAILURES_MAX, WorkKey, work_of
from taskd.scheduler.leader.array_counts import ArrayCount
from taskd.scheduler.leader.breaker_state import FIRST_PAUSE_S, PAUSE_S_MAX, Breaker, DispatchOrder, Work
from taskd.scheduler.leader.departures import Departures
from taskd.scheduler.leader.task_cache import TaskCache
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

SUCCESSES_PER_TRIAL = 20  # Unless tasks wait. Otherwise each of a few calls a day would be a trial.
QUIET_S = 60.0  # After this time without a result, calls that failed everywhere may have been repaired somewhere.
# How long a work is remembered after its last result. A sweep is remembered until it ends.
KEPT_S = 300.0
CALLS_KEPT_S = 7 * 86_400.0
ERROR_CHARS_MAX = 200

NOBODY: frozenset[int] = frozenset()


class Breakers:
    """All circuit breakers of one term."""

    def __init__(self, task_cache: TaskCache, registry: WorkerRegistry) -> None:
        self._task_cache = task_cache
        self._registry = registry
        self._departures = Departures(registry)
        self._works: dict[WorkKey, Work] = {}
        self._newly_open: list[tuple[Work, int]] = []
        self.tripped_works: dict[WorkKey, Work] = {}  # the works that have an open breaker
        self.has_changed = False  # whether a worker was let in again since placement last looked
        self.now = 0.0  # the time of the last tick

    # -- Placement -----------------------------------------------------------------------------------------------------

    def failing(self, task: Task) -> frozenset[int]:
        """The workers that do not get this task now because of failures."""
        work = self.tripped_works.get(work_of(task.id, task.spec)) if self.tripped_works else None
        if work is None:
            return NOBODY
        return frozenset(node_id for node_id, it in work.open.items() if it.is_failing and not it.is_trial_due)

    def paused(self, task: Task) -> frozenset[int]:
        """The workers that do not get this task now because of an obstacle."""
        work = self.tripped_works.get(self.obstacle_key(task)) if self.tripped_works else None
        if work is None:
            return NOBODY
        return frozenset(node_id for node_id, it in work.open.items() if it.has_obstacle and not it.is_trial_due)

    def may_prefetch(self, task: Task, worker: KnownWorker) -> bool:
        """Whether the work goes well enough on this worker to let the task wait there. A sweep has to succeed there
        first."""
        work = self._works.get(work_of(task.id, task.spec))
        breaker = work.breakers.get(worker.node_id) if work is not None else None
        if work is None or breaker is None:
            return task.spec.entry is None
        if worker.node_id in work.open:
            return False
        return breaker.is_healthy or work.is_hopeless

    def awaits_worker(self, task: Task) -> bool:
        """Whether this task should wait for a worker that has just left, and that may be healthy.

        That is a worker where such a task has succeeded, or one that has not reached this leader yet. Without the wait,
        its restart would hand the whole work to a broken worker.
        """
        wanted = task.scheduling_class
        assert wanted is not None
        breakers = self._works[work_of(task.id, task.spec)].breakers
        for worker in self._departures.recent(wanted.type):
            if worker.info is None and not worker.has_stopped and worker.drain_reason is None:
                return True
            breaker = breakers.get(worker.node_id)
            if breaker is None or breaker.is_failing or (succeeded := breaker.succeeded_class) is None:
                continue
            if (succeeded.constraints, succeeded.needs) == (wanted.constraints, wanted.needs):
                return True
        return False

    def on_placed(self, task: Task, worker: KnownWorker) -> None:
        """Note that a task goes to a worker.

        If a trial was due there, this task is the trial, and a longer pause begins.
        """
        if not self.tripped_works:
            return
        obstacle_key = self.obstacle_key(task)
        for key in (obstacle_key, work_of(task.id, task.spec)):
            work = self.tripped_works.get(key)
            breaker = work.open.get(worker.node_id) if work is not None else None
            if work is None or breaker is None or not breaker.is_trial_due:
                continue
            if key != obstacle_key and not breaker.is_failing:
                continue  # This task cannot show that the obstacle of its work is gone.
            breaker.trials.add(task.id)
            breaker.is_trial_due = False
            breaker.trial_count += 1
            breaker.pause_s = min(2 * breaker.pause_s, work.longest_pause_s(breaker))
            breaker.next_trial_at = self.now + breaker.pause_s

    def take_tasks_to_recall(self) -> Iterator[tuple[KnownWorker, list[Task]]]:
        """Yield each worker whose breaker has opened since the last call, with the unstarted tasks to recall."""
        while self._newly_open:
            work, node_id = self._newly_open.pop()
            worker = self._registry.get(node_id)
            if worker is not None and node_id in work.open:
                yield worker, [task for task in worker.not_begun if work_of(task.id, task.spec) == work.key]

    # -- Successes and failures ----------------------------------------------------------------------------------------

    def on_success(self, task: Task, now: float) -> None:
        """Count the success of a task: clear its worker's failures, and review the work's open breakers."""
        key = work_of(task.id, task.spec)
        if key == task.id:
            return  # The work is only this task, which has ended.
        attempt = task.record.attempts[-1]
        work, breaker = self._get_or_create(key, task, now)
        work.success_s = attempt.ended_utc - attempt.started_utc
        breaker.successes += 1
        breaker.succeeded_class = task.scheduling_class
        predates_failures = (
            breaker.failures and attempt.started_utc < breaker.first_failure_utc and task.id not in breaker.trials
        )
        if predates_failures and (breaker.has_opened or not work.bad_inputs.count):
            return  # The attempt may have started before the worker broke.
        breaker.is_healthy = True
        work.bad_inputs.add_success(breaker.failures)
        breaker.forget_failures()
        work.forget_common_failures()
        if work.open:
            self._close_explained(work)
            self._confirm_faults(work, attempt)

    def _confirm_faults(self, work: Work, success: Attempt) -> None:
        """Count a success as evidence that the workers with open breakers are at fault, and not the work's inputs.

        It confirms a breaker if it was handed out after the failures, or if the sweep has never succeeded on that
        worker.
        """
        for breaker in work.open.values():
            breaker.successes_elsewhere += 1
            if not breaker.is_failing or breaker.is_confirmed:
                continue
            if work.kind == "sweep" and not breaker.successes:
                breaker.is_confirmed = True
            elif _dispatch_order(success) > breaker.opened_by:
                breaker.is_confirmed = True
                self._allow_early_trial(breaker)  # If a row of bad inputs has opened the breaker, that row is over.

    def on_failure(self, task: Task, unable: frozenset[int], now: float) -> None:
        """Count the failure of a task's last attempt, and open its worker's breaker after too many in a row.

        The workers `unable` lack something that the task names, so they are left out when workers are compared.
        """
        key = work_of(task.id, task.spec)
        if key == task.id and task.state.is_final:
            return  # The work is only this task, which has ended.
        attempt = task.record.attempts[-1]
        work, breaker = self._get_or_create(key, task, now)
        if task.state.is_final:
            breaker.failed_tasks += 1
        if not breaker.failures:
            breaker.first_failure_utc = attempt.started_utc or attempt.ended_utc
        if not breaker.has_opened:
            breaker.opened_by = _dispatch_order(attempt)
        breaker.failures += 1
        breaker.trials.discard(task.id)
        breaker.successes_elsewhere = 0
        if breaker.failures >= FAILURES_MAX:
            breaker.is_healthy = False
        elif not work.open:
            return
        is_still_hopeless = work.is_hopeless and work.counted_at == self.now and not work.open
        if not is_still_hopeless or breaker.failures >= work.failures_max(breaker):  # Counting looks at all workers.
            self._count_common_failures(work, task, unable)
        if breaker.failures >= work.failures_max(breaker):
            breaker.is_failing = True
            breaker.has_opened = True
            breaker.last_failed_task = task.id
            breaker.last_error = _error_of(attempt)
            self._open(work, attempt.worker, work.first_pause_s(breaker), now)

    def _count_common_failures(self, work: Work, task: Task, unable: frozenset[int]) -> None:
        """Update `work.common_failures`: the fewest consecutive failures on any worker that could run the task.

        Failures that all workers share point to the tasks, so breakers may close as a result. A worker that has no
        result yet, or is expected back, counts as healthy.
        """
        assert task.scheduling_class is not None
        failure_counts = [0] if self.awaits_worker(task) else []
        for worker in self._registry:
            if worker.may_take and worker.node_id not in unable and worker.could_run(task.scheduling_class):
                breaker = work.breakers.get(worker.node_id)
                if breaker is None:
                    failure_counts.append(0)
                elif not breaker.is_confirmed:
                    failure_counts.append(breaker.failures)
        was_hopeless = work.is_hopeless
        work.common_failures = min(failure_counts, default=0)
        work.counted_at = self.now
        self._close_explained(work)
        if work.is_hopeless and not was_hopeless:
            for breaker in work.open.values():
                self._allow_early_trial(breaker)  # This worker may have been repaired, while the others broke.

    def _close_explained(self, work: Work) -> None:
        """Close the breakers whose failures are no longer suspicious."""
        for node_id, breaker in list(work.open.items()):
            if breaker.is_failing and breaker.failures < work.failures_max(breaker):
                breaker.is_failing = False
                self._close_if_well(work, node_id)

    # -- Obstacles -----------------------------------------------------------------------------------------------------

    def obstacle_key(self, task: Task) -> WorkKey:
        """The key of the work to pause if this task meets an obstacle.

        That is the task's own id if it is judged alone, or has other needs than the rest of its work.
        """
        if task.id in self._works or self.has_own_needs(task):
            return task.id
        return work_of(task.id, task.spec)

    def has_own_needs(self, task: Task) -> bool:
        """Whether a task may need other things of a worker than the rest of its work does."""
        spec = task.spec
        if spec.entry is None:
            return bool(spec.cwd or spec.secrets or spec.files)
        array = self._task_cache.tasks.get(spec.entry.array)
        if array is None:
            return True
        return (spec.argv[:1], spec.cwd, spec.secrets) != (array.spec.argv[:1], array.spec.cwd, array.spec.secrets)

    def track_separately(self, task: Task, now: float) -> None:
        """Make this task a work of its own, so that its obstacles pause only the task itself."""
        self._get_or_create(task.id, task, now)

    def on_obstacle(self, task: Task, now: float) -> None:
        """Open the breaker for the worker of the task's last attempt, which could not start it or reach its service."""
        work, breaker = self._get_or_create(self.obstacle_key(task), task, now)
        self._open(work, task.record.attempts[-1].worker, FIRST_PAUSE_S, now)
        breaker.has_obstacle = True
        breaker.is_trial_due = False
        breaker.next_trial_at = min(max(breaker.next_trial_at, now + FIRST_PAUSE_S), now + PAUSE_S_MAX)
        breaker.trials.clear()

    def on_no_obstacle(self, task: Task) -> bool:
        """Note that the task's last attempt could start.

        If it was a trial after an obstacle, clear that and return True.
        """
        node_id = task.record.attempts[-1].worker
        work = self.tripped_works.get(self.obstacle_key(task)) if self.tripped_works else None
        if work is None or (breaker := work.open.get(node_id)) is None:
            return False
        if not breaker.has_obstacle or task.id not in breaker.trials:
            return False
        self._end_obstacle(work, node_id)
        return True

    def forget_obstacles(self, task: Task) -> None:
        """End the pauses for this task on all workers, because its obstacle is its own fault."""
        if (work := self.tripped_works.get(self.obstacle_key(task))) is not None:
            for node_id in list(work.open):
                self._end_obstacle(work, node_id)

    def _end_obstacle(self, work: Work, node_id: int) -> None:
        work.open[node_id].has_obstacle = False
        work.open[node_id].trials.clear()
        self._close_if_well(work, node_id)

    # -- Opening and closing -------------------------------------------------------------------------------------------

    def _get_or_create(self, key: WorkKey, task: Task, now: float) -> tuple[Work, Breaker]:
        """A work, and its breaker for the worker of the task's last attempt. Both are made if they are missing."""
        work = self._works.get(key)
        if work is None:
            work = self._works[key] = Work(key, task)
        work.used_at = now
        node_id = task.record.attempts[-1].worker
        if node_id not in work.breakers:
            work.breakers[node_id] = Breaker(self._registry.get_or_add(node_id))
        return work, work.breakers[node_id]

    def _open(self, work: Work, node_id: int, pause_s: float, now: float) -> None:
        """Open a worker's breaker, with the first trial after `pause_s`, and have its unstarted tasks recalled."""
        if node_id in work.open:
            return
        breaker = work.open[node_id] = work.breakers[node_id]
        breaker.pause_s = pause_s
        breaker.next_trial_at = now + pause_s
        breaker.is_trial_due = False
        breaker.trials.clear()
        self.tripped_works[work.key] = work
        if not work.is_hopeless:  # Otherwise the tasks that wait there would only fail elsewhere.
            self._newly_open.append((work, node_id))

    def _close_if_well(self, work: Work, node_id: int) -> None:
        """Close a breaker if neither failures nor an obstacle keep it open."""
        self.has_changed = True
        breaker = work.open[node_id]
        if not breaker.is_failing and not breaker.has_obstacle:
            del work.open[node_id]
        if not work.open:
            del self.tripped_works[work.key]

    # -- Trials --------------------------------------------------------------------------------------------------------

    def on_resumed(self, worker: KnownWorker) -> None:
        """Allow trials at once on a worker that has reconnected or was resumed, because it may have been repaired."""
        for work in self.tripped_works.values():
            if worker.node_id in work.open:
                self._allow_early_trial(work.open[worker.node_id])

    def on_given_back(self, task: Task) -> None:
        """Undo the trial, if the task's last attempt was one and has ended without a result.

        Another trial is due at once.
        """
        node_id = task.record.attempts[-1].worker
        for key in (task.id, work_of(task.id, task.spec)):
            breaker = self.tripped_works[key].open.get(node_id) if key in self.tripped_works else None
            if breaker is not None and task.id in breaker.trials:
                breaker.trials.remove(task.id)
                breaker.trial_count -= 1
                breaker.pause_s /= 2
                breaker.is_trial_due = True
                self.has_changed = True

    def _allow_early_trial(self, breaker: Breaker) -> None:
        """Let the worker get a trial before its pause is over, unless the pause is for an obstacle."""
        if not breaker.has_obstacle:
            breaker.is_trial_due = True
            self.has_changed = True

    def tick(self, now: float) -> None:
        """Forget the works that are over, and allow the trials that are due."""
        self.now = now
        self._departures.tick(now)
        for key, work in list(self._works.items()):
            if self._can_forget(work):
                del self._works[key]
                self.tripped_works.pop(key, None)
            elif work.kind == "calls" and work.common_failures and now >= work.used_at + QUIET_S:
                work.forget_common_failures()
                self._close_explained(work)
        if not self.tripped_works:
            return
        waiting = {(it.owner, it.type) for it in self._task_cache.queue.waiting()}
        for work in self.tripped_works.values():
            for breaker in work.open.values():
                if breaker.next_trial_at <= now and self._is_worth_a_trial(work, breaker, waiting):
                    breaker.is_trial_due = True

    def _is_worth_a_trial(self, work: Work, breaker: Breaker, waiting: set[tuple[str, str]]) -> bool:
        """Whether to risk a task on a worker whose pause is over.

        After an obstacle alone, the answer is always yes. After failures, tasks of the work must be waiting, or many
        must have succeeded elsewhere. `waiting` has the owner and the type of all tasks that wait for a worker.
        """
        if not breaker.is_failing:
            return True
        if self.awaits_first_results(work) and not breaker.has_obstacle:
            return False
        return (work.owner, work.type) in waiting or breaker.successes_elsewhere >= SUCCESSES_PER_TRIAL

    def awaits_first_results(self, work: Work) -> bool:
        """Whether nothing of a sweep has succeeded, and workers still have tasks of it. Their results will show whether
        the workers or the tasks cause the failures."""
        tally = self._tally_of(work)
        if tally is None or work.success_s is not None:
            return False
        return tally.counts[ASSIGNED] + tally.counts[RUNNING] > 0

    def _can_forget(self, work: Work) -> bool:
        """Whether a work can be forgotten: a sweep when it has ended, and other works some time after their last
        result."""
        if work.kind == "calls":
            return self.now >= work.used_at + CALLS_KEPT_S
        if work.kind == "sweep":
            return self._tally_of(work) is None
        return work.key not in self._task_cache.tasks and self.now >= work.used_at + KEPT_S

    def _tally_of(self, work: Work) -> ArrayCount | None:
        """The counts of an unfinished sweep."""
        if work.kind != "sweep":
            return None
        assert isinstance(work.key, bytes)
        return self._task_cache.array_counts.get(work.key)


def _dispatch_order(attempt: Attempt) -> DispatchOrder:
    return attempt.term.epoch, attempt.lsn


def _error_of(attempt: Attempt) -> str:
    """How an attempt failed, in one line."""
    outcome = (attempt.outcome or Outcome.EXCEPTION).word.replace("_", " ")
    report = decode_report(attempt.report)
    if attempt.outcome is Outcome.TIMEOUT:
        text = "it ran longer than its timeout"
    elif report.error is not None:
        text = report.error.message or report.error.type
    else:
        text = f"exit code {report.exit_code}" if report.exit_code else outcome
        last_line = report.stderr_tail.strip().rpartition(b"\n")[2].decode(errors="replace")
        if last_line:
            text += f": {last_line}"
    return " ".join(text[:ERROR_CHARS_MAX].split())
