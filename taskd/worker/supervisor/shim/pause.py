"""Briefly pauses all of an attempt's processes, so that its files stop changing.

If the shim dies during a pause, the supervisor kills the processes, as it does whenever a shim dies.
"""

import contextlib
import math
import os
import signal
import threading
import time
from collections.abc import Iterator
from typing import Protocol

from taskd.errors import TaskdError
from taskd.worker.supervisor import process_tree

PAUSE_S_MAX = 58.0  # `unpause_if_overdue` is called once a second, so no pause lasts a minute.
STOPPING_S_MAX = 10.0  # A process blocked on disk I/O stops only afterward, while the others are already paused.
POLL_S = 0.001
# Open MPI's mpirun prints a line for each SIGCONT and forwards it to the ranks. It only relays their output and does
# not see them stop, so it is left running.
_NEVER_STOPPED = frozenset({"orterun", "prterun", "prte"})
# These notice a child's SIGSTOP even after its SIGCONT. `script` then stops itself forever, and `gdb -batch` moves on
# to its next command and kills the program.
_BROKEN_BY_STOP = frozenset({"script", "gdb", "cuda-gdb"})


class Freezer(Protocol):
    """A mechanism for pausing processes. Methods raise OSError or TaskdError."""

    def advance(self) -> bool:
        """Take the next step toward pausing. Return True if all processes were already paused."""

    def release(self) -> None:
        """Resume the processes."""


class CgroupFreezer:
    """The cgroup v2 freezer, which processes cannot observe.

    Args:
        control: An open `cgroup.freeze` of the cgroup at `path`.
    """

    def __init__(self, control: int, path: str) -> None:
        self._control = control
        self._events = f"{path}/cgroup.events"

    def advance(self) -> bool:
        """Return True if the group is frozen. Otherwise ask the kernel to freeze it, and return False."""
        with open(self._events, "rb") as events:
            if b"frozen 1" in events.read():
                return True
        os.pwrite(self._control, b"1", 0)
        return False

    def release(self) -> None:
        os.pwrite(self._control, b"0", 0)


class SignalFreezer:
    """Pauses the descendants of this process with SIGSTOP.

    A shell with job control moves on to its next command when it sees a child stop, so a process is stopped only once
    its parent is. A process that was already stopped remains stopped afterward.
    """

    def __init__(self) -> None:
        self._signalled: dict[int, None] = {}  # parents first
        self._previously_stopped: list[int] = []

    def advance(self) -> bool:
        """Send SIGSTOP to the next level of the process tree. Return True once all processes are confirmed stopped.

        Raises TaskdError if the task runs a program that SIGSTOP would break.
        """
        for program in map(process_tree.read_program_name, process_tree.descendants()):
            if program in _BROKEN_BY_STOP:
                raise TaskdError(f"`{program}` cannot be paused on this worker: run your command without `{program}`")
        stopped = [os.getpid()]
        has_running = False
        for parent in stopped:  # The loop also visits the items that it appends.
            for pid in process_tree.children(parent):
                if process_tree.is_stopped(pid) or process_tree.read_program_name(pid) in _NEVER_STOPPED:
                    stopped.append(pid)
                    continue
                has_running = True
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGSTOP)
                    self._signalled[pid] = None
        # A process that exits during a scan has its children reparented to us, so a second scan is needed to find them.
        is_complete = not has_running and set(stopped) <= set(self._previously_stopped)
        self._previously_stopped = stopped
        return is_complete

    def release(self) -> None:
        """Send SIGCONT to the processes that `advance` stopped, children first."""
        self._previously_stopped = []
        while self._signalled:
            pid, _ = self._signalled.popitem()
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGCONT)


class PauseController:
    """Pauses and resumes one attempt. One thread pauses it, and another may unpause it early."""

    def __init__(self, freezer: Freezer) -> None:
        """Start unpaused. `total_s` accumulates the time spent paused."""
        self.total_s = 0.0
        self.cpu_s = 0.0  # CPU time used by the pausing thread during pauses
        self._freezer = freezer
        self._lock = threading.RLock()
        self._paused_at = math.inf  # monotonic; infinite while the processes run
        self._interruption_reason = ""
        self._is_forbidden = False

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Pause all processes during the block. Raises TaskdError unless they stay paused throughout, or OSError."""
        paused_at = self._paused_at = time.monotonic()
        cpu_before_s = time.thread_time()
        try:
            while not self._advance_freezer():
                if time.monotonic() > paused_at + STOPPING_S_MAX:
                    raise TaskdError(f"the task's processes could not be paused within {STOPPING_S_MAX:g} s")
                time.sleep(POLL_S)
            yield
            if not self._advance_freezer():
                raise TaskdError("one of the task's processes kept running during the pause")
        finally:
            self.unpause("")
            self.cpu_s += time.thread_time() - cpu_before_s
            self._interruption_reason = ""

    def check(self) -> None:
        """Raise TaskdError if the current pause was cut short."""
        self.unpause_if_overdue()
        if self._interruption_reason:
            raise TaskdError(self._interruption_reason)

    def unpause_if_overdue(self) -> None:
        if time.monotonic() > self._paused_at + PAUSE_S_MAX:
            self.unpause("the task's open or recently changed files cannot be read within a one-minute pause")

    def unpause(self, reason: str) -> None:
        """Resume the processes if they are paused.

        A non-empty `reason` makes the `paused` block fail, because the files may have changed while it read them.
        """
        with self._lock:
            if self._paused_at < math.inf:
                self.total_s += time.monotonic() - self._paused_at
                self._paused_at = math.inf
                self._interruption_reason = reason
                with contextlib.suppress(OSError):  # The group is gone.
                    self._freezer.release()

    @contextlib.contextmanager
    def suppressed(self) -> Iterator[None]:
        """Unpause, and prevent new pauses during the block, because starting a frozen process would block."""
        with self._lock:
            self.unpause("`taskd exec` entered the task")
            yield

    def forbid(self) -> None:
        """Unpause, and make all later pauses fail."""
        self._is_forbidden = True
        self.unpause("the attempt is stopping")

    def _advance_freezer(self) -> bool:
        """Continue pausing the processes, and return whether all are paused.

        Raises TaskdError if the pause was ended early or the attempt is stopping.
        """
        with self._lock:
            if self._interruption_reason or self._is_forbidden:
                raise TaskdError(self._interruption_reason or "the attempt is stopping")
            return self._freezer.advance()
