"""Rare interleavings between two schedulers in which a bug would delete or skip a row."""

from __future__ import annotations

import pytest

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import TaskState
from tests.scheduler.schedulers import cluster, submit
from tests.support.core_world import World

AGE_S = 100.0


def two_schedulers() -> World:
    """Scheduler 1 leads, and scheduler 2 is in sync. Tasks stay queued, because there is no worker."""
    settings = SchedulerSettings(finished_age_max_s=AGE_S)
    world = World().cluster(workers=0, settings=settings)
    world.add(2, "scheduler", settings=settings)
    world.run(2.0)
    return world


def test_a_standby_that_has_missed_a_commit_catches_up() -> None:
    world = two_schedulers()
    world.links.remove((1, 2))  # Drop messages without either side noticing.
    missed = world.submit()
    world.links.add((1, 2))
    later = world.submit()
    world.run(1.0)
    assert sorted(world.hosts[2].rows) == missed + later


def test_a_queue_that_was_set_up_anew_beats_a_later_change_of_its_old_settings() -> None:
    world = two_schedulers()
    world.set_queue("gpu", b'{"at_once":1}')
    world.cut(1, 2)
    world.run(30.0)
    world.set_queue("gpu", b"")
    world.set_queue("gpu", b'{"at_once":2}')
    world.ask(lambda call: ev.MetadataChangeRequested(call, "queue", "", "gpu", b'{"at_once":3}'), node_id=2)
    world.connect(1, 2)
    world.run(30.0)
    for host in world.hosts.values():
        assert host.metadata["queue", "", "gpu"].value == b'{"at_once":2}'


def about_to_follow_a_purge() -> tuple[World, bytes, ev.Event]:
    """Build a cluster where leader 2 is merging with scheduler 1, which has purged a task.

    Also return that task's ID and the result of reading its row, which has not been delivered to the leader yet.
    """
    world = two_schedulers()
    (task,) = world.submit()
    world.cut(1, 2)
    world.cancel(task)
    world.run(2 * AGE_S)
    assert task not in world.hosts[1].rows
    world.crash(1)
    world.holds_reads = True
    world.restart(1)
    while not isinstance(world.held_reads[0][1], fx.ReadRows):
        world.read()
        world.settle()
    world.holds_reads = False
    _, read = world.held_reads.pop()
    return world, task, world.hosts[2].read(read)


def test_a_merge_does_not_purge_a_task_that_has_started_while_its_row_was_read() -> None:
    world, task, rows_read = about_to_follow_a_purge()
    world.add(11, "worker")
    assert world.where(task) == [11]
    world.post(2, rows_read)
    world.run(1.0)
    assert world.hosts[2].rows[task].state == TaskState.RUNNING
    assert world.hosts[1].rows == world.hosts[2].rows


def test_an_interrupted_merge_purges_nothing_until_the_sender_is_back() -> None:
    world, task, rows_read = about_to_follow_a_purge()
    world.crash(1)
    world.post(2, rows_read)
    world.settle()
    assert task in world.hosts[2].rows
    world.restart(1)
    world.run(1.0)
    assert task not in world.hosts[2].rows


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_merge_stops_an_attempt_that_is_cancelled_or_has_less_work(is_cancelled: bool) -> None:
    world = cluster(World(), workers=2)
    (task,) = submit(world, 1)
    for one, other in ((1, 2), (2, 11), (1, 12)):
        world.cut(one, other)
    world.run(5)
    if is_cancelled:
        world.ask(lambda call: ev.CancelRequested(call, [task]), 2)
    else:
        world.run(120)
        assert world.where(task) == [11, 12]
    world.cut(2, 12)
    world.connect(1, 12)  # Scheduler 1 learns of the other term and starts a higher one before the merge.
    world.run(10)
    assert not world.hosts[11].signals
    world.connect(1, 2)
    world.run(5)
    assert [node_id for node_id in (11, 12) if world.hosts[node_id].signals] == [11 if is_cancelled else 12]


def test_a_merge_spares_the_only_live_attempt_of_a_requeued_task() -> None:
    world = cluster(World(), workers=3)
    (task,) = submit(world, 1)
    for one, other in ((1, 2), (2, 11), (1, 12), (1, 13)):
        world.cut(one, other)
    world.run(120)
    assert world.where(task) == [11, 12]
    world.cut(2, 13)
    world.crash(12)
    world.run(120)
    world.connect(1, 13)  # Scheduler 1 learns of the other term and starts a higher one before the merge.
    world.run(10)
    world.connect(1, 2)
    world.run(5)
    assert not world.hosts[11].signals
