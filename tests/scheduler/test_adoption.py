"""Adoption: a worker reconnects while still running a command that the leader has declared lost."""

from typing import Any

import pytest
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.archives import referenced_archives
from taskd.core.tasks.retry import LOSSES_MAX
from taskd.core.tasks.spec import FilesSpec, Outcome, TaskState, to_milli_units
from taskd.protocol import messages as msg
from tests.scheduler.schedulers import cluster
from tests.support.core_simulation import CoreSimulation, offer


def lose_worker(simulation: CoreSimulation, task: bytes) -> None:
    simulation.cut(1, 11)
    simulation.run(6)
    assert simulation.outcomes(task)[0] is Outcome.LOST


def reconnect_worker(simulation: CoreSimulation) -> None:
    simulation.connect(1, 11)
    simulation.run(0.1)


def is_still_running(simulation: CoreSimulation, task: bytes) -> bool:
    is_active = simulation.state(task) is TaskState.RUNNING and simulation.outcomes(task) == [None]
    return is_active and simulation.workers_of(task) == [11] and not simulation.hosts[11].signals


@pytest.mark.parametrize("outcome", [Outcome.OK, Outcome.TIMEOUT])
def test_command_survives_repeated_partitions_and_keeps_its_gpu(outcome: Outcome) -> None:
    simulation = CoreSimulation().cluster(offer=offer(gpus=1))
    task, waiting = simulation.submit(2, resources={"gpus": to_milli_units(1)})
    for _ in range(LOSSES_MAX + 1):
        lose_worker(simulation, task)
        reconnect_worker(simulation)
        assert is_still_running(simulation, task)
    assert simulation.outcomes(waiting) == []
    simulation.exit_task(task, outcome)
    assert (simulation.outcomes(task), simulation.workers_of(waiting)) == ([outcome], [11])


@pytest.mark.parametrize("node", [1, 11])
def test_running_task_of_lost_worker_is_readopted_across_daemon_restarts(node: int) -> None:
    simulation = CoreSimulation().cluster()
    (task,) = simulation.submit()
    lose_worker(simulation, task)
    for _ in range(2):
        simulation.kill(node)
        simulation.restart(node)
        simulation.run(30)
        assert is_still_running(simulation, task)


@pytest.mark.parametrize(("with_worker", "alone"), [(1, 2), (2, 1)])
def test_command_survives_leader_partitioned_from_its_worker(with_worker: int, alone: int) -> None:
    simulation = cluster(CoreSimulation())
    (task,) = simulation.submit()
    for other in (with_worker, 11):
        simulation.cut(alone, other)
    simulation.run(60)
    for other in (with_worker, 11):
        simulation.connect(alone, other)
        simulation.run(30)
    assert is_still_running(simulation, task)


def test_running_task_of_reconnected_worker_is_adopted_despite_paused_queue_and_drain() -> None:
    simulation = CoreSimulation().cluster()
    (task,) = simulation.submit()
    lose_worker(simulation, task)
    simulation.set_queue("default", b'{"paused":true}')
    simulation.request(lambda call: ev.DrainRequested(call, 11, ""))
    reconnect_worker(simulation)
    assert is_still_running(simulation, task)


@pytest.mark.parametrize("why", ["cancelled", "limit", "max_concurrent"])
def test_task_of_reconnected_worker_is_terminated_if_cancelled_or_over_concurrency_limit(why: str) -> None:
    simulation = CoreSimulation().cluster()
    options: dict[str, Any] = {"limits": {"licence": 1}} if why == "limit" else {}
    if why == "max_concurrent":
        simulation.set_queue("default", b'{"at_once":1}')
    (task,) = simulation.submit(**options)
    lose_worker(simulation, task)
    if why == "cancelled":
        simulation.cancel(task)
    simulation.submit(priority=1, **options)
    simulation.add(12, "worker")
    reconnect_worker(simulation)
    assert simulation.hosts[11].signals == [fx.Terminate(simulation.record(task).attempts[0].key(task), 5.0)]
    assert ("filled its limit" in simulation.record(task).attempts[0].reason) == (why != "cancelled")


