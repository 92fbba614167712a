"""Runs `command` tasks: arbitrary programs, each in its own session.

This is the worker's side: it turns a task into a supervisor request, and the supervisor's response into a report. A
shim (worker/supervisor/shim/) sets up the environment described in docs/reference/task-environment.md. Commands keep
running across a worker restart: the supervisor holds a recovery note with the data that the next worker needs.

The supervisor identifies an attempt's process by `name`, which is the attempt's fencing token (`key.fence`).
"""

import asyncio
import os
import re
import time
from collections.abc import Sequence

import msgspec
from msgspec import Struct, structs

from taskd.core.effects import AbortDelivery, ConnectStream, LaunchRequest, SendSignal
from taskd.core.events import RunningAttempt
from taskd.core.tasks.arrays import short_id
from taskd.core.tasks.spec import (
    REPORTS_KEPT,
    WORKER_VARIABLES,
    ErrorInfo,
    FilesSpec,
    Outcome,
    Report,
    ResumePlan,
    TaskSpec,
    decode_report,
    error_info,
)
from taskd.files.keys import task_key
from taskd.files.staging import FileTransfer
from taskd.protocol.messages import AttemptEnded, AttemptKey, AttemptStarted
from taskd.util.ipc.frames import close_all
from taskd.util.system.programs import default_shell
from taskd.worker.runner.base import OnProgress, OutcomeBuffer, WorkerContext, attempt_ended
from taskd.worker.runner.output.capture import Capture
from taskd.worker.runner.output.output import Output
from taskd.worker.runner.output.printed_result import with_printed_result
from taskd.worker.runner.output.retention import OutputOwnership
from taskd.worker.runner.start_message import build_command_line, start_message
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor.messages import (
    CommandLine,
    EnterProcess,
    ProcessExited,
    ProcessStarted,
    SignalProcess,
)
from taskd.worker.supervisor.scratch_directories import owner_digest
from taskd.worker.supervisor.shim.task_files import INPUTS_VARIABLE

CLOSE_TIMEOUT_S = 15.0
# Python buffers output to a pipe. Without this variable, a killed task would lose its last output.
DEFAULT_VARIABLES = {"PYTHONUNBUFFERED": "1"}
RESULT_LOST = ErrorInfo(
    "OutputLost", "the task's result is the last line of its output, which the worker could not read"
)
# The second form comes from `python -m`.
_MISSING_MODULE_PATTERN = re.compile(rb"ModuleNotFoundError: |: No module named ")
_PERMISSION_DENIED_PATTERN = re.compile(rb"[Pp]ermission denied")


class RecoveryNote(Struct, array_like=True, frozen=True):
    """What a restarted worker needs to know about an attempt. Contains no secrets."""

    key: AttemptKey
    spec: TaskSpec
    # CLOCK_MONOTONIC, which stops during suspend. Notes do not survive a reboot. None if written by an older version.
    started_at: float | None = None


_encode = msgspec.msgpack.Encoder().encode
_decode_note = msgspec.msgpack.Decoder(RecoveryNote).decode


