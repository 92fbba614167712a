"""The asyncio transport to a daemon, over its Unix socket or HTTPS. aiohttp pools the connections."""

import asyncio
import io
import math
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping

import aiohttp
from yarl import URL

from taskd.client.errors import ApiError, ConnectionLost, NoDaemon, ProtocolError
from taskd.client.request import (
    CLOSED_MESSAGE,
    CONCURRENT_REQUESTS_MAX,
    ERROR_BYTES_MAX,
    FINISH_S,
    NO_DEADLINE,
    RESPONSE_S_MIN,
    TIMEOUT_S,
    Deadline,
    HttpRequest,
    LineSplitter,
    RetryBudget,
    parse_error,
)
from taskd.client.transport import BaseTransport
from taskd.version import VERSION

WHOLE_BODY_BYTES_MAX = 1 << 20  # A larger body is sent in chunks, so that it does not block the event loop.


class AsyncStream:
    """A response whose body is read as it arrives. Close it, or read it to its end."""

    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self._response = response
        self._is_aborted = False

    async def read(self) -> bytes:
        """Return the next chunk of the body; empty at EOF.

        Raises ConnectionLost, or ValueError if the client was closed before EOF.
        """
        try:
            return await self._response.content.readany()
        except aiohttp.ClientError as error:
            if self._is_aborted:
                raise ValueError(CLOSED_MESSAGE) from None
            raise ConnectionLost() from error

    async def read_all(self, timeout_s: float | None, bytes_max: float = math.inf) -> bytes:
        """Read the whole body, or about `bytes_max` of it. Raises TimeoutError after `timeout_s` without data."""
        body = bytearray()
        while len(body) < bytes_max:
            async with asyncio.timeout(timeout_s):
                chunk = await self.read()
            if not chunk:
                break
            body += chunk
        return bytes(body)

    async def finish(self) -> None:
        """Drain a response that has no more data, so that its connection can be reused. Close it after FINISH_S."""
        try:
            async with asyncio.timeout(FINISH_S):
                while await self.read():
                    pass
        except TimeoutError, NoDaemon, ValueError:
            self.close()

    def close(self) -> None:
        self._response.close()

    def abort(self) -> None:
        """Stop reading because the client was closed. A fully received body can still be read."""
        if not self._response.closed:
            self._is_aborted = True
            self._response.close()


class _Fingerprint(aiohttp.Fingerprint):
    """The SHA-256 of the only certificate that the daemon may present."""

    def check(self, transport: asyncio.Transport) -> None:
        """Raise ServerFingerprintMismatch for any other certificate, and abort the connection.

        aiohttp alone would wait for the peer to close, which may outlast the event loop.
        """
        try:
            super().check(transport)
        except aiohttp.ServerFingerprintMismatch:
            # Abort later, because aiohttp still uses the transport.
            asyncio.get_running_loop().call_soon(transport.abort)
            raise


