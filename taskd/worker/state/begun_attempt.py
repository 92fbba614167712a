"""What a worker knows about an attempt that it has passed to a runner.

A *phase* is what the worker does for an attempt while the task's own code is not running, such as downloading its
inputs (setup) or uploading its results (delivery).
"""

from __future__ import annotations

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
from taskd.errors import NO_ANSWER_TYPE
from taskd.protocol.messages import AttemptEnded, AttemptProgress, CopyStatus, Phase
from taskd.util.formats.limits import BUILT_IN_TYPES
from taskd.worker.state.run_queue import Allocation


class BegunAttempt(Struct, eq=False):
    """An attempt that a runner has."""

    spec: TaskSpec
    allocation: Allocation
    begun_at: float  # when the attempt was passed to the runner
    default_timeout_s: float = 0.0  # for a task without a timeout of its own; only HTTP calls have one
    started_utc: float = 0.0
    started_awake_at: float = 0.0  # the same moment, on the clock of Node.awake
    terminated_at: float = math.inf  # monotonic; when TERM was first sent
    progress: AttemptProgress | None = None
    copies: CopyStatus | None = None
    memory_bytes: int = 0
    advanced_at: float = 0.0  # monotonic; when its phase or its activity last changed
    has_advanced: bool = True  # since idle_time.py last looked
    stalled_in: AttemptProgress | None = None  # its progress when we killed it for making none
    # The outcome to report if we stop the attempt. Runners report OK only if the attempt ended before the signal.
    ends_as: Outcome | None = None
    is_requeued: bool = False  # The leader has asked for another attempt, so it gets one even after its time limit.

    @property
    def phase(self) -> Phase:
        """What the worker does for this attempt; empty while the task's code runs."""
        if self.progress is not None:
            return self.progress.phase
        return "" if self.started_utc else "starting"

    @property
    def timeout_s(self) -> float:
        """The time limit of this attempt; 0: none."""
        return self.spec.call_timeout_s(self.default_timeout_s)

    @property
    def may_be_queued(self) -> bool:
        """Whether this may be a call that waits behind others in a handler's process."""
        return not self.started_utc and self.spec.type not in BUILT_IN_TYPES

    @property
    def is_in_setup(self) -> bool:
        """Whether a runner has reported a phase before the start. The time limit does not apply then."""
        return self.progress is not None and self.progress.is_setup

    @property
    def is_delivering(self) -> bool:
        """Whether the command has ended, and its files are on their way."""
        return self.progress is not None and self.progress.is_delivery

    @property
    def is_adoptable(self) -> bool:
        """Whether a leader that has declared this attempt lost may take it back and let it continue.

        Only a command qualifies, and only before we have sent TERM, because its end would then look like a failure.
        """
        return self.spec.type == "command" and self.terminated_at == math.inf

    @property
    def idle_s(self) -> int:
        return self.progress.idle_s if self.progress is not None else 0

    def ran_s(self, awake_now: float) -> float | None:
        """The running time so far, without suspends. None if the attempt has not started, or its command has exited."""
        if not self.started_utc or self.is_delivering:
            return None
        return max(0.0, awake_now - self.started_awake_at)

    def stop_grace_s(self, of_worker_s: float) -> float:
        """The time between TERM and KILL when the worker stops with the grace period `of_worker_s`.

        A task with `resume` gets at least its own grace period, so that it can save its state.
        """
        return max(of_worker_s, self.spec.grace_s) if self.spec.resumes else of_worker_s

    def advance(self, progress: AttemptProgress, now: float) -> bool:
        """Record what the runner reports. Returns whether anything has changed."""
        before = self.progress
        if before is None or (before.phase, before.activity) != (progress.phase, progress.activity):
            self.advanced_at = now
            self.has_advanced = True
        else:
            progress = replace(progress, idle_s=before.idle_s)
        self.progress = progress
        return progress != before

    def reported_end(self, ended: AttemptEnded) -> AttemptEnded:
        """Translate the end that the runner has reported into the end that the leader gets.

        They differ if this worker has stopped the attempt. The outcome then names the reason (a timeout, a preemption,
        or a stalled setup) instead of the signal.
        """
        if ended.outcome == Outcome.OK or (ended.outcome == Outcome.TIMEOUT and not self.is_requeued):
            return ended
        if self.ends_as is Outcome.TIMEOUT and not self.is_requeued and is_lost_with_shared_process(ended.report):
            return ended  # Another call may have used up its time.
        if self.ends_as is not None:
            # An HTTP call that has succeeded despite our stop counts as a success, or another attempt would repeat
            # the work. This does not apply after a cancel, where `ends_as` is None: a success would start dependents.
            runner_report = decode_report(ended.report)
            if runner_report.error is not None and runner_report.error.type == LATE_SUCCESS:
                success = replace(
                    runner_report, error=None, warnings=(*runner_report.warnings, runner_report.error.message)
                )
                return replace(ended, outcome=Outcome.OK, report=encode(success))
            if self.ends_as is Outcome.TIMEOUT and not self.spec.timeout_s:
                ended = replace(ended, report=encode(_with_timeout_advice(runner_report, self.default_timeout_s)))
            return replace(ended, outcome=self.ends_as)
        if self.stalled_in is None or ended.outcome == Outcome.LOST:
            return ended
        return self._end_after_stall(ended, self.stalled_in)

    def _end_after_stall(self, ended: AttemptEnded, stalled_in: AttemptProgress) -> AttemptEnded:
        """The end of an attempt that was stopped for lack of progress: returned if in setup, or else preempted."""
        # The task's code may have started just before our signal. A runner reports that no later than the end.
        has_just_started = ended.started_utc > 0 and not self.started_utc
        if has_just_started or not self.is_in_setup:
            return replace(ended, outcome=Outcome.PREEMPTED)
        text = f"no progress for {stalled_in.idle_s} s while the worker {stalled_in.text}"
        report = encode(Report(error=ErrorInfo("NoProgress", text)))
        return replace(ended, outcome=Outcome.RETURNED, started_utc=0.0, report=report)


def _with_timeout_advice(report: Report, default_s: float) -> Report:
    error = report.error or ErrorInfo(NO_ANSWER_TYPE)
    advice = f"these calls time out after {default_s:g} s by default: set --timeout (0 for none) on the task or service"
    message = "; ".join(filter(None, (advice, error.message)))
    return replace(report, error=error_info(error.type, message, error.traceback))
