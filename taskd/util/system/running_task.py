"""Which task this code runs in, if any. Clients name it as the parent of the tasks that they submit."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

# During a call of a handler, this holds the function that returns the call's `Current`. Handlers have no TASKD_TASK_ID,
# because one process makes many calls.
handler_call: ContextVar[Callable[[], Any]] = ContextVar("taskd_running")


def parent_field() -> dict[str, str]:
    """The field `parent` of a new task; empty outside of a task."""
    describe = handler_call.get(None)
    task_id = describe().task_id if describe is not None else os.environ.get("TASKD_TASK_ID")
    if task_id and re.fullmatch(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", task_id):
        return {"parent": task_id}
    return {}
