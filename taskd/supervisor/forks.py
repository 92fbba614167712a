"""Processes that the supervisor forks: starters, helpers, and commands that need something which only root can do or
have open files of their own."""

from __future__ import annotations

import fcntl
import os
import resource
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Sequence

from msgspec import Struct

from taskd.core.tasks.spec import encode
from taskd.ipc.loop import Loop
from taskd.supervisor.cgroups import Group
from taskd.supervisor.oom import offer_for_oom
from taskd.supervisor.starter import (
    ELSEWHERE,
    PreparedCommand,
    Starter,
    StarterPage,
    StartWork,
    command_error,
    die_with_parent,
    open_streams,
)
from taskd.supervisor.users import TaskIdentity

USUAL_FILES = 1024  # Open at the same time. Programs that need more ask for it; old ones break if they may have more.
_HANDLED = (signal.SIGTERM, signal.SIGINT)
_FIRST_OWN_FD = 3
_FREE_FD = 100  # Above every number that a file is wanted at.


class Surroundings(Struct, frozen=True):
    """What all processes of tasks have in common."""

    environment: dict[str, str]
    nice: int
    processes_max: int

    def enter(self, identity: TaskIdentity) -> None:
        """Become the user of tasks, for good. Raises OSError."""
        offer_for_oom()
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(USUAL_FILES, most), most))
        if self.nice:
            os.nice(self.nice)
        identity.become(self.processes_max)


def fork(work: Callable[[], None], keep: Sequence[int] = ()) -> int:
    """Do this in a new process, which has no other files than these. Returns its id. Raises OSError."""
    supervisor = os.getpid()
    # Until it has handlers of its own, a signal to it would be taken for one to the supervisor.
    signal.pthread_sigmask(signal.SIG_BLOCK, _HANDLED)
    try:
        pid = os.fork()
    finally:
        if os.getpid() == supervisor:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _HANDLED)
    if pid:
        return pid
    try:
        for number in _HANDLED:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _HANDLED)
        first = _FIRST_OWN_FD
        for descriptor in sorted({*keep}):
            os.closerange(first, descriptor)
            first = descriptor + 1
        os.closerange(first, 1 << 30)
        work()
    except BaseException:  # Above us on the stack is the supervisor, which must not go on here.
        traceback.print_exc(file=sys.stderr)
        os._exit(70)
    os._exit(0)


def run_apart(
    loop: Loop, work: Callable[[], None], time_max_s: float, on_end: Callable[[], None], keep: Sequence[int] = ()
) -> None:
    """Do this in a new process, which is killed if it takes longer. Nobody waits for it. Raises OSError."""
    pid = fork(work, keep)
    pidfd = os.pidfd_open(pid)
    too_late = loop.call_later(time_max_s, lambda: os.kill(pid, signal.SIGKILL))

    def on_exit(_events: int) -> None:
        too_late.cancel()
        loop.forget(pidfd)
        os.close(pidfd)
        os.waitpid(pid, 0)
        on_end()

    loop.watch(pidfd, on_exit)


def fork_starter(
    identity: TaskIdentity, around: Surroundings, queue: socket.socket, stream: socket.socket, page: StarterPage
) -> int:
    """Start a starter. Returns its process id. Raises OSError."""
    supervisor = os.getpid()

    def work() -> None:
        around.enter(identity)
        die_with_parent()
        if os.getppid() == supervisor:
            environment = {**around.environment, **identity.environment()}
            Starter(queue, stream, page, environment, around.nice).serve()

    return fork(work, (queue.fileno(), stream.fileno()))


def fork_command(
    identity: TaskIdentity, around: Surroundings, start: StartWork, group: Group | None, slot: int, files: Sequence[int]
) -> tuple[int, int]:
    """Start a process that becomes a command. It has its streams from the directory `slot`, or has these files, from
    stdout on, with numbers from 3 on for the third and further ones. Returns the process id, and a pipe: that ends
    empty when the command runs, or brings the msgpack of an ErrorInfo. Raises OSError."""
    environment = {**around.environment, **identity.environment()}
    read_fd, write_fd = os.pipe2(os.O_CLOEXEC)

    def work() -> None:
        try:
            os.setsid()
            if group is not None:
                group.join()
            around.enter(identity)
            if start.memory_bytes is not None:
                resource.setrlimit(resource.RLIMIT_DATA, (start.memory_bytes, start.memory_bytes))
            command = PreparedCommand(start.command, start.directory, environment, is_task=not files)
            if command.is_elsewhere:
                os.write(write_fd, ELSEWHERE)
            _become(command, slot, files)
        except (OSError, ValueError) as error:
            os.write(write_fd, encode(command_error(error, start.command, start.directory, environment)))

    try:
        pid = fork(work, (write_fd, *files, *((slot,) if slot >= 0 else ())))
    except OSError:
        os.close(read_fd)
        raise
    finally:
        os.close(write_fd)
    return pid, read_fd


def _become(command: PreparedCommand, slot: int, files: Sequence[int]) -> None:
    """Never returns. Raises OSError, ValueError."""
    stdout_fd, stderr_fd, *more = files or open_streams(slot, has_input=command.has_input)
    stdin_fd = more.pop() if command.has_input else os.open(os.devnull, os.O_RDONLY)
    # First out of the way, so that none of them is overwritten by another.
    moved = [fcntl.fcntl(each, fcntl.F_DUPFD_CLOEXEC, _FREE_FD) for each in (stdin_fd, stdout_fd, stderr_fd, *more)]
    for number, descriptor in enumerate(moved):
        os.dup2(descriptor, number)
    os.chdir(command.directory)
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and the command would inherit that.
        signal.signal(number, signal.SIG_DFL)
    os.execvpe(command.argv[0], command.argv, command.environment)  # noqa: S606  # a task's own command line
