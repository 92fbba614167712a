"""Calls to registered services: their capacity, their turns and their retries."""

from collections import Counter

import pytest
from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import Backoff, Outcome, Report, TaskState, to_milli_units
from taskd.protocol.messages import ATTEMPTS_MAX, HandlerInfo, Offer, ServiceInfo
from taskd.scheduler.leader.explain import explain
from taskd.scheduler.leader.reservation import DEADLOCK_TIMEOUT_INITIAL_S
from taskd.scheduler.leader.stalls import STALLED_S, stalled_tasks
from tests.support.core_simulation import CoreSimulation, offer

EXPORT = ServiceInfo("export", ("export",), max_concurrent=8)
MAIL = ServiceInfo("mail", ("mail", "sms"), max_concurrent=4)
ONE_CPU = {"cpus": to_milli_units(1)}
SECOND = Backoff(initial_s=1.0, factor=1.0, jitter=0.0)


def with_services(*services: ServiceInfo) -> Offer:
    return replace(offer(2), services=services)


def cluster(*services: ServiceInfo, **options: object) -> CoreSimulation:
    return CoreSimulation().cluster(offer=with_services(*services), **options)


def change_services(simulation: CoreSimulation, *services: ServiceInfo) -> None:
    simulation.post(11, ev.OfferChanged(with_services(*services)))
    simulation.run(0.1)


def running(simulation: CoreSimulation, field: str = "type", node_id: int = 11) -> Counter[str]:
    return Counter(getattr(launch.spec, field) for launch in simulation.hosts[node_id].running.values())


def finish_oldest(simulation: CoreSimulation, took_s: float = 5.0, type: str = "mail") -> None:
    key = next(key for key, launch in simulation.hosts[11].running.items() if launch.spec.type == type)
    simulation.exit_task(key.task_id, took_s=took_s)
    simulation.run(0.11)


def why_not(simulation: CoreSimulation, task_id: bytes) -> str:
    return explain(simulation.scheduler, simulation.scheduler.task_cache.tasks[task_id]).fits[0].reason


# -- Capacity ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("order", [("export", "mail", "command"), ("command", "mail", "export")])
def test_services_and_slots_each_fill_their_own_capacity(order: tuple[str, ...]) -> None:
    simulation = cluster(EXPORT, MAIL)
    for type in order:
        simulation.submit(20, type)
    assert running(simulation) == {"export": 8, "mail": 4, "command": 2}


def test_service_without_max_concurrent_is_limited_by_the_slots() -> None:
    simulation = cluster(replace(MAIL, max_concurrent=0))
    simulation.submit(5, "mail")
    simulation.submit()
    assert running(simulation) == {"mail": 2}


def test_call_reserves_the_resources_that_it_requests() -> None:
    simulation = cluster(EXPORT)
    first, *_ = simulation.submit(2, "export", resources=ONE_CPU)
    simulation.submit()
    simulation.submit(1, "export", resources=ONE_CPU)
    simulation.submit(1, "export")
    assert running(simulation) == {"export": 3}
    simulation.exit_task(first, took_s=5.0)
    assert running(simulation) == {"export": 2, "command": 1}


def test_calls_continue_while_the_worker_is_reserved_for_a_large_command() -> None:
    simulation = cluster(EXPORT)
    (small,) = simulation.submit()
    (large,) = simulation.submit(resources={"cpus": to_milli_units(2)})
    simulation.submit(8, "export")
    assert running(simulation) == {"export": 8, "command": 1}
    simulation.exit_task(small)
    assert simulation.state(large) is TaskState.RUNNING


def test_exclusive_task_runs_alone_and_is_not_starved_by_calls() -> None:
    simulation = cluster(MAIL)
    simulation.submit(4, "mail")
    (exclusive,) = simulation.submit(resources=ONE_CPU, exclusive=True)
    simulation.submit(20, "mail")
    for _ in range(4):
        assert simulation.state(exclusive) is TaskState.QUEUED
        finish_oldest(simulation)
    assert running(simulation) == {"command": 1}
    simulation.exit_task(exclusive)
    assert running(simulation) == {"mail": 4}


def test_calls_do_not_count_as_slots_or_cpus_in_user_max() -> None:
    simulation = cluster(settings=SchedulerSettings(user_max={"slots": 1, "cpus": 1}))
    simulation.submit(2)
    simulation.submit(8, "export")
    change_services(simulation, EXPORT)
    assert running(simulation) == {"export": 8, "command": 1}


def test_calls_of_a_withdrawn_service_still_take_no_slot() -> None:
    simulation = cluster(EXPORT)
    simulation.submit(8, "export")
    change_services(simulation, replace(EXPORT, state="draining"))
    simulation.submit(2)
    assert running(simulation) == {"export": 8, "command": 2}


