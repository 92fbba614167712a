"""Schedules create exactly one task per scheduled time, even across leader changes."""

from __future__ import annotations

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
from tests.support.core_world import World

DAY_S = 86_400.0


@pytest.fixture
def world() -> World:
    return World()


def schedule(world: World, node_id: int = 1, **options: object) -> None:
    value = Schedule(int(world.utc), msgspec.Raw(b'{"argv":["true"]}'), **options)  # type: ignore[arg-type]
    world.ask(
        lambda call: ev.MetadataChangeRequested(call, "schedule", "ana", "job", msgspec.json.encode(value)), node_id
    )


def remove(world: World) -> None:
    world.ask(lambda call: ev.MetadataChangeRequested(call, "schedule", "ana", "job", b""))


def moments(world: World, node_id: int = 1) -> list[float]:
    """Return the scheduled times of the runs stored on a node, decoded from their task IDs."""
    rows = world.hosts[node_id].rows
    runs = sorted(task_id for task_id, row in rows.items() if decode_spec(row.spec).name == "job")
    return [int.from_bytes(task_id[:6], "big") / 1000 for task_id in runs]


def metadata(world: World) -> MetadataTable:
    scheduler = world.hosts[1].node.scheduler
    assert scheduler is not None
    return scheduler.metadata


def left_out(world: World) -> list[tuple[str, str]]:
    return [(effect.kind, effect.detail) for _, effect in world.announced if effect.kind.startswith("schedule")]


def test_each_moment_makes_one_task_of_its_owner(world: World) -> None:
    cluster(world)
    schedule(world, every_s=10)
    since = int(world.utc)
    world.run(35.0)
    assert moments(world) == moments(world, 2) == [since + 10, since + 20, since + 30]
    assert {decode_spec(row.spec).owner for row in world.hosts[1].rows.values()} == {"ana"}


def test_a_leader_that_dies_before_the_commit_leaves_the_run_to_the_next_one(world: World) -> None:
    cluster(world)
    schedule(world, every_s=10)
    since = int(world.utc)
    world.run(9.0)
    world.holds_commits = True
    world.run(1.5)
    assert len(world.runs) == 1
    world.kill(1)
    world.holds_commits = False
    world.commit(2)
    world.run(25.0)
    assert moments(world, 2) == [since + 10, since + 20, since + 30]


def test_a_leader_that_steps_down_resets_the_watermarks_of_dropped_runs() -> None:
    outbox = Outbox()
    metadata = MetadataTable(outbox)
    outbox.begin_term(Term(1, 1, 1))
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


def sleep_until_half_past_two(world: World) -> None:
    world.now += (8999.0 - world.utc) % DAY_S
    world.run(2.0)


@pytest.mark.parametrize(("missed", "between"), [("last", [3, 1]), ("none", [4])])
def test_three_days_of_downtime_are_followed_by_one_run_or_none(world: World, missed: str, between: list[int]) -> None:
    cluster(world, schedulers=1)
    schedule(world, cron="30 2 * * *", missed=missed)
    sleep_until_half_past_two(world)
    assert len(moments(world)) == 1
    world.crash(1)
    world.now += 3 * DAY_S + 3600.0
    world.restart(1)
    world.run(10.0)
    sleep_until_half_past_two(world)
    assert [round((after - before) / DAY_S) for before, after in pairwise(moments(world))] == between


def test_after_a_pause_only_new_moments_count_and_watermarks_restart(world: World) -> None:
    cluster(world)
    schedule(world, every_s=10)
    world.run(15.0)
    schedule(world, every_s=10, paused=True)
    world.run(1000.0)
    assert len(moments(world)) == 1
    # A leader whose clock is a year ahead records a run.
    schedule(world, every_s=10)
    world.hosts[1].node.handle(ev.ClockRead(world.utc_offset_s + 365 * DAY_S), world.now)
    world.run(1.0)
    world.hosts[1].node.handle(ev.ClockRead(world.utc_offset_s), world.now)
    world.run(100.0)
    assert len(moments(world)) == 2
    schedule(world, every_s=10)
    world.run(10.0)
    assert len(moments(world)) == 3


def test_a_full_cluster_is_asked_again_and_an_invalid_run_is_left_out(world: World) -> None:
    cluster(world)
    schedule(world, every_s=100)
    world.refuses_runs = "full"
    world.run(135.0)
    assert [run.at_utc for run in world.runs] == [world.runs[0].at_utc] * 4
    assert stuck(world) == ["a run is due, but its tasks are not being accepted"]
    world.refuses_runs = ""
    world.run(10.0)
    assert (len(moments(world)), stuck(world)) == (1, [])
    world.refuses_runs = "there is no such handler"
    world.run(100.0)
    assert left_out(world) == [("schedule.failed", "job of ana: there is no such handler")]
    assert [row.value for row in world.hosts[1].metadata.values()].count(b"there is no such handler") == 1
    assert stuck(world) == ["its last run failed to start: there is no such handler"]
    world.refuses_runs = ""
    world.run(100.0)
    assert (len(moments(world)), stuck(world)) == (2, [])


def test_a_run_that_comes_after_its_schedule_was_removed_is_refused(world: World) -> None:
    cluster(world)
    schedule(world, every_s=10)
    world.refuses_runs = "full"
    world.run(12.0)
    remove(world)
    world.start_run(1, world.runs[0])
    world.refuses_runs = ""
    world.start_run(1, world.runs[0])
    world.settle()
    world.run(30.0)
    assert not moments(world)


def stuck(world: World) -> list[str]:
    scheduler = world.hosts[1].node.scheduler
    assert scheduler is not None
    assert scheduler.leader is not None
    return [it.reason for it in scheduler.leader.schedules.stuck_schedules(world.utc)]


def test_a_schedule_is_stuck_if_taskd_has_paused_it_but_not_if_a_user_has(world: World) -> None:
    cluster(world)
    schedule(world, every_s=10)
    world.run(35.0)
    assert stuck(world) == []
    schedule(world, every_s=10, paused=True)
    assert stuck(world) == []
    schedule(world, every_s=10, paused=True, paused_reason="ana has left")
    assert stuck(world) == ["it was paused because ana has left"]