def test_lowered_queue_concurrency_limit_does_not_stop_tasks_of_reconnected_worker() -> None:
    simulation = CoreSimulation().cluster()
    tasks = simulation.submit(2)
    simulation.run(1)
    simulation.set_queue("default", b'{"at_once":1}')
    lose_worker(simulation, tasks[0])
    reconnect_worker(simulation)
    assert all(is_still_running(simulation, task) for task in tasks)


def test_task_of_reconnected_worker_stays_lost_if_it_already_received_sigterm() -> None:
    simulation = CoreSimulation().cluster()
    (task,) = simulation.submit()
    lose_worker(simulation, task)
    simulation.post(11, ev.OfferChanged(offer(), stops_running=True))
    reconnect_worker(simulation)
    assert simulation.outcomes(task)[0] is Outcome.LOST


@pytest.mark.parametrize("sender", [11, 12])
def test_lost_attempt_is_readopted_only_with_valid_signature_from_original_worker(sender: int) -> None:
    simulation = CoreSimulation().cluster()
    (task,) = simulation.submit()
    lose_worker(simulation, task)
    key = simulation.record(task).attempts[0].key(task)
    keys = (key.without_signature if sender == 11 else key,)
    simulation.post(1, ev.PeerUp(replace(simulation.hosts[11].node.info, node_id=sender)))
    simulation.post(
        1,
        ev.Received(
            sender, [msg.Register(offer(), keys, (), key.term, adoptable=(msg.AdoptableCommand(keys[0], 6.0),))]
        ),
    )
    simulation.run(0.1)
    assert simulation.outcomes(task) == [Outcome.LOST, None]


@pytest.mark.parametrize("meanwhile", ["nothing", "ends", "reconnects", "grows"])
def test_task_evicted_from_memory_is_reloaded_when_its_lost_worker_reconnects(meanwhile: str) -> None:
    simulation = cluster(CoreSimulation(), schedulers=1, window=2)
    (task,) = simulation.submit()
    simulation.submit(20, priority=1)
    lose_worker(simulation, task)
    assert task not in simulation.scheduler.task_cache.tasks
    simulation.holds_reads = True
    reconnect_worker(simulation)
    if meanwhile == "ends":
        simulation.exit_task(task, Outcome.TIMEOUT)
    elif meanwhile == "reconnects":
        simulation.cut(1, 11)
        reconnect_worker(simulation)
    elif meanwhile == "grows":
        simulation.post(11, ev.OfferChanged(offer(4)))
    simulation.run(3)
    simulation.holds_reads = False
    while simulation.held_reads:
        simulation.read()
    simulation.run(1)
    assert simulation.outcomes(task) == [Outcome.TIMEOUT if meanwhile == "ends" else None]
    assert len(simulation.hosts[11].running) == (4 if meanwhile == "grows" else 2)


def test_reconnected_workers_attempts_do_not_time_out_while_leader_loads_task_from_disk() -> None:
    simulation = CoreSimulation().cluster()
    (old,) = simulation.submit(on_lost="fail")
    simulation.run(400)
    (young,) = simulation.submit(on_lost="fail")
    lose_worker(simulation, young)
    simulation.run(290)
    simulation.holds_reads = True
    reconnect_worker(simulation)
    simulation.run(10)
    assert simulation.state(old) is TaskState.RUNNING


def signaled_workers(simulation: CoreSimulation) -> list[int]:
    """Return the IDs of the workers that have signaled a command."""
    return [node_id for node_id, host in simulation.hosts.items() if host.signals]


def finish_attempt_on(simulation: CoreSimulation, node_id: int, outcome: Outcome) -> None:
    key, _ = simulation.hosts[node_id].running.popitem()
    simulation.post(node_id, ev.Progressed([], [msg.AttemptEnded(key, outcome, simulation.utc - 1, simulation.utc)]))
    simulation.settle()


