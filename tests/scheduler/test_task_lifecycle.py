"""Task lifecycle scenarios with one leader and its workers, with and without failures."""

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
from tests.support.core_simulation import CoreSimulation, foreign_attempt_key, offer


@pytest.fixture
def simulation() -> CoreSimulation:
    return CoreSimulation()


def test_task_runs_and_success_is_recorded(simulation: CoreSimulation) -> None:
    simulation.cluster().work = lambda launch: Outcome.OK
    (task,) = simulation.submit()
    assert simulation.state(task) is TaskState.SUCCEEDED
    assert simulation.outcomes(task) == [Outcome.OK]
    assert not simulation.hosts[11].node.worker.unacknowledged_count
    assert not simulation.scheduler.task_cache.tasks


def test_running_task_reports_progress(simulation: CoreSimulation) -> None:
    """The worker forwards at most one update per second and resends it to a new leader. Progress is not persisted."""
    simulation.cluster()
    (task,) = simulation.submit()
    (key,) = simulation.hosts[11].running

    def report(fraction: float) -> None:
        progress = msg.AttemptProgress(fraction, "done")
        simulation.post(11, ev.Progressed([msg.AttemptStarted(key, simulation.utc, progress)], []))
        simulation.settle()

    def known_fraction() -> float | None:
        found = simulation.scheduler.task_cache.tasks[task].progress
        return None if found is None else found.fraction

    stored = simulation.hosts[1].rows[task]
    report(0.1)
    assert known_fraction() == 0.1
    report(0.2)
    report(0.3)
    assert known_fraction() == 0.1
    simulation.run(1.1)
    assert known_fraction() == 0.3
    assert [it.detail for _, it in simulation.announced if it.task == task] == ["10% done", "30% done"]
    assert simulation.hosts[1].rows[task] == stored
    simulation.crash(1)
    simulation.restart(1)
    simulation.run(2)
    assert known_fraction() == 0.3
    simulation.cancel(task)
    assert known_fraction() == 0.3
    simulation.exit_task(task, Outcome.SIGNAL)
    assert simulation.state(task) is TaskState.CANCELLED


def test_reply_and_dispatch_are_held_until_commit_is_durable(simulation: CoreSimulation) -> None:
    simulation.cluster()
    simulation.holds_commits = True
    before = len(simulation.sent)
    (task,) = simulation.submit()
    assert simulation.replies.get(simulation._calls) is None
    assert not [message for _, _, message in simulation.sent[before:] if isinstance(message, msg.Run)]
    simulation.commit(1)
    simulation.settle()
    assert simulation.replies[simulation._calls] == []
    assert simulation.workers_of(task) == [11]


def test_writes_are_batched_while_commit_is_in_flight(simulation: CoreSimulation) -> None:
    simulation.cluster()
    simulation.holds_commits = True
    simulation.submit(3)
    second = [simulation.submit(), simulation.submit()]
    assert len(simulation.hosts[1].held_commits) == 1
    simulation.commit(1)
    simulation.settle()
    (commit,) = simulation.hosts[1].held_commits
    assert {row.id for row in commit.inserted} == {task for batch in second for task in batch}


def test_failed_commit_fails_waiting_clients_and_exits(simulation: CoreSimulation) -> None:
    simulation.cluster()
    simulation.holds_commits = True
    simulation.submit()
    call = simulation._calls
    commit = simulation.hosts[1].held_commits.pop()
    simulation.hosts[1].node.handle(ev.CommitFailed(commit.seq, "disk on fire"), simulation.now)
    simulation.settle()
    assert isinstance(simulation.replies[call], Unavailable)
    assert simulation.hosts[1].exited is not None
    assert simulation.hosts[1].exited.status == 1
    assert "disk on fire" in simulation.hosts[1].exited.reason


def test_nothing_is_written_or_sent_after_failed_commit(simulation: CoreSimulation) -> None:
    simulation.cluster()
    simulation.holds_commits = True
    (task,) = simulation.submit()
    node, commit = simulation.hosts[1].node, simulation.hosts[1].held_commits.pop()
    node.handle(ev.CommitFailed(commit.seq, "disk on fire"), simulation.now)
    # In the same tick: it depends on rows that may not have been written.
    node.handle(ev.CancelRequested(99, [task]), simulation.now)
    assert [type(effect) for effect in node.take_effects(simulation.now)] == [fx.Reply, fx.Exit]
    node.handle(ev.Submitted(100, []), simulation.now)
    assert node.take_effects(simulation.now) == []


def test_higher_priority_runs_first_and_age_breaks_ties(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1))
    (first,) = simulation.submit()
    low, high, later = (
        simulation.submit(priority=1)[0],
        simulation.submit(priority=9)[0],
        simulation.submit(priority=9)[0],
    )
    simulation.exit_task(first)
    simulation.exit_task(high)
    simulation.exit_task(later)
    simulation.exit_task(low)
    assert [launch.key.task_id for _, launch in simulation.started] == [first, high, later, low]


def test_tasks_spread_evenly_over_idle_workers(simulation: CoreSimulation) -> None:
    simulation.cluster(3, offer=offer(4))
    tasks = simulation.submit(6)
    counts = [sum(simulation.workers_of(task) == [node_id] for task in tasks) for node_id in (11, 12, 13)]
    assert counts == [2, 2, 2]


def test_no_prefetch_while_durations_are_unknown(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(2))
    simulation.submit(10)
    assert len(simulation.scheduler.registry.get(11).assigned) == 2


def test_short_tasks_are_prefetched_and_long_ones_are_not(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1))
    simulation.work = lambda launch: Outcome.OK
    simulation.submit(3)
    simulation.work = lambda launch: None
    simulation.submit(100)
    assert len(simulation.scheduler.registry.get(11).assigned) > 20
    slow = CoreSimulation().cluster(offer=offer(1))
    (first, *_) = slow.submit(5)
    slow.run(60)
    scheduling_class = slow.scheduler.task_cache.tasks[first].scheduling_class
    scheduling_class.mean_s = 60.0
    slow.exit_task(first)
    assert len(slow.scheduler.registry.get(11).assigned) == 1


def test_resources_are_never_overcommitted(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(8, gpus=2, memory=1000))
    gpu_tasks = simulation.submit(5, resources={"gpus": 1000})
    big = simulation.submit(2, resources={"memory": 600_000})
    running = {launch.key.task_id for launch in simulation.hosts[11].running.values()}
    assert len(running & set(gpu_tasks)) == 2
    assert len(running & set(big)) == 1


