"""Blocking requests to a daemon over its Unix socket or HTTPS. Threads share a pool of keep-alive connections."""

import math
import os
import socket
import struct
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

from taskd.client.errors import ApiError, ConnectionLost, NoDaemon, ProtocolError, TaskdError
from taskd.client.http1 import READ_BYTES, ResponseReader, encode_request
from taskd.client.request import (
    CLOSED_MESSAGE,
    ERROR_BYTES_MAX,
    FINISH_S,
    IDLE_CONNECTIONS_MAX,
    NO_DEADLINE,
    TIMEOUT_S,
    Deadline,
    HttpRequest,
    LineSplitter,
    RetryBudget,
    connect_error,
    parse_error,
)
from taskd.client.windows import WAIT_STEP_S
from taskd.util.system.paths import find_access, find_socket

if TYPE_CHECKING:
    from taskd.client.remote import Remote


Release = Callable[[socket.socket], None]


class Stream:
    """A response whose body is read as it arrives. Close it, or read it to its end.

    Freeing a finished stream must not run Python code: a KeyboardInterrupt inside `__del__` or a weakref callback is
    ignored, and Ctrl-C would be lost.
    """

    def __init__(
        self,
        connection: socket.socket,
        reader: ResponseReader,
        parts: list[bytes],
        release: Release,
        open_streams: weakref.WeakSet[Stream],
    ) -> None:
        """Wrap a response, of which the body chunks in `parts` have already arrived.

        `release` returns the connection to the pool once the response is complete, if it is reusable. The stream is a
        member of `open_streams` for as long as it has the connection.
        """
        self._connection: socket.socket | None = connection
        self._reader = reader
        self._body_parts = deque(parts)
        self._release = release
        self._is_aborted = False
        self._open_streams = open_streams
        open_streams.add(self)
        self._release_if_complete()

    @property
    def has_data(self) -> bool:
        """Whether `read` would return immediately, because there is data or the body has ended."""
        if self._body_parts or self._connection is None:
            return True
        pending = getattr(self._connection, "pending", None)  # Data that TLS has already read; poll does not report it.
        return pending is not None and pending() > 0

    def fileno(self) -> int:
        """Return the socket's file descriptor, for waiting on the response with select or poll.

        Check `has_data` first: data that is already buffered does not make the descriptor readable.
        """
        connection = self._connection
        if connection is None:
            raise ValueError(CLOSED_MESSAGE)
        return connection.fileno()

    def read(self, timeout_s: float | None = None) -> bytes:
        """Return the next part of the body, or b"" at its end.

        Raises TimeoutError after `timeout_s` without data, ConnectionLost, and ValueError if the client was closed
        before the end.
        """
        while not self._body_parts:
            if self._is_aborted and not (self._reader.is_complete and self._reader.is_reusable):
                self.close()
                raise ValueError(CLOSED_MESSAGE)  # A body that ends with its connection may be incomplete.
            if self._connection is None:
                return b""
            try:
                self._body_parts.extend(_receive(self._connection, self._reader, timeout_s))
            except TimeoutError:
                raise
            except BaseException as error:
                self.close()
                if not (self._is_aborted and isinstance(error, ConnectionLost)):
                    raise
            self._release_if_complete()
        return self._body_parts.popleft()

    def read_all(self, timeout_s: float | None, bytes_max: float = math.inf) -> bytes:
        """Read the whole body, or about `bytes_max` of it."""
        parts = []
        size = 0
        while size < bytes_max and (part := self.read(timeout_s)):
            parts.append(part)
            size += len(part)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def finish(self) -> None:
        """Drain a response that has no more data, so that its connection can be reused. Close it after FINISH_S."""
        try:
            while self.read(FINISH_S):
                pass
        except TimeoutError, NoDaemon, ProtocolError, ValueError:
            self.close()

    def close(self) -> None:
        """Stop reading. Data that has been received can still be read."""
        if (connection := self._detach()) is not None:
            connection.close()

    def abort(self) -> None:
        """Stop reading because the client is closed, even if another thread is reading now."""
        if (connection := self._connection) is not None:
            self._is_aborted = True
            # This wakes the reading thread, which then closes the connection. If we closed it here, a new connection
            # could get its descriptor during that read. The TLS socket's own shutdown() would disturb the read too.
            with suppress(OSError):
                socket.socket.shutdown(connection, socket.SHUT_RDWR)

    def __enter__(self) -> Stream:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _release_if_complete(self) -> None:
        """Once the whole response has arrived, return the connection to the pool, or close it if not reusable."""
        if self._reader.is_complete and (connection := self._detach()) is not None:
            if self._reader.is_reusable:
                self._release(connection)
            else:
                connection.close()

    def _detach(self) -> socket.socket | None:
        self._open_streams.discard(self)
        connection = self._connection
        self._connection = None
        return connection


