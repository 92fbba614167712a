"""What follows when a worker returns a task that it cannot start (docs/decisions/0095-every-wait-shows-progress.md).

The worker gets that task, or the entries of its array, only one at a time and after growing pauses. A worker that lacks
the program gets none while another worker might have it. A missing directory, secret or user is a fault that somebody
will repair, so that worker keeps getting trials (docs/decisions/0107-what-one-machine-lacks.md).

All of this is in the leader's memory, and times are monotonic unless their names end in `_s`.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from taskd.core.leader.avoidance import AVOID_S
from taskd.core.leader.task_cache import TaskCache
from taskd.core.leader.worker_registry import KnownWorker, WorkerRegistry
from taskd.core.tasks.retry import is_failure
from taskd.core.tasks.spec import (
    MISSES,
    NOT_MOUNTED,
    PROGRAM_NOT_FOUND,
    QUEUED,
    RUNNING,
    SUCCEEDED,
    ErrorInfo,
    Outcome,
    TaskSpec,
    decode_report,
)
from taskd.core.tasks.task import Task
from taskd.errors import short_list
from taskd.protocol.messages import NOTHING_OFFERED, AttemptEnded

FIRST_PAUSE_S = 2.0
PAUSE_S_MAX = 30.0  # So a repaired worker gets work again well within a minute.
MISSES_MAX = 10  # A name that so many workers lack, and that none has found, is a typing error.
AWAITED_S = 600.0  # A worker that is away may have what the others lack. It gets this long, which covers a reboot.
RUNS_S = 5.0  # A worker has reported any phase of an attempt this long after its start.
KEPT_S = 300.0  # How long the pauses for a task or an array are remembered after their last use.
STREAK_GAP_S = 1.5 * PAUSE_S_MAX  # A streak of returns is over after this time without another one.
NAMED_MAX = 3  # The most workers that one message lists by name.

_NOBODY: frozenset[int] = frozenset()


class _TrialPause(Struct):
    until: float
    wait_s: float = FIRST_PAUSE_S
    # The tasks that the worker has got since its last return. Only these can show that it is repaired.
    trials: set[bytes] = set()


class _Work(Struct):
    """One task, or all entries of an array. Workers are given by their node ids."""

    used_at: float
    pauses: dict[int, _TrialPause] = {}
    misses: dict[int, ErrorInfo] = {}  # the workers that lack something that the task names, each with its error
    is_found: bool = False  # Some worker has had everything.
    is_hopeless: bool = False  # The name counts as missing everywhere, until a worker finds it.


class Streak(Struct):
    """Returns of one owner's tasks by one worker, without a long gap."""

    since_s: float
    first_at: float
    last_at: float
    task: bytes  # the task that was returned last
    reason: str  # may name files of the task, so it is only for users who may read the task
    is_proven: bool = False  # True: the worker lacks something, and no typing error can explain that.


