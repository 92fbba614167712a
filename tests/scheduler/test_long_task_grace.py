"""Grace periods for a lost worker, whose commands keep running without it."""

import pytest

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import FilesSpec, Outcome, TaskState
from taskd.protocol import messages as msg
from taskd.protocol.messages import EMPTY_OFFER
from taskd.scheduler.leader.explain import explain
from tests.scheduler.schedulers import cluster, submit
from tests.support.core_simulation import CoreSimulation, offer

LONG_GRACE_S = SchedulerSettings().long_task_grace_s


@pytest.fixture
def simulation() -> CoreSimulation:
    return CoreSimulation()


def long_and_short(simulation: CoreSimulation) -> tuple[bytes, bytes]:
    """Run two tasks on worker 11. The first has been running for longer than the long-task grace period."""
    (long,) = simulation.submit()
    simulation.run(LONG_GRACE_S + 1)
    (short,) = simulation.submit()
    assert simulation.workers_of(long) == simulation.workers_of(short) == [11]
    return long, short


def test_only_long_running_attempt_gets_long_grace_period(simulation: CoreSimulation) -> None:
    simulation.cluster()
    long, short = long_and_short(simulation)
    lost_at = simulation.utc
    simulation.cut(1, 11)
    assert (
        explain(simulation.scheduler, simulation.scheduler.task_cache.tasks[long]).until_utc == lost_at + LONG_GRACE_S
    )
    assert explain(simulation.scheduler, simulation.scheduler.task_cache.tasks[short]).until_utc == lost_at + 5
    simulation.run(6)
    assert simulation.outcomes(short) == [Outcome.LOST]
    simulation.run(LONG_GRACE_S - 7)
    assert simulation.outcomes(long) == [None]
    simulation.run(2)
    assert simulation.outcomes(long) == [Outcome.LOST]


def test_killed_worker_continues_its_attempts_after_restart(simulation: CoreSimulation) -> None:
    simulation.cluster(2, offer=offer(1))
    running, finishing = simulation.submit(2)
    for worker in (11, 12):
        simulation.kill(worker)
    simulation.exit_task(finishing)
    simulation.run(2)
    for worker in (11, 12):
        simulation.restart(worker)
    assert simulation.state(finishing) is TaskState.SUCCEEDED
    simulation.run(LONG_GRACE_S + 1)
    assert simulation.outcomes(running) == [None]
    simulation.exit_task(running)
    assert [simulation.outcomes(task) for task in (running, finishing)] == [[Outcome.OK], [Outcome.OK]]


def test_worker_restart_keeps_running_command_and_requeues_prefetched_attempt(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1))
    simulation.work = lambda launch_request: Outcome.OK
    simulation.submit()
    simulation.work = lambda launch_request: None
    running, prefetched = simulation.submit(2)
    assert simulation.hosts[11].node.worker.waiting_count == 1  # type: ignore[union-attr]
    simulation.post(11, ev.StopRequested(30.0, keeps_tasks=True))
    simulation.settle()
    assert simulation.hosts[11].exited == fx.Exit(0, "stopped")
    assert (simulation.outcomes(running), simulation.outcomes(prefetched)) == ([None], [Outcome.PREEMPTED])
    simulation.kill(11)
    simulation.restart(11)
    assert simulation.workers_of(prefetched) == [], "the running task occupies the only slot"
    simulation.exit_task(running)
    simulation.exit_task(prefetched)
    assert simulation.workers_of(running) == simulation.workers_of(prefetched) == [11]


def test_new_leader_gives_long_attempt_same_grace_period(simulation: CoreSimulation) -> None:
    cluster(simulation)
    long, short = long_and_short(simulation)
    simulation.kill(11)
    simulation.crash(1)
    simulation.run(60)
    assert simulation.hosts[2].node.scheduler.is_leader  # type: ignore[union-attr]
    rows = simulation.hosts[2].rows
    assert (rows[long].state, rows[short].state) == (TaskState.RUNNING, TaskState.QUEUED)
    simulation.restart(11)
    simulation.exit_task(long)
    assert simulation.workers_of(long) == [11]
    assert rows[long].state == TaskState.SUCCEEDED


def test_long_attempt_merged_from_other_scheduler_gets_long_grace_period(simulation: CoreSimulation) -> None:
    cluster(simulation)
    simulation.crash(1)
    simulation.run(5)
    (long,) = submit(simulation, 2)
    simulation.run(LONG_GRACE_S + 1)
    simulation.kill(11)
    simulation.crash(2)
    simulation.restart(1)
    simulation.run(15)
    simulation.restart(2)
    simulation.run(60)
    assert simulation.scheduler.is_leader
    assert simulation.state(long) is TaskState.RUNNING
    simulation.restart(11)
    simulation.exit_task(long)
    assert simulation.outcomes(long) == [Outcome.OK]


def test_removing_lost_worker_or_cancelling_task_ends_grace_period(simulation: CoreSimulation) -> None:
    simulation.cluster(2, offer=offer(1))
    moved, cancelled = simulation.submit(2)
    simulation.run(LONG_GRACE_S + 1)
    (first,), (second,) = simulation.workers_of(moved), simulation.workers_of(cancelled)
    simulation.kill(first)
    simulation.kill(second)
    simulation.run(10)
    assert simulation.outcomes(moved) == simulation.outcomes(cancelled) == [None]
    simulation.cancel(cancelled)
    simulation.run(1)
    assert simulation.state(cancelled) is TaskState.CANCELLED
    assert simulation.request(lambda call: ev.ForgetRequested(call, first)) is None
    assert simulation.state(moved) is TaskState.QUEUED
    simulation.run(LONG_GRACE_S)
    assert simulation.scheduler.registry.get(first) is None


def test_worker_registration_from_earlier_term_does_not_mark_attempts_lost(simulation: CoreSimulation) -> None:
    simulation.cluster()
    before = simulation.hosts[1].term
    simulation.crash(1)
    simulation.restart(1)
    simulation.run(5)
    (task,) = simulation.submit()
    simulation.post(1, ev.Received(11, [msg.Register(EMPTY_OFFER, (), (), before)]), 11)
    simulation.settle()
    assert simulation.outcomes(task) == [None]


def test_cancelled_task_waits_for_files_from_disconnected_worker_unless_cancelled_again(
    simulation: CoreSimulation,
) -> None:
    simulation.cluster()
    cancelled_once, cancelled_twice = simulation.submit(2, files=FilesSpec(fetch=("checkpoint",)))
    simulation.run(1)
    simulation.cancel(cancelled_once, cancelled_twice)
    simulation.cut(1, 11)
    simulation.run(60)
    assert simulation.state(cancelled_once) is simulation.state(cancelled_twice) is TaskState.CANCELLING
    simulation.cancel(cancelled_twice)
    simulation.run(1)
    assert (simulation.state(cancelled_once), simulation.state(cancelled_twice)) == (
        TaskState.CANCELLING,
        TaskState.CANCELLED,
    )
    simulation.connect(1, 11)
    simulation.exit_task(cancelled_once, Outcome.SIGNAL)
    simulation.run(1)
    assert (simulation.state(cancelled_once), simulation.outcomes(cancelled_once)) == (
        TaskState.CANCELLED,
        [Outcome.SIGNAL],
    )
