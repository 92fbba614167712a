"""Serves a Unix socket to which other users can connect, without ever closing a descriptor that they send.

A client can attach descriptors to its bytes. A plain `recv` closes them, and so does closing the connection. The last
close of a file can block for as long as the client likes: a TCP socket with SO_LINGER, or a pipe whose lock it holds.
asyncio's own transports would then stop the event loop, and Linux can refuse descriptors only from version 6.16 on.

So this transport always asks for the descriptors. If any arrive, it ends the connection, and leaves the closing to a
child process.
"""

from __future__ import annotations

import array
import asyncio
import contextlib
import logging
import os
import socket
import struct
import subprocess
from collections.abc import Callable, Sequence

READ_BYTES = 256 << 10
WRITE_BUFFER_BYTES = 64 << 10  # Above this the protocol stops writing, until a quarter is left.
ACCEPTS_A_TURN = 32
TROUBLE_PAUSE_S = 0.5  # Pause when this process cannot open more files or has no memory.
REAP_S = 1.0
_DESCRIPTORS_MAX = 253  # SCM_MAX_FD of Linux. One `recvmsg` returns the descriptors of one message at most.
_ANCILLARY_BYTES = socket.CMSG_SPACE(_DESCRIPTORS_MAX * array.array("i").itemsize)
_CREDENTIALS = struct.Struct("iII")

_buffer = memoryview(bytearray(READ_BYTES))  # Shared, because only the event loop reads.
_reported_uids: set[int] = set()


class UnixListener:
    """Accepts connections on a listening socket, and gives each a protocol."""

    def __init__(self, listener: socket.socket, make_protocol: Callable[[], asyncio.Protocol]) -> None:
        listener.setblocking(False)
        self._listener = listener
        self._make_protocol = make_protocol
        self._loop = asyncio.get_running_loop()
        self._resume: asyncio.TimerHandle | None = None
        self._listen()

    def close(self) -> None:
        """Close the listening socket."""
        if self._resume is not None:
            self._resume.cancel()
        if self._listener.fileno() >= 0:
            self._loop.remove_reader(self._listener.fileno())
            close_listener(self._listener)

    async def wait_closed(self) -> None:
        """Returns at once, because the server ends the connections."""

    def _listen(self) -> None:
        self._loop.add_reader(self._listener.fileno(), self._accept)

    def _accept(self) -> None:
        for _ in range(ACCEPTS_A_TURN):
            try:
                connection, _ = self._listener.accept()
            except BlockingIOError:
                return
            except OSError:
                self._loop.remove_reader(self._listener.fileno())
                self._resume = self._loop.call_later(TROUBLE_PAUSE_S, self._listen)
                return
            _UnixTransport(connection, self._make_protocol())


