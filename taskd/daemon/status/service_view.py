"""The leader's view of services and Python handlers, for `GET /v1/services`."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from taskd.core.tasks.slots import SLOT_PARTS
from taskd.protocol.messages import ServiceInfo, id_text
from taskd.scheduler.leader.call_history import STEP_S, CallSummary, SeriesKey
from taskd.scheduler.leader.leader import Leader
from taskd.scheduler.leader.worker_registry import KnownWorker
from taskd.schema.services import CallStatistics, InstanceHealth, InstanceView, ServiceList, TypeHealth, TypeView
from taskd.util.formats.limits import BUILT_IN_TYPES
from taskd.util.formats.natural_order import natural_key

_ACCEPTS_CALLS = ("up", "failing")


class _TypeTotals(Struct):
    instances: int = 0
    accepting_instances: int = 0
    healthy_instances: int = 0
    open_calls: int = 0
    abandoned_calls: int = 0
    capacity: int = 0
    backlog: int = 0

    @property
    def health(self) -> TypeHealth:
        """Summarize the health of all service instances and handlers that serve one task type.

        "failing" means that some accept calls but the calls fail, and "down" that none accepts calls.
        """
        if self.healthy_instances:
            return "up" if self.healthy_instances == self.instances else "degraded"
        if self.accepting_instances:
            return "failing"
        return "down" if self.instances else "no_instance"


async def service_list(leader: Leader, now: float) -> ServiceList:
    """Build the response for `GET /v1/services`: all instances and task types, with their statistics.

    Yields to the event loop regularly, so that a large cluster does not stall the leader.
    """
    history = leader.call_history
    window_s = history.window_s(now)
    totals = defaultdict(_TypeTotals, {type: _TypeTotals() for type in history.types(now)})
    for scheduling_class, count in leader.task_cache.queue.waiting_counts().items():
        totals[scheduling_class.type].backlog += count
    now_utc = leader.context.utc(now)
    failing_types = _failing_types(leader)
    instances: list[InstanceView] = []
    for worker in list(leader.registry):
        instances += _add_worker(worker, failing_types[worker.node_id], totals, now_utc)
        await asyncio.sleep(0)
    instances.sort(key=lambda view: (view.kind == "handlers", natural_key(view.name), natural_key(view.node)))

    async def statistics(key: SeriesKey) -> CallStatistics | None:
        await asyncio.sleep(0)
        summary = history.summary(key, now)
        return None if summary is None else _statistics(summary, window_s)

    types = sorted(totals.keys() - set(BUILT_IN_TYPES), key=natural_key)
    return ServiceList(
        types=[_type_view(type, totals[type], await statistics(type)) for type in types],
        instances=[replace(view, statistics=await statistics((view.node_id, view.name))) for view in instances],
        since=now_utc - window_s,
        at=now_utc,
        step=STEP_S,
    )


def _failing_types(leader: Leader) -> defaultdict[int, set[str]]:
    """Map node IDs to the types that tripped a circuit breaker there or are backing off after a 503."""
    failing = defaultdict[int, set[str]](set)
    for group in leader.rules.breakers.tripped.values():
        for node_id in group.suspects:
            failing[node_id].add(group.last_task.spec.type)
    for key, pauses in leader.rules.backoff.pauses.items():
        if isinstance(key, tuple):
            _owner, type, _function = key
            for node_id in pauses:
                failing[node_id].add(type)
    return failing


def _add_worker(
    worker: KnownWorker, failing_types: set[str], totals: dict[str, _TypeTotals], now_utc: float
) -> list[InstanceView]:
    """Add a worker's instances and tasks to `totals`, and return the instances without their statistics.

    `failing_types` are the task types that tripped a circuit breaker or are backing off on this worker.
    """
    active_tasks = worker.active_tasks
    open_calls = Counter(task.spec.type for task in active_tasks)
    # Keyed by type. Tasks are in dispatch order, so reversing makes the oldest one win.
    ages_s = {
        task.spec.type: max(0.0, now_utc - task.record.attempts[-1].dispatched_utc) for task in reversed(active_tasks)
    }
    for type, assigned in Counter(task.spec.type for task in worker.assigned.values()).items():
        totals[type].open_calls += open_calls[type]
        totals[type].backlog += assigned - open_calls[type]
    views = []
    for view in _instances(worker):
        for type in view.types:
            totals[type].instances += 1
            if view.health in _ACCEPTS_CALLS:
                totals[type].accepting_instances += 1
                totals[type].abandoned_calls += view.abandoned_calls
                totals[type].healthy_instances += type not in failing_types
                totals[type].capacity += view.capacity if view.kind == "service" else _handler_capacity(worker, type)
        is_failing = view.health == "up" and not failing_types.isdisjoint(view.types)
        calls = sum(open_calls[type] for type in view.types)
        oldest_s = max((ages_s[type] for type in view.types if type in ages_s), default=None)
        health = "failing" if is_failing else view.health
        views.append(replace(view, health=health, open_calls=calls, oldest_call=oldest_s))
    return views


def _instances(worker: KnownWorker) -> Iterator[InstanceView]:
    """Yield a worker's instances: one per registered service, and one for all of its Python handlers together."""
    for service in worker.offer.services:
        yield _service_instance(worker, service)
    if types := [handler.type for handler in worker.offer.handlers]:
        yield InstanceView(
            name="",
            kind="handlers",
            node=worker.name,
            node_id=worker.node_id,
            url="",
            types=types,
            health=_health(worker, "up"),
            open_calls=0,
            capacity=max(_handler_capacity(worker, type) for type in types),
            max_concurrent=None,
            timeout=None,
            retries=None,
            statistics=None,
        )


