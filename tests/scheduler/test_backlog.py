"""The on-disk backlog: however small the in-memory window, no task is lost, reordered or unreachable."""

from __future__ import annotations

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
from tests.sim.disk import sort_out
from tests.support.core_world import World, elsewhere, offer

WINDOW = 8


@pytest.fixture
def world() -> World:
    """A leader without workers."""
    return World().cluster(workers=0, settings=SchedulerSettings(window=WINDOW))


def in_memory(world: World) -> int:
    return len(world.scheduler.task_cache.tasks)


def ready(world: World) -> int:
    return sum(world.scheduler.task_cache.queue.waiting_counts().values())


def hire(world: World, slots: int = 2, node_id: int = 11, labels: dict[str, str] | None = None) -> list[bytes]:
    """Add a worker on which every task succeeds immediately, and return the task IDs in launch order."""
    begun: list[bytes] = []

    def work(begin: fx.LaunchRequest) -> Outcome:
        begun.append(begin.key.task_id)
        return Outcome.OK

    world.work = work
    world.add(node_id, "worker", offer=replace(offer(slots), labels=labels or {}))
    world.run(60)
    return begun


def test_a_long_queue_takes_no_more_memory_than_its_head(world: World) -> None:
    ids = world.submit(200)
    assert in_memory(world) <= WINDOW
    assert (len(world.scheduler.task_cache), ready(world)) == (200, 200)
    assert hire(world) == ids
    assert (len(world.scheduler.task_cache), ready(world), in_memory(world)) == (0, 0, 0)


@pytest.mark.parametrize("origin", ["worker", "scheduler"])
@pytest.mark.parametrize("allows_failure", [False, True])
@pytest.mark.parametrize("umask", [None, 0o22])
def test_queued_tasks_still_name_their_upstreams(origin: msg.Role, allows_failure: bool, umask: int | None) -> None:
    """Otherwise the purge would delete results that these tasks need."""
    after = (Condition(bytes(16)), Condition(b"\x01" * 16, allows_failure))
    spec = TaskSpec("command", argv=("true",), submitted_s=1.0, after=after, umask=umask, origin=origin)
    task = Task(b"\x02" * 16, spec, encode(spec), TaskState.QUEUED, Record([]))
    found = sort_out([task.row(msg.CommitId(msg.Term(1, 1, 1), 1))])
    assert found.dependents == [backlog.Dependent(task.id, TaskState.QUEUED, after)]


# TaskSpec fields that do not affect when or where a task starts, or that have a dedicated column.
ELSEWHERE = {
    "type", "name", "queue", "priority", "owner", "submitted_s", "argv", "shell", "http", "params",
    "timeout_s", "disables_timeout", "grace_s", "retries", "backoff", "labels", "retry_of", "secrets",
    "not_before_utc", "after",  # Reflected in the state.
    "runs_alone",  # Reflected in the record.
    "array", "entry",  # Reflected in the ID.
    "files", "software", "terminal", "port",  # Reflected in a constraint.
    "input", "submit_dir", "umask", "job_number", "notify", "is_from_schedule",
}  # fmt: skip
NEEDS: dict[str, object] = {
    "constraints": ("gpu",), "resources": {"gpus": 1000}, "deadline_utc": 9.0, "origin": "worker", "on_lost": "fail",
    "limits": {"matlab": 5}, "parent": bytes(16), "exclusive": True, "env": {"A": "1"}, "cwd": "/", "many": True,
    "exec_of": ExecTarget(bytes(16), ""),
}  # fmt: skip


def test_everything_that_a_task_needs_counts_after_a_restart() -> None:
    """Add each new TaskSpec field to one of the two tables, and to BacklogLoader if it affects placement."""
    assert {*TaskSpec.__struct_fields__} == ELSEWHERE | NEEDS.keys()
    plain = TaskSpec("handler", submitted_s=1.0)
    for name, value in NEEDS.items():
        specs = [plain, replace(plain, **{name: value})]
        tasks = [
            Task(bytes([number] * 16), spec, encode(spec), TaskState.QUEUED, Record([]))
            for number, spec in enumerate(specs)
        ]
        found = sort_out(task.row(msg.CommitId(msg.Term(1, 1, 1), 1)) for task in tasks)
        assert len(found.ready) == 2, f"{name} is ignored"


def test_priorities_keep_their_order_in_each_queue(world: World) -> None:
    """One queue may overtake another while the other's next page is being read."""
    low = {queue: world.submit(30, queue=queue) for queue in "ab"}
    high = {queue: world.submit(30, queue=queue, priority=5) for queue in "ba"}
    urgent = world.submit(1, priority=9)
    begun = hire(world)
    assert begun[:1] == urgent
    for queue in "ab":
        expected = high[queue] + low[queue]
        assert [task for task in begun if task in expected] == expected


def test_each_scheduling_class_has_its_own_window(world: World) -> None:
    waits = world.submit(50, constraints=("gpu",))
    ids = world.submit(50)
    assert in_memory(world) <= 2 * WINDOW
    assert hire(world) == ids
    assert {world.state(task) for task in waits} == {TaskState.QUEUED}


