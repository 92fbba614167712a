"""Tracks the leader's unfinished tasks, which are either in memory (ready queue or timers) or only on disk.

When many tasks are queued or scheduled, most are only on disk. They are loaded when their turn approaches, or when a
client or worker refers to them.
"""

from collections.abc import Callable
from functools import partial

from taskd.core.effects import ReadRows
from taskd.core.events import RowsRead
from taskd.core.tasks.arrays import array_task_id_prefix, is_array_task
from taskd.core.tasks.backlog import ID_BYTES, TIMED_ID_BYTES, Backlog, unpack_timed_id
from taskd.core.tasks.class_queue import ClassQueue
from taskd.core.tasks.counts import Counts
from taskd.core.tasks.packed_set import PackedSet
from taskd.core.tasks.ready_queue import PAGE_TASKS, ReadyQueue
from taskd.core.tasks.spec import (
    DEFERRED,
    OPEN,
    QUEUED,
    RETRYING,
    SCHEDULED,
    SUCCEEDED,
    WAITING,
    TaskSpec,
    TaskState,
    decode_spec,
)
from taskd.core.tasks.task import Task
from taskd.core.tasks.timers import TaskTimers, TimerKind
from taskd.protocol.messages import TaskRow
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.leader.array_counts import ArrayCounts

PAGE_READS_MAX = 4  # concurrent page reads; other class queues wait for the next read

_DELAYED = (SCHEDULED, RETRYING)
_WAITING_STATES = frozenset({QUEUED, WAITING, OPEN, DEFERRED, *_DELAYED})


