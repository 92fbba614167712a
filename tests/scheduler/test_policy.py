"""Scheduling policy: queues, limits and fair share between owners."""

from collections import Counter

import pytest

from taskd.core import effects as fx
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import Outcome, TaskState
from taskd.errors import Overloaded
from taskd.worker.state.reports import REPORT_S
from tests.support.core_simulation import CoreSimulation, offer


@pytest.fixture
def simulation() -> CoreSimulation:
    return CoreSimulation().cluster(offer=offer(4))


def running_count(simulation: CoreSimulation, ids: list[bytes]) -> int:
    return sum(simulation.state(task_id) is TaskState.RUNNING for task_id in ids)


def test_named_concurrency_limit_holds_across_queues_and_failover() -> None:
    simulation = CoreSimulation()
    for node_id in (1, 2):
        simulation.add(node_id, "scheduler")
    simulation.add(11, "worker", offer=offer(4))
    simulation.run(2)
    ids = simulation.submit(3, limits={"matlab": 2}) + simulation.submit(
        3, queue="other", owner="bob", limits={"matlab": 2}
    )
    free = simulation.submit(1)
    assert (running_count(simulation, ids), running_count(simulation, free)) == (2, 1)
    simulation.crash(1)
    simulation.run(20)
    first, *_ = (launch_request.key.task_id for _, launch_request in simulation.started)
    assert len(simulation.started) == 3
    simulation.exit_task(first)
    assert len(simulation.started) == 4


def test_tasks_sharing_named_concurrency_limit_each_apply_the_maximum_they_specified(
    simulation: CoreSimulation,
) -> None:
    small = simulation.submit(2, limits={"x": 1})
    large = simulation.submit(3, limits={"x": 3})
    assert (running_count(simulation, small), running_count(simulation, large)) == (1, 2)


def test_paused_queue_holds_tasks_until_resumed(simulation: CoreSimulation) -> None:
    assert simulation.set_queue("ci", b'{"paused": true}') is None
    ids = simulation.submit(3, queue="ci")
    assert running_count(simulation, ids) == 0
    simulation.crash(1)
    simulation.restart(1)
    simulation.run(20)
    assert running_count(simulation, ids) == 0
    simulation.set_queue("ci", b'{"at_once": 2}')
    assert running_count(simulation, ids) == 2
    simulation.set_queue("ci", b"")
    assert running_count(simulation, ids) == 3


def test_pausing_queue_requeues_prefetched_tasks(simulation: CoreSimulation) -> None:
    simulation.work = lambda launch_request: Outcome.OK
    simulation.submit(20, queue="ci")  # Short enough that later tasks are prefetched.
    simulation.work = lambda launch_request: None
    ids = simulation.submit(10, queue="ci")
    simulation.run(REPORT_S)
    assert Counter(map(simulation.state, ids)) == {TaskState.RUNNING: 4, TaskState.ASSIGNED: 6}
    simulation.set_queue("ci", b'{"paused": true}')
    assert Counter(map(simulation.state, ids)) == {TaskState.RUNNING: 4, TaskState.QUEUED: 6}


def test_task_with_deadline_is_never_prefetched(simulation: CoreSimulation) -> None:
    simulation.work = lambda launch_request: Outcome.OK
    simulation.submit(20)
    simulation.submit(20, deadline_utc=simulation.utc + 100)
    simulation.work = lambda launch_request: None
    simulation.submit(4)
    (late,) = simulation.submit(1, deadline_utc=simulation.utc + 0.2)
    simulation.run(0.3)
    assert simulation.state(late) is TaskState.EXPIRED


def test_queue_priority_overrides_task_priority() -> None:
    simulation = CoreSimulation().cluster(workers=0)
    simulation.set_queue("urgent", b'{"priority": 1}')
    high = simulation.submit(2, priority=100)
    urgent = simulation.submit(2, queue="urgent")
    simulation.add(11, "worker", offer=offer(2))
    assert (running_count(simulation, high), running_count(simulation, urgent)) == (0, 2)


@pytest.mark.parametrize("is_fair", [True, False])
def test_fair_share_gives_free_slots_to_second_user_until_equal(is_fair: bool) -> None:
    simulation = CoreSimulation().cluster(offer=offer(4), settings=SchedulerSettings(fair_share=is_fair))
    first = simulation.submit(20, owner="ann", priority=5)
    second = simulation.submit(20, owner="bob")
    for task_id in first[:4]:
        simulation.exit_task(task_id, took_s=100.0)
    assert (running_count(simulation, first), running_count(simulation, second)) == ((2, 2) if is_fair else (4, 0))


@pytest.mark.parametrize("needs", [{}, {"limits": {"x": 9}}, {"resources": {"cpus": 2}}])
def test_prefetched_short_tasks_do_not_starve_another_user(
    simulation: CoreSimulation, needs: dict[str, object]
) -> None:
    """The duration of a new user's tasks is unknown, so they are never prefetched."""
    launched_owners: list[str] = []

    def work(launch_request: fx.LaunchRequest) -> Outcome:
        launched_owners.append(launch_request.spec.owner)
        return Outcome.OK

    simulation.work = work
    simulation.submit(100, owner="ann")
    simulation.work = lambda launch_request: None
    first = simulation.submit(5000, owner="ann")
    simulation.submit(1, owner="bob", **needs)
    simulation.work = work
    for task_id in first[:4]:
        simulation.exit_task(task_id)
    assert launched_owners.index("bob") < 2500


def test_prefetched_tasks_are_revoked_when_running_tasks_become_slow(simulation: CoreSimulation) -> None:
    simulation.work = lambda launch_request: Outcome.OK
    simulation.submit(100, owner="ann")
    simulation.work = lambda launch_request: None
    first = simulation.submit(50, owner="ann")
    second = simulation.submit(1, owner="bob")
    simulation.run(3)
    simulation.exit_task(first[0])
    assert running_count(simulation, second) == 1


def test_number_of_distinct_concurrency_limit_names_is_capped(
    simulation: CoreSimulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("taskd.scheduler.leader.admission.LIMITS_MAX", 6)
    ids = [simulation.submit(1, limits={f"x{number}": 1})[0] for number in range(3)]
    simulation.submit(1, limits={"x1": 9, "y": 1})
    assert isinstance(simulation.replies[max(simulation.replies)], Overloaded)
    simulation.submit(1, limits={"x1": 9})
    assert simulation.replies[max(simulation.replies)] == []
    simulation.exit_task(ids[0])
    simulation.submit(1, limits={"x1": 9, "y": 1})
    assert simulation.replies[max(simulation.replies)] == []
