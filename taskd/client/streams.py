"""Multiplexes blocking result streams for many tasks, reopening any that break."""

import math
import selectors
import time
from collections.abc import Generator, Iterable
from socket import socket

from taskd.client.errors import ApiError
from taskd.client.request import OVERLOADED_DELAY_S, Deadline, RetryBudget
from taskd.client.responses import Result, decode_wait_line
from taskd.client.result_stream import ResultStream
from taskd.client.results import MapWindow
from taskd.client.transport import Transport
from taskd.client.windows import WAIT_STEP_S

# poll has no limit on descriptor numbers, and needs no descriptor of its own. Windows has only select.
_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)


class ResultMultiplexer:
    """Reads the results of all tasks in a window, over as many streams as needed."""

    def __init__(self, transport: Transport, window: MapWindow, deadline: Deadline) -> None:
        self._transport = transport
        self._window = window
        self._deadline = deadline
        self._streams: list[ResultStream[Result]] = []
        self._overloaded_until = 0.0
        self._overload_retry_budget = RetryBudget(transport.retry_timeout_s)

    def fill(self) -> None:
        """Submit further chunks of tasks, each with a stream for its results, up to the limit of tasks in flight.

        Stops early while the stream of an earlier chunk is not open.
        """
        while all(stream.is_open for stream in self._streams) and self._window.has_capacity:
            chunk = self._window.next_chunk()
            if chunk is None:
                break
            self._streams.append(ResultStream(self._transport, chunk, self._deadline, decode_wait_line))
            self._open_streams()

    def results(self) -> Generator[Result]:
        """Yield task results from all streams, in submission or completion order as the window specifies."""
        try:
            self.fill()
            while not self._window.is_done:
                stream = self._next_ready()
                results = stream.read()
                if stream.is_done:
                    self._streams.remove(stream)
                ready_results = self._window.on_results(results)
                if results:
                    self.fill()
                yield from ready_results
        finally:
            self.close()

    def close(self) -> None:
        """Stop reading. Submitted tasks continue."""
        for stream in self._streams:
            stream.close()

    def _open_streams(self) -> None:
        """Send the request of each stream that has no connection.

        Shortly after the daemon was overloaded, none is sent as long as another stream can be read.
        """
        for stream in self._streams:
            has_open_stream = any(other.is_open for other in self._streams)
            if stream.is_open or (has_open_stream and time.monotonic() < self._overloaded_until):
                continue
            try:
                stream.open()
            except ApiError as error:
                self._on_rejected(error, has_open_stream)
            else:
                self._overload_retry_budget.reset()

    def _on_rejected(self, error: ApiError, has_open_stream: bool) -> None:
        """Back off after the daemon rejected a request as overloaded. Any other error is raised.

        With an open stream, the caller continues reading results. Without one, this sleeps, or raises the error if the
        retry budget is exhausted.
        """
        if error.code != "overloaded":
            raise error
        if not has_open_stream:
            delay_s = self._overload_retry_budget.next_delay_s(time.monotonic())
            if delay_s is None:
                raise error
            time.sleep(self._deadline.cap_delay_s(delay_s))
        self._overloaded_until = time.monotonic() + OVERLOADED_DELAY_S

    def _next_ready(self) -> ResultStream[Result]:
        """Wait for a stream with data to read, and return it. Raises TimeoutError."""
        open_streams: list[ResultStream[Result]] = []
        while not open_streams:
            self._open_streams()
            open_streams = [stream for stream in self._streams if stream.is_open]
        if len(open_streams) == 1:
            return open_streams[0]  # This is the only stream, so its read can block.
        while not (ready := _readable_in_steps(open_streams)):
            self._deadline.remaining_s()  # Raises, unless this was one step of a long wait.
        self._streams.remove(ready[0])
        self._streams.append(ready[0])  # Round-robin: the others come first next time.
        return ready[0]


def _readable_in_steps(streams: list[ResultStream[Result]]) -> list[ResultStream[Result]]:
    """Wait for readable streams until their timeout; empty after it. Short steps let Python notice Ctrl-C."""
    # Without a deadline, `read_timeout_s` is None for all streams.
    remaining_s = max(stream.read_timeout_s or math.inf for stream in streams)
    while remaining_s > WAIT_STEP_S:
        if ready := readable(streams, WAIT_STEP_S):
            return ready
        remaining_s -= WAIT_STEP_S
    return readable(streams, remaining_s)


def readable(
    streams: Iterable[ResultStream[Result]], timeout_s: float | None, wakeup: socket | None = None
) -> list[ResultStream[Result]]:
    """Return the open streams that can be read without blocking.

    Waits at most `timeout_s` for the first such stream, or for a byte on the socket `wakeup`.
    """
    if ready := [stream for stream in streams if stream.has_data]:
        return ready
    by_fd: dict[int, ResultStream[Result]] = {stream.fileno(): stream for stream in streams if stream.is_open}
    with _Selector() as selector:
        for fd in by_fd:
            selector.register(fd, selectors.EVENT_READ)
        if wakeup is not None:
            selector.register(wakeup, selectors.EVENT_READ)
        ready_fds = [key.fd for key, _ in selector.select(timeout_s)]
    if wakeup is not None and wakeup.fileno() in ready_fds:
        wakeup.recv(1)
    return [by_fd[fd] for fd in ready_fds if fd in by_fd]
