"""Memory running out, as far as it can be handled without control groups.

Where there is no delegated cgroup v2, the scheduler counts what tasks ask for, and a resource limit holds each process
of a task to the memory that the task may use: RLIMIT_DATA, which counts what is private and writable. RLIMIT_AS would
count address space, which Java, Go, Node and every sanitizer reserve by the terabyte. It holds for each process and not
for the task, and counts the untouched stacks of threads, so it can be switched off. Besides, the kernel is told to take
tasks first when memory runs out, and its doing so is recognised.
"""

from __future__ import annotations

import contextlib

OOM_SCORE = 500  # Of -1000..1000; 500 weighs like half the machine's memory: a task goes before any daemon.
_READ_S = 1.0  # The least time between two looks at the counter.


def offer_for_oom() -> None:
    """Have the kernel take this process, and what it will start, before others when memory runs out."""
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "r+b", buffering=0) as file:
        if int(file.read()) < OOM_SCORE:  # A process that has offered itself more than that stays so.
            file.write(b"%d" % OOM_SCORE)


class OomCounter:
    """Whether the kernel killed something for want of memory in the last second or two."""

    def __init__(self) -> None:
        self._read_at = 0.0
        self._older = self._newer = 0

    def look(self, now: float) -> None:
        """To be called while tasks run, at monotonic `now`; looks at most once a second."""
        if now - self._read_at < _READ_S:
            return
        count = self._read()
        # After a long time without tasks the older reading says nothing about those that run now.
        self._older = self._newer if now - self._read_at < 3 * _READ_S else count
        self._newer = count
        self._read_at = now

    def has_risen(self) -> bool:
        """Since the look before the last: an attempt is known to have ended a while after the kernel killed it."""
        return self._read() > self._older

    def _read(self) -> int:
        """0 where the kernel does not count."""
        try:
            with open("/proc/vmstat", "rb") as file:
                _, _, rest = file.read().partition(b"\noom_kill ")
            return int(rest.split(maxsplit=1)[0]) if rest else 0
        except OSError:
            return 0
