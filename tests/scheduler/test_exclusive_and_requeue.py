"""Exclusive tasks, and attempts that a user requeues."""

import pytest
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.spec import Outcome, TaskSpec, TaskState, to_milli_units
from taskd.protocol.messages import AttemptKey, HandlerInfo, Term
from taskd.worker.state.run_queue import RunQueue
from tests.support.core_simulation import CoreSimulation, offer


@pytest.fixture
def simulation() -> CoreSimulation:
    return CoreSimulation().cluster(workers=1, offer=offer(4))


def test_exclusive_task_waits_for_empty_worker_and_blocks_others(simulation: CoreSimulation) -> None:
    (first,) = simulation.submit()
    (exclusive,) = simulation.submit(resources={"cpus": to_milli_units(1)}, exclusive=True)
    (later,) = simulation.submit()
    assert [simulation.state(exclusive), simulation.state(later)] == [TaskState.QUEUED, TaskState.QUEUED]
    simulation.exit_task(first)
    assert simulation.state(exclusive) is TaskState.RUNNING
    assert simulation.state(later) is not TaskState.RUNNING
    assert simulation.scheduler.registry.policy.share(simulation.scheduler.task_cache.tasks[exclusive].spec.owner) == 1
    simulation.exit_task(exclusive)
    assert simulation.state(later) is TaskState.RUNNING


def test_requeue_consumes_no_retry_and_is_idempotent(simulation: CoreSimulation) -> None:
    (task,) = simulation.submit()
    key = simulation.record(task).attempts[0].key(task)
    assert simulation.request(lambda call: ev.RequeueRequested(call, [key])) == [task]
    simulation.exit_task(task, Outcome.SIGNAL)
    assert simulation.request(lambda call: ev.RequeueRequested(call, [key])) == []
    assert [attempt.outcome for attempt in simulation.record(task).attempts] == [Outcome.PREEMPTED, None]
    assert simulation.hosts[11].signals == [fx.Terminate(key, 5.0)]


def test_short_handler_tasks_and_exclusive_task_never_run_together() -> None:
    run_queue = RunQueue(replace(offer(4), handlers=(HandlerInfo("call", b"{}"),)))
    run_queue.record_duration("call", 0.0001)
    call = TaskSpec("call")
    exclusive = TaskSpec("command", resources={"cpus": to_milli_units(1)}, exclusive=True)
    for number, (first, second) in enumerate([(call, exclusive), (exclusive, call)]):
        for attempt, spec in enumerate((first, second)):
            run_queue.add(AttemptKey(bytes([number] * 16), attempt, Term(1, 1, 1), 1), spec)
        for spec in (first, second):
            ((key, started, allocation),) = run_queue.pop_startable(0)
            assert started.type == spec.type
            run_queue.release(key, allocation)