def test_task_is_not_prefetched_behind_long_task_holding_its_resource(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(4, gpus=1))
    simulation.submit(resources={"gpus": 1000})
    (task,) = simulation.submit(resources={"gpus": 1000})
    assert simulation.state(task) is TaskState.QUEUED
    simulation.add(12, "worker", offer=offer(1, gpus=1))
    assert simulation.workers_of(task) == [12]


def test_unschedulable_task_does_not_block_others(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (stuck,) = simulation.submit(priority=100, resources={"gpus": 1000})
    (other,) = simulation.submit()
    assert simulation.workers_of(stuck) == []
    assert simulation.workers_of(other) == [11]


def test_task_without_retries_runs_once(simulation: CoreSimulation) -> None:
    simulation.cluster().work = lambda launch: Outcome.EXIT_NONZERO
    (task,) = simulation.submit()
    simulation.run(3600)
    assert simulation.state(task) is TaskState.FAILED
    assert simulation.outcomes(task) == [Outcome.EXIT_NONZERO]


def test_retries_back_off_until_exhausted(simulation: CoreSimulation) -> None:
    simulation.cluster().work = lambda launch: Outcome.EXCEPTION
    (task,) = simulation.submit(retries=2, backoff=Backoff(initial_s=10, factor=3, jitter=0))
    assert simulation.state(task) is TaskState.RETRYING
    simulation.run(9.9)
    assert len(simulation.workers_of(task)) == 1
    simulation.run(0.2)
    assert len(simulation.workers_of(task)) == 2
    simulation.run(29)
    assert len(simulation.workers_of(task)) == 2
    simulation.run(2)
    assert simulation.state(task) is TaskState.FAILED
    assert simulation.outcomes(task) == [Outcome.EXCEPTION] * 3


def test_delayed_task_waits_until_not_before(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit(not_before_utc=simulation.utc + 100)
    assert simulation.state(task) is TaskState.SCHEDULED
    simulation.run(99)
    assert simulation.workers_of(task) == []
    simulation.run(2)
    assert simulation.workers_of(task) == [11]


def test_forward_clock_jump_makes_delayed_tasks_due(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit(not_before_utc=simulation.utc + 1000)
    simulation.utc_offset_s += 2000
    simulation.hosts[1].node.handle(ev.ClockRead(simulation.utc_offset_s), simulation.now)
    simulation.run(0.1)
    assert simulation.workers_of(task) == [11]


def test_task_expires_if_not_started_by_its_deadline(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit(deadline_utc=simulation.utc + 5, resources={"gpus": 1000})
    (started,) = simulation.submit(deadline_utc=simulation.utc + 5)
    simulation.run(6)
    assert simulation.state(task) is TaskState.EXPIRED
    assert simulation.state(started) is TaskState.RUNNING
    assert not simulation.scheduler.task_cache.queue.waiting_counts()


def test_task_submitted_after_its_deadline_expires_without_starting(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit(deadline_utc=simulation.utc - 1)
    assert simulation.state(task) is TaskState.EXPIRED
    assert simulation.workers_of(task) == []


def test_delayed_task_expires_if_deadline_passed_without_a_leader(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit(not_before_utc=simulation.utc + 6, deadline_utc=simulation.utc + 5)
    simulation.crash(1)
    simulation.run(10)
    simulation.restart(1)
    simulation.run(1)
    assert simulation.scheduler.is_leader
    assert simulation.state(task) is TaskState.EXPIRED


def test_timeout_terminates_then_kills_and_records_timed_out(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit(type="http", timeout_s=10.0, grace_s=3.0)
    simulation.run(11)
    assert [type(effect) for effect in simulation.hosts[11].signals] == [fx.Terminate]
    simulation.run(3)
    assert [type(effect) for effect in simulation.hosts[11].signals] == [fx.Terminate, fx.Kill]
    simulation.exit_task(task, Outcome.SIGNAL)
    assert simulation.state(task) is TaskState.TIMED_OUT
    assert simulation.outcomes(task) == [Outcome.TIMEOUT]


def test_cancelling_queued_task_is_immediate(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1))
    simulation.submit()
    (queued,) = simulation.submit()
    assert simulation.cancel(queued) == [queued]
    assert simulation.state(queued) is TaskState.CANCELLED
    assert simulation.outcomes(queued) == []


def test_running_task_is_cancelled_only_after_it_exits(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit()
    simulation.cancel(task)
    assert simulation.state(task) is TaskState.CANCELLING
    assert [type(effect) for effect in simulation.hosts[11].signals] == [fx.Terminate]
    simulation.exit_task(task, Outcome.SIGNAL)
    assert simulation.state(task) is TaskState.CANCELLED


def test_success_wins_race_with_cancel(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit()
    simulation.cancel(task)
    simulation.exit_task(task, Outcome.OK)
    assert simulation.state(task) is TaskState.SUCCEEDED


def test_cancelling_retrying_task_stops_retries(simulation: CoreSimulation) -> None:
    simulation.cluster().work = lambda launch: Outcome.EXIT_NONZERO
    (task,) = simulation.submit(retries=5)
    simulation.cancel(task)
    assert simulation.state(task) is TaskState.CANCELLED
    simulation.run(1000)
    assert len(simulation.workers_of(task)) == 1


def test_cancel_ignores_unknown_and_finished_tasks(simulation: CoreSimulation) -> None:
    simulation.cluster().work = lambda launch: Outcome.OK
    (task,) = simulation.submit()
    assert simulation.cancel(task, b"x" * 16) == []


def test_submission_is_idempotent(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit()
    simulation._ids -= 1
    (again,) = simulation.submit()
    assert again == task
    assert simulation.replies[simulation._calls] == [task]
    assert simulation.workers_of(task) == [11]


def test_full_queue_rejects_whole_submission(simulation: CoreSimulation) -> None:
    simulation.cluster(settings=SchedulerSettings(queued_max=11))  # The per-owner quota is five.
    simulation.submit(4)
    simulation.submit(2)
    assert isinstance(simulation.replies[simulation._calls], Overloaded)
    assert len(simulation.hosts[1].rows) == 4
    spec = TaskSpec("command")
    parts = [[ev.NewTask(bytes([number]) * 16, spec, encode(spec))] for number in (1, 2, 3)]
    for rest, part in zip((Demand("", 1), None, None), parts, strict=True):  # A two-task list, then two single tasks.
        simulation.request(lambda call, part=part, rest=rest: ev.Submitted(call, part, rest))
    assert [isinstance(simulation.replies[simulation._calls - ago], Overloaded) for ago in (2, 1, 0)] == [
        True,
        False,
        True,
    ]


def test_task_of_lost_worker_is_requeued_after_grace_period(simulation: CoreSimulation) -> None:
    simulation.cluster(2, offer=offer(1))
    first, second = simulation.submit(2)
    victim = simulation.workers_of(first)[0]
    simulation.crash(victim)
    simulation.exit_task(second)
    simulation.run(4.9)
    assert len(simulation.workers_of(first)) == 1
    simulation.run(0.2)
    assert len(simulation.workers_of(first)) == 2
    simulation.exit_task(first)
    assert simulation.outcomes(first) == [Outcome.LOST, Outcome.OK]


def test_worker_keeps_its_tasks_if_it_reconnects_in_time(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit()
    simulation.cut(1, 11)
    simulation.run(4)
    simulation.connect(1, 11)
    simulation.run(60)
    simulation.exit_task(task)
    assert simulation.workers_of(task) == [11]
    assert simulation.state(task) is TaskState.SUCCEEDED


def test_result_produced_while_disconnected_is_reported_on_reconnect(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit()
    simulation.cut(1, 11)
    simulation.exit_task(task)
    assert simulation.state(task) is not TaskState.SUCCEEDED
    simulation.connect(1, 11)
    simulation.settle()
    assert simulation.state(task) is TaskState.SUCCEEDED
    assert not simulation.hosts[11].node.worker.unacknowledged_count


def test_late_failure_of_reassigned_task_is_acknowledged_but_ignored(simulation: CoreSimulation) -> None:
    simulation.cluster(2, offer=offer(1))
    (task,) = simulation.submit()
    (first,) = simulation.workers_of(task)
    simulation.cut(1, first)
    simulation.run(6)
    assert len(simulation.workers_of(task)) == 2
    late = next(iter(simulation.hosts[first].running))
    ended = msg.AttemptEnded(late, Outcome.EXIT_NONZERO, simulation.utc, simulation.utc)
    simulation.post(first, ev.Progressed([], [ended]))
    simulation.connect(1, first)
    simulation.settle()
    assert not simulation.hosts[first].node.worker.unacknowledged_count
    assert simulation.state(task) is TaskState.RUNNING
    assert simulation.scheduler.stats.late_results == 1


def test_reassigned_http_task_is_terminated_on_old_worker_when_it_reconnects(simulation: CoreSimulation) -> None:
    simulation.cluster(2, offer=offer(1))
    (task,) = simulation.submit(type="http")
    (first,) = simulation.workers_of(task)
    simulation.cut(1, first)
    simulation.run(6)
    simulation.connect(1, first)
    simulation.settle()
    assert [type(effect) for effect in simulation.hosts[first].signals] == [fx.Terminate]


def test_quick_worker_restart_marks_its_attempts_lost(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1))
    (task,) = simulation.submit()
    simulation.run(1)
    simulation.crash(11)
    simulation.restart(11)
    assert simulation.outcomes(task) == [Outcome.LOST, None]
    simulation.exit_task(task)
    assert simulation.state(task) is TaskState.SUCCEEDED


def test_unacknowledged_result_survives_worker_crash(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit()
    simulation.cut(1, 11)
    simulation.exit_task(task)
    simulation.crash(11)
    simulation.restart(11)
    simulation.run(1)
    assert simulation.outcomes(task) == [Outcome.OK]


def test_on_lost_fail_means_at_most_once(simulation: CoreSimulation) -> None:
    simulation.cluster(2)
    (task,) = simulation.submit(on_lost="fail")
    simulation.crash(simulation.workers_of(task)[0])
    simulation.run(10)
    assert simulation.state(task) is TaskState.FAILED
    assert len(simulation.workers_of(task)) == 1
    assert "on_lost" in simulation.record(task).reason


def test_task_fails_after_repeatedly_crashing_its_worker(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit()
    for _ in range(3):
        simulation.crash(11)
        simulation.restart(11)
    assert simulation.state(task) is TaskState.FAILED
    assert simulation.outcomes(task) == [Outcome.LOST] * 3
    assert len(simulation.workers_of(task)) == 3


def test_prefetched_tasks_are_not_blamed_for_worker_crashes(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1))
    simulation.work = lambda launch: Outcome.OK
    simulation.submit()
    simulation.work = lambda launch: None
    poison, *others = simulation.submit(20)
    while simulation.state(poison) is not TaskState.FAILED:
        (running,) = simulation.hosts[11].running
        if running.task_id == poison:
            simulation.crash(11)
            simulation.restart(11)
        else:
            simulation.exit_task(running.task_id)
    waited = [task for task in others if simulation.workers_of(task) == []]
    assert len(waited) > 10
    assert all(simulation.outcomes(task)[:3] == [Outcome.LOST] * 3 for task in waited)
    simulation.work = lambda launch: Outcome.OK
    simulation.exit_task(next(iter(simulation.hosts[11].running)).task_id)
    assert all(simulation.state(task) is TaskState.SUCCEEDED for task in others)


@pytest.mark.parametrize("late", [Outcome.SIGNAL, Outcome.EXIT_NONZERO, Outcome.PREEMPTED])
def test_late_outcome_of_lost_attempt_does_not_consume_a_retry(simulation: CoreSimulation, late: Outcome) -> None:
    simulation.cluster(2, offer=offer(1))
    (task,) = simulation.submit(retries=1)
    (first,) = simulation.workers_of(task)
    simulation.cut(1, first)
    simulation.run(6)
    assert simulation.workers_of(task) == [first, 12]
    simulation.exit_task(task, late)  # On the first worker that runs it.
    simulation.connect(1, first)
    simulation.settle()
    assert simulation.outcomes(task) == [Outcome.LOST, None]
    assert not simulation.hosts[first].node.worker.unacknowledged_count
    simulation.exit_task(task, Outcome.EXIT_NONZERO)
    assert simulation.state(task) is TaskState.RETRYING


def test_late_success_clears_the_lost_worker_reason(simulation: CoreSimulation) -> None:
    simulation.cluster(2, offer=offer(1))
    (task,) = simulation.submit()
    (first,) = simulation.workers_of(task)
    simulation.cut(1, first)
    simulation.run(6)
    simulation.exit_task(task, Outcome.OK)
    simulation.connect(1, first)
    simulation.settle()
    assert [attempt.reason for attempt in simulation.record(task).attempts] == ["another attempt succeeded first", ""]


@pytest.mark.parametrize("impossible", [False, True])
@pytest.mark.parametrize("took_s", [0.005, 0.3])
def test_task_stuck_behind_long_task_moves_to_idle_worker(
    simulation: CoreSimulation, took_s: float, impossible: bool
) -> None:
    simulation.cluster(2, offer=offer(1))
    for _ in range(10):
        (quick,) = simulation.submit()
        simulation.run(took_s)
        simulation.exit_task(quick, took_s=took_s)
    if impossible:
        simulation.submit(resources={"gpus": 1000})
    ids = simulation.submit(4)
    (long,) = (task for task in ids if simulation.workers_of(task) == [11])
    for _ in range(2):
        while running := simulation.hosts[12].running:
            simulation.run(took_s)
            simulation.exit_task(next(iter(running)).task_id, took_s=took_s)
        simulation.run(5)
    assert {task for task in ids if simulation.state(task) is not TaskState.SUCCEEDED} == {long}


def test_late_result_does_not_rewrite_task_due_for_purging(simulation: CoreSimulation) -> None:
    simulation.cluster(2, offer=offer(1), settings=SchedulerSettings(finished_age_max_s=100.0))
    (task,) = simulation.submit()
    simulation.cut(1, 11)
    simulation.run(6)
    assert simulation.workers_of(task) == [11, 12]
    simulation.exit_task(task)  # On worker 11, which is cut off.
    simulation.exit_task(task)
    row = simulation.hosts[1].rows[task]
    simulation.holds_reads = True  # The purge is slow.
    simulation.run(130.0)
    simulation.connect(1, 11)
    simulation.settle()
    assert isinstance(simulation.held_reads[-1][1], fx.ReadRows)
    simulation.held_reads = simulation.held_reads[-1:]
    simulation.read()
    simulation.settle()
    assert not simulation.hosts[11].node.worker.unacknowledged_count
    assert simulation.hosts[1].rows[task] is row


def test_lost_attempt_keeps_its_start_time(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit()
    started_utc = simulation.utc
    simulation.run(1)
    simulation.crash(11)
    simulation.restart(11)
    assert simulation.record(task).attempts[0].started_utc == started_utc


def test_lost_attempt_counts_as_started_if_only_worker_journal_recorded_its_start(simulation: CoreSimulation) -> None:
    simulation.cluster()
    simulation.holds_commits = True
    (task,) = simulation.submit()
    simulation.commit(1)
    simulation.settle()
    simulation.cut(1, 11)
    assert simulation.workers_of(task) == [11]
    simulation.crash(1)
    simulation.holds_commits = False
    simulation.crash(11)
    simulation.restart(1)
    simulation.restart(11)
    simulation.run(1)
    assert simulation.outcomes(task)[0] is Outcome.LOST
    assert simulation.record(task).attempts[0].started_utc


def test_scheduler_restart_does_not_rerun_running_tasks(simulation: CoreSimulation) -> None:
    simulation.cluster(2, offer=offer(2))
    tasks = simulation.submit(10)
    running = {launch.key.task_id for host in simulation.hosts.values() for launch in host.running.values()}
    assert len(running) == 4
    simulation.crash(1)
    simulation.run(2)
    simulation.restart(1)
    simulation.run(2)
    for _ in range(10):
        for task in tasks:
            if any(key.task_id == task for host in simulation.hosts.values() for key in host.running):
                simulation.exit_task(task)
    assert all(simulation.state(task) is TaskState.SUCCEEDED for task in tasks)
    assert all(len(simulation.workers_of(task)) == 1 for task in tasks)


def test_restarted_scheduler_requeues_attempts_of_missing_workers_after_grace(simulation: CoreSimulation) -> None:
    simulation.cluster(2, offer=offer(1))
    (task,) = simulation.submit()
    (worker,) = simulation.workers_of(task)
    simulation.crash(1)
    simulation.crash(worker)
    simulation.restart(1)
    simulation.run(1)
    (fresh,) = simulation.submit()
    assert len(simulation.workers_of(fresh)) == 1, "new tasks do not wait for missing workers"
    simulation.exit_task(fresh)
    simulation.run(8)
    assert len(simulation.workers_of(task)) == 1
    simulation.run(2)
    assert len(simulation.workers_of(task)) == 2


def test_restarted_scheduler_leads_with_higher_term(simulation: CoreSimulation) -> None:
    simulation.cluster()
    before = simulation.hosts[1].term
    simulation.crash(1)
    simulation.restart(1)
    simulation.run(1)
    assert simulation.hosts[1].term.rank() > before.rank()
    assert simulation.hosts[11].node.worker.term == simulation.hosts[1].term


def test_graceful_worker_stop_moves_tasks_immediately_without_failing_them(simulation: CoreSimulation) -> None:
    simulation.cluster(2, offer=offer(1))
    (task,) = simulation.submit()
    (worker,) = simulation.workers_of(task)
    simulation.post(worker, ev.StopRequested(5.0))
    simulation.settle()
    assert [type(effect) for effect in simulation.hosts[worker].signals] == [fx.Terminate]
    simulation.exit_task(task, Outcome.SIGNAL)
    assert simulation.hosts[worker].exited == fx.Exit(0, "stopped")
    assert simulation.outcomes(task) == [Outcome.PREEMPTED, None]
    assert len(simulation.workers_of(task)) == 2


def test_graceful_worker_stop_requeues_unstarted_attempts(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1))
    simulation.work = lambda launch: Outcome.OK
    simulation.submit(2)
    simulation.work = lambda launch: None
    tasks = simulation.submit(10)
    assert simulation.hosts[11].node.worker.waiting_count == 9
    simulation.post(11, ev.StopRequested(5.0))
    simulation.settle()
    simulation.exit_task(tasks[0], Outcome.SIGNAL)
    assert simulation.hosts[11].exited is not None
    assert all(simulation.state(task) is TaskState.QUEUED for task in tasks)


def test_revoked_prefetch_is_still_reported_after_worker_reconnects(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1))
    simulation.work = lambda launch: Outcome.OK
    simulation.submit()
    simulation.work = lambda launch: None
    _, task = simulation.submit(2)
    worker = simulation.hosts[11].node.worker
    simulation.post(11, ev.Received(1, [msg.Recall(worker.term, (simulation.scheduler.task_cache.tasks[task].key,))]))
    simulation.cut(1, 11)
    simulation.connect(1, 11)
    simulation.settle()
    assert simulation.outcomes(task)[0] is Outcome.PREEMPTED


def test_worker_stopping_during_registration_causes_no_dispatch_loop(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(2))
    simulation.submit()
    simulation.cut(1, 11)
    (task,) = simulation.submit()
    simulation.holds_commits = True
    simulation.connect(1, 11)
    simulation.settle()
    simulation.post(11, ev.StopRequested(5.0))
    simulation.settle()
    simulation.holds_commits = False
    while simulation.hosts[1].held_commits:
        simulation.commit(1)
        simulation.settle()
    assert simulation.workers_of(task) == []
    assert simulation.state(task) is TaskState.QUEUED
    assert len(simulation.record(task).attempts) == 1


def test_stopping_worker_takes_no_tasks_even_if_it_advertises_more_slots(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(2))
    simulation.submit()
    simulation.post(11, ev.StopRequested(5.0))
    simulation.post(11, ev.OfferChanged(offer(4)))
    simulation.settle()
    (task,) = simulation.submit()
    assert simulation.state(task) is TaskState.QUEUED
    assert simulation.record(task).attempts == []


def test_worker_stop_timeout_caps_grace_period_of_terminating_attempts(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit(grace_s=3600.0)
    simulation.cancel(task)
    simulation.post(11, ev.StopRequested(5.0))
    simulation.run(5.1)
    assert [type(effect) for effect in simulation.hosts[11].signals] == [fx.Terminate, fx.Kill]


def test_stopping_worker_waits_for_last_outcome_to_be_acknowledged(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit()
    simulation.post(11, ev.StopRequested(60.0))
    simulation.run(30)
    simulation.holds_commits = True
    simulation.exit_task(task)
    assert simulation.hosts[11].exited is None
    simulation.commit(1)
    simulation.settle()
    assert simulation.hosts[11].exited == fx.Exit(0, "stopped")
    assert simulation.state(task) is TaskState.SUCCEEDED


def test_prefetched_attempts_are_requeued_when_advertised_resources_shrink(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1, gpus=1))
    simulation.work = lambda launch: Outcome.OK
    simulation.submit(resources={"gpus": 1000})
    simulation.work = lambda launch: None
    running, waiting = simulation.submit(2, resources={"gpus": 1000})
    simulation.post(11, ev.OfferChanged(offer(1)))
    simulation.settle()
    assert simulation.state(running) is TaskState.RUNNING
    assert simulation.state(waiting) is TaskState.QUEUED


def test_unavailable_worker_finishes_running_tasks_but_gets_no_new_ones(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1))
    (running,) = simulation.submit()
    unavailable = replace(offer(1), slots=0, unavailable_reason="paused by alice until 17:30")
    simulation.post(11, ev.OfferChanged(unavailable))
    (waiting,) = simulation.submit()
    simulation.exit_task(running)
    assert [simulation.state(task) for task in (running, waiting)] == [TaskState.SUCCEEDED, TaskState.QUEUED]
    assert explain(simulation.scheduler, simulation.scheduler.task_cache.tasks[waiting]).reason == "WorkerClosed"
    simulation.post(11, ev.OfferChanged(offer(1)))
    simulation.settle()
    assert simulation.state(waiting) is TaskState.RUNNING
    assert len(simulation.record(waiting).attempts) == 1


def test_tasks_preempted_by_worker_pause_move_without_consuming_a_retry(simulation: CoreSimulation) -> None:
    simulation.cluster(2, offer=offer(1))
    (task,) = simulation.submit(retries=0, grace_s=5.0)
    (first,) = simulation.workers_of(task)
    simulation.post(first, ev.OfferChanged(replace(offer(1), slots=0, unavailable_reason="paused"), stops_running=True))
    simulation.run(4.9)
    assert [type(effect) for effect in simulation.hosts[first].signals] == [fx.Terminate]
    simulation.exit_task(task, Outcome.SIGNAL)
    assert (simulation.outcomes(task), simulation.state(task)) == ([Outcome.PREEMPTED, None], TaskState.RUNNING)
    assert simulation.workers_of(task) == [first, 23 - first]


def test_advertised_resources_changed_during_worker_registration_are_applied(simulation: CoreSimulation) -> None:
    simulation.cluster(0)
    simulation.holds_commits = True
    simulation.add(11, "worker", offer=offer(1))
    simulation.post(11, ev.OfferChanged(offer(7)))
    simulation.settle()
    assert simulation.scheduler.registry.get(11).offer.slots == 7


def test_leader_with_empty_disk_learns_term_from_workers(simulation: CoreSimulation) -> None:
    simulation.cluster()
    for _ in range(3):
        simulation.crash(1)
        simulation.restart(1)
        simulation.run(1)
    simulation.crash(1)
    host = simulation.hosts[1]
    host.rows, host.metadata, host.term, host.version_vector = {}, {}, None, {}
    simulation.restart(1)
    simulation.run(1)
    assert simulation.scheduler.is_leader
    assert simulation.hosts[1].term.epoch == 5
    (task,) = simulation.submit()
    assert simulation.workers_of(task) == [11]


def test_drained_worker_gets_no_tasks_until_undrained_even_across_leader_restart(simulation: CoreSimulation) -> None:
    simulation.cluster(2, offer=offer(1))
    simulation.request(lambda call: ev.DrainRequested(call, 11, "new disk"))
    tasks = simulation.submit(3)
    assert [simulation.workers_of(task) for task in tasks] == [[12], [], []]
    simulation.crash(1)
    simulation.restart(1)
    simulation.run(1)
    assert simulation.scheduler.registry.get(11).drain_reason == "new disk"
    simulation.request(lambda call: ev.DrainRequested(call, 11, None))
    assert simulation.workers_of(tasks[1]) == [11]


def test_prefetched_task_moves_to_idle_worker(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1))
    simulation.work = lambda launch: Outcome.OK
    simulation.submit(1)
    scheduling_class = next(iter(simulation.scheduler.task_cache.queue._scheduling_classes.values()))
    scheduling_class.mean_s = 0.04
    simulation.work = lambda launch: None
    tasks = simulation.submit(2)
    assert len(simulation.scheduler.registry.get(11).assigned) == 2
    simulation.add(12, "worker", offer=offer(1))
    assert simulation.workers_of(tasks[1]) == [12]


def test_prefetched_task_is_not_moved_to_idle_worker_that_cannot_run_it(simulation: CoreSimulation) -> None:
    simulation.cluster(2, offer=offer(1))
    simulation.work = lambda launch: Outcome.OK
    simulation.submit()
    next(iter(simulation.scheduler.task_cache.queue._scheduling_classes.values())).mean_s = 0.04
    simulation.work = lambda launch: None
    tasks = simulation.submit(4)
    simulation.add(13, "worker", offer=msg.Offer(2, {}, {}, ("http",)))
    assert [len(simulation.scheduler.registry.get(node_id).assigned) for node_id in (11, 12, 13)] == [2, 2, 0]
    assert all(len(simulation.record(task).attempts) == 1 for task in tasks)


def test_placement_prefers_immediate_start_over_prefetch(simulation: CoreSimulation) -> None:
    simulation.cluster(0)
    simulation.add(11, "worker", offer=offer(8, gpus=1))
    simulation.work = lambda launch: Outcome.OK
    simulation.submit(resources={"gpus": 1000})
    simulation.work = lambda launch: None
    (first,) = simulation.submit(resources={"gpus": 1000})
    simulation.add(12, "worker", offer=offer(2, gpus=1))
    simulation.submit()
    (second,) = simulation.submit(resources={"gpus": 1000})
    assert simulation.workers_of(first) == [11]
    assert simulation.workers_of(second) == [12]


def test_worker_resource_usage_is_recomputed_when_advertised_resources_change(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(4))
    first, *_ = simulation.submit(4)
    simulation.post(11, ev.OfferChanged(msg.Offer(4, {"cpus": 8000}, {}, ("command",))))
    simulation.settle()
    worker = simulation.scheduler.registry.get(11)
    assert worker.used["cpus"] == 8000
    simulation.exit_task(first)
    assert worker.used["cpus"] == 6000


def test_duplicate_leader_announcement_does_not_make_worker_register_again(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit()
    registered = len([message for _, _, message in simulation.sent if isinstance(message, msg.Register)])
    simulation.post(11, ev.Received(1, [msg.Leading(simulation.hosts[11].node.worker.term)]))
    simulation.settle()
    assert len([message for _, _, message in simulation.sent if isinstance(message, msg.Register)]) == registered
    assert simulation.state(task) is TaskState.RUNNING


def test_periodic_worker_inventory_marks_attempt_unknown_to_worker_as_lost(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1))
    (task,) = simulation.submit()
    key = next(iter(simulation.hosts[11].running))
    worker = simulation.hosts[11].node.worker
    worker._run_queue.release(key, worker._running.pop(key).allocation)
    simulation.hosts[11].running.clear()
    simulation.run(11)
    assert simulation.outcomes(task)[0] is Outcome.LOST
    assert len(simulation.workers_of(task)) == 2


def test_single_node_with_scheduler_and_worker_roles_runs_tasks(simulation: CoreSimulation) -> None:
    simulation.add(1, "scheduler", "worker")
    simulation.run(1)
    simulation.work = lambda launch: Outcome.OK
    (task,) = simulation.submit()
    assert simulation.state(task) is TaskState.SUCCEEDED
    simulation.post(1, ev.StopRequested(5.0))
    simulation.settle()
    assert simulation.hosts[1].exited == fx.Exit(0, "stopped")


def test_lower_id_leads_when_schedulers_start_together(simulation: CoreSimulation) -> None:
    simulation.add(2, "scheduler")
    simulation.add(1, "scheduler")
    simulation.run(2)
    assert simulation.scheduler.is_leader
    assert not simulation.hosts[2].node.scheduler.is_leader


def test_worker_rejects_stale_term(simulation: CoreSimulation) -> None:
    simulation.cluster()
    worker = simulation.hosts[11].node.worker
    term = worker.term
    stale = msg.Term(term.epoch - 1, 7, 1)
    simulation.post(11, ev.Received(7, [msg.Leading(stale)]))
    simulation.settle()
    assert worker.leader == 1
    assert worker.term == term


def test_leader_with_implausible_epoch_is_rejected(simulation: CoreSimulation) -> None:
    simulation.cluster()
    simulation.add(2, "scheduler")
    simulation.post(1, ev.Received(2, [msg.Leading(msg.Term(1 << 40, 2, 1))]))
    simulation.settle()
    assert simulation.scheduler.is_leader
    assert any(entry.event == "term refused" for entry in simulation.logs)


def test_result_is_accepted_after_worker_changes_node_id(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit()
    simulation.cut(1, 11)
    simulation.exit_task(task)
    simulation.crash(11)
    journal = simulation.hosts.pop(11).journal
    simulation.add(12, "worker")
    worker = simulation.hosts[12].node.worker
    ended = [change.ended[0] for change in journal if change.ended]
    worker.on_journal_loaded(ev.JournalLoaded(worker.term, [], ended), 0.0)
    simulation.cut(1, 12)
    simulation.connect(1, 12)
    simulation.settle()
    assert simulation.state(task) is TaskState.SUCCEEDED
    simulation.run(10)
    assert not simulation.scheduler.registry.get(11).assigned


def test_unknown_outcome_from_newer_worker_counts_as_failure(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit()
    (key,) = simulation.hosts[11].running
    simulation.post(1, ev.Received(11, [msg.Finished((msg.AttemptEnded(key, 99, simulation.utc, simulation.utc),))]))
    simulation.settle()
    assert simulation.state(task) is TaskState.FAILED
    assert simulation.outcomes(task) == [Outcome.EXCEPTION]


def test_worker_drained_while_disconnected_gives_up_prefetched_task_on_reconnect(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1))
    simulation.work = lambda launch: Outcome.OK
    simulation.submit()
    simulation.work = lambda launch: None
    running, waiting = simulation.submit(2)
    simulation.cut(1, 11)
    simulation.request(lambda call: ev.DrainRequested(call, 11, "upkeep"))
    simulation.connect(1, 11)
    simulation.settle()
    assert simulation.state(running) is TaskState.RUNNING
    assert simulation.state(waiting) is TaskState.QUEUED


def test_stopping_scheduler_rejects_submissions_and_exits_under_load(simulation: CoreSimulation) -> None:
    simulation.cluster()
    simulation.holds_commits = True
    simulation.submit()
    simulation.post(1, ev.StopRequested(5.0))
    simulation.submit()
    rejected_call = simulation._calls
    simulation.commit(1)  # The submission is now durable, but its dispatch is not.
    simulation.settle()
    assert isinstance(simulation.replies[rejected_call], Unavailable)
    assert simulation.hosts[1].exited == fx.Exit(0, "stopped")


def test_standby_with_unfinished_tasks_sets_no_timers(simulation: CoreSimulation) -> None:
    simulation.cluster()
    simulation.submit()
    simulation.crash(1)
    simulation.crash(11)
    second = simulation.add(0, "scheduler")
    simulation.run(1)
    assert second.node.scheduler.is_leader
    simulation.restart(1)
    simulation.run(30)
    assert not simulation.scheduler.is_leader
    assert simulation.hosts[1].node.next_deadline(simulation.now) is None


def test_standby_rejects_drain_request(simulation: CoreSimulation) -> None:
    simulation.cluster()
    simulation.add(2, "scheduler")
    simulation.run(1)
    assert isinstance(simulation.request(lambda call: ev.DrainRequested(call, 11, "upkeep"), 2), NoLeader)


def test_implausible_epoch_from_worker_is_ignored(simulation: CoreSimulation) -> None:
    simulation.cluster()
    impossible = msg.Term(1 << 40, 2, 1)
    simulation.post(1, ev.Received(11, [msg.Register(simulation.hosts[11].node.worker.offer, (), (), impossible)]))
    simulation.settle()
    assert simulation.hosts[1].exited is None
    assert simulation.hosts[1].term.epoch == 1


def test_worker_cannot_depose_leader_with_spoofed_term(simulation: CoreSimulation) -> None:
    """A worker key is not enough to force a leader change, because the spoofed terms have no valid signature."""
    simulation.cluster()
    offer = simulation.hosts[11].node.worker.offer
    term = simulation.hosts[1].term
    for epoch in range(term.epoch, term.epoch + 20):
        spoofed_term = msg.Term(epoch, 0, 77)
        for message in (
            msg.Register(offer, (), (), spoofed_term, b"x" * 16),
            msg.Leading(spoofed_term, True, b"x" * 16),
        ):
            simulation.post(1, ev.Received(11, [message]))
            simulation.settle()
    assert simulation.hosts[1].node.scheduler.is_leader
    assert simulation.hosts[1].term == term
    assert sum(log.event == "term refused" for log in simulation.logs) == 1


def test_worker_proves_higher_term_to_stale_leader_with_signature(simulation: CoreSimulation) -> None:
    """Only the worker has seen the higher term: the scheduler's disk is stale, and no other scheduler is left."""
    simulation.cluster()
    simulation.crash(1)
    signer = Signer(b"")
    greater = msg.Term(40, 2, 5)
    simulation.hosts[11].node.worker.on_leading(
        2, msg.Leading(greater, True, signer.sign_term(greater)), simulation.now
    )
    simulation.settle()
    simulation.handle_event(11, ev.PeerDown(2, "gone"))
    simulation.settle()
    simulation.restart(1)
    simulation.run(10)
    assert simulation.hosts[1].node.scheduler.is_leader
    assert simulation.hosts[1].term.epoch == 41
    (task,) = simulation.submit()
    assert simulation.workers_of(task) == [11]


def test_worker_cannot_finish_task_running_on_another_worker(simulation: CoreSimulation) -> None:
    """An attempt's fencing token is public, but only the assigned worker receives its signature."""
    simulation.cluster(workers=2)
    (task,) = simulation.submit()
    (worker,) = simulation.workers_of(task)
    impostor = 23 - worker
    key = next(iter(simulation.hosts[worker].running))
    for signature in (b"", b"x" * 16):
        spoofed_key = msg.AttemptKey(key.task_id, key.number, key.term, key.lsn, signature)
        ended = msg.AttemptEnded(spoofed_key, Outcome.OK, simulation.utc, simulation.utc, b"")
        simulation.post(1, ev.Received(impostor, [msg.Finished((ended,))]), impostor)
        simulation.settle()
    assert simulation.state(task) is TaskState.RUNNING
    simulation.exit_task(task, Outcome.EXIT_NONZERO)
    assert simulation.state(task) is TaskState.FAILED


def test_worker_cannot_report_unassigned_task_as_running_or_finished(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(0))
    (task,) = simulation.submit()
    key = msg.AttemptKey(task, 1, msg.Term(1, 9, 9), 5, b"x" * 16)
    ended = msg.AttemptEnded(key, Outcome.OK, simulation.utc, simulation.utc, b"")
    simulation.post(1, ev.Received(11, [msg.Register(offer(0), (key,), (), None), msg.Finished((ended,))]), 11)
    simulation.settle()
    assert simulation.state(task) is TaskState.QUEUED
    assert [(it.node_id, it.message, it.key, it.count) for it in simulation.forged] == [
        (11, "Register", key, 1), (11, "Finished", key, 1)
    ]  # fmt: skip


def test_number_of_signature_checks_for_spoofed_attempts_is_bounded(
    simulation: CoreSimulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One message can hold 600,000 spoofed attempts, and each takes 4 to 40 microseconds to verify."""
    simulation.cluster()
    checked = Counter[msg.AttemptKey]()
    verify_attempt = Signer.verify_attempt
    monkeypatch.setattr(
        Signer, "verify_attempt", lambda signer, key: checked.update([key]) or verify_attempt(signer, key)
    )
    term = msg.Term(1, 9, 9)
    keys = [msg.AttemptKey(number.to_bytes(16), 1, term, 5, b"x" * 16) for number in range(5000)]
    (queued,) = simulation.submit()
    (real,) = [it for it in simulation.hosts[11].running if it.task_id == queued]
    simulation.post(1, ev.Received(11, [msg.Register(offer(), (real, *keys), (), None)]), 11)
    results = tuple(msg.AttemptEnded(key, Outcome.OK, simulation.utc, simulation.utc, b"") for key in (*keys, real))
    simulation.post(1, ev.Received(11, [msg.Finished(results)]), 11)
    simulation.settle()
    assert checked.total() <= 3 * FORGED_MAX
    assert [it.count for it in simulation.forged] == [5000, 5000]
    assert simulation.state(queued) is TaskState.SUCCEEDED


def test_retry_emits_no_duplicate_state_change_event_for_original_task(simulation: CoreSimulation) -> None:
    """Otherwise a script that retries every failure would be notified of the same failure repeatedly."""
    simulation.cluster().work = lambda launch: Outcome.EXIT_NONZERO
    (failed,) = simulation.submit()
    assert simulation.changes[-1].id == failed
    assert simulation.changes[-1].state is TaskState.FAILED
    change_count = len(simulation.changes)
    (retry,) = simulation.submit(retry_of=failed)
    assert simulation.hosts[1].rows[failed].retried_as == retry
    assert {change.id for change in simulation.changes[change_count:]} == {retry}


@pytest.mark.parametrize("is_read_late", [False, True])
def test_duplicate_retry_is_created_once(simulation: CoreSimulation, is_read_late: bool) -> None:
    """The leader first reads the original tasks. Meanwhile the same retry may be accepted and finish; inserting it
    again used to crash the leader.
    """
    simulation.cluster().work = lambda launch: Outcome.OK
    (old,) = simulation.submit()
    spec = TaskSpec("command", argv=("true",), submitted_s=simulation.utc, retry_of=old)
    retry = ev.NewTask(simulation.fresh_id(), spec, encode(spec))
    simulation.holds_reads = True
    for call in (701, 702):
        simulation.post(1, ev.Submitted(call, [retry]))
    simulation.settle()
    _, second = simulation.held_reads.pop()
    early = simulation.hosts[1].read(second)
    simulation.read()
    simulation.settle()
    assert simulation.state(retry.id) is TaskState.SUCCEEDED
    simulation.holds_reads = False
    simulation.post(1, simulation.hosts[1].read(second) if is_read_late else early)
    simulation.settle()
    assert simulation.replies[701] == []
    assert simulation.replies[702] == [retry.id]


def test_attempt_signatures_stay_valid_after_key_rotation(simulation: CoreSimulation) -> None:
    """Tasks can run for weeks. By the time they finish, their leader's disk may be gone and the key rotated."""
    simulation.cluster()
    running, queued = simulation.submit(2)
    simulation.handle_event(1, ev.KeysChanged((b"new",), (b"newer", b"")))
    simulation.exit_task(running)
    ended = msg.AttemptEnded(foreign_attempt_key(queued), Outcome.OK, simulation.utc, simulation.utc, b"")
    simulation.post(1, ev.Received(11, [msg.Finished((ended,))]), 11)
    simulation.settle()
    assert simulation.state(running) is simulation.state(queued) is TaskState.SUCCEEDED


def test_short_handler_calls_share_a_slot_but_not_with_long_task(simulation: CoreSimulation) -> None:
    handlers = (msg.HandlerInfo("echo", b"{}"), msg.HandlerInfo("sleep", b"{}"))
    simulation.cluster(offer=msg.Offer(2, {"cpus": 2000}, {}, (), handlers))
    running = simulation.hosts[11].running
    simulation.work = lambda launch: Outcome.OK
    simulation.submit(type="echo")
    simulation.work = lambda launch: None
    simulation.submit(type="sleep")
    simulation.submit(500, type="echo")
    assert sorted(launch.spec.type for launch in running.values()) == ["echo"] * 256 + ["sleep"]
    (other,) = simulation.submit(type="sleep", priority=1)
    assert simulation.workers_of(other) == []


@pytest.mark.parametrize("array", [None, ArraySpec(((1, 2),))])
def test_queue_wait_is_measured_from_when_task_is_ready(simulation: CoreSimulation, array: ArraySpec | None) -> None:
    simulation.cluster(workers=0)
    ready_utc = simulation.utc + 20
    spec = TaskSpec("command", argv=("true",), submitted_s=simulation.utc, not_before_utc=ready_utc, array=array)
    task_id = simulation.fresh_id() if array is None else array_id(simulation.fresh_id(), bytes(32))
    simulation.request(lambda call: ev.Submitted(call, [ev.NewTask(task_id, spec, encode(spec))]))
    simulation.run(25)
    assert simulation.scheduler.task_cache.queue.ready_since_by_queue() == {"default": pytest.approx(ready_utc, abs=1)}


def test_cancelled_task_does_not_shorten_expected_duration(simulation: CoreSimulation) -> None:
    simulation.cluster()
    finished, cancelled = simulation.submit(2)
    scheduling_class = simulation.scheduler.task_cache.tasks[finished].scheduling_class
    assert scheduling_class is not None
    simulation.exit_task(finished, took_s=30)
    simulation.cancel(cancelled)
    simulation.exit_task(cancelled, Outcome.SIGNAL, took_s=1)
    assert scheduling_class.mean_s == pytest.approx(30)


@pytest.mark.parametrize(("resources", "reason"), [({"gpus": 99_000}, "NoMatchingNode"), ({}, "Starting")])
def test_explain_works_before_array_tasks_are_materialized(
    simulation: CoreSimulation, resources: dict[str, int], reason: str
) -> None:
    simulation.cluster()
    simulation.holds_reads = True
    spec = TaskSpec(
        "command", argv=("true",), submitted_s=simulation.utc, resources=resources, array=ArraySpec(((1, 2),))
    )
    task_id = array_id(simulation.fresh_id(), bytes(32))
    simulation.post(1, ev.Submitted(1, [ev.NewTask(task_id, spec, encode(spec))]))
    simulation.settle()
    while task_id not in simulation.scheduler.task_cache.tasks:
        simulation.read()
        simulation.settle()
    assert list(simulation.scheduler.task_cache.tasks) == [task_id]
    assert explain(simulation.scheduler, simulation.scheduler.task_cache.tasks[task_id]).reason == reason

    # A request may also arrive after the rows are counted but before the first array task is materialized.
    node_id, read = simulation.held_reads.pop()
    simulation.handle_event(node_id, simulation.hosts[node_id].read(read))
    assert list(simulation.scheduler.task_cache.tasks) == [task_id]
    assert explain(simulation.scheduler, simulation.scheduler.task_cache.tasks[task_id]).reason == reason
