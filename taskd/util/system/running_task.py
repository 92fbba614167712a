"""Identifies the task that this code runs in, if any. Clients record it as the parent of the tasks they submit."""

import os
import re
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

# During a handler call, holds a function that returns the call's `Current`. Handlers have no TASKD_TASK_ID, because one
# process serves many calls.
handler_call: ContextVar[Callable[[], Any]] = ContextVar("taskd_running")


def parent_field() -> dict[str, str]:
    """Return the `parent` field for a new task, or an empty dict when not running inside a task."""
    get_current = handler_call.get(None)
    task_id = get_current().task_id if get_current is not None else os.environ.get("TASKD_TASK_ID")
    if task_id and re.fullmatch(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", task_id):
        return {"parent": task_id}
    return {}
