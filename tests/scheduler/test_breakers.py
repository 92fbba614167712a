"""Circuit breakers for service calls, workers that break after a success, and unavailable services.

See test_broken_workers.py for workers that are broken from the start.
"""

import pytest
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.arrays import array_task_index
from taskd.core.tasks.groups import FAILURE_THRESHOLD
from taskd.core.tasks.retry import UNAVAILABLE_S_MAX
from taskd.core.tasks.spec import Outcome, Report, TaskState, encode, to_milli_units
from taskd.protocol.messages import AttemptEnded
from taskd.scheduler.leader.breakers import FIRST_PAUSE_S_MAX, PROBE_PAUSE_S_MAX, SUCCESSES_PER_PROBE
from taskd.scheduler.leader.failing_workers import CALLS_LISTED_S
from taskd.scheduler.leader.prefetch import RECALL_WAITED_S
from taskd.scheduler.leader.rejections import GATEWAY_ERRORS_MAX
from taskd.scheduler.leader.start_backoff import FIRST_PAUSE_S, PAUSE_S_MAX
from tests.scheduler.arrays import submit
from tests.scheduler.lab import Lab
from tests.support.core_simulation import Host, offer


class ServiceLab(Lab):
    """Calls complete immediately with the HTTP status of their worker's service, unless the task's name specifies a
    status.
    """

    def __init__(self, workers: int, slots: int = 2) -> None:
        self.status: dict[int, int] = {}  # by node ID; 200 by default
        self.retry_after_s = 0.0
        super().__init__(workers, slots=slots)

    def _launch(self, node_id: int, host: Host, launch_request: fx.LaunchRequest) -> None:
        if launch_request.spec.type == "command":
            super()._launch(node_id, host, launch_request)
            return
        self.started.append((node_id, launch_request))
        status = int(launch_request.spec.name) if launch_request.spec.name else self.status.get(node_id, 200)
        outcome = {200: Outcome.OK, 503: Outcome.UNAVAILABLE}.get(status, Outcome.EXCEPTION)
        report = encode(Report(is_unavailable=status in (502, 503), backoff_s_min=self.retry_after_s))
        self.post(node_id, ev.Progressed([], [AttemptEnded(launch_request.key, outcome, self.utc, self.utc, report)]))

    def call(self, count: int = 1, **options: object) -> list[bytes]:
        ids = self.submit(count, "http", **options)
        self.run(0.1)
        return ids

    def failed_count(self, ids: list[bytes]) -> int:
        return sum(self.state(task) is TaskState.FAILED for task in ids)

    def all_succeeded(self, ids: list[bytes]) -> bool:
        return all(self.state(task) is TaskState.SUCCEEDED for task in ids)


def lab_with_broken_first_service() -> ServiceLab:
    lab = ServiceLab(2)
    lab.call(20)
    lab.status[11] = 500
    for _ in range(10):
        lab.call()
    assert lab.failing() == [11]
    return lab


# -- Calls -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("retries", "failed_max"), [(0, 6), (1, 0)])
def test_broken_service_instance_is_ejected_after_failing_only_a_few_calls(retries: int, failed_max: int) -> None:
    lab = ServiceLab(3)
    lab.call(30)
    lab.status[11] = 500
    calls = lab.call(300, retries=retries)
    lab.run(3.0)
    assert all(lab.state(task).is_final for task in calls)
    assert lab.failed_count(calls) <= failed_max
    assert lab.failing() == [11]


def test_each_users_sequential_service_calls_are_distributed_round_robin_over_workers() -> None:
    lab = ServiceLab(2)
    workers = [lab.workers_of(*lab.call(owner=owner))[0] for owner in ("ann", "bob") * 3]
    assert workers == [11, 11, 12, 12, 11, 11]


def test_only_a_fraction_of_infrequent_service_calls_probe_the_failing_worker() -> None:
    lab = lab_with_broken_first_service()
    calls = []
    for _ in range(SUCCESSES_PER_PROBE):
        lab.run(60.0)
        calls += lab.call()
    assert lab.failed_count(calls) == 1


