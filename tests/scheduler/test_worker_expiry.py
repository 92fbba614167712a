"""How long the cluster remembers absent workers."""

import pytest

from taskd.core import events as ev
from taskd.errors import Conflict, NotFound
from taskd.scheduler.disk.ages import Ages
from taskd.scheduler.disk.metadata import MetadataTable
from taskd.scheduler.disk.nodes import OUT_OF_SYNC_S_MAX, TOMBSTONE_AGE_S_MAX, TOMBSTONES_MAX, KnownNodes
from taskd.scheduler.disk.outbox import Outbox
from taskd.scheduler.leader import worker_expiry as upkeep_module
from taskd.scheduler.leader.worker_expiry import PRUNE_S
from tests.support.core_simulation import CoreSimulation


@pytest.fixture
def simulation() -> CoreSimulation:
    return CoreSimulation()


def forget(simulation: CoreSimulation, node_id: int) -> object:
    return simulation.request(lambda call: ev.ForgetRequested(call, node_id))


def workers(simulation: CoreSimulation) -> list[int]:
    return sorted(worker.node_id for worker in simulation.scheduler.registry)


def advance_one_week(simulation: CoreSimulation) -> None:
    simulation.now += OUT_OF_SYNC_S_MAX
    simulation.run(PRUNE_S + 1.0)


def test_node_forget_command_removes_only_offline_nodes(simulation: CoreSimulation) -> None:
    simulation.cluster(workers=2)
    assert isinstance(forget(simulation, 11), Conflict), "the worker is connected"
    assert isinstance(forget(simulation, 1), Conflict), "the node is the leader"
    simulation.submit(4)
    simulation.crash(11)
    assert forget(simulation, 11) is None
    assert isinstance(forget(simulation, 11), NotFound)
    assert workers(simulation) == [12]
    simulation.crash(1)
    simulation.restart(1)
    simulation.run(5.0)
    assert workers(simulation) == [12]
    assert simulation.scheduler.nodes[11].name == "node11", "old attempts still need the name"
    simulation.restart(11)
    simulation.run(1.0)
    assert workers(simulation) == [11, 12]
    assert simulation.hosts[1].node_rows[11].roles == ("worker",)


def test_absent_workers_are_forgotten_after_a_week_unless_drained(simulation: CoreSimulation) -> None:
    simulation.cluster(workers=3)
    simulation.request(lambda call: ev.DrainRequested(call, 12, "new disk"))
    simulation.crash(11)
    simulation.crash(12)
    simulation.run(PRUNE_S + 1.0)
    assert workers(simulation) == [11, 12, 13]
    advance_one_week(simulation)
    assert workers(simulation) == [12, 13]
    simulation.crash(13)
    simulation.crash(1)
    simulation.restart(1)
    simulation.run(PRUNE_S + 1.0)
    assert workers(simulation) == [12, 13], "worker 13 was connected all week, although it registered only once"


@pytest.mark.parametrize("are_drained", [False, True])
def test_oldest_absent_workers_are_dropped_beyond_the_limit(
    simulation: CoreSimulation, monkeypatch: pytest.MonkeyPatch, are_drained: bool
) -> None:
    monkeypatch.setattr(upkeep_module, "OFFLINE_WORKERS_MAX", 3)
    monkeypatch.setattr(upkeep_module, "OFFLINE_WORKERS_SLACK", 2)
    simulation.cluster(workers=1)
    for node_id in range(100, 120):
        simulation.add(node_id, "worker")
        if are_drained:  # A worker key is enough to request a drain.
            simulation.request(lambda call, node_id=node_id: ev.DrainRequested(call, node_id, "upkeep"))  # type: ignore[misc]
        simulation.run(0.1)
        simulation.crash(node_id)
        simulation.run(10.0)
        assert len(workers(simulation)) <= 1 + 3 + 2 + 1
    assert {11, 119} <= set(workers(simulation))


def test_rows_of_forgotten_nodes_expire() -> None:
    metadata = MetadataTable(Outbox())
    nodes = KnownNodes(Outbox(), metadata, Ages(metadata))
    nodes.forget([1], 100.0)
    nodes.forget([2], 200.0)
    nodes.forget([3], 150.0 + TOMBSTONE_AGE_S_MAX)
    assert list(nodes) == [2, 3]
    nodes.forget(range(10, 10 + TOMBSTONES_MAX), 151.0 + TOMBSTONE_AGE_S_MAX)
    assert len(nodes) == TOMBSTONES_MAX


def test_connected_worker_is_kept_even_if_another_leader_forgot_it(simulation: CoreSimulation) -> None:
    simulation.cluster(workers=1)
    scheduler = simulation.scheduler
    scheduler.nodes.forget([11], simulation.utc)
    scheduler.leader.worker_expiry.on_row_merged(11)
    simulation.run(1.0)
    assert workers(simulation) == [11]
    assert simulation.hosts[1].node_rows[11].roles == ("worker",)
