"""The on-disk backlog: however small the in-memory window, no task is lost, reordered or unreachable."""

import pytest
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks import backlog
from taskd.core.tasks.privilege_guards import SUBMITTERS_LABEL, privilege_guard_labels
from taskd.core.tasks.spec import Condition, ExecTarget, Outcome, Record, TaskSpec, TaskState, encode
from taskd.core.tasks.task import Task
from taskd.protocol import messages as msg
from taskd.scheduler.disk import reads
from taskd.scheduler.leader import task_cache
from taskd.scheduler.leader.explain import explain
from tests.sim.disk import to_backlog
from tests.support.core_simulation import CoreSimulation, foreign_attempt_key, offer

WINDOW = 8


@pytest.fixture
def simulation() -> CoreSimulation:
    """A leader without workers."""
    return CoreSimulation().cluster(workers=0, settings=SchedulerSettings(window=WINDOW))


def cached_count(simulation: CoreSimulation) -> int:
    return len(simulation.scheduler.task_cache.tasks)


def ready_count(simulation: CoreSimulation) -> int:
    return sum(simulation.scheduler.task_cache.queue.waiting_counts().values())


def run_on_new_worker(
    simulation: CoreSimulation, slots: int = 2, node_id: int = 11, labels: dict[str, str] | None = None
) -> list[bytes]:
    """Add a worker on which every task succeeds immediately, and return the task IDs in launch order."""
    launched: list[bytes] = []

    def work(launch_request: fx.LaunchRequest) -> Outcome:
        launched.append(launch_request.key.task_id)
        return Outcome.OK

    simulation.work = work
    simulation.add(node_id, "worker", offer=replace(offer(slots), labels=labels or {}))
    simulation.run(60)
    return launched


def test_only_head_of_long_queue_is_kept_in_memory(simulation: CoreSimulation) -> None:
    ids = simulation.submit(200)
    assert cached_count(simulation) <= WINDOW
    assert (len(simulation.scheduler.task_cache), ready_count(simulation)) == (200, 200)
    assert run_on_new_worker(simulation) == ids
    assert (len(simulation.scheduler.task_cache), ready_count(simulation), cached_count(simulation)) == (0, 0, 0)


@pytest.mark.parametrize("origin", ["worker", "scheduler"])
@pytest.mark.parametrize("allows_failure", [False, True])
@pytest.mark.parametrize("umask", [None, 0o22])
def test_queued_tasks_still_reference_their_dependencies(
    origin: msg.Role, allows_failure: bool, umask: int | None
) -> None:
    """Otherwise the purge would delete results that these tasks need."""
    after = (Condition(bytes(16)), Condition(b"\x01" * 16, allows_failure))
    spec = TaskSpec("command", argv=("true",), submitted_s=1.0, after=after, umask=umask, origin=origin)
    task = Task(b"\x02" * 16, spec, encode(spec), TaskState.QUEUED, Record([]))
    found = to_backlog([task.row(msg.CommitId(msg.Term(1, 1, 1), 1))])
    assert found.dependents == [backlog.Dependent(task.id, TaskState.QUEUED, after)]


# TaskSpec fields that do not affect when or where a task starts, or that have a dedicated column.
NON_PLACEMENT_FIELDS = {
    "type", "name", "queue", "priority", "owner", "submitted_s", "argv", "shell", "http", "params",
    "timeout_s", "disables_timeout", "grace_s", "retries", "backoff", "labels", "retry_of", "secrets",
    "inherits_retries", "key_source",
    "not_before_utc", "delay_s", "after",  # Reflected in the state.
    "runs_alone",  # Reflected in the record.
    "array", "array_task",  # Reflected in the ID.
    "files", "software", "terminal", "port",  # Reflected in a constraint.
    "input", "submit_dir", "umask", "job_number", "notify", "is_from_schedule",
}  # fmt: skip
PLACEMENT_FIELDS: dict[str, object] = {
    "constraints": ("gpu",), "resources": {"gpus": 1000}, "deadline_utc": 9.0, "origin": "worker", "on_lost": "fail",
    "limits": {"matlab": 5}, "parent": bytes(16), "exclusive": True, "env": {"A": "1"}, "cwd": "/", "many": True,
    "exec_of": ExecTarget(bytes(16), ""),
}  # fmt: skip