class CommandRunner:
    """Runs commands; see `TaskRunner`. `output` and `supervisor` must be opened earlier and closed later."""

    def __init__(
        self,
        context: WorkerContext,
        on_progress: OnProgress,
        output: Output,
        supervisor: SupervisorClient,
        files: tuple[str, str],
    ) -> None:
        """`files` is the file server's socket path and the secret that signs task keys."""
        self.should_keep_tasks = False  # If True, commands keep running after `close`.
        self._context = context
        self._on_progress = on_progress
        self._outcome_buffer = OutcomeBuffer(on_progress)
        self._output = output
        self._files = files
        self._supervisor = supervisor
        self._running: dict[str, Capture] = {}  # the output of running attempts, by fencing token
        self._awaiting_journal: dict[
            AttemptKey, Capture
        ] = {}  # the output of attempts whose outcomes are not yet journaled
        # By fencing token: maps a stderr pattern to the warning to add if a failed command's stderr matches it.
        self._failure_hints: dict[str, dict[re.Pattern[bytes], str]] = {}
        # Fencing tokens of attempts whose last line of output may be their result.
        self._fences_with_printed_result: set[str] = set()
        self._all_finished: asyncio.Future[None] | None = None  # awaited by close

    async def open(self) -> None:
        self._loop = asyncio.get_running_loop()

    def start(self, requests: list[LaunchRequest]) -> None:
        for request in requests:
            self.start_with_files(request, ())

    def terminate(self, key: AttemptKey) -> None:
        """Ask the attempt's processes to exit: see worker/supervisor/shim/termination.py."""
        if (name := key.fence) in self._running:
            self._supervisor.terminate(name)

    def kill(self, key: AttemptKey) -> None:
        """Send SIGKILL to all processes that the attempt started."""
        if (name := key.fence) in self._running:
            self._supervisor.kill(name)

    def end_delivery(self, effect: AbortDelivery) -> None:
        """Kill the attempt without waiting for its result upload to finish."""
        if (name := effect.key.fence) in self._running:
            self._supervisor.kill(name, effect.reason)

    def send_signal(self, effect: SendSignal) -> None:
        if (name := effect.key.fence) in self._running:
            self._supervisor.pass_to_shim(SignalProcess(name, effect.number, effect.target))

    def connect_stream(self, effect: ConnectStream) -> None:
        """Ask the attempt's shim to connect to a client's stream, such as a terminal, through the file server."""
        if (name := effect.key.fence) in self._running:
            socket, secret = self._files
            self._supervisor.pass_to_shim(
                EnterProcess(name, effect.stream, socket, task_key(secret, owner="", origin="worker"))
            )

    async def close(self) -> None:
        """Kill and wait for the running commands unless `should_keep_tasks` is set, then report all outcomes."""
        if not self.should_keep_tasks:
            for capture in tuple(self._running.values()):
                self.end_delivery(AbortDelivery(capture.key, "its worker stopped"))
            if self._running:
                self._all_finished = self._loop.create_future()
                await asyncio.wait([self._all_finished], timeout=CLOSE_TIMEOUT_S)
            for name in tuple(self._running):
                self.on_lost(name, error_info("Unkillable", "the command was killed but has not exited"))
        self._outcome_buffer.close()

    def on_journaled(self, attempts: list[AttemptEnded]) -> None:
        """Release the output files and supervisor records of attempts whose outcomes are now journaled."""
        captures = [
            capture
            for outcome_message in attempts
            if (capture := self._awaiting_journal.pop(outcome_message.key, None)) is not None
        ]
        for capture in captures:
            self._output.release(capture)
        if captures:
            self._supervisor.forget([capture.key.fence for capture in captures])

    def start_with_files(self, request: LaunchRequest, stored: Sequence[int]) -> None:
        """Create an attempt's output files and ask the supervisor to start its command.

        `stored` holds the descriptors of its archives, followed by that of TASKD_INPUTS, if any. The caller closes
        them.
        """
        key = request.key
        spec = request.spec
        files: list[int] = []
        try:
            command = self._command_line(key, spec)
            message = start_message(key.fence, spec, command, stored, self._context)
            for descriptor in stored:
                files.append(os.dup(descriptor))
            capture, streams = self._output.start_capture(key)
        except OSError as error:
            close_all(files)
            self._outcome_buffer.add_file_error(key, error)
            return
        files = streams + files
        capture.should_keep_short_output = _may_drop_report(spec)
        capture.ownership = OutputOwnership(owner_digest(spec.owner, spec.origin))
        self._running[key.fence] = capture
        if _prints_result(spec):
            self._fences_with_printed_result.add(key.fence)
        plan = _get_resume_plan(spec)
        message = structs.replace(
            message,
            descriptors=len(files),
            is_command=True,
            note=_encode(make_recovery_note(key, spec)),
            timeout_s=spec.timeout_s,
            returns_files=spec.returns_files,
            directory=_choose_directory(key, spec),
            chain=plan.chain if plan is not None else "",
            is_fallback=plan is not None and plan.is_fallback,
            term_delay_s=spec.term_delay_s,
            task=short_id(key.task_id),
            is_exec=spec.exec_of is not None,
        )
        self._failure_hints[key.fence] = {
            _MISSING_MODULE_PATTERN: _advice_for_missing_module(spec),
            _PERMISSION_DENIED_PATTERN: _advice_for_denied_access(spec, command),
        }
        self._supervisor.start(message, self, files)

    def _command_line(self, key: AttemptKey, spec: TaskSpec) -> CommandLine:
        """Build what the shim needs to run this attempt: arguments, environment and file transfers."""
        files = spec.files
        socket, secret = self._files
        transfer = None
        if files is not None:
            access_key = task_key(secret, spec.owner, spec.origin, key)
            transfer = FileTransfer(
                socket,
                access_key,
                fetch=files.fetch,
                has_input=bool(files.input),
                data=files.data_parts,
                project=files.project,
                resume=files.plan,
                after_files=files.after_files,
                names=files.required_archives,
                is_array_task=spec.array_task is not None,
            )
        argv = (default_shell(), "-c", spec.shell) if spec.shell else spec.argv
        command = build_command_line(spec, argv, transfer, self._context, self._supervisor)
        variables = {**DEFAULT_VARIABLES, **command.environment, **self._context.environment(key, spec.array_task)}
        return structs.replace(command, environment=variables)

    # -- Recovery after a worker restart -------------------------------------------------------------------------------

    def resume(self) -> list[RunningAttempt]:
        """Adopt the attempts that a previous worker process started, including those that have since finished."""
        attempts = []
        for name, (recovery_note, started_utc) in load_recovery_notes(self._supervisor).items():
            self._running[name] = self._output.resume_capture(recovery_note.key)
            self._running[name].should_keep_short_output = _may_drop_report(recovery_note.spec)
            self._running[name].ownership = OutputOwnership(
                owner_digest(recovery_note.spec.owner, recovery_note.spec.origin)
            )
            if _prints_result(recovery_note.spec):
                self._fences_with_printed_result.add(name)
            self._supervisor.resume(name, self)
            ran_s = (
                time.time() - started_utc
                if recovery_note.started_at is None
                else time.monotonic() - recovery_note.started_at
            )
            attempts.append(RunningAttempt(recovery_note.key, recovery_note.spec, started_utc, ran_s))
        return attempts

    # -- Supervisor callbacks ------------------------------------------------------------------------------------------

    def on_started(self, start_event: ProcessStarted) -> None:
        """Report that the attempt started or made progress."""
        if (capture := self._running.get(start_event.name)) is not None:
            started = AttemptStarted(
                capture.key,
                start_event.started_utc,
                start_event.progress,
                start_event.snapshots,
                start_event.memory_bytes,
            )
            self._on_progress([started], [])

    def on_exited(self, exit_event: ProcessExited) -> None:
        """Finish the attempt whose process the supervisor reports as exited."""
        self._finish(
            exit_event.name,
            Outcome(exit_event.outcome),
            decode_report(exit_event.report),
            exit_event.started_utc,
            exit_event.ended_utc,
        )

    def on_lost(self, name: str, error: ErrorInfo) -> None:
        """Finish the attempt as lost, because the supervisor will never report its outcome."""
        if name in self._running:
            self._finish(name, Outcome.LOST, Report(error=error), started_utc=0.0, ended_utc=None)

    def _finish(self, name: str, outcome: Outcome, report: Report, started_utc: float, ended_utc: float | None) -> None:
        """Add the output, printed result and any advice to an attempt's report, and report the attempt as finished.

        The output files are kept until `on_journaled` confirms that the outcome is in the journal.
        """
        capture = self._running.pop(name)
        if started_utc and ended_utc is not None:
            capture.ownership = capture.ownership._replace(ran_s=ended_utc - started_utc)
        report = structs.replace(report, **capture.finish()._asdict())
        for stream, error in capture.errors.items():
            warning = f"the worker could not read the {stream} of this attempt: {error.strerror}"
            report = structs.replace(report, warnings=(*report.warnings, warning))
        if name in self._fences_with_printed_result and outcome is Outcome.OK and not report.result:
            if "stdout" in capture.errors:
                outcome = Outcome.LOST
                report = structs.replace(report, error=RESULT_LOST)
            else:
                report = with_printed_result(report)
        self._fences_with_printed_result.discard(name)
        for symptom, advice in self._failure_hints.pop(name, {}).items():
            if advice and report.exit_code and symptom.search(report.stderr_tail):
                report = structs.replace(report, warnings=(*report.warnings, advice))
        self._awaiting_journal[capture.key] = capture
        self._outcome_buffer.add(attempt_ended(capture.key, outcome, report, started_utc, ended_utc))
        if self._all_finished is not None and not self._running and not self._all_finished.done():
            self._all_finished.set_result(None)


