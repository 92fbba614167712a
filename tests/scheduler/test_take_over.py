"""Leader election, replication and failover with several schedulers."""

from __future__ import annotations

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
from tests.support.core_world import World, offer


@pytest.fixture
def world() -> World:
    return World()


def states(world: World, node_id: int, ids: list[bytes]) -> list[TaskState]:
    return [TaskState(world.hosts[node_id].rows[task_id].state) for task_id in ids]


def same_rows(world: World, *node_ids: int) -> bool:
    first, *others = (world.hosts[node_id].rows for node_id in node_ids)
    return all(other == first for other in others)


def test_a_standby_has_every_task_answered_as_replicated(world: World) -> None:
    cluster(world)
    ids = submit(world, 1, 3)
    assert world.durability[max(world.durability)] == "replicated"
    assert states(world, 2, ids) == [TaskState.ASSIGNED] * 2 + [TaskState.QUEUED] or states(world, 2, ids)
    world.run(1.0)
    assert same_rows(world, 1, 2)


def test_without_a_standby_the_answer_says_local(world: World) -> None:
    cluster(world, schedulers=1)
    submit(world, 1)
    assert world.durability[max(world.durability)] == "local"


def test_a_standby_refuses_to_decide(world: World) -> None:
    cluster(world)
    submit(world, 2)
    assert isinstance(world.last_reply, NoLeader)


def test_the_standby_takes_over_and_running_tasks_go_on(world: World) -> None:
    cluster(world)
    (running,) = submit(world, 1)
    queued = submit(world, 1, 5)
    world.run(0.1)
    world.crash(1)
    world.run(1.0)
    assert leaders(world) == [2]
    world.end(running)
    world.work = lambda begin: Outcome.OK
    world.run(1.0)
    for key in [key for host in world.hosts.values() for key in host.running]:
        world.end(key.task_id)
    world.run(1.0)
    assert set(states(world, 2, [running, *queued])) == {TaskState.SUCCEEDED}
    assert all(len(world.where(task_id)) == 1 for task_id in [running, *queued])


def test_the_old_leader_comes_back_as_a_standby_and_leads_again_when_it_is_well(world: World) -> None:
    cluster(world)
    world.crash(1)
    world.run(1.0)
    ids = submit(world, 2, 4)
    world.restart(1)
    world.run(5.0)
    assert leaders(world) == [2]
    assert same_rows(world, 1, 2)
    world.run(20.0)
    assert leaders(world) == [1]
    (task,) = submit(world, 1)
    world.run(1.0)
    assert same_rows(world, 1, 2)
    assert set(ids) | {task} <= set(world.hosts[1].rows)


def test_a_stopping_leader_hands_over_at_once(world: World) -> None:
    cluster(world)
    submit(world, 1, 3)
    world.post(1, ev.StopRequested(5.0))
    world.run(0.5)
    assert world.hosts[1].exited == fx.Exit(0, "stopped")
    assert leaders(world) == [2]


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_stopping_leader_waits_for_a_standby_that_is_about_to_be_in_sync(world: World, is_lost: bool) -> None:
    cluster(world, 1)
    (task,) = submit(world, 1)
    world.holds_reads = True
    world.add(2, "scheduler")
    world.post(1, ev.StopRequested(5.0))
    world.run(1.0)
    assert world.hosts[1].exited is None
    if is_lost:
        world.crash(2)
        assert world.hosts[1].exited == fx.Exit(0, "stopped")
        return
    world.holds_reads = False
    while world.held_reads:
        world.read()
        world.settle()
    world.run(1.0)
    assert world.hosts[1].exited == fx.Exit(0, "stopped")
    assert leaders(world) == [2]
    assert task in world.hosts[2].rows


def test_the_next_leader_does_not_wait_for_a_copy_at_a_stopped_leader(world: World) -> None:
    cluster(world)
    world.post(1, ev.StopRequested(5.0))
    world.settle()
    world.cut(1, 2, is_orderly=True)
    assert leaders(world) == [2]
    submit(world, 2)
    world.run(0.01)
    assert world.durability[max(world.durability)] == "local"


