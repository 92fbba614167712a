"""Reading a worker's output response uses bounded memory, whatever the worker sends."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any, cast

import pytest

from taskd.api.service import ApiResponse
from taskd.daemon.relay.outputs import read_output_response
from taskd.errors import Unavailable
from taskd.protocol.messages import CHUNK_BYTES_MAX
from taskd.util.ipc.frames import FRAME_BYTES_MAX, encode_frame


class EndlessWorker:
    """Streams the same part forever."""

    def __init__(self, part: bytes) -> None:
        self.part = part
        self.sent_bytes = 0

    async def parts(self) -> AsyncIterator[bytes]:
        while True:
            self.sent_bytes += len(self.part)
            assert self.sent_bytes <= 2 * FRAME_BYTES_MAX, "the response is read without a limit"
            yield self.part


async def test_endless_output_stream_from_worker_is_read_with_backpressure() -> None:
    worker = EndlessWorker(encode_frame(bytes(8) + b"x" * 1000))
    async with aclosing(cast(Any, read_output_response(ApiResponse(stream=worker.parts())))) as chunks:
        assert await anext(chunks) == (0, b"x" * 1000)
    assert worker.sent_bytes == len(worker.part)


async def test_oversized_chunk_is_rejected() -> None:
    worker = EndlessWorker(b"\xff" * CHUNK_BYTES_MAX)
    with pytest.raises(Unavailable, match="cannot be read"):
        await anext(read_output_response(ApiResponse(stream=worker.parts())))


async def test_many_empty_chunks_do_not_starve_event_loop() -> None:
    count = 0
    counts_at_ticks: list[int] = []
    asyncio.get_running_loop().call_soon(lambda: counts_at_ticks.append(count))
    async for _ in read_output_response(ApiResponse(body=encode_frame(b"") * 10_000)):
        count += 1
    assert counts_at_ticks
    assert counts_at_ticks[0] < 3000
