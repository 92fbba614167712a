"""Tracks an attempt's processes, which are all the descendants of its shim."""

import os
import resource
import signal
import time
from collections.abc import Callable

from taskd.util.system import linux
from taskd.worker.supervisor import process_tree


class Descendants:
    """An attempt's first process and everything it starts. Empty until `add_first` is called."""

    def __init__(self) -> None:
        self.first_pid = 0
        self.status: int | None = None  # the first process's exit code, or negated signal number
        self.exited_utc = 0.0  # when the first process exited
        self.are_alive = False  # whether any process is left
        self.cpu_s = 0.0  # total CPU time of the exited processes
        self.resident_peak_bytes = 0  # of the largest exited process; 0 if unknown
        self.checked_peak_bytes = 0  # the highest usage measured by `exceeds_memory`
        self.on_child_exited: Callable[[int, int], None] = lambda pid, status: None  # `status` is as above

    def add_first(self, pid: int) -> None:
        """Record the first process, which has just been started."""
        self.first_pid = pid
        self.are_alive = True

    def reap(self) -> None:
        """Reap exited children, including adopted orphans, without blocking."""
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
            self.on_child_exited(pid, os.waitstatus_to_exitcode(status))
            if pid == self.first_pid and self.status is None:
                self.status = os.waitstatus_to_exitcode(status)
                self.exited_utc = time.time()

    def terminate(self) -> None:
        """Send SIGTERM to all processes, followed by SIGCONT because a stopped process would not handle it."""
        pids = process_tree.descendants()
        process_tree.signal_groups(pids, signal.SIGTERM)
        process_tree.signal_groups(pids, signal.SIGCONT)

    def kill(self) -> None:
        """Send SIGKILL to all processes.

        A process that just created a new process group can be missed, so repeat the call until none is alive.
        """
        process_tree.signal_groups(process_tree.descendants(), signal.SIGKILL)

    def send_signal(self, signal_number: int) -> None:
        process_tree.signal_groups(process_tree.descendants(), signal_number)

    def names(self) -> list[str]:
        """Return the names of the remaining processes."""
        return [name for pid in process_tree.descendants() if (name := process_tree.read_name(pid))]

    def exceeds_memory(self, memory_bytes: int) -> bool:
        """Whether the processes together use more than `memory_bytes`."""
        pids = process_tree.descendants()
        if sum(process_tree.read_memory_usage(pid).non_file_bytes for pid in pids) <= memory_bytes:
            return False  # The exact figure takes 10 ms per GiB, and can only be smaller.
        used_bytes = process_tree.used_bytes(pids)
        if used_bytes > memory_bytes:  # A process that exits mid-count shifts its share to the others.
            used_bytes = min(used_bytes, process_tree.used_bytes(process_tree.descendants()))
        self.checked_peak_bytes = max(self.checked_peak_bytes, used_bytes)
        return used_bytes > memory_bytes

    def _add_usage(self, usage: resource.struct_rusage) -> None:
        self.cpu_s += usage.ru_utime + usage.ru_stime
        # A process inherits its parent's memory peak, so only a peak above the shim's belongs to the task.
        if usage.ru_maxrss > resource.getrusage(resource.RUSAGE_SELF).ru_maxrss:
            self.resident_peak_bytes = max(self.resident_peak_bytes, usage.ru_maxrss * 1024)
