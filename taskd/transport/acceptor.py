"""Accepts connections at a limited rate, immediately closing those that the HandshakeLimiter rejects.

Sockets are accepted directly, because asyncio's server first creates a transport and a protocol for each one. In a
flood, the kernel queues and then drops pending connections, so they never reach the event loop.
"""

import asyncio
import contextlib
import errno
import socket
import struct
from collections.abc import Callable

from taskd.transport.connection import monotonic, strip_ipv4_mapping
from taskd.transport.token_bucket import TokenBucket

BACKLOG = 1024
# Kept small, because a client that submits tasks during a flood has to wait for several event loop iterations.
ACCEPTS_PER_ITERATION = 8
ACCEPTS_PER_S = 4000.0  # Rejecting one connection takes about 20 µs.
ACCEPTS_BURST = 400.0
PAUSE_S = 0.005  # Pause when ACCEPTS_PER_S is exceeded.
EXHAUSTED_PAUSE_S = 0.5  # Pause when this process is out of file descriptors or memory.
# SO_LINGER: closing sends a reset, so that the kernel keeps no state for the connection.
_RESET = struct.pack("ii", 1, 0)
_EXHAUSTION_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class Acceptor:
    """Accepts connections on one listening socket.

    `admit` receives each connection's host and port, and returns whether to accept it. `on_accepted` receives the
    accepted sockets. `on_error` is called if this process is out of file descriptors or memory.
    """

    def __init__(
        self,
        listener: socket.socket,
        admit: Callable[[str, str], bool],
        on_accepted: Callable[[socket.socket], None],
        on_error: Callable[[OSError], None],
    ) -> None:
        listener.setblocking(False)
        self._listener = listener
        self._admit = admit
        self._on_accepted = on_accepted
        self._on_error = on_error
        self._loop = asyncio.get_running_loop()
        self._bucket = TokenBucket(ACCEPTS_PER_S, ACCEPTS_BURST, monotonic())
        self._resume_timer: asyncio.TimerHandle | None = None
        self._loop.add_reader(listener.fileno(), self._on_readable)

    def close(self) -> None:
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        if self._listener.fileno() >= 0:
            self._loop.remove_reader(self._listener.fileno())
            self._listener.close()

    def _on_readable(self) -> None:
        """Accept a few pending connections. Pause if they arrive too fast or this process is out of resources."""
        for _ in range(ACCEPTS_PER_ITERATION):
            if not self._bucket.try_acquire(monotonic()):
                self._pause(PAUSE_S)
                return
            try:
                accepted, address = self._listener.accept()
            except BlockingIOError, InterruptedError:
                return
            except OSError as error:  # Usually an error of a connection that is already gone.
                if error.errno in _EXHAUSTION_ERRNOS:
                    self._on_error(error)
                    self._pause(EXHAUSTED_PAUSE_S)
                    return
                continue
            if self._admit(strip_ipv4_mapping(address[0]), str(address[1])):
                self._on_accepted(accepted)
            else:
                reset_connection(accepted)

    def _pause(self, pause_s: float) -> None:
        self._loop.remove_reader(self._listener.fileno())
        self._resume_timer = self._loop.call_later(pause_s, self._resume_accepting)

    def _resume_accepting(self) -> None:
        self._resume_timer = None
        self._loop.add_reader(self._listener.fileno(), self._on_readable)


def reset_connection(connection: socket.socket) -> None:
    """Close a connection immediately with a TCP reset."""
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
    connection.close()


def create_listener(host: str, port: int) -> socket.socket:
    """Create a listening socket. Raises OSError.

    With an empty host, it listens on all addresses, dual-stack if the machine supports that.
    """
    if not host and socket.has_dualstack_ipv6():
        return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True, backlog=BACKLOG)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server((host, port), family=family, backlog=BACKLOG)
