"""Finished tasks are deleted only once they are old by both the wall clock and accumulated leader uptime."""

import pytest

from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import Outcome, encode
from taskd.protocol import messages as msg
from taskd.scheduler.disk import ages
from taskd.scheduler.disk.ages import Stamp, Stamps
from taskd.scheduler.leader import retention
from tests.support.core_simulation import CoreSimulation

AGE_S = 100.0
SLACK_S = 35.0  # One scan for old tasks stamps a task, and a later full scan deletes it.
YEAR_S = 365 * 86_400.0
SETTINGS = SchedulerSettings(finished_age_max_s=AGE_S)


@pytest.fixture
def simulation() -> CoreSimulation:
    """A leader, a standby, and a worker whose tasks succeed immediately."""
    simulation = CoreSimulation().cluster(settings=SETTINGS)
    simulation.add(2, "scheduler", settings=SETTINGS)
    simulation.work = lambda launch_request: Outcome.OK
    simulation.run(2.0)
    return simulation


def shift_clocks(simulation: CoreSimulation, by_s: float) -> None:
    simulation.utc_offset_s += by_s
    for node_id in simulation.hosts:
        simulation.post(node_id, ev.ClockRead(simulation.utc_offset_s))
    simulation.settle()


def schedulers_storing(simulation: CoreSimulation, task: bytes) -> list[int]:
    return [node_id for node_id in (1, 2) if task in simulation.hosts[node_id].rows]


def test_forward_clock_jump_deletes_nothing_early(simulation: CoreSimulation) -> None:
    (task,) = simulation.submit()
    shift_clocks(simulation, YEAR_S)
    simulation.run(AGE_S - 1)
    assert schedulers_storing(simulation, task) == [1, 2]
    simulation.run(SLACK_S)
    assert schedulers_storing(simulation, task) == []


def test_task_finished_under_slow_clock_is_not_deleted_early(simulation: CoreSimulation) -> None:
    simulation.run(2 * AGE_S)
    shift_clocks(simulation, -YEAR_S)
    (task,) = simulation.submit()
    shift_clocks(simulation, YEAR_S)
    simulation.run(AGE_S - 1)
    assert schedulers_storing(simulation, task) == [1, 2]
    simulation.run(SLACK_S)
    assert schedulers_storing(simulation, task) == []


def test_task_is_kept_while_young_by_wall_clock(simulation: CoreSimulation) -> None:
    (task,) = simulation.submit()
    shift_clocks(simulation, -YEAR_S)
    simulation.run(2 * AGE_S)
    assert schedulers_storing(simulation, task) == [1, 2]
    shift_clocks(simulation, YEAR_S)
    simulation.run(SLACK_S)
    assert schedulers_storing(simulation, task) == []


def test_retention_period_keeps_counting_across_failover(simulation: CoreSimulation) -> None:
    (task,) = simulation.submit()
    shift_clocks(simulation, YEAR_S)
    simulation.run(AGE_S / 2)
    simulation.crash(1)
    simulation.run(AGE_S / 2 - 1)
    assert task in simulation.hosts[2].rows
    simulation.run(SLACK_S + 10)
    assert task not in simulation.hosts[2].rows


def test_merging_higher_leader_uptime_counter_does_not_delete_tasks_early(simulation: CoreSimulation) -> None:
    """The leader started on an empty disk, so its uptime counter was far behind when the task finished."""
    simulation.run(5 * AGE_S)
    simulation.crash(1)
    simulation.crash(2)
    simulation.wipe(1)
    simulation.run(30.0)
    (task,) = simulation.submit()
    shift_clocks(simulation, YEAR_S)
    simulation.run(15.0)
    simulation.restart(2)
    simulation.run(AGE_S - 16)
    assert schedulers_storing(simulation, task) == [1, 2]
    simulation.run(2 * SLACK_S + 16)
    assert schedulers_storing(simulation, task) == []


def test_retention_period_restarts_if_stored_leader_uptime_counter_is_missing(simulation: CoreSimulation) -> None:
    (task,) = simulation.submit()
    for node_id in (1, 2):
        simulation.crash(node_id)
        simulation.hosts[node_id].metadata.clear()
    simulation.run(YEAR_S)
    simulation.restart(1)
    simulation.run(AGE_S)
    assert task in simulation.hosts[1].rows
    simulation.run(SLACK_S)
    assert task not in simulation.hosts[1].rows


def test_retry_is_linked_to_original_task_even_if_it_is_expired_by_wall_clock(simulation: CoreSimulation) -> None:
    (task,) = simulation.submit()
    shift_clocks(simulation, YEAR_S)
    (retry,) = simulation.submit(retry_of=task)
    assert simulation.hosts[1].rows[task].retried_as == retry


def test_forward_clock_jump_does_not_expire_absent_scheduler(simulation: CoreSimulation) -> None:
    """Otherwise the results of attempts known only to that scheduler would be acknowledged and dropped."""
    simulation.crash(2)
    shift_clocks(simulation, YEAR_S)
    simulation.run(AGE_S)
    assert [row.node_id for row in simulation.scheduler.leader.standbys.unsynced_schedulers(simulation.now)] == [2]


def test_number_of_stored_commit_timestamps_is_bounded(simulation: CoreSimulation) -> None:
    simulation.run(20 * AGE_S)
    assert len(simulation.scheduler.ages.stamps.commits) <= 2 * AGE_S / SETTINGS.purge_wait_s  # A review has two steps.


def test_tasks_from_leader_terms_with_no_stored_timestamps_are_eventually_deleted(
    simulation: CoreSimulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ages, "TERMS_MAX", 2)
    simulation.crash(2)
    (task,) = simulation.submit()
    for _ in range(4):
        simulation.crash(1)
        simulation.restart(1)
        simulation.run(2.0)
    shift_clocks(simulation, YEAR_S)
    simulation.run(AGE_S - 10)
    assert task in simulation.hosts[1].rows
    simulation.run(SLACK_S + 10)
    assert task not in simulation.hosts[1].rows


def test_largest_possible_purge_watermark_fits_in_metadata_row() -> None:
    largest = (1 << 63) - 1
    stamp = Stamp(1.0, msg.CommitId(msg.Term((1 << 48) - 1, largest, largest), largest))
    schedulers = {largest - number: (1.0, 1.0) for number in range(1000)}
    assert len(encode(Stamps((stamp,) * retention.STAMPS_MAX, schedulers))) <= msg.METADATA_BYTES_MAX
