"""Pauses a task group on a worker that could not start one of its tasks, or whose service was unavailable.

One such attempt is enough, and all workers can be paused at the same time, because a requeued attempt uses no retry. A
paused worker receives single probes, with exponential backoff. rejections.py decides which outcomes count. The state is
in the leader's memory. Times are monotonic, and workers are identified by node ID.
"""

from msgspec import Struct

from taskd.core.tasks.groups import GroupKey, task_group_key
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.breakers import NO_WORKERS
from taskd.scheduler.leader.task_cache import TaskCache
from taskd.scheduler.leader.worker_registry import KnownWorker

FIRST_PAUSE_S = 2.0
PAUSE_S_MAX = 30.0  # Probes are cheap, so a repaired worker is back well within a minute.
IDLE_TTL_S = 300.0  # after the last use


class _Backoff(Struct):
    probe_at: float
    pause_s: float = FIRST_PAUSE_S
    is_half_open: bool = False
    probes: set[bytes] = set()  # task IDs


class StartBackoff:
    """Start backoff state for one term."""

    def __init__(self, task_cache: TaskCache) -> None:
        self._task_cache = task_cache
        self._used_at: dict[GroupKey, float] = {}  # includes isolated tasks that are not paused anywhere
        self.pauses: dict[GroupKey, dict[int, _Backoff]] = {}  # no value is empty
        self.has_changed = False  # A pause has ended. Placement resets this.
        self._now = 0.0  # the time of the last tick

    def backoff_key(self, task: Task) -> GroupKey:
        """Return the key under which this task's start failures are backed off.

        That is its task group, or its own ID if it was isolated or its prerequisites may differ from the group's.
        """
        if task.id in self._used_at or self.has_distinct_prerequisites(task):
            return task.id
        return task_group_key(task.id, task.spec)

    def has_distinct_prerequisites(self, task: Task) -> bool:
        """Whether a task may need another program, directory, secret or files than the rest of its task group.

        Its failure to start then says nothing about the group, so it is backed off individually.
        """
        spec = task.spec
        if spec.array_task is None:
            return bool(spec.cwd or spec.secrets or spec.files)
        array = self._task_cache.tasks.get(spec.array_task.array)
        if array is None:
            return True
        return (spec.argv[:1], spec.cwd, spec.secrets) != (array.spec.argv[:1], array.spec.cwd, array.spec.secrets)

    def isolate(self, task: Task, now: float) -> None:
        """Back off this task separately from now on, so that it cannot block its group."""
        self._used_at[task.id] = now

    def paused_workers(self, task: Task) -> frozenset[int]:
        """Return the workers that must not receive this task now, because they recently could not start one like it."""
        pauses = self.pauses.get(self.backoff_key(task)) if self.pauses else None
        if pauses is None:
            return NO_WORKERS
        return frozenset(node_id for node_id, pause in pauses.items() if not pause.is_half_open)

    def on_placed(self, task: Task, worker: KnownWorker) -> None:
        """Make this task the probe if it was placed on a paused worker that is due for one.

        The pause restarts at twice the length, so that no other task follows before the probe starts or the pause
        elapses.
        """
        pause = self._find_pause(task, worker.node_id)
        if pause is not None and pause.is_half_open:
            pause.probes.add(task.id)
            pause.is_half_open = False
            pause.pause_s = min(2 * pause.pause_s, PAUSE_S_MAX)
            pause.probe_at = self._now + pause.pause_s

    def on_start_failure(self, task: Task, now: float) -> None:
        """Stop sending this task's group to the worker that could not start it, until a probe task starts there."""
        key = self.backoff_key(task)
        self._used_at[key] = now
        pause = self.pauses.setdefault(key, {}).setdefault(task.record.attempts[-1].worker, _Backoff(now))
        pause.probe_at = max(pause.probe_at, now + FIRST_PAUSE_S)
        pause.is_half_open = False
        pause.probes.clear()

    def on_started(self, task: Task) -> bool:
        """End the pause on the task's worker if the task, which has started, was a probe. Return whether it was."""
        node_id = task.record.attempts[-1].worker
        pause = self._find_pause(task, node_id)
        if pause is None or task.id not in pause.probes:
            return False
        key = self.backoff_key(task)
        del self.pauses[key][node_id]
        if not self.pauses[key]:
            del self.pauses[key]
        self.has_changed = True
        return True

    def on_recalled(self, task: Task) -> None:
        """Allow another probe if this task was a probe and was requeued without a result.

        A recalled probe proves nothing, so it must not lengthen the backoff.
        """
        pause = self._find_pause(task, task.record.attempts[-1].worker)
        if pause is not None and task.id in pause.probes:
            pause.probes.remove(task.id)
            pause.pause_s /= 2
            pause.is_half_open = True
            self.has_changed = True

    def clear(self, task: Task) -> None:
        """End the pauses for this task on all workers, because the task itself is at fault."""
        self.has_changed |= self.pauses.pop(self.backoff_key(task), None) is not None

    def tick(self, now: float) -> None:
        """Garbage-collect unused pauses, and allow the probes that are due."""
        self._now = now
        for key, used_at in list(self._used_at.items()):
            if now >= used_at + IDLE_TTL_S and key not in self._task_cache.tasks:
                del self._used_at[key]
                self.pauses.pop(key, None)
        for pauses in self.pauses.values():
            for pause in pauses.values():
                pause.is_half_open |= pause.probe_at <= now

    def _find_pause(self, task: Task, node_id: int) -> _Backoff | None:
        return self.pauses.get(self.backoff_key(task), {}).get(node_id) if self.pauses else None
