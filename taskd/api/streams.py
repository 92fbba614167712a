"""Helpers for response streams, which are primed before the response starts and always closed."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

from taskd.errors import TaskdError

EVENTS_TYPE = "text/event-stream"
RECONNECT_MS = 1000  # How long a browser waits before reconnecting, for example after a failover.


async def close_stream(stream: AsyncIterator[Any]) -> None:
    """Close a stream if it has `aclose`. Generators must be closed; other iterators may not have the method."""
    aclose = getattr(stream, "aclose", None)
    if aclose is not None:
        await aclose()


async def prime_stream(
    source: AsyncIterator[bytes], on_unexpected_error: Callable[[], TaskdError]
) -> AsyncIterator[bytes]:
    """Wait for a stream's first chunk and return an equivalent stream, so that early errors get a proper response.

    Generators yield an empty chunk once validation is done and the rest may be slow; empty chunks are skipped here. If
    the stream breaks, it always raises TaskdError: `on_unexpected_error` converts any other exception.
    """
    primed = _prefetched(source, on_unexpected_error)
    await anext(primed)
    return primed


async def _prefetched(
    source: AsyncIterator[bytes], on_unexpected_error: Callable[[], TaskdError]
) -> AsyncIterator[bytes]:
    """The generator behind `prime_stream`: yield b"" once the source has its first chunk, then all non-empty chunks."""
    try:
        first = await anext(source, b"")
        yield b""  # Consumed by `prime_stream`. Closing a generator that never started would leave the source open.
        if first:
            yield first
        async for chunk in source:
            if chunk:
                yield chunk
    except TaskdError:
        raise
    except Exception:
        raise on_unexpected_error() from None
    finally:
        await close_stream(source)


async def server_sent_events[Item](
    source: AsyncIterator[Item], encode_event: Callable[[Item], bytes]
) -> AsyncIterator[bytes]:
    """Yield each item of `source` as a server-sent event, encoded by `encode_event`."""
    first = asyncio.create_task(_next(source))
    try:
        # Let the source run until it has subscribed, so that the client misses no event after the first line.
        await asyncio.sleep(0)
        yield b"retry: %d\n\n" % RECONNECT_MS
        item = await first
        while item is not None:
            yield encode_event(item)
            item = await _next(source)
    finally:
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        await close_stream(source)


async def _next[Item](source: AsyncIterator[Item]) -> Item | None:
    """Return the next item, or None at the end. A coroutine, because `create_task` does not accept `anext` itself."""
    return await anext(source, None)
