"""Output that grows while a test follows it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator


class Growing:
    """The output of a running attempt, streamed to a follower chunk by chunk."""

    def __init__(self) -> None:
        self._parts: asyncio.Queue[bytes | int | Exception | None] = asyncio.Queue()
        self.read_from: list[int] = []

    async def __call__(self, offset: int, follow: bool) -> AsyncIterator[bytes]:
        assert follow
        self.read_from.append(offset)
        while (part := await self._parts.get()) is not None:
            if isinstance(part, Exception):
                raise part
            yield part

    def write(self, part: bytes | int | Exception) -> None:
        self._parts.put_nowait(part)

    def end(self) -> None:
        self._parts.put_nowait(None)
