"""The file server's view of the other schedulers: which one is the leader, and how to send requests to their file
ports.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
from msgspec import Struct
from yarl import URL

from taskd.errors import NoLeader, Refused, Unavailable
from taskd.transport.keyring import KeyRing, server_name

CONNECT_TIMEOUT_S = 10.0  # Generous, because the other scheduler's file server may have to start first.
SCHEDULER_CONNECTIONS_MAX = 200  # per scheduler
TRANSFER_CHUNK_BYTES = 1 << 20


class FilesPort(Struct, frozen=True):
    """Another scheduler's file port, and the cluster key that it accepts."""

    node_id: int
    name: str
    host: str
    port: int
    fingerprint: str
    # Changes each time that scheduler starts, so even a quick restart changes the Cluster.
    boot: int

    def error(self, message: str) -> Unavailable:
        """Build an error attributed to this scheduler or the network path to it."""
        return Unavailable(message, details={"node": self.name})


class Cluster(Struct, frozen=True, tag=True):
    """The leader and the other connected schedulers. The daemon sends this after each change."""

    leader: int | None
    schedulers: tuple[FilesPort, ...]


class OtherSchedulers:
    """Maintains one HTTP session per remote scheduler."""

    def __init__(self, local_id: int, keyring: KeyRing) -> None:
        self.cluster = Cluster(None, ())
        self._local_id = local_id
        self._keyring = keyring
        self._sessions: dict[int, aiohttp.ClientSession] = {}
        self._open_responses: dict[aiohttp.ClientResponse, aiohttp.ClientSession] = {}

    @property
    def is_local_leader(self) -> bool:
        return self.cluster.leader == self._local_id

    def leader(self) -> FilesPort:
        """Return the leader's file port. Raises NoLeader unless the leader is another connected node."""
        for port in self.cluster.schedulers:
            if port.node_id == self.cluster.leader:
                return port
        raise NoLeader

    def is_connected(self, node_id: int) -> bool:
        return any(port.node_id == node_id for port in self.cluster.schedulers)

    async def connect(self, port: FilesPort) -> asyncio.Transport:
        """Open a raw TLS connection to another scheduler's file port, for a stream. Raises Unavailable."""
        try:
            credentials = self._keyring.credentials_to_dial((port.fingerprint,))
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                transport, _ = await asyncio.get_running_loop().create_connection(
                    asyncio.Protocol,
                    port.host,
                    port.port,
                    ssl=credentials.client,
                    server_hostname=server_name(credentials),
                )
        except (Refused, OSError) as error:
            raise port.error(
                f"cannot connect to the file server of {port.name} ({port.host}, port {port.port}): "
                f"{_describe_connection_error(error)}"
            ) from error
        return transport

    async def update_cluster(self, cluster: Cluster) -> None:
        """Apply a new cluster view. Transfers with departed schedulers fail now rather than after a TCP timeout."""
        self.cluster = cluster
        for lost_id in self._sessions.keys() - {port.node_id for port in cluster.schedulers}:
            session = self._sessions.pop(lost_id)
            for response in [
                response for response, response_session in self._open_responses.items() if response_session is session
            ]:
                response.close()  # Closing the session does not wake a reader that is waiting for more of the body.
            await session.close()

    @contextlib.asynccontextmanager
    async def request(
        self, port: FilesPort, method: str, name: str, **options: Any
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request to another scheduler. Raises Unavailable, including if the transfer is interrupted."""
        prefix = f"no files can be sent to or from {port.name} ({port.host}, port {port.port})"
        if port not in self.cluster.schedulers:
            raise port.error(f"{prefix}: that scheduler has disconnected")
        if port.node_id not in self._sessions:
            self._sessions[port.node_id] = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=SCHEDULER_CONNECTIONS_MAX),
                timeout=aiohttp.ClientTimeout(sock_connect=CONNECT_TIMEOUT_S),
                auto_decompress=False,
                read_bufsize=TRANSFER_CHUNK_BYTES,
            )
        session = self._sessions[port.node_id]
        url = URL.build(scheme="https", host=port.host, port=port.port, path=f"/v1/files/{name}")
        try:
            credentials = self._keyring.credentials_to_dial((port.fingerprint,))
            async with session.request(
                method, url, ssl=credentials.client, server_hostname=server_name(credentials), **options
            ) as response:
                if session.closed:
                    raise port.error(f"{prefix}: that scheduler has disconnected")
                self._open_responses[response] = session
                try:
                    yield response
                finally:
                    del self._open_responses[response]
        except (Refused, aiohttp.ClientError, ConnectionError, TimeoutError) as error:
            raise port.error(f"{prefix}: {_describe_connection_error(error)}") from error
        except (AssertionError, RuntimeError) as error:  # aiohttp raises these if its session was closed.
            if not session.closed:
                raise
            raise port.error(f"{prefix}: that scheduler has disconnected") from error


def _describe_connection_error(error: BaseException) -> str:
    """Describe a connection error for users. aiohttp's message repeats the address and includes the TLS context."""
    if isinstance(error, aiohttp.ClientConnectorError):
        error = error.__cause__ or error
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno)
    return str(error) or "no response"
