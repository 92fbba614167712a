"""Runs handlers (the user's Python functions) in a pool of persistent processes, never in the daemon.

Each process runs one call at a time. Further calls are queued inside the processes, so that short calls run back to
back without waking the daemon. If a call turns out to be long while another process is idle, the pool recalls the
queued calls. When a process dies, only its current call loses an attempt: finished results are in shared memory
(shared_memory.py), queued calls move to other processes, and a new process is started.

Outcomes when a handler misbehaves:

- It raises, or returns a value that is not JSON: `exception`.
- It raises SystemExit: `exception`. The process exits, and its queued calls move to other processes.
- It calls `os._exit`: `exit_nonzero`.
- It crashes the process: `signal`, with the traceback in stderr.
- It exceeds its `--memory`: `oom`.
- It never returns: SIGTERM interrupts or cancels the call, then the process exits. SIGKILL kills it immediately.
- It blocks the process between two calls: the process is replaced, and its queued calls move to other processes.
- It leaves something running: see leftovers.py.

Handlers with a `concurrency` run in separate processes: see concurrent_calls.py.

Requeuing a call finishes its attempt as PREEMPTED before it starts, which uses no retry. The offered handlers are those
that the worker advertises to the leader. child.py explains `outstanding` and `page`.
"""

import asyncio
import logging
import signal
import time
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from functools import partial
from heapq import heapify, heapreplace

from msgspec.structs import replace

from taskd.client.handler.declaration import LoadFailure
from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import MEMORY_FULL, ErrorInfo, Outcome, Report, error_info
from taskd.protocol.messages import AttemptEnded, AttemptKey, AttemptStarted, HandlerInfo
from taskd.worker.runner.base import (
    STARTED_AFTER_S,
    OnProgress,
    OutcomeBuffer,
    WorkerContext,
    attempt_ended,
    handler_environment,
    log_runner_event,
    spawn_failed,
)
from taskd.worker.runner.handlers.child import Child, ChildOwner, OutputReader, memory_limit
from taskd.worker.runner.handlers.concurrent_calls import ConcurrentCalls
from taskd.worker.runner.handlers.messages import Done, ProgressReported, Ready, Setup
from taskd.worker.runner.handlers.process_manager import ProcessManager, describe_exit, describe_status
from taskd.worker.runner.handlers.worker_log import HandlerLog
from taskd.worker.runner.output.output import POLL_S_MAX
from taskd.worker.runner.output.retention import Stream
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor.shim_messages import out_of_memory

MONITOR_INTERVAL_S = STARTED_AFTER_S  # Interval between checks of busy processes.
STUCK_S = 0.05  # Queued calls should not wait behind a call that has run for this long.
STUCK_LOAD = 1000  # When choosing a process, a stuck call counts as this many calls.
TERMINATE_TIMEOUT_S = 5.0  # A process is killed if it neither starts nor returns a call that is being killed.
START_SHARE_MAX = 0.01
# Timeouts for one loading step, such as importing a module. A step that exceeds the first is skipped until the other
# handlers are available, and then retried with the second.
LOAD_S_FIRST = 10.0
LOAD_S_MAX = 60.0


