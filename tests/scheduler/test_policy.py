"""Scheduling policy: queues, limits and fair share between owners."""

from __future__ import annotations

from collections import Counter

import pytest

from taskd.core import effects as fx
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import Outcome, TaskState
from taskd.errors import Overloaded
from taskd.worker.state.reports import REPORT_S
from tests.support.core_world import World, offer


@pytest.fixture
def world() -> World:
    return World().cluster(offer=offer(4))


def running(world: World, ids: list[bytes]) -> int:
    return sum(world.state(task_id) is TaskState.RUNNING for task_id in ids)


def test_a_limit_holds_across_queues_and_a_new_leader() -> None:
    world = World()
    for node_id in (1, 2):
        world.add(node_id, "scheduler")
    world.add(11, "worker", offer=offer(4))
    world.run(2)
    ids = world.submit(3, limits={"matlab": 2}) + world.submit(3, queue="other", owner="bob", limits={"matlab": 2})
    free = world.submit(1)
    assert (running(world, ids), running(world, free)) == (2, 1)
    world.crash(1)
    world.run(20)
    first, *_ = (begin.key.task_id for _, begin in world.started)
    assert len(world.started) == 3
    world.end(first)
    assert len(world.started) == 4


def test_each_task_compares_with_its_own_number(world: World) -> None:
    small = world.submit(2, limits={"x": 1})
    large = world.submit(3, limits={"x": 3})
    assert (running(world, small), running(world, large)) == (1, 2)


def test_tasks_of_a_paused_queue_wait_until_it_is_resumed(world: World) -> None:
    assert world.set_queue("ci", b'{"paused": true}') is None
    ids = world.submit(3, queue="ci")
    assert running(world, ids) == 0
    world.crash(1)
    world.restart(1)
    world.run(20)
    assert running(world, ids) == 0
    world.set_queue("ci", b'{"at_once": 2}')
    assert running(world, ids) == 2
    world.set_queue("ci", b"")
    assert running(world, ids) == 3


def test_prefetched_tasks_of_a_paused_queue_are_recalled(world: World) -> None:
    world.work = lambda begin: Outcome.OK
    world.submit(20, queue="ci")  # Short enough that later tasks are prefetched.
    world.work = lambda begin: None
    ids = world.submit(10, queue="ci")
    world.run(REPORT_S)
    assert Counter(map(world.state, ids)) == {TaskState.RUNNING: 4, TaskState.ASSIGNED: 6}
    world.set_queue("ci", b'{"paused": true}')
    assert Counter(map(world.state, ids)) == {TaskState.RUNNING: 4, TaskState.QUEUED: 6}


def test_a_task_with_a_deadline_never_waits_at_a_worker(world: World) -> None:
    world.work = lambda begin: Outcome.OK
    world.submit(20)
    world.submit(20, deadline_utc=world.utc + 100)
    world.work = lambda begin: None
    world.submit(4)
    (late,) = world.submit(1, deadline_utc=world.utc + 0.2)
    world.run(0.3)
    assert world.state(late) is TaskState.EXPIRED


def test_the_priority_of_a_queue_goes_before_that_of_a_task() -> None:
    world = World().cluster(workers=0)
    world.set_queue("urgent", b'{"priority": 1}')
    high = world.submit(2, priority=100)
    urgent = world.submit(2, queue="urgent")
    world.add(11, "worker", offer=offer(2))
    assert (running(world, high), running(world, urgent)) == (0, 2)


@pytest.mark.parametrize("is_fair", [True, False])
def test_a_second_user_gets_the_next_free_slots_until_both_have_half(is_fair: bool) -> None:
    world = World().cluster(offer=offer(4), settings=SchedulerSettings(fair_share=is_fair))
    first = world.submit(20, owner="ann", priority=5)
    second = world.submit(20, owner="bob")
    for task_id in first[:4]:
        world.end(task_id, took_s=100.0)
    assert (running(world, first), running(world, second)) == ((2, 2) if is_fair else (4, 0))


@pytest.mark.parametrize("needs", [{}, {"limits": {"x": 9}}, {"resources": {"cpus": 2}}])
def test_prefetched_short_tasks_do_not_starve_another_user(world: World, needs: dict[str, object]) -> None:
    """The duration of a new user's tasks is unknown, so they are never prefetched."""
    begun: list[str] = []

    def work(begin: fx.LaunchRequest) -> Outcome:
        begun.append(begin.spec.owner)
        return Outcome.OK

    world.work = work
    world.submit(100, owner="ann")
    world.work = lambda begin: None
    first = world.submit(5000, owner="ann")
    world.submit(1, owner="bob", **needs)
    world.work = work
    for task_id in first[:4]:
        world.end(task_id)
    assert begun.index("bob") < 2500


def test_prefetched_tasks_are_recalled_when_tasks_become_slow(world: World) -> None:
    world.work = lambda begin: Outcome.OK
    world.submit(100, owner="ann")
    world.work = lambda begin: None
    first = world.submit(50, owner="ann")
    second = world.submit(1, owner="bob")
    world.run(3)
    world.end(first[0])
    assert running(world, second) == 1


def test_only_so_many_names_of_limits_are_in_use(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskd.scheduler.leader.admission.LIMITS_MAX", 6)
    ids = [world.submit(1, limits={f"x{number}": 1})[0] for number in range(3)]
    world.submit(1, limits={"x1": 9, "y": 1})
    assert isinstance(world.replies[max(world.replies)], Overloaded)
    world.submit(1, limits={"x1": 9})
    assert world.replies[max(world.replies)] == []
    world.end(ids[0])
    world.submit(1, limits={"x1": 9, "y": 1})
    assert world.replies[max(world.replies)] == []
