"""Retained tasks are kept for a year, up to a per-owner row quota."""

from __future__ import annotations

import pytest

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.history import HAS_FILES
from taskd.core.tasks.spec import FilesSpec, LeftoverFiles, Outcome, Report, ReturnedFiles
from taskd.scheduler.leader import history_review, purge
from tests.support.core_world import World

AGE_S = 100.0
YEAR_S = 1000.0
LATE_S = 80.0  # Timestamping, reviews and purges all run periodically.
ROWS_MAX = 10
SETTINGS = SchedulerSettings(finished_age_max_s=AGE_S, history_age_max_s=YEAR_S, history_rows_max=ROWS_MAX)
RETURNED = Report(files=ReturnedFiles("0" * 64, 1, 1))
LEFT = Report(leftover=LeftoverFiles(1, 1, 1, is_significant=False))


@pytest.fixture
def world() -> World:
    return World().cluster(settings=SETTINGS)


def finished(world: World, report: Report = RETURNED, took_s: float = 0.0, **options: object) -> bytes:
    (task,) = world.submit(**options)
    world.end(task, took_s=took_s, report=report)
    return task


def finished_sweep(world: World, count: int, last: Report = RETURNED, **options: object) -> set[bytes]:
    """Run an array to completion and return its ID and those of its tasks. Only the last task has a report."""
    array = world.submit_array(count, **options)
    entries = [array_task_id(array, number) for number in range(1, count + 1)]
    for entry in entries:
        world.end(entry, report=last if entry == entries[-1] else None)
    return {array, *entries}


def listed(world: World, node_id: int = 1) -> set[bytes]:
    return set(world.hosts[node_id].rows)


def test_commands_with_files_or_a_minute_of_work_stay_for_a_year(world: World) -> None:
    notable = {finished(world), finished(world, LEFT), finished(world, Report(), 60.0), *finished_sweep(world, 3, LEFT)}
    finished(world, Report(), 59.0)
    finished(world, Report(), 600.0, type="http")
    finished(world, took_s=600.0, is_from_schedule=True)
    finished_sweep(world, 2, Report())
    finished_sweep(world, 2, is_from_schedule=True)
    world.run(AGE_S + LATE_S)
    assert listed(world) == notable
    world.run(YEAR_S - AGE_S - LATE_S)
    assert listed(world) == notable
    world.run(AGE_S + LATE_S)
    assert listed(world) == set()


def test_a_name_does_not_fall_back_on_an_older_result(world: World) -> None:
    both = {finished(world, report, name="model", files=FilesSpec(fetch=("out",))) for report in (RETURNED, Report())}
    world.run(3 * AGE_S)
    assert listed(world) == both


def test_a_clock_that_is_years_ahead_does_not_shorten_the_year(world: World) -> None:
    task = finished(world)
    world.post(1, ev.ClockRead(world.utc_offset_s + 1000 * YEAR_S))
    world.run(YEAR_S)
    assert listed(world) == {task}


def test_each_owner_keeps_the_newest_rows_and_only_whole_sweeps(world: World) -> None:
    of_bob = finished(world, owner="bob")
    finished(world)
    single = finished(world)
    finished_sweep(world, 3)
    newest = finished_sweep(world, ROWS_MAX - 2)
    finished_sweep(world, ROWS_MAX)  # Exceeds the quota by itself, so it displaces nothing.
    everything = listed(world)
    world.run(AGE_S)
    assert listed(world) == everything
    world.run(AGE_S + LATE_S)
    assert listed(world) == {of_bob, single, *newest}


@pytest.mark.parametrize("sweeps_in_a_step", [1, 2, 3])
def test_the_same_sweeps_stay_if_they_are_judged_in_several_steps(
    world: World, monkeypatch: pytest.MonkeyPatch, sweeps_in_a_step: int
) -> None:
    monkeypatch.setattr(history_review, "BATCH_ROWS", sweeps_in_a_step)
    monkeypatch.setattr(purge, "ARRAYS_MAX", sweeps_in_a_step)
    notable = []
    for _ in range(5):
        notable.append(finished_sweep(world, 2))
        finished_sweep(world, 2, Report())
    world.run(2 * AGE_S + LATE_S)
    assert listed(world) == set().union(*notable[-3:]), "three sweeps of three rows fit into ROWS_MAX"


def test_tasks_from_a_worker_key_share_the_count_of_their_owner(world: World) -> None:
    """A known limitation: see docs/explanation/security.md."""
    finished(world, owner="bob", origin="scheduler")
    in_his_name = finished_sweep(world, ROWS_MAX - 1, owner="bob", origin="worker")
    world.run(2 * AGE_S + LATE_S)
    assert listed(world) == in_his_name


def test_tasks_without_files_do_not_displace_a_result(world: World) -> None:
    with_files = finished(world)
    long = [finished(world, Report(), 60.0) for _ in range(ROWS_MAX)]
    world.run(2 * AGE_S + LATE_S)
    assert listed(world) == {with_files, *long[1:]}


def test_a_cancelled_sweep_counts_with_the_rows_that_it_has(world: World) -> None:
    array = world.submit_array(1000, max_concurrent=1)
    world.end(array_task_id(array, 1), report=RETURNED)
    world.cancel(array)
    world.end(array_task_id(array, 2), Outcome.SIGNAL)
    world.run(4 * AGE_S)
    assert array_task_id(array, 1) in listed(world)


def test_an_old_task_records_its_retry_which_stays_too(world: World) -> None:
    task = finished(world)
    world.run(3 * AGE_S)
    retry = finished(world, Report(), retry_of=task)
    world.run(3 * AGE_S)
    assert (listed(world), world.hosts[1].rows[task].retried_as) == ({task, retry}, retry)


def test_a_notable_retry_keeps_its_whole_sweep_and_goes_with_it(world: World) -> None:
    first = finished_sweep(world, 3, Report())
    retry = finished_sweep(world, 1, retry_of=min(first))
    world.run(YEAR_S)
    assert listed(world) == first | retry
    world.run(AGE_S + LATE_S)
    assert listed(world) == set()


def test_the_history_is_read_once_a_day(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World().cluster()
    reads: list[fx.Read] = []
    read = world.hosts[1].read
    monkeypatch.setattr(world.hosts[1], "read", lambda effect: reads.append(effect) or read(effect))
    for _ in range(48):
        world.leap(3600.0)
    assert sum(isinstance(it, fx.ReadRetained) and it.notability == HAS_FILES for it in reads) == 2
    assert sum(isinstance(it, fx.ReadExpired) and not it.after for it in reads) == 2
