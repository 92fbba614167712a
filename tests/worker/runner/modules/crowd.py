"""A handler whose concurrent calls each hold a file descriptor, as they would for a connection."""

import asyncio
import os

from taskd import task

CALLS = 600
_arrived = asyncio.Barrier(CALLS)


@task("gather", concurrency=CALLS)
async def gather() -> None:
    try:
        descriptor = os.open(os.devnull, os.O_RDONLY)
    finally:
        await _arrived.wait()
    os.close(descriptor)
