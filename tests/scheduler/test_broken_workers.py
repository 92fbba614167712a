"""Retries avoid workers where they failed, and a worker that fails every task of an array is excluded from that
array.
"""

from __future__ import annotations

from collections import Counter

import pytest

from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks import ready_queue
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.spec import Backoff, Outcome, TaskSpec, TaskState
from taskd.scheduler.leader.avoidance import AVOID_S
from taskd.scheduler.leader.breakers import FIRST_PAUSE_S_MAX
from taskd.scheduler.leader.departures import RETURN_WINDOW_S
from taskd.scheduler.leader.stalls import stalled_tasks
from tests.scheduler.arrays import entries, submit
from tests.scheduler.lab import Lab

SOON = Backoff(initial_s=0.1, jitter=0.0)


# -- Retries -----------------------------------------------------------------------------------------------------------


def retry_that_waits(prefetch_max: int = 0) -> tuple[Lab, bytes, bytes]:
    """Build a cluster where a task has failed on node12 while node11 is busy with another task."""
    lab = Lab(2, 12, slots=1)
    lab.post(1, ev.SettingsChanged(SchedulerSettings(prefetch_max=prefetch_max)))
    (other,) = lab.submit()
    (task,) = lab.submit(retries=1, backoff=SOON)
    lab.run(1.0)
    assert lab.where(task) == [12]
    return lab, task, other


def test_a_retry_waits_for_another_worker_and_says_so() -> None:
    lab, task, other = retry_that_waits()
    lab.run(AVOID_S / 2)
    why = lab.why(task)
    assert why.reason == "FailedThere"
    assert why.text == "it waits for another worker: node12 has capacity, but the task has failed there"
    assert not any(fit.fits for fit in why.fits)
    assert stalled_tasks(lab.leader, lab.utc) == []
    lab.end(other)
    assert lab.where(task) == [12, 11]


def test_a_retry_that_waits_does_not_hold_up_later_tasks() -> None:
    lab, _, _ = retry_that_waits()
    (later,) = lab.submit()
    assert lab.where(later) == [12]


def test_a_retry_that_was_sent_in_advance_says_why_it_leaves_a_slot_free() -> None:
    lab, task, _ = retry_that_waits(prefetch_max=1)
    assert (
        lab.why(task).text == "it waits at node11 for a free slot; node12 has capacity, but the task has failed there"
    )


@pytest.mark.parametrize("prefetch_max", [0, 1])
def test_a_retry_goes_back_after_a_minute(prefetch_max: int) -> None:
    lab, task, _ = retry_that_waits(prefetch_max)
    lab.run(AVOID_S - 2)
    assert lab.where(task) == [12]
    lab.run(3.0)
    assert lab.where(task) == [12, 12]


def test_a_retry_goes_back_when_no_other_worker_is_left() -> None:
    lab, task, _ = retry_that_waits()
    lab.ask(lambda call: ev.DrainRequested(call, 11, "upkeep"))
    lab.run(1.0)
    assert lab.where(task) == [12, 12]


def test_a_new_leader_knows_where_a_retry_has_failed() -> None:
    lab, task, other = retry_that_waits()
    lab.kill(1)
    lab.restart(1)
    lab.run(15.0)
    lab.end(other)
    assert lab.where(task) == [12, 11]


def test_a_retry_that_waits_can_be_cancelled() -> None:
    lab, task, _ = retry_that_waits()
    lab.cancel(task)
    assert lab.state(task) is TaskState.CANCELLED
    assert lab.scheduler.task_cache.queue.waiting_counts() == {}


# -- Arrays ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("took_s", [2.0, 0.001])
@pytest.mark.parametrize(("retries", "failed_max"), [(0, 4), (1, 0)])
def test_a_broken_worker_fails_few_entries(retries: int, failed_max: int, took_s: float) -> None:
    lab = Lab(5, 14)
    lab.scheduler.task_cache.queue.class_of(TaskSpec("command")).record_duration(took_s)
    array = submit(lab, 100, retries=retries, backoff=SOON)
    lab.finish(array, took_s)
    failed = Counter(entries(lab).values())[TaskState.FAILED]
    assert failed <= failed_max
    ending = f", {failed} failed, all on node14, where none succeeded" if failed_max else ""
    assert lab.record(array).reason == f"{100 - failed} succeeded{ending}"
    lab.run(1.0)
    assert not lab.leader.rules.breakers.tripped


def test_two_broken_workers_do_not_excuse_each_other() -> None:
    lab = Lab(4, 11, 12)
    array = submit(lab, 50)
    lab.finish(array)
    assert lab.record(array).reason.endswith("failed, all on node11 and node12, where none succeeded")
    assert lab.starts_on(11) + lab.starts_on(12) <= 8


def test_the_broken_worker_is_not_blamed_for_other_failures() -> None:
    lab = Lab(2, 12, slots=1)
    array = submit(lab, 10)
    lab.end_round()
    lab.end_round(Outcome.EXIT_NONZERO)
    lab.finish(array)
    assert lab.record(array).reason == "5 succeeded, 5 failed"


