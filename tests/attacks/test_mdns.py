"""Hostile mDNS packets: each must yield the expected hints, and valid announcements must still be received
afterward.
"""

import asyncio
import itertools
import socket
import struct
from collections.abc import AsyncIterator, Callable, Sequence

import pytest
import pytest_asyncio

from taskd import discovery as discovery_module
from taskd.discovery import ADDRESSES_PER_NAME_MAX, SERVICE, Discovery
from taskd.protocol.messages import NodeInfo

on_one_loop = pytest.mark.asyncio(loop_scope="module")

CLUSTER = "00000000000a77ac"
LOCAL_NODE = NodeInfo(77, "we", ("worker",), b"w" * 16, 4711, "1.0")
WAIT_S = 20.0
NO_HINTS: list[tuple[int, int]] = []
_numbers = itertools.count(1)


def name(text: str) -> bytes:
    return b"".join(bytes([len(label)]) + label for label in text.encode("latin-1").split(b".") if label) + b"\0"


def record(owner: bytes, kind: int, data: bytes, ttl: int = 120) -> bytes:
    return owner + struct.pack("!HHIH", kind, 0x8001 if kind != 12 else 1, ttl, len(data)) + data


def packet(*records: bytes, count: int | None = None) -> bytes:
    return struct.pack("!6H", 0, 0x8400, 0, len(records) if count is None else count, 0, 0) + b"".join(records)


def announcement(
    label: str = "",
    node_id: str = "5",
    *,
    cluster: str | None = CLUSTER,
    port: int = 7710,
    addresses: Sequence[str] = ("10.0.0.5",),
    ttl: int = 120,
    extra_txt: bytes = b"",
    boot: str = "1",
) -> bytes:
    label = label or f"{next(_numbers):032x}"
    owner, host = bytes([len(label)]) + label.encode("latin-1") + name(SERVICE), name(f"h{next(_numbers)}.local")
    fields = [f"id={node_id}", f"boot={boot}"] + ([f"cluster={cluster}"] if cluster is not None else [])
    text = b"".join(bytes([len(field)]) + field.encode() for field in fields) + extra_txt
    return packet(
        record(name(SERVICE), 12, owner, ttl), record(owner, 33, struct.pack("!3H", 0, 0, port) + host, ttl),
        record(owner, 16, text, ttl), *(record(host, 1, socket.inet_aton(address), ttl) for address in addresses),
    )  # fmt: skip


class FakeMesh:
    """Fake mesh that records the hints it receives, in order."""

    port, hosts = 7710, ("127.0.0.1",)
    cluster = "default"

    def __init__(self) -> None:
        self.hints: asyncio.Queue[tuple[int, int]] = asyncio.Queue()
        self.removed: list[str] = []

    def add_hint(self, node_id: int, addresses: Sequence[str], name: str) -> None:
        self.hints.put_nowait((node_id, len(addresses)))

    def remove_hint(self, node_id: int, name: str) -> None:
        self.removed.append(name)

    def add_foreign_node(self, address: str, cluster: str = "") -> None:
        pass

    def add_duplicate_node(self, addresses: Sequence[str]) -> None:
        self.hints.put_nowait((-1, len(addresses)))


class Lan:
    """A node that runs discovery, and a socket that sends packets to it."""

    def __init__(self) -> None:
        self.mesh = FakeMesh()
        self.lines: list[str] = []
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1"))

    def send(self, *packets: bytes) -> None:
        for data in packets:
            self.socket.sendto(data, ("224.0.0.251", 5353))

    async def collect_hints(self, *packets: bytes) -> list[tuple[int, int]]:
        """Send the packets, then a valid marker announcement. Return the hints received before the marker."""
        self.send(*packets)
        marker = 1_000_000 + next(_numbers)
        hints: list[tuple[int, int]] = []
        while True:
            # A new name each time, because each name is reported only once.
            self.send(announcement(node_id=str(marker)))
            try:
                async with asyncio.timeout(2.0):
                    while (hint := await self.mesh.hints.get())[0] != marker:
                        hints.append(hint)
                    return [it for it in hints if it[0] < 1_000_000]
            except TimeoutError:
                continue  # Sent before discovery was listening, or dropped in a flood.


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def lan() -> AsyncIterator[Lan]:
    """Shared by all cases, because discovery takes a second or two to start listening."""
    network = Lan()
    discovery = Discovery(
        LOCAL_NODE,
        lambda: (CLUSTER,),
        network.mesh,
        ("127.0.0.1",),
        lambda level, text, **fields: network.lines.append(text),
        lambda: True,
    )
    task = asyncio.create_task(discovery.run())
    async with asyncio.timeout(WAIT_S):
        await network.collect_hints()
    yield network
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    network.socket.close()


