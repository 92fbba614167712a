"""Ready tasks, grouped by scheduling class.

Tasks of one class fit the same workers, so placement checks each class once instead of each task. class_queue.py orders
the tasks within a class.

A task that must avoid some workers moves to a side queue of its scheduling class, so that the tasks after it can still
go to those workers. Side queues are small and always in memory.
"""

from collections.abc import Callable, Iterable
from math import inf

from taskd.core.tasks.class_queue import ClassQueue, Restriction, task_rank
from taskd.core.tasks.scheduling_class import NO_WORKER, Blocker, SchedulingClass, SchedulingClassKey, class_key
from taskd.core.tasks.spec import TaskSpec
from taskd.core.tasks.task import Task

PAGE_TASKS = 1024  # Maximum tasks per read. Loading them blocks the event loop for about 4 ms.
# Classes without waiting tasks (and their mean durations) are pruned only once there are this many classes.
CLASSES_KEPT = 1024
WINDOW_MIN = 64  # The minimum window: in-memory tasks per class queue.
CLASS_QUEUES_TYPICAL = 16
# When side queues reach these limits, a task stays in its class queue and blocks the tasks after it.
SIDE_QUEUES_MAX = 256
SIDE_TASKS_MAX = 20_000  # Across all side queues: enough for the unfinished tasks of two large arrays.


