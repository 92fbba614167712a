"""Lets a worker download the input of a later task in a sweep while it computes (decision 0090).

That task stays in the queue, and nothing is reserved for it. Only when the worker would get a task from that sweep
anyway does it get this one, in place of a task whose input is on another worker.
"""

from msgspec import Struct

from taskd.core.tasks.arrays import ARRAY_INDEX_MAX, array_task_id, array_task_index
from taskd.core.tasks.spec import QUEUED
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.task_cache import TaskCache
from taskd.scheduler.leader.worker_registry import KnownWorker, is_short

MISSING_MAX = 8  # The search for the next task stops after this many indexes that are not in memory.
ROUNDS_MAX = 3  # A task waits for its worker while the other slots take about this many tasks each.


class _SweepDownloads(Struct):
    workers: dict[bytes, int] = {}  # task ID -> node ID of the worker that has its input; ascending
    last_index: int = -1  # Tasks up to this index have been considered.


class DownloadsAhead:
    """The download-aheads of one term. A new leader does not know them, which wastes at most one per slot."""

    def __init__(self, task_cache: TaskCache) -> None:
        self.sweeps: dict[bytes, _SweepDownloads] = {}  # by array ID
        self._task_cache = task_cache

    def choose(self, started: Task, worker: KnownWorker) -> tuple[str, ...]:
        """Choose a later task in the sweep whose input this worker should download while it runs `started`.

        Returns that task's archives, or an empty tuple if no download is useful.
        """
        assert started.scheduling_class is not None
        array_task = started.spec.array_task
        if array_task is None:
            return ()
        if is_short(started.scheduling_class):
            return ()  # The successors of a short task are assigned already.
        if not worker.is_available or not _per_task_archives(started):
            return ()
        sweep = self.sweeps.setdefault(array_task.array, _SweepDownloads())
        sweep.last_index = max(sweep.last_index, array_task.index)
        later = self._next_waiting_task(array_task.array, sweep)
        if later is None or _per_task_archives(later) == _per_task_archives(started):  # Small inputs share an archive.
            return ()
        sweep.workers[later.id] = worker.node_id
        return _per_task_archives(later)

    def _next_waiting_task(self, array: bytes, sweep: _SweepDownloads) -> Task | None:
        """Advance `sweep.last_index` to the next array task awaiting its first attempt, and return that task.

        Returns None after MISSING_MAX indexes that are not in memory.
        """
        missing = 0
        for index in range(sweep.last_index + 1, ARRAY_INDEX_MAX + 1):
            task = self._task_cache.tasks.get(array_task_id(array, index))
            if task is not None:
                sweep.last_index = index
                if self._is_waiting(task.id):
                    return task
            elif (missing := missing + 1) == MISSING_MAX:
                break
        return None

    def pick_task_for(self, first: Task, worker: KnownWorker) -> Task:
        """Return the task that this worker should get when `first` is at the head of the queue.

        If another worker has downloaded the input of `first`, this worker gets a nearby array task whose input it has
        downloaded itself. Otherwise it gets `first`.
        """
        sweep = self.sweeps.get(first.spec.array_task.array) if first.spec.array_task is not None else None
        if sweep is None or first.id not in sweep.workers:
            return first
        downloaded_here = (
            task_id
            for task_id, node_id in sweep.workers.items()
            if node_id == worker.node_id and self._is_waiting(task_id)
        )
        chosen = self._task_cache.tasks[next(downloaded_here, first.id)]
        queue = self._task_cache.queue
        is_near = array_task_index(chosen.id) - array_task_index(first.id) <= ROUNDS_MAX * len(sweep.workers)
        if not is_near or queue.class_queue_of(chosen) is not queue.class_queue_of(first):
            chosen = first
        del sweep.workers[chosen.id]
        return chosen

    def _is_waiting(self, task_id: bytes) -> bool:
        """Whether a task is queued for its first attempt.

        Only such tasks can swap places, because placement treats them alike.
        """
        task = self._task_cache.tasks.get(task_id)
        return task is not None and task.state is QUEUED and not task.record.attempts

    def tick(self) -> None:
        """Drop finished arrays, and tasks that are no longer queued for their first attempt."""
        for array, sweep in list(self.sweeps.items()):
            sweep.workers = {
                task_id: node_id for task_id, node_id in sweep.workers.items() if self._is_waiting(task_id)
            }
            if self._task_cache.array_counts.get(array) is None:
                del self.sweeps[array]


def _per_task_archives(task: Task) -> tuple[str, ...]:
    """Return the input archives that are specific to this array task."""
    return tuple(name for name, _ in task.spec.files.per_task) if task.spec.files is not None else ()
