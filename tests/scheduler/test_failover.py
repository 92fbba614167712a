"""Leader election, replication and failover with several schedulers."""

from collections.abc import Callable

import pytest

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import Outcome, TaskState, decode_record
from taskd.errors import NoLeader, Unavailable
from taskd.protocol import messages as msg
from taskd.scheduler.leader.explain import explain
from tests.scheduler.schedulers import cluster, leaders, submit
from tests.support.core_simulation import CoreSimulation, offer


@pytest.fixture
def simulation() -> CoreSimulation:
    return CoreSimulation()


def states(simulation: CoreSimulation, node_id: int, ids: list[bytes]) -> list[TaskState]:
    return [TaskState(simulation.hosts[node_id].rows[task_id].state) for task_id in ids]


def same_rows(simulation: CoreSimulation, *node_ids: int) -> bool:
    first, *others = (simulation.hosts[node_id].rows for node_id in node_ids)
    return all(other == first for other in others)


def test_standby_has_every_task_reported_as_replicated(simulation: CoreSimulation) -> None:
    cluster(simulation)
    ids = submit(simulation, 1, 3)
    assert simulation.durability[max(simulation.durability)] == "replicated"
    assert states(simulation, 2, ids) == [TaskState.RUNNING] * 2 + [TaskState.QUEUED]
    simulation.run(1.0)
    assert same_rows(simulation, 1, 2)


def test_durability_is_local_without_standby(simulation: CoreSimulation) -> None:
    cluster(simulation, schedulers=1)
    submit(simulation, 1)
    assert simulation.durability[max(simulation.durability)] == "local"


def test_standby_rejects_submissions(simulation: CoreSimulation) -> None:
    cluster(simulation)
    submit(simulation, 2)
    assert isinstance(simulation.last_reply, NoLeader)


def test_running_tasks_survive_failover(simulation: CoreSimulation) -> None:
    cluster(simulation)
    (running,) = submit(simulation, 1)
    queued = submit(simulation, 1, 5)
    simulation.run(0.1)
    simulation.crash(1)
    simulation.run(1.0)
    assert leaders(simulation) == [2]
    simulation.exit_task(running)
    simulation.work = lambda begin: Outcome.OK
    simulation.run(1.0)
    for key in [key for host in simulation.hosts.values() for key in host.running]:
        simulation.exit_task(key.task_id)
    simulation.run(1.0)
    assert set(states(simulation, 2, [running, *queued])) == {TaskState.SUCCEEDED}
    assert all(len(simulation.workers_of(task_id)) == 1 for task_id in [running, *queued])


def test_old_leader_rejoins_as_standby_and_leads_again_once_stable(simulation: CoreSimulation) -> None:
    cluster(simulation)
    simulation.crash(1)
    simulation.run(1.0)
    ids = submit(simulation, 2, 4)
    simulation.restart(1)
    simulation.run(5.0)
    assert leaders(simulation) == [2]
    assert same_rows(simulation, 1, 2)
    simulation.run(20.0)
    assert leaders(simulation) == [1]
    (task,) = submit(simulation, 1)
    simulation.run(1.0)
    assert same_rows(simulation, 1, 2)
    assert set(ids) | {task} <= set(simulation.hosts[1].rows)


def test_stopping_leader_hands_over_immediately(simulation: CoreSimulation) -> None:
    cluster(simulation)
    submit(simulation, 1, 3)
    simulation.post(1, ev.StopRequested(5.0))
    simulation.run(0.5)
    assert simulation.hosts[1].exited == fx.Exit(0, "stopped")
    assert leaders(simulation) == [2]


@pytest.mark.parametrize("is_lost", [False, True])
def test_stopping_leader_waits_for_standby_that_is_catching_up(simulation: CoreSimulation, is_lost: bool) -> None:
    cluster(simulation, 1)
    (task,) = submit(simulation, 1)
    simulation.holds_reads = True
    simulation.add(2, "scheduler")
    simulation.post(1, ev.StopRequested(5.0))
    simulation.run(1.0)
    assert simulation.hosts[1].exited is None
    if is_lost:
        simulation.crash(2)
        assert simulation.hosts[1].exited == fx.Exit(0, "stopped")
        return
    simulation.holds_reads = False
    while simulation.held_reads:
        simulation.read()
        simulation.settle()
    simulation.run(1.0)
    assert simulation.hosts[1].exited == fx.Exit(0, "stopped")
    assert leaders(simulation) == [2]
    assert task in simulation.hosts[2].rows


