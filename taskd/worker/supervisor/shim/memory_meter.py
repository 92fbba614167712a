"""Measures an attempt's memory usage, and detects when the OOM killer kills one of its processes.

Usage means anonymous, shared and swapped pages, each counted once. The kernel does not track a peak for that, so it is
sampled. A cgroup gives exact figures. Without one, files in /dev/shm count only while they are mapped, and the kernel
counts OOM kills only for the whole machine.
"""

import contextlib
import math
import os
import time
from collections import Counter

from taskd.worker.supervisor import process_tree

FIRST_INTERVAL_S = 0.25  # A shorter command is never sampled. The interval grows with the age of the attempt.
INTERVAL_S = 1.0
CPU_FRACTION_MAX = 0.02  # Sampling large processes without a cgroup is slow, so it is done less often.
PERIOD_S = 300.0  # The recent peak covers this period and the previous one.
RECENT_KILL_S = 10.0  # A large process takes seconds to die.
LIKELY_VICTIM_BYTES = 64 << 20  # The OOM killer picks a large process.


class SteadyMemoryAverage:
    """An exponentially decaying average of an attempt's memory usage."""

    WARMUP_S = 10.0  # The average starts with this much time at size 0, so a new attempt has no steady memory.
    DECAY_S = 600.0  # the time constant

    def __init__(self) -> None:
        self.size_bytes = 0.0
        self._age_s = 0.0

    def add(self, size_bytes: int, age_s: float) -> None:
        """Add a sample to the average, weighted by the time since the last one. `age_s` is the age of the attempt."""
        weight = (age_s - self._age_s) / min(self.WARMUP_S + age_s, self.DECAY_S)
        self.size_bytes += min(1.0, weight) * (size_bytes - self.size_bytes)
        self._age_s = age_s


