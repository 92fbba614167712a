"""A starter: a process that is the user of tasks for good, and starts one command after the other by vfork.

All starters of a user take their work from one queue. So one that hangs, because a program is on a disk that does not
answer, holds up nothing but that program. The supervisor sees in a shared page what a starter is doing, and replaces it
then. Its processes become children of the supervisor, which is their sub-reaper, and nothing is lost.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import resource
import select
import signal
import socket
import subprocess
import sys
import time

import msgspec
from msgspec import Struct, field

from taskd.core.tasks.spec import ErrorInfo, encode, error_info
from taskd.ipc.frames import framed
from taskd.stand_in import why_not_started
from taskd.supervisor.messages import CommandLine
from taskd.supervisor.orphans import has_group
from taskd.supervisor.task_files import directory_variables, read_progress, read_task_files

STARTER_NAME = "taskd-starter"  # At most 15 bytes.
QUEUED_BYTES_MAX = 96 << 10  # A longer command line is not sent: the process that becomes the task inherits it.
TELL_S = 0.01  # A process that ends sooner is only reported as ended.
UNTOLD_MAX = 32
REMEMBERED_S = 1.0  # A program newly installed in a directory further ahead in PATH is found after this time.
PAGE_BYTES = 64 << 10
ELSEWHERE = b"\0"  # In the pipe of a forked process: see BegunProcess.is_elsewhere. No msgpack of ours begins so.
_HEAD_BYTES = 16
_PR_SET_PDEATHSIG, _PR_SET_DUMPABLE, _PR_SET_NAME = 1, 4, 15

_libc = ctypes.CDLL(None, use_errno=True)


class QueuedWork(Struct, array_like=True, frozen=True, tag=str.lower):
    """Something for the next starter that is free."""


class StartWork(QueuedWork, frozen=True):
    """Start a command. The directory for its streams comes next to this."""

    name: str
    directory: str  # its private one
    command: bytes  # msgpack of a CommandLine
    memory_bytes: int | None = None  # the limit of each of its processes


class ReadWork(QueuedWork, frozen=True):
    """Read the result, the error and the list of files of an attempt that has ended."""

    name: str
    directory: str
    has_failed: bool


class ProgressWork(QueuedWork, frozen=True):
    """Read what running attempts report: their names and directories."""

    places: tuple[tuple[str, str], ...]


class BegunProcess(Struct, array_like=True, frozen=True):
    """A process that runs."""

    name: str
    pid: int
    started_s: float
    is_elsewhere: bool = False  # not where its user stood, because this machine has no such directory


class ExitedProcess(Struct, array_like=True, frozen=True):
    """How the first process of an attempt ended. Its group was killed."""

    status: int  # its exit code, or minus its signal
    ended_s: float
    cpu_s: float = 0.0
    memory_peak_bytes: int = 0  # 0: unknown
    has_rest: bool = False  # Others of its group are still dying.


class StarterReport(Struct, array_like=True):
    """What a starter has done since its last report."""

    begun: list[BegunProcess] = field(default_factory=list)
    exited: list[tuple[BegunProcess, ExitedProcess]] = field(default_factory=list)
    failed: list[tuple[str, ErrorInfo]] = field(default_factory=list)
    read: list[tuple[str, bytes]] = field(default_factory=list)  # name, msgpack of a Report
    progress: list[tuple[str, float | None, str]] = field(default_factory=list)


class _PageContent(Struct, array_like=True, frozen=True):
    doing: str  # the attempt that is being started
    begun: list[BegunProcess]  # not reported yet


_encode = msgspec.msgpack.Encoder().encode
_decode_work = msgspec.msgpack.Decoder(StartWork | ReadWork | ProgressWork).decode
_decode_command = msgspec.msgpack.Decoder(CommandLine).decode
decode_report = msgspec.msgpack.Decoder(StarterReport).decode
_decode_page = msgspec.msgpack.Decoder(_PageContent).decode


class StarterPage:
    """Memory that a starter and the supervisor share: what the starter is doing, since when, and what it has started
    and not reported."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, PAGE_BYTES)

    def note(self, doing: str, begun: list[BegunProcess], *, is_busy: bool) -> None:
        """In the starter, before and after whatever may take for ever."""
        content = _encode(_PageContent(doing, begun))
        since_ns = time.monotonic_ns() if is_busy else 0
        self._memory[_HEAD_BYTES : _HEAD_BYTES + len(content)] = content
        self._memory[:_HEAD_BYTES] = len(content).to_bytes(8, "big") + since_ns.to_bytes(8, "big")

    @property
    def busy_since_ns(self) -> int:
        """Monotonic. 0: it waits for work."""
        return int.from_bytes(self._memory[8:_HEAD_BYTES], "big")

    def content(self) -> tuple[str, list[BegunProcess]]:
        """What it was doing, and what it had not reported. Nothing if it was killed while it wrote that down."""
        try:
            length = int.from_bytes(self._memory[:8], "big")
            content = _decode_page(self._memory[_HEAD_BYTES : _HEAD_BYTES + length])
        except msgspec.DecodeError:
            return "", []
        return content.doing, content.begun