class TaskCache:
    """All unfinished tasks.

    The `window` setting limits how many waiting tasks stay in memory. It applies separately to each scheduling class,
    to delayed tasks, and to tasks waiting on dependencies.
    """

    def __init__(self, context: LeaderContext) -> None:
        window = context.settings.window
        self.tasks: dict[bytes, Task] = {}  # only the tasks in memory
        self.counts = Counts()  # counts all unfinished tasks, including tasks that are only on disk
        self.queue = ReadyQueue(window)
        self.timers = TaskTimers(window)
        self.array_counts = ArrayCounts()
        self.deferred: dict[bytes, Task] = {}  # see deferred_failures.py; never evicted
        self.newly_deferred: dict[bytes, Task] = {}  # deferred tasks that have not been reviewed yet
        self._window = window
        self._waiting: dict[bytes, None] = {}  # in-memory tasks waiting on dependencies
        self._waiting_on_disk = PackedSet(ID_BYTES)
        self._context = context
        self._is_evicting = False
        self._page_read_count = 0  # page reads in progress

    def __len__(self) -> int:
        return self.counts.total

    def load(self, backlog: Backlog) -> list[Task]:
        """Load unfinished tasks from the store, and return those that are now in memory."""
        tasks = [Task.from_row(row) for row in backlog.rows]
        for task in tasks:
            self.add(task)
        for ready in backlog.ready:
            spec = decode_spec(ready.spec)
            self.queue.load(spec, ready.timed_ids)
            self._count_on_disk(QUEUED, spec, ready.timed_ids)
        for delayed in backlog.delayed:
            self.timers.load(TimerKind.READY, delayed.timed_ids)
            self._count_on_disk(TaskState(delayed.state), decode_spec(delayed.spec), delayed.timed_ids)
        self.timers.load(TimerKind.START_DEADLINE, backlog.deadlines)
        for dependent in backlog.dependents:
            if dependent.state == WAITING:
                self._waiting_on_disk.add(dependent.id)
        for waiting in backlog.waiting:
            self.counts.add(WAITING, decode_spec(waiting.spec), waiting.count)
        return tasks

    def _count_on_disk(self, state: TaskState, spec: TaskSpec, timed_ids: bytes) -> None:
        """Add backlog tasks that stay on disk at the start of a term to the counts by state and by array.

        `timed_ids` is their packed (time, ID) pairs. They must be either all array tasks or all standalone tasks.
        """
        self.counts.add(state, spec, len(timed_ids) // TIMED_ID_BYTES)
        if is_array_task(unpack_timed_id(timed_ids[:TIMED_ID_BYTES])[1]):
            for start in range(0, len(timed_ids), TIMED_ID_BYTES):
                self.array_counts.add_task(unpack_timed_id(timed_ids[start : start + TIMED_ID_BYTES])[1], state)

    # -- In memory -----------------------------------------------------------------------------------------------------

    def add(self, task: Task) -> None:
        """Add an unfinished task to the cache, and to the ready queue or the timers."""
        self.tasks[task.id] = task
        self.counts.add(task.state, task.spec)
        if task.spec.array_task is not None and is_array_task(task.id):
            self.array_counts.add_task(task.id, task.state)
        elif task.spec.array is not None:
            self.array_counts.unfinished_prefixes.add(array_task_id_prefix(task.id))
        self._index(task)
        if task.key is not None:
            task.scheduling_class = self.queue.class_of(task.spec)

    def _index(self, task: Task) -> None:
        """Add a task to the ready queue, timer or index for its state, and set its deadline timer."""
        if task.state is QUEUED:
            self.queue.push(task)
        elif task.state in _DELAYED:
            self.timers.set(TimerKind.READY, task.id, task.record.due_utc)
        elif task.state is WAITING:
            self._waiting[task.id] = None
        elif task.state is OPEN:
            self.array_counts.open(task)
        elif task.state is DEFERRED:
            self.deferred[task.id] = task
            self.newly_deferred[task.id] = task
        self._set_deadline(task)

    def _set_deadline(self, task: Task) -> None:
        """Set the timer that expires a task if it has not started by its deadline.

        A task that a worker rejected also counts as not started.
        """
        deadline_utc = task.spec.deadline_utc
        if deadline_utc and not task.record.may_have_launched:
            # The task may have been only on disk.
            self.timers.mark_loaded(TimerKind.START_DEADLINE, task.id, deadline_utc)
            self.timers.set(TimerKind.START_DEADLINE, task.id, deadline_utc)

    def _unindex(self, task: Task) -> None:
        """Remove a task from the timers and the index for its state. The caller updates the ready queue."""
        if task.state in _DELAYED:
            self.timers.clear(TimerKind.READY, task.id)
        elif task.state is WAITING:
            del self._waiting[task.id]
        elif task.state is DEFERRED:
            del self.deferred[task.id]
            self.newly_deferred.pop(task.id, None)
        if task.spec.deadline_utc:
            self.timers.clear(TimerKind.START_DEADLINE, task.id)

    def remove(self, task: Task) -> None:
        """Stop tracking an in-memory task as unfinished: drop it from the ready queue, indexes and counters."""
        if task.spec.array_task is not None and is_array_task(task.id):
            self.array_counts.remove_task(task.id, task.state)
        elif task.spec.array is not None:
            self.array_counts.close(task)
        if task.state is QUEUED:
            self.queue.remove(task)
        self._unindex(task)
        del self.tasks[task.id]
        self.counts.add(task.state, task.spec, -1)

    def move(self, task: Task, state: TaskState, now_utc: float) -> None:
        """Change a task's state and reindex it. A finished task is dropped from the cache."""
        previous_state = task.state
        if previous_state in _WAITING_STATES:
            if previous_state is QUEUED and task.key is None:  # Placement has already removed a task with an attempt.
                self.queue.remove(task)
            self._unindex(task)
        task.move(state, now_utc)
        if state < SUCCEEDED:
            counts = self.counts.counts_for_queue(task.spec.queue)
            counts[previous_state] -= 1
            counts[state] += 1
        else:
            self.counts.add(previous_state, task.spec, -1)
            del self.tasks[task.id]
        if task.spec.array_task is not None and is_array_task(task.id):
            self.array_counts.move(task.id, previous_state, state)
        if state in _WAITING_STATES:
            self._index(task)

    def pop_newly_deferred(self) -> list[Task]:
        """Return the tasks deferred since the last call."""
        tasks = list(self.newly_deferred.values())
        self.newly_deferred.clear()
        return tasks

    def isolate(self, task: Task) -> None:
        """Run a handler call in a dedicated process from now on, because it may have crashed the shared one.

        Its attempt must still be active, but already released from its worker.
        """
        self.counts.add(task.state, task.spec, -1)
        task.isolate()
        self.counts.add(task.state, task.spec)

    # -- Only on disk --------------------------------------------------------------------------------------------------

    def end_tick(self, now: float) -> None:
        """Evict tasks that are not needed soon from memory, and load those that are.

        Called after each event loop iteration.
        """
        is_over_window = bool(self.queue.to_evict) or self.timers.is_over_window or len(self._waiting) > self._window
        if is_over_window and not self._is_evicting:
            self._is_evicting = True
            self._context.after_commit(self._evict)
        # The number of reads is bounded regardless of the number of class queues.
        while self.queue.to_refill and self._page_read_count < PAGE_READS_MAX:
            pages = self.queue.next_pages(PAGE_TASKS)
            if pages:  # Otherwise the next tasks of those class queues were still in memory.
                self._page_read_count += 1
                task_ids = [task_id for _, page in pages for _, task_id in map(unpack_timed_id, page)]
                self._read(task_ids, partial(self._on_pages_read, pages))
        if self.timers.has_far and (due := self.timers.start_far_read(self._context.utc(now))):
            self._read(sorted({task_id for _, task_id in due}), partial(self._on_due_tasks_read, due))

    def _read(self, ids: list[bytes], then: Callable[[RowsRead, float], None]) -> None:
        self._context.read(lambda call: ReadRows(call, ids), then)

    def _evict(self, now: float) -> None:
        """Free memory by dropping waiting tasks that are safely on disk and not needed soon."""
        self._is_evicting = False
        for task in self.queue.evict(self._is_durable):
            self.timers.evict(task.id)
            del self.tasks[task.id]
        for task_id in self.timers.spill_latest(self._is_durable):
            del self.tasks[task_id]
        if len(self._waiting) > self._window:
            for task_id in [task_id for task_id in self._waiting if self._is_durable(task_id)][self._window // 2 :]:
                self.timers.evict(task_id)
                self._waiting_on_disk.add(task_id)
                del self._waiting[task_id], self.tasks[task_id]

    def _is_durable(self, task_id: bytes) -> bool:
        return task_id not in self._context.outbox

    def load_back(self, row: TaskRow) -> None:
        """Load a task into memory from its row, if the task is only on disk."""
        if row.id in self.tasks or row.state >= SUCCEEDED:
            return
        task = Task.from_row(row)
        if task.state is QUEUED:
            was_on_disk = self.queue.mark_loaded(task.spec, task.id)
        elif task.state is WAITING:
            was_on_disk = self._waiting_on_disk.discard(task.id)
        else:
            was_on_disk = task.state in _DELAYED and self.timers.mark_loaded(
                TimerKind.READY, task.id, task.record.due_utc
            )
        if was_on_disk:
            self.tasks[task.id] = task
            self._index(task)

    def decode_uncached(self, row: TaskRow) -> Task:
        """Decode a task that is only on disk, without adding it to the cache."""
        task = Task.from_row(row)
        task.scheduling_class = self.queue.class_of(task.spec)
        return task

    def _on_pages_read(self, pages: list[tuple[ClassQueue, list[bytes]]], event: RowsRead, now: float) -> None:
        """Add the tasks read from disk to the cache and to the heads of their class queues."""
        self._page_read_count -= 1
        tasks = {row.id: Task.from_row(row) for row in event.rows}
        for class_queue, page in pages:
            found = [tasks[task_id] for _, task_id in map(unpack_timed_id, page) if task_id in tasks]
            for task in self.queue.on_page_read(class_queue, page, found):
                self.tasks[task.id] = task
                self._set_deadline(task)

    def _on_due_tasks_read(self, due: list[tuple[TimerKind, bytes]], event: RowsRead, now: float) -> None:
        for row in event.rows:
            self.load_back(row)
        for kind, task_id in due:
            self.timers.finish_read(kind, task_id)
