"""Peak memory measurement without cgroups. tests/guest covers cgroups and the OOM killer."""

import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from taskd.worker.supervisor.shim.memory_meter import MemoryMeter, SteadyMemoryAverage
from tests.support.runner_harness import CommandHarness

MIB = 1 << 20
PROGRAMS = {
    "one process": "kept = b'x' * (200 << 20)",
    "a spike between two samples": "kept = b'x' * (200 << 20); del kept",
    "four processes": "os.fork(); os.fork(); kept = b'x' * (50 << 20)",
    "forks that share pages": "kept = b'x' * (200 << 20); os.fork(); os.fork()",
    "shared memory": "kept = mmap.mmap(-1, 200 << 20); os.fork(); kept.find(b'x')",
    "a mapped file": "kept = b'x' * (200 << 20); file = open('large', 'w+b'); file.write(kept); "
    "mapped = mmap.mmap(file.fileno(), 0); mapped.find(b'y')",
}


@pytest.mark.parametrize("name", PROGRAMS)
async def test_peak_covers_all_processes_without_double_counting(name: str, directory: Path) -> None:
    async with CommandHarness(directory) as harness:
        # The shim samples periodically, so the program must keep running for a while.
        finished = await harness.run(
            sys.executable, "-S", "-c", f"import mmap, os, time; {PROGRAMS[name]}; time.sleep(4)"
        )
    assert finished.report.memory_peak_bytes == pytest.approx(200 * MIB, rel=0.15)


async def test_task_without_memory_reservation_has_highest_oom_score(directory: Path) -> None:
    script = "cat /proc/self/oom_score_adj"
    async with CommandHarness(directory) as harness:
        assert (await harness.run(shell=script)).stdout == "1000\n"
        assert int((await harness.run(shell=script, resources={"memory": 1 << 40})).stdout) < 1000


async def test_stable_memory_usage_lowers_oom_score_of_task_and_its_new_children(directory: Path) -> None:
    program = """
import os, pathlib, time
score = pathlib.Path("/proc/self/oom_score_adj")
def wait_for_lower_score():
    while int(score.read_text()) == 1000:
        time.sleep(0.1)
kept = b"x" * (os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 100)
wait_for_lower_score()
if os.fork():
    os.wait()
else:
    score.write_text("1000")
    wait_for_lower_score()
    print(score.read_text())
"""
    async with CommandHarness(directory) as harness:
        assert 980 < int((await harness.run(sys.executable, "-S", "-c", program)).stdout) < 1000


@pytest.mark.parametrize(
    ("sizes", "growth"),
    [
        pytest.param([1000], 909, id="new"),
        pytest.param([1000] * 90, 100, id="stable for 90 s"),
        pytest.param([1000] * 3600, 0, id="stable for an hour"),
        pytest.param([1000] * 3600 + [1500], 500, id="sudden growth after an hour"),
        pytest.param(range(7200), 600, id="only last ten minutes of a leak count"),
    ],
)
def test_memory_growth_is_measured_against_moving_average_of_usage(sizes: Sequence[int], growth: int) -> None:
    steady = SteadyMemoryAverage()
    for age_s, size in enumerate(sizes, 1):
        steady.add(size, age_s)
    assert sizes[-1] - steady.size_bytes == pytest.approx(growth, abs=2)


@pytest.mark.parametrize(("size_mib", "kills", "verdict"), [(200, 1, True), (200, 0, False), (1, 1, False)])
def test_sigkill_is_attributed_to_oom_killer_only_if_command_used_much_memory(
    size_mib: int, kills: int, verdict: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts = iter((7, 7 + kills))
    monkeypatch.setattr(MemoryMeter, "_count_kills", lambda _: next(counts))
    assert MemoryMeter("").was_oom_killed(size_mib * MIB, has_failed=True, has_died_of_sigkill=True) is verdict
