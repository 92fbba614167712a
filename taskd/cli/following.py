"""Streams a task's output, and reports why the task is waiting until it starts."""

import os
import sys
import time
from collections.abc import Collection, Mapping
from contextlib import suppress

import click

from taskd.cli.exit_codes import OUTPUT_MISSING
from taskd.cli.output import sanitize, short, warn
from taskd.cli.session import Session
from taskd.client import endpoints
from taskd.client.errors import ApiError, ConnectionLost
from taskd.client.output_stream import follow_output, read_output
from taskd.client.request import IDLE_CONNECTIONS_MAX
from taskd.client.wait_notes import BRIEF_REASONS, ROUTINE_STEPS, WaitNotes
from taskd.util.formats.limits import KEPT_PER_WORKER_MAX
from taskd.util.system.standard_streams import TerminalFilter, discard

BOTH_STREAMS = ("stdout", "stderr")
IDLE_TIMEOUT_S = 1.0  # After this long without output, show why the task is waiting.
POLL_INTERVAL_S = 5.0
# Poll a few more times: the report that a worker is installing packages can lag the start by a second.
RUNNING_POLLS_MAX = 3


raw_option = click.option("--raw", "is_raw", is_flag=True, help="Pass control characters on to the terminal.")


def follow_task(
    session: Session,
    task_id: str,
    printer: Printer,
    streams: Collection[str] = BOTH_STREAMS,
    attempt: int | None = None,
    *,
    is_quiet: bool = False,
    returns_files: bool = False,
) -> None:
    """Stream the output of all attempts of a task, or of one `attempt`, until the task finishes.

    Unless `is_quiet`, also print why the task is waiting and, with `returns_files`, the progress of its result upload.
    Raises ApiError, NoDaemon.
    """
    wait_reporter = _WaitReporter(session, task_id, returns_files)
    last_attempts: dict[str, int] = {}  # by stream
    for chunk in follow_output(session.transport, task_id, streams, attempt, silence_s=IDLE_TIMEOUT_S):
        if chunk is not None:
            previous = last_attempts.get(chunk.stream, chunk.attempt)
            if chunk.attempt != previous:
                _report_attempt_change(task_id, chunk.stream, previous, chunk.attempt)
            last_attempts[chunk.stream] = chunk.attempt
            printer.report_missing(chunk.stream, chunk.missing)
            printer.write(chunk.stream, chunk.data)
        elif not is_quiet:
            wait_reporter.report()
    printer.finish()


def _report_attempt_change(task_id: str, stream: str, previous: int, current: int) -> None:
    """Warn that the output being followed switches to another attempt of the task.

    `current` is lower than `previous` if an earlier attempt that was presumed lost turned out to be alive.
    """
    if current > previous:
        change = f"attempt {current} replaced attempt {previous}, and its {stream} begins here"
    else:
        change = f"attempt {current} survived the loss of its worker, and its {stream} continues here"
    warn(f"{change}. To see only its output: taskd logs {short(task_id)}")


class _WaitReporter:
    """Prints why a task is waiting (once per reason) until it starts, and then the progress of its result upload."""

    def __init__(self, session: Session, task_id: str, returns_files: bool) -> None:
        self._session = session
        self._returns_files = returns_files
        self._id = task_id
        self._next_poll_at = 0.0
        self._running_polls = 0
        self._notes = WaitNotes(f"task {short(task_id)}")

    def report(self) -> None:
        """Poll the daemon for what the task is waiting for, and print it if it changed. Raises NoDaemon.

        Call this after each second without output. A started task is polled only if it returns files.
        """
        now = time.monotonic()
        has_started = self._running_polls >= RUNNING_POLLS_MAX
        if (has_started and not self._returns_files) or now < self._next_poll_at:
            return
        try:
            explanation = self._session.call(endpoints.explain(self._id))
        except ConnectionLost, ApiError:
            return  # The output stream reports persistent errors.
        if has_started and explanation["reason"] not in ("Delivery", "MayStillRun"):
            self._next_poll_at = now + POLL_INTERVAL_S
            return
        is_setup = explanation["reason"] == "Setup"
        if explanation["state"] in ("running", "cancelling") and not is_setup:
            self._running_polls += 1
        if explanation["reason"] not in BRIEF_REASONS | ROUTINE_STEPS:  # Poll brief steps every second.
            self._next_poll_at = now + POLL_INTERVAL_S
        if line := self._notes.line_for(explanation, now):
            warn(sanitize(line))


def print_output(
    session: Session,
    task_id: str,
    printer: Printer,
    streams: Collection[str] = BOTH_STREAMS,
    attempt: int | None = None,
) -> None:
    """Print the output that a task has produced so far, with a notice wherever part of it was not kept."""
    for chunk in read_output(session.transport, task_id, streams, attempt):
        printer.report_missing(chunk.stream, chunk.missing)
        printer.write(chunk.stream, chunk.data)
    printer.finish()


