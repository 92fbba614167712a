"""One end of a stream between a client and a process of an attempt. The client and the shim both use this module.

Each end connects to its machine's file process, which joins the two connections (fileserver/streams.py). After the
answer to an HTTP request, the ends exchange frames: a kind, a length, and so many bytes. There are no acknowledgements.
An end that cannot pass data on stops reading, and the sockets on the way then stop the sender.
"""

from __future__ import annotations

import enum
import json
import socket
import struct
from typing import Any, Literal

from taskd.errors import message_in

CHUNK_BYTES = 64 << 10  # The largest piece of data in one frame.
BUFFER_BYTES_MAX = 256 << 10  # An end reads no more from a source while this much waits for its destination.
FRAME_BYTES_MAX = 1 << 20
CONNECT_TIMEOUT_S = 2.0
LOOPBACK = "127.0.0.1"  # Both ends of a forwarded port have this address.
STREAMS_PATH = "/v1/streams/"
SWITCHED = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: taskd-stream\r\n\r\n"
TASK_TERMINAL = "task"  # The name of the terminal of the task's own command.
FRAME_HEAD = struct.Struct("!BI")  # the kind, and the length of the content

Side = Literal["client", "task"]


class FrameKind(enum.IntEnum):
    """The content of DATA and STDERR is bytes, EOF has none, and the others have a JSON object."""

    OPEN = 1  # The client's first frame: see `Sessions._open` in worker/supervisor/shim/sessions.py.
    OPENED = 2  # The shim's answer, with `port`.
    REFUSED = 3  # The shim's answer, or its last frame: `message`, and the `exit_code` for the client.
    DATA = 4  # The shim sends an empty one each second, so that the client notices a cut link.
    STDERR = 5
    EOF = 6  # The sender's data has ended. The other direction continues.
    RESIZE = 7  # `rows` and `columns` of the client's terminal.
    EXIT = 8  # The process has ended with `exit_code`, and all its output was sent.


def request_head(stream: str, side: Side, key: str = "") -> bytes:
    """The request for one end of a stream. `key` is that of a task, whose user may have no other access."""
    return f"GET {STREAMS_PATH}{stream}/{side} HTTP/1.1\r\nHost: taskd\r\nAuthorization: Bearer {key}\r\n\r\n".encode()


def reset_at_close(connection: socket.socket, *, is_wanted: bool) -> None:
    """Choose whether closing a TCP connection resets it, instead of ending it normally.

    A forwarded connection is reset unless its data is complete, so that the peer cannot mistake a part for the whole.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_wanted, 0))


class StreamEnd:
    """A connection to the file process that never blocks. The constructor raises OSError.

    Attributes:
        is_closed: True once the connection has ended, or has failed.
        has_write_failed: True if the other end is gone. Its last frames may still be there to read.
        refusal: Why a file process has refused the stream, if one has.
    """

    def __init__(self, socket_path: str, request: bytes) -> None:
        self.is_closed = False
        self.has_write_failed = False
        self.refusal = ""
        self._socket = socket.socket(socket.AF_UNIX)
        self._is_joined = False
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
    def wants_to_write(self) -> bool:
        """Whether to call `flush` when the socket becomes writable."""
        return self._is_joined and bool(self._unsent)

    @property
    def is_full(self) -> bool:
        return len(self._unsent) >= BUFFER_BYTES_MAX

    def send(self, kind: FrameKind, data: bytes = b"") -> None:
        """Queue a frame, and send what the socket takes."""
        self._unsent += FRAME_HEAD.pack(kind, len(data)) + data
        self.flush()

    def send_json(self, kind: FrameKind, /, **fields: Any) -> None:
        self.send(kind, json.dumps(fields).encode())

    def flush(self) -> None:
        if self.wants_to_write and not self.is_closed:
            try:
                del self._unsent[: self._socket.send(self._unsent)]
            except BlockingIOError:
                pass
            except OSError:
                self._unsent.clear()
                self.has_write_failed = True

    def receive(self) -> list[tuple[int, bytes]]:
        """The frames that have arrived, each with its kind. An unknown kind comes from a newer version."""
        try:
            data = b"" if self.is_closed else self._socket.recv(BUFFER_BYTES_MAX)
        except BlockingIOError:
            return []
        except OSError:
            data = b""
        self._received += data
        if not data:
            self.close()
        if not self._is_joined:
            self._read_http_answer()
        return self._take_frames() if self._is_joined else []

    def close(self) -> None:
        self.is_closed = True
        self._socket.close()

    def _read_http_answer(self) -> None:
        """Once the file process's HTTP answer is complete: switch to frames, or record the refusal and close."""
        if self._received.startswith(SWITCHED):
            del self._received[: len(SWITCHED)]
            self._is_joined = True
            self.flush()
        elif self._received.endswith(b"}}") or len(self._received) > CHUNK_BYTES:  # An error document is complete.
            body = self._received.partition(b"\r\n\r\n")[2]
            try:
                self.refusal = message_in(json.loads(body))
            except (ValueError, LookupError, TypeError):
                self.refusal = "the answer cannot be read"
            self.close()

    def _take_frames(self) -> list[tuple[int, bytes]]:
        """Remove the complete frames from the buffer, and return them. A frame that is too large closes the stream."""
        frames = []
        start = 0
        while len(self._received) - start >= FRAME_HEAD.size:
            kind, size = FRAME_HEAD.unpack_from(self._received, start)
            end = start + FRAME_HEAD.size + size
            if size > FRAME_BYTES_MAX:
                self.close()
            if size > FRAME_BYTES_MAX or end > len(self._received):
                break
            frames.append((kind, bytes(self._received[start + FRAME_HEAD.size : end])))
            start = end
        del self._received[:start]
        return frames
