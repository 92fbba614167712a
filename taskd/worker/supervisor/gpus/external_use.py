"""Identifies processes outside taskd that occupy a GPU.

The supervisor does this itself, because /proc may hide other users' processes from its helper.
"""

import os
from collections.abc import Callable

from msgspec.structs import replace

from taskd.worker.supervisor import process_tree
from taskd.worker.supervisor.messages import FoundGpu, GpuProcess, GpusChecked

IDLE_MIB_MAX = 256  # Terminals and editors hold up to about 100 MiB. The context of a CUDA program usually takes more.
# Display servers and NVIDIA's GPU sharing server. They never exit, and can hold more than IDLE_MIB_MAX.
IGNORED_PROGRAMS = (
    "X",
    "Xorg",
    "Xwayland",
    "cinnamon",
    "gnome-shell",
    "gnome-remote-desktop-daemon",
    "kwin_wayland",
    "kwin_x11",
    "mutter",
    "plasmashell",
    "sway",
    "nvidia-cuda-mps-server",
)
_HOST_PID_NAMESPACE = "pid:[4026531836]"  # PROC_PID_INIT_INO in the kernel


class ExternalUseFilter:
    """Filters successive GPU reports down to external processes."""

    def __init__(self, unkillable: Callable[[], list[int]]) -> None:
        """`unkillable` returns the PIDs of unkillable processes left over from finished tasks."""
        self._unkillable = unkillable
        self._dead_pids: set[int] = set()  # listed in the last report although they had exited

    def filter_report(self, report: GpusChecked) -> GpusChecked:
        """Return `report` with only the processes that occupy a GPU from outside taskd.

        Also records which listed processes have exited. If the next report still lists them, they count as occupants.
        """
        if report.listing is None:
            return report
        listed = report.listing.gpus
        gpus = tuple(replace(gpu, processes=self._occupants(gpu)) for gpu in listed)
        if is_in_host_pid_namespace():
            pids = {process.pid for gpu in listed for process in gpu.processes if process.pid is not None}
            self._dead_pids = {pid for pid in pids if not _pid_exists(pid)}
        return replace(report, listing=replace(report.listing, gpus=gpus))

    def _occupants(self, gpu: FoundGpu) -> tuple[GpuProcess, ...]:
        return tuple(process for process in gpu.processes if self._occupies(gpu, process))

    def _occupies(self, gpu: FoundGpu, process: GpuProcess) -> bool:
        """Whether a process makes its GPU unavailable to tasks.

        Display servers, running tasks, and small processes on a GPU that allows sharing do not. Unkillable leftovers of
        finished tasks do.
        """
        is_small = process.memory_mib is not None and process.memory_mib <= IDLE_MIB_MAX
        is_shareable = is_small and gpu.compute_mode != "Exclusive_Process"
        if is_shareable or process.program in IGNORED_PROGRAMS:
            return False
        if process.pid is None or process.pid in self._dead_pids:  # A dead process's memory can stay allocated.
            return True
        if any(
            process.pid == leftover_pid or process_tree.is_descendant(process.pid, leftover_pid)
            for leftover_pid in self._unkillable()
        ):
            return True
        # Check existence last, so that a task that is exiting right now does not count as external.
        return not process_tree.is_descendant(process.pid, os.getpid()) and _pid_exists(process.pid)


def is_in_host_pid_namespace() -> bool:
    """Whether this process is in the host's PID namespace, so that the driver's PIDs are valid here.

    In a container, the driver lists even the worker's tasks under PIDs that do not exist there.
    """
    try:
        return os.readlink("/proc/self/ns/pid") == _HOST_PID_NAMESPACE
    except OSError:
        return False


def _pid_exists(pid: int) -> bool:
    """Whether a process exists. This also works where /proc hides the processes of other users."""
    try:
        os.kill(pid, 0)  # Signal 0 only checks.
    except PermissionError:
        return True
    except ProcessLookupError:
        return False
    return True
