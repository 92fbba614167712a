"""Task lifecycle scenarios with one leader and its workers, with and without failures."""

from __future__ import annotations

from collections import Counter

import pytest
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.arrays import array_id
from taskd.core.tasks.demand import Demand
from taskd.core.tasks.spec import ArraySpec, Backoff, Outcome, TaskSpec, TaskState, encode
from taskd.errors import NoLeader, Overloaded, Unavailable
from taskd.protocol import messages as msg
from taskd.scheduler.leader.explain import explain
from taskd.scheduler.signing import FORGED_MAX, Signer
from tests.support.core_world import World, elsewhere, offer


@pytest.fixture
def world() -> World:
    return World()


def test_a_task_runs_and_its_success_is_recorded(world: World) -> None:
    world.cluster().work = lambda begin: Outcome.OK
    (task,) = world.submit()
    assert world.state(task) is TaskState.SUCCEEDED
    assert world.outcomes(task) == [Outcome.OK]
    assert not world.hosts[11].node.worker.unacknowledged_count
    assert not world.scheduler.task_cache.tasks


def test_a_running_task_reports_progress(world: World) -> None:
    """The worker forwards at most one update per second and resends it to a new leader. Progress is not persisted."""
    world.cluster()
    (task,) = world.submit()
    (key,) = world.hosts[11].running

    def report(fraction: float) -> None:
        progress = msg.AttemptProgress(fraction, "done")
        world.post(11, ev.Progressed([msg.AttemptStarted(key, world.utc, progress)], []))
        world.settle()

    def known() -> float | None:
        found = world.scheduler.task_cache.tasks[task].progress
        return None if found is None else found.fraction

    stored = world.hosts[1].rows[task]
    report(0.1)
    assert known() == 0.1
    report(0.2)
    report(0.3)
    assert known() == 0.1
    world.run(1.1)
    assert known() == 0.3
    assert [it.detail for _, it in world.announced if it.task == task] == ["10% done", "30% done"]
    assert world.hosts[1].rows[task] == stored
    world.crash(1)
    world.restart(1)
    world.run(2)
    assert known() == 0.3
    world.cancel(task)
    assert known() == 0.3
    world.end(task, Outcome.SIGNAL)
    assert world.state(task) is TaskState.CANCELLED


def test_no_effect_leaves_before_its_commit(world: World) -> None:
    world.cluster()
    world.holds_commits = True
    before = len(world.sent)
    (task,) = world.submit()
    assert world.replies.get(world._calls) is None
    assert not [message for _, _, message in world.sent[before:] if isinstance(message, msg.Run)]
    world.commit(1)
    world.settle()
    assert world.replies[world._calls] == []
    assert world.where(task) == [11]


def test_while_one_commit_is_in_flight_the_next_collects(world: World) -> None:
    world.cluster()
    world.holds_commits = True
    world.submit(3)
    second = [world.submit(), world.submit()]
    assert len(world.hosts[1].held_commits) == 1
    world.commit(1)
    world.settle()
    (commit,) = world.hosts[1].held_commits
    assert {row.id for row in commit.inserted} == {task for batch in second for task in batch}


def test_a_failed_commit_answers_waiting_clients_and_ends_the_process(world: World) -> None:
    world.cluster()
    world.holds_commits = True
    world.submit()
    call = world._calls
    commit = world.hosts[1].held_commits.pop()
    world.hosts[1].node.handle(ev.CommitFailed(commit.seq, "disk on fire"), world.now)
    world.settle()
    assert isinstance(world.replies[call], Unavailable)
    assert world.hosts[1].exited is not None
    assert world.hosts[1].exited.status == 1
    assert "disk on fire" in world.hosts[1].exited.reason


def test_after_a_failed_commit_nothing_is_written_or_sent_any_more(world: World) -> None:
    world.cluster()
    world.holds_commits = True
    (task,) = world.submit()
    node, commit = world.hosts[1].node, world.hosts[1].held_commits.pop()
    node.handle(ev.CommitFailed(commit.seq, "disk on fire"), world.now)
    # In the same tick: it depends on rows that may not have been written.
    node.handle(ev.CancelRequested(99, [task]), world.now)
    assert [type(effect) for effect in node.take_effects(world.now)] == [fx.Reply, fx.Exit]
    node.handle(ev.Submitted(100, []), world.now)
    assert node.take_effects(world.now) == []


def test_higher_priority_goes_first_and_age_breaks_ties(world: World) -> None:
    world.cluster(offer=offer(1))
    (first,) = world.submit()
    low, high, later = world.submit(priority=1)[0], world.submit(priority=9)[0], world.submit(priority=9)[0]
    world.end(first)
    world.end(high)
    world.end(later)
    world.end(low)
    assert [begin.key.task_id for _, begin in world.started] == [first, high, later, low]


def test_tasks_spread_evenly_over_idle_workers(world: World) -> None:
    world.cluster(3, offer=offer(4))
    tasks = world.submit(6)
    counts = [sum(world.where(task) == [node_id] for task in tasks) for node_id in (11, 12, 13)]
    assert counts == [2, 2, 2]


def test_a_worker_is_given_no_more_than_its_slots_while_durations_are_unknown(world: World) -> None:
    world.cluster(offer=offer(2))
    world.submit(10)
    assert len(world.scheduler.registry.get(11).assigned) == 2


def test_short_tasks_are_prefetched_and_long_ones_are_not(world: World) -> None:
    world.cluster(offer=offer(1))
    world.work = lambda begin: Outcome.OK
    world.submit(3)
    world.work = lambda begin: None
    world.submit(100)
    assert len(world.scheduler.registry.get(11).assigned) > 20
    slow = World().cluster(offer=offer(1))
    (first, *_) = slow.submit(5)
    slow.run(60)
    scheduling_class = slow.scheduler.task_cache.tasks[first].scheduling_class
    scheduling_class.mean_s = 60.0
    slow.end(first)
    assert len(slow.scheduler.registry.get(11).assigned) == 1