def test_node_resume_lets_open_circuit_breaker_probe_worker_immediately() -> None:
    lab = lab_with_broken_first_service()
    lab.status.clear()
    lab.request(lambda call: ev.DrainRequested(call, 11, None))
    assert (lab.workers_of(*lab.call()), lab.failing()) == ([11], [])


def test_worker_is_no_longer_listed_as_failing_after_service_calls_stop() -> None:
    lab = lab_with_broken_first_service()
    lab.run(CALLS_LISTED_S + 1)
    assert lab.failing() == []


@pytest.mark.parametrize("status", [500, 502, 503])
def test_circuit_breakers_are_tracked_per_user(status: int) -> None:
    lab = ServiceLab(2)
    lab.status[11] = status
    for _ in range(FAILURE_THRESHOLD):
        lab.call(owner="ann")
    lab.status.clear()
    assert [lab.workers_of(*lab.call(owner=owner)) for owner in ("ann", "bob")] == [[12], [11]]


def test_calls_failing_everywhere_are_not_delayed_and_eject_no_worker() -> None:
    lab = ServiceLab(3)
    lab.call(30)
    assert (lab.failed_count(lab.call(300, name="500")), lab.failing()) == (300, [])
    lab.call()
    assert {lab.workers_of(task)[0] for task in lab.call(6)} == {11, 12, 13}


def test_few_calls_with_bad_input_do_not_mark_healthy_worker_as_failing() -> None:
    lab = ServiceLab(2)
    for status in ("500", "500", "500", "200", "200"):
        lab.call(name=status)
        assert lab.failing() == []
    assert not lab.leader.rules.breakers.tripped


def test_broken_worker_is_ejected_again_after_streak_of_bad_inputs() -> None:
    lab = lab_with_broken_first_service()
    lab.call(50, name="500")
    assert lab.failed_count(lab.call(100)) <= FAILURE_THRESHOLD + 1


def test_calls_move_to_repaired_worker_when_the_other_breaks() -> None:
    lab = lab_with_broken_first_service()
    lab.status = {12: 500}
    calls = [task for _ in range(100) for task in lab.call()]
    assert lab.failed_count(calls) <= 10


@pytest.mark.parametrize("status", ["422", "500", "502"])
def test_bad_inputs_do_not_delay_calls_while_one_worker_is_full(status: str) -> None:
    lab = ServiceLab(3)
    lab.submit(resources={"cpus": to_milli_units(2)})
    assert lab.failed_count(lab.call(40, name=status)) == 40
    assert lab.all_succeeded(lab.call())
    assert lab.failing() == []


def test_calls_with_bad_input_fail_without_waiting_for_worker_reserved_for_large_task() -> None:
    lab = ServiceLab(2)
    lab.post(12, ev.OfferChanged(replace(offer(), labels={"node": "large"})))
    lab.submit(constraints=("node=large",))
    lab.submit(constraints=("node=large",), resources={"cpus": to_milli_units(2)})
    lab.run(1.0)
    assert lab.leader.rules.reservations.by_worker
    assert lab.failed_count(lab.call(40, name="500")) == 40


def test_calls_with_bad_input_fail_without_waiting_for_worker_backing_off_after_503() -> None:
    lab = ServiceLab(2)
    lab.status[11] = 503
    lab.call(2)
    assert lab.failed_count(lab.call(40, name="500")) == 40


@pytest.mark.parametrize("bad_inputs", range(9, 16))
def test_success_after_calls_failed_on_all_workers_trips_no_circuit_breaker(bad_inputs: int) -> None:
    lab = ServiceLab(3, slots=1)
    for _ in range(bad_inputs):
        lab.call(name="500")
    lab.call()
    assert not lab.leader.rules.breakers.tripped