class HandlerPool:
    """Runs a worker's handlers; see `TaskRunner`. No handlers are available before `load`.

    Each process prepends `path` to `sys.path` and imports `modules`. A process is replaced when it uses more than
    `memory_max` bytes (0 means no limit). It is also replaced after `calls_max` calls, but only once its startup time
    is at most `start_share_max` of its lifetime, which keeps replacement cheap for short calls.
    """

    def __init__(
        self,
        context: WorkerContext,
        on_progress: OnProgress,
        supervisor: SupervisorClient,
        *,
        processes: int,
        modules: Sequence[str] = (),
        path: Sequence[str] = (),
        calls_max: int = 10_000,
        memory_max: int = 1 << 30,
        start_share_max: float = START_SHARE_MAX,
    ) -> None:
        self._context = context
        self._on_progress = on_progress
        self._outcome_buffer = OutcomeBuffer(on_progress)
        self._supervisor = supervisor
        setup = Setup(tuple(modules), tuple(path), (), calls_max, memory_max, start_share_max)
        self._process_manager = ProcessManager(partial(self._start_child, self), setup, processes, self._fail_waiting)
        self._concurrent = ConcurrentCalls(
            self._start_child, setup, on_progress, self._outcome_buffer, self._handle_unusable_processes
        )
        self._log = HandlerLog()
        self._load_lock = asyncio.Lock()
        self._pending_setup: Setup | None = None  # for the next reload
        self._on_handlers_changed: Callable[[], object] = lambda: None
        self._offered_handlers: tuple[HandlerInfo, ...] = ()
        self._children_started = 0
        self._waiting_calls: list[LaunchRequest] = []  # calls waiting for a process to become ready
        # Calls that were sent to a process and must not start in another. The value is whether to kill the call.
        self._interrupted_calls: dict[AttemptKey, bool] = {}
        self._monitor_timer: asyncio.TimerHandle | None = None
        self._is_loading = True
        self._is_stopping = False  # No more calls are started.
        self._is_closing = False

    @property
    def handlers(self) -> tuple[HandlerInfo, ...]:
        """The handlers that the processes can run."""
        return self._offered_handlers

    @property
    def problems(self) -> tuple[LoadFailure, ...]:
        """Load errors, which are also logged."""
        return tuple(self._process_manager.problems)

    @property
    def broken_code(self) -> tuple[LoadFailure, ...]:
        """Load errors for the modules now on disk, when an earlier version loaded successfully."""
        return tuple(self._process_manager.broken_code or self._concurrent.processes.broken_code)

    async def open(self) -> None:
        """Prepare for `load`. Raises OSError."""
        self._loop = asyncio.get_running_loop()
        self._environment = handler_environment() | {"TASKD_SOCKET": self._context.socket}

    async def load(self, on_loaded: Callable[[], object]) -> None:
        """Load the modules in handler processes. Modules that cannot be loaded are skipped and logged.

        From now on, `on_loaded` is called whenever `handlers` changes.
        """
        self._on_handlers_changed = on_loaded
        async with self._load_lock:
            await self._load()
        self._is_loading = False
        self._handle_unusable_processes()

    async def _load(self) -> None:
        """Load the modules with a short timeout per step, then again with a long one if a step timed out.

        This way, one slow import does not delay offering the other handlers.
        """
        is_complete = False
        logged = self.problems
        for step_timeout_s in (LOAD_S_FIRST, LOAD_S_MAX):
            try:
                is_complete = await self._process_manager.load(step_timeout_s)
            except OSError as error:
                self._process_manager.problems.append(LoadFailure("handler processes cannot be started", str(error)))
            # Log new problems, except after a slow first try with no configured modules, which usually just means a
            # slow machine.
            if is_complete or step_timeout_s == LOAD_S_MAX or self._process_manager.setup.modules:
                for problem in self.problems:
                    if problem not in logged:
                        log_runner_event(logging.ERROR, "handlers are missing", reason=str(problem))
                logged = self.problems
            if self._process_manager.handlers != self._offered_handlers:
                self._offer_loaded_handlers()
            if is_complete:
                return

    async def reload(self, modules: Sequence[str], path: Sequence[str]) -> None:
        """Reload the modules in new processes. Running calls finish in the old processes.

        If the new code cannot be loaded, the old processes are kept and `broken_code` gives the reason.
        """
        self._pending_setup = replace(self._process_manager.setup, modules=tuple(modules), path=tuple(path), skipped=())
        async with self._load_lock:
            setup = self._pending_setup
            self._pending_setup = None
            if setup is None:
                return  # Another reload applied the latest setup while this one waited for the lock.
            is_loaded, is_concurrent_loaded = await asyncio.gather(
                self._process_manager.reload(setup, LOAD_S_MAX), self._concurrent.reload(setup, LOAD_S_MAX)
            )
            if is_loaded:
                self._offer_loaded_handlers(is_concurrent_loaded=is_concurrent_loaded)
                if self.handlers:
                    log_runner_event(logging.INFO, "handlers reloaded", handlers=len(self.handlers))
            for problem in self.problems:
                log_runner_event(logging.ERROR, "handlers are missing", reason=str(problem))
            for problem in self.broken_code:
                log_runner_event(
                    logging.ERROR, "cannot load the new handler code; keeping the old code", reason=str(problem)
                )

    def _offer_loaded_handlers(self, *, is_concurrent_loaded: bool = False) -> None:
        """Advertise the newly loaded handlers, and reroute waiting concurrent calls, whose handlers may differ.

        `is_concurrent_loaded` means that a reload already replaced the processes that run concurrent calls.
        """
        waiting = self._concurrent.adopt_handlers(self._process_manager, is_reloaded=is_concurrent_loaded)
        self._update_offer()
        if waiting:
            self.start(waiting)

    def _update_offer(self) -> None:
        """Advertise only the handlers that a process can currently run, and notify the worker of any change.

        If the user's code no longer loads, its tasks then wait for a fix instead of failing here.
        """
        handlers = self._process_manager.handlers
        if self._process_manager.has_no_usable_code:
            handlers = ()
        elif self._concurrent.processes.has_no_usable_code:
            handlers = tuple(info for info in handlers if info.concurrency == 1)
        if handlers != self._offered_handlers:
            self._offered_handlers = handlers
            self._on_handlers_changed()

    def stop_launching(self) -> None:
        """Requeue all unstarted calls, including future ones. Running calls continue."""
        self._is_stopping = True
        self.requeue_waiting()
        for child in self._process_manager.children:
            if child.outstanding:
                child.recall_queued()

    def requeue_waiting(self) -> None:
        """Requeue the calls that are still waiting for a handler process."""
        waiting = self._waiting_calls + self._concurrent.pop_waiting()
        self._waiting_calls = []
        for request in waiting:
            self._requeue(request)

    def retry_now(self) -> None:
        """Start the missing processes now, because the machine has recovered."""
        self._process_manager.retry_now()
        self._concurrent.processes.retry_now()

    async def close(self) -> None:
        """Kill any running calls, report their outcomes, and release all resources."""
        self._is_closing = True
        self.stop_launching()
        await asyncio.gather(self._process_manager.close(), self._concurrent.processes.close())
        # These processes were killed but have not exited.
        for child in (*self._process_manager.children, *self._concurrent.processes.children):
            for request in child.outstanding.values():
                error = error_info("Unkillable", f"process {child.pid} was killed but has not exited")
                self._outcome_buffer.add(
                    attempt_ended(request.key, Outcome.SIGNAL, Report(signal=signal.SIGKILL, error=error))
                )
        if self._monitor_timer is not None:
            self._monitor_timer.cancel()
        self._outcome_buffer.close()

    # -- Calls ---------------------------------------------------------------------------------------------------------

    def start(self, requests: list[LaunchRequest]) -> None:
        """Queue these calls in the least loaded processes. An attempt is reported as started only when it runs."""
        if self._is_stopping:
            for request in requests:
                self._requeue(request)
            return
        if self._concurrent.types:
            requests = self._start_concurrent(requests)
        children = [child for child in self._process_manager.children if child.can_accept_calls]
        if not children:
            self._waiting_calls += requests
            self._handle_unusable_processes()
            return
        if self._monitor_timer is None:
            self._monitor_timer = self._loop.call_later(MONITOR_INTERVAL_S, self._monitor_calls)

        batches: dict[Child, list[LaunchRequest]] = {child: [] for child in children}
        # A heap with the least loaded process first. The index only breaks ties.
        loads = [
            (len(child.outstanding) + (STUCK_LOAD if child.is_stuck else 0), index, batches[child])
            for index, child in enumerate(children)
        ]
        heapify(loads)
        for request in requests:
            load, index, batch = loads[0]
            batch.append(request)
            heapreplace(loads, (load + 1, index, batch))
        for child, batch in batches.items():
            if batch:
                child.send(batch)

    def _start_concurrent(self, requests: list[LaunchRequest]) -> list[LaunchRequest]:
        """Start the calls that can share a process, and return the others."""
        self._concurrent.start([request for request in requests if self._concurrent.can_run(request.spec)])
        return [request for request in requests if not self._concurrent.can_run(request.spec)]

    async def stream_output(
        self, task_id: bytes, attempt: int, stream: Stream, offset: int, *, follow: bool
    ) -> AsyncGenerator[tuple[int, bytes]]:
        """Stream a running call's output in the same form as `Output.stream`. Yields nothing for other attempts."""
        read = self._find_output(task_id, attempt, stream) or self._concurrent.find_output(task_id, attempt)
        if read is None:
            return
        if offset < 0:
            offset = max(0, _output_size(read) + offset)
        yield offset, b""
        while (chunk := read(offset)) is not None:
            start, data = chunk
            if data:
                yield start, data
                offset = start + len(data)
            elif follow:
                await asyncio.sleep(POLL_S_MAX)
            else:
                return

    def _find_output(self, task_id: bytes, attempt: int, stream: Stream) -> OutputReader | None:
        """Return a reader for this attempt's output, or None if no process is running it."""
        for child in self._process_manager.children:
            number = child.page.last_started
            request = child.outstanding.get(number)
            if request is not None and (request.key.task_id, request.key.number) == (task_id, attempt):
                return partial(child.read_output, number, stream)
        return None

    def recall(self, keys: Collection[AttemptKey]) -> None:
        """Requeue those of these calls that have not started. Running calls continue.

        Calls that are queued inside a handler process are requeued later, once the process returns them.
        """
        self._concurrent.recall(keys)
        for child in self._process_manager.children:
            matching_keys = [request.key for request in child.outstanding.values() if request.key in keys]
            for key in matching_keys:
                self._interrupted_calls.setdefault(key, False)
            if matching_keys:
                child.recall_queued()
        for request in self._waiting_calls:
            if request.key in keys:
                self._requeue(request)
        self._waiting_calls = [request for request in self._waiting_calls if request.key not in keys]

    def terminate(self, key: AttemptKey, grace_s: float = 0.0) -> None:
        """Interrupt a call, once its child processes have exited or `grace_s` is nearly over. Drops a queued call."""
        self._interrupt(key, force=False, grace_s=grace_s)

    def kill(self, key: AttemptKey) -> None:
        """Kill the process of a call, with its descendants. A queued call is dropped."""
        self._interrupt(key, force=True)

    def _interrupt(self, key: AttemptKey, *, force: bool, grace_s: float = 0.0) -> None:
        """Stop a call wherever it is: in a shared process, in a regular one, or still waiting for a process.

        `force` kills a regular process only if it is running this call or ignores the request to drop it.
        """
        self._concurrent.interrupt(key, force=force)
        for child in self._process_manager.children:
            for number, request in child.outstanding.items():
                if request.key == key:
                    self._interrupted_calls[key] = force or self._interrupted_calls.get(key, False)
                    has_started = child.page.last_started == number
                    if force and (has_started or child.has_ignored_terminate(number, TERMINATE_TIMEOUT_S)):
                        child.kill(number)
                    elif has_started:  # The process will exit, but other calls must not wait out the grace period.
                        child.request_exit()
                        child.recall_queued()
                        child.terminate(number, grace_s)
                    else:  # The call may start before this message arrives, so `_monitor_calls` retries.
                        child.terminate(number, grace_s)
                    return
        for request in self._waiting_calls:
            if request.key == key:
                self._waiting_calls.remove(request)
                self._requeue(request)
                return

    def _redistribute(self, requests: list[LaunchRequest]) -> None:
        """Redispatch calls that a process returned, or had not started when it died.

        Those that were recalled or terminated in the meantime go back to the leader instead.
        """
        still_needed: list[LaunchRequest] = []
        for request in requests:
            if request.key in self._interrupted_calls:
                self._requeue(request)
            else:
                still_needed.append(request)
        if still_needed:
            self.start(still_needed)

    def _start_waiting(self) -> None:
        if self._waiting_calls:
            requests = self._waiting_calls
            self._waiting_calls = []
            self.start(requests)

    # -- Process events ------------------------------------------------------------------------------------------------

    def on_done(self, child: Child, done: list[Done]) -> None:
        """Report these calls as finished, skipping any that were already reported."""
        child.has_started_successfully = True
        outstanding = child.outstanding
        add_outcome = self._outcome_buffer.add
        interrupted = self._interrupted_calls
        for call in done:
            request = outstanding.pop(call.number, None)
            if request is not None:
                if interrupted:
                    interrupted.pop(request.key, None)
                add_outcome(AttemptEnded(request.key, call.outcome, call.started_utc, call.ended_utc, call.report))
        if child.is_retiring and not outstanding:
            child.request_exit()  # Start the exit timeout.

    def on_ready(self, child: Child, ready: Ready) -> None:
        """Start the waiting calls, now that a process has loaded its modules."""
        self._process_manager.on_ready(child, ready)
        if not self._load_lock.locked():
            self._handle_unusable_processes()
        self._start_waiting()

    def on_requeued(self, child: Child, requests: list[LaunchRequest]) -> None:
        self._redistribute(requests)
        if child.is_retiring and not child.outstanding:
            child.request_exit()  # Start the exit timeout.

    def on_recycle_requested(self, child: Child, is_urgent: bool) -> None:
        self._process_manager.on_recycle_requested(child, is_urgent)

    def on_progress_reported(self, child: Child, message: ProgressReported) -> None:
        """Forward a call's progress, unless the call has since finished."""
        request = child.outstanding.get(child.page.last_started)
        if request is not None and request.key.fence == message.fence:
            self._on_progress([AttemptStarted(request.key, child.page.started_utc, message.sanitized_progress)], [])

    def on_exit(self, child: Child) -> None:
        """Handle a process exit: fail its current call, and move its queued calls to other processes.

        An earlier call whose result never arrived is reported as lost, because it may have run.
        """
        last_started = child.page.last_started
        culprit = child.outstanding.pop(last_started, None)
        if culprit is not None:
            self._interrupted_calls.pop(culprit.key, None)
            self._outcome_buffer.add(self._outcome_after_process_exit(child, last_started, culprit))
        elif child.has_hung:
            pass  # Already logged.
        elif child.is_retiring and child.status in (-signal.SIGALRM, -signal.SIGKILL):
            reason = "a non-daemon thread, an atexit hook or a call did not finish"
            log_runner_event(
                logging.INFO, "a handler process was killed while exiting", process=child.pid, reason=reason
            )
        elif child.status != 0 and child.is_ready and not self._is_closing:
            log_runner_event(
                logging.WARNING, "an idle handler process exited", process=child.pid, reason=describe_exit(child)
            )
        lost_calls = [number for number in child.outstanding if number < last_started]
        if culprit is not None or lost_calls:
            child.has_started_successfully = True  # It ran calls, so this is not a start failure.
        self._process_manager.on_exit(child)
        for number in lost_calls:
            # This call may have run and had its result lost in transit, so the attempt must not start again.
            request = child.outstanding.pop(number)
            self._interrupted_calls.pop(request.key, None)
            lost = error_info("ProcessEnded", "the process that ran the handler died before its result arrived")
            self._outcome_buffer.add(attempt_ended(request.key, Outcome.LOST, Report(error=lost)))
        requests = list(child.outstanding.values())
        child.outstanding.clear()
        if requests:
            self._redistribute(requests)
        self._handle_unusable_processes()

    # -- Outcomes ------------------------------------------------------------------------------------------------------

    def _outcome_after_process_exit(self, child: Child, number: int, request: LaunchRequest) -> AttemptEnded:
        """Build the outcome of the call that a process was running when it died.

        A kill meant for the previous call, or for that call's memory limit, can arrive late. This call is then not at
        fault and counts as lost.
        """
        output = child.last_call_output()._asdict()
        started_utc = child.page.started_utc
        outcome = child.outcome
        error = child.report.error
        is_for_other_call = child.killed_for not in (None, number) and not self._is_closing
        is_for_limit = outcome is Outcome.OOM and (error is None or error.type != MEMORY_FULL)
        is_for_other_limit = is_for_limit and error != out_of_memory(memory_limit(request.spec))
        if is_for_other_call or is_for_other_limit:
            lost = error_info("ProcessKilled", "the handler's process was killed while taskd was stopping another call")
            return attempt_ended(request.key, Outcome.LOST, Report(error=lost, **output), started_utc)
        if outcome is Outcome.OK:
            outcome = Outcome.EXIT_NONZERO  # The exit code is 0, but the handler did not return.
        if outcome not in (Outcome.LOST, Outcome.OOM):
            error = error_info(
                "ProcessEnded", f"the process that ran the handler died: {describe_status(child.status)}"
            )
        report = Report(exit_code=child.report.exit_code, signal=child.report.signal, error=error, **output)
        return attempt_ended(request.key, outcome, report, started_utc)

    def _requeue(self, request: LaunchRequest) -> None:
        """Report an unstarted call as PREEMPTED, so that the leader requeues it."""
        self._interrupted_calls.pop(request.key, None)
        self._outcome_buffer.add(attempt_ended(request.key, Outcome.PREEMPTED, Report()))

    def _handle_unusable_processes(self) -> None:
        """Update the offered handlers, and resolve the waiting calls for which no process will become ready.

        They are requeued if the code on disk is broken. They fail if there are no handlers. This is a no-op while the
        processes are healthy.
        """
        if not self._is_loading:
            self._update_offer()
        if self._process_manager.has_no_usable_code or self._concurrent.processes.has_no_usable_code:
            self.requeue_waiting()
        elif not self._process_manager.handlers and not self._is_loading:
            self._fail_waiting(error_info("NoHandler", "this worker has no handlers"))

    def _fail_waiting(self, error: ErrorInfo) -> None:
        waiting = self._waiting_calls
        self._waiting_calls = []
        for request in waiting:
            self._outcome_buffer.add(spawn_failed(request.key, error))

    # -- Monitoring ----------------------------------------------------------------------------------------------------

    def _monitor_calls(self) -> None:
        """Report started calls, check memory limits, recall calls queued behind a long call, and retry kills.

        Runs periodically while any process has calls.
        """
        has_idle_process = any(
            child.can_accept_calls and not child.outstanding for child in self._process_manager.children
        )
        started: list[AttemptStarted] = []
        has_calls = False
        for child in self._process_manager.children:
            number = child.page.last_started
            request = child.outstanding.get(number)
            has_calls |= bool(child.outstanding)
            child.is_stuck = False
            if request is None:
                continue  # No call is running in this process.
            started_utc = child.page.started_utc
            running_s = time.time() - started_utc
            # After a clock step the start may be in the future, but the time limit must still apply.
            has_just_started = 0 <= running_s < STARTED_AFTER_S
            if number != child.last_reported_start and not has_just_started:
                child.last_reported_start = number
                started.append(AttemptStarted(request.key, started_utc))
            if limit_bytes := memory_limit(request.spec):
                child.check_memory(limit_bytes, running_s)
            if running_s >= STUCK_S:
                child.is_stuck = True
                if has_idle_process and len(child.outstanding) > 1:
                    child.recall_queued()

        for key, force in tuple(self._interrupted_calls.items()):
            if force:
                self.kill(key)
        self._monitor_timer = self._loop.call_later(MONITOR_INTERVAL_S, self._monitor_calls) if has_calls else None
        if started:
            self._on_progress(started, [])

    def _start_child(self, owner: ChildOwner, setup: Setup) -> Child:
        self._children_started += 1
        name = f"{self._context.worker}.{self._children_started}"
        return Child(owner, self._supervisor, self._environment, name, setup, log=self._log)


def _output_size(read: OutputReader) -> int:
    """Return the current size of a call's output by reading to its end."""
    size = 0
    while (chunk := read(size)) is not None and chunk[1]:
        size = chunk[0] + len(chunk[1])
    return size
