"""Retries avoid workers where they failed, and a worker that fails every task of an array is excluded from that
array.
"""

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
from tests.scheduler.arrays import array_task_states, submit
from tests.scheduler.lab import Lab

SHORT_BACKOFF = Backoff(initial_s=0.1, jitter=0.0)


# -- Retries -----------------------------------------------------------------------------------------------------------


def lab_with_waiting_retry(prefetch_max: int = 0) -> tuple[Lab, bytes, bytes]:
    """Build a cluster where a task has failed on node12 while node11 is busy with another task."""
    lab = Lab(2, 12, slots=1)
    lab.post(1, ev.SettingsChanged(SchedulerSettings(prefetch_max=prefetch_max)))
    (other,) = lab.submit()
    (task,) = lab.submit(retries=1, backoff=SHORT_BACKOFF)
    lab.run(1.0)
    assert lab.workers_of(task) == [12]
    return lab, task, other


def test_retry_waits_for_another_worker_and_explains_why() -> None:
    lab, task, other = lab_with_waiting_retry()
    lab.run(AVOID_S / 2)
    wait_reason = lab.wait_reason(task)
    assert wait_reason.reason == "FailedThere"
    assert wait_reason.text == "it waits for another worker: node12 has capacity, but the task has failed there"
    assert not any(fit.fits for fit in wait_reason.fits)
    assert stalled_tasks(lab.leader, lab.utc) == []
    lab.exit_task(other)
    assert lab.workers_of(task) == [12, 11]


def test_waiting_retry_does_not_block_later_tasks() -> None:
    lab, _, _ = lab_with_waiting_retry()
    (later,) = lab.submit()
    assert lab.workers_of(later) == [12]


def test_prefetched_retry_explains_that_it_avoids_idle_worker_where_it_failed() -> None:
    lab, task, _ = lab_with_waiting_retry(prefetch_max=1)
    assert (
        lab.wait_reason(task).text
        == "it waits at node11 for a free slot; node12 has capacity, but the task has failed there"
    )


@pytest.mark.parametrize("prefetch_max", [0, 1])
def test_retry_returns_to_failed_worker_after_a_minute(prefetch_max: int) -> None:
    lab, task, _ = lab_with_waiting_retry(prefetch_max)
    lab.run(AVOID_S - 2)
    assert lab.workers_of(task) == [12]
    lab.run(3.0)
    assert lab.workers_of(task) == [12, 12]


def test_retry_returns_to_failed_worker_if_no_other_is_left() -> None:
    lab, task, _ = lab_with_waiting_retry()
    lab.request(lambda call: ev.DrainRequested(call, 11, "upkeep"))
    lab.run(1.0)
    assert lab.workers_of(task) == [12, 12]


def test_retry_still_avoids_failed_worker_after_leader_restart() -> None:
    lab, task, other = lab_with_waiting_retry()
    lab.kill(1)
    lab.restart(1)
    lab.run(15.0)
    lab.exit_task(other)
    assert lab.workers_of(task) == [12, 11]


def test_waiting_retry_can_be_cancelled() -> None:
    lab, task, _ = lab_with_waiting_retry()
    lab.cancel(task)
    assert lab.state(task) is TaskState.CANCELLED
    assert lab.scheduler.task_cache.queue.waiting_counts() == {}


# -- Arrays ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("took_s", [2.0, 0.001])
@pytest.mark.parametrize(("retries", "failed_max"), [(0, 4), (1, 0)])
def test_broken_worker_is_excluded_after_failing_only_a_few_array_tasks(
    retries: int, failed_max: int, took_s: float
) -> None:
    lab = Lab(5, 14)
    lab.scheduler.task_cache.queue.class_of(TaskSpec("command")).record_duration(took_s)
    array = submit(lab, 100, retries=retries, backoff=SHORT_BACKOFF)
    lab.finish(array, took_s)
    failed = Counter(array_task_states(lab).values())[TaskState.FAILED]
    assert failed <= failed_max
    suffix = f", {failed} failed, all on node14, where none succeeded" if failed_max else ""
    assert lab.record(array).reason == f"{100 - failed} succeeded{suffix}"
    lab.run(1.0)
    assert not lab.leader.rules.breakers.tripped


def test_two_broken_workers_are_both_excluded() -> None:
    lab = Lab(4, 11, 12)
    array = submit(lab, 50)
    lab.finish(array)
    assert lab.record(array).reason.endswith("failed, all on node11 and node12, where none succeeded")
    assert lab.starts_on(11) + lab.starts_on(12) <= 8


def test_array_summary_does_not_blame_one_worker_if_tasks_also_failed_elsewhere() -> None:
    lab = Lab(2, 12, slots=1)
    array = submit(lab, 10)
    lab.finish_round()
    lab.finish_round(Outcome.EXIT_NONZERO)
    lab.finish(array)
    assert lab.record(array).reason == "5 succeeded, 5 failed"


@pytest.mark.parametrize("workers", [1, 3])
def test_array_failing_on_all_workers_is_not_delayed_by_circuit_breakers(workers: int) -> None:
    lab = Lab(workers, 11, 12, 13)
    array = submit(lab, 100)
    assert lab.record(array).reason == "100 failed"