class Starter:
    """In the process of a starter, after it has become the user of tasks."""

    def __init__(
        self, queue: socket.socket, stream: socket.socket, page: StarterPage, environment: dict[str, str], nice: int
    ) -> None:
        self._queue = queue
        self._stream = stream
        self._page = page
        self._environment = environment
        self._nice = nice
        self._null_fd = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
        self._epoll = select.epoll()
        self._running: dict[int, BegunProcess] = {}  # by pidfd
        self._untold: dict[str, BegunProcess] = {}
        self._report = StarterReport()
        self._programs: dict[tuple[str, str], str | None] = {}
        self._forget_programs_at = 0.0

    def serve(self) -> None:
        """Work until the supervisor wants this process to leave, or is gone."""
        _libc.prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0)  # Other processes of this user cannot look into it.
        _libc.prctl(_PR_SET_NAME, STARTER_NAME.encode(), 0, 0, 0)
        self._epoll.register(self._stream, select.EPOLLIN)
        self._epoll.register(self._queue, select.EPOLLIN | select.EPOLLEXCLUSIVE)
        queue_fd, stream_fd = self._queue.fileno(), self._stream.fileno()
        is_leaving = False
        while not is_leaving:
            ready = self._epoll.poll(self._tell_in_s())
            has_work = False
            for descriptor, _ in ready:
                if descriptor == queue_fd:
                    has_work = True
                elif descriptor == stream_fd:
                    is_leaving = True
                else:
                    self._bury(descriptor)
            self._tell(begun=is_leaving or not ready or len(self._untold) >= UNTOLD_MAX)
            if has_work and not is_leaving:
                self._take_work()

    # -- Reports -------------------------------------------------------------------------------------------------------

    def _tell_in_s(self) -> float:
        for begun in self._untold.values():
            return max(0.0, begun.started_s + TELL_S - time.time()) if begun.started_s <= time.time() else TELL_S
        return -1.0

    def _tell(self, *, begun: bool) -> None:
        report = self._report
        if self._untold and (begun or self._tell_in_s() == 0.0):
            report.begun, self._untold = list(self._untold.values()), {}
            if self._nice:
                for it in report.begun:
                    _set_autogroup(it.pid, self._nice)
        if report.begun or report.exited or report.failed or report.read or report.progress:
            self._stream.sendall(framed(_encode(report)))
            self._report = StarterReport()
            self._page.note("", list(self._untold.values()), is_busy=False)

    # -- Work ----------------------------------------------------------------------------------------------------------

    def _take_work(self) -> None:
        try:
            # socket.recv_fds ignores its flags.
            data, ancillary, _, _ = self._queue.recvmsg(
                2 * QUEUED_BYTES_MAX, socket.CMSG_LEN(4), socket.MSG_DONTWAIT | socket.MSG_CMSG_CLOEXEC
            )
        except BlockingIOError:
            return  # Another starter was quicker.
        if not data:
            return  # The supervisor is gone.
        work = _decode_work(data)
        doing = "" if isinstance(work, ProgressWork) else work.name
        self._page.note(doing, list(self._untold.values()), is_busy=True)
        if isinstance(work, StartWork):
            self._start(work, int.from_bytes(ancillary[0][2], sys.byteorder))
        elif isinstance(work, ReadWork):
            report = read_task_files(work.directory, has_failed=work.has_failed)
            self._report.read.append((work.name, encode(report)))
        else:
            for name, directory in work.places:
                if (found := read_progress(directory)) is not None:
                    self._report.progress.append((name, found.fraction, found.text))
        self._tell(begun=False)
        self._page.note("", list(self._untold.values()), is_busy=False)

    def _start(self, work: StartWork, slot: int) -> None:
        streams: list[int] = []
        started_s = time.time()
        try:
            command = PreparedCommand(work.command, work.directory, self._environment)
            streams = open_streams(slot, has_input=command.has_input)
            pid = self._popen(command, streams)
            pidfd = _open_pidfd(pid)
        except (OSError, ValueError, subprocess.SubprocessError) as error:
            problem = command_error(error, work.command, work.directory, self._environment)
            self._report.failed.append((work.name, problem))
            return
        finally:
            os.close(slot)
            for descriptor in streams:
                os.close(descriptor)
        if work.memory_bytes is not None:
            with contextlib.suppress(OSError, ValueError):  # It has ended, or runs as another user by now.
                resource.prlimit(pid, resource.RLIMIT_DATA, (work.memory_bytes, work.memory_bytes))
        begun = BegunProcess(work.name, pid, started_s, command.is_elsewhere)
        self._running[pidfd] = self._untold[work.name] = begun
        self._epoll.register(pidfd, select.EPOLLIN)

    def _popen(self, command: PreparedCommand, streams: list[int]) -> int:
        """Start a process in a session of its own. Raises OSError, ValueError, SubprocessError."""
        program, path = None, command.environment.get("PATH", "")
        if path == self._environment.get("PATH"):  # Others may lead to a disk that does not answer.
            program = self._find(command.argv[0], path)
        process = subprocess.Popen(
            command.argv,
            executable=program,
            stdin=streams[2] if command.has_input else self._null_fd,
            stdout=streams[0],
            stderr=streams[1],
            cwd=command.directory,
            env=command.environment,
            start_new_session=True,
            close_fds=False,  # None of ours can be inherited.
        )
        process.returncode = 0  # `bury` waits for it. Popen must not.
        return process.pid

    def _find(self, program: str, path: str) -> str | None:
        """Where a program is that is named without a directory. Remembered for a moment, because searching PATH takes a
        tenth of a start. None: the new process has to search."""
        now = time.monotonic()
        if now >= self._forget_programs_at:
            self._programs.clear()
            self._forget_programs_at = now + REMEMBERED_S
        found = self._programs.get((program, path))
        if found is None or not os.access(found, os.X_OK):  # It may have been moved a moment ago.
            found = self._programs[program, path] = _search(program, path)
        return found

    def _bury(self, pidfd: int) -> None:
        begun = self._running.pop(pidfd)
        self._epoll.unregister(pidfd)  # Before it is closed, because a process that is being started has a copy of it.
        os.close(pidfd)
        self._untold.pop(begun.name, None)
        self._report.exited.append((begun, bury(begun.pid)))