@pytest.mark.parametrize("is_restarted", [False, True])
def test_tasks_that_a_worker_rejects_are_never_sent_to_it(world: World, is_restarted: bool) -> None:
    """This also holds for a long queue that is reloaded after a restart."""
    others = world.submit(30, owner="ann")
    foreign = world.submit(30, owner="root", origin="worker")
    own = world.submit(30, owner="root")
    unproven = world.submit(30, owner="ann", origin="worker")
    calls = world.submit(30, type="http", owner="ann")
    if is_restarted:
        world.crash(1)
        world.restart(1)
    guarded = privilege_guard_labels(holds_scheduler_key=True, is_root=True)
    assert sorted(hire(world, labels=guarded)) == own + calls  # The two owners are served round-robin.
    assert {world.state(task) for task in others + foreign + unproven} == {TaskState.QUEUED}
    assert hire(world, node_id=12, labels=privilege_guard_labels(holds_scheduler_key=False, is_root=True)) == foreign
    assert hire(world, node_id=13, labels={SUBMITTERS_LABEL: "yes"}) == others
    assert hire(world, node_id=14) == unproven


def test_few_reads_run_at_a_time_for_any_number_of_classes(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_cache, "PAGE_TASKS", 10)
    ids = [task for amount in range(200) for task in world.submit(2, resources={"memory": amount})]
    world.crash(1)
    world.holds_reads = True
    world.restart(1)
    world.run(1)
    world.read()  # the backlog
    world.settle()
    assert in_memory(world) == 0
    sizes = []
    while world.held_reads:
        assert len(world.held_reads) <= task_cache.PAGE_READS_MAX
        ((_, effect), *_) = world.held_reads
        assert isinstance(effect, fx.ReadRows)
        sizes.append(len(effect.ids))
        world.read()
        world.settle()
    assert sizes == [10] * 40
    assert in_memory(world) == 400
    world.holds_reads = False
    world.work = lambda begin: Outcome.OK
    world.add(11, "worker", offer=offer(2, memory=1000))
    world.run(60)
    assert {world.state(task) for task in ids} == {TaskState.SUCCEEDED}


def test_after_a_restart_everything_is_where_it_was(world: World) -> None:
    ids = world.submit(100)
    (late,) = world.submit(1, deadline_utc=world.utc + 20)
    early = world.submit(50, not_before_utc=world.utc + 30)
    counts = world.scheduler.task_cache.counts.as_dict()
    world.crash(1)
    world.restart(1)
    world.run(1)
    assert world.scheduler.task_cache.counts.as_dict() == counts
    world.run(25)
    assert world.state(late) is TaskState.EXPIRED
    assert in_memory(world) <= 2 * WINDOW
    assert hire(world) == ids + early


def test_tasks_that_wait_for_their_time_take_no_more_memory_than_the_next(world: World) -> None:
    begin_s = world.utc
    late = world.submit(40, not_before_utc=begin_s + 200)
    soon = [world.submit(1, not_before_utc=begin_s + 100 - number)[0] for number in range(40)]
    assert in_memory(world) <= WINDOW
    world.run(99)
    assert world.scheduler.task_cache.counts.as_dict() == {
        ("queued", "default"): 39,
        ("scheduled", "default"): 41,
    }
    assert sorted(hire(world)) == sorted(soon)
    world.run(100)
    assert {world.state(task) for task in late} == {TaskState.SUCCEEDED}


def test_deadlines_are_kept_on_the_disk_too(world: World) -> None:
    ids = world.submit(60, deadline_utc=world.utc + 50)
    delayed = world.submit(60, deadline_utc=world.utc + 50, not_before_utc=world.utc + 1000)
    assert in_memory(world) <= 2 * WINDOW
    world.run(49)
    assert len(world.scheduler.task_cache) == 120
    world.run(2)
    assert {world.state(task) for task in ids + delayed} == {TaskState.EXPIRED}
    assert (len(world.scheduler.task_cache), in_memory(world)) == (0, 0)


def test_a_task_that_is_only_on_disk_can_be_cancelled(world: World) -> None:
    ids = world.submit(100)
    delayed = world.submit(100, not_before_utc=world.utc + 1000)
    gone = [*ids[50:60], *ids[:2], ids[-1], delayed[0], delayed[-1], delayed[50]]
    assert sorted(world.cancel(*gone, bytes(16))) == sorted(gone)
    assert {world.state(task) for task in gone} == {TaskState.CANCELLED}
    assert len(world.scheduler.task_cache) == 200 - len(gone)
    assert hire(world) == [task for task in ids if task not in gone]


def test_concurrent_cancels_make_a_bounded_number_of_reads(world: World) -> None:
    ids = world.submit(300)
    gone = [task_id for task_id in ids if task_id not in world.scheduler.task_cache.tasks]
    world.holds_reads = True
    for call, task_id in enumerate(gone, start=1000):
        world.post(1, ev.CancelRequested(call, [task_id]))
    world.settle()
    while world.held_reads:
        assert len(world.held_reads) <= reads.CONCURRENT_READS_MAX
        world.read()
        world.settle()
    assert [world.replies[1000 + place] for place in range(len(gone))] == [[task_id] for task_id in gone]
    assert {world.state(task) for task in gone} == {TaskState.CANCELLED}


