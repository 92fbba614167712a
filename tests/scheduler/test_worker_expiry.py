"""How long the cluster remembers absent workers."""

from __future__ import annotations

import pytest

from taskd.core import events as ev
from taskd.errors import Conflict, NotFound
from taskd.scheduler.disk.ages import Ages
from taskd.scheduler.disk.metadata import MetadataTable
from taskd.scheduler.disk.nodes import FORGOTTEN_MAX, FORGOTTEN_S, OUT_OF_SYNC_S_MAX, KnownNodes
from taskd.scheduler.disk.outbox import Outbox
from taskd.scheduler.leader import worker_expiry as upkeep_module
from taskd.scheduler.leader.worker_expiry import PRUNE_S
from tests.support.core_world import World


@pytest.fixture
def world() -> World:
    return World()


def forget(world: World, node_id: int) -> object:
    return world.ask(lambda call: ev.ForgetRequested(call, node_id))


def workers(world: World) -> list[int]:
    return sorted(worker.node_id for worker in world.scheduler.registry)


def pass_a_week(world: World) -> None:
    world.now += OUT_OF_SYNC_S_MAX
    world.run(PRUNE_S + 1.0)


def test_a_node_that_is_away_is_forgotten_at_once(world: World) -> None:
    world.cluster(workers=2)
    assert isinstance(forget(world, 11), Conflict), "the worker is connected"
    assert isinstance(forget(world, 1), Conflict), "the node is the leader"
    world.submit(4)
    world.crash(11)
    assert forget(world, 11) is None
    assert isinstance(forget(world, 11), NotFound)
    assert workers(world) == [12]
    world.crash(1)
    world.restart(1)
    world.run(5.0)
    assert workers(world) == [12]
    assert world.scheduler.nodes[11].name == "node11", "old attempts still need the name"
    world.restart(11)
    world.run(1.0)
    assert workers(world) == [11, 12]
    assert world.hosts[1].node_rows[11].roles == ("worker",)


def test_workers_are_forgotten_after_a_week_unless_they_are_drained(world: World) -> None:
    world.cluster(workers=3)
    world.ask(lambda call: ev.DrainRequested(call, 12, "new disk"))
    world.crash(11)
    world.crash(12)
    world.run(PRUNE_S + 1.0)
    assert workers(world) == [11, 12, 13]
    pass_a_week(world)
    assert workers(world) == [12, 13]
    world.crash(13)
    world.crash(1)
    world.restart(1)
    world.run(PRUNE_S + 1.0)
    assert workers(world) == [12, 13], "worker 13 was connected all week, although it registered only once"


@pytest.mark.parametrize("are_drained", [False, True])
def test_the_oldest_absent_workers_are_dropped_beyond_the_limit(
    world: World, monkeypatch: pytest.MonkeyPatch, are_drained: bool
) -> None:
    monkeypatch.setattr(upkeep_module, "OFFLINE_WORKERS_MAX", 3)
    monkeypatch.setattr(upkeep_module, "OFFLINE_WORKERS_SLACK", 2)
    world.cluster(workers=1)
    for node_id in range(100, 120):
        world.add(node_id, "worker")
        if are_drained:  # A worker key is enough to request a drain.
            world.ask(lambda call, node_id=node_id: ev.DrainRequested(call, node_id, "upkeep"))  # type: ignore[misc]
        world.run(0.1)
        world.crash(node_id)
        world.run(10.0)
        assert len(workers(world)) <= 1 + 3 + 2 + 1
    assert {11, 119} <= set(workers(world))


def test_rows_of_forgotten_nodes_expire() -> None:
    metadata = MetadataTable(Outbox())
    nodes = KnownNodes(Outbox(), metadata, Ages(metadata))
    nodes.forget([1], 100.0)
    nodes.forget([2], 200.0)
    nodes.forget([3], 150.0 + FORGOTTEN_S)
    assert list(nodes) == [2, 3]
    nodes.forget(range(10, 10 + FORGOTTEN_MAX), 151.0 + FORGOTTEN_S)
    assert len(nodes) == FORGOTTEN_MAX


def test_a_connected_worker_stays_although_another_leader_forgot_it(world: World) -> None:
    world.cluster(workers=1)
    scheduler = world.scheduler
    scheduler.nodes.forget([11], world.utc)
    scheduler.leader.worker_expiry.on_row_merged(11)
    world.run(1.0)
    assert workers(world) == [11]
    assert world.hosts[1].node_rows[11].roles == ("worker",)
