"""Circuit breakers for calls, for workers that break after a success, and for services that are unavailable.
test_broken_workers.py has the workers that are broken from the start."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.arrays import number_of
from taskd.core.tasks.retry import UNAVAILABLE_S_MAX
from taskd.core.tasks.spec import Outcome, Report, TaskState, encode
from taskd.core.tasks.work import FAILURES_MAX
from taskd.protocol.messages import AttemptEnded
from taskd.scheduler.leader.breaker_state import FIRST_PAUSE_S, PAUSE_S_MAX
from taskd.scheduler.leader.breakers import QUIET_S, SUCCESSES_PER_TRIAL
from taskd.scheduler.leader.failing_workers import CALLS_LISTED_S
from tests.scheduler.arrays import submit
from tests.scheduler.lab import Lab
from tests.support.core_world import Host, offer


class ServiceLab(Lab):
    """Calls are answered at once, with the status of their worker's service. A call can name its own status."""

    def __init__(self, workers: int, slots: int = 2) -> None:
        self.status: dict[int, int] = {}  # by node id; 200 by default
        self.retry_after_s: float | None = None
        super().__init__(workers, slots=slots)

    def _begin(self, node_id: int, host: Host, begin: fx.Begin) -> None:
        if begin.spec.type == "command":
            super()._begin(node_id, host, begin)
            return
        self.started.append((node_id, begin))
        status = int(begin.spec.name) if begin.spec.name else self.status.get(node_id, 200)
        outcome = {200: Outcome.OK, 503: Outcome.UNAVAILABLE}.get(status, Outcome.EXCEPTION)
        report = encode(Report(is_unavailable=status in (502, 503), retry_after_s=self.retry_after_s))
        self.post(node_id, ev.Progressed([], [AttemptEnded(begin.key, outcome, self.utc, self.utc, report)]))

    def call(self, count: int = 1, **options: object) -> list[bytes]:
        ids = self.submit(count, "http", **options)
        self.run(0.1)
        return ids

    def failed(self, ids: list[bytes]) -> int:
        return sum(self.state(task) is TaskState.FAILED for task in ids)

    def have_succeeded(self, ids: list[bytes]) -> bool:
        return all(self.state(task) is TaskState.SUCCEEDED for task in ids)


def lab_whose_first_service_has_broken() -> ServiceLab:
    lab = ServiceLab(2)
    lab.call(20)
    lab.status[11] = 500
    for _ in range(10):
        lab.call()
    assert lab.failing() == [11]
    return lab


# -- Calls -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("retries", "failed_max"), [(0, 6), (1, 0)])
def test_a_service_that_breaks_fails_few_of_the_calls_that_were_sent_ahead(retries: int, failed_max: int) -> None:
    lab = ServiceLab(3)
    lab.call(30)
    lab.status[11] = 500
    calls = lab.call(300, retries=retries)
    lab.run(3.0)
    assert all(lab.state(task).is_final for task in calls)
    assert lab.failed(calls) <= failed_max
    assert lab.failing() == [11]


def test_rare_calls_are_not_all_trials() -> None:
    lab = lab_whose_first_service_has_broken()
    calls = []
    for _ in range(SUCCESSES_PER_TRIAL):
        lab.run(60.0)
        calls += lab.call()
    assert lab.failed(calls) == 1


def test_resuming_a_repaired_worker_allows_a_trial_at_once() -> None:
    lab = lab_whose_first_service_has_broken()
    lab.status.clear()
    lab.ask(lambda call: ev.DrainRequested(call, 11, None))
    assert (lab.where(*lab.call()), lab.failing()) == ([11], [])


def test_a_breaker_of_calls_that_are_over_is_not_listed() -> None:
    lab = lab_whose_first_service_has_broken()
    lab.run(CALLS_LISTED_S + 1)
    assert lab.failing() == []


