"""A worker comes back with a command that was given up."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.retry import LOSSES_MAX
from taskd.core.tasks.spec import Outcome, TaskState, to_thousandths
from taskd.protocol import messages as msg
from tests.scheduler.schedulers import cluster
from tests.support.core_world import World, offer


def give_up(world: World, task: bytes) -> None:
    world.cut(1, 11)
    world.run(6)
    assert world.outcomes(task)[0] is Outcome.LOST


def come_back(world: World) -> None:
    world.connect(1, 11)
    world.run(0.1)


def goes_on(world: World, task: bytes) -> bool:
    is_open = world.state(task) is TaskState.RUNNING and world.outcomes(task) == [None]
    return is_open and world.where(task) == [11] and not world.hosts[11].signals


@pytest.mark.parametrize("outcome", [Outcome.OK, Outcome.TIMEOUT])
def test_a_command_outlives_any_number_of_cuts_and_keeps_its_gpu(outcome: Outcome) -> None:
    world = World().cluster(offer=offer(gpus=1))
    task, waiting = world.submit(2, resources={"gpus": to_thousandths(1)})
    for _ in range(LOSSES_MAX + 1):
        give_up(world, task)
        come_back(world)
        assert goes_on(world, task)
    assert world.outcomes(waiting) == []
    world.end(task, outcome)
    assert (world.outcomes(task), world.where(waiting)) == ([outcome], [11])


@pytest.mark.parametrize("node", [1, 11])
def test_daemons_may_restart_before_and_after_the_adoption(node: int) -> None:
    world = World().cluster()
    (task,) = world.submit()
    give_up(world, task)
    for _ in range(2):
        world.kill(node)
        world.restart(node)
        world.run(30)
        assert goes_on(world, task)


@pytest.mark.parametrize(("with_worker", "alone"), [(1, 2), (2, 1)])
def test_a_command_outlives_a_leader_that_was_cut_off_from_it(with_worker: int, alone: int) -> None:
    world = cluster(World())
    (task,) = world.submit()
    for other in (with_worker, 11):
        world.cut(alone, other)
    world.run(60)
    for other in (with_worker, 11):
        world.connect(alone, other)
        world.run(30)
    assert goes_on(world, task)


def test_a_paused_queue_and_a_drain_let_the_command_go_on() -> None:
    world = World().cluster()
    (task,) = world.submit()
    give_up(world, task)
    world.set_queue("default", b'{"paused":true}')
    world.ask(lambda call: ev.DrainRequested(call, 11, ""))
    come_back(world)
    assert goes_on(world, task)


@pytest.mark.parametrize("why", ["cancelled", "runs elsewhere", "ran elsewhere", "limit", "max_concurrent"])
def test_a_command_whose_task_has_moved_on_is_ended(why: str) -> None:
    world = World().cluster()
    options: dict[str, Any] = {"limits": {"licence": 1}} if why == "limit" else {}
    (task,) = world.submit(**options)
    give_up(world, task)
    if why == "cancelled":
        world.cancel(task)
    if why == "max_concurrent":
        world.set_queue("default", b'{"at_once":1}')
    world.submit(priority=1, **options)
    world.add(12, "worker")
    if why == "ran elsewhere":
        world.crash(12)
        world.run(6)
    come_back(world)
    assert world.hosts[11].signals == [fx.Terminate(world.record(task).attempts[0].key(task))]


def test_a_command_that_has_got_term_is_not_adopted() -> None:
    world = World().cluster()
    (task,) = world.submit()
    give_up(world, task)
    world.post(11, ev.OfferChanged(offer(), ends_running=True))
    come_back(world)
    assert world.outcomes(task)[0] is Outcome.LOST


@pytest.mark.parametrize("sender", [11, 12])
def test_an_adoption_needs_the_signature_and_the_same_worker(sender: int) -> None:
    world = World().cluster()
    (task,) = world.submit()
    give_up(world, task)
    key = world.record(task).attempts[0].key(task)
    keys = (key.without_signature if sender == 11 else key,)
    world.post(1, ev.PeerUp(replace(world.hosts[11].node.info, node_id=sender)))
    world.post(1, ev.Received(sender, [msg.Register(offer(), keys, (), key.term, adoptable=keys)]))
    world.run(0.1)
    assert world.outcomes(task) == [Outcome.LOST, None]


@pytest.mark.parametrize("meanwhile", ["nothing", "ends", "reconnects", "grows"])
def test_a_task_that_is_only_on_disk_is_read_first(meanwhile: str) -> None:
    world = cluster(World(), schedulers=1, window=2)
    (task,) = world.submit()
    world.submit(20, priority=1)
    give_up(world, task)
    assert task not in world.scheduler.task_cache.tasks
    world.holds_reads = True
    come_back(world)
    if meanwhile == "ends":
        world.end(task, Outcome.TIMEOUT)
    elif meanwhile == "reconnects":
        world.cut(1, 11)
        come_back(world)
    elif meanwhile == "grows":
        world.post(11, ev.OfferChanged(offer(4)))
    world.run(3)
    world.holds_reads = False
    while world.held_reads:
        world.read()
    world.run(1)
    assert world.outcomes(task) == [Outcome.TIMEOUT if meanwhile == "ends" else None]
    assert len(world.hosts[11].running) == (4 if meanwhile == "grows" else 2)


def test_a_worker_that_waits_for_the_read_loses_nothing_more() -> None:
    world = World().cluster()
    (old,) = world.submit(on_lost="fail")
    world.run(400)
    (young,) = world.submit(on_lost="fail")
    give_up(world, young)
    world.run(290)
    world.holds_reads = True
    come_back(world)
    world.run(10)
    assert world.state(old) is TaskState.RUNNING


@pytest.mark.parametrize(("later_s", "is_kept"), [(5, True), (20, False)])
def test_the_first_worker_to_return_leaves_a_moment_for_the_others(later_s: float, is_kept: bool) -> None:
    world = World().cluster(workers=2)
    (task,) = world.submit()
    world.cut(1, 12)
    give_up(world, task)
    world.run(700)
    world.connect(1, 12)
    world.run(later_s)
    come_back(world)
    assert goes_on(world, task) == is_kept
