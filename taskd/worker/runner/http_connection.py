"""The connection of one HTTP call, with what aiohttp's client lacks for calls that must not be repeated.

aiohttp's parser rejects everything that arrived together with an invalid byte, even a complete response, and leaves a
reader of the body waiting. It also cannot tell a reset from a clean close, and offers no half-close.
"""

import asyncio
import re
import socket
from contextvars import ContextVar
from functools import partial
from http import HTTPStatus
from typing import Any

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.connector import Connection
from aiohttp.http_exceptions import HttpProcessingError

HEAD_BYTES_MAX = 1 << 20  # The status lines and headers of one response, including interim responses.
SYNTAX_ERROR_CHARS_MAX = 300  # The parser quotes the whole invalid line.

_STATUS_LINE = re.compile(rb"HTTP/\d\.\d +(\d{3})")
_BLANK_LINE = re.compile(rb"\n\r?\n")
# A machine that loses power does not close its connections. These options fail a call to it after a minute.
_KEEPALIVE = ((socket.TCP_KEEPIDLE, 30), (socket.TCP_KEEPINTVL, 10), (socket.TCP_KEEPCNT, 3))


class CallProtocol(ResponseHandler):
    """Receives one response, and ignores whatever follows it (RFC 9112, section 6.3).

    Attributes:
        status: From the latest status line, even if the headers are invalid. 0 until there is one.
        syntax_error: Why the response is not valid HTTP, or empty.
        connection_error: What broke the connection. None after a clean close.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self.status = 0
        self.syntax_error = ""
        self.connection_error: BaseException | None = None
        self._head = bytearray()
        self._head_start = 0  # where the latest status line begins
        self._body: aiohttp.StreamReader | None = None

    def data_received(self, data: bytes) -> None:
        if self._parser is None:  # aiohttp buffers this data, and passes it again once it has sent the request.
            super().data_received(data)
            return
        if self._body is None:
            data = self._parse_head(data)
            if not data:
                return
        if self._body is not None and not self._body.is_eof() and not self.syntax_error:
            self._parse(data)

    def connection_lost(self, exc: BaseException | None) -> None:
        self.connection_error = exc
        if self._body is not None and self._body.is_eof():
            self._payload = None  # Otherwise stray bytes could still fail a body that has not been read yet.
        super().connection_lost(exc)

    def _parse_head(self, data: bytes) -> bytes:
        """Parse the part of `data` that precedes the body, separately from the rest, which is returned."""
        position = len(self._head)
        self._head += data
        while self._body is None and position < len(self._head) and not self.syntax_error:
            blank_line = _BLANK_LINE.search(self._head, max(self._head_start, position - 2))
            end = blank_line.end() if blank_line else len(self._head)
            if self.status < HTTPStatus.OK and (line := _STATUS_LINE.search(self._head, self._head_start, end)):
                self.status = int(line[1])
            if end > HEAD_BYTES_MAX:
                self.syntax_error = "its headers are larger than 1 MiB"
                self.set_exception(HttpProcessingError(message=self.syntax_error))
                break
            self._parse(bytes(self._head[position:end]))
            position = end
            if blank_line:
                self._head_start = end
                self._body = self._payload if self.status >= HTTPStatus.OK else None
        return bytes(self._head[position:])

    def _parse(self, data: bytes) -> None:
        """Pass data to aiohttp's parser. If it is invalid and the body is incomplete, wake the body's reader."""
        super().data_received(data)
        error = self.exception()
        if isinstance(error, HttpProcessingError) and (self._body is None or not self._body.is_eof()):
            self.syntax_error = error.message[:SYNTAX_ERROR_CHARS_MAX] or "it cannot be parsed"
            if self._body is not None:
                self._body.set_exception(aiohttp.ClientPayloadError(self.syntax_error))


class CallConnection:
    """Gives access to the connection of the call that an asyncio task is making."""

    def __init__(self) -> None:
        """Capture each connection that the current asyncio task opens through a CallConnector from now on."""
        self.protocol: CallProtocol | None = None  # None while connecting
        self.is_half_closed = False
        _current_connection.set(self)

    def half_close(self) -> bool:
        """Close the sending side after the request. Returns False if there is no connection, or it uses TLS."""
        transport = self.protocol.transport if self.protocol is not None else None
        if transport is None or transport.is_closing() or not transport.can_write_eof():
            return False
        try:
            transport.write_eof()
        except OSError:
            return False
        self.is_half_closed = True
        return True


_current_connection = ContextVar[CallConnection]("current_connection")


class CallConnector(aiohttp.TCPConnector):
    """Opens one connection per request.

    A server may close an idle connection just as it is reused, and it would then be unknown whether the request
    arrived.
    """

    def __init__(self) -> None:
        super().__init__(limit=0, force_close=True, socket_factory=_socket_with_keepalive)
        # There is no public option for this.
        self._factory = partial(CallProtocol, loop=self._loop)  # type: ignore[assignment] # `partial` is invariant

    async def connect(self, *args: Any, **kwargs: Any) -> Connection:
        current = _current_connection.get()
        current.protocol = None
        connection = await super().connect(*args, **kwargs)
        assert isinstance(connection.protocol, CallProtocol)
        current.protocol = connection.protocol
        return connection


def _socket_with_keepalive(address: tuple[Any, ...]) -> socket.socket:
    """Create a socket with TCP keepalive for a `socket.getaddrinfo` entry, so that a dead peer is detected."""
    connection = socket.socket(*address[:3])
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _KEEPALIVE:
        connection.setsockopt(socket.IPPROTO_TCP, option, value)
    return connection
