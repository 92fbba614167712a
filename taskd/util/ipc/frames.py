"""Non-blocking transport for frames and file descriptors over a Unix stream socket. Needs no event loop.

Descriptors travel with the first byte of their frame, so they are available once the frame is complete. Both ends trust
each other and only the frame size is limited, so never use this to receive from a process that runs user code (see
worker/runner/channels.py).
"""

import array
import os
import socket
import struct
from collections import deque
from collections.abc import Iterable, Sequence

HEADER_BYTES = 4  # Each frame starts with a big-endian length prefix of this size.
FRAME_BYTES_MAX = 16 << 20
READ_BYTES = 96 << 10  # At 128 KiB and above, libc would mmap a new buffer for every read.
_SEND_BYTES = 256 << 10  # Frames are coalesced up to this size.
_DESCRIPTORS_PER_READ_MAX = 128
_CREDENTIALS = struct.Struct("iII")


class FrameStream:
    """One end of a framed connection.

    Call `receive` when the socket is readable. Call `flush` after `send`, and whenever the socket becomes writable
    while `has_unsent_data` is true.
    """

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self._socket = connection
        self._unsent: deque[tuple[bytes | memoryview, Sequence[int]]] = deque()
        self._received = bytearray()
        self._descriptors: deque[int] = deque()

    def fileno(self) -> int:
        """Return the socket's file descriptor, or -1 after `close`."""
        return self._socket.fileno()

    @property
    def peer_uid(self) -> int:
        """The peer's UID at the time it connected."""
        raw = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        uid: int = _CREDENTIALS.unpack(raw)[1]
        return uid

    @property
    def has_unsent_data(self) -> bool:
        return bool(self._unsent)

    @property
    def unsent_bytes(self) -> int:
        return sum(len(data) for data, _ in self._unsent)

    def send(self, body: bytes, descriptors: Sequence[int] = ()) -> None:
        """Queue a frame for `flush`. The stream closes the descriptors after sending them, or when it is closed."""
        if self._socket.fileno() < 0:
            close_all(descriptors)
            return
        self._unsent.append((encode_frame(body), descriptors))

    def flush(self) -> None:
        """Send as much as possible without blocking. Raises OSError if the peer is gone."""
        unsent = self._unsent
        while unsent:
            data, descriptors = unsent.popleft()
            if unsent and not descriptors:
                data = self._coalesce_queued_frames(data)
            try:
                if descriptors:
                    sent = socket.send_fds(self._socket, [data], list(descriptors))
                else:
                    sent = self._socket.send(data)
            except BlockingIOError:
                unsent.appendleft((data, descriptors))
                return
            except OSError:
                close_all(descriptors)
                raise
            close_all(descriptors)
            if sent < len(data):
                unsent.appendleft((memoryview(data)[sent:], ()))

    def _coalesce_queued_frames(self, first: bytes | memoryview) -> bytes | memoryview:
        """Dequeue further frames and append them to `first`, so that one system call sends them all."""
        parts = [first]
        size = len(first)
        while self._unsent and size < _SEND_BYTES:
            data, descriptors = self._unsent[0]
            if descriptors:
                break  # Descriptors must be sent with the first byte of their frame.
            self._unsent.popleft()
            parts.append(data)
            size += len(data)
        return b"".join(parts) if len(parts) > 1 else first

    def receive(self, bytes_max: int = FRAME_BYTES_MAX) -> list[bytes] | None:
        """Read from the socket and return the complete frames, or None if no data is available.

        Raises EOFError at the end of the stream or if a frame is too large.
        """
        try:
            data, ancillary, flags, _ = self._socket.recvmsg(
                READ_BYTES,
                socket.CMSG_SPACE(_DESCRIPTORS_PER_READ_MAX * array.array("i").itemsize),
                socket.MSG_CMSG_CLOEXEC,
            )
        except BlockingIOError:
            return None
        except OSError:
            data = b""
            ancillary = []
            flags = 0
        for level, kind, content in ancillary:
            if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
                descriptors = array.array("i")
                descriptors.frombytes(content[: len(content) - len(content) % descriptors.itemsize])
                self._descriptors.extend(descriptors)
        # Out of file descriptors: there is no way to tell which frames lost theirs.
        if flags & socket.MSG_CTRUNC:
            data = b""
        if not data:
            raise EOFError
        self._received += data
        return pop_frames(self._received, bytes_max)

    def pop_descriptors(self, count: int) -> list[int]:
        """Take ownership of the next `count` received descriptors. Raises ValueError if there are too few."""
        if len(self._descriptors) < count:
            raise ValueError("the expected file descriptors did not arrive")
        return [self._descriptors.popleft() for _ in range(count)]

    def shutdown_write(self) -> None:
        self._socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """Close the socket, and all descriptors that were not yet sent or taken."""
        self._socket.close()
        close_all(self._descriptors)
        self._descriptors.clear()
        for _, descriptors in self._unsent:
            close_all(descriptors)
        self._unsent.clear()


def encode_frame(body: bytes) -> bytes:
    return len(body).to_bytes(HEADER_BYTES, "big") + body


def write_all(descriptor: int, data: bytes | memoryview) -> None:
    """Write all of `data` to a blocking descriptor. Raises OSError."""
    remaining = memoryview(data)
    while remaining:
        remaining = remaining[os.write(descriptor, remaining) :]


def pop_frames(received: bytearray, bytes_max: int = FRAME_BYTES_MAX) -> list[bytes]:
    """Remove all complete frames from `received`, and return their bodies. Raises EOFError if a frame is too large."""
    frames = []
    start = 0
    while len(received) - start >= HEADER_BYTES:
        stop = start + HEADER_BYTES + int.from_bytes(received[start : start + HEADER_BYTES], "big")
        if stop - start > bytes_max:
            raise EOFError(f"a frame of {stop - start} bytes exceeds the size limit")
        if len(received) < stop:
            break
        frames.append(bytes(received[start + HEADER_BYTES : stop]))
        start = stop
    del received[:start]
    return frames


def close_all(descriptors: Iterable[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)
