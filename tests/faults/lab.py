"""The cluster of one cell: two schedulers and two workers, each on a host of its own LAN."""

from __future__ import annotations

import http.client
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import pytest

from tests.support.cluster import Daemon, eventually
from tests.support.forked import NAMESPACES, enter_namespace
from tests.support.lan import Lan, lan, why_not
from tests.support.replicas import Replicas
from tests.support.stage import open_directory

LEADER, STANDBY, WORKER = "scheduler1", "scheduler2", "worker1"
HEALTHY_WORKER = "worker2"  # No fault strikes here. The user sits at this machine.
MACHINES = (LEADER, STANDBY, WORKER, HEALTHY_WORKER)
SLOTS = 2 * 2  # of both workers
RESTART_S = 2.0
WRONG_SETTINGS = 2  # After this exit code, systemd does not start a daemon again.
ANSWER_S = 5.0

Json = dict[str, Any]
Value = TypeVar("Value")


class Lab(Replicas):
    """Before `start`, a fault may mount disks and change `settings`. What it leaves in `cleanup` is undone last."""

    def __init__(self, directory: Path, network: Lan, cleanup: ExitStack) -> None:
        super().__init__(directory, network)
        self.network = network
        self.cleanup = cleanup
        self.settings: dict[str, dict[str, str]] = defaultdict(dict)  # the environment variables of each machine
        self.with_own_mounts: set[str] = set()  # the machines whose daemon starts in a mount namespace of its own
        self.started_by_hand: set[str] = set()  # the machines whose daemon is not started again when it ends
        self._daemons_lock = threading.Lock()  # Held to start, kill or poll a daemon.

    def add(
        self, name: str, role: str, *options: str, env: dict[str, str] | None = None, prefix: tuple[str, ...] = ()
    ) -> Daemon:
        self.configure(name, "")
        options = (*options, "--config", str(self._config_file(name)))
        variables = {**self.settings[name], "ALTERED_LATE_FILE_PROCESS": ""}  # All processes start as for users.
        daemon = super().add(name, role, *options, env=variables, prefix=prefix)
        daemon.is_forked = "LD_PRELOAD" not in self.settings[name]  # Only a new program loads that library.
        daemon.is_forked &= name not in self.with_own_mounts  # `ip netns exec` makes that namespace.
        return daemon

    def start_cluster(self) -> None:
        """Start all daemons, with the timers that users have. Only a new cluster gets its first leader sooner."""
        defaults = {
            "TASKD_SCHEDULER_HAND_OVER_AFTER_S": "10",
            "TASKD_WORKER_HANDLERS": "",
            "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
        }
        self.build(2, 2, defaults)

    # -- Machines ------------------------------------------------------------------------------------------------------

    def daemon(self, machine: str) -> Daemon:
        return self.daemons[MACHINES.index(machine)]

    def pid(self, machine: str) -> int:
        """The process id of the machine's daemon."""
        return eventually(lambda: self.daemon(machine).process).pid

    def host(self, machine: str) -> int:
        """The number of the machine on the LAN."""
        return MACHINES.index(machine) + 1

    def address(self, machine: str) -> str:
        return f"10.99.0.{self.host(machine)}"

    def processes(self, machine: str) -> list[int]:
        """All processes on the machine."""
        namespace = (NAMESPACES / self.network.host(self.host(machine))).stat()
        found = []
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # The process has ended.
                if os.path.samestat((path / "ns/net").stat(), namespace):
                    found.append(int(path.name))
        return found

    def ip(self, machine: str, *arguments: str) -> None:
        """Run the program `ip` on the machine."""
        run("ip", "-n", self.network.host(self.host(machine)), *arguments)

    def call_on(self, machine: str, function: Callable[[], Value]) -> Value:
        """Call a function in the network of the machine. Sockets and processes that it makes belong there."""
        with ThreadPoolExecutor(1) as thread:
            thread.submit(enter_namespace, self.network.host(self.host(machine))).result()
            return thread.submit(function).result()

    def configure(self, machine: str, toml: str) -> None:
        """Write the machine's configuration file."""
        self._config_file(machine).write_text(toml)

    def _config_file(self, machine: str) -> Path:
        return self.directory / f"{machine}.toml"

    # -- Starting and ending -------------------------------------------------------------------------------------------

    @contextmanager
    def daemon_killed(self, machine: str) -> Iterator[None]:
        """The machine's daemon is killed, and started again after the block."""
        daemon = self.daemon(machine)
        with self._daemons_lock:
            if daemon.process is not None:
                daemon.kill()
        yield
        with self._daemons_lock:
            daemon.start(wait=False)

    @contextmanager
    def switched_off(self, machine: str) -> Iterator[None]:
        """The machine loses its power, and boots after the block."""
        self.network.cut(self.host(machine))
        with self.daemon_killed(machine):
            self._kill_processes(machine)
            yield
            self.network.mend(self.host(machine))

    def restart(self, machine: str) -> None:
        with self.daemon_killed(machine):
            pass

    def restart_ended_daemons(self) -> None:
        """Do what `Restart=always` does in the unit. Nothing stands in for systemd's watchdog."""
        with self._daemons_lock:
            for daemon in self.live:
                if daemon.process.poll() not in (None, WRONG_SETTINGS) and daemon.home.name not in self.started_by_hand:
                    daemon.process = None
                    daemon.start(wait=False)

    def close(self) -> None:
        """Kill everything: after a cell that has failed, processes may be in any state."""
        for daemon in self.live:
            daemon.kill()
        for machine in MACHINES:
            self._kill_processes(machine)

    def _kill_processes(self, machine: str) -> None:
        def kill_all() -> bool:
            pids = self.processes(machine)
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            return not pids

        eventually(kill_all)

    # -- What the user sees --------------------------------------------------------------------------------------------

    def get(self, path: str) -> Json | None:
        """The answer of the API on the user's machine; None if there is none at the moment."""
        with suppress(OSError, http.client.HTTPException):
            status, answer = self.daemon(HEALTHY_WORKER).ask("GET", path, timeout_s=ANSWER_S)
            if status == 200:
                return answer
        return None

    def describe(self) -> str:
        """The processes of each machine, and the tasks that run, to find the cause of a cell that has failed."""
        lines = []
        for machine in MACHINES:
            if pids := ",".join(map(str, self.processes(machine))):
                listing = ["ps", "-o", "pid,ppid,etimes,stat,wchan:20,args", "-p", pids]
                lines += [machine, subprocess.run(listing, capture_output=True, text=True, check=False).stdout]
        for task in (self.get("/v1/tasks?state=running") or {}).get("tasks", ()):
            lines += [str(self.get(f"/v1/tasks/{task['id']}{path}")) for path in ("", "/explain")]
        return "\n".join(lines)


