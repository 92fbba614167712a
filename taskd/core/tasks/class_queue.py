"""The ready tasks of one scheduling class, ordered by priority (highest first), then age.

Only the head of the queue is in memory, so a million waiting tasks take little more space than their IDs. Later tasks
are spilled: they stay in memory until their rows are durable, and are then only on disk. When the head runs low, the
next page is read.

    head (a heap of tasks)  <  being read  <  spilled (tasks, not durable yet), on disk (IDs only)

Age is the submission time, then the ID. A timed ID packs both so that its bytes sort by age.
"""

from collections.abc import Callable
from heapq import heapify, heappop, heappush, nsmallest
from itertools import chain
from typing import NamedTuple

from taskd.core.tasks.backlog import TIMED_ID_BYTES, pack_timed_id, unpack_timed_id
from taskd.core.tasks.groups import GroupKey
from taskd.core.tasks.packed_set import PackedSet, pop_smallest_across
from taskd.core.tasks.scheduling_class import Blocker, SchedulingClass
from taskd.core.tasks.spec import TaskSpec
from taskd.core.tasks.task import Task

Rank = tuple[int, bytes]  # (-priority, timed ID): smaller goes first.

STALE_RANKS_MIN = 64  # The heap is not rebuilt for fewer stale ranks (of removed tasks) than this.


class PlacementHistory(NamedTuple):
    """The node IDs of workers where a task had problems. Each rule expires separately, so each has its own set."""

    avoided: frozenset[int]
    missing_prerequisites: frozenset[int] = frozenset()
    paused: frozenset[int] = frozenset()
    required_worker: int = 0  # the node ID of the only worker that it may run on, or 0


class Restriction(NamedTuple):
    """What the tasks in a side queue share besides their scheduling class. See leader/placement_rules.py."""

    group: GroupKey  # a group that is ejected or paused somewhere, or whose memory need is known; or empty
    history: PlacementHistory | None
    ancestor_workers: frozenset[int]  # node IDs of the workers running the tasks' ancestors
    has_estimate: bool = False  # whether the tasks have a memory estimate
    memory_bit_length: int = 0  # of `Record.memory_bytes`, so that similar needs share a queue


