"""A worker under disk pressure accepts only exec tasks (`taskd exec`)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.spec import ExecTarget, TaskState
from taskd.protocol.messages import UnavailableCode
from taskd.scheduler.leader.exec_placement import EXEC_TASKS_MAX
from tests.support.core_world import World, offer

WORKER = 11
TARGET = ExecTarget(bytes(16), "")


def with_closed_worker(closed_by: UnavailableCode = "disk") -> World:
    world = World().cluster(workers=0)
    world.add(
        WORKER, "worker", offer=replace(offer(gpus=1), slots=0, unavailable_reason="closed", unavailable_code=closed_by)
    )
    world.run(5)
    return world


def states(world: World, ids: list[bytes]) -> list[TaskState]:
    world.run(5)
    return [world.state(task_id) for task_id in ids]


def test_exec_passes_the_tasks_that_wait_for_space() -> None:
    world = with_closed_worker()
    ids = world.submit() + world.submit(exec_of=TARGET)
    assert states(world, ids) == [TaskState.QUEUED, TaskState.RUNNING]
    world.post(WORKER, ev.OfferChanged(offer(gpus=1)))
    assert states(world, ids) == [TaskState.RUNNING] * 2


@pytest.mark.parametrize("closed_by", ["pause", "fault", "hours"])
def test_exec_waits_for_a_worker_that_is_closed_for_another_reason(closed_by: UnavailableCode) -> None:
    world = with_closed_worker(closed_by)
    assert states(world, world.submit(exec_of=TARGET)) == [TaskState.QUEUED]


def test_exec_waits_for_a_drained_worker() -> None:
    world = with_closed_worker()
    world.ask(lambda call: ev.DrainRequested(call, WORKER, ""))
    assert states(world, world.submit(exec_of=TARGET)) == [TaskState.QUEUED]


def test_exec_tasks_are_limited_in_number() -> None:
    world = with_closed_worker()
    ids = world.submit(EXEC_TASKS_MAX + 1, exec_of=TARGET)
    assert states(world, ids) == [TaskState.RUNNING] * EXEC_TASKS_MAX + [TaskState.QUEUED]


def test_exec_waits_for_its_resources() -> None:
    world = with_closed_worker()
    ids = world.submit(2, exec_of=TARGET, resources={"gpus": 1000})
    assert states(world, ids) == [TaskState.RUNNING, TaskState.QUEUED]