@contextmanager
def new_lab(logs: Path) -> Iterator[Lab]:
    """A lab whose cluster is not started yet. In the end, the logs of its daemons are copied into `logs`."""
    if reason := why_not():
        pytest.skip(reason)
    with open_directory() as directory, lan(len(MACHINES)) as network, ExitStack() as cleanup:
        lab = Lab(directory, network, cleanup)
        try:
            yield lab
        finally:
            for daemon in lab.daemons:
                with suppress(FileNotFoundError):
                    shutil.copy(daemon.log, logs / f"{daemon.home.name}.log")
            lab.close()


@contextmanager
def repeating(action: Callable[[], object], pause_s: float) -> Iterator[None]:
    """A thread calls `action` at once, and again after each pause, until the block ends."""
    is_over = threading.Event()

    def repeat() -> None:
        action()
        while not is_over.wait(pause_s):
            action()

    with ThreadPoolExecutor(1) as thread:
        repeated = thread.submit(repeat)
        try:
            yield
        finally:
            is_over.set()
        repeated.result()


def run(*command: str | Path) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, (command, done.stderr)


def run_or_skip(*command: str | Path) -> None:
    """Run a command that not every machine has or permits."""
    try:
        run(*command)
    except (AssertionError, FileNotFoundError) as error:
        pytest.skip(f"`{command[0]}` does not work here: {error}")
