"""Tests an array across leader crashes and network partitions."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

from taskd.util.system import failpoints
from tests.support.cluster import Daemon, eventually
from tests.support.lan import Lan, lan, why_not
from tests.support.replicas import Replicas, replicas

REASON = why_not()


def succeeded(node: Daemon, array: str) -> int:
    """Return the number of succeeded array tasks according to `node`, or a huge number once the array has finished."""
    count = node.ok("GET", f"/v1/tasks/{array}")["count"]
    return 1 << 30 if count is None else count["succeeded"]  # type: ignore[no-any-return]


def sweep_while_leaders_die(made: Replicas, entries: int, deaths: int) -> None:
    """Run an array while repeatedly killing the leader, which regains leadership after each restart."""
    worker, leader = made.workers[0], made.schedulers[0]
    array = made.history.sweep(leader, entries)
    for death in range(1, deaths + 1):
        eventually(lambda due=entries * death // (deaths + 1): succeeded(worker, array) >= due, 600)  # type: ignore[misc]
        leader.kill()
        made.wait_leader(2, *made.schedulers[1:], *made.workers)
        leader.start()
        made.wait_until_whole()
    result = worker.ok("GET", f"/v1/tasks/{array}/result?wait=600")
    assert result["reason"] == f"{entries} succeeded"


def test_an_array_outlives_its_leaders(pair: Replicas) -> None:
    pair.wait_until_whole()
    sweep_while_leaders_die(pair, 2000, 2)
    pair.settle()


@pytest.fixture
def network() -> Iterator[Lan]:
    with lan(4) as made:
        yield made


@pytest.mark.namespaces
@pytest.mark.skipif(REASON is not None, reason=str(REASON))
def test_both_sides_of_a_divided_network_go_on_with_an_array(tmp_path, network: Lan) -> None:  # type: ignore[no-untyped-def]
    """Each side has a scheduler and a worker. The first merge is interrupted."""
    with replicas(tmp_path, 2, 2, network) as made:
        first, second = made.schedulers
        second.kill()
        second.start(env={failpoints.VARIABLE: "send.after.Page:3"})
        made.wait_until_whole()
        array = made.history.sweep(first, 6000)
        network.divide((1, 3), (2, 4))
        made.wait_leader(2, second, made.workers[1])
        for side in made.workers:
            eventually(lambda side=side: succeeded(side, array) >= 4000)  # type: ignore[misc]
        network.heal()
        assert second.wait_exit() == -signal.SIGKILL, "expected a crash between two pages"
        second.start()
        made.wait_until_whole()
        assert first.ok("GET", f"/v1/tasks/{array}/result?wait=600")["reason"] == "6000 succeeded"
        made.settle()
