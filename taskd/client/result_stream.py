"""Waits for the results of tasks, and sends the request again if the connection breaks or the wait expires.

Every blocking wait for a result uses ResultStream. This module imports only the standard library: msgspec would slow
down the start of `taskd run`, and `sbatch` runs without site-packages. So the caller supplies the decoder.
"""

import json
import time
from collections.abc import Callable, Collection
from contextlib import closing
from typing import NamedTuple, Protocol

from taskd.client import endpoints
from taskd.client.endpoints import Chunk, ProgressCallback
from taskd.client.errors import ApiError, ConnectionLost
from taskd.client.request import (
    BUFFERED_READ_S,
    DELAY_FIRST_S,
    NO_DEADLINE,
    RESPONSE_S_MIN,
    Deadline,
    HttpRequest,
    Json,
    LineSplitter,
    RetryBudget,
)
from taskd.client.transport import Stream, Transport


class ResultLine(Protocol):
    """A decoded line of a result stream."""

    @property
    def id(self) -> str:
        """The task ID."""

    @property
    def state(self) -> str:
        """The task's final state. Empty if the line is not a result."""


def wait_for_result(transport: Transport, task_id: str, on_progress: ProgressCallback | None = None) -> Json:
    """Wait indefinitely for one task to finish, and return its result. Raises ApiError and NoDaemon."""
    chunk = Chunk([task_id], body=None, on_progress=on_progress)
    with closing(ResultStream(transport, chunk, NO_DEADLINE, _decode_json)) as stream:
        while True:
            if results := stream.read():
                return results[0].document


class _JsonLine(NamedTuple):
    id: str
    state: str
    document: Json


def _decode_json(line: bytes) -> _JsonLine:
    document = json.loads(line)
    return _JsonLine(document.get("id", ""), document.get("state", ""), document)


class ResultStream[Decoded: ResultLine]:
    """Streams the results of a set of tasks, over one connection at a time."""

    def __init__(
        self, transport: Transport, chunk: Chunk, deadline: Deadline, decode: Callable[[bytes], Decoded]
    ) -> None:
        self._transport = transport
        self._reader = ResultReader(chunk, decode)
        self._deadline = deadline
        self._stream: Stream | None = None
        self._may_be_accepted = chunk.body is None  # Without a body, the tasks were submitted earlier.
        self._retry_budget = RetryBudget(transport.retry_timeout_s)

    @property
    def is_done(self) -> bool:
        return not self._reader.pending_ids

    @property
    def pending_ids(self) -> list[str]:
        """The IDs of the tasks without a result."""
        return list(self._reader.pending_ids)

    @property
    def is_open(self) -> bool:
        return self._stream is not None

    @property
    def unsubmitted(self) -> list[str]:
        """The IDs of the tasks whose submission has not been sent yet, or has only been rejected so far."""
        if self._may_be_accepted:
            return []
        return self.pending_ids

    @property
    def has_data(self) -> bool:
        """Whether `read` will not block."""
        return self._stream is not None and self._stream.has_data

    @property
    def read_timeout_s(self) -> float | None:
        """How long to wait for more data."""
        return self._reader.read_timeout_s(self._deadline)

    def fileno(self) -> int:
        """The descriptor of the open connection, for `poll`."""
        assert self._stream is not None
        return self._stream.fileno()

    def open(self) -> None:
        """Send the request, unless a stream is open. Raises ApiError, NoDaemon, TimeoutError."""
        if self._stream is None:
            self._stream = self._transport.open(self._reader.next_request(self._deadline), self._deadline)
            self._may_be_accepted = True

    def read(self) -> list[Decoded]:
        """Return the next results, possibly none. Raises TimeoutError, ApiError and NoDaemon."""
        self.open()
        assert self._stream is not None
        try:
            data = self._stream.read(self.read_timeout_s)
            results = self._reader.feed(data)
        except TimeoutError:
            self._deadline.remaining_s()  # Raises, unless this was one step of a long wait.
            return []
        except (ConnectionLost, ApiError) as error:
            self.close()
            delay_s = self._retry_budget.delay_or_raise(error, self._deadline)
            if self._transport.on_retry is not None:
                self._transport.on_retry(error)
            time.sleep(delay_s)
            return []
        if self._reader.has_progressed:
            self._retry_budget.reset()
        if self.is_done:
            self._stream.finish()
            self._stream = None
        elif not data:
            self._on_early_end()
        return results

    def withdraw(self, task_ids: Collection[str]) -> None:
        """Remove these tasks from a batch that has yet to be submitted, for example because the queue was full."""
        if not self.is_open:
            self._reader.withdraw(task_ids)

    def close(self) -> None:
        if self._stream is not None:
            self._stream.close()
            self._stream = None

    def _on_early_end(self) -> None:
        """Prepare to resend the request after the response ended with results outstanding.

        Either the daemon's wait expired, or a task does not exist, which raises ApiError.
        """
        self.close()
        self._deadline.remaining_s()  # Raises TimeoutError if the time is up.
        if not self._reader.has_progressed:
            request = endpoints.task(next(iter(self._reader.pending_ids)))
            self._transport.request(request, self._deadline)  # Raises if the task does not exist.
            time.sleep(self._deadline.cap_delay_s(DELAY_FIRST_S))


