"""Tests the simulated LAN's faults: each cuts exactly the intended links and can be repaired."""

import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.support.cluster import eventually
from tests.support.lan import Lan, lan, lan_skip_reason

REASON = lan_skip_reason()
pytestmark = [pytest.mark.namespaces, pytest.mark.skipif(REASON is not None, reason=str(REASON))]

# Sends its number to all hosts. For each input line, it prints the hosts that it received from within 200 ms.
HOST = """
import socket, sys, time
me, count = int(sys.argv[1]), int(sys.argv[2])
own = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
own.bind((f"10.99.0.{me}", 999))
for line in sys.stdin:
    heard = set()
    begun = time.monotonic()
    while time.monotonic() < begun + 0.2:
        for other in range(1, count + 1):
            try:
                own.sendto(b"%d" % me, (f"10.99.0.{other}", 999))
            except OSError:
                pass
        own.settimeout(0.01)
        try:
            while True:
                data = own.recv(10)
                if time.monotonic() > begun + 0.1:
                    heard.add(int(data))
        except OSError:
            pass
    print(*sorted(heard - {me}), flush=True)
"""
FULLY_CONNECTED = {1: {2, 3}, 2: {1, 3}, 3: {1, 2}}


class Hosts:
    """A process on each host."""

    def __init__(self, network: Lan) -> None:
        self._processes = [
            subprocess.Popen(
                [*network.prefix(number), sys.executable, "-c", HOST, str(number), "3"],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
            )
            for number in FULLY_CONNECTED
        ]  # fmt: skip

    def connectivity(self) -> dict[int, set[int]]:
        """Return, for each host, the hosts that it currently receives from."""
        for process in self._processes:
            assert process.stdin is not None
            print("?", file=process.stdin, flush=True)
        senders = {}
        for number, process in zip(FULLY_CONNECTED, self._processes, strict=True):
            assert process.stdout is not None
            senders[number] = {int(word) for word in process.stdout.readline().split()}
        return senders

    def close(self) -> None:
        for process in self._processes:
            process.communicate()


@pytest.fixture(scope="module")
def network() -> Iterator[Lan]:
    with lan(3) as created:
        yield created


@pytest.fixture(scope="module")
def all_hosts(network: Lan) -> Iterator[Hosts]:
    created = Hosts(network)
    try:
        yield created
    finally:
        created.close()


@pytest.fixture
def hosts(all_hosts: Hosts, network: Lan) -> Iterator[Hosts]:
    eventually(lambda: all_hosts.connectivity() == FULLY_CONNECTED)
    yield all_hosts
    network.heal()


def test_host_unplugged_from_simulated_lan_neither_sends_nor_receives(hosts: Hosts, network: Lan) -> None:
    network.cut(2)
    eventually(lambda: hosts.connectivity() == {1: {3}, 2: set(), 3: {1}})
    network.reconnect(2)
    eventually(lambda: hosts.connectivity() == FULLY_CONNECTED)


def test_one_way_link_cut_blocks_only_one_direction_between_two_hosts(hosts: Hosts, network: Lan) -> None:
    network.cut_one_way(1, 2)
    eventually(lambda: hosts.connectivity() == {1: {2, 3}, 2: {3}, 3: {1, 2}})
    network.heal()
    eventually(lambda: hosts.connectivity() == FULLY_CONNECTED)


def test_partition_isolates_groups(hosts: Hosts, network: Lan) -> None:
    network.partition([1, 2], [3])
    eventually(lambda: hosts.connectivity() == {1: {2}, 2: {1}, 3: set()})
    network.partition([1], [2], [3])
    eventually(lambda: hosts.connectivity() == {1: set(), 2: set(), 3: set()})
    network.heal()
    eventually(lambda: hosts.connectivity() == FULLY_CONNECTED)


def test_flapping_link_goes_down_and_up(hosts: Hosts, network: Lan) -> None:
    with network.flapping(1, period_s=2.0):
        for _ in range(2):
            eventually(lambda: hosts.connectivity() == {1: set(), 2: {3}, 3: {2}})
            eventually(lambda: hosts.connectivity() == FULLY_CONNECTED)
    eventually(lambda: hosts.connectivity() == FULLY_CONNECTED)
