"""A task's failure is deferred while its command may still be running on the other side of a network partition."""

from typing import Any

import pytest

from taskd.core import events as ev
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.spec import Outcome, TaskState
from taskd.scheduler.disk import nodes
from taskd.scheduler.leader.explain import explain
from tests.scheduler.schedulers import cluster, merged_with_a_stale_deferral, merged_with_an_unstarted_attempt
from tests.support.core_simulation import CoreSimulation


def isolated_leader(**options: Any) -> tuple[CoreSimulation, bytes]:
    """Build a cluster where leader 1 has lost both scheduler 2 and worker 11, which runs the task."""
    simulation = cluster(CoreSimulation())
    (task,) = simulation.submit(**options)
    simulation.kill(2)
    simulation.cut(1, 11)
    simulation.run(20)
    return simulation, task


def test_failure_stays_deferred_across_leader_restart_until_worker_reconnects() -> None:
    simulation, task = isolated_leader(on_lost="fail")
    simulation.kill(11)
    simulation.add(12, "worker")
    simulation.kill(1)
    simulation.restart(1)
    simulation.run(60)
    assert simulation.state(task).display_name == "waiting"
    assert "taskd node forget node11" in explain(simulation.scheduler, simulation.scheduler.task_cache.tasks[task]).text
    simulation.restart(11)
    assert (simulation.state(task), simulation.workers_of(task)) == (TaskState.RUNNING, [11])


@pytest.mark.parametrize(
    ("outcome", "state"), [(Outcome.EXIT_NONZERO, TaskState.FAILED), (Outcome.TIMEOUT, TaskState.TIMED_OUT)]
)
@pytest.mark.parametrize("forgotten", [2, 11])
def test_deferred_failure_of_duplicate_attempt_applies_once_absent_node_is_removed(
    outcome: Outcome, state: TaskState, forgotten: int
) -> None:
    simulation, task = isolated_leader()
    simulation.crash(11)
    simulation.add(12, "worker")
    simulation.exit_task(task, outcome)
    simulation.run(60)
    assert (simulation.state(task), simulation.workers_of(task)) == (TaskState.DEFERRED, [11, 12])
    simulation.request(lambda call: ev.ForgetRequested(call, forgotten))
    simulation.run(1)
    assert simulation.state(task) is state


def test_leader_waits_for_pending_result_of_reconnected_worker() -> None:
    simulation, task = isolated_leader(on_lost="fail")
    simulation.exit_task(task)
    simulation.holds_commits = True
    simulation.connect(1, 11)
    simulation.run(3)
    simulation.holds_commits = False
    simulation.commit(1)
    simulation.settle()
    assert simulation.state(task) is TaskState.SUCCEEDED


def test_stale_deferral_does_not_consume_retries() -> None:
    simulation, task = merged_with_a_stale_deferral()
    assert simulation.outcomes(task) == [Outcome.EXIT_NONZERO, None]


def test_deferred_task_fails_if_worker_reconnects_without_its_process() -> None:
    simulation, task = isolated_leader(on_lost="fail")
    simulation.crash(11)
    simulation.restart(11)
    simulation.run(1)
    assert simulation.record(task).reason == "lost (its worker is gone), and on_lost is fail"


def test_failure_stays_deferred_for_grace_period_after_absent_scheduler_reconnects() -> None:
    simulation, task = isolated_leader(on_lost="fail")
    simulation.restart(2)
    simulation.run(9)
    assert simulation.state(task) is TaskState.DEFERRED
    simulation.run(2)
    assert simulation.state(task) is TaskState.FAILED


def test_deferred_failure_applies_once_absent_scheduler_exceeds_max_out_of_sync_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(nodes, "OUT_OF_SYNC_S_MAX", 7200.0)
    simulation, task = isolated_leader(on_lost="fail")
    simulation.run(7000)
    assert simulation.state(task) is TaskState.DEFERRED
    simulation.run(8000)
    assert simulation.state(task) is TaskState.FAILED


def test_cancel_ends_deferral_and_stops_command_when_worker_returns() -> None:
    simulation, task = isolated_leader(on_lost="fail")
    simulation.cancel(task)
    assert simulation.state(task) is TaskState.CANCELLED
    simulation.connect(1, 11)
    simulation.run(1)
    assert simulation.hosts[11].signals


def test_failure_of_lost_http_task_is_not_deferred() -> None:
    simulation, task = isolated_leader(type="http", on_lost="fail")
    assert simulation.state(task) is TaskState.FAILED


@pytest.mark.parametrize("schedulers", [1, 2])
def test_nothing_is_deferred_while_all_schedulers_are_present(schedulers: int) -> None:
    simulation = cluster(CoreSimulation(), schedulers)
    (task,) = simulation.submit(on_lost="fail")
    simulation.run(10)
    simulation.crash(11)
    simulation.run(5)
    assert simulation.state(task) is TaskState.FAILED
    assert TaskState.DEFERRED not in [change.state for change in simulation.changes]


@pytest.mark.parametrize("type", ["command", "http"])
def test_merge_after_partition_does_not_rerun_at_most_once_task(type: str) -> None:
    simulation, task = merged_with_an_unstarted_attempt(type, on_lost="fail")
    assert simulation.outcomes(task) == [Outcome.LOST, Outcome.PREEMPTED]
    simulation.add(13, "worker")
    simulation.run(30)
    assert (simulation.state(task), simulation.workers_of(task)) == (TaskState.FAILED, [11])
    assert "on_lost is fail" in simulation.record(task).reason


def test_deferred_array_tasks_do_not_stall_sweep() -> None:
    simulation = cluster(CoreSimulation())
    array = simulation.submit_array(5, max_concurrent=2, on_lost="fail")
    simulation.kill(2)
    simulation.crash(11)
    simulation.work = lambda launch_request: Outcome.OK
    simulation.add(12, "worker")
    simulation.run(6)
    assert [simulation.state(array_task_id(array, index)).display_name for index in range(1, 6)] == ["waiting"] * 2 + [
        "succeeded"
    ] * 3
