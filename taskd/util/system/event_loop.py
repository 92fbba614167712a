"""The event loop of the daemon and of the process that makes HTTP calls: uvloop where it is installed."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Coroutine
from typing import Any, TypeVar

_Result = TypeVar("_Result")


def run(main: Coroutine[Any, Any, _Result]) -> _Result:
    """Run a coroutine on a new event loop, like `asyncio.run`."""
    with asyncio.Runner(loop_factory=_new_event_loop) as runner:
        return runner.run(main)


def _new_event_loop() -> asyncio.AbstractEventLoop:
    try:
        import uvloop  # noqa: PLC0415  # not on every platform
    except ImportError:
        return asyncio.new_event_loop()

    class Loop(uvloop.Loop):
        async def getaddrinfo(self, host: Any, port: Any, *, type: int = 0, **options: int) -> Any:
            # uvloop's sock_connect looks its address up without a socket type, and such a lookup goes to the thread
            # pool even for an IP address. That would cost every HTTP call two context switches.
            return await super().getaddrinfo(host, port, type=type or socket.SOCK_STREAM, **options)

    return Loop()