def _get_resume_plan(spec: TaskSpec) -> ResumePlan | None:
    return spec.files.plan if spec.files is not None else None


def _choose_directory(key: AttemptKey, spec: TaskSpec) -> str:
    """Choose an attempt's scratch directory, identified by the fencing token of the attempt that created it.

    `taskd exec` and resumed tasks reuse an earlier attempt's directory. Other commands get a new one, unless their
    `cwd` is absolute. An empty result means a temporary directory that is never retained.
    """
    if spec.exec_of is not None and spec.exec_of.fence:
        return spec.exec_of.fence
    if (plan := _get_resume_plan(spec)) is not None and plan.directory:
        return plan.directory
    if spec.type == "command" and not os.path.isabs(spec.cwd):
        return key.fence
    return ""


def _may_drop_report(spec: TaskSpec) -> bool:
    """Whether the leader may discard this task's older attempt reports, because it can have many attempts.

    Short output is normally stored only in the attempt's report, so the worker must then keep it in a file too.
    """
    return spec.retries >= REPORTS_KEPT or spec.resumes


def _prints_result(spec: TaskSpec) -> bool:
    """Whether the last line of stdout may be the task's result, as it is for array tasks with parameters."""
    return spec.array_task is not None and bool(spec.array_task.parameters)


def _advice_for_missing_module(spec: TaskSpec) -> str:
    """Return the advice for a missing Python module, or "" if the task selected its own environment."""
    if spec.files is not None and spec.files.environment:
        return "a Python module is missing from the project's environment on the worker"
    if spec.files is not None and spec.files.project is not None:
        return (
            "a Python module is missing: activate the project's environment, or list its packages in requirements.txt"
        )
    if not spec.env.keys().isdisjoint(("VIRTUAL_ENV", "CONDA_PREFIX", "SLURM_JOB_ID")):
        return ""
    return "a Python module is missing on the worker. To send your project with its packages, add --project"