def test_tasks_loaded_from_disk_are_grouped_by_every_field_that_affects_placement() -> None:
    """Add each new TaskSpec field to one of the two tables, and to BacklogLoader if it affects placement."""
    assert {*TaskSpec.__struct_fields__} == NON_PLACEMENT_FIELDS | PLACEMENT_FIELDS.keys()
    default_spec = TaskSpec("handler", submitted_s=1.0)
    for name, value in PLACEMENT_FIELDS.items():
        specs = [default_spec, replace(default_spec, **{name: value})]
        tasks = [
            Task(bytes([number] * 16), spec, encode(spec), TaskState.QUEUED, Record([]))
            for number, spec in enumerate(specs)
        ]
        found = to_backlog(task.row(msg.CommitId(msg.Term(1, 1, 1), 1)) for task in tasks)
        assert len(found.ready) == 2, f"{name} is ignored"


def test_priority_order_is_preserved_within_each_queue(simulation: CoreSimulation) -> None:
    """One queue may overtake another while the other's next page is being read."""
    low = {queue: simulation.submit(30, queue=queue) for queue in "ab"}
    high = {queue: simulation.submit(30, queue=queue, priority=5) for queue in "ba"}
    urgent = simulation.submit(1, priority=9)
    launched = run_on_new_worker(simulation)
    assert launched[:1] == urgent
    for queue in "ab":
        expected = high[queue] + low[queue]
        assert [task for task in launched if task in expected] == expected


def test_unschedulable_tasks_do_not_crowd_other_tasks_out_of_in_memory_queue(simulation: CoreSimulation) -> None:
    gpu_tasks = simulation.submit(50, constraints=("gpu",))
    ids = simulation.submit(50)
    assert cached_count(simulation) <= 2 * WINDOW
    assert run_on_new_worker(simulation) == ids
    assert {simulation.state(task) for task in gpu_tasks} == {TaskState.QUEUED}


@pytest.mark.parametrize("is_restarted", [False, True])
def test_tasks_are_never_dispatched_to_worker_whose_privilege_rules_would_reject_them(
    simulation: CoreSimulation, is_restarted: bool
) -> None:
    """This also holds for a long queue that is reloaded after a restart."""
    others = simulation.submit(30, owner="ann")
    root_tasks_from_worker = simulation.submit(30, owner="root", origin="worker")
    root_tasks = simulation.submit(30, owner="root")
    user_tasks_from_worker = simulation.submit(30, owner="ann", origin="worker")
    calls = simulation.submit(30, type="http", owner="ann")
    if is_restarted:
        simulation.crash(1)
        simulation.restart(1)
    guarded = privilege_guard_labels(holds_scheduler_key=True, is_root=True)
    # The two owners are served round-robin.
    assert sorted(run_on_new_worker(simulation, labels=guarded)) == root_tasks + calls
    assert {simulation.state(task) for task in others + root_tasks_from_worker + user_tasks_from_worker} == {
        TaskState.QUEUED
    }
    assert (
        run_on_new_worker(
            simulation, node_id=12, labels=privilege_guard_labels(holds_scheduler_key=False, is_root=True)
        )
        == root_tasks_from_worker
    )
    assert run_on_new_worker(simulation, node_id=13, labels={SUBMITTERS_LABEL: "yes"}) == others
    assert run_on_new_worker(simulation, node_id=14) == user_tasks_from_worker


def test_concurrent_database_reads_are_limited_when_reloading_many_distinct_task_queues(
    simulation: CoreSimulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_cache, "PAGE_TASKS", 10)
    ids = [task for amount in range(200) for task in simulation.submit(2, resources={"memory": amount})]
    simulation.crash(1)
    simulation.holds_reads = True
    simulation.restart(1)
    simulation.run(1)
    simulation.read()  # the backlog
    simulation.settle()
    assert cached_count(simulation) == 0
    sizes = []
    while simulation.held_reads:
        assert len(simulation.held_reads) <= task_cache.PAGE_READS_MAX
        ((_, effect), *_) = simulation.held_reads
        assert isinstance(effect, fx.ReadRows)
        sizes.append(len(effect.ids))
        simulation.read()
        simulation.settle()
    assert sizes == [10] * 40
    assert cached_count(simulation) == 400
    simulation.holds_reads = False
    simulation.work = lambda launch_request: Outcome.OK
    simulation.add(11, "worker", offer=offer(2, memory=1000))
    simulation.run(60)
    assert {simulation.state(task) for task in ids} == {TaskState.SUCCEEDED}


