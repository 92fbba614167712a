"""Streams for clients: started before the answer, and always closed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any, TypeVar

from taskd.errors import TaskdError

EVENTS_TYPE = "text/event-stream"
RECONNECT_MS = 1000  # How long a browser waits before it reconnects, for example after a change of leaders.

_Part = TypeVar("_Part")


async def close_stream(stream: AsyncIterator[Any]) -> None:
    """Close a stream if it has `aclose`. Generators must be closed; other iterators may lack the method."""
    aclose = getattr(stream, "aclose", None)
    if aclose is not None:
        await aclose()


async def begin(source: AsyncIterator[bytes], unexpected: Callable[[], TaskdError]) -> AsyncIterator[bytes]:
    """The same stream, once its first part has arrived, so that earlier errors can still be answered properly.
    Generators yield an empty part when everything is checked and the rest may take long; empty parts are skipped here.
    If the stream breaks, the error is always a TaskdError: `unexpected` converts any other."""
    begun = _prefetched(source, unexpected)
    await anext(begun)
    return begun


async def _prefetched(source: AsyncIterator[bytes], unexpected: Callable[[], TaskdError]) -> AsyncIterator[bytes]:
    """The generator behind `begin`: yield b"" once the source has its first part, then all non-empty parts."""
    try:
        first = await anext(source, b"")
        yield b""  # `begin` reads this part. Closing a generator that was never read would leave the source open.
        if first:
            yield first
        async for part in source:
            if part:
                yield part
    except TaskdError:
        raise
    except Exception:
        raise unexpected() from None
    finally:
        await close_stream(source)


async def server_sent(source: AsyncIterator[_Part], text: Callable[[_Part], bytes]) -> AsyncIterator[bytes]:
    """Server-sent events: the `text` of each part."""
    first = asyncio.create_task(_next(source))
    try:
        # Let the source take its first step, in which it starts to listen. Then the client misses no event after the
        # first line.
        await asyncio.sleep(0)
        yield b"retry: %d\n\n" % RECONNECT_MS
        part = await first
        while part is not None:
            yield text(part)
            part = await _next(source)
    finally:
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        await close_stream(source)


async def _next(source: AsyncIterator[_Part]) -> _Part | None:
    """The next part, or None at the end. A coroutine, because `create_task` does not accept `anext` itself."""
    return await anext(source, None)