class BaseTransport:
    """The base class of Transport and AsyncTransport: where the daemon is, and whether it has responded."""

    def __init__(self, socket_path: str | None, access: str | None, retry_timeout_s: float) -> None:
        self._explicit_path = socket_path
        self._access = access
        self._path: str | None = None
        self._remote: Remote | None = None
        self.retry_timeout_s = retry_timeout_s
        self._has_responded = False
        self._is_closed = False

    @property
    def path(self) -> str:
        """The socket or the URL in use. Raises NoDaemon, ConfigError."""
        if self._path is None:
            if (access_file := find_access(self._access, self._explicit_path)) is None:
                self._path = find_socket(self._explicit_path)
            else:
                from taskd.client.remote import Remote  # noqa: PLC0415 # importing TLS would slow down CLI startup

                self._remote = Remote(access_file)
                self._path = self._remote.url
        return self._path

    def expect_daemon(self) -> None:
        """Wait for an absent daemon even on the first request, as if it had responded before."""
        self._has_responded = True

    def _timeout_error(self, request: HttpRequest, deadline: Deadline) -> NoDaemon:
        """Return the error for a daemon that was silent for longer than the request allows."""
        deadline.remaining_s()  # Raises TimeoutError if the caller's own deadline has passed.
        message = f"the daemon at {self.path} did not respond within {request.timeout_s or TIMEOUT_S:g} s"
        if (request.method, request.target.partition("?")[0]) == ("POST", "/v1/tasks"):
            message += ". It may still accept the tasks: check `taskd list` before you submit them again"
        return NoDaemon(message)

    def _connect_error(self, error: OSError) -> NoDaemon | OSError:
        no_daemon = NoDaemon(f"the daemon on {self.path} is no longer responding ({error.strerror or error})")
        return connect_error(error, no_daemon)