LABEL, LOCAL_LABEL = "ab" * 16, LOCAL_NODE.store_id.hex()
QUERY = struct.pack("!6H", 0, 0, 1, 0, 0, 0) + name(SERVICE) + b"\0\x0c\0\1"
LOOP = packet(record(b"\xc0\x0c", 12, b"\xc0\x0c"))
ATTACKS: dict[str, tuple[Callable[[], Sequence[bytes]], list[tuple[int, int]]]] = {
    "valid scheduler (control)": (lambda: [announcement()], [(5, 1)]),
    "another cluster": (lambda: [announcement(cluster="f" * 16)], NO_HINTS),
    "no cluster": (lambda: [announcement(cluster=None)], NO_HINTS),
    "many clusters": (lambda: [announcement(cluster=",".join(["x"] * 50))], NO_HINTS),
    "our cluster among several, as during key rotation":
        (lambda: [announcement(cluster=f"{'f' * 16},{CLUSTER}")], [(5, 1)]),
    "no id": (lambda: [announcement(node_id="")], NO_HINTS),
    "non-numeric ID": (lambda: [announcement(node_id="five")], NO_HINTS),
    "negative ID": (lambda: [announcement(node_id="-5")], NO_HINTS),
    "the id 0": (lambda: [announcement(node_id="0")], NO_HINTS),
    "ID out of range": (lambda: [announcement(node_id=str(1 << 63))], NO_HINTS),
    "an id of two hundred digits": (lambda: [announcement(node_id="9" * 200)], NO_HINTS),
    "non-hex name": (lambda: [announcement("somebody")], NO_HINTS),
    "a name that is too short": (lambda: [announcement("a" * 31)], NO_HINTS),
    "a name of control characters": (lambda: [announcement("\x1b[2J\n\x00" + "a" * 26)], NO_HINTS),
    "a name of 63 bytes": (lambda: [announcement("a" * 63)], NO_HINTS),
    "our id under another name": (lambda: [announcement(node_id="77")], [(-1, 1)]),
    "our name from another process": (lambda: [announcement(LOCAL_LABEL, "77")], [(-1, 1)]),
    "our name from this process": (lambda: [announcement(LOCAL_LABEL, "77", boot="4711")], NO_HINTS),
    "no port": (lambda: [announcement(port=0)], NO_HINTS),
    "unspecified address": (lambda: [announcement(addresses=["0.0.0.0"])], NO_HINTS),
    "multicast address": (lambda: [announcement(addresses=["224.0.0.251"])], NO_HINTS),
    "broadcast address": (lambda: [announcement(addresses=["255.255.255.255"])], NO_HINTS),
    "public Internet address": (lambda: [announcement(addresses=["8.8.8.8"])], NO_HINTS),
    "forty addresses": (
        lambda: [announcement(addresses=[f"10.0.1.{number}" for number in range(40)])], [(5, ADDRESSES_PER_NAME_MAX)],
    ),
    "oversized and truncated TXT strings":
        (lambda: [announcement(extra_txt=b"\xff" + b"x" * 255 + b"\x05abc")], [(5, 1)]),
    "duplicate ID in TXT record": (lambda: [announcement(extra_txt=b"\x04id=9")], [(5, 1)]),
    "goodbye from unknown node": (lambda: [announcement(ttl=0)], NO_HINTS),
    "empty packet": (lambda: [b""], NO_HINTS),
    "half a header": (lambda: [b"\x00" * 7], NO_HINTS),
    "half a packet": (lambda: [announcement()[:60]], NO_HINTS),
    "name compression loop": (lambda: [LOOP] * 50, NO_HINTS),
    "record count exceeds records": (lambda: [packet(count=65535)], NO_HINTS),
    "noise": (lambda: [bytes((index * 7919 + n) % 256 for index in range(1400)) for n in range(50)], NO_HINTS),
    "two hundred queries": (lambda: [QUERY] * 200, NO_HINTS),
}  # fmt: skip


@on_one_loop
@pytest.mark.parametrize(("attack", "expected"), ATTACKS.values(), ids=ATTACKS)
async def test_hostile_mdns_announcement_yields_only_valid_peer_addresses(
    lan: Lan, attack: Callable[[], Sequence[bytes]], expected: list[tuple[int, int]]
) -> None:
    async with asyncio.timeout(WAIT_S):
        assert list(dict.fromkeys(await lan.collect_hints(*attack()))) == expected
    assert [line for line in lan.lines if not line.startswith("ignoring an announced address")] == []
    lan.lines.clear()


@on_one_loop
async def test_discovered_peer_address_is_removed_when_mdns_name_moves_to_another_node(lan: Lan) -> None:
    async with asyncio.timeout(WAIT_S):
        assert await lan.collect_hints(announcement(LABEL, "5")) == [(5, 1)]
        assert (6, 1) in await lan.collect_hints(announcement(LABEL, "6"))
    assert lan.mesh.removed == [LABEL]


@on_one_loop
async def test_announcement_flood_stops_discovery(lan: Lan, monkeypatch: pytest.MonkeyPatch) -> None:
    """Must run last: discovery stops listening afterward."""
    monkeypatch.setattr(discovery_module, "RECORDS_PER_S_MAX", 30)
    text = "mDNS is not working; only schedulers listed in [network] join will be found"
    async with asyncio.timeout(WAIT_S):
        while text not in lan.lines:
            lan.send(*[announcement(node_id=str(number + 10)) for number in range(50)])
            await asyncio.sleep(0.05)


def test_mdns_attack_table_has_at_least_25_cases() -> None:
    assert len(ATTACKS) >= 25
