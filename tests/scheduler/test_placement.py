"""Placement and the worker registry: nothing is overcommitted, and no task waits that would fit."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.class_queue import task_rank
from taskd.core.tasks.constraints import matches
from taskd.core.tasks.scheduling_class import NO_WORKER, SchedulingClass
from taskd.core.tasks.spec import Attempt, Record, TaskSpec, TaskState
from taskd.core.tasks.task import Task
from taskd.protocol.messages import ATTEMPTS_MAX, HandlerInfo, NodeInfo, NodeRow, Offer, Term
from taskd.scheduler.context import LeaderContext, SchedulerContext
from taskd.scheduler.leader.placement import place
from taskd.scheduler.leader.placement_rules import PlacementRules
from taskd.scheduler.leader.prefetch import RECALL_TASK_S_MIN, misplaced_tasks
from taskd.scheduler.leader.task_cache import TaskCache
from taskd.scheduler.leader.worker_registry import PREFETCH_TASK_S_MAX, KnownWorker, WorkerRegistry
from taskd.util.formats.cron import next_after


def test_advertised_handlers_are_deduplicated_and_total_schema_size_is_limited() -> None:
    schema = b'{"title": "' + b"x" * 60_000 + b'"}'
    handlers = [HandlerInfo("same", b"{}", version=str(number)) for number in range(3)]
    handlers += [HandlerInfo(f"type{number}", schema) for number in range(20)]
    worker = PlacementHarness().register_worker(1, Offer(1, {}, {}, (), tuple(handlers)))
    assert [handler.version for handler in worker.offer.handlers if handler.type == "same"] == ["2"]
    assert len(worker.offer.handlers) == 21
    assert sum(len(handler.schema) for handler in worker.offer.handlers) < 1 << 20


def test_cpu_tasks_avoid_gpu_worker_if_another_can_start_them_immediately() -> None:
    harness = PlacementHarness()
    for node_id, capacity in ((1, {"gpus": 1000}), (2, {})):
        harness.register_worker(node_id, Offer(2, capacity, {}, ("command",)))
    placed = []
    for resources in ({}, {}, {"gpus": 1000}, {}):
        scheduling_class = harness.push(resources=resources).scheduling_class
        assert scheduling_class is not None
        scheduling_class.record_duration(0.1)  # Short enough to be prefetched.
        ((_, worker),) = harness.place(prefetch_s=1.0, prefetch_max=5)
        placed.append(worker.node_id)
    assert placed == [2, 2, 1, 1]


def test_notify_tasks_take_no_slots_and_are_limited_to_two_per_worker() -> None:
    harness = PlacementHarness()
    worker = harness.register_worker(1, Offer(1, {"cpus": 1000}, {}, ("command", "notify")))
    first, second, third = (harness.push(type="notify") for _ in range(3))
    assert harness.place() == [(first, worker), (second, worker)]
    command = harness.push()
    assert harness.place() == [(command, worker)]
    worker.release(first)
    assert harness.place() == [(third, worker)]


class PlacementHarness:
    """A ready queue, a worker registry and placement rules, without a leader."""

    def __init__(self) -> None:
        node = NodeInfo(1, "head", ("scheduler",), bytes(16), 1, "test")
        common = SchedulerContext(node, SchedulerSettings(window=10_000), Random(0), float, float, next_after)
        task_cache = TaskCache(LeaderContext(Term(1, 1, 1), common))
        self.queue = task_cache.queue
        self.registry = WorkerRegistry()
        self.rules = PlacementRules(task_cache, self.registry)
        self._ids = 0

    def register_worker(self, node_id: int, offer: Offer) -> KnownWorker:
        worker = self.registry.get_or_add(node_id)
        info = NodeInfo(node_id, f"node{node_id}", ("worker",), bytes(16), 1, "test")
        worker.on_registered(info, offer, 0.0)
        return worker

    def push(self, **options: object) -> Task:
        self._ids += 1
        spec = TaskSpec(options.pop("type", "command"), **options)  # type: ignore[arg-type]
        task = Task(self._ids.to_bytes(16, "big"), spec, b"", TaskState.QUEUED, Record([]))
        self.queue.push(task)
        return task

    def place(self, prefetch_s: float = 0.0, prefetch_max: int = 0) -> list[tuple[Task, KnownWorker]]:
        placed: list[tuple[Task, KnownWorker]] = []
        self.rules.review(NOW_UTC)
        while self.registry.with_new_capacity or self.queue.fresh:
            placed += place(self.queue, self.registry, self.rules, prefetch_s, prefetch_max)
            self.rules.review(NOW_UTC)
        for task, _ in placed:
            task.state = TaskState.ASSIGNED
        return placed

    def check_invariants(self) -> None:
        """Assert the invariants that must hold after every placement."""
        for worker in self.registry:
            share = worker.offer.capacity.get("cpus", 0) // max(worker.offer.slots, 1)
            for name, amount in worker.used.items():
                default_amount = share if name == "cpus" else 0
                counted = sum(task.spec.resources.get(name, default_amount) for task in worker.assigned.values())
                assert amount == counted, (name, worker.used)
        for line in (*self.queue.fresh, *self.queue.stuck, *self.queue.parked.get(NO_WORKER, ())):
            task = line.first()
            assert task is not None
            for worker in self.registry:
                if worker.is_available and worker.could_start(line.scheduling_class):
                    assert self.rules.reservations.blocks(task, worker)


# Few distinct values, so that tasks often match workers.
NOW_UTC = 1e9
OFFERS = st.builds(
    Offer,
    slots=st.integers(0, 3),
    capacity=st.fixed_dictionaries({"cpus": st.sampled_from((3000, 0, 1000))}, optional={"gpus": st.just(2000)}),
    labels=st.sampled_from(({}, {"zone": "a"})),
    types=st.sampled_from((("command",), ("command", "http"), ())),
    handlers=st.sampled_from(((), (HandlerInfo("echo", b"{}"),))),
)
TASKS = st.fixed_dictionaries(
    {"type": st.sampled_from(("command", "command", "http", "echo")), "priority": st.integers(0, 2)},
    optional={
        "resources": st.sampled_from(({"cpus": 1500}, {"cpus": 1000, "gpus": 1000})),
        "constraints": st.sampled_from((("zone=a",), ("zone!=a",))),
    },
)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("push"), TASKS, st.integers(1, 4)),
        st.tuples(st.just("arrive"), st.integers(1, 4), OFFERS),
        st.tuples(st.just("leave"), st.integers(1, 4)),
        st.tuples(st.just("drain"), st.integers(1, 4), st.sampled_from((None, "upkeep"))),
        st.tuples(st.just("release"), st.integers(0, 100)),
        st.tuples(st.just("cancel"), st.integers(0, 100)),
    ),
    max_size=60,
)


@settings(max_examples=300)
@given(STEPS)
def test_placement_never_overcommits_or_leaves_fitting_task_waiting(steps: list[tuple[object, ...]]) -> None:
    harness = PlacementHarness()
    for node_id in (1, 2):
        harness.register_worker(node_id, Offer(node_id, {"cpus": 2000, "gpus": 1000}, {}, ("command",)))
    waiting: list[Task] = []
    placed: list[tuple[Task, KnownWorker]] = []
    for step in steps:
        match step:
            case ("push", dict(options), int(count)):
                waiting += [harness.push(**options) for _ in range(count)]
            case ("arrive", int(node_id), Offer() as offer):
                harness.register_worker(node_id, offer)
            case ("leave", int(node_id)):
                harness.registry.get_or_add(node_id).on_disconnected(0.0, has_stopped=False)
            case ("drain", int(node_id), reason):
                harness.registry.get_or_add(node_id).drain(reason)  # type: ignore[arg-type]
            case ("release", int(number)) if placed:
                task, worker = placed.pop(number % len(placed))
                worker.release(task)
            case ("cancel", int(number)) if waiting:
                harness.queue.remove(waiting.pop(number % len(waiting)))
        before = set(waiting)
        for task, worker in harness.place():
            waiting.remove(task)
            placed.append((task, worker))
            assert worker.is_available
            assert task.spec.type in worker.types
            assert task.scheduling_class is not None
            assert all(matches(constraint, worker.offer.labels) for constraint in task.scheduling_class.constraints)
            assert len(worker.assigned) <= worker.offer.slots
            assert all(worker.used[name] <= worker.offer.capacity[name] for name, _ in task.scheduling_class.needs)
        harness.check_invariants()
        # Tasks of the same scheduling class are placed in rank order.
        for task in before - set(waiting):
            assert all(
                task_rank(task) < task_rank(other)
                for other in waiting
                if other.scheduling_class is task.scheduling_class
            )
    for task, worker in placed:
        worker.release(task)
    assert not any(amount for worker in harness.registry for amount in worker.used.values())


def test_tasks_spread_evenly_with_ties_going_to_lower_node_id() -> None:
    harness = PlacementHarness()
    for node_id in (3, 1, 2):
        harness.register_worker(node_id, Offer(2, {"cpus": 2000}, {}, ("command",)))
    for _ in range(5):
        harness.push()
    assert [worker.node_id for _, worker in harness.place()] == [1, 2, 3, 1, 2]


def test_releasing_task_resources_twice_is_idempotent() -> None:
    harness = PlacementHarness()
    worker = harness.register_worker(1, Offer(1, {"cpus": 1000}, {}, ("command",)))
    harness.push()
    ((task, _),) = harness.place()
    worker.release(task)
    worker.release(task)
    assert worker.used == {"cpus": 0}


def test_only_workers_that_gained_capacity_are_checked_again() -> None:
    harness = PlacementHarness()
    workers = [harness.register_worker(number, Offer(1, {"cpus": 1000}, {}, ("command",))) for number in range(5)]
    for _ in range(10):
        harness.push()
    placed = harness.place()
    assert len(placed) == 5
    checked: list[int] = []
    for worker in workers:
        worker.load_with = lambda scheduling_class, it=worker: (
            checked.append(it.node_id) or KnownWorker.load_with(it, scheduling_class)
        )  # type: ignore
    workers[3].release(placed[3][0])
    assert [worker.node_id for _, worker in harness.place()] == [3]
    assert set(checked) == {3}
    checked.clear()
    harness.push()
    assert harness.place() == []
    assert checked == []


def test_free_slot_is_unused_if_another_resource_is_exhausted() -> None:
    harness = PlacementHarness()
    harness.register_worker(1, Offer(4, {"cpus": 4000, "gpus": 1000}, {}, ("command",)))
    for _ in range(3):
        harness.push(resources={"gpus": 1000})
    assert len(harness.place(prefetch_s=0.05, prefetch_max=512)) == 1


def test_worker_load_is_based_on_its_most_utilized_resource() -> None:
    harness = PlacementHarness()
    big = harness.register_worker(1, Offer(8, {"cpus": 8000}, {}, ("command",)))
    harness.push(resources={"cpus": 7000})
    assert harness.place()[0][1] is big
    small = harness.register_worker(2, Offer(2, {"cpus": 2000}, {}, ("command",)))
    harness.push()
    assert harness.place()[0][1] is small, "the big worker uses only one of eight slots, but seven of eight CPUs"


@pytest.mark.parametrize(
    ("mean_s", "prefetch_s", "prefetch_max", "per_slot"),
    [
        (None, 0.05, 512, 0),
        (PREFETCH_TASK_S_MAX * 1.01, 60.0, 512, 0),
        (1.0, 0.05, 512, 1),
        (0.01, 0.05, 512, 5),
        (0.0, 0.05, 512, 512),
        (1e-9, 0.05, 512, 512),
        (0.01, 0.05, 3, 3),
        (0.01, 0.0, 512, 1),
        (0.01, 0.05, 0, 0),
        (0.0, 0.05, 0, 0),
    ],
)
def test_prefetch_depth_depends_on_mean_duration_and_limits(
    mean_s: float | None, prefetch_s: float, prefetch_max: int, per_slot: int
) -> None:
    harness = PlacementHarness()
    harness.register_worker(1, Offer(2, {"cpus": 2000}, {}, ("http",)))
    scheduling_class = harness.queue.class_of(TaskSpec("http"))
    scheduling_class.mean_s = mean_s
    for _ in range(2000):
        harness.push(type="http")
    assert len(harness.place(prefetch_s, prefetch_max)) == 2 + 2 * per_slot


def test_launch_overhead_limits_prefetch_depth_of_zero_duration_commands() -> None:
    """Otherwise they would wait at the worker for more than a second and be revoked."""
    harness = PlacementHarness()
    harness.register_worker(1, Offer(1, {}, {}, ("command",)))
    harness.queue.class_of(TaskSpec("command")).mean_s = 0.0
    for _ in range(2000):
        harness.push()
    assert len(harness.place(prefetch_s=0.25, prefetch_max=512)) == 1 + 50


def test_prefetch_depth_is_based_on_scarce_resource_not_slots() -> None:
    harness = PlacementHarness()
    harness.register_worker(1, Offer(64, {"cpus": 64000, "gpus": 1000}, {}, ("command",)))
    harness.push(resources={"gpus": 1000}).scheduling_class.mean_s = 0.01  # type: ignore[union-attr]
    for _ in range(100):
        harness.push(resources={"gpus": 1000})
    assert len(harness.place(prefetch_s=0.05, prefetch_max=512)) == 1 + 3


def test_attempts_per_worker_are_capped_to_fit_one_message() -> None:
    harness = PlacementHarness()
    worker = harness.register_worker(1, Offer(1000, {}, {}, ("command",)))
    harness.queue.class_of(TaskSpec("command")).mean_s = 0.0
    task = harness.push()
    harness.queue.pop(next(iter(harness.queue.fresh)))
    worker.assigned = {number.to_bytes(16, "big"): task for number in range(ATTEMPTS_MAX)}
    assert not worker.has_capacity(2.0, 10_000.0)
    assert harness.place(1.0, 10_000) == []


def test_only_scheduling_classes_that_may_fit_are_checked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    checked: list[SchedulingClass] = []
    could_run = KnownWorker.could_run

    def counted(worker: KnownWorker, scheduling_class: SchedulingClass) -> bool:
        checked.append(scheduling_class)
        return could_run(worker, scheduling_class)

    harness = PlacementHarness()
    harness.register_worker(1, Offer(1, {"cpus": 4000, "memory": 10_000_000}, {}, ("command",)))
    tasks = [harness.push(resources={"memory": 1000 * number}) for number in range(1, 1001)]
    (first,) = harness.place(prefetch_s=0.05, prefetch_max=512)
    assert first[0] is tasks[0]
    monkeypatch.setattr(KnownWorker, "could_run", counted)
    assert harness.place(prefetch_s=0.05, prefetch_max=512) == []
    assert not checked, "no worker has gained capacity"
    for number in range(1, 11):
        first[1].release(tasks[number - 1])
        assert harness.place(prefetch_s=0.05, prefetch_max=512) == [(tasks[number], first[1])]
    assert checked == [task.scheduling_class for task in tasks[1:11]]
    harness.check_invariants()


def test_default_cpu_share_allows_one_task_per_slot() -> None:
    harness = PlacementHarness()
    harness.register_worker(1, Offer(3, {"cpus": 4000}, {}, ("command",)))
    for _ in range(5):
        harness.push()
    assert len(harness.place()) == 3


def test_worker_without_cpu_capacity_still_fills_its_slots() -> None:
    harness = PlacementHarness()
    harness.register_worker(1, Offer(2, {}, {}, ("command",)))
    for _ in range(5):
        harness.push()
    assert len(harness.place()) == 2


def test_no_more_prefetched_tasks_are_revoked_than_other_workers_have_idle_slots() -> None:
    harness = PlacementHarness()
    overloaded = harness.register_worker(1, Offer(1, {"cpus": 1000}, {}, ("command",)))
    scheduling_class = harness.queue.class_of(TaskSpec("command"))
    scheduling_class.mean_s = RECALL_TASK_S_MIN
    tasks = [harness.push() for _ in range(5)]
    assert len(harness.place(prefetch_s=1.0, prefetch_max=10)) == 5
    for task in tasks:
        task.record.attempts.append(Attempt(1, Term(1, 1, 1), 1, 1, NOW_UTC))
    tasks[0].state = TaskState.RUNNING
    assert list(misplaced_tasks(harness.registry, harness.rules)) == []
    harness.register_worker(2, Offer(2, {"cpus": 2000}, {}, ("command",)))
    assert list(misplaced_tasks(harness.registry, harness.rules)) == [(overloaded, tasks[-2:])]
    tasks[-1].is_recalled = True
    assert list(misplaced_tasks(harness.registry, harness.rules)) == [(overloaded, tasks[2:4])]
    scheduling_class.mean_s = RECALL_TASK_S_MIN / 2
    assert list(misplaced_tasks(harness.registry, harness.rules)) == []
    scheduling_class.mean_s = 1.0
    harness.registry.get_or_add(2).drain("upkeep")
    assert list(misplaced_tasks(harness.registry, harness.rules)) == []


def test_registry_restores_worker_from_stored_row() -> None:
    registry = WorkerRegistry()
    registry.load_row(NodeRow(7, "seven", ("worker",), "upkeep", 5.0))
    worker = registry.get(7)
    assert worker is not None
    assert (worker.name, worker.drain_reason, worker.seen_utc, worker.is_connected) == ("seven", "upkeep", 5.0, False)
    assert len(registry) == 1
    assert list(registry) == [worker]
    assert not worker.is_available
