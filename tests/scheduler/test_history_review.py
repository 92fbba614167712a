"""Retained tasks are kept for a year, up to a per-owner row quota."""

import pytest

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.history import HAS_FILES
from taskd.core.tasks.spec import Condition, FilesSpec, LeftoverFiles, Outcome, Report, ResultFiles
from taskd.scheduler.leader import history_review, purge
from tests.support.core_simulation import CoreSimulation

AGE_S = 100.0
YEAR_S = 1000.0
SLACK_S = 80.0  # Timestamping, reviews and purges all run periodically.
ROWS_MAX = 10
SETTINGS = SchedulerSettings(finished_age_max_s=AGE_S, history_age_max_s=YEAR_S, history_rows_max=ROWS_MAX)
RETURNED = Report(files=ResultFiles("0" * 64, 1, 1))
LEFTOVER = Report(leftover=LeftoverFiles(1, 1, 1, is_significant=False))


@pytest.fixture
def simulation() -> CoreSimulation:
    return CoreSimulation().cluster(settings=SETTINGS)


def finished_task(
    simulation: CoreSimulation, report: Report = RETURNED, took_s: float = 0.0, **options: object
) -> bytes:
    (task,) = simulation.submit(**options)
    simulation.exit_task(task, took_s=took_s, report=report)
    return task


def finished_sweep(simulation: CoreSimulation, count: int, last: Report = RETURNED, **options: object) -> set[bytes]:
    """Run an array to completion and return its ID and those of its tasks. Only the last task has a report."""
    array = simulation.submit_array(count, **options)
    array_tasks = [array_task_id(array, index) for index in range(1, count + 1)]
    for array_task in array_tasks:
        simulation.exit_task(array_task, report=last if array_task == array_tasks[-1] else None)
    return {array, *array_tasks}


def stored_ids(simulation: CoreSimulation, node_id: int = 1) -> set[bytes]:
    return set(simulation.hosts[node_id].rows)


def test_commands_with_files_or_a_minute_of_runtime_are_retained_for_a_year(simulation: CoreSimulation) -> None:
    retained = {
        finished_task(simulation),
        finished_task(simulation, LEFTOVER),
        finished_task(simulation, Report(), 60.0),
        *finished_sweep(simulation, 3, LEFTOVER),
    }
    finished_task(simulation, Report(), 59.0)
    finished_task(simulation, Report(), 600.0, type="http")
    finished_task(simulation, took_s=600.0, is_from_schedule=True)
    finished_sweep(simulation, 2, Report())
    finished_sweep(simulation, 2, is_from_schedule=True)
    simulation.run(AGE_S + SLACK_S)
    assert stored_ids(simulation) == retained
    simulation.run(YEAR_S - AGE_S - SLACK_S)
    assert stored_ids(simulation) == retained
    simulation.run(AGE_S + SLACK_S)
    assert stored_ids(simulation) == set()


def test_newer_task_without_files_is_retained_if_older_task_of_same_name_has_files(simulation: CoreSimulation) -> None:
    both = {
        finished_task(simulation, report, name="model", files=FilesSpec(fetch=("out",)))
        for report in (RETURNED, Report())
    }
    simulation.run(3 * AGE_S)
    assert stored_ids(simulation) == both


def test_forward_clock_jump_does_not_shorten_retention(simulation: CoreSimulation) -> None:
    task = finished_task(simulation)
    simulation.post(1, ev.ClockRead(simulation.utc_offset_s + 1000 * YEAR_S))
    simulation.run(YEAR_S)
    assert stored_ids(simulation) == {task}


def test_per_owner_history_quota_retains_newest_tasks_and_only_whole_sweeps(simulation: CoreSimulation) -> None:
    bobs_task = finished_task(simulation, owner="bob")
    finished_task(simulation)
    single = finished_task(simulation)
    finished_sweep(simulation, 3)
    newest = finished_sweep(simulation, ROWS_MAX - 2)
    finished_sweep(simulation, ROWS_MAX)  # Exceeds the quota by itself, so it displaces nothing.
    everything = stored_ids(simulation)
    simulation.run(AGE_S)
    assert stored_ids(simulation) == everything
    simulation.run(AGE_S + SLACK_S)
    assert stored_ids(simulation) == {bobs_task, single, *newest}


@pytest.mark.parametrize("sweeps_in_a_step", [1, 2, 3])
def test_set_of_retained_sweeps_does_not_depend_on_scan_batch_size(
    simulation: CoreSimulation, monkeypatch: pytest.MonkeyPatch, sweeps_in_a_step: int
) -> None:
    monkeypatch.setattr(history_review, "BATCH_ROWS", sweeps_in_a_step)
    monkeypatch.setattr(purge, "ARRAYS_MAX", sweeps_in_a_step)
    retained = []
    for _ in range(5):
        retained.append(finished_sweep(simulation, 2))
        finished_sweep(simulation, 2, Report())
    simulation.run(2 * AGE_S + SLACK_S)
    assert stored_ids(simulation) == set().union(*retained[-3:]), "three sweeps of three rows fit into ROWS_MAX"


def test_tasks_submitted_with_worker_key_count_against_named_owners_history_quota(simulation: CoreSimulation) -> None:
    """A known limitation: see docs/explanation/security.md."""
    finished_task(simulation, owner="bob", origin="scheduler")
    submitted_as_bob = finished_sweep(simulation, ROWS_MAX - 1, owner="bob", origin="worker")
    simulation.run(2 * AGE_S + SLACK_S)
    assert stored_ids(simulation) == submitted_as_bob


