"""Prefetching saves messages, spreads bursts evenly, and does not delay more urgent tasks."""

from collections.abc import Sequence

import pytest

from taskd.core.tasks.spec import Outcome, TaskSpec, TaskState
from taskd.protocol import messages as msg
from taskd.scheduler.leader.dispatch import RECALL_GAP_S
from taskd.scheduler.leader.prefetch import RECALL_WAITED_S
from tests.scheduler.arrays import submit
from tests.scheduler.lab import Lab


def lab_with_short_tasks(workers: int) -> Lab:
    """Build a cluster whose leader expects all commands in the `default` and `urgent` queues to be short."""
    lab = Lab(workers, slots=1)
    lab.set_queue("urgent", b'{"priority": 10}')
    for spec in (TaskSpec("command"), TaskSpec("command", queue="urgent"), TaskSpec("command", owner="bob")):
        lab.scheduler.task_cache.queue.class_of(spec).record_duration(0.001)
    return lab


@pytest.mark.parametrize("phase_s", [0.0, 0.3, 0.7])
@pytest.mark.parametrize("options", [{"queue": "urgent"}, {"priority": 1}, {"owner": "bob"}])
@pytest.mark.parametrize("node_id", [11, 12])
def test_next_free_slot_goes_to_highest_ranked_task_after_prefetches_are_revoked(
    options: dict[str, object], node_id: int, phase_s: float
) -> None:
    lab = lab_with_short_tasks(2)
    lab.run(phase_s)
    assert lab.state(lab.submit(30)[-1]) is TaskState.ASSIGNED
    (urgent,) = lab.submit(1, "command", **options)
    lab.run(RECALL_WAITED_S + RECALL_GAP_S)
    lab.exit_task(*lab.running(node_id), took_s=1.1)
    assert lab.running(node_id) == [urgent]


def test_urgent_task_is_not_prefetched_to_busy_worker() -> None:
    lab = lab_with_short_tasks(2)
    lab.submit(2)
    (urgent,) = lab.submit(queue="urgent")
    lab.submit(5, queue="long")
    lab.exit_task(*lab.running(12))
    assert lab.running(12) == [urgent]


def test_stream_of_short_tasks_does_not_starve_urgent_sweep() -> None:
    lab = lab_with_short_tasks(1)
    lab.submit(300)
    sweep = submit(lab, 1, queue="urgent")
    for _ in range(60):  # 50 tasks were prefetched.
        lab.exit_task(*lab.running(11), took_s=0.001)
        lab.run(0.001)
    lab.run(0.1)
    assert lab.state(sweep) is TaskState.SUCCEEDED


def test_task_prefetched_behind_long_task_is_requeued_only_once() -> None:
    lab = lab_with_short_tasks(1)
    _, waiting = lab.submit(2)
    lab.run(60.0)
    assert lab.outcomes(waiting) == [Outcome.PREEMPTED]


def test_concurrency_limit_on_default_queue_leaves_slot_free_for_http_tasks() -> None:
    """Tests the recipe in docs/how-to/http-services.md."""
    lab = Lab(3, slots=4)
    lab.set_queue("default", b'{"at_once": 11}')
    lab.set_queue("calls", b'{"priority": 10}')
    submit(lab, 100)
    lab.run(5.0)
    assert lab.state(*lab.submit(1, "http", queue="calls")) is TaskState.RUNNING


def run_to_completion(lab: Lab, node_ids: Sequence[int], duration_s: float) -> None:
    """Run all tasks to completion, each taking `duration_s`."""
    while running := [task for node_id in node_ids for task in lab.running(node_id)]:
        lab.run(duration_s)
        for task in running:
            lab.exit_task(task, took_s=duration_s)


@pytest.mark.parametrize("is_sweep", [False, True])
def test_burst_of_short_tasks_is_spread_across_workers(is_sweep: bool) -> None:
    lab = Lab(4, slots=2)
    if is_sweep:
        submit(lab, 80)
    else:
        lab.submit(80, "http")
    workers = range(11, 15)
    run_to_completion(lab, workers, 0.001)
    assert max(map(lab.starts_on, workers)) <= 26


def test_burst_of_short_http_tasks_batches_worker_reports_and_commits() -> None:
    lab = Lab(2, slots=4)
    ids = lab.submit(1000, "http")
    lab.sent.clear()
    first_lsn = lab.scheduler.outbox.lsn
    run_to_completion(lab, (11, 12), 0.004)
    assert {lab.state(task) for task in ids} == {TaskState.SUCCEEDED}
    reports = sum(isinstance(message, msg.Started | msg.Finished) for _, _, message in lab.sent)
    assert reports <= 100
    assert lab.scheduler.outbox.lsn - first_lsn <= 100


def test_lost_worker_fails_only_running_at_most_once_tasks() -> None:
    lab = Lab(2, slots=1)
    lab.scheduler.task_cache.queue.class_of(TaskSpec("command", on_lost="fail")).record_duration(0.001)
    ids = lab.submit(20, on_lost="fail")
    lab.crash(11)
    lab.run(60.0)
    assert [lab.state(task) for task in ids].count(TaskState.FAILED) == 1
