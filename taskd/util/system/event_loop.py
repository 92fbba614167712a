"""Event loop setup for the daemon and the HTTP call process. Uses uvloop if it is installed."""

import asyncio
import ipaddress
import socket
from collections.abc import Coroutine
from functools import lru_cache, partial
from typing import Any

from taskd.util.system.dedicated_thread import run_in_new_thread


def run[Result](main: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine on a new event loop, like `asyncio.run`."""
    with asyncio.Runner(loop_factory=_new_event_loop) as runner:
        return runner.run(main)


def _new_event_loop() -> asyncio.AbstractEventLoop:
    try:
        import uvloop  # noqa: PLC0415 # not available on every platform
    except ImportError:
        return asyncio.new_event_loop()

    class Loop(uvloop.Loop):
        async def getaddrinfo(self, host: Any, port: Any, *, type: int = 0, **options: int) -> Any:
            if _is_ip_address(host):
                # uvloop's sock_connect passes no socket type, and without one even this lookup would use a thread.
                return await super().getaddrinfo(host, port, type=type or socket.SOCK_STREAM, **options)
            # libuv runs only two lookups concurrently, so two hanging lookups would block all the others.
            lookup = partial(socket.getaddrinfo, host, port, type=type, **options)
            return await asyncio.wrap_future(run_in_new_thread(lookup))

    return Loop()


@lru_cache(1024)
def _is_ip_address(host: str | bytes | None) -> bool:
    try:
        ipaddress.ip_address(str(host))
    except ValueError:
        return False
    return True
