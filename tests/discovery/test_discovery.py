"""Tests for discovery: address selection, and mDNS peers that find each other over loopback."""

import asyncio
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import ifaddr
import pytest
from zeroconf.asyncio import AsyncZeroconf

from taskd import discovery as discovery_module
from taskd.cli.commands.doctor_machine import MDNS_LISTEN_S
from taskd.discovery import Discovery, can_dial, detect_schedulers, lan_addresses, networks
from taskd.protocol.messages import NodeInfo
from tests.transport.peers import WAIT_S

SCHEDULER = NodeInfo(1, "head", ("scheduler",), b"h" * 16, 11, "1.0")
WORKER = NodeInfo(2, "hand", ("worker",), b"w" * 16, 22, "1.0")


def adapter(name: str, *ips: str | tuple[str, int, int]) -> ifaddr.Adapter:
    return ifaddr.Adapter(name, name, [ifaddr.IP(ip, 24, name) for ip in ips])


LOOPBACK = adapter("lo", "127.0.0.1", ("::1", 0, 0))
ETHERNET = adapter("eth0", "192.168.1.5", ("fe80::5", 0, 2), ("2001:db8::5", 0, 0))
WIRELESS = adapter("wlp3s0", "192.168.1.9")
DOCKER = adapter("docker0", "172.17.0.1")
VIRTUAL = [
    DOCKER,
    adapter("veth12ab", "10.9.0.1"),
    adapter("br-0f3c", "172.18.0.1"),
    adapter("virbr0", "192.168.122.1"),
]


@pytest.mark.parametrize(
    ("wanted", "adapters", "addresses"),
    [
        ((), [LOOPBACK, ETHERNET, WIRELESS], ["192.168.1.5", "192.168.1.9", "2001:db8::5"]),
        ((), [LOOPBACK, ETHERNET, *VIRTUAL], ["192.168.1.5", "2001:db8::5"]),
        ((), [LOOPBACK, *VIRTUAL], ["127.0.0.1", "::1"]),
        ((), [LOOPBACK], ["127.0.0.1", "::1"]),
        ((), [], []),
        (("docker0",), [LOOPBACK, ETHERNET, DOCKER], ["172.17.0.1"]),
        (("192.168.1.9", "lo"), [LOOPBACK, ETHERNET, WIRELESS], ["127.0.0.1", "192.168.1.9", "::1"]),
        (("eth7",), [LOOPBACK, ETHERNET], []),
    ],
    ids=[
        "physical interfaces",
        "no bridges",
        "bridges only",
        "loopback only",
        "nothing",
        "by name",
        "by address",
        "missing interface",
    ],
)
def test_lan_address_selection(wanted: Sequence[str], adapters: list[ifaddr.Adapter], addresses: list[str]) -> None:
    assert lan_addresses(wanted, adapters) == addresses


@pytest.mark.parametrize(
    ("address", "is_dialled"),
    [
        ("192.168.7.1", True),
        ("100.64.0.9", True),
        ("fe80::1%2", True),
        ("fd00::1", True),
        ("131.159.0.77", True),
        ("131.159.1.77", False),
        ("8.8.8.8", False),
        ("2a00:1450:4001::1", False),
        ("127.0.0.1", False),
        ("::1", False),
        ("0.0.0.0", False),
        ("224.0.0.251", False),
    ],
)
def test_public_addresses_are_dialed_only_on_local_subnet(address: str, is_dialled: bool) -> None:
    """Many university LANs use public addresses. But anyone can announce any address, so without this restriction an
    attacker could make every daemon on a LAN connect to an arbitrary host.
    """
    campus = adapter("eth0", "131.159.0.5")
    assert can_dial(address, networks(["131.159.0.5"], [LOOPBACK, campus])) == is_dialled
    assert can_dial("127.0.0.1", networks(["127.0.0.1"], [LOOPBACK, campus])), (
        "loopback is allowed on a machine with no network"
    )


class FakeMesh:
    """A fake mesh that records discovery hints."""

    def __init__(self, port: int = 7710, hosts: tuple[str, ...] = ("127.0.0.1",)) -> None:
        self.cluster = "default"
        self.foreign_clusters: asyncio.Queue[str] = asyncio.Queue()
        self.port = port
        self.hosts = hosts
        self.address_book: asyncio.Queue[tuple[int, list[str]]] = asyncio.Queue()
        self.removed: asyncio.Queue[int] = asyncio.Queue()

    def add_foreign_node(self, address: str, cluster: str = "") -> None:
        if cluster:
            self.foreign_clusters.put_nowait(cluster)

    def add_hint(self, node_id: int, addresses: Sequence[str], name: str) -> None:
        self.address_book.put_nowait((node_id, list(addresses)))

    def remove_hint(self, node_id: int, name: str) -> None:
        self.removed.put_nowait(node_id)


