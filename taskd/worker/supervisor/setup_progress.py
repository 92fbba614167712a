"""The time before a command starts, as the supervisor sees it: what its shim does, and whether that makes progress.

The shim names each step, and may then block. So the supervisor measures from outside, by what the step uses. The worker
decides what follows without progress (worker/state/idle_time.py).
"""

from __future__ import annotations

import contextlib
import resource
from collections.abc import Callable

from taskd.protocol.messages import AttemptProgress
from taskd.util.formats.sizes import format_size
from taskd.worker.supervisor import process_tree
from taskd.worker.supervisor.shim_messages import Activity, SetupStep

REPORT_AFTER_S = 0.5  # A shorter setup is not reported to the worker.
STARTING_S = 3.0  # The same for a process that needs no files. A busy machine can take so long to start it.
REPORT_EVERY_S = 1.0
# The least work that counts as progress. A tool that only waits for a server, and tries again, does less in a minute.
TOOL_CPU_S_MIN = 0.2
TOOL_WRITTEN_BYTES_MIN = 64 << 10
MACHINE_WRITTEN_BYTES_MIN = 16 << 20  # An idle machine writes less in a minute.
STARTING = SetupStep("starting", "enters its directory and looks for its program", "none")


class SetupProgress:
    """The setup of one process, from its assignment to a shim until its command starts. Times are monotonic."""

    def __init__(self, shim_pid: int, now: float) -> None:
        self.unpacked_bytes = 0  # by the current step
        self._shim_pid = shim_pid
        self._step = STARTING
        self._last_measurement = 0.0
        self._activity = 0
        self._report_at = now + STARTING_S

    def begin(self, step: SetupStep, now: float) -> None:
        """The shim has gone on to this step."""
        self.unpacked_bytes = 0
        self._step = step
        self._report_at = min(self._report_at, now + REPORT_AFTER_S)
        self._activity += 1

    def is_due(self, now: float) -> bool:
        """Whether it is time for a report."""
        return now >= self._report_at

    def report(self, now: float) -> AttemptProgress:
        """Return the progress of the current step for the worker, and schedule the next report.

        The activity counter rises if the step has done measurable work, which shows the worker that it is not stuck.
        """
        self._report_at = now + REPORT_EVERY_S
        step = self._step
        measured = _MEASURES[step.activity](self._shim_pid)
        if abs(measured - self._last_measurement) >= 1:
            self._last_measurement = measured
            self._activity += 1
        text = step.text
        if step.activity == "tool":
            text += f": {_tool_cpu_s(self._shim_pid):.1f} s of CPU time"
        elif self.unpacked_bytes:
            text += f": {format_size(self.unpacked_bytes)}"
        return AttemptProgress(None, text, step.phase, self._activity).bounded()


def _tool_cpu_s(shim_pid: int) -> float:
    return sum(map(process_tree.cpu_s, process_tree.descendants(shim_pid)))


def _tool_work(shim_pid: int) -> float:
    """The work that the shim's tool, such as uv, has done so far, in units of the least work that counts as progress.

    Written bytes count as well as CPU time, because a slow download takes hardly any CPU time.
    """
    written_bytes = sum(map(process_tree.written_bytes, process_tree.descendants(shim_pid)))
    return _tool_cpu_s(shim_pid) / TOOL_CPU_S_MIN + written_bytes / TOOL_WRITTEN_BYTES_MIN


def _disk_work(shim_pid: int) -> float:
    """How much the whole machine has written to its disks, in units of MACHINE_WRITTEN_BYTES_MIN.

    This stands in for the progress of a shim that waits for a sync, because such a shim does no measurable work itself.
    """
    with contextlib.suppress(OSError), open("/proc/vmstat", encoding="ascii") as counters:
        for name, value in map(str.split, counters):
            if name == "nr_written":
                return int(value) * resource.getpagesize() / MACHINE_WRITTEN_BYTES_MIN
    return 0.0


# Each measure changes by at least 1 if there is progress.
_MEASURES: dict[Activity, Callable[[int], float]] = {
    "shim": lambda shim_pid: round(100 * process_tree.cpu_s(shim_pid)),
    "tool": _tool_work,
    "disk": _disk_work,
    "none": lambda shim_pid: 0.0,
}