class Transport(BaseTransport):
    """Sends requests to one daemon. Thread-safe.

    Args:
        socket_path: The daemon's socket, or None to search for it.
        access: An access file for a daemon on another machine, instead of a socket.
        retry_timeout_s: How long to retry requests while the daemon restarts or there is no leader.
        on_retry: Called with the error before each retry delay.
    """

    def __init__(
        self,
        socket_path: str | None = None,
        *,
        access: str | None = None,
        retry_timeout_s: float = 0.0,
        on_retry: Callable[[TaskdError], None] | None = None,
    ) -> None:
        super().__init__(socket_path, access, retry_timeout_s)
        self.on_retry = on_retry
        self._lock = threading.RLock()  # Reentrant, because a signal handler may cancel a task.
        self._idle_connections: list[socket.socket] = []
        self._streams: weakref.WeakSet[Stream] = weakref.WeakSet()
        self._pid = os.getpid()

    @property
    def is_remote(self) -> bool:
        """Whether an access file points to a daemon on another machine."""
        return find_access(self._access, self._explicit_path) is not None

    def request(self, request: HttpRequest, deadline: Deadline = NO_DEADLINE) -> bytes:
        """Send a request and return the whole response body.

        Raises ApiError, NoDaemon, ConnectionLost, ProtocolError, and TimeoutError after the deadline, which covers all
        retries.
        """
        return self._with_retries(request, deadline, self._read_response)

    def open(self, request: HttpRequest, deadline: Deadline = NO_DEADLINE) -> Stream:
        """Send a request and return the response as a stream once its head arrives. Raises as `request` does."""
        return self._with_retries(request, deadline, self._open)

    def lines(self, request: HttpRequest, deadline: Deadline = NO_DEADLINE) -> Iterator[bytes]:
        """Yield a response's lines as they arrive. Raises the same errors as `open`."""
        lines = LineSplitter()
        with self.open(request, deadline) as stream:
            while data := stream.read(request.timeout_s):
                yield from lines.feed(data)

    def lines_or_silence(self, request: HttpRequest, quiet_s: float) -> Iterator[bytes | None]:
        """Yield a response's lines as they arrive, and None after every `quiet_s` seconds without data."""
        lines = LineSplitter()
        with self.open(request) as stream:
            while True:
                try:
                    data = stream.read(quiet_s)
                except TimeoutError:
                    yield None
                    continue
                if not data:
                    return
                yield from lines.feed(data)

    def close(self) -> None:
        """Close all connections, including those of open streams. Later requests raise ValueError."""
        with self._lock:
            self._drop_inherited_connections()
            self._is_closed = True
            idle = self._idle_connections
            self._idle_connections = []
            streams = list(self._streams)
        for connection in idle:
            connection.close()
        for stream in streams:
            stream.abort()

    def __enter__(self) -> Transport:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _with_retries[Response](
        self, request: HttpRequest, deadline: Deadline, send: Callable[[HttpRequest], Response]
    ) -> Response:
        """Call `send`, retrying after transient errors until `retry_timeout_s` or the deadline has passed."""
        retry_budget = RetryBudget(self.retry_timeout_s)
        while True:
            try:
                return send(deadline.limit_timeout(request))
            except TimeoutError:
                raise self._timeout_error(request, deadline) from None
            except (ApiError, NoDaemon) as error:
                delay_s = retry_budget.delay_or_raise(error, deadline, request.is_repeatable, self._has_responded)
                if self.on_retry is not None:
                    self.on_retry(error)
                time.sleep(delay_s)

    def _read_response(self, request: HttpRequest) -> bytes:
        with self._open(request) as stream:
            return stream.read_all(request.timeout_s)

    def _open(self, request: HttpRequest) -> Stream:
        """Send a request and return its response. Only an idempotent request may use an idle connection."""
        if self._is_closed:
            raise ValueError(CLOSED_MESSAGE)
        if request.is_repeatable:
            # An idle connection may have been closed by the peer. If so, try the next one.
            while (idle_connection := self._pop_idle_connection()) is not None:
                try:
                    return self._exchange(idle_connection, request)
                except ConnectionLost:
                    continue
        return self._exchange(self._connect(min(request.timeout_s or TIMEOUT_S, TIMEOUT_S)), request)

    def _exchange(self, connection: socket.socket, request: HttpRequest) -> Stream:
        """Send a request and read the head of its response."""
        try:
            connection.settimeout(request.timeout_s)
            reader = ResponseReader()
            body_parts: list[bytes] = []
            header = "" if self._remote is None else f"Authorization: {self._remote.authorization}\r\n"
            if request.send is not None:
                header += "Expect: 100-continue\r\n"  # Lets the daemon reject the upload before its first byte.
            is_upload_sent = False
            try:
                connection.sendall(encode_request(request.method, request.target, request.body, header, request.size))
                while request.send is not None and not (reader.has_continue or reader.status):
                    body_parts += _receive(connection, reader, request.timeout_s)
                if request.send is not None and not reader.status:
                    with connection.makefile("wb") as file:
                        request.send(file)
                    is_upload_sent = True
            except TimeoutError:
                raise
            except OSError:
                pass  # A daemon that rejects a body may stop reading it. Its response gives the reason.
            while not reader.status:
                body_parts += _receive(connection, reader, request.timeout_s)
            if request.send is not None and not is_upload_sent:
                reader.is_reusable = False  # The daemon would read the next request as the missing body.
        except BaseException:
            connection.close()
            raise

        self._has_responded = True
        with self._lock:
            stream = Stream(connection, reader, body_parts, self._return_to_pool, self._streams)
            is_closed = self._is_closed
        if is_closed:  # Another thread closed the client during the request.
            stream.abort()
        if reader.status >= 400:
            with stream:
                raise parse_error(reader.status, stream.read_all(request.timeout_s, ERROR_BYTES_MAX))
        return stream

    def _connect(self, timeout_s: float) -> socket.socket:
        path = self.path  # The first use also sets `_remote`.
        if self._remote is not None:
            return self._remote.connect(timeout_s)
        try:
            connection = socket.socket(socket.AF_UNIX)
            try:
                connect_unix(connection, path, timeout_s)
            except BaseException:
                connection.close()
                raise
        except TimeoutError:
            raise
        except OSError as error:
            raise self._connect_error(error) from None
        return connection

    def _pop_idle_connection(self) -> socket.socket | None:
        with self._lock:
            self._drop_inherited_connections()
            return self._idle_connections.pop() if self._idle_connections else None

    def _drop_inherited_connections(self) -> None:
        """In a forked child, drop the inherited connections. Otherwise parent and child would mix their requests."""
        if self._pid != os.getpid():
            self._pid = os.getpid()
            self._idle_connections = []
            self._streams = weakref.WeakSet()

    def _return_to_pool(self, connection: socket.socket) -> None:
        """Keep a connection for later requests. Close it if the pool is full or closed, or after a fork."""
        with self._lock:
            if not self._is_closed and len(self._idle_connections) < IDLE_CONNECTIONS_MAX and self._pid == os.getpid():
                self._idle_connections.append(connection)
                return
        connection.close()


