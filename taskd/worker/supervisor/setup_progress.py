"""The supervisor's view of a command's setup: which step its shim is in, and whether it is making progress.

The shim announces each step and may then block, so the supervisor measures progress externally from the step's resource
usage. The worker decides what to do about a stall (worker/state/idle_time.py).
"""

import contextlib
import resource
from collections.abc import Callable

from taskd.protocol.messages import AttemptProgress
from taskd.util.formats.sizes import format_size
from taskd.worker.supervisor import process_tree
from taskd.worker.supervisor.shim_messages import Activity, SetupStep

REPORT_AFTER_S = 0.5  # A shorter setup is not reported to the worker.
STARTING_REPORT_AFTER_S = 3.0  # For a process that needs no files. A busy machine can take this long to start it.
REPORT_INTERVAL_S = 1.0
# The minimum work that counts as progress. A tool that only retries an unresponsive server does less in a minute.
TOOL_CPU_S_MIN = 0.2
TOOL_WRITTEN_BYTES_MIN = 64 << 10
MACHINE_WRITTEN_BYTES_MIN = 16 << 20  # An idle machine writes less in a minute.
STARTING_STEP = SetupStep("starting", "enters its directory and looks for its program", "none")


class SetupProgress:
    """The setup of one process, from its assignment to a shim until its command starts. Times are monotonic."""

    def __init__(self, shim_pid: int, now: float) -> None:
        self.unpacked_bytes = 0  # by the current step
        self._shim_pid = shim_pid
        self._step = STARTING_STEP
        self._last_measurement = 0.0
        self._activity = 0
        self._report_at = now + STARTING_REPORT_AFTER_S

    def start_step(self, step: SetupStep, now: float) -> None:
        """Record that setup has moved on to `step`, and schedule a progress report."""
        self.unpacked_bytes = 0
        self._step = step
        self._report_at = min(self._report_at, now + REPORT_AFTER_S)
        self._activity += 1

    def is_report_due(self, now: float) -> bool:
        return now >= self._report_at

    def build_report(self, now: float) -> AttemptProgress:
        """Return the current step's progress for the worker, and schedule the next report.

        The activity counter increases if the step has done measurable work, which shows the worker that it is not
        stuck.
        """
        self._report_at = now + REPORT_INTERVAL_S
        step = self._step
        measured = _MEASURES[step.activity](self._shim_pid)
        if abs(measured - self._last_measurement) >= 1:
            self._last_measurement = measured
            self._activity += 1
        text = step.text
        if self.unpacked_bytes:
            text += f": {format_size(self.unpacked_bytes)}"
        return AttemptProgress(None, text, step.phase, self._activity).bounded()


def _tool_work(shim_pid: int) -> float:
    """Return the work done so far by the shim's tool, such as uv, in units of the minimum that counts as progress.

    Bytes written count as well as CPU time, because a slow download uses hardly any CPU.
    """
    pids = list(process_tree.descendants(shim_pid))
    cpu_s = sum(map(process_tree.cpu_s, pids))
    written_bytes = sum(map(process_tree.written_bytes, pids))
    return cpu_s / TOOL_CPU_S_MIN + written_bytes / TOOL_WRITTEN_BYTES_MIN


def _disk_work(shim_pid: int) -> float:
    """Return the machine's total disk writes, in units of MACHINE_WRITTEN_BYTES_MIN.

    This is a proxy for the progress of a shim that is blocked in a sync and so does no measurable work itself.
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
