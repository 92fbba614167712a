"""Queue rate limits, and concurrent calls that share a slot."""

from itertools import pairwise

import pytest
from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.spec import SHARED_PROCESS_FAILED, ErrorInfo, Outcome, Report, TaskSpec, TaskState, encode
from taskd.protocol.messages import AttemptEnded, HandlerInfo
from taskd.scheduler.leader.explain import explain
from taskd.scheduler.leader.queue_rates import RateLimits
from taskd.worker.state.run_queue import RunQueue
from tests.scheduler.schedulers import cluster
from tests.support.core_simulation import CoreSimulation, offer
from tests.support.runner_harness import new_key


def running_count(simulation: CoreSimulation, ids: list[bytes]) -> int:
    return sum(simulation.state(task) is TaskState.RUNNING for task in ids)


def test_rate_limited_queue_starts_tasks_evenly_without_burst_after_idle() -> None:
    simulation = CoreSimulation().cluster(workers=2, offer=offer(8))
    simulation.request(lambda call: ev.MetadataChangeRequested(call, "queue", "", "mail", b'{"rate":2}'))
    simulation.run(10.0)
    ids = simulation.submit(5, queue="mail")
    (other,) = simulation.submit()
    assert (running_count(simulation, ids), simulation.state(other)) == (1, TaskState.RUNNING)
    assert explain(simulation.scheduler, simulation.scheduler.task_cache.tasks[ids[-1]]).reason == "QueueRate"
    simulation.run(2.1)
    times = sorted(simulation.record(task).attempts[0].dispatched_utc for task in ids)
    assert [later - earlier for earlier, later in pairwise(times)] == pytest.approx([0.5] * 4, abs=0.01)


def test_rate_limit_waits_one_interval_initially_and_after_slow_commit() -> None:
    rates = RateLimits()
    rates.set_rates({"mail": 10.0}, 0.0)
    assert (rates.unthrottle_due(0.09), rates.unthrottle_due(0.1)) == ([], ["mail"])
    rates.on_placed("mail")
    assert (rates.unthrottle_due(5.0), rates.next_deadline()) == ([], None)
    rates.on_sent(rates.pop_placed(), 5.0)
    assert (rates.unthrottle_due(5.07), rates.unthrottle_due(5.1)) == ([], ["mail"])


def test_short_commit_latency_does_not_lower_dispatch_rate_of_rate_limited_queue() -> None:
    rates = RateLimits()
    rates.set_rates({"mail": 10.0}, 0.0)
    rates.unthrottle_due(0.1)
    rates.on_placed("mail")
    rates.on_sent(rates.pop_placed(), 0.115)
    assert rates.next_deadline() == pytest.approx(0.2)


@pytest.fixture
def simulation() -> CoreSimulation:
    """One worker with two slots and a handler that runs ten calls per slot."""
    return CoreSimulation().cluster(
        workers=1, offer=replace(offer(2), handlers=(HandlerInfo("call", b"{}", concurrency=10),))
    )


def test_concurrent_handler_calls_share_one_worker_slot(simulation: CoreSimulation) -> None:
    first = simulation.submit(3, type="call")
    commands = simulation.submit(1)
    later = simulation.submit(10, type="call")
    assert [running_count(simulation, ids) for ids in (first, commands, later)] == [3, 1, 7]
    simulation.exit_task(commands[0])
    assert running_count(simulation, later) == 10


def test_overlapping_handler_calls_do_not_starve_older_task(simulation: CoreSimulation) -> None:
    simulation.submit()
    (call,) = simulation.submit(type="call")
    (older,) = simulation.submit()
    newer = simulation.submit(5, type="call")
    assert running_count(simulation, newer) == 0
    simulation.exit_task(call, Outcome.OK)
    assert simulation.state(older) is TaskState.RUNNING


def test_handler_call_with_custom_environment_takes_whole_slot(simulation: CoreSimulation) -> None:
    assert running_count(simulation, simulation.submit(5, type="call", env={"A": "1"})) == 2


def test_handler_calls_are_retried_in_isolation_after_shared_process_crash_and_failover() -> None:
    simulation = cluster(CoreSimulation(), workers=0)
    worker = simulation.add(
        11, "worker", offer=replace(offer(2), handlers=(HandlerInfo("call", b"{}", concurrency=10),))
    )
    simulation.run(1.0)
    calls = simulation.submit(5, type="call")
    assert len(worker.running) == 5
    report = encode(Report(error=ErrorInfo(SHARED_PROCESS_FAILED)))
    lost = [AttemptEnded(key, Outcome.LOST, simulation.utc - 5.0, simulation.utc, report) for key in worker.running]
    worker.running.clear()
    simulation.post(11, ev.Progressed([], lost))
    simulation.run(1.0)
    assert len(worker.running) == 2
    simulation.crash(1)
    simulation.run(3.0)
    simulation.exit_task(calls[0], took_s=5.0)
    simulation.exit_task(calls[1], took_s=5.0)
    simulation.run(1.0)
    assert [launch_request.spec.runs_alone for launch_request in worker.running.values()] == [True, True]


def test_short_handler_call_does_not_share_slot_with_calls_of_concurrent_handler() -> None:
    handlers = (HandlerInfo("call", b"{}", concurrency=10), HandlerInfo("short", b"{}"))
    queue = RunQueue(replace(offer(1), handlers=handlers))
    queue.record_duration("short", 0.0001)
    for type in ("call", "short"):
        queue.add(new_key(), TaskSpec(type=type))
    assert [spec.type for _, spec, _ in queue.pop_startable(0)] == ["call"]
