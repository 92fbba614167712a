"""Decides when the curves of tasks are complete. Shared by the sync and async clients."""

from collections.abc import Sequence
from math import inf

from taskd.schema.curves import TaskCurves
from taskd.schema.tasks import UNFINISHED

PAUSE_S = 0.5


def is_still_scanning(previous: Sequence[TaskCurves], current: Sequence[TaskCurves]) -> bool:
    """Whether workers are still scanning output for metrics, so that the curves should be requested again.

    `previous` and `current` are two successive responses. An unfinished task counts only while its unread output
    shrinks, because it may print faster than its worker reads.
    """
    previous_unread = {task.id: task.unread_bytes for task in previous}
    unread = (task for task in current if task.unread_bytes)
    return any(task.state not in UNFINISHED or task.unread_bytes < previous_unread.get(task.id, inf) for task in unread)
