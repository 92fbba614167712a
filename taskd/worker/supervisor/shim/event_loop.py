"""The shim's event loop, which every phase of an attempt uses to wait."""

import math
import time
from collections import deque
from collections.abc import Callable

from taskd.util.system import job_processes
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor.shim.attempt_config import AttemptConfig
from taskd.worker.supervisor.shim.attempt_output import AttemptOutput
from taskd.worker.supervisor.shim.descendants import Descendants
from taskd.worker.supervisor.shim.lifecycle import AttemptLifecycle, Interrupted, LifecycleStage
from taskd.worker.supervisor.shim.memory_monitor import MemoryMonitor
from taskd.worker.supervisor.shim.periodic_checks import PeriodicChecks
from taskd.worker.supervisor.shim.process import SupervisorConnection
from taskd.worker.supervisor.shim.sessions import Sessions
from taskd.worker.supervisor.shim.terminator import AttemptTerminator

RETRY_S = 1.0  # Retry interval while files cannot be transferred, or output cannot be written.
QUIET_POLL_S = 0.01  # Polling interval while SIGTERM waits for the program to stop writing.
USER_SIGNALS_MAX = 100


class ShimEventLoop:
    """Dispatches supervisor messages, child exits, output and timers while a phase waits."""

    def __init__(
        self,
        supervisor: SupervisorConnection,
        config: AttemptConfig,
        processes: Descendants,
        lifecycle: AttemptLifecycle,
        terminator: AttemptTerminator,
        output: AttemptOutput,
        memory: MemoryMonitor,
        sessions: Sessions,
        checks: PeriodicChecks,
    ) -> None:
        self._supervisor = supervisor
        self._config = config
        self._processes = processes
        self._lifecycle = lifecycle
        self._terminator = terminator
        self._output = output
        self._memory = memory
        self._sessions = sessions
        self._checks = checks
        # `scancel` signals are held until the script runs, because they would kill the process that starts it.
        self._user_signals: deque[msg.SignalProcess] = deque(maxlen=USER_SIGNALS_MAX)
        self._processes.on_child_exited = self._on_child_exited

    def wait_while(self, condition: Callable[[], bool], until: float = math.inf) -> None:
        """Handle events and timers while `condition` holds, but not beyond the monotonic time `until`."""
        while condition() and (now := time.monotonic()) < until:
            term_at = self._terminator.next_round_at
            sample_at = self._memory.sample_at
            quiet_at = now + QUIET_POLL_S if self._lifecycle.stage is LifecycleStage.STOPPING else math.inf
            due_at = min(until, self._lifecycle.due_at, quiet_at, term_at, self._checks.due_at, sample_at)
            self.handle_events(max(0.0, due_at - now))

    def raise_if_stopping(self, wait_s: float = 0.0) -> None:
        """Handle events during setup, and raise Interrupted if the attempt must stop."""
        self.handle_events(wait_s)
        if self._lifecycle.last_signal:
            raise Interrupted

    def handle_events(self, timeout_s: float) -> None:
        """Run one iteration of the event loop: wait up to `timeout_s` for an event, and run everything that is due."""
        readable = self._supervisor.wait(
            timeout_s, self._output.streams, *self._sessions.descriptors(), self._memory.oom_events()
        )
        self._memory.handle_oom_events()
        self._processes.reap()
        self._handle_messages()
        if self._sessions:
            self._sessions.advance()

        self._output.copy(readable)

        now = time.monotonic()
        self._terminator.advance_rounds(now)
        if now >= self._memory.sample_at:
            self._memory.sample()
        if now >= self._checks.due_at:
            self._checks.run(now)

    def pause_before_retry(self) -> bool:
        """Pause before a retry. Return False if the attempt must stop immediately."""
        if not self._lifecycle.must_stop_now:
            self._supervisor.wait(RETRY_S)
            self._processes.reap()
            self._handle_messages()
        return not self._lifecycle.must_stop_now

    def _handle_messages(self) -> None:
        """Act on the supervisor's messages, and send the signals that are due."""
        while self._supervisor.received:
            message = self._supervisor.received.popleft()
            if isinstance(message, msg.KillProcess):
                self._lifecycle.force_stop()
            elif isinstance(message, msg.CheckMemory):
                self._memory.check_reserved_call(message.limit_bytes)
            elif isinstance(message, msg.StartGracePeriod):
                self._lifecycle.spare_leftovers(until=time.monotonic() + message.grace_s)
            elif isinstance(message, msg.SignalProcess):
                self._user_signals.append(message)
            elif isinstance(message, msg.EnterProcess):
                self._sessions.connect(message)
            else:  # TerminateProcess
                self._lifecycle.stop(time.monotonic())
        while self._user_signals and job_processes.has_started(self._config.directory.work):
            self._forward_signal(self._user_signals.popleft())
        if self._supervisor.is_closed:
            self._lifecycle.force_stop()  # The worker reports this attempt as lost, so it will run elsewhere.
        self._terminator.send_due_signal()

    def _on_child_exited(self, pid: int, status: int) -> None:
        self._sessions.on_child_exited(pid, status)
        if pid == self._processes.first_pid:
            self._terminator.on_command_exit()

    def _forward_signal(self, message: msg.SignalProcess) -> None:
        """Send a user's signal to all processes, or only to the script or the steps of a Slurm job."""
        if message.target == "all":
            self._processes.send_signal(message.number)
        else:
            job_processes.send_signal(self._config.directory.work, message.target, message.number)
