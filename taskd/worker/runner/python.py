"""Runs `python` tasks, the function calls submitted by a `taskd.Executor`, in reusable processes.

Each process is tied to one Executor, owner, interpreter, environment and module archive. It runs one task at a time and
never has another user's modules or secrets in memory. There is at most one process per slot. The processes run
python_program.py; the worker itself never unpickles anything.
"""

import asyncio
import logging
import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from pathlib import Path

import msgspec
from msgspec import Struct, structs

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import (
    OUTPUT_TAIL_BYTES,
    ErrorInfo,
    FilesSpec,
    Outcome,
    Report,
    TaskSpec,
    decode_report,
    error_info,
)
from taskd.errors import DiskUnresponsive
from taskd.files.keys import task_key
from taskd.files.staging import FileTransfer
from taskd.protocol.messages import AttemptKey, AttemptStarted
from taskd.util.ipc.frames import close_all
from taskd.util.system.hangs import HangDetector
from taskd.util.system.path_executor import PathExecutor
from taskd.util.system.programs import find_pythons
from taskd.worker.runner.base import (
    STARTED_AFTER_S,
    OnProgress,
    OutcomeBuffer,
    WorkerContext,
    attempt_ended,
    log_runner_event,
    spawn_failed,
)
from taskd.worker.runner.handlers.process_manager import describe_status
from taskd.worker.runner.output.memory_capture import MemoryCapture, WrittenOutput
from taskd.worker.runner.start_message import build_command_line, start_message
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.runner.task_process import TaskProcess
from taskd.worker.supervisor.machine_check import error_type
from taskd.worker.supervisor.messages import CommandLine, ProcessExited, ProcessStarted

PROGRAM = Path(__file__).with_name("python_program.py")
# The program gets its own namespace, because the user's functions may look up their globals in `__main__`.
BOOTSTRAP_CODE = 'exec(compile(open(5).read(), "taskd", "exec"), {"__name__": "taskd"})'
IDLE_S = 60.0
# Idle time after which a process with reserved memory or GPUs exits. Other tasks may already need these resources.
RESERVED_IDLE_S = 5.0
EXIT_S_MAX = 5.0  # Time allowed for the exit hooks of libraries.
CLOSE_S_MAX = 15.0
# Limit on the stdout and stderr, combined, that a task sends to the client. In base64, this plus 256 KiB of outcomes
# fits in one result. The shim retains at least this much of each stream: half of CALL_OUTPUT_BYTES_MAX.
FORWARDED_BYTES_MAX = 512 << 10
UNREADABLE_REPLY = ErrorInfo(
    "UnreadableAnswer", "the function wrote to file descriptor 3, which is reserved for replies to the worker"
)


class Params(Struct, frozen=True):
    """The task params that the worker needs. The rest are read only by the Python process."""

    python: str = ""  # "3.11", or a path
    executor: str = ""
    modules: str = ""
    send: tuple[str, ...] = ()  # the task's archives to unpack in the process's working directory


class ProcessKind(Struct, frozen=True, array_like=True):
    """The reuse key of a process: tasks with equal ProcessKind values can share one."""

    owner: str
    origin: str
    line: CommandLine
    resources: dict[str, int]
    executor: str
    modules: str
    archive_names: tuple[str, ...]  # archives passed to the shim, in `FilesSpec.needed` order


class CallsReply(Struct, frozen=True):
    """A process's reply after it has run the calls of a task."""

    took: float = 0.0
    calls: str = ""  # Pickled outcomes for the client. Empty if the process cannot be reused.
    error: ErrorInfo | None = None


_encode_json = msgspec.json.Encoder().encode
_decode_params = msgspec.json.Decoder(Params).decode
_decode_reply = msgspec.json.Decoder(CallsReply).decode


