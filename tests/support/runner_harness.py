"""Test harness for a worker's runners: starts attempts, records their events and waits for them."""

import asyncio
import os
import shutil
import signal
import tempfile
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any, Self

import pytest

from taskd.core.effects import LaunchRequest
from taskd.core.events import RunningAttempt
from taskd.core.tasks.spec import ErrorInfo, Outcome, Report, TaskSpec, decode_report
from taskd.protocol.messages import AttemptEnded, AttemptKey, AttemptStarted, Term
from taskd.util.system import subprograms
from taskd.version import VERSION
from taskd.worker.runner.base import WorkerContext, base_environment
from taskd.worker.runner.commands import CommandRunner, load_recovery_notes
from taskd.worker.runner.output.output import Output
from taskd.worker.runner.output.retention import Stream
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor.main import SupervisorSettings
from taskd.worker.supervisor.messages import Configure, Connect
from taskd.worker.supervisor.process_tree import read_name
from taskd.worker.supervisor.shim.process import SHIM_NAME
from taskd.worker.supervisor.workdirs import remove_contents

WAIT_S = 20.0  # Reached only if something is broken.
USER = "nobody"  # the task user in tests that switch users
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to switch users")


class FinishedAttempt:
    """The decoded outcome and report of a finished attempt."""

    def __init__(self, event: AttemptEnded) -> None:
        self.event = event
        self.outcome = Outcome(event.outcome)
        self.report: Report = decode_report(event.report)

    @property
    def error(self) -> ErrorInfo:
        assert self.report.error is not None, self.report
        return self.report.error

    @property
    def stdout(self) -> str:
        return self.report.stdout_tail.decode()


class AttemptRecorder:
    """Records the events that runners report, and asserts that no attempt starts or finishes twice."""

    def __init__(self) -> None:
        self.started: dict[AttemptKey, AttemptStarted] = {}
        self.progress: dict[AttemptKey, str] = {}  # human-readable
        self.finished: dict[AttemptKey, FinishedAttempt] = {}
        self.calls = 0
        self._changed = asyncio.Event()
        self._numbers: defaultdict[bytes, int] = defaultdict(int)

    def on_progress(self, started: list[AttemptStarted], finished: list[AttemptEnded]) -> None:
        assert started or finished
        self.calls += 1
        for update in started:
            if update.snapshots is not None:
                continue
            if update.progress is not None:
                self.progress[update.key] = update.progress.line
                continue
            if update.memory_bytes:
                continue
            assert update.key not in self.started
            self.started[update.key] = update
        for event in finished:
            assert event.key not in self.finished
            self.finished[event.key] = FinishedAttempt(event)
        self._changed.set()

    def clear(self) -> None:
        """Discard the recorded events. No attempt may be running."""
        for events in (self.started, self.progress, self.finished):
            events.clear()
        self.calls = 0

    async def until(self, predicate: Callable[[], Any]) -> None:
        """Wait until `predicate` is true, re-evaluating it after each report."""
        async with asyncio.timeout(WAIT_S):
            while not predicate():
                self._changed.clear()
                await self._changed.wait()

    async def wait_finished(self, key: AttemptKey) -> FinishedAttempt:
        await self.until(lambda: key in self.finished)
        return self.finished[key]

    async def wait_progress(self, key: AttemptKey) -> str:
        await self.until(lambda: key in self.progress)
        return self.progress[key]

    async def wait_started(self, key: AttemptKey) -> AttemptStarted:
        await self.until(lambda: key in self.started or key in self.finished)
        assert key in self.started, self.finished[key].report
        return self.started[key]


class CommandHarness(AttemptRecorder):
    """A command runner with its supervisor and output store."""

    def __init__(
        self,
        directory: Path,
        *,
        configure: Configure | None = None,
        files: tuple[str, str] = ("/nowhere", "key"),
        user: str = "",
        worker: str = "",
    ) -> None:
        super().__init__()
        self.keeps_tasks = False  # Leave the tasks running on exit.
        self.held: list[RunningAttempt] = []  # left by an earlier harness with the same `worker`
        self.user = user
        self.context = WorkerContext(directory, "/run/taskd/taskd.sock", worker or uuid.uuid4().hex)
        self.output = Output(directory)
        self.supervisor = supervisor_client(self.context, user, configure)
        self.runner = CommandRunner(self.context, self.on_progress, self.output, self.supervisor, files)

    def on_progress(self, started: list[AttemptStarted], finished: list[AttemptEnded]) -> None:
        super().on_progress(started, finished)
        self.runner.on_journaled(finished)

    async def __aenter__(self) -> Self:
        await self.supervisor.open()
        await self.output.open([note.key for note, _ in load_recovery_notes(self.supervisor).values()])
        await self.runner.open()
        self.held = self.runner.resume()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.runner.should_keep_tasks = self.keeps_tasks
        await self.runner.close()
        await self.supervisor.close()
        if self.keeps_tasks and (process := self.supervisor._process) is not None:
            process.returncode = 0  # It is never waited for.

    def processes(self) -> list[int]:
        """Return the PIDs of the live processes that tasks started."""
        return [pid for pid in descendants(self.supervisor.pid) if is_alive(pid) and not is_supervisor_fork(pid)]

    def shims(self) -> list[int]:
        """Return the PIDs of the supervisor's live shims."""
        return [pid for pid in descendants(self.supervisor.pid) if is_alive(pid) and read_name(pid) == SHIM_NAME]

    def start(self, *argv: str, **spec: Any) -> AttemptKey:
        """Start an attempt of a new task."""
        key = new_key()
        self.runner.start([LaunchRequest(key, TaskSpec(type="command", argv=argv, **spec))])
        return key

    async def run(self, *argv: str, **spec: Any) -> FinishedAttempt:
        """Run a task to completion."""
        return await self.wait_finished(self.start(*argv, **spec))

    def follow(self, key: AttemptKey, stream: Stream = "stdout", offset: int = 0) -> Follower:
        return Follower(self.output.stream(key.task_id, key.number, stream, offset, follow=True))


