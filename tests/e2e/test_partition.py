"""Three schedulers and three workers on a LAN whose hosts crash, freeze and lose links in one or both directions.

After each fault, no acknowledged submission is lost and all stores agree on every task. All scenarios share one LAN and
one cluster: each starts and ends with scheduler 1 as leader and the others in sync.
"""

import signal
import time
from collections.abc import Iterator

import pytest

from tests.support.cluster import eventually
from tests.support.lan import Lan, lan, lan_skip_reason
from tests.support.load import Load
from tests.support.replicas import Replicas, leader_at, replicas, wipe

SKIP_REASON = lan_skip_reason()
pytestmark = [
    pytest.mark.namespaces,
    pytest.mark.skipif(SKIP_REASON is not None, reason=str(SKIP_REASON)),
]
SCHEDULERS, WORKERS = 3, 3
HOSTS = SCHEDULERS + WORKERS


@pytest.fixture(scope="module")
def network() -> Iterator[Lan]:
    with lan(HOSTS + 1) as simulated_lan:
        yield simulated_lan


@pytest.fixture(scope="module")
def shared_lab(tmp_path_factory: pytest.TempPathFactory, network: Lan) -> Iterator[Replicas]:
    with replicas(tmp_path_factory.mktemp("lan"), SCHEDULERS, WORKERS, network) as lab:
        yield lab


@pytest.fixture
def lab(shared_lab: Replicas, network: Lan) -> Iterator[Replicas]:
    """The healthy cluster. Teardown heals it and checks consistency, even if the scenario failed."""
    shared_lab.wait_until_converged()
    yield shared_lab
    network.heal()
    for daemon in shared_lab.daemons:
        if daemon.process is None:
            daemon.start(wait=False)
        else:
            daemon.signal(signal.SIGCONT)
    shared_lab.wait_until_converged()
    shared_lab.settle()


def worker_loads(lab: Replicas) -> tuple[Load, Load]:
    """Return load generators for the last two workers; the first worker is sometimes partitioned with a scheduler."""
    return Load(lab.history, lab.workers[1]), Load(lab.history, lab.workers[2], lab.history.command)


def hold_fault(seconds: float) -> None:
    """Sleep while a fault persists: its duration is part of the scenario."""
    time.sleep(seconds)


def test_leader_crash_causes_no_client_errors(lab: Replicas) -> None:
    start_index = len(lab.history.submissions)
    one, other = worker_loads(lab)
    with one, other:
        one.wait_for(20)
        lab.schedulers[0].kill()
        lab.wait_leader(2)
        one.wait_for(20)
        other.wait_for(20)
        lab.schedulers[0].start()
        lab.wait_until_converged()
        one.wait_for(20)
    assert lab.history.errors_since(start_index) == []


def test_cluster_recovers_from_frozen_leader(lab: Replicas) -> None:
    """After waking up, the old leader must not decide anything before it learns of the new leader."""
    first = lab.schedulers[0]
    one, other = worker_loads(lab)
    with one, other:
        one.wait_for(20)
        first.signal(signal.SIGSTOP)
        lab.wait_leader(2, *lab.schedulers[1:], *lab.workers)
        hold_fault(10)
        first.signal(signal.SIGCONT)
        lab.wait_until_converged()
        one.wait_for(20)


def test_cluster_recovers_from_isolated_leader(lab: Replicas, network: Lan) -> None:
    first, rest = lab.schedulers[0], [*lab.schedulers[1:], *lab.workers]
    one, other = worker_loads(lab)
    with one, other, Load(lab.history, first) as isolated:
        one.wait_for(20)
        network.cut(1)
        lab.wait_leader(2, *rest)
        one.wait_for(20)
        isolated.wait_for(20)
        network.reconnect(1)
        lab.wait_until_converged()
        one.wait_for(20)
        isolated.wait_for(20)


@pytest.mark.parametrize(("sender", "receiver"), [(1, 2), (2, 1), (1, 5), (5, 1)])
def test_cluster_recovers_from_one_way_partition(lab: Replicas, network: Lan, sender: int, receiver: int) -> None:
    """Cut between leader and standby, or between leader and worker. Scheduler 3 always reaches every node."""
    one, other = worker_loads(lab)
    with one, other, Load(lab.history, lab.schedulers[2]) as third:
        third.wait_for(20)
        network.cut_one_way(sender, receiver)
        hold_fault(5)  # Twice the failure detection time.
        third.wait_for(50)
        network.heal()
        lab.wait_until_converged()
        one.wait_for(20)
        other.wait_for(20)
        third.wait_for(20)


