"""Estimates the memory use of tasks without `--memory`, and handles OOM kills (decision 0119).

An estimate only affects placement; it is never enforced as a limit. All sizes are in bytes.
"""

import heapq
from collections import deque
from collections.abc import Container, Sequence

from msgspec import Struct, field
from msgspec.structs import replace

from taskd.core.tasks.spec import (
    MEMORY_FULL,
    SIGNIFICANT_MEMORY_BYTES,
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

# An OOM-killed array task was still growing, so its sweep's estimate includes a margin for this long, or until one of
# the sweep's tasks succeeds.
MARGIN_S = 600.0
RECENT_SUCCESSES = 10  # a task's size affects its sweep's estimate until this many more tasks succeed
NEIGHBOR_WINDOW_S = 60.0  # a task that finished this shortly before an OOM kill may have caused it
SETTLED_S = 600.0  # a task still small after this long is not expected to grow (and may never finish)
SAME_SIZE_RATIO = 0.95  # machines with identical memory modules differ by a few percent


class SweepMemoryUsage(Struct):
    """Observed memory use of the tasks in one array."""

    # The largest size reported in each period between recent successes. The last item is the current period.
    recent_peaks: deque[int] = field(default_factory=lambda: deque([0], RECENT_SUCCESSES + 1))
    killed_bytes: int = 0  # largest size of an OOM-killed task, including its margin
    killed_utc: float = 0.0  # when `killed_bytes` was last set
    succeeded_bytes: int = 0  # largest peak of a successful task
    # Running tasks that have reported a size, by ID. A lost task has size 0.
    measured_tasks: dict[bytes, Task] = {}

    def on_success(self, peak: int) -> None:
        """Record a successful task's peak memory, drop any OOM margin, and start a new period in `recent_peaks`.

        The period starts at the second-largest size among the running tasks, because the largest may be an outlier.
        """
        self.killed_bytes = 0
        self.succeeded_bytes = max(self.succeeded_bytes, peak)
        sizes = [task.measured_bytes for task in self.measured_tasks.values()]
        self.recent_peaks.append(heapq.nlargest(2, [*sizes, 0, 0])[1])

    def covers(self, size: int) -> bool:
        """Whether a task of about this size or larger has succeeded, so that the size needs no margin."""
        return self.succeeded_bytes > SAME_SIZE_RATIO * size


class MemoryEstimator:
    """Memory estimates for one term. A new leader relearns them from the running tasks."""

    def __init__(self, registry: WorkerRegistry, array_counts: ArrayCounts) -> None:
        self.sweeps: dict[bytes, SweepMemoryUsage] = {}  # by array ID
        self._registry = registry
        self._array_counts = array_counts
        self._now_utc = 0.0  # the time of the last tick

    # -- Placement -----------------------------------------------------------------------------------------------------

    def estimate(self, task: Task) -> int:
        """Return the expected memory use of a task without `--memory`, or 0 if it is small or unknown."""
        task_estimate = max(self._bytes_after_oom(task), task.measured_bytes)
        sweep = self._sweep_usage(task)
        return task_estimate if sweep is None else max(task_estimate, sweep.killed_bytes, *sweep.recent_peaks)

    def _bytes_after_oom(self, task: Task) -> int:
        """Return the memory to keep free for a previously OOM-killed task, or 0 if it never was killed.

        The stored amount includes a margin, which is dropped once another task of the sweep succeeds at a similar size.
        """
        required_bytes = task.record.memory_bytes
        if not required_bytes or task.needs_whole_machine:
            return required_bytes
        sweep = self._sweep_usage(task)
        if sweep is None:
            return required_bytes
        peak = max((decode_report(attempt.report).memory_peak_bytes for attempt in task.record.attempts), default=0)
        return min(required_bytes, sweep.succeeded_bytes) if sweep.covers(peak) else required_bytes

    def expected_bytes(self, task: Task, worker: KnownWorker) -> int:
        """Return the task's memory reservation or estimate, capped at the worker's memory."""
        return min(task.spec.memory_bytes or self.estimate(task), worker.memory_bytes)

    def fits(self, task: Task, worker: KnownWorker, extra_tasks: Sequence[Task] = ()) -> bool:
        """Whether the task's expected memory fits on this worker, assuming that `extra_tasks` also run there."""
        if worker.sole_task is not None:
            return False
        if not (self.sweeps or task.record.memory_bytes or task.spec.resources or extra_tasks):
            return True  # Common case: nothing is known about the task's memory use.
        needed_bytes = self.expected_bytes(task, worker)
        if not needed_bytes:
            return not any(other.needs_whole_machine for other in extra_tasks)
        others = [*worker.active_tasks, *extra_tasks]
        free = worker.memory_bytes - sum(self.expected_bytes(other, worker) for other in others)
        if task.needs_whole_machine:
            have_settled = all(other.key and abs(self._now_utc - other.changed_s) >= SETTLED_S for other in others)
            return have_settled and free >= SAME_SIZE_RATIO * needed_bytes
        if not any(map(self.estimate, (task, *others))):
            return True  # Explicit reservations are already counted in the worker's load.
        waits_for_slot = worker.slots_taken >= worker.offer.slots and worker.takes_slot(task.spec.type)
        if waits_for_slot and needed_bytes * worker.offer.slots > worker.memory_bytes:
            return False  # It would be queued on the worker, which is unaware of estimates.
        return needed_bytes <= free

    def can_backfill(self, task: Task, worker: KnownWorker, holder: Task) -> bool:
        """Whether `task` can start on a reserved worker without taking memory from the waiting task `holder`.

        Both must fit. A task of unknown size is also rejected if `holder` is waiting for memory used by tasks of the
        same scheduling class, because it would probably grow like them.
        """
        if not self.fits(task, worker, [holder]):
            return False
        if self.expected_bytes(task, worker) or self.fits(holder, worker):
            return True
        for other in worker.active_tasks:
            is_same_class = other.scheduling_class is task.scheduling_class
            if is_same_class and other.measured_bytes and not _are_siblings(other, holder):
                return False
        return True

    def too_small_workers(self, task: Task, excluded: Container[int]) -> list[int]:
        """Return the IDs of the workers with too little memory to rerun a task, if it was OOM-killed.

        Workers in `excluded` are ignored. The largest of the others is never included, so that the task can run
        somewhere.
        """
        if not task.record.memory_bytes:
            return []
        eligible = [worker for worker in self._eligible_workers(task) if worker.node_id not in excluded]
        required_bytes = min(self._bytes_after_oom(task), max((worker.memory_bytes for worker in eligible), default=0))
        return [worker.node_id for worker in eligible if worker.memory_bytes < SAME_SIZE_RATIO * required_bytes]

    def _largest_worker_bytes(self, task: Task) -> int:
        return max((worker.memory_bytes for worker in self._eligible_workers(task)), default=0)

    def _sweep_usage(self, task: Task) -> SweepMemoryUsage | None:
        return self.sweeps.get(task.spec.array_task.array) if task.spec.array_task is not None else None

    def _eligible_workers(self, task: Task) -> list[KnownWorker]:
        """Return the connected, undrained workers that could run this task, counting unavailable GPUs as present."""
        assert task.scheduling_class is not None
        active = (worker for worker in self._registry if worker.is_connected and worker.drain_reason is None)
        return [worker for worker in active if worker.could_run_later(task.scheduling_class)]

    # -- Measurements --------------------------------------------------------------------------------------------------

    def on_measured(self, task: Task, size: int) -> None:
        if size != task.measured_bytes:  # Workers repeat the size in every progress report.
            self._record_size(task, size)

    def _record_size(self, task: Task, size: int) -> None:
        """Record a task's measured memory use for estimates, unless it is small or specifies `--memory`."""
        if size < SIGNIFICANT_MEMORY_BYTES or task.spec.memory_bytes:
            task.measured_bytes = 0
            return
        task.measured_bytes = size
        if task.spec.array_task is not None:
            sweep = self.sweeps.setdefault(task.spec.array_task.array, SweepMemoryUsage())
            sweep.recent_peaks[-1] = max(sweep.recent_peaks[-1], size)
            sweep.measured_tasks[task.id] = task

    def on_ended(self, task: Task, worker: KnownWorker, result: AttemptEnded, now_utc: float) -> AttemptEnded:
        """Record a finished command's peak memory, and return the result to store.

        If the command was OOM-killed because the machine was full and another attempt can get more memory, the outcome
        is changed to `preempted`, so the task reruns without using a retry.
        """
        report = decode_report(result.report)
        peak_bytes = report.memory_peak_bytes
        self._record_size(task, peak_bytes)
        sweep = self._sweep_usage(task)
        if sweep is not None:
            sweep.measured_tasks.pop(task.id, None)
            if result.outcome == Outcome.OK:
                sweep.on_success(peak_bytes)
        if result.outcome != Outcome.OOM or report.error is None or report.error.type != MEMORY_FULL:
            return result

        # The command was OOM-killed because the machine ran out of memory.
        next_need_bytes = _with_margin(peak_bytes, worker.memory_bytes)
        if sweep is not None and not sweep.covers(peak_bytes):
            sweep.killed_bytes = max(sweep.killed_bytes, next_need_bytes)
            sweep.killed_utc = now_utc
        has_other_tasks = worker.active_tasks or worker.deliveries
        was_alone = not has_other_tasks and worker.last_end_utc <= max(
            result.started_utc, result.ended_utc - NEIGHBOR_WINDOW_S
        )
        if no_retry_reason := self._no_retry_reason(task, worker, was_alone=was_alone):
            consequence = no_retry_reason
        else:
            result = replace(result, outcome=Outcome.PREEMPTED)
            consequence = "The task will restart with more memory"
            if was_alone:  # No machine of this size is large enough.
                next_need_bytes = _with_margin(
                    int(worker.memory_bytes / SAME_SIZE_RATIO), self._largest_worker_bytes(task)
                )
            was_killed_before = task.record.memory_bytes != 0
            task.record.memory_bytes = WHOLE_MACHINE if was_killed_before else max(1, next_need_bytes)
        message = (
            f"{report.error.message}; {worker.name} has {format_size(worker.memory_bytes)} for tasks. {consequence}"
        )
        return replace(result, report=encode(replace(report, error=error_info(MEMORY_FULL, message))))

    def _no_retry_reason(self, task: Task, worker: KnownWorker, *, was_alone: bool) -> str:
        """Return a message explaining why an OOM-killed task will not be rerun with more memory, or "" if it will."""
        if task.spec.memory_bytes:
            return "The task stayed within its --memory, so other programs must have used up the machine's memory"
        is_largest = SAME_SIZE_RATIO * self._largest_worker_bytes(task) <= worker.memory_bytes
        if task.needs_whole_machine or (was_alone and is_largest):
            return "The task was alone on that machine, and no larger one is available"
        if not task.spec.is_restartable or task.record.cancel_requested:
            return f"Reserve what it needs with {'--mem' if task.spec.job_number else '--memory'}"
        return ""

    def tick(self, now_utc: float) -> None:
        """Discard the memory estimates of finished arrays, and expire the increase that follows an OOM kill."""
        self._now_utc = now_utc
        for array, sweep in list(self.sweeps.items()):
            if self._array_counts.get(array) is None:
                del self.sweeps[array]
            elif abs(now_utc - sweep.killed_utc) >= MARGIN_S:
                sweep.killed_bytes = 0


def _with_margin(size: int, worker_bytes: int) -> int:
    """Add a safety margin to `size`: double it, but go at most halfway to the worker's total memory.

    Without the cap, a mere guess could make the task wait for every long task on the worker to finish.
    """
    return min(max(2 * size, SIGNIFICANT_MEMORY_BYTES), (size + worker_bytes) // 2, worker_bytes)


def _are_siblings(one: Task, other: Task) -> bool:
    """Whether both tasks belong to the same array."""
    return (
        one.spec.array_task is not None
        and other.spec.array_task is not None
        and one.spec.array_task.array == other.spec.array_task.array
    )
