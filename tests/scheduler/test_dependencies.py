"""Task dependencies, in simulated clusters."""

import pytest

from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.spec import Condition, Outcome, TaskState
from taskd.scheduler.leader.explain import explain
from tests.scheduler.arrays import array_task_states, submit
from tests.support.core_simulation import CoreSimulation, offer


@pytest.fixture
def simulation() -> CoreSimulation:
    return CoreSimulation().cluster(offer=offer(8))


def after(*ids: bytes, allows_failure: bool = False) -> tuple[Condition, ...]:
    return tuple(Condition(task_id, allows_failure) for task_id in ids)


def test_task_starts_when_all_dependencies_succeed(simulation: CoreSimulation) -> None:
    first, second = simulation.submit(2)
    (last,) = simulation.submit(after=after(first, second))
    simulation.exit_task(first)
    assert simulation.state(last) is TaskState.WAITING
    assert (
        f"it waits for {second.hex()[-8:]} to finish"
        in explain(simulation.scheduler, simulation.scheduler.task_cache.tasks[last]).text
    )
    simulation.exit_task(second)
    assert simulation.state(last) is TaskState.RUNNING


def test_failure_cancels_dependents_and_is_recorded_as_reason(simulation: CoreSimulation) -> None:
    (first,) = simulation.submit(name="fetch")
    (second,) = simulation.submit(after=after(first), name="scan")
    (third,) = simulation.submit(after=after(second))
    # Other owners' task names may be hidden ([api] read).
    (other_owners_task,) = simulation.submit(after=after(first), owner="bob")
    (cleaner,) = simulation.submit(after=after(first, allows_failure=True))
    simulation.exit_task(first, Outcome.EXIT_NONZERO)
    assert simulation.state(second) is simulation.state(third) is TaskState.CANCELLED
    assert simulation.record(second).reason == f"{first.hex()[-8:]} (fetch) failed"
    assert simulation.record(other_owners_task).reason == f"{first.hex()[-8:]} failed"
    assert simulation.record(third).reason == f"{second.hex()[-8:]} (scan) was cancelled"
    assert simulation.state(cleaner) is TaskState.RUNNING


def test_long_chain_is_cancelled_without_deep_recursion(simulation: CoreSimulation) -> None:
    first = last = simulation.submit()[0]
    for _ in range(3000):
        (last,) = simulation.submit(after=after(last))
    simulation.exit_task(first, Outcome.EXIT_NONZERO)
    simulation.run(1.0)
    assert simulation.state(last) is TaskState.CANCELLED


@pytest.mark.parametrize(
    ("outcome", "state"), [(Outcome.OK, TaskState.RUNNING), (Outcome.EXIT_NONZERO, TaskState.CANCELLED)]
)
def test_task_can_depend_on_finished_task(simulation: CoreSimulation, outcome: Outcome, state: TaskState) -> None:
    (first,) = simulation.submit()
    simulation.exit_task(first, outcome)
    (second,) = simulation.submit(after=after(first))
    assert simulation.state(second) is state


def test_task_with_missing_dependency_is_cancelled(simulation: CoreSimulation) -> None:
    (task,) = simulation.submit(after=after(b"\0" * 15 + b"\xff"))
    assert simulation.state(task) is TaskState.CANCELLED
    assert "does not exist any more" in simulation.record(task).reason


def test_task_can_depend_on_whole_array_or_single_array_task(simulation: CoreSimulation) -> None:
    array = submit(simulation, 3)
    (report,) = simulation.submit(after=after(array))
    (peek,) = simulation.submit(after=after(array_task_id(array, 2)))
    for index in (1, 2, 3):
        assert simulation.state(report) is TaskState.WAITING
        simulation.exit_task(array_task_id(array, index))
        assert (simulation.state(peek) is TaskState.WAITING) == (index < 2)
    assert simulation.state(report) is TaskState.RUNNING


def test_array_waits_for_dependency_before_materializing(simulation: CoreSimulation) -> None:
    (first,) = simulation.submit()
    array = submit(simulation, 3, after=after(first))
    assert (simulation.state(array), array_task_states(simulation)) == (TaskState.WAITING, {})
    simulation.exit_task(first)
    assert (simulation.state(array), array_task_states(simulation)) == (
        TaskState.OPEN,
        dict.fromkeys((1, 2, 3), TaskState.RUNNING),
    )


def test_dependents_of_never_materialized_array_task_are_cancelled(simulation: CoreSimulation) -> None:
    array = submit(simulation, 100, max_concurrent=1)
    (task,) = simulation.submit(after=after(array_task_id(array, 50)))
    simulation.cancel(array)
    assert simulation.state(task) is TaskState.WAITING
    simulation.exit_task(array_task_id(array, 1), Outcome.SIGNAL)
    assert simulation.state(task) is TaskState.CANCELLED


def test_dependencies_survive_leader_restart(simulation: CoreSimulation) -> None:
    first, second = simulation.submit(2)
    (after_success,) = simulation.submit(after=after(first))
    (after_failure,) = simulation.submit(after=after(second))
    simulation.crash(1)
    simulation.restart(1)
    simulation.run(30.0)
    simulation.exit_task(first)
    simulation.exit_task(second, Outcome.EXIT_NONZERO)
    assert (simulation.state(after_success), simulation.state(after_failure)) == (
        TaskState.RUNNING,
        TaskState.CANCELLED,
    )


