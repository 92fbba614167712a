"""Tests that nodes discover each other given only a role and a shared key."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, Daemon, eventually
from tests.support.lan import Lan, lan, lan_skip_reason

REASON = lan_skip_reason()


def test_default_daemons_discover_each_other_by_mdns(fresh: Cluster) -> None:
    head = fresh.add("head", "scheduler").start()
    worker = fresh.add("worker", "worker").start()
    fresh.wait_for_workers(1)
    (result,) = worker.ok("POST", "/v1/tasks?wait=30", {"argv": ["true"]})["results"]
    assert result["state"] == "succeeded"
    assert head.ok("GET", f"/v1/tasks/{result['id']}")["worker_name"] == "worker"


def test_worker_can_start_before_key_or_scheduler_exists(fresh: Cluster) -> None:
    worker = fresh.add("worker", "worker").start(wait=False)
    eventually(lambda: worker.log.exists() and "key" in worker.log.read_text())
    fresh.add("head", "scheduler").start()
    worker.wait_ready()
    fresh.wait_for_workers(1)


def test_scheduler_restarted_on_another_port_is_rediscovered(fresh: Cluster) -> None:
    head = fresh.add("head", "scheduler", "--listen", "127.0.0.1:0").start()
    fresh.add("worker", "worker").start()
    fresh.wait_for_workers(1)
    head.kill()
    head.start()
    fresh.wait_for_workers(1)
    (result,) = head.ok("POST", "/v1/tasks?wait=30", {"argv": ["true"]})["results"]
    assert result["state"] == "succeeded"


@pytest.fixture
def network() -> Iterator[Lan]:
    if REASON is not None:
        pytest.skip(REASON)
    with lan(4) as created:
        yield created


@pytest.mark.namespaces
def test_four_hosts_discover_each_other_and_survive_link_loss(fresh: Cluster, network: Lan, tmp_path: Path) -> None:
    """Uses real mDNS between four hosts, then unplugs and reconnects one of them."""
    fresh.env = {}  # Use all external interfaces, as on a user's machines.
    head = fresh.add("host1", "scheduler", prefix=network.prefix(1)).start()
    for number in (2, 3, 4):
        slots = {"TASKD_WORKER_SLOTS": "2"}
        fresh.add(f"host{number}", "worker", env=slots, prefix=network.prefix(number)).start()
    fresh.wait_for_workers(3)
    nodes = {view["name"]: view for view in head.ok("GET", "/v1/nodes")["nodes"]}
    assert {name: view["address"].split(":")[0] for name, view in nodes.items() if name != "host1"} == {
        "host2": "10.99.0.2",
        "host3": "10.99.0.3",
        "host4": "10.99.0.4",
    }
    command = f"echo $TASKD_FENCE > {tmp_path}/$TASKD_TASK_ID; sleep 0.2"
    ids = head.submit(*[{"shell": command, "on_lost": "retry"}] * 60)
    eventually(lambda: len(os.listdir(tmp_path)) > 12)
    network.cut(3)
    eventually(lambda: node_state(head, "host3") == "lost")
    results = head.wait(ids)
    assert {result["state"] for result in results.values()} == {"succeeded"}
    network.reconnect(3)
    eventually(lambda: node_state(head, "host3") == "up")
    assert head.wait(head.submit({"argv": ["true"]}))


@pytest.mark.namespaces
def test_nodes_started_before_link_is_up_find_each_other(fresh: Cluster, network: Lan) -> None:
    """Simulates a power cut after which the computers boot before the switch."""
    fresh.env = {}
    head = fresh.add("host1", "scheduler", prefix=network.prefix(1)).start()
    worker = fresh.add("host2", "worker", prefix=network.prefix(2)).start()
    fresh.wait_for_workers(1)
    worker.stop()
    head.stop()
    network.cut(2)
    head.start()
    worker.start(wait=False)
    eventually(lambda: "no scheduler reached" in worker.log.read_text())
    assert "tried=mDNS, 10.99.0.1:7710" in worker.log.read_text().replace('"', "")
    network.reconnect(2)
    fresh.wait_for_workers(1)


def node_state(head: Daemon, name: str) -> str:
    nodes = head.ok("GET", "/v1/nodes")["nodes"]
    return next(view["state"] for view in nodes if view["name"] == name)