def test_newly_free_worker_gets_its_share_of_calls_while_calls_fail_everywhere() -> None:
    lab = ServiceLab(2, slots=1)
    (training,) = lab.submit()
    lab.call(200, name="500")
    lab.exit_task(training)
    before = lab.starts_on(12)
    lab.call(40, name="500")
    assert lab.starts_on(12) - before >= 15


def test_failing_python_function_is_not_held_for_worker_busy_with_another_function() -> None:
    lab = Lab(2, slots=1)
    for node_id in (11, 12):
        lab.post(node_id, ev.OfferChanged(replace(offer(1), types=("python",))))
    lab.work = lambda launch_request: Outcome.EXCEPTION if launch_request.spec.name == "typo" else None
    lab.submit(1, "python", name="train")
    typos = lab.submit(20, "python", name="typo")
    lab.run(RECALL_WAITED_S + 1)
    assert {lab.state(task) for task in typos} == {TaskState.FAILED}
    assert lab.workers_of(*lab.submit(1, "python", name="train")) == [12]


def test_worker_ejected_for_one_function_still_runs_another() -> None:
    lab = Lab(2, slots=1)
    for node_id in (11, 12):
        lab.post(node_id, ev.OfferChanged(replace(offer(1), types=("python",))))
    lab.work = lambda launch_request: (
        Outcome.EXCEPTION if (lab.started[-1][0], launch_request.spec.name) == (12, "train") else None
    )
    lab.submit(20, "python", name="train")
    other = lab.submit(1, "python", name="plot")
    lab.run(0.1)
    assert (lab.starts_on(12), lab.running(12)) == (FAILURE_THRESHOLD + 1, other)


# -- Sweeps ------------------------------------------------------------------------------------------------------------


def test_successes_of_tasks_started_before_worker_broke_do_not_reset_its_circuit_breaker() -> None:
    lab = Lab(2, slots=4)
    array = submit(lab, 60)
    lab.finish_round(duration_s=3600.0)
    lab.broken.add(12)
    lab.finish(array, duration_s=3600.0)
    assert lab.record(array).reason == "54 succeeded, 6 failed", "three failures, plus one probe per other running task"


def test_failing_worker_report_shows_that_long_tasks_succeed_on_other_workers() -> None:
    lab = Lab(2, slots=1)
    submit(lab, 60)
    lab.broken.add(12)
    for _ in range(3):
        lab.run(200.0)
        lab.finish_round(duration_s=200.0)
    assert [it.succeeds_elsewhere for it in lab.leader.failing_workers.reportable()] == [True]


@pytest.mark.parametrize("row", [1, 4, 10, 40])
def test_sweep_with_one_third_bad_inputs_keeps_workers_busy(row: int) -> None:
    lab = Lab(2)
    lab.work = lambda launch_request: (
        Outcome.EXIT_NONZERO if (array_task_index(launch_request.key.task_id) - 1) // row % 3 == 1 else None
    )
    array = submit(lab, 120)
    for _ in range(22):  # 80 good tasks take 20 rounds.
        lab.run(200.0)
        lab.finish_round(duration_s=200.0)
    assert lab.record(array).reason == "80 succeeded, 40 failed"


def test_bad_inputs_idle_a_worker_for_at_most_a_minute_while_long_tasks_run() -> None:
    lab = Lab(2, slots=1)
    lab.work = lambda launch_request: (
        Outcome.EXIT_NONZERO if array_task_index(launch_request.key.task_id) in (2, 3, 4) else None
    )
    submit(lab, 12)
    lab.run(1.0)
    assert (lab.running(12), lab.failing()) == ([], [12])
    lab.run(FIRST_PAUSE_S_MAX)
    assert lab.running(12)


def test_bad_inputs_delay_a_sweep_only_linearly_while_the_other_worker_is_busy() -> None:
    lab = Lab(2, slots=1)
    lab.submit()
    lab.work = lambda launch_request: (
        Outcome.EXIT_NONZERO if array_task_index(launch_request.key.task_id) <= 9 else None
    )
    submit(lab, 12)
    lab.run(6 * PROBE_PAUSE_S_MAX)
    assert lab.running(12)


