"""Steers which task the OOM killer picks when memory runs out (decision 0119).

The kernel kills the process with the most points: its size, plus 1/1000 of total memory per unit of oom_score_adj. See
proc(5). A task without a reservation gets 1000 units, so it dies before any task with one. Its processes are then
credited for the memory that the task has held steadily, so that only its recent growth counts.
"""

import contextlib
import os
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

from taskd.util.system.memory import bytes_for_tasks

OOM_SCORE_ADJ_MAX = 1000  # equivalent to all of memory


class OomScore:
    """Sets the OOM scores of a shim's processes.

    Create it before the shim drops privileges: the first write sets the minimum to which any user may later lower the
    score. The shim itself gets an ordinary program's score, not the supervisor's.

    Args:
        tasks_group: The cgroup that limits the combined memory of all tasks, if any.
    """

    def __init__(self, tasks_group: Path | None) -> None:
        self._tasks_group = tasks_group
        self._score_fd: int | None = None
        self._default_score = 0
        with contextlib.suppress(OSError):
            self._score_fd = os.open("/proc/self/oom_score_adj", os.O_RDWR | os.O_CLOEXEC)
            self._default_score = max(0, int(os.read(self._score_fd, 16)))
        self._set_shim_score(self._default_score)

    @contextlib.contextmanager
    def for_children(self, *, has_reservation: bool) -> Iterator[None]:
        """Make processes started in this block inherit the task's oom_score_adj.

        A task without a memory reservation gets the maximum, so the OOM killer picks it first. Setting the score after
        the start would miss early children.
        """
        self._set_shim_score(self._default_score if has_reservation else OOM_SCORE_ADJ_MAX)
        try:
            yield
        finally:
            self._set_shim_score(self._default_score)

    def update(self, process_bytes: Mapping[int, int], growth_bytes: int, *, has_reservation: bool) -> None:
        """Adjust each process's score so that the OOM killer ranks it by the task's recent growth, not its size.

        `process_bytes` is keyed by PID. The growth is that of the whole task, because a newly forked helper looks as
        large as its parent. With a reservation, all processes get the default score.
        """
        total_bytes = self._total_memory_bytes()
        for pid, size_bytes in process_bytes.items():
            steady_units = OOM_SCORE_ADJ_MAX * max(0, size_bytes - growth_bytes) // total_bytes
            score = (
                self._default_score if has_reservation else max(self._default_score, OOM_SCORE_ADJ_MAX - steady_units)
            )
            with contextlib.suppress(OSError):  # The process has exited or is not dumpable.
                Path(f"/proc/{pid}/oom_score_adj").write_bytes(b"%d" % score)

    def _total_memory_bytes(self) -> int:
        """Return the total memory, including swap, that oom_score_adj is scaled against.

        The kernel uses whichever limit was reached: the tasks' cgroup limit or the machine's memory. This predicts
        which of the two will be reached first.
        """
        machine_kib = _read_counters(Path("/proc/meminfo"))
        ram_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        if self._tasks_group is not None:
            tasks = _read_counters(self._tasks_group / "memory.stat")
            used_bytes = tasks["anon"] + tasks["shmem"] + tasks["kernel"]
            free_kib = sum(machine_kib[name] for name in ("MemFree", "Active(file)", "Inactive(file)", "SReclaimable"))
            if used_bytes + (free_kib << 10) >= bytes_for_tasks(ram_bytes):
                ram_bytes = bytes_for_tasks(ram_bytes)
        return ram_bytes + (machine_kib["SwapTotal"] << 10)

    def _set_shim_score(self, score: int) -> None:
        if self._score_fd is not None:
            with contextlib.suppress(OSError):
                os.write(self._score_fd, b"%d" % score)


def _read_counters(path: Path) -> Counter[str]:
    """Parse lines such as `anon 4096` or `MemFree: 4 kB`. The result is empty if the file cannot be read."""
    try:
        lines = map(str.split, path.read_bytes().decode().splitlines())
    except OSError:
        return Counter()
    return Counter({name.rstrip(":"): int(number) for name, number, *_ in lines})