def test_new_leader_does_not_wait_for_replication_to_stopped_leader(simulation: CoreSimulation) -> None:
    cluster(simulation)
    simulation.post(1, ev.StopRequested(5.0))
    simulation.settle()
    simulation.cut(1, 2, is_orderly=True)
    assert leaders(simulation) == [2]
    submit(simulation, 2)
    simulation.run(0.01)
    assert simulation.durability[max(simulation.durability)] == "local"


def test_lowest_surviving_id_of_three_schedulers_leads(simulation: CoreSimulation) -> None:
    cluster(simulation, schedulers=3)
    simulation.crash(1)
    simulation.run(1.0)
    assert leaders(simulation) == [2]
    simulation.crash(2)
    simulation.run(1.0)
    assert leaders(simulation) == [3]
    ids = submit(simulation, 3, 2)
    simulation.restart(2)
    simulation.restart(1)
    simulation.run(40.0)
    assert leaders(simulation) == [1]
    assert same_rows(simulation, 1, 2, 3)
    assert set(ids) <= set(simulation.hosts[1].rows)


def test_no_scheduler_claims_leadership_while_a_peer_follows_a_leader(simulation: CoreSimulation) -> None:
    cluster(simulation, schedulers=3)
    simulation.cut(1, 2)
    simulation.run(5.0)
    assert leaders(simulation) == [1]
    simulation.connect(1, 2)
    simulation.run(1.0)
    assert leaders(simulation) == [1]


def test_both_sides_of_partition_make_progress_and_merge_afterwards(simulation: CoreSimulation) -> None:
    cluster(simulation, schedulers=2, workers=2)
    before = submit(simulation, 1, 2)
    simulation.run(0.1)
    for one, other in ((1, 2), (1, 12), (2, 11)):
        simulation.cut(one, other)
    simulation.run(8.0)
    assert leaders(simulation) == [1, 2]
    left, right = submit(simulation, 1, 2), submit(simulation, 2, 2)
    for one, other in ((1, 2), (1, 12), (2, 11)):
        simulation.connect(one, other)
    simulation.run(30.0)
    assert leaders(simulation) == [1]
    for _ in range(10):
        for key in [key for host in simulation.hosts.values() for key in host.running]:
            simulation.exit_task(key.task_id)
        simulation.run(15.0)
    assert set(states(simulation, 1, [*before, *left, *right])) == {TaskState.SUCCEEDED}
    assert same_rows(simulation, 1, 2)


def test_stalled_leader_steps_down_before_accepting_tasks(simulation: CoreSimulation) -> None:
    cluster(simulation)
    for other in (2, 11):
        simulation.cut(1, other)
    simulation.run(3.0)
    assert 2 in leaders(simulation)
    simulation.post(1, ev.Stalled(10.0))
    submit(simulation, 1)
    assert simulation.last_reply is None
    simulation.connect(1, 2)
    simulation.connect(1, 11)
    simulation.run(0.1)
    assert leaders(simulation) == [2]
    assert isinstance(simulation.replies[max(simulation.replies)], NoLeader)


def test_wiped_scheduler_catches_up_before_leading(simulation: CoreSimulation) -> None:
    cluster(simulation, schedulers=2)
    ids = submit(simulation, 2 - 1, 30)
    simulation.crash(1)
    simulation.run(1.0)
    simulation.wipe(1)
    simulation.run(1.0)
    assert leaders(simulation) == [2]
    simulation.run(20.0)
    assert leaders(simulation) == [1]
    assert set(ids) <= set(simulation.hosts[1].rows)
    assert same_rows(simulation, 1, 2)


def test_new_standby_can_take_over_once_caught_up(simulation: CoreSimulation) -> None:
    cluster(simulation, schedulers=1)
    ids = submit(simulation, 1, 3)
    simulation.is_founder = False
    simulation.add(2, "scheduler")
    simulation.run(0.5)
    simulation.crash(1)
    simulation.run(1.0)
    assert leaders(simulation) == [2]
    assert set(ids) <= set(simulation.hosts[2].rows)


