"""Measures this machine's actual resource usage, by tasks and all other programs, and reports large changes."""

import asyncio
import re
import shutil
import time
from collections.abc import Callable
from pathlib import Path

from taskd.protocol.messages import GpuUsage, Usage
from taskd.util.system.small_files import read_or_empty

FIRST_REPORT_DELAY_S = 0.5  # Measuring the load takes two readings.
PERIOD_S = 5.0
REFRESH_S = 60.0  # Small changes are reported after this time.
# A change is large if it exceeds this fraction of the total. For the disk, it is a fraction of the free space, so that
# reports get more precise as the disk fills.
LOAD_STEP = 0.1
MEMORY_STEP = 0.05
DISK_STEP = 0.1


class UsageMeter:
    """Reads CPU time, memory and disk space. Unreadable values are reported as 0 of 0."""

    def __init__(self, directory: Path, gpus: Callable[[], tuple[GpuUsage, ...]], root: Path = Path("/")) -> None:
        """`directory` is on the disk where tasks run. Tests pass a different file system `root`."""
        self._directory = directory
        self._gpus = gpus
        self._root = root
        self._busy_ticks = 0
        self._all_ticks = 0
        self._has_first_reading = False
        self._reported: Usage | None = None
        self._reported_at = 0.0

    async def run_once(self, report: Callable[[Usage], None]) -> float | None:
        """Call `report` after a large change or REFRESH_S. The first pass only takes a reading, and repeats sooner."""
        if not self._has_first_reading:
            self._has_first_reading = True
            self._measure_cpus()
            return FIRST_REPORT_DELAY_S
        usage = await self.measure()
        now = time.monotonic()
        if self._reported is None or is_large_change(self._reported, usage) or now > self._reported_at + REFRESH_S:
            self._reported = usage
            self._reported_at = now
            report(usage)
        return None

    async def measure(self) -> Usage:
        """Measure the current usage, with the mean CPU load since the last call."""
        cpus, cpu_load = self._measure_cpus()
        meminfo = read_or_empty(self._root / "proc/meminfo")
        return Usage(
            cpus=cpus,
            cpu_load=cpu_load,
            memory_bytes=_meminfo_bytes(meminfo, "MemTotal"),
            memory_available_bytes=_meminfo_bytes(meminfo, "MemAvailable"),
            disk_free_bytes=await asyncio.to_thread(self._disk_free_bytes),  # A network disk can hang.
            gpus=self._gpus(),
        )

    def _measure_cpus(self) -> tuple[int, float]:
        """Return the number of CPUs and the fraction of time that they were busy. See proc_stat(5)."""
        lines = [line for line in read_or_empty(self._root / "proc/stat").splitlines() if line.startswith("cpu")]
        if not lines:
            return 0, 0.0
        ticks = [int(field) for field in lines[0].split()[1:9]]  # "user" and "nice" include the later guest fields.
        idle_ticks = sum(ticks[3:5])  # with iowait
        busy_ticks = sum(ticks) - idle_ticks
        load = (busy_ticks - self._busy_ticks) / max(1, sum(ticks) - self._all_ticks)
        self._busy_ticks = busy_ticks
        self._all_ticks = sum(ticks)
        return len(lines) - 1, round(min(1.0, max(0.0, load)), 3)

    def _disk_free_bytes(self) -> int | None:
        try:
            return shutil.disk_usage(self._directory).free
        except OSError:
            return None


def is_large_change(old: Usage, new: Usage) -> bool:
    """Whether two measurements differ enough to be reported before REFRESH_S has passed."""
    if len(old.gpus) != len(new.gpus):
        return True
    memory_step_bytes = MEMORY_STEP * new.memory_bytes
    disk_step_bytes = DISK_STEP * (old.disk_free_bytes or 0)
    return (
        _differs(old.cpu_load, new.cpu_load, LOAD_STEP)
        or _differs(old.memory_available_bytes, new.memory_available_bytes, memory_step_bytes)
        or _differs(old.disk_free_bytes, new.disk_free_bytes, disk_step_bytes)
        or any(map(_is_large_gpu_change, old.gpus, new.gpus, strict=False))
    )


def _is_large_gpu_change(old: GpuUsage, new: GpuUsage) -> bool:
    """Whether a GPU's users, load or memory use changed enough to be worth reporting to the leader."""
    if (old.name, old.is_used_outside, old.owners) != (new.name, new.is_used_outside, new.owners):
        return True
    if _differs(old.load, new.load, LOAD_STEP):
        return True
    memory_step_bytes = MEMORY_STEP * (new.memory_bytes or 0)
    return _differs(old.memory_used_bytes, new.memory_used_bytes, memory_step_bytes)


def _differs(old: float | None, new: float | None, step: float) -> bool:
    if old is None or new is None:
        return old != new
    return abs(new - old) > step


def _meminfo_bytes(meminfo: str, name: str) -> int:
    match = re.search(rf"^{name}:\s+(\d+) kB$", meminfo, re.MULTILINE)
    return int(match[1]) * 1024 if match is not None else 0
