"""Grace periods for a lost worker, whose commands keep running without it."""

from __future__ import annotations

import pytest

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import FilesSpec, Outcome, TaskState
from taskd.protocol import messages as msg
from taskd.protocol.messages import EMPTY_OFFER
from taskd.scheduler.leader.explain import explain
from tests.scheduler.schedulers import cluster, submit
from tests.support.core_world import World, offer

LONG_S = SchedulerSettings().long_task_grace_s


@pytest.fixture
def world() -> World:
    return World()


def long_and_short(world: World) -> tuple[bytes, bytes]:
    """Run two tasks on worker 11. The first has been running for longer than the long-task grace period."""
    (long,) = world.submit()
    world.run(LONG_S + 1)
    (short,) = world.submit()
    assert world.where(long) == world.where(short) == [11]
    return long, short


def test_only_the_attempt_that_has_run_for_long_waits_for_its_worker(world: World) -> None:
    world.cluster()
    long, short = long_and_short(world)
    lost_at = world.utc
    world.cut(1, 11)
    assert explain(world.scheduler, world.scheduler.task_cache.tasks[long]).until_utc == lost_at + LONG_S
    assert explain(world.scheduler, world.scheduler.task_cache.tasks[short]).until_utc == lost_at + 5
    world.run(6)
    assert world.outcomes(short) == [Outcome.LOST]
    world.run(LONG_S - 7)
    assert world.outcomes(long) == [None]
    world.run(2)
    assert world.outcomes(long) == [Outcome.LOST]


def test_a_killed_worker_that_returns_continues_its_attempts(world: World) -> None:
    world.cluster(2, offer=offer(1))
    runs, ends = world.submit(2)
    for worker in (11, 12):
        world.kill(worker)
    world.end(ends)
    world.run(2)
    for worker in (11, 12):
        world.restart(worker)
    assert world.state(ends) is TaskState.SUCCEEDED
    world.run(LONG_S + 1)
    assert world.outcomes(runs) == [None]
    world.end(runs)
    assert [world.outcomes(task) for task in (runs, ends)] == [[Outcome.OK], [Outcome.OK]]


def test_a_restart_keeps_a_command_and_moves_waiting_attempts(world: World) -> None:
    world.cluster(offer=offer(1))
    world.work = lambda begin: Outcome.OK
    world.submit()
    world.work = lambda begin: None
    runs, waits = world.submit(2)
    assert world.hosts[11].node.worker.waiting_count == 1  # type: ignore[union-attr]
    world.post(11, ev.StopRequested(30.0, keeps_tasks=True))
    world.settle()
    assert world.hosts[11].exited == fx.Exit(0, "stopped")
    assert (world.outcomes(runs), world.outcomes(waits)) == ([None], [Outcome.PREEMPTED])
    world.kill(11)
    world.restart(11)
    assert world.where(waits) == [], "the running task occupies the only slot"
    world.end(runs)
    world.end(waits)
    assert world.where(runs) == world.where(waits) == [11]


def test_a_new_leader_gives_a_long_attempt_the_same_grace_period(world: World) -> None:
    cluster(world)
    long, short = long_and_short(world)
    world.kill(11)
    world.crash(1)
    world.run(60)
    assert world.hosts[2].node.scheduler.is_leader  # type: ignore[union-attr]
    rows = world.hosts[2].rows
    assert (rows[long].state, rows[short].state) == (TaskState.RUNNING, TaskState.QUEUED)
    world.restart(11)
    world.end(long)
    assert world.where(long) == [11]
    assert rows[long].state == TaskState.SUCCEEDED


def test_a_leader_that_merges_a_long_attempt_gives_it_the_grace_period(world: World) -> None:
    cluster(world)
    world.crash(1)
    world.run(5)
    (long,) = submit(world, 2)
    world.run(LONG_S + 1)
    world.kill(11)
    world.crash(2)
    world.restart(1)
    world.run(15)
    world.restart(2)
    world.run(60)
    assert world.scheduler.is_leader
    assert world.state(long) is TaskState.RUNNING
    world.restart(11)
    world.end(long)
    assert world.outcomes(long) == [Outcome.OK]


def test_forgetting_the_worker_or_cancelling_ends_the_grace_period(world: World) -> None:
    world.cluster(2, offer=offer(1))
    moved, cancelled = world.submit(2)
    world.run(LONG_S + 1)
    (first,), (second,) = world.where(moved), world.where(cancelled)
    world.kill(first)
    world.kill(second)
    world.run(10)
    assert world.outcomes(moved) == world.outcomes(cancelled) == [None]
    world.cancel(cancelled)
    world.run(1)
    assert world.state(cancelled) is TaskState.CANCELLED
    assert world.ask(lambda call: ev.ForgetRequested(call, first)) is None
    assert world.state(moved) is TaskState.QUEUED
    world.run(LONG_S)
    assert world.scheduler.registry.get(first) is None


def test_a_worker_that_answers_an_earlier_term_of_its_leader_has_lost_nothing(world: World) -> None:
    world.cluster()
    before = world.hosts[1].term
    world.crash(1)
    world.restart(1)
    world.run(5)
    (task,) = world.submit()
    world.post(1, ev.Received(11, [msg.Register(EMPTY_OFFER, (), (), before)]), 11)
    world.settle()
    assert world.outcomes(task) == [None]


def test_a_cancelled_task_waits_for_its_files_until_a_second_cancel(world: World) -> None:
    world.cluster()
    patient, impatient = world.submit(2, files=FilesSpec(fetch=("checkpoint",)))
    world.run(1)
    world.cancel(patient, impatient)
    world.cut(1, 11)
    world.run(60)
    assert world.state(patient) is world.state(impatient) is TaskState.CANCELLING
    world.cancel(impatient)
    world.run(1)
    assert (world.state(patient), world.state(impatient)) == (TaskState.CANCELLING, TaskState.CANCELLED)
    world.connect(1, 11)
    world.end(patient, Outcome.SIGNAL)
    world.run(1)
    assert (world.state(patient), world.outcomes(patient)) == (TaskState.CANCELLED, [Outcome.SIGNAL])
