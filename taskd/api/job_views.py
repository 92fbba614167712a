"""Converts the rows of Slurm jobs to what `squeue` and `sacct` show."""

from collections.abc import Iterable
from itertools import islice

from msgspec.structs import replace

from taskd.api.conditions import format_condition
from taskd.api.service import Caller, Service
from taskd.api.task_views import finished_s, reason_and_report
from taskd.core.tasks.scheduling_class import SchedulingClassKey, class_key
from taskd.core.tasks.spec import (
    FAILED,
    MILLI_PER_UNIT,
    OPEN,
    QUEUED,
    SUCCEEDED,
    Record,
    TaskSpec,
    TaskState,
    deciding_attempt,
    decode_record,
    decode_spec,
)
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.jobs import JobView

ARGUMENTS_MAX = 100
VARIABLES_MAX = 64
TEXT_CHARS_MAX = 4096
_WAIT_REASONS = {
    TaskState.WAITING: "Dependency",
    TaskState.SCHEDULED: "BeginTime",
    TaskState.RETRYING: "Backoff",
    TaskState.DEFERRED: "MayStillRun",
    TaskState.ASSIGNED: "Assigned",
}


class JobViews:
    """Builds job views for one request. The wait reason of queued jobs is computed once per scheduling class."""

    def __init__(self, service: Service, caller: Caller) -> None:
        self._service = service
        self._caller = caller
        self._wait_reasons: dict[SchedulingClassKey, str] = {}

    def job_view(self, row: TaskRow) -> JobView:
        return self._view(row, decode_spec(row.spec), decode_record(row.record))

    def unmaterialized_view(self, array: TaskRow, materialized: Iterable[int]) -> list[JobView]:
        """Return a list with one view for all of an array's unmaterialized tasks, or [] if there are none.

        The leader materializes a large array gradually. `materialized` has indexes of tasks that do have a row,
        including all unfinished and cancelled ones.
        """
        spec = decode_spec(array.spec)
        assert spec.array is not None
        indexes = _ranges_without(spec.array.index_ranges, materialized)
        if array.state == OPEN:
            count = self._service.tasks.progress(array.id)
            # The lowest indexes materialize first.
            indexes = _highest_indexes(indexes, count["unmaterialized"] if count is not None else 0)
        if not indexes or array.state in (SUCCEEDED, FAILED):
            return []
        state = int(QUEUED) if array.state == OPEN else array.state
        view = self._view(replace(array, state=state), spec, decode_record(array.record))
        view = replace(view, array_number=view.number, indexes=indexes, max_concurrent=spec.array.max_concurrent)
        is_throttled_by_array = state == QUEUED and view.max_concurrent and view.wait_reason != "NoMatchingNode"
        return [replace(view, wait_reason="ArrayTasks") if is_throttled_by_array else view]

    def _view(self, row: TaskRow, spec: TaskSpec, record: Record) -> JobView:
        """Build a Slurm job's view. Only the owner and administrators see its environment variables."""
        state = TaskState(row.state)
        # A job that is waiting to run again shows nothing from its previous attempt.
        is_between_attempts = not state.is_final and record.active_attempt is None
        last = None if is_between_attempts else deciding_attempt(record)
        reason, report = reason_and_report(row.state, record, last)
        array_task = spec.array_task
        may_see_env = row.owner == self._caller.user or self._caller.is_admin
        submit_dir = spec.submit_dir.path if spec.submit_dir is not None else ""
        conditions = spec.after if state is TaskState.WAITING else ()
        return JobView(
            id=id_text(row.id),
            number=spec.job_number,
            array_number=array_task.array_job_number if array_task is not None else None,
            indexes=[(array_task.index, array_task.index)] if array_task is not None else [],
            max_concurrent=0,
            name=row.name,
            queue=row.queue,
            owner=row.owner,
            priority=row.priority,
            state=state.display_name,
            outcome=last.outcome.display_name if last is not None and last.outcome is not None else None,
            wait_reason=self._wait_reason(state, spec),
            reason=reason,
            worker_name=self._service.cluster.node_name(last.worker) if last is not None else None,
            submitted=row.submitted_s,
            not_before=spec.not_before_utc or None,
            started=(last.started_utc or None) if last is not None else None,
            finished=finished_s(row, last),
            timeout=spec.timeout_s,
            exit_code=report.exit_code,
            signal=report.signal,
            attempt=record.attempts[-1].number if record.attempts else 0,
            restarts=record.restarts,
            may_requeue=spec.on_lost == "retry",
            resources={name: amount / MILLI_PER_UNIT for name, amount in spec.resources.items()},
            exclusive=spec.exclusive,
            constraints=list(spec.constraints),
            after=[text for condition in conditions for text in format_condition(condition)],
            command=" ".join(spec.argv[:ARGUMENTS_MAX])[:TEXT_CHARS_MAX],
            directory=spec.cwd or submit_dir,
            labels=spec.labels,
            env=_slurm_variables(spec.env) if may_see_env else {},
            cpu_s=report.cpu_s,
            memory_peak_bytes=report.memory_peak_bytes,
            cancelled_by=record.cancelled_by or None,
        )

    def _wait_reason(self, state: TaskState, spec: TaskSpec) -> str:
        """Return the one-word reason why a job has not started, such as "Dependency", or "" if it is not waiting.

        For a queued job, the scheduler is queried. Otherwise the state determines the reason.
        """
        if state is not QUEUED or not spec.type:  # A task without a type is hidden from the caller.
            return _WAIT_REASONS.get(state, "")
        key = class_key(spec)
        if key not in self._wait_reasons:
            self._wait_reasons[key] = self._service.tasks.explain_spec(spec).reason
        return self._wait_reasons[key]


def _slurm_variables(env: dict[str, str]) -> dict[str, str]:
    first = islice(env.items(), VARIABLES_MAX)
    return {name: value[:TEXT_CHARS_MAX] for name, value in first if name.startswith("SLURM_")}


def _ranges_without(ranges: Iterable[tuple[int, int]], excluded: Iterable[int]) -> list[tuple[int, int]]:
    """Remove `excluded` from these ascending, inclusive ranges: [(1, 5)] without 3 is [(1, 2), (4, 5)]."""
    holes = sorted(excluded, reverse=True)
    remaining = []
    for first, last in ranges:
        start = first
        while holes and holes[-1] <= last:
            hole = holes.pop()
            if hole > start:
                remaining.append((start, hole - 1))
            start = hole + 1
        if start <= last:
            remaining.append((start, last))
    return remaining


def _highest_indexes(ranges: list[tuple[int, int]], count: int) -> list[tuple[int, int]]:
    """Return the `count` highest indexes in these ascending ranges, as ranges."""
    found = []
    for first, last in reversed(ranges):
        if count <= 0:
            break
        found.append((max(first, last - count + 1), last))
        count -= last - first + 1
    return found[::-1]
