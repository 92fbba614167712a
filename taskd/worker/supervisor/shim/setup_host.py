"""The services that a shim provides to the steps of an attempt's setup."""

import math
import time
from collections.abc import Sequence

from taskd.core.tasks.spec import Outcome
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor import shim_messages as shim_msg
from taskd.worker.supervisor.shim.attempt_config import AttemptConfig
from taskd.worker.supervisor.shim.attempt_output import AttemptWarnings
from taskd.worker.supervisor.shim.descendants import Descendants
from taskd.worker.supervisor.shim.descriptors import AttemptDescriptors
from taskd.worker.supervisor.shim.event_loop import ShimEventLoop
from taskd.worker.supervisor.shim.installer import TOOL_S_MAX, ToolResult, environment_error
from taskd.worker.supervisor.shim.lifecycle import AttemptLifecycle
from taskd.worker.supervisor.shim.periodic_checks import PeriodicChecks
from taskd.worker.supervisor.shim.process import SupervisorConnection
from taskd.worker.supervisor.shim.spawner import ProcessSpawner
from taskd.worker.supervisor.shim.terminator import AttemptTerminator
from taskd.worker.supervisor.shim_messages import out_of_memory

SETUP_POLL_S = 0.1  # Polling interval for the lock of a cache directory.


class ShimSetupHost:
    """Implements `SetupHost`: reports setup progress and runs setup tools."""

    def __init__(
        self,
        supervisor: SupervisorConnection,
        config: AttemptConfig,
        descriptors: AttemptDescriptors,
        lifecycle: AttemptLifecycle,
        terminator: AttemptTerminator,
        warnings: AttemptWarnings,
        checks: PeriodicChecks,
        loop: ShimEventLoop,
        spawner: ProcessSpawner,
    ) -> None:
        self._supervisor = supervisor
        self._config = config
        self._descriptors = descriptors
        self._lifecycle = lifecycle
        self._terminator = terminator
        self._warnings = warnings
        self._checks = checks
        self._loop = loop
        self._spawner = spawner
        self._is_in_setup = False  # True once a setup step has suspended the time limit
        self._tools_deadline = math.inf
        self._unpacked_bytes = 0  # by the current setup step

    def report_step(self, step: shim_msg.SetupStep) -> None:
        """Report a new setup step, and suspend the task's time limit, which does not cover setup."""
        self._unpacked_bytes = 0
        self._is_in_setup = True
        self._lifecycle.suspend_timeout()
        self._supervisor.send(step)

    def on_unpacked(self, size_bytes: int) -> None:
        """Count unpacked bytes. Once per CHECK_S, report the total and raise Interrupted if the attempt must stop."""
        self._unpacked_bytes += size_bytes
        if time.monotonic() >= self._checks.due_at:
            self._supervisor.send(shim_msg.SetupAdvanced(self._unpacked_bytes))
            self._loop.raise_if_stopping()

    def warn(self, text: str) -> None:
        self._warnings.add(text)

    def pause(self) -> None:
        """Wait briefly during setup. Raises Interrupted if the attempt must stop."""
        self._loop.raise_if_stopping(SETUP_POLL_S)

    def close_at_end(self, descriptor: int) -> None:
        self._descriptors.close_at_end(descriptor)

    def run_tool(
        self, argv: Sequence[str], variables: dict[str, str], files: Sequence[int], *, has_limits: bool
    ) -> ToolResult:
        """Run a setup tool, such as uv, and wait for it to exit. Raises Interrupted or NotStarted.

        With `has_limits`, the task's resource limits apply. All tools of an attempt share a time limit of TOOL_S_MAX.
        """
        tool = Descendants()
        cgroup = self._descriptors.cgroup if has_limits else None
        tool.add_first(self._spawner.spawn(msg.CommandLine(tuple(argv), {}), variables, files, cgroup))
        memory_bytes_max = self._config.assignment.memory_bytes if has_limits else None
        self._tools_deadline = min(self._tools_deadline, time.monotonic() + TOOL_S_MAX)
        try:
            while tool.status is None:
                if time.monotonic() > self._tools_deadline:
                    raise environment_error(
                        f"the project's packages were not installed after {TOOL_S_MAX / 3600:g} hours"
                    )
                if memory_bytes_max is not None and tool.exceeds_memory(memory_bytes_max):
                    self._terminator.fail(out_of_memory(memory_bytes_max), Outcome.OOM)
                self.pause()
                tool.reap()
            self._loop.raise_if_stopping()  # The supervisor may have killed the tool along with the cgroup.
        finally:
            self._terminator.kill_all(tool)
        return ToolResult(tool.status, tool.cpu_s)

    def finish(self) -> None:
        """Restart the task's time limit and report the end of the setup, if any step was reported."""
        if self._is_in_setup:
            self._lifecycle.restart_timeout(time.monotonic())
            self._supervisor.send(shim_msg.SetupFinished())