class Returns:
    """The returns during one term."""

    def __init__(self, task_cache: TaskCache, registry: WorkerRegistry) -> None:
        self._task_cache = task_cache
        self._registry = registry
        self.works: dict[bytes, _Work] = {}  # by the id of the task or the array
        self.streaks: dict[tuple[int, str], Streak] = {}  # by node id and owner
        self.to_recall: list[tuple[KnownWorker, bytes]] = []  # newly paused workers, each with its array
        self.has_lifted = False  # whether a pause was lifted since placement last looked
        self._now = 0.0  # the time of the last tick
        self._now_s = 0.0
        self._began_s = 0.0  # the time of the first tick

    # -- Results -------------------------------------------------------------------------------------------------------

    def judge(self, task: Task, ended: AttemptEnded, now: float, now_s: float) -> AttemptEnded:
        """Note the end of a task's open attempt, and return the end to record. That differs if the worker lacks
        something that another worker may have."""
        worker = self._registry.known(task.record.attempts[-1].worker)
        outcome = Outcome(ended.outcome)
        if outcome not in (Outcome.RETURNED, Outcome.SPAWN_FAILED):
            if outcome is Outcome.OK or is_failure(outcome):
                self._on_run(task, worker, now, now_s)
            return ended
        error = decode_report(ended.report).error or ErrorInfo("")
        if outcome is Outcome.RETURNED:
            self._pause(task, worker, now)
            if any(attempt.outcome is Outcome.RETURNED for attempt in task.record.attempts):
                # The cause may lie in this entry. It is the oldest one, and must not take every trial of its array.
                self.works.setdefault(task.id, _Work(now))
                self._pause(task, worker, now)
            self._extend_streak(task, worker, error, now, now_s).is_proven |= error.type == NOT_MOUNTED
            return ended
        if error.type not in MISSES:
            self._lift(task, worker)  # The task fails by its own fault.
            return ended
        work = self._pause(task, worker, now)
        work.misses[worker.node_id] = error
        have_all_missed = not any(self._yet_to_try(task, work))
        if work.is_hopeless or self._is_typing_error(task, work, have_all_missed):
            self.works[self._id_of(task)] = _Work(now, is_hopeless=True)
            self.has_lifted = True
            return ended
        if error.type != PROGRAM_NOT_FOUND and self._is_found(task, work):
            self._extend_streak(task, worker, error, now, now_s).is_proven = True
        elif have_all_missed or self.awaited_text(task):
            self._extend_streak(task, worker, error, now, now_s)
        return replace(ended, outcome=Outcome.RETURNED)

    def _pause(self, task: Task, worker: KnownWorker, now: float) -> _Work:
        work_id = self._id_of(task)
        work = self.works.setdefault(work_id, _Work(now))
        work.used_at = now
        if worker.node_id not in work.pauses and work_id != task.id and not work.is_hopeless:
            self.to_recall.append((worker, work_id))
        pause = work.pauses.setdefault(worker.node_id, _TrialPause(now))
        pause.until = max(pause.until, now + FIRST_PAUSE_S)
        pause.trials.clear()
        return work

    def _extend_streak(self, task: Task, worker: KnownWorker, error: ErrorInfo, now: float, now_s: float) -> Streak:
        idle_s = task.progress.idle_s if task.progress is not None else 0
        first = Streak(now_s - idle_s, now - idle_s, now, task.id, error.message)
        streak = self.streaks.setdefault((worker.node_id, task.spec.owner), first)
        streak.first_at = min(streak.first_at, first.first_at)
        streak.last_at = now
        streak.task = task.id
        streak.reason = ". ".join(filter(None, (error.message, self.awaited_text(task))))
        return streak

    def _yet_to_try(self, task: Task, work: _Work) -> Iterator[KnownWorker]:
        """The workers that may fit this task, and have missed nothing. One that is closed or drained will take tasks
        again, and so may one that has just left."""
        assert task.scheduling_class is not None
        for worker in self._registry:
            is_unmet = not worker.is_connected and worker.offer == NOTHING_OFFERED  # by this leader
            # The row of a worker that has not stopped may be a day old.
            seen_s = self._began_s if is_unmet and not worker.has_stopped else worker.seen_s
            is_expected = worker.is_connected or self._now_s <= seen_s + AWAITED_S
            may_fit = is_unmet or worker.could_run(task.scheduling_class)
            if is_expected and may_fit and worker.node_id not in work.misses:
                yield worker

    def awaited_text(self, task: Task) -> str:
        """A sentence that names the workers that are drained or away, if all others lack something that this task
        names. Otherwise empty."""
        work = self.works.get(self._id_of(task))
        workers = list(self._yet_to_try(task, work)) if work is not None and work.misses else []
        if not workers or any(worker.is_connected and worker.drain_reason is None for worker in workers):
            return ""
        names = [f"{worker.name} ({'drained' if worker.is_connected else 'away'})" for worker in workers]
        return f"Only {short_list(names, NAMED_MAX)} may have what it needs"

    def _is_typing_error(self, task: Task, work: _Work, have_all_missed: bool) -> bool:
        """Whether enough workers have missed a name, and no worker has found it or is about to."""
        work_id = self._id_of(task)
        if self._is_found(task, work):
            return False
        if not have_all_missed and len(work.misses) < MISSES_MAX:
            return False
        others = (worker for worker in self._registry if worker.node_id not in work.misses)
        return not any(self._id_of(other) == work_id for worker in others for other in worker.assigned.values())

    def _is_found(self, task: Task, work: _Work) -> bool:
        array = self._array_of(task)
        tally = self._task_cache.array_counts.get(array) if array is not None else None
        return work.is_found or (tally is not None and tally.counts[SUCCEEDED] > 0)

    def _on_run(self, task: Task, worker: KnownWorker, now: float, now_s: float) -> None:
        """This worker has started the task's program. So what other workers have missed is not a typing error."""
        work = self.works.get(self._id_of(task))
        if work is None:
            return
        self._lift(task, worker)
        if not work.is_found:
            for node_id, error in work.misses.items():
                if node_id != worker.node_id and error.type != PROGRAM_NOT_FOUND:
                    self._extend_streak(task, self._registry.known(node_id), error, now, now_s).is_proven = True
        work.is_found = True
        work.is_hopeless = False

    def _lift(self, task: Task, worker: KnownWorker) -> None:
        work = self.works.get(self._id_of(task))
        if work is not None and worker.node_id in work.pauses and task.id in work.pauses[worker.node_id].trials:
            del work.pauses[worker.node_id]
            work.misses.pop(worker.node_id, None)
            self.streaks.pop((worker.node_id, task.spec.owner), None)
            self.has_lifted = True

    def tick(self, now: float, now_s: float) -> None:
        """Lift the pauses of workers that run the task now, and forget what is over."""
        self._now = now
        self._now_s = now_s
        self._began_s = self._began_s or now_s
        if self.works:
            for worker in self._registry:
                for task in worker.assigned.values():
                    if _has_run_for_a_while(task, now_s):
                        self._on_run(task, worker, now, now_s)
        is_open_array = self._task_cache.array_counts.get
        self.works = {
            work_id: work
            for work_id, work in self.works.items()
            if now < work.used_at + KEPT_S or is_open_array(work_id) is not None
        }
        self.streaks = {key: streak for key, streak in self.streaks.items() if self._goes_on(streak, *key)}

    def _goes_on(self, streak: Streak, node_id: int, owner: str) -> bool:
        """Whether the last return is recent, or the next one is coming: the task still avoids this worker, or an
        attempt makes no progress."""
        worker = self._registry.get(node_id)
        if worker is None or not worker.is_connected:
            return False
        returned = self._task_cache.tasks.get(streak.task)
        is_waiting = streak.is_proven and returned is not None and returned.state is QUEUED
        return self._now < streak.last_at + STREAK_GAP_S + (AVOID_S if is_waiting else 0.0) or any(
            task.spec.owner == owner and task.progress is not None and task.progress.idle_s
            for task in worker.assigned.values()
        )

    # -- Placement -----------------------------------------------------------------------------------------------------

    def paused_for(self, task: Task) -> frozenset[int]:
        """The workers that do not get this task now, even if there are no others."""
        work = self.works.get(self._id_of(task)) if self.works else None
        if work is None:
            return _NOBODY
        return frozenset(node_id for node_id, pause in work.pauses.items() if self._now < pause.until)

    def missed_by(self, task: Task) -> frozenset[int]:
        """The workers that lack something that this task names, and that are not due for a trial."""
        work = self.works.get(self._id_of(task)) if self.works else None
        if work is None:
            return _NOBODY
        return self.without_program(task) | self.paused_for(task).intersection(work.misses)

    def without_program(self, task: Task) -> frozenset[int]:
        """The workers that lack the program of this task."""
        work = self.works.get(self._id_of(task)) if self.works else None
        if work is None:
            return _NOBODY
        return frozenset(node_id for node_id, error in work.misses.items() if error.type == PROGRAM_NOT_FOUND)

    def on_placed(self, task: Task, worker: KnownWorker) -> None:
        """A task goes to a worker. If that worker has returned it before, the next pause begins."""
        work = self.works.get(self._id_of(task))
        if work is not None and (pause := work.pauses.get(worker.node_id)) is not None:
            pause.wait_s = min(2 * pause.wait_s, PAUSE_S_MAX)
            pause.until = self._now + pause.wait_s
            pause.trials.add(task.id)

    def _id_of(self, task: Task) -> bytes:
        """The id of the task's array, or the task's own id if it is judged alone."""
        return task.id if task.id in self.works else self._array_of(task) or task.id

    def _array_of(self, task: Task) -> bytes | None:
        """The id of the task's array, if all its entries need the same things of a worker."""
        entry = task.spec.entry
        array = self._task_cache.tasks.get(entry.array) if entry is not None else None
        return array.id if array is not None and _needs(array.spec) == _needs(task.spec) else None


def _needs(spec: TaskSpec) -> tuple[object, ...]:
    return spec.argv[:1], spec.cwd, spec.secrets


def _has_run_for_a_while(task: Task, now_s: float) -> bool:
    is_in_setup = task.progress is not None and task.progress.is_setup
    return task.state is RUNNING and not is_in_setup and now_s - task.changed_s >= RUNS_S
