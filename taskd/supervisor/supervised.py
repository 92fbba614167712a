"""One process that the supervisor looks after: what is known of it, and what its end means."""

from __future__ import annotations

import contextlib
import os
import signal
import time

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from taskd.core.tasks.spec import ErrorInfo, Outcome, Report, error_info
from taskd.supervisor.cgroups import Group
from taskd.supervisor.messages import HeldProcess
from taskd.supervisor.oom import OomCounter
from taskd.supervisor.starter import ELSEWHERE, BegunProcess, ExitedProcess, StartWork
from taskd.supervisor.starters import Crew, StarterSeen
from taskd.supervisor.workdirs import PrivateDirectory

SHELL_SAYS_KILLED = 128 + signal.SIGKILL  # With this code a shell ends when what it ran was killed.


class SupervisedProcess(Struct, eq=False):
    """An attempt, or a process for handlers, from the order to start it until its end is known."""

    name: str
    note: bytes
    slot: int  # -1: it has files of its own, and ends with the worker's connection.
    start: StartWork
    crew: Crew
    directory: PrivateDirectory
    group: Group | None = None
    starter: StarterSeen | None = None  # its parent, if that is not the supervisor
    pid: int = 0  # also of its process group and session. 0: not known yet
    pidfd: int = -1
    pipe: int = -1  # If it was forked, it says here why it could not become the command.
    started_s: float = 0.0
    is_elsewhere: bool = False  # It did not start where its user stood.
    is_told: bool = False  # The worker knows that it runs.
    signals: list[tuple[int, bool]] = []  # to be sent when it is our child
    was_killed: bool = False  # by us
    was_told_to_end: bool = False
    error: ErrorInfo | None = None  # why we ended it
    exit: ExitedProcess | None = None
    is_lost: bool = False  # Nobody knows how it ended.

    def held(self) -> HeldProcess:
        """What a new worker has to know of it."""
        return HeldProcess(self.name, self.note, self.slot, self.started_s)

    def began(self, begun: BegunProcess, starter: StarterSeen | None) -> None:
        """A starter has started it, and is its parent if it is given."""
        self.pid, self.starter = begun.pid, starter
        self.started_s, self.is_elsewhere = begun.started_s, begun.is_elsewhere

    def signal(self, number: int) -> None:
        """Send a signal to its group. It must be our child, because then its number cannot be another process's."""
        with contextlib.suppress(PermissionError):  # All of them run as another user, by setuid.
            try:
                os.killpg(self.pid, number)
            except ProcessLookupError:  # It was forked a moment ago, and has no group yet.
                os.kill(self.pid, number)

    def lose(self) -> ExitedProcess:
        """It has ended, and nobody knows how."""
        self.is_lost = True
        self.error = error_info("StarterLost", "the process that had started it was killed: nobody knows how it ended")
        return ExitedProcess(-signal.SIGKILL, time.time())

    def take_problem(self) -> ErrorInfo | None:
        """Why it did not become the command. After it has ended."""
        if self.pipe < 0:
            return None
        with open(self.pipe, "rb") as pipe:
            self.pipe = -1
            problem = pipe.read()
        self.is_elsewhere = problem.startswith(ELSEWHERE)
        problem = problem.removeprefix(ELSEWHERE)
        return msgspec.msgpack.decode(problem, type=ErrorInfo) if problem else None

    def outcome(self, oom: OomCounter) -> Outcome:
        """What its end means, as far as that can be seen from outside."""
        assert self.exit is not None
        status = self.exit.status
        if self.is_lost:
            return Outcome.LOST
        if status == 0:
            return Outcome.PREEMPTED if self.was_told_to_end else Outcome.OK
        if self.group is not None and self.group.was_out_of_memory():
            return Outcome.OOM
        looks_killed = status in (-signal.SIGKILL, SHELL_SAYS_KILLED) and not self.was_killed
        if looks_killed and self.error is None and oom.has_risen():
            return Outcome.OOM
        return Outcome.SIGNAL if status < 0 else Outcome.EXIT_NONZERO

    def report(self, found: Report) -> Report:
        """`found` is what it has left in files. Together with that: how it ended, and what it used."""
        exited, group = self.exit, self.group
        assert exited is not None
        cpu_s, memory_peak_bytes = exited.cpu_s, exited.memory_peak_bytes
        if group is not None:
            cpu_s, memory_peak_bytes = group.cpu_s() or cpu_s, group.memory_peak_bytes() or memory_peak_bytes
        return replace(
            found,
            exit_code=exited.status if exited.status >= 0 else None,
            signal=-exited.status if exited.status < 0 else None,
            error=self.error or found.error,
            memory_peak_bytes=memory_peak_bytes,
            cpu_s=cpu_s,
            missed_submit_dir=self.is_elsewhere,
        )