def test_stopping_worker_is_named_as_the_reason_until_it_is_gone() -> None:
    simulation = cluster(MAIL)
    (open_call,) = simulation.submit(1, "mail")
    simulation.post(11, ev.StopRequested(10.0, call_wait_s=600.0))
    simulation.run(1.0)
    (waiting,) = simulation.submit(1, "mail")
    task = simulation.scheduler.task_cache.tasks[waiting]
    assert explain(simulation.scheduler, task).text == "node11 is stopping"
    simulation.exit_task(open_call)
    simulation.cut(1, 11, is_orderly=True)
    assert explain(simulation.scheduler, task).fits[0].ever is None


def test_worker_has_at_most_2000_open_calls() -> None:
    simulation = cluster(replace(EXPORT, max_concurrent=1500), replace(MAIL, max_concurrent=1500, abandoned_calls=1))
    simulation.submit(1500, "export")
    *_, last = simulation.submit(600, "mail")
    assert running(simulation).total() == ATTEMPTS_MAX - 1
    assert why_not(simulation, last) == "already holds 2,000 tasks and calls, the maximum for one worker"
    simulation.leap(2 * STALLED_S)
    assert stalled_tasks(simulation.scheduler.leader, simulation.utc) == []


def test_backlog_of_short_calls_leaves_the_worker_open_for_other_work() -> None:
    simulation = cluster(EXPORT, replace(MAIL, max_concurrent=100))
    simulation.submit(1, "mail")
    finish_oldest(simulation, took_s=0.001)
    simulation.submit(2500, "mail")
    simulation.submit()
    simulation.submit(1, "export")
    assert running(simulation) == {"mail": 100, "command": 1, "export": 1}


def test_backlog_of_calls_does_not_keep_a_large_command_from_reserving_the_worker() -> None:
    simulation = cluster(MAIL)
    simulation.submit(20, "mail")
    first, second = simulation.submit(2)
    (large,) = simulation.submit(resources={"cpus": to_milli_units(2)})
    simulation.submit(5)
    simulation.exit_task(first, took_s=5.0)
    simulation.exit_task(second, took_s=5.0)
    assert simulation.state(large) is TaskState.RUNNING


def test_finishing_calls_do_not_hide_a_deadlock_on_a_reserved_worker() -> None:
    simulation = cluster(MAIL)
    simulation.submit()
    simulation.submit(resources={"cpus": to_milli_units(2)})
    (awaited,) = simulation.submit()
    for _ in range(4):
        simulation.submit(1, "mail")
        finish_oldest(simulation)
        simulation.run(DEADLOCK_TIMEOUT_INITIAL_S / 3)
    assert simulation.state(awaited) is TaskState.RUNNING


def test_abandoned_call_does_not_count_as_a_deployment(monkeypatch: pytest.MonkeyPatch) -> None:
    resumed = []
    simulation = cluster(MAIL)
    monkeypatch.setattr(simulation.scheduler.leader.rules.breakers, "on_resumed", resumed.append)
    change_services(simulation, replace(MAIL, abandoned_calls=1))
    assert not resumed
    change_services(simulation, replace(MAIL, abandoned_calls=1, url="http://127.0.0.1:8081/"))
    assert len(resumed) == 1


def test_abandoned_calls_keep_their_place_and_other_calls_wait_at_the_leader() -> None:
    simulation = cluster(MAIL)
    simulation.submit(1, "mail")
    finish_oldest(simulation, took_s=0.001)  # Short calls could be prefetched.
    change_services(simulation, replace(MAIL, abandoned_calls=4))
    first, *_ = simulation.submit(6, "mail")
    assert simulation.state(first) is TaskState.QUEUED
    assert "including 4 cancelled or timed out" in why_not(simulation, first)
    change_services(simulation, replace(MAIL, abandoned_calls=1))
    assert running(simulation) == {"mail": 3}


def test_throttled_calls_move_to_an_instance_with_capacity() -> None:
    simulation = cluster(MAIL)
    simulation.submit(1, "mail")
    finish_oldest(simulation, took_s=0.1)
    calls = simulation.submit(8, "mail")
    assert simulation.state(calls[-1]) is TaskState.ASSIGNED
    simulation.add(12, "worker", offer=with_services(MAIL))
    simulation.run(0.2)
    assert running(simulation, node_id=12) == {"mail": 4}


# -- Turns -------------------------------------------------------------------------------------------------------------


