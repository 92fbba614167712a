"""Exclusive tasks, and attempts that a user requeues."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.spec import Outcome, TaskSpec, TaskState, to_milli_units
from taskd.protocol.messages import AttemptKey, HandlerInfo, Term
from taskd.worker.state.run_queue import RunQueue
from tests.support.core_world import World, offer


@pytest.fixture
def world() -> World:
    return World().cluster(workers=1, offer=offer(4))


def test_an_exclusive_task_waits_for_an_empty_worker_and_keeps_it(world: World) -> None:
    (first,) = world.submit()
    (alone,) = world.submit(resources={"cpus": to_milli_units(1)}, exclusive=True)
    (later,) = world.submit()
    assert [world.state(alone), world.state(later)] == [TaskState.QUEUED, TaskState.QUEUED]
    world.end(first)
    assert world.state(alone) is TaskState.RUNNING
    assert world.state(later) is not TaskState.RUNNING
    assert world.scheduler.registry.policy.share(world.scheduler.task_cache.tasks[alone].spec.owner) == 1
    world.end(alone)
    assert world.state(later) is TaskState.RUNNING


def test_a_requeued_attempt_uses_no_retry_and_a_repeated_request_spares_the_next_attempt(world: World) -> None:
    (task,) = world.submit()
    key = world.record(task).attempts[0].key(task)
    assert world.ask(lambda call: ev.RequeueRequested(call, [key])) == [task]
    world.end(task, Outcome.SIGNAL)
    assert world.ask(lambda call: ev.RequeueRequested(call, [key])) == []
    assert [attempt.outcome for attempt in world.record(task).attempts] == [Outcome.PREEMPTED, None]
    assert world.hosts[11].signals == [fx.Terminate(key)]


def test_short_calls_and_an_exclusive_task_never_run_together() -> None:
    run_queue = RunQueue(replace(offer(4), handlers=(HandlerInfo("call", b"{}"),)))
    run_queue.record_duration("call", 0.0001)
    call = TaskSpec("call")
    alone = TaskSpec("command", resources={"cpus": to_milli_units(1)}, exclusive=True)
    for number, (first, second) in enumerate([(call, alone), (alone, call)]):
        for attempt, spec in enumerate((first, second)):
            run_queue.add(AttemptKey(bytes([number] * 16), attempt, Term(1, 1, 1), 1), spec)
        for spec in (first, second):
            ((key, started, allocation),) = run_queue.take_startable(0)
            assert started.type == spec.type
            run_queue.release(key, allocation)