def test_success_of_task_started_before_circuit_breaker_tripped_allows_one_probe_task() -> None:
    lab = Lab(2, slots=4)
    submit(lab, 60)
    lab.run(100.0)
    lab.broken.add(12)
    for _ in range(2):
        lab.exit_task(lab.running(12)[0], took_s=100.0)
        lab.run(1.0)
    lab.broken.clear()
    lab.exit_task(lab.running(12)[0], took_s=100.0)
    lab.run(1.0)
    assert len(lab.running(12)) == 2


# -- Unavailable services ----------------------------------------------------------------------------------------------


def test_nine_minutes_of_503_fail_no_call_and_are_rate_limited() -> None:
    lab = ServiceLab(2)
    lab.call(20)
    lab.status = {11: 503, 12: 503}
    calls = lab.call(200)
    lab.run(UNAVAILABLE_S_MAX - 60)
    assert len(lab.started) < 1.5 * UNAVAILABLE_S_MAX, "expected about one request per second"
    lab.status.clear()
    lab.run(2 * PAUSE_S_MAX)
    assert lab.all_succeeded(calls)


def test_503_becomes_failure_after_ten_minutes_across_leader_restart() -> None:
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


def test_503_fails_call_that_must_not_run_twice() -> None:
    lab = ServiceLab(2)
    lab.status[11] = 503
    assert lab.outcomes(*lab.call(on_lost="fail")) == [Outcome.EXCEPTION]


def test_retry_after_header_delays_only_the_affected_call() -> None:
    lab = ServiceLab(1)
    lab.status[11] = 503
    lab.retry_after_s = 100.0
    (delayed,) = lab.call()
    lab.status.clear()
    others = lab.call(10)
    lab.run(FIRST_PAUSE_S + 1)
    assert lab.all_succeeded(others)
    lab.run(95.0)
    assert lab.wait_reason(delayed).text == "attempt 1 got a 503 response, which uses no retry; it will be tried again"
    lab.run(5.0)
    assert lab.all_succeeded([delayed])


def test_call_is_retried_on_same_worker_soon_after_brief_503() -> None:
    lab = ServiceLab(2, slots=1)
    lab.submit()  # keeps the other worker busy
    lab.status[12] = 503
    calls = lab.call()
    lab.status.clear()
    lab.run(FIRST_PAUSE_S + 1)
    assert lab.all_succeeded(calls)


def test_retry_after_header_is_capped_at_ten_minutes() -> None:
    lab = ServiceLab(2)
    lab.status[11] = 503
    lab.retry_after_s = 86_400.0
    calls = lab.call()
    lab.run(UNAVAILABLE_S_MAX)
    assert lab.all_succeeded(calls)


def test_inputs_that_always_get_503_do_not_starve_other_calls() -> None:
    lab = ServiceLab(1)
    lab.call(3, name="503")
    calls = lab.call(5)
    lab.run(10.0)
    assert lab.all_succeeded(calls)


def test_502_from_the_only_service_does_not_fail_the_whole_queue() -> None:
    lab = ServiceLab(1)
    lab.call(20)
    lab.status[11] = 502
    calls = lab.call(500)
    lab.run(60.0)
    lab.status.clear()
    lab.run(PAUSE_S_MAX + 1)
    assert all(lab.state(task).is_final for task in calls)
    assert lab.failed_count(calls) <= GATEWAY_ERRORS_MAX + 7


def test_occasional_502s_do_not_pause_calls_to_service_instance() -> None:
    lab = ServiceLab(1)
    for _ in range(3):
        assert lab.failed_count(lab.call(GATEWAY_ERRORS_MAX - 1, name="502")) == GATEWAY_ERRORS_MAX - 1
        assert lab.all_succeeded(lab.call())