def crash_with_unreplicated_task(simulation: CoreSimulation, node_id: int) -> bytes:
    """Crash a scheduler and leave on its disk a task from a commit that its version vector does not cover."""
    host = simulation.hosts[node_id]
    (task_id,) = submit(simulation, node_id, not_before_utc=simulation.utc + 10_000)
    simulation.run(0.1)
    simulation.crash(node_id)
    row = host.rows[task_id]
    host.version_vector[row.commit_id.term] = row.lsn - 1
    host.has_unreplicated = True
    return task_id


def test_unreplicated_rows_of_a_leader_reach_its_standbys(simulation: CoreSimulation) -> None:
    cluster(simulation, schedulers=1)
    task_id = crash_with_unreplicated_task(simulation, 1)
    simulation.restart(1)
    simulation.is_founder = False
    simulation.add(2, "scheduler")
    simulation.run(20.0)
    assert leaders(simulation) == [1]
    assert task_id in simulation.hosts[2].rows
    assert same_rows(simulation, 1, 2)
    assert not simulation.hosts[1].has_unreplicated


def test_unreplicated_rows_of_a_standby_reach_the_leader(simulation: CoreSimulation) -> None:
    cluster(simulation, schedulers=2, workers=0)
    simulation.cut(1, 2)
    simulation.run(2.0)
    assert leaders(simulation) == [1, 2]
    task_id = crash_with_unreplicated_task(simulation, 2)
    simulation.restart(2)
    simulation.connect(1, 2)
    simulation.run(5.0)
    assert leaders(simulation) == [1]
    assert task_id in simulation.hosts[1].rows
    assert same_rows(simulation, 1, 2)
    assert not simulation.hosts[2].has_unreplicated


def test_standby_interrupted_during_catch_up_fetches_missing_rows(simulation: CoreSimulation) -> None:
    cluster(simulation, schedulers=1)
    ids = submit(simulation, 1, 1200)  # more than a page
    simulation.is_founder = False
    simulation.holds_commits = True
    standby = simulation.add(2, "scheduler")
    while not standby.has_unreplicated:
        simulation.run(0.1)
        for node_id, host in simulation.hosts.items():
            if host.held_commits and not standby.has_unreplicated:
                simulation.commit(node_id)
    simulation.crash(1)
    simulation.crash(2)
    simulation.holds_commits = False
    assert 0 < len(set(ids) & set(standby.rows)) < len(ids)
    simulation.restart(2)
    simulation.restart(1)
    simulation.run(20.0)
    assert set(ids) <= set(simulation.hosts[2].rows)
    assert not simulation.hosts[2].has_unreplicated


def test_leader_falls_back_to_local_durability_soon_after_last_standby_dies(simulation: CoreSimulation) -> None:
    cluster(simulation)
    (before,) = submit(simulation, 1)
    simulation.crash(2)
    (after,) = submit(simulation, 1)
    simulation.exit_task(before)
    assert simulation.last_reply is None
    assert states(simulation, 1, [before, after]) == [TaskState.SUCCEEDED, TaskState.ASSIGNED]
    simulation.run(0.3)
    assert simulation.durability[max(simulation.durability)] == "local"
    assert any(effect.kind == "durability.local" for _, effect in simulation.announced)
    worker = simulation.hosts[11]
    assert [key.task_id for key in worker.running] == [after]
    assert worker.node.worker is not None
    assert worker.node.worker.unacknowledged_count == 0


@pytest.mark.parametrize("options", [{"min_replicas": 1}, {"standby_grace_s": 2.0}], ids=str)
def test_leader_waits_for_dead_standby_if_configured(simulation: CoreSimulation, options: dict[str, float]) -> None:
    cluster(simulation, **options)
    simulation.holds_commits = True
    submit(simulation, 1)
    simulation.crash(2)
    simulation.holds_commits = False
    simulation.commit(1)
    simulation.run(1.0)
    simulation.restart(2)
    simulation.run(1.0)
    assert simulation.durability[max(simulation.durability)] == "replicated"


def test_leader_waits_for_standby_that_reconnects_immediately(simulation: CoreSimulation) -> None:
    cluster(simulation)
    simulation.cut(1, 2)
    submit(simulation, 1)
    simulation.run(0.1)
    simulation.holds_reads = True  # Catching up takes a while.
    simulation.connect(1, 2)
    simulation.run(0.5)
    assert simulation.last_reply is None
    simulation.holds_reads = False
    while simulation.held_reads:
        simulation.read()
        simulation.settle()
    assert simulation.durability[max(simulation.durability)] == "replicated"


