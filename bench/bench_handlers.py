"""What the benchmark's workers run."""

from __future__ import annotations

import asyncio

from taskd import task


@task("noop")
def noop() -> None:
    """Nothing: what is measured is everything around it."""


@task("wait_one_second", concurrency=100)
async def wait_one_second() -> None:
    """Stands for a request to a slow service."""
    await asyncio.sleep(1)