def test_backlog_survives_restart(simulation: CoreSimulation) -> None:
    ids = simulation.submit(100)
    (late,) = simulation.submit(1, deadline_utc=simulation.utc + 20)
    early = simulation.submit(50, not_before_utc=simulation.utc + 30)
    counts = simulation.scheduler.task_cache.counts.as_dict()
    simulation.crash(1)
    simulation.restart(1)
    simulation.run(1)
    assert simulation.scheduler.task_cache.counts.as_dict() == counts
    simulation.run(25)
    assert simulation.state(late) is TaskState.EXPIRED
    assert cached_count(simulation) <= 2 * WINDOW
    assert run_on_new_worker(simulation) == ids + early


def test_only_earliest_scheduled_tasks_are_kept_in_memory(simulation: CoreSimulation) -> None:
    start_utc = simulation.utc
    late = simulation.submit(40, not_before_utc=start_utc + 200)
    soon = [simulation.submit(1, not_before_utc=start_utc + 100 - number)[0] for number in range(40)]
    assert cached_count(simulation) <= WINDOW
    simulation.run(99)
    assert simulation.scheduler.task_cache.counts.as_dict() == {
        ("queued", "default"): 39,
        ("scheduled", "default"): 41,
    }
    assert sorted(run_on_new_worker(simulation)) == sorted(soon)
    simulation.run(100)
    assert {simulation.state(task) for task in late} == {TaskState.SUCCEEDED}


def test_tasks_evicted_from_memory_still_expire_at_deadline(simulation: CoreSimulation) -> None:
    ids = simulation.submit(60, deadline_utc=simulation.utc + 50)
    delayed = simulation.submit(60, deadline_utc=simulation.utc + 50, not_before_utc=simulation.utc + 1000)
    assert cached_count(simulation) <= 2 * WINDOW
    simulation.run(49)
    assert len(simulation.scheduler.task_cache) == 120
    simulation.run(2)
    assert {simulation.state(task) for task in ids + delayed} == {TaskState.EXPIRED}
    assert (len(simulation.scheduler.task_cache), cached_count(simulation)) == (0, 0)


def test_task_evicted_from_memory_can_be_cancelled(simulation: CoreSimulation) -> None:
    ids = simulation.submit(100)
    delayed = simulation.submit(100, not_before_utc=simulation.utc + 1000)
    cancelled_ids = [*ids[50:60], *ids[:2], ids[-1], delayed[0], delayed[-1], delayed[50]]
    assert sorted(simulation.cancel(*cancelled_ids, bytes(16))) == sorted(cancelled_ids)
    assert {simulation.state(task) for task in cancelled_ids} == {TaskState.CANCELLED}
    assert len(simulation.scheduler.task_cache) == 200 - len(cancelled_ids)
    assert run_on_new_worker(simulation) == [task for task in ids if task not in cancelled_ids]


def test_cancelling_many_on_disk_tasks_limits_concurrent_database_reads(simulation: CoreSimulation) -> None:
    ids = simulation.submit(300)
    cancelled_ids = [task_id for task_id in ids if task_id not in simulation.scheduler.task_cache.tasks]
    simulation.holds_reads = True
    for call, task_id in enumerate(cancelled_ids, start=1000):
        simulation.post(1, ev.CancelRequested(call, [task_id]))
    simulation.settle()
    while simulation.held_reads:
        assert len(simulation.held_reads) <= reads.CONCURRENT_READS_MAX
        simulation.read()
        simulation.settle()
    assert [simulation.replies[1000 + offset] for offset in range(len(cancelled_ids))] == [
        [task_id] for task_id in cancelled_ids
    ]
    assert {simulation.state(task) for task in cancelled_ids} == {TaskState.CANCELLED}


def delayed_read_result(simulation: CoreSimulation, task_id: bytes) -> ev.Event:
    """Request the cancellation of an evicted task, and return the result of the read it triggers without
    delivering it.
    """
    simulation.holds_reads = True
    simulation.post(1, ev.CancelRequested(1000, [task_id]))
    simulation.settle()
    ((_, effect),) = simulation.held_reads
    simulation.held_reads.clear()
    simulation.holds_reads = False
    return simulation.hosts[1].read(effect)


def test_cancel_succeeds_if_task_is_loaded_and_evicted_again_during_database_read(simulation: CoreSimulation) -> None:
    late = simulation.submit(40, not_before_utc=simulation.utc + 10)[-1]
    read_result = delayed_read_result(simulation, late)
    simulation.run(20)
    assert simulation.state(late) is TaskState.QUEUED
    assert late not in simulation.scheduler.task_cache.tasks
    simulation.post(1, read_result)
    simulation.settle()
    assert simulation.replies[1000] == [late]
    assert simulation.state(late) is TaskState.CANCELLED


