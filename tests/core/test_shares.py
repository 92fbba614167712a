"""One owner takes as much as possible of each bounded thing. Other owners and administrators still get theirs."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from taskd.core import events as ev
from taskd.core.disk import named
from taskd.core.leader import admission, schedules
from taskd.core.leader.roster import KnownWorker
from taskd.core.replication import sender
from taskd.core.tasks.arrays import array_id
from taskd.core.tasks.schedule import Schedule
from taskd.core.tasks.shape import Shape, shape_key
from taskd.core.tasks.spec import ArraySpec, Condition, TaskSpec, encode
from taskd.errors import DiskFull, Overloaded
from taskd.protocol import messages as msg
from tests.core.test_take_over import cluster
from tests.core.world import World

LATER_S = 1e10


def accepts(world: World, owner: str, *, is_admin: bool = False, **options: Any) -> bool:
    """Whether the leader accepts one more task."""
    spec = TaskSpec("command", argv=("true",), owner=owner, submitted_s=world.utc, **options)
    task_id = world.fresh_id() if spec.array is None else array_id(world.fresh_id(), world.fresh_id())
    tasks = [ev.NewTask(task_id, spec, encode(spec))]
    reply = world.ask(lambda call: ev.Submitted(call, tasks, may_use_reserve=is_admin))
    assert reply == [] or isinstance(reply, Overloaded)
    return reply == []


def fill(world: World, owner: str, **options: Any) -> int:
    """Submit tasks until one is refused. Returns how many were accepted."""
    return next(number for number in range(1000) if not accepts(world, owner, **options))


def restart(world: World) -> None:
    world.crash(1)
    world.restart(1)
    world.run(1.0)


def sets_schedule(world: World, owner: str, name: str, cron: str = "0 0 1 1 *") -> bool:
    """Whether the leader accepts a schedule. Without `cron` it is removed."""
    value = msgspec.json.encode(Schedule(int(world.utc), msgspec.Raw(b"{}"), cron)) if cron else b""
    return not isinstance(world.ask(lambda call: ev.NamedWanted(call, "schedule", owner, name, value)), DiskFull)


# -- Tasks -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"not_before_s": LATER_S}], ids=["queued", "delayed"])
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
    assert [world.scheduler.holdings.counts.of_owner(owner) for owner in ("bob", "alice")] == [18, 9]


def test_arrays_count_before_they_open(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "ARRAYS_MAX", 10)
    world = cluster(World(), 1, 0)
    later = {"array": ArraySpec(((1, 2),)), "not_before_s": LATER_S}
    assert fill(world, "bob", **later) == 5
    restart(world)
    assert (fill(world, "bob", **later), fill(world, "alice", **later)) == (0, 2)


@pytest.mark.parametrize("state", ["queued", "delayed", "waiting"])
def test_an_owner_has_a_share_of_the_shapes(state: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "SHAPES_MAX", 20)
    world = cluster(World(), 1, 0)
    (first,) = world.submit(owner="bob")
    options: Any = {"queued": {}, "delayed": {"not_before_s": LATER_S}, "waiting": {"after": (Condition(first),)}}[
        state
    ]
    taken = [accepts(world, "bob", constraints=(f"rack={number}",), **options) for number in range(10)]
    assert taken == [True] * 8 + [False] * 2
    restart(world)
    assert not accepts(world, "bob", constraints=("rack=new",))
    assert accepts(world, "bob", constraints=("rack=0",)), "more tasks of a known shape are fine"
    assert accepts(world, "alice", constraints=("rack=new",))
    world.cancel(*world.hosts[1].rows)
    assert not world.scheduler.holdings.counts.shapes


def test_a_long_list_with_too_many_shapes_is_refused_at_its_first_part(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "SHAPES_MAX", 20)
    world = cluster(World(), 1, 0)
    specs = [TaskSpec("command", queue=f"q{number}") for number in range(10)]
    part = [ev.NewTask(world.fresh_id(), specs[0], encode(specs[0]))]
    reply = world.ask(lambda call: ev.Submitted(call, part, 10, shapes=frozenset(map(shape_key, specs))))
    assert isinstance(reply, Overloaded)


def test_shapes_that_no_worker_could_run_cost_nothing_until_such_a_worker_comes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = cluster(World(), 1, 1)
    unmet = [world.submit(owner="bob", constraints=(f"rack={number}",))[0] for number in range(20)]
    asked_for: set[str] = set()
    could_run = KnownWorker.could_run

    def counted(worker: KnownWorker, shape: Shape) -> bool:
        asked_for.add(shape.owner)
        return could_run(worker, shape)

    monkeypatch.setattr(KnownWorker, "could_run", counted)
    world.end(world.submit(owner="alice")[0])
    assert asked_for == {"alice"}
    world.add(12, "worker", offer=msg.Offer(1, {}, {"rack": "7"}, ("command",)))
    assert world.where(unmet[7]) == [12]
    world.cancel(*unmet)
    assert not any(world.scheduler.holdings.queue.parked.values())


def test_an_owner_has_a_share_of_the_names_of_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "LIMITS_MAX", 10)
    world = cluster(World(), 1, 0)
    assert sum(accepts(world, "bob", limits={f"x{number}": 1}) for number in range(10)) == 5
    assert accepts(world, "alice", limits={"matlab": 1})


# -- Schedules ---------------------------------------------------------------------------------------------------------


def test_schedules_of_one_owner_leave_room_and_invented_owners_leave_the_reserve(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(named, "TOTAL_BYTES_MAX", 100 << 10)
    world = cluster(World(), 1, 0)
    assert sum(sets_schedule(world, "bob", f"job{number}") for number in range(30)) == 10
    assert sets_schedule(world, "alice", "job")
    for number in range(30):
        sets_schedule(world, f"invented{number}", "job")
    while world.set_queue(world.fresh_id().hex(), b"{}") is None:
        pass
    pause = b'{"paused":true}'
    assert world.ask(lambda call: ev.NamedWanted(call, "queue", "", "default", pause, may_use_reserve=True)) is None
    assert sets_schedule(world, "bob", "job0", ""), "removing always works"


def test_replaced_and_removed_schedules_count_until_they_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(named, "TOTAL_BYTES_MAX", 40 << 10)
    world = cluster(World(), 1, 0)
    assert 10 < sum(sets_schedule(world, "bob", "job") for _ in range(50)) < 30
    assert sets_schedule(world, "bob", "job", "")
    restart(world)
    assert not sets_schedule(world, "bob", "other")
    assert sets_schedule(world, "alice", "job")
    world.utc_offset_s += msg.FORGOTTEN_S
    world.post(1, ev.ClockRead(world.utc_offset_s))
    assert sets_schedule(world, "bob", "other")
    assert len(world.scheduler.named.rows()) == 2


def test_a_standby_gets_schedules_in_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "PAGE_BYTES", 1000)
    world = cluster(World(), 1, 0)
    for number in range(20):
        sets_schedule(world, "bob", f"job{number % 5}")
    world.add(2, "scheduler")
    world.run(2.0)
    assert world.hosts[2].named == world.hosts[1].named
    assert max(len(message.named) for *_, message in world.sent if isinstance(message, msg.Page)) == 4


def test_a_new_leader_finds_the_next_times_of_schedules_a_few_in_each_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    world = cluster(World(), 1, 0)
    for number in range(30):
        sets_schedule(world, "bob", f"job{number}")
    found_in: list[int] = []
    turn = 0
    settle = schedules.Schedules.settle

    def counted(self: schedules.Schedules, now: float) -> None:
        nonlocal turn
        turn += 1
        settle(self, now)

    monkeypatch.setattr(schedules.Schedules, "settle", counted)
    monkeypatch.setattr("tests.core.world.next_after", lambda *arguments: found_in.append(turn))
    restart(world)
    assert len(found_in) == 30
    assert max(map(found_in.count, found_in)) <= 5
