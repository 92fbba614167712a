"""Schedules create exactly one task per scheduled time, even across leader changes."""

from itertools import pairwise

import msgspec
import pytest

from taskd.core import events as ev
from taskd.core.effects import Commit
from taskd.core.tasks.schedule import Schedule
from taskd.core.tasks.spec import decode_spec
from taskd.protocol.messages import Term
from taskd.scheduler.disk.metadata import MetadataTable
from taskd.scheduler.disk.outbox import Outbox
from tests.scheduler.schedulers import cluster
from tests.support.core_simulation import CoreSimulation

DAY_S = 86_400.0


@pytest.fixture
def simulation() -> CoreSimulation:
    return CoreSimulation()


def set_schedule(simulation: CoreSimulation, node_id: int = 1, **options: object) -> None:
    value = Schedule(int(simulation.utc), msgspec.Raw(b'{"argv":["true"]}'), **options)  # type: ignore[arg-type]
    simulation.request(
        lambda call: ev.MetadataChangeRequested(call, "schedule", "ana", "job", msgspec.json.encode(value)), node_id
    )


def remove_schedule(simulation: CoreSimulation) -> None:
    simulation.request(lambda call: ev.MetadataChangeRequested(call, "schedule", "ana", "job", b""))


def run_times(simulation: CoreSimulation, node_id: int = 1) -> list[float]:
    """Return the scheduled times of the runs stored on a node, decoded from their task IDs."""
    rows = simulation.hosts[node_id].rows
    runs = sorted(task_id for task_id, row in rows.items() if decode_spec(row.spec).name == "job")
    return [int.from_bytes(task_id[:6], "big") / 1000 for task_id in runs]


def metadata(simulation: CoreSimulation) -> MetadataTable:
    scheduler = simulation.hosts[1].node.scheduler
    assert scheduler is not None
    return scheduler.metadata


def schedule_events(simulation: CoreSimulation) -> list[tuple[str, str]]:
    return [(effect.kind, effect.detail) for _, effect in simulation.announced if effect.kind.startswith("schedule")]


def test_each_scheduled_time_creates_one_task_for_the_owner(simulation: CoreSimulation) -> None:
    cluster(simulation)
    set_schedule(simulation, every_s=10)
    since = int(simulation.utc)
    simulation.run(35.0)
    assert run_times(simulation) == run_times(simulation, 2) == [since + 10, since + 20, since + 30]
    assert {decode_spec(row.spec).owner for row in simulation.hosts[1].rows.values()} == {"ana"}


def test_next_leader_starts_scheduled_run_that_crashed_leader_did_not_commit(simulation: CoreSimulation) -> None:
    cluster(simulation)
    set_schedule(simulation, every_s=10)
    since = int(simulation.utc)
    simulation.run(9.0)
    simulation.holds_commits = True
    simulation.run(1.5)
    assert len(simulation.runs) == 1
    simulation.kill(1)
    simulation.holds_commits = False
    simulation.commit(2)
    simulation.run(25.0)
    assert run_times(simulation, 2) == [since + 10, since + 20, since + 30]


def test_leader_stepping_down_rolls_back_last_run_times_of_uncommitted_runs() -> None:
    outbox = Outbox()
    metadata = MetadataTable(outbox)
    outbox.start_term(Term(1, 1, 1))
    metadata.raise_watermark("ana", "job", 10.0, 0.0)
    assert len(outbox.release()) == 1  # This commit is now in flight.
    metadata.raise_watermark("ana", "job", 20.0, 0.0)
    metadata.raise_watermark("ana", "other", 20.0, 0.0)
    metadata.roll_back()
    outbox.resign()
    assert (metadata.watermark("ana", "job"), metadata.watermark("ana", "other")) == (10.0, 0.0)
    outbox.on_committed(1)
    written = [row.number for commit in outbox.release() if isinstance(commit, Commit) for row in commit.metadata]
    assert written in ([], [10.0])


def sleep_until_half_past_two(simulation: CoreSimulation) -> None:
    simulation.now += (8999.0 - simulation.utc) % DAY_S
    simulation.run(2.0)


