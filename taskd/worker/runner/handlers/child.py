"""The pool's handle for one handler process: its startup, calls, messages and exit.

A process's calls are numbered from 1. A call is outstanding from when it is sent until it finishes or is requeued. The
page is memory shared with the process; `page.last_started` is the number of the most recently started call.
"""

import asyncio
import contextlib
import logging
import math
import os
import signal
import time
from collections.abc import Callable, Mapping
from typing import Protocol

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.retry import idempotency_key
from taskd.core.tasks.spec import MILLI_PER_UNIT, ErrorInfo, Outcome, Report, TaskSpec, decode_report
from taskd.util.system import subprograms
from taskd.util.system.hangs import HangDetector
from taskd.util.system.sparse_files import read_past_hole
from taskd.worker.runner.base import log_runner_event
from taskd.worker.runner.handlers.messages import (
    FRAME_FILES_MAX,
    Call,
    CallsReturned,
    Done,
    Logged,
    ProgressReported,
    Ready,
    RecallCalls,
    RecycleRequested,
    Setup,
    Terminate,
    ToProcess,
    decode_done,
    decode_ready,
    decode_to_pool,
    encode,
)
from taskd.worker.runner.handlers.shared_memory import SharedPage
from taskd.worker.runner.handlers.worker_log import HandlerLog, LoggedOutput
from taskd.worker.runner.output.memory_capture import WrittenOutput, read_output_since
from taskd.worker.runner.output.output import CHUNK_BYTES
from taskd.worker.runner.output.retention import Stream
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.runner.task_process import TaskProcess
from taskd.worker.supervisor.messages import CommandLine, ProcessExited, ProcessStarted, StartProcess
from taskd.worker.supervisor.shim.task_files import INPUTS_VARIABLE

# Reads one call's output from an offset. Returns the actual offset and the data, or None once the call has finished.
OutputReader = Callable[[int], tuple[int, bytes] | None]

FRAME_CALLS_BYTES = 256 << 10  # Larger batches of calls are split into frames, so that the first call can start early.
EXIT_TIMEOUT_S = 5.0  # Time allowed for handlers' exit hooks when a process is retired.
STDERR_TAIL_BYTES = 2000
DESCRIPTORS = (3, 4, 5, 6, 7)  # in the child: the two pipes, the two sockets and the shared page
# Memory is rechecked after this fraction of a call's age (most calls are short), or after MEMORY_CHECK_S_MAX.
MEMORY_CHECK_SHARE = 0.1
MEMORY_CHECK_S_MAX = 1.0


def memory_limit(spec: TaskSpec) -> int:
    """Return a call's memory limit in bytes, or 0 if it has none."""
    return spec.resources.get("memory", 0) // MILLI_PER_UNIT


class ChildOwner(Protocol):
    """Receives the events of a handler process. Implemented by the pool."""

    def on_ready(self, child: Child, ready: Ready) -> None:
        """The process has loaded its modules."""

    def on_done(self, child: Child, done: list[Done]) -> None:
        """Calls have finished. Some may already have been reported."""

    def on_requeued(self, child: Child, requests: list[LaunchRequest]) -> None:
        """The process returned these calls and will never start them."""

    def on_recycle_requested(self, child: Child, is_urgent: bool) -> None:
        """The process asks to be replaced."""

    def on_progress_reported(self, child: Child, message: ProgressReported) -> None:
        """A call reports progress."""

    def on_exit(self, child: Child) -> None:
        """The process and its descendants have exited. `child.outstanding` holds the unfinished calls."""


