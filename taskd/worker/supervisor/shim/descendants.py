"""The processes of one attempt, as their shim sees them: all descendants of the shim."""

from __future__ import annotations

import os
import resource
import signal
import time
from collections.abc import Callable

from taskd.util.system import linux
from taskd.worker.supervisor import process_tree


class Descendants:
    """The first process of an attempt, and all processes that it starts. Empty until `add_first` is called."""

    def __init__(self) -> None:
        self.first_pid = 0
        self.status: int | None = None  # the exit code of the first process, or its negative signal number
        self.ended_utc = 0.0  # when the first process ended
        self.are_alive = False  # whether any process is left
        self.cpu_s = 0.0  # the CPU time of all processes that have ended
        self.resident_peak_bytes = 0  # of the largest process that has ended. 0: unknown
        self.checked_peak_bytes = 0  # the most that `exceed` has measured
        self.on_child_ended: Callable[[int, int], None] = lambda pid, status: None  # `status` has the form above

    def add_first(self, pid: int) -> None:
        """Record the first process, which has just been started."""
        self.first_pid = pid
        self.are_alive = True

    def reap(self) -> None:
        """Collect the children that have ended, without waiting. Orphans are our children too."""
        while self.are_alive:
            try:
                pid, status, usage = os.wait4(-1, os.WNOHANG)
            except ChildProcessError:
                self.are_alive = False
                return
            if pid == 0:
                return
            if os.WIFSTOPPED(status):
                linux.stop_tracing(pid, status)
                continue
            self._add_usage(usage)
            self.on_child_ended(pid, os.waitstatus_to_exitcode(status))
            if pid == self.first_pid and self.status is None:
                self.status = os.waitstatus_to_exitcode(status)
                self.ended_utc = time.time()

    def terminate(self) -> None:
        """Send TERM to all processes, and also CONT, because a stopped process would not handle TERM."""
        pids = process_tree.descendants()
        process_tree.signal_groups(pids, signal.SIGTERM)
        process_tree.signal_groups(pids, signal.SIGCONT)

    def kill(self) -> None:
        """Send KILL to all processes. A process that has just made a new process group can be missed, so repeat the
        call until no process is alive."""
        process_tree.signal_groups(process_tree.descendants(), signal.SIGKILL)

    def send_signal(self, number: int) -> None:
        """Send a signal to all processes."""
        process_tree.signal_groups(process_tree.descendants(), number)

    def names(self) -> list[str]:
        """The names of the remaining processes."""
        return [name for pid in process_tree.descendants() if (name := process_tree.name_of(pid))]

    def exceed(self, memory_bytes: int) -> bool:
        """Whether the processes together use more than `memory_bytes`."""
        pids = process_tree.descendants()
        if sum(process_tree.memory_of(pid).own_bytes for pid in pids) <= memory_bytes:
            return False  # The exact figure takes 10 ms for each GiB, and can only be smaller.
        used_bytes = process_tree.used_bytes(pids)
        if used_bytes > memory_bytes:  # A process that ends during the count shifts its share to the others.
            used_bytes = min(used_bytes, process_tree.used_bytes(process_tree.descendants()))
        self.checked_peak_bytes = max(self.checked_peak_bytes, used_bytes)
        return used_bytes > memory_bytes

    def _add_usage(self, usage: resource.struct_rusage) -> None:
        self.cpu_s += usage.ru_utime + usage.ru_stime
        # A process inherits the memory peak of its parent. So only a peak above the shim's own belongs to the task.
        if usage.ru_maxrss > resource.getrusage(resource.RUSAGE_SELF).ru_maxrss:
            self.resident_peak_bytes = max(self.resident_peak_bytes, usage.ru_maxrss * 1024)