class _UnixTransport(asyncio.Transport):
    """One accepted connection. It behaves as the transports of asyncio do."""

    def __init__(self, connection: socket.socket, protocol: asyncio.Protocol) -> None:
        super().__init__({"socket": connection, "peername": "", "sockname": connection.getsockname()})
        _prepare(connection)
        self._socket = connection
        self._protocol = protocol
        self._loop = asyncio.get_running_loop()
        self._unsent = bytearray()
        self._is_reading = False
        self._is_protocol_paused = False
        self._is_closing = False
        self._is_lost = False
        self._received_descriptors: list[int] = []
        self.resume_reading()
        protocol.connection_made(self)

    def get_protocol(self) -> asyncio.Protocol:
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        assert isinstance(protocol, asyncio.Protocol)
        self._protocol = protocol

    # -- Reading -------------------------------------------------------------------------------------------------------

    def is_reading(self) -> bool:
        return self._is_reading

    def pause_reading(self) -> None:
        if self._is_reading:
            self._is_reading = False
            self._loop.remove_reader(self._socket.fileno())

    def resume_reading(self) -> None:
        if not (self._is_reading or self._is_closing):
            self._is_reading = True
            self._loop.add_reader(self._socket.fileno(), self._read)

    def _read(self) -> None:
        try:
            size, self._received_descriptors = _receive(self._socket)
        except BlockingIOError:
            return
        except OSError as error:
            self._lose(error)
            return
        if self._received_descriptors:
            self._lose(ConnectionAbortedError("the client has sent file descriptors"))
        elif size:
            self._protocol.data_received(bytes(_buffer[:size]))
        elif self._protocol.eof_received():
            self.pause_reading()
        else:
            self.close()

    # -- Writing -------------------------------------------------------------------------------------------------------

    def get_write_buffer_size(self) -> int:
        return len(self._unsent)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closing:
            return
        if not self._unsent:
            sent = self._send(data)
            if sent == len(data) or self._is_lost:
                return
            data = memoryview(data)[sent:]
            self._loop.add_writer(self._socket.fileno(), self._write_unsent)
        self._unsent += data
        if len(self._unsent) > WRITE_BUFFER_BYTES and not self._is_protocol_paused:
            self._is_protocol_paused = True
            self._protocol.pause_writing()

    def _write_unsent(self) -> None:
        del self._unsent[: self._send(self._unsent)]
        if self._is_lost:
            return
        if not self._unsent:
            self._loop.remove_writer(self._socket.fileno())
        if self._is_protocol_paused and len(self._unsent) <= WRITE_BUFFER_BYTES // 4:
            self._is_protocol_paused = False
            self._protocol.resume_writing()
        if self._is_closing and not self._unsent:
            self._lose(None)

    def _send(self, data: bytes | bytearray | memoryview) -> int:
        try:
            return self._socket.send(data)
        except BlockingIOError:
            return 0
        except OSError as error:
            self._lose(error)
            return 0

    # -- Closing -------------------------------------------------------------------------------------------------------

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        """Close the connection when everything is sent."""
        self._is_closing = True
        self.pause_reading()
        if not self._unsent:
            self._lose(None)

    def abort(self) -> None:
        self._lose(None)

    def _lose(self, error: Exception | None) -> None:
        if self._is_lost:
            return
        self._is_lost = True
        self._is_closing = True
        self.pause_reading()
        self._loop.remove_writer(self._socket.fileno())
        self._unsent = bytearray()
        if self._received_descriptors:  # At once, or other connections could use up our descriptors in this turn.
            _close_in_child(self._socket, self._received_descriptors)
        self._loop.call_soon(self._finish, error)

    def _finish(self, error: Exception | None) -> None:
        try:
            self._protocol.connection_lost(error)
        finally:
            _close(self._socket)


def close_listener(listener: socket.socket) -> None:
    """Close a listening Unix socket, and the connections that wait there. Other processes cannot use it any more."""
    with listener, contextlib.suppress(OSError):
        listener.setblocking(False)
        listener.shutdown(socket.SHUT_RD)
        while True:
            connection, _ = listener.accept()
            _prepare(connection)
            _close(connection)


def _prepare(connection: socket.socket) -> None:
    connection.setblocking(False)
    # Otherwise reading would drop a byte that was sent out of band, and close its descriptors.
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_OOBINLINE, 1)


def _receive(connection: socket.socket) -> tuple[int, list[int]]:
    """Read into `_buffer`. Returns the number of bytes, and the descriptors that came with them. Raises OSError."""
    size, ancillary, _, _ = connection.recvmsg_into([_buffer], _ANCILLARY_BYTES, socket.MSG_CMSG_CLOEXEC)
    return size, [number for *_, data in ancillary for number in array.array("i", data)]


def _close(connection: socket.socket) -> None:
    """Close a connection. What it has not read is read first, because that may have descriptors."""
    if connection.fileno() < 0:
        return
    connection.shutdown(socket.SHUT_RDWR)
    while True:
        try:
            size, descriptors = _receive(connection)
        except ConnectionResetError:  # This is reported once, and more may follow.
            continue
        except OSError:
            break
        if descriptors:
            _close_in_child(connection, descriptors)
        if descriptors or not size:
            break
    connection.close()


def _close_in_child(connection: socket.socket, descriptors: Sequence[int]) -> None:
    """Close a connection and these descriptors. A child has copies of them, and exits after we have closed ours."""
    pid, uid, _ = _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    if uid not in _reported_uids:
        _reported_uids.add(uid)
        logging.getLogger("taskd").warning(f"connection closed: user {uid}, process {pid}, has sent file descriptors")
    connection.shutdown(socket.SHUT_RDWR)
    child = None
    with contextlib.suppress(OSError):
        child = subprocess.Popen(
            ["/bin/sh", "-c", "read _"],
            stdin=subprocess.PIPE,
            pass_fds=(connection.fileno(), *descriptors),
            env={},
            start_new_session=True,
        )
    connection.close()
    for descriptor in descriptors:
        os.close(descriptor)
    if child is not None and child.stdin is not None:
        child.stdin.close()
        _reap(child)


def _reap(child: subprocess.Popen[bytes]) -> None:
    if child.poll() is None:
        asyncio.get_running_loop().call_later(REAP_S, _reap, child)