class PythonRunner:
    """A worker's pool of Python processes. Implements `TaskRunner`."""

    def __init__(
        self,
        context: WorkerContext,
        on_progress: OnProgress,
        supervisor: SupervisorClient,
        file_access: tuple[str, str],
        processes_max: int,
        path: str,
    ) -> None:
        """`file_access` is (file socket path, secret for deriving task keys). `path` is the PATH that tasks get."""
        self.pythons: dict[str, str] = {}  # executables by version
        self.path_disk = PathExecutor("a directory in PATH", "this worker offers no Python")
        self._path = path
        self.on_progress = on_progress
        self.file_access = file_access
        self.context = context
        self.supervisor = supervisor
        self._processes_max = processes_max
        self.finished_buffer = OutcomeBuffer(on_progress)
        self.processes: list[PythonProcess] = []
        self._started_count = 0

    async def open(self) -> None:
        """Discover the installed Python versions. Processes are started on demand."""

        def find() -> None:
            self.pythons = find_pythons(self._path)

        with suppress(DiskUnresponsive):  # The search continues in its thread and sets `pythons` when done.
            await self.path_disk.run(find)

    def start(self, requests: list[LaunchRequest]) -> None:
        for request in requests:
            self.start_with_files(request, ())

    def start_with_files(self, request: LaunchRequest, input_fds: Sequence[int]) -> None:
        """Start a Python function attempt whose input files are already open, reusing a process if possible.

        `input_fds` holds the descriptors of `spec.files.required_archives`, followed by that of TASKD_INPUTS if the
        task has one. The caller closes them.
        """
        names = request.spec.files.required_archives if request.spec.files is not None else ()
        archive_fds = input_fds[: len(names)]
        files: list[int] = []
        try:
            for descriptor in archive_fds:
                files.append(os.dup(descriptor))
            process = self._get_or_start_process(
                request.spec, dict(zip(names, archive_fds, strict=True)), input_fds[len(names) :]
            )
        except (msgspec.DecodeError, ValueError, OSError) as error:
            close_all(files)
            self.finished_buffer.add(spawn_failed(request.key, error_info(error_type(error), str(error))))
        else:
            process.run_attempt(request, files)

    def shut_down_executor(self, executor_id: str) -> None:
        """Retire the processes of an Executor that was shut down. Calls in progress run to completion."""
        for process in self.processes:
            if process.kind.executor == executor_id and not process.is_retiring:
                process.retire()

    def terminate(self, key: AttemptKey, signal_number: int = signal.SIGTERM) -> None:
        """Signal the process running this attempt, which is the only way to interrupt a running function."""
        for process in self.processes:
            if process.request is not None and process.request.key == key:
                process.signal(signal_number)

    def kill(self, key: AttemptKey) -> None:
        """Kill the process running this attempt, along with its descendants."""
        self.terminate(key, signal.SIGKILL)

    async def close(self) -> None:
        """Kill all processes and report their attempts as finished."""
        for process in self.processes:
            process.signal(signal.SIGKILL)
        if self.processes:
            await asyncio.wait([process.exited for process in self.processes], timeout=CLOSE_S_MAX)
        for process in tuple(self.processes):
            process.on_lost(
                "", error_info("Unkillable", "the process running the function was killed but has not exited")
            )
        self.finished_buffer.close()

    def _build_reuse_key(self, spec: TaskSpec) -> ProcessKind:
        """Return everything that must match for this task to run in an existing Python process.

        Raises msgspec.DecodeError or ValueError if the params are invalid.
        """
        params = _decode_params(spec.params)
        files = spec.files or FilesSpec()
        if not set(params.send) <= set(files.send):
            raise ValueError("the params reference an archive that is not in `send`")
        archive_names = structs.replace(files, send=params.send).required_archives
        python = params.python
        # `python` is a path, a version such as "3.11", or empty for `python3`.
        program = python if "/" in python else self.pythons.get(python, f"python{python or 3}")
        if files.environment:
            program = "python3"  # The shim puts the project's environment first in PATH.
        transfer = FileTransfer(socket="", key="", data=files.data_parts, project=files.project, names=archive_names)
        line = build_command_line(
            spec, (program, "-c", BOOTSTRAP_CODE), transfer if archive_names else None, self.context, self.supervisor
        )
        return ProcessKind(
            spec.owner, spec.origin, line, spec.resources, params.executor, params.modules, archive_names
        )

    def _get_or_start_process(self, spec: TaskSpec, files: Mapping[str, int], inputs: Sequence[int]) -> PythonProcess:
        """Return a matching idle process, or start one. If the pool is full, retire the least recently used.

        `files` maps the task's archive names to descriptors, and `inputs` holds the descriptor of TASKD_INPUTS, if any.
        Raises OSError, or msgspec.DecodeError or ValueError for invalid params.
        """
        kind = self._build_reuse_key(spec)
        usable = [process for process in self.processes if not process.is_retiring]
        idle_by_last_use = sorted(
            (process for process in usable if process.request is None), key=attrgetter("started_utc")
        )
        for process in reversed(idle_by_last_use):  # Prefer the most recently used process.
            if process.kind == kind:
                return process
        if idle_by_last_use and len(usable) >= self._processes_max:
            idle_by_last_use[0].retire()
        self._started_count += 1
        input_fds = [*(files[name] for name in kind.archive_names), *inputs]
        process = PythonProcess(self, f"{self.context.worker}.python.{self._started_count}", spec, kind, input_fds)
        self.processes.append(process)
        return process


