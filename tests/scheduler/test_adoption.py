"""Adoption: a worker reconnects while still running a command that the leader has declared lost."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.archives import archives_of_task
from taskd.core.tasks.retry import LOSSES_MAX
from taskd.core.tasks.spec import FilesSpec, Outcome, TaskState, to_milli_units
from taskd.protocol import messages as msg
from tests.scheduler.schedulers import cluster
from tests.support.core_world import World, offer


def give_up(world: World, task: bytes) -> None:
    world.cut(1, 11)
    world.run(6)
    assert world.outcomes(task)[0] is Outcome.LOST


def come_back(world: World) -> None:
    world.connect(1, 11)
    world.run(0.1)


def goes_on(world: World, task: bytes) -> bool:
    is_open = world.state(task) is TaskState.RUNNING and world.outcomes(task) == [None]
    return is_open and world.where(task) == [11] and not world.hosts[11].signals


@pytest.mark.parametrize("outcome", [Outcome.OK, Outcome.TIMEOUT])
def test_a_command_outlives_any_number_of_cuts_and_keeps_its_gpu(outcome: Outcome) -> None:
    world = World().cluster(offer=offer(gpus=1))
    task, waiting = world.submit(2, resources={"gpus": to_milli_units(1)})
    for _ in range(LOSSES_MAX + 1):
        give_up(world, task)
        come_back(world)
        assert goes_on(world, task)
    assert world.outcomes(waiting) == []
    world.end(task, outcome)
    assert (world.outcomes(task), world.where(waiting)) == ([outcome], [11])


@pytest.mark.parametrize("node", [1, 11])
def test_daemons_may_restart_before_and_after_the_adoption(node: int) -> None:
    world = World().cluster()
    (task,) = world.submit()
    give_up(world, task)
    for _ in range(2):
        world.kill(node)
        world.restart(node)
        world.run(30)
        assert goes_on(world, task)


@pytest.mark.parametrize(("with_worker", "alone"), [(1, 2), (2, 1)])
def test_a_command_outlives_a_leader_that_was_cut_off_from_it(with_worker: int, alone: int) -> None:
    world = cluster(World())
    (task,) = world.submit()
    for other in (with_worker, 11):
        world.cut(alone, other)
    world.run(60)
    for other in (with_worker, 11):
        world.connect(alone, other)
        world.run(30)
    assert goes_on(world, task)


def test_a_paused_queue_and_a_drain_let_the_command_go_on() -> None:
    world = World().cluster()
    (task,) = world.submit()
    give_up(world, task)
    world.set_queue("default", b'{"paused":true}')
    world.ask(lambda call: ev.DrainRequested(call, 11, ""))
    come_back(world)
    assert goes_on(world, task)


@pytest.mark.parametrize("why", ["cancelled", "limit", "max_concurrent"])
def test_a_command_whose_task_has_moved_on_is_ended(why: str) -> None:
    world = World().cluster()
    options: dict[str, Any] = {"limits": {"licence": 1}} if why == "limit" else {}
    if why == "max_concurrent":
        world.set_queue("default", b'{"at_once":1}')
    (task,) = world.submit(**options)
    give_up(world, task)
    if why == "cancelled":
        world.cancel(task)
    world.submit(priority=1, **options)
    world.add(12, "worker")
    come_back(world)
    assert world.hosts[11].signals == [fx.Terminate(world.record(task).attempts[0].key(task))]
    assert ("filled its limit" in world.record(task).attempts[0].reason) == (why != "cancelled")


def test_a_lowered_queue_limit_stops_no_command() -> None:
    world = World().cluster()
    tasks = world.submit(2)
    world.run(1)
    world.set_queue("default", b'{"at_once":1}')
    give_up(world, tasks[0])
    come_back(world)
    assert all(goes_on(world, task) for task in tasks)


def test_a_command_that_has_got_term_is_not_adopted() -> None:
    world = World().cluster()
    (task,) = world.submit()
    give_up(world, task)
    world.post(11, ev.OfferChanged(offer(), stops_running=True))
    come_back(world)
    assert world.outcomes(task)[0] is Outcome.LOST


@pytest.mark.parametrize("sender", [11, 12])
def test_an_adoption_needs_the_signature_and_the_same_worker(sender: int) -> None:
    world = World().cluster()
    (task,) = world.submit()
    give_up(world, task)
    key = world.record(task).attempts[0].key(task)
    keys = (key.without_signature if sender == 11 else key,)
    world.post(1, ev.PeerUp(replace(world.hosts[11].node.info, node_id=sender)))
    world.post(
        1,
        ev.Received(
            sender, [msg.Register(offer(), keys, (), key.term, adoptable=(msg.AdoptableCommand(keys[0], 6.0),))]
        ),
    )
    world.run(0.1)
    assert world.outcomes(task) == [Outcome.LOST, None]


@pytest.mark.parametrize("meanwhile", ["nothing", "ends", "reconnects", "grows"])
def test_a_task_that_is_only_on_disk_is_read_first(meanwhile: str) -> None:
    world = cluster(World(), schedulers=1, window=2)
    (task,) = world.submit()
    world.submit(20, priority=1)
    give_up(world, task)
    assert task not in world.scheduler.task_cache.tasks
    world.holds_reads = True
    come_back(world)
    if meanwhile == "ends":
        world.end(task, Outcome.TIMEOUT)
    elif meanwhile == "reconnects":
        world.cut(1, 11)
        come_back(world)
    elif meanwhile == "grows":
        world.post(11, ev.OfferChanged(offer(4)))
    world.run(3)
    world.holds_reads = False
    while world.held_reads:
        world.read()
    world.run(1)
    assert world.outcomes(task) == [Outcome.TIMEOUT if meanwhile == "ends" else None]
    assert len(world.hosts[11].running) == (4 if meanwhile == "grows" else 2)


def test_a_worker_that_waits_for_the_read_loses_nothing_more() -> None:
    world = World().cluster()
    (old,) = world.submit(on_lost="fail")
    world.run(400)
    (young,) = world.submit(on_lost="fail")
    give_up(world, young)
    world.run(290)
    world.holds_reads = True
    come_back(world)
    world.run(10)
    assert world.state(old) is TaskState.RUNNING


def stopped(world: World) -> list[int]:
    """Return the IDs of the workers that have signaled a command."""
    return [node_id for node_id, host in world.hosts.items() if host.signals]


def end_on(world: World, node_id: int, outcome: Outcome) -> None:
    key, _ = world.hosts[node_id].running.popitem()
    world.post(node_id, ev.Progressed([], [msg.AttemptEnded(key, outcome, world.utc - 1, world.utc)]))
    world.settle()


def duplicated(**options: Any) -> tuple[World, bytes]:
    """Build a cluster whose task has run for 100 s on the unreachable worker 11 and for 45 s on worker 12."""
    world = World().cluster(workers=2)
    (task,) = world.submit(**options)
    world.run(50)
    give_up(world, task)
    world.run(44)
    assert world.where(task) == [11, 12]
    return world, task


@pytest.mark.parametrize("limits", [{}, {"licence": 1}])
def test_the_attempt_with_more_work_survives_and_takes_over_the_limit(limits: dict[str, int]) -> None:
    world, task = duplicated(limits=limits)
    come_back(world)
    loser, survivor = world.record(task).attempts
    assert (survivor.number, survivor.outcome, stopped(world)) == (1, None, [12])
    assert loser.reason == "attempt 1 on node11 has done more work"
    assert world.scheduler.registry.policy.in_use["limit", "licence"] == len(limits)


@pytest.mark.parametrize(("suspended_s", "loser"), [(54, 12), (55, 11), (56, 11)])
def test_a_suspend_is_not_work_and_a_tie_keeps_the_current_attempt(suspended_s: float, loser: int) -> None:
    world, _ = duplicated()
    world.post(11, ev.SuspendMeasured(suspended_s))
    come_back(world)
    assert stopped(world) == [loser]


def test_the_loser_is_stopped_only_after_the_commit() -> None:
    world, _ = duplicated()
    world.holds_commits = True
    come_back(world)
    assert stopped(world) == []
    world.holds_commits = False
    world.commit(1)
    world.settle()
    assert stopped(world) == [12]


@pytest.mark.parametrize("later_s", [0, 30], ids=["during the backoff", "during the retry"])
def test_duplicates_use_no_retry_and_their_numbers_are_not_reused(later_s: float) -> None:
    world, task = duplicated(retries=1)
    end_on(world, 12, Outcome.EXIT_NONZERO)
    world.run(later_s)
    come_back(world)
    end_on(world, 11, Outcome.EXIT_NONZERO)
    assert world.state(task) is TaskState.RETRYING
    world.run(5)
    assert [it.number for it in world.record(task).attempts] == ([2, 3, 1, 4] if later_s else [2, 1, 3])


@pytest.mark.parametrize("returns", [True, False])
def test_nothing_is_decided_while_the_current_attempt_is_unreachable(returns: bool) -> None:
    world, task = duplicated()
    world.post(11, ev.SuspendMeasured(90))
    world.cut(1, 12)
    come_back(world)
    assert (stopped(world), world.record(task).attempts[-1].worker) == ([], 12)
    if returns:
        world.connect(1, 12)
    world.run(10)
    assert (stopped(world), world.record(task).attempts[-1].worker) == (([11], 12) if returns else ([], 11))
    assert world.where(task) == [11, 12]


def begin_upload(world: World, node_id: int) -> None:
    ((key, started_utc),) = world.hosts[node_id].began_utc.items()
    uploading = msg.AttemptProgress(None, "sends", "sending_results")
    world.post(node_id, ev.Progressed([msg.AttemptStarted(key, started_utc, uploading)], []))
    world.run(1)


def test_a_command_that_has_exited_does_not_displace_one_that_runs() -> None:
    world, _ = duplicated()
    begin_upload(world, 11)
    come_back(world)
    assert stopped(world) == [11]


@pytest.mark.parametrize(
    ("outcome", "state", "losers"),
    [(Outcome.OK, TaskState.SUCCEEDED, [11]), (Outcome.EXIT_NONZERO, TaskState.RUNNING, [])],
)
def test_nothing_is_decided_while_the_current_attempt_uploads_its_results(
    outcome: Outcome, state: TaskState, losers: list[int]
) -> None:
    world, task = duplicated()
    begin_upload(world, 12)
    come_back(world)
    assert (stopped(world), world.record(task).attempts[-1].worker) == ([], 12)
    end_on(world, 12, outcome)
    assert (world.state(task), stopped(world)) == (state, losers)


def take_snapshot(world: World, node_id: int) -> str:
    ((key, started_utc),) = world.hosts[node_id].began_utc.items()
    copy = msg.DirectorySnapshot(1, f"{node_id:064}", (), "0" * 64, 1, world.utc, world.utc - started_utc, False)
    status = msg.SnapshotStatus(msg.AttemptOrigin("directory", "", ""), copy)
    world.post(node_id, ev.Progressed([msg.AttemptStarted(key, started_utc, snapshots=status)], []))
    world.settle()
    return copy.index


def resumed_elsewhere() -> tuple[World, bytes, dict[int, str]]:
    """Build a cluster where the unreachable worker 11 and its replacement, worker 12, each took a snapshot.

    The third return value maps worker IDs to their snapshot indexes.
    """
    world = World().cluster(workers=2)
    (task,) = world.submit(files=FilesSpec(resume=True))
    world.run(50)
    snapshots = {11: take_snapshot(world, 11)}
    give_up(world, task)
    world.run(700)
    snapshots[12] = take_snapshot(world, 12)
    return world, task, snapshots


def test_the_snapshot_of_the_survivor_is_kept_and_outranks_that_of_the_loser() -> None:
    world, task, snapshots = resumed_elsewhere()
    assert snapshots[11] in archives_of_task(world.hosts[1].rows[task]).evictable
    come_back(world)
    assert archives_of_task(world.hosts[1].rows[task]).newest_snapshot_archives == {snapshots[11]}


@pytest.mark.parametrize(("suspended_s", "winner"), [(0, 11), (1100, 12)])
def test_the_snapshot_of_an_attempt_that_has_ended_counts_as_work(suspended_s: float, winner: int) -> None:
    world, task, snapshots = resumed_elsewhere()
    world.crash(12)
    world.run(400)
    world.post(11, ev.SuspendMeasured(suspended_s))
    come_back(world)
    assert archives_of_task(world.hosts[1].rows[task]).newest_snapshot_archives == {snapshots[winner]}
    assert stopped(world) == ([] if winner == 11 else [11])


@pytest.mark.parametrize("returns", [True, False])
def test_the_first_worker_back_from_an_outage_does_not_take_the_place_of_the_others(returns: bool) -> None:
    world = World().cluster(workers=2)
    (task,) = world.submit(limits={"licence": 1})
    (urgent,) = world.submit(limits={"licence": 1}, priority=1)
    world.cut(1, 12)
    give_up(world, task)
    world.run(700)
    world.connect(1, 12)
    world.run(4)
    if returns:
        come_back(world)
    world.run(1)
    assert (goes_on(world, task), world.where(urgent)) == ((True, []) if returns else (False, [12]))