def _service_instance(worker: KnownWorker, service: ServiceInfo) -> InstanceView:
    return InstanceView(
        name=service.name,
        kind="service",
        node=worker.name,
        node_id=worker.node_id,
        url=service.url,
        types=list(service.types),
        health=_health(worker, service.state),
        open_calls=0,
        abandoned_calls=service.abandoned_calls,
        capacity=service.max_concurrent or worker.offer.slots,
        max_concurrent=service.max_concurrent or None,
        timeout=service.timeout_s,
        retries=service.retries,
        statistics=None,
    )


def _health(worker: KnownWorker, state: InstanceHealth) -> InstanceHealth:
    if not worker.is_connected:
        return "offline"
    return "paused" if state == "up" and not worker.is_available else state


def _handler_capacity(worker: KnownWorker, type: str) -> int:
    """Return how many calls of a handler type the worker can run concurrently. Several calls may share one slot."""
    return worker.offer.slots * (SLOT_PARTS // worker.slot_parts.get(type, SLOT_PARTS))


def _type_view(type: str, totals: _TypeTotals, statistics: CallStatistics | None) -> TypeView:
    return TypeView(
        type=type,
        health=totals.health,
        instances=totals.instances,
        healthy_instances=totals.healthy_instances,
        open_calls=totals.open_calls,
        abandoned_calls=totals.abandoned_calls,
        capacity=totals.capacity,
        backlog=totals.backlog,
        statistics=statistics,
    )


def _statistics(summary: CallSummary, window_s: float) -> CallStatistics:
    """Convert a summary of the calls in the last `window_s` seconds to API totals, rates and time series."""
    calls = sum(summary.calls)
    failures = sum(summary.failures)
    return CallStatistics(
        calls=calls,
        failures=failures,
        throughput=calls / max(window_s, 1.0),
        error_rate=failures / calls if calls else 0.0,
        median=summary.median_s,
        p95=summary.p95_s,
        calls_series=summary.calls,
        failures_series=summary.failures,
        p95_series=summary.p95_by_step_s,
        failed_tasks=[id_text(task_id) for task_id in summary.failed_tasks],
    )
