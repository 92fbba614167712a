"""Sans-I/O HTTP/1.1 for the blocking client: encodes requests and parses responses.

Handwritten because http.client loads ssl and the email parser, which is a third of the CLI's startup time. AsyncClient
uses aiohttp.
"""

import sys
from collections.abc import Generator

from taskd.client.errors import ConnectionLost, ProtocolError
from taskd.version import VERSION

HEAD_BYTES_MAX = 64 << 10
LINE_BYTES_MAX = 4 << 10  # Limit for a chunk-size line, and for a trailer.
READ_BYTES = 96 << 10  # Maximum bytes per socket read: see util/ipc/frames.py.

_BODILESS = frozenset({204, 304})
_HEXADECIMAL = "0123456789abcdefABCDEF"
_UNRESERVED = frozenset(b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._~")


def encode_request(method: str, target: str, body: bytes = b"", header: str = "", size: int = 0) -> bytes:
    """Serialize an HTTP/1.1 request.

    `target` is a quoted path with its query, `body` is JSON, and `header` is an extra header line. `size` is the length
    of a body that is sent separately, after these bytes.
    """
    head = f"{method} {target} HTTP/1.1\r\nHost: taskd\r\nUser-Agent: taskd/{VERSION}\r\n{header}"
    if body or method != "GET":
        head += f"Content-Type: application/json\r\nContent-Length: {len(body) or size}\r\n"
    return head.encode("ascii") + b"\r\n" + body


def quote(text: str) -> str:
    encoded = text.encode("utf-8", "surrogateescape")
    return "".join(chr(byte) if byte in _UNRESERVED else f"%{byte:02X}" for byte in encoded)


def query(**fields: str | int | float | None) -> str:
    """Build a query string with its leading "?". None and empty values are omitted; with no fields, return ""."""
    parts = [f"{name}={quote(str(value))}" for name, value in fields.items() if value not in (None, "")]
    return "?" + "&".join(parts) if parts else ""


class ResponseReader:
    """Incrementally parses one response, and returns its body in parts.

    `status` is 0 until the head is complete. Raises ProtocolError for bytes that are not HTTP, and ConnectionLost if
    the response ends too early.
    """

    def __init__(self) -> None:
        self.status = 0
        self.headers: dict[str, str] = {}  # keyed by lowercase name
        self.has_continue = False  # whether "100 Continue" has arrived
        self.is_complete = False
        self.is_reusable = False  # when complete: whether the connection can be used again
        self._ends_with_connection = False
        self._buffer = bytearray()
        self._body_parts: list[bytes] = []
        self._parser = self._read_response()

    def feed(self, data: bytes) -> list[bytes]:
        """Parse more bytes and return the body parts in them. Empty `data` means that the connection was closed."""
        if not data and not self.is_complete:
            if not self._ends_with_connection:
                raise ConnectionLost()
            self.is_complete = True
        self._buffer += data
        if not self.is_complete:
            next(self._parser, None)
        if self.is_complete and self._buffer:
            raise ProtocolError("the daemon sent unexpected data after its response")
        parts = self._body_parts
        self._body_parts = []
        return parts

    # In these methods, each `yield` waits for more bytes.

    def _read_response(self) -> Generator[None]:
        """Parse the status line, the headers and the body. Each `yield` waits for `feed` to bring more bytes."""
        code = "1"
        while code.startswith("1"):  # An interim response. The final response follows.
            head = yield from self._read_until(b"\r\n\r\n", HEAD_BYTES_MAX)
            status_line, *lines = head.split("\r\n")
            version, _, rest = status_line.partition(" ")
            code = rest[:3]
            is_http = version.startswith("HTTP/1.") and code.isascii() and code.isdigit()
            if not is_http:
                raise ProtocolError(
                    f"the server at that address does not speak HTTP: its response began with {status_line[:80]!r}"
                )
            if code == "100":
                self.has_continue = True
        self.status = int(code)
        for line in lines:
            name, _, value = line.partition(":")
            self.headers[name.strip().lower()] = value.strip()
        self.is_reusable = version == "HTTP/1.1" and self.headers.get("connection", "").lower() != "close"
        length = "0" if self.status in _BODILESS else self.headers.get("content-length")
        if self.headers.get("transfer-encoding", "").lower() == "chunked":
            yield from self._read_chunks()
        elif length is not None:
            if not (length.isascii() and length.isdigit()):
                raise ProtocolError(f"invalid Content-Length in the response: {length[:80]!r}")
            yield from self._read_body(int(length))
        else:
            self.is_reusable = False
            self._ends_with_connection = True
            yield from self._read_body(sys.maxsize)
        self.is_complete = True

    def _read_chunks(self) -> Generator[None]:
        """Parse a body in chunked transfer encoding, including its trailers."""
        size = -1
        while size:
            line = yield from self._read_until(b"\r\n", LINE_BYTES_MAX)
            digits = line.partition(";")[0].strip()
            if not digits or digits.strip(_HEXADECIMAL):
                raise ProtocolError(f"invalid chunk size in the response: {digits[:80]!r}")
            size = int(digits, 16)
            yield from self._read_body(size)
            if size:
                yield from self._read_until(b"\r\n", 2)
        while (yield from self._read_until(b"\r\n", LINE_BYTES_MAX)):
            pass  # Headers may follow the last chunk.

    def _read_until(self, delimiter: bytes, bytes_max: int) -> Generator[None, None, str]:
        """Consume the buffer through a delimiter, which must end within `bytes_max`. Return the text before it."""
        while (end := self._buffer.find(delimiter)) < 0 and len(self._buffer) < bytes_max:
            yield
        if not 0 <= end <= bytes_max - len(delimiter):
            raise ProtocolError("a line or chunk in the response is too long or not terminated")
        text = self._buffer[:end].decode("latin-1")
        del self._buffer[: end + len(delimiter)]
        return text

    def _read_body(self, size: int) -> Generator[None]:
        """Move `size` bytes from the buffer to the parts of the body, and yield whenever the buffer is empty."""
        while size:
            if self._buffer:
                part = bytes(self._buffer[:size])
                del self._buffer[: len(part)]
                size -= len(part)
                self._body_parts.append(part)
            else:
                yield