@pytest.mark.parametrize("status", [500, 502, 503])
def test_the_calls_of_one_owner_open_no_breaker_for_another(status: int) -> None:
    lab = ServiceLab(2)
    lab.status[11] = status
    for _ in range(FAILURES_MAX):
        lab.call(owner="ann")
    lab.status.clear()
    assert [lab.where(*lab.call(owner=owner)) for owner in ("ann", "bob")] == [[12], [11]]


def test_calls_that_fail_everywhere_are_not_delayed_and_blame_no_worker() -> None:
    lab = ServiceLab(3)
    lab.call(30)
    assert (lab.failed(lab.call(300, name="500")), lab.failing()) == (300, [])
    lab.call()
    assert {lab.where(task)[0] for task in lab.call(6)} == {11, 12, 13}


def test_a_few_bad_calls_do_not_get_a_healthy_worker_listed() -> None:
    lab = ServiceLab(2)
    for status in ("500", "500", "500", "200", "200"):
        lab.call(name=status)
        assert lab.failing() == []
    assert not lab.leader.rules.breakers.tripped_works


def test_old_failures_everywhere_do_not_excuse_the_worker_that_was_not_repaired() -> None:
    lab = ServiceLab(2, slots=1)
    lab.call(60, name="500")
    lab.run(QUIET_S + 1)
    lab.status[12] = 500
    lab.submit()  # keeps the repaired worker busy
    assert (lab.failed(lab.call(100)), lab.failing()) == (FAILURES_MAX, [12])


def test_bad_inputs_on_the_healthy_worker_do_not_excuse_one_that_is_known_to_be_broken() -> None:
    lab = lab_whose_first_service_has_broken()
    lab.call(50, name="500")
    assert lab.failed(lab.call(100)) <= 1


def test_calls_move_to_a_repaired_worker_when_the_other_one_breaks() -> None:
    lab = lab_whose_first_service_has_broken()
    lab.status = {12: 500}
    calls = [task for _ in range(100) for task in lab.call()]
    assert lab.failed(calls) <= 10


def test_a_restart_of_the_healthy_service_does_not_hand_the_calls_to_the_broken_one() -> None:
    lab = lab_whose_first_service_has_broken()
    lab.post(12, ev.OfferChanged(replace(offer(), types=("command",))))
    lab.settle()
    calls = lab.call(100)
    lab.run(20.0)
    lab.post(12, ev.OfferChanged(offer()))
    lab.run(1.0)
    assert all(lab.state(task).is_final for task in calls)
    assert lab.failed(calls) <= 3


def test_calls_wait_for_a_busy_worker_and_the_open_breaker_is_listed() -> None:
    lab = ServiceLab(2, slots=1)
    (training,) = lab.submit()
    lab.status[12] = 500
    calls = lab.call(20)
    assert (lab.failed(calls), lab.failing(), lab.why(calls[-1]).reason) == (FAILURES_MAX, [12], "WorkerExcluded")
    lab.end(training)
    lab.run(0.1)
    assert lab.have_succeeded(calls[FAILURES_MAX:])


# -- Sweeps ------------------------------------------------------------------------------------------------------------


def test_a_worker_that_breaks_in_a_sweep_is_not_excused_by_the_tasks_that_started_before() -> None:
    lab = Lab(2, slots=4)
    array = submit(lab, 60)
    lab.end_round(took_s=3600.0)
    lab.broken.add(12)
    lab.finish(array, took_s=3600.0)
    assert lab.record(array).reason == "56 succeeded, 4 failed"


def test_failed_trials_do_not_hide_that_long_tasks_succeed_elsewhere() -> None:
    lab = Lab(2, slots=1)
    submit(lab, 60)
    lab.broken.add(12)
    for _ in range(3):
        lab.run(200.0)
        lab.end_round(took_s=200.0)
    assert [it.succeeds_elsewhere for it in lab.leader.failing_workers.listed()] == [True]


