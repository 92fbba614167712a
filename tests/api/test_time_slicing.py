"""Long work is split into time slices, and limited resources are shared fairly."""

import asyncio
from contextlib import AsyncExitStack
from itertools import pairwise

import pytest

from taskd.api import time_slicing as turns_module
from taskd.api.time_slicing import SMALL_BATCH_ITEMS, FairShare, TimeSlicer


async def test_time_slicer_yields_to_event_loop_after_each_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns_module, "STEP_S", 0.0)
    time_slicer, done = TimeSlicer(), list[int]()

    def work(number: int) -> int:
        done.append(number)
        return -number

    lists = [asyncio.create_task(time_slicer.map(work, range(start, start + 100))) for start in (0, 1000)]
    seen = []
    while not all(each.done() for each in lists):
        seen.append(len(done))
        await asyncio.sleep(0)
    assert max(later - earlier for earlier, later in pairwise(seen)) == 1, "one step per loop iteration"
    assert done[:4] == [0, 1000, 1, 1001], "round-robin"
    assert await lists[1] == [-number for number in range(1000, 1100)]


async def test_small_batch_runs_immediately_while_time_slicer_is_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns_module, "SMALL_BATCH_S_MAX", 60.0)
    time_slicer = TimeSlicer()
    async with time_slicer._step_lock:
        assert await time_slicer.map(abs, range(-SMALL_BATCH_ITEMS, 0)) == list(range(SMALL_BATCH_ITEMS, 0, -1))


async def _spin_event_loop() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


async def test_fair_share_blocks_user_at_quota_and_serves_waiters_in_fifo_order() -> None:
    fair_share, order = FairShare(size=10, share=4), list[str]()

    async def use(name: str, amount: int, release: asyncio.Event) -> None:
        async with fair_share.hold(name[0], amount):
            order.append(name)
            await release.wait()

    first, last = asyncio.Event(), asyncio.Event()
    async with asyncio.TaskGroup() as group:
        for name, amount, release in (
            ("a1", 9, first),  # Larger than a share, so it runs alone.
            ("a2", 1, last),
            ("b1", 2, first),  # More than is left.
            ("c1", 1, last),  # Must not overtake b1.
        ):
            group.create_task(use(name, amount, release))
        await _spin_event_loop()
        assert order == ["a1"]
        first.set()
        await _spin_event_loop()
        last.set()
    assert order == ["a1", "a2", "b1", "c1"]
    assert not fair_share._held


@pytest.mark.parametrize("is_granted", [False, True])
async def test_cancelled_fair_share_waiter_does_not_leak_capacity(is_granted: bool) -> None:
    fair_share = FairShare(size=1, share=1)
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(fair_share.hold("a", 1))
        waiting = asyncio.create_task(fair_share.acquire("b", 1))
        await asyncio.sleep(0)
        if is_granted:
            await stack.aclose()
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
    async with fair_share.hold("c", 1):
        assert dict(fair_share._held) == {"c": 1}


async def test_cancelled_fair_share_waiter_does_not_block_later_waiters() -> None:
    fair_share = FairShare(size=10, share=10)
    async with fair_share.hold("a", 6):
        large = asyncio.create_task(fair_share.acquire("b", 5))
        await asyncio.sleep(0)
        small = asyncio.create_task(fair_share.acquire("c", 4))
        await asyncio.sleep(0)
        large.cancel()
        await _spin_event_loop()
        assert small.done()


async def test_concurrent_requests_with_same_cache_key_share_one_computation():
    time_slicer, calls = TimeSlicer(), []

    async def compute() -> int:
        calls.append(None)
        await asyncio.sleep(0)
        return len(calls)

    assert await asyncio.gather(*(time_slicer.shared("a", 60.0, compute) for _ in range(5))) == [1] * 5
    assert await time_slicer.shared("b", 0.0, compute) == 2
    assert await time_slicer.shared("b", 0.0, compute) == 3
    assert await time_slicer.shared("a", 60.0, compute) == 1


async def test_shared_computation_is_cancelled_when_all_waiting_requests_are_cancelled() -> None:
    time_slicer = TimeSlicer()
    results: asyncio.Queue[asyncio.Future[str]] = asyncio.Queue()

    async def compute() -> str:
        result = asyncio.Future[str]()
        results.put_nowait(result)
        return await result

    first, second = (asyncio.create_task(time_slicer.shared("a", 60.0, compute)) for _ in range(2))
    abandoned = await results.get()
    for request in (first, second):
        assert not abandoned.cancelled()
        request.cancel()
        await asyncio.wait([request])
    assert abandoned.cancelled()
    third = asyncio.create_task(time_slicer.shared("a", 60.0, compute))
    (await results.get()).set_result("new")
    assert await third == "new"
