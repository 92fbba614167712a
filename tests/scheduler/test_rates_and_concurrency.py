"""Queue rate limits, and concurrent calls that share a slot."""

from __future__ import annotations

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
from tests.support.core_world import World, offer
from tests.support.stage import new_key


def running(world: World, ids: list[bytes]) -> int:
    return sum(world.state(task) is TaskState.RUNNING for task in ids)


def test_tasks_of_a_queue_with_a_rate_start_evenly_and_a_pause_saves_nothing_up() -> None:
    world = World().cluster(workers=2, offer=offer(8))
    world.ask(lambda call: ev.MetadataChangeRequested(call, "queue", "", "mail", b'{"rate":2}'))
    world.run(10.0)
    ids = world.submit(5, queue="mail")
    (other,) = world.submit()
    assert (running(world, ids), world.state(other)) == (1, TaskState.RUNNING)
    assert explain(world.scheduler, world.scheduler.task_cache.tasks[ids[-1]]).reason == "QueueRate"
    world.run(2.1)
    times = sorted(world.record(task).attempts[0].dispatched_utc for task in ids)
    assert [later - earlier for earlier, later in pairwise(times)] == pytest.approx([0.5] * 4, abs=0.01)


def test_a_new_leader_waits_one_interval_and_a_slow_commit_causes_no_burst() -> None:
    rates = RateLimits()
    rates.set_rates({"mail": 10.0}, 0.0)
    assert (rates.take_due(0.09), rates.take_due(0.1)) == ([], ["mail"])
    rates.on_placed("mail")
    assert (rates.take_due(5.0), rates.next_deadline()) == ([], None)
    rates.on_sent(rates.take_placed(), 5.0)
    assert (rates.take_due(5.07), rates.take_due(5.1)) == ([], ["mail"])


def test_a_quick_commit_does_not_lower_the_rate() -> None:
    rates = RateLimits()
    rates.set_rates({"mail": 10.0}, 0.0)
    rates.take_due(0.1)
    rates.on_placed("mail")
    rates.on_sent(rates.take_placed(), 0.115)
    assert rates.next_deadline() == pytest.approx(0.2)


@pytest.fixture
def world() -> World:
    """One worker with two slots and a handler that runs ten calls per slot."""
    return World().cluster(workers=1, offer=replace(offer(2), handlers=(HandlerInfo("call", b"{}", concurrency=10),)))


def test_concurrent_calls_hold_one_slot_together(world: World) -> None:
    first = world.submit(3, type="call")
    commands = world.submit(1)
    later = world.submit(10, type="call")
    assert [running(world, ids) for ids in (first, commands, later)] == [3, 1, 7]
    world.end(commands[0])
    assert running(world, later) == 10


def test_calls_that_overlap_do_not_keep_their_slot_from_an_older_task(world: World) -> None:
    world.submit()
    (call,) = world.submit(type="call")
    (older,) = world.submit()
    newer = world.submit(5, type="call")
    assert running(world, newer) == 0
    world.end(call, Outcome.OK)
    assert world.state(older) is TaskState.RUNNING


def test_a_call_with_its_own_variables_takes_a_whole_slot(world: World) -> None:
    assert running(world, world.submit(5, type="call", env={"A": "1"})) == 2


def test_calls_that_were_lost_with_their_process_take_whole_slots_also_under_the_next_leader() -> None:
    world = cluster(World(), workers=0)
    worker = world.add(11, "worker", offer=replace(offer(2), handlers=(HandlerInfo("call", b"{}", concurrency=10),)))
    world.run(1.0)
    calls = world.submit(5, type="call")
    assert len(worker.running) == 5
    report = encode(Report(error=ErrorInfo(SHARED_PROCESS_FAILED)))
    lost = [AttemptEnded(key, Outcome.LOST, world.utc - 5.0, world.utc, report) for key in worker.running]
    worker.running.clear()
    world.post(11, ev.Progressed([], lost))
    world.run(1.0)
    assert len(worker.running) == 2
    world.crash(1)
    world.run(3.0)
    world.end(calls[0], took_s=5.0)
    world.end(calls[1], took_s=5.0)
    world.run(1.0)
    assert [begin.spec.runs_alone for begin in worker.running.values()] == [True, True]


def test_a_short_call_does_not_share_the_slot_of_concurrent_calls() -> None:
    handlers = (HandlerInfo("call", b"{}", concurrency=10), HandlerInfo("short", b"{}"))
    queue = RunQueue(replace(offer(1), handlers=handlers))
    queue.record_duration("short", 0.0001)
    for type in ("call", "short"):
        queue.add(new_key(), TaskSpec(type=type))
    assert [spec.type for _, spec, _ in queue.take_startable(0)] == ["call"]
