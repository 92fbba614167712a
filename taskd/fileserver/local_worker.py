"""Asks the worker in a scheduler's own daemon to free disk space for the file store.

The worker's caches and retained directories may share a disk with the store, but only the worker can delete them
(daemon/worker/evictor.py).
"""

import asyncio
from collections.abc import Callable

from msgspec import Struct

RESPONSE_TIMEOUT_S = 30.0  # The upload stalls meanwhile, and its uploader times out after a minute.


class ReclaimSpaceRequest(Struct, frozen=True, tag=True):
    """Asks the worker to delete files until the store's disk has `free_bytes` free."""

    free_bytes: int


class ReclaimSpaceResponse(Struct, frozen=True, tag=True):
    """Sent once the worker has freed as much as it can for a request."""

    request: ReclaimSpaceRequest
    evictable_bytes: int  # how much more the worker could still delete


class LocalWorker:
    """The file server's proxy for the worker. Sends one request at a time, so uploads cannot flood the daemon."""

    def __init__(self, send: Callable[[ReclaimSpaceRequest], None]) -> None:
        self._send = send
        self._lock = asyncio.Lock()
        self._responses = asyncio.Queue[ReclaimSpaceResponse]()

    async def evictable_bytes(self) -> int:
        """Return how many bytes the worker could delete, or 0 if it does not respond."""
        response = await self._request(ReclaimSpaceRequest(free_bytes=0))
        return response.evictable_bytes if response is not None else 0

    async def reclaim_space(self, free_bytes: int) -> None:
        """Have the worker delete files until `free_bytes` are free, and wait. Best effort: measure afterwards."""
        await self._request(ReclaimSpaceRequest(free_bytes))

    def on_response(self, response: ReclaimSpaceResponse) -> None:
        if self._lock.locked():  # Otherwise the request was abandoned.
            self._responses.put_nowait(response)

    async def _request(self, request: ReclaimSpaceRequest) -> ReclaimSpaceResponse | None:
        """Send a request to the worker and wait for its response, skipping stale ones. Returns None on timeout."""
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S), self._lock:
                self._send(request)
                while True:
                    response = await self._responses.get()
                    if response.request == request:
                        return response
        except TimeoutError:
            return None
