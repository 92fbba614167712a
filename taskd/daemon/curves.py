"""Starts and asks the process that reads curves from output (curves/process.py)."""

from __future__ import annotations

import asyncio
import contextlib
import os
from asyncio.subprocess import PIPE, Process

import msgspec

from taskd.api.service import ApiRequest, ApiResponse
from taskd.curves.queries import RecordedStream, SeriesQuery, StoredStream
from taskd.errors import Forbidden, Unavailable
from taskd.util.ipc.frames import READ_BYTES, framed, take_frames
from taskd.util.system import subprograms
from taskd.worker.runner.output.output import Output

CURVES_PATH = "/internal/curves"
ANSWER_S_MAX = 20.0
CLOSE_S_MAX = 1.0

_decode_query = msgspec.msgpack.Decoder(SeriesQuery).decode


class CurveProcess:
    """The reading process of one daemon. Methods return the msgpack of StreamSeries, and raise Unavailable.

    Args:
        output: None if this node is not a worker.
    """

    def __init__(self, output: Output | None) -> None:
        self._output = output
        self._lock = asyncio.Lock()
        self._process: Process | None = None
        self._received = bytearray()
        self._answer_due_at: float | None = None  # the time limit for the answer that the process owes

    async def answer(self, request: ApiRequest) -> ApiResponse:
        """Answer the SeriesQuery of a leader. Raises Forbidden."""
        if request.origin != "scheduler":  # The leader has checked who may see the output.
            raise Forbidden("only a scheduler may ask for the curves of tasks")
        body = await self.read_attempt(_decode_query(request.body))
        return ApiResponse(content_type="application/octet-stream", body=body)

    async def read_attempt(self, query: SeriesQuery) -> bytes:
        """Read the curves from the output that this worker has stored for an attempt."""
        if self._output is None:
            raise Unavailable("this node is not a worker")
        return await self.read(self._output.locate(query.task_id, query.attempt, query.stream), query.points_max)

    async def read(self, source: StoredStream | RecordedStream, points_max: int) -> bytes:
        """Have the process read the curves from a stream of output. A failure is retried once, in a new process."""
        question = framed(msgspec.msgpack.encode((source, points_max)))
        async with self._lock:
            with contextlib.suppress(Unavailable):  # The process may have ended just now, because it was idle.
                return await self._ask(question)
            return await self._ask(question)

    async def close(self) -> None:
        process = self._process
        self._process = None
        self._answer_due_at = None
        self._received.clear()
        if process is not None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            with contextlib.suppress(TimeoutError):  # Its disk hangs.
                await asyncio.wait_for(process.communicate(), CLOSE_S_MAX)

    async def _ask(self, question: bytes) -> bytes:
        """Send a question and return its answer. Starts the process if necessary, and kills it if it fails."""
        try:
            process = self._process = self._process or await _start()
            if self._answer_due_at is not None:
                await self._receive(process)  # Discard the answer to an earlier request that was cancelled.
            assert process.stdin is not None
            if process.stdin.is_closing():
                raise EOFError
            process.stdin.write(question)
            self._answer_due_at = asyncio.get_running_loop().time() + ANSWER_S_MAX
            return await self._receive(process)
        except (OSError, EOFError) as error:
            await self.close()
            raise Unavailable(f"the process that reads curves has failed: {error!r}") from None

    async def _receive(self, process: Process) -> bytes:
        """Wait for the next answer of the process. Raises EOFError, TimeoutError."""
        assert process.stdout is not None
        async with asyncio.timeout_at(self._answer_due_at):
            while not (frames := take_frames(self._received)):
                if not (data := await process.stdout.read(READ_BYTES)):
                    raise EOFError
                self._received += data
        self._answer_due_at = None
        return frames[0]


async def _start() -> Process:
    return await asyncio.create_subprocess_exec(
        *subprograms.command("curves"),
        stdin=PIPE,
        stdout=PIPE,
        env=subprograms.environment(os.environ),
        start_new_session=True,  # The daemon handles a Ctrl-C at the terminal.
    )
