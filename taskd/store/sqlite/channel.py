"""The daemon's end of a socket to a process of its store. Requests and answers are in the same order."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections import deque
from collections.abc import Callable

from msgspec import Struct

from taskd.errors import NoRoom, Overloaded, StoreError
from taskd.store.sqlite import wire
from taskd.util.system.hangs import HangDetector

PING_S = 2.0
WAITING_MAX = 1000  # Callers that wait. This is far above normal use, so further requests are rejected.
# Requests that are sent and not answered. The others are not sent yet, so they cost nothing once their caller has left.
SENT_MAX = 8


class Channel(asyncio.Protocol):
    """Sends requests on a connected, non-blocking socket. Belongs to the event loop on which it is first used.

    A protocol and not a stream, because a stream would delay the answer to each commit by one more turn of the loop.
    """

    def __init__(self, stream: socket.socket, why_ended: Callable[[], str]) -> None:
        """`why_ended` returns in words why the other end closed the socket."""
        self.damage = ""  # the first answer that has called the database damaged
        self._socket = stream
        self._why_ended = why_ended
        self._connection: asyncio.Task[None] | None = None  # started by the first request
        self._transport: asyncio.Transport | None = None
        self._early_requests: list[bytearray] = []  # made before the transport was ready
        self._callers = 0
        self._send_permits = asyncio.Semaphore(SENT_MAX)  # held until the answer, even if the caller has left
        self._waiting: deque[asyncio.Future[wire.Answer]] = deque()  # for the requests that are sent
        self._answer_count = 0
        self._hang_detector: HangDetector | None = None
        self._incoming = bytearray()
        self._end_reason = ""  # why the channel has ended; empty while it is open

    async def ask(self, request: Struct) -> wire.Answer:
        """The answer to a request. Raises StoreError if the request cannot be encoded or answered, or the other end is
        gone; Overloaded."""
        if self._end_reason:
            raise StoreError(self._end_reason)
        if self._callers >= WAITING_MAX:
            raise Overloaded()
        try:
            data = wire.frame(request)
        except (TypeError, ValueError, OverflowError) as error:  # A value that msgpack cannot encode.
            raise StoreError(f"a request to the database cannot be made: {error}") from error
        self._callers += 1
        try:
            answer = await self._exchange(data)
        finally:
            self._callers -= 1
        if isinstance(answer, wire.Failed):
            if answer.is_damaged:
                self.damage = self.damage or answer.reason
            raise (NoRoom if answer.lacks_room else StoreError)(answer.reason)
        return answer

    async def watch(self, pid: int, on_hung: Callable[[], None]) -> None:
        """Ping the other process until cancelled, and call `on_hung` if it hangs.

        `pid` is watched at first. Each answer then names the process that really serves this socket, which may be a
        fork.
        """
        self._hang_detector = HangDetector(self._awaited_answer, on_hung, pid)
        with contextlib.closing(self._hang_detector):
            while True:
                with contextlib.suppress(StoreError, Overloaded):  # An end is reported through `why_ended`.
                    answer = await self.ask(wire.Ping())
                    assert isinstance(answer, wire.Alive), answer
                    self._hang_detector.pid = answer.pid
                await asyncio.sleep(PING_S)

    @property
    def waited_s(self) -> float:
        """For how long `watch` has seen no answer, although one is due."""
        return self._hang_detector.waited_s if self._hang_detector is not None else 0.0

    def _awaited_answer(self) -> int | None:
        """The sequence number of the answer that is due, or None. The hang detector takes a change as progress."""
        return self._answer_count if self._waiting else None

    async def _exchange(self, data: bytearray) -> wire.Answer:
        """Send an encoded request as soon as fewer than SENT_MAX are unanswered, and wait for its answer."""
        await self._send_permits.acquire()
        if self._end_reason:
            self._send_permits.release()
            raise StoreError(self._end_reason)
        if self._connection is None:
            self._connection = asyncio.create_task(self._stay_connected())
        future: asyncio.Future[wire.Answer] = asyncio.get_running_loop().create_future()
        self._waiting.append(future)
        if self._transport is None:
            self._early_requests.append(data)
        elif not self._transport.is_closing():  # Otherwise `connection_lost` is about to fail the future.
            self._transport.write(data)
        return await future

    async def _stay_connected(self) -> None:
        """Own the transport until this task is cancelled: by `_end`, or because the event loop ends first."""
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
        if not self._end_reason:
            self._end(self._why_ended())

    def data_received(self, data: bytes) -> None:
        """Give each complete answer to the oldest request."""
        if self._end_reason:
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
                answer = wire.decode_answer(view[start + wire.LENGTH.size : end])
            self._answer_count += 1
            future = self._waiting.popleft()
            self._send_permits.release()
            if not future.done():  # The caller may have been cancelled.
                future.set_result(answer)
            start = end
        del incoming[:start]

    def _end(self, reason: str) -> None:
        """Close the socket, and fail all waiting and future requests with this reason."""
        if self._end_reason:
            return
        self._end_reason = reason
        if self._connection is not None:
            self._connection.cancel()
        # The transport closes its copy of the socket in a later turn of the loop. That is too late for
        # `SQLiteStore.close`, which blocks until the process has seen the end of the stream.
        self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        for future in self._waiting:
            self._send_permits.release()
            if not future.done():
                future.set_exception(StoreError(reason))
        self._waiting.clear()
        self._early_requests.clear()

    def close(self) -> None:
        """Close. Callers that are still waiting get a StoreError."""
        self._end("the database is closed")