def test_resources_are_never_overcommitted(world: World) -> None:
    world.cluster(offer=offer(8, gpus=2, memory=1000))
    gpu_tasks = world.submit(5, resources={"gpus": 1000})
    big = world.submit(2, resources={"memory": 600_000})
    running = {begin.key.task_id for begin in world.hosts[11].running.values()}
    assert len(running & set(gpu_tasks)) == 2
    assert len(running & set(big)) == 1


def test_a_task_is_not_prefetched_behind_a_long_task_that_holds_its_resource(world: World) -> None:
    world.cluster(offer=offer(4, gpus=1))
    world.submit(resources={"gpus": 1000})
    (task,) = world.submit(resources={"gpus": 1000})
    assert world.state(task) is TaskState.QUEUED
    world.add(12, "worker", offer=offer(1, gpus=1))
    assert world.where(task) == [12]


def test_a_task_that_fits_nowhere_does_not_hold_back_the_others(world: World) -> None:
    world.cluster()
    (stuck,) = world.submit(priority=100, resources={"gpus": 1000})
    (other,) = world.submit()
    assert world.where(stuck) == []
    assert world.where(other) == [11]


def test_zero_retries_means_zero(world: World) -> None:
    world.cluster().work = lambda begin: Outcome.EXIT_NONZERO
    (task,) = world.submit()
    world.run(3600)
    assert world.state(task) is TaskState.FAILED
    assert world.outcomes(task) == [Outcome.EXIT_NONZERO]


def test_retries_come_with_growing_waits_and_end(world: World) -> None:
    world.cluster().work = lambda begin: Outcome.EXCEPTION
    (task,) = world.submit(retries=2, backoff=Backoff(initial_s=10, factor=3, jitter=0))
    assert world.state(task) is TaskState.RETRYING
    world.run(9.9)
    assert len(world.where(task)) == 1
    world.run(0.2)
    assert len(world.where(task)) == 2
    world.run(29)
    assert len(world.where(task)) == 2
    world.run(2)
    assert world.state(task) is TaskState.FAILED
    assert world.outcomes(task) == [Outcome.EXCEPTION] * 3


def test_a_delayed_task_waits_for_its_time(world: World) -> None:
    world.cluster()
    (task,) = world.submit(not_before_utc=world.utc + 100)
    assert world.state(task) is TaskState.SCHEDULED
    world.run(99)
    assert world.where(task) == []
    world.run(2)
    assert world.where(task) == [11]


def test_a_clock_set_forward_brings_delayed_tasks_due(world: World) -> None:
    world.cluster()
    (task,) = world.submit(not_before_utc=world.utc + 1000)
    world.utc_offset_s += 2000
    world.hosts[1].node.handle(ev.ClockRead(world.utc_offset_s), world.now)
    world.run(0.1)
    assert world.where(task) == [11]


def test_a_task_that_cannot_begin_by_its_deadline_expires(world: World) -> None:
    world.cluster()
    (task,) = world.submit(deadline_utc=world.utc + 5, resources={"gpus": 1000})
    (begun,) = world.submit(deadline_utc=world.utc + 5)
    world.run(6)
    assert world.state(task) is TaskState.EXPIRED
    assert world.state(begun) is TaskState.RUNNING
    assert not world.scheduler.task_cache.queue.waiting_counts()


def test_a_task_submitted_after_its_deadline_expires_and_does_not_begin(world: World) -> None:
    world.cluster()
    (task,) = world.submit(deadline_utc=world.utc - 1)
    assert world.state(task) is TaskState.EXPIRED
    assert world.where(task) == []


def test_a_task_whose_deadline_and_time_to_begin_came_while_nobody_led_expires(world: World) -> None:
    world.cluster()
    (task,) = world.submit(not_before_utc=world.utc + 6, deadline_utc=world.utc + 5)
    world.crash(1)
    world.run(10)
    world.restart(1)
    world.run(1)
    assert world.scheduler.is_leader
    assert world.state(task) is TaskState.EXPIRED


def test_a_timeout_terminates_then_kills_and_is_recorded_as_such(world: World) -> None:
    world.cluster()
    (task,) = world.submit(type="http", timeout_s=10.0, grace_s=3.0)
    world.run(11)
    assert [type(effect) for effect in world.hosts[11].signals] == [fx.Terminate]
    world.run(3)
    assert [type(effect) for effect in world.hosts[11].signals] == [fx.Terminate, fx.Kill]
    world.end(task, Outcome.SIGNAL)
    assert world.state(task) is TaskState.TIMED_OUT
    assert world.outcomes(task) == [Outcome.TIMEOUT]


def test_cancel_of_a_queued_task_is_immediate(world: World) -> None:
    world.cluster(offer=offer(1))
    world.submit()
    (queued,) = world.submit()
    assert world.cancel(queued) == [queued]
    assert world.state(queued) is TaskState.CANCELLED
    assert world.outcomes(queued) == []


def test_cancel_of_a_running_task_is_decided_when_it_is_dead(world: World) -> None:
    world.cluster()
    (task,) = world.submit()
    world.cancel(task)
    assert world.state(task) is TaskState.CANCELLING
    assert [type(effect) for effect in world.hosts[11].signals] == [fx.Terminate]
    world.end(task, Outcome.SIGNAL)
    assert world.state(task) is TaskState.CANCELLED


def test_a_success_that_came_before_the_cancel_wins(world: World) -> None:
    world.cluster()
    (task,) = world.submit()
    world.cancel(task)
    world.end(task, Outcome.OK)
    assert world.state(task) is TaskState.SUCCEEDED


def test_cancel_of_a_retrying_task_ends_it(world: World) -> None:
    world.cluster().work = lambda begin: Outcome.EXIT_NONZERO
    (task,) = world.submit(retries=5)
    world.cancel(task)
    assert world.state(task) is TaskState.CANCELLED
    world.run(1000)
    assert len(world.where(task)) == 1


def test_cancel_of_an_unknown_or_ended_task_is_passed_over(world: World) -> None:
    world.cluster().work = lambda begin: Outcome.OK
    (task,) = world.submit()
    assert world.cancel(task, b"x" * 16) == []