class PythonProcess:
    """A reusable Python process and the attempt it is currently running."""

    def __init__(
        self, runner: PythonRunner, name: str, spec: TaskSpec, kind: ProcessKind, input_fds: Sequence[int]
    ) -> None:
        """Start the process through the supervisor. Raises OSError.

        `spec` is its first task. `input_fds` are passed to its shim; the caller closes them.
        """
        self.kind = kind
        self.request: LaunchRequest | None = None
        self.is_retiring = False  # If set, the process gets no more calls.
        self._was_signalled = False
        self._has_hung = False
        self._error: ErrorInfo | None = None  # why the worker killed the process
        self._reply_count = 0
        self.started_utc = 0.0  # when the last attempt started
        self._runner = runner
        self._loop = asyncio.get_running_loop()
        self.exited = self._loop.create_future()
        self._timer: asyncio.TimerHandle | None = None
        with TaskProcess(runner.supervisor, name, "python") as process:
            self._replies = process.add_reply_pipe(self._on_reply, self._on_invalid_reply)
            self._requests = process.add_request_socket()
            process.add_file(os.open(PROGRAM, os.O_RDONLY | os.O_CLOEXEC))
            process.start(start_message(name, spec, kind.line, input_fds, runner.context), self, input_fds)
        self._process = process
        self._output_capture = MemoryCapture(process.stdout, process.stderr)
        self._hang_detector = HangDetector(self._pending_read_marker, self._on_hung)

    def run_attempt(self, request: LaunchRequest, files: list[int]) -> None:
        """Send an attempt to the process. Takes ownership of the descriptors in `files`."""
        self.request = request
        self.started_utc = time.time()
        started = AttemptStarted(request.key, self.started_utc)
        self._set_timer(STARTED_AFTER_S, partial(self._runner.on_progress, [started], []))
        variables = self._runner.context.environment(request.key.without_signature, request.spec.array_task)
        files_socket, secret = self._runner.file_access
        spec = request.spec
        task = {
            "params": msgspec.Raw(spec.params),
            "variables": variables,
            "files": spec.files.required_archives if spec.files else (),
            "store": (files_socket, task_key(secret, spec.owner, spec.origin, request.key)),
        }
        self._requests.send(_encode_json(task), files)

    def signal(self, signal_number: int) -> None:
        """Stop the process with SIGTERM or SIGKILL."""
        self.is_retiring = True
        self._was_signalled = True
        if signal_number == signal.SIGKILL:
            self._process.kill()
        else:
            self._process.terminate()

    def retire(self) -> None:
        """Make the process exit as soon as it is idle."""
        self.is_retiring = True
        if self.request is None:
            self._requests.shutdown_write()
            self._set_timer(EXIT_S_MAX, partial(self.signal, signal.SIGKILL))

    def _set_timer(self, delay_s: float, callback: Callable[[], object]) -> None:
        """Replace the process's single timer, shared by the start notification, idle timeout and exit timeout."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(delay_s, callback)

    def _pending_read_marker(self) -> int | None:
        """Return HangDetector's marker: the reply count while a sent task is unread, otherwise None.

        The process is not monitored before its first reply or after it has read its task, because both setup and calls
        can take arbitrarily long.
        """
        is_due = self._reply_count > 0 and self.request is not None and self._requests.has_unread_data
        return self._reply_count if is_due else None

    def _on_hung(self) -> None:
        """Kill a process that has stopped accepting calls. A task that it never read reruns without using a retry."""
        log_runner_event(
            logging.WARNING,
            "an Executor process is not accepting calls; replacing it",
            process=self._process.name,
        )
        self._has_hung = True
        self.signal(signal.SIGKILL)

    # -- Messages from the process -------------------------------------------------------------------------------------

    def _on_reply(self, frame: bytes) -> None:
        """Finish the current attempt with the process's reply, then let the process idle or exit.

        The process sends exactly one reply per task, after reading that task. Any other frame was written by user code.
        """
        if self.request is None or self._requests.has_unread_data:
            self._on_invalid_reply()
            return
        reply = _decode_reply(frame)
        self._reply_count += 1
        error = reply.error and error_info(reply.error.type, reply.error.message, reply.error.traceback)
        if self._was_signalled:  # The function caught the signal, so its work is incomplete.
            self._finish(Outcome.PREEMPTED, Report())
        else:
            self._finish(Outcome.OK if error is None else Outcome.EXCEPTION, Report(error=error), reply)
        if self.is_retiring or not reply.calls:
            self.retire()
        else:
            self._set_timer(IDLE_S if self.kind.resources.keys() <= {"cpus"} else RESERVED_IDLE_S, self.retire)

    def _on_invalid_reply(self) -> None:
        """Kill the process because user code wrote to its reply pipe."""
        self._error = UNREADABLE_REPLY
        self._replies.close()
        self.signal(signal.SIGKILL)

    def _finish(self, outcome: Outcome, report: Report, reply: CallsReply | None = None) -> None:
        """Report the current attempt as finished, with its output.

        `reply` is the process's response to the task's batch of Executor calls, if it sent one. The calls' outcomes
        become the task's result, together with the output for the client to print.
        """
        assert self.request is not None
        key = self.request.key
        self.request = None
        written = self._output_capture.take(FORWARDED_BYTES_MAX)
        if reply is not None and reply.calls:
            result = {"took": reply.took, "calls": reply.calls, **_forwarded_output(written)}
            report = structs.replace(report, result=_encode_json(result))
        written = written._replace(
            stdout_tail=written.stdout_tail[-OUTPUT_TAIL_BYTES:], stderr_tail=written.stderr_tail[-OUTPUT_TAIL_BYTES:]
        )
        report = structs.replace(report, **written._asdict())
        self._runner.finished_buffer.add(attempt_ended(key, outcome, report, self.started_utc))

    # -- Exit ----------------------------------------------------------------------------------------------------------

    def on_started(self, start_event: ProcessStarted) -> None:
        """Report the process's setup progress as progress of its first attempt."""
        if self.request is not None and start_event.progress is not None:
            self._runner.on_progress([AttemptStarted(self.request.key, self.started_utc, start_event.progress)], [])

    def on_exited(self, exit_event: ProcessExited) -> None:
        """Handle process exit. An attempt still awaiting a reply fails, even if the exit code is 0."""
        self._process.drain_replies()
        outcome = Outcome(exit_event.outcome)
        report = decode_report(exit_event.report)
        if outcome is not Outcome.SPAWN_FAILED:
            status = report.exit_code if report.exit_code is not None else -(report.signal or signal.SIGKILL)
            died_error = error_info("ProcessEnded", f"the process running the function died: {describe_status(status)}")
            report = structs.replace(report, error=self._error or report.error or died_error)
        self._on_exit(Outcome.EXIT_NONZERO if outcome is Outcome.OK else outcome, report)

    def on_lost(self, name: str, error: ErrorInfo) -> None:
        self._on_exit(Outcome.LOST, Report(error=error))

    def _on_exit(self, outcome: Outcome, report: Report) -> None:
        """Finish the current attempt, if any, and release the process's resources."""
        self._hang_detector.close()
        if self.request is not None and self._has_hung and self._requests.has_unread_data:
            self._finish(Outcome.PREEMPTED, Report())  # Reruns the task without consuming a retry.
        elif self.request is not None:
            self._finish(outcome, report)
        if self._timer is not None:
            self._timer.cancel()
        self._runner.processes.remove(self)
        self.exited.set_result(None)
        self._process.close()


def _forwarded_output(written: WrittenOutput) -> dict[str, object]:
    """Return the result fields from which the client prints a task's output.

    Each stream gets half of FORWARDED_BYTES_MAX, plus whatever the other one does not use.
    """
    half_bytes = FORWARDED_BYTES_MAX // 2
    fields: dict[str, object] = {}
    if written.stdout_bytes:
        kept_bytes = FORWARDED_BYTES_MAX - min(written.stderr_bytes, half_bytes)
        fields |= {"stdout": written.stdout_tail[-kept_bytes:], "stdout_bytes": written.stdout_bytes}
    if written.stderr_bytes:
        kept_bytes = FORWARDED_BYTES_MAX - min(written.stdout_bytes, half_bytes)
        fields |= {"stderr": written.stderr_tail[-kept_bytes:], "stderr_bytes": written.stderr_bytes}
    return fields
