"""What a worker knows about an attempt that it has passed to a runner."""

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
    is_lost_with_shared_process,
)
from taskd.core.worker.run_queue import Allocation
from taskd.formats.limits import BUILT_IN_TYPES
from taskd.protocol.messages import AttemptEnded, AttemptProgress, CopyStatus, Phase


class BegunAttempt(Struct, eq=False):
    """An attempt that a runner has."""

    spec: TaskSpec
    allocation: Allocation
    begun_at: float  # when the attempt was passed to the runner
    started_utc: float = 0.0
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
        """Whether the attempt can go on if it was given up. After our TERM, its end would look like a failure."""
        return self.spec.type == "command" and self.terminated_at == math.inf

    @property
    def idle_s(self) -> int:
        return self.progress.idle_s if self.progress is not None else 0

    def stop_grace_s(self, of_worker_s: float) -> float:
        """The time between TERM and KILL when the worker stops. A task with `resume` needs it to save."""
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
        """The end that the leader gets for the end that the runner has reported. They differ if we have caused it."""
        if ended.outcome == Outcome.OK or (ended.outcome == Outcome.TIMEOUT and not self.is_requeued):
            return ended
        if self.ends_as is Outcome.TIMEOUT and not self.is_requeued and is_lost_with_shared_process(ended.report):
            return ended  # Another call may have used up its time.
        if self.ends_as is not None:
            # After a timeout or a stop of the worker, another attempt would repeat the work. After a cancel, `ends_as`
            # is None: the user does not want a success, which would start the tasks that wait for it.
            told = decode_report(ended.report)
            if told.error is not None and told.error.type == LATE_SUCCESS:
                success = replace(told, error=None, warnings=(*told.warnings, told.error.message))
                return replace(ended, outcome=Outcome.OK, report=encode(success))
            return replace(ended, outcome=self.ends_as)
        if self.stalled_in is None or ended.outcome == Outcome.LOST:
            return ended
        # The task's code may have started just before our signal. A runner reports that no later than the end.
        has_just_started = ended.started_utc > 0 and not self.started_utc
        if has_just_started or not self.is_in_setup:
            return replace(ended, outcome=Outcome.PREEMPTED)
        text = f"no progress for {self.stalled_in.idle_s} s while the worker {self.stalled_in.text}"
        report = encode(Report(error=ErrorInfo("NoProgress", text)))
        return replace(ended, outcome=Outcome.RETURNED, started_utc=0.0, report=report)
