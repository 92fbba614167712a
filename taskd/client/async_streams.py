"""Streams the results of many tasks as they finish, for asyncio. Reads streams concurrently, and reconnects."""

import asyncio
import time
from collections.abc import AsyncGenerator

from taskd.client import endpoints
from taskd.client.async_transport import AsyncStream, AsyncTransport
from taskd.client.errors import ApiError, ConnectionLost
from taskd.client.request import DELAY_FIRST_S, OVERLOADED_DELAY_S, Deadline, RetryBudget
from taskd.client.responses import Result, decode_wait_line
from taskd.client.result_stream import ResultReader
from taskd.client.results import MapWindow


class AsyncResultMultiplexer:
    """Multiplexes the results of all tasks in a window. One asyncio task reads each chunk's results."""

    def __init__(self, transport: AsyncTransport, window: MapWindow, deadline: Deadline) -> None:
        self._transport = transport
        self._window = window
        self._deadline = deadline
        self._readers: set[asyncio.Task[None]] = set()
        # Results, and finished readers.
        self._arrived: asyncio.Queue[list[Result] | asyncio.Task[None]] = asyncio.Queue()
        self._rejected_readers = 0  # the number of readers that are waiting because the daemon is overloaded
        self._overload_retry_budget = RetryBudget(transport.retry_timeout_s)

    async def results(self) -> AsyncGenerator[Result]:
        """Yield the results in the window's order. Raises TimeoutError."""
        try:
            while True:
                # Submit tasks until the window is full.
                while not self._rejected_readers and self._window.has_capacity:
                    if (chunk := self._window.next_chunk()) is not None:
                        reader = asyncio.create_task(self._read(ResultReader(chunk, decode_wait_line)))
                        reader.add_done_callback(self._arrived.put_nowait)
                        self._readers.add(reader)
                if self._window.is_done:
                    break
                arrived = await self._arrived.get()
                if isinstance(arrived, asyncio.Task):
                    self._readers.remove(arrived)
                    arrived.result()  # Raises the reader's error, if any.
                else:
                    for result in self._window.on_results(arrived):
                        yield result
        finally:  # Submitted tasks continue.
            for reader in self._readers:
                reader.cancel()
            await asyncio.gather(*self._readers, return_exceptions=True)

    async def _read(self, reader: ResultReader[Result]) -> None:
        """Put all results of one chunk into `_arrived`, reconnecting if the response breaks or closes early."""
        retry_budget = RetryBudget(self._transport.retry_timeout_s)
        while reader.pending_ids:
            stream = await self._open(reader)
            try:
                while reader.pending_ids:
                    async with asyncio.timeout(reader.read_timeout_s(self._deadline)):
                        data = await stream.read()
                    results = reader.feed(data)
                    if reader.has_progressed:
                        retry_budget.reset()
                    if not reader.pending_ids:
                        await stream.finish()
                    if results:
                        self._overload_retry_budget.reset()
                        self._arrived.put_nowait(results)
                    elif not data:
                        break
            except TimeoutError:
                # Raises TimeoutError, unless the timeout was only one step of a long wait.
                self._deadline.remaining_s()
                continue
            except (ConnectionLost, ApiError) as error:
                await asyncio.sleep(retry_budget.delay_or_raise(error, self._deadline))
                continue
            finally:
                stream.close()
            if reader.pending_ids:
                await self._back_off_after_early_close(reader)

    async def _open(self, reader: ResultReader[Result]) -> AsyncStream:
        """Open the result stream for one chunk of tasks, retrying while the daemon rejects it as overloaded.

        The retry budget is spent only while the requests of all chunks are being rejected. Otherwise some of our tasks
        were accepted, and will free capacity when they finish.
        """
        while True:
            try:
                return await self._transport.open(reader.next_request(self._deadline), self._deadline)
            except ApiError as error:
                if error.code != "overloaded":
                    raise
                self._rejected_readers += 1
                try:
                    delay_s: float | None = OVERLOADED_DELAY_S
                    if self._rejected_readers == len(self._readers):
                        delay_s = self._overload_retry_budget.next_delay_s(time.monotonic())
                    if delay_s is None:
                        raise
                    await asyncio.sleep(self._deadline.cap_delay_s(delay_s))
                finally:
                    self._rejected_readers -= 1

    async def _back_off_after_early_close(self, reader: ResultReader[Result]) -> None:
        """Prepare to retry after a response closed with results missing.

        Either the daemon's wait expired, or a task does not exist, which raises ApiError.
        """
        self._deadline.remaining_s()  # Raises TimeoutError if the deadline has passed.
        if not reader.has_progressed:
            request = endpoints.task(next(iter(reader.pending_ids)))
            await self._transport.request(request, self._deadline)  # Raises if the task does not exist.
            await asyncio.sleep(self._deadline.cap_delay_s(DELAY_FIRST_S))