def _open_pidfd(pid: int) -> int:
    """Raises OSError, and then the process is dead."""
    try:
        return os.pidfd_open(pid)
    except OSError:  # Out of descriptors. Its end would not be seen.
        os.killpg(pid, signal.SIGKILL)
        bury(pid)
        raise


def bury(pid: int) -> ExitedProcess:
    """Wait for a child that has ended, and kill the rest of its group while the child still keeps its number."""
    ended_s = time.time()
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)
    _, status, usage = os.wait4(pid, 0)
    # A process begins with the peak of the one that started it. What does not exceed ours is not its own.
    is_its_own = usage.ru_maxrss > resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return ExitedProcess(
        os.waitstatus_to_exitcode(status),
        ended_s,
        usage.ru_utime + usage.ru_stime,
        usage.ru_maxrss * 1024 if is_its_own else 0,
        has_group(pid),
    )


# -- Command lines -----------------------------------------------------------------------------------------------------


class PreparedCommand:
    """A command line with its whole environment, and the directory where it starts. Raises OSError, ValueError."""

    def __init__(self, command: bytes, private: str, environment: dict[str, str], *, is_task: bool = True) -> None:
        line = _decode_command(command)
        if not line.argv or not line.argv[0]:
            raise ValueError("there is nothing to run: the task has neither argv nor shell")
        self.argv = line.argv
        self.has_input = line.has_input
        self.environment = {**environment, "TMPDIR": private, **line.environment}
        if is_task:
            self.environment |= directory_variables(private)
        self.directory = _directory_of(line, private)
        self.is_elsewhere = line.submit_dir is not None and line.submit_dir[0] != self.directory


def command_error(error: Exception, command: bytes, private: str, environment: dict[str, str]) -> ErrorInfo:
    """Why a command could not be started, for its user."""
    line = _decode_command(command)
    # What is said here is kept with the task and shown to everybody who may read it.
    path = "a secret" if line.has_secret_path else {**environment, **line.environment}.get("PATH", "")
    directory = _directory_of(line, private)
    return error_info(type(error).__name__, why_not_started(error, next(iter(line.argv), ""), path, directory))


def open_streams(slot: int, *, has_input: bool) -> list[int]:
    """stdout, stderr, and perhaps stdin in the directory of a slot. Raises OSError."""
    opened = []
    try:
        for name in ("stdout", "stderr"):
            opened.append(os.open(name, os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=slot))
        if has_input:
            opened.append(os.open("stdin", os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=slot))
    except OSError:
        for descriptor in opened:
            os.close(descriptor)
        raise
    return opened


def _directory_of(line: CommandLine, private: str) -> str:
    """Where a command starts: where its user stood, if this machine has that directory and not only one of its name."""
    path, inode = line.submit_dir or ("", 0)
    with contextlib.suppress(OSError, ValueError):
        if os.stat(path).st_ino == inode and os.access(path, os.X_OK):
            return path
    return os.path.join(private, line.cwd)


def _search(program: str, path: str) -> str | None:
    directories = path.split(os.pathsep)
    if "/" in program or "\0" in program + path or not all(map(os.path.isabs, directories)):
        return None  # It depends on the working directory, or is an error that the start reports.
    for directory in directories:
        candidate = os.path.join(directory, program)
        if os.path.isfile(candidate) and os.access(candidate, os.X_OK):
            return candidate
    return None


def _set_autogroup(pid: int, nice: int) -> None:
    """Without control groups the kernel shares processors between sessions, and `nice` only counts within each."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/autogroup", "w") as file:
        file.write(str(nice))


def die_with_parent() -> None:
    """Have the kernel kill this process when the supervisor dies. After a change of user, which clears this."""
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
