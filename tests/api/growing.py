"""Output that grows while a test follows it."""

import asyncio
from collections.abc import AsyncIterator


class GrowingOutput:
    """The output of a running attempt, streamed to a follower chunk by chunk."""

    def __init__(self) -> None:
        self._chunks: asyncio.Queue[bytes | int | Exception | None] = asyncio.Queue()
        self.read_from: list[int] = []

    async def __call__(self, offset: int, follow: bool) -> AsyncIterator[bytes]:
        assert follow
        self.read_from.append(offset)
        while (chunk := await self._chunks.get()) is not None:
            if isinstance(chunk, Exception):
                raise chunk
            yield chunk

    def write(self, chunk: bytes | int | Exception) -> None:
        self._chunks.put_nowait(chunk)

    def close(self) -> None:
        self._chunks.put_nowait(None)