@pytest.mark.parametrize("row", [1, 4, 10, 40])
def test_a_third_of_bad_inputs_keeps_healthy_workers_busy(row: int) -> None:
    lab = Lab(2)
    lab.work = lambda begin: Outcome.EXIT_NONZERO if (number_of(begin.key.task_id) - 1) // row % 3 == 1 else None
    array = submit(lab, 120)
    for _ in range(22):  # 80 good tasks take 20 rounds.
        lab.run(2.0)
        lab.end_round()
    assert lab.record(array).reason == "80 succeeded, 40 failed"


# -- Unavailable services ----------------------------------------------------------------------------------------------


def test_nine_minutes_of_503_fail_no_call_and_make_few_requests() -> None:
    lab = ServiceLab(2)
    lab.call(20)
    lab.status = {11: 503, 12: 503}
    calls = lab.call(200)
    lab.run(UNAVAILABLE_S_MAX - 60)
    assert len(lab.started) < 1.5 * UNAVAILABLE_S_MAX, "about one a second"
    lab.status.clear()
    lab.run(2 * PAUSE_S_MAX)
    assert lab.have_succeeded(calls)


def test_a_503_is_a_failure_after_ten_minutes_also_under_a_new_leader() -> None:
    lab = ServiceLab(1)
    lab.status[11] = 503
    (call,) = lab.call()
    lab.run(UNAVAILABLE_S_MAX - 5)
    assert set(lab.outcomes(call)) == {Outcome.UNAVAILABLE}
    lab.kill(1)
    lab.restart(1)
    lab.run(2 * PAUSE_S_MAX)
    assert (lab.state(call), lab.outcomes(call)[-1]) == (TaskState.FAILED, Outcome.EXCEPTION)
    assert len(lab.outcomes(call)) < 30


def test_a_503_fails_a_call_that_must_not_run_twice() -> None:
    lab = ServiceLab(2)
    lab.status[11] = 503
    assert lab.outcomes(*lab.call(on_lost="fail")) == [Outcome.EXCEPTION]


def test_retry_after_delays_only_its_own_call() -> None:
    lab = ServiceLab(1)
    lab.status[11] = 503
    lab.retry_after_s = 100.0
    (delayed,) = lab.call()
    lab.status.clear()
    others = lab.call(10)
    lab.run(FIRST_PAUSE_S + 1)
    assert lab.have_succeeded(others)
    lab.run(95.0)
    assert lab.why(delayed).text == "attempt 1 was answered with 503, which uses no retry; it will be tried again"
    lab.run(5.0)
    assert lab.have_succeeded([delayed])


def test_a_call_returns_to_its_worker_soon_after_a_brief_503() -> None:
    lab = ServiceLab(2, slots=1)
    lab.submit()  # keeps the other worker busy
    lab.status[12] = 503
    calls = lab.call()
    lab.status.clear()
    lab.run(FIRST_PAUSE_S + 1)
    assert lab.have_succeeded(calls)


def test_retry_after_ends_with_the_ten_minutes() -> None:
    lab = ServiceLab(2)
    lab.status[11] = 503
    lab.retry_after_s = 86_400.0
    calls = lab.call()
    lab.run(UNAVAILABLE_S_MAX)
    assert lab.have_succeeded(calls)


def test_inputs_that_always_get_503_do_not_take_all_trials() -> None:
    lab = ServiceLab(1)
    lab.call(3, name="503")
    calls = lab.call(5)
    lab.run(10.0)
    assert lab.have_succeeded(calls)


def test_502_from_the_only_service_does_not_fail_the_whole_queue() -> None:
    lab = ServiceLab(1)
    lab.call(20)
    lab.status[11] = 502
    calls = lab.call(200)
    lab.run(60.0)
    lab.status.clear()
    lab.run(PAUSE_S_MAX + 1)
    assert all(lab.state(task).is_final for task in calls)
    assert lab.failed(calls) <= 7
