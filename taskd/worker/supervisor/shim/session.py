"""One client's session inside an attempt: a terminal, a process with pipes, or the task's port."""

import contextlib
import fcntl
import json
import os
import signal
import socket
import struct
import termios
import time

from taskd.util.ipc.stream_frames import BUFFER_BYTES_MAX, CHUNK_BYTES, FrameKind, StreamEnd, set_reset_on_close
from taskd.util.system.programs import shell_exit_code
from taskd.worker.supervisor import process_tree

HEARTBEAT_S = 0.5  # The shim wakes at least once a second.
DETACHED_S_MAX = 300.0  # A terminal with no client attached is hung up after this long.


class AttemptSession:
    """Relays data between a stream and descriptors in the attempt, without blocking. Owns the descriptors.

    A terminal outlives its stream, and its program then waits until a client reattaches. Other sessions close with
    their stream, because there is no way to tell which bytes were lost.

    Args:
        input_file: Receives the client's data.
        outputs: Maps each descriptor to read to its frame kind. May include `input_file`.
        connection: The socket of `input_file`, if that is a connection to the port.

    Attributes:
        pid: The process whose exit finishes the session, or 0 if there is none.
        status: Its exit code or negated signal number, once it has exited.
    """

    def __init__(self, input_file: int, outputs: dict[int, FrameKind], connection: socket.socket | None = None) -> None:
        self.pid = 0
        self.status: int | None = None
        self.is_closed = False
        self.is_terminal = os.isatty(input_file)
        self._stream: StreamEnd | None = None
        self._detached_at = time.monotonic()
        self._heartbeat_at = time.monotonic() + HEARTBEAT_S
        self._port_connection = connection
        self._input = input_file
        self._outputs = outputs
        self._open_files = {input_file, *outputs}
        self._input_buffer = bytearray()
        self._has_input_eof = False
        self._has_sent_all = False  # The client then closes the stream, so that no reset can overtake the last frames.
        for file in self._open_files:
            os.set_blocking(file, False)

    def attach(self, stream: StreamEnd) -> None:
        """Switch to a new client stream, closing any previous one, as when a terminal reattaches."""
        if self._stream is not None:
            self._stream.close()
        self._stream = stream
        self._has_sent_all = False

    def resize(self, rows: int, columns: int) -> None:
        """Set the terminal size, and make its program redraw the screen."""
        with contextlib.suppress(OSError, struct.error):
            fcntl.ioctl(self._input, termios.TIOCSWINSZ, struct.pack("4H", rows, columns, 0, 0))
            if (group := os.tcgetpgrp(self._input)) > 0:
                os.killpg(group, signal.SIGWINCH)

    def add_descriptors(self, readers: list[int], writers: list[int]) -> None:
        """Add the descriptors that the shim should watch for this session, omitting sources whose buffer is full."""
        stream = self._stream
        if self._input_buffer:
            writers.append(self._input)
        if stream is not None:
            if len(self._input_buffer) < BUFFER_BYTES_MAX:
                readers.append(stream.fileno())
            if stream.has_data_to_flush:
                writers.append(stream.fileno())
            if not stream.is_full:
                readers += self._outputs

    def advance(self) -> None:
        """Relay as much data as possible in both directions without blocking.

        Closes the session once its client is permanently gone.
        """
        stream = self._stream
        if stream is not None:
            self._receive_frames(stream)
        self._write_input()

        if stream is None:
            if time.monotonic() > self._detached_at + DETACHED_S_MAX:
                self.close()
        elif stream.is_closed:
            self._stream = None
            self._detached_at = time.monotonic()
        else:
            stream.flush()
            self._send_heartbeat(stream)
            self._read_outputs(stream)

        may_attach_again = self.is_terminal and not self._has_sent_all
        has_data_for_port = self._port_connection is not None and bool(self._input_buffer)
        if self._stream is None and not (may_attach_again or has_data_for_port):
            self.close()

    def _receive_frames(self, stream: StreamEnd) -> None:
        """Handle the client's frames, unless the input buffer is full."""
        if len(self._input_buffer) < BUFFER_BYTES_MAX:
            for kind, data in stream.receive():
                self._on_frame(kind, data)
        elif stream.has_write_failed:  # While we are not reading, this is the only sign that the client is gone.
            stream.close()
            self._input_buffer.clear()

    def _send_heartbeat(self, stream: StreamEnd) -> None:
        """Send an empty frame if one is due, so that the client can tell a silent program from a broken connection."""
        if time.monotonic() > self._heartbeat_at and not (stream.is_full or self._has_sent_all):
            self._heartbeat_at = time.monotonic() + HEARTBEAT_S
            stream.send(FrameKind.DATA)

    def _on_frame(self, kind: int, data: bytes) -> None:
        if kind == FrameKind.DATA and self._input in self._open_files:
            self._input_buffer += data
        elif kind == FrameKind.EOF:
            self._has_input_eof = True
        elif kind == FrameKind.RESIZE and self.is_terminal:
            with contextlib.suppress(ValueError, LookupError, TypeError, RecursionError):
                size = json.loads(data)
                self.resize(size["rows"], size["columns"])

    def interrupt(self, message: str) -> None:
        """Kill the session's process and its descendants, and send `message` to the client.

        A session without a connected client is closed immediately.
        """
        if self.pid and self.status is None:
            pids = [pid for pid in process_tree.descendants() if self._owns_process(pid)]
            process_tree.signal_groups(pids, signal.SIGKILL)
            self.send_rejection(message)
        if self._stream is None:
            self.close()

    def send_rejection(self, message: str) -> None:
        """Send a final REFUSED frame, so that the client does not mistake the close for a broken connection."""
        if self._stream is not None and not self._has_sent_all:
            self._stream.send_json(FrameKind.REFUSED, message=message, exit_code=128 + signal.SIGKILL)
        self._outputs = {}
        self._has_sent_all = True

    def close(self) -> None:
        """Release all descriptors. A process that is still running gets SIGHUP, as after a logout."""
        if self.is_closed:
            return
        self.is_closed = True
        if self._stream is not None:
            self._stream.close()
        if self.pid and self.status is None:
            process_tree.signal_groups([self.pid], signal.SIGHUP)
        if self._port_connection is not None:
            self._port_connection.close()
        else:
            for file in self._open_files:
                os.close(file)

    def _owns_process(self, pid: int) -> bool:
        """Whether `pid` descends from this session's process, or is in its process group or Unix session."""
        with contextlib.suppress(OSError):
            return self.pid in (os.getsid(pid), os.getpgid(pid)) or process_tree.is_descendant(pid, self.pid)
        return False

    def _write_input(self) -> None:
        """Write as much of the client's data as the program accepts, and forward EOF after the last byte."""
        try:
            if self._input_buffer:
                del self._input_buffer[: os.write(self._input, self._input_buffer)]
        except BlockingIOError:
            return
        except OSError:  # The program has closed its input.
            self._input_buffer.clear()
        if self._has_input_eof and not self._input_buffer and not self.is_terminal:
            self._has_input_eof = False
            self._close_input()

    def _close_input(self) -> None:
        """Give the program EOF, by shutting down the sending half of the connection or by closing its input pipe."""
        if self._port_connection is not None:
            with contextlib.suppress(OSError):
                set_reset_on_close(self._port_connection, is_enabled=False)
                self._port_connection.shutdown(socket.SHUT_WR)
        elif self._input in self._open_files:
            self._open_files.remove(self._input)
            os.close(self._input)

    def _read_outputs(self, stream: StreamEnd) -> None:
        """Send the program's output to the client, followed by EOF or the exit code once all outputs are closed.

        While the process runs, each call reads one chunk per output. After it exits, the outputs are drained.
        """
        has_exited = self.status is not None
        for file, kind in list(self._outputs.items()):
            while not stream.is_full:
                try:
                    data = os.read(file, CHUNK_BYTES)
                except BlockingIOError:
                    if has_exited:  # A background process may keep the output open forever.
                        del self._outputs[file]
                    break
                except OSError:
                    if self._port_connection is not None:  # The client gets no EOF, and so resets its connection too.
                        self.close()
                        return
                    data = b""  # A terminal reports EOF as an error.
                if not data:
                    del self._outputs[file]
                    break
                stream.send(kind, data)
                if not has_exited:
                    break
        if not self._outputs and not self._has_sent_all:
            self._send_final_frame(stream)

    def _send_final_frame(self, stream: StreamEnd) -> None:
        """Send the last frame: EOF for a forwarded port, or the exit code of a process once it is known."""
        if self._port_connection is not None:
            stream.send(FrameKind.EOF)
            self._has_sent_all = True
        elif self.status is not None:
            stream.send_json(FrameKind.EXIT, exit_code=shell_exit_code(self.status))
            self._has_sent_all = True
