"""The handlers of moody.py, for processes that are shared by concurrent calls."""

import os

from taskd import task


@task("shared_mood", concurrency=10)
async def shared_mood() -> str:
    return "good"


@task("shared_crash", concurrency=10)
async def shared_crash() -> None:
    os._exit(1)
