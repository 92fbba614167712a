"""Circuit breakers eject a worker from a task group (core/tasks/groups.py) that keeps failing there.

A broken worker fails quickly, so it is always the least loaded and would attract most tasks. A failure does not show
whether the worker or the input is at fault, so workers are compared: a worker is ejected while it has FAILURE_THRESHOLD
more consecutive failures than its best peer. Bad inputs raise all counts together, and the best peer is never ejected.
An ejected worker receives only half-open probes, with exponential backoff.

The model is Envoy's outlier detection; see docs/decisions/0129-circuit-breakers.md. The state is in the leader's
memory. Times that end in `_at` are monotonic, and workers are identified by node ID.
"""

from collections.abc import Callable
from math import inf

from taskd.core.tasks.groups import FAILURE_THRESHOLD, GroupKey, task_group_key
from taskd.core.tasks.spec import NO_ATTEMPT
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.departures import Departures
from taskd.scheduler.leader.task_cache import TaskCache
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

PAUSE_S_MIN = 2.0
FIRST_PAUSE_S_MAX = 60.0
PROBE_PAUSE_S_MAX = 300.0  # Does not apply to a sweep that is making progress on another worker.
SUCCESSES_PER_PROBE = 20  # Applies while no task waits. Otherwise every one of a few calls a day would be a probe.
PREFETCHED_PER_SUCCESS = 4  # The slope of a sweep's slow start on a worker.
CALLS_KEPT_S = 7 * 86_400.0

NO_WORKERS: frozenset[int] = frozenset()


class Breaker:
    """The results of one task group on one worker."""

    def __init__(self, *, is_sweep: bool) -> None:
        self.failures = 0  # consecutive
        self.streak_started_utc = 0.0  # by the worker's clock
        self.last_failure = (b"", NO_ATTEMPT)  # the task ID and its attempt
        self.successes = 0
        self.failed_tasks = 0  # with no retry left
        # The duration of the last success, or None if a sweep has yet to succeed here. Calls are presumed to work.
        self.success_s: float | None = None if is_sweep else 0.0
        self.restart_backoff(0.0)

    def restart_backoff(self, now: float) -> None:
        """Reset the backoff, and schedule the first probe after about the duration of one task."""
        duration_s = inf if self.success_s is None else self.success_s
        self.pause_s = min(max(duration_s, PAUSE_S_MIN), FIRST_PAUSE_S_MAX)
        self.backoff_started_at = now
        self.probe_at = now + self.pause_s
        self.is_half_open = False
        self.probes: set[bytes] = set()  # task IDs
        self.has_failed_probe = False
        self.successes_elsewhere = 0
        self.successes_for_probe = 0  # the value of `successes_elsewhere` at which the next probe is worth the risk

    @property
    def is_suspect(self) -> bool:
        """Whether the worker is ejected if any peer has no failures."""
        return self.failures >= FAILURE_THRESHOLD


class BreakerGroup:
    """The breakers of one task group."""

    def __init__(self, key: GroupKey, task: Task) -> None:
        self.key = key
        self.is_sweep = isinstance(key, bytes)
        self.last_task = task
        self.used_at = 0.0
        self.breakers: dict[int, Breaker] = {}
        self.suspects: dict[int, Breaker] = {}