def held_answer(world: World, task_id: bytes) -> ev.Event:
    """Request the cancellation of an evicted task, and return the result of the read it triggers without
    delivering it.
    """
    world.holds_reads = True
    world.post(1, ev.CancelRequested(1000, [task_id]))
    world.settle()
    ((_, effect),) = world.held_reads
    world.held_reads.clear()
    world.holds_reads = False
    return world.hosts[1].read(effect)


def test_a_task_that_is_evicted_during_the_read_is_still_cancelled(world: World) -> None:
    late = world.submit(40, not_before_utc=world.utc + 10)[-1]
    answer = held_answer(world, late)
    world.run(20)
    assert world.state(late) is TaskState.QUEUED
    assert late not in world.scheduler.task_cache.tasks
    world.post(1, answer)
    world.settle()
    assert world.replies[1000] == [late]
    assert world.state(late) is TaskState.CANCELLED


def test_a_task_that_ends_during_the_read_is_not_cancelled_twice(world: World) -> None:
    late = world.submit(40, not_before_utc=world.utc + 10)[-1]
    answer = held_answer(world, late)
    world.cancel(late)
    world.post(1, answer)
    world.settle()
    assert world.replies[1000] == []


def test_every_waiting_task_can_be_explained(world: World) -> None:
    ids = world.submit(100)
    cache = world.scheduler.task_cache
    for position, task_id in enumerate(ids):
        task = cache.tasks.get(task_id) or cache.decode_uncached(world.hosts[1].rows[task_id])
        assert explain(world.scheduler, task).position == position


def test_a_task_lost_by_its_worker_goes_first_again(world: World) -> None:
    ids = world.submit(100)
    world.work = lambda begin: None
    world.add(11, "worker", offer=offer(2))
    world.run(1)
    world.crash(11)
    world.run(10)
    assert {world.state(task) for task in ids} == {TaskState.QUEUED}
    world.work = lambda begin: Outcome.OK
    begun: list[bytes] = []
    world.work = lambda begin: begun.append(begin.key.task_id) or Outcome.OK  # type: ignore[func-returns-value]
    world.restart(11)
    world.connect(1, 11)
    world.run(30)
    assert begun == ids


@pytest.mark.parametrize("outcome", [Outcome.OK, Outcome.EXCEPTION])
def test_a_late_result_finds_its_task_on_the_disk(world: World, outcome: Outcome) -> None:
    ids = world.submit(100)
    ended = msg.AttemptEnded(elsewhere(ids[70]), outcome, world.utc, world.utc, b"")
    world.add(11, "worker", offer=offer(0))
    world.post(1, ev.Received(11, [msg.Finished((ended,))]), 11)
    world.settle()
    expected = TaskState.SUCCEEDED if outcome is Outcome.OK else TaskState.QUEUED
    assert world.state(ids[70]) is expected
    assert hire(world) == [task for task in ids if task != ids[70] or outcome is not Outcome.OK]


def test_a_task_running_for_an_unknown_leader_is_not_assigned_again(world: World) -> None:
    ids = world.submit(100)
    world.crash(1)
    world.restart(1)
    world.run(1)
    held = elsewhere(ids[60])
    world.add(11, "worker", offer=offer(0))
    world.post(1, ev.Received(11, [msg.Register(offer(0), (held,), (), None)]), 11)
    world.run(1)
    assert world.state(ids[60]) is TaskState.ASSIGNED
    assert ready(world) == 99


def test_a_standby_takes_over_a_long_queue() -> None:
    world = World()
    settings = SchedulerSettings(window=WINDOW)
    for node_id in (1, 2):
        world.add(node_id, "scheduler", settings=settings)
    world.run(2)
    ids = world.submit(100)
    world.crash(1)
    world.run(2)
    leader = world.hosts[2].node.scheduler
    assert leader is not None
    assert (leader.is_leader, len(leader.task_cache)) == (True, 100)
    assert len(leader.task_cache.tasks) <= WINDOW
    assert hire(world) == ids


def test_a_task_on_disk_that_another_leader_ended_does_not_run() -> None:
    world = World()
    settings = SchedulerSettings(window=WINDOW)
    for node_id in (1, 2):
        world.add(node_id, "scheduler", settings=settings)
    world.run(2)
    ids = world.submit(60)
    world.cut(1, 2)
    world.run(2)
    cancelled = ids[30:40]
    world.ask(lambda call: ev.CancelRequested(call, list(cancelled)), 2)
    world.run(1)
    world.connect(1, 2)
    world.run(30)
    assert len(world.scheduler.task_cache) == ready(world) == 50
    assert world.hosts[1].rows == world.hosts[2].rows
    assert {Task.from_row(world.hosts[1].rows[task]).state for task in cancelled} == {TaskState.CANCELLED}
    assert hire(world) == [task for task in ids if task not in cancelled]