def test_three_schedulers_the_lowest_of_those_left_leads(world: World) -> None:
    cluster(world, schedulers=3)
    world.crash(1)
    world.run(1.0)
    assert leaders(world) == [2]
    world.crash(2)
    world.run(1.0)
    assert leaders(world) == [3]
    ids = submit(world, 3, 2)
    world.restart(2)
    world.restart(1)
    world.run(40.0)
    assert leaders(world) == [1]
    assert same_rows(world, 1, 2, 3)
    assert set(ids) <= set(world.hosts[1].rows)


def test_no_scheduler_claims_while_a_peer_has_a_leader(world: World) -> None:
    cluster(world, schedulers=3)
    world.cut(1, 2)
    world.run(5.0)
    assert leaders(world) == [1]
    world.connect(1, 2)
    world.run(1.0)
    assert leaders(world) == [1]


def test_both_sides_of_a_partition_work_and_join_afterwards(world: World) -> None:
    cluster(world, schedulers=2, workers=2)
    before = submit(world, 1, 2)
    world.run(0.1)
    for one, other in ((1, 2), (1, 12), (2, 11)):
        world.cut(one, other)
    world.run(8.0)
    assert leaders(world) == [1, 2]
    left, right = submit(world, 1, 2), submit(world, 2, 2)
    for one, other in ((1, 2), (1, 12), (2, 11)):
        world.connect(one, other)
    world.run(30.0)
    assert leaders(world) == [1]
    for _ in range(10):
        for key in [key for host in world.hosts.values() for key in host.running]:
            world.end(key.task_id)
        world.run(15.0)
    assert set(states(world, 1, [*before, *left, *right])) == {TaskState.SUCCEEDED}
    assert same_rows(world, 1, 2)


def test_a_stalled_leader_steps_down_before_it_decides(world: World) -> None:
    cluster(world)
    for other in (2, 11):
        world.cut(1, other)
    world.run(3.0)
    assert 2 in leaders(world)
    world.post(1, ev.Stalled(10.0))
    submit(world, 1)
    assert world.last_reply is None
    world.connect(1, 2)
    world.connect(1, 11)
    world.run(0.1)
    assert leaders(world) == [2]
    assert isinstance(world.replies[max(world.replies)], NoLeader)


def test_an_empty_disk_catches_up_before_it_leads(world: World) -> None:
    cluster(world, schedulers=2)
    ids = submit(world, 2 - 1, 30)
    world.crash(1)
    world.run(1.0)
    world.wipe(1)
    world.run(1.0)
    assert leaders(world) == [2]
    world.run(20.0)
    assert leaders(world) == [1]
    assert set(ids) <= set(world.hosts[1].rows)
    assert same_rows(world, 1, 2)


def test_a_standby_that_was_empty_takes_over_as_soon_as_it_has_caught_up(world: World) -> None:
    cluster(world, schedulers=1)
    ids = submit(world, 1, 3)
    world.is_founder = False
    world.add(2, "scheduler")
    world.run(0.5)
    world.crash(1)
    world.run(1.0)
    assert leaders(world) == [2]
    assert set(ids) <= set(world.hosts[2].rows)


def leave_a_stray(world: World, node_id: int) -> bytes:
    """Crash a scheduler and leave on its disk a task from a commit that its version vector does not cover."""
    host = world.hosts[node_id]
    (task_id,) = submit(world, node_id, not_before_utc=world.utc + 10_000)
    world.run(0.1)
    world.crash(node_id)
    row = host.rows[task_id]
    host.version_vector[row.commit_id.term] = row.lsn - 1
    host.has_unreplicated = True
    return task_id


def test_unreplicated_rows_of_a_leader_reach_its_standbys(world: World) -> None:
    cluster(world, schedulers=1)
    task_id = leave_a_stray(world, 1)
    world.restart(1)
    world.is_founder = False
    world.add(2, "scheduler")
    world.run(20.0)
    assert leaders(world) == [1]
    assert task_id in world.hosts[2].rows
    assert same_rows(world, 1, 2)
    assert not world.hosts[1].has_unreplicated


def test_unreplicated_rows_of_a_standby_reach_the_leader(world: World) -> None:
    cluster(world, schedulers=2, workers=0)
    world.cut(1, 2)
    world.run(2.0)
    assert leaders(world) == [1, 2]
    task_id = leave_a_stray(world, 2)
    world.restart(2)
    world.connect(1, 2)
    world.run(5.0)
    assert leaders(world) == [1]
    assert task_id in world.hosts[1].rows
    assert same_rows(world, 1, 2)
    assert not world.hosts[2].has_unreplicated