@pytest.mark.parametrize(("missed", "between"), [("last", [3, 1]), ("none", [4])])
def test_missed_runs_after_downtime_follow_missed_policy(
    simulation: CoreSimulation, missed: str, between: list[int]
) -> None:
    cluster(simulation, schedulers=1)
    set_schedule(simulation, cron="30 2 * * *", missed=missed)
    sleep_until_half_past_two(simulation)
    assert len(run_times(simulation)) == 1
    simulation.crash(1)
    simulation.now += 3 * DAY_S + 3600.0
    simulation.restart(1)
    simulation.run(10.0)
    sleep_until_half_past_two(simulation)
    assert [round((after - before) / DAY_S) for before, after in pairwise(run_times(simulation))] == between


def test_resumed_schedule_skips_missed_runs_and_resets_last_run_time(simulation: CoreSimulation) -> None:
    cluster(simulation)
    set_schedule(simulation, every_s=10)
    simulation.run(15.0)
    set_schedule(simulation, every_s=10, paused=True)
    simulation.run(1000.0)
    assert len(run_times(simulation)) == 1
    # A leader whose clock is a year ahead records a run.
    set_schedule(simulation, every_s=10)
    simulation.hosts[1].node.handle(ev.ClockRead(simulation.utc_offset_s + 365 * DAY_S), simulation.now)
    simulation.run(1.0)
    simulation.hosts[1].node.handle(ev.ClockRead(simulation.utc_offset_s), simulation.now)
    simulation.run(100.0)
    assert len(run_times(simulation)) == 2
    set_schedule(simulation, every_s=10)
    simulation.run(10.0)
    assert len(run_times(simulation)) == 3


def test_run_is_retried_when_overloaded_and_skipped_when_invalid(simulation: CoreSimulation) -> None:
    cluster(simulation)
    set_schedule(simulation, every_s=100)
    simulation.run_rejection_reason = "full"
    simulation.run(135.0)
    assert [run.at_utc for run in simulation.runs] == [simulation.runs[0].at_utc] * 4
    assert stuck_reasons(simulation) == ["a run is due, but its tasks are not being accepted"]
    simulation.run_rejection_reason = ""
    simulation.run(10.0)
    assert (len(run_times(simulation)), stuck_reasons(simulation)) == (1, [])
    simulation.run_rejection_reason = "there is no such handler"
    simulation.run(100.0)
    assert schedule_events(simulation) == [("schedule.failed", "job of ana: there is no such handler")]
    assert [row.value for row in simulation.hosts[1].metadata.values()].count(b"there is no such handler") == 1
    assert stuck_reasons(simulation) == ["its last run failed to start: there is no such handler"]
    simulation.run_rejection_reason = ""
    simulation.run(100.0)
    assert (len(run_times(simulation)), stuck_reasons(simulation)) == (2, [])


def test_run_of_removed_schedule_is_rejected(simulation: CoreSimulation) -> None:
    cluster(simulation)
    set_schedule(simulation, every_s=10)
    simulation.run_rejection_reason = "full"
    simulation.run(12.0)
    remove_schedule(simulation)
    simulation.start_run(1, simulation.runs[0])
    simulation.run_rejection_reason = ""
    simulation.start_run(1, simulation.runs[0])
    simulation.settle()
    simulation.run(30.0)
    assert not run_times(simulation)


def stuck_reasons(simulation: CoreSimulation) -> list[str]:
    scheduler = simulation.hosts[1].node.scheduler
    assert scheduler is not None
    assert scheduler.leader is not None
    return [it.reason for it in scheduler.leader.schedules.stuck_schedules(simulation.utc)]


def test_schedule_is_stuck_if_paused_by_taskd_but_not_by_user(simulation: CoreSimulation) -> None:
    cluster(simulation)
    set_schedule(simulation, every_s=10)
    simulation.run(35.0)
    assert stuck_reasons(simulation) == []
    set_schedule(simulation, every_s=10, paused=True)
    assert stuck_reasons(simulation) == []
    set_schedule(simulation, every_s=10, paused=True, paused_reason="ana has left")
    assert stuck_reasons(simulation) == ["it was paused because ana has left"]
