"""Rare interleavings between two schedulers in which a bug would delete or skip a row."""

import pytest

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import TaskState
from tests.scheduler.schedulers import cluster, submit
from tests.support.core_simulation import CoreSimulation

AGE_S = 100.0


def two_schedulers() -> CoreSimulation:
    """Scheduler 1 leads, and scheduler 2 is in sync. Tasks stay queued, because there is no worker."""
    settings = SchedulerSettings(finished_age_max_s=AGE_S)
    simulation = CoreSimulation().cluster(workers=0, settings=settings)
    simulation.add(2, "scheduler", settings=settings)
    simulation.run(2.0)
    return simulation


def test_standby_catches_up_after_missed_commit() -> None:
    simulation = two_schedulers()
    simulation.links.remove((1, 2))  # Drop messages without either side noticing.
    missed = simulation.submit()
    simulation.links.add((1, 2))
    later = simulation.submit()
    simulation.run(1.0)
    assert sorted(simulation.hosts[2].rows) == missed + later


def test_recreated_queue_wins_over_later_edit_of_old_settings() -> None:
    simulation = two_schedulers()
    simulation.set_queue("gpu", b'{"at_once":1}')
    simulation.cut(1, 2)
    simulation.run(30.0)
    simulation.set_queue("gpu", b"")
    simulation.set_queue("gpu", b'{"at_once":2}')
    simulation.request(lambda call: ev.MetadataChangeRequested(call, "queue", "", "gpu", b'{"at_once":3}'), node_id=2)
    simulation.connect(1, 2)
    simulation.run(30.0)
    for host in simulation.hosts.values():
        assert host.metadata["queue", "", "gpu"].value == b'{"at_once":2}'


def merge_with_pending_purge() -> tuple[CoreSimulation, bytes, ev.Event]:
    """Build a cluster where leader 2 is merging with scheduler 1, which has purged a task.

    Also return that task's ID and the result of reading its row, which has not been delivered to the leader yet.
    """
    simulation = two_schedulers()
    (task,) = simulation.submit()
    simulation.cut(1, 2)
    simulation.cancel(task)
    simulation.run(2 * AGE_S)
    assert task not in simulation.hosts[1].rows
    simulation.crash(1)
    simulation.holds_reads = True
    simulation.restart(1)
    while not isinstance(simulation.held_reads[0][1], fx.ReadRows):
        simulation.read()
        simulation.settle()
    simulation.holds_reads = False
    _, read = simulation.held_reads.pop()
    return simulation, task, simulation.hosts[2].read(read)


def test_merge_does_not_purge_task_started_during_row_read() -> None:
    simulation, task, rows_read = merge_with_pending_purge()
    simulation.add(11, "worker")
    assert simulation.workers_of(task) == [11]
    simulation.post(2, rows_read)
    simulation.run(1.0)
    assert simulation.hosts[2].rows[task].state == TaskState.RUNNING
    assert simulation.hosts[1].rows == simulation.hosts[2].rows


def test_leader_keeps_task_purged_by_peer_that_crashed_mid_merge_until_peer_is_back() -> None:
    simulation, task, rows_read = merge_with_pending_purge()
    simulation.crash(1)
    simulation.post(2, rows_read)
    simulation.settle()
    assert task in simulation.hosts[2].rows
    simulation.restart(1)
    simulation.run(1.0)
    assert task not in simulation.hosts[2].rows


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_healed_partition_stops_attempt_if_task_was_cancelled_or_younger_attempt_if_it_runs_twice(
    is_cancelled: bool,
) -> None:
    simulation = cluster(CoreSimulation(), workers=2)
    (task,) = submit(simulation, 1)
    for one, other in ((1, 2), (2, 11), (1, 12)):
        simulation.cut(one, other)
    simulation.run(5)
    if is_cancelled:
        simulation.request(lambda call: ev.CancelRequested(call, [task]), 2)
    else:
        simulation.run(120)
        assert simulation.workers_of(task) == [11, 12]
    simulation.cut(2, 12)
    simulation.connect(1, 12)  # Scheduler 1 learns of the other term and starts a higher one before the merge.
    simulation.run(10)
    assert not simulation.hosts[11].signals
    simulation.connect(1, 2)
    simulation.run(5)
    assert [node_id for node_id in (11, 12) if simulation.hosts[node_id].signals] == [11 if is_cancelled else 12]


def test_merge_keeps_only_live_attempt_of_requeued_task() -> None:
    simulation = cluster(CoreSimulation(), workers=3)
    (task,) = submit(simulation, 1)
    for one, other in ((1, 2), (2, 11), (1, 12), (1, 13)):
        simulation.cut(one, other)
    simulation.run(120)
    assert simulation.workers_of(task) == [11, 12]
    simulation.cut(2, 13)
    simulation.crash(12)
    simulation.run(120)
    simulation.connect(1, 13)  # Scheduler 1 learns of the other term and starts a higher one before the merge.
    simulation.run(10)
    simulation.connect(1, 2)
    simulation.run(5)
    assert not simulation.hosts[11].signals
