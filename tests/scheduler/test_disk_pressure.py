"""A worker under disk pressure accepts only exec tasks (`taskd exec`)."""

import pytest
from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.spec import ExecTarget, TaskState
from taskd.protocol.messages import UnavailableCode
from taskd.scheduler.leader.exec_placement import EXEC_TASKS_MAX
from tests.support.core_simulation import CoreSimulation, offer

WORKER = 11
TARGET = ExecTarget(bytes(16), "")


def cluster_with_unavailable_worker(unavailable_code: UnavailableCode = "disk") -> CoreSimulation:
    simulation = CoreSimulation().cluster(workers=0)
    simulation.add(
        WORKER,
        "worker",
        offer=replace(offer(gpus=1), slots=0, unavailable_reason="closed", unavailable_code=unavailable_code),
    )
    simulation.run(5)
    return simulation


def states(simulation: CoreSimulation, ids: list[bytes]) -> list[TaskState]:
    simulation.run(5)
    return [simulation.state(task_id) for task_id in ids]


def test_exec_bypasses_tasks_waiting_for_disk_space() -> None:
    simulation = cluster_with_unavailable_worker()
    ids = simulation.submit() + simulation.submit(exec_of=TARGET)
    assert states(simulation, ids) == [TaskState.QUEUED, TaskState.RUNNING]
    simulation.post(WORKER, ev.OfferChanged(offer(gpus=1)))
    assert states(simulation, ids) == [TaskState.RUNNING] * 2


@pytest.mark.parametrize("closed_by", ["pause", "fault", "hours"])
def test_exec_stays_queued_if_worker_is_paused_faulty_or_outside_its_hours(closed_by: UnavailableCode) -> None:
    simulation = cluster_with_unavailable_worker(closed_by)
    assert states(simulation, simulation.submit(exec_of=TARGET)) == [TaskState.QUEUED]


def test_exec_waits_for_a_drained_worker() -> None:
    simulation = cluster_with_unavailable_worker()
    simulation.request(lambda call: ev.DrainRequested(call, WORKER, ""))
    assert states(simulation, simulation.submit(exec_of=TARGET)) == [TaskState.QUEUED]


def test_concurrent_exec_tasks_are_limited() -> None:
    simulation = cluster_with_unavailable_worker()
    ids = simulation.submit(EXEC_TASKS_MAX + 1, exec_of=TARGET)
    assert states(simulation, ids) == [TaskState.RUNNING] * EXEC_TASKS_MAX + [TaskState.QUEUED]


def test_exec_waits_for_its_resources() -> None:
    simulation = cluster_with_unavailable_worker()
    ids = simulation.submit(2, exec_of=TARGET, resources={"gpus": 1000})
    assert states(simulation, ids) == [TaskState.RUNNING, TaskState.QUEUED]
