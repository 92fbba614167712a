"""On a multihomed machine, only the scheduler ports and mDNS are open."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import Daemon, eventually
from tests.support.lan import Lan, lan, lan_skip_reason

SKIP_REASON = lan_skip_reason()
pytestmark = [
    pytest.mark.namespaces,
    pytest.mark.skipif(SKIP_REASON is not None, reason=SKIP_REASON or ""),
]

LISTENING = "0A"  # TCP state code in /proc/net/tcp.
PEER_PORT, FILES_PORT, MDNS_PORT = 7710, 7712, 5353


@pytest.fixture
def network() -> Iterator[Lan]:
    """Two hosts, the first with a second interface."""
    with lan(2) as hosts:
        for command in (
            ("link", "add", "eth1", "type", "veth", "peer", "name", "eth1-end"),
            ("addr", "add", "10.98.0.1/24", "dev", "eth1"),
            ("link", "set", "eth1-end", "up"),
            ("link", "set", "eth1", "up"),
        ):
            subprocess.run(["ip", "-n", hosts.host(1), *command], check=True)
        yield hosts


def open_ports(network: Lan, number: int) -> set[tuple[str, int]]:
    """Return the listening TCP ports and bound UDP ports of a host."""
    ports = set()
    for kind in ("tcp", "tcp6", "udp", "udp6"):
        text = subprocess.check_output([*network.prefix(number), "cat", f"/proc/net/{kind}"], text=True)
        for line in text.splitlines()[1:]:
            fields = line.split()
            port = int(fields[1].rpartition(":")[2], 16)
            if kind.startswith("udp") or fields[3] == LISTENING:
                ports.add((kind[:3], port))
    return ports


def test_scheduler_and_worker_open_only_expected_ports(tmp_path: Path, network: Lan) -> None:
    key = tmp_path / "key"
    scheduler = Daemon(tmp_path / "scheduler", key, "scheduler", prefix=network.prefix(1))
    worker = Daemon(tmp_path / "worker", key, "worker", prefix=network.prefix(2))
    assert open_ports(network, 1) == set()
    try:
        scheduler.start()
        worker.start()
        eventually(lambda: scheduler.ok("GET", "/v1/cluster")["workers"] == 1)
        (task_id,) = scheduler.submit({"argv": ["true"]})
        assert scheduler.wait([task_id])[task_id]["state"] == "succeeded"
        assert open_ports(network, 1) == {("tcp", PEER_PORT), ("tcp", FILES_PORT), ("udp", MDNS_PORT)}
        assert open_ports(network, 2) == {("udp", MDNS_PORT)}
    finally:
        for daemon in (worker, scheduler):
            if daemon.process is not None:
                daemon.stop()
    assert open_ports(network, 1) == set()
