"""Streams the output of all tasks of an array, prefixing each line with its task's label."""

import re
import threading
from collections import defaultdict, deque
from collections.abc import Collection, Sequence
from queue import SimpleQueue

from taskd.cli.following import Printer, follow_task
from taskd.cli.output import sanitize, warn
from taskd.cli.session import Session
from taskd.client.errors import ApiError
from taskd.client.responses import Result
from taskd.errors import Forbidden
from taskd.util.formats.placeholders import format_parameters

FOLLOWED_MAX = 32  # Each followed task needs a thread and a connection.
BUFFERED_BYTES_MAX = 64 << 10  # A longer line is printed in parts.
_LINE_END = re.compile(rb"\r?\n|\r(?=[^\n])")


def line_prefix(task: Result) -> bytes:
    """Return the prefix for an array task's output lines: its named parameters, or its index."""
    is_named = bool(task.parameters) and task.parameters.keys() != {"item"}
    return f"{sanitize(format_parameters(task.parameters)) if is_named else task.index}\t".encode()


def follow_array_tasks(
    session: Session, tasks: Sequence[Result], streams: Collection[str], attempt: int | None, *, is_raw: bool
) -> bool:
    """Follow array tasks in order, FOLLOWED_MAX at a time, and return whether all output was printed.

    Raises ApiError, NoDaemon.
    """
    pending = deque(tasks)
    lock = threading.Lock()
    outcomes = SimpleQueue[bool | BaseException]()

    def follow_one(task: Result) -> bool:
        """Stream one task's output until it finishes, and return whether the output was complete."""
        printer = _WholeLinePrinter(line_prefix(task), lock, is_raw=is_raw)
        try:
            follow_task(session, task.id, printer, streams, attempt, is_quiet=True)
        except ApiError as error:
            if error.status == Forbidden.status:
                raise
            warn(f"{task.index}: {error.message}")
            return False
        return not printer.is_incomplete

    def follow_pending() -> None:
        while True:
            try:
                task = pending.popleft()
            except IndexError:
                return
            try:
                outcomes.put(follow_one(task))
            except Exception as error:  # The main thread raises it.
                outcomes.put(error)

    for _ in range(min(FOLLOWED_MAX, len(tasks))):
        threading.Thread(target=follow_pending, daemon=True).start()  # Ctrl-C must not wait for these threads.
    is_complete = True
    try:
        for _ in tasks:
            outcome = outcomes.get()
            if isinstance(outcome, BaseException):
                raise outcome
            is_complete &= outcome
    finally:
        pending.clear()
    return is_complete


class _WholeLinePrinter(Printer):
    """Prints only whole lines, so that several tasks' output does not interleave. A CR also ends a line."""

    def __init__(self, tag: bytes, lock: threading.Lock, *, is_raw: bool) -> None:
        super().__init__(is_raw=is_raw)
        self.tag = tag
        self._lock = lock
        self._partial_lines = defaultdict[str, bytes](bytes)  # by stream

    def write(self, stream: str, data: bytes) -> None:
        """Print the lines that `data` completes, and buffer the rest unless it exceeds BUFFERED_BYTES_MAX."""
        *lines, self._partial_lines[stream] = _LINE_END.split(self._partial_lines[stream] + data)
        if len(self._partial_lines[stream]) > BUFFERED_BYTES_MAX:
            lines.append(self._partial_lines.pop(stream))
        with self._lock:
            super().write(stream, b"".join(line + b"\n" for line in lines))

    def finish(self) -> None:
        """Print the incomplete last line of each stream."""
        for stream in [stream for stream, buffered in self._partial_lines.items() if buffered]:
            self.write(stream, b"\n")
        with self._lock:
            super().finish()