class ResultReader[Decoded: ResultLine]:
    """Parses task results from the response to a submission or a wait. No I/O.

    If the response is interrupted, `next_request` requests the outstanding results.
    """

    def __init__(self, chunk: Chunk, decode: Callable[[bytes], Decoded]) -> None:
        self._decode = decode
        self.pending_ids = dict.fromkeys(chunk.ids)  # IDs without a result, in order
        self._on_progress = chunk.on_progress
        self._submission = chunk.body  # the tasks to submit; None once they are accepted
        self._line_splitter = LineSplitter()
        self.has_progressed = False  # whether a result or a progress report has arrived since the last request
        self._has_sent_request = False
        self._ends_at_deadline = False  # whether the daemon ends its response at the deadline

    def next_request(self, deadline: Deadline) -> HttpRequest:
        """Return the next request: first the submission, then waits for the outstanding results.

        Raises TimeoutError after the deadline. The first wait is always sent, because the tasks may have already
        finished.
        """
        is_first_wait = self._submission is None and not self._has_sent_request
        remaining_s = deadline.read_timeout_s(0.0) if is_first_wait else deadline.remaining_s()
        self._line_splitter = LineSplitter()
        self.has_progressed = False
        self._has_sent_request = True
        self._ends_at_deadline = self._submission is None
        if self._submission is not None:
            return endpoints.submit(self._submission, is_stream=True)
        return endpoints.wait(list(self.pending_ids), remaining_s)

    def withdraw(self, task_ids: Collection[str]) -> None:
        """Drop these tasks from the submission and stop waiting for them. A no-op once the submission is accepted."""
        if self._submission is None or self.pending_ids.keys().isdisjoint(task_ids):
            return
        remaining = [task for task in json.loads(self._submission) if task["id"] not in task_ids]
        self._submission = endpoints.encode(remaining)
        self.pending_ids = dict.fromkeys(task["id"] for task in remaining)

    def read_timeout_s(self, deadline: Deadline) -> float | None:
        """Return the timeout for the next read: the time remaining, but never zero. None without a deadline.

        After the deadline, data that has already arrived is still read. The minimum is longer for a wait request than
        for a submission, because the daemon ends that response at the deadline, and the end needs time to arrive.
        """
        return deadline.read_timeout_s(RESPONSE_S_MIN if self._ends_at_deadline else BUFFERED_READ_S)

    def feed(self, data: bytes) -> list[Decoded]:
        """Parse more bytes and return the new results in them. Raises ApiError if the daemon reports an error."""
        results = []
        for line in self._line_splitter.feed(data):
            result = self._decode(line)
            if not result.state:
                self._on_other_line(line)
            elif result.id in self.pending_ids:
                del self.pending_ids[result.id]
                results.append(result)
        self.has_progressed |= bool(results)
        return results

    def _on_other_line(self, line: bytes) -> None:
        """Handle a line that is not a result: a submission's acceptance, or a progress report."""
        document = json.loads(line)
        if "ids" in document:
            self._submission = None  # The tasks are accepted, so further requests only wait for results.
            for warning in document.get("warnings", ()):
                import logging  # noqa: PLC0415 # It would slow down the start of `taskd run`.

                logging.getLogger("taskd").warning("%s", warning)
        if progress := document.get("count") or document.get("progress"):
            self.has_progressed = True
            if self._on_progress is not None:
                self._on_progress(document["id"], progress)