class Log:
    """Records log calls."""

    def __init__(self) -> None:
        self.lines: asyncio.Queue[tuple[str, str, dict[str, Any]]] = asyncio.Queue()

    def __call__(self, level: str, text: str, **fields: Any) -> None:
        self.lines.put_nowait((level, text, fields))


@asynccontextmanager
async def discovering(node: NodeInfo, mesh: FakeMesh, fingerprint: str, log: Log) -> AsyncIterator[asyncio.Task[None]]:
    task = asyncio.create_task(Discovery(node, lambda: (fingerprint,), mesh, ("127.0.0.1",), log, lambda: False).run())
    try:
        yield task
    finally:
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


async def run_loop_iterations(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_worker_discovers_scheduler_and_its_departure() -> None:
    fingerprint = "0123456789abcdef"
    mesh, other_cluster_mesh, log = FakeMesh(), FakeMesh(), Log()
    async with asyncio.timeout(WAIT_S), discovering(WORKER, mesh, fingerprint, log):
        async with discovering(SCHEDULER, FakeMesh(7711), fingerprint, log):
            assert await mesh.address_book.get() == (1, ["127.0.0.1:7711"])
            # A node of another cluster receives the same record and ignores it.
            async with (
                discovering(WORKER, other_cluster_mesh, "f" * 16, log),
                discovering(WORKER, again := FakeMesh(), fingerprint, log),
            ):
                assert await again.address_book.get() == (1, ["127.0.0.1:7711"])
                other = "another cluster runs on this machine"
                assert await log.lines.get() == ("info", other, {"address": "127.0.0.1"})
        assert await mesh.removed.get() == 1
    assert other_cluster_mesh.address_book.empty()
    while not log.lines.empty():  # Any of the four nodes may also discover a cluster unrelated to this test.
        assert log.lines.get_nowait()[:2] == ("info", other)


async def test_another_local_process_discovers_daemon() -> None:
    async with asyncio.timeout(WAIT_S), discovering(SCHEDULER, FakeMesh(7711), "0123456789abcdef", Log()):
        assert await asyncio.to_thread(detect_schedulers, ["127.0.0.1"], MDNS_LISTEN_S)


async def test_discovery_queries_are_repeated(scale_time) -> None:
    """The mDNS library queries only for its first 14 s, so it would miss a link that comes up later. Each round reports
    the known schedulers again.
    """
    scale_time(0.2 / discovery_module.LEADERLESS_QUERY_INTERVAL_S)  # A round sends its first query within 0.12 s.
    fingerprint = "00000000000000bb"
    mesh, log = FakeMesh(), Log()
    async with (
        asyncio.timeout(WAIT_S),
        discovering(SCHEDULER, FakeMesh(7711), fingerprint, log),
        discovering(WORKER, mesh, fingerprint, log),
    ):
        for _ in range(5):
            assert await mesh.address_book.get() == (1, ["127.0.0.1:7711"])


async def test_discovery_works_if_query_is_due_before_mdns_sockets_are_ready(scale_time) -> None:
    """The second round of queries is due before the mDNS library has set up its sockets."""
    scale_time(0)
    fingerprint = "00000000000000ee"
    mesh, log = FakeMesh(), Log()
    async with asyncio.timeout(WAIT_S), discovering(WORKER, mesh, fingerprint, log):
        await run_loop_iterations(3)
        scale_time(1)
        async with discovering(SCHEDULER, FakeMesh(7711), fingerprint, log):
            assert await mesh.address_book.get() == (1, ["127.0.0.1:7711"])


@pytest.mark.parametrize("node", [SCHEDULER, WORKER], ids=["scheduler", "worker"])
@pytest.mark.parametrize("iterations", [1, 2, 4])
async def test_cancellation_during_startup_closes_the_sockets(node: NodeInfo, iterations: int) -> None:
    before = set(os.listdir("/proc/self/fd"))
    async with asyncio.timeout(WAIT_S), discovering(node, FakeMesh(), "00000000000000ef", Log()):
        await run_loop_iterations(iterations)
    assert set(os.listdir("/proc/self/fd")) <= before


async def test_scheduler_restarted_on_another_port_is_discovered() -> None:
    fingerprint = "00000000000000aa"
    mesh, log = FakeMesh(), Log()
    async with asyncio.timeout(WAIT_S), discovering(WORKER, mesh, fingerprint, log):
        async with discovering(SCHEDULER, FakeMesh(7711), fingerprint, log):
            assert await mesh.address_book.get() == (1, ["127.0.0.1:7711"])
        assert await mesh.removed.get() == 1
        async with discovering(SCHEDULER, FakeMesh(7712), fingerprint, log):
            assert await mesh.address_book.get() == (1, ["127.0.0.1:7712"])


async def test_mdns_failures_are_logged_once_and_not_fatal(monkeypatch: pytest.MonkeyPatch, scale_time) -> None:
    scale_time(0.0001)
    tries = 0

    class Broken:
        def __init__(self, **_: Any) -> None:
            nonlocal tries
            tries += 1
            if tries < 5:
                raise OSError(19, "No such device")
            monkeypatch.setattr(discovery_module, "AsyncZeroconf", AsyncZeroconf)
            raise OSError(98, "Address already in use")

    monkeypatch.setattr(discovery_module, "AsyncZeroconf", Broken)
    log = Log()
    async with asyncio.timeout(WAIT_S), discovering(SCHEDULER, FakeMesh(), "f" * 16, log):
        first, second, third = [await log.lines.get() for _ in range(3)]
    assert [text for _, text, _ in (first, second)] == [
        "mDNS is not working; only schedulers listed in [network] join will be found"
    ] * 2
    assert "No such device" in first[2]["reason"]
    assert "Address already in use" in second[2]["reason"]
    assert third[1] == "mDNS is working again"


async def test_file_descriptor_exhaustion_is_not_fatal(monkeypatch: pytest.MonkeyPatch) -> None:
    def get_adapters() -> None:
        raise OSError(24, "Too many open files")

    monkeypatch.setattr(ifaddr, "get_adapters", get_adapters)
    log = Log()
    async with asyncio.timeout(WAIT_S), discovering(SCHEDULER, FakeMesh(), "f" * 16, log):
        assert "Too many open files" in (await log.lines.get())[2]["reason"]


async def test_missing_network_logs_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(discovery_module, "lan_addresses", lambda *_: [])
    log = Log()
    async with asyncio.timeout(WAIT_S), discovering(SCHEDULER, FakeMesh(), "f" * 16, log):
        level, _, fields = await log.lines.get()
    assert level == "warning"
    assert fields["reason"] == "no network interface has an address"


async def test_cluster_with_same_key_and_other_name_is_not_dialed() -> None:
    fingerprint = "00000000000000cc"
    mesh, other, log = FakeMesh(), FakeMesh(7711), Log()
    other.cluster = "test"
    async with (
        asyncio.timeout(WAIT_S),
        discovering(SCHEDULER, other, fingerprint, log),
        discovering(WORKER, mesh, fingerprint, log),
    ):
        assert await mesh.foreign_clusters.get() == "test"
    assert mesh.address_book.empty()


@pytest.mark.parametrize(("logged_max", "expected"), [(16, 3), (2, 2)])
async def test_announced_addresses_outside_lan_are_logged_once_and_up_to_a_limit(
    monkeypatch: pytest.MonkeyPatch, scale_time, logged_max: int, expected: int
) -> None:
    scale_time(0.2 / discovery_module.LEADERLESS_QUERY_INTERVAL_S)
    monkeypatch.setattr(discovery_module, "IGNORED_LOGGED_MAX", logged_max)
    fingerprint = "00000000000000dd"
    campus = FakeMesh(7711, ("127.0.0.1", "131.159.1.1", "131.159.1.2", "131.159.1.3"))
    mesh, log = FakeMesh(), Log()
    async with (
        asyncio.timeout(WAIT_S),
        discovering(SCHEDULER, campus, fingerprint, log),
        discovering(WORKER, mesh, fingerprint, log),
    ):
        for _ in range(5):
            assert await mesh.address_book.get() == (1, ["127.0.0.1:7711"])
    lines = [log.lines.get_nowait() for _ in range(log.lines.qsize())]
    ignored = [fields["address"] for _, text, fields in lines if "ignoring an announced address" in text]
    assert len(ignored) == len(set(ignored)) == expected
