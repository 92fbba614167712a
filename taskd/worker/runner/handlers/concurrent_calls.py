"""The pool's side of concurrent calls: dispatches them to processes that each hold one slot (concurrent_process.py).

A process starts a call as soon as it receives it. If a process dies or must be killed, the responsible call is unknown,
so all of its calls are lost and the leader runs each of them in isolation from then on.

A process has a capacity of SLOT_PARTS parts. A call to a handler with concurrency N uses 1/N of them.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Collection
from functools import partial

from msgspec.structs import replace

from taskd.core.effects import Begin
from taskd.core.tasks.slots import SLOT_PARTS, needs_own_process, slots_for
from taskd.core.tasks.spec import SHARED_PROCESS_FAILED, Outcome, Report, TaskSpec, error_info
from taskd.protocol.messages import AttemptEnded, AttemptKey, AttemptStarted
from taskd.worker.runner.base import STARTED_AFTER_S, EndBuffer, OnProgress, ended
from taskd.worker.runner.handlers.child import Child, ChildOwner, OutputReader
from taskd.worker.runner.handlers.messages import Done, ProgressReported, Ready, Setup
from taskd.worker.runner.handlers.process_manager import ProcessManager, status_words
from taskd.worker.supervisor.shim.task_files import INPUTS_VARIABLE

# Minimum delay between canceling a call and killing its process. Otherwise `grace=0` would kill other users' calls.
GRACE_S_MIN = 2.0
IDLE_S = 60.0  # How often idle extra processes are retired.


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
        ends: EndBuffer,
        check_processes: Callable[[], None],
    ) -> None:
        self.processes = ProcessManager(lambda setup: start_child(self, setup), setup, 0)
        self._on_progress = on_progress
        self._end_buffer = ends
        self._check_processes = check_processes
        self._parts_by_type: dict[str, int] = {}  # handler type -> parts of a process that one call uses
        self._waiting_calls: deque[Begin] = deque()
        self._sent_calls: dict[AttemptKey, SentCall] = {}
        self._parts_taken: dict[Child, int] = {}
        self._unreported_starts: list[AttemptKey] = []
        self._idle_check: asyncio.TimerHandle | None = None

    async def reload(self, setup: Setup, step_s: float) -> bool:
        """Replace the processes once a new one has loaded the modules. Return whether they were replaced."""
        return bool(self._parts_by_type) and await self.processes.reload(replace(setup, is_concurrent=True), step_s)

    def use(self, loaded: ProcessManager, *, is_reloaded: bool = False) -> list[Begin]:
        """Adopt the concurrent handlers from those that the pool's main ProcessManager has loaded.

        All processes are replaced, unless `is_reloaded` indicates that `reload` already did so. Running calls finish in
        the old processes. Returns the waiting calls for the pool to reroute, because their handlers may have changed.
        """
        self._parts_by_type = {
            info.type: SLOT_PARTS // info.concurrency for info in loaded.handlers if info.concurrency > 1
        }
        if not (is_reloaded and self._parts_by_type):
            self.processes.replace_all(
                replace(loaded.setup, is_concurrent=True), loaded, count=1 if self._parts_by_type else 0
            )
        return self.take_waiting()

    @property
    def types(self) -> Collection[str]:
        """The types of the handlers with a concurrency above 1."""
        return self._parts_by_type

    def takes(self, spec: TaskSpec) -> bool:
        """Whether a task can share a process with other calls.

        Environment variables rule that out, except TASKD_INPUTS: a handler gets that path with its call instead.
        """
        if spec.type not in self._parts_by_type:
            return False
        return not needs_own_process(replace(spec, env={}) if spec.env.keys() == {INPUTS_VARIABLE} else spec)

    def start(self, begins: list[Begin]) -> None:
        """Send these calls to processes with free capacity. The rest wait, unless no process can be started."""
        self._waiting_calls += begins
        self._send_waiting()
        if self._waiting_calls:
            self._check_processes()

    def take_waiting(self) -> list[Begin]:
        """Remove and return the calls that have not been sent to a process."""
        waiting = list(self._waiting_calls)
        self._waiting_calls.clear()
        return waiting

    def interrupt(self, key: AttemptKey, *, by_force: bool) -> None:
        """Cancel a call. With `force`, also kill its process if the call has not finished after GRACE_S_MIN.

        A call that is still waiting for a process is dropped, and an unknown call is ignored.
        """
        if (sent := self._sent_calls.get(key)) is not None:
            if sent.cancelled_at is None:
                sent.cancelled_at = time.monotonic()
                sent.child.terminate(sent.number)
            if by_force:
                wait_s = sent.cancelled_at + GRACE_S_MIN - time.monotonic()
                asyncio.get_running_loop().call_later(max(0.0, wait_s), self._kill, key)
        for begin in [begin for begin in self._waiting_calls if begin.key == key]:
            self._waiting_calls.remove(begin)
            self._end_buffer.add(ended(key, Outcome.PREEMPTED, Report()))

    def _kill(self, key: AttemptKey) -> None:
        if (sent := self._sent_calls.get(key)) is not None:
            sent.child.kill(sent.number)

    def find_output(self, task_id: bytes, attempt: int) -> OutputReader | None:
        """If this attempt is a running concurrent call, return a reader that yields no output until it finishes."""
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
            batch: list[Begin] = []
            taken = self._parts_taken.get(child, 0)
            while (
                child.takes_calls
                and self._waiting_calls
                and taken + self._parts_by_type[self._waiting_calls[0].spec.type] <= SLOT_PARTS
            ):
                taken += self._parts_by_type[self._waiting_calls[0].spec.type]
                batch.append(self._waiting_calls.popleft())
            if batch:
                self._parts_taken[child] = taken
                self._send(child, batch)
        if self._waiting_calls:
            in_use = sum(parts for child, parts in self._parts_taken.items() if child.takes_calls)
            self.processes.keep_at_least(
                slots_for(in_use + sum(self._parts_by_type[it.spec.type] for it in self._waiting_calls))
            )
            if self._idle_check is None:
                self._idle_check = asyncio.get_running_loop().call_later(IDLE_S, self._end_idle)

    def _end_idle(self) -> None:
        """Retire the idle processes left over from a burst, except the oldest. Recheck busy ones later."""
        self._idle_check = None
        extra = [child for child in self.processes.children if child.takes_calls][1:]
        for child in extra:
            if not child.outstanding:
                self.processes.retire(child)
        if extra:
            self._idle_check = asyncio.get_running_loop().call_later(IDLE_S, self._end_idle)

    def _send(self, child: Child, begins: list[Begin]) -> None:
        """Send calls to a process. They are reported as started after a short delay, unless they finish first."""
        first = child.next_number
        child.send(begins)
        if not self._unreported_starts:
            asyncio.get_running_loop().call_later(STARTED_AFTER_S, self._report_started)
        for number, begin in enumerate(begins, first):
            self._sent_calls[begin.key] = SentCall(child, number, self._parts_by_type[begin.spec.type])
            self._unreported_starts.append(begin.key)

    def _report_started(self) -> None:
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
        child.has_started_well = True
        for call in done:
            if (begin := child.outstanding.pop(call.number, None)) is not None:
                self._parts_taken[child] -= self._sent_calls.pop(begin.key).parts
                self._end_buffer.add(
                    AttemptEnded(begin.key, call.outcome, call.started_utc, call.ended_utc, call.report)
                )
        if not child.is_leaving and any(call.must_leave for call in done):
            child.leave()
            self.processes.on_recycle_requested(child, is_urgent=False)  # There are no calls to recall.
        if child.is_leaving and not child.outstanding:
            child.leave()  # Start the exit timeout.
        self._send_waiting()

    def on_taken(self, child: Child, begins: list[Begin]) -> None:
        """Kill a process that returns calls, and mark them as outstanding again so that they fail with it.

        A concurrent process never sends CallsReturned, so a handler must have written to our pipe.
        """
        for begin in begins:
            child.outstanding[self._sent_calls[begin.key].number] = begin
        child.kill()

    def on_recycle_requested(self, child: Child, is_urgent: bool) -> None:
        """Start a replacement for the process, which keeps accepting calls until the new one is ready."""
        self.processes.on_recycle_requested(child, is_urgent=False)

    def on_progress_reported(self, child: Child, message: ProgressReported) -> None:
        for begin in child.outstanding.values():
            if begin.key.fence == message.fence:
                self._on_progress(
                    [AttemptStarted(begin.key, self._sent_calls[begin.key].started_utc, message.own_progress)], []
                )
                return

    def on_exit(self, child: Child) -> None:
        """Report the calls that died with the process, and have the process replaced."""
        child.has_started_well |= bool(child.outstanding)  # It received calls, so this is not a start failure.
        for begin in child.outstanding.values():
            self._end_buffer.add(_ended_with_process(begin.key, self._sent_calls.pop(begin.key)))
        child.outstanding.clear()
        self._parts_taken.pop(child, None)
        self.processes.on_exit(child)
        self._send_waiting()
        self._check_processes()


def _ended_with_process(key: AttemptKey, sent: SentCall) -> AttemptEnded:
    """Build the outcome of a call whose shared process died: lost, unless the process hung before starting it."""
    child = sent.child
    if child.has_hung and sent.number > child.page.last_started:
        return ended(key, Outcome.PREEMPTED, Report())  # The call never started.
    # The message omits the process's stderr, which may contain output from another user's call.
    why = "was killed because a call did not stop" if child.killed_for else f"died: {status_words(child.status)}"
    error = error_info(SHARED_PROCESS_FAILED, f"the process that it shared with other calls {why}")
    return ended(key, Outcome.LOST, Report(error=error), sent.started_utc)
