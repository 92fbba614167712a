"""The supervisor: starts the processes of one worker's tasks, and looks after them when the worker is gone.

It has one list of attempts, which is the truth about what runs on this machine. An end stays in the list until a worker
has written it down. The supervisor decides nothing about tasks: what ends an attempt, and what follows from its end, is
up to the worker and its leader.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Sequence
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from taskd.core.tasks.spec import ErrorInfo, Outcome, Report, decode_report, encode, error_info
from taskd.ipc.frames import close_all
from taskd.ipc.loop import Loop
from taskd.supervisor import messages as msg
from taskd.supervisor.cgroups import Cgroups
from taskd.supervisor.forks import Surroundings, fork_command
from taskd.supervisor.orphans import Strays
from taskd.supervisor.remains import Remains
from taskd.supervisor.starter import (
    QUEUED_BYTES_MAX,
    STARTER_NAME,
    TELL_S,
    ExitedProcess,
    ReadWork,
    StarterReport,
    StartWork,
    bury,
)
from taskd.supervisor.starters import Crew, StarterSeen
from taskd.supervisor.supervised import SupervisedProcess
from taskd.supervisor.user_lookup import UserLookup
from taskd.supervisor.users import TaskIdentity
from taskd.supervisor.watch import RunningWatch
from taskd.supervisor.workdirs import Directories

STOP_GRACE_S = 10.0  # When the supervisor itself is stopped.


class _Ended(Struct, frozen=True):
    held: msg.HeldProcess
    end: msg.ProcessEnded


class Supervisor:
    """`tell` sends a message to the worker, if one is connected."""

    def __init__(
        self, loop: Loop, tell: Callable[[msg.SupervisorMessage], None], directory: str, identity: TaskIdentity,
        cgroups: Cgroups | None, *, submitters: str = "",
    ) -> None:  # fmt: skip
        self._loop = loop
        self._tell = tell
        self._identity = identity
        self._cgroups = cgroups
        self._submitters = UserLookup(loop, submitters)
        self._directories = Directories(loop, directory)
        self._processes: dict[str, SupervisedProcess] = {}
        self._ended: dict[str, _Ended] = {}
        self._running: dict[str, SupervisedProcess] = {}  # those whose first process has not ended
        self._strays = Strays(self._running)
        self._watch = RunningWatch(loop, directory, self._running, self._on_crowding)
        self._remains = Remains(loop, self._strays, self._read)
        self._crews: dict[TaskIdentity, Crew] = {}
        self._slots: dict[int, int] = {}  # descriptors of their directories
        self._settings: msg.Connect
        self._around: Surroundings
        self._is_stopping = False

    def open(self) -> None:
        """Get ready. Raises OSError."""
        self._strays.open()
        if self._cgroups is not None:
            self._cgroups.clear()
        self._directories.open()
        self._sweep()

    @property
    def is_idle(self) -> bool:
        """Whether nothing runs, and every end is written down."""
        return not self._processes and not self._ended

    @property
    def held(self) -> tuple[msg.HeldProcess, ...]:
        """The attempts of which a new worker has to know."""
        running = (it.held() for it in self._processes.values() if it.slot >= 0)
        return (*running, *(it.held for it in self._ended.values()))

    def begin(self, settings: msg.Connect, processes_max: int) -> None:
        """A worker is connected. `tell_ends` follows when it has been welcomed."""
        self._settings = settings
        environment = {**settings.environment, "TASKD_WORKER": settings.worker}
        self._around = Surroundings(environment, settings.nice, min(processes_max, settings.processes_max))
        for crew in self._crews.values():
            crew.change(self._around)
        if self._cgroups is not None:
            self._cgroups.cpus_are_shared = settings.cpus_are_shared

    def tell_ends(self) -> None:
        """Report the ends that no worker has written down."""
        for it in self._ended.values():
            self._tell(msg.News(ended=(it.end,)))

    def worker_gone(self) -> None:
        """End what cannot go on without its worker."""
        self._signal([it.name for it in self._processes.values() if it.slot < 0], signal.SIGKILL, is_for_all=True)

    def end_all(self, when_done: Callable[[], None]) -> None:
        """End all attempts in order: TERM, and KILL after a while. They are reported as preempted."""
        self._is_stopping = True
        self._signal(list(self._processes), signal.SIGTERM, is_for_all=False)
        kill_at = time.monotonic() + STOP_GRACE_S

        def look() -> None:
            if not self._processes:
                when_done()
                return
            if time.monotonic() > kill_at:
                self._signal(list(self._processes), signal.SIGKILL, is_for_all=True)
            self._loop.call_later(0.01, look)

        look()

    def forget_all(self) -> None:
        """Kill all attempts, and forget their ends. They belong to another worker."""
        self._ended.clear()
        self._signal(list(self._processes), signal.SIGKILL, is_for_all=True)

    def close(self) -> None:
        """Remove what is left on the disk."""
        self._directories.close()

    # -- What the worker wants -----------------------------------------------------------------------------------------

    def on_lend_slot(self, message: msg.LendSlot, files: list[int]) -> None:
        """Streams of attempts are in this directory from now on."""
        if (before := self._slots.pop(message.number, None)) is not None:
            os.close(before)
        self._slots[message.number] = files[0]

    def on_start(self, message: msg.StartProcess, files: list[int]) -> None:
        """Start an attempt."""
        has_streams = message.slot in self._slots if message.slot >= 0 else len(files) > 1
        if message.name in self._processes or message.name in self._ended or not has_streams:
            close_all(files)
            return
        settings = self._settings

        def begin(found: TaskIdentity | str) -> None:
            if self._settings is not settings:  # Another worker is connected, and calls this attempt lost.
                close_all(files)
            elif isinstance(found, str):
                close_all(files)
                problem = f"tasks of {message.user!r} cannot run as this user here: {found}"
                self._refuse(message, error_info("NoSuchUser", problem))
            else:
                self._begin(message, files, found)

        if message.user:
            self._submitters.find(message.user, begin)
        else:
            begin(self._identity)

    def on_send_signal(self, message: msg.SendSignal, _files: list[int]) -> None:
        """Send a signal to attempts."""
        self._signal(message.names, message.number, is_for_all=message.is_for_all)

    def on_forget(self, message: msg.Forget, _files: list[int]) -> None:
        """These ends are in the journal of the worker."""
        for name in message.names:
            self._ended.pop(name, None)

    def on_probe(self, _message: msg.Probe, _files: list[int]) -> None:
        """The worker wants a sign of life."""
        self._tell(msg.Alive())

    # -- Beginning -----------------------------------------------------------------------------------------------------

    def _begin(self, message: msg.StartProcess, files: list[int], identity: TaskIdentity) -> None:
        try:
            directory = self._directories.lend(identity.uid, identity.gid)
        except OSError as error:
            close_all(files)
            return self._refuse(message, error_info(type(error).__name__, f"no private directory: {error}"))
        limits = message.limits
        memory_bytes = limits.memory_bytes if limits is not None and self._settings.has_memory_rlimit else None
        start = StartWork(message.name, directory.path, message.command, memory_bytes)
        crew = self._crews.get(identity)
        if crew is None:
            crew = self._crews[identity] = Crew(self._loop, self, self._strays, identity, self._around)
        process = SupervisedProcess(message.name, message.note, message.slot, start, crew, directory)
        self._processes[message.name] = self._running[message.name] = process
        if limits is not None and self._cgroups is not None:
            try:
                process.group = self._cgroups.make(message.name, limits)
            except OSError as error:
                return self._fail(process, error_info(type(error).__name__, f"no control group: {error}"))
            process.start = replace(start, memory_bytes=None)
        if process.group is not None or files or len(message.command) > QUEUED_BYTES_MAX:
            self._fork(process, files)
        else:
            crew.put(process.start, process.name, self._slots[process.slot])
        self._watch.start()
        return None

    def _fork(self, process: SupervisedProcess, files: Sequence[int] = ()) -> None:
        """Start it as a process that becomes the command, and that nothing else depends on."""
        crew, slot = process.crew, -1 if files else self._slots[process.slot]
        started_s = time.time()
        try:
            pid, pipe = fork_command(crew.user, crew.around, process.start, process.group, slot, files)
        except OSError as error:
            return self._fail(process, error_info(type(error).__name__, f"no process for it: {error}"))
        finally:
            close_all(files)
        process.pipe, process.started_s = pipe, started_s
        self._adopt(process, pid)
        self._loop.call_later(TELL_S, lambda: self._tell_began(process))
        return None

    def _fail(self, process: SupervisedProcess, error: ErrorInfo) -> None:
        self._let_go(process)
        self._refuse(process, error)

    def _refuse(self, process: msg.StartProcess | SupervisedProcess, error: ErrorInfo) -> None:
        """It could not be started."""
        held = msg.HeldProcess(process.name, process.note, process.slot, 0.0)
        self._end(held, Outcome.SPAWN_FAILED, 0.0, time.time(), Report(error=error))

    # -- What starters report ------------------------------------------------------------------------------------------

    def on_report(self, starter: StarterSeen, report: StarterReport) -> None:
        """See CrewOwner."""
        for begun in report.begun:
            process = self._processes.get(begun.name)
            if process is None or process.pid:
                continue
            process.began(begun, starter)
            self._tell_began(process)
            if process.signals:
                starter.leave()
        for begun, exited in report.exited:
            if (process := self._processes.get(begun.name)) is not None:
                process.began(begun, None)
                self._on_exit(process, exited)
        for name, error in report.failed:
            if (process := self._processes.get(name)) is not None:
                self._fail(process, error)
        for name, found in report.read:
            if (process := self._processes.get(name)) is not None:
                self._finish(process, decode_report(found))
        for name, fraction, text in report.progress:
            if (process := self._processes.get(name)) is not None and process.exit is None:
                self._tell(msg.News(began=(msg.ProcessBegan(name, process.started_s, (fraction, text)),)))

    def on_starter_gone(self, starter: StarterSeen) -> None:
        """See CrewOwner."""
        for begun in starter.running.values():
            process = self._processes.get(begun.name)
            if process is not None and process.starter is starter:
                self._adopt(process, begun.pid)

    def on_unanswered(self, name: str) -> None:
        """See CrewOwner."""
        process = self._processes.get(name)
        if process is None or (process.pid and process.exit is None):
            return None
        if process.exit is not None:
            return self._read(process)
        pid = self._strays.begun_by_dead(name, STARTER_NAME)
        process.started_s = time.time()
        return self._adopt(process, pid) if pid else self._fork(process)

    def _adopt(self, process: SupervisedProcess, pid: int) -> None:
        """The process is our child now."""
        try:
            process.pidfd = os.pidfd_open(pid)
        except OSError:  # Its starter has waited for it, and was killed before it could report that.
            return self._on_exit(process, process.lose())
        process.pid, process.starter = pid, None
        self._strays.own(pid)

        def on_ready(_events: int) -> None:
            self._loop.forget(process.pidfd)
            os.close(process.pidfd)
            process.pidfd = -1
            exited = bury(pid)
            self._strays.disown(pid)
            if (problem := process.take_problem()) is not None:
                self._fail(process, problem)
            else:
                self._on_exit(process, exited)

        self._loop.watch(process.pidfd, on_ready)
        signals, process.signals = process.signals, []
        for number, is_for_all in signals:
            self._send(process, number, is_for_all=is_for_all)
        return None

    # -- Signals -------------------------------------------------------------------------------------------------------

    def _signal(self, names: Sequence[str], number: int, *, is_for_all: bool) -> None:
        for name in names:
            process = self._processes.get(name)
            if process is None or process.exit is not None:
                continue
            if process.pidfd >= 0:
                self._send(process, number, is_for_all=is_for_all)
            elif not process.pid and process.crew.take_out(name):
                # As if the signal had met it at its first instant.
                self._on_exit(process, ExitedProcess(-number, time.time()))
            else:
                # Only a child of ours cannot have ended and given its number to another process.
                process.signals.append((number, is_for_all))
                if process.starter is not None:
                    process.starter.leave()

    def _send(self, process: SupervisedProcess, number: int, *, is_for_all: bool) -> None:
        process.was_told_to_end = True
        process.was_killed |= number == signal.SIGKILL
        process.signal(number)
        if number == signal.SIGTERM:
            process.signal(signal.SIGCONT)  # A stopped process would not receive it.
        if is_for_all:
            self._remains.kill(process)

    # -- Ending --------------------------------------------------------------------------------------------------------

    def _on_exit(self, process: SupervisedProcess, exited: ExitedProcess) -> None:
        """The first process of an attempt has ended."""
        process.exit = exited
        del self._running[process.name]
        self._remains.remove(process)

    def _read(self, process: SupervisedProcess) -> None:
        """Have a starter read what the task has left for taskd, if it has left anything."""
        assert process.exit is not None
        if process.slot < 0 or not process.started_s or process.directory.is_untouched():
            self._finish(process, Report())
        else:
            has_failed = process.outcome(self._watch.oom) is not Outcome.OK
            process.crew.put(ReadWork(process.name, process.directory.path, has_failed), process.name)

    def _finish(self, process: SupervisedProcess, found: Report) -> None:
        assert process.exit is not None
        outcome = process.outcome(self._watch.oom)
        if found.error is not None and outcome is Outcome.OK:
            outcome = Outcome.EXCEPTION
        if self._is_stopping and outcome is not Outcome.OK:
            outcome = Outcome.PREEMPTED
        report = process.report(found)
        self._let_go(process)
        self._end(process.held(), outcome, process.started_s, process.exit.ended_s, report)

    def _let_go(self, process: SupervisedProcess) -> None:
        if process.group is not None:
            process.group.remove()
        self._directories.take_back(process.directory)
        del self._processes[process.name]
        self._running.pop(process.name, None)

    def _end(self, held: msg.HeldProcess, outcome: Outcome, started_s: float, ended_s: float, report: Report) -> None:
        end = msg.ProcessEnded(held.name, int(outcome), started_s, ended_s, encode(report))
        if held.slot >= 0:
            self._ended[held.name] = _Ended(held, end)
        self._tell(msg.News(ended=(end,)))

    def _tell_began(self, process: SupervisedProcess) -> None:
        if process.exit is None and not process.is_told:
            process.is_told = True
            self._tell(msg.News(began=(msg.ProcessBegan(process.name, process.started_s),)))

    # -- From time to time ---------------------------------------------------------------------------------------------

    def _sweep(self) -> None:
        self._strays.sweep()
        self._loop.call_later(1.0, self._sweep)

    def _on_crowding(self, process: SupervisedProcess, error: ErrorInfo) -> None:
        process.error = process.error or error
        self._signal([process.name], signal.SIGKILL, is_for_all=True)


ON_MESSAGE: dict[type[msg.SupervisorMessage], Callable[[Supervisor, Any, list[int]], None]] = {
    msg.LendSlot: Supervisor.on_lend_slot,
    msg.StartProcess: Supervisor.on_start,
    msg.SendSignal: Supervisor.on_send_signal,
    msg.Forget: Supervisor.on_forget,
    msg.Probe: Supervisor.on_probe,
}