def test_the_same_submission_twice_makes_one_task(world: World) -> None:
    world.cluster()
    (task,) = world.submit()
    world._ids -= 1
    (again,) = world.submit()
    assert again == task
    assert world.replies[world._calls] == [task]
    assert world.where(task) == [11]


def test_a_full_queue_refuses_the_whole_submission(world: World) -> None:
    world.cluster(settings=SchedulerSettings(queued_max=11))  # The per-owner quota is five.
    world.submit(4)
    world.submit(2)
    assert isinstance(world.replies[world._calls], Overloaded)
    assert len(world.hosts[1].rows) == 4
    spec = TaskSpec("command")
    parts = [[ev.NewTask(bytes([number]) * 16, spec, encode(spec))] for number in (1, 2, 3)]
    for rest, part in zip((Demand("", 1), None, None), parts, strict=True):  # A two-task list, then two single tasks.
        world.ask(lambda call, part=part, rest=rest: ev.Submitted(call, part, rest))
    assert [isinstance(world.replies[world._calls - ago], Overloaded) for ago in (2, 1, 0)] == [True, False, True]


def test_a_lost_worker_means_another_attempt_after_the_grace(world: World) -> None:
    world.cluster(2, offer=offer(1))
    first, second = world.submit(2)
    victim = world.where(first)[0]
    world.crash(victim)
    world.end(second)
    world.run(4.9)
    assert len(world.where(first)) == 1
    world.run(0.2)
    assert len(world.where(first)) == 2
    world.end(first)
    assert world.outcomes(first) == [Outcome.LOST, Outcome.OK]


def test_a_worker_that_reconnects_in_time_keeps_its_work(world: World) -> None:
    world.cluster()
    (task,) = world.submit()
    world.cut(1, 11)
    world.run(4)
    world.connect(1, 11)
    world.run(60)
    world.end(task)
    assert world.where(task) == [11]
    assert world.state(task) is TaskState.SUCCEEDED


def test_a_result_found_while_disconnected_is_brought_after(world: World) -> None:
    world.cluster()
    (task,) = world.submit()
    world.cut(1, 11)
    world.end(task)
    assert world.state(task) is not TaskState.SUCCEEDED
    world.connect(1, 11)
    world.settle()
    assert world.state(task) is TaskState.SUCCEEDED
    assert not world.hosts[11].node.worker.unacknowledged_count


def test_a_result_of_a_reassigned_task_is_acknowledged_and_not_recorded(world: World) -> None:
    world.cluster(2, offer=offer(1))
    (task,) = world.submit()
    (first,) = world.where(task)
    world.cut(1, first)
    world.run(6)
    assert len(world.where(task)) == 2
    late = next(iter(world.hosts[first].running))
    ended = msg.AttemptEnded(late, Outcome.EXIT_NONZERO, world.utc, world.utc)
    world.post(first, ev.Progressed([], [ended]))
    world.connect(1, first)
    world.settle()
    assert not world.hosts[first].node.worker.unacknowledged_count
    assert world.state(task) is TaskState.RUNNING
    assert world.scheduler.stats.late_results == 1


def test_a_returning_worker_must_end_an_abandoned_call(world: World) -> None:
    world.cluster(2, offer=offer(1))
    (task,) = world.submit(type="http")
    (first,) = world.where(task)
    world.cut(1, first)
    world.run(6)
    world.connect(1, first)
    world.settle()
    assert [type(effect) for effect in world.hosts[first].signals] == [fx.Terminate]


def test_a_worker_restarted_quicker_than_any_timeout_has_lost_its_attempts(world: World) -> None:
    world.cluster(offer=offer(1))
    (task,) = world.submit()
    world.run(1)
    world.crash(11)
    world.restart(11)
    assert world.outcomes(task) == [Outcome.LOST, None]
    world.end(task)
    assert world.state(task) is TaskState.SUCCEEDED


def test_a_worker_crashed_before_its_result_was_acknowledged_still_delivers_it(world: World) -> None:
    world.cluster()
    (task,) = world.submit()
    world.cut(1, 11)
    world.end(task)
    world.crash(11)
    world.restart(11)
    world.run(1)
    assert world.outcomes(task) == [Outcome.OK]


def test_on_lost_fail_means_at_most_once(world: World) -> None:
    world.cluster(2)
    (task,) = world.submit(on_lost="fail")
    world.crash(world.where(task)[0])
    world.run(10)
    assert world.state(task) is TaskState.FAILED
    assert len(world.where(task)) == 1
    assert "on_lost" in world.record(task).reason


def test_a_task_that_takes_worker_after_worker_down_is_stopped(world: World) -> None:
    world.cluster()
    (task,) = world.submit()
    for _ in range(3):
        world.crash(11)
        world.restart(11)
    assert world.state(task) is TaskState.FAILED
    assert world.outcomes(task) == [Outcome.LOST] * 3
    assert len(world.where(task)) == 3


def test_tasks_that_only_waited_are_not_blamed_for_lost_workers(world: World) -> None:
    world.cluster(offer=offer(1))
    world.work = lambda begin: Outcome.OK
    world.submit()
    world.work = lambda begin: None
    poison, *others = world.submit(20)
    while world.state(poison) is not TaskState.FAILED:
        (running,) = world.hosts[11].running
        if running.task_id == poison:
            world.crash(11)
            world.restart(11)
        else:
            world.end(running.task_id)
    waited = [task for task in others if world.where(task) == []]
    assert len(waited) > 10
    assert all(world.outcomes(task)[:3] == [Outcome.LOST] * 3 for task in waited)
    world.work = lambda begin: Outcome.OK
    world.end(next(iter(world.hosts[11].running)).task_id)
    assert all(world.state(task) is TaskState.SUCCEEDED for task in others)