class Child:
    """A started handler process."""

    def __init__(
        self,
        owner: ChildOwner,
        supervisor: SupervisorClient,
        environment: Mapping[str, str],
        name: str,
        setup: Setup,
        *,
        log: HandlerLog,
    ) -> None:
        """Ask the supervisor to start the process under `name`, and send it its setup. Raises OSError."""
        self.outstanding: dict[int, LaunchRequest] = {}  # by call number, in the order sent; the first call is running
        self.is_ready = False
        self.pid = 0  # 0 until the process is ready
        self.has_started_successfully = False  # If set, e.g. after a completed call, an exit is not a start failure.
        self.has_requested_recycling = False
        self.is_retiring = False  # The process receives no more calls.
        self.is_stuck = False  # Its current call has run for at least STUCK_S (pool.py).
        self.last_reported_start = 0  # the number of the last call that was reported as started
        # Number of the call it was killed for; 0 if no specific call, None if not killed.
        self.killed_for: int | None = None
        self.has_hung = False  # The process was killed because it did not start its next call.
        # Set on exit: the outcome, the loading step that the process was in, and the tail of its stderr.
        self.outcome = Outcome.LOST
        self.report = Report()
        self.step = ""
        self.stderr_tail = ""
        self.started_at = time.monotonic()
        self.setup = setup
        self._owner = owner
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._last_sent_number = 0
        self._returnable_up_to = 0  # the last call that the process was asked to return or terminate
        self._terminate_requested_at: dict[int, float] = {}  # monotonic, by call number
        self._memory_checked_at = 0.0  # monotonic
        self._exit_timer: asyncio.TimerHandle | None = None
        with TaskProcess(supervisor, name, "handler") as process:  # messages.py describes these connections.
            process.add_reply_pipe(self.on_results, self.on_protocol_error)
            process.add_reply_pipe(self.on_notice, self.on_protocol_error)
            self._stream = process.add_request_socket()
            self._control = process.add_packet_socket()
            self.page = SharedPage(process.add_file(SharedPage.create_memfd()))
            process.add_close_callback(self.page.close)
            process.start(_start_message(name, environment, supervisor), self, shares_output=True)
        self._process = process
        self._shared_output = LoggedOutput(log, process.stdout, process.stderr) if setup.is_concurrent else None
        self._stream.send(encode(setup))
        self._hang_detector = HangDetector(self._pending_start_marker, self._on_hung)

    @property
    def status(self) -> int:
        """The exit code, or the negated signal number."""
        code = self.report.exit_code
        return code if code is not None else -(self.report.signal or signal.SIGKILL)

    @property
    def next_number(self) -> int:
        return self._last_sent_number + 1

    @property
    def can_accept_calls(self) -> bool:
        return self.is_ready and not self.is_retiring

    # -- Messages to the process ---------------------------------------------------------------------------------------

    def send(self, requests: list[LaunchRequest]) -> None:
        """Queue calls in the process."""
        if self._shared_output is not None:
            self._shared_output.expect_output()
        calls: list[Call] = []
        inputs: dict[str, int] = {}  # this frame's descriptors, by path
        size = 0
        for request in requests:
            self._last_sent_number += 1
            self.outstanding[self._last_sent_number] = request
            spec = request.spec
            key = request.key.without_signature
            memory_bytes = memory_limit(spec) if spec.resources else 0
            # Positional arguments, because this runs for every call.
            call = Call(
                self._last_sent_number,
                spec.type,
                spec.params,
                key,
                spec.env,
                spec.cwd,
                spec.secrets,
                spec.array_task,
                spec.many,
                memory_bytes,
                spec.labels,
                INPUTS_VARIABLE in spec.env and _open_inputs_once(spec.env[INPUTS_VARIABLE], inputs),
                spec.key_source and idempotency_key(key.task_id, spec),
            )
            calls.append(call)
            size += len(spec.params)
            if size > FRAME_CALLS_BYTES or len(inputs) == FRAME_FILES_MAX:
                self._stream.send(encode(calls), tuple(inputs.values()))
                calls = []
                inputs = {}
                size = 0
        if calls:
            self._stream.send(encode(calls), tuple(inputs.values()))

    def recall_queued(self) -> None:
        """Ask the process to return all calls that it has not started."""
        self._returnable_up_to = self._last_sent_number
        self._send_control(RecallCalls(self._last_sent_number))

    def terminate(self, number: int, grace_s: float = 0.0) -> None:
        """Ask the handler process to stop the call with this sequence number, or hand it back if not yet started.

        If the process then exits, its descendants get the rest of `grace_s`. The time of the first request is recorded
        for `has_ignored_terminate`.
        """
        self._returnable_up_to = max(self._returnable_up_to, number)
        if number not in self._terminate_requested_at:
            self._terminate_requested_at = {
                other: requested_at
                for other, requested_at in self._terminate_requested_at.items()
                if other in self.outstanding
            }
            self._terminate_requested_at[number] = time.monotonic()
        if grace_s:
            self._process.start_grace_period(grace_s)
        self._send_control(Terminate(number, grace_s))

    def has_ignored_terminate(self, number: int, for_s: float) -> bool:
        """Whether the process has ignored `terminate` for `for_s` seconds despite not being busy with a call."""
        waited_s = time.monotonic() - self._terminate_requested_at.get(number, math.inf)
        return waited_s >= for_s and self.page.last_started not in self.outstanding

    def kill(self, number: int | None = None) -> None:
        """Kill the process and its group. `number` is the call being targeted, if any."""
        if self.killed_for is None:
            self.killed_for = number or 0
        self._process.kill()

    def check_memory(self, limit_bytes: int, age_s: float) -> None:
        """Have the shim kill the process if it exceeds its call's memory limit, unless it was checked recently.

        `age_s` is how long the call has been running. Older calls are checked less often.
        """
        now = time.monotonic()
        if now - self._memory_checked_at >= min(age_s * MEMORY_CHECK_SHARE, MEMORY_CHECK_S_MAX):
            self._memory_checked_at = now
            self._process.check_memory(limit_bytes)

    def request_exit(self) -> None:
        """Let the process finish its calls and then exit.

        Call this again once its last call has finished: only then does the exit timeout start.
        """
        if not self.is_retiring:
            self.is_retiring = True
            self._stream.shutdown_write()
        if not self.outstanding and self._exit_timer is None:
            self._exit_timer = self._loop.call_later(EXIT_TIMEOUT_S, self.kill)

    def last_call_output(self) -> WrittenOutput:
        """Return the output of the most recently started call."""
        return read_output_since(self._process.stdout, self._process.stderr, *self.page.output_offsets)

    def read_output(self, number: int, stream: Stream, offset: int) -> tuple[int, bytes] | None:
        """Return the actual offset and the next output of a call from `offset`, or None unless it is running.

        The actual offset is later than requested if older output was discarded. Both are relative to the start of the
        call's output.
        """
        if number not in self.outstanding or self.page.last_started != number:
            return None
        is_stdout = stream == "stdout"
        descriptor = self._process.stdout if is_stdout else self._process.stderr
        call_start = self.page.output_offsets[0 if is_stdout else 1]
        start, data = read_past_hole(descriptor, call_start + offset, CHUNK_BYTES)
        # If this call just finished, the data may belong to a later one.
        return (start - call_start, data) if self.page.last_started == number else None

    def _pending_start_marker(self) -> int | None:
        """Return HangDetector's marker: the last started call's number if the next is due to start, else None.

        A process is not monitored while it is idle or running a call, however long that call takes.
        """
        last_started = self.page.last_started
        next_due = next(iter(self.outstanding), 0)
        return last_started if next_due > last_started else None

    def _on_hung(self) -> None:
        """Kill a process that no longer accepts calls, so that a new one replaces it."""
        log_runner_event(
            logging.WARNING, "a handler process is not accepting calls and is being replaced", process=self.pid
        )
        self.has_hung = True
        self.is_retiring = True
        self.kill()

    def _send_control(self, message: ToProcess) -> None:
        # The process is not reading, or it is dead and the supervisor will report that.
        with contextlib.suppress(OSError):
            self._control.send(encode(message))

    # -- Messages from the process -------------------------------------------------------------------------------------

    def on_results(self, frame: bytes) -> None:
        """Handle a frame from the results pipe. The first is Ready, and all others list finished calls."""
        if self.is_ready:
            self._owner.on_done(self, decode_done(frame))
        else:
            ready = decode_ready(frame)
            self.is_ready = True
            self.pid = ready.pid
            self._owner.on_ready(self, ready)

    def on_protocol_error(self) -> None:
        """Kill the process: a handler wrote to one of our pipes, so no further message can be trusted."""
        self.is_retiring = True
        self.kill(None if self.setup.is_concurrent else self.page.last_started)

    def on_notice(self, frame: bytes) -> None:
        """Handle a frame from the notices pipe: log a record, or pass the event to the pool."""
        message = decode_to_pool.decode(frame)
        if isinstance(message, CallsReturned):
            self._on_calls_returned(message)
        elif isinstance(message, RecycleRequested):
            self.has_requested_recycling = True
            self._owner.on_recycle_requested(self, message.is_urgent)
        elif isinstance(message, Logged):
            self._log.write(message)
        else:
            self._owner.on_progress_reported(self, message)

    def _on_calls_returned(self, returned: CallsReturned) -> None:
        """Pass the unstarted calls that the process returned on to the pool.

        A process that returns calls that were neither recalled nor terminated is killed.
        """
        if returned.last > self._returnable_up_to:  # Otherwise a call could bounce between processes forever.
            self.on_protocol_error()
            return
        numbers = [number for number in self.outstanding if returned.first <= number <= returned.last]
        requests = [self.outstanding.pop(number) for number in numbers]
        if requests:
            self._owner.on_requeued(self, requests)

    # -- Exit ----------------------------------------------------------------------------------------------------------

    def on_started(self, start_event: ProcessStarted) -> None:
        """No-op: the process is unusable until it sends Ready."""

    def on_exited(self, exit_event: ProcessExited) -> None:
        self._on_exit(Outcome(exit_event.outcome), decode_report(exit_event.report))

    def on_lost(self, name: str, error: ErrorInfo) -> None:
        """Treat the process as lost, because the supervisor is gone."""
        self._on_exit(Outcome.LOST, Report(error=error))

    def _on_exit(self, outcome: Outcome, report: Report) -> None:
        """Collect the remaining messages, results and output of the exited process, and notify the owner."""
        self._hang_detector.close()
        self.outcome = outcome
        self.report = report
        self._process.drain_replies()
        if self._shared_output is not None:
            self._shared_output.close()
        if results := self.page.results():  # Results that the process did not send before it died.
            self._owner.on_done(self, results)
        self.step = self.page.step
        stderr_text = self.last_call_output().stderr_tail[-STDERR_TAIL_BYTES:].decode(errors="replace").strip()
        self.stderr_tail = report.error.message if report.error is not None else stderr_text
        self._owner.on_exit(self)
        if self._exit_timer is not None:
            self._exit_timer.cancel()
        self._process.close()


def _open_inputs_once(path: str, opened: dict[str, int]) -> bool:
    """Open the file of upstream results at `path` and add it to `opened`, so that its descriptor is sent with a call.

    Returns False if it is already in `opened`, because calls in one frame share a descriptor, or if it cannot be
    opened.
    """
    if path in opened:
        return False
    try:
        opened[path] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:  # The handler also gets an error if it reads its inputs.
        log_runner_event(logging.ERROR, "cannot open the inputs of a call", reason=error.strerror)
        return False
    return True


def _start_message(name: str, environment: Mapping[str, str], supervisor: SupervisorClient) -> StartProcess:
    # The single-file executable has variables that point to its unpacked files. Other users cannot read those files,
    # so only a process of our own user gets the variables.
    variables = dict(environment) if supervisor.runs_tasks_as_other_user else subprograms.environment(environment)
    command_line = CommandLine(tuple(subprograms.command("handlers", *DESCRIPTORS)), variables)
    return StartProcess(name, encode(command_line), terminates_leftovers=True)
