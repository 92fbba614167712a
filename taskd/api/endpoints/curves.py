"""Curves of a task or of a sweep's tasks, parsed from stored output on each request."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from itertools import islice
from typing import NamedTuple

import msgspec

from taskd.api.bodies import NDJSON, encode_lines
from taskd.api.directories import output_forbidden_reason
from taskd.api.endpoints.output import recorded_tail
from taskd.api.endpoints.results import array_task_pages, find_selection
from taskd.api.parameters import IntegerParameter
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.snapshot_output import read_snapshot_stream
from taskd.api.sweeps import Sweeps
from taskd.api.task_views import task_parameters
from taskd.api.visibility import check_visible
from taskd.core.tasks.arrays import array_task_index, is_array_task
from taskd.core.tasks.retry import without_duplicates
from taskd.core.tasks.spec import Attempt, TaskState, decode_record, decode_spec
from taskd.curves.joining import AttemptSeries, join_curves
from taskd.curves.queries import RecordedStream, SeriesQuery, StreamSeries
from taskd.curves.series import combine_streams
from taskd.errors import Forbidden, NotFound, Unavailable
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.curves import CurveGap, TaskCurves
from taskd.util.formats.limits import CURVE_POINTS_MAX

CONCURRENT_READS_MAX = 8
ATTEMPTS_MAX = 200
RETRIES_FOLLOWED_MAX = 1000
POINTS_MIN = 10
WORKER_TIMEOUT_S = 10.0

POINTS = IntegerParameter(
    "points", "Downsample longer curves to about this many points", POINTS_MIN, CURVE_POINTS_MAX, CURVE_POINTS_MAX
)

_decode_series = msgspec.msgpack.Decoder(StreamSeries).decode


async def curves(request: ApiRequest, service: Service) -> ApiResponse:
    """One line for the task, or for each current task of a sweep that the leader has created so far."""
    reader = _CurveReader(service, POINTS.read(request.query) or CURVE_POINTS_MAX)
    selection = await find_selection(request, service)
    if not isinstance(selection, TaskRow):
        return ApiResponse(content_type=NDJSON, stream=reader.lines(array_task_pages(selection, (), service)))
    if reason := output_forbidden_reason(selection, request):
        raise Forbidden(reason)
    return ApiResponse(content_type=NDJSON, body=encode_lines([await reader.read_task(selection)]))


class _StreamReadResult(NamedTuple):
    metrics: StreamSeries
    gap: str = ""  # a CurveGap reason


class _CurveReader:
    """Reads the curves for one request from attempt reports and from the output stored on workers."""

    def __init__(self, service: Service, points_max: int) -> None:
        self._service = service
        self._points_max = points_max
        self._unreachable: set[int] = set()  # Wait for each of these workers only once.
        self._merge_lock = asyncio.Lock()  # More threads would compete with the event loop for the GIL.

    async def lines(self, pages: AsyncIterator[list[bytes]]) -> AsyncIterator[bytes]:
        """Yield one JSON line of training curves per task in these pages of IDs, in order, reading concurrently."""
        async for page in pages:
            for start in range(0, len(page), CONCURRENT_READS_MAX):
                rows = await self._service.tasks.rows(page[start : start + CONCURRENT_READS_MAX])
                reads = [
                    asyncio.create_task(self.read_task(row)) for row in sorted(rows, key=lambda it: page.index(it.id))
                ]
                try:
                    for read in reads:
                        yield encode_lines([await read])
                finally:
                    for read in reads:
                        read.cancel()
                    await asyncio.gather(*reads, return_exceptions=True)

    async def read_task(self, row: TaskRow) -> TaskCurves:
        """Return one task's curves, merged from the stdout and stderr of its attempts.

        Attempts whose output is missing are listed as gaps. Raises Forbidden, Unavailable.
        """
        check_visible(row)
        spec = decode_spec(row.spec)
        attempts = await self._contributing_attempts(row, resumes=spec.resumes) if spec.type == "command" else []
        gaps = [self._gap(*attempts[-ATTEMPTS_MAX - 1], "too_old")] if len(attempts) > ATTEMPTS_MAX else []
        # Divide the point budget among the attempts, to bound the cost of merging them.
        points_max = max(POINTS_MIN, self._points_max * 3 // max(3, len(attempts)))
        attempt_series = []
        unread_bytes = 0
        for task_id, attempt in attempts[-ATTEMPTS_MAX:]:
            stdout = await self._read_stream(attempt, SeriesQuery(task_id, attempt.number, "stdout", points_max))
            stderr = await self._read_stream(attempt, SeriesQuery(task_id, attempt.number, "stderr", points_max))
            reason = _gap_reason(attempt, stdout, stderr)
            if reason:
                gaps.append(self._gap(task_id, attempt, reason))
            unread_bytes += stdout.metrics.unread_bytes + stderr.metrics.unread_bytes
            series = combine_streams(stdout.metrics.series, stderr.metrics.series)
            attempt_series.append(AttemptSeries(series, is_start_missing=bool(reason)))
        async with self._merge_lock:
            merged = await asyncio.to_thread(join_curves, attempt_series, self._points_max)
        index = spec.array_task.index if spec.array_task is not None else None
        state = TaskState(row.state).display_name
        return TaskCurves(id_text(row.id), state, index, task_parameters(spec), merged, gaps, unread_bytes)

    async def _contributing_attempts(self, row: TaskRow, *, resumes: bool) -> list[tuple[bytes, Attempt]]:
        """Return the attempts whose output makes up a task's curves, oldest first, each with its task ID.

        If the task `resumes`, these include the attempts of the tasks that it retries. Otherwise only the last one
        counts.
        """
        if not resumes:
            return _started_attempts(row)[-1:]
        attempts: list[tuple[bytes, Attempt]] = []
        async with aclosing(_retry_chain(row, self._service)) as chain:
            async for run in chain:
                attempts[:0] = _started_attempts(run)
                if len(attempts) > ATTEMPTS_MAX:
                    break
        return attempts

    async def _read_stream(self, attempt: Attempt, query: SeriesQuery) -> _StreamReadResult:
        """Read the metrics in one stream of an attempt, with a gap reason if part of the stream is missing.

        Uses the attempt's report if it has the whole stream, or else the worker. If the worker has nothing, uses the
        latest snapshot or the tail in the report, whichever is newer.
        """
        tail, tail_offset = recorded_tail(attempt, query.stream)
        gap_reason = ""
        report_has_all = tail is not None and tail_offset == 0
        if not report_has_all:
            from_worker = await self._query_worker(attempt.worker, query)
            if from_worker is None or not from_worker.is_found:
                snapshot = await read_snapshot_stream(query.task_id, attempt, query.stream, self._service)
                if snapshot is not None and (tail is None or attempt.snapshots[-1].is_final):
                    return _StreamReadResult(snapshot.found, "unreachable" if attempt.outcome is None else "")
            if from_worker is not None and (from_worker.is_found or tail is None):
                return _StreamReadResult(from_worker, "deleted" if from_worker.has_dropped else "")
            gap_reason = "unreachable" if from_worker is None else "deleted"
        if not tail:
            return _StreamReadResult(StreamSeries(), gap_reason)
        encoded = await self._service.tasks.recorded_series(
            RecordedStream(tail, is_whole=not tail_offset), query.points_max
        )
        return _StreamReadResult(_decode_series(encoded), gap_reason)

    async def _query_worker(self, worker: int, query: SeriesQuery) -> StreamSeries | None:
        """Fetch the metric series that a worker parses from a task's stored output.

        Returns None if it cannot or sends too many points. A worker that does not respond is not queried again during
        this request.
        """
        if worker not in self._unreachable:
            with suppress(Unavailable, NotFound, TimeoutError, ValueError):
                async with asyncio.timeout(WORKER_TIMEOUT_S):
                    found = _decode_series(await self._service.tasks.stored_series(worker, query))
                is_downsampled = all(len(series.points) <= 2 * query.points_max for series in found.series.values())
                return found if found.is_readable and is_downsampled else None
            self._unreachable.add(worker)
        return None

    def _gap(self, task_id: bytes, attempt: Attempt, reason: str) -> CurveGap:
        return CurveGap(id_text(task_id), attempt.number, self._service.cluster.node_name(attempt.worker), reason)


def _gap_reason(attempt: Attempt, stdout: _StreamReadResult, stderr: _StreamReadResult) -> str:
    """Return the CurveGap reason why this attempt's output is missing, or "" if nothing is missing."""
    if reason := stdout.gap or stderr.gap:
        return reason
    # A worker keeps no file for an empty stream. An active attempt without files has only just finished.
    has_file = stdout.metrics.is_found or stderr.metrics.is_found
    if has_file or attempt.outcome is None:
        return ""
    return "deleted"


async def _retry_chain(row: TaskRow, service: Service) -> AsyncGenerator[TaskRow]:
    """Yield a task, then the same owner's earlier tasks whose state it inherited, latest first."""
    chain_ids = [row.id]
    if is_array_task(row.id):
        with suppress(NotFound):  # An array task can exist without its array.
            history = (await Sweeps(service).of_row(row)).history(array_task_index(row.id))
            chain_ids = history[history.index(row.id) :]
    for task_id in islice(chain_ids, RETRIES_FOLLOWED_MAX):  # For a standalone task, the list grows during the loop.
        for run in await service.tasks.rows([task_id]):
            if run.owner != row.owner:
                return
            yield run
            spec = decode_spec(run.spec)
            if spec.files is None or spec.files.inherited is None:
                return
            if spec.retry_of and spec.retry_of not in chain_ids:
                chain_ids.append(spec.retry_of)


def _started_attempts(row: TaskRow) -> list[tuple[bytes, Attempt]]:
    attempts = without_duplicates(decode_record(row.record))
    return [(row.id, attempt) for attempt in attempts if attempt.started_utc and attempt.may_have_launched]
