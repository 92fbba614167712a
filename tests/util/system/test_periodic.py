"""The schedule of periodic jobs, and the time scale."""

import asyncio
import math

import pytest

from taskd.util.system import periodic
from taskd.util.system.time_scale import scaled


class Done(Exception):
    """Ends a job."""


async def pauses_of(monkeypatch, results, **options):
    """Run a job whose passes return `results`, and return the pauses before each pass."""
    loop = asyncio.get_running_loop()
    pauses = []
    remaining = list(results)

    def call_at_once(delay_s, callback):
        pauses.append(delay_s)
        return loop.call_soon(callback)

    async def run_once():
        if not remaining:
            raise Done
        return remaining.pop(0)

    with monkeypatch.context() as patch:
        patch.setattr(loop, "call_later", call_at_once)
        with pytest.raises(Done):
            await periodic.every(60.0, run_once, **options)
    return pauses


async def test_pass_can_choose_the_next_pause(monkeypatch):
    assert await pauses_of(monkeypatch, [None, 2.0, None]) == [60.0, 60.0, 2.0, 60.0]


async def test_first_pause_can_differ(monkeypatch):
    assert await pauses_of(monkeypatch, [None], first_s=1.0) == [1.0, 60.0]
    assert await pauses_of(monkeypatch, [None], first_s=0.0) == [60.0]


async def test_pauses_follow_the_time_scale_down_to_its_floor(monkeypatch, scale_time):
    scale_time(0.25, floor_s=1.0)
    assert await pauses_of(monkeypatch, [2.0, 0.5]) == [15.0, 1.0, 0.5]


async def test_wake_ends_the_pause_and_is_not_lost_during_a_pass():
    wake = asyncio.Event()
    passes = []

    async def run_once(label):
        passes.append(label)
        if len(passes) == 1:
            wake.set()

    job = asyncio.create_task(periodic.every(math.inf, run_once, "pass", wake=wake))
    for expected in (0, 2):
        for _ in range(10):
            await asyncio.sleep(0)
        assert passes == ["pass"] * expected
        wake.set()
    job.cancel()
    await asyncio.wait([job])


@pytest.mark.parametrize("duration_s", [0.0, 0.1, 86_400.0, math.inf])
def test_durations_are_unchanged_outside_tests(duration_s):
    assert scaled(duration_s) == duration_s
