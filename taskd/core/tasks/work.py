"""A work is a group of tasks whose failures are counted together: a sweep, a single command, or the calls of one type
by one owner. The leader keeps a circuit breaker for each work and worker (leader/breakers.py)."""

from __future__ import annotations

from collections import deque
from typing import Literal

from taskd.core.tasks.arrays import is_array
from taskd.core.tasks.spec import NOTIFY, TaskSpec

# The id of an array or of a single task; or the owner and the type of calls.
WorkKey = bytes | tuple[str, str]
WorkKind = Literal["sweep", "task", "calls"]

FAILURES_MAX = 3  # So many failures in a row are suspicious, in a work that otherwise succeeds.
RECENT_RESULTS = 100
UNLIKELY_ROW = 8  # If a third of the inputs are bad, a longer row comes once in 30,000 tasks.


def work_of(task_id: bytes, spec: TaskSpec) -> WorkKey:
    """The key of the work that a task belongs to."""
    if spec.entry is not None:
        return spec.entry.array
    if spec.type in ("command", NOTIFY):
        return task_id
    return spec.owner, spec.type


def kind_of(key: WorkKey) -> WorkKind:
    if isinstance(key, tuple):
        return "calls"
    return "sweep" if is_array(key) else "task"


class BadInputs:
    """Estimates how many of a work's last RECENT_RESULTS tasks had a bad input. A failure counts only when its worker
    has succeeded again, so a broken worker adds nothing."""

    def __init__(self) -> None:
        self._has_failed: deque[bool] = deque(maxlen=RECENT_RESULTS)

    def add_success(self, failures_before: int) -> None:
        """Record a success that followed this many failures in a row on one worker. Those now count as bad inputs."""
        if failures_before:
            self._has_failed.extend([True] * min(failures_before, RECENT_RESULTS))
        self._has_failed.append(False)

    @property
    def count(self) -> int:
        return self._has_failed.count(True)

    def failures_max(self, slots: int) -> int:
        """How many failures in a row make a worker with so many slots suspect, because bad inputs cannot explain them.

        The number grows with the recent bad inputs. It also allows for the slots: bad inputs often end sooner than good
        ones, so the failures of all slots can arrive together.
        """
        explained = min(self.count + 1, slots + UNLIKELY_ROW)
        return max(FAILURES_MAX, explained + 1)