@pytest.mark.parametrize("late", [Outcome.SIGNAL, Outcome.EXIT_NONZERO, Outcome.PREEMPTED])
def test_however_a_lost_attempt_ends_later_it_takes_no_retry(world: World, late: Outcome) -> None:
    world.cluster(2, offer=offer(1))
    (task,) = world.submit(retries=1)
    (first,) = world.where(task)
    world.cut(1, first)
    world.run(6)
    assert world.where(task) == [first, 12]
    world.end(task, late)  # On the first worker that runs it.
    world.connect(1, first)
    world.settle()
    assert world.outcomes(task) == [Outcome.LOST, None]
    assert not world.hosts[first].node.worker.unacknowledged_count
    world.end(task, Outcome.EXIT_NONZERO)
    assert world.state(task) is TaskState.RETRYING


def test_a_late_success_no_longer_says_that_its_worker_is_gone(world: World) -> None:
    world.cluster(2, offer=offer(1))
    (task,) = world.submit()
    (first,) = world.where(task)
    world.cut(1, first)
    world.run(6)
    world.end(task, Outcome.OK)
    world.connect(1, first)
    world.settle()
    assert [attempt.reason for attempt in world.record(task).attempts] == ["another attempt succeeded first", ""]


@pytest.mark.parametrize("impossible", [False, True])
@pytest.mark.parametrize("took_s", [0.005, 0.3])
def test_a_task_behind_a_long_task_moves_to_an_idle_worker(world: World, took_s: float, impossible: bool) -> None:
    world.cluster(2, offer=offer(1))
    for _ in range(10):
        (quick,) = world.submit()
        world.run(took_s)
        world.end(quick, took_s=took_s)
    if impossible:
        world.submit(resources={"gpus": 1000})
    ids = world.submit(4)
    (long,) = (task for task in ids if world.where(task) == [11])
    for _ in range(2):
        while running := world.hosts[12].running:
            world.run(took_s)
            world.end(next(iter(running)).task_id, took_s=took_s)
        world.run(5)
    assert {task for task in ids if world.state(task) is not TaskState.SUCCEEDED} == {long}


def test_a_task_that_is_due_for_purging_is_not_written(world: World) -> None:
    world.cluster(2, offer=offer(1), settings=SchedulerSettings(finished_age_max_s=100.0))
    (task,) = world.submit()
    world.cut(1, 11)
    world.run(6)
    assert world.where(task) == [11, 12]
    world.end(task)  # On worker 11, which is cut off.
    world.end(task)
    row = world.hosts[1].rows[task]
    world.holds_reads = True  # The purge is slow.
    world.run(130.0)
    world.connect(1, 11)
    world.settle()
    assert isinstance(world.held_reads[-1][1], fx.ReadRows)
    world.held_reads = world.held_reads[-1:]
    world.read()
    world.settle()
    assert not world.hosts[11].node.worker.unacknowledged_count
    assert world.hosts[1].rows[task] is row


def test_a_lost_attempt_keeps_its_start_time(world: World) -> None:
    world.cluster()
    (task,) = world.submit()
    began_s = world.utc
    world.run(1)
    world.crash(11)
    world.restart(11)
    assert world.record(task).attempts[0].started_utc == began_s


def test_an_attempt_whose_beginning_only_the_journal_knows_counts_as_begun(world: World) -> None:
    world.cluster()
    world.holds_commits = True
    (task,) = world.submit()
    world.commit(1)
    world.settle()
    world.cut(1, 11)
    assert world.where(task) == [11]
    world.crash(1)
    world.holds_commits = False
    world.crash(11)
    world.restart(1)
    world.restart(11)
    world.run(1)
    assert world.outcomes(task)[0] is Outcome.LOST
    assert world.record(task).attempts[0].started_utc


def test_a_restarted_scheduler_goes_on_and_running_tasks_are_not_started_again(world: World) -> None:
    world.cluster(2, offer=offer(2))
    tasks = world.submit(10)
    running = {begin.key.task_id for host in world.hosts.values() for begin in host.running.values()}
    assert len(running) == 4
    world.crash(1)
    world.run(2)
    world.restart(1)
    world.run(2)
    for _ in range(10):
        for task in tasks:
            if any(key.task_id == task for host in world.hosts.values() for key in host.running):
                world.end(task)
    assert all(world.state(task) is TaskState.SUCCEEDED for task in tasks)
    assert all(len(world.where(task)) == 1 for task in tasks)


def test_a_restarted_scheduler_waits_for_workers_then_gives_their_attempts_up(world: World) -> None:
    world.cluster(2, offer=offer(1))
    (task,) = world.submit()
    (worker,) = world.where(task)
    world.crash(1)
    world.crash(worker)
    world.restart(1)
    world.run(1)
    (fresh,) = world.submit()
    assert len(world.where(fresh)) == 1, "new tasks do not wait for missing workers"
    world.end(fresh)
    world.run(8)
    assert len(world.where(task)) == 1
    world.run(2)
    assert len(world.where(task)) == 2


def test_a_restarted_scheduler_leads_under_a_greater_term(world: World) -> None:
    world.cluster()
    before = world.hosts[1].term
    world.crash(1)
    world.restart(1)
    world.run(1)
    assert world.hosts[1].term.rank() > before.rank()
    assert world.hosts[11].node.worker.term == world.hosts[1].term


def test_an_orderly_stop_of_a_worker_moves_its_work_at_once_and_counts_as_no_failure(world: World) -> None:
    world.cluster(2, offer=offer(1))
    (task,) = world.submit()
    (worker,) = world.where(task)
    world.post(worker, ev.StopRequested(5.0))
    world.settle()
    assert [type(effect) for effect in world.hosts[worker].signals] == [fx.Terminate]
    world.end(task, Outcome.SIGNAL)
    assert world.hosts[worker].exited == fx.Exit(0, "stopped")
    assert world.outcomes(task) == [Outcome.PREEMPTED, None]
    assert len(world.where(task)) == 2


