"""Adaptive batch sizing for `map`."""

import heapq

from taskd.client.futures.batch_size import BatchSizer


def batch_sizes(call_s: float, calls: int, slots: int = 2) -> list[int]:
    """Simulate one `map` and return the size of each batch."""
    sizer, now_utc, sizes = BatchSizer(slots), 0.0, []
    running: list[tuple[float, int]] = []
    while calls or running:
        while calls and len(running) < sizer.tasks_max:
            size = sizer.next_size(calls)
            assert 1 <= size <= calls
            calls -= size
            sizes.append(size)
            now_utc += size * call_s / slots
            heapq.heappush(running, (now_utc, size))
        _, size = heapq.heappop(running)
        sizer.on_finished(size, size * call_s)
    return sizes


def test_long_calls_are_not_batched():
    assert set(batch_sizes(0.11, 100)) == {1}


def test_short_calls_are_batched_into_few_tasks():
    sizes = batch_sizes(1e-7, 100_000)
    assert sum(sizes) == 100_000
    assert len(sizes) < 100
    assert sizes[:8] == [1] * 8


def test_batch_size_targets_200_ms_of_run_time():
    sizes = batch_sizes(0.001, 100_000)
    assert sorted(sizes)[len(sizes) // 2] == 200


def test_final_batch_is_small():
    assert batch_sizes(1e-7, 100_000)[-1] < 100


def test_batches_shrink_when_calls_slow_down():
    sizer = BatchSizer(2)
    for _ in range(8):
        sizer.on_finished(400, 0.2)
    assert sizer.next_size(10_000) == 400
    for _ in range(8):
        sizer.on_finished(400, 40.0)
    assert sizer.next_size(10_000) == 100
    sizer.on_finished(100, 10.0)
    assert sizer.next_size(10_000) == 25


def test_submit_loop_pauses_only_three_times_after_worker_slots_are_full():
    sizer = BatchSizer(100)
    assert [task for task in range(1, 10_000) if sizer.next_pause_s()] == [400, 800, 1200]
