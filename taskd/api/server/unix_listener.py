"""Serves a Unix socket that other users can connect to, without ever closing a file descriptor that they send.

A client can attach descriptors to its data. A regular `recv` closes them, and so does closing the connection. The last
close of a file can block for as long as the client likes, for example a TCP socket with SO_LINGER or a pipe whose lock
it holds. asyncio's own transports would then block the event loop, and Linux can reject descriptors only since 6.16.

Receiving the descriptors does not help, because every close of a FUSE file waits for its server.

This transport therefore peeks before it reads. If descriptors are attached, it shuts down the connection and lets a
child process close it.
"""

import asyncio
import contextlib
import logging
import socket
import subprocess
from collections.abc import Callable

from taskd.api.failed_requests import CONNECTIONS, FailedRequests
from taskd.api.server.unix_auth import peer_credentials
from taskd.errors import Unavailable

READ_BYTES = 256 << 10
WRITE_BUFFER_BYTES = 64 << 10  # High-water mark. Writing resumes at a quarter of this.
ACCEPT_BATCH_SIZE = 32
ACCEPT_BACKOFF_S = 0.5  # Delay when this process is out of file descriptors or memory.
RETRY_S = 1.0

_buffer = memoryview(bytearray(READ_BYTES))  # Shared, because only the event loop reads.
_reported_uids: set[int] = set()


class _DescriptorsAttached(ConnectionAbortedError):
    """The next bytes on a connection have file descriptors attached."""


class UnixListener:
    """Accepts connections on a listening socket and creates a protocol for each. Reports accept errors to
    `failures`.
    """

    def __init__(
        self, listener: socket.socket, make_protocol: Callable[[], asyncio.Protocol], failures: FailedRequests
    ) -> None:
        self._failures = failures
        listener.setblocking(False)
        self._listener = listener
        self._make_protocol = make_protocol
        self._loop = asyncio.get_running_loop()
        self._resume: asyncio.TimerHandle | None = None
        self._listen()

    def close(self) -> None:
        if self._resume is not None:
            self._resume.cancel()
        if self._listener.fileno() >= 0:
            self._loop.remove_reader(self._listener.fileno())
            close_listener(self._listener)

    async def wait_closed(self) -> None:
        """Return immediately, because the server closes the connections."""

    def _listen(self) -> None:
        self._loop.add_reader(self._listener.fileno(), self._accept)

    def _accept(self) -> None:
        """Accept a batch of pending connections. After an error, such as too many open files, pause briefly."""
        for _ in range(ACCEPT_BATCH_SIZE):
            try:
                connection, _ = self._listener.accept()
            except BlockingIOError:
                return
            except OSError as error:
                self._failures.failed(CONNECTIONS, Unavailable(f"no connection can be accepted: {error.strerror}"))
                self._loop.remove_reader(self._listener.fileno())
                self._resume = self._loop.call_later(ACCEPT_BACKOFF_S, self._listen)
                return
            _UnixTransport(connection, self._make_protocol())


class _UnixTransport(asyncio.Transport):
    """An asyncio-compatible transport for one accepted connection."""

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
            size = _receive(self._socket)
        except BlockingIOError:
            return
        except OSError as error:
            self._force_close(error)
            return
        if size:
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
        """Send buffered data now that the socket is writable, and complete a pending `close` once all is sent."""
        del self._unsent[: self._send(self._unsent)]
        if self._is_lost:
            return
        if not self._unsent:
            self._loop.remove_writer(self._socket.fileno())
        if self._is_protocol_paused and len(self._unsent) <= WRITE_BUFFER_BYTES // 4:
            self._is_protocol_paused = False
            self._protocol.resume_writing()
        if self._is_closing and not self._unsent:
            self._force_close(None)

    def _send(self, data: bytes | bytearray | memoryview) -> int:
        """Send without blocking, and return the number of bytes sent. An error closes the transport and returns 0."""
        try:
            return self._socket.send(data)
        except BlockingIOError:
            return 0
        except OSError as error:
            self._force_close(error)
            return 0

    # -- Closing -------------------------------------------------------------------------------------------------------

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        """Close the connection once all buffered data is sent."""
        self._is_closing = True
        self.pause_reading()
        if not self._unsent:
            self._force_close(None)

    def abort(self) -> None:
        self._force_close(None)

    def _force_close(self, error: Exception | None) -> None:
        """Stop all I/O and drop unsent data. The protocol is notified in the next iteration of the event loop."""
        if self._is_lost:
            return
        self._is_lost = True
        self._is_closing = True
        self.pause_reading()
        self._loop.remove_writer(self._socket.fileno())
        self._unsent = bytearray()
        self._loop.call_soon(self._notify_and_close, error)

    def _notify_and_close(self, error: Exception | None) -> None:
        try:
            self._protocol.connection_lost(error)
        finally:
            _drain_and_close(self._socket)


def close_listener(listener: socket.socket) -> None:
    """Close a listening Unix socket and its pending connections. Other processes can no longer use it."""
    with listener, contextlib.suppress(OSError):
        listener.setblocking(False)
        listener.shutdown(socket.SHUT_RD)
        while True:
            connection, _ = listener.accept()
            _prepare(connection)
            _drain_and_close(connection)


def _prepare(connection: socket.socket) -> None:
    """Make an accepted connection non-blocking, and keep out-of-band data inline so that `_receive` sees it."""
    connection.setblocking(False)
    # Otherwise reading would drop a byte that was sent out of band, and close its descriptors.
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_OOBINLINE, 1)


def _receive(connection: socket.socket) -> int:
    """Read into `_buffer` and return the byte count, unless the peer attached file descriptors.

    Peeks first, because a regular read would close the descriptors, which can block. Raises _DescriptorsAttached,
    OSError.
    """
    size, _, flags, _ = connection.recvmsg_into([_buffer], 0, socket.MSG_PEEK)
    if flags & socket.MSG_CTRUNC:
        raise _DescriptorsAttached
    return connection.recv_into(_buffer, size) if size else 0


def _drain_and_close(connection: socket.socket) -> None:
    """Discard a connection's unread data and close it. If descriptors are attached, a child process closes it."""
    connection.shutdown(socket.SHUT_RDWR)
    while True:
        try:
            if not _receive(connection):
                break
        except _DescriptorsAttached:
            _report_sender(connection)
            _close_in_child(connection)
            return
        except ConnectionResetError:  # Reported only once; more data may follow.
            continue
        except OSError:
            break
    connection.close()


def _report_sender(connection: socket.socket) -> None:
    """Log, once per user, that a client was disconnected for sending file descriptors."""
    pid, uid, _ = peer_credentials(connection)
    if uid not in _reported_uids:
        _reported_uids.add(uid)
        logging.getLogger("taskd").warning(
            "connection closed: user %d, process %d, has sent file descriptors", uid, pid
        )


def _close_in_child(connection: socket.socket) -> None:
    """Let a child process do the last close of a connection, which its attached file descriptors can block.

    The child inherits the socket, and exits at EOF on its stdin, after this process has closed its own descriptor.
    """
    try:
        child = subprocess.Popen(
            ["/bin/sh", "-c", "read _"],
            stdin=subprocess.PIPE,
            pass_fds=(connection.fileno(),),
            env={},
            start_new_session=True,
        )
    except OSError:
        asyncio.get_running_loop().call_later(RETRY_S, _close_in_child, connection)
        return
    connection.close()
    assert child.stdin is not None
    child.stdin.close()
    _reap(child)


def _reap(child: subprocess.Popen[bytes]) -> None:
    if child.poll() is None:
        asyncio.get_running_loop().call_later(RETRY_S, _reap, child)
