"""The handler process's side of its connections to the pool: see messages.py."""

import errno
import os
import select
import signal
import socket
import threading

from taskd.util.ipc.frames import encode_frame, write_all
from taskd.worker.runner.handlers.messages import Control, encode

_ALL_SIGNALS = signal.valid_signals()


class PoolConnection:
    """Two sockets to read from, and two pipes to write to. Writing blocks, because the pool always reads."""

    def __init__(self, results_fd: int, notices_fd: int, stream_fd: int, control_fd: int) -> None:
        self.stream = socket.socket(fileno=stream_fd)
        self.control = socket.socket(fileno=control_fd)
        self._results_fd = results_fd
        self._notices_fd = notices_fd
        self._send_lock = threading.RLock()  # A signal handler may log while its thread holds the lock.

    def send_results(self, frame: bytes | memoryview) -> None:
        """Send a whole frame: Ready, or a list of Done. Only one thread may call this at a time. Raises OSError."""
        write_all(self._results_fd, frame)

    def send_notice(self, message: Control) -> None:
        """Send a message from any thread, even during a call. Raises OSError."""
        if self._notices_fd < 0:  # Another thread may have held the lock at the fork.
            raise OSError(errno.EBADF, "a forked child is not connected to the pool")
        frame = encode_frame(encode(message))
        with self._send_lock:
            if len(frame) <= select.PIPE_BUF:  # Writes of this size are atomic.
                os.write(self._notices_fd, frame)
                return
            # An exception from a signal handler must not leave half a frame in the pipe.
            blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
            try:
                signal.pthread_sigmask(signal.SIG_BLOCK, _ALL_SIGNALS)
                write_all(self._notices_fd, frame)
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, blocked)

    def close(self) -> None:
        """Disconnect. Idempotent."""
        self.stream.close()
        self.control.close()
        if self._notices_fd >= 0:
            os.close(self._results_fd)
            os.close(self._notices_fd)
        self._results_fd = -1
        self._notices_fd = -1
