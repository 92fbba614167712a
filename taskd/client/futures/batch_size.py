"""Chooses how many calls to batch into the next task: few if they are slow, many if they are fast. No I/O."""

from collections import deque
from statistics import median

# The target duration of a task: long enough to hide the round trip to the worker, and short enough that all slots
# finish together.
TARGET_TASK_S = 0.2
TARGET_OUTPUT_BYTES = 64 << 10  # Target output size per task, far below the size at which a worker truncates it.
RECENT_TASKS = 8
GROWTH_MAX = 8
SHRINKAGE_MAX = 4
PAUSES = 3
PAUSE_S = 0.2
TASKS_BETWEEN_PAUSES = 32


class BatchSizer:
    """Chooses the number of calls in each task of one `map`, or of `submit` calls with one function.

    The first tasks have one call each, so long calls never share a task.
    """

    def __init__(self, slots: int, fixed_size: int | None = None) -> None:
        self._slots = slots
        self._fixed_size = fixed_size
        self._size = 1  # number of calls in the most recently finished task
        self._call_s: deque[float] = deque(maxlen=RECENT_TASKS)  # seconds per call in the most recent tasks
        self.unfinished_calls = 0  # unfinished calls from `submit`
        self._submit_tasks = 0  # tasks created for calls from `submit`

    @property
    def tasks_max(self) -> int:
        """The maximum number of tasks in flight."""
        return 4 * self._slots

    def next_size(self, remaining: int) -> int:
        """Return the number of calls for the next task, given that `remaining` calls are left.

        A task takes only a small share of them, so that all slots stay busy even if the calls turn out to be slow.
        """
        if self._fixed_size is not None:
            return self._fixed_size
        if not self._call_s:
            return 1
        desired = TARGET_TASK_S / max(median(self._call_s), 1e-9)
        bounded = min(max(desired, self._size / SHRINKAGE_MAX), self._size * GROWTH_MAX, remaining / (2 * self._slots))
        return max(1, int(bounded))

    def next_pause_s(self) -> float:
        """Count a new batch from `Executor.submit`, and return how long to first wait for the previous one.

        This is 0, except for PAUSES short pauses early on. Without them, a loop of `submit` would create thousands of
        tasks before the first result shows that the calls are short enough to be batched.
        """
        if self._fixed_size is not None:
            return 0.0
        self._submit_tasks += 1
        period, remainder = divmod(self._submit_tasks, max(self.tasks_max, TASKS_BETWEEN_PAUSES))
        return PAUSE_S if remainder == 0 and period <= PAUSES else 0.0

    def on_finished(self, size: int, duration_s: float, output_bytes: int = 0) -> None:
        """Record that a task with `size` calls took `duration_s` seconds, to size the next batches.

        Heavy output counts as extra time, so that batches stay too small for the worker to truncate it.
        """
        duration_s = max(duration_s, TARGET_TASK_S * output_bytes / TARGET_OUTPUT_BYTES)
        self._size = size
        self._call_s.append(duration_s / size)
