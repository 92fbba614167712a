"""The peak of memory without control groups. tests/guest has the same with them, and the kernel's kills."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from taskd.supervisor.shim.memory_meter import MemoryMeter
from tests.support.stage import Stage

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
async def test_the_peak_is_what_all_processes_need(name: str, directory: Path) -> None:
    async with Stage(directory) as stage:
        # The shim samples at intervals, so the program has to stay for a while.
        ended = await stage.run(sys.executable, "-S", "-c", f"import mmap, os, time; {PROGRAMS[name]}; time.sleep(4)")
    assert ended.report.memory_peak_bytes == pytest.approx(200 * MIB, rel=0.15)


async def test_a_task_without_a_reservation_is_killed_first(directory: Path) -> None:
    script = "cat /proc/self/oom_score_adj"
    async with Stage(directory) as stage:
        assert (await stage.run(shell=script)).stdout == "1000\n"
        assert int((await stage.run(shell=script, resources={"memory": 1 << 40})).stdout) < 1000


@pytest.mark.parametrize(("size_mib", "kills", "verdict"), [(200, 1, True), (200, 0, False), (1, 1, False)])
def test_only_a_large_command_is_taken_for_the_kernels_victim(
    size_mib: int, kills: int, verdict: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts = iter((7, 7 + kills))
    monkeypatch.setattr(MemoryMeter, "_count_kills", lambda _: next(counts))
    assert MemoryMeter("").was_killed(size_mib * MIB, has_failed=True, has_ended_by_kill=True) is verdict
