"""Describes ejected workers (see breakers.py) for the cluster status and sweep summaries."""

from collections.abc import Iterator

from msgspec import Struct

from taskd.core.tasks.groups import FAILURE_THRESHOLD
from taskd.core.tasks.spec import Attempt, Outcome, decode_report
from taskd.scheduler.leader.breakers import PROBE_PAUSE_S_MAX, Breaker, BreakerGroup, Breakers
from taskd.scheduler.leader.rejections import LISTED_NAMES_MAX
from taskd.scheduler.leader.worker_registry import WorkerRegistry
from taskd.util.formats.natural_order import natural_key

CALLS_LISTED_S = 2 * PROBE_PAUSE_S_MAX  # after their last result
ERROR_CHARS_MAX = 200


class FailingWorker(Struct, frozen=True):
    """A worker that is ejected from one task group."""

    node_id: int
    is_sweep: bool
    owner: str
    type: str
    succeeds_elsewhere: bool
    last_task: bytes
    last_error: str  # may contain task output; show only to users who may read the task


class FailingWorkers:
    """Read-only queries about `Breakers`."""

    def __init__(self, breakers: Breakers, registry: WorkerRegistry) -> None:
        self._breakers = breakers
        self._registry = registry

    def reportable(self) -> Iterator[FailingWorker]:
        """Yield the connected workers that keep failing while others succeed, or whose ejection delays tasks."""
        for group in self._breakers.tripped.values():
            if not group.is_sweep and self._breakers.now >= group.used_at + CALLS_LISTED_S:
                continue
            delaying = self._ejected_node_ids(group) if self._breakers.has_waiting_tasks(group) else []
            for node_id, breaker in group.suspects.items():
                worker = self._registry.get(node_id)
                is_broken = breaker.successes_elsewhere >= FAILURE_THRESHOLD
                if worker is not None and worker.is_connected and (is_broken or node_id in delaying):
                    yield _describe(group, node_id, breaker)

    def ejected_names(self, array: bytes) -> str:
        """Return the names of the workers excluded from this sweep for repeated failures; empty if there are none."""
        group = self._breakers.tripped.get(array)
        return "" if group is None else self._format_names(self._ejected_node_ids(group))

    def describe_failure_location(self, array: bytes, succeeded: int, failed: int) -> str:
        """Return a phrase that blames a sweep's failures on workers, such as "all on lab4, where none succeeded".

        Empty unless the phrase holds for every failed task and this leader has seen every result.
        """
        group = self._breakers.tripped.get(array)
        if group is None or not succeeded or not failed:
            return ""
        broken = {
            node_id: breaker
            for node_id, breaker in group.suspects.items()
            if breaker.failed_tasks and not breaker.successes
        }
        seen_successes = sum(breaker.successes for breaker in group.breakers.values())
        failed_on_broken = sum(breaker.failed_tasks for breaker in broken.values())
        if (seen_successes, failed_on_broken) != (succeeded, failed):
            return ""
        return f"all on {self._format_names(list(broken))}, where none succeeded"

    def _ejected_node_ids(self, group: BreakerGroup) -> list[int]:
        """Return the workers excluded from this task group, because they fail much more often in a row than the best
        worker.
        """
        limit = self._breakers.baseline(group, group.last_task) + FAILURE_THRESHOLD
        return [node_id for node_id, breaker in group.suspects.items() if breaker.failures >= limit]

    def _format_names(self, node_ids: list[int]) -> str:
        names = sorted(map(self._registry.name_of, node_ids), key=natural_key)
        return " and ".join(names) if len(names) <= LISTED_NAMES_MAX else f"{len(names)} workers"


def _describe(group: BreakerGroup, node_id: int, breaker: Breaker) -> FailingWorker:
    """Build the status entry for a worker that a circuit breaker ejected from a task group."""
    spec = group.last_task.spec
    task_id, attempt = breaker.last_failure
    return FailingWorker(
        node_id,
        group.is_sweep,
        spec.owner,
        spec.type,
        breaker.successes_elsewhere > 0,
        task_id,
        _summarize_error(attempt),
    )


def _summarize_error(attempt: Attempt) -> str:
    """Return a short one-line reason why an attempt failed, such as its exit code and last line of stderr."""
    report = decode_report(attempt.report)
    if attempt.outcome is Outcome.TIMEOUT:
        text = "timed out"
    elif report.error is not None:
        text = report.error.message or report.error.type
    else:
        outcome = (attempt.outcome or Outcome.EXCEPTION).display_name.replace("_", " ")
        text = f"exit code {report.exit_code}" if report.exit_code else outcome
        if last_line := report.stderr_tail.strip().rpartition(b"\n")[2].decode(errors="replace"):
            text += f": {last_line}"
    return " ".join(text[:ERROR_CHARS_MAX].split())
