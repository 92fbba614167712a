"""The default clients for `function.submit` and `function.asubmit`: one per process, and one per event loop."""

# Lets `inspect.signature` work on public functions whose hints are imported only for type checking.
from __future__ import annotations

import os
from collections.abc import AsyncGenerator
from functools import cache
from typing import TYPE_CHECKING

from taskd.client.client import Client

if TYPE_CHECKING:
    import asyncio

    from taskd.client.async_client import AsyncClient

RETRY_TIMEOUT_S = 20.0  # Long enough for a daemon restart, but below gunicorn's 30 s worker timeout.

# Each client is stored with the generator that closes it.
_clients_by_loop: dict[asyncio.AbstractEventLoop, tuple[AsyncClient, AsyncGenerator[None]]] = {}


@cache
def default_client() -> Client:
    """Return the process-wide client, which connects on its first request."""
    client = Client(retry_timeout=RETRY_TIMEOUT_S)
    client.transport.expect_daemon()
    return client


async def default_async_client() -> AsyncClient:
    """Return the client for the running event loop. It is closed when that loop shuts down."""
    import asyncio  # noqa: PLC0415  # Importing asyncio and aiohttp would slow down processes that do not use them.

    from taskd.client.async_client import AsyncClient  # noqa: PLC0415

    loop = asyncio.get_running_loop()
    if loop not in _clients_by_loop:
        client = AsyncClient(retry_timeout=RETRY_TIMEOUT_S)
        client.transport.expect_daemon()
        closer = _close_at_shutdown(client, loop)
        _clients_by_loop[loop] = (client, closer)
        await anext(closer)
    return _clients_by_loop[loop][0]


async def _close_at_shutdown(client: AsyncClient, loop: asyncio.AbstractEventLoop) -> AsyncGenerator[None]:
    """Close the client when its event loop shuts down. The caller must advance this generator to its `yield`.

    Event loops have no shutdown hook, but `asyncio.run` closes all async generators that have started.
    """
    try:
        yield
    finally:
        _clients_by_loop.pop(loop, None)
        await client.close()


if hasattr(os, "register_at_fork"):  # Another thread may be holding the client's lock during a fork.
    os.register_at_fork(after_in_child=default_client.cache_clear)