def test_excluded_worker_is_readmitted_when_others_fail_too() -> None:
    lab = Lab(2, 12, slots=1)
    submit(lab, 20)
    lab.run(1.0)
    assert (lab.starts_on(12), lab.failing()) == (3, [12])
    for _ in range(3):
        lab.finish_round(Outcome.EXIT_NONZERO)
    assert lab.starts_on(12) > 3


def test_probes_of_failing_worker_back_off_exponentially_and_success_readmits_it() -> None:
    lab = Lab(2, 12, slots=1)
    array = submit(lab, 20, owner="ann")
    lab.finish_round()
    (listed,) = lab.leader.failing_workers.reportable()
    assert (listed.node_id, listed.owner, listed.last_error) == (12, "ann", "exit nonzero")
    assert lab.wait_reason(array_task_id(array, 20)).reason == "WorkerExcluded"
    assert "excluded because its last tasks failed there: node12" in lab.wait_reason(array).text
    for wait_s, starts in ((FIRST_PAUSE_S_MAX, 3), (2 * FIRST_PAUSE_S_MAX, 4)):
        lab.run(wait_s - 5)
        assert lab.starts_on(12) == starts
        assert stalled_tasks(lab.leader, lab.utc) == []
        lab.run(7.0)
        assert lab.starts_on(12) == starts + 1
    lab.broken.clear()
    lab.run(4 * FIRST_PAUSE_S_MAX)
    lab.exit_task(*lab.running(12), took_s=2.0)
    assert lab.running(12)
    assert lab.failing() == []


def test_broken_workers_get_only_probes_while_the_healthy_one_is_busy() -> None:
    lab = Lab(3, 12, 13, slots=1)
    (other,) = lab.submit()
    array = submit(lab, 20)
    lab.run(3 * FIRST_PAUSE_S_MAX + 5)
    assert (lab.starts_on(12), lab.starts_on(13)) == (5, 5)
    lab.exit_task(other)
    lab.finish(array)
    assert lab.record(array).reason.startswith("10 succeeded, 10 failed")


def test_failure_on_healthy_worker_allows_one_task_on_broken_worker() -> None:
    lab = Lab(2, 12, slots=1)
    submit(lab, 20)
    lab.run(1.0)
    lab.finish_round(Outcome.EXIT_NONZERO)
    assert lab.starts_on(12) == 4


@pytest.mark.parametrize("owner", ["ann", "bob"])
def test_excluded_worker_still_runs_unrelated_tasks(owner: str) -> None:
    lab = Lab(2, 12, slots=1)
    submit(lab, 20, owner="ann")
    lab.run(1.0)
    (other,) = lab.submit(owner=owner)
    assert lab.workers_of(other) == [12]


def test_broken_worker_stays_excluded_when_queue_of_deferred_tasks_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ready_queue, "SIDE_TASKS_MAX", 2)
    lab = Lab(2, 12, slots=1)
    array = submit(lab, 20)
    lab.finish(array)
    assert lab.starts_on(12) == 3


def test_excluded_worker_is_used_if_healthy_one_stays_unavailable() -> None:
    lab = Lab(2, 12, slots=1)
    submit(lab, 20)
    lab.finish_round()
    lab.request(lambda call: ev.DrainRequested(call, 11, "upkeep"))
    lab.run(RETURN_WINDOW_S - 5)
    assert lab.starts_on(12) == 5, "three failures and two probes"
    assert stalled_tasks(lab.leader, lab.utc) == []
    lab.run(10.0)
    assert lab.starts_on(12) == 18


def test_prefetched_tasks_are_not_revoked_from_healthy_worker_to_feed_excluded_worker() -> None:
    lab = Lab(2, 12, slots=1)
    submit(lab, 6)
    lab.finish_round(duration_s=0.1)
    lab.run(0.5)
    assert lab.outcomes(lab.leader.registry.get_or_add(11).unstarted_tasks[0].id) == [None]


def test_cancelled_array_tasks_do_not_count_toward_worker_circuit_breaker() -> None:
    lab = Lab(2, slots=1)
    submit(lab, 20)
    lab.exit_task(*lab.running(11), took_s=2.0)
    for _ in range(4):
        (array_task,) = lab.running(12)
        lab.cancel(array_task)
        lab.exit_task(array_task, Outcome.SIGNAL, 2.0)
    assert lab.running(12)


def test_prefetched_tasks_are_revoked_from_worker_excluded_for_failures() -> None:
    lab = Lab(2, slots=1)
    submit(lab, 200)
    for _ in range(3):  # The first array tasks fail everywhere, so later ones are prefetched.
        lab.finish_round(Outcome.EXIT_NONZERO, duration_s=0.005)
    lab.exit_task(*lab.running(11), took_s=0.005)
    lab.run(0.2)
    for _ in range(3):
        lab.exit_task(*lab.running(12), Outcome.EXIT_NONZERO, 0.005)
        lab.run(0.2)
    assert lab.failing() == [12]
    assert lab.leader.registry.get_or_add(12).unstarted_tasks == []
