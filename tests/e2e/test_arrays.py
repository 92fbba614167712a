"""Tests an array across leader crashes and network partitions."""

import signal
from collections.abc import Iterator

import pytest

from taskd.util.system import failpoints
from tests.support.cluster import Daemon, eventually_reaches
from tests.support.lan import Lan, lan, lan_skip_reason
from tests.support.replicas import Replicas, replicas

REASON = lan_skip_reason()


def succeeded(node: Daemon, array: str) -> int:
    """Return the number of succeeded array tasks according to `node`, or a huge number once the array has finished."""
    count = node.ok("GET", f"/v1/tasks/{array}")["count"]
    return 1 << 30 if count is None else count["succeeded"]  # type: ignore[no-any-return]


def run_sweep_with_failovers(cluster: Replicas, count: int, crashes: int) -> None:
    """Run an array while repeatedly killing the leader, which regains leadership after each restart."""
    worker, leader = cluster.workers[0], cluster.schedulers[0]
    array = cluster.history.sweep(leader, count)
    for crash in range(1, crashes + 1):
        eventually_reaches(lambda: succeeded(worker, array), count * crash // (crashes + 1))
        leader.kill()
        cluster.wait_leader(2, *cluster.schedulers[1:], *cluster.workers)
        leader.start()
        cluster.wait_until_converged()
    result = worker.ok("GET", f"/v1/tasks/{array}/result?wait=600")
    assert result["reason"] == f"{count} succeeded"


def test_array_survives_failovers(pair: Replicas) -> None:
    pair.wait_until_converged()
    run_sweep_with_failovers(pair, 2000, 2)
    pair.settle()


@pytest.fixture
def network() -> Iterator[Lan]:
    with lan(4) as created:
        yield created


@pytest.mark.namespaces
@pytest.mark.skipif(REASON is not None, reason=str(REASON))
def test_array_continues_on_both_sides_of_partition(tmp_path, network: Lan) -> None:  # type: ignore[no-untyped-def]
    """Each side has a scheduler and a worker. The first merge is interrupted."""
    with replicas(tmp_path, 2, 2, network) as cluster:
        first, second = cluster.schedulers
        second.kill()
        second.start(env={failpoints.VARIABLE: "send.after.Page:3"})
        cluster.wait_until_converged()
        array = cluster.history.sweep(first, 6000)
        network.partition((1, 3), (2, 4))
        cluster.wait_leader(2, second, cluster.workers[1])
        for side in cluster.workers:
            eventually_reaches(lambda side=side: succeeded(side, array), 4000)
        network.heal()
        assert second.wait_exit() == -signal.SIGKILL, "expected a crash between two pages"
        second.start()
        cluster.wait_until_converged()
        assert first.ok("GET", f"/v1/tasks/{array}/result?wait=600")["reason"] == "6000 succeeded"
        cluster.settle()