class AsyncTransport(BaseTransport):
    """Sends requests to one daemon, from one event loop. See Transport for the arguments."""

    def __init__(
        self, socket_path: str | None = None, *, access: str | None = None, retry_timeout_s: float = 0.0
    ) -> None:
        super().__init__(socket_path, access, retry_timeout_s)
        self._sessions: dict[bool, aiohttp.ClientSession] = {}
        self._streams: weakref.WeakSet[AsyncStream] = weakref.WeakSet()
        # Streams take no slot: they can be long-lived, and would block requests.
        self._request_slots = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)

    async def request(self, request: HttpRequest, deadline: Deadline = NO_DEADLINE) -> bytes:
        """Send a request and return the response body.

        Raises ApiError, NoDaemon, ConnectionLost, ProtocolError, or TimeoutError once the deadline, which all attempts
        share, has passed.
        """

        async def attempt(request: HttpRequest) -> bytes:
            async with asyncio.timeout(deadline.read_timeout_s(RESPONSE_S_MIN)):
                await self._request_slots.acquire()
            try:
                return await self._read_all(deadline.limit_timeout(request))
            finally:
                self._request_slots.release()

        return await self._with_retries(request, deadline, attempt)

    async def _read_all(self, request: HttpRequest) -> bytes:
        stream = await self._open(request)
        try:
            return await stream.read_all(request.timeout_s)
        finally:
            stream.close()

    async def open(self, request: HttpRequest, deadline: Deadline = NO_DEADLINE) -> AsyncStream:
        """Return the response as a stream as soon as its headers arrive. Raises the same errors as `request`."""
        return await self._with_retries(request, deadline, self._open)

    async def lines(self, request: HttpRequest) -> AsyncIterator[bytes]:
        """Yield the lines of a response as they arrive. Raises the same errors as `open`."""
        lines = LineSplitter()
        stream = await self.open(request)
        try:
            while data := await stream.read():
                for line in lines.feed(data):
                    yield line
        finally:
            stream.close()

    async def close(self) -> None:
        """Close all connections, including open streams. Later requests raise ValueError."""
        self._is_closed = True
        for stream in list(self._streams):
            stream.abort()
        for session in self._sessions.values():
            await session.close()

    def __del__(self) -> None:
        """Close any sessions that the caller left open. Otherwise aiohttp would log errors that confuse the user."""
        for session in self._sessions.values():
            if session.connector is not None:
                session.connector.close().__await__()  # It closes immediately; the await only avoids a warning.

    async def _with_retries[ResponseT](
        self, request: HttpRequest, deadline: Deadline, attempt: Callable[[HttpRequest], Awaitable[ResponseT]]
    ) -> ResponseT:
        """Await `attempt`, retrying after transient errors until `retry_timeout_s` or the deadline expires."""
        retry_budget = RetryBudget(self.retry_timeout_s)
        while True:
            try:
                return await attempt(deadline.limit_timeout(request))
            except TimeoutError:
                raise self._timeout_error(request, deadline) from None
            except (ApiError, NoDaemon) as error:
                pause_s = retry_budget.delay_or_raise(error, deadline, request.is_repeatable, self._has_responded)
            await asyncio.sleep(pause_s)

    async def _open(self, request: HttpRequest) -> AsyncStream:
        """Send a request and return its response. Only an idempotent request may reuse an idle connection."""
        if request.is_repeatable:
            try:
                return await self._exchange(request, may_reuse=True)
            except ConnectionLost:
                # The idle connection may have been closed unnoticed. A new one shows whether the daemon is running.
                pass
        return await self._exchange(request, may_reuse=False)

    async def _exchange(self, request: HttpRequest, *, may_reuse: bool) -> AsyncStream:
        """Send a request once, and return the response body as a stream. An error status raises the API's error."""
        body = request.body if len(request.body) <= WHOLE_BODY_BYTES_MAX else io.BytesIO(request.body)
        async with asyncio.timeout(request.timeout_s):
            response = await self._send(request.method, request.target, body or None, may_reuse=may_reuse)
        self._has_responded = True
        stream = AsyncStream(response)
        self._streams.add(stream)
        if response.status >= 400:
            try:
                raise parse_error(response.status, await stream.read_all(request.timeout_s, ERROR_BYTES_MAX))
            finally:
                stream.close()
        return stream

    async def forward(
        self, method: str, target: str, headers: Mapping[str, str], body: aiohttp.StreamReader | None
    ) -> aiohttp.ClientResponse:
        """Proxy another client's request, without retries, and return the raw response, even an error.

        The caller must close the response. Raises NoDaemon, ConnectionLost, ProtocolError, or OSError if no connection
        can be made.
        """
        return await self._send(method, target, body, headers, may_reuse=method == "GET")

    async def _send(
        self,
        method: str,
        target: str,
        body: bytes | io.BytesIO | aiohttp.StreamReader | None,
        headers: Mapping[str, str] | None = None,
        *,
        may_reuse: bool,
    ) -> aiohttp.ClientResponse:
        """Make one request with aiohttp, and translate its errors. Without `may_reuse`, it gets a new connection."""
        if self._is_closed:
            raise ValueError(CLOSED_MESSAGE)
        session = self._session(may_reuse)
        try:
            return await session.request(
                method,
                URL(target, encoded=True),
                data=body,
                headers=headers,
                allow_redirects=False,
                ssl=True if self._remote is None else self._remote.context,
            )
        except TimeoutError:
            raise
        except aiohttp.ClientError as error:
            if self._is_closed:  # The client was closed during the request.
                raise ValueError(CLOSED_MESSAGE) from None
            raise self._translate_error(error) from error

    def _session(self, may_reuse: bool) -> aiohttp.ClientSession:
        """Return the session that reuses connections, or the one that opens a new connection per request."""
        session = self._sessions.get(may_reuse)
        if session is not None:
            return session
        path = self.path  # The first use also sets `_remote`.
        headers = {"User-Agent": f"taskd/{VERSION}", "Content-Type": "application/json"}
        connector: aiohttp.BaseConnector
        if self._remote is None:
            url = "http://taskd"
            connector = aiohttp.UnixConnector(path, limit=0, force_close=not may_reuse)
        else:
            url = self._remote.url
            headers["Authorization"] = self._remote.authorization
            fingerprint = self._remote.fingerprint
            connector = aiohttp.TCPConnector(
                limit=0,
                force_close=not may_reuse,
                ssl=_Fingerprint(fingerprint) if fingerprint else True,  # The TLS context is passed per request.
                resolver=aiohttp.ThreadedResolver(),  # The default may be aiodns, which cannot resolve mDNS names.
            )
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=TIMEOUT_S)
        session = aiohttp.ClientSession(url, connector=connector, headers=headers, timeout=timeout)
        self._sessions[may_reuse] = session
        return session

    def _translate_error(self, error: Exception) -> Exception:
        """Convert an aiohttp error to the taskd client error to raise. The default is ConnectionLost."""
        cause = error.__cause__
        if isinstance(error, aiohttp.ClientConnectorError) and isinstance(cause, OSError):
            return self._connect_error(cause) if self._remote is None else self._remote.connect_error(cause)
        if isinstance(error, aiohttp.ServerFingerprintMismatch) and self._remote is not None:
            return self._remote.fingerprint_error()
        if isinstance(error, aiohttp.ClientResponseError):
            return ProtocolError(f"the server at that address does not speak HTTP: {error.message}")
        return ConnectionLost()
