"""Handles tasks that a worker rejects because it cannot start them.

A rejection pauses the task's group on that worker (start_backoff.py). This module decides whether the task or the
worker is at fault, and what the status reports (docs/decisions/0068-health-checks-and-stall-detection.md). A worker
that is missing the program gets no probes while another worker might have it. A missing directory, secret or user is
likely to be fixed, so that worker keeps getting probes. If every worker is missing the same thing, it is assumed to be
a typo and the task fails (docs/decisions/0067-worker-health-and-start-failures.md).

A *prerequisite* is a program, directory, secret or user that a task specifies; a *miss* is a worker's report that it
does not have one. All state is in the leader's memory. Times are monotonic unless their names end in `_utc`.
"""

from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from taskd.core.tasks.groups import GroupKey, task_group_key
from taskd.core.tasks.retry import is_failure
from taskd.core.tasks.spec import (
    INPUTS_MISSING,
    MISSING_PREREQUISITE_ERRORS,
    NOT_MOUNTED,
    PROGRAM_NOT_FOUND,
    QUEUED,
    RUNNING,
    SUCCEEDED,
    ErrorInfo,
    Outcome,
    decode_report,
)
from taskd.core.tasks.task import Task
from taskd.errors import short_list
from taskd.protocol.messages import EMPTY_OFFER, AttemptEnded
from taskd.scheduler.leader.avoidance import AVOID_S
from taskd.scheduler.leader.breakers import NO_WORKERS
from taskd.scheduler.leader.start_backoff import IDLE_TTL_S, PAUSE_S_MAX, StartBackoff
from taskd.scheduler.leader.task_cache import TaskCache
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

MISSES_MAX = 10  # a prerequisite missing on this many workers, and found on none, is assumed to be a typo
OFFLINE_WAIT_S = 600.0  # how long to wait for an offline worker that may have the prerequisite; covers a reboot
RUNNING_CONFIRMED_S = 5.0  # a worker has reported any phase of an attempt by this long after its start
STREAK_GAP_S = 1.5 * PAUSE_S_MAX  # a streak ends after this long without another rejection
# A proxy returns 502 both in an outage and when an input crashes its upstream. This many in a row mean an outage.
GATEWAY_ERRORS_MAX = 100
LISTED_NAMES_MAX = 3  # maximum number of workers listed by name in a message
_OK = Outcome.OK  # cached because enum member lookup is slow


class _PrerequisiteSearch(Struct):
    """Tracks which workers are missing the prerequisites of one task or array."""

    used_at: float
    misses: dict[int, ErrorInfo] = {}  # each worker's error, by node ID
    is_found: bool = False  # some worker had all prerequisites
    is_unsatisfiable: bool = False  # considered missing everywhere until a worker finds it


class RejectionStreak(Struct):
    """A series of rejections of one owner's tasks by one worker, with no long gap."""

    since_utc: float
    first_at: float
    last_at: float
    task: bytes  # the most recently rejected task
    reason: str  # may mention the task's files; show only to users who may read the task
    is_worker_fault: bool = False  # the worker is missing something, and a typo has been ruled out


