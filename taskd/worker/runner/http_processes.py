"""Makes HTTP calls in processes that run as the task user, on workers where that differs from the daemon's user.

The kernel and local services authorize a connection by its user, so the daemon must not connect on behalf of a task.
Each (owner, origin) pair gets one process (http_program.py), which makes any number of concurrent calls.
"""

import asyncio
import logging
import os
from collections.abc import Callable

import msgspec

from taskd.core.tasks.spec import ErrorInfo, Outcome, TaskSpec, decode_report, error_info
from taskd.protocol.messages import AttemptKey
from taskd.util.system import subprograms
from taskd.util.system.hangs import HangDetector
from taskd.worker.runner.base import WorkerContext, log_runner_event
from taskd.worker.runner.http_program import (
    CallFinished,
    CancelCall,
    HalfCloseCall,
    PingProcess,
    ReadyForCalls,
    StartCall,
)
from taskd.worker.runner.http_response import CallResult
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.runner.task_process import TaskProcess
from taskd.worker.supervisor.machine_check import error_type
from taskd.worker.supervisor.messages import CommandLine, ProcessExited, ProcessStarted, StartProcess

START_TIMEOUT_S = 60.0
IDLE_TIMEOUT_S = 60.0
IDLE_PROCESSES_MAX = 4  # Each process uses about 40 MB.
CLOSE_TIMEOUT_S = 5.0
UNSENT_BYTES_MAX = 64 << 20  # Unread requests must not pile up after their calls have finished.
STDERR_BYTES_MAX = 4096  # How much of a dead process's output is shown.
# These variables specify the certificate authorities that the operator configured for the daemon.
TRUST_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR")

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(ReadyForCalls | CallFinished).decode


class CallsAsTaskUser:
    """Manages a worker's HTTP call processes; see `HalfClosingCalls` in http_client.py."""

    def __init__(self, context: WorkerContext, supervisor: SupervisorClient) -> None:
        self._context = context
        self._supervisor = supervisor
        self._processes: list[HttpProcess] = []  # oldest first
        self._started_count = 0

    async def open(self) -> None:
        """No-op: processes are started on demand."""

    async def call(self, key: AttemptKey, spec: TaskSpec) -> CallResult:
        """Make an attempt's HTTP call in the process for its owner and origin, without the daemon's privileges."""
        # A service's URL may contain a password. Without an origin, the process runs as the handler user, so the
        # owner's commands cannot read its memory.
        origin = spec.origin if spec.type == "http" else ""
        try:
            process = self._get_or_start_process(spec.owner, origin)
        except OSError as error:
            return CallResult(
                error=error_info(error_type(error), f"cannot start the process that makes HTTP calls: {error}"),
                is_sent=False,
            )
        return await process.call(key, spec)

    def half_close(self, key: AttemptKey) -> bool:
        return any(process.half_close(key) for process in self._processes)

    async def close(self) -> None:
        for process in self._processes:
            process.stop()
        if self._processes:
            await asyncio.wait([process.exited for process in self._processes], timeout=CLOSE_TIMEOUT_S)

    def _get_or_start_process(self, owner: str, origin: str) -> HttpProcess:
        """Find or start the process for this owner and origin. Raises OSError.

        Before starting one, all idle processes except the most recent IDLE_PROCESSES_MAX are stopped, to save memory.
        """
        usable = [process for process in self._processes if process.is_usable]
        for process in usable:
            if (process.owner, process.origin) == (owner, origin):
                return process
        idle = [process for process in usable if process.is_idle]
        for process in idle[:-IDLE_PROCESSES_MAX]:
            process.stop()
        self._started_count += 1
        name = f"{self._context.worker}.http.{self._started_count}"
        process = HttpProcess(self._supervisor, name, owner, origin, self._processes.remove)
        self._processes.append(process)
        return process