def test_an_orderly_stop_gives_back_unstarted_attempts(world: World) -> None:
    world.cluster(offer=offer(1))
    world.work = lambda begin: Outcome.OK
    world.submit(2)
    world.work = lambda begin: None
    tasks = world.submit(10)
    assert world.hosts[11].node.worker.waiting_count == 9
    world.post(11, ev.StopRequested(5.0))
    world.settle()
    world.end(tasks[0], Outcome.SIGNAL)
    assert world.hosts[11].exited is not None
    assert all(world.state(task) is TaskState.QUEUED for task in tasks)


def test_returned_attempts_survive_a_broken_connection(world: World) -> None:
    world.cluster(offer=offer(1))
    world.work = lambda begin: Outcome.OK
    world.submit()
    world.work = lambda begin: None
    _, task = world.submit(2)
    worker = world.hosts[11].node.worker
    world.post(11, ev.Received(1, [msg.Recall(worker.term, (world.scheduler.task_cache.tasks[task].key,))]))
    world.cut(1, 11)
    world.connect(1, 11)
    world.settle()
    assert world.outcomes(task)[0] is Outcome.PREEMPTED


def test_a_worker_that_stops_while_it_registers_is_not_given_work_for_ever(world: World) -> None:
    world.cluster(offer=offer(2))
    world.submit()
    world.cut(1, 11)
    (task,) = world.submit()
    world.holds_commits = True
    world.connect(1, 11)
    world.settle()
    world.post(11, ev.StopRequested(5.0))
    world.settle()
    world.holds_commits = False
    while world.hosts[1].held_commits:
        world.commit(1)
        world.settle()
    assert world.where(task) == []
    assert world.state(task) is TaskState.QUEUED
    assert len(world.record(task).attempts) == 1


def test_a_stopping_worker_offers_nothing_whatever_its_configuration_says(world: World) -> None:
    world.cluster(offer=offer(2))
    world.submit()
    world.post(11, ev.StopRequested(5.0))
    world.post(11, ev.OfferChanged(offer(4)))
    world.settle()
    (task,) = world.submit()
    assert world.state(task) is TaskState.QUEUED
    assert world.record(task).attempts == []


def test_a_stop_does_not_extend_the_grace_period_of_ending_attempts(world: World) -> None:
    world.cluster()
    (task,) = world.submit(grace_s=3600.0)
    world.cancel(task)
    world.post(11, ev.StopRequested(5.0))
    world.run(5.1)
    assert [type(effect) for effect in world.hosts[11].signals] == [fx.Terminate, fx.Kill]


def test_a_stopping_worker_waits_for_the_last_outcome_to_be_taken(world: World) -> None:
    world.cluster()
    (task,) = world.submit()
    world.post(11, ev.StopRequested(60.0))
    world.run(30)
    world.holds_commits = True
    world.end(task)
    assert world.hosts[11].exited is None
    world.commit(1)
    world.settle()
    assert world.hosts[11].exited == fx.Exit(0, "stopped")
    assert world.state(task) is TaskState.SUCCEEDED


def test_waiting_attempts_go_back_when_the_worker_offers_less(world: World) -> None:
    world.cluster(offer=offer(1, gpus=1))
    world.work = lambda begin: Outcome.OK
    world.submit(resources={"gpus": 1000})
    world.work = lambda begin: None
    running, waiting = world.submit(2, resources={"gpus": 1000})
    world.post(11, ev.OfferChanged(offer(1)))
    world.settle()
    assert world.state(running) is TaskState.RUNNING
    assert world.state(waiting) is TaskState.QUEUED


def test_a_closed_worker_gets_no_new_tasks_and_continues_running_ones(world: World) -> None:
    world.cluster(offer=offer(1))
    (running,) = world.submit()
    closed = replace(offer(1), slots=0, unavailable_reason="paused by alice until 17:30")
    world.post(11, ev.OfferChanged(closed))
    (waiting,) = world.submit()
    world.end(running)
    assert [world.state(task) for task in (running, waiting)] == [TaskState.SUCCEEDED, TaskState.QUEUED]
    assert explain(world.scheduler, world.scheduler.task_cache.tasks[waiting]).reason == "WorkerClosed"
    world.post(11, ev.OfferChanged(offer(1)))
    world.settle()
    assert world.state(waiting) is TaskState.RUNNING
    assert len(world.record(waiting).attempts) == 1


def test_tasks_ended_by_a_closing_worker_move_without_using_a_retry(world: World) -> None:
    world.cluster(2, offer=offer(1))
    (task,) = world.submit(retries=0, grace_s=5.0)
    (first,) = world.where(task)
    world.post(first, ev.OfferChanged(replace(offer(1), slots=0, unavailable_reason="paused"), stops_running=True))
    world.run(4.9)
    assert [type(effect) for effect in world.hosts[first].signals] == [fx.Terminate]
    world.end(task, Outcome.SIGNAL)
    assert (world.outcomes(task), world.state(task)) == ([Outcome.PREEMPTED, None], TaskState.RUNNING)
    assert world.where(task) == [first, 23 - first]


def test_a_new_offer_counts_while_the_worker_registers(world: World) -> None:
    world.cluster(0)
    world.holds_commits = True
    world.add(11, "worker", offer=offer(1))
    world.post(11, ev.OfferChanged(offer(7)))
    world.settle()
    assert world.scheduler.registry.get(11).offer.slots == 7


def test_a_leader_on_a_new_disk_learns_the_term_its_workers_have_obeyed(world: World) -> None:
    world.cluster()
    for _ in range(3):
        world.crash(1)
        world.restart(1)
        world.run(1)
    world.crash(1)
    host = world.hosts[1]
    host.rows, host.metadata, host.term, host.version_vector = {}, {}, None, {}
    world.restart(1)
    world.run(1)
    assert world.scheduler.is_leader
    assert world.hosts[1].term.epoch == 5
    (task,) = world.submit()
    assert world.where(task) == [11]


def test_drain_assigns_nothing_new_and_recalls_waiting_attempts(world: World) -> None:
    world.cluster(2, offer=offer(1))
    world.ask(lambda call: ev.DrainRequested(call, 11, "new disk"))
    tasks = world.submit(3)
    assert [world.where(task) for task in tasks] == [[12], [], []]
    world.crash(1)
    world.restart(1)
    world.run(1)
    assert world.scheduler.registry.get(11).drain_reason == "new disk"
    world.ask(lambda call: ev.DrainRequested(call, 11, None))
    assert world.where(tasks[1]) == [11]