class RejectionTracker:
    """Tracks task rejections by workers during one term."""

    def __init__(self, task_cache: TaskCache, registry: WorkerRegistry, backoff: StartBackoff) -> None:
        self._task_cache = task_cache
        self._registry = registry
        self._backoff = backoff
        self._searches: dict[GroupKey, _PrerequisiteSearch] = {}  # by `StartBackoff.backoff_key`
        self._gateway_errors: dict[tuple[int, GroupKey], int] = {}  # consecutive errors, by node ID and group
        self.streaks: dict[tuple[int, str], RejectionStreak] = {}  # by node ID and owner
        self._now = 0.0  # the time of the last tick
        self._now_utc = 0.0
        self._first_tick_utc = 0.0  # the time of the first tick

    # -- Results -------------------------------------------------------------------------------------------------------

    def on_ended(self, task: Task, result: AttemptEnded, now: float, now_utc: float) -> AttemptEnded:
        """Update the start backoff from the result of a task's active attempt, and return the result to record.

        The outcome is changed if the worker is missing a prerequisite that another worker may have.
        """
        if result.outcome == _OK:
            self._on_run(task, now, now_utc)
            return result
        outcome = Outcome(result.outcome)
        report = decode_report(result.report)
        error = report.error or ErrorInfo("")
        if outcome is Outcome.RETURNED:
            self._on_rejection(task, error, now, now_utc)
        elif outcome is Outcome.SPAWN_FAILED and error.type in MISSING_PREREQUISITE_ERRORS:
            return replace(result, outcome=self._on_missing_prerequisite(task, error, now, now_utc))
        elif outcome is Outcome.SPAWN_FAILED:
            self._on_started(task)  # The task itself is at fault.
        elif outcome is Outcome.UNAVAILABLE:
            self._on_unavailable(task, error, now, now_utc)
        elif report.is_unavailable:
            self._on_gateway_error(task, error, now, now_utc)
        elif is_failure(outcome):
            self._on_run(task, now, now_utc)
        return result

    def _on_rejection(self, task: Task, error: ErrorInfo, now: float, now_utc: float) -> None:
        """Handle a worker's report that it cannot start a task: stop sending it similar tasks (the task's group).

        The backoff lasts until a probe, an occasional trial task from the group, starts there. The worker's streak of
        consecutive rejections is also extended, for the cluster status to report.
        """
        self._backoff.on_start_failure(task, now)
        if any(attempt.outcome is Outcome.RETURNED for attempt in task.record.attempts):
            # An earlier attempt was requeued too (RETURNED), so the task itself may be the cause. Back it off
            # separately; as the oldest task it would otherwise be picked for every probe of its group.
            self._backoff.isolate(task, now)
            self._backoff.on_start_failure(task, now)  # Now applies to the task alone, not to its group.
        streak = self._extend_streak(task, task.record.attempts[-1].worker, error, now, now_utc)
        streak.is_worker_fault |= error.type in (NOT_MOUNTED, INPUTS_MISSING)

    def _on_gateway_error(self, task: Task, error: ErrorInfo, now: float, now_utc: float) -> None:
        """Count a 502 or a broken connection as an ordinary failure, unless it is part of an outage.

        GATEWAY_ERRORS_MAX in a row for one worker and task group mean an outage.
        """
        key = _worker_group_key(task)
        self._gateway_errors[key] = self._gateway_errors.get(key, 0) + 1
        if self._gateway_errors[key] >= GATEWAY_ERRORS_MAX:
            self._on_unavailable(task, error, now, now_utc)
        else:
            self._on_started(task)

    def _on_unavailable(self, task: Task, error: ErrorInfo, now: float, now_utc: float) -> None:
        """Pause a task on the worker whose service was unavailable.

        The first time, also pause its group there. After that the task is backed off separately: its input may be the
        cause, so its later attempts must not use up the group's probes.
        """
        if self._backoff.backoff_key(task) != task.id:
            self._backoff.on_start_failure(task, now)
            self._extend_streak(task, task.record.attempts[-1].worker, error, now, now_utc)
            self._backoff.isolate(task, now)
        self._backoff.on_start_failure(task, now)

    def _on_missing_prerequisite(self, task: Task, error: ErrorInfo, now: float, now_utc: float) -> Outcome:
        """Record a missing prerequisite. Return SPAWN_FAILED for a likely typo, or RETURNED to requeue the task."""
        node_id = task.record.attempts[-1].worker
        if task.spec.array_task is None:
            self._backoff.isolate(task, now)
        key = self._backoff.backoff_key(task)
        search = self._searches.setdefault(key, _PrerequisiteSearch(now))
        search.used_at = now
        search.misses[node_id] = error
        is_missing_everywhere = not any(self._untried_workers(task, search))
        if search.is_unsatisfiable or self._is_likely_typo(task, search, is_missing_everywhere):
            self._searches[key] = _PrerequisiteSearch(now, is_unsatisfiable=True)
            self._backoff.clear(task)
            return Outcome.SPAWN_FAILED
        self._backoff.on_start_failure(task, now)
        if error.type != PROGRAM_NOT_FOUND and self._is_found(task, search):
            self._extend_streak(task, node_id, error, now, now_utc).is_worker_fault = True
        elif is_missing_everywhere or self.describe_awaited_workers(task):
            self._extend_streak(task, node_id, error, now, now_utc)
        return Outcome.RETURNED

    def _extend_streak(self, task: Task, node_id: int, error: ErrorInfo, now: float, now_utc: float) -> RejectionStreak:
        """Add a rejection to the streak for this worker and the task's owner, and return the streak.

        If the attempt was idle before it was rejected, the streak is backdated by that time.
        """
        idle_s = task.progress.idle_s if task.progress is not None else 0
        new_streak = RejectionStreak(now_utc - idle_s, now - idle_s, now, task.id, error.message)
        streak = self.streaks.setdefault((node_id, task.spec.owner), new_streak)
        streak.first_at = min(streak.first_at, new_streak.first_at)
        streak.last_at = now
        streak.task = task.id
        streak.reason = ". ".join(filter(None, (error.message, self.describe_awaited_workers(task))))
        return streak

    def _untried_workers(self, task: Task, search: _PrerequisiteSearch) -> Iterator[KnownWorker]:
        """Yield the workers that might run this task and have not reported a missing prerequisite.

        Includes unavailable, drained and recently disconnected workers, because they are expected to take tasks again.
        """
        assert task.scheduling_class is not None
        for worker in self._registry:
            # The worker has not registered with this leader yet.
            is_offer_unknown = not worker.is_connected and worker.offer == EMPTY_OFFER
            # Unless the worker stopped cleanly, its row may be up to a day old.
            seen_utc = self._first_tick_utc if is_offer_unknown and not worker.has_stopped else worker.seen_utc
            is_expected = worker.is_connected or self._now_utc <= seen_utc + OFFLINE_WAIT_S
            may_fit = is_offer_unknown or worker.could_run_later(task.scheduling_class)
            if is_expected and may_fit and worker.node_id not in search.misses:
                yield worker

    def describe_awaited_workers(self, task: Task) -> str:
        """Return a message listing the drained or offline workers that may have this task's prerequisites.

        Returns "" unless all other workers are missing them.
        """
        search = self._search_for(task)
        if search is None or not search.misses:
            return ""
        workers = list(self._untried_workers(task, search))
        is_any_available = any(worker.is_connected and worker.drain_reason is None for worker in workers)
        if is_any_available or not workers:
            return ""
        names = [f"{worker.name} ({'drained' if worker.is_connected else 'offline'})" for worker in workers]
        return f"Only {short_list(names, LISTED_NAMES_MAX)} may have what it needs"

    def _is_likely_typo(self, task: Task, search: _PrerequisiteSearch, is_missing_everywhere: bool) -> bool:
        """Whether a missing prerequisite is probably a typo, so that the task should fail.

        True if all workers, or at least MISSES_MAX, are missing it, none has found it, and no other is currently
        trying.
        """
        if self._is_found(task, search):
            return False
        if not is_missing_everywhere and len(search.misses) < MISSES_MAX:
            return False
        others = (worker for worker in self._registry if worker.node_id not in search.misses)
        return not any(self._search_for(other) is search for worker in others for other in worker.assigned.values())

    def _is_found(self, task: Task, search: _PrerequisiteSearch) -> bool:
        """Whether some worker had all of this task's prerequisites, or a similar task in its array succeeded.

        Either rules out a typo in the task.
        """
        if search.is_found:
            return True
        if task.spec.array_task is None or self._backoff.has_distinct_prerequisites(task):
            return False
        counters = self._task_cache.array_counts.get(task.spec.array_task.array)
        return counters is not None and counters.counts[SUCCEEDED] > 0

    def _on_run(self, task: Task, now: float, now_utc: float) -> None:
        """Record that a worker started the task's program.

        This rules out a typo, so the status now lists the workers that are missing its directory, secret or user.
        """
        self._on_started(task)
        if self._gateway_errors:
            self._gateway_errors.pop(_worker_group_key(task), None)
        search = self._search_for(task)
        if search is None:
            return
        if not search.is_found:
            for node_id, error in search.misses.items():
                if node_id != task.record.attempts[-1].worker and error.type != PROGRAM_NOT_FOUND:
                    self._extend_streak(task, node_id, error, now, now_utc).is_worker_fault = True
        search.is_found = True
        search.is_unsatisfiable = False

    def _on_started(self, task: Task) -> None:
        """If the task's last attempt was a probe, end its worker's pause and clear its rejection streak and miss."""
        if self._backoff.on_started(task):
            node_id = task.record.attempts[-1].worker
            self.streaks.pop((node_id, task.spec.owner), None)
            if (search := self._search_for(task)) is not None:
                search.misses.pop(node_id, None)

    def tick(self, now: float, now_utc: float) -> None:
        """End the start backoff where a probe has been running for a while, and garbage-collect stale state."""
        self._now = now
        self._now_utc = now_utc
        self._first_tick_utc = self._first_tick_utc or now_utc
        if self._searches or self._backoff.pauses:
            for worker in self._registry:
                for task in worker.assigned.values():
                    if _has_run_for_a_while(task, now_utc):
                        self._on_run(task, now, now_utc)
        for key, search in list(self._searches.items()):
            if now >= search.used_at + IDLE_TTL_S and not self._is_open_array(key):
                del self._searches[key]
        for node_id, key in list(self._gateway_errors):
            if isinstance(key, bytes) and not self._is_open_array(key):
                del self._gateway_errors[node_id, key]
        self.streaks = {key: streak for key, streak in self.streaks.items() if self._is_ongoing(streak, *key)}

    def _is_open_array(self, key: GroupKey) -> bool:
        return isinstance(key, bytes) and self._task_cache.array_counts.get(key) is not None

    def _is_ongoing(self, streak: RejectionStreak, node_id: int, owner: str) -> bool:
        """Whether a worker is still failing to start an owner's tasks, so that the streak should be kept.

        True if the last rejection is recent or another is expected: while the task still avoids this worker, or while
        one of the owner's attempts is idle there.
        """
        worker = self._registry.get(node_id)
        if worker is None or not worker.is_connected:
            return False
        rejected_task = self._task_cache.tasks.get(streak.task)
        is_waiting = streak.is_worker_fault and rejected_task is not None and rejected_task.state is QUEUED
        ends_at = streak.last_at + STREAK_GAP_S
        if is_waiting:
            ends_at += AVOID_S
        if self._now < ends_at:
            return True
        reports = (task.progress for task in worker.assigned.values() if task.spec.owner == owner)
        return any(progress.idle_s for progress in reports if progress is not None)

    # -- Placement -----------------------------------------------------------------------------------------------------

    def workers_missing_prerequisite(self, task: Task) -> frozenset[int]:
        """Return the IDs of the workers known to be missing a program, directory, secret or user for this task.

        A worker that is missing the program is always included. The other causes are likely to be fixed, so such a
        worker is included only until its backoff expires.
        """
        search = self._search_for(task)
        if search is None:
            return NO_WORKERS
        return self.workers_missing_program(task) | self._backoff.paused_workers(task).intersection(search.misses)

    def workers_missing_program(self, task: Task) -> frozenset[int]:
        search = self._search_for(task)
        if search is None:
            return NO_WORKERS
        return frozenset(node_id for node_id, error in search.misses.items() if error.type == PROGRAM_NOT_FOUND)

    def _search_for(self, task: Task) -> _PrerequisiteSearch | None:
        return self._searches.get(self._backoff.backoff_key(task)) if self._searches else None


def _worker_group_key(task: Task) -> tuple[int, GroupKey]:
    return task.record.attempts[-1].worker, task_group_key(task.id, task.spec)


def _has_run_for_a_while(task: Task, now_utc: float) -> bool:
    is_in_setup = task.progress is not None and task.progress.is_setup
    return task.state is RUNNING and not is_in_setup and now_utc - task.changed_s >= RUNNING_CONFIRMED_S