def duplicated_task(**options: Any) -> tuple[CoreSimulation, bytes]:
    """Build a cluster whose task has run for 100 s on the unreachable worker 11 and for 45 s on worker 12."""
    simulation = CoreSimulation().cluster(workers=2)
    (task,) = simulation.submit(**options)
    simulation.run(50)
    lose_worker(simulation, task)
    simulation.run(44)
    assert simulation.workers_of(task) == [11, 12]
    return simulation, task


@pytest.mark.parametrize("limits", [{}, {"licence": 1}])
def test_duplicate_attempt_that_ran_longer_survives_and_takes_over_concurrency_slot(limits: dict[str, int]) -> None:
    simulation, task = duplicated_task(limits=limits)
    reconnect_worker(simulation)
    loser, survivor = simulation.record(task).attempts
    assert (survivor.number, survivor.outcome, signaled_workers(simulation)) == (1, None, [12])
    assert loser.reason == "attempt 1 on node11 has done more work"
    assert simulation.scheduler.registry.policy.in_use["limit", "licence"] == len(limits)


@pytest.mark.parametrize(("suspended_s", "loser"), [(54, 12), (55, 11), (56, 11)])
def test_choice_between_duplicate_attempts_excludes_suspended_time_and_favors_newer_on_tie(
    suspended_s: float, loser: int
) -> None:
    simulation, _ = duplicated_task()
    simulation.post(11, ev.SuspendMeasured(suspended_s))
    reconnect_worker(simulation)
    assert signaled_workers(simulation) == [loser]


def test_redundant_duplicate_attempt_is_stopped_only_after_decision_is_committed() -> None:
    simulation, _ = duplicated_task()
    simulation.holds_commits = True
    reconnect_worker(simulation)
    assert signaled_workers(simulation) == []
    simulation.holds_commits = False
    simulation.commit(1)
    simulation.settle()
    assert signaled_workers(simulation) == [12]


@pytest.mark.parametrize("later_s", [0, 30], ids=["during the backoff", "during the retry"])
def test_duplicate_attempts_consume_no_retry_and_keep_unique_attempt_numbers(later_s: float) -> None:
    simulation, task = duplicated_task(retries=1)
    finish_attempt_on(simulation, 12, Outcome.EXIT_NONZERO)
    simulation.run(later_s)
    reconnect_worker(simulation)
    finish_attempt_on(simulation, 11, Outcome.EXIT_NONZERO)
    assert simulation.state(task) is TaskState.RETRYING
    simulation.run(5)
    assert [it.number for it in simulation.record(task).attempts] == ([2, 3, 1, 4] if later_s else [2, 1, 3])


@pytest.mark.parametrize("returns", [True, False])
def test_lost_attempt_is_not_readopted_or_stopped_while_its_replacement_is_unreachable(returns: bool) -> None:
    simulation, task = duplicated_task()
    simulation.post(11, ev.SuspendMeasured(90))
    simulation.cut(1, 12)
    reconnect_worker(simulation)
    assert (signaled_workers(simulation), simulation.record(task).attempts[-1].worker) == ([], 12)
    if returns:
        simulation.connect(1, 12)
    simulation.run(10)
    assert (signaled_workers(simulation), simulation.record(task).attempts[-1].worker) == (
        ([11], 12) if returns else ([], 11)
    )
    assert simulation.workers_of(task) == [11, 12]


def start_upload(simulation: CoreSimulation, node_id: int) -> None:
    ((key, started_utc),) = simulation.hosts[node_id].started_utc.items()
    uploading = msg.AttemptProgress(None, "sends", "sending_results")
    simulation.post(node_id, ev.Progressed([msg.AttemptStarted(key, started_utc, uploading)], []))
    simulation.run(1)


def test_lost_attempt_that_is_uploading_results_does_not_displace_running_replacement() -> None:
    simulation, _ = duplicated_task()
    start_upload(simulation, 11)
    reconnect_worker(simulation)
    assert signaled_workers(simulation) == [11]


