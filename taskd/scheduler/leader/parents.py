"""Tasks that submit tasks. Such a parent may hold its slot until its children have ended.

A client names the parent in each task, and the leader cannot verify that claim. A deadlock is only reported between
tasks of one owner, so that a user cannot hide or invent the deadlock of another user.
"""

from __future__ import annotations

from taskd.core.tasks.spec import RUNNING
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.task_cache import TaskCache
from taskd.scheduler.leader.worker_registry import KnownWorker

ANCESTORS_MAX = 16  # The most ancestors that are followed. Clients choose ids, so false claims can form a cycle.


class Parents:
    """Queries on the leader's unfinished tasks. This class has no state of its own."""

    def __init__(self, task_cache: TaskCache) -> None:
        self._tasks = task_cache.tasks
        self._children = task_cache.counts.children

    def ancestors(self, task: Task) -> list[Task]:
        """The parent of this task, its grandparent and so on, up to the first ancestor that is not running. Ancestors
        may have any owner."""
        ancestors: list[Task] = []
        parent = self._tasks.get(task.spec.parent)
        while parent is not None and parent.key is not None and len(ancestors) < ANCESTORS_MAX:
            ancestors.append(parent)
            parent = self._tasks.get(parent.spec.parent)
        return ancestors

    def running_on(self, worker: KnownWorker) -> list[Task]:
        """The tasks that run on this worker and have unfinished children of the same owner."""
        if not self._children:
            return []
        running = (task for task in worker.assigned.values() if task.state is RUNNING)
        return [task for task in running if (task.spec.owner, task.id) in self._children]