class ReadyQueue:
    """All tasks that could run now if a worker had capacity.

    A non-empty class queue is either fresh or stuck. A stuck queue found no capacity, and only tries workers that have
    gained capacity since, so a long queue in front of busy workers costs no time. `window` is the maximum number of
    in-memory tasks per class queue.

    A parked class queue is skipped entirely until its blocker is lifted: a full or paused queue, a limit, or the
    absence of any suitable worker.
    """

    def __init__(self, window: int) -> None:
        self.fresh: dict[ClassQueue, None] = {}
        self.stuck: dict[ClassQueue, None] = {}
        self.to_refill: dict[ClassQueue, None] = {}  # queues that need their next page
        self.to_evict: dict[ClassQueue, None] = {}  # queues with tasks that can be evicted
        self.held_until_utc: float | None = None  # until then, tasks that must not run twice are not dispatched
        # Parked class queues, by the queue or limit that blocks them.
        self.parked: dict[Blocker, dict[ClassQueue, None]] = {}
        # The lowest load limit at which a class queue found no capacity. That queue would starve if other classes were
        # always prefetched at all workers. So beyond this load they only go to workers where it left a slot free.
        self.prefetch_load_max = inf
        self._window = window
        self._scheduling_classes: dict[SchedulingClassKey, SchedulingClass] = {}
        self._class_queues: dict[SchedulingClass, ClassQueue] = {}
        self._side_queues: dict[tuple[SchedulingClass, Restriction], ClassQueue] = {}  # no side queue is empty
        self._side_queue_of: dict[bytes, ClassQueue] = {}  # by task ID
        self._classes_max = CLASSES_KEPT

    def class_of(self, spec: TaskSpec) -> SchedulingClass:
        """Return a spec's scheduling class. Equal classes are the same object.

        Raises ValueError for an invalid constraint.
        """
        key = class_key(spec)
        scheduling_class = self._scheduling_classes.get(key)
        if scheduling_class is None:
            if len(self._scheduling_classes) >= self._classes_max:  # Prune classes without waiting tasks.
                in_use = self.waiting_counts()
                self._class_queues = {
                    scheduling_class: class_queue
                    for scheduling_class, class_queue in self._class_queues.items()
                    if scheduling_class in in_use
                }
                self._scheduling_classes = {
                    key: scheduling_class
                    for key, scheduling_class in self._scheduling_classes.items()
                    if scheduling_class in self._class_queues
                }
                self._classes_max = max(CLASSES_KEPT, 2 * len(self._scheduling_classes))
            scheduling_class = self._scheduling_classes[key] = SchedulingClass(spec)
            self._class_queues[scheduling_class] = ClassQueue(scheduling_class, self._class_window)
        return scheduling_class

    @property
    def _class_window(self) -> int:
        """The window per class queue. It shrinks as queues are added, to keep the total in memory roughly constant."""
        return min(self._window, max(WINDOW_MIN, self._window // (1 + len(self._class_queues) // CLASS_QUEUES_TYPICAL)))

    def push(self, task: Task) -> None:
        # A class that was empty for a long time may have been pruned, in which case it is rebuilt from the spec.
        if task.scheduling_class is None or task.scheduling_class not in self._class_queues:
            task.scheduling_class = self.class_of(task.spec)
        class_queue = self._class_queues[task.scheduling_class]
        class_queue.push(task)
        self._update_sets(class_queue)

    def pop(self, class_queue: ClassQueue) -> Task:
        """Remove and return the first task of `class_queue`, which must have a ready task in memory."""
        task = class_queue.pop()
        if class_queue.restriction is not None:
            del self._side_queue_of[task.id]
        if not class_queue.is_ready or class_queue.needs_refill:
            self._update_sets(class_queue)
        return task

    def class_queue_of(self, task: Task) -> ClassQueue:
        """Return the class queue or side queue in which a task is waiting."""
        assert task.scheduling_class is not None
        return self._side_queue_of.get(task.id, self._class_queues[task.scheduling_class])

    def remove(self, task: Task) -> None:
        """Remove a waiting task that is in memory."""
        assert task.scheduling_class is not None
        class_queue = self._side_queue_of.pop(task.id, self._class_queues[task.scheduling_class])
        class_queue.remove(task)
        self._update_sets(class_queue)

    def move(self, task: Task, restriction: Restriction | None) -> ClassQueue | None:
        """Move a task to the side queue for `restriction`, or back to its class queue if that is None.

        Returns the destination queue, or None if the side queues are full.
        """
        assert task.scheduling_class is not None
        if restriction is None:
            self.remove(task)
            self.push(task)
            return self._class_queues[task.scheduling_class]
        key = (task.scheduling_class, restriction)
        is_new = key not in self._side_queues
        if len(self._side_queue_of) >= SIDE_TASKS_MAX or (is_new and len(self._side_queues) >= SIDE_QUEUES_MAX):
            return None
        self.remove(task)
        if key not in self._side_queues:
            self._side_queues[key] = ClassQueue(task.scheduling_class, SIDE_TASKS_MAX, restriction)
        class_queue = self._side_queue_of[task.id] = self._side_queues[key]
        class_queue.push(task)
        self._update_sets(class_queue)
        return class_queue

    def side_queues(self) -> list[ClassQueue]:
        return list(self._side_queues.values())

    def class_queues(self) -> list[ClassQueue]:
        """Return all class queues and side queues, including empty ones."""
        return [*self._class_queues.values(), *self._side_queues.values()]

    def _update_sets(self, class_queue: ClassQueue) -> None:
        """Update a changed class queue's membership in the fresh, stuck, parked, refill and evict sets.

        A side queue that became empty is deleted.
        """
        if not class_queue.is_ready:
            self.fresh.pop(class_queue, None)
            self.stuck.pop(class_queue, None)
            if class_queue.restriction is not None:
                del self._side_queues[class_queue.scheduling_class, class_queue.restriction]
            # Drop an empty queue from `parked` if it could otherwise stay there forever (a suitable worker may never
            # come), or if it is a side queue, which is never reused.
            if class_queue.parked_by is not None and (
                class_queue.parked_by == NO_WORKER or class_queue.restriction is not None
            ):
                del self.parked[class_queue.parked_by][class_queue]
                class_queue.parked_by = None
        elif class_queue not in self.fresh and class_queue not in self.stuck and class_queue.parked_by is None:
            self.fresh[class_queue] = None
        if class_queue.needs_refill:
            self.to_refill[class_queue] = None
        if class_queue.has_spilled:
            self.to_evict[class_queue] = None

    # -- Only on disk --------------------------------------------------------------------------------------------------

    def load(self, spec: TaskSpec, timed_ids: bytes) -> None:
        """Enqueue tasks of one scheduling class and priority by ID, leaving their rows on disk to save memory."""
        scheduling_class = self.class_of(spec)  # This call may replace `_class_queues`.
        class_queue = self._class_queues[scheduling_class]
        class_queue.load(spec.priority, timed_ids)
        self._update_sets(class_queue)

    def evict(self, is_durable: Callable[[bytes], bool]) -> list[Task]:
        """Drop the spilled tasks (those beyond a queue's in-memory window) that are durable, and return them.

        The others are tried again in the next call.
        """
        to_evict = self.to_evict
        self.to_evict = {}
        evicted = [task for class_queue in to_evict for task in class_queue.evict(is_durable)]
        self.to_evict.update((class_queue, None) for class_queue in to_evict if class_queue.has_spilled)
        return evicted

    def mark_loaded(self, spec: TaskSpec, task_id: bytes) -> bool:
        """Record that a queued task is now in memory, and return whether it had been only on disk."""
        scheduling_class = self.class_of(spec)
        class_queue = self._class_queues[scheduling_class]
        if not class_queue.mark_loaded(spec, task_id):
            return False
        self._update_sets(class_queue)
        return True

    def next_pages(self, count_max: int) -> list[tuple[ClassQueue, list[bytes]]]:
        """Return the timed IDs to read from disk for the class queues whose heads are running low.

        At most `count_max` are returned in total; the remaining queues stay in `to_refill`. Pass the loaded tasks to
        `on_page_read`.
        """
        pages = []
        while self.to_refill and count_max:
            class_queue = next(iter(self.to_refill))
            del self.to_refill[class_queue]
            page = class_queue.next_page(count_max) if class_queue.needs_refill else []
            if page:
                pages.append((class_queue, page))
                count_max -= len(page)
            self._update_sets(class_queue)
        return pages

    def on_page_read(self, class_queue: ClassQueue, page: list[bytes], tasks: list[Task]) -> list[Task]:
        """Refill a class queue with the `tasks` read for `page`, and return those that were still needed.

        A task is not needed if it was loaded another way during the read.
        """
        for task in tasks:
            task.scheduling_class = class_queue.scheduling_class
        needed = class_queue.on_page_read(page, tasks)
        self._update_sets(class_queue)
        return needed

    def ready_since_by_queue(self) -> dict[str, float]:
        """Return, for each queue, the UTC time at which its longest-waiting task became ready."""
        oldest: dict[str, float] = {}
        for class_queue in self.class_queues():
            queue = class_queue.scheduling_class.queue
            if (since_utc := class_queue.ready_since_utc()) is not None:
                oldest[queue] = min(since_utc, oldest.get(queue, since_utc))
        return oldest

    # -- Capacity ------------------------------------------------------------------------------------------------------

    def mark_stuck(self, class_queue: ClassQueue, limit: float) -> None:
        """Record that no worker has capacity for a class queue, so that it retries only workers that gain some.

        `limit` is the worker load that its tasks may not exceed. Prefetching by other classes is restricted to the same
        load, so that they cannot starve this queue.
        """
        if 0 < limit < self.prefetch_load_max:
            self.prefetch_load_max = limit
        if class_queue in self.fresh:
            del self.fresh[class_queue]
            self.stuck[class_queue] = None

    def park(self, class_queue: ClassQueue, blocker: Blocker) -> None:
        """Exclude a class queue from placement until `blocker` (a queue, a limit or NO_WORKER) is lifted."""
        self.fresh.pop(class_queue, None)
        self.stuck.pop(class_queue, None)
        class_queue.parked_by = blocker
        self.parked.setdefault(blocker, {})[class_queue] = None

    def unpark(self, blockers: Iterable[Blocker]) -> None:
        """Make placement reconsider the class queues parked by these blockers, which may have been lifted."""
        if not self.parked:
            return
        for blocker in blockers:
            for class_queue in self.parked.pop(blocker, ()):
                class_queue.parked_by = None
                self._update_sets(class_queue)

    def unpark_for(self, could_run: Callable[[SchedulingClass], bool]) -> None:
        """Unpark the class queues that had no worker, and that a new or changed worker could run."""
        parked = self.parked.get(NO_WORKER, ())
        runnable = [class_queue for class_queue in parked if could_run(class_queue.scheduling_class)]
        for class_queue in runnable:
            del self.parked[NO_WORKER][class_queue]
            class_queue.parked_by = None
            self._update_sets(class_queue)

    def is_on_hold(self, scheduling_class: SchedulingClass) -> bool:
        """Whether dispatch is paused for this class, because its tasks may have run already and must not run twice."""
        return self.held_until_utc is not None and scheduling_class.runs_once

    def mark_fresh(self, scheduling_class: SchedulingClass) -> None:
        """Let a scheduling class that found no capacity try all workers again at the next placement."""
        class_queue = self._class_queues.get(scheduling_class)
        if class_queue in self.stuck:
            del self.stuck[class_queue]
            self.fresh[class_queue] = None

    def mark_all_fresh(self) -> None:
        """Make all stuck class queues fresh, because placement conditions changed."""
        self.fresh |= self.stuck
        self.stuck.clear()

    def position(self, task: Task, compare: Callable[[SchedulingClass], int]) -> int:
        """Count the ready tasks ahead of `task`.

        `compare` selects which tasks of a class are ahead: all (positive), those with a better rank (0), or none
        (negative).
        """
        rank = task_rank(task)
        count = 0
        for class_queue in self.class_queues():
            precedence = compare(class_queue.scheduling_class)
            if precedence >= 0 and (
                class_queue.parked_by is None or class_queue.scheduling_class is task.scheduling_class
            ):
                count += len(class_queue) if precedence else class_queue.count_before(rank)
        return count

    def first_task_id(self, scheduling_class: SchedulingClass) -> bytes:
        """Return the ID of this scheduling class's first task; empty if none is in memory."""
        task = self.first_task(scheduling_class)
        return task.id if task is not None else b""

    def first_task(self, scheduling_class: SchedulingClass) -> Task | None:
        class_queues = [queue for queue in self._side_queues.values() if queue.scheduling_class is scheduling_class]
        class_queues.append(self._class_queues[scheduling_class])
        return min(filter(None, map(ClassQueue.first, class_queues)), key=task_rank, default=None)

    def waiting_counts(self) -> dict[SchedulingClass, int]:
        """Count the waiting tasks by scheduling class. Takes time linear in the number of classes."""
        counts = {
            scheduling_class: count
            for scheduling_class, class_queue in self._class_queues.items()
            if (count := len(class_queue))
        }
        for class_queue in self._side_queues.values():
            counts[class_queue.scheduling_class] = counts.get(class_queue.scheduling_class, 0) + len(class_queue)
        return counts
