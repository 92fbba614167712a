"""Schedules the passes of periodic jobs.

A periodic job is a method that makes one pass and leaves the waiting to `every`, so that a test can call it directly.
"""

import asyncio
from collections.abc import Awaitable, Callable

from taskd.util.system.time_scale import scaled


async def every[*Arguments](
    interval_s: float,
    run_once: Callable[[*Arguments], Awaitable[float | None]],
    *arguments: *Arguments,
    first_s: float | None = None,
    wake: asyncio.Event | None = None,
) -> None:
    """Await `run_once(*arguments)` repeatedly, until cancelled or until it raises. Passes never overlap.

    Args:
        interval_s: The pause after each pass, unless the pass returns another.
        first_s: The pause before the first pass, if it differs from `interval_s`.
        wake: Setting it ends the pause. If it is set during a pass, the next one follows immediately.
    """
    loop = asyncio.get_running_loop()
    wake = wake or asyncio.Event()
    pause_s = first_s
    while True:
        if pause_s is None:
            pause_s = interval_s
        if pause_s:
            timer = loop.call_later(scaled(pause_s), wake.set)
            try:
                await wake.wait()
            finally:
                timer.cancel()
        wake.clear()
        pause_s = await run_once(*arguments)
