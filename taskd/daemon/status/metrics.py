"""Prometheus metrics. They are computed at scrape time, so they cost nothing otherwise."""

import contextlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, InfoMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from taskd.core.tasks.spec import CANCELLED, EXPIRED, MILLI_PER_UNIT, Outcome, TaskState
from taskd.daemon.shell import Shell, monotonic
from taskd.daemon.status.machine_view import gpus_used_externally, used_amounts
from taskd.errors import StoreError
from taskd.scheduler.leader.worker_registry import KnownWorker
from taskd.scheduler.scheduler import Scheduler
from taskd.scheduler.stats import SECONDS_BOUNDS, Histogram
from taskd.schema.problems import ProblemView
from taskd.transport.mesh import PeerView
from taskd.version import VERSION


class NodeCollector(Collector):
    """Converts the state of one daemon into metrics."""

    def __init__(
        self,
        shell: Shell,
        reconnects: Callable[[], int],
        peers: Callable[[], Iterable[PeerView]],
        problems: Callable[[], Iterable[ProblemView]],
    ) -> None:
        self._shell = shell
        self._reconnects = reconnects
        self._peers = peers
        self._problems = problems

    def render(self) -> bytes:
        """Return the response body for `GET /metrics`."""
        return generate_latest(self)

    def collect(self) -> Iterator[Metric]:
        shell = self._shell
        info = shell.node.info
        build = InfoMetricFamily("taskd_build", "Build information.")
        build.add_metric([], {"version": VERSION, "roles": ",".join(info.roles), "node": str(info.node_id)})
        yield build
        is_leader = shell.is_leader
        yield GaugeMetricFamily("taskd_is_leader", "Whether this node leads.", value=is_leader)
        epoch = shell.term.epoch if shell.term is not None else 0
        yield GaugeMetricFamily("taskd_leader_epoch", "Epoch of the leader that this node follows.", value=epoch)
        yield CounterMetricFamily("taskd_peer_reconnects", "Reconnections to peers.", value=self._reconnects())
        yield _histogram("taskd_event_loop_lag_seconds", "Event loop lag.", shell.loop_lag)
        yield _with_samples(
            GaugeMetricFamily(
                "taskd_clock_offset_seconds", "Offset of each peer's clock from this node's.", labels=["node"]
            ),
            (((peer.node_name,), peer.clock_offset_s) for peer in self._peers() if peer.clock_offset_s is not None),
        )
        text = "Current problems: all of them on the leader, otherwise those of this node."
        problems = Counter((problem.kind, problem.node) for problem in self._problems())
        yield _with_samples(GaugeMetricFamily("taskd_problems", text, labels=["kind", "node"]), problems.items())
        if (worker := shell.node.worker) is not None:
            states = {
                ("running",): worker.running_count,
                ("waiting",): worker.waiting_count,
                ("unacknowledged",): worker.unacknowledged_count,
            }
            attempts = GaugeMetricFamily("taskd_worker_attempts", "Attempts at this worker.", labels=["state"])
            yield _with_samples(attempts, states.items())
        if shell.node.scheduler is not None:
            yield from self._scheduler_metrics(shell.node.scheduler, is_leader)

    def _scheduler_metrics(self, scheduler: Scheduler, is_leader: bool) -> Iterator[Metric]:
        """Yield this scheduler's Prometheus metrics. Only the leader adds the cluster-wide ones."""
        stats = scheduler.stats
        shell = self._shell
        submitted = CounterMetricFamily("taskd_tasks_submitted", "Tasks accepted.", labels=["type", "queue"])
        yield _with_samples(submitted, stats.submitted.items())
        finished = CounterMetricFamily("taskd_tasks_finished", "Tasks finished.", labels=["type", "queue", "outcome"])
        finished_counts = (
            ((type, queue, _outcome_label(state, outcome)), count)
            for (type, queue, state, outcome), count in stats.finished.items()
        )
        yield _with_sums(finished, finished_counts)
        lost = CounterMetricFamily("taskd_attempts_lost", "Attempts lost with their worker.", labels=["cause"])
        yield _with_samples(lost, (((cause,), count) for cause, count in stats.lost.items()))
        yield CounterMetricFamily("taskd_retries", "Attempts that were retries.", value=stats.retries)
        yield CounterMetricFamily(
            "taskd_stale_results_rejected", "Results of attempts that had already finished.", value=stats.late_results
        )
        yield CounterMetricFamily("taskd_leader_changes", "Times this node took over.", value=stats.leader_changes)
        yield _histogram("taskd_task_wait_seconds", "From submission to the first dispatch.", stats.wait)
        yield _durations_by_type(stats.durations)
        yield _histogram("taskd_commit_seconds", "How long commits took.", shell.commit_seconds)
        if shell.store is not None and not shell.store.is_shared:
            with contextlib.suppress(StoreError):  # The other metrics matter most while the disk is failing.
                yield GaugeMetricFamily("taskd_store_bytes", "Size of the database.", value=shell.store.size_bytes())
        text = "Whether this scheduler is in sync with the leader."
        yield GaugeMetricFamily("taskd_in_sync", text, value=scheduler.is_in_sync)
        if is_leader:
            yield from self._task_and_worker_metrics(scheduler)
            yield from self._machine_metrics(scheduler)
            yield from self._replication_metrics(scheduler)

    def _machine_metrics(self, scheduler: Scheduler) -> Iterator[Metric]:
        """Yield Prometheus gauges for each worker's machine load, free disk space and GPUs in use outside taskd."""
        text = "The measured load of a worker's whole machine, from 0 to 1."
        load = GaugeMetricFamily("taskd_node_used_ratio", text, labels=["node", "resource"])
        disk = GaugeMetricFamily("taskd_node_disk_free_bytes", "Free space where tasks run.", labels=["node"])
        outside = GaugeMetricFamily("taskd_node_gpus_outside", "GPUs in use outside taskd.", labels=["node"])
        for worker in scheduler.registry:
            if worker.usage is None:
                continue
            for name, (used, total) in used_amounts(worker.usage).items():
                load.add_metric([worker.name, name], used / total)
            if worker.usage.disk_free_bytes is not None:
                disk.add_metric([worker.name], worker.usage.disk_free_bytes)
            if worker.usage.gpus:
                outside.add_metric([worker.name], len(gpus_used_externally(worker.usage)))
        yield from (load, disk, outside)

    def _replication_metrics(self, scheduler: Scheduler) -> Iterator[Metric]:
        """Yield the leader's Prometheus metrics for durability and for each standby's replication lag."""
        is_replicated = scheduler.durability == "replicated"
        yield GaugeMetricFamily("taskd_durability", "Whether accepted tasks are on two disks.", value=is_replicated)
        standbys = scheduler.standbys(monotonic())
        count = sum(1 for standby in standbys if standby.stage == "in_sync")
        yield GaugeMetricFamily("taskd_standbys_in_sync", "Standbys in sync with the leader.", value=count)
        rows = {standby.node_id: scheduler.nodes.get(standby.node_id) for standby in standbys}
        names = {node_id: (row.name if row is not None else str(node_id),) for node_id, row in rows.items()}
        commits = GaugeMetricFamily("taskd_replication_lag_commits", "How far a standby is behind.", labels=["node"])
        yield _with_samples(commits, ((names[standby.node_id], standby.lag_commits) for standby in standbys))
        seconds = GaugeMetricFamily(
            "taskd_replication_lag_seconds", "How long a standby has been behind.", labels=["node"]
        )
        yield _with_samples(seconds, ((names[standby.node_id], standby.lag_s) for standby in standbys))

    def _task_and_worker_metrics(self, scheduler: Scheduler) -> Iterator[Metric]:
        tasks = GaugeMetricFamily("taskd_tasks", "Unfinished tasks.", labels=["state", "queue"])
        idle_counts = {("queued", "default"): 0, ("running", "default"): 0}  # so that sum() is 0 rather than absent
        yield _with_samples(tasks, {**idle_counts, **scheduler.counts()}.items())
        age = GaugeMetricFamily("taskd_queue_oldest_age_seconds", "Longest wait of a ready task.", labels=["queue"])
        now_utc = self._shell.utc()
        oldest_utc = {"default": now_utc, **scheduler.task_cache.queue.ready_since_by_queue()}
        yield _with_samples(age, (((queue,), max(0.0, now_utc - since_utc)) for queue, since_utc in oldest_utc.items()))
        states = Counter(("worker", _worker_state(worker)) for worker in scheduler.registry)
        yield _with_samples(
            GaugeMetricFamily("taskd_nodes", "Known workers.", labels=["role", "state"]), states.items()
        )
        amounts = [
            (worker, name, amount) for worker in scheduler.registry for name, amount in worker.offer.capacity.items()
        ]
        labels = ["node", "resource"]
        text = "What a worker offers; memory in bytes."
        capacity = GaugeMetricFamily("taskd_node_resource_capacity", text, labels=labels)
        yield _with_samples(
            capacity, (((worker.name, name), amount / MILLI_PER_UNIT) for worker, name, amount in amounts)
        )
        text = "What a worker's tasks have reserved; memory in bytes."
        reserved = GaugeMetricFamily("taskd_node_resource_reserved", text, labels=labels)
        yield _with_samples(
            reserved,
            (((worker.name, name), worker.used.get(name, 0) / MILLI_PER_UNIT) for worker, name, _ in amounts),
        )


