"""Joining by hostname when DNS is slow, unresponsive or cannot resolve the name."""

from __future__ import annotations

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
        self.questions: list[str] = []
        self.may_answer = threading.Event()

    def getaddrinfo(self, host: str, port: None, **options: Any) -> list[tuple[Any, ...]]:
        self.questions.append(host)
        self.may_answer.wait()
        if host != NAME:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, 0)) for address in ("127.0.0.9", "127.0.0.1")]


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    yield server
    server.may_answer.set()


async def test_a_slow_look_up_is_named_is_not_repeated_and_leads_to_the_scheduler(
    peers: Peers, names: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolver, "LOOKUP_TIMEOUT_S", 0.05)
    head = await peers.start(1, "scheduler")
    address = f"{NAME}:{head.mesh.port}"
    hand = await peers.start(2, "worker", join=[SimpleNamespace(address=address)])
    errors = hand.mesh.dial_errors
    await until(lambda: errors.messages(time.monotonic()))
    assert errors.messages(time.monotonic()) == [
        f"{address} cannot be resolved (no name server responded within 0.05 s)"
    ]
    with pytest.raises(resolver.NotResolved):
        await hand.mesh._dialer._resolver.addresses(NAME)
    assert names.questions == [NAME]
    names.may_answer.set()
    await hand.until_peers(1)


async def test_the_look_up_does_not_use_the_time_for_connecting(
    peers: Peers, names: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialing, "DIAL_TIMEOUT_S", 0.5)
    head = await peers.start(1, "scheduler")
    hand = await peers.start(2, "worker", join=[SimpleNamespace(address=f"{NAME}:{head.mesh.port}")])
    await until(lambda: names.questions)
    asyncio.get_running_loop().call_later(0.6, names.may_answer.set)
    await hand.until_peers(1)
    assert names.questions == [NAME]


async def test_an_answer_that_came_too_late_is_used_once(names: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resolver, "LOOKUP_TIMEOUT_S", 0.01)
    asking = resolver.Resolver()
    with pytest.raises(resolver.NotResolved):
        await asking.addresses(NAME)
    names.may_answer.set()
    await asking._lookups[NAME]
    names.may_answer.clear()
    assert await asking.addresses(NAME) == ["127.0.0.9", "127.0.0.1"]
    with pytest.raises(resolver.NotResolved):
        await asking.addresses(NAME)


async def test_an_unknown_name_is_not_a_closed_port(peers: Peers, names: NameServer) -> None:
    names.may_answer.set()
    hand = await peers.start(2, "worker", join=[SimpleNamespace(address="typo:7710")])
    errors = hand.mesh.dial_errors
    await until(lambda: errors.causes(time.monotonic()))
    assert errors.causes(time.monotonic()) == {DialCause.NO_ADDRESS}
    assert errors.messages(time.monotonic()) == ["typo:7710 cannot be resolved (Name or service not known)"]
