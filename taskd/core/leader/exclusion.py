"""A worker on which the entries of an array only fail gets no more of them, except for a trial entry now and then.

An exclusion is for one array, so the failures of one user never close a worker to other tasks. All of this is in the
leader's memory: a new leader starts to count again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

from msgspec import Struct

from taskd.core.leader.array_counts import ArrayCounts
from taskd.core.leader.worker_registry import KnownWorker, WorkerRegistry
from taskd.core.tasks.retry import is_failure
from taskd.core.tasks.spec import ASSIGNED, RUNNING, SUCCEEDED, Attempt, Outcome, decode_report
from taskd.core.tasks.task import Task
from taskd.formats.natural_order import natural_key

FAILURES_MAX = 3
# The wait before an excluded worker gets its first trial entry. If an entry has succeeded on another worker, each
# further wait is twice as long.
FIRST_TRIAL_S = 60.0
RETURN_S = 300.0  # How long an array waits for a healthy worker that has left. A reboot takes less.
ERROR_CHARS_MAX = 200
NAMED_MAX = 3  # The most workers that one message lists by name.


class Exclusion(Struct):
    """One worker that is excluded for one array."""

    next_trial: float  # monotonic
    wait_s: float = FIRST_TRIAL_S
    is_trial_due: bool = False  # The worker may get one entry.
    last_error: str = ""

    def allow_trial(self, now: float, *, doubles_wait: bool) -> None:
        """Let the worker get one entry, and set the time of the next trial."""
        if not self.is_trial_due:
            self.is_trial_due = True
            if doubles_wait:
                self.wait_s *= 2
            self.next_trial = now + self.wait_s


class ArrayResults:
    """How the entries of one array have ended on each worker. Workers are given by their node ids."""

    def __init__(self, owner: str) -> None:
        self.owner = owner
        self.successes: dict[int, int] = {}
        self.failures: Counter[int] = Counter()  # failed attempts on each worker where no entry has succeeded
        self.failed_entries: Counter[int] = Counter()  # entries that failed on each worker with no retry left
        self.excluded: dict[int, Exclusion] = {}
        self.fails_everywhere = False  # While True, no worker is excluded. An entry that succeeds resets the flag.


class Exclusions:
    """The results of all open arrays, by array id. `missed_by` finds the workers that lack the program of an entry."""

    def __init__(
        self, registry: WorkerRegistry, array_counts: ArrayCounts, missed_by: Callable[[Task], frozenset[int]]
    ) -> None:
        self._missed_by = missed_by
        self._registry = registry
        self._array_counts = array_counts
        self._arrays: dict[bytes, ArrayResults] = {}
        self.arrays_with_exclusions: dict[bytes, ArrayResults] = {}
        self.to_recall: list[tuple[KnownWorker, bytes]] = []  # newly excluded workers, each with its array
        self.has_lifted = False  # whether an exclusion has ended since placement last looked
        self._unavailable_since: dict[int, float] = {}  # since when each worker takes no tasks (monotonic), by node id
        self._now = 0.0  # the time of the last tick, monotonic

    # -- Results -------------------------------------------------------------------------------------------------------

    def on_ended(self, task: Task, array: bytes, now: float) -> None:
        """A worker has reported the end of an attempt of this entry, and the lifecycle has recorded it."""
        results = self._arrays.get(array)
        if results is None:
            results = self._arrays[array] = ArrayResults(task.spec.owner)
        attempt = task.record.attempts[-1]
        if task.state is SUCCEEDED:
            if attempt.worker not in results.successes:
                self._on_first_success(array, results, attempt.worker)
            results.successes[attempt.worker] += 1
        elif is_failure(attempt.outcome) and not task.record.cancel_wanted:
            self._on_failure(array, results, task, now)

    def _on_first_success(self, array: bytes, results: ArrayResults, node_id: int) -> None:
        results.successes[node_id] = 0
        if results.fails_everywhere:
            results.fails_everywhere = False
            results.failures.clear()  # The entries that failed so far would have failed on any worker.
        results.failures.pop(node_id, None)
        self._lift(array, results, [node_id])

    def _on_failure(self, array: bytes, results: ArrayResults, task: Task, now: float) -> None:
        attempt = task.record.attempts[-1]
        node_id = attempt.worker
        if task.state.is_final:
            results.failed_entries[node_id] += 1
        if node_id in results.successes or results.fails_everywhere:
            return
        results.failures[node_id] += 1
        if results.failures[node_id] < FAILURES_MAX:
            return
        if self._fails_everywhere(array, results, task):
            self._blame_the_task(array, results)
        else:
            self._exclude(array, results, attempt, now)

    def _fails_everywhere(self, array: bytes, results: ArrayResults, task: Task) -> bool:
        """Whether every worker that could run the array has failed FAILURES_MAX times. Fewer failures prove nothing:
        two workers can be broken while the healthy one is busy, and a healthy one can get a bad input."""
        if results.successes or self.awaits_worker(array):
            return False
        assert task.scheduling_class is not None
        missed = self._missed_by(task)
        return all(
            results.failures[worker.node_id] >= FAILURES_MAX
            for worker in self._registry
            if worker.may_take and worker.node_id not in missed and worker.could_run(task.scheduling_class)
        )

    def _blame_the_task(self, array: bytes, results: ArrayResults) -> None:
        """Exclude no worker for this array until an entry has succeeded."""
        results.fails_everywhere = True
        self._lift(array, results, list(results.excluded))

    def _exclude(self, array: bytes, results: ArrayResults, attempt: Attempt, now: float) -> None:
        if attempt.worker not in results.excluded:
            results.excluded[attempt.worker] = Exclusion(now + FIRST_TRIAL_S)
            self.arrays_with_exclusions[array] = results
            self.to_recall.append((self._registry.known(attempt.worker), array))
        results.excluded[attempt.worker].last_error = _error_of(attempt)

    def _lift(self, array: bytes, results: ArrayResults, node_ids: list[int]) -> None:
        for node_id in node_ids:
            if results.excluded.pop(node_id, None) is not None:
                self.has_lifted = True
        if not results.excluded:
            self.arrays_with_exclusions.pop(array, None)

    def tick(self, now: float) -> None:
        """Forget arrays that have ended, and allow the trials that are due."""
        for array in [array for array in self._arrays if self._array_counts.get(array) is None]:
            del self._arrays[array]
            self.arrays_with_exclusions.pop(array, None)
        self._now = now
        self._unavailable_since = {
            worker.node_id: self._unavailable_since.get(worker.node_id, now)
            for worker in self._registry
            if not worker.may_take
        }
        for array, results in self.arrays_with_exclusions.items():
            if results.successes or not self._has_open_entries(array):
                for exclusion in results.excluded.values():
                    if exclusion.next_trial <= now:
                        exclusion.allow_trial(now, doubles_wait=bool(results.successes))

    def _has_open_entries(self, array: bytes) -> bool:
        """Whether workers still have entries of this array. The results will show whether the workers or the tasks
        cause the failures."""
        tally = self._array_counts.get(array)
        assert tally is not None
        return bool(tally.counts[ASSIGNED] or tally.counts[RUNNING])

    # -- Placement -----------------------------------------------------------------------------------------------------

    def excluded_for(self, array: bytes) -> frozenset[int]:
        """The node ids of the workers that get no entry of this array now."""
        results = self.arrays_with_exclusions.get(array)
        if results is None:
            return frozenset()
        return frozenset(node_id for node_id, exclusion in results.excluded.items() if not exclusion.is_trial_due)

    def awaits_worker(self, array: bytes) -> bool:
        """Whether a worker that may be healthy has left only a moment ago: one where an entry has succeeded, or one
        that has not reached this leader yet. Otherwise a restart would hand the whole array to a broken worker."""
        results = self._arrays[array]
        for worker in self._registry:
            is_expected = worker.info is None and not worker.has_stopped and worker.drain_reason is None
            if not worker.may_take and (is_expected or worker.node_id in results.successes):
                since = self._unavailable_since.get(worker.node_id, self._now)
                if self._now < since + RETURN_S:
                    return True
        return False

    def may_prefetch(self, array: bytes, worker: KnownWorker) -> bool:
        """Whether entries may wait at this worker. Not before its first success: a broken worker would fail hundreds of
        short entries before the leader receives the third failure."""
        results = self._arrays.get(array)
        return results is not None and (worker.node_id in results.successes or results.fails_everywhere)

    def on_placed(self, array: bytes, worker: KnownWorker) -> None:
        """An entry goes to a worker. If the worker is excluded, this entry is its trial."""
        results = self.arrays_with_exclusions.get(array)
        if results is not None and worker.node_id in results.excluded:
            results.excluded[worker.node_id].is_trial_due = False

    # -- In words ------------------------------------------------------------------------------------------------------

    def names_for(self, array: bytes) -> str:
        """The workers that are excluded for this array; empty if none is."""
        results = self.arrays_with_exclusions.get(array)
        return self._names(list(results.excluded)) if results is not None else ""

    def where_failed(self, array: bytes, succeeded: int, failed: int) -> str:
        """For example "all on lab4, where none succeeded". Empty unless all failed entries ended on excluded workers,
        and this leader has seen all results."""
        results = self.arrays_with_exclusions.get(array)
        if results is None or not succeeded or not failed:
            return ""
        node_ids = [node_id for node_id in results.excluded if results.failed_entries[node_id]]
        failed_there = sum(results.failed_entries[node_id] for node_id in node_ids)
        if (sum(results.successes.values()), failed_there) != (succeeded, failed):
            return ""
        return f"all on {self._names(node_ids)}, where none succeeded"

    def _names(self, node_ids: list[int]) -> str:
        names = sorted(map(self._registry.name_of, node_ids), key=natural_key)
        return " and ".join(names) if len(names) <= NAMED_MAX else f"{len(names)} workers"


def entries_at(worker: KnownWorker, array: bytes) -> Iterator[Task]:
    """The entries of this array that were given to the worker and have not ended."""
    return (task for task in worker.assigned.values() if task.spec.entry is not None and task.spec.entry.array == array)


def _error_of(attempt: Attempt) -> str:
    """How an attempt failed, in one line."""
    outcome = (attempt.outcome or Outcome.EXCEPTION).word.replace("_", " ")
    report = decode_report(attempt.report)
    if report.error is not None:
        text = report.error.message or report.error.type
    else:
        text = f"exit code {report.exit_code}" if report.exit_code else outcome
        last_line = report.stderr_tail.strip().rpartition(b"\n")[2].decode(errors="replace")
        if last_line:
            text += f": {last_line}"
    return " ".join(text[:ERROR_CHARS_MAX].split())
