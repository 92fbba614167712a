"""Sliding-window statistics of the calls to services and Python handlers, by type and by instance.

They are in the leader's memory, and start empty in each term. Latencies are counted in logarithmic bins, as in DDSketch
(Masson et al., VLDB 2019), so that memory does not grow with the number of calls. Times are monotonic.
"""

from collections import Counter, deque
from collections.abc import Iterable, Mapping
from math import ceil, log
from typing import NamedTuple

from taskd.core.tasks.spec import Outcome
from taskd.core.tasks.task import Task
from taskd.protocol.messages import AttemptEnded
from taskd.scheduler.leader.worker_registry import KnownWorker

STEP_S = 30.0
STEPS = 30  # 15 minutes
SERIES_MAX = 2000  # Types and instances together. A busy series takes about 40 KB.
FAILED_TASKS_MAX = 5
BIN_RATIO = 1.09  # A bin's midpoint is within 4.5 % of its values.
LATENCY_S_MIN = 0.0001

_BINS_PER_LOG = 1 / log(BIN_RATIO)
_OK = Outcome.OK
_INTERRUPTED = frozenset({Outcome.PREEMPTED, Outcome.RETURNED, Outcome.LOST})

InstanceKey = tuple[int, str]  # the node ID, and the name of the service; the name is empty for Python handlers
SeriesKey = str | InstanceKey  # a type or an instance


class CallSummary(NamedTuple):
    """The calls in the window. Lists have one value per step, oldest first. Latencies are None without calls."""

    calls: list[int]
    failures: list[int]
    p95_by_step_s: list[float | None]
    median_s: float | None
    p95_s: float | None
    failed_tasks: list[bytes]  # newest first


class _Step:
    __slots__ = ("failures", "latencies", "number")

    def __init__(self, number: int) -> None:
        self.number = number
        self.failures = 0
        self.latencies: dict[int, int] = {}  # the number of calls, by bin


class _Series:
    def __init__(self, first_step: int) -> None:
        self.steps = deque([_Step(first_step)], STEPS)  # only those with calls
        self.failed_tasks: deque[tuple[int, bytes]] = deque(maxlen=FAILED_TASKS_MAX)  # the step and the task ID


class CallHistory:
    """The calls of one term. Once SERIES_MAX series are in use, further types and instances are not tracked."""

    def __init__(self) -> None:
        self._series: dict[SeriesKey, _Series] = {}
        self.started_at = 0.0  # set when the term begins
        self._last_gc_step = -1  # the step of the last garbage collection
        self._last_overflow_step = -STEPS  # the last step in which a call was not tracked

    def record(self, worker: KnownWorker, calls: Iterable[tuple[Task, AttemptEnded]], now: float) -> None:
        """Add the latency and outcome of finished calls to the statistics, skipping unstarted, interrupted and
        cancelled ones.
        """
        step_index = self._step_index(now)
        series_by_type: dict[str, list[_Series]] = {}
        for task, ended in calls:
            if not ended.started_utc or ended.outcome in _INTERRUPTED or task.record.cancel_requested:
                continue
            type = task.spec.type
            if type not in series_by_type:
                series_by_type[type] = self._current_series(type, worker, step_index)
            latency_bin = round(log(max(ended.ended_utc - ended.started_utc, LATENCY_S_MIN)) * _BINS_PER_LOG)
            for series in series_by_type[type]:
                step = series.steps[-1]
                step.latencies[latency_bin] = step.latencies.get(latency_bin, 0) + 1
                if ended.outcome != _OK:
                    step.failures += 1
                    series.failed_tasks.append((step_index, task.id))

    def _current_series(self, type: str, worker: KnownWorker, step_index: int) -> list[_Series]:
        """Return the time series in which to count a call: one for its task type, one for the instance that ran it.

        An instance is an HTTP service on a worker, or that worker's Python handlers. Each series is advanced to the
        time step `step_index`. A series is omitted if too many are tracked.
        """
        service = worker.calls.instances.get(type)
        tracked = []
        for key in (type, (worker.node_id, "" if service is None else service.name)):
            series = self._series.get(key) or self._add_series(key, step_index)
            if series is not None:
                if series.steps[-1].number != step_index:
                    series.steps.append(_Step(step_index))
                tracked.append(series)
        return tracked

    def _add_series(self, key: SeriesKey, step_index: int) -> _Series | None:
        """Start tracking call statistics for `key` at the time step `step_index`, first dropping expired series.

        Returns None if SERIES_MAX series are still in use, which bounds memory.
        """
        if self._last_gc_step != step_index:
            self._last_gc_step = step_index
            self._series = {
                key: existing
                for key, existing in self._series.items()
                if existing.steps[-1].number > step_index - STEPS
            }
        if len(self._series) >= SERIES_MAX:
            self._last_overflow_step = step_index
            return None
        series = self._series[key] = _Series(step_index)
        return series

    def window_s(self, now: float) -> float:
        """Return how far back the statistics reach, in seconds."""
        return now - self.started_at - self._window(now).start * STEP_S

    def types(self, now: float) -> list[str]:
        """Return the task types that were called within the sliding window."""
        first = self._window(now).start
        return [
            key for key, series in self._series.items() if isinstance(key, str) and series.steps[-1].number >= first
        ]

    def summary(self, key: SeriesKey, now: float) -> CallSummary | None:
        """Summarize the recent calls of a task type or an instance.

        Returns None if it may have had calls that were not tracked because too many series exist.
        """
        window = self._window(now)
        series = self._series.get(key)
        if series is None and self._last_overflow_step >= window.start:
            return None
        recorded = {} if series is None else {step.number: step for step in series.steps}
        steps = [recorded.get(step_index) or _Step(step_index) for step_index in window]
        latencies = Counter[int]()
        for step in steps:
            latencies.update(step.latencies)
        failed = () if series is None else reversed(series.failed_tasks)
        return CallSummary(
            calls=[sum(step.latencies.values()) for step in steps],
            failures=[step.failures for step in steps],
            p95_by_step_s=[_quantile_s(step.latencies, 0.95) for step in steps],
            median_s=_quantile_s(latencies, 0.5),
            p95_s=_quantile_s(latencies, 0.95),
            failed_tasks=list(dict.fromkeys(task_id for step_index, task_id in failed if step_index in window)),
        )

    def _step_index(self, now: float) -> int:
        return int((now - self.started_at) / STEP_S)

    def _window(self, now: float) -> range:
        current = self._step_index(now)
        return range(max(0, current - STEPS + 1), current + 1)


def _quantile_s(latencies: Mapping[int, int], fraction: float) -> float | None:
    """Return the nearest-rank quantile in seconds, or None if there are no calls.

    `latencies` maps each bin (an exponent of BIN_RATIO) to its number of calls.
    """
    rank = ceil(fraction * sum(latencies.values()))
    for latency_bin in sorted(latencies):
        rank -= latencies[latency_bin]
        if rank <= 0:
            return round(BIN_RATIO**latency_bin, 6)
    return None
