"""Adaptive batch sizing for `map`."""

from __future__ import annotations

import heapq

from taskd.client.futures.batch_size import BatchSizer


def tasks_of(call_s: float, calls: int, slots: int = 2) -> list[int]:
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


def test_long_calls_are_alone():
    assert set(tasks_of(0.11, 100)) == {1}


def test_short_calls_share_few_tasks():
    sizes = tasks_of(1e-7, 100_000)
    assert sum(sizes) == 100_000
    assert len(sizes) < 100
    assert sizes[:8] == [1] * 8


def test_a_task_takes_about_200_ms():
    sizes = tasks_of(0.001, 100_000)
    assert sorted(sizes)[len(sizes) // 2] == 200


def test_the_last_tasks_are_small_so_that_no_slot_waits_long():
    assert tasks_of(1e-7, 100_000)[-1] < 100


def test_calls_that_become_long_get_smaller_tasks():
    sizer = BatchSizer(2)
    for _ in range(8):
        sizer.on_finished(400, 0.2)
    assert sizer.next_size(10_000) == 400
    for _ in range(8):
        sizer.on_finished(400, 40.0)
    assert sizer.next_size(10_000) == 100
    sizer.on_finished(100, 10.0)
    assert sizer.next_size(10_000) == 25


def test_a_loop_of_submit_pauses_a_few_times_and_only_when_all_slots_have_work():
    sizer = BatchSizer(100)
    assert [task for task in range(1, 10_000) if sizer.next_pause_s()] == [400, 800, 1200]
