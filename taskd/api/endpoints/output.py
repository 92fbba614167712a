"""Serves a task's output: from its record if that is complete, otherwise from the worker where it ran.

`follow` follows the task, not one attempt: it waits for an attempt to start, and moves on to the next until the task
finishes. With `attempt`, it follows only that attempt.

The response for one stream is raw bytes, with a notice line in place of any missing bytes. For `both` or with `lines`,
it is JSON lines whose data is only what the task wrote.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Container
from contextlib import aclosing, closing, suppress
from typing import Literal

from msgspec import Struct

from taskd.api.bodies import NDJSON, encode, error_line
from taskd.api.directories import output_forbidden_reason
from taskd.api.parameters import ChoiceParameter, Flag, IntegerParameter
from taskd.api.selection import find_row
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.snapshot_output import read_snapshot_stream
from taskd.api.streams import close_stream
from taskd.api.unmaterialized_tasks import watch_with_unmaterialized
from taskd.api.visibility import check_visible
from taskd.core.tasks.spec import (
    UNREADABLE_REPORT,
    WORKER_RESTARTED,
    Attempt,
    Outcome,
    Record,
    TaskState,
    decode_record,
    decode_report,
)
from taskd.errors import Forbidden, InvalidRequest, NotFound, Stopping, TaskdError, Unavailable
from taskd.protocol.messages import AttemptKey, id_text
from taskd.schema.tasks import OutputPart

StreamName = Literal["stdout", "stderr"]

# No event reports that a task started, so its row is polled with exponential backoff.
POLL_S_MIN = 0.02
POLL_S_MAX = 0.5
_OUTCOMES_WITHOUT_OUTPUT = frozenset({Outcome.LOST, Outcome.PREEMPTED, Outcome.RETURNED})
# Parts of stdout and stderr combined that are buffered for a slow reader.
BUFFERED_PARTS_MAX = 8

STREAM = ChoiceParameter("stream", "Which stream; `both` returns JSON lines", ("stdout", "stderr", "both"), "stdout")
AS_LINES = Flag(
    "lines", "Return JSON lines for a single stream too. They report missing bytes separately from the data"
)
FOLLOW = Flag("follow", "Continue until the task finishes, including retries; wait for it to start")
OFFSET = IntegerParameter(
    "offset", "Bytes to skip; a negative number counts from the end of the output so far", -1 << 62, 1 << 62, 0
)
ATTEMPT = IntegerParameter("attempt", "Attempt number. Default: the latest", 1, 1 << 31)


class _OutputSelection(Struct, frozen=True):
    """The output that a client requested.

    `attempt_number` is None for the latest attempt, or for all attempts with `follow`. A negative `offset` counts from
    the end of the output so far.
    """

    task_id: bytes
    stream: StreamName
    attempt_number: int | None
    offset: int


async def output(request: ApiRequest, service: Service) -> ApiResponse:
    """The output of a task: stdout, stderr or both."""
    query = request.query
    stream = STREAM.read(query)
    follow = FOLLOW.read(query)
    offset = OFFSET.read(query) or 0
    attempt_number = ATTEMPT.read(query)
    if stream == "both" and offset > 0:
        raise InvalidRequest(
            "`offset` requires a single stream: pass `stream=stdout` or `stream=stderr`", field="offset"
        )
    row = await find_row(request, service)
    check_visible(row)
    if reason := output_forbidden_reason(row, request):
        raise Forbidden(reason)
    record = decode_record(row.record)
    if attempt_number is not None and attempt_number not in {attempt.number for attempt in record.attempts}:
        last_number = max((attempt.number for attempt in record.attempts), default=0)
        raise NotFound(f"the task has no attempt {attempt_number}; it has had {last_number}", field="attempt")
    chosen_attempt = _find_attempt(record, attempt_number)
    selections = [
        _OutputSelection(row.id, name, attempt_number, offset) for name in _STREAMS if stream in (name, "both")
    ]
    sources = [
        _follow(selection, service) if follow else _output_so_far(selection, chosen_attempt, offset, (), service)
        for selection in selections
    ]
    if not AS_LINES.read(query) and stream != "both":
        return ApiResponse(content_type="text/plain; charset=utf-8", stream=_as_raw_bytes(sources[0]))
    return ApiResponse(
        content_type=NDJSON, stream=_as_json_lines(_interleave(*sources)) if follow else _as_json_lines(*sources)
    )


_STREAMS: tuple[StreamName, StreamName] = ("stdout", "stderr")
_Parts = AsyncGenerator[OutputPart]


async def _as_raw_bytes(parts: _Parts) -> AsyncIterator[bytes]:
    """Yield output as raw bytes, with a notice wherever a part is missing."""
    async with aclosing(parts):
        async for part in parts:
            notice = b"[taskd: %d bytes are missing here: the worker did not keep them]\n" % part.missing
            yield notice + part.data if part.missing else part.data


async def _as_json_lines(*streams: _Parts) -> AsyncIterator[bytes]:
    """Yield output as JSON lines, one stream after another. An error after the first part becomes the last line."""
    has_started = False
    try:
        for parts in streams:
            async with aclosing(parts):
                async for part in parts:
                    has_started = True
                    yield encode(part) + b"\n" if part.data or part.missing else b""
    except TaskdError as error:
        if not has_started:
            raise
        yield error_line(error)


# -- Output so far -----------------------------------------------------------------------------------------------------


async def _output_so_far(
    selection: _OutputSelection,
    attempt: Attempt | None,
    offset: int,
    tolerated_outcomes: Container[int],
    service: Service,
) -> _Parts:
    """Yield what an attempt has written so far, starting at `offset`.

    The attempt's report has the tail of the output. If that covers the request, the worker is not queried. If the
    worker does not respond or has nothing, the tail is the fallback, with a count of the bytes missing before it.

    The worker's error is raised if its response is cut off or there is no tail, unless the attempt's outcome is in
    `tolerated_outcomes`.
    """
    if attempt is None:
        return
    tail, tail_offset = recorded_tail(attempt, selection.stream)
    if tail is not None:
        offset = _absolute_offset(offset, tail_offset + len(tail))
        if tail_offset <= offset:
            yield OutputPart(selection.stream, tail[offset - tail_offset :], attempt.number)
            return
    reader = _WorkerReader(selection, attempt, offset, service)
    try:
        async with aclosing(reader.parts(follow=False)) as parts:
            async for part in parts:
                yield part
    except Unavailable, NotFound:
        if tail is None:
            tail, tail_offset = await _snapshot_tail(selection, attempt, service)
        was_interrupted = reader.offset != offset
        if (was_interrupted or tail is None) and attempt.outcome not in tolerated_outcomes:
            raise
    else:
        if tail is None and not reader.has_output:
            tail, tail_offset = await _snapshot_tail(selection, attempt, service)
    if tail is None:
        return
    # Add the part of the tail that the worker did not send.
    stream_end = tail_offset + len(tail)
    position = _absolute_offset(reader.offset, stream_end)
    if position < stream_end:
        rest = tail[max(0, position - tail_offset) :]
        yield OutputPart(selection.stream, rest, attempt.number, missing=max(0, tail_offset - position))


def _absolute_offset(offset: int, stream_end: int) -> int:
    """Resolve `offset` to a stream position. A negative offset counts back from the end."""
    return offset if offset >= 0 else max(0, stream_end + offset)


async def _snapshot_tail(selection: _OutputSelection, attempt: Attempt, service: Service) -> tuple[bytes | None, int]:
    """Return a stream's tail and its offset from a finished attempt's last snapshot, or (None, 0) if there is none."""
    snapshot = (
        await read_snapshot_stream(selection.task_id, attempt, selection.stream, service) if attempt.outcome else None
    )
    return (None, 0) if snapshot is None else (snapshot.tail, snapshot.tail_offset)


def recorded_tail(attempt: Attempt, stream: StreamName) -> tuple[bytes | None, int]:
    """Return the tail of stdout or stderr from a finished attempt's report, and its offset in the stream.

    Returns (None, 0) if there is no usable report, for example after a worker restart.
    """
    if attempt.outcome is None or not attempt.report:
        return None, 0
    report = decode_report(attempt.report)
    if report == UNREADABLE_REPORT or (report.error is not None and report.error.type == WORKER_RESTARTED):
        return None, 0
    if stream == "stdout":
        return report.stdout_tail, report.stdout_bytes - len(report.stdout_tail)
    return report.stderr_tail, report.stderr_bytes - len(report.stderr_tail)


class _WorkerReader:
    """Reads one stream of an attempt from its worker. `offset` is the position reached in the stream."""

    def __init__(self, selection: _OutputSelection, attempt: Attempt, offset: int, service: Service) -> None:
        self.offset = offset  # A negative offset is replaced by the offset of the worker's first chunk.
        self.has_output = False  # The worker has this output.
        self._selection = selection
        self._attempt = attempt
        self._service = service

    async def parts(self, *, follow: bool) -> _Parts:
        """Yield the output from `offset` on, and advance `offset`. With `follow`, continue until the attempt finishes.

        Each part counts the bytes that the worker has dropped before it. Raises Unavailable, NotFound.
        """
        selection = self._selection
        attempt = self._attempt
        chunks = self._service.tasks.output(
            selection.task_id, attempt.number, attempt.worker, selection.stream, self.offset, follow
        )
        try:
            async for start, data in chunks:
                missing = max(0, start - self.offset) if self.offset >= 0 else 0
                self.offset = start + len(data)
                self.has_output = True
                if data or missing:
                    yield OutputPart(selection.stream, data, attempt.number, missing)
        finally:
            await close_stream(chunks)


# -- Following output --------------------------------------------------------------------------------------------------


class _Cursor:
    """A position in a task's output, which moves through the attempts in record order.

    Adoption moves an attempt to the end of the record, so the cursor may return to an attempt that it already left.
    """

    def __init__(self, selection: _OutputSelection) -> None:
        self.offset = selection.offset
        self._selection = selection
        self._key: AttemptKey | None = None
        self._generation = 0
        self._has_left = False
        self._saved_offsets: dict[AttemptKey, int] = {}

    def find_attempt(self, record: Record) -> Attempt | None:
        """Move the cursor to the attempt whose output comes next, and return it, or None if it has not started yet.

        After `leave_attempt`, that is the next attempt in the record, or the same one if it was presumed lost and has
        since been adopted again. Its saved offset is restored.
        """
        keys = [attempt.key(self._selection.task_id) for attempt in record.attempts]
        if self._key is None:
            attempt = _find_attempt(record, self._selection.attempt_number)
        elif self._key not in keys:  # A record may drop attempts that were requeued.
            attempt = next((it for it in record.attempts if it.number > self._key.number), None)
        else:
            attempt, *later = record.attempts[keys.index(self._key) :]
            was_adopted = attempt.generation > self._generation
            if self._has_left and not was_adopted:
                attempt = later[0] if later else None
        if attempt is not None:
            self._key = attempt.key(self._selection.task_id)
            self._generation = attempt.generation
            if self._has_left:
                self._has_left = False
                self.offset = self._saved_offsets.get(self._key, 0)
        return attempt

    def advance(self, part: OutputPart) -> None:
        if self.offset >= 0:
            self.offset += part.missing + len(part.data)

    def leave_attempt(self) -> None:
        """Mark the current attempt as fully read, and save its offset in case the cursor returns to it."""
        assert self._key is not None
        self._saved_offsets[self._key] = self.offset
        self._has_left = True


async def _follow(selection: _OutputSelection, service: Service) -> _Parts:
    """Yield output as it is written, until the task (or the selected attempt) finishes.

    Each iteration reads the task's row. If the attempt finished, its remaining output is sent before moving to the next
    attempt. Otherwise its output is streamed from the worker. The first part is empty, so that the response can start.
    """
    cursor = _Cursor(selection)
    has_sent_all = False  # all of the attempt's output was sent
    pause_s = POLL_S_MIN
    with closing(await watch_with_unmaterialized([selection.task_id], service)) as watch:
        yield OutputPart(selection.stream, b"", attempt=0)
        while True:
            # Read this before the row, so that the row reflects every completion that the watch has seen.
            was_watched = watch.open > 0
            state, record = await _read_task(selection, service)
            attempt = cursor.find_attempt(record)
            if attempt is not None and _is_output_complete(attempt, state, record):
                if not has_sent_all or attempt.report:  # The report shows whether any output is still missing.
                    rest = _output_so_far(selection, attempt, cursor.offset, _OUTCOMES_WITHOUT_OUTPUT, service)
                    async with aclosing(rest) as parts:
                        async for part in parts:
                            cursor.advance(part)
                            yield part
                if selection.attempt_number is not None:
                    return
                cursor.leave_attempt()
                has_sent_all = False
                pause_s = POLL_S_MIN
                continue
            if state.is_final:
                return
            if not was_watched:
                raise Stopping("this daemon is stopping", advice="try again")
            if attempt is not None and not has_sent_all:
                reader = _WorkerReader(selection, attempt, cursor.offset, service)
                # If the worker does not respond, it will soon reconnect or be declared lost. A later read of the row
                # shows which.
                with suppress(Unavailable, NotFound):
                    async with aclosing(reader.parts(follow=True)) as parts:
                        async for part in parts:
                            pause_s = POLL_S_MIN
                            yield part
                    # The end of the stream means the attempt finished, unless it never started there.
                    has_sent_all = reader.has_output
                cursor.offset = reader.offset
            await watch.next(pause_s)
            pause_s = min(pause_s * 2, POLL_S_MAX)


async def _read_task(selection: _OutputSelection, service: Service) -> tuple[TaskState, Record]:
    rows = await service.tasks.rows([selection.task_id])
    if not rows:
        raise NotFound(f"the task {id_text(selection.task_id)} no longer exists")
    return TaskState(rows[0].state), decode_record(rows[0].record)


def _is_output_complete(attempt: Attempt, state: TaskState, record: Record) -> bool:
    """Whether the attempt will produce no more output. A lost attempt may be adopted until it has a successor."""
    may_be_adopted = attempt.is_presumed_lost and attempt is record.attempts[-1] and not state.is_final
    return attempt.outcome is not None and not may_be_adopted


def _find_attempt(record: Record, attempt_number: int | None) -> Attempt | None:
    """Return the attempt with this number, or the latest. If a partition produced two, return the survivor."""
    return next((attempt for attempt in reversed(record.attempts) if attempt_number in (None, attempt.number)), None)


# -- Both streams ------------------------------------------------------------------------------------------------------


async def _interleave(*sources: _Parts) -> _Parts:
    """Interleave the parts of all sources until all are exhausted or one fails."""
    queue: asyncio.Queue[OutputPart | Exception | None] = asyncio.Queue(BUFFERED_PARTS_MAX)

    async def pump(source: _Parts) -> None:
        """Copy one source's parts to the queue, followed by its error, or None on normal completion."""
        last: Exception | None = None
        try:
            async with aclosing(source):
                async for part in source:
                    await queue.put(part)
        except Exception as error:
            last = error
        await queue.put(last)

    pumps = [asyncio.create_task(pump(source)) for source in sources]
    running = len(pumps)
    try:
        while running:
            item = await queue.get()
            if item is None:
                running -= 1
            elif isinstance(item, Exception):
                raise item
            else:
                yield item
    finally:
        for task in pumps:
            task.cancel()
        await asyncio.gather(*pumps, return_exceptions=True)