def test_work_that_waits_at_one_worker_goes_to_another_that_idles(world: World) -> None:
    world.cluster(offer=offer(1))
    world.work = lambda begin: Outcome.OK
    world.submit(1)
    scheduling_class = next(iter(world.scheduler.task_cache.queue._scheduling_classes.values()))
    scheduling_class.mean_s = 0.04
    world.work = lambda begin: None
    tasks = world.submit(2)
    assert len(world.scheduler.registry.get(11).assigned) == 2
    world.add(12, "worker", offer=offer(1))
    assert world.where(tasks[1]) == [12]


def test_waiting_work_is_not_taken_back_for_a_worker_that_cannot_run_it(world: World) -> None:
    world.cluster(2, offer=offer(1))
    world.work = lambda begin: Outcome.OK
    world.submit()
    next(iter(world.scheduler.task_cache.queue._scheduling_classes.values())).mean_s = 0.04
    world.work = lambda begin: None
    tasks = world.submit(4)
    world.add(13, "worker", offer=msg.Offer(2, {}, {}, ("http",)))
    assert [len(world.scheduler.registry.get(node_id).assigned) for node_id in (11, 12, 13)] == [2, 2, 0]
    assert all(len(world.record(task).attempts) == 1 for task in tasks)


def test_a_task_goes_where_it_can_begin_and_not_where_it_would_wait(world: World) -> None:
    world.cluster(0)
    world.add(11, "worker", offer=offer(8, gpus=1))
    world.work = lambda begin: Outcome.OK
    world.submit(resources={"gpus": 1000})
    world.work = lambda begin: None
    (first,) = world.submit(resources={"gpus": 1000})
    world.add(12, "worker", offer=offer(2, gpus=1))
    world.submit()
    (second,) = world.submit(resources={"gpus": 1000})
    assert world.where(first) == [11]
    assert world.where(second) == [12]


def test_the_usage_of_a_worker_is_recounted_when_its_offer_changes(world: World) -> None:
    world.cluster(offer=offer(4))
    first, *_ = world.submit(4)
    world.post(11, ev.OfferChanged(msg.Offer(4, {"cpus": 8000}, {}, ("command",))))
    world.settle()
    worker = world.scheduler.registry.get(11)
    assert worker.used["cpus"] == 8000
    world.end(first)
    assert worker.used["cpus"] == 6000


def test_a_repeated_leading_message_causes_one_registration(world: World) -> None:
    world.cluster()
    (task,) = world.submit()
    registered = len([message for _, _, message in world.sent if isinstance(message, msg.Register)])
    world.post(11, ev.Received(1, [msg.Leading(world.hosts[11].node.worker.term)]))
    world.settle()
    assert len([message for _, _, message in world.sent if isinstance(message, msg.Register)]) == registered
    assert world.state(task) is TaskState.RUNNING


def test_an_attempt_unknown_to_the_worker_is_found_by_the_inventory(world: World) -> None:
    world.cluster(offer=offer(1))
    (task,) = world.submit()
    key = next(iter(world.hosts[11].running))
    worker = world.hosts[11].node.worker
    worker._run_queue.release(key, worker._running.pop(key).allocation)
    world.hosts[11].running.clear()
    world.run(11)
    assert world.outcomes(task)[0] is Outcome.LOST
    assert len(world.where(task)) == 2


def test_a_node_with_both_roles_sends_messages_to_itself(world: World) -> None:
    world.add(1, "scheduler", "worker")
    world.run(1)
    world.work = lambda begin: Outcome.OK
    (task,) = world.submit()
    assert world.state(task) is TaskState.SUCCEEDED
    world.post(1, ev.StopRequested(5.0))
    world.settle()
    assert world.hosts[1].exited == fx.Exit(0, "stopped")


def test_a_lower_id_that_arrives_first_leads(world: World) -> None:
    world.add(2, "scheduler")
    world.add(1, "scheduler")
    world.run(2)
    assert world.scheduler.is_leader
    assert not world.hosts[2].node.scheduler.is_leader


def test_workers_refuse_a_lesser_term(world: World) -> None:
    world.cluster()
    worker = world.hosts[11].node.worker
    term = worker.term
    stale = msg.Term(term.epoch - 1, 7, 1)
    world.post(11, ev.Received(7, [msg.Leading(stale)]))
    world.settle()
    assert worker.leader == 1
    assert worker.term == term


def test_a_leader_with_an_impossible_epoch_is_not_believed(world: World) -> None:
    world.cluster()
    world.add(2, "scheduler")
    world.post(1, ev.Received(2, [msg.Leading(msg.Term(1 << 40, 2, 1))]))
    world.settle()
    assert world.scheduler.is_leader
    assert any(entry.event == "term refused" for entry in world.logs)


def test_a_worker_that_comes_back_under_another_node_id_is_believed(world: World) -> None:
    world.cluster()
    (task,) = world.submit()
    world.cut(1, 11)
    world.end(task)
    world.crash(11)
    journal = world.hosts.pop(11).journal
    world.add(12, "worker")
    worker = world.hosts[12].node.worker
    ended = [change.ended[0] for change in journal if change.ended]
    worker.on_journal_loaded(ev.JournalLoaded(worker.term, [], ended), 0.0)
    world.cut(1, 12)
    world.connect(1, 12)
    world.settle()
    assert world.state(task) is TaskState.SUCCEEDED
    world.run(10)
    assert not world.scheduler.registry.get(11).assigned


def test_an_unknown_outcome_from_a_newer_worker_is_a_failure(world: World) -> None:
    world.cluster()
    (task,) = world.submit()
    (key,) = world.hosts[11].running
    world.post(1, ev.Received(11, [msg.Finished((msg.AttemptEnded(key, 99, world.utc, world.utc),))]))
    world.settle()
    assert world.state(task) is TaskState.FAILED
    assert world.outcomes(task) == [Outcome.EXCEPTION]