def _receive(connection: socket.socket, reader: ResponseReader, timeout_s: float | None) -> list[bytes]:
    """Wait for bytes, and return the parts of the body in them. Raises TimeoutError, ConnectionLost, ProtocolError."""
    try:
        data = _receive_in_steps(connection, timeout_s)
        connection.settimeout(timeout_s)  # An upload may follow, which must not inherit the length of a step.
    except TimeoutError:
        raise
    except OSError as error:
        raise ConnectionLost() from error
    return reader.feed(data)


def _receive_in_steps(connection: socket.socket, timeout_s: float | None) -> bytes:
    """Like `recv` with a timeout, but in short waits, between which Python notices Ctrl-C."""
    remaining_s = math.inf if timeout_s is None else timeout_s
    while remaining_s > WAIT_STEP_S:
        connection.settimeout(WAIT_STEP_S)
        with suppress(TimeoutError):
            return connection.recv(READ_BYTES)
        remaining_s -= WAIT_STEP_S
    connection.settimeout(remaining_s)
    return connection.recv(READ_BYTES)


def connect_unix(connection: socket.socket, path: str, timeout_s: float) -> None:
    """Connect a Unix socket, and wait up to `timeout_s` if the listener's backlog is full.

    Linux lets only a blocking socket wait for that, so the second try blocks, with SO_SNDTIMEO as its limit. The socket
    has `timeout_s` as its timeout afterwards. Raises OSError, TimeoutError.
    """
    connection.settimeout(timeout_s)
    try:
        connection.connect(path)
    except BlockingIOError:
        seconds, microseconds = divmod(max(1, round(timeout_s * 1e6)), 1_000_000)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", seconds, microseconds))
        connection.setblocking(True)
        try:
            connection.connect(path)
        except BlockingIOError:
            raise TimeoutError from None
        connection.settimeout(timeout_s)
