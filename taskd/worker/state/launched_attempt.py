"""The worker's record of an attempt that it has passed to a runner.

A phase is work that the worker does for an attempt while the task's code is not running, such as downloading inputs
(setup) or uploading results (delivery).
"""

import math

from msgspec import Struct
from msgspec.structs import replace

from taskd.core.tasks.spec import (
    LATE_SUCCESS,
    ErrorInfo,
    Outcome,
    Report,
    TaskSpec,
    decode_report,
    encode,
    error_info,
    is_lost_with_shared_process,
)
from taskd.errors import INVALID_RESPONSE_TYPE, NO_RESPONSE_TYPE
from taskd.protocol.messages import AttemptEnded, AttemptProgress, Phase, SnapshotStatus
from taskd.util.formats.limits import BUILT_IN_TYPES
from taskd.worker.state.run_queue import Allocation


class LaunchedAttempt(Struct, eq=False):
    """An attempt that has been passed to a runner and has not finished."""

    spec: TaskSpec
    allocation: Allocation
    launched_at: float  # when the attempt was passed to the runner
    default_timeout_s: float = 0.0  # used if the task sets no timeout; nonzero only for HTTP calls
    declared_retries: int = 0  # of its service or handler at the launch, if the task inherits them
    started_utc: float = 0.0
    started_awake_at: float = 0.0  # the start time on the Node.awake clock
    terminated_at: float = math.inf  # monotonic; when SIGTERM was first sent
    progress: AttemptProgress | None = None
    snapshots: SnapshotStatus | None = None
    memory_bytes: int = 0
    advanced_at: float = 0.0  # monotonic; when its phase or its activity last changed
    has_advanced: bool = True  # since the last idle check (idle_time.py)
    stalled_progress: AttemptProgress | None = None  # its progress when it was killed for stalling
    # The outcome to report if we stop the attempt. Runners report OK only if it finished before the signal.
    outcome_override: Outcome | None = None
    is_requeued: bool = False  # The leader requested another attempt, so it gets one even after a timeout.

    @property
    def phase(self) -> Phase:
        """The current setup or delivery phase, or "" while the task's code runs."""
        if self.progress is not None:
            return self.progress.phase
        return "" if self.started_utc else "starting"

    @property
    def timeout_s(self) -> float:
        """The attempt's time limit, or 0 for none."""
        return self.spec.call_timeout_s(self.default_timeout_s)

    @property
    def may_be_queued(self) -> bool:
        """Whether this may be a call that is queued behind others in a handler process."""
        return not self.started_utc and self.spec.type not in BUILT_IN_TYPES

    @property
    def is_in_setup(self) -> bool:
        """Whether the runner has reported a setup phase, during which the time limit does not apply."""
        return self.progress is not None and self.progress.is_setup

    @property
    def is_delivering(self) -> bool:
        """Whether the command has exited and its result files are being uploaded."""
        return self.progress is not None and self.progress.is_delivery

    @property
    def is_adoptable(self) -> bool:
        """Whether a leader that declared this attempt lost may adopt it and let it continue.

        Only commands qualify, and only before SIGTERM is sent, because their exit would then look like a failure.
        """
        return self.spec.type == "command" and self.terminated_at == math.inf

    @property
    def idle_s(self) -> int:
        return self.progress.idle_s if self.progress is not None else 0

    def ran_s(self, awake_now: float) -> float | None:
        """Return the runtime so far, excluding suspends, or None if the attempt has not started or has exited."""
        if not self.started_utc or self.is_delivering:
            return None
        return max(0.0, awake_now - self.started_awake_at)

    def stop_grace_s(self, worker_grace_s: float) -> float:
        """Return the delay between SIGTERM and SIGKILL when the worker shuts down with `worker_grace_s`.

        A `resume` task gets at least its own grace period so that it can save its state.
        """
        return max(worker_grace_s, self.spec.grace_s) if self.spec.resumes else worker_grace_s

    def update_progress(self, progress: AttemptProgress, now: float) -> bool:
        """Record progress reported by the runner, and return whether it changed.

        Only a new phase or activity value counts as advancing for stall detection.
        """
        previous = self.progress
        if previous is None or (previous.phase, previous.activity) != (progress.phase, progress.activity):
            self.advanced_at = now
            self.has_advanced = True
        else:
            progress = replace(progress, idle_s=previous.idle_s)
        self.progress = progress
        return progress != previous

    def outcome_for_leader(self, finished: AttemptEnded) -> AttemptEnded:
        """Translate the runner's outcome into the one to report to the leader.

        They differ if this worker stopped the attempt: the outcome is then the cause (timeout, preemption or stalled
        setup) rather than the signal.
        """
        if finished.outcome == Outcome.OK or (finished.outcome == Outcome.TIMEOUT and not self.is_requeued):
            return finished
        if (
            self.outcome_override is Outcome.TIMEOUT
            and not self.is_requeued
            and is_lost_with_shared_process(finished.report)
        ):
            return finished  # Another call may have used up its time.
        if self.outcome_override is not None:
            # An HTTP call that succeeded despite being stopped counts as a success; otherwise a retry would repeat the
            # work. This does not apply after a cancel (no override), because a success would start dependents.
            runner_report = decode_report(finished.report)
            if runner_report.error is not None and runner_report.error.type == LATE_SUCCESS:
                success = replace(
                    runner_report, error=None, warnings=(*runner_report.warnings, runner_report.error.message)
                )
                return replace(finished, outcome=Outcome.OK, report=encode(success))
            if runner_report.is_final and runner_report.error and runner_report.error.type == INVALID_RESPONSE_TYPE:
                return finished  # This call may have done its work too.
            if self.outcome_override is Outcome.TIMEOUT and not self.spec.timeout_s:
                finished = replace(finished, report=encode(_with_timeout_advice(runner_report, self.default_timeout_s)))
            return replace(finished, outcome=self.outcome_override)
        if self.stalled_progress is None or finished.outcome == Outcome.LOST:
            return finished
        return self._outcome_after_stall(finished, self.stalled_progress)

    def _outcome_after_stall(self, finished: AttemptEnded, stalled_progress: AttemptProgress) -> AttemptEnded:
        """Return the outcome of an attempt that was killed for making no progress.

        If it was still in setup, the worker rejects it with an error (RETURNED). Otherwise it counts as PREEMPTED.
        """
        # The task's code may have started just before our signal. Runners report that with the outcome at the latest.
        has_just_started = finished.started_utc > 0 and not self.started_utc
        if has_just_started or not self.is_in_setup:
            return replace(finished, outcome=Outcome.PREEMPTED)
        text = f"no progress for {stalled_progress.idle_s} s while the worker {stalled_progress.text}"
        report = encode(Report(error=ErrorInfo("NoProgress", text)))
        return replace(finished, outcome=Outcome.RETURNED, started_utc=0.0, report=report)


def _with_timeout_advice(report: Report, default_s: float) -> Report:
    error = report.error or ErrorInfo(NO_RESPONSE_TYPE)
    advice = f"these calls time out after {default_s:g} s by default: set --timeout (0 for none) on the task or service"
    message = "; ".join(filter(None, (advice, error.message)))
    return replace(report, error=error_info(error.type, message, error.traceback))
