"""The worker's connections to a process that runs user code: requests go over a socket, responses through a pipe.

Nothing that such a process does may block the worker, or exhaust its descriptors:

- A socket could carry descriptors to the worker, and even discarding them can block (SO_LINGER). So the worker shuts
  down the receiving direction before the process starts.
- A process that splices into a pipe holds the lock of that pipe while it sleeps, which blocks every reader. So the
  process writes to a pipe of its shim, and only the shim writes to the worker's pipe: see `StartProcess.piped`.

Handlers still share their output files and one page of memory with the worker. That makes short calls fast, and their
code is the operator's.
"""

import asyncio
import contextlib
import fcntl
import os
import socket
import termios
from collections.abc import Callable, Sequence
from functools import partial

import msgspec

from taskd.util.ipc.frames import READ_BYTES, FrameStream, pop_frames
from taskd.util.system.dedicated_thread import run_in_new_thread

# Raised by the decoders for malformed messages, and by `pop_frames` for oversized frames.
DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError, EOFError)


def sending_socket(kind: socket.SocketKind) -> tuple[socket.socket, int]:
    """Create a non-blocking, send-only socket. Return it with the descriptor of its other end. Raises OSError."""
    local, remote = socket.socketpair(socket.AF_UNIX, kind)
    local.shutdown(socket.SHUT_RD)
    local.setblocking(False)
    return local, remote.detach()


class RequestSocket:
    """Sends frames and file descriptors to a process, batching the frames of each event loop iteration.

    Raises OSError. The caller owns `child_fd`.
    """

    def __init__(self) -> None:
        connection, child_fd = sending_socket(socket.SOCK_STREAM)
        self._child_socket = socket.socket(fileno=child_fd)  # kept for `close`
        try:
            self.child_fd = os.dup(child_fd)
        except OSError:
            connection.close()
            self._child_socket.close()
            raise
        self._stream = FrameStream(connection)
        self._loop = asyncio.get_running_loop()
        self._is_flush_scheduled = False
        self._is_waiting_for_writable = False
        self._is_shutdown_requested = False

    @property
    def has_unread_data(self) -> bool:
        """Whether the process has not yet read everything that was sent to it."""
        if self._stream.has_unsent_data:
            return True
        # TIOCOUTQ returns a C int that is nonzero while sent data is still in the kernel's buffer.
        return self._stream.fileno() >= 0 and any(fcntl.ioctl(self._stream.fileno(), termios.TIOCOUTQ, bytes(4)))

    @property
    def unsent_bytes(self) -> int:
        """The size of the frames still queued in the worker's memory."""
        return self._stream.unsent_bytes

    def send(self, body: bytes, descriptors: Sequence[int] = ()) -> None:
        """Send a frame at the end of the current loop iteration. Takes ownership of the descriptors."""
        self._stream.send(body, descriptors)
        self._flush_soon()

    def shutdown_write(self) -> None:
        """Signal EOF to the process after all queued frames have been sent."""
        self._is_shutdown_requested = True
        self._flush_soon()

    def close(self) -> None:
        """Close the socket, discarding unsent and unread frames.

        Unread frames are drained through our duplicate of the process's end. They may carry descriptors, which the
        kernel counts against the limit of the worker's user. Closing alone would not free them if the process passed
        its end to another process that keeps running.
        """
        if self._is_waiting_for_writable:
            self._is_waiting_for_writable = False
            self._loop.remove_writer(self._stream.fileno())
        if self._stream.fileno() < 0:
            return
        has_unread_data = self.has_unread_data
        self._stream.close()
        if has_unread_data:
            run_in_new_thread(partial(_drain, self._child_socket))  # The process may hold the lock that a read needs.
        else:
            self._child_socket.close()

    def _flush_soon(self) -> None:
        if not self._is_flush_scheduled and not self._is_waiting_for_writable:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Send as much as the socket accepts. If data is left, run again when the socket becomes writable."""
        self._is_flush_scheduled = False
        if self._stream.fileno() < 0:
            return
        try:
            self._stream.flush()
            if self._is_shutdown_requested and not self._stream.has_unsent_data:
                self._stream.shutdown_write()
        except OSError:  # The process will see EOF, if it is still reading, and exit.
            self.close()
            return
        if self._stream.has_unsent_data and not self._is_waiting_for_writable:
            self._loop.add_writer(self._stream.fileno(), self._flush)
        elif self._is_waiting_for_writable and not self._stream.has_unsent_data:
            self._loop.remove_writer(self._stream.fileno())
        self._is_waiting_for_writable = self._stream.has_unsent_data


def _drain(connection: socket.socket) -> None:
    """Discard everything queued in a socket, including descriptors, and close it."""
    with connection, contextlib.suppress(OSError):
        while connection.recv(READ_BYTES, socket.MSG_DONTWAIT):
            pass


class ResponsePipe:
    """Reads the frames that a process sends. Raises OSError. The caller owns `child_fd`.

    Args:
        on_frame: Called with each frame. May raise one of DECODE_ERRORS.
        on_decode_error: Called after such an error, at which point reading stops.
    """

    def __init__(self, on_frame: Callable[[bytes], None], on_decode_error: Callable[[], None]) -> None:
        self._descriptor, self.child_fd = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(self._descriptor, False)
        self._on_frame = on_frame
        self._on_decode_error = on_decode_error
        self._received = bytearray()
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._descriptor, self._read)

    def read_remaining(self) -> None:
        """Read whatever the process sent before it exited, without blocking."""
        while self._descriptor >= 0 and self._read():
            pass

    def close(self) -> None:
        if self._descriptor >= 0:
            self._loop.remove_reader(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = -1

    def _read(self) -> bool:
        """Read from the pipe once, and pass each complete frame to `on_frame`. Returns whether any data arrived."""
        try:
            data = os.read(self._descriptor, READ_BYTES)
        except BlockingIOError:
            return False
        if not data:
            self.close()
            return False
        self._received += data
        try:
            for frame in pop_frames(self._received):
                if self._descriptor >= 0:
                    self._on_frame(frame)
        except DECODE_ERRORS:
            self.close()
            self._on_decode_error()
        return True
