"""The I/O-free state machine that decides which signal an attempt gets when, and what its outcome is.

    RUNNING -> STOPPING -> TERMINATED -> KILLED

A cancel, a stop or the timeout moves it to STOPPING, which lasts only while the program appears to be saving. Any stage
can go straight to KILLED. The stage no longer changes once the command has exited. All times are monotonic.
"""

import math
import signal
from enum import Enum

from taskd.core.tasks.spec import ErrorInfo, Outcome, Report
from taskd.worker.supervisor.machine_check import MACHINE_ERROR

LEFTOVERS_S = 2.0  # Time to wait for processes that a command leaves behind, such as `tee` after `exec > >(tee log)`.


class Interrupted(Exception):
    """The attempt was stopped before its command started, or its supervisor is gone."""


class LifecycleStage(Enum):
    """How far stopping a command has progressed."""

    RUNNING = "running"
    STOPPING = "stopping"
    TERMINATED = "terminated"
    KILLED = "killed"


_SIGNALS = {LifecycleStage.TERMINATED: signal.SIGTERM, LifecycleStage.KILLED: signal.SIGKILL}


class AttemptLifecycle:
    """Decides when to signal a command. The shim reports events and sends the signals that `advance` returns.

    Args:
        timeout_s: The time limit, or 0 for none.
        grace_s: The delay from SIGTERM to SIGKILL after a timeout. After a cancel or stop, the worker decides when to
            kill.
        term_delay_s: How long SIGTERM may wait for the program to finish saving.
    """

    def __init__(self, now: float, timeout_s: float, grace_s: float, term_delay_s: float = 0.0) -> None:
        self.stage = LifecycleStage.RUNNING
        self.error: ErrorInfo | None = None
        self.must_stop_now = False  # The grace period has expired, or the supervisor is gone.
        self.leftovers_spared_until = -math.inf
        self._timeout_s = timeout_s or math.inf
        self._grace_s = grace_s
        self._term_delay_s = term_delay_s
        self._timeout_at = now + self._timeout_s
        self._term_at = math.inf
        self._kill_at = math.inf
        self._has_timed_out = False
        self._has_exited = False
        self._outcome: Outcome | None = None  # overrides the outcome that follows from the exit code

    @property
    def last_signal(self) -> int:
        """The last signal sent to stop the command, or 0."""
        return _SIGNALS.get(self.stage, 0)

    @property
    def due_at(self) -> float:
        """The deadline for the next call to `advance`."""
        return min(self._timeout_at, self._term_at, self._kill_at)

    # -- Events --------------------------------------------------------------------------------------------------------

    def suspend_timeout(self) -> None:
        self._timeout_at = math.inf

    def restart_timeout(self, now: float) -> None:
        self._timeout_at = now + self._timeout_s

    def stop(self, now: float) -> None:
        """Start a graceful stop. SIGTERM is due once the program stops saving, or after `term_delay_s` at the
        latest.
        """
        if self.stage is LifecycleStage.RUNNING and not self._has_exited:
            self.stage = LifecycleStage.STOPPING
            self._term_at = now + self._term_delay_s

    def spare_leftovers(self, until: float) -> None:
        """Postpone `leftovers_deadline` to at least `until`."""
        self.leftovers_spared_until = max(self.leftovers_spared_until, until)

    def force_stop(self) -> None:
        """Kill the command immediately, and stop waiting for anything."""
        self.must_stop_now = True

    def fail(self, error: ErrorInfo, outcome: Outcome | None = None) -> None:
        """Record an error, so that `advance` kills the command. An earlier error or outcome takes precedence."""
        self.error = self.error or error
        self._outcome = self._outcome or outcome

    def abort(self, error: ErrorInfo, outcome: Outcome) -> None:
        """Record why the shim cannot continue. Unlike `fail`, this replaces an earlier error and outcome."""
        self.error = error
        self._outcome = outcome

    def on_exit(self) -> None:
        """Record that the command has exited, which cancels its timeout and any pending SIGTERM.

        The attempt's other processes may still be running.
        """
        if self._has_exited:
            return
        self._has_exited = True
        # The supervisor expects the delivery to start by then, regardless of sessions and leftover processes.
        self._kill_at = min(self._kill_at, self._timeout_at + self._grace_s + LEFTOVERS_S)
        self._timeout_at = math.inf
        self._term_at = math.inf

    def advance(self, now: float, *, is_quiet: bool = True) -> int:
        """Return the signal to send to the command now, or 0. Each signal is returned at most once.

        `is_quiet` is false while the program appears to be saving its state, which delays SIGTERM.
        """
        if now >= self._timeout_at:
            self._timeout_at = math.inf
            self._has_timed_out = True
            self.stop(now)
            if self.last_signal:
                self._start_timeout_grace(now)
        if now >= self._kill_at:
            self._kill_at = math.inf
            self.must_stop_now = True
        if self._has_exited or self.stage is LifecycleStage.KILLED:
            return 0
        if self.must_stop_now or self.error is not None:
            return self._enter_stage(LifecycleStage.KILLED, now)
        if self.stage is LifecycleStage.STOPPING and (is_quiet or now >= self._term_at):
            return self._enter_stage(LifecycleStage.TERMINATED, now)
        return 0

    def _enter_stage(self, stage: LifecycleStage, now: float) -> int:
        """Enter a stage, and return the signal to send for it. After a timeout, this signal starts the grace period."""
        if self.stage is LifecycleStage.STOPPING and self._has_timed_out:
            self._start_timeout_grace(now)
        self.stage = stage
        self._term_at = math.inf
        return self.last_signal

    def _start_timeout_grace(self, now: float) -> None:
        """Mark the attempt as timed out unless it has an outcome, and schedule SIGKILL after the grace period."""
        self._outcome = self._outcome or Outcome.TIMEOUT
        self._kill_at = now + self._grace_s

    # -- After the exit ------------------------------------------------------------------------------------------------

    def leftovers_deadline(self, now: float) -> float:
        """Return when to kill the processes that are still running after the command's main process has exited.

        After SIGTERM they get the whole grace period, because a shell dies immediately while its program saves a
        checkpoint.
        """
        if self.stage is LifecycleStage.KILLED:
            return now
        wait_s = max(LEFTOVERS_S, self._grace_s) if self.stage is LifecycleStage.TERMINATED else LEFTOVERS_S
        return min(max(now + wait_s, self.leftovers_spared_until), self._kill_at)

    def outcome(self, report: Report) -> Outcome:
        """Return the attempt's outcome, given its report."""
        if self._outcome is not None:
            return self._outcome
        if report.signal:
            return Outcome.SIGNAL
        if report.exit_code:
            return Outcome.EXIT_NONZERO
        if report.error is not None:
            return Outcome.LOST if report.error.type == MACHINE_ERROR else Outcome.EXCEPTION
        # A command that saves its state on SIGTERM and exits with 0 has not completed its work.
        return Outcome.PREEMPTED if self.last_signal else Outcome.OK
