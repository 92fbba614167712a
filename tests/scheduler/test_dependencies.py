"""Task dependencies, in simulated clusters."""

from __future__ import annotations

import pytest

from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.spec import Condition, Outcome, TaskState
from taskd.scheduler.leader.explain import explain
from tests.scheduler.arrays import entries, submit
from tests.support.core_world import World, offer


@pytest.fixture
def world() -> World:
    return World().cluster(offer=offer(8))


def after(*ids: bytes, allows_failure: bool = False) -> tuple[Condition, ...]:
    return tuple(Condition(task_id, allows_failure) for task_id in ids)


def test_a_task_starts_when_all_its_dependencies_have_succeeded(world: World) -> None:
    first, second = world.submit(2)
    (last,) = world.submit(after=after(first, second))
    world.end(first)
    assert world.state(last) is TaskState.WAITING
    assert (
        f"it waits for {second.hex()[-8:]} to finish"
        in explain(world.scheduler, world.scheduler.task_cache.tasks[last]).text
    )
    world.end(second)
    assert world.state(last) is TaskState.RUNNING


def test_a_failure_ends_its_dependents_and_is_named_as_the_cause(world: World) -> None:
    (first,) = world.submit(name="fetch")
    (second,) = world.submit(after=after(first), name="scan")
    (third,) = world.submit(after=after(second))
    (foreign,) = world.submit(after=after(first), owner="bob")  # Other owners' task names may be hidden ([api] read).
    (cleaner,) = world.submit(after=after(first, allows_failure=True))
    world.end(first, Outcome.EXIT_NONZERO)
    assert world.state(second) is world.state(third) is TaskState.CANCELLED
    assert world.record(second).reason == f"{first.hex()[-8:]} (fetch) failed"
    assert world.record(foreign).reason == f"{first.hex()[-8:]} failed"
    assert world.record(third).reason == f"{second.hex()[-8:]} (scan) was cancelled"
    assert world.state(cleaner) is TaskState.RUNNING


def test_a_long_chain_ends_without_deep_recursion(world: World) -> None:
    first = last = world.submit()[0]
    for _ in range(3000):
        (last,) = world.submit(after=after(last))
    world.end(first, Outcome.EXIT_NONZERO)
    world.run(1.0)
    assert world.state(last) is TaskState.CANCELLED


@pytest.mark.parametrize(
    ("outcome", "state"), [(Outcome.OK, TaskState.RUNNING), (Outcome.EXIT_NONZERO, TaskState.CANCELLED)]
)
def test_a_task_may_name_one_that_has_already_ended(world: World, outcome: Outcome, state: TaskState) -> None:
    (first,) = world.submit()
    world.end(first, outcome)
    (second,) = world.submit(after=after(first))
    assert world.state(second) is state


def test_a_task_does_not_wait_for_one_that_does_not_exist(world: World) -> None:
    (task,) = world.submit(after=after(b"\0" * 15 + b"\xff"))
    assert world.state(task) is TaskState.CANCELLED
    assert "does not exist any more" in world.record(task).reason


def test_a_report_waits_for_all_entries_of_an_array(world: World) -> None:
    array = submit(world, 3)
    (report,) = world.submit(after=after(array))
    (peek,) = world.submit(after=after(array_task_id(array, 2)))
    for number in (1, 2, 3):
        assert world.state(report) is TaskState.WAITING
        world.end(array_task_id(array, number))
        assert (world.state(peek) is TaskState.WAITING) == (number < 2)
    assert world.state(report) is TaskState.RUNNING


def test_an_array_can_wait_too_and_its_entries_with_it(world: World) -> None:
    (first,) = world.submit()
    array = submit(world, 3, after=after(first))
    assert (world.state(array), entries(world)) == (TaskState.WAITING, {})
    world.end(first)
    assert (world.state(array), entries(world)) == (TaskState.OPEN, dict.fromkeys((1, 2, 3), TaskState.RUNNING))


def test_an_entry_that_was_never_created_ends_its_dependents(world: World) -> None:
    array = submit(world, 100, max_concurrent=1)
    (task,) = world.submit(after=after(array_task_id(array, 50)))
    world.cancel(array)
    assert world.state(task) is TaskState.WAITING
    world.end(array_task_id(array, 1), Outcome.SIGNAL)
    assert world.state(task) is TaskState.CANCELLED


def test_a_new_leader_knows_the_dependencies(world: World) -> None:
    first, second = world.submit(2)
    (waits,) = world.submit(after=after(first))
    (fails,) = world.submit(after=after(second))
    world.crash(1)
    world.restart(1)
    world.run(30.0)
    world.end(first)
    world.end(second, Outcome.EXIT_NONZERO)
    assert (world.state(waits), world.state(fails)) == (TaskState.RUNNING, TaskState.CANCELLED)


def test_most_of_many_tasks_that_wait_are_on_the_disk_alone() -> None:
    world = World().cluster(settings=SchedulerSettings(window=10), offer=offer(50))
    (first,) = world.submit()
    ids = world.submit(40, after=after(first))
    task_cache = world.scheduler.task_cache
    assert (len(task_cache), len(task_cache.tasks) <= 11) == (41, True)
    world.end(first)
    assert {world.state(task_id) for task_id in ids} == {TaskState.RUNNING}


def test_dependencies_of_an_unfinished_task_are_not_purged() -> None:
    world = World().cluster(settings=SchedulerSettings(finished_age_max_s=60.0))
    (first,) = world.submit()
    array = submit(world, 2)
    world.end(first)
    world.end(array_task_id(array, 1))
    world.end(array_task_id(array, 2))
    (report,) = world.submit(after=after(first, array))
    world.run(300.0)
    assert first in world.hosts[1].rows
    assert len(entries(world)) == 2
    world.end(report)
    world.run(300.0)
    assert not world.hosts[1].rows


@pytest.mark.parametrize("is_late", [False, True])
def test_a_task_for_a_failure_runs_after_any_end_but_success(world: World, is_late: bool) -> None:
    upstreams = good, bad, unwanted = world.submit(3)

    def submit_dependents() -> list[bytes]:
        return [world.submit(after=(Condition(it, allows_failure=True, allows_success=False),))[0] for it in upstreams]

    dependents = [] if is_late else submit_dependents()
    world.end(good)
    world.end(bad, Outcome.EXIT_NONZERO)
    world.cancel(unwanted)
    world.end(unwanted, Outcome.SIGNAL)
    dependents = dependents or submit_dependents()
    assert list(map(world.state, dependents)) == [TaskState.CANCELLED, TaskState.RUNNING, TaskState.RUNNING]
    assert world.record(dependents[0]).reason.endswith("succeeded, and this task waited for a failure")
