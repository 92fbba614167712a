"""Handlers that block their whole process for some time."""

import asyncio
import ctypes
import os
import threading
from pathlib import Path

from taskd import task


@task("alone")
def alone(seconds: int) -> int:
    ctypes.PyDLL(None).sleep(seconds)  # This call holds the GIL.
    return os.getpid()


@task("together", concurrency=10)
async def together(seconds: int) -> int:
    ctypes.PyDLL(None).sleep(seconds)
    return os.getpid()


@task("in_thread", concurrency=10)
async def in_thread(begun: str) -> None:
    def hang() -> None:
        Path(begun).touch()
        threading.Event().wait()

    await asyncio.to_thread(hang)


@task("neighbour", concurrency=10)
async def neighbour(until: str) -> int:
    while not await asyncio.to_thread(os.path.exists, until):  # noqa: ASYNC110  # another process makes the file
        await asyncio.sleep(0.01)
    return os.getpid()


@task("shut_down", concurrency=10)
async def shut_down(how: str) -> None:
    if how == "stop":
        asyncio.get_running_loop().stop()
    else:
        for other in asyncio.all_tasks():
            other.cancel()
