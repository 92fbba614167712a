"""Stops an attempt's processes with SIGTERM and SIGKILL."""

import math
import signal
import time

from taskd.core.tasks.spec import ErrorInfo, Outcome
from taskd.worker.supervisor.children import KILL_POLL_S, KILL_S_MAX
from taskd.worker.supervisor.shim import apptainer
from taskd.worker.supervisor.shim.attempt_config import AttemptConfig
from taskd.worker.supervisor.shim.descendants import Descendants
from taskd.worker.supervisor.shim.lifecycle import AttemptLifecycle, LifecycleStage
from taskd.worker.supervisor.shim.process import SupervisorConnection
from taskd.worker.supervisor.shim.snapshotter import Snapshotter
from taskd.worker.supervisor.shim.termination import StagedTermination


class AttemptTerminator:
    """Sends the signals that `AttemptLifecycle` decides on, stopping snapshots first."""

    def __init__(
        self,
        supervisor: SupervisorConnection,
        config: AttemptConfig,
        processes: Descendants,
        lifecycle: AttemptLifecycle,
    ) -> None:
        self._supervisor = supervisor
        self._config = config
        self._processes = processes
        self._lifecycle = lifecycle
        self._termination: StagedTermination | None = None
        self._snapshotter: Snapshotter | None = None

    @property
    def next_round_at(self) -> float:
        """The monotonic time at which `advance_rounds` is due."""
        return self._termination.due_at if self._termination is not None else math.inf

    def attach_snapshotter(self, snapshotter: Snapshotter) -> None:
        """Make SIGTERM wait until the program is not saving, and close `snapshotter` when the command exits."""
        self._snapshotter = snapshotter

    def fail(self, error: ErrorInfo, outcome: Outcome | None = None) -> None:
        """Kill the attempt and record `error`, unless it already has an error."""
        self._lifecycle.fail(error, outcome)
        self.send_due_signal()

    def send_due_signal(self) -> None:
        """Send SIGTERM or SIGKILL if one is due. With `resume`, SIGTERM waits until no save is in progress."""
        has_program = self._snapshotter is not None and self._processes.are_alive
        signal_number = self._lifecycle.advance(time.monotonic(), is_quiet=not has_program)
        if self._snapshotter is not None and self._lifecycle.stage is LifecycleStage.STOPPING:
            is_quiet = self._snapshotter.is_quiet_for_stop(self._config.start.term_delay_s)
            signal_number = self._lifecycle.advance(time.monotonic(), is_quiet=is_quiet)
        if signal_number:
            self._terminate_or_kill(signal_number)

    def advance_rounds(self, now: float) -> None:
        """Continue a staged SIGTERM if its next round is due: see termination.py."""
        if self._termination is not None and now >= self._termination.due_at:
            self._termination.advance(now)

    def on_command_exit(self) -> None:
        self._lifecycle.on_exit()
        if self._snapshotter is not None:
            self._snapshotter.close()

    def terminate_leftovers(self) -> None:
        """Send SIGTERM to the processes that outlived the main one, unless the attempt was already signaled.

        It is staged only during a grace period. Otherwise the later rounds would come too late.
        """
        if not self._processes.are_alive or self._lifecycle.last_signal:
            return
        if time.monotonic() < self._lifecycle.leftovers_spared_until:
            self._start_staged_termination()
        else:
            self._processes.terminate()

    def kill_all(self, processes: Descendants) -> None:
        """Kill `processes`, and wait up to KILL_S_MAX for them to exit."""
        deadline = time.monotonic() + KILL_S_MAX
        while processes.are_alive and time.monotonic() < deadline:
            processes.kill()
            self._supervisor.wait(KILL_POLL_S)
            processes.reap()

    def _terminate_or_kill(self, signal_number: int) -> None:
        """Stop taking snapshots, and send SIGTERM or SIGKILL to the attempt's processes."""
        if self._snapshotter is not None:
            self._snapshotter.close()
        if signal_number == signal.SIGKILL:
            self._processes.kill()
        elif self._uses_staged_termination():
            self._start_staged_termination()
        else:
            self._processes.terminate()
            if self._config.command_line.has_terminal:
                self._processes.send_signal(signal.SIGHUP)  # Interactive shells ignore SIGTERM.

    def _start_staged_termination(self) -> None:
        self._termination = StagedTermination(should_hang_up=self._config.command_line.has_terminal)
        self._termination.start(time.monotonic())

    def _uses_staged_termination(self) -> bool:
        """Whether SIGTERM goes to the main program before its helpers (termination.py), rather than to all together."""
        if not self._processes.first_pid:
            return False
        if self._config.start.is_command and not self._config.command_line.is_slurm_job:
            return True
        # The processes of a Slurm job or function normally all get SIGTERM together, but that would take a container's
        # image away from a program that is saving.
        return apptainer.has_running_container()