def test_tasks_without_files_do_not_evict_task_with_files_from_history(simulation: CoreSimulation) -> None:
    with_files = finished_task(simulation)
    long = [finished_task(simulation, Report(), 60.0) for _ in range(ROWS_MAX)]
    simulation.run(2 * AGE_S + SLACK_S)
    assert stored_ids(simulation) == {with_files, *long[1:]}


def test_unstarted_tasks_of_cancelled_sweep_do_not_count_against_history_quota(simulation: CoreSimulation) -> None:
    array = simulation.submit_array(1000, max_concurrent=1)
    simulation.exit_task(array_task_id(array, 1), report=RETURNED)
    simulation.cancel(array)
    simulation.exit_task(array_task_id(array, 2), Outcome.SIGNAL)
    simulation.run(4 * AGE_S)
    assert array_task_id(array, 1) in stored_ids(simulation)


def test_retry_of_old_task_is_linked_and_retained(simulation: CoreSimulation) -> None:
    task = finished_task(simulation)
    simulation.run(3 * AGE_S)
    retry = finished_task(simulation, Report(), retry_of=task)
    simulation.run(3 * AGE_S)
    assert (stored_ids(simulation), simulation.hosts[1].rows[task].retried_as) == ({task, retry}, retry)


def test_retained_retry_keeps_original_sweep_until_both_expire(simulation: CoreSimulation) -> None:
    first = finished_sweep(simulation, 3, Report())
    retry = finished_sweep(simulation, 1, retry_of=min(first))
    simulation.run(YEAR_S)
    assert stored_ids(simulation) == first | retry
    simulation.run(AGE_S + SLACK_S)
    assert stored_ids(simulation) == set()


def test_history_is_scanned_once_a_day(monkeypatch: pytest.MonkeyPatch) -> None:
    simulation = CoreSimulation().cluster()
    reads: list[fx.Read] = []
    read = simulation.hosts[1].read
    monkeypatch.setattr(simulation.hosts[1], "read", lambda effect: reads.append(effect) or read(effect))
    for _ in range(48):
        simulation.leap(3600.0)
    assert sum(isinstance(it, fx.ReadRetained) and it.notability == HAS_FILES for it in reads) == 2
    assert sum(isinstance(it, fx.ReadExpired) and not it.after for it in reads) == 2


# -- Failed calls ------------------------------------------------------------------------------------------------------


def failed_call(simulation: CoreSimulation, outcome: Outcome = Outcome.EXCEPTION, **options: object) -> bytes:
    (call,) = simulation.submit(1, "http", **options)
    simulation.exit_task(call, outcome)
    return call


def test_failed_calls_and_the_steps_that_they_cancelled_are_retained_for_a_year(simulation: CoreSimulation) -> None:
    (first,) = simulation.submit(1, "http")
    (second,) = simulation.submit(after=(Condition(first),))
    simulation.exit_task(first, Outcome.EXCEPTION)
    (third,) = simulation.submit(1, "http", after=(Condition(second),))
    (expired,) = simulation.submit(1, "unknown", deadline_utc=simulation.utc + 1)
    retained = {first, second, third, expired, failed_call(simulation, Outcome.TIMEOUT)}
    array = simulation.submit_array(2, type="http")
    for index, outcome in enumerate((Outcome.EXCEPTION, Outcome.OK), 1):
        simulation.exit_task(array_task_id(array, index), outcome)
    retained |= {array, array_task_id(array, 1), array_task_id(array, 2)}

    succeeded = failed_call(simulation, Outcome.OK)
    simulation.submit(1, "http", after=(Condition(succeeded, allows_failure=True, allows_success=False),))
    failed_call(simulation, is_from_schedule=True)
    simulation.cancel(*simulation.submit(1, "unknown"))
    (command,) = simulation.submit()
    simulation.submit(1, "http", after=(Condition(command),))
    simulation.exit_task(command, Outcome.EXIT_NONZERO)
    simulation.run(YEAR_S - SLACK_S)
    assert stored_ids(simulation) == retained
    simulation.run(AGE_S + 3 * SLACK_S)
    assert stored_ids(simulation) == set()


def test_retried_call_is_retained_only_through_a_retry_that_failed(simulation: CoreSimulation) -> None:
    fixed, broken = failed_call(simulation), failed_call(simulation)
    failed_call(simulation, Outcome.OK, retry_of=fixed)
    failed_again = failed_call(simulation, retry_of=broken)
    simulation.run(AGE_S + 2 * SLACK_S)
    assert stored_ids(simulation) == {failed_again}


@pytest.mark.parametrize("retried", [1, 2])
def test_sweep_of_calls_is_retained_until_all_its_failures_are_fixed(simulation: CoreSimulation, retried: int) -> None:
    array = simulation.submit_array(2, type="http")
    for index in (1, 2):
        simulation.exit_task(array_task_id(array, index), Outcome.EXCEPTION)
    simulation.work = lambda launch: Outcome.OK
    simulation.submit_array(retried, type="http", retry_of=array)
    simulation.run(2 * AGE_S + 3 * SLACK_S)
    assert (array in stored_ids(simulation)) == (retried == 1)


def test_failed_calls_go_first_when_their_owner_reaches_the_cap(simulation: CoreSimulation) -> None:
    commands = {finished_task(simulation, Report(), 60.0) for _ in range(ROWS_MAX - 2)}
    calls = [failed_call(simulation) for _ in range(5)]
    simulation.run(2 * AGE_S + 3 * SLACK_S)
    assert stored_ids(simulation) == commands | set(calls[-2:])