class MemoryMeter:
    """Measures one attempt's memory. `group` is the path of a cgroup shared only with its shim, or "" if none."""

    def __init__(self, group: str) -> None:
        self.events: int | None = None  # `select` reports it as exceptional until `oom_kill_count` is called
        self.has_lost_large_process = False  # No cgroup only: a large process vanished during an OOM kill.
        self.process_bytes: dict[int, int] = {}  # each process's total size at the last sample, by PID
        self.growth_bytes = 0  # how far the last sample exceeds the steady average
        self._steady = SteadyMemoryAverage()
        self._group = group
        if group:
            with contextlib.suppress(OSError):
                self.events = os.open(f"{group}/memory.events", os.O_RDONLY | os.O_CLOEXEC)
        self._started_at = time.monotonic()
        self.due_at = self._started_at + FIRST_INTERVAL_S
        self._kills_before = self._count_kills()
        self._killed_at = -math.inf
        # The shim's pages, plus whatever earlier attempts left in /dev/shm.
        self._base_bytes = self._group_bytes() if self.events is not None else 0
        self._sampled_bytes = 0
        self._period_peaks = [0, 0]
        self._period_started_at = self._started_at
        self._mapped_bytes = 0  # the peak file-backed memory of any one process
        self._large_pids: set[int] = set()

    def close(self) -> None:
        if self.events is not None:
            os.close(self.events)
            self.events = None

    def peak_bytes(self, resident_peak_bytes: int = 0) -> int:
        """Return the attempt's peak memory usage so far.

        `resident_peak_bytes` is the kernel's peak for the largest process, which also covers the time between samples.
        It includes mapped files, so those are subtracted.
        """
        return max(self._sampled_bytes, resident_peak_bytes - self._mapped_bytes)

    @property
    def recent_peak_bytes(self) -> int:
        """The highest sample in the last few minutes. Memory freed before then is considered no longer needed."""
        return max(self._period_peaks)

    def sample(self) -> None:
        """Measure memory usage, update the peaks and growth, and set `due_at` for the next sample.

        Without a cgroup, the sum over all processes counts shared pages repeatedly. The slow, exact count runs only if
        that sum would be a new peak.
        """
        cpu_s = time.thread_time()
        if time.monotonic() >= self._period_started_at + PERIOD_S:
            self._period_started_at = time.monotonic()
            self._period_peaks = [self._period_peaks[-1], 0]
        sizes = {pid: process_tree.read_memory_usage(pid) for pid in process_tree.descendants()}
        self._mapped_bytes = max([self._mapped_bytes, *(size.file_bytes for size in sizes.values())])
        if self.events is not None:
            group_bytes = self._group_bytes()
            self._base_bytes = min(self._base_bytes, group_bytes)
            used_bytes = group_bytes - self._base_bytes
        else:
            used_bytes = sum(size.non_file_bytes for size in sizes.values())
            if len(sizes) > 1 and used_bytes > self._period_peaks[-1]:
                used_bytes = process_tree.used_bytes(sizes)
                if used_bytes > self._sampled_bytes:  # A process that exits mid-count shifts its share to others.
                    used_bytes = min(used_bytes, process_tree.used_bytes(sizes))
            self._record_machine_kills(
                {pid for pid, size in sizes.items() if size.non_file_bytes >= LIKELY_VICTIM_BYTES}
            )
        self._sampled_bytes = max(self._sampled_bytes, used_bytes)
        self._period_peaks[-1] = max(self._period_peaks[-1], used_bytes)
        now = time.monotonic()
        # Use the recent peak, so that memory freed and reallocated in each epoch does not count as growth.
        self._steady.add(self.recent_peak_bytes, now - self._started_at)
        self.growth_bytes = max(0, used_bytes - int(self._steady.size_bytes))
        self.process_bytes = {pid: size.non_file_bytes + size.file_bytes for pid, size in sizes.items()}
        interval_s = min(INTERVAL_S, max(FIRST_INTERVAL_S, (now - self._started_at) / 20))
        self.due_at = now + max(interval_s, (time.thread_time() - cpu_s) / CPU_FRACTION_MAX)

    def oom_kill_count(self) -> int:
        """Return how many of the attempt's processes were OOM-killed. Always 0 without a cgroup."""
        return self._count_kills() - self._kills_before if self.events is not None else 0

    def was_oom_killed(self, resident_peak_bytes: int, *, has_failed: bool, has_died_of_sigkill: bool) -> bool:
        """Whether one of the attempt's processes was OOM-killed. Call this after the command exits.

        Without a cgroup, this is assumed if, just after an OOM kill on this machine, a large command died of SIGKILL or
        a command failed after losing a large process.
        """
        if self.events is not None:
            return self.oom_kill_count() > 0
        if has_died_of_sigkill or self._large_pids:
            self._record_machine_kills(set())
        is_large = self.peak_bytes(resident_peak_bytes) >= LIKELY_VICTIM_BYTES
        may_be_victim = has_died_of_sigkill and is_large
        child_may_be_victim = has_failed and self.has_lost_large_process
        is_kill_recent = time.monotonic() - self._killed_at < RECENT_KILL_S
        return is_kill_recent and (may_be_victim or child_may_be_victim)

    def has_reached_cgroup_limit(self) -> bool:
        """Whether an OOM kill was caused by the cgroup's limit rather than by the machine running out of memory."""
        return self.events is not None and _parse_counters(os.pread(self.events, 4096, 0))[b"oom"] > 0

    def _record_machine_kills(self, large_pids: set[int]) -> None:
        """Guess whether the OOM killer hit this attempt, when there is no cgroup to tell.

        The kernel then counts kills only for the whole machine, so `has_lost_large_process` is set if one of the
        attempt's large processes vanished around the time of a kill. `large_pids` are those that exist now.
        """
        kill_count = self._count_kills()
        if kill_count > self._kills_before:
            self._kills_before = kill_count
            self._killed_at = time.monotonic()
        if self._large_pids - large_pids and time.monotonic() - self._killed_at < 2 * INTERVAL_S:
            self.has_lost_large_process = True
        self._large_pids = large_pids

    def _count_kills(self) -> int:
        """Return the kernel's OOM kill counter for the cgroup or, without one, for the whole machine."""
        text = _read_or_empty("/proc/vmstat") if self.events is None else os.pread(self.events, 4096, 0)
        return int(text.partition(b"oom_kill ")[2].partition(b"\n")[0] or 0)

    def _group_bytes(self) -> int:
        """Return the cgroup's anonymous, shared and swapped memory. A page in both RAM and swap counts once."""
        stat = _parse_counters(_read_or_empty(f"{self._group}/memory.stat"))
        swapped_bytes = int(_read_or_empty(f"{self._group}/memory.swap.current") or 0) - stat[b"swapcached"]
        return stat[b"anon"] + stat[b"shmem"] + max(0, swapped_bytes)


def _parse_counters(text: bytes) -> Counter[bytes]:
    fields = text.split()
    return Counter(dict(zip(fields[::2], map(int, fields[1::2]), strict=True)))


def _read_or_empty(path: str) -> bytes:
    try:
        with open(path, "rb", buffering=0) as file:
            return file.readall()
    except OSError:
        return b""