def _advice_for_denied_access(spec: TaskSpec, command: CommandLine) -> str:
    """Return the advice for a task that fails with "Permission denied", or "" if there is none."""
    if command.files is not None and command.files.data:
        return "--data is read-only: if the command writes there, use --send instead"
    if not command.runs_as_submitter:
        return (
            f"the task ran as a user other than {spec.owner}: if it needs your files, use --send and --fetch, "
            'or see "Tasks that run as you" in docs/how-to/users-and-permissions.md'
        )
    return ""


def make_recovery_note(key: AttemptKey, spec: TaskSpec) -> RecoveryNote:
    """Build the note that the supervisor stores so that a restarted worker can adopt this attempt.

    The spec is reduced to what that worker needs. User variables and parameter values are omitted, because a note must
    not contain secrets.
    """
    env = {}
    for name, value in spec.env.items():
        if name.startswith(WORKER_VARIABLES) and name != INPUTS_VARIABLE:  # The command has a copy of the inputs.
            env[name] = value
    array_task = None
    if spec.array_task is not None and spec.array_task.parameters:
        array_task = structs.replace(spec.array_task, parameters=dict.fromkeys(spec.array_task.parameters, ""))
    reduced_spec = TaskSpec(
        spec.type,
        owner=spec.owner,
        origin=spec.origin,
        resources=spec.resources,
        grace_s=spec.grace_s,
        retries=spec.retries,
        env=env,
        array_task=array_task,
        exclusive=spec.exclusive,
        files=FilesSpec(resume=True) if spec.resumes else None,
    )
    return RecoveryNote(key, reduced_spec, time.monotonic())


def load_recovery_notes(supervisor: SupervisorClient) -> dict[str, tuple[RecoveryNote, float]]:
    """Return the note and start time of each attempt that a previous worker left with the supervisor, by name."""
    return {name: (_decode_note(held.note), held.started_utc) for name, held in supervisor.held.items()}