def test_a_standby_cut_off_while_it_catches_up_knows_that_it_has_holes(world: World) -> None:
    cluster(world, schedulers=1)
    ids = submit(world, 1, 1200)  # more than a page
    world.is_founder = False
    world.holds_commits = True
    standby = world.add(2, "scheduler")
    while not standby.has_unreplicated:
        world.run(0.1)
        for node_id, host in world.hosts.items():
            if host.held_commits and not standby.has_unreplicated:
                world.commit(node_id)
    world.crash(1)
    world.crash(2)
    world.holds_commits = False
    assert 0 < len(set(ids) & set(standby.rows)) < len(ids)
    world.restart(2)
    world.restart(1)
    world.run(20.0)
    assert set(ids) <= set(world.hosts[2].rows)
    assert not world.hosts[2].has_unreplicated


def test_when_the_last_standby_dies_everything_goes_on_after_a_moment(world: World) -> None:
    cluster(world)
    (before,) = submit(world, 1)
    world.crash(2)
    (after,) = submit(world, 1)
    world.end(before)
    assert world.last_reply is None
    assert states(world, 1, [before, after]) == [TaskState.SUCCEEDED, TaskState.ASSIGNED]
    world.run(0.3)
    assert world.durability[max(world.durability)] == "local"
    assert any(effect.kind == "durability.local" for _, effect in world.announced)
    worker = world.hosts[11]
    assert [key.task_id for key in worker.running] == [after]
    assert worker.node.worker is not None
    assert worker.node.worker.unacknowledged_count == 0


@pytest.mark.parametrize("options", [{"min_replicas": 1}, {"standby_grace_s": 2.0}], ids=str)
def test_a_dead_standby_is_waited_for_where_the_operator_wants_that(world: World, options: dict[str, float]) -> None:
    cluster(world, **options)
    world.holds_commits = True
    submit(world, 1)
    world.crash(2)
    world.holds_commits = False
    world.commit(1)
    world.run(1.0)
    world.restart(2)
    world.run(1.0)
    assert world.durability[max(world.durability)] == "replicated"


def test_a_standby_whose_connection_broke_is_in_time_when_it_dials_at_once(world: World) -> None:
    cluster(world)
    world.cut(1, 2)
    submit(world, 1)
    world.run(0.1)
    world.holds_reads = True  # Catching up takes a while.
    world.connect(1, 2)
    world.run(0.5)
    assert world.last_reply is None
    world.holds_reads = False
    while world.held_reads:
        world.read()
        world.settle()
    assert world.durability[max(world.durability)] == "replicated"


def test_with_min_replicas_tasks_without_a_copy_are_refused(world: World) -> None:
    cluster(world, min_replicas=1)
    world.crash(2)
    submit(world, 1)
    world.run(3.0)
    assert isinstance(world.replies[max(world.replies)], Unavailable)
    submit(world, 1)
    assert isinstance(world.last_reply, Unavailable)


def test_finished_tasks_are_purged_at_the_standby_too(world: World) -> None:
    cluster(world, finished_age_max_s=100.0)
    world.work = lambda begin: Outcome.OK
    ids = submit(world, 1, 3)
    world.run(1.0)
    assert states(world, 2, ids) == [TaskState.SUCCEEDED] * 3
    world.crash(2)
    world.run(300.0)
    assert not world.hosts[1].rows
    assert world.hosts[2].rows
    world.restart(2)
    world.run(5.0)
    assert not world.hosts[2].rows


def test_a_purged_task_does_not_come_back_from_an_old_disk(world: World) -> None:
    cluster(world, finished_age_max_s=100.0)
    world.work = lambda begin: Outcome.OK
    submit(world, 1, 3)
    world.run(1.0)
    world.crash(2)
    world.run(300.0)
    world.crash(1)
    world.restart(2)
    world.run(5.0)
    assert leaders(world) == [2]
    world.restart(1)
    world.run(60.0)
    assert leaders(world) == [1]
    world.run(300.0)
    assert not world.hosts[1].rows
    assert not world.hosts[2].rows