class HttpProcess:
    """One process and its calls. Its responses are untrusted, because it runs as the same user as other tasks."""

    def __init__(
        self, supervisor: SupervisorClient, name: str, owner: str, origin: str, on_exit: Callable[[HttpProcess], None]
    ) -> None:
        """Ask the supervisor to start the process. Raises OSError."""
        self.owner = owner
        self.origin = origin
        self.is_usable = True
        self._is_ready = False
        self._has_failed_to_start = False
        self._on_exit = on_exit
        self._loop = asyncio.get_running_loop()
        self.exited = self._loop.create_future()
        self._calls: dict[int, asyncio.Future[CallResult]] = {}
        self._call_numbers: dict[AttemptKey, int] = {}
        self._unsent: dict[int, StartCall] = {}  # until the process is ready
        self._last_call_number = 0
        self._response_count = 0
        self._idle_timer: asyncio.TimerHandle | None = None
        variables = {variable: os.environ[variable] for variable in TRUST_VARIABLES if variable in os.environ}
        variables["PYTHONNOUSERSITE"] = "1"  # Tasks may be able to write modules into the home of this user.
        command = CommandLine(tuple(subprograms.command("http")), variables)
        with TaskProcess(supervisor, name, "http") as process:
            process.add_reply_pipe(self._on_response, self.stop)
            self._requests = process.add_request_socket()
            process.start(StartProcess(name, _encode(command), owner=owner, origin=origin), self)
        self._process = process
        self._hang_detector = HangDetector(self._probe, self._on_hung)
        self._start_timer = self._loop.call_later(START_TIMEOUT_S, self._on_hung)

    @property
    def is_idle(self) -> bool:
        return not self._calls

    async def call(self, key: AttemptKey, spec: TaskSpec) -> CallResult:
        """Send a call to the process and wait for its result. Cancellation is propagated to the process."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._last_call_number += 1
        call_number = self._last_call_number
        self._calls[call_number] = self._loop.create_future()
        self._call_numbers[key] = call_number
        self._unsent[call_number] = StartCall(call_number, key.without_signature, spec)
        try:
            self._send_calls_if_ready()
            return await self._calls[call_number]
        except asyncio.CancelledError:
            if self._requests.unsent_bytes > UNSENT_BYTES_MAX:
                # The process is not reading its requests. Another task of the same user may have suspended it.
                self.stop()
            elif self.is_usable and self._is_ready:
                self._requests.send(_encode(CancelCall(call_number)))
            raise
        finally:
            del self._calls[call_number], self._call_numbers[key]
            self._unsent.pop(call_number, None)
            if self.is_idle and self.is_usable:
                self._idle_timer = self._loop.call_later(IDLE_TIMEOUT_S, self.stop)

    def half_close(self, key: AttemptKey) -> bool:
        """Ask the process to half-close a call's connection. Returns False if it does not have the call."""
        if key not in self._call_numbers or not self._is_ready or not self.is_usable:
            return False
        self._requests.send(_encode(HalfCloseCall(self._call_numbers[key])))
        return True

    def stop(self) -> None:
        """Kill the process. Its calls are lost."""
        self.is_usable = False
        self._process.kill()

    def _send_calls_if_ready(self) -> None:
        if self._is_ready:
            for start in self._unsent.values():
                self._requests.send(_encode(start))
            self._unsent.clear()

    def _probe(self) -> int | None:
        """Return the response count while a request is unread. Otherwise return None, and ping a process with calls.

        HangDetector reports a hang if this value stays the same for too long. A healthy process reads requests
        immediately, even during other calls. The ping is needed because a full service gets no further calls.
        """
        if self._requests.has_unread_data:
            return self._response_count
        if self._calls and self._is_ready:
            self._requests.send(_encode(PingProcess()))
        return None

    def _on_hung(self) -> None:
        """Stop the process because it does not start or read its requests, so that a new one replaces it."""
        log_runner_event(
            logging.WARNING,
            "a process for HTTP calls is not accepting calls and is being replaced",
            process=self._process.name,
        )
        self.stop()

    def _on_response(self, frame: bytes) -> None:
        response = _decode(frame)
        self._response_count += 1
        if isinstance(response, ReadyForCalls):
            self._start_timer.cancel()
            self._is_ready = self.is_usable  # Its last responses are also read after it has exited.
            self._send_calls_if_ready()
        elif (call := self._calls.get(response.number)) is not None and not call.done():
            call.set_result(response.result)

    def on_started(self, start_event: ProcessStarted) -> None:
        """No-op: calls wait until the process reports that it is ready."""

    def on_exited(self, exit_event: ProcessExited) -> None:
        """Read the process's last responses, and finish the remaining calls with the reason for its exit."""
        self.is_usable = False
        self._process.drain_replies()
        self._has_failed_to_start = exit_event.outcome == Outcome.SPAWN_FAILED
        stderr_text = os.pread(self._process.stderr, STDERR_BYTES_MAX, 0).decode(errors="replace")
        exit_error = ErrorInfo("ProcessEnded", "the process that makes HTTP calls has died", stderr_text)
        self.on_lost(exit_event.name, decode_report(exit_event.report).error or exit_error)

    def on_lost(self, name: str, error: ErrorInfo) -> None:
        """Clean up after the process is gone, and finish its pending calls with `error`."""
        self.is_usable = False
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._start_timer.cancel()
        self._hang_detector.close()
        self._process.close()
        for number, call in self._calls.items():
            if not call.done():
                is_sent = number not in self._unsent
                call.set_result(CallResult(error=error, is_sent=is_sent, is_lost=not self._has_failed_to_start))
        self._on_exit(self)
        self.exited.set_result(None)
