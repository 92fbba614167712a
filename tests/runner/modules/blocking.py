"""Handlers that block their whole process for some time."""

from __future__ import annotations

import ctypes
import os

from taskd import task


@task
def alone(seconds: int) -> int:
    ctypes.PyDLL(None).sleep(seconds)  # This call holds the interpreter lock.
    return os.getpid()


@task(concurrency=10)
async def together(seconds: int) -> int:
    ctypes.PyDLL(None).sleep(seconds)
    return os.getpid()
