"""The cluster for one cell: two schedulers and two workers, each on a separate host of a private LAN."""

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
from typing import Any

import pytest

from tests.support.cluster import Daemon, eventually
from tests.support.forked import NAMESPACES, enter_namespace
from tests.support.lan import Lan, lan, lan_skip_reason
from tests.support.replicas import Replicas
from tests.support.runner_harness import traversable_directory

LEADER, STANDBY, WORKER = "scheduler1", "scheduler2", "worker1"
HEALTHY_WORKER = "worker2"  # Never faulted. The simulated user works on this machine.
MACHINES = (LEADER, STANDBY, WORKER, HEALTHY_WORKER)
SLOTS = 2 * 2  # total across both workers
RESTART_S = 2.0
CONFIG_ERROR_EXIT_CODE = 2  # systemd does not restart a daemon that exits with this code.
RESPONSE_TIMEOUT_S = 5.0

Json = dict[str, Any]


class Lab(Replicas):
    """The cluster for one cell.

    Before it starts, a fault may mount disks and change `settings`. Callbacks in `cleanup` run last.
    """

    def __init__(self, directory: Path, network: Lan, cleanup: ExitStack) -> None:
        super().__init__(directory, network)
        self.network = network
        self.cleanup = cleanup
        self.settings: dict[str, dict[str, str]] = defaultdict(dict)  # the environment variables of each machine
        self.with_private_mounts: set[str] = set()  # machines whose daemon runs in a private mount namespace
        self.without_fork: set[str] = set()  # machines whose daemon is started with the current `sys.executable`
        self.without_auto_restart: set[str] = set()  # machines whose daemon is not restarted when it exits
        self._daemons_lock = threading.Lock()  # Held to start, kill or poll a daemon.

    def add(
        self, name: str, role: str, *options: str, env: dict[str, str] | None = None, prefix: tuple[str, ...] = ()
    ) -> Daemon:
        self.configure(name, "")
        options = (*options, "--config", str(self._config_file(name)))
        variables = {**self.settings[name], "LAZY_FILE_SERVER": ""}  # Start all processes as in production.
        daemon = super().add(name, role, *options, env=variables, prefix=prefix)
        daemon.is_forked = "LD_PRELOAD" not in self.settings[name]  # Preloading requires an exec.
        daemon.is_forked &= name not in self.with_private_mounts  # `ip netns exec` creates that namespace.
        daemon.is_forked &= name not in self.without_fork
        return daemon

    def start_cluster(self) -> None:
        """Start all daemons with production timers, except that a new cluster elects its first leader sooner."""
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
        """Return the PID of the machine's daemon."""
        return eventually(lambda: self.daemon(machine).process).pid

    def host(self, machine: str) -> int:
        """Return the machine's host number on the LAN."""
        return MACHINES.index(machine) + 1

    def address(self, machine: str) -> str:
        return f"10.99.0.{self.host(machine)}"

    def processes(self, machine: str) -> list[int]:
        """Return the PIDs of all processes on the machine."""
        namespace = (NAMESPACES / self.network.host(self.host(machine))).stat()
        found = []
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # The process exited.
                if os.path.samestat((path / "ns/net").stat(), namespace):
                    found.append(int(path.name))
        return found

    def ip(self, machine: str, *arguments: str) -> None:
        """Run `ip` in the machine's network namespace."""
        run("ip", "-n", self.network.host(self.host(machine)), *arguments)

    def call_on[Value](self, machine: str, function: Callable[[], Value]) -> Value:
        """Call `function` in the machine's network namespace, which the sockets and processes that it creates
        inherit.
        """
        with ThreadPoolExecutor(1) as thread:
            thread.submit(enter_namespace, self.network.host(self.host(machine))).result()
            return thread.submit(function).result()

    def configure(self, machine: str, toml: str) -> None:
        """Write the machine's configuration file."""
        self._config_file(machine).write_text(toml)

    def _config_file(self, machine: str) -> Path:
        return self.directory / f"{machine}.toml"

    # -- Starting and stopping -----------------------------------------------------------------------------------------

    @contextmanager
    def daemon_killed(self, machine: str) -> Iterator[None]:
        """Kill the machine's daemon, and restart it after the block."""
        daemon = self.daemon(machine)
        with self._daemons_lock:
            if daemon.process is not None:
                daemon.kill()
        yield
        with self._daemons_lock:
            daemon.start(wait=False)

    @contextmanager
    def switched_off(self, machine: str) -> Iterator[None]:
        """Cut the machine's power, and boot it after the block."""
        self.network.cut(self.host(machine))
        with self.daemon_killed(machine):
            self._kill_processes(machine)
            yield
            self.network.reconnect(self.host(machine))

    def restart(self, machine: str) -> None:
        with self.daemon_killed(machine):
            pass

    def restart_exited_daemons(self) -> None:
        """Emulate the unit's `Restart=always`. systemd's watchdog is not emulated."""
        with self._daemons_lock:
            for daemon in self.live:
                if (
                    daemon.process.poll() not in (None, CONFIG_ERROR_EXIT_CODE)
                    and daemon.home.name not in self.without_auto_restart
                ):
                    daemon.process = None
                    daemon.start(wait=False)

    def close(self) -> None:
        """Kill everything: after a failed cell, processes may be in any state."""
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
        """GET `path` from the API on the user's machine. Return None if the request fails."""
        with suppress(OSError, http.client.HTTPException):
            status, response = self.daemon(HEALTHY_WORKER).request("GET", path, timeout_s=RESPONSE_TIMEOUT_S)
            if status == 200:
                return response
        return None

    def describe(self) -> str:
        """Describe each machine's processes and the running tasks, for debugging a failed cell."""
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
    """Create a lab whose cluster is not yet started. On exit, copy the daemon logs into `logs`."""
    if reason := lan_skip_reason():
        pytest.skip(reason)
    with traversable_directory() as directory, lan(len(MACHINES)) as network, ExitStack() as cleanup:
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
    """While the block runs, call `action` in a thread: immediately, and then after each pause."""
    stop = threading.Event()

    def repeat() -> None:
        action()
        while not stop.wait(pause_s):
            action()

    with ThreadPoolExecutor(1) as thread:
        repeated = thread.submit(repeat)
        try:
            yield
        finally:
            stop.set()
        repeated.result()


def run(*command: str | Path) -> None:
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.returncode == 0, (command, process.stderr)


def run_or_skip(*command: str | Path) -> None:
    """Run a command, or skip the test if it is unavailable or fails on this machine."""
    try:
        run(*command)
    except (AssertionError, FileNotFoundError) as error:
        pytest.skip(f"`{command[0]}` does not work here: {error}")
