"""Ends the processes of an attempt with TERM and KILL."""

from __future__ import annotations

import math
import signal
import time

from taskd.core.tasks.spec import ErrorInfo, Outcome
from taskd.worker.supervisor.children import KILL_POLL_S, KILL_S_MAX
from taskd.worker.supervisor.shim import apptainer
from taskd.worker.supervisor.shim.attempt_config import AttemptConfig
from taskd.worker.supervisor.shim.copier import Copier
from taskd.worker.supervisor.shim.descendants import Descendants
from taskd.worker.supervisor.shim.ending import AttemptEnding, EndingStage
from taskd.worker.supervisor.shim.process import SupervisorConnection
from taskd.worker.supervisor.shim.termination import Termination


class AttemptTerminator:
    """Sends the signals that `AttemptEnding` decides on, and stops the snapshots first."""

    def __init__(
        self, supervisor: SupervisorConnection, config: AttemptConfig, processes: Descendants, ending: AttemptEnding
    ) -> None:
        self._supervisor = supervisor
        self._config = config
        self._processes = processes
        self._ending = ending
        self._termination: Termination | None = None
        self._copier: Copier | None = None

    @property
    def next_round_at(self) -> float:
        """The monotonic time at which `advance_rounds` is due."""
        return self._termination.due_at if self._termination is not None else math.inf

    def attach_copier(self, copier: Copier) -> None:
        """From now on, TERM waits for a quiet moment, and `copier` is closed when the command ends."""
        self._copier = copier

    def fail(self, error: ErrorInfo, outcome: Outcome | None = None) -> None:
        """End the attempt with this error, unless the attempt already has an error."""
        self._ending.fail(error, outcome)
        self.send_due_signal()

    def send_due_signal(self) -> None:
        """Send TERM or KILL if one is due.

        With `resume`, TERM waits for a quiet moment, in which no save is under way.
        """
        has_program = self._copier is not None and self._processes.are_alive
        number = self._ending.advance(time.monotonic(), is_quiet=not has_program)
        if self._copier is not None and self._ending.stage is EndingStage.STOPPING:
            is_quiet = self._copier.is_quiet_for_stop(self._config.start.term_delay_s)
            number = self._ending.advance(time.monotonic(), is_quiet=is_quiet)
        if number:
            self._terminate_or_kill(number)

    def advance_rounds(self, now: float) -> None:
        """Continue a TERM that is sent in rounds: see termination.py."""
        if self._termination is not None and now >= self._termination.due_at:
            self._termination.advance(now)

    def on_command_exit(self) -> None:
        self._ending.on_exit()
        if self._copier is not None:
            self._copier.close()

    def kill_all(self, processes: Descendants) -> None:
        """Kill processes, and wait up to KILL_S_MAX until they are gone."""
        give_up_at = time.monotonic() + KILL_S_MAX
        while processes.are_alive and time.monotonic() < give_up_at:
            processes.kill()
            self._supervisor.wait(KILL_POLL_S)
            processes.reap()

    def _terminate_or_kill(self, number: int) -> None:
        """Stop making copies, and end the attempt's processes with the signal `number`, which is TERM or KILL."""
        if self._copier is not None:
            self._copier.close()
        if number == signal.SIGKILL:
            self._processes.kill()
        elif self._gets_term_in_rounds():
            self._termination = Termination(hangs_up=self._config.command_line.has_terminal)
            self._termination.begin(time.monotonic())
        else:
            self._processes.terminate()
            if self._config.command_line.has_terminal:
                self._processes.send_signal(signal.SIGHUP)  # An interactive shell ignores TERM.

    def _gets_term_in_rounds(self) -> bool:
        """Whether TERM goes to the main program before its helpers (see termination.py), rather than to all at once."""
        if not self._processes.first_pid:
            return False
        if self._config.start.is_command and not self._config.command_line.is_slurm_job:
            return True
        # The processes of a Slurm job or a function usually get TERM at once. That would take a container's image away
        # from a program that saves.
        return apptainer.runs_container()
