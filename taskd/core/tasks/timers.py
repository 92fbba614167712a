"""Task timers: start times and start deadlines. Tasks that are due far in the future may be only on disk."""

from collections.abc import Callable
from enum import IntEnum

from taskd.core.deadlines import Deadlines, earliest
from taskd.core.tasks.backlog import ID_BYTES, TIMED_ID_BYTES, pack_timed_id, unpack_timed_id
from taskd.core.tasks.packed_set import PackedSet
from taskd.core.tasks.ready_queue import PAGE_TASKS


class TimerKind(IntEnum):
    """What happens when a timer fires."""

    READY = 1  # a SCHEDULED or RETRYING task becomes ready
    START_DEADLINE = 2  # the task expires because it has not started


READY, START_DEADLINE = TimerKind  # Aliases, because looking up an enum member is slow.


class TaskTimers:
    """The timers of all tasks, in UTC.

    A near timer belongs to a task in memory, and a far timer to a task that is only on disk. When a far timer is due,
    its task's row is read. `window` is the approximate limit on near READY timers.
    """

    def __init__(self, window: int) -> None:
        self._window = window
        self._near: dict[TimerKind, Deadlines[bytes]] = {kind: Deadlines() for kind in TimerKind}
        self._far: dict[TimerKind, PackedSet] = {kind: PackedSet(TIMED_ID_BYTES) for kind in TimerKind}
        self._being_read: dict[tuple[TimerKind, bytes], None] = {}

    @property
    def has_far(self) -> bool:
        """Whether any timer belongs to a task that is only on disk."""
        far = self._far
        return bool(far[READY]) or bool(far[START_DEADLINE]) or bool(self._being_read)

    # -- Tasks in memory -----------------------------------------------------------------------------------------------

    def set(self, kind: TimerKind, task_id: bytes, due_utc: float) -> None:
        self._near[kind].set(task_id, due_utc)

    def clear(self, kind: TimerKind, task_id: bytes) -> None:
        self._near[kind].clear(task_id)

    def next(self) -> float | None:
        """Return the UTC time at which the next timer is due, or None if there is none.

        Timers of disk-only tasks are ignored while a page of them is being read.
        """
        near = self._near
        due_utc = earliest(near[READY].next(), near[START_DEADLINE].next())
        if self.has_far and not self._being_read:
            for far in self._far.values():
                if first := far.first():
                    far_due_utc, _ = unpack_timed_id(first)
                    due_utc = earliest(due_utc, far_due_utc)
        return due_utc

    def pop_due(self, now_utc: float) -> list[tuple[TimerKind, bytes]]:
        """Remove and return up to PAGE_TASKS due timers of in-memory tasks as (kind, task ID), READY ones first."""
        due: list[tuple[TimerKind, bytes]] = []
        for kind, near in self._near.items():
            due += [(kind, task_id) for task_id in near.pop_due(now_utc, PAGE_TASKS - len(due))]
        return due

    def has_due(self, now_utc: float) -> bool:
        """Whether a timer of an in-memory task is due."""
        due_utc = earliest(*(near.next() for near in self._near.values()))
        return due_utc is not None and due_utc <= now_utc

    # -- Tasks only on disk --------------------------------------------------------------------------------------------

    def load(self, kind: TimerKind, timed_ids: bytes) -> None:
        """Bulk-add timers for tasks that are only on disk. `timed_ids` holds packed (due time, task ID) pairs."""
        self._far[kind].extend(timed_ids)

    @property
    def is_over_window(self) -> bool:
        """Whether so many tasks are waiting for their start time that some should be evicted."""
        return len(self._near[READY]) > self._window

    def spill_latest(self, is_durable: Callable[[bytes], bool]) -> list[bytes]:
        """If too many delayed tasks are in memory, make those that start last disk-only, down to half a window.

        Only tasks whose rows are durable qualify. Returns the IDs of the tasks that the caller must evict.
        """
        if not self.is_over_window:
            return []
        near = self._near[READY]
        far = self._far[READY]
        evicted = []
        for task_id, due_utc in near.latest(len(near) - self._window // 2):
            if is_durable(task_id):
                near.clear(task_id)
                far.add(pack_timed_id(due_utc, task_id))
                self.evict(task_id)
                evicted.append(task_id)
        return evicted

    def evict(self, task_id: bytes) -> None:
        """Move a task's start deadline to the disk-only (far) timers, because the task is being evicted from memory."""
        due_utc = self._near[START_DEADLINE].get(task_id)
        if due_utc is not None:
            self._near[START_DEADLINE].clear(task_id)
            self._far[START_DEADLINE].add(pack_timed_id(due_utc, task_id))

    def mark_loaded(self, kind: TimerKind, task_id: bytes, due_utc: float) -> bool:
        """Remove the disk-only (far) timer of a task that is loaded into memory. Returns whether the timer existed."""
        return self.finish_read(kind, task_id) or self._far[kind].discard(pack_timed_id(due_utc, task_id))

    def start_far_read(self, now_utc: float) -> list[tuple[TimerKind, bytes]]:
        """Return a page of due timers whose tasks are only on disk, so that the caller can load those tasks.

        The timers count as being read until `finish_read`. Returns nothing while the previous page is still being read.
        """
        if self._being_read:
            return []
        upper_bound = pack_timed_id(now_utc, b"\xff" * ID_BYTES)  # Sorts after all timed IDs with the time `now_utc`.
        for kind, far in self._far.items():
            count = min(far.count_below(upper_bound), max(1, self._window // 2), PAGE_TASKS)
            for _, task_id in map(unpack_timed_id, far.pop_smallest(count)):
                self._being_read[kind, task_id] = None
        return list(self._being_read)

    def finish_read(self, kind: TimerKind, task_id: bytes) -> bool:
        """Record that a due timer's task was read from disk, and return whether that read was pending."""
        if (kind, task_id) not in self._being_read:
            return False
        del self._being_read[kind, task_id]
        return True