class Breakers:
    """The circuit breakers of one term.

    Args:
        is_peer: Whether an available worker counts in the comparison for a task. One that is running the task's
            group always counts.
    """

    def __init__(
        self, task_cache: TaskCache, registry: WorkerRegistry, is_peer: Callable[[Task, KnownWorker], bool]
    ) -> None:
        self._task_cache = task_cache
        self._registry = registry
        self._is_peer = is_peer
        self._departures = Departures(registry)
        self._groups: dict[GroupKey, BreakerGroup] = {}
        self.tripped: dict[GroupKey, BreakerGroup] = {}  # the groups that have a suspect
        self.has_changed = False  # An ejection may have ended. Placement resets this.
        self.now = 0.0  # the time of the last tick

    # -- Placement -----------------------------------------------------------------------------------------------------

    def ejected(self, task: Task) -> frozenset[int]:
        """Return the node IDs of the workers that must not get this task because its group keeps failing there.

        A half-open worker is omitted, so that it may receive the task as a probe.
        """
        group = self.tripped.get(task_group_key(task.id, task.spec)) if self.tripped else None
        if group is None:
            return NO_WORKERS
        limit = self.baseline(group, task) + FAILURE_THRESHOLD
        return frozenset(
            node_id
            for node_id, breaker in group.suspects.items()
            if breaker.failures >= limit and not breaker.is_half_open
        )

    def baseline(self, group: BreakerGroup, task: Task) -> float:
        """Return the fewest consecutive failures of any available worker that could run this task; infinite if none.

        A worker is ejected only if it fails much more than this baseline, because bad inputs fail on every worker.
        """
        if task.scheduling_class is None:  # A finished task may have lost it.
            return inf
        best = inf
        for worker in self._registry:
            breaker = group.breakers.get(worker.node_id)
            failures = 0 if breaker is None else breaker.failures
            if failures >= best or not worker.is_available or not worker.could_run(task.scheduling_class):
                continue
            if self._is_peer(task, worker) or group.key in worker.groups:
                best = failures
        if best and group.is_sweep and self._expects_healthy_worker(group):
            return 0
        return best

    def _expects_healthy_worker(self, group: BreakerGroup) -> bool:
        """Whether a recently departed worker that is healthy for this group, or not yet registered, may return."""
        # Otherwise a reboot of the healthy worker, or a failover, would hand the whole sweep to the broken one.
        for worker in self._departures.recent(group.last_task.spec.type):
            is_unregistered = worker.info is None and not worker.has_stopped and worker.drain_reason is None
            breaker = group.breakers.get(worker.node_id)
            if is_unregistered or (breaker is not None and breaker.successes and not breaker.is_suspect):
                return True
        return False

    def may_prefetch(self, task: Task, worker: KnownWorker) -> bool:
        """Whether the task may be sent ahead to queue on a busy worker, given how its group has fared there.

        A sweep has a slow start, as in TCP: each success lets more tasks queue. Otherwise the first worker with a
        success would get all of a small sweep. The window counts all tasks on the worker, because the sweep's tasks
        would wait behind them.
        """
        group = self._groups.get(task_group_key(task.id, task.spec))
        breaker = group.breakers.get(worker.node_id) if group is not None else None
        if breaker is None:
            return task.spec.array_task is None
        if task.spec.array_task is None:
            return not breaker.is_suspect
        if (service := worker.calls.limited.get(task.spec.type)) is not None:
            prefetched = len(service.calls) - service.capacity
        else:
            prefetched = len(worker.assigned) - worker.calls.count - worker.offer.slots
        return (
            breaker.successes > 0 and prefetched < PREFETCHED_PER_SUCCESS * breaker.successes and not breaker.is_suspect
        )

    def on_placed(self, task: Task, worker: KnownWorker) -> None:
        """Record a placement. On an ejected, half-open worker, the task is a probe and starts the next backoff."""
        group = self.tripped.get(task_group_key(task.id, task.spec))
        breaker = group.suspects.get(worker.node_id) if group is not None else None
        if group is None or breaker is None or not breaker.is_half_open:
            return
        if breaker.failures >= self.baseline(group, task) + FAILURE_THRESHOLD:
            breaker.probes.add(task.id)
            breaker.is_half_open = False
            breaker.probe_at = self.now + breaker.pause_s

    # -- Results -------------------------------------------------------------------------------------------------------

    def on_success(self, task: Task, now: float) -> None:
        """Record that the task's last attempt succeeded, which closes its group's breaker on that worker.

        If the attempt predates a suspect worker's failure streak, the success only allows a probe.
        """
        key = task_group_key(task.id, task.spec)
        if task.spec.array_task is None and key not in self._groups:
            return
        attempt = task.record.attempts[-1]
        group, breaker = self._get_or_create(key, task, now)
        breaker.successes += 1
        breaker.success_s = attempt.ended_utc - attempt.started_utc
        if breaker.is_suspect:
            if attempt.started_utc < breaker.streak_started_utc and task.id not in breaker.probes:
                # The worker may have broken since: after a driver upgrade, only new tasks fail. A probe will show.
                breaker.is_half_open = True
                self.has_changed = True
                return
            self._forgive_shared_streak(group, task, now)
        breaker.failures = 0
        if group.suspects:
            self._update_suspects(group)
        for suspect in group.suspects.values():
            suspect.successes_elsewhere += 1
            is_first_probe = not suspect.probes and not suspect.has_failed_probe
            if is_first_probe and suspect.success_s is not None:
                suspect.is_half_open = True  # If a run of bad inputs ejected the worker, that run is over.

    def _forgive_shared_streak(self, group: BreakerGroup, task: Task, now: float) -> None:
        """Subtract the failure streak that all workers share, because a success shows that bad inputs caused it."""
        shared = self.baseline(group, task)
        if 0 < shared < inf:
            for breaker in group.breakers.values():
                breaker.failures = max(0, breaker.failures - int(shared))
                breaker.restart_backoff(now)

    def on_failure(self, task: Task, now: float) -> bool:
        """Record that the task's last attempt failed. Returns whether its worker just became suspect.

        A failed probe doubles the backoff, up to a limit.
        """
        key = task_group_key(task.id, task.spec)
        if key == task.id:
            return False  # Retry avoidance covers a single command.
        attempt = task.record.attempts[-1]
        group, breaker = self._get_or_create(key, task, now)
        if not breaker.failures:
            breaker.streak_started_utc = attempt.started_utc or attempt.ended_utc
        breaker.failures += 1
        breaker.failed_tasks += task.state.is_final
        breaker.last_failure = (task.id, attempt)
        is_new_suspect = breaker.failures == FAILURE_THRESHOLD
        if is_new_suspect:
            breaker.restart_backoff(now)
        elif task.id in breaker.probes:
            breaker.probes.remove(task.id)
            breaker.has_failed_probe = True
            breaker.successes_for_probe = breaker.successes_elsewhere + SUCCESSES_PER_PROBE
            breaker.pause_s = min(2 * breaker.pause_s, self._pause_limit_s(group, breaker, now))
            breaker.probe_at = now + breaker.pause_s
            breaker.is_half_open = False
        self._update_suspects(group)
        if breaker.failures > FAILURE_THRESHOLD:
            self._cap_shared_streak(group, task)
        return is_new_suspect

    def _pause_limit_s(self, group: BreakerGroup, breaker: Breaker, now: float) -> float:
        """Return the maximum backoff between probes. It grows while a sweep still runs on any worker."""
        if group.is_sweep and any(group.key in worker.groups for worker in self._registry):
            return FIRST_PAUSE_S_MAX + now - breaker.backoff_started_at  # Limits only probes in quick succession.
        return PROBE_PAUSE_S_MAX

    def _cap_shared_streak(self, group: BreakerGroup, task: Task) -> None:
        """Lower all failure streaks together, so that the best worker's does not exceed FAILURE_THRESHOLD."""
        # Otherwise a worker that joins after 10,000 bad inputs would eject all others for the next 10,000.
        excess = self.baseline(group, task) - FAILURE_THRESHOLD
        if 0 < excess < inf:
            for breaker in group.suspects.values():
                breaker.failures = max(FAILURE_THRESHOLD, breaker.failures - int(excess))

    def on_no_result(self, task: Task) -> None:
        """Record that the task's last attempt neither succeeded nor failed. If it was a probe, another is due."""
        group = self.tripped.get(task_group_key(task.id, task.spec))
        breaker = group.suspects.get(task.record.attempts[-1].worker) if group is not None else None
        if breaker is not None and task.id in breaker.probes:
            breaker.probes.remove(task.id)
            breaker.is_half_open = True
            self.has_changed = True

    def on_resumed(self, worker: KnownWorker) -> None:
        """Allow an immediate probe of a worker that reconnected or was resumed: it may have been repaired."""
        for group in self.tripped.values():
            if worker.node_id in group.suspects:
                group.suspects[worker.node_id].is_half_open = True
                self.has_changed = True

    def tick(self, now: float) -> None:
        """Garbage-collect finished groups, and half-open the breakers whose backoff has expired.

        A probe also requires waiting tasks, or enough successes on other workers.
        """
        self.now = now
        self._departures.tick(now)
        for key, group in list(self._groups.items()):
            if self._is_finished(group):
                del self._groups[key]
                self.tripped.pop(key, None)
        for group in self.tripped.values():
            for breaker in group.suspects.values():
                if not breaker.is_half_open and breaker.probe_at <= now:
                    has_earned_probe = breaker.successes_elsewhere >= breaker.successes_for_probe
                    breaker.is_half_open = has_earned_probe or self.has_waiting_tasks(group)

    def has_waiting_tasks(self, group: BreakerGroup) -> bool:
        """Whether tasks with this group's owner and type are waiting for a worker."""
        spec = group.last_task.spec
        return any(
            (waiting.owner, waiting.type) == (spec.owner, spec.type)
            for waiting in self._task_cache.queue.waiting_counts()
        )

    def _is_finished(self, group: BreakerGroup) -> bool:
        """Whether a task group's breakers can be discarded.

        An array's last until it finishes. A group of calls has no end, so it is discarded once it has no failures or
        was unused for CALLS_KEPT_S.
        """
        if isinstance(group.key, bytes):
            return self._task_cache.array_counts.get(group.key) is None
        return self.now >= group.used_at + CALLS_KEPT_S or not any(
            breaker.failures for breaker in group.breakers.values()
        )

    def _get_or_create(self, key: GroupKey, task: Task, now: float) -> tuple[BreakerGroup, Breaker]:
        """Return a group and its breaker for the worker of the task's last attempt, and mark the group as used."""
        group = self._groups.get(key)
        if group is None:
            group = self._groups[key] = BreakerGroup(key, task)
        group.last_task = task
        group.used_at = now
        node_id = task.record.attempts[-1].worker
        if node_id not in group.breakers:
            group.breakers[node_id] = Breaker(is_sweep=group.is_sweep)
        return group, group.breakers[node_id]

    def _update_suspects(self, group: BreakerGroup) -> None:
        """Recompute which workers have reached FAILURE_THRESHOLD in this group, and whether the group is tripped."""
        self.has_changed |= bool(group.suspects)
        group.suspects = {node_id: breaker for node_id, breaker in group.breakers.items() if breaker.is_suspect}
        if group.suspects:
            self.tripped[group.key] = group
        else:
            self.tripped.pop(group.key, None)
