"""How many calls of a `map` go into the next task: few if they are long, many if they are short. Pure."""

from __future__ import annotations

from collections import deque
from statistics import median

TASK_S = 0.2  # Long enough to hide the way to the worker and back, short enough that the slots end together.
RECENT = 8
GROWTH_MAX = 8
SHRINKAGE_MAX = 4
PAUSES = 3
PAUSE_S = 0.2
TASKS_BETWEEN_PAUSES = 32


class BatchSizer:
    """The sizes of the tasks of one `map`, for a number of slots. The first tasks have one call each, so long calls
    never share a task."""

    def __init__(self, slots: int, fixed_size: int | None = None) -> None:
        self._slots = slots
        self._fixed_size = fixed_size
        self._size = 1  # of the task that ended last
        self._call_s: deque[float] = deque(maxlen=RECENT)  # of the last tasks: seconds for each call
        self.open_calls = 0  # of those that came one by one
        self._made = 0  # tasks of those

    @property
    def tasks_max(self) -> int:
        """How many tasks may be submitted and not ended."""
        return 4 * self._slots

    def next_size(self, left: int) -> int:
        """The number of calls in the next task, if so many are left. It is a small part of them: should they be long
        after all, they still keep all slots busy."""
        if self._fixed_size is not None:
            return self._fixed_size
        if not self._call_s:
            return 1
        wanted = TASK_S / max(median(self._call_s), 1e-9)
        bounded = min(max(wanted, self._size / SHRINKAGE_MAX), self._size * GROWTH_MAX, left / (2 * self._slots))
        return max(1, int(bounded))

    def pause_s(self) -> float:
        """How long `submit` may wait for its last task before it makes another. Without these few pauses, a loop would
        make thousands of tasks before the first one shows that its calls are short."""
        if self._fixed_size is not None:
            return 0.0
        self._made += 1
        turn, rest = divmod(self._made, max(self.tasks_max, TASKS_BETWEEN_PAUSES))
        return PAUSE_S if rest == 0 and turn <= PAUSES else 0.0

    def on_ended(self, size: int, took_s: float) -> None:
        """A task with so many calls has ended."""
        self._size = size
        self._call_s.append(took_s / size)
