"""The daemon's event loop."""

import asyncio
import socket
import threading

import pytest

from taskd.util.system import event_loop


def test_ip_address_is_resolved_without_thread() -> None:
    """uvloop's `sock_connect` makes this call for every connection."""
    pytest.importorskip("uvloop")

    async def resolve() -> None:
        lookup = asyncio.get_running_loop().getaddrinfo("127.0.0.1", 80, family=socket.AF_INET)
        with pytest.raises(StopIteration) as returned:
            lookup.send(None)  # A lookup in a thread would suspend.
        assert [address for *_, address in returned.value.value] == [("127.0.0.1", 80)]

    event_loop.run(resolve())


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_sockets_connect_by_address_and_by_name(host: str) -> None:
    async def connect() -> None:
        with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as client:
            client.setblocking(False)
            await asyncio.get_running_loop().sock_connect(client, (host, server.getsockname()[1]))
            assert client.getpeername() == server.getsockname()

    event_loop.run(connect())


def test_hanging_dns_lookups_do_not_block_other_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("uvloop")
    is_released = threading.Event()

    def getaddrinfo(host: str, *_: object, **__: object) -> list[str]:
        if host == "unresponsive":
            is_released.wait()
        return [host]

    async def resolve() -> object:
        loop = asyncio.get_running_loop()
        stuck = asyncio.gather(*(loop.getaddrinfo("unresponsive", 80) for _ in range(50)))
        await asyncio.sleep(0)
        try:
            return await loop.getaddrinfo("healthy", 80)
        finally:
            is_released.set()
            await stuck

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    assert event_loop.run(resolve()) == ["healthy"]
