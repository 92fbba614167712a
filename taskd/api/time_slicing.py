"""Splits long-running work on the event loop into short, fairly scheduled steps.

A list of 100,000 tasks takes seconds to validate and write. Meanwhile, other users wait for at most one step.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import asynccontextmanager
from time import perf_counter
from typing import TypeVar, cast

STEP_S = 0.001
FEW = 50  # Up to this many items are processed without yielding: together they usually take less than one step.
FEW_S_MAX = 0.02  # If a small batch takes longer than this, the remaining items are time-sliced.
# Limits for lists of tasks, in bytes of JSON. In memory they take about ten times as much. A user can have one long
# list in progress, or several short lists.
LISTS_BYTES_MAX = 32 << 20
USER_LISTS_BYTES_MAX = 512 << 10

Item = TypeVar("Item")
Result = TypeVar("Result")


class TimeSlicer:
    """Time-slices work on one event loop: one step per loop iteration, however many requests are in progress."""

    def __init__(self) -> None:
        # Memory for submitted lists until they are durable.
        self.list_memory = FairShare(LISTS_BYTES_MAX, USER_LISTS_BYTES_MAX)
        self._turn = asyncio.Lock()  # FIFO, so steps are scheduled fairly.
        self._shared: dict[object, tuple[float, asyncio.Task[object]]] = {}  # key -> (expiry time, computation)
        self._sharers: Counter[asyncio.Task[object]] = Counter()  # requests waiting for each shared result

    async def each(self, do: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
        """Apply `function` to each item and return the results, yielding to the event loop between short steps.

        If `function` raises, the remaining items are skipped.
        """
        if len(items) <= 1:
            return [do(item) for item in items]
        results: list[Result] = []
        left = iter(items)
        if len(items) <= FEW:
            _work_for(FEW_S_MAX, do, left, results)
        while len(results) < len(items):
            async with self._turn:
                _work_for(STEP_S, do, left, results)
                await asyncio.sleep(0)
        return results

    async def wait(self) -> None:
        """Wait until the caller may run one step."""
        async with self._turn:
            await asyncio.sleep(0)

    async def shared(self, key: object, age_s: float, make: Callable[[], Coroutine[None, None, Result]]) -> Result:
        """Return the result of `compute`, shared by all requests with the same key within `age_s_max` of the first.

        The computation is cancelled when its last waiter leaves, so the request limit also bounds the work.
        """
        now = perf_counter()
        # Drop expired results.
        self._shared = {key: kept for key, kept in self._shared.items() if kept[0] > now}
        if key not in self._shared:
            self._shared[key] = (now + age_s, asyncio.create_task(make()))
        _, work = self._shared[key]
        self._sharers[work] += 1
        try:
            return cast(Result, await asyncio.shield(work))
        finally:
            self._sharers[work] -= 1
            if not self._sharers[work]:
                del self._sharers[work]
                # Cache only successful results.
                if work.cancel() or work.cancelled() or work.exception() is not None:
                    self._shared = {key: kept for key, kept in self._shared.items() if kept[1] is not work}


def _work_for(duration_s: float, do: Callable[[Item], Result], items: Iterator[Item], results: list[Result]) -> None:
    """Process items into `results` until `duration_s` has elapsed. At least one item is processed."""
    deadline = perf_counter() + duration_s
    for item in items:
        results.append(do(item))
        if perf_counter() > deadline:
            break


class FairShare:
    """A weighted semaphore with a per-user quota. Requests queue, but a user at their quota does not block others.

    A request larger than the share, or than the total size, is still granted to a user who holds nothing.
    """

    def __init__(self, size: int, share: int) -> None:
        self._size = size
        self._share = share
        self._held: Counter[str] = Counter()  # by user
        self._waiting: dict[asyncio.Future[None], tuple[str, int]] = {}

    @asynccontextmanager
    async def hold(self, user: str, amount: int) -> AsyncIterator[None]:
        """Acquire `amount` for the duration of the block."""
        await self.take(user, amount)
        try:
            yield
        finally:
            self.give_back(user, amount)

    async def take(self, user: str, amount: int) -> None:
        """Wait until `amount` is available and acquire it. The caller must `release` it."""
        waiter = asyncio.get_running_loop().create_future()
        self._waiting[waiter] = user, amount
        self._grant_waiting()
        try:
            await waiter
        except asyncio.CancelledError:
            if self._waiting.pop(waiter, None) is None:
                self.give_back(user, amount)
            else:
                self._grant_waiting()  # Other requests may have been queued behind this one.
            raise

    def give_back(self, user: str, amount: int) -> None:
        self._held[user] -= amount
        if not self._held[user]:
            del self._held[user]
        self._grant_waiting()

    def is_beyond_share(self, user: str, amount: int) -> bool:
        """Whether this amount would put the user above their share. Never true for a user who holds nothing."""
        held = self._held.get(user, 0)
        return held > 0 and held + amount > self._share

    def _grant_waiting(self) -> None:
        """Grant waiting requests in order until one does not fit, skipping users who are at their quota."""
        total = self._held.total()
        # Users whose next request exceeds their share: their later requests must not overtake it.
        blocked_users: set[str] = set()
        for waiter, (user, amount) in list(self._waiting.items()):
            if user in blocked_users or self.is_beyond_share(user, amount):
                blocked_users.add(user)
            elif total and total + amount > self._size:
                break
            else:
                del self._waiting[waiter]
                self._held[user] += amount
                total += amount
                if not waiter.done():
                    waiter.set_result(None)
