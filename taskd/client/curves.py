"""Decides when the curves of tasks are complete, for both clients."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from taskd.schema.curves import TaskCurves
from taskd.schema.tasks import UNFINISHED

PAUSE_S = 0.5


def is_being_read(before: Sequence[TaskCurves], now: Sequence[TaskCurves]) -> bool:
    """Whether to ask again. A command that prints faster than its worker reads is not waited for."""
    unread_before = {task.id: task.unread_bytes for task in before}
    unread = (task for task in now if task.unread_bytes)
    return any(it.state not in UNFINISHED or it.unread_bytes < unread_before.get(it.id, inf) for it in unread)
