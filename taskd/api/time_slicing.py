"""Splits long work on the event loop into steps of a few milliseconds, in fair shares.

A list of 100,000 tasks takes seconds to check and to write. Meanwhile other users wait for one step at most.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import asynccontextmanager
from time import perf_counter
from typing import TypeVar, cast

STEP_S = 0.001
FEW = 50  # Up to this many items are processed at once, because together they usually take less than one step.
FEW_S_MAX = 0.02  # If they take longer than this, the others wait for their turn.
# Limits for lists of tasks, in bytes of JSON. In memory they take about ten times as much. A user can have one long
# list in progress, or several short lists.
LISTS_BYTES_MAX = 32 << 20
USER_LISTS_BYTES_MAX = 512 << 10

Item = TypeVar("Item")
Result = TypeVar("Result")


class TimeSlicer:
    """Work on one event loop. However many requests have long work, each turn of the loop does one step."""

    def __init__(self) -> None:
        # Memory for submitted lists until they are durable.
        self.list_memory = FairShare(LISTS_BYTES_MAX, USER_LISTS_BYTES_MAX)
        self._turn = asyncio.Lock()  # Fair: the longest waiter is next.
        self._shared: dict[object, tuple[float, asyncio.Task[object]]] = {}  # by key: the expiry time and the work
        self._sharers: Counter[asyncio.Task[object]] = Counter()  # the requests that wait for each shared result

    async def each(self, do: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
        """Apply `do` to each item and return the results, yielding to the event loop between short steps.

        If `do` raises, the remaining items are skipped.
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
        """Wait until it is the caller's turn for one step."""
        async with self._turn:
            await asyncio.sleep(0)

    async def shared(self, key: object, age_s: float, make: Callable[[], Coroutine[None, None, Result]]) -> Result:
        """The result of `make`, shared by all requests with the same key that arrive within `age_s` of the first.

        The work is cancelled when the last of them has left, so that the limit on requests also limits the work.
        """
        now = perf_counter()
        # Drop the results that have expired.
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
                # Only a successful result stays for later requests.
                if work.cancel() or work.cancelled() or work.exception() is not None:
                    self._shared = {key: kept for key, kept in self._shared.items() if kept[1] is not work}


def _work_for(duration_s: float, do: Callable[[Item], Result], items: Iterator[Item], results: list[Result]) -> None:
    """Append the results of the next items, at least one, until the time is over."""
    deadline = perf_counter() + duration_s
    for item in items:
        results.append(do(item))
        if perf_counter() > deadline:
            break


class FairShare:
    """A limited amount that users share. Requests are queued, but a user at their own limit does not block others.

    A request that is larger than a share, or than the whole amount, is granted to a user who holds nothing.
    """

    def __init__(self, size: int, share: int) -> None:
        self._size = size
        self._share = share
        self._held: Counter[str] = Counter()  # by user
        self._waiting: dict[asyncio.Future[None], tuple[str, int]] = {}

    @asynccontextmanager
    async def hold(self, user: str, amount: int) -> AsyncIterator[None]:
        """Use this amount, as soon as it is free."""
        await self.take(user, amount)
        try:
            yield
        finally:
            self.give_back(user, amount)

    async def take(self, user: str, amount: int) -> None:
        """Wait for this amount. It has to be released afterwards."""
        waiter = asyncio.get_running_loop().create_future()
        self._waiting[waiter] = user, amount
        self._grant_waiting()
        try:
            await waiter
        except asyncio.CancelledError:
            if self._waiting.pop(waiter, None) is None:
                self.give_back(user, amount)
            else:
                self._grant_waiting()  # Others may have waited behind this request.
            raise

    def give_back(self, user: str, amount: int) -> None:
        """Release this amount."""
        self._held[user] -= amount
        if not self._held[user]:
            del self._held[user]
        self._grant_waiting()

    def is_beyond_share(self, user: str, amount: int) -> bool:
        """Whether this amount would put the user above their share. Never true for a user who holds nothing."""
        held = self._held.get(user, 0)
        return held > 0 and held + amount > self._share

    def _grant_waiting(self) -> None:
        """Grant waiting requests in order until one does not fit. Users who are at their own limit are skipped."""
        total = self._held.total()
        # Users whose next request does not fit: later ones of the same user must not overtake it.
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