@pytest.mark.parametrize(
    ("outcome", "state", "losers"),
    [(Outcome.OK, TaskState.SUCCEEDED, [11]), (Outcome.EXIT_NONZERO, TaskState.RUNNING, [])],
)
def test_lost_attempt_is_not_readopted_or_stopped_while_its_replacement_uploads_results(
    outcome: Outcome, state: TaskState, losers: list[int]
) -> None:
    simulation, task = duplicated_task()
    start_upload(simulation, 12)
    reconnect_worker(simulation)
    assert (signaled_workers(simulation), simulation.record(task).attempts[-1].worker) == ([], 12)
    finish_attempt_on(simulation, 12, outcome)
    assert (simulation.state(task), signaled_workers(simulation)) == (state, losers)


def take_snapshot(simulation: CoreSimulation, node_id: int) -> str:
    ((key, started_utc),) = simulation.hosts[node_id].started_utc.items()
    snapshot = msg.DirectorySnapshot(
        1, f"{node_id:064}", (), "0" * 64, 1, simulation.utc, simulation.utc - started_utc, False
    )
    status = msg.SnapshotStatus(msg.AttemptOrigin("directory", "", ""), snapshot)
    simulation.post(node_id, ev.Progressed([msg.AttemptStarted(key, started_utc, snapshots=status)], []))
    simulation.settle()
    return snapshot.index


def resumed_elsewhere() -> tuple[CoreSimulation, bytes, dict[int, str]]:
    """Build a cluster where the unreachable worker 11 and its replacement, worker 12, each took a snapshot.

    The third return value maps worker IDs to their snapshot indexes.
    """
    simulation = CoreSimulation().cluster(workers=2)
    (task,) = simulation.submit(files=FilesSpec(resume=True))
    simulation.run(50)
    snapshots = {11: take_snapshot(simulation, 11)}
    lose_worker(simulation, task)
    simulation.run(700)
    snapshots[12] = take_snapshot(simulation, 12)
    return simulation, task, snapshots


def test_snapshot_of_readopted_attempt_supersedes_snapshot_of_stopped_duplicate() -> None:
    simulation, task, snapshots = resumed_elsewhere()
    assert snapshots[11] in referenced_archives(simulation.hosts[1].rows[task]).evictable
    reconnect_worker(simulation)
    assert referenced_archives(simulation.hosts[1].rows[task]).latest_snapshot_archives == {snapshots[11]}


@pytest.mark.parametrize(("suspended_s", "winner"), [(0, 11), (1100, 12)])
def test_lost_attempt_is_readopted_only_if_it_ran_longer_than_snapshot_of_replacement(
    suspended_s: float, winner: int
) -> None:
    simulation, task, snapshots = resumed_elsewhere()
    simulation.crash(12)
    simulation.run(400)
    simulation.post(11, ev.SuspendMeasured(suspended_s))
    reconnect_worker(simulation)
    assert referenced_archives(simulation.hosts[1].rows[task]).latest_snapshot_archives == {snapshots[winner]}
    assert signaled_workers(simulation) == ([] if winner == 11 else [11])


@pytest.mark.parametrize("returns", [True, False])
def test_concurrency_slot_of_lost_attempt_is_briefly_held_while_workers_return_from_outage(returns: bool) -> None:
    simulation = CoreSimulation().cluster(workers=2)
    (task,) = simulation.submit(limits={"licence": 1})
    (urgent,) = simulation.submit(limits={"licence": 1}, priority=1)
    simulation.cut(1, 12)
    lose_worker(simulation, task)
    simulation.run(700)
    simulation.connect(1, 12)
    simulation.run(4)
    if returns:
        reconnect_worker(simulation)
    simulation.run(1)
    assert (is_still_running(simulation, task), simulation.workers_of(urgent)) == (
        (True, []) if returns else (False, [12])
    )
