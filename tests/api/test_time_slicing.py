"""Long work is split into time slices, and limited resources are shared fairly."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from itertools import pairwise

import pytest

from taskd.api import time_slicing as turns_module
from taskd.api.time_slicing import SMALL_BATCH_ITEMS, FairShare, TimeSlicer


async def test_others_have_their_turn_after_each_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns_module, "STEP_S", 0.0)
    time_slicer, done = TimeSlicer(), list[int]()

    def work(number: int) -> int:
        done.append(number)
        return -number

    lists = [asyncio.create_task(time_slicer.each(work, range(start, start + 100))) for start in (0, 1000)]
    seen = []
    while not all(each.done() for each in lists):
        seen.append(len(done))
        await asyncio.sleep(0)
    assert max(later - earlier for earlier, later in pairwise(seen)) == 1, "one step per loop iteration"
    assert done[:4] == [0, 1000, 1, 1001], "round-robin"
    assert await lists[1] == [-number for number in range(1000, 1100)]


async def test_a_few_items_do_not_wait_for_a_time_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns_module, "SMALL_BATCH_S_MAX", 60.0)
    time_slicer = TimeSlicer()
    async with time_slicer._step_lock:
        assert await time_slicer.each(abs, range(-SMALL_BATCH_ITEMS, 0)) == list(range(SMALL_BATCH_ITEMS, 0, -1))


async def _turns_of_the_loop() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


async def test_a_user_at_its_share_waits_without_blocking_others() -> None:
    room, order = FairShare(size=10, share=4), list[str]()

    async def use(name: str, amount: int, end: asyncio.Event) -> None:
        async with room.hold(name[0], amount):
            order.append(name)
            await end.wait()

    first, last = asyncio.Event(), asyncio.Event()
    async with asyncio.TaskGroup() as group:
        for name, amount, end in (
            ("a1", 9, first),  # Larger than a share, so it runs alone.
            ("a2", 1, last),
            ("b1", 2, first),  # More than is left.
            ("c1", 1, last),  # Must not overtake b1.
        ):
            group.create_task(use(name, amount, end))
        await _turns_of_the_loop()
        assert order == ["a1"]
        first.set()
        await _turns_of_the_loop()
        last.set()
    assert order == ["a1", "a2", "b1", "c1"]
    assert not room._held


@pytest.mark.parametrize("is_granted", [False, True])
async def test_a_cancelled_waiter_releases_its_share(is_granted: bool) -> None:
    room = FairShare(size=1, share=1)
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(room.hold("a", 1))
        waiting = asyncio.create_task(room.acquire("b", 1))
        await asyncio.sleep(0)
        if is_granted:
            await stack.aclose()
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
    async with room.hold("c", 1):
        assert dict(room._held) == {"c": 1}


async def test_a_cancelled_waiter_does_not_block_the_queue() -> None:
    room = FairShare(size=10, share=10)
    async with room.hold("a", 6):
        large = asyncio.create_task(room.acquire("b", 5))
        await asyncio.sleep(0)
        small = asyncio.create_task(room.acquire("c", 4))
        await asyncio.sleep(0)
        large.cancel()
        await _turns_of_the_loop()
        assert small.done()


async def test_requests_at_one_time_share_an_answer():
    time_slicer, made = TimeSlicer(), []

    async def make() -> int:
        made.append(None)
        await asyncio.sleep(0)
        return len(made)

    assert await asyncio.gather(*(time_slicer.shared("a", 60.0, make) for _ in range(5))) == [1] * 5
    assert await time_slicer.shared("b", 0.0, make) == 2
    assert await time_slicer.shared("b", 0.0, make) == 3
    assert await time_slicer.shared("a", 60.0, make) == 1


async def test_shared_work_ends_when_its_last_request_has_left() -> None:
    time_slicer = TimeSlicer()
    results: asyncio.Queue[asyncio.Future[str]] = asyncio.Queue()

    async def make() -> str:
        result = asyncio.Future[str]()
        results.put_nowait(result)
        return await result

    first, second = (asyncio.create_task(time_slicer.shared("a", 60.0, make)) for _ in range(2))
    abandoned = await results.get()
    for request in (first, second):
        assert not abandoned.cancelled()
        request.cancel()
        await asyncio.wait([request])
    assert abandoned.cancelled()
    third = asyncio.create_task(time_slicer.shared("a", 60.0, make))
    (await results.get()).set_result("new")
    assert await third == "new"
