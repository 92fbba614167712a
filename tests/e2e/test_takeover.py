"""Leaders crash, stop and restart on one machine: clients of other nodes are unaffected, and no task is lost."""

import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import groupby
from pathlib import Path

import pytest

from tests.support.cluster import Events, eventually
from tests.support.load import Load
from tests.support.replicas import Replicas, leader_at, long_command, replicas, replication, store_of, wipe

Build = Callable[..., Replicas]


@pytest.fixture
def build(tmp_path: Path) -> Iterator[Build]:
    """A function that builds a cluster of schedulers and workers, which is torn down after the test."""
    with ExitStack() as stack:

        def make(schedulers: int = 2, workers: int = 1, env: dict[str, str] | None = None) -> Replicas:
            return stack.enter_context(replicas(tmp_path, schedulers, workers, env=env))

        yield make


def test_killed_leader_is_replaced_and_leads_again_after_restart(build: Build, tmp_path: Path) -> None:
    lab = build(2, 2)
    history, (first, second), (worker, _) = lab.history, lab.schedulers, lab.workers
    pids, release = tmp_path / "pids", tmp_path / "release"
    history.submit(worker, history.command(long_command(pids, release)))
    eventually(lambda: pids.exists() and pids.read_text())
    with Load(history, second) as standby_client, Load(history, worker, history.command) as worker_client:
        standby_client.wait_for(20)
        worker_client.wait_for(20)
        first.kill()
        lab.wait_leader(2)
        standby_client.wait_for(20)
        worker_client.wait_for(20)
        first.start()
        lab.wait_leader(1)
        standby_client.wait_for(20)
        worker_client.wait_for(20)
    release.touch()
    report = lab.settle()
    assert history.errors() == []
    assert report.answered == len(history.submissions)
    assert len(pids.read_text().split()) == 1, "a command running across both failovers must not be restarted"


def test_killed_leader_loses_no_acknowledged_task(build: Build) -> None:
    """The leader's clients get errors, but the tasks that it acknowledged are on the standby and run there."""
    lab = build(2, 1)
    first, second = lab.schedulers
    with Load(lab.history, first, pause_s=0, tasks_per_request=5) as load:
        load.wait_for(50)
        first.kill()
        lab.wait_leader(2)
    report = lab.history.settle([store_of(second)])
    assert not report.violations, report.violations
    assert {one.durability for one in lab.history.submissions if one.id} == {"replicated"}


def test_graceful_stop_hands_over_leadership(build: Build) -> None:
    lab = build(2, 1)
    first, second = lab.schedulers
    with Load(lab.history, second) as load, Load(lab.history, lab.workers[0]) as other:
        load.wait_for(20)
        assert first.stop() == 0
        assert leader_at(second) == 2, "the leader must hand over before it exits"
        load.wait_for(20)
        other.wait_for(20)
        first.start()
        lab.wait_leader(1)
        load.wait_for(20)
        other.wait_for(20)
    lab.settle()
    assert lab.history.errors() == []
    for daemon in lab.daemons:
        assert "Traceback" not in daemon.log.read_text()


def test_dead_standby_degrades_durability_until_it_returns(build: Build) -> None:
    lab = build(2, 1, env={"TASKD_SCHEDULER_STANDBY_GRACE_S": "1"})
    first, second = lab.schedulers
    with Load(lab.history, first) as load:
        load.wait_for(20)
        second.kill()
        load.wait_for(20)
        eventually(lambda: first.ok("GET", "/v1/cluster")["durability"] == "local")
        view = first.ok("GET", "/v1/cluster")
        assert view["health"] == "degraded"
        assert view["reason"]
        load.wait_for(20)
        second.start()
        lab.wait_in_sync(2)
        load.wait_for(20)
    view = first.ok("GET", "/v1/cluster")
    assert (view["durability"], view["health"]) == ("replicated", "ok"), view
    durabilities = [durability for durability, _ in groupby(one.durability for one in lab.history.submissions)]
    assert durabilities == ["replicated", "local", "replicated"]
    lab.settle()
    assert lab.history.errors() == []


def test_wiped_standby_catches_up_and_can_lead(build: Build) -> None:
    lab = build(2, 1)
    first, second = lab.schedulers
    with Load(lab.history, lab.workers[0]) as load:
        load.wait_for(20)
        second.kill()
        wipe(second)
        load.wait_for(20)
        second.start()
        lab.wait_in_sync(2)
        load.wait_for(20)
        first.kill()
        lab.wait_leader(2)
        load.wait_for(20)
        wipe(first)
        first.start()
        lab.wait_leader(1)
        load.wait_for(20)
    lab.settle()
    assert lab.history.errors() == []


