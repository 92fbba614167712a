"""Counts unfinished tasks by queue and state, by owner, and by scheduling class.

The counts are updated incrementally, because counting millions of tasks takes too long. A scheduling class's weight is
how much it counts toward the class limit (see scheduling_class.py).
"""

from collections import Counter
from collections.abc import Collection

from taskd.core.tasks.scheduling_class import SchedulingClassKey, class_key, class_weight
from taskd.core.tasks.spec import TaskSpec, TaskState

QUEUES_KEPT = 1024  # Empty queues are pruned only once there are this many queues.

StateCounts = list[int]  # One queue's task counts, indexed by state.

TEXT_OVERHEAD_BYTES = 120  # Python's overhead for a string key and a number in a dict, excluding the characters.


class Counts:
    """Counters of unfinished tasks."""

    def __init__(self) -> None:
        self.total = 0
        # The number of tasks in each scheduling class; never zero.
        self.scheduling_classes: dict[SchedulingClassKey, int] = {}
        self.weight = 0  # the total weight of all scheduling classes
        self.arrays: Counter[str] = Counter()  # the number of unfinished arrays, by owner
        self.items_bytes: Counter[str] = Counter()  # the total size of array items, by owner
        # The number of unfinished children, by owner and parent ID; never zero.
        self.children: dict[tuple[str, bytes], int] = {}
        self._owners: dict[str, int] = {}  # the number of tasks of each owner; never zero
        self._classes_by_owner: dict[str, set[SchedulingClassKey]] = {}
        self._weights: Counter[str] = Counter()  # the total weight of each owner's scheduling classes
        self._queues: dict[str, StateCounts] = {}
        self._queues_max = QUEUES_KEPT

    def add(self, state: TaskState, spec: TaskSpec, delta: int = 1) -> None:
        """Add `delta` tasks of the scheduling class of `spec`. A negative delta removes tasks."""
        self.counts_for_queue(spec.queue)[state] += delta
        self.total += delta
        owner = spec.owner
        key = class_key(spec)
        before = self.scheduling_classes.get(key, 0)
        self.scheduling_classes[key] = before + delta
        self._owners[owner] = self._owners.get(owner, 0) + delta
        if spec.array is not None:
            self.arrays[owner] += delta
            self.items_bytes[owner] += delta * count_items_bytes(spec)
        if spec.parent:
            self._add_children((owner, spec.parent), delta)
        if not before:
            self._classes_by_owner.setdefault(owner, set()).add(key)
            self._add_weight(owner, class_weight(key))
        if not before + delta:
            self._remove_class(owner, key)

    def _add_children(self, parent: tuple[str, bytes], delta: int) -> None:
        self.children[parent] = self.children.get(parent, 0) + delta
        if not self.children[parent]:
            del self.children[parent]

    def _add_weight(self, owner: str, weight: int) -> None:
        self.weight += weight
        self._weights[owner] += weight

    def _remove_class(self, owner: str, key: SchedulingClassKey) -> None:
        """Remove a scheduling class that has no tasks left, and its owner if that was the owner's last class."""
        self._add_weight(owner, -class_weight(key))
        del self.scheduling_classes[key]
        self._classes_by_owner[owner].remove(key)
        if not self._classes_by_owner[owner]:
            del self._classes_by_owner[owner]
            del self._owners[owner]
            del self._weights[owner]
            self.arrays.pop(owner, None)
            self.items_bytes.pop(owner, None)

    def count_for_owner(self, owner: str) -> int:
        return self._owners.get(owner, 0)

    def owner_classes(self, owner: str) -> Collection[SchedulingClassKey]:
        return self._classes_by_owner.get(owner, ())

    def owner_weight(self, owner: str) -> int:
        return self._weights[owner]

    def counts_for_queue(self, queue: str) -> StateCounts:
        """Return a queue's counts by state. Callers update the list in place when a task changes state."""
        state_counts = self._queues.get(queue)
        if state_counts is None:
            if len(self._queues) >= self._queues_max:  # Prune empty queues.
                self._queues = {name: counts for name, counts in self._queues.items() if any(counts)}
                self._queues_max = max(QUEUES_KEPT, 2 * len(self._queues))
            state_counts = self._queues[queue] = [0] * (max(TaskState) + 1)
        return state_counts

    def as_dict(self) -> dict[tuple[str, str], int]:
        """Return the nonzero counts by (state, queue). Arrays are excluded, because their tasks are counted."""
        result = Counter[tuple[str, str]]()
        for queue, counts in self._queues.items():
            for state, count in enumerate(counts):
                if count and state != TaskState.OPEN:
                    result[TaskState(state).display_name, queue] += count
        return dict(result)


def count_items_bytes(spec: TaskSpec) -> int:
    """Return the memory used by an array's items and per-task file paths, or 0 for other tasks."""
    if spec.array is None:
        return 0
    texts = [text for name, offsets in spec.array.archives.items() for text in (name, *offsets)]
    return sum(map(len, spec.array.items)) + sum(map(len, texts)) + len(texts) * TEXT_OVERHEAD_BYTES
