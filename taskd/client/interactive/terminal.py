"""Connects the user's terminal to a terminal inside an attempt, and reattaches after a broken connection."""

import contextlib
import os
import select
import signal
import termios
import time
import tty
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from taskd.client.errors import ApiError, ConnectionLost
from taskd.client.interactive.opening import OpenStream, StreamBroken, open_stream
from taskd.client.interactive.relay import relay_process
from taskd.client.transport import Transport
from taskd.errors import NoDaemon
from taskd.util.ipc.stream_frames import FrameKind

REATTACH_TIMEOUT_S = 300.0  # as long as the shim keeps a terminal without a client
ATTACH_TIMEOUT_S = 15.0
SILENCE_S = 5.0  # Short, because Ctrl-C works again only after this, and reattaching is cheap.
PAUSE_S = 0.2
# Resets what a disconnected full-screen program leaves behind: mouse reporting, bracketed paste, keypad mode, a hidden
# cursor, colors, and the alternate screen.
_RESET_SCREEN = b"\x1b[?1000l\x1b[?1002l\x1b[?1003l\x1b[?1006l\x1b[?2004l\x1b[?1l\x1b>\x1b[?25h\x1b[0m\x1b[?1047l\r\n"


def has_terminal() -> bool:
    """Whether the input and the output are a terminal that this process may use."""
    return os.isatty(0) and os.isatty(1) and not is_in_background()


def is_in_background() -> bool:
    """Whether the input is a terminal that another process group owns. Using it would stop this process."""
    try:
        return os.tcgetpgrp(0) != os.getpgrp()
    except OSError:
        return False  # Only the controlling terminal of a process stops it.


def use_terminal(
    transport: Transport, task_id: str, name: str, argv: Sequence[str], warn: Callable[[str], None]
) -> int:
    """Attach to a task's terminal `name` until its program exits, and return the exit code.

    A new terminal runs `argv`. Raises ApiError (also if the task finished meanwhile), NoDaemon, ConnectionLost,
    StreamBroken and StreamRefused.
    """
    kind = "terminal"
    has_exited_normally = False
    try:
        while True:
            stream = _open(transport, task_id, kind=kind, name=name, argv=argv)
            if kind == "attach":
                warn("connected again; some keys or output may be lost")
            kind = "attach"
            with contextlib.suppress(StreamBroken), _raw_mode(), _size_changes() as resize_fd:
                on_ready = {resize_fd: partial(_send_size, stream, resize_fd)}
                exit_code = relay_process(stream, input_file=0, write=_write, on_ready=on_ready, silence_s=SILENCE_S)
                has_exited_normally = exit_code <= 128  # A higher code means that a signal killed the program.
                return exit_code
            warn("the connection was lost, and the terminal is waiting; connecting again. Ctrl-C gives up")
    finally:
        if kind == "attach" and not has_exited_normally:
            with contextlib.suppress(OSError):
                _write(FrameKind.DATA, _RESET_SCREEN)


def _open(transport: Transport, task_id: str, **request: object) -> OpenStream:
    """Open a stream to the task's terminal, retrying for a while after transient errors."""
    deadline = time.monotonic() + (REATTACH_TIMEOUT_S if request["kind"] == "attach" else ATTACH_TIMEOUT_S)
    while True:
        try:
            return open_stream(transport, task_id, term=os.environ.get("TERM", "xterm"), **_window_size(), **request)
        except (ApiError, ConnectionLost, NoDaemon, StreamBroken) as error:
            is_final = isinstance(error, ApiError) and error.status not in (429, 503)
            if is_final or time.monotonic() > deadline:
                raise
        time.sleep(PAUSE_S)


@contextlib.contextmanager
def _raw_mode() -> Iterator[None]:
    """Put the user's terminal into raw mode for the block, so that keys such as Ctrl-C go to the remote terminal."""
    saved_attributes = termios.tcgetattr(0)
    try:
        tty.setraw(0, termios.TCSADRAIN)
        yield
    finally:
        with contextlib.suppress(termios.error):  # The terminal is gone.
            if not is_in_background():
                termios.tcsetattr(0, termios.TCSADRAIN, saved_attributes)


@contextlib.contextmanager
def _size_changes() -> Iterator[int]:
    """Yield a file descriptor that becomes readable when the window is resized."""
    read_end, write_end = os.pipe()
    os.set_blocking(write_end, False)

    def on_resize(*_: object) -> None:
        with contextlib.suppress(BlockingIOError):
            os.write(write_end, b".")

    previous_handler = signal.signal(signal.SIGWINCH, on_resize)
    try:
        yield read_end
    finally:
        signal.signal(signal.SIGWINCH, previous_handler)
        os.close(read_end)
        os.close(write_end)


def _send_size(stream: OpenStream, resize_fd: int) -> None:
    """Empty the pipe from `_size_changes`, and send the window's new size to the remote terminal."""
    os.read(resize_fd, 4096)
    stream.end.send_json(FrameKind.RESIZE, **_window_size())


def _window_size() -> dict[str, int]:
    size = os.get_terminal_size(1)
    return {"rows": size.lines or 24, "columns": size.columns or 80}


def _write(kind: int, data: bytes) -> None:
    """Write all of `data` to stdout. The kind of frame is ignored, because a terminal has only one output."""
    while data:
        try:
            data = data[os.write(1, data) :]
        except BlockingIOError:  # Another program left the terminal in non-blocking mode.
            select.select([], [1], [])
