"""Wire framing: a four-byte big-endian length, followed by one msgpack message."""

import msgspec

from taskd.errors import ProtocolError
from taskd.protocol.messages import Any, Message
from taskd.protocol.versions import VersionRefusal

FRAME_BYTES_MAX = 16 << 20
_HEADER_BYTES = 4

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Any)


def encode(message: Message | VersionRefusal) -> bytes:
    """Encode a message as a frame. Raises ProtocolError if it is larger than the peer accepts."""
    buffer = bytearray(_HEADER_BYTES)
    _encoder.encode_into(message, buffer, _HEADER_BYTES)
    size = len(buffer) - _HEADER_BYTES
    if size > FRAME_BYTES_MAX:
        raise ProtocolError(f"a {type(message).__name__} of {size} bytes does not fit into a frame")
    buffer[:_HEADER_BYTES] = size.to_bytes(_HEADER_BYTES, "big")
    return bytes(buffer)


def split_frame(data: bytes, bytes_max: int) -> tuple[bytes, bytes] | None:
    """Return (first frame's body, remaining data), or None if that frame is incomplete. Raises ProtocolError."""
    if len(data) < _HEADER_BYTES:
        return None
    size = int.from_bytes(data[:_HEADER_BYTES], "big")
    if not 0 < size <= bytes_max:
        raise _frame_size_error(size, bytes_max)
    end = _HEADER_BYTES + size
    if len(data) < end:
        return None
    return data[_HEADER_BYTES:end], data[end:]


class FrameReader:
    """Incrementally decodes messages from chunks of any size."""

    def __init__(self, first_bytes_max: int = FRAME_BYTES_MAX) -> None:
        """`first_bytes_max` limits the first frame, whose sender is not known yet."""
        self._bytes_max = first_bytes_max
        self._buffer = bytearray()
        self._needed = _HEADER_BYTES  # nothing is parsed until the buffer has this many bytes

    def feed(self, data: bytes | bytearray | memoryview) -> list[Message]:
        """Buffer `data` and return any complete messages. Raises ProtocolError for an invalid frame."""
        buffer = self._buffer
        buffer += data
        if len(buffer) < self._needed:
            return []
        messages: list[Message] = []
        start = 0
        end = len(buffer)
        try:
            with memoryview(buffer) as view:
                while end - start >= _HEADER_BYTES:
                    size = int.from_bytes(view[start : start + _HEADER_BYTES], "big")
                    if not 0 < size <= self._bytes_max:
                        raise _frame_size_error(size, self._bytes_max)
                    stop = start + _HEADER_BYTES + size
                    if stop > end:
                        self._needed = stop - start
                        break
                    messages.append(_decoder.decode(view[start + _HEADER_BYTES : stop]))
                    start = stop
                    self._bytes_max = FRAME_BYTES_MAX
                else:
                    self._needed = _HEADER_BYTES
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise ProtocolError(f"not a message of this protocol: {error}") from None
        del buffer[:start]
        return messages


def _frame_size_error(size: int, bytes_max: int) -> ProtocolError:
    return ProtocolError(f"a frame of {size} bytes is not allowed (1 to {bytes_max})")
