"""The daemon's end of a socket to a store process. Responses arrive in request order."""

import asyncio
import contextlib
import socket
from collections import deque
from collections.abc import Callable

from msgspec import Struct

from taskd.errors import DatabaseFull, Overloaded, StoreError
from taskd.store.sqlite import wire
from taskd.util.system import periodic
from taskd.util.system.hangs import HangDetector

PING_S = 2.0
WAITING_MAX = 1000  # Maximum waiting callers. This is far above normal use; further requests are rejected.
# Maximum requests awaiting a response. The rest are not sent yet, so they cost nothing if their caller is cancelled.
IN_FLIGHT_MAX = 8


class Channel(asyncio.Protocol):
    """Sends requests over a connected, non-blocking socket. Bound to the event loop on which it is first used.

    This is a protocol rather than a stream, because a stream would delay each commit's response by one loop iteration.
    """

    def __init__(self, stream: socket.socket, get_close_reason: Callable[[], str]) -> None:
        """`get_close_reason` returns a message explaining why the other end closed the socket."""
        self.corruption_message = ""  # from the first response that reported a corrupt database
        self._socket = stream
        self._get_close_reason = get_close_reason
        self._connection: asyncio.Task[None] | None = None  # started by the first request
        self._transport: asyncio.Transport | None = None
        self._early_requests: list[bytearray] = []  # made before the transport was ready
        self._callers = 0
        self._send_permits = asyncio.Semaphore(IN_FLIGHT_MAX)  # held until the response, even if cancelled
        self._waiting: deque[asyncio.Future[wire.StoreResponse]] = deque()  # one per request in flight
        self._response_count = 0
        self._hang_detector: HangDetector | None = None
        self._incoming = bytearray()
        self._close_reason = ""  # empty while the channel is open

    async def request(self, request: Struct) -> wire.StoreResponse:
        """Send a request and return its response.

        Raises:
            StoreError: The request could not be encoded or failed, or the channel is closed.
            Overloaded: Too many callers are waiting.
        """
        if self._close_reason:
            raise StoreError(self._close_reason)
        if self._callers >= WAITING_MAX:
            raise Overloaded()
        try:
            data = wire.frame(request)
        except (TypeError, ValueError, OverflowError) as error:  # A value that msgpack cannot encode.
            raise StoreError(f"cannot encode a database request: {error}") from error
        self._callers += 1
        try:
            response = await self._exchange(data)
        finally:
            self._callers -= 1
        if isinstance(response, wire.Failed):
            if response.is_damaged:
                self.corruption_message = self.corruption_message or response.reason
            raise (DatabaseFull if response.is_disk_full else StoreError)(response.reason)
        return response

    async def watch(self, pid: int, on_hung: Callable[[], None]) -> None:
        """Ping the store process until cancelled, and call `on_hung` if it hangs.

        `pid` is watched initially. Each response then identifies the process that actually serves this socket, which
        may be a fork.
        """
        self._hang_detector = HangDetector(self._awaited_response, on_hung, pid)
        with contextlib.closing(self._hang_detector):
            await periodic.every(PING_S, self._ping_once, self._hang_detector, first_s=0.0)

    async def _ping_once(self, hang_detector: HangDetector) -> None:
        with contextlib.suppress(StoreError, Overloaded):  # A close is reported via `get_close_reason`.
            response = await self.request(wire.Ping())
            assert isinstance(response, wire.Alive), response
            hang_detector.pid = response.pid

    @property
    def waited_s(self) -> float:
        """How long `watch` has been waiting for a pending response."""
        return self._hang_detector.waited_s if self._hang_detector is not None else 0.0

    def _awaited_response(self) -> int | None:
        """Return the sequence number of the pending response, or None. The hang detector treats a change as
        progress.
        """
        return self._response_count if self._waiting else None

    async def _exchange(self, data: bytearray) -> wire.StoreResponse:
        """Send an encoded request once fewer than IN_FLIGHT_MAX are pending, and wait for its response."""
        await self._send_permits.acquire()
        if self._close_reason:
            self._send_permits.release()
            raise StoreError(self._close_reason)
        if self._connection is None:
            self._connection = asyncio.create_task(self._run_connection())
        future: asyncio.Future[wire.StoreResponse] = asyncio.get_running_loop().create_future()
        self._waiting.append(future)
        if self._transport is None:
            self._early_requests.append(data)
        elif not self._transport.is_closing():  # Otherwise `connection_lost` is about to fail the future.
            self._transport.write(data)
        return await future

    async def _run_connection(self) -> None:
        """Attach an asyncio transport to the socket, send any queued requests, and keep it open until this task is
        cancelled, by `_close_with_reason` or by event loop shutdown.
        """
        loop = asyncio.get_running_loop()
        try:
            transport, _ = await loop.create_unix_connection(lambda: self, sock=self._socket.dup())
        except OSError as error:
            self.connection_lost(error)
            return
        try:
            self._transport = transport
            transport.write(b"".join(self._early_requests))
            self._early_requests.clear()
            await loop.create_future()
        finally:
            self.close()
            transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._close_reason:
            self._close_with_reason(self._get_close_reason())

    def data_received(self, data: bytes) -> None:
        """Deliver each complete response to the oldest pending request."""
        if self._close_reason:
            return
        self._incoming += data
        incoming = self._incoming
        start = 0
        while len(incoming) - start >= wire.LENGTH.size:
            (length,) = wire.LENGTH.unpack_from(incoming, start)
            end = start + wire.LENGTH.size + length
            if len(incoming) < end:
                break
            with memoryview(incoming) as view:
                response = wire.decode_response(view[start + wire.LENGTH.size : end])
            self._response_count += 1
            future = self._waiting.popleft()
            self._send_permits.release()
            if not future.done():  # The caller may have been cancelled.
                future.set_result(response)
            start = end
        del incoming[:start]

    def _close_with_reason(self, reason: str) -> None:
        """Close the socket, and fail all waiting and future requests with this reason."""
        if self._close_reason:
            return
        self._close_reason = reason
        if self._connection is not None:
            self._connection.cancel()
        # The transport closes its duplicate of the socket in a later loop iteration. That is too late for
        # `SQLiteStore.close`, which blocks until the process has seen EOF.
        self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        for future in self._waiting:
            self._send_permits.release()
            if not future.done():
                future.set_exception(StoreError(reason))
        self._waiting.clear()
        self._early_requests.clear()

    def close(self) -> None:
        """Close the channel. Callers that are still waiting get a StoreError."""
        self._close_with_reason("the database is closed")
