"""Streams archives between API clients and the file server, with backpressure.

The file server decides what is stored and aborts stalled uploads. This module buffers only a few chunks per archive.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import Any
from urllib.parse import quote

import aiohttp

from taskd.api.dispatch import error_response
from taskd.api.endpoints.cluster import TAR_TYPE
from taskd.api.service import ApiResponse, Caller, StreamedBody
from taskd.api.time_slicing import FairShare
from taskd.errors import NotFound, TaskdError, Unavailable, WorkerUnreachable
from taskd.fileserver.main import CONNECTIONS_MAX, uploader_for_caller, uploader_headers
from taskd.util.ipc.stream_frames import (
    FRAME_BYTES_MAX,
    FRAME_HEADER,
    UPGRADE_RESPONSE,
    FrameKind,
    build_stream_request,
)

# Concurrent transfers; the rest wait. The daemon needs its other file server connections for tasks.
TRANSFERS_MAX = CONNECTIONS_MAX // 2
USER_TRANSFERS_MAX = 8
STREAM_IDLE_TIMEOUT_S = 60.0


class FileTransfers:
    """The uploads and downloads that pass through a daemon's API. `socket` is the path of files.sock."""

    def __init__(self, socket: str) -> None:
        self._socket = socket
        self._slots = FairShare(TRANSFERS_MAX, USER_TRANSFERS_MAX)

    async def put(self, caller: Caller, name: str, upload: StreamedBody) -> ApiResponse:
        """Store an archive. `upload` is read only after the leader has accepted its size.

        Raises Unavailable, and the errors of `upload`.
        """
        headers = {"Content-Length": str(upload.size)}
        async with self._request(caller, "PUT", name, headers, data=upload.parts, expect100=True) as response:
            return await read_response(response)

    async def get(self, caller: Caller, name: str) -> ApiResponse:
        """Return an archive as a stream that the caller must close, or an error response. Raises Unavailable."""
        errors: list[ApiResponse] = []

        async def download() -> AsyncGenerator[bytes]:
            """Yield b"" once the request succeeds, then the archive. An error response is appended to `errors`."""
            async with self._request(caller, "GET", name, {}) as response:
                if response.status != HTTPStatus.OK:
                    errors.append(await read_response(response))
                    return
                yield b""  # From here on, closing the generator ends the request.
                async for chunk in response.content.iter_any():
                    yield chunk

        chunks = download()
        await anext(chunks, None)  # Runs until the response status is known.
        return errors[0] if errors else ApiResponse(content_type=TAR_TYPE, stream=chunks)

    async def read_stream(self, caller: Caller, name: str) -> ApiResponse:
        """Relay an archive that a worker streams live, without storing it, to an API client.

        `name` is the stream's 32-digit hex ID. The caller must close the response's stream. Raises NotFound,
        WorkerUnreachable.
        """
        if not re.fullmatch("[0-9a-f]{32}", name):
            raise NotFound("invalid stream name", field="id")

        async def receive() -> AsyncGenerator[bytes]:
            """Yield b"" once the stream is connected, and then its data."""
            async with self._slots.hold(caller.user, 1), self._connect_to_stream(name) as reader:
                yield b""  # From here on, closing the generator ends the stream.
                while chunk := await _read_frame(reader):
                    yield chunk

        chunks = receive()
        await anext(chunks)  # Connect now, so that an error is raised before the response starts.
        return ApiResponse(content_type=TAR_TYPE, stream=chunks)

    @asynccontextmanager
    async def _connect_to_stream(self, stream: str) -> AsyncIterator[asyncio.StreamReader]:
        """Connect to a named stream through the file server, and yield a reader for the worker's data."""
        try:
            reader, writer = await asyncio.open_unix_connection(self._socket, limit=FRAME_BYTES_MAX)
        except OSError as error:
            raise file_server_unavailable(error) from None
        try:
            writer.write(build_stream_request(stream, "client"))
            if await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), STREAM_IDLE_TIMEOUT_S) != UPGRADE_RESPONSE:
                raise WorkerUnreachable("the worker did not send the files", advice="see `taskd status`")
            yield reader
        except OSError, EOFError:
            raise WorkerUnreachable("the transfer from the worker was interrupted") from None
        finally:
            writer.close()

    @asynccontextmanager
    async def _request(
        self, caller: Caller, method: str, name: str, headers: dict[str, str], **options: Any
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send an archive request to the file server on the caller's behalf, subject to the transfer limits."""
        headers = headers | uploader_headers(uploader_for_caller(caller))
        try:
            async with (
                self._slots.hold(caller.user, 1),
                open_session(self._socket) as session,
                session.request(method, archive_url(name), headers=headers, **options) as response,
            ):
                yield response
        except (aiohttp.ClientError, OSError) as error:
            if isinstance(error.__cause__, TaskdError):  # aiohttp wraps errors raised by the request body.
                raise error.__cause__ from None
            raise file_server_unavailable(error) from None


async def _read_frame(reader: asyncio.StreamReader) -> bytes:
    """Return the payload of the stream's next frame, or b"" at a clean EOF. Raises OSError, EOFError."""
    async with asyncio.timeout(STREAM_IDLE_TIMEOUT_S):
        kind, size = FRAME_HEADER.unpack(await reader.readexactly(FRAME_HEADER.size))
        if kind == FrameKind.EOF:
            return b""
        if kind != FrameKind.DATA or not 0 < size <= FRAME_BYTES_MAX:
            raise EOFError
        return await reader.readexactly(size)


def open_session(socket: str) -> aiohttp.ClientSession:
    """Open a session with the file server, without timeouts."""
    return aiohttp.ClientSession(connector=aiohttp.UnixConnector(socket), timeout=aiohttp.ClientTimeout())


async def request_file_server(
    session: aiohttp.ClientSession, method: str, name: str, body: bytes | None = None, /, **headers: str
) -> ApiResponse:
    """Send a request to the file server and read its small response. Failures are returned as error responses."""
    try:
        async with session.request(method, archive_url(name), data=body, headers=headers) as response:
            return await read_response(response)
    except (aiohttp.ClientError, OSError) as error:
        return error_response(file_server_unavailable(error))


def archive_url(name: str) -> str:
    """Return an archive's file server URL. The host is a placeholder, because requests use a Unix socket."""
    return f"http://files/v1/files/{quote(name, safe='')}"


async def read_response(response: aiohttp.ClientResponse) -> ApiResponse:
    """Read a small file server response into memory. Raises aiohttp.ClientError."""
    return ApiResponse(response.status, response.content_type, await response.read())


def file_server_unavailable(error: Exception) -> Unavailable:
    return Unavailable(f"the file server on this machine is not responding: {error!r}")