def test_cluster_recovers_all_tasks_after_every_node_is_killed(build: Build) -> None:
    lab = build(2, 1)
    with Load(lab.history, lab.workers[0], pause_s=0) as load:
        load.wait_for(50)
        for daemon in lab.daemons:
            daemon.kill()
    for daemon in lab.daemons:
        daemon.start(wait=False)
    lab.wait_until_converged()
    lab.settle()


def test_min_replicas_rejects_submissions_while_standby_is_down(build: Build) -> None:
    lab = build(2, 1)
    first, second = lab.schedulers
    for scheduler in lab.schedulers:
        scheduler.stop()
    for scheduler in lab.schedulers:
        scheduler.start(wait=False, env={"TASKD_SCHEDULER_MIN_REPLICAS": "1", "TASKD_SCHEDULER_STANDBY_GRACE_S": "0.5"})
    lab.wait_until_converged()
    assert lab.history.submit(first, lab.history.handler())
    second.kill()
    eventually(lambda: first.ok("GET", "/v1/cluster")["durability"] == "local")
    status, response = first.request("POST", "/v1/tasks", {"argv": ["true"]})
    assert status == 503, response
    assert "standby" in response["error"]["message"], response
    second.start()
    lab.wait_in_sync(2)
    assert lab.history.submit(first, lab.history.handler())
    lab.settle()


def test_standby_serves_same_reads_as_leader(build: Build) -> None:
    lab = build(2, 1)
    first, second = lab.schedulers
    ids = lab.history.submit(second, *[lab.history.handler()] * 5)
    results = second.wait(ids)
    lab.settle()
    for path in (f"/{ids[0]}", f"/{ids[0]}/attempts", f"/{ids[1]}/result", "?limit=3"):
        assert second.ok("GET", f"/v1/tasks{path}") == first.ok("GET", f"/v1/tasks{path}")
    first.signal(signal.SIGSTOP)  # The leader is unresponsive, but no node has noticed yet.
    try:
        assert second.ok("GET", f"/v1/tasks/{ids[0]}/result")["state"] == results[ids[0]]["state"]
    finally:
        first.signal(signal.SIGCONT)
    lab.wait_until_converged()  # The standby may have taken over meanwhile.
    view = lab.workers[0].ok("GET", "/v1/cluster")
    assert [(one["node_id"], one["replication"]) for one in view["replicas"]] == [(1, "leading"), (2, "in_sync")]


def test_standby_event_stream_reports_failover_and_continues(build: Build) -> None:
    lab = build(2, 1)
    first, second = lab.schedulers
    with Events(second) as events:
        lab.history.submit(second, lab.history.handler())
        events.wait_for("task.succeeded")
        first.kill()
        events.wait_for("leader.changed")
        lab.history.submit(second, lab.history.handler())
        events.wait_for("task.succeeded")


def test_scheduler_joining_with_node_id_already_in_use_exits(build: Build) -> None:
    lab = build(2, 1)
    first = lab.schedulers[0]
    duplicate = lab.add_scheduler(2, name="twin").start(wait=False)
    with Load(lab.history, first) as load:
        load.wait_for(5)
        assert duplicate.wait_exit() != 0
        lab.drop(duplicate)
        load.wait_for(5)
    text = duplicate.log.read_text()
    assert "Traceback" not in text
    assert any("2" in line and "node ID" in line for line in text.splitlines()), text
    assert replication(first, 2) == "in_sync"
    lab.settle()
    assert {one.durability for one in lab.history.submissions} == {"replicated"}


@pytest.mark.parametrize("returning", [1, 2])
def test_three_schedulers_survive_two_successive_crashes(build: Build, returning: int) -> None:
    """Two of three schedulers die in sequence. Whichever restarts first, the live one with the lowest ID ends up
    leading.
    """
    lab = build(3, 1)
    first, second, third = lab.schedulers
    with Load(lab.history, third) as load:
        load.wait_for(10)
        first.kill()
        lab.wait_leader(2)
        lab.wait_in_sync(3)
        load.wait_for(10)
        second.kill()
        lab.wait_leader(3)
        load.wait_for(10)
        (first, second)[returning - 1].start()
        lab.wait_leader(returning)
        load.wait_for(10)
        (second, first)[returning - 1].start()
        lab.wait_until_converged()
        load.wait_for(10)
    lab.settle()
    assert lab.history.errors() == []
