"""Describes the breakers that are open after failures, for the status and for the summary of a sweep.

A *work* is a group of tasks, such as a sweep. A worker on which it keeps failing has an open circuit breaker, and gets
only single *trial* tasks of that work (breakers.py).
"""

from __future__ import annotations

from msgspec import Struct

from taskd.core.tasks.work import FAILURES_MAX, WorkKind
from taskd.scheduler.leader.breaker_state import CALLS_PAUSE_S_MAX, Breaker, Work
from taskd.scheduler.leader.breakers import Breakers
from taskd.scheduler.leader.returns import NAMED_MAX
from taskd.scheduler.leader.task_cache import TaskCache
from taskd.scheduler.leader.worker_registry import WorkerRegistry
from taskd.util.formats.natural_order import natural_key

CALLS_LISTED_S = 2 * CALLS_PAUSE_S_MAX  # Calls have no end, so they count as over after this time without a result.


class FailingWorker(Struct, frozen=True):
    """A worker that gets only trials of one work."""

    node_id: int
    kind: WorkKind
    owner: str
    type: str
    failures: int  # in a row
    succeeds_elsewhere: bool
    last_task: bytes
    last_error: str  # may contain output of the task, so it is only for users who may read the task


class FailingWorkers:
    """Queries about `Breakers`. They change nothing."""

    def __init__(self, breakers: Breakers, task_cache: TaskCache, registry: WorkerRegistry) -> None:
        self._breakers = breakers
        self._task_cache = task_cache
        self._registry = registry

    def listed(self) -> list[FailingWorker]:
        """The open breakers of connected workers, for works that go on."""
        if not self._breakers.tripped_works:
            return []
        waiting = {(it.owner, it.type) for it in self._task_cache.queue.waiting()}
        found = []
        for work in self._breakers.tripped_works.values():
            if not self._is_active(work) or self._breakers.awaits_first_results(work):
                continue
            for node_id, breaker in work.open.items():
                worker = self._registry.get(node_id)
                if not breaker.is_failing or worker is None or not worker.is_connected:
                    continue
                if _is_worth_listing(work, breaker, has_waiting_tasks=(work.owner, work.type) in waiting):
                    found.append(_describe(work, node_id, breaker))
        return found

    def _is_active(self, work: Work) -> bool:
        """Whether a work is unfinished.

        Calls have no end, so they count as active for a while after their last result.
        """
        if work.kind == "calls":
            return self._breakers.now < work.used_at + CALLS_LISTED_S
        return work.key in self._task_cache.tasks

    def names_for(self, array: bytes) -> str:
        """The workers that get only trials of this array; empty if there are none."""
        work = self._breakers.tripped_works.get(array)
        if work is None:
            return ""
        return self._names([node_id for node_id, breaker in work.open.items() if breaker.is_failing])

    def where_failed(self, array: bytes, succeeded: int, failed: int) -> str:
        """A phrase that blames an array's failures on broken workers, such as "all on lab4, where none succeeded".

        Empty unless that is true of all failed entries, and this leader has seen all results.
        """
        work = self._breakers.tripped_works.get(array)
        if work is None or not succeeded or not failed:
            return ""
        broken = {node_id: it for node_id, it in work.open.items() if it.is_failing and not it.successes}
        seen_successes = sum(breaker.successes for breaker in work.breakers.values())
        failed_there = sum(breaker.failed_tasks for breaker in broken.values())
        if (seen_successes, failed_there) != (succeeded, failed):
            return ""
        names = self._names([node_id for node_id, breaker in broken.items() if breaker.failed_tasks])
        return f"all on {names}, where none succeeded"

    def _names(self, node_ids: list[int]) -> str:
        names = sorted(map(self._registry.name_of, node_ids), key=natural_key)
        return " and ".join(names) if len(names) <= NAMED_MAX else f"{len(names)} workers"


def _is_worth_listing(work: Work, breaker: Breaker, *, has_waiting_tasks: bool) -> bool:
    """Whether an open breaker should be shown to users.

    A few bad inputs in a row also open a breaker, so an open breaker alone does not prove that its worker is broken.
    """
    has_evidence_against_worker = breaker.trial_count > 0 or breaker.successes_elsewhere >= FAILURES_MAX
    if has_evidence_against_worker:
        return True
    has_later_success_elsewhere = breaker.is_confirmed
    if work.is_hopeless and not has_later_success_elsewhere:
        return False  # The work fails everywhere, and this worker is only ahead of the others.
    if work.kind == "calls":
        # Unlike a sweep, calls have no end. A few bad ones must not leave an idle cluster degraded for CALLS_LISTED_S.
        return has_waiting_tasks
    return True


def _describe(work: Work, node_id: int, breaker: Breaker) -> FailingWorker:
    return FailingWorker(
        node_id,
        work.kind,
        work.owner,
        work.type,
        breaker.failures,
        breaker.is_confirmed,
        breaker.last_failed_task,
        breaker.last_error,
    )
