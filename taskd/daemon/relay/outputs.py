"""Reads task output from other nodes: the leader sends an internal request to the worker that has the files."""

import asyncio
from collections.abc import AsyncIterator, Callable

import msgspec

from taskd.api.bodies import read_error
from taskd.api.failed_requests import FailedRequests
from taskd.api.service import ApiRequest, ApiResponse, Caller
from taskd.api.streams import close_stream
from taskd.errors import InvalidRequest, NotFound, TaskdError, Unavailable
from taskd.util.ipc.frames import encode_frame, pop_frames

PREFIX = "/internal/output/"
ReadOutput = Callable[[bytes, int, str, int, bool], AsyncIterator[tuple[int, bytes]]]
STEP_BYTES = 8 << 10  # Bytes parsed at a time, because a hostile worker can fill a response with tiny frames.
_OFFSET_BYTES = 8  # Each response frame holds a big-endian offset followed by the output at that offset.
_FAILURE_KIND = "output of tasks"  # for FailedRequests
_ANONYMOUS = Caller("", False)


def output_request(task_id: bytes, attempt: int, stream: str, offset: int, follow: bool) -> ApiRequest:
    """Build the internal request that reads an attempt's output from a worker."""
    query = {"offset": str(offset), "follow": "1" if follow else "0"}
    return ApiRequest("GET", f"{PREFIX}{task_id.hex()}/{attempt}/{stream}", query, _ANONYMOUS)


def handle_output_request(request: ApiRequest, read_output: ReadOutput | None, failures: FailedRequests) -> ApiResponse:
    """Handle an output request on the worker. Raises NotFound, InvalidRequest."""
    if read_output is None:
        raise NotFound("this node is not a worker")
    try:
        task, attempt, stream = request.path.removeprefix(PREFIX).split("/")
        task_id = bytes.fromhex(task)
        attempt_number = int(attempt)
        offset = int(request.query.get("offset", "0"))
    except ValueError:
        raise InvalidRequest("invalid task output request") from None
    if len(task_id) != 16 or stream not in ("stdout", "stderr") or attempt_number < 1:
        raise InvalidRequest("invalid task output request")
    chunks = read_output(task_id, attempt_number, stream, offset, request.query.get("follow") == "1")
    return ApiResponse(content_type="application/octet-stream", stream=_encode(chunks, failures))


async def _encode(chunks: AsyncIterator[tuple[int, bytes]], failures: FailedRequests) -> AsyncIterator[bytes]:
    """Yield each output chunk as a frame with its offset, and record success or failure in `failures`."""
    try:
        async for offset, data in chunks:
            yield encode_frame(offset.to_bytes(_OFFSET_BYTES) + data)
    except OSError as error:
        failures.failed(_FAILURE_KIND, Unavailable(f"the output of a task cannot be read: {error}"))
        raise
    else:
        failures.succeeded(_FAILURE_KIND)
    finally:
        await close_stream(chunks)


async def read_output_response(response: ApiResponse) -> AsyncIterator[tuple[int, bytes]]:
    """Yield (offset, chunk) pairs from a worker's output response. Raises NotFound, Unavailable."""
    received = bytearray()
    part: bytes | None = response.body
    try:
        if response.status != 200:
            raise error_from_response(response)
        while part is not None:
            for start in range(0, len(part), STEP_BYTES):
                received += part[start : start + STEP_BYTES]
                frames = pop_frames(received)
                for frame in frames:
                    yield int.from_bytes(frame[:_OFFSET_BYTES]), frame[_OFFSET_BYTES:]
                if frames:
                    await asyncio.sleep(0)
            part = await anext(response.stream, None) if response.stream is not None else None
    except EOFError as error:
        raise Unavailable(f"the worker's response cannot be read: {error}") from None
    finally:
        if response.stream is not None:
            await close_stream(response.stream)


def error_from_response(response: ApiResponse) -> TaskdError:
    """Convert another node's error response to an exception."""
    try:
        body = read_error(response.body).error
    except msgspec.DecodeError:
        return Unavailable(f"another node responded with status {response.status}")
    error_type = NotFound if response.status == 404 else Unavailable
    return error_type(body.message, advice=body.advice)
