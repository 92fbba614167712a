"""Handlers that the benchmark workers run."""

import asyncio

from taskd import task


@task("noop")
def noop() -> None:
    """Do nothing, so that only the overhead is measured."""


@task("wait_one_second", concurrency=100)
async def wait_one_second() -> None:
    """Simulate a request to a slow service."""
    await asyncio.sleep(1)