def test_a_drained_worker_that_missed_the_recall_gets_it_on_return(world: World) -> None:
    world.cluster(offer=offer(1))
    world.work = lambda begin: Outcome.OK
    world.submit()
    world.work = lambda begin: None
    running, waiting = world.submit(2)
    world.cut(1, 11)
    world.ask(lambda call: ev.DrainRequested(call, 11, "upkeep"))
    world.connect(1, 11)
    world.settle()
    assert world.state(running) is TaskState.RUNNING
    assert world.state(waiting) is TaskState.QUEUED


def test_a_scheduler_that_stops_under_load_stops(world: World) -> None:
    world.cluster()
    world.holds_commits = True
    world.submit()
    world.post(1, ev.StopRequested(5.0))
    world.submit()
    refused = world._calls
    world.commit(1)  # The submission is now durable, but its dispatch is not.
    world.settle()
    assert isinstance(world.replies[refused], Unavailable)
    assert world.hosts[1].exited == fx.Exit(0, "stopped")


def test_a_scheduler_that_follows_with_open_tasks_of_its_own_rests(world: World) -> None:
    world.cluster()
    world.submit()
    world.crash(1)
    world.crash(11)
    second = world.add(0, "scheduler")
    world.run(1)
    assert second.node.scheduler.is_leader
    world.restart(1)
    world.run(30)
    assert not world.scheduler.is_leader
    assert world.hosts[1].node.next_deadline(world.now) is None


def test_a_scheduler_that_does_not_lead_drains_nothing(world: World) -> None:
    world.cluster()
    world.add(2, "scheduler")
    world.run(1)
    assert isinstance(world.ask(lambda call: ev.DrainRequested(call, 11, "upkeep"), 2), NoLeader)


def test_a_worker_with_an_impossible_epoch_is_not_believed(world: World) -> None:
    world.cluster()
    impossible = msg.Term(1 << 40, 2, 1)
    world.post(1, ev.Received(11, [msg.Register(world.hosts[11].node.worker.offer, (), (), impossible)]))
    world.settle()
    assert world.hosts[1].exited is None
    assert world.hosts[1].term.epoch == 1


def test_a_worker_cannot_name_a_term_that_never_was(world: World) -> None:
    """A worker key is not enough to force a leader change, because the forged terms have no valid signature."""
    world.cluster()
    offer = world.hosts[11].node.worker.offer
    term = world.hosts[1].term
    for epoch in range(term.epoch, term.epoch + 20):
        false = msg.Term(epoch, 0, 77)
        for message in (msg.Register(offer, (), (), false, b"x" * 16), msg.Leading(false, True, b"x" * 16)):
            world.post(1, ev.Received(11, [message]))
            world.settle()
    assert world.hosts[1].node.scheduler.is_leader
    assert world.hosts[1].term == term
    assert sum(log.event == "term refused" for log in world.logs) == 1


def test_a_worker_proves_a_greater_term_to_a_stale_leader_by_its_signature(world: World) -> None:
    """Only the worker has seen the higher term: the scheduler's disk is stale, and no other scheduler is left."""
    world.cluster()
    world.crash(1)
    seal = Signer(b"")
    greater = msg.Term(40, 2, 5)
    world.hosts[11].node.worker.on_leading(2, msg.Leading(greater, True, seal.sign_term(greater)), world.now)
    world.settle()
    world.hears(11, ev.PeerDown(2, "gone"))
    world.settle()
    world.restart(1)
    world.run(10)
    assert world.hosts[1].node.scheduler.is_leader
    assert world.hosts[1].term.epoch == 41
    (task,) = world.submit()
    assert world.where(task) == [11]


def test_a_worker_decides_no_task_that_another_one_runs(world: World) -> None:
    """An attempt's fencing token is public, but only the assigned worker receives its signature."""
    world.cluster(workers=2)
    (task,) = world.submit()
    (worker,) = world.where(task)
    thief = 23 - worker
    key = next(iter(world.hosts[worker].running))
    for seal in (b"", b"x" * 16):
        metadata = msg.AttemptKey(key.task_id, key.number, key.term, key.lsn, seal)
        ended = msg.AttemptEnded(metadata, Outcome.OK, world.utc, world.utc, b"")
        world.post(1, ev.Received(thief, [msg.Finished((ended,))]), thief)
        world.settle()
    assert world.state(task) is TaskState.RUNNING
    world.end(task, Outcome.EXIT_NONZERO)
    assert world.state(task) is TaskState.FAILED


def test_a_worker_cannot_take_or_decide_an_unassigned_task(world: World) -> None:
    world.cluster(offer=offer(0))
    (task,) = world.submit()
    key = msg.AttemptKey(task, 1, msg.Term(1, 9, 9), 5, b"x" * 16)
    ended = msg.AttemptEnded(key, Outcome.OK, world.utc, world.utc, b"")
    world.post(1, ev.Received(11, [msg.Register(offer(0), (key,), (), None), msg.Finished((ended,))]), 11)
    world.settle()
    assert world.state(task) is TaskState.QUEUED
    assert [(it.node_id, it.message, it.key, it.count) for it in world.forged] == [
        (11, "Register", key, 1), (11, "Finished", key, 1)
    ]  # fmt: skip


