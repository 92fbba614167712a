"""The shim's once-a-second work: heartbeats, progress reports and limit enforcement."""

import contextlib
import time

from taskd.worker.supervisor import shim_messages as shim_msg
from taskd.worker.supervisor.shim.attempt_config import AttemptConfig
from taskd.worker.supervisor.shim.attempt_output import AttemptOutput
from taskd.worker.supervisor.shim.descendants import Descendants
from taskd.worker.supervisor.shim.memory_monitor import MemoryMonitor
from taskd.worker.supervisor.shim.process import SupervisorConnection
from taskd.worker.supervisor.shim.snapshots import AttemptSnapshots

CHECK_S = 1.0  # Interval between checks of progress and memory.
HEARTBEAT_S = 3.0  # Interval between ShimAlive messages.


class PeriodicChecks:
    """The shim's periodic work. The event loop calls `run` at the monotonic time `due_at`."""

    def __init__(
        self,
        supervisor: SupervisorConnection,
        config: AttemptConfig,
        processes: Descendants,
        output: AttemptOutput,
        memory: MemoryMonitor,
        snapshots: AttemptSnapshots,
    ) -> None:
        self._supervisor = supervisor
        self._config = config
        self._processes = processes
        self._output = output
        self._memory = memory
        self._snapshots = snapshots
        self.due_at = time.monotonic() + CHECK_S
        self._next_heartbeat_at = time.monotonic() + HEARTBEAT_S
        self._needs_autogroup = config.environment.settings.nice != 0

    def run(self, now: float) -> None:
        self._send_heartbeat_if_due(now)
        self._snapshots.monitor()
        self._report_progress_and_apply_limits()
        self.due_at = time.monotonic() + CHECK_S

    def _send_heartbeat_if_due(self, now: float) -> None:
        if now >= self._next_heartbeat_at and self._supervisor.is_writable:
            self._next_heartbeat_at = now + HEARTBEAT_S
            self._supervisor.send(shim_msg.ShimAlive())

    def _report_progress_and_apply_limits(self) -> None:
        """Report a running command's progress, enforce its memory limit, and apply `nice` if that is pending."""
        if not self._processes.are_alive:
            return
        # Never block the command on a supervisor that is not reading.
        if self._config.start.is_command and self._supervisor.is_writable:
            self._report_progress()
        if self._config.assignment.memory_bytes is not None:
            self._memory.enforce_limit(self._config.assignment.memory_bytes)
        if self._needs_autogroup:
            self._set_autogroup()

    def _report_progress(self) -> None:
        if progress := self._config.directory.read_progress():
            self._supervisor.send(shim_msg.ProgressRead(progress.fraction, progress.text))
        if self._output.read_metrics(is_final=False):
            self._supervisor.send(shim_msg.MetricsRead(self._output.metrics))

    def _set_autogroup(self) -> None:
        """Apply the worker's `nice` setting to the command's whole session: see "autogroup" in sched(7).

        Without cgroups, the kernel shares CPU time between sessions, and `nice` applies only within a session.
        """
        with contextlib.suppress(OSError):  # The kernel allows ten such changes a second. The next check tries again.
            with open(f"/proc/{self._processes.first_pid}/autogroup", "w") as file:
                file.write(str(self._config.environment.settings.nice))
            self._needs_autogroup = False
