"""A task's failure is deferred while its command may still be running on the other side of a network partition."""

from __future__ import annotations

from typing import Any

import pytest

from taskd.core import events as ev
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.spec import Outcome, TaskState
from taskd.scheduler.disk import nodes
from taskd.scheduler.leader.explain import explain
from tests.scheduler.schedulers import cluster, merged_with_a_stale_deferral, merged_with_an_unstarted_attempt
from tests.support.core_world import World


def isolated(**options: Any) -> tuple[World, bytes]:
    """Build a cluster where leader 1 has lost both scheduler 2 and worker 11, which runs the task."""
    world = cluster(World())
    (task,) = world.submit(**options)
    world.kill(2)
    world.cut(1, 11)
    world.run(20)
    return world, task


def test_the_task_waits_across_a_restart_until_its_worker_returns() -> None:
    world, task = isolated(on_lost="fail")
    world.kill(11)
    world.add(12, "worker")
    world.kill(1)
    world.restart(1)
    world.run(60)
    assert world.state(task).display_name == "waiting"
    assert "taskd node forget node11" in explain(world.scheduler, world.scheduler.task_cache.tasks[task]).text
    world.restart(11)
    assert (world.state(task), world.where(task)) == (TaskState.RUNNING, [11])


@pytest.mark.parametrize(
    ("outcome", "state"), [(Outcome.EXIT_NONZERO, TaskState.FAILED), (Outcome.TIMEOUT, TaskState.TIMED_OUT)]
)
@pytest.mark.parametrize("forgotten", [2, 11])
def test_the_failure_of_a_duplicate_counts_once_a_node_is_forgotten(
    outcome: Outcome, state: TaskState, forgotten: int
) -> None:
    world, task = isolated()
    world.crash(11)
    world.add(12, "worker")
    world.end(task, outcome)
    world.run(60)
    assert (world.state(task), world.where(task)) == (TaskState.DEFERRED, [11, 12])
    world.ask(lambda call: ev.ForgetRequested(call, forgotten))
    world.run(1)
    assert world.state(task) is state


def test_a_result_that_the_returning_worker_has_announced_is_awaited() -> None:
    world, task = isolated(on_lost="fail")
    world.end(task)
    world.holds_commits = True
    world.connect(1, 11)
    world.run(3)
    world.holds_commits = False
    world.commit(1)
    world.settle()
    assert world.state(task) is TaskState.SUCCEEDED


def test_a_stale_deferral_does_not_cost_a_task_its_retries() -> None:
    world, task = merged_with_a_stale_deferral()
    assert world.outcomes(task) == [Outcome.EXIT_NONZERO, None]


def test_the_task_fails_when_its_worker_returns_without_the_command() -> None:
    world, task = isolated(on_lost="fail")
    world.crash(11)
    world.restart(11)
    world.run(1)
    assert world.record(task).reason == "lost (its worker is gone), and on_lost is fail"


def test_the_worker_gets_a_grace_period_after_the_scheduler_has_returned() -> None:
    world, task = isolated(on_lost="fail")
    world.restart(2)
    world.run(9)
    assert world.state(task) is TaskState.DEFERRED
    world.run(2)
    assert world.state(task) is TaskState.FAILED


def test_the_wait_ends_when_the_scheduler_is_no_longer_expected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "OUT_OF_SYNC_S_MAX", 7200.0)
    world, task = isolated(on_lost="fail")
    world.run(7000)
    assert world.state(task) is TaskState.DEFERRED
    world.run(8000)
    assert world.state(task) is TaskState.FAILED


def test_a_cancellation_ends_the_wait_and_stops_the_command_on_its_return() -> None:
    world, task = isolated(on_lost="fail")
    world.cancel(task)
    assert world.state(task) is TaskState.CANCELLED
    world.connect(1, 11)
    world.run(1)
    assert world.hosts[11].signals


def test_the_failure_of_a_call_is_not_deferred() -> None:
    world, task = isolated(type="http", on_lost="fail")
    assert world.state(task) is TaskState.FAILED


@pytest.mark.parametrize("schedulers", [1, 2])
def test_nothing_is_deferred_while_all_schedulers_are_present(schedulers: int) -> None:
    world = cluster(World(), schedulers)
    (task,) = world.submit(on_lost="fail")
    world.run(10)
    world.crash(11)
    world.run(5)
    assert world.state(task) is TaskState.FAILED
    assert TaskState.DEFERRED not in [change.state for change in world.changes]


@pytest.mark.parametrize("type", ["command", "http"])
def test_a_merge_does_not_rerun_a_task_that_must_run_once(type: str) -> None:
    world, task = merged_with_an_unstarted_attempt(type, on_lost="fail")
    assert world.outcomes(task) == [Outcome.LOST, Outcome.PREEMPTED]
    world.add(13, "worker")
    world.run(30)
    assert (world.state(task), world.where(task)) == (TaskState.FAILED, [11])
    assert "on_lost is fail" in world.record(task).reason


def test_deferred_entries_do_not_stall_their_sweep() -> None:
    world = cluster(World())
    array = world.submit_array(5, max_concurrent=2, on_lost="fail")
    world.kill(2)
    world.crash(11)
    world.work = lambda begin: Outcome.OK
    world.add(12, "worker")
    world.run(6)
    assert [world.state(array_task_id(array, number)).display_name for number in range(1, 6)] == ["waiting"] * 2 + [
        "succeeded"
    ] * 3