def supervisor_client(context: WorkerContext, user: str = "", configure: Configure | None = None) -> SupervisorClient:
    """Return the client of a new worker for a dedicated supervisor.

    `context.worker` must be unique on this machine: a new supervisor kills all processes that carry its worker's ID.
    """
    connect = Connect(VERSION, context.worker, base_environment(), user)
    return SupervisorClient(
        context.directory, connect, configure or Configure(), SupervisorSettings(str(context.directory), user)
    )


@contextmanager
def traversable_directory() -> Iterator[Path]:
    """Yield a temporary directory that other users can traverse; pytest's are private."""
    path = Path(tempfile.mkdtemp(prefix="taskd-test-", dir="/var/tmp"))  # removed below
    path.chmod(0o711)
    try:
        yield path
    finally:
        remove_contents(str(path))
        shutil.rmtree(path)


class Follower:
    """Reads a followed output stream line by line."""

    def __init__(self, chunks: Any) -> None:
        self._chunks = chunks
        self._rest = b""

    async def line(self) -> str:
        """Return the next line, or an empty string at the end of the stream."""
        async with asyncio.timeout(WAIT_S):
            while b"\n" not in self._rest and (chunk := await anext(self._chunks, None)):
                self._rest += chunk[1]
        line, _, self._rest = self._rest.partition(b"\n")
        return line.decode()

    async def rest(self) -> bytes:
        """Read to the end of the stream."""
        async with asyncio.timeout(WAIT_S):
            async for _, data in self._chunks:
                self._rest += data
        return self._rest

    async def close(self) -> None:
        await self._chunks.aclose()


def new_key(number: int = 1) -> AttemptKey:
    return AttemptKey(uuid.uuid4().bytes, number, Term(3, 17, 99), 5)


async def until(predicate: Callable[[], Any]) -> None:
    """Poll until `predicate` is true."""
    deadline = time.monotonic() + WAIT_S
    while not predicate():
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        await asyncio.sleep(0.002)


def spawn_shell(script: str, *, new_session: bool = False, environment: dict[str, str] | None = None) -> Popen[bytes]:
    """Start a shell process that no runner tracks."""
    return Popen(["/bin/sh", "-c", script], stdout=PIPE, start_new_session=new_session, env=environment)


def unblock(pid: int | str, line: object = "") -> None:
    """Unblock a task that is reading the FIFO `go` in its working directory."""
    Path(f"/proc/{pid}/cwd/go").write_text(f"{line}\n")


def process_exists(pid: int) -> bool:
    """Whether a process exists, even as a zombie."""
    return os.path.exists(f"/proc/{pid}")


def is_alive(pid: int) -> bool:
    """Whether a process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes() != b""
    except OSError:
        return False


def is_supervisor_fork(pid: int) -> bool:
    """Whether a process is a fork of the supervisor, such as a shim."""
    with suppress(OSError):
        return subprograms.PROGRAMS["supervisor"].encode() in Path(f"/proc/{pid}/cmdline").read_bytes()
    return False


def parent_of(pid: int) -> int:
    """Return the parent's PID, or 0 if the process is gone."""
    with suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    return 0


def kill_supervisors(directory: Path) -> None:
    """Kill leftover supervisors of `directory` and their tasks, and assert that none logged a traceback."""
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            command = Path(f"/proc/{name}/cmdline").read_bytes()
            if b"supervisor" in command and f'"{directory}'.encode() in command:
                processes = [int(name), *descendants(int(name))]
                for pid in processes:
                    os.kill(pid, signal.SIGKILL)
    if (log := directory / "supervisor.log").exists():
        assert "Traceback" not in log.read_text(), log.read_text()


def descendants(pid: int) -> list[int]:
    """Return the PIDs of all descendants, including zombies."""
    parents = {int(name): parent_of(int(name)) for name in os.listdir("/proc") if name.isdigit()}
    found = [pid]
    for parent in found:
        found += [child for child, child_parent in parents.items() if child_parent == parent]
    return found[1:]


def child_pids() -> list[int]:
    """Return this process's children, including zombies but not the fork server of forked.py."""
    self_pid = os.getpid()
    found = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{name}/stat", "rb") as file:
                parent = int(file.read().rpartition(b")")[2].split()[1])
            with open(f"/proc/{name}/cmdline", "rb") as file:
                if b"multiprocessing" in file.read():
                    continue
        except OSError:
            continue
        if parent == self_pid:
            found.append(int(name))
    return found
