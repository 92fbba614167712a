"""Starts daemons quickly by forking a process that has already imported taskd.

The `multiprocessing` fork server starts with the first daemon. A worker's supervisor is forked too.

The daemon uses the time scale that `timing.scaled_time` puts in its environment, and `passes.steppable` lets a test run
its periodic jobs. Three more variables fake its surroundings: FAKE_CGROUP is a cgroup to treat as delegated to the
supervisor, FAKE_BOOT_ID is a file that replaces the kernel's boot ID, and with LAZY_FILE_SERVER, a worker starts its
file server only on demand.
"""

import ctypes
import gc
import importlib
import json
import multiprocessing
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import NoReturn

import msgspec

from taskd.daemon.file_server_monitor import FileServerMonitor
from taskd.util.system import failpoints, subprograms
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor import holders
from taskd.worker.supervisor import main as supervisor
from taskd.worker.supervisor.cgroups import CgroupTree
from tests.support import passes, timing

# Includes modules that taskd imports lazily.
PRELOADED = ["taskd.cli.commands.start", "taskd.daemon.main", "uvloop", __name__]
CLONE_NEWNET = 0x40000000
NAMESPACES = Path("/run/netns")
_PR_SET_NAME = 15

_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(PRELOADED)


class ForkedProcess:
    """`python -m taskd ARGUMENTS`, with the methods of subprocess.Popen that tests need."""

    def __init__(self, arguments: list[str], env: dict[str, str], log: Path, namespace: str | None = None) -> None:
        """Start the process, in the network namespace `namespace` if given."""
        self._process = _context.Process(target=_run, args=(arguments, env, log, os.getcwd(), namespace), daemon=True)
        self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid

    def poll(self) -> int | None:
        """Return the exit code, or None if the process is still running."""
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process and return its exit code, or raise subprocess.TimeoutExpired."""
        self._process.join(timeout)
        code = self.poll()
        if code is None:
            raise subprocess.TimeoutExpired("taskd", timeout or 0.0)
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has exited."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _run(arguments: list[str], env: dict[str, str], log: Path, directory: str, namespace: str | None) -> None:
    """Run the daemon in the forked process."""
    with log.open("ab") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.setpgid(0, 0)  # So that a test can send Ctrl-C to this daemon only.
    if namespace is not None:
        enter_namespace(namespace)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(env)
    importlib.reload(failpoints)  # It reads the environment when it is imported.
    timing.apply_scale()
    passes.allow_stepping()
    if timing.VARIABLE in env or passes.VARIABLE in env:
        subprograms.PROGRAMS["files"] = "tests.support.file_server_program"
    if cgroup := env.get("FAKE_CGROUP"):
        supervisor.set_up_delegated_tree = lambda *_: CgroupTree(Path(cgroup), frozenset())  # type: ignore[attr-defined]
    if env.get("LAZY_FILE_SERVER"):
        FileServerMonitor.start_eagerly = lambda self, mesh: None  # type: ignore[method-assign]
    if boot_id := env.get("FAKE_BOOT_ID"):
        holders.BOOT_ID = Path(boot_id)
    _fork_supervisor()
    sys.argv = ["taskd", *arguments]
    importlib.import_module("taskd.cli.main").main()


def _fork_supervisor() -> None:
    """Pre-fork the process that becomes the supervisor when the daemon starts one.

    Fork now, while the daemon has no threads or open files.
    """
    read_fd, write_fd = os.pipe()
    pid = os.fork()
    if pid == 0:
        _become_supervisor(read_fd)
    os.close(read_fd)
    original_spawn = SupervisorClient._spawn_supervisor

    def start(supervisor: SupervisorClient) -> _ForkedSupervisor:
        SupervisorClient._spawn_supervisor = original_spawn  # type: ignore[method-assign]  # for restarts
        with open(write_fd, "w") as pipe:
            json.dump([str(supervisor._log_path), msgspec.json.encode(supervisor._settings).decode()], pipe)
        return _ForkedSupervisor(pid)

    SupervisorClient._spawn_supervisor = start  # type: ignore[method-assign, assignment]


class _ForkedSupervisor:
    """A forked supervisor, with the subset of subprocess.Popen that the worker uses."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._has_exited = False

    def poll(self) -> int | None:
        """Return 0 if the supervisor has exited, else None."""
        self._has_exited = self._has_exited or os.waitpid(self._pid, os.WNOHANG)[0] != 0
        return 0 if self._has_exited else None


def _become_supervisor(request_fd: int) -> NoReturn:
    os.setsid()
    os.dup2(request_fd, 0)
    os.closerange(3, max(map(int, os.listdir("/proc/self/fd"))) + 1)  # conda's Python calls close() per number.
    with open(0, closefd=False) as pipe:
        request = pipe.read()
    if not request:
        sys.exit()  # The daemon exited, or found a running supervisor.
    log, settings = json.loads(request)
    for descriptor, path, flags in ((0, os.devnull, os.O_RDONLY), (1, log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)):
        opened = os.open(path, flags)
        os.dup2(opened, descriptor)
        os.close(opened)
    os.dup2(1, 2)
    ctypes.CDLL(None).prctl(_PR_SET_NAME, b"supervisor")
    gc.freeze()  # Otherwise the garbage collector scans all of the daemon's modules.
    supervisor.main([settings])
    sys.exit()


def enter_namespace(namespace: str) -> None:
    """Move this thread into a network namespace."""
    libc = ctypes.CDLL(None, use_errno=True)
    with (NAMESPACES / namespace).open() as file:
        if libc.setns(file.fileno(), CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {namespace}")
