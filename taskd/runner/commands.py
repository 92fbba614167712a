"""Runs `command` tasks: programs in any language, each in a session of its own.

What a task can count on: its argv, or its shell line by /bin/sh; a small environment (base.py) with its own variables
and TASKD_*; as working directory `cwd`, or else TASKD_TASK_DIR, a private, empty directory that is removed at its end
and takes its temporary files (a relative `cwd` is relative to it); no input, unless the task has some; output into
files. It can leave a result and the reason of a failure in small files.

The supervisor (supervisor/) runs the processes. So they continue while the worker is restarted: the supervisor keeps a
note of what the next worker has to know. An attempt has ended when its first process has ended and nothing that it
started is left.
"""

from __future__ import annotations

import asyncio
import signal

import msgspec
from msgspec import Struct, structs

from taskd.core.effects import Begin
from taskd.core.events import Held
from taskd.core.tasks.spec import REPORTS_KEPT, ErrorInfo, Outcome, Report, TaskSpec, decode_report, error_info
from taskd.protocol.messages import AttemptEnded, AttemptKey, AttemptProgress, AttemptStarted
from taskd.runner.base import EndBuffer, OnProgress, Workplace, ended
from taskd.runner.output.capture import Capture
from taskd.runner.output.output import Output
from taskd.runner.supervisor_client import SupervisorClient
from taskd.supervisor.messages import (
    CommandLine,
    ProcessBegan,
    ProcessEnded,
    ProcessLimits,
    StartProcess,
)
from taskd.supervisor.task_files import INPUTS_VARIABLE

SHELL = "/bin/sh"
WATCH_S = 0.25  # Between two looks at how much running tasks have written.
CLOSE_S_MAX = 15.0
KEPT_VARIABLES = ("TASKD_RESOURCE_", INPUTS_VARIABLE)  # Beginnings of names of which the next worker has to know.
NOWHERE = ("", 0)  # A directory that no machine has.


class Note(Struct, array_like=True, frozen=True):
    """What the next worker has to know about an attempt. Without secrets."""

    key: AttemptKey
    spec: TaskSpec


_encode_note = msgspec.msgpack.Encoder().encode
_decode_note = msgspec.msgpack.Decoder(Note).decode