def test_a_worker_cannot_keep_the_leader_busy_with_made_up_attempts(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One message can hold 600,000 forged attempts, and each takes 4 to 40 microseconds to verify."""
    world.cluster()
    checked = Counter[msg.AttemptKey]()
    holds = Signer.verify_attempt
    monkeypatch.setattr(Signer, "verify_attempt", lambda seal, key: checked.update([key]) or holds(seal, key))
    term = msg.Term(1, 9, 9)
    keys = [msg.AttemptKey(number.to_bytes(16), 1, term, 5, b"x" * 16) for number in range(5000)]
    (queued,) = world.submit()
    (real,) = [it for it in world.hosts[11].running if it.task_id == queued]
    world.post(1, ev.Received(11, [msg.Register(offer(), (real, *keys), (), None)]), 11)
    ends = tuple(msg.AttemptEnded(key, Outcome.OK, world.utc, world.utc, b"") for key in (*keys, real))
    world.post(1, ev.Received(11, [msg.Finished(ends)]), 11)
    world.settle()
    assert checked.total() <= 3 * FORGED_MAX
    assert [it.count for it in world.forged] == [5000, 5000]
    assert world.state(queued) is TaskState.SUCCEEDED


def test_a_retry_does_not_announce_the_original_task_again(world: World) -> None:
    """Otherwise a script that retries every failure would be notified of the same failure repeatedly."""
    world.cluster().work = lambda begin: Outcome.EXIT_NONZERO
    (failed,) = world.submit()
    assert world.changes[-1].id == failed
    assert world.changes[-1].state is TaskState.FAILED
    told = len(world.changes)
    (retry,) = world.submit(retry_of=failed)
    assert world.hosts[1].rows[failed].retried_as == retry
    assert {change.id for change in world.changes[told:]} == {retry}


@pytest.mark.parametrize("is_read_late", [False, True])
def test_a_retry_that_comes_twice_is_made_once(world: World, is_read_late: bool) -> None:
    """The leader first reads the original tasks. Meanwhile the same retry may be accepted and finish; inserting it
    again used to crash the leader.
    """
    world.cluster().work = lambda begin: Outcome.OK
    (old,) = world.submit()
    spec = TaskSpec("command", argv=("true",), submitted_s=world.utc, retry_of=old)
    retry = ev.NewTask(world.fresh_id(), spec, encode(spec))
    world.holds_reads = True
    for call in (701, 702):
        world.post(1, ev.Submitted(call, [retry]))
    world.settle()
    _, second = world.held_reads.pop()
    early = world.hosts[1].read(second)
    world.read()
    world.settle()
    assert world.state(retry.id) is TaskState.SUCCEEDED
    world.holds_reads = False
    world.post(1, world.hosts[1].read(second) if is_read_late else early)
    world.settle()
    assert world.replies[701] == []
    assert world.replies[702] == [retry.id]


def test_signatures_stay_valid_after_a_key_rotation(world: World) -> None:
    """Tasks can run for weeks. By the time they finish, their leader's disk may be gone and the key rotated."""
    world.cluster()
    running, queued = world.submit(2)
    world.hears(1, ev.KeysChanged((b"new",), (b"newer", b"")))
    world.end(running)
    ended = msg.AttemptEnded(elsewhere(queued), Outcome.OK, world.utc, world.utc, b"")
    world.post(1, ev.Received(11, [msg.Finished((ended,))]), 11)
    world.settle()
    assert world.state(running) is world.state(queued) is TaskState.SUCCEEDED


def test_short_calls_share_a_slot_and_never_one_with_a_long_task(world: World) -> None:
    handlers = (msg.HandlerInfo("echo", b"{}"), msg.HandlerInfo("sleep", b"{}"))
    world.cluster(offer=msg.Offer(2, {"cpus": 2000}, {}, (), handlers))
    running = world.hosts[11].running
    world.work = lambda begin: Outcome.OK
    world.submit(type="echo")
    world.work = lambda begin: None
    world.submit(type="sleep")
    world.submit(500, type="echo")
    assert sorted(begin.spec.type for begin in running.values()) == ["echo"] * 256 + ["sleep"]
    (other,) = world.submit(type="sleep", priority=1)
    assert world.where(other) == []


@pytest.mark.parametrize("array", [None, ArraySpec(((1, 2),))])
def test_the_wait_of_a_task_counts_from_when_it_is_ready(world: World, array: ArraySpec | None) -> None:
    world.cluster(workers=0)
    ready_s = world.utc + 20
    spec = TaskSpec("command", argv=("true",), submitted_s=world.utc, not_before_utc=ready_s, array=array)
    task_id = world.fresh_id() if array is None else array_id(world.fresh_id(), bytes(32))
    world.ask(lambda call: ev.Submitted(call, [ev.NewTask(task_id, spec, encode(spec))]))
    world.run(25)
    assert world.scheduler.task_cache.queue.ready_since_by_queue() == {"default": pytest.approx(ready_s, abs=1)}


def test_a_cancelled_task_does_not_shorten_the_expected_duration(world: World) -> None:
    world.cluster()
    finished, cancelled = world.submit(2)
    scheduling_class = world.scheduler.task_cache.tasks[finished].scheduling_class
    assert scheduling_class is not None
    world.end(finished, took_s=30)
    world.cancel(cancelled)
    world.end(cancelled, Outcome.SIGNAL, took_s=1)
    assert scheduling_class.mean_s == pytest.approx(30)


@pytest.mark.parametrize(("resources", "reason"), [({"gpus": 99_000}, "NoMatchingNode"), ({}, "Starting")])
def test_an_array_is_explained_before_it_has_entries(world: World, resources: dict[str, int], reason: str) -> None:
    world.cluster()
    world.holds_reads = True
    spec = TaskSpec("command", argv=("true",), submitted_s=world.utc, resources=resources, array=ArraySpec(((1, 2),)))
    task_id = array_id(world.fresh_id(), bytes(32))
    world.post(1, ev.Submitted(1, [ev.NewTask(task_id, spec, encode(spec))]))
    world.settle()
    while task_id not in world.scheduler.task_cache.tasks:
        world.read()
        world.settle()
    assert list(world.scheduler.task_cache.tasks) == [task_id]
    assert explain(world.scheduler, world.scheduler.task_cache.tasks[task_id]).reason == reason

    # A request may also arrive after the rows are counted but before the first array task is materialized.
    node_id, read = world.held_reads.pop()
    world.hears(node_id, world.hosts[node_id].read(read))
    assert list(world.scheduler.task_cache.tasks) == [task_id]
    assert explain(world.scheduler, world.scheduler.task_cache.tasks[task_id]).reason == reason
