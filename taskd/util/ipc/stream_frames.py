"""One end of a stream between a client and a process in an attempt. Used by both the client and the shim.

Each end connects to its machine's file server, which bridges the two connections (fileserver/streams.py). After an HTTP
upgrade, the ends exchange frames consisting of a kind, a length and a payload. There are no acknowledgments: an end
that cannot forward data stops reading, and socket backpressure stalls the sender.
"""

import enum
import json
import socket
import struct
from typing import Any, Literal

from taskd.errors import error_message_from_response

CHUNK_BYTES = 64 << 10  # Maximum data per frame.
BUFFER_BYTES_MAX = 256 << 10  # Stop reading from a source while this much is buffered for its destination.
FRAME_BYTES_MAX = 1 << 20
CONNECT_TIMEOUT_S = 2.0
LOOPBACK = "127.0.0.1"  # The address of both ends of a forwarded port.
STREAMS_PATH = "/v1/streams/"
UPGRADE_RESPONSE = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: taskd-stream\r\n\r\n"
TASK_TERMINAL = "task"  # The terminal name of the task's main command.
FRAME_HEADER = struct.Struct("!BI")  # kind, payload length

Side = Literal["client", "task"]


class FrameKind(enum.IntEnum):
    """Frame types. DATA and STDERR carry raw bytes, EOF has no payload, and the others carry a JSON object."""

    OPEN = 1  # The client's first frame: see `Sessions._open` in worker/supervisor/shim/sessions.py.
    OPENED = 2  # The shim's response, with `port`.
    REFUSED = 3  # The shim's response or final frame, with `message` and the client's `exit_code`.
    DATA = 4  # The shim sends an empty one every second so that the client can detect a dead link.
    STDERR = 5
    EOF = 6  # The sender has no more data. The other direction stays open.
    RESIZE = 7  # `rows` and `columns` of the client's terminal.
    EXIT = 8  # The process exited with `exit_code` and all its output was sent.


def build_stream_request(stream: str, side: Side, key: str = "") -> bytes:
    """Build the HTTP request that opens one end of a stream. `key` is a task key: its user may have no other access."""
    return f"GET {STREAMS_PATH}{stream}/{side} HTTP/1.1\r\nHost: taskd\r\nAuthorization: Bearer {key}\r\n\r\n".encode()


def set_reset_on_close(connection: socket.socket, *, is_enabled: bool) -> None:
    """Set whether closing a TCP connection sends a reset instead of shutting down gracefully.

    Forwarded connections are reset unless all data was delivered, so that the peer can detect truncation.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_enabled, 0))


class StreamEnd:
    """A non-blocking connection to the file server. The constructor raises OSError.

    Attributes:
        is_closed: Whether the connection was closed or failed.
        has_write_failed: Whether the peer is gone. Its last frames may still be readable.
        rejection: The reason why a file server rejected the stream, if any.
    """

    def __init__(self, socket_path: str, request: bytes) -> None:
        self.is_closed = False
        self.has_write_failed = False
        self.rejection = ""
        self._socket = socket.socket(socket.AF_UNIX)
        self._is_upgraded = False
        self._received = bytearray()
        self._unsent = bytearray()
        try:
            self._socket.settimeout(CONNECT_TIMEOUT_S)
            self._socket.connect(socket_path)
            self._socket.sendall(request)
        except OSError:
            self._socket.close()
            raise
        self._socket.setblocking(False)

    def fileno(self) -> int:
        return self._socket.fileno()

    @property
    def has_data_to_flush(self) -> bool:
        """Whether to call `flush` when the socket becomes writable."""
        return self._is_upgraded and bool(self._unsent)

    @property
    def is_full(self) -> bool:
        return len(self._unsent) >= BUFFER_BYTES_MAX

    def send(self, kind: FrameKind, data: bytes = b"") -> None:
        """Queue a frame and send as much as possible without blocking."""
        self._unsent += FRAME_HEADER.pack(kind, len(data)) + data
        self.flush()

    def send_json(self, kind: FrameKind, /, **fields: Any) -> None:
        self.send(kind, json.dumps(fields).encode())

    def flush(self) -> None:
        """Send as much buffered data as possible without blocking. An error discards it and sets `has_write_failed`."""
        if self.has_data_to_flush and not self.is_closed:
            try:
                del self._unsent[: self._socket.send(self._unsent)]
            except BlockingIOError:
                pass
            except OSError:
                self._unsent.clear()
                self.has_write_failed = True

    def receive(self) -> list[tuple[int, bytes]]:
        """Return the received frames as (kind, payload) pairs. Newer peers may send unknown kinds."""
        try:
            data = b"" if self.is_closed else self._socket.recv(BUFFER_BYTES_MAX)
        except BlockingIOError:
            return []
        except OSError:
            data = b""
        self._received += data
        if not data:
            self.close()
        if not self._is_upgraded:
            self._read_http_response()
        return self._pop_frames() if self._is_upgraded else []

    def close(self) -> None:
        self.is_closed = True
        self._socket.close()

    def _read_http_response(self) -> None:
        """Handle the file server's HTTP response once complete: switch to frames, or record the rejection and close."""
        if self._received.startswith(UPGRADE_RESPONSE):
            del self._received[: len(UPGRADE_RESPONSE)]
            self._is_upgraded = True
            self.flush()
        elif self._received.endswith(b"}}") or len(self._received) > CHUNK_BYTES:  # a complete JSON error
            body = self._received.partition(b"\r\n\r\n")[2]
            try:
                self.rejection = error_message_from_response(json.loads(body))
            except ValueError, LookupError, TypeError:
                self.rejection = "the file server's response is malformed"
            self.close()

    def _pop_frames(self) -> list[tuple[int, bytes]]:
        """Remove and return the complete frames in the buffer. An oversized frame closes the stream."""
        frames = []
        start = 0
        while len(self._received) - start >= FRAME_HEADER.size:
            kind, size = FRAME_HEADER.unpack_from(self._received, start)
            end = start + FRAME_HEADER.size + size
            if size > FRAME_BYTES_MAX:
                self.close()
            if size > FRAME_BYTES_MAX or end > len(self._received):
                break
            frames.append((kind, bytes(self._received[start + FRAME_HEADER.size : end])))
            start = end
        del self._received[:start]
        return frames
