"""Tasks that submit tasks. Such a parent may hold its slot until its children have ended.

A client names the parent in each task. The leader believes it only while that task is open and has the same owner.
"""

from __future__ import annotations

from taskd.core.leader.task_cache import TaskCache
from taskd.core.leader.worker_registry import KnownWorker
from taskd.core.tasks.spec import RUNNING
from taskd.core.tasks.task import Task


class Parents:
    """Answers from the leader's unfinished tasks; it has no state of its own."""

    def __init__(self, task_cache: TaskCache) -> None:
        self._tasks = task_cache.tasks
        self._children = task_cache.counts.children

    def is_child(self, task: Task) -> bool:
        """Whether this task was submitted by a task that still runs."""
        parent = self._tasks.get(task.spec.parent)
        return parent is not None and parent.key is not None and parent.spec.owner == task.spec.owner

    def running_on(self, worker: KnownWorker) -> list[Task]:
        """The tasks that run on this worker and have unfinished children."""
        if not self._children:
            return []
        running = (task for task in worker.assigned.values() if task.state is RUNNING)
        return [task for task in running if (task.spec.owner, task.id) in self._children]