def test_waiting_tasks_beyond_cache_size_are_evicted_from_memory_but_still_run() -> None:
    simulation = CoreSimulation().cluster(settings=SchedulerSettings(window=10), offer=offer(50))
    (first,) = simulation.submit()
    ids = simulation.submit(40, after=after(first))
    task_cache = simulation.scheduler.task_cache
    assert (len(task_cache), len(task_cache.tasks) <= 11) == (41, True)
    simulation.exit_task(first)
    assert {simulation.state(task_id) for task_id in ids} == {TaskState.RUNNING}


def test_dependencies_of_unfinished_task_are_not_purged() -> None:
    simulation = CoreSimulation().cluster(settings=SchedulerSettings(finished_age_max_s=60.0))
    (first,) = simulation.submit()
    array = submit(simulation, 2)
    simulation.exit_task(first)
    simulation.exit_task(array_task_id(array, 1))
    simulation.exit_task(array_task_id(array, 2))
    (report,) = simulation.submit(after=after(first, array))
    simulation.run(300.0)
    assert first in simulation.hosts[1].rows
    assert len(array_task_states(simulation)) == 2
    simulation.exit_task(report)
    simulation.run(300.0)
    assert not simulation.hosts[1].rows


@pytest.mark.parametrize("is_late", [False, True])
def test_on_failure_dependent_runs_after_any_outcome_but_success(simulation: CoreSimulation, is_late: bool) -> None:
    upstreams = good, bad, cancelled = simulation.submit(3)

    def submit_dependents() -> list[bytes]:
        return [
            simulation.submit(after=(Condition(it, allows_failure=True, allows_success=False),))[0] for it in upstreams
        ]

    dependents = [] if is_late else submit_dependents()
    simulation.exit_task(good)
    simulation.exit_task(bad, Outcome.EXIT_NONZERO)
    simulation.cancel(cancelled)
    simulation.exit_task(cancelled, Outcome.SIGNAL)
    dependents = dependents or submit_dependents()
    assert list(map(simulation.state, dependents)) == [TaskState.CANCELLED, TaskState.RUNNING, TaskState.RUNNING]
    assert simulation.record(dependents[0]).reason.endswith("succeeded, and this task waited for a failure")


# -- Skipped steps -----------------------------------------------------------------------------------------------------


def after_failure(task_id: bytes) -> tuple[Condition, ...]:
    return (Condition(task_id, allows_failure=True, allows_success=False),)


def submit_step(simulation: CoreSimulation, conditions: tuple[Condition, ...], is_array: bool = False) -> bytes:
    return simulation.submit_array(2, after=conditions) if is_array else simulation.submit(after=conditions)[0]


@pytest.mark.parametrize("is_array", [False, True])
@pytest.mark.parametrize("is_late", [False, True])
def test_step_skipped_because_nothing_failed_does_not_count_as_a_failure(
    simulation: CoreSimulation, is_array: bool, is_late: bool
) -> None:
    (first,) = simulation.submit()
    if is_late:
        simulation.exit_task(first)
    fallback = submit_step(simulation, after_failure(first), is_array)
    second_fallback = submit_step(simulation, after_failure(fallback))
    behind_fallback = submit_step(simulation, after(fallback), is_array)
    its_handler = submit_step(simulation, after_failure(behind_fallback))
    cleanup = submit_step(simulation, after(second_fallback, allows_failure=True))
    if not is_late:
        simulation.exit_task(first)
    assert {simulation.state(step) for step in (second_fallback, behind_fallback, its_handler)} == {TaskState.CANCELLED}
    assert simulation.record(second_fallback).reason.endswith("was skipped")
    assert simulation.state(cleanup) is TaskState.RUNNING


def test_tasks_of_a_skipped_array_are_skipped_too(simulation: CoreSimulation) -> None:
    (first,) = simulation.submit()
    array = submit_step(simulation, after_failure(first), is_array=True)
    step = submit_step(simulation, after(array_task_id(array, 2)))
    handler = submit_step(simulation, after_failure(step))
    simulation.exit_task(first)
    assert simulation.state(handler) is TaskState.CANCELLED


@pytest.mark.parametrize("cause", ["failure", "cancellation"])
def test_step_cancelled_by_a_real_failure_starts_its_error_handler(simulation: CoreSimulation, cause: str) -> None:
    (first,) = simulation.submit()
    second = submit_step(simulation, after(first))
    handler = submit_step(simulation, after_failure(second))
    if cause == "failure":
        simulation.exit_task(first, Outcome.EXIT_NONZERO)
    else:
        simulation.cancel(second)
    assert simulation.state(handler) is TaskState.RUNNING


# -- Delays ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_array", [False, True])
def test_delay_counts_from_when_the_dependencies_are_met_also_across_a_restart(
    simulation: CoreSimulation, is_array: bool
) -> None:
    (first,) = simulation.submit()
    options = {"after": after(first), "delay_s": 30.0}
    second = simulation.submit_array(2, **options) if is_array else simulation.submit(**options)[0]
    simulation.run(40.0)
    simulation.exit_task(first)
    simulation.run(10.0)
    simulation.kill(1)
    simulation.restart(1)
    simulation.run(19.0)
    assert (simulation.state(second), len(simulation.started)) == (TaskState.SCHEDULED, 1)
    simulation.run(2.0)
    assert len(simulation.started) == (3 if is_array else 2)


def test_deadline_still_counts_from_the_submission_during_a_delay(simulation: CoreSimulation) -> None:
    (first,) = simulation.submit()
    (second,) = simulation.submit(after=after(first), delay_s=10.0, deadline_utc=simulation.utc + 15.0)
    simulation.run(10.0)
    simulation.exit_task(first)
    simulation.run(6.0)
    assert simulation.state(second) is TaskState.EXPIRED