def test_min_replicas_rejects_tasks_that_cannot_be_replicated(simulation: CoreSimulation) -> None:
    cluster(simulation, min_replicas=1)
    simulation.crash(2)
    submit(simulation, 1)
    simulation.run(3.0)
    assert isinstance(simulation.replies[max(simulation.replies)], Unavailable)
    submit(simulation, 1)
    assert isinstance(simulation.last_reply, Unavailable)


def test_finished_tasks_are_purged_on_standby_too(simulation: CoreSimulation) -> None:
    cluster(simulation, finished_age_max_s=100.0)
    simulation.work = lambda begin: Outcome.OK
    ids = submit(simulation, 1, 3)
    simulation.run(1.0)
    assert states(simulation, 2, ids) == [TaskState.SUCCEEDED] * 3
    simulation.crash(2)
    simulation.run(300.0)
    assert not simulation.hosts[1].rows
    assert simulation.hosts[2].rows
    simulation.restart(2)
    simulation.run(5.0)
    assert not simulation.hosts[2].rows


def test_purged_task_is_not_resurrected_from_stale_disk(simulation: CoreSimulation) -> None:
    cluster(simulation, finished_age_max_s=100.0)
    simulation.work = lambda begin: Outcome.OK
    submit(simulation, 1, 3)
    simulation.run(1.0)
    simulation.crash(2)
    simulation.run(300.0)
    simulation.crash(1)
    simulation.restart(2)
    simulation.run(5.0)
    assert leaders(simulation) == [2]
    simulation.restart(1)
    simulation.run(60.0)
    assert leaders(simulation) == [1]
    simulation.run(300.0)
    assert not simulation.hosts[1].rows
    assert not simulation.hosts[2].rows


def test_lost_attempt_stays_lost_when_its_worker_reconnects(simulation: CoreSimulation) -> None:
    cluster(simulation, schedulers=1, workers=2)
    (task,) = submit(simulation, 1)
    worker = simulation.workers_of(task)[0]
    simulation.cut(1, worker)
    simulation.run(7.0)
    assert len(simulation.workers_of(task)) == 2
    simulation.connect(1, worker)
    simulation.run(0.1)
    record = decode_record(simulation.hosts[1].rows[task].record)
    assert [attempt.outcome for attempt in record.attempts] == [Outcome.LOST, None]


def test_worker_reports_its_leader_to_schedulers(simulation: CoreSimulation) -> None:
    cluster(simulation, schedulers=2)
    reports = [message for source, to, message in simulation.sent if source == 11 and isinstance(message, msg.Leading)]
    assert reports
    assert reports[-1].term is not None


def test_leadership_handover_to_crash_looping_scheduler_backs_off(simulation: CoreSimulation) -> None:
    cluster(simulation)
    waits = []
    for _ in range(4):
        simulation.crash(1)
        simulation.run(1.0)
        simulation.restart(1)
        restarted_at = simulation.now
        while leaders(simulation) != [1]:
            simulation.run(1.0)
        waits.append(round(simulation.now - restarted_at, -1))
    assert waits == [10, 20, 40, 80]