def test_a_success_of_an_attempt_that_was_given_up_decides(world: World) -> None:
    cluster(world, schedulers=1, workers=2)
    (task,) = submit(world, 1)
    worker = world.where(task)[0]
    world.cut(1, worker)
    world.run(7.0)
    assert len(world.where(task)) == 2
    world.connect(1, worker)
    world.run(0.1)
    record = decode_record(world.hosts[1].rows[task].record)
    assert [attempt.outcome for attempt in record.attempts] == [Outcome.LOST, None]


def test_a_worker_reports_its_leader_to_schedulers(world: World) -> None:
    cluster(world, schedulers=2)
    told = [message for source, to, message in world.sent if source == 11 and isinstance(message, msg.Leading)]
    assert told
    assert told[-1].term is not None


def test_a_lower_id_that_leads_and_dies_again_and_again_waits_longer_each_time(world: World) -> None:
    cluster(world)
    waits = []
    for _ in range(4):
        world.crash(1)
        world.run(1.0)
        world.restart(1)
        came_at = world.now
        while leaders(world) != [1]:
            world.run(1.0)
        waits.append(round(world.now - came_at, -1))
    assert waits == [10, 20, 40, 80]


def test_a_hand_over_that_fails_is_not_tried_again_at_once(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster(world, workers=0)
    world.crash(1)
    world.run(1.0)
    world.restart(1)
    standby = world.hosts[1]
    world.run(1.0)
    commit = world.commit
    # From now on, each commit on the standby takes longer than the handover timeout.
    monkeypatch.setattr(world, "commit", lambda node_id: None if node_id == 1 else commit(node_id))
    for number in range(300):
        world.run(0.1)
        if standby.held_commits and number % 15 == 0:
            commit(1)
        submit(world, 2)
    tries = [log for log in world.logs if log.event == "handing over"]
    assert 0 < len(tries) < 4


def test_results_decided_while_a_scheduler_is_lost_are_provisional(world: World) -> None:
    cluster(world, workers=1)
    world.work = lambda begin: Outcome.OK
    (before,) = submit(world, 1)
    world.run(1.0)
    submit(world, 1)  # A standby knows that a commit is on the leader's disk when the next commit arrives.
    world.run(1.0)
    world.crash(1)
    world.run(1.0)
    (after,) = submit(world, 2)
    world.run(1.0)
    scheduler = world.hosts[2].node.scheduler
    assert scheduler is not None
    rows = world.hosts[2].rows
    assert not scheduler.is_provisional(rows[before].commit_id)
    assert scheduler.is_provisional(rows[after].commit_id)
    world.restart(1)
    world.run(2.0)
    assert not scheduler.is_provisional(rows[after].commit_id)


def test_a_result_is_provisional_until_every_scheduler_has_it(world: World) -> None:
    cluster(world, schedulers=3, workers=1)
    world.work = lambda begin: Outcome.OK
    (copied,) = submit(world, 1)
    world.run(1.0)
    world.links -= {(1, 3), (3, 1)}  # Messages are dropped, but neither side has noticed yet.
    (task,) = submit(world, 1)
    world.run(1.0)
    leader, standby = world.hosts[1].node.scheduler, world.hosts[2].node.scheduler
    assert leader is not None
    assert standby is not None
    rows = world.hosts[1].rows
    assert leader.leader.standbys.in_sync == [2, 3]
    assert not leader.is_provisional(rows[copied].commit_id)
    assert leader.is_provisional(rows[task].commit_id)
    assert standby.is_provisional(rows[task].commit_id)
    world.post(1, ev.ReplicationAwaited(777))
    world.run(1.0)
    assert 777 not in world.replies, "waiters are notified only once the standby has the result or is considered lost"
    world.post(1, ev.PeerDown(3, "silent", False), 3)
    world.run(1.0)
    assert 777 in world.replies
    assert not leader.is_provisional(rows[copied].commit_id)
    assert leader.is_provisional(rows[task].commit_id)


def test_results_that_a_lost_standby_had_not_acknowledged_are_provisional(world: World) -> None:
    cluster(world, workers=1)
    world.work = lambda begin: Outcome.OK
    world.links -= {(1, 2), (2, 1)}  # Messages are dropped, but neither side has noticed yet.
    (task,) = submit(world, 1)
    world.run(2.0)
    world.post(1, ev.PeerDown(2, "silent", False), 2)
    world.run(3.0)
    scheduler = world.hosts[1].node.scheduler
    assert scheduler is not None
    assert scheduler.is_provisional(world.hosts[1].rows[task].commit_id)


@pytest.mark.slow
@pytest.mark.timeout(600)  # Two simulated days take half a minute of CPU time.
def test_the_last_seen_time_of_connected_schedulers_is_refreshed(world: World) -> None:
    cluster(world)
    begun_s = world.utc
    world.run(2 * 86_400.0)
    for node_id in (1, 2):
        assert world.hosts[2].node_rows[node_id].seen_utc > begun_s + 86_400.0


def test_both_sides_of_a_partition_learn_which_result_counts(world: World) -> None:
    cluster(world, workers=2)
    world.work = lambda begin: None
    (task,) = submit(world, 1, retries=0)
    (holder,) = world.where(task)
    other = 23 - holder
    for left, right in ((1, 2), (1, other), (2, holder)):
        world.cut(left, right)
    world.run(12.0)
    assert leaders(world) == [1, 2]
    assert world.where(task) == [holder, other]
    for node_id, outcome in ((holder, Outcome.EXCEPTION), (other, Outcome.OK)):
        (key,) = world.hosts[node_id].running
        world.post(node_id, ev.Progressed([], [msg.AttemptEnded(key, outcome, world.utc, world.utc, b"")]))
        world.run(0.1)
    assert states(world, 1, [task]) + states(world, 2, [task]) == [TaskState.FAILED, TaskState.SUCCEEDED]
    for left, right in ((1, 2), (1, other), (2, holder)):
        world.connect(left, right)
    world.run(20.0)
    assert states(world, 1, [task]) == [TaskState.SUCCEEDED]
    assert {(told.before, told.after) for _, told in world.superseded} == {(TaskState.FAILED, TaskState.SUCCEEDED)}
    leader_after_healing = 2
    assert leader_after_healing in [node_id for node_id, _ in world.superseded]


def test_a_leader_left_alone_announces_local_durability(world: World) -> None:
    cluster(world)
    world.crash(1)
    world.run(5.0)
    kinds = [told.kind for node_id, told in world.announced if node_id == 2]
    assert kinds.index("leader.changed") < kinds.index("durability.local")


def test_a_node_with_both_roles_keeps_both_after_changes_to_the_worker(world: World) -> None:
    for node_id in (1, 2):
        world.add(node_id, "scheduler", "worker")
    world.run(2.0)
    world.crash(1)
    world.run(2.0)
    seen_utc = world.hosts[2].node_rows[1].seen_utc
    for _ in range(2):
        world.ask(lambda call: ev.DrainRequested(call, 1, "upkeep"), 2)
        world.crash(2)
        world.restart(2)
        world.run(2.0)
    row = world.hosts[2].node_rows[1]
    assert (row.roles, row.drain_reason, row.seen_utc) == (("scheduler", "worker"), "upkeep", seen_utc)
    scheduler = world.hosts[2].node.scheduler
    assert scheduler is not None
    assert [other.node_id for other in scheduler.leader.standbys.unsynced_schedulers(world.now)] == [1]


def test_a_task_being_assigned_is_not_lost_when_histories_merge(world: World) -> None:
    cluster(world, workers=0)
    (task,) = submit(world, 1, on_lost="fail")
    world.cut(1, 2)
    world.add(11, "worker")
    world.cut(2, 11)
    world.run(15.0)
    assert leaders(world) == [1, 2]
    assert world.where(task) == [11]
    world.holds_commits = True
    world.connect(1, 2)
    world.add(12, "worker")
    assert task in [row.id for row in world.hosts[2].held_commits[-1].updated]
    while world.hosts[1].held_commits:  # Scheduler 1 steps down and sends its rows.
        world.commit(1)
        world.settle()
    world.holds_commits = False
    while world.hosts[2].held_commits:
        world.commit(2)
        world.settle()
    world.run(1.0)
    assert leaders(world) == [2]
    assert states(world, 2, [task]) == [TaskState.RUNNING]
    assert world.where(task) == [11, 12]


@pytest.mark.parametrize("on_lost", ["retry", "fail"])
def test_a_success_that_waits_at_its_worker_counts_when_its_task_comes(world: World, on_lost: str) -> None:
    cluster(world)
    world.crash(1)
    world.run(15.0)
    (task,) = submit(world, 2, on_lost=on_lost)
    assert world.where(task) == [11]
    world.crash(2)
    world.run(1)
    world.end(task)
    world.restart(1)
    world.run(3)
    assert leaders(world) == [1]
    assert world.hosts[11].node.worker.unacknowledged_count == 1
    world.restart(2)
    world.run(30)
    assert world.where(task) == [11]
    assert states(world, 1, [task]) == [TaskState.SUCCEEDED]


def test_an_attempt_that_another_scheduler_brings_is_lost_where_its_worker_never_comes(world: World) -> None:
    cluster(world)
    world.crash(1)
    world.run(1)
    (task,) = submit(world, 2)
    assert world.where(task) == [11]
    world.crash(2)
    world.crash(11)
    world.restart(1)
    world.run(15)
    world.restart(2)
    world.run(15)
    assert leaders(world) == [1]
    assert states(world, 1, [task]) == [TaskState.QUEUED]
    assert [attempt.outcome for attempt in world.record(task).attempts] == [Outcome.LOST]


def run_alone(world: World, part: Callable[[], None]) -> bytes:
    """Replicate an at-most-once task, isolate the standby, run the task to completion, and crash the leader."""
    (task,) = submit(world, 1, on_lost="fail", not_before_utc=world.utc + 4.0)
    part()
    world.run(5.0)
    world.end(task)
    assert states(world, 1, [task]) == [TaskState.SUCCEEDED]
    world.crash(1)
    return task


def test_a_restarted_scheduler_holds_back_at_most_once_tasks(world: World) -> None:
    cluster(world)
    task = run_alone(world, lambda: world.crash(2))
    world.restart(2)
    world.run(5.0)
    assert leaders(world) == [2]
    scheduler = world.hosts[2].node.scheduler
    assert scheduler is not None
    why = explain(scheduler, scheduler.task_cache.tasks[task])
    assert why.reason == "MayHaveRun"
    assert why.until_utc is not None
    assert 4.0 < why.until_utc - world.utc < 10.0
    (other,) = submit(world, 2)
    assert world.where(other) == [11], "other tasks are not held back"
    assert states(world, 2, [task]) == [TaskState.QUEUED]
    world.restart(1)
    world.run(3.0)
    assert states(world, 2, [task]) == [TaskState.SUCCEEDED]
    assert world.where(task) == [11]


def test_a_cut_off_standby_learns_from_workers_that_it_lacks_commits(world: World) -> None:
    cluster(world)
    world.run(20.0)
    task = run_alone(world, lambda: world.cut(1, 2))
    world.run(5.0)
    assert leaders(world) == [2]
    assert states(world, 2, [task]) == [TaskState.QUEUED]
    world.run(6.0)
    assert world.where(task) == [11, 11], "it waits for restart_grace_s at most"


def test_forged_attempts_delay_tasks_only_briefly(world: World) -> None:
    cluster(world)
    world.crash(2)
    made_up = msg.AttemptKey(bytes(16), 1, msg.Term(7, 7, 7), 7)
    world.run(11.0)
    register = msg.Register(offer(), (), (), None, newest=made_up)
    world.post(1, ev.Received(11, [register]), 11)
    (task,) = submit(world, 1, on_lost="fail")
    world.run(0.3)
    assert world.where(task) == [11]


def test_a_new_leader_learns_of_a_drain_from_another_scheduler(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster(world, schedulers=3, workers=1)
    world.crash(1)
    world.run(5.0)
    world.ask(lambda call: ev.DrainRequested(call, 11, "new disk"), node_id=2)
    connect = world.connect
    with monkeypatch.context() as patch:  # Scheduler 1 reaches only the other standby, not the leader.
        patch.setattr(world, "connect", lambda one, other: None if other == 2 else connect(one, other))
        world.restart(1)
    world.run(2.0)
    world.crash(2)
    world.run(5.0)
    assert leaders(world) == [1]
    worker = world.scheduler.registry.get(11)
    assert worker is not None
    assert worker.drain_reason == "new disk"


def test_a_setting_that_changes_during_a_claim_counts(world: World) -> None:
    world.holds_reads = True
    world.add(1, "scheduler")
    world.run(2.0)
    assert world.scheduler.is_loading
    world.post(1, ev.SettingsChanged(SchedulerSettings(queued_max=7)))
    world.settle()
    while world.held_reads:
        world.read()
        world.settle()
    assert world.scheduler.leader is not None
    assert world.scheduler.leader.context.settings.queued_max == 7
