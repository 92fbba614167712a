"""A service whose connections a test drives by hand, byte for byte."""

import asyncio
import socket
import ssl
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.support.runner_harness import WAIT_S

NO_CONTENT = b"HTTP/1.1 204 No Content\r\n\r\n"


class RawCall:
    """The service's end of a call whose request has arrived."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    def send(self, data: bytes) -> None:
        self._writer.write(data)

    def close(self) -> None:
        self._writer.close()

    def reset(self) -> None:
        self._writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self._writer.transport.abort()

    async def wait_for_eof(self) -> None:
        """Wait until the worker closes at least its sending side."""
        await asyncio.wait_for(self._reader.read(), WAIT_S)


class RawService:
    """Accepts calls without params."""

    def __init__(self) -> None:
        self.url = ""
        self.calls: list[RawCall] = []
        self.writers: list[asyncio.StreamWriter] = []  # of all connections
        self._unclaimed = asyncio.Queue[RawCall]()

    async def next_call(self) -> RawCall:
        return await asyncio.wait_for(self._unclaimed.get(), WAIT_S)

    async def on_connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        try:
            await reader.readuntil(b"\r\n\r\n{}")
        except asyncio.IncompleteReadError, OSError:  # a connection check
            writer.close()
            return
        self.calls.append(RawCall(reader, writer))
        self._unclaimed.put_nowait(self.calls[-1])


@asynccontextmanager
async def raw_service(tls: ssl.SSLContext | None = None) -> AsyncIterator[RawService]:
    service = RawService()
    async with await asyncio.start_server(service.on_connected, "127.0.0.1", backlog=4096, ssl=tls) as server:
        service.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        try:
            yield service
        finally:
            for writer in service.writers:
                writer.transport.abort()
