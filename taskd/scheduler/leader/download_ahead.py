"""Lets a worker download the input of a later entry of a sweep while it computes (decision 0090).

That entry stays in the queue, and is promised nothing. Only when its sweep has its turn on that worker in any case, it
goes there in place of an entry whose input is on another worker.
"""

from __future__ import annotations

from msgspec import Struct

from taskd.core.tasks.arrays import NUMBER_MAX, entry_id, number_of
from taskd.core.tasks.spec import QUEUED
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.task_cache import TaskCache
from taskd.scheduler.leader.worker_registry import KnownWorker, is_short

MISSING_MAX = 8  # The search for the next entry ends after so many numbers that are not in memory.
ROUNDS_MAX = 3  # An entry waits for its worker while the other slots take about so many entries each.


class _SweepDownloads(Struct):
    workers: dict[bytes, int] = {}  # the node id that has the input of each entry, by the entry's id; ascending
    last_number: int = -1  # The entries up to this one were looked at.


class DownloadsAhead:
    """The downloads of one term. A new leader knows none of them, which wastes at most one for each slot."""

    def __init__(self, task_cache: TaskCache) -> None:
        self.sweeps: dict[bytes, _SweepDownloads] = {}  # by the id of the array
        self._task_cache = task_cache

    def choose(self, started: Task, worker: KnownWorker) -> tuple[str, ...]:
        """Choose a later entry of the sweep whose input this worker should download while it runs `started`.

        Returns the archives of that entry, or nothing if no download is useful.
        """
        assert started.scheduling_class is not None
        entry = started.spec.entry
        if entry is None:
            return ()
        if is_short(started.scheduling_class):
            return ()  # The successors of a short task are assigned already.
        if not worker.may_take or not _own_archives(started):
            return ()
        sweep = self.sweeps.setdefault(entry.array, _SweepDownloads())
        sweep.last_number = max(sweep.last_number, entry.number)
        later = self._next_entry(entry.array, sweep)
        if later is None or _own_archives(later) == _own_archives(started):  # Small inputs share an archive.
            return ()
        sweep.workers[later.id] = worker.node_id
        return _own_archives(later)

    def _next_entry(self, array: bytes, sweep: _SweepDownloads) -> Task | None:
        """Advance `sweep.last_number` to the next entry that waits for its first attempt, and return that entry."""
        missing = 0
        for number in range(sweep.last_number + 1, NUMBER_MAX + 1):
            task = self._task_cache.tasks.get(entry_id(array, number))
            if task is not None:
                sweep.last_number = number
                if self._is_waiting(task.id):
                    return task
            elif (missing := missing + 1) == MISSING_MAX:
                break
        return None

    def take_task_for(self, first: Task, worker: KnownWorker) -> Task:
        """The task that this worker gets when it is the turn of `first`.

        If another worker has downloaded the input of `first`, this worker gets a nearby entry whose input it has
        downloaded itself. In all other cases it gets `first`.
        """
        sweep = self.sweeps.get(first.spec.entry.array) if first.spec.entry is not None else None
        if sweep is None or first.id not in sweep.workers:
            return first
        own = (it for it, node_id in sweep.workers.items() if node_id == worker.node_id and self._is_waiting(it))
        chosen = self._task_cache.tasks[next(own, first.id)]
        queue = self._task_cache.queue
        is_near = number_of(chosen.id) - number_of(first.id) <= ROUNDS_MAX * len(sweep.workers)
        if not is_near or queue.class_queue_of(chosen) is not queue.class_queue_of(first):
            chosen = first
        del sweep.workers[chosen.id]
        return chosen

    def _is_waiting(self, task_id: bytes) -> bool:
        """Whether a task is queued for its first attempt.

        Only such entries can swap turns: placement treats them alike.
        """
        task = self._task_cache.tasks.get(task_id)
        return task is not None and task.state is QUEUED and not task.record.attempts

    def tick(self) -> None:
        """Forget the arrays that have ended, and the entries that were cancelled."""
        for array, sweep in list(self.sweeps.items()):
            sweep.workers = {it: node_id for it, node_id in sweep.workers.items() if self._is_waiting(it)}
            if self._task_cache.array_counts.get(array) is None:
                del self.sweeps[array]


def _own_archives(task: Task) -> tuple[str, ...]:
    """The archives with the inputs that are specific to this entry."""
    return tuple(name for name, _ in task.spec.files.own) if task.spec.files is not None else ()