class ClassQueue:
    """The ready tasks of one scheduling class, in dispatch order."""

    __slots__ = (
        "_being_read",
        "_head_bound",
        "_head_tasks",
        "_heap",
        "_on_disk",
        "_spilled",
        "_window",
        "had_worker",
        "parked_by",
        "restriction",
        "scheduling_class",
    )

    def __init__(self, scheduling_class: SchedulingClass, window: int, restriction: Restriction | None = None) -> None:
        self.scheduling_class = scheduling_class
        self.restriction = restriction  # None unless this is a side queue
        self.parked_by: Blocker | None = None
        self.had_worker = False  # whether a worker that could run its tasks was ever found
        self._window = window
        self._heap: list[Rank] = []
        self._head_tasks: dict[bytes, Task] = {}  # by timed ID
        self._head_bound: Rank | None = None  # no task outside the head ranks before this
        self._being_read: dict[bytes, int] = {}  # timed ID -> negated priority
        self._spilled: dict[bytes, Task] = {}  # tasks outside the head that are still in memory, by timed ID
        # The timed IDs of tasks that are only on disk, by negated priority. No set is empty.
        self._on_disk: dict[int, PackedSet] = {}

    def __len__(self) -> int:
        in_memory = len(self._head_tasks) + len(self._spilled)
        return in_memory + len(self._being_read) + sum(map(len, self._on_disk.values()))

    @property
    def has_estimate(self) -> bool:
        """Whether this is a side queue of tasks that have a memory estimate."""
        return self.restriction is not None and self.restriction.has_estimate

    @property
    def is_ready(self) -> bool:
        """Whether a task is in memory and can be popped now."""
        return bool(self._head_tasks)

    @property
    def needs_refill(self) -> bool:
        """Whether the head is running low and more tasks are waiting outside it."""
        return self._head_bound is not None and not self._being_read and len(self._head_tasks) <= self._window // 4

    @property
    def has_spilled(self) -> bool:
        """Whether some tasks in memory can be evicted."""
        return bool(self._spilled)

    def head(self) -> Rank | None:
        """Return the rank of the first task, or None if no task is ready."""
        heap = self._heap
        while heap:
            _, timed_id = heap[0]
            if timed_id in self._head_tasks:
                return heap[0]
            heappop(heap)  # The task was removed in the meantime.
        return None

    def first(self) -> Task | None:
        """Return the first task, or None if no task is ready."""
        heap = self._heap
        while heap:  # `head`, inlined because this is a hot path.
            _, timed_id = heap[0]
            task = self._head_tasks.get(timed_id)
            if task is not None:
                return task
            heappop(heap)
        return None

    def in_memory(self) -> list[Task]:
        """Return the tasks in the head, unordered."""
        return list(self._head_tasks.values())

    def pop(self) -> Task:
        """Remove and return the first task. The queue must have a ready task."""
        while True:
            _, timed_id = heappop(self._heap)
            task = self._head_tasks.pop(timed_id, None)
            if task is not None:  # Otherwise the task was removed in the meantime.
                return task

    def push(self, task: Task) -> None:
        """Add a task to the head, or spill it if it ranks after a task outside the head."""
        rank = task_rank(task)
        _, timed_id = rank
        if self._head_bound is not None and rank > self._head_bound:
            self._spilled[timed_id] = task
            return
        heappush(self._heap, rank)
        self._head_tasks[timed_id] = task
        if len(self._head_tasks) > self._window:
            self._spill()

    def remove(self, task: Task) -> None:
        """Remove a task that is in memory, whether in the head or spilled."""
        _, timed_id = task_rank(task)
        if self._spilled.pop(timed_id, None) is not None:
            return
        del self._head_tasks[timed_id]
        # The stale heap item stays until it reaches the top, or until stale items outnumber the others.
        if len(self._heap) > STALE_RANKS_MIN + 2 * len(self._head_tasks):
            self._heap = [rank for rank in self._heap if rank[1] in self._head_tasks]
            heapify(self._heap)

    # -- Outside the head ----------------------------------------------------------------------------------------------

    def _spill(self) -> None:
        """Bound memory use by moving the lower-ranked half of the in-memory heap to `_spilled`, for later eviction."""
        ranks = sorted({rank for rank in self._heap if rank[1] in self._head_tasks})
        keep = max(1, self._window // 2)
        self._heap = ranks[:keep]
        for _, timed_id in ranks[keep:]:
            self._spilled[timed_id] = self._head_tasks.pop(timed_id)
        self._head_bound = ranks[keep]

    def evict(self, is_durable: Callable[[bytes], bool]) -> list[Task]:
        """Drop the spilled tasks that are durable from memory, keeping only their IDs, and return them."""
        evicted = {timed_id: task for timed_id, task in self._spilled.items() if is_durable(task.id)}
        for timed_id, task in evicted.items():
            del self._spilled[timed_id]
            self._on_disk_set(-task.spec.priority).add(timed_id)
        return list(evicted.values())

    def load(self, priority: int, timed_ids: bytes) -> None:
        """Enqueue tasks of one priority that are only on disk, given their concatenated timed IDs."""
        packed = self._on_disk_set(-priority)
        packed.extend(timed_ids)
        first = packed.first()
        if first is not None and (self._head_bound is None or (-priority, first) < self._head_bound):
            self._head_bound = (-priority, first)

    def _on_disk_set(self, negated_priority: int) -> PackedSet:
        packed = self._on_disk.get(negated_priority)
        if packed is None:
            packed = self._on_disk[negated_priority] = PackedSet(TIMED_ID_BYTES)
        return packed

    def mark_loaded(self, spec: TaskSpec, task_id: bytes) -> bool:
        """Stop tracking a task as only on disk, because the caller has loaded it.

        Returns whether it was only on disk.
        """
        timed_id = pack_timed_id(spec.submitted_s, task_id)
        if self._being_read.pop(timed_id, None) is not None:
            if not self._being_read:
                self._unspill()
            return True
        packed = self._on_disk.get(-spec.priority)
        if packed is None or not packed.discard(timed_id):
            return False
        if not len(packed):
            del self._on_disk[-spec.priority]
        return True

    def next_page(self, count_max: int) -> list[bytes]:
        """Return the timed IDs of the next tasks to read from disk and pass to `on_page_read`.

        If the next tasks are spilled, and thus still in memory, they move to the head immediately and the result is
        empty.
        """
        bound = self._first_spilled() if self._spilled else None
        self._being_read = pop_smallest_across(self._on_disk, min(max(1, self._window // 2), count_max), bound)
        if not self._being_read:
            self._unspill()
            return []
        first, negated_priority = next(iter(self._being_read.items()))
        self._head_bound = (negated_priority, first)
        return list(self._being_read)

    def on_page_read(self, page: list[bytes], tasks: list[Task]) -> list[Task]:
        """Add the `tasks` read from disk to the head (the in-memory front of the queue), and return those added.

        `page` has the requested IDs, from `next_page`, and `tasks` those that were found; the other IDs are dropped. A
        task that was loaded or removed during the read is skipped. Once no read is pending, spilled tasks (moved out of
        the head, but still in memory) return to the head if they are next in order.
        """
        needed = []
        for task in tasks:
            rank = task_rank(task)
            _, timed_id = rank
            if self._being_read.pop(timed_id, None) is not None:
                heappush(self._heap, rank)
                self._head_tasks[timed_id] = task
                needed.append(task)
        for timed_id in page:
            self._being_read.pop(timed_id, None)
        if not self._being_read:
            self._unspill()
        return needed

    def _first_on_disk(self) -> Rank:
        """Return the rank of the first task that is only on disk. There must be one."""
        negated_priority = min(self._on_disk)
        return negated_priority, self._on_disk[negated_priority].first() or b""

    def _first_spilled(self) -> Rank:
        return min(map(task_rank, self._spilled.values()))

    def _unspill(self) -> None:
        """Move spilled tasks back into the head while they rank before all tasks on disk.

        Also updates `_head_bound`. Must not be called while a page is being read.
        """
        bound = self._first_on_disk() if self._on_disk else None
        ranks = nsmallest(max(1, self._window // 2), map(task_rank, self._spilled.values())) if self._spilled else []
        for rank in ranks:
            if bound is not None and rank > bound:
                break
            _, timed_id = rank
            self._head_tasks[timed_id] = self._spilled.pop(timed_id)
            heappush(self._heap, rank)
        if self._spilled:
            spilled = self._first_spilled()
            bound = spilled if bound is None else min(bound, spilled)
        self._head_bound = bound

    # -- Queries -------------------------------------------------------------------------------------------------------

    def count_before(self, rank: Rank) -> int:
        """Count the waiting tasks ahead of this rank. Takes time linear in the number of tasks in memory."""
        # The heap still has the ranks of removed tasks, and may have a rank twice.
        earlier = {other for other in self._heap if other < rank}
        count = sum(1 for _, timed_id in earlier if timed_id in self._head_tasks)
        count += sum(1 for task in self._spilled.values() if task_rank(task) < rank)
        count += sum(
            1 for timed_id, negated_priority in self._being_read.items() if (negated_priority, timed_id) < rank
        )
        target_negated_priority, target_timed_id = rank
        for negated_priority, packed in self._on_disk.items():
            if negated_priority < target_negated_priority:
                count += len(packed)
            elif negated_priority == target_negated_priority:
                count += packed.count_below(target_timed_id)
        return count

    def ready_since_utc(self) -> float | None:
        """Return when the longest-waiting task became ready. For tasks only on disk, the submission time is used."""
        times = [task.changed_s for task in chain(self._head_tasks.values(), self._spilled.values())]
        for packed in self._on_disk.values():
            if oldest := packed.first():
                submitted_utc, _ = unpack_timed_id(oldest)
                times.append(submitted_utc)
        return min(times, default=None)


def task_rank(task: Task) -> Rank:
    """Return a task's sort key in its class queue."""
    return (-task.spec.priority, pack_timed_id(task.spec.submitted_s, task.id))
