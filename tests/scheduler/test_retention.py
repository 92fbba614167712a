"""Finished tasks are deleted only once they are old by both the wall clock and accumulated leader uptime."""

from __future__ import annotations

import pytest

from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import Outcome, encode
from taskd.protocol import messages as msg
from taskd.scheduler.disk import ages
from taskd.scheduler.disk.ages import Stamp, Stamps
from taskd.scheduler.leader import retention
from tests.support.core_world import World

AGE_S = 100.0
LATE_S = 35.0  # One scan for old tasks stamps a task, and a later full scan deletes it.
YEAR_S = 365 * 86_400.0
SETTINGS = SchedulerSettings(finished_age_max_s=AGE_S)


@pytest.fixture
def world() -> World:
    """A leader, a standby, and a worker whose tasks succeed immediately."""
    world = World().cluster(settings=SETTINGS)
    world.add(2, "scheduler", settings=SETTINGS)
    world.work = lambda begin: Outcome.OK
    world.run(2.0)
    return world


def set_clocks(world: World, by_s: float) -> None:
    world.utc_offset_s += by_s
    for node_id in world.hosts:
        world.post(node_id, ev.ClockRead(world.utc_offset_s))
    world.settle()


def holders(world: World, task: bytes) -> list[int]:
    return [node_id for node_id in (1, 2) if task in world.hosts[node_id].rows]


def test_a_clock_that_jumps_ahead_deletes_nothing_early(world: World) -> None:
    (task,) = world.submit()
    set_clocks(world, YEAR_S)
    world.run(AGE_S - 1)
    assert holders(world, task) == [1, 2]
    world.run(LATE_S)
    assert holders(world, task) == []


def test_a_task_that_ended_by_a_clock_that_was_behind_is_not_deleted_early(world: World) -> None:
    world.run(2 * AGE_S)
    set_clocks(world, -YEAR_S)
    (task,) = world.submit()
    set_clocks(world, YEAR_S)
    world.run(AGE_S - 1)
    assert holders(world, task) == [1, 2]
    world.run(LATE_S)
    assert holders(world, task) == []


def test_a_task_stays_while_the_clock_says_that_it_is_young(world: World) -> None:
    (task,) = world.submit()
    set_clocks(world, -YEAR_S)
    world.run(2 * AGE_S)
    assert holders(world, task) == [1, 2]
    set_clocks(world, YEAR_S)
    world.run(LATE_S)
    assert holders(world, task) == []


def test_the_next_leader_continues_the_count(world: World) -> None:
    (task,) = world.submit()
    set_clocks(world, YEAR_S)
    world.run(AGE_S / 2)
    world.crash(1)
    world.run(AGE_S / 2 - 1)
    assert task in world.hosts[2].rows
    world.run(LATE_S + 10)
    assert task not in world.hosts[2].rows


def test_a_greater_count_that_comes_by_a_merge_makes_no_task_older(world: World) -> None:
    """The leader started on an empty disk, so its uptime counter was far behind when the task finished."""
    world.run(5 * AGE_S)
    world.crash(1)
    world.crash(2)
    world.wipe(1)
    world.run(30.0)
    (task,) = world.submit()
    set_clocks(world, YEAR_S)
    world.run(15.0)
    world.restart(2)
    world.run(AGE_S - 16)
    assert holders(world, task) == [1, 2]
    world.run(2 * LATE_S + 16)
    assert holders(world, task) == []


def test_tasks_of_a_database_without_a_count_are_kept_for_the_whole_time_again(world: World) -> None:
    (task,) = world.submit()
    for node_id in (1, 2):
        world.crash(node_id)
        world.hosts[node_id].metadata.clear()
    world.run(YEAR_S)
    world.restart(1)
    world.run(AGE_S)
    assert task in world.hosts[1].rows
    world.run(LATE_S)
    assert task not in world.hosts[1].rows


def test_a_retry_is_recorded_although_the_clock_says_that_its_task_is_old(world: World) -> None:
    (task,) = world.submit()
    set_clocks(world, YEAR_S)
    (retry,) = world.submit(retry_of=task)
    assert world.hosts[1].rows[task].retried_as == retry


def test_a_clock_that_jumps_ahead_does_not_end_the_wait_for_a_scheduler(world: World) -> None:
    """Otherwise the results of attempts known only to that scheduler would be acknowledged and dropped."""
    world.crash(2)
    set_clocks(world, YEAR_S)
    world.run(AGE_S)
    assert [row.node_id for row in world.scheduler.leader.standbys.unsynced_schedulers(world.now)] == [2]


def test_the_stamps_stay_few(world: World) -> None:
    world.run(20 * AGE_S)
    assert len(world.scheduler.ages.stamps.commits) <= 2 * AGE_S / SETTINGS.purge_wait_s  # A review has two steps.


def test_tasks_of_terms_without_stamps_are_deleted_too(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ages, "TERMS_MAX", 2)
    world.crash(2)
    (task,) = world.submit()
    for _ in range(4):
        world.crash(1)
        world.restart(1)
        world.run(2.0)
    set_clocks(world, YEAR_S)
    world.run(AGE_S - 10)
    assert task in world.hosts[1].rows
    world.run(LATE_S + 10)
    assert task not in world.hosts[1].rows


def test_the_largest_watermark_fits_into_a_row_of_metadata() -> None:
    largest = (1 << 63) - 1
    stamp = Stamp(1.0, msg.CommitId(msg.Term((1 << 48) - 1, largest, largest), largest))
    schedulers = {largest - number: (1.0, 1.0) for number in range(1000)}
    assert len(encode(Stamps((stamp,) * retention.STAMPS_MAX, schedulers))) <= msg.METADATA_BYTES_MAX