def test_cluster_recovers_from_flapping_leader_link(lab: Replicas, network: Lan) -> None:
    one, other = worker_loads(lab)
    with one, other, Load(lab.history, lab.schedulers[1]) as standby:
        with network.flapping(1, period_s=1.0):
            hold_fault(10)
        lab.wait_until_converged()
        for load in (one, other, standby):
            load.wait_for(20)


def test_flapping_standby_link_causes_no_client_errors(lab: Replicas, network: Lan) -> None:
    start_index = len(lab.history.submissions)
    one, other = worker_loads(lab)
    with one, other:
        with network.flapping(2, period_s=1.0):
            hold_fault(5)
        lab.wait_until_converged()
    assert lab.history.errors_since(start_index) == [], "connected nodes must be unaffected"


def test_both_sides_of_partition_accept_tasks(lab: Replicas, network: Lan) -> None:
    """Two schedulers against one. After healing, every task has one result, identical on all schedulers."""
    first, second, _ = lab.schedulers
    isolated, *others = lab.workers
    before = lab.history.submit(first, *[lab.history.handler(0.2)] * 30)
    start_index = len(lab.history.submissions)
    network.partition([2, 3, 5, 6], [1, 4])
    lab.wait_leader(2, *lab.schedulers[1:], *others)
    with (
        Load(lab.history, first) as minority_load,
        Load(lab.history, second) as majority_load,
        Load(lab.history, isolated) as worker,
    ):
        for load in (minority_load, majority_load, worker):
            load.wait_for(50)
    assert leader_at(first) == 1
    durabilities = {(one.node, one.durability) for one in lab.history.submissions[start_index:] if one.id}
    assert durabilities == {("scheduler1", "local"), ("worker1", "local"), ("scheduler2", "replicated")}
    first.wait(before)
    second.wait(before)
    network.heal()
    lab.wait_until_converged()
    assert lab.settle().second_runs > 0, "both sides must run the tasks submitted before the partition"


def test_isolated_standby_does_not_affect_clients(lab: Replicas, network: Lan) -> None:
    start_index = len(lab.history.submissions)
    with Load(lab.history, lab.schedulers[0]) as load:
        load.wait_for(20)
        network.partition([1, 2, 4, 5, 6], [3])
        eventually(lambda: lab.schedulers[0].ok("GET", "/v1/cluster")["schedulers"] == 2)
        load.wait_for(50)
        healed = len(lab.history.submissions)
        # The isolated scheduler elected itself with a later term, so it briefly leads the cluster, at first without a
        # replica.
        network.heal()
        lab.wait_until_converged()
    assert lab.history.errors_since(start_index) == []
    assert {one.durability for one in lab.history.submissions[start_index:healed]} == {"replicated"}


def test_standby_resyncs_after_disk_wipe(lab: Replicas) -> None:
    third = lab.schedulers[2]
    with Load(lab.history, lab.workers[0]) as load:
        third.kill()
        wipe(third)
        load.wait_for(20)
        third.start()
        lab.wait_in_sync(3)
    lab.settle()


def test_graceful_leader_restart_causes_no_client_errors(lab: Replicas) -> None:
    start_index = len(lab.history.submissions)
    first = lab.schedulers[0]
    one, other = worker_loads(lab)
    with one, other:
        one.wait_for(20)
        assert first.stop() == 0
        lab.wait_leader(2)
        one.wait_for(20)
        first.start()
        lab.wait_until_converged()
        one.wait_for(20)
        other.wait_for(20)
    assert lab.history.errors_since(start_index) == []


@pytest.mark.parametrize("number", [1, 3])
def test_scheduler_joining_with_node_id_already_in_use_exits(lab: Replicas, number: int) -> None:
    start_index = len(lab.history.submissions)
    duplicate = lab.add_scheduler(number, name=f"twin{number}", host=HOSTS + 1)
    try:
        with Load(lab.history, lab.schedulers[1]) as load:
            load.wait_for(5)
            duplicate.start(wait=False)
            assert duplicate.wait_exit() != 0
            load.wait_for(5)
    finally:
        lab.drop(duplicate)
    assert "Traceback" not in duplicate.log.read_text()
    assert [leader_at(node) for node in lab.daemons] == [1] * HOSTS
    assert lab.history.errors_since(start_index) == []