def save_output(session: Session, path_stems: Mapping[str, str], streams: Collection[str], attempt: int | None) -> bool:
    """Save the output so far to files such as out/17.stdout, concurrently, and return whether all are complete.

    `path_stems` maps each task ID to its path without the suffix, such as "out/17".
    """
    from concurrent.futures import ThreadPoolExecutor

    for directory in set(map(os.path.dirname, path_stems.values())):
        os.makedirs(directory or ".", exist_ok=True)
    incomplete: list[str] = []

    def save(task_id: str) -> None:
        for name in streams:
            path = f"{path_stems[task_id]}.{name}"
            if not _save_stream(session, task_id, name, attempt, path):
                incomplete.append(path)

    ids = list(path_stems)
    with ThreadPoolExecutor(IDLE_CONNECTIONS_MAX) as pool:
        for start in range(0, len(ids), 1000):  # Batch, because `map` creates all of its futures up front.
            list(pool.map(save, ids[start : start + 1000]))
    return not incomplete


def _save_stream(session: Session, task_id: str, stream: str, attempt: int | None, path: str) -> bool:
    """Write one stream to a file, and return whether it is complete. Only complete output replaces an existing file."""
    directory, name = os.path.split(path)
    temporary = os.path.join(directory, f".{name}.{os.getpid()}.partial")
    problems = []
    try:
        with open(temporary, "wb") as file:
            try:
                for chunk in read_output(session.transport, task_id, [stream], attempt):
                    file.write(chunk.data)
                    if chunk.missing:
                        problems.append(_missing_output_text(stream, chunk.missing))
            except ApiError as error:
                problems.append(error.message)
        if problems and os.path.exists(path):
            problems.append("the existing file is kept")
        else:
            os.replace(temporary, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(temporary)
    for problem in problems:
        warn(f"{path}: {problem}")
    return not problems


def _missing_output_text(stream: str, count: int) -> str:
    return (
        f"{count:,} bytes of {stream} are missing, because the worker has not kept them. A worker deletes output when "
        "it is low on disk space, above output_bytes_max or output_stream_bytes_max, "
        f"or above {KEPT_PER_WORKER_MAX:,} long outputs. Write long output to a file, and get it with --fetch"
    )


class Printer:
    """Writes task output to stdout and stderr, unbuffered.

    In a terminal, control characters are escaped unless `is_raw`. Files and pipes get the exact bytes, with `tag`
    before each line.
    """

    tag = b""
    has_written = False
    is_incomplete = False

    def __init__(self, *, is_raw: bool = False, is_stored: bool = True) -> None:
        """`is_stored` is whether `taskd logs` can print this output again, which is suggested if a write fails."""
        self._advice = ". The task keeps running, and `taskd logs` has its output" if is_stored else ""
        self._streams_mid_line: set[str] = set()  # streams whose last line is unterminated
        self._files = {"stdout": sys.stdout, "stderr": sys.stderr}
        self._filters: dict[str, TerminalFilter] = {}
        if not is_raw:
            self._filters = {name: TerminalFilter() for name, file in self._files.items() if file.isatty()}

    def write(self, stream: str, data: bytes) -> None:
        """Write bytes to stdout or stderr, with `tag` before each line, and filtered if the stream is a terminal."""
        if not data:
            return
        self.has_written = True
        if self.tag:
            start = b"" if stream in self._streams_mid_line else self.tag
            (self._streams_mid_line.discard if data.endswith(b"\n") else self._streams_mid_line.add)(stream)
            data = start + data[:-1].replace(b"\n", b"\n" + self.tag) + data[-1:]
        terminal_filter = self._filters.get(stream)
        self._write_unfiltered(stream, data if terminal_filter is None else terminal_filter.feed(data))

    def report_missing(self, stream: str, count: int) -> None:
        """Warn on stderr that `count` bytes of a stream are missing. No-op for 0."""
        if count:
            self.is_incomplete = True
            warn(_missing_output_text(stream, count))

    def exit_code(self, task_exit_code: int = 0) -> int:
        """Return `task_exit_code`, or OUTPUT_MISSING if the task succeeded but some output was not printed."""
        return task_exit_code or (OUTPUT_MISSING if self.is_incomplete else 0)

    def finish(self) -> None:
        """Flush any buffered bytes, such as a trailing partial character."""
        for stream, terminal_filter in self._filters.items():
            self._write_unfiltered(stream, terminal_filter.finish())
        while self._streams_mid_line:
            self._write_unfiltered(self._streams_mid_line.pop(), b"\n")

    def _write_unfiltered(self, stream: str, data: bytes) -> None:
        """Write and flush bytes. After an error such as a full disk, warn once and discard the rest of the stream."""
        file = self._files[stream]
        try:
            file.flush()
            file.buffer.write(data)
            file.buffer.flush()
        except BrokenPipeError:
            raise
        except OSError as error:
            self.is_incomplete = True
            discard(file)
            warn(f"{stream} cannot be written: {error.strerror}{self._advice}")