def _outcome_label(state: TaskState, last_attempt: Outcome | None) -> str:
    """The outcome of the attempt that decided a task, or its final state if no attempt did."""
    if last_attempt is None or state in (CANCELLED, EXPIRED):
        return state.display_name
    return last_attempt.display_name


def _worker_state(worker: KnownWorker) -> str:
    if not worker.is_connected:
        return "lost"
    return "up" if worker.drain_reason is None else "drained"


def _with_sums(family: CounterMetricFamily, counts: Iterable[tuple[tuple[str, ...], int]]) -> Metric:
    """Fill a counter, adding up the counts that have the same labels."""
    sums = Counter[tuple[str, ...]]()
    for labels, count in counts:
        sums[labels] += count
    return _with_samples(family, sums.items())


def _durations_by_type(durations: dict[str, Histogram]) -> Metric:
    family = HistogramMetricFamily("taskd_task_duration_seconds", "How long attempts ran.", labels=["type"])
    for type, histogram in durations.items():
        family.add_metric([type], _buckets(histogram), histogram.sum)
    return family


def _with_samples[Family: (GaugeMetricFamily, CounterMetricFamily)](
    family: Family, values: Iterable[tuple[Sequence[str], float]]
) -> Family:
    """Add a sample to `family` for each combination of labels, and return it."""
    for labels, value in values:
        family.add_metric(labels, value)
    return family


def _histogram(name: str, help_text: str, histogram: Histogram) -> HistogramMetricFamily:
    return HistogramMetricFamily(name, help_text, buckets=_buckets(histogram), sum_value=histogram.sum)


def _buckets(histogram: Histogram) -> list[tuple[str, int]]:
    bounds = [*map(str, SECONDS_BOUNDS), "+Inf"]
    return list(zip(bounds, accumulate(histogram.counts), strict=True))