def test_task_cancelled_during_database_read_is_not_cancelled_twice(simulation: CoreSimulation) -> None:
    late = simulation.submit(40, not_before_utc=simulation.utc + 10)[-1]
    read_result = delayed_read_result(simulation, late)
    simulation.cancel(late)
    simulation.post(1, read_result)
    simulation.settle()
    assert simulation.replies[1000] == []


def test_explain_reports_queue_position_of_in_memory_and_on_disk_tasks(simulation: CoreSimulation) -> None:
    ids = simulation.submit(100)
    cache = simulation.scheduler.task_cache
    for position, task_id in enumerate(ids):
        task = cache.tasks.get(task_id) or cache.decode_uncached(simulation.hosts[1].rows[task_id])
        assert explain(simulation.scheduler, task).position == position


def test_lost_task_returns_to_front_of_queue(simulation: CoreSimulation) -> None:
    ids = simulation.submit(100)
    simulation.work = lambda launch_request: None
    simulation.add(11, "worker", offer=offer(2))
    simulation.run(1)
    simulation.crash(11)
    simulation.run(10)
    assert {simulation.state(task) for task in ids} == {TaskState.QUEUED}
    simulation.work = lambda launch_request: Outcome.OK
    launched: list[bytes] = []
    simulation.work = lambda launch_request: launched.append(launch_request.key.task_id) or Outcome.OK  # type: ignore[func-returns-value]
    simulation.restart(11)
    simulation.connect(1, 11)
    simulation.run(30)
    assert launched == ids


@pytest.mark.parametrize("outcome", [Outcome.OK, Outcome.EXCEPTION])
def test_late_result_is_applied_to_task_evicted_from_memory(simulation: CoreSimulation, outcome: Outcome) -> None:
    ids = simulation.submit(100)
    attempt_end = msg.AttemptEnded(foreign_attempt_key(ids[70]), outcome, simulation.utc, simulation.utc, b"")
    simulation.add(11, "worker", offer=offer(0))
    simulation.post(1, ev.Received(11, [msg.Finished((attempt_end,))]), 11)
    simulation.settle()
    expected = TaskState.SUCCEEDED if outcome is Outcome.OK else TaskState.QUEUED
    assert simulation.state(ids[70]) is expected
    assert run_on_new_worker(simulation) == [task for task in ids if task != ids[70] or outcome is not Outcome.OK]


def test_task_that_worker_received_from_another_leader_is_not_dispatched_again(simulation: CoreSimulation) -> None:
    ids = simulation.submit(100)
    simulation.crash(1)
    simulation.restart(1)
    simulation.run(1)
    held = foreign_attempt_key(ids[60])
    simulation.add(11, "worker", offer=offer(0))
    simulation.post(1, ev.Received(11, [msg.Register(offer(0), (held,), (), None)]), 11)
    simulation.run(1)
    assert simulation.state(ids[60]) is TaskState.ASSIGNED
    assert ready_count(simulation) == 99


def test_standby_takes_over_long_queue() -> None:
    simulation = CoreSimulation()
    settings = SchedulerSettings(window=WINDOW)
    for node_id in (1, 2):
        simulation.add(node_id, "scheduler", settings=settings)
    simulation.run(2)
    ids = simulation.submit(100)
    simulation.crash(1)
    simulation.run(2)
    leader = simulation.hosts[2].node.scheduler
    assert leader is not None
    assert (leader.is_leader, len(leader.task_cache)) == (True, 100)
    assert len(leader.task_cache.tasks) <= WINDOW
    assert run_on_new_worker(simulation) == ids


def test_on_disk_task_cancelled_by_other_leader_during_partition_does_not_run() -> None:
    simulation = CoreSimulation()
    settings = SchedulerSettings(window=WINDOW)
    for node_id in (1, 2):
        simulation.add(node_id, "scheduler", settings=settings)
    simulation.run(2)
    ids = simulation.submit(60)
    simulation.cut(1, 2)
    simulation.run(2)
    cancelled = ids[30:40]
    simulation.request(lambda call: ev.CancelRequested(call, list(cancelled)), 2)
    simulation.run(1)
    simulation.connect(1, 2)
    simulation.run(30)
    assert len(simulation.scheduler.task_cache) == ready_count(simulation) == 50
    assert simulation.hosts[1].rows == simulation.hosts[2].rows
    assert {Task.from_row(simulation.hosts[1].rows[task]).state for task in cancelled} == {TaskState.CANCELLED}
    assert run_on_new_worker(simulation) == [task for task in ids if task not in cancelled]
