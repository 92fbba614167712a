"""Per-owner quotas: one owner exhausting a limited resource does not lock out other owners or administrators."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from taskd.core import events as ev
from taskd.core.tasks.arrays import array_id
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.demand import demand_of
from taskd.core.tasks.job_numbers import SLURM_JOB
from taskd.core.tasks.schedule import Schedule
from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.spec import ArraySpec, Condition, TaskSpec, encode
from taskd.errors import DiskFull, Overloaded
from taskd.protocol import messages as msg
from taskd.scheduler.disk import metadata
from taskd.scheduler.election import candidate
from taskd.scheduler.leader import admission, schedules
from taskd.scheduler.leader.leader import Leader
from taskd.scheduler.leader.worker_registry import KnownWorker
from taskd.scheduler.replication import page_sender
from tests.scheduler.schedulers import cluster
from tests.support.core_world import World

LATER_S = 1e10


def accepts(world: World, owner: str, *, is_admin: bool = False, **options: Any) -> bool:
    """Submit one task and return whether the leader accepted it."""
    spec = TaskSpec("command", argv=("true",), owner=owner, submitted_s=world.utc, **options)
    task_id = world.fresh_id() if spec.array is None else array_id(world.fresh_id(), world.fresh_id())
    tasks = [ev.NewTask(task_id, spec, encode(spec))]
    reply = world.ask(lambda call: ev.Submitted(call, tasks, may_use_reserve=is_admin))
    assert reply == [] or isinstance(reply, Overloaded)
    return reply == []


def fill(world: World, owner: str, **options: Any) -> int:
    """Submit tasks until one is rejected, and return the number accepted."""
    return next(number for number in range(1000) if not accepts(world, owner, **options))


def restart(world: World) -> None:
    world.crash(1)
    world.restart(1)
    world.run(1.0)


def sets_schedule(world: World, owner: str, name: str, cron: str = "0 0 1 1 *") -> bool:
    """Set a schedule, or remove it if `cron` is empty, and return whether the leader accepted the change."""
    value = msgspec.json.encode(Schedule(int(world.utc), msgspec.Raw(b"{}"), cron)) if cron else b""
    return not isinstance(
        world.ask(lambda call: ev.MetadataChangeRequested(call, "schedule", owner, name, value)), DiskFull
    )


# -- Tasks -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"not_before_utc": LATER_S}], ids=["queued", "delayed"])
def test_each_owner_gets_half_of_the_tasks_that_others_leave(options: dict[str, Any]) -> None:
    world = cluster(World(), 1, 0, queued_max=40)
    assert fill(world, "bob", **options) == 18
    restart(world)
    assert not accepts(world, "bob")
    assert fill(world, "alice") == 9
    world.cancel(*world.hosts[1].rows)
    assert fill(world, "alice") == 18


def test_invented_owners_leave_the_reserve_to_administrators() -> None:
    world = cluster(World(), 1, 0, queued_max=40)
    assert sum(fill(world, f"invented{number}", origin="worker") for number in range(10)) == 36
    assert fill(world, "root", is_admin=True) == 4


def test_the_entries_of_an_array_leave_room_for_other_owners() -> None:
    world = cluster(World(), 1, 0, queued_max=40)
    for owner in ("bob", "alice"):
        assert accepts(world, owner, array=ArraySpec(((1, 1000),)))
        world.run(1.0)
    assert [world.scheduler.task_cache.counts.of_owner(owner) for owner in ("bob", "alice")] == [18, 9]


def test_arrays_count_before_they_open(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "ARRAYS_MAX", 10)
    world = cluster(World(), 1, 0)
    later = {"array": ArraySpec(((1, 2),)), "not_before_utc": LATER_S}
    assert fill(world, "bob", **later) == 5
    restart(world)
    assert (fill(world, "bob", **later), fill(world, "alice", **later)) == (0, 2)


@pytest.mark.parametrize("state", ["queued", "delayed", "waiting"])
def test_an_owner_has_a_share_of_the_scheduling_classes(state: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "CLASSES_MAX", 20)
    world = cluster(World(), 1, 0)
    (first,) = world.submit(owner="bob")
    options: Any = {"queued": {}, "delayed": {"not_before_utc": LATER_S}, "waiting": {"after": (Condition(first),)}}[
        state
    ]
    taken = [accepts(world, "bob", constraints=(f"rack={number}",), **options) for number in range(10)]
    assert taken == [True] * 8 + [False] * 2
    restart(world)
    assert not accepts(world, "bob", constraints=("rack=new",))
    assert accepts(world, "bob", constraints=("rack=0",)), "more tasks of a known shape are fine"
    assert accepts(world, "alice", constraints=("rack=new",))
    world.cancel(*world.hosts[1].rows)
    assert not world.scheduler.task_cache.counts.scheduling_classes


def test_a_class_with_many_constraints_counts_several_times(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "CLASSES_MAX", 100)
    world = cluster(World(), 1, 0)
    long = tuple(f"rack{number}={'x' * 200}" for number in range(20))
    assert sum(accepts(world, "bob", constraints=long, queue=f"q{number}") for number in range(5)) == 2
    restart(world)
    assert not accepts(world, "bob", constraints=long)
    world.cancel(*world.hosts[1].rows)
    assert world.scheduler.task_cache.counts.weight == 0


def test_a_new_leader_loads_a_few_classes_in_each_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(candidate, "GROUPS_PER_TICK", 2)
    world = cluster(World(), 1, 0)
    for number in range(7):
        assert accepts(world, "bob", queue=f"q{number}")
    loaded: list[int] = []
    load = Leader.load

    def counted(self: Leader, backlog: Backlog, now: float) -> None:
        loaded.append(len(backlog.ready))
        load(self, backlog, now)

    monkeypatch.setattr(Leader, "load", counted)
    restart(world)
    assert max(loaded) == 2
    assert len(world.scheduler.task_cache.counts.scheduling_classes) == 7


def test_classes_that_no_worker_can_run_cost_nothing_until_one_can(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = cluster(World(), 1, 1)
    unmet = [world.submit(owner="bob", constraints=(f"rack={number}",))[0] for number in range(20)]
    asked_for: set[str] = set()
    could_run = KnownWorker.could_run

    def counted(worker: KnownWorker, scheduling_class: SchedulingClass) -> bool:
        asked_for.add(scheduling_class.owner)
        return could_run(worker, scheduling_class)

    monkeypatch.setattr(KnownWorker, "could_run", counted)
    world.end(world.submit(owner="alice")[0])
    assert asked_for == {"alice"}
    world.add(12, "worker", offer=msg.Offer(1, {}, {"rack": "7"}, ("command",)))
    assert world.where(unmet[7]) == [12]
    world.cancel(*unmet)
    assert not any(world.scheduler.task_cache.queue.parked.values())


def test_an_owner_has_a_share_of_the_names_of_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "LIMITS_MAX", 10)
    world = cluster(World(), 1, 0)
    assert sum(accepts(world, "bob", limits={f"x{number}": 1}) for number in range(10)) == 5
    assert accepts(world, "alice", limits={"matlab": 1})


# -- Tasks that are admitted before they are accepted ------------------------------------------------------------------


def sends_part(world: World, specs: list[TaskSpec], later: list[TaskSpec]) -> bool:
    """Submit one part of list 1 and return whether the leader accepted it."""
    tasks = [ev.NewTask(world.fresh_id(), spec, encode(spec)) for spec in specs]
    rest = demand_of("bob", later) if later else None
    return not isinstance(world.ask(lambda call: ev.Submitted(call, tasks, rest, list_id=1)), Overloaded)


PLAIN = TaskSpec("command", owner="bob")
TOO_MUCH = {
    "tasks": [PLAIN] * 50,
    "shapes": [TaskSpec("command", owner="bob", queue=f"q{number}") for number in range(10)],
    "arrays": [TaskSpec("command", owner="bob", array=ArraySpec(((1, 2),)))] * 10,
}


@pytest.mark.parametrize("later", TOO_MUCH.values(), ids=TOO_MUCH)
def test_a_long_list_is_refused_at_its_first_part_and_reserves_nothing(
    later: list[TaskSpec], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "CLASSES_MAX", 20)
    monkeypatch.setattr(admission, "ARRAYS_MAX", 20)
    world = cluster(World(), 1, 0, queued_max=40)
    assert not sends_part(world, [PLAIN], later)
    assert fill(world, "alice") == 18


def test_other_owners_cannot_take_the_capacity_of_later_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "CLASSES_MAX", 20)
    world = cluster(World(), 1, 0)
    later = TOO_MUCH["shapes"][:8]
    assert sends_part(world, [PLAIN], later)
    assert sum(accepts(world, f"invented{number}") for number in range(20)) == 9
    assert sends_part(world, later, [])
    assert len(world.scheduler.task_cache.counts.scheduling_classes) == 18


def test_a_list_that_ends_early_releases_its_capacity() -> None:
    world = cluster(World(), 1, 0, queued_max=40)
    assert sends_part(world, [PLAIN], [PLAIN] * 17)
    assert not accepts(world, "bob")
    world.post(1, ev.ListEnded(1))
    assert fill(world, "bob") == 17


def test_retries_at_the_same_time_leave_the_reserve() -> None:
    world = cluster(World(), 1, 0, queued_max=40)
    (old,) = world.submit()
    world.cancel(old)
    for call in range(700, 705):
        spec = TaskSpec("command", owner=f"invented{call}", retry_of=old)
        world.post(1, ev.Submitted(call, [ev.NewTask(world.fresh_id(), spec, encode(spec)) for _ in range(9)]))
    world.holds_reads = True
    world.settle()
    world.holds_reads = False
    while world.held_reads:
        world.read()
    world.settle()
    assert world.scheduler.task_cache.counts.total == 27


# -- Job numbers -------------------------------------------------------------------------------------------------------


def test_cancelled_arrays_cannot_make_the_job_numbers_begin_again() -> None:
    world = cluster(World(), 1, 0)
    huge = {"software": SLURM_JOB, "array": ArraySpec(((1, 1_000_000),)), "not_before_utc": LATER_S}
    assert fill(world, "bob", **huge) == 4
    world.cancel(*world.hosts[1].rows)
    assert not accepts(world, "bob", **huge)
    assert accepts(world, "bob", software=SLURM_JOB), "a single job is never rejected for its number"
    assert sum(fill(world, f"invented{number}", **huge) for number in range(10)) == 4
    assert accepts(world, "root", is_admin=True, **huge)


def test_an_owner_gets_new_job_numbers_on_the_next_day(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "DAY_S", 5.0)
    world = cluster(World(), 1, 0)
    huge = {"software": SLURM_JOB, "array": ArraySpec(((1, 1_000_000),)), "not_before_utc": LATER_S}
    assert fill(world, "bob", **huge) == 4
    world.run(6.0)
    assert accepts(world, "bob", **huge)


# -- Schedules ---------------------------------------------------------------------------------------------------------


def test_schedules_of_one_owner_leave_room_and_invented_owners_leave_the_reserve(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(metadata, "TOTAL_BYTES_MAX", 100 << 10)
    world = cluster(World(), 1, 0)
    assert sum(sets_schedule(world, "bob", f"job{number}") for number in range(30)) == 10
    assert sets_schedule(world, "alice", "job")
    for number in range(30):
        sets_schedule(world, f"invented{number}", "job")
    while world.set_queue(world.fresh_id().hex(), b"{}") is None:
        pass
    pause = b'{"paused":true}'
    assert (
        world.ask(lambda call: ev.MetadataChangeRequested(call, "queue", "", "default", pause, may_use_reserve=True))
        is None
    )
    assert sets_schedule(world, "bob", "job0", ""), "removing always works"


def test_replaced_and_removed_schedules_leave_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metadata, "TOTAL_BYTES_MAX", 40 << 10)
    world = cluster(World(), 1, 0)
    assert all(sets_schedule(world, "bob", "job") for _ in range(50))
    assert sets_schedule(world, "bob", "job", "")
    assert [row for row in world.hosts[1].metadata.values() if row.owner] == []


def test_a_standby_gets_schedules_in_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page_sender, "PAGE_BYTES", 400)
    world = cluster(World(), 1, 0)
    for number in range(20):
        sets_schedule(world, "bob", f"job{number % 5}")
    world.add(2, "scheduler")
    world.run(2.0)
    assert world.hosts[2].metadata == world.hosts[1].metadata
    assert sum(bool(message.metadata) for *_, message in world.sent if isinstance(message, msg.Page)) > 1


def test_a_new_leader_finds_the_next_times_of_schedules_a_few_in_each_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    world = cluster(World(), 1, 0)
    for number in range(30):
        sets_schedule(world, "bob", f"job{number}")
    found_in: list[int] = []
    turn = 0
    settle = schedules.Schedules.end_turn

    def counted(self: schedules.Schedules, now: float) -> None:
        nonlocal turn
        turn += 1
        settle(self, now)

    monkeypatch.setattr(schedules.Schedules, "end_turn", counted)
    monkeypatch.setattr("tests.support.core_world.next_after", lambda *arguments: found_in.append(turn))
    restart(world)
    assert len(found_in) == 30
    assert max(map(found_in.count, found_in)) <= 5