def test_failed_leadership_handover_is_not_retried_immediately(
    simulation: CoreSimulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster(simulation, workers=0)
    simulation.crash(1)
    simulation.run(1.0)
    simulation.restart(1)
    standby = simulation.hosts[1]
    simulation.run(1.0)
    commit = simulation.commit
    # From now on, each commit on the standby takes longer than the handover timeout.
    monkeypatch.setattr(simulation, "commit", lambda node_id: None if node_id == 1 else commit(node_id))
    for number in range(300):
        simulation.run(0.1)
        if standby.held_commits and number % 15 == 0:
            commit(1)
        submit(simulation, 2)
    handovers = [log for log in simulation.logs if log.event == "handing over"]
    assert 0 < len(handovers) < 4


def test_results_committed_while_a_scheduler_is_down_are_provisional_until_it_returns(
    simulation: CoreSimulation,
) -> None:
    cluster(simulation, workers=1)
    simulation.work = lambda begin: Outcome.OK
    (before,) = submit(simulation, 1)
    simulation.run(1.0)
    submit(simulation, 1)  # A standby knows that a commit is on the leader's disk when the next commit arrives.
    simulation.run(1.0)
    simulation.crash(1)
    simulation.run(1.0)
    (after,) = submit(simulation, 2)
    simulation.run(1.0)
    scheduler = simulation.hosts[2].node.scheduler
    assert scheduler is not None
    rows = simulation.hosts[2].rows
    assert not scheduler.is_provisional(rows[before].commit_id)
    assert scheduler.is_provisional(rows[after].commit_id)
    simulation.restart(1)
    simulation.run(2.0)
    assert not scheduler.is_provisional(rows[after].commit_id)


def test_result_is_provisional_until_every_scheduler_has_it(simulation: CoreSimulation) -> None:
    cluster(simulation, schedulers=3, workers=1)
    simulation.work = lambda begin: Outcome.OK
    (replicated,) = submit(simulation, 1)
    simulation.run(1.0)
    simulation.links -= {(1, 3), (3, 1)}  # Messages are dropped, but neither side has noticed yet.
    (task,) = submit(simulation, 1)
    simulation.run(1.0)
    leader, standby = simulation.hosts[1].node.scheduler, simulation.hosts[2].node.scheduler
    assert leader is not None
    assert standby is not None
    rows = simulation.hosts[1].rows
    assert leader.leader.standbys.in_sync == [2, 3]
    assert not leader.is_provisional(rows[replicated].commit_id)
    assert leader.is_provisional(rows[task].commit_id)
    assert standby.is_provisional(rows[task].commit_id)
    simulation.post(1, ev.ReplicationAwaited(777))
    simulation.run(1.0)
    assert 777 not in simulation.replies, (
        "waiters are notified only once the standby has the result or is considered lost"
    )
    simulation.post(1, ev.PeerDown(3, "silent", False), 3)
    simulation.run(1.0)
    assert 777 in simulation.replies
    assert not leader.is_provisional(rows[replicated].commit_id)
    assert leader.is_provisional(rows[task].commit_id)


def test_results_unacknowledged_by_lost_standby_are_provisional(simulation: CoreSimulation) -> None:
    cluster(simulation, workers=1)
    simulation.work = lambda begin: Outcome.OK
    simulation.links -= {(1, 2), (2, 1)}  # Messages are dropped, but neither side has noticed yet.
    (task,) = submit(simulation, 1)
    simulation.run(2.0)
    simulation.post(1, ev.PeerDown(2, "silent", False), 2)
    simulation.run(3.0)
    scheduler = simulation.hosts[1].node.scheduler
    assert scheduler is not None
    assert scheduler.is_provisional(simulation.hosts[1].rows[task].commit_id)


@pytest.mark.slow
@pytest.mark.timeout(600)  # Two simulated days take half a minute of CPU time.
def test_last_seen_time_of_connected_schedulers_is_refreshed(simulation: CoreSimulation) -> None:
    cluster(simulation)
    started_utc = simulation.utc
    simulation.run(2 * 86_400.0)
    for node_id in (1, 2):
        assert simulation.hosts[2].node_rows[node_id].seen_utc > started_utc + 86_400.0


def test_success_supersedes_failure_when_partition_heals(simulation: CoreSimulation) -> None:
    cluster(simulation, workers=2)
    simulation.work = lambda begin: None
    (task,) = submit(simulation, 1, retries=0)
    (holder,) = simulation.workers_of(task)
    other = 23 - holder
    for left, right in ((1, 2), (1, other), (2, holder)):
        simulation.cut(left, right)
    simulation.run(12.0)
    assert leaders(simulation) == [1, 2]
    assert simulation.workers_of(task) == [holder, other]
    for node_id, outcome in ((holder, Outcome.EXCEPTION), (other, Outcome.OK)):
        (key,) = simulation.hosts[node_id].running
        simulation.post(
            node_id, ev.Progressed([], [msg.AttemptEnded(key, outcome, simulation.utc, simulation.utc, b"")])
        )
        simulation.run(0.1)
    assert states(simulation, 1, [task]) + states(simulation, 2, [task]) == [TaskState.FAILED, TaskState.SUCCEEDED]
    for left, right in ((1, 2), (1, other), (2, holder)):
        simulation.connect(left, right)
    simulation.run(20.0)
    assert states(simulation, 1, [task]) == [TaskState.SUCCEEDED]
    assert {(effect.before, effect.after) for _, effect in simulation.superseded} == {
        (TaskState.FAILED, TaskState.SUCCEEDED)
    }
    leader_after_healing = 2
    assert leader_after_healing in [node_id for node_id, _ in simulation.superseded]


def test_last_surviving_scheduler_emits_local_durability_event_after_becoming_leader(
    simulation: CoreSimulation,
) -> None:
    cluster(simulation)
    simulation.crash(1)
    simulation.run(5.0)
    kinds = [effect.kind for node_id, effect in simulation.announced if node_id == 2]
    assert kinds.index("leader.changed") < kinds.index("durability.local")


def test_draining_offline_node_preserves_its_scheduler_and_worker_roles(simulation: CoreSimulation) -> None:
    for node_id in (1, 2):
        simulation.add(node_id, "scheduler", "worker")
    simulation.run(2.0)
    simulation.crash(1)
    simulation.run(2.0)
    seen_utc = simulation.hosts[2].node_rows[1].seen_utc
    for _ in range(2):
        simulation.request(lambda call: ev.DrainRequested(call, 1, "upkeep"), 2)
        simulation.crash(2)
        simulation.restart(2)
        simulation.run(2.0)
    row = simulation.hosts[2].node_rows[1]
    assert (row.roles, row.drain_reason, row.seen_utc) == (("scheduler", "worker"), "upkeep", seen_utc)
    scheduler = simulation.hosts[2].node.scheduler
    assert scheduler is not None
    assert [other.node_id for other in scheduler.leader.standbys.unsynced_schedulers(simulation.now)] == [1]


def test_task_being_assigned_is_not_marked_lost_when_partitioned_leaders_merge(simulation: CoreSimulation) -> None:
    cluster(simulation, workers=0)
    (task,) = submit(simulation, 1, on_lost="fail")
    simulation.cut(1, 2)
    simulation.add(11, "worker")
    simulation.cut(2, 11)
    simulation.run(15.0)
    assert leaders(simulation) == [1, 2]
    assert simulation.workers_of(task) == [11]
    simulation.holds_commits = True
    simulation.connect(1, 2)
    simulation.add(12, "worker")
    assert task in [row.id for row in simulation.hosts[2].held_commits[-1].updated]
    while simulation.hosts[1].held_commits:  # Scheduler 1 steps down and sends its rows.
        simulation.commit(1)
        simulation.settle()
    simulation.holds_commits = False
    while simulation.hosts[2].held_commits:
        simulation.commit(2)
        simulation.settle()
    simulation.run(1.0)
    assert leaders(simulation) == [2]
    assert states(simulation, 2, [task]) == [TaskState.RUNNING]
    assert simulation.workers_of(task) == [11, 12]


@pytest.mark.parametrize("on_lost", ["retry", "fail"])
def test_success_of_task_unknown_to_leader_is_recorded_once_its_row_is_replicated(
    simulation: CoreSimulation, on_lost: str
) -> None:
    cluster(simulation)
    simulation.crash(1)
    simulation.run(15.0)
    (task,) = submit(simulation, 2, on_lost=on_lost)
    assert simulation.workers_of(task) == [11]
    simulation.crash(2)
    simulation.run(1)
    simulation.exit_task(task)
    simulation.restart(1)
    simulation.run(3)
    assert leaders(simulation) == [1]
    assert simulation.hosts[11].node.worker.unacknowledged_count == 1
    simulation.restart(2)
    simulation.run(30)
    assert simulation.workers_of(task) == [11]
    assert states(simulation, 1, [task]) == [TaskState.SUCCEEDED]


def test_attempt_merged_from_other_scheduler_is_lost_if_its_worker_never_reconnects(simulation: CoreSimulation) -> None:
    cluster(simulation)
    simulation.crash(1)
    simulation.run(1)
    (task,) = submit(simulation, 2)
    assert simulation.workers_of(task) == [11]
    simulation.crash(2)
    simulation.crash(11)
    simulation.restart(1)
    simulation.run(15)
    simulation.restart(2)
    simulation.run(15)
    assert leaders(simulation) == [1]
    assert states(simulation, 1, [task]) == [TaskState.QUEUED]
    assert [attempt.outcome for attempt in simulation.record(task).attempts] == [Outcome.LOST]


def run_at_most_once_task_unreplicated(simulation: CoreSimulation, isolate_standby: Callable[[], None]) -> bytes:
    """Replicate an at-most-once task, isolate the standby, run the task to completion, and crash the leader."""
    (task,) = submit(simulation, 1, on_lost="fail", not_before_utc=simulation.utc + 4.0)
    isolate_standby()
    simulation.run(5.0)
    simulation.exit_task(task)
    assert states(simulation, 1, [task]) == [TaskState.SUCCEEDED]
    simulation.crash(1)
    return task


def test_restarted_scheduler_delays_at_most_once_tasks_that_may_have_already_run(simulation: CoreSimulation) -> None:
    cluster(simulation)
    task = run_at_most_once_task_unreplicated(simulation, lambda: simulation.crash(2))
    simulation.restart(2)
    simulation.run(5.0)
    assert leaders(simulation) == [2]
    scheduler = simulation.hosts[2].node.scheduler
    assert scheduler is not None
    explanation = explain(scheduler, scheduler.task_cache.tasks[task])
    assert explanation.reason == "MayHaveRun"
    assert explanation.until_utc is not None
    assert 4.0 < explanation.until_utc - simulation.utc < 10.0
    (other,) = submit(simulation, 2)
    assert simulation.workers_of(other) == [11], "other tasks are not held back"
    assert states(simulation, 2, [task]) == [TaskState.QUEUED]
    simulation.restart(1)
    simulation.run(3.0)
    assert states(simulation, 2, [task]) == [TaskState.SUCCEEDED]
    assert simulation.workers_of(task) == [11]


def test_partitioned_standby_learns_from_workers_that_it_missed_commits(simulation: CoreSimulation) -> None:
    cluster(simulation)
    simulation.run(20.0)
    task = run_at_most_once_task_unreplicated(simulation, lambda: simulation.cut(1, 2))
    simulation.run(5.0)
    assert leaders(simulation) == [2]
    assert states(simulation, 2, [task]) == [TaskState.QUEUED]
    simulation.run(6.0)
    assert simulation.workers_of(task) == [11, 11], "it waits for restart_grace_s at most"


def test_spoofed_attempt_key_from_worker_delays_at_most_once_tasks_only_briefly(simulation: CoreSimulation) -> None:
    cluster(simulation)
    simulation.crash(2)
    spoofed_key = msg.AttemptKey(bytes(16), 1, msg.Term(7, 7, 7), 7)
    simulation.run(11.0)
    register = msg.Register(offer(), (), (), None, newest=spoofed_key)
    simulation.post(1, ev.Received(11, [register]), 11)
    (task,) = submit(simulation, 1, on_lost="fail")
    simulation.run(0.3)
    assert simulation.workers_of(task) == [11]


def test_new_leader_learns_of_drain_from_another_scheduler(
    simulation: CoreSimulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster(simulation, schedulers=3, workers=1)
    simulation.crash(1)
    simulation.run(5.0)
    simulation.request(lambda call: ev.DrainRequested(call, 11, "new disk"), node_id=2)
    connect = simulation.connect
    with monkeypatch.context() as patch:  # Scheduler 1 reaches only the other standby, not the leader.
        patch.setattr(simulation, "connect", lambda one, other: None if other == 2 else connect(one, other))
        simulation.restart(1)
    simulation.run(2.0)
    simulation.crash(2)
    simulation.run(5.0)
    assert leaders(simulation) == [1]
    worker = simulation.scheduler.registry.get(11)
    assert worker is not None
    assert worker.drain_reason == "new disk"


def test_settings_changed_while_becoming_leader_are_applied(simulation: CoreSimulation) -> None:
    simulation.holds_reads = True
    simulation.add(1, "scheduler")
    simulation.run(2.0)
    assert simulation.scheduler.is_loading
    simulation.post(1, ev.SettingsChanged(SchedulerSettings(queued_max=7)))
    simulation.settle()
    while simulation.held_reads:
        simulation.read()
        simulation.settle()
    assert simulation.scheduler.leader is not None
    assert simulation.scheduler.leader.context.settings.queued_max == 7
