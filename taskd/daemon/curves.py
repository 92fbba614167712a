"""Starts and queries the subprocess that extracts curves from task output (curves/process.py)."""

import asyncio
import contextlib
import os
from asyncio.subprocess import PIPE, Process

import msgspec

from taskd.api.service import ApiRequest, ApiResponse
from taskd.curves.queries import RecordedStream, SeriesQuery, StoredStream
from taskd.errors import Forbidden, Unavailable
from taskd.util.ipc.frames import READ_BYTES, encode_frame, pop_frames
from taskd.util.system import subprograms
from taskd.worker.runner.output.output import Output

CURVES_PATH = "/internal/curves"
RESPONSE_S_MAX = 20.0
CLOSE_S_MAX = 1.0

_decode_query = msgspec.msgpack.Decoder(SeriesQuery).decode


class CurveProcess:
    """Client for a daemon's curve reader subprocess. Methods return msgpack StreamSeries and raise Unavailable.

    Args:
        output: None if this node is not a worker.
    """

    def __init__(self, output: Output | None) -> None:
        self._output = output
        self._lock = asyncio.Lock()
        self._process: Process | None = None
        self._received = bytearray()
        self._response_deadline: float | None = None  # set while a response is outstanding

    async def handle_request(self, request: ApiRequest) -> ApiResponse:
        """Respond to the leader's SeriesQuery with the metric series parsed from an attempt's output on this node.

        Raises Forbidden unless the request comes from a scheduler.
        """
        if request.origin != "scheduler":  # The leader already authorized the caller.
            raise Forbidden("only a scheduler may request task curves")
        body = await self.read_attempt(_decode_query(request.body))
        return ApiResponse(content_type="application/octet-stream", body=body)

    async def read_attempt(self, query: SeriesQuery) -> bytes:
        """Read the curves from the output that this worker has stored for an attempt."""
        if self._output is None:
            raise Unavailable("this node is not a worker")
        return await self.read(self._output.locate(query.task_id, query.attempt, query.stream), query.points_max)

    async def read(self, source: StoredStream | RecordedStream, points_max: int) -> bytes:
        """Read the curves from an output stream. On failure, retry once in a new subprocess."""
        request_frame = encode_frame(msgspec.msgpack.encode((source, points_max)))
        async with self._lock:
            with contextlib.suppress(Unavailable):  # The subprocess may have just exited after idling.
                return await self._request(request_frame)
            return await self._request(request_frame)

    async def close(self) -> None:
        """Kill the subprocess, if it is running, and discard any partial response."""
        process = self._process
        self._process = None
        self._response_deadline = None
        self._received.clear()
        if process is not None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            with contextlib.suppress(TimeoutError):  # It is stuck on a hung disk.
                await asyncio.wait_for(process.communicate(), CLOSE_S_MAX)

    async def _request(self, request_frame: bytes) -> bytes:
        """Send a request and return its response. Start the subprocess if necessary, and kill it on failure."""
        try:
            process = self._process = self._process or await _start_process()
            if self._response_deadline is not None:
                await self._receive(process)  # Discard the response to an earlier, cancelled request.
            assert process.stdin is not None
            if process.stdin.is_closing():
                raise EOFError
            process.stdin.write(request_frame)
            self._response_deadline = asyncio.get_running_loop().time() + RESPONSE_S_MAX
            return await self._receive(process)
        except (OSError, EOFError) as error:
            await self.close()
            raise Unavailable(f"the curve reader process failed: {error!r}") from None

    async def _receive(self, process: Process) -> bytes:
        """Wait for the subprocess's next response. Raises EOFError, TimeoutError."""
        assert process.stdout is not None
        async with asyncio.timeout_at(self._response_deadline):
            while not (frames := pop_frames(self._received)):
                if not (data := await process.stdout.read(READ_BYTES)):
                    raise EOFError
                self._received += data
        self._response_deadline = None
        return frames[0]


async def _start_process() -> Process:
    """Start the subprocess that extracts training curves from task output."""
    return await asyncio.create_subprocess_exec(
        *subprograms.command("curves"),
        stdin=PIPE,
        stdout=PIPE,
        env=subprograms.environment(os.environ),
        start_new_session=True,  # The daemon handles Ctrl-C.
    )
