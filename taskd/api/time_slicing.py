"""Splits long-running work on the event loop into short, fairly scheduled steps.

A list of 100,000 tasks takes seconds to validate and write. Meanwhile, other users wait for at most one step.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import asynccontextmanager
from time import perf_counter
from typing import cast

STEP_S = 0.001
# Up to this many items are processed without yielding: together they usually take less than one step.
SMALL_BATCH_ITEMS = 50
SMALL_BATCH_S_MAX = 0.02  # If a small batch takes longer than this, the remaining items are time-sliced.
# Limits for lists of tasks, in bytes of JSON. In memory they take about ten times as much. A user can have one long
# list in progress, or several short lists.
LISTS_BYTES_MAX = 32 << 20
USER_LISTS_BYTES_MAX = 512 << 10
RETRY_REQUESTS_MAX = 64  # Manual retries in progress, each from a different user.


class TimeSlicer:
    """Time-slices work on one event loop: one step per loop iteration, however many requests are in progress."""

    def __init__(self) -> None:
        # Memory for submitted lists until they are durable.
        self.list_memory = FairShare(LISTS_BYTES_MAX, USER_LISTS_BYTES_MAX)
        self.retry_turns = FairShare(RETRY_REQUESTS_MAX, 1)
        self._step_lock = asyncio.Lock()  # FIFO, so steps are scheduled fairly.
        self._shared: dict[object, tuple[float, asyncio.Task[object]]] = {}  # key -> (expiry time, computation)
        self._waiter_counts: Counter[asyncio.Task[object]] = Counter()  # requests waiting for each shared result

    async def map[Item, Result](self, function: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
        """Apply `function` to each item and return the results, yielding to the event loop between short steps.

        If `function` raises, the remaining items are skipped.
        """
        if len(items) <= 1:
            return [function(item) for item in items]
        results: list[Result] = []
        remaining = iter(items)
        if len(items) <= SMALL_BATCH_ITEMS:
            _process_for(SMALL_BATCH_S_MAX, function, remaining, results)
        while len(results) < len(items):
            async with self._step_lock:
                _process_for(STEP_S, function, remaining, results)
                await asyncio.sleep(0)
        return results

    async def wait(self) -> None:
        """Yield to the event loop and to other time-sliced requests. Call this between the steps of a long loop."""
        async with self._step_lock:
            await asyncio.sleep(0)

    async def shared[Result](
        self, key: object, age_s_max: float, compute: Callable[[], Coroutine[None, None, Result]]
    ) -> Result:
        """Return the result of `compute`, shared by all requests with the same key within `age_s_max` of the first.

        The computation is cancelled when its last waiter leaves, so the request limit also bounds the work.
        """
        now = perf_counter()
        # Drop expired results.
        self._shared = {key: cached for key, cached in self._shared.items() if cached[0] > now}
        if key not in self._shared:
            self._shared[key] = (now + age_s_max, asyncio.create_task(compute()))
        _, computation = self._shared[key]
        self._waiter_counts[computation] += 1
        try:
            return cast(Result, await asyncio.shield(computation))
        finally:
            self._waiter_counts[computation] -= 1
            if not self._waiter_counts[computation]:
                del self._waiter_counts[computation]
                # Cache only successful results.
                if computation.cancel() or computation.cancelled() or computation.exception() is not None:
                    self._shared = {key: cached for key, cached in self._shared.items() if cached[1] is not computation}


def _process_for[Item, Result](
    duration_s: float, function: Callable[[Item], Result], items: Iterator[Item], results: list[Result]
) -> None:
    """Process items into `results` until `duration_s` has elapsed. At least one item is processed."""
    deadline = perf_counter() + duration_s
    for item in items:
        results.append(function(item))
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
        """Hold `amount` units of this weighted semaphore within the block, counted against the user's quota."""
        await self.acquire(user, amount)
        try:
            yield
        finally:
            self.release(user, amount)

    async def acquire(self, user: str, amount: int) -> None:
        """Wait until `amount` is available and acquire it. The caller must `release` it."""
        waiter = asyncio.get_running_loop().create_future()
        self._waiting[waiter] = user, amount
        self._grant_waiting()
        try:
            await waiter
        except asyncio.CancelledError:
            if self._waiting.pop(waiter, None) is None:
                self.release(user, amount)
            else:
                self._grant_waiting()  # Other requests may have been queued behind this one.
            raise

    def release(self, user: str, amount: int) -> None:
        self._held[user] -= amount
        if not self._held[user]:
            del self._held[user]
        self._grant_waiting()

    def exceeds_share(self, user: str, amount: int) -> bool:
        """Whether this amount would put the user above their share. Never true for a user who holds nothing."""
        held = self._held.get(user, 0)
        return held > 0 and held + amount > self._share

    def _grant_waiting(self) -> None:
        """Grant waiting requests in order until one does not fit, skipping users who are at their quota."""
        total = self._held.total()
        # Users whose next request exceeds their share: their later requests must not overtake it.
        blocked_users: set[str] = set()
        for waiter, (user, amount) in list(self._waiting.items()):
            if user in blocked_users or self.exceeds_share(user, amount):
                blocked_users.add(user)
            elif total and total + amount > self._size:
                break
            else:
                del self._waiting[waiter]
                self._held[user] += amount
                total += amount
                if not waiter.done():
                    waiter.set_result(None)
