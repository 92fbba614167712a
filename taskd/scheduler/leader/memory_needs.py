"""What tasks without `--memory` are expected to need, and what follows when the kernel kills one (decision 0119).

An estimate only decides where a task starts. It is never a limit. All sizes are bytes.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Container, Sequence

from msgspec import Struct, field
from msgspec.structs import replace

from taskd.core.tasks.spec import (
    MEMORY_FULL,
    NOTABLE_MEMORY_BYTES,
    WHOLE_MACHINE,
    Outcome,
    decode_report,
    encode,
    error_info,
)
from taskd.core.tasks.task import Task
from taskd.protocol.messages import AttemptEnded
from taskd.scheduler.leader.array_counts import ArrayCounts
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry
from taskd.util.formats.sizes import format_size

# A killed entry was still growing. So its sweep counts it with a margin for this long, or until one has succeeded.
MARGIN_S = 600.0
RECENT_SUCCESSES = 10  # The size of an entry counts for its sweep until so many more entries have succeeded.
COMPANY_S = 60.0  # A task that has ended this shortly before a kill may have caused the shortage.
SETTLED_S = 600.0  # A task that is still small after this time is not expected to grow. It may never end.
SAME_SIZE = 0.95  # Machines with the same memory modules differ by a few percent.


class SweepNeed(Struct):
    """What is known about the entries of one array."""

    # The greatest size that an entry has reported since the last success, and before each of the recent successes.
    recent_peaks: deque[int] = field(default_factory=lambda: deque([0], RECENT_SUCCESSES + 1))
    killed_bytes: int = 0  # the greatest size of a killed entry, with its margin
    killed_utc: float = 0.0  # when that was last set
    succeeded_bytes: int = 0  # the greatest peak of an entry that has succeeded
    # By id: running entries that have reported a size. A lost one has the size 0.
    measured_entries: dict[bytes, Task] = {}

    def on_success(self, peak: int) -> None:
        """Record the peak memory of an entry that has succeeded, and start a new period in `recent_peaks`.

        The period starts with the second largest size among the running entries, because the largest may be an outlier.
        """
        self.killed_bytes = 0
        self.succeeded_bytes = max(self.succeeded_bytes, peak)
        sizes = [it.measured_bytes for it in self.measured_entries.values()]
        self.recent_peaks.append(heapq.nlargest(2, [*sizes, 0, 0])[1])

    def covers(self, size: int) -> bool:
        """Whether an entry has succeeded that was about this large, or larger. Then this size needs no margin."""
        return self.succeeded_bytes > SAME_SIZE * size


class MemoryNeeds:
    """The estimates of one term. A new leader learns them again from the tasks that run."""

    def __init__(self, registry: WorkerRegistry, array_counts: ArrayCounts) -> None:
        self.sweeps: dict[bytes, SweepNeed] = {}  # by the id of the array
        self._registry = registry
        self._array_counts = array_counts
        self._now_utc = 0.0  # the time of the last tick

    # -- Placement -----------------------------------------------------------------------------------------------------

    def estimate(self, task: Task) -> int:
        """What a task without a reservation is expected to need; 0 if nothing is known, or if it is small."""
        own = max(self._need_after_kill(task), task.measured_bytes)
        sweep = self._sweep_of(task)
        return own if sweep is None else max(own, sweep.killed_bytes, *sweep.recent_peaks)

    def _need_after_kill(self, task: Task) -> int:
        """The memory to keep free for a task that was killed for lack of memory; 0 if it never was.

        The stored amount includes a margin. That is dropped once an entry of the same sweep has succeeded at a similar
        size.
        """
        room = task.record.memory_bytes
        if not room or task.needs_whole_machine:
            return room
        sweep = self._sweep_of(task)
        if sweep is None:
            return room
        peak = max((decode_report(attempt.report).memory_peak_bytes for attempt in task.record.attempts), default=0)
        return min(room, sweep.succeeded_bytes) if sweep.covers(peak) else room

    def need(self, task: Task, worker: KnownWorker) -> int:
        """The reservation or the estimate of a task, but no more than the worker has."""
        return min(task.spec.memory_bytes or self.estimate(task), worker.memory_bytes)

    def fits(self, task: Task, worker: KnownWorker, also: Sequence[Task] = ()) -> bool:
        """Whether the estimates leave room for a task on this worker, if the tasks `also` were there too."""
        if worker.sole_task is not None:
            return False
        if not (self.sweeps or task.record.memory_bytes or task.spec.resources or also):
            return True  # The usual case: nothing is known about the task's memory.
        need = self.need(task, worker)
        if not need:
            return not any(other.needs_whole_machine for other in also)
        others = [*worker.at_work, *also]
        free = worker.memory_bytes - sum(self.need(other, worker) for other in others)
        if task.needs_whole_machine:
            have_settled = all(other.key and abs(self._now_utc - other.changed_s) >= SETTLED_S for other in others)
            return have_settled and free >= SAME_SIZE * need
        if not any(map(self.estimate, (task, *others))):
            return True  # Reservations alone are counted in the worker's load.
        if worker.slots_taken >= worker.offer.slots and need * worker.offer.slots > worker.memory_bytes:
            return False  # It would wait at the worker, which knows no estimates.
        return need <= free

    def leaves_room(self, task: Task, worker: KnownWorker, holder: Task) -> bool:
        """Whether memory allows a task to start on a worker that is reserved for the task `holder`.

        Both must fit. A task of unknown size is also refused if the holder waits for memory that tasks of the same
        class use, because it would probably grow as they have.
        """
        if not self.fits(task, worker, [holder]):
            return False
        if self.need(task, worker) or self.fits(holder, worker):
            return True
        for other in worker.at_work:
            is_same_class = other.scheduling_class is task.scheduling_class
            if is_same_class and other.measured_bytes and not _are_siblings(other, holder):
                return False
        return True

    def too_small_workers(self, task: Task, barred: Container[int]) -> list[int]:
        """The node ids of the workers that are too small for a task that was killed. The largest one never is."""
        if not task.record.memory_bytes:
            return []
        able = [worker for worker in self._able_workers(task) if worker.node_id not in barred]
        wanted = min(self._need_after_kill(task), max((worker.memory_bytes for worker in able), default=0))
        return [worker.node_id for worker in able if worker.memory_bytes < SAME_SIZE * wanted]

    def _largest_bytes(self, task: Task) -> int:
        """The memory of the largest worker that could run this task."""
        return max((worker.memory_bytes for worker in self._able_workers(task)), default=0)

    def _sweep_of(self, task: Task) -> SweepNeed | None:
        return self.sweeps.get(task.spec.entry.array) if task.spec.entry is not None else None

    def _able_workers(self, task: Task) -> list[KnownWorker]:
        """The connected, undrained workers that could run this task. Withheld GPUs count as present."""
        assert task.scheduling_class is not None
        in_use = (worker for worker in self._registry if worker.is_connected and worker.drain_reason is None)
        return [worker for worker in in_use if worker.could_run_later(task.scheduling_class)]

    # -- Learning ------------------------------------------------------------------------------------------------------

    def on_measured(self, task: Task, size: int) -> None:
        """Record the memory use that a worker reports for a running task."""
        if size != task.measured_bytes:  # A worker repeats the size with each report of progress.
            self._record_size(task, size)

    def _record_size(self, task: Task, size: int) -> None:
        """Record the measured size of a task, unless the task is small or has reserved its memory."""
        if size < NOTABLE_MEMORY_BYTES or task.spec.memory_bytes:
            task.measured_bytes = 0
            return
        task.measured_bytes = size
        if task.spec.entry is not None:
            sweep = self.sweeps.setdefault(task.spec.entry.array, SweepNeed())
            sweep.recent_peaks[-1] = max(sweep.recent_peaks[-1], size)
            sweep.measured_entries[task.id] = task

    def on_ended(self, task: Task, worker: KnownWorker, ended: AttemptEnded, now_utc: float) -> AttemptEnded:
        """Learn from the peak memory of a command that has ended, and return the end to record.

        If the kernel has killed the command on a full machine, and another attempt can have more memory, the outcome
        becomes `preempted`. The task then runs again without using a retry.
        """
        report = decode_report(ended.report)
        peak_bytes = report.memory_peak_bytes
        self._record_size(task, peak_bytes)
        sweep = self._sweep_of(task)
        if sweep is not None:
            sweep.measured_entries.pop(task.id, None)
            if ended.outcome == Outcome.OK:
                sweep.on_success(peak_bytes)
        if ended.outcome != Outcome.OOM or report.error is None or report.error.type != MEMORY_FULL:
            return ended

        # The kernel has killed the command because the machine was full.
        next_need_bytes = _with_margin(peak_bytes, worker.memory_bytes)
        if sweep is not None and not sweep.covers(peak_bytes):
            sweep.killed_bytes = max(sweep.killed_bytes, next_need_bytes)
            sweep.killed_utc = now_utc
        has_other_tasks = worker.at_work or worker.deliveries
        was_alone = not has_other_tasks and worker.last_end_utc <= max(ended.started_utc, ended.ended_utc - COMPANY_S)
        if why_it_fails := self._why_it_fails(task, worker, was_alone=was_alone):
            consequence = why_it_fails
        else:
            ended = replace(ended, outcome=Outcome.PREEMPTED)
            consequence = "It starts again with more memory"
            if was_alone:  # No machine of this size is enough.
                next_need_bytes = _with_margin(int(worker.memory_bytes / SAME_SIZE), self._largest_bytes(task))
            was_killed_before = task.record.memory_bytes != 0
            task.record.memory_bytes = WHOLE_MACHINE if was_killed_before else max(1, next_need_bytes)
        text = f"{report.error.message}; {worker.name} has {format_size(worker.memory_bytes)} for tasks. {consequence}"
        return replace(ended, report=encode(replace(report, error=error_info(MEMORY_FULL, text))))

    def _why_it_fails(self, task: Task, worker: KnownWorker, *, was_alone: bool) -> str:
        """Why a task that was killed for lack of memory gets no attempt with more, for its owner.

        Empty if it gets one.
        """
        if task.spec.memory_bytes:
            return "The task stayed within its --memory, so other programs have filled the machine"
        is_largest = SAME_SIZE * self._largest_bytes(task) <= worker.memory_bytes
        if task.needs_whole_machine or (was_alone and is_largest):
            return "The task was alone on that machine, and no larger one is available"
        if not task.spec.may_start_again or task.record.cancel_wanted:
            return f"Reserve what it needs with {'--mem' if task.spec.job_number else '--memory'}"
        return ""

    def tick(self, now_utc: float) -> None:
        """Forget the arrays that have ended, and old kills."""
        self._now_utc = now_utc
        for array, sweep in list(self.sweeps.items()):
            if self._array_counts.get(array) is None:
                del self.sweeps[array]
            elif abs(now_utc - sweep.killed_utc) >= MARGIN_S:
                sweep.killed_bytes = 0


def _with_margin(size: int, worker_bytes: int) -> int:
    """A size with a safety margin: doubled, but at most halfway to the worker's whole memory.

    Without that cap, a mere guess could make the task wait until every long task on the worker has ended.
    """
    return min(max(2 * size, NOTABLE_MEMORY_BYTES), (size + worker_bytes) // 2, worker_bytes)


def _are_siblings(one: Task, other: Task) -> bool:
    """Whether both tasks are entries of the same array."""
    return (
        one.spec.entry is not None and other.spec.entry is not None and one.spec.entry.array == other.spec.entry.array
    )
