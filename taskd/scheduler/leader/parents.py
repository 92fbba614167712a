"""Tracks parent tasks, which submit child tasks and may hold their slot until the children finish.

The client specifies each task's parent, and the leader cannot verify it. Deadlocks are therefore only reported among
one owner's tasks, so that a user cannot hide or fake another user's deadlock.
"""

from taskd.core.tasks.spec import RUNNING
from taskd.core.tasks.task import Task
from taskd.scheduler.leader.task_cache import TaskCache
from taskd.scheduler.leader.worker_registry import KnownWorker

ANCESTORS_MAX = 16  # maximum depth to follow; clients choose IDs, so bogus parent links can form a cycle


class Parents:
    """Stateless parent/child queries over the leader's unfinished tasks."""

    def __init__(self, task_cache: TaskCache) -> None:
        self._tasks = task_cache.tasks
        self._children = task_cache.counts.children

    def ancestors(self, task: Task) -> list[Task]:
        """Return the task's ancestors, nearest first, stopping at the first that has no active attempt.

        Ancestors may have any owner.
        """
        ancestors: list[Task] = []
        parent = self._tasks.get(task.spec.parent)
        while parent is not None and parent.key is not None and len(ancestors) < ANCESTORS_MAX:
            ancestors.append(parent)
            parent = self._tasks.get(parent.spec.parent)
        return ancestors

    def running_on(self, worker: KnownWorker) -> list[Task]:
        """Return the tasks running on this worker that have unfinished children with the same owner.

        Such a task may be holding its slot while it waits for them.
        """
        if not self._children:
            return []
        running = (task for task in worker.assigned.values() if task.state is RUNNING)
        return [task for task in running if (task.spec.owner, task.id) in self._children]
