"""Tasks that were sent ahead do not keep more urgent tasks waiting."""

from __future__ import annotations

import pytest

from taskd.core.tasks.spec import Outcome, TaskSpec, TaskState
from taskd.scheduler.leader.dispatch import RECALL_GAP_S
from taskd.scheduler.leader.prefetch import RECALL_WAITED_S
from tests.scheduler.arrays import submit
from tests.scheduler.lab import Lab


def lab_with_short_tasks(workers: int) -> Lab:
    """The leader expects all commands of the queues `default` and `urgent` to be short."""
    lab = Lab(workers, slots=1)
    lab.set_queue("urgent", b'{"priority": 10}')
    for spec in (TaskSpec("command"), TaskSpec("command", queue="urgent"), TaskSpec("command", owner="bob")):
        lab.scheduler.task_cache.queue.class_of(spec).record_duration(0.001)
    return lab


@pytest.mark.parametrize("phase_s", [0.0, 0.3, 0.7])
@pytest.mark.parametrize("options", [{"queue": "urgent"}, {"priority": 1}, {"owner": "bob"}])
@pytest.mark.parametrize("node_id", [11, 12])
def test_after_a_second_the_next_free_slot_goes_to_the_task_of_the_highest_rank(
    options: dict[str, object], node_id: int, phase_s: float
) -> None:
    lab = lab_with_short_tasks(2)
    lab.run(phase_s)
    assert lab.state(lab.submit(30)[-1]) is TaskState.ASSIGNED
    (urgent,) = lab.submit(1, "command", **options)
    lab.run(RECALL_WAITED_S + RECALL_GAP_S)
    lab.end(*lab.running(node_id), took_s=1.1)
    assert lab.running(node_id) == [urgent]


def test_an_urgent_task_is_not_tied_to_one_busy_worker() -> None:
    lab = lab_with_short_tasks(2)
    lab.submit(2)
    (urgent,) = lab.submit(queue="urgent")
    lab.submit(5, queue="long")
    lab.end(*lab.running(12))
    assert lab.running(12) == [urgent]


def test_a_stream_of_short_tasks_does_not_starve_an_urgent_sweep() -> None:
    lab = lab_with_short_tasks(1)
    lab.submit(300)
    sweep = submit(lab, 1, queue="urgent")
    for _ in range(60):  # 50 tasks were sent ahead.
        lab.end(*lab.running(11), took_s=0.001)
        lab.run(0.001)
    lab.run(0.1)
    assert lab.state(sweep) is TaskState.SUCCEEDED


def test_a_task_behind_a_long_one_is_taken_back_only_once() -> None:
    lab = lab_with_short_tasks(1)
    _, waiting = lab.submit(2)
    lab.run(60.0)
    assert lab.outcomes(waiting) == [Outcome.PREEMPTED]


def test_a_limit_on_the_default_queue_keeps_a_slot_for_calls() -> None:
    """The recipe of docs/how-to/http-services.md."""
    lab = Lab(3, slots=4)
    lab.set_queue("default", b'{"at_once": 11}')
    lab.set_queue("calls", b'{"priority": 10}')
    submit(lab, 100)
    lab.run(5.0)
    assert lab.state(*lab.submit(1, "http", queue="calls")) is TaskState.RUNNING
