"""The pool's side of concurrent calls: dispatches them to processes that each hold one slot (concurrent_process.py).

A process starts a call as soon as it receives it. If a process dies or must be killed, the responsible call is unknown,
so all of its calls are lost and the leader runs each of them in isolation from then on.

A process has a capacity of SLOT_PARTS parts. A call to a handler with concurrency N uses 1/N of them.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Collection
from functools import partial

from msgspec.structs import replace

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.slots import SLOT_PARTS, needs_own_process, slots_for_parts
from taskd.core.tasks.spec import SHARED_PROCESS_FAILED, ErrorInfo, Outcome, Report, TaskSpec, error_info
from taskd.protocol.messages import AttemptEnded, AttemptKey, AttemptStarted
from taskd.worker.runner.base import STARTED_AFTER_S, OnProgress, OutcomeBuffer, attempt_ended, spawn_failed
from taskd.worker.runner.handlers.child import Child, ChildOwner, OutputReader
from taskd.worker.runner.handlers.messages import Done, ProgressReported, Ready, Setup
from taskd.worker.runner.handlers.process_manager import ProcessManager, describe_status
from taskd.worker.supervisor.shim.task_files import INPUTS_VARIABLE

# Minimum delay between cancelling a call and killing its process. Otherwise `grace=0` would kill other users' calls.
GRACE_S_MIN = 2.0
IDLE_CHECK_INTERVAL_S = 60.0  # How often idle extra processes are retired.


class SentCall:
    """A call that was sent to a process."""

    def __init__(self, child: Child, number: int, parts: int) -> None:
        self.child = child
        self.number = number
        self.parts = parts
        self.started_utc = time.time()
        self.cancelled_at: float | None = None  # monotonic


class ConcurrentCalls:
    """Dispatches a worker's concurrent calls.

    Args:
        start_child: Starts a process that reports to the given owner.
        check_processes: Called whenever the processes' ability to accept calls may have changed.
    """

    def __init__(
        self,
        start_child: Callable[[ChildOwner, Setup], Child],
        setup: Setup,
        on_progress: OnProgress,
        outcome_buffer: OutcomeBuffer,
        check_processes: Callable[[], None],
    ) -> None:
        self.processes = ProcessManager(lambda setup: start_child(self, setup), setup, 0, self._fail_waiting)
        self._on_progress = on_progress
        self._outcome_buffer = outcome_buffer
        self._check_processes = check_processes
        self._parts_by_type: dict[str, int] = {}  # handler type -> parts of a process that one call uses
        self._waiting_calls: deque[LaunchRequest] = deque()
        self._sent_calls: dict[AttemptKey, SentCall] = {}
        self._parts_in_use: dict[Child, int] = {}
        self._unreported_starts: list[AttemptKey] = []
        self._idle_check: asyncio.TimerHandle | None = None

    async def reload(self, setup: Setup, step_timeout_s: float) -> bool:
        """Replace the processes once a new one has loaded the modules. Return whether they were replaced."""
        return bool(self._parts_by_type) and await self.processes.reload(
            replace(setup, is_concurrent=True), step_timeout_s
        )

    def adopt_handlers(self, loaded: ProcessManager, *, is_reloaded: bool = False) -> list[LaunchRequest]:
        """Switch to the handlers with `concurrency` > 1 among those that the pool has just `loaded`.

        All processes for concurrent calls are replaced, unless `is_reloaded` indicates that `reload` already did so.
        Running calls finish in the old processes. Returns the waiting calls for the pool to reroute, because their
        handlers may have changed.
        """
        self._parts_by_type = {
            info.type: SLOT_PARTS // info.concurrency for info in loaded.handlers if info.concurrency > 1
        }
        if not (is_reloaded and self._parts_by_type):
            self.processes.replace_all(
                replace(loaded.setup, is_concurrent=True), loaded, count=1 if self._parts_by_type else 0
            )
        return self.pop_waiting()

    @property
    def types(self) -> Collection[str]:
        """The types of the handlers with a concurrency above 1."""
        return self._parts_by_type

    def can_run(self, spec: TaskSpec) -> bool:
        """Whether a task can share a process with other calls.

        Environment variables rule that out, except TASKD_INPUTS: a handler gets that path with its call instead.
        """
        if spec.type not in self._parts_by_type:
            return False
        return not needs_own_process(replace(spec, env={}) if spec.env.keys() == {INPUTS_VARIABLE} else spec)

    def start(self, requests: list[LaunchRequest]) -> None:
        """Send these calls to processes with free capacity. The rest wait for a process."""
        self._waiting_calls += requests
        self._send_waiting()
        if self._waiting_calls:
            self._check_processes()

    def pop_waiting(self) -> list[LaunchRequest]:
        """Remove and return the calls that have not been sent to a process."""
        waiting = list(self._waiting_calls)
        self._waiting_calls.clear()
        return waiting

    def _fail_waiting(self, error: ErrorInfo) -> None:
        for request in self.pop_waiting():
            self._outcome_buffer.add(spawn_failed(request.key, error))

    def interrupt(self, key: AttemptKey, *, force: bool) -> None:
        """Cancel a call. With `force`, also kill its process if the call has not finished after GRACE_S_MIN.

        A call that is still waiting for a process is dropped, and an unknown call is ignored.
        """
        if (sent := self._sent_calls.get(key)) is not None:
            if sent.cancelled_at is None:
                sent.cancelled_at = time.monotonic()
                sent.child.terminate(sent.number)
            if force:
                wait_s = sent.cancelled_at + GRACE_S_MIN - time.monotonic()
                asyncio.get_running_loop().call_later(max(0.0, wait_s), self._kill, key)
        self.recall([key])

    def recall(self, keys: Collection[AttemptKey]) -> None:
        """Requeue those of these calls that are still waiting for a process."""
        recalled = [request for request in self._waiting_calls if request.key in keys]
        self._waiting_calls = deque(request for request in self._waiting_calls if request.key not in keys)
        for request in recalled:
            self._outcome_buffer.add(attempt_ended(request.key, Outcome.PREEMPTED, Report()))

    def _kill(self, key: AttemptKey) -> None:
        if (sent := self._sent_calls.get(key)) is not None:
            sent.child.kill(sent.number)

    def find_output(self, task_id: bytes, attempt: int) -> OutputReader | None:
        """Return an always-empty output reader if this attempt is a running concurrent call, or else None.

        Concurrent calls have no separate output. The reader only lets a follower wait until the call finishes.
        """
        for key in self._sent_calls:
            if (key.task_id, key.number) == (task_id, attempt):
                return partial(self._read_nothing, key)
        return None

    def _read_nothing(self, key: AttemptKey, offset: int) -> tuple[int, bytes] | None:
        """OutputReader for a concurrent call, which has no separate output: empty while it runs, then None."""
        return (offset, b"") if key in self._sent_calls else None

    def _send_waiting(self) -> None:
        """Send waiting calls to processes with free capacity, and start more processes if any calls remain.

        The oldest process is filled first, so that a light load keeps few processes busy.
        """
        for child in self.processes.children:
            batch: list[LaunchRequest] = []
            used_parts = self._parts_in_use.get(child, 0)
            while (
                child.can_accept_calls
                and self._waiting_calls
                and used_parts + self._parts_by_type[self._waiting_calls[0].spec.type] <= SLOT_PARTS
            ):
                used_parts += self._parts_by_type[self._waiting_calls[0].spec.type]
                batch.append(self._waiting_calls.popleft())
            if batch:
                self._parts_in_use[child] = used_parts
                self._send(child, batch)
        if self._waiting_calls:
            in_use = sum(parts for child, parts in self._parts_in_use.items() if child.can_accept_calls)
            self.processes.keep_at_least(
                slots_for_parts(in_use + sum(self._parts_by_type[it.spec.type] for it in self._waiting_calls))
            )
            if self._idle_check is None:
                self._idle_check = asyncio.get_running_loop().call_later(IDLE_CHECK_INTERVAL_S, self._retire_idle)

    def _retire_idle(self) -> None:
        """Shut down idle handler processes left over from a burst, keeping the oldest. Recheck busy ones later."""
        self._idle_check = None
        extra = [child for child in self.processes.children if child.can_accept_calls][1:]
        for child in extra:
            if not child.outstanding:
                self.processes.retire(child)
        if extra:
            self._idle_check = asyncio.get_running_loop().call_later(IDLE_CHECK_INTERVAL_S, self._retire_idle)

    def _send(self, child: Child, requests: list[LaunchRequest]) -> None:
        """Send calls to a process. They are reported as started after a short delay, unless they finish first."""
        first = child.next_number
        child.send(requests)
        if not self._unreported_starts:
            asyncio.get_running_loop().call_later(STARTED_AFTER_S, self._report_started)
        for number, request in enumerate(requests, first):
            self._sent_calls[request.key] = SentCall(child, number, self._parts_by_type[request.spec.type])
            self._unreported_starts.append(request.key)

    def _report_started(self) -> None:
        """Report the recently sent calls that are still running as started. Shorter calls report only their outcome."""
        started = [
            AttemptStarted(key, self._sent_calls[key].started_utc)
            for key in self._unreported_starts
            if key in self._sent_calls
        ]
        self._unreported_starts = []
        if started:
            self._on_progress(started, [])

    # -- Process events (see ChildOwner) -------------------------------------------------------------------------------

    def on_ready(self, child: Child, ready: Ready) -> None:
        self.processes.on_ready(child, ready)
        self._send_waiting()
        self._check_processes()

    def on_done(self, child: Child, done: list[Done]) -> None:
        """Report these calls as finished and reuse their capacity. Replace the process if a call requires it."""
        child.has_started_successfully = True
        for call in done:
            if (request := child.outstanding.pop(call.number, None)) is not None:
                self._parts_in_use[child] -= self._sent_calls.pop(request.key).parts
                self._outcome_buffer.add(
                    AttemptEnded(request.key, call.outcome, call.started_utc, call.ended_utc, call.report)
                )
        if not child.is_retiring and any(call.must_exit for call in done):
            child.request_exit()
            self.processes.on_recycle_requested(child, is_urgent=False)  # There are no calls to recall.
        if child.is_retiring and not child.outstanding:
            child.request_exit()  # Start the exit timeout.
        self._send_waiting()

    def on_requeued(self, child: Child, requests: list[LaunchRequest]) -> None:
        """Kill a process that returns calls, and let those calls fail with it.

        A concurrent process never sends CallsReturned, so a handler must have written to our pipe.
        """
        for request in requests:
            child.outstanding[self._sent_calls[request.key].number] = request
        child.kill()

    def on_recycle_requested(self, child: Child, is_urgent: bool) -> None:
        """Start a replacement for the process, which keeps accepting calls until the new one is ready."""
        self.processes.on_recycle_requested(child, is_urgent=False)

    def on_progress_reported(self, child: Child, message: ProgressReported) -> None:
        """Forward a handler's progress report, unless its call is no longer outstanding in that process."""
        for request in child.outstanding.values():
            if request.key.fence == message.fence:
                self._on_progress(
                    [
                        AttemptStarted(
                            request.key, self._sent_calls[request.key].started_utc, message.sanitized_progress
                        )
                    ],
                    [],
                )
                return

    def on_exit(self, child: Child) -> None:
        """Report the calls that died with the process, and have the process replaced."""
        child.has_started_successfully |= bool(child.outstanding)  # It received calls, so this is not a start failure.
        for request in child.outstanding.values():
            self._outcome_buffer.add(_outcome_after_process_exit(request.key, self._sent_calls.pop(request.key)))
        child.outstanding.clear()
        self._parts_in_use.pop(child, None)
        self.processes.on_exit(child)
        self._send_waiting()
        self._check_processes()


def _outcome_after_process_exit(key: AttemptKey, sent: SentCall) -> AttemptEnded:
    """Build the outcome of a call whose shared process died: lost, unless the process hung before starting it."""
    child = sent.child
    if child.has_hung and sent.number > child.page.last_started:
        return attempt_ended(key, Outcome.PREEMPTED, Report())  # The call never started.
    # The message omits the process's stderr, which may contain output from another user's call.
    reason = "was killed because a call did not stop" if child.killed_for else f"died: {describe_status(child.status)}"
    error = error_info(SHARED_PROCESS_FAILED, f"the process that this call shared with other calls {reason}")
    return attempt_ended(key, Outcome.LOST, Report(error=error), sent.started_utc)
