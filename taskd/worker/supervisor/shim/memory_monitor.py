"""Monitors the memory of an attempt: samples, limits and OOM kills."""

import math
import signal
import time

from taskd.core.tasks.spec import SIGNIFICANT_MEMORY_BYTES, Outcome
from taskd.worker.supervisor import shim_messages as shim_msg
from taskd.worker.supervisor.shim.attempt_config import AttemptConfig
from taskd.worker.supervisor.shim.attempt_output import AttemptOutput, AttemptWarnings
from taskd.worker.supervisor.shim.descendants import Descendants
from taskd.worker.supervisor.shim.lifecycle import AttemptLifecycle
from taskd.worker.supervisor.shim.memory_meter import LIKELY_VICTIM_BYTES, MemoryMeter
from taskd.worker.supervisor.shim.process import OomControls, SupervisorConnection
from taskd.worker.supervisor.shim.terminator import AttemptTerminator
from taskd.worker.supervisor.shim_messages import memory_full, out_of_memory

REPORTED_CHANGE_MIN = 0.03  # The recent peak is reported to the leader when it changes by this fraction.
RESERVED_CALL_S = 3.0  # While a handler runs a call with a reservation, CheckMemory arrives at least once a second.
POSSIBLE_OOM_KILL_WARNING = (
    "the machine ran out of memory just as a large process of this task exited. It may have been killed"
)


class MemoryMonitor:
    """Fails an attempt that exceeds its memory limit or loses a process to the OOM killer."""

    def __init__(
        self,
        supervisor: SupervisorConnection,
        config: AttemptConfig,
        oom: OomControls,
        processes: Descendants,
        lifecycle: AttemptLifecycle,
        terminator: AttemptTerminator,
        output: AttemptOutput,
        warnings: AttemptWarnings,
    ) -> None:
        self._supervisor = supervisor
        self._config = config
        self._oom = oom
        self._processes = processes
        self._lifecycle = lifecycle
        self._terminator = terminator
        self._output = output
        self._warnings = warnings
        self._meter = MemoryMeter(config.assignment.memory_group)
        self._reported_bytes = 0
        self._reserved_call_until = 0.0  # monotonic
        self._has_written_notice = False

    @property
    def sample_at(self) -> float:
        """The monotonic time at which `sample` is due."""
        return self._meter.due_at if self._processes.are_alive else math.inf

    def sample(self) -> None:
        """Measure memory usage, and report the recent peak to the supervisor if it has changed noticeably.

        This also prepares for an OOM kill: the shim leaves the cgroup of a large task so that it is not killed with it,
        and the OOM scores of a task without a memory reservation are updated.
        """
        self._meter.sample()
        is_large = self._meter.recent_peak_bytes >= LIKELY_VICTIM_BYTES
        if self._oom.group is not None and is_large and not self._config.assignment.has_cgroup:
            self._oom.group.leave()
        if self._config.reserved_bytes is None:
            has_reservation = time.monotonic() < self._reserved_call_until
            self._oom.score.update(self._meter.process_bytes, self._meter.growth_bytes, has_reservation=has_reservation)
        if self._meter.has_lost_large_process and self._config.start.is_command and not self._has_written_notice:
            self._has_written_notice = True  # Warn now: a process pool may wait for its killed worker forever.
            self._output.write_notice(POSSIBLE_OOM_KILL_WARNING)
        size_bytes = max(1, self._meter.recent_peak_bytes)
        is_significant = (
            self._config.start.is_command and max(size_bytes, self._reported_bytes) >= SIGNIFICANT_MEMORY_BYTES
        )
        has_changed = not math.isclose(size_bytes, self._reported_bytes, rel_tol=REPORTED_CHANGE_MIN)
        if is_significant and has_changed and self._supervisor.is_writable:
            self._reported_bytes = size_bytes
            self._supervisor.send(shim_msg.MemoryChanged(size_bytes))

    def enforce_limit(self, limit_bytes: int) -> None:
        if self._processes.exceeds_memory(limit_bytes):
            self._terminator.fail(out_of_memory(limit_bytes), Outcome.OOM)

    def check_reserved_call(self, limit_bytes: int) -> None:
        """Enforce the memory limit of a running handler call that reserved `limit_bytes`.

        For the next RESERVED_CALL_S, the process has the OOM score of a task with a reservation.
        """
        self._reserved_call_until = time.monotonic() + RESERVED_CALL_S
        self.enforce_limit(limit_bytes)

    def oom_events(self) -> list[int]:
        """Return the descriptors that `select` reports as exceptional until `handle_oom_events` is called."""
        return [] if self._meter.events is None else [self._meter.events]

    def handle_oom_events(self) -> None:
        if self._meter.oom_kill_count():
            self._on_oom_kill()

    def check_for_oom_kill(self) -> None:
        """Fail the attempt if one of its processes was OOM-killed, or add a warning if that is uncertain.

        The exit status is ignored if this shim signaled the command itself.
        """
        status = 0 if self._lifecycle.last_signal else self._processes.status or 0
        resident_bytes = self._processes.resident_peak_bytes
        if self._meter.was_oom_killed(
            resident_bytes, has_failed=status != 0, has_died_of_sigkill=_signal_from_status(status) == signal.SIGKILL
        ):
            self._on_oom_kill()
        elif self._meter.has_lost_large_process:
            self._warnings.add(POSSIBLE_OOM_KILL_WARNING)

    def peak_bytes(self) -> int:
        return max(self._meter.peak_bytes(self._processes.resident_peak_bytes), self._processes.checked_peak_bytes)

    def close(self) -> None:
        self._meter.close()

    def _on_oom_kill(self) -> None:
        """Fail the attempt because one of its processes was OOM-killed.

        This also kills the other processes. Otherwise a pipeline could still succeed, and a process pool would hang.
        """
        if self._lifecycle.error is not None:
            return
        if self._config.reserved_bytes and self._meter.has_reached_cgroup_limit():
            self._terminator.fail(out_of_memory(self._config.reserved_bytes), Outcome.OOM)
        else:
            self._terminator.fail(memory_full(self._meter.peak_bytes()), Outcome.OOM)


def _signal_from_status(status: int) -> int:
    """Return the signal that killed a process, or 0. Shells and wrappers report it as 128 plus its number."""
    return status - 128 if 128 < status < 128 + signal.NSIG else max(0, -status)
