"""Relays data between a stream and local input and output, until the remote process exits or the stream closes."""

import errno
import os
import stat
import time
from collections.abc import Callable, Mapping

from taskd.client.interactive.opening import (
    OpenStream,
    StreamBroken,
    StreamRefused,
    parse_exit_code,
    read_fields,
    wait_for,
)
from taskd.util.ipc.stream_frames import CHUNK_BYTES, FrameKind, StreamEnd

SILENCE_S = 120.0
CHECK_INTERVAL_S = 1.0


def relay_process(
    stream: OpenStream,
    input_file: int | None,
    write: Callable[[int, bytes], None],
    on_ready: Mapping[int, Callable[[], None]] | None = None,
    silence_s: float = SILENCE_S,
) -> int:
    """Send the input, relay the output, and return the exit code. Raises StreamBroken and StreamRefused.

    Args:
        stream: Closed on return.
        input_file: The input file descriptor; None if there is no input.
        write: Called with the kind and content of each output frame. Blocking here applies backpressure to the remote
            process.
        on_ready: Additional file descriptors, each with a callback for when it is readable.
        silence_s: The stream counts as broken if the shim sends nothing for this long.
    """
    end = stream.end
    callbacks = on_ready or {}
    frames = stream.frames
    last_received_at = time.monotonic()
    if input_file is None:
        end.send(FrameKind.EOF)
    try:
        while True:
            for kind, content in frames:
                if kind == FrameKind.EXIT:
                    return parse_exit_code(read_fields(content))
                if kind == FrameKind.REFUSED:
                    raise StreamRefused(content)
                if kind in (FrameKind.DATA, FrameKind.STDERR):
                    write(kind, content)
            if frames:
                last_received_at = time.monotonic()
            if end.is_closed or time.monotonic() > last_received_at + silence_s:
                raise StreamBroken("the connection to the task was lost")

            readers = [end.fileno(), *callbacks]
            if input_file is not None and not end.is_full:
                readers.append(input_file)
            writers = [end.fileno()] if end.has_data_to_flush else []
            ready = wait_for(readers, writers, CHECK_INTERVAL_S)
            end.flush()
            if input_file is not None and input_file in ready:
                is_input_open = _send_input(input_file, end)
                if not is_input_open:
                    input_file = None
            for descriptor in ready & callbacks.keys():
                callbacks[descriptor]()
            frames = end.receive()
    finally:
        end.close()


def _send_input(input_file: int, end: StreamEnd) -> bool:
    """Send what can be read from the input now, or EOF. Returns whether the input is still open."""
    data = _read(input_file)
    if data == b"":
        end.send(FrameKind.EOF)
        return False
    if data is not None:
        end.send(FrameKind.DATA, data)
    return True


def _read(file: int) -> bytes | None:
    """Read from the input, returning b"" at EOF and None if no data is available yet. Raises StreamBroken."""
    try:
        return os.read(file, CHUNK_BYTES)
    except BlockingIOError:
        return None
    except OSError as error:
        if error.errno == errno.EIO and stat.S_ISCHR(os.fstat(file).st_mode):
            return b""  # The terminal is gone.
        raise StreamBroken(f"the input cannot be read: {error.strerror}") from None
