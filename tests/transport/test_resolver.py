"""Joining by hostname when DNS is slow, unresponsive or cannot resolve the name."""

import asyncio
import socket
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from taskd.transport import dialing, resolver
from taskd.transport.dial_errors import DialCause
from tests.transport.peers import Peers, until

NAME = "head.example.org"


class NameServer:
    """A fake DNS server that resolves only NAME, and blocks until `unblocked` is set."""

    def __init__(self) -> None:
        self.queries: list[str] = []
        self.unblocked = threading.Event()

    def getaddrinfo(self, host: str, port: None, **options: Any) -> list[tuple[Any, ...]]:
        self.queries.append(host)
        self.unblocked.wait()
        if host != NAME:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, 0)) for address in ("127.0.0.9", "127.0.0.1")]


@pytest.fixture
def name_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    yield server
    server.unblocked.set()


async def test_slow_dns_lookup_is_reported_and_node_connects_without_repeating_it(
    peers: Peers, name_server: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolver, "LOOKUP_TIMEOUT_S", 0.05)
    head = await peers.start(1, "scheduler")
    address = f"{NAME}:{head.mesh.port}"
    worker = await peers.start(2, "worker", join=[SimpleNamespace(address=address)])
    errors = worker.mesh.dial_errors
    await until(lambda: errors.messages(time.monotonic()))
    assert errors.messages(time.monotonic()) == [
        f"{address} cannot be resolved (no name server responded within 0.05 s)"
    ]
    with pytest.raises(resolver.NotResolved):
        await worker.mesh._dialer._resolver.addresses(NAME)
    assert name_server.queries == [NAME]
    name_server.unblocked.set()
    await worker.until_peers(1)


async def test_dns_lookup_time_does_not_count_toward_connect_timeout(
    peers: Peers, name_server: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialing, "DIAL_TIMEOUT_S", 0.5)
    head = await peers.start(1, "scheduler")
    worker = await peers.start(2, "worker", join=[SimpleNamespace(address=f"{NAME}:{head.mesh.port}")])
    await until(lambda: name_server.queries)
    asyncio.get_running_loop().call_later(0.6, name_server.unblocked.set)
    await worker.until_peers(1)
    assert name_server.queries == [NAME]


async def test_dns_result_arriving_after_timeout_is_used_only_by_next_lookup(
    name_server: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolver, "LOOKUP_TIMEOUT_S", 0.01)
    name_resolver = resolver.Resolver()
    with pytest.raises(resolver.NotResolved):
        await name_resolver.addresses(NAME)
    name_server.unblocked.set()
    await name_resolver._lookups[NAME]
    name_server.unblocked.clear()
    assert await name_resolver.addresses(NAME) == ["127.0.0.9", "127.0.0.1"]
    with pytest.raises(resolver.NotResolved):
        await name_resolver.addresses(NAME)


async def test_unknown_hostname_is_reported_as_unresolved(peers: Peers, name_server: NameServer) -> None:
    name_server.unblocked.set()
    worker = await peers.start(2, "worker", join=[SimpleNamespace(address="typo:7710")])
    errors = worker.mesh.dial_errors
    await until(lambda: errors.causes(time.monotonic()))
    assert errors.causes(time.monotonic()) == {DialCause.NO_ADDRESS}
    assert errors.messages(time.monotonic()) == ["typo:7710 cannot be resolved (Name or service not known)"]
