"""Asks the worker in a scheduler's own daemon to free disk space for the file store.

The worker's caches and retained directories may share a disk with the store, but only the worker can delete them
(daemon/worker/evictor.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from msgspec import Struct

ANSWER_S = 30.0  # The upload stalls meanwhile, and its sender times out after a minute.


class StoreRoomWanted(Struct, frozen=True, tag=True):
    """Asks the worker to delete files until the store's disk has `free_bytes` free."""

    free_bytes: int


class StoreRoomMade(Struct, frozen=True, tag=True):
    """Sent once the worker has freed as much as it can for a request."""

    request: StoreRoomWanted
    evictable_bytes: int  # how much more the worker could still delete


class LocalWorker:
    """The file server's proxy for the worker. Sends one request at a time, so uploads cannot flood the daemon."""

    def __init__(self, send: Callable[[StoreRoomWanted], None]) -> None:
        self._send = send
        self._lock = asyncio.Lock()
        self._answers = asyncio.Queue[StoreRoomMade]()

    async def evictable_bytes(self) -> int:
        """Return how many bytes the worker could delete, or 0 if it does not respond."""
        answer = await self._ask(StoreRoomWanted(free_bytes=0))
        return answer.evictable_bytes if answer is not None else 0

    async def make_room(self, free_bytes: int) -> None:
        """Ask the worker to delete files until `free_bytes` are free, and wait. Best effort: measure afterwards."""
        await self._ask(StoreRoomWanted(free_bytes))

    def on_answer(self, answer: StoreRoomMade) -> None:
        if self._lock.locked():  # Otherwise the request was abandoned.
            self._answers.put_nowait(answer)

    async def _ask(self, request: StoreRoomWanted) -> StoreRoomMade | None:
        try:
            async with asyncio.timeout(ANSWER_S), self._lock:
                self._send(request)
                while True:
                    answer = await self._answers.get()
                    if answer.request == request:
                        return answer
        except TimeoutError:
            return None