def test_users_share_a_service_equally_whatever_else_they_run() -> None:
    simulation = cluster(EXPORT, MAIL)
    simulation.submit(20, "mail", owner="ann")
    for type in ("command", "export", "mail"):
        simulation.submit(20, type, owner="bob")
    for _ in range(4):
        finish_oldest(simulation)
    calls = simulation.hosts[11].running.values()
    assert Counter(call.spec.owner for call in calls if call.spec.type == "mail") == {"ann": 2, "bob": 2}


def test_users_alternate_at_a_service_that_takes_one_call_at_a_time() -> None:
    simulation = cluster(replace(MAIL, max_concurrent=1))
    for owner in ("ann", "bob", "cat"):
        simulation.submit(5, "mail", owner=owner)
    for _ in range(6):
        finish_oldest(simulation)
    assert [launch.spec.owner for _, launch in simulation.started[1:]] == ["ann", "bob", "cat"] * 2


def test_open_calls_do_not_cost_their_owner_a_turn_at_the_slots() -> None:
    simulation = cluster(EXPORT)
    simulation.submit(20, owner="ann")
    simulation.submit(8, "export", owner="web")
    (command,) = simulation.submit(owner="web")
    finish_oldest(simulation, type="command")
    assert simulation.state(command) is TaskState.RUNNING


def test_prefetched_short_calls_do_not_starve_another_users_call() -> None:
    simulation = cluster(replace(MAIL, max_concurrent=2))
    simulation.submit(1, "mail", owner="ann")
    finish_oldest(simulation, took_s=0.1)
    simulation.submit(200, "mail", owner="ann")
    (other,) = simulation.submit(1, "sms", owner="bob")
    for _ in range(20):
        finish_oldest(simulation, took_s=0.1)
    assert simulation.state(other) is TaskState.RUNNING


def test_saturated_slow_service_does_not_stop_prefetching_for_a_fast_one() -> None:
    simulation = cluster(EXPORT, MAIL)
    simulation.submit(1, "mail")
    finish_oldest(simulation, took_s=0.01)
    simulation.submit(20, "export")
    simulation.submit(20)
    *_, last = simulation.submit(8, "mail")
    assert simulation.state(last) is TaskState.ASSIGNED


# -- Retries -----------------------------------------------------------------------------------------------------------


def attempts_until_failed(simulation: CoreSimulation, task_id: bytes) -> int:
    simulation.run(60.0)
    assert simulation.state(task_id) is TaskState.FAILED
    return len(simulation.record(task_id).attempts)


@pytest.mark.parametrize(("options", "attempts"), [({"inherits_retries": True}, 3), ({}, 1), ({"retries": 1}, 2)])
def test_task_submitted_before_the_registration_inherits_retries_unless_it_has_its_own(
    options: dict[str, object], attempts: int
) -> None:
    simulation = cluster()
    simulation.work = lambda launch: Outcome.EXCEPTION
    (call,) = simulation.submit(1, "mail", backoff=SECOND, **options)
    change_services(simulation, replace(MAIL, retries=2))
    assert attempts_until_failed(simulation, call) == attempts


def test_task_inherits_the_retries_of_a_handler_that_was_unknown_at_submission() -> None:
    simulation = CoreSimulation().cluster(offer=replace(offer(), handlers=(HandlerInfo("thumb", b"{}", retries=2),)))
    simulation.work = lambda launch: Outcome.EXCEPTION
    (call,) = simulation.submit(1, "thumb", backoff=SECOND, inherits_retries=True)
    assert attempts_until_failed(simulation, call) == 3


def test_inherited_retries_survive_a_deregistration_and_a_new_leader() -> None:
    simulation = cluster(replace(MAIL, retries=1))
    (call,) = simulation.submit(1, "mail", backoff=SECOND, inherits_retries=True)
    simulation.kill(1)
    change_services(simulation)
    simulation.exit_task(call, Outcome.EXCEPTION)
    simulation.kill(11)
    simulation.restart(11)
    simulation.restart(1)
    simulation.run(5.0)
    assert simulation.state(call) is TaskState.QUEUED


@pytest.mark.parametrize(
    ("report", "delay_s"),
    [(Report(backoff_s_min=0.5), 1.0), (Report(backoff_s_min=7.0), 7.0), (Report(retry_after_s=0.5), 0.5)],
)
def test_http_retry_after_only_lengthens_the_backoff_but_a_handlers_delay_is_exact(
    report: Report, delay_s: float
) -> None:
    simulation = cluster(MAIL)
    (call,) = simulation.submit(1, "mail", retries=1, backoff=SECOND)
    simulation.exit_task(call, Outcome.EXCEPTION, report=report)
    assert simulation.record(call).due_utc - simulation.utc == pytest.approx(delay_s)
