"""Handlers that call `sys.exit` or return their PID."""

import asyncio
import os
import sys

from taskd import task


@task
def plain(how: str = "") -> int:
    if how == "directly":
        sys.exit(1)
    if how == "in a group":
        raise BaseExceptionGroup("errors", [SystemExit(1)])
    return os.getpid()


@task
async def awaited(how: str = "") -> int:
    if how == "in a task":
        await asyncio.create_task(awaited("directly"))
    return plain(how)


@task(concurrency=10)
async def shared(how: str = "") -> int:
    return await awaited(how)