@pytest.mark.parametrize("workers", [1, 3])
def test_an_array_that_fails_everywhere_is_not_delayed(workers: int) -> None:
    lab = Lab(workers, 11, 12, 13)
    array = submit(lab, 100)
    assert lab.record(array).reason == "100 failed"


def test_a_worker_is_let_in_again_when_the_others_fail_too() -> None:
    lab = Lab(2, 12, slots=1)
    submit(lab, 20)
    lab.run(1.0)
    assert (lab.starts_on(12), lab.failing()) == (3, [12])
    for _ in range(3):
        lab.end_round(Outcome.EXIT_NONZERO)
    assert lab.starts_on(12) > 3


def test_probes_come_at_doubling_intervals_and_a_success_ends_the_exclusion() -> None:
    lab = Lab(2, 12, slots=1)
    array = submit(lab, 20, owner="ann")
    lab.end_round()
    (listed,) = lab.leader.failing_workers.reportable()
    assert (listed.node_id, listed.owner, listed.last_error) == (12, "ann", "exit nonzero")
    assert lab.why(array_task_id(array, 20)).reason == "WorkerExcluded"
    assert "excluded because its last tasks failed there: node12" in lab.why(array).text
    for wait_s, starts in ((FIRST_PAUSE_S_MAX, 3), (2 * FIRST_PAUSE_S_MAX, 4)):
        lab.run(wait_s - 5)
        assert lab.starts_on(12) == starts
        assert stalled_tasks(lab.leader, lab.utc) == []
        lab.run(7.0)
        assert lab.starts_on(12) == starts + 1
    lab.broken.clear()
    lab.run(4 * FIRST_PAUSE_S_MAX)
    lab.end(*lab.running(12), took_s=2.0)
    assert lab.running(12)
    assert lab.failing() == []


def test_broken_workers_get_only_probes_while_the_healthy_one_is_busy() -> None:
    lab = Lab(3, 12, 13, slots=1)
    (other,) = lab.submit()
    array = submit(lab, 20)
    lab.run(3 * FIRST_PAUSE_S_MAX + 5)
    assert (lab.starts_on(12), lab.starts_on(13)) == (5, 5)
    lab.end(other)
    lab.finish(array)
    assert lab.record(array).reason.startswith("10 succeeded, 10 failed")


def test_one_bad_input_on_the_healthy_worker_costs_one_task_on_the_broken_one() -> None:
    lab = Lab(2, 12, slots=1)
    submit(lab, 20)
    lab.run(1.0)
    lab.end_round(Outcome.EXIT_NONZERO)
    assert lab.starts_on(12) == 4


@pytest.mark.parametrize("owner", ["ann", "bob"])
def test_an_excluded_worker_runs_other_tasks(owner: str) -> None:
    lab = Lab(2, 12, slots=1)
    submit(lab, 20, owner="ann")
    lab.run(1.0)
    (other,) = lab.submit(owner=owner)
    assert lab.where(other) == [12]


def test_an_exclusion_holds_when_side_queues_are_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ready_queue, "SIDE_TASKS_MAX", 2)
    lab = Lab(2, 12, slots=1)
    array = submit(lab, 20)
    lab.finish(array)
    assert lab.starts_on(12) == 3


def test_an_excluded_worker_is_used_when_the_healthy_one_does_not_come_back() -> None:
    lab = Lab(2, 12, slots=1)
    submit(lab, 20)
    lab.end_round()
    lab.ask(lambda call: ev.DrainRequested(call, 11, "upkeep"))
    lab.run(RETURN_WINDOW_S - 5)
    assert lab.starts_on(12) == 5, "three failures and two probes"
    assert stalled_tasks(lab.leader, lab.utc) == []
    lab.run(10.0)
    assert lab.starts_on(12) == 18


def test_entries_that_wait_at_healthy_workers_are_not_recalled_for_an_excluded_one() -> None:
    lab = Lab(2, 12, slots=1)
    submit(lab, 6)
    lab.end_round(took_s=0.1)
    lab.run(0.5)
    assert lab.outcomes(lab.leader.registry.get_or_add(11).unstarted_tasks[0].id) == [None]


def test_cancelled_entries_are_not_failures() -> None:
    lab = Lab(2, slots=1)
    submit(lab, 20)
    lab.end(*lab.running(11), took_s=2.0)
    for _ in range(4):
        (entry,) = lab.running(12)
        lab.cancel(entry)
        lab.end(entry, Outcome.SIGNAL, 2.0)
    assert lab.running(12)


def test_a_worker_gives_back_the_entries_that_wait_there() -> None:
    lab = Lab(2, slots=1)
    submit(lab, 200)
    for _ in range(3):  # The first array tasks fail everywhere, so later ones are prefetched.
        lab.end_round(Outcome.EXIT_NONZERO, took_s=0.005)
    lab.end(*lab.running(11), took_s=0.005)
    lab.run(0.2)
    for _ in range(3):
        lab.end(*lab.running(12), Outcome.EXIT_NONZERO, 0.005)
        lab.run(0.2)
    assert lab.failing() == [12]
    assert lab.leader.registry.get_or_add(12).unstarted_tasks == []
