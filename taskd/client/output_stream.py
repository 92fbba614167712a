"""Streams a task's output. Avoids msgspec, whose import would slow down every `taskd run`."""

import binascii
import json
import time
from collections import Counter
from collections.abc import Collection, Iterator
from typing import NamedTuple

from taskd.client import endpoints
from taskd.client.errors import ApiError, ConnectionLost
from taskd.client.request import HttpRequest, RetryBudget, is_retryable
from taskd.client.transport import Transport


class OutputLine(NamedTuple):
    """Bytes that an attempt wrote to `stream`. The worker dropped the `missing` bytes before them."""

    stream: str
    data: bytes
    attempt: int
    missing: int


def read_output(
    transport: Transport, task_id: str, streams: Collection[str], attempt: int | None
) -> Iterator[OutputLine]:
    """Yield the task's output so far."""
    return map(_decode, transport.lines(_request(task_id, streams, attempt, follow=False)))


def follow_output(
    transport: Transport, task_id: str, streams: Collection[str], attempt: int | None = None, *, silence_s: float
) -> Iterator[OutputLine | None]:
    """Yield the output of one or all attempts until the task finishes, and None after `silence_s` without output.

    If the connection breaks, the output is read again, skipping the part that was already yielded.

    Raises:
        ApiError, NoDaemon: The request is rejected, or the daemon remains unreachable.
    """
    request = _request(task_id, streams, attempt, follow=True)
    retry_budget = RetryBudget(transport.retry_timeout_s)
    yielded_offsets = Counter[tuple[int, str]]()  # by (attempt, stream)
    while True:
        read_offsets = Counter[tuple[int, str]]()  # on this connection
        try:
            for line in transport.lines_or_silence(request, silence_s):
                if line is None:
                    yield None
                    continue
                part = _decode(line)
                key = (part.attempt, part.stream)
                start = read_offsets[key] + part.missing
                yield part._replace(
                    data=part.data[max(0, yielded_offsets[key] - start) :], missing=max(0, start - yielded_offsets[key])
                )
                read_offsets[key] = start + len(part.data)
                yielded_offsets[key] = max(yielded_offsets[key], read_offsets[key])
                retry_budget.reset()
            return
        except (ConnectionLost, ApiError) as error:
            delay_s = None
            if is_retryable(error, is_repeatable=True, has_responded=True):
                delay_s = retry_budget.next_delay_s(time.monotonic())
            if delay_s is None:
                raise
            time.sleep(delay_s)


def _request(task_id: str, streams: Collection[str], attempt: int | None, *, follow: bool) -> HttpRequest:
    stream = "both" if len(streams) > 1 else next(iter(streams))
    return endpoints.output(task_id, stream, follow=follow, attempt=attempt, as_lines=True)


def _decode(line: bytes) -> OutputLine:
    part = json.loads(line)
    data = binascii.a2b_base64(part["data"])
    return OutputLine(part["stream"], data, part.get("attempt", 0), part.get("missing", 0))