class CommandKind:
    """Runs commands; see `Kind` in base.py. `output` and `supervisor` are opened before it and closed after it."""

    def __init__(self, place: Workplace, on_progress: OnProgress, output: Output, supervisor: SupervisorClient) -> None:
        self.keeps_tasks = False  # They continue after `close`.
        self._place = place
        self._on_progress = on_progress
        self._ends = EndBuffer(on_progress)
        self._output = output
        self._supervisor = supervisor
        self._running: dict[str, Capture] = {}  # by fencing token
        self._unwritten: dict[AttemptKey, Capture] = {}  # of attempts whose ends are not in the journal yet
        self._errors: dict[str, ErrorInfo] = {}  # why we ended them
        self._watcher: asyncio.TimerHandle | None = None
        self._idle: asyncio.Future[None] | None = None  # awaited by close

    async def open(self) -> None:
        """Get ready to run."""
        self._loop = asyncio.get_running_loop()

    def start(self, begins: list[Begin]) -> None:
        """Start these attempts."""
        for begin in begins:
            self._begin(begin.key, begin.spec)
        self._watch_soon()

    def terminate(self, key: AttemptKey) -> None:
        """TERM to the attempt's process group."""
        if (name := key.fence) in self._running:
            self._supervisor.signal(name, signal.SIGTERM, is_for_all=False)

    def kill(self, key: AttemptKey) -> None:
        """KILL to all that the attempt started."""
        if (name := key.fence) in self._running:
            self._supervisor.signal(name, signal.SIGKILL, is_for_all=True)

    async def close(self) -> None:
        """Kill what still runs, wait for its end and tell of it. Or let it continue."""
        if not self.keeps_tasks:
            for capture in tuple(self._running.values()):
                self.kill(capture.key)
            if self._running:
                self._idle = self._loop.create_future()
                await asyncio.wait([self._idle], timeout=CLOSE_S_MAX)
            for name in tuple(self._running):
                self.on_lost(name, error_info("Unkillable", "it was killed and does not end"))
        if self._watcher is not None:
            self._watcher.cancel()
        self._ends.close()

    def written_down(self, attempts: list[AttemptEnded]) -> None:
        """These ends are in the journal."""
        captures = [capture for it in attempts if (capture := self._unwritten.pop(it.key, None)) is not None]
        for capture in captures:
            self._output.release(capture)
        if captures:
            self._supervisor.forget([capture.key.fence for capture in captures])

    def _begin(self, key: AttemptKey, spec: TaskSpec) -> None:
        name = key.fence
        try:
            capture = self._output.begin(key)
            capture.keeps_short = spec.retries >= REPORTS_KEPT
            if spec.input:
                capture.slot.give_input(spec.input)
            self._supervisor.lend_slot(capture.slot.number, capture.slot.directory)
        except OSError as error:
            return self._ends.lacks_files(key, error)
        self._running[name] = capture
        line = CommandLine(
            (SHELL, "-c", spec.shell) if spec.shell else spec.argv,
            {**spec.env, **spec.secrets, **self._place.environment(key, spec.entry)},
            spec.cwd,
            submit_dir(spec, self._place, self._supervisor),
            bool(spec.input),
            "PATH" in spec.secrets,
        )
        message = StartProcess(
            name,
            capture.slot.number,
            _encode_note(line),
            _encode_note(note(key, spec)),
            limits(spec.resources) if spec.resources else None,
            spec.owner if self._place.runs_as_submitter else "",
        )
        return self._supervisor.start(message, self)

    # -- Of an earlier worker ------------------------------------------------------------------------------------------

    def resume(self) -> list[Held]:
        """Look after the attempts that still run, or ended meanwhile, since an earlier worker."""
        found = []
        for name, (kept, started_s) in held_notes(self._supervisor).items():
            self._running[name] = self._output.resumed(kept.key)
            self._supervisor.resume(name, self)
            found.append(Held(kept.key, kept.spec, started_s))
        self._watch_soon()
        return found

    # -- What the supervisor reports -----------------------------------------------------------------------------------

    def on_began(self, began: ProcessBegan) -> None:
        """See ProcessOwner."""
        if (capture := self._running.get(began.name)) is not None:
            progress = AttemptProgress.bounded(*began.progress) if began.progress is not None else None
            self._on_progress([AttemptStarted(capture.key, began.started_s, progress)], [])

    def on_ended(self, told: ProcessEnded) -> None:
        """See ProcessOwner."""
        self._finish(told.name, Outcome(told.outcome), decode_report(told.report), told.started_s, told.ended_s)

    def on_lost(self, name: str, error: ErrorInfo) -> None:
        """See ProcessOwner."""
        if name in self._running:
            self._finish(name, Outcome.LOST, Report(error=error), 0.0, None)

    def _finish(self, name: str, outcome: Outcome, report: Report, started_s: float, ended_s: float | None) -> None:
        capture = self._running.pop(name)
        written = capture.end()
        error = self._errors.pop(name, None) or report.error
        report = structs.replace(report, error=error, **written._asdict())
        self._unwritten[capture.key] = capture
        self._ends.add(ended(capture.key, outcome, report, started_s, ended_s))
        if self._idle is not None and not self._running and not self._idle.done():
            self._idle.set_result(None)

    def _watch_soon(self) -> None:
        if self._watcher is None and self._running:
            self._watcher = self._loop.call_later(WATCH_S, self._watch)

    def _watch(self) -> None:
        """While anything runs: keep the output within its bounds."""
        for key, error in self._output.bound():
            if (name := key.fence) in self._running and name not in self._errors:
                self._errors[name] = error
                self.kill(key)
        self._watcher = None
        self._watch_soon()


def submit_dir(spec: TaskSpec, place: Workplace, supervisor: SupervisorClient) -> tuple[str, int] | None:
    """Where a process is to start. Another user could perhaps not write there."""
    is_same_user = place.runs_as_submitter or spec.owner == supervisor.user
    return spec.submit_dir if spec.submit_dir is None or is_same_user else NOWHERE


def note(key: AttemptKey, spec: TaskSpec) -> Note:
    """What the next worker has to know."""
    env = {name: value for name, value in spec.env.items() if name.startswith(KEPT_VARIABLES)} if spec.env else {}
    kept = TaskSpec(spec.type, resources=spec.resources, timeout_s=spec.timeout_s, grace_s=spec.grace_s, env=env)
    return Note(key, kept)


def held_notes(supervisor: SupervisorClient) -> dict[str, tuple[Note, float]]:
    """The attempts of an earlier worker by name, each with its start."""
    return {name: (_decode_note(it.note), it.started_s) for name, it in supervisor.held.items()}


def limits(resources: dict[str, int]) -> ProcessLimits | None:
    """From a spec's resources, which are in thousandths. None if no limit follows from them."""
    memory, cpus, pids = resources.get("memory"), resources.get("cpus"), resources.get("pids")
    if not (memory or cpus or pids):
        return None
    return ProcessLimits(
        memory // 1000 if memory else None, cpus / 1000 if cpus else None, max(1, pids // 1000) if pids else None
    )
