"""Streams the output of all tasks of an array, prefixing each line with its task's label."""

from __future__ import annotations

import re
import threading
from collections import defaultdict, deque
from collections.abc import Collection, Sequence
from queue import SimpleQueue

from taskd.cli.following import Printer, follow
from taskd.cli.output import clean, warn
from taskd.cli.session import Session
from taskd.client.answers import Result
from taskd.client.errors import ApiError
from taskd.errors import Forbidden
from taskd.util.formats.placeholders import parameters_text

FOLLOWED_MAX = 32  # Each followed task needs a thread and a connection.
HELD_BYTES_MAX = 64 << 10  # A longer line is printed in parts.
_LINE_END = re.compile(rb"\r?\n|\r(?=[^\n])")


def tag_of(entry: Result) -> bytes:
    """Return the prefix for an array task's output lines: its named parameters, or its index."""
    is_named = bool(entry.parameters) and entry.parameters.keys() != {"item"}
    return f"{clean(parameters_text(entry.parameters)) if is_named else entry.index}\t".encode()


def follow_entries(
    session: Session, entries: Sequence[Result], streams: Collection[str], attempt: int | None, *, is_raw: bool
) -> bool:
    """Follow array tasks in order, FOLLOWED_MAX at a time, and return whether all output was printed.

    Raises ApiError, NoDaemon.
    """
    waiting = deque(entries)
    lock = threading.Lock()
    outcomes = SimpleQueue[bool | BaseException]()

    def follow_one(entry: Result) -> bool:
        """Stream one task's output until it finishes, and return whether the output was complete."""
        printer = _WholeLinePrinter(tag_of(entry), lock, is_raw=is_raw)
        try:
            follow(session, entry.id, printer, streams, attempt, is_quiet=True)
        except ApiError as error:
            if error.status == Forbidden.status:
                raise
            warn(f"{entry.index}: {error.message}")
            return False
        return not printer.is_incomplete

    def follow_some() -> None:
        """Thread body: follow pending tasks until none is left, and queue each outcome."""
        while True:
            try:
                entry = waiting.popleft()
            except IndexError:
                return
            try:
                outcomes.put(follow_one(entry))
            except Exception as error:  # The main thread raises it.
                outcomes.put(error)

    for _ in range(min(FOLLOWED_MAX, len(entries))):
        threading.Thread(target=follow_some, daemon=True).start()  # Ctrl-C must not wait for these threads.
    is_complete = True
    try:
        for _ in entries:
            outcome = outcomes.get()
            if isinstance(outcome, BaseException):
                raise outcome
            is_complete &= outcome
    finally:
        waiting.clear()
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
        if len(self._partial_lines[stream]) > HELD_BYTES_MAX:
            lines.append(self._partial_lines.pop(stream))
        with self._lock:
            super().write(stream, b"".join(line + b"\n" for line in lines))

    def end(self) -> None:
        """Print the incomplete last line of each stream."""
        for stream in [stream for stream, held in self._partial_lines.items() if held]:
            self.write(stream, b"\n")
        with self._lock:
            super().end()
