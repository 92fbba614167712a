"""Forwards a local loopback port to a task's port. Each connection has its own stream."""

import contextlib
import socket
import threading
import time
from collections.abc import Callable

from taskd.client.errors import ApiError
from taskd.client.interactive.opening import OpenStream, StreamRefused, open_stream, wait_for, wait_until_running
from taskd.client.transport import Transport
from taskd.errors import TaskdError
from taskd.util.ipc.stream_frames import BUFFER_BYTES_MAX, CHUNK_BYTES, LOOPBACK, FrameKind, set_reset_on_close

CONNECTIONS_MAX = 100  # Further connections wait.
PAUSE_S_MIN = 0.2
PAUSE_S_MAX = 5.0  # Each poll adds a line to the audit log.
DRAIN_TIMEOUT_S = 30.0


class PortForwarder:
    """Forwards a port from daemon threads.

    Args:
        on_listening: Called with the local port and the worker's name, once the task is listening.
        warn: Called with the reason why connections fail, whenever that reason changes.
        port: The port on the worker; 0 for the one assigned to the task.
    """

    def __init__(
        self,
        transport: Transport,
        task_id: str,
        on_listening: Callable[[int, str], None],
        warn: Callable[[str], None],
        port: int = 0,
    ) -> None:
        self._transport = transport
        self._task_id = task_id
        self._on_listening = on_listening
        self._warn = warn
        self._port = port
        self._last_warning = ""
        self._forwarding: set[socket.socket] = set()
        self._connection_slots = threading.Semaphore(CONNECTIONS_MAX)

    def start(self) -> None:
        threading.Thread(target=self._listen, daemon=True).start()

    def finish(self) -> None:
        """Give local clients time to read the last data from a finished task."""
        deadline = time.monotonic() + DRAIN_TIMEOUT_S
        while self._forwarding and time.monotonic() < deadline:
            time.sleep(PAUSE_S_MIN)

    def _listen(self) -> None:
        """Wait until the task is listening, then listen locally and forward each connection in its own thread."""
        probe = self._wait_for_task_port()
        if probe is None:
            return
        try:  # With the same port number on both sides, the addresses that the program prints work here too.
            listener = socket.create_server((LOOPBACK, probe.port))
        except OSError:
            listener = socket.create_server((LOOPBACK, 0))
        self._on_listening(listener.getsockname()[1], probe.worker)
        while self._connection_slots.acquire():
            threading.Thread(target=self._forward, args=[self._accept(listener)], daemon=True).start()

    def _accept(self, listener: socket.socket) -> socket.socket:
        """Accept the next local connection, retrying on errors.

        The socket is set to reset on close until all of the task's data has arrived, so that a client cannot mistake a
        truncated response for a complete one.
        """
        while True:
            try:
                connection = listener.accept()[0]
                set_reset_on_close(connection, is_enabled=True)
                self._forwarding.add(connection)
                return connection
            except OSError as error:
                self._warn_if_new(f"a connection cannot be accepted: {error.strerror}")
                time.sleep(PAUSE_S_MIN)

    def _wait_for_task_port(self) -> OpenStream | None:
        """Wait until the task listens, and return the shim's response with the port, or None if it finished.

        The local port must not be opened before that: on the worker's own machine, it would take the task's port.
        """
        pause_s = PAUSE_S_MIN
        while True:
            try:
                if not wait_until_running(self._transport, self._task_id, lambda reason: None):
                    return None
                probe = open_stream(self._transport, self._task_id, kind="describe", port=self._port)
                probe.end.close()
                if probe.port:
                    return probe
                if self._port:
                    self._warn_if_new(f"waiting until a program of the task's user listens on port {self._port}")
                elif pause_s == PAUSE_S_MAX:
                    self._warn_if_new(
                        "the task is not listening on its port yet: use {port} where its command takes one"
                    )
            except TaskdError as error:
                if not (isinstance(error, ApiError) and error.status == 409):  # The task just finished.
                    self._warn_if_new(f"the port is not forwarded yet: {error.message}")
            time.sleep(pause_s)
            pause_s = min(pause_s * 1.2, PAUSE_S_MAX)

    def _forward(self, connection: socket.socket) -> None:
        """Forward one local connection over a new stream until it closes, then free its slot."""
        try:
            with connection:
                stream = open_stream(self._transport, self._task_id, kind="port", port=self._port)
                self._last_warning = ""
                ForwardedConnection(stream, connection).run()
        except StreamRefused as error:
            port = self._port or "{port}"
            self._warn_if_new(
                f"the task's port is not responding ({error.message}): it must listen on {LOOPBACK}:{port}"
            )
        except TaskdError as error:
            self._warn_if_new(f"a connection cannot be forwarded: {error.message}")
        finally:
            self._forwarding.discard(connection)
            self._connection_slots.release()

    def _warn_if_new(self, text: str) -> None:
        if text != self._last_warning:
            self._last_warning = text
            self._warn(text)


class ForwardedConnection:
    """Relays between a local connection and a stream. Each direction continues while the other is blocked."""

    def __init__(self, stream: OpenStream, connection: socket.socket) -> None:
        self._end = stream.end
        self._connection = connection
        self._unwritten = bytearray()
        self._is_sending = True  # until the local client sends EOF
        self._is_receiving = True  # until the task sends EOF
        self._is_shut_down = False
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setblocking(False)
        self._buffer_frames(stream.frames)

    def run(self) -> None:
        """Relay until both directions reach EOF.

        If the stream breaks, the connection is reset, so that the local client does not mistake a partial response for
        a complete one.
        """
        end = self._end
        with contextlib.suppress(OSError), contextlib.closing(end):  # The local program may reset its connection.
            while True:
                self._write_to_local()
                if end.is_closed and self._is_receiving:
                    return
                has_more_to_send = self._is_sending or end.has_data_to_flush
                is_sending_done = end.is_closed or not has_more_to_send
                if self._is_shut_down and is_sending_done:
                    return
                ready = self._wait()
                end.flush()
                if self._connection.fileno() in ready:
                    data = self._connection.recv(CHUNK_BYTES)
                    end.send(FrameKind.DATA if data else FrameKind.EOF, data)
                    self._is_sending = bool(data)
                if end.fileno() in ready:
                    self._buffer_frames(end.receive())

    def _buffer_frames(self, frames: list[tuple[int, bytes]]) -> None:
        """Buffer the task's data for the local connection, and record EOF."""
        for kind, content in frames:
            if kind == FrameKind.DATA and self._is_receiving:
                self._unwritten += content
            elif kind == FrameKind.EOF:
                self._is_receiving = False

    def _write_to_local(self) -> None:
        """Write buffered data to the local connection. After the task's last byte, shut down that direction cleanly."""
        if self._unwritten:
            with contextlib.suppress(BlockingIOError):
                del self._unwritten[: self._connection.send(self._unwritten)]
        if not (self._unwritten or self._is_receiving or self._is_shut_down):
            set_reset_on_close(self._connection, is_enabled=False)
            self._connection.shutdown(socket.SHUT_WR)
            self._is_shut_down = True

    def _wait(self) -> set[int]:
        """Wait until either side is ready, and return the readable descriptors.

        A side is not read while the buffer towards the other side is full.
        """
        end = self._end
        local = self._connection.fileno()
        readers = []
        writers = [local] if self._unwritten else []
        if not end.is_closed:
            if self._is_sending and not end.is_full:
                readers.append(local)
            if len(self._unwritten) < BUFFER_BYTES_MAX:
                readers.append(end.fileno())
            if end.has_data_to_flush:
                writers.append(end.fileno())
        return wait_for(readers, writers)
