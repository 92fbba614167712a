"""Runs real daemon processes on loopback, for tests and benchmarks."""

import contextlib
import fcntl
import functools
import http.client
import json
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any

from taskd.worker.runner.supervisor_client import SOCKET_NAME
from tests.support.forked import ForkedProcess

START_TIMEOUT_S = 60.0  # Guards against hangs. Tests of timing guarantees pass their own timeout.
POLL_S_MIN = 0.02
POLL_S_MAX = 0.25

_reserved_ports: set[int] = set()


class UnixConnection(http.client.HTTPConnection):
    """An HTTP connection over a daemon's Unix socket."""

    def __init__(self, path: Path, timeout_s: float) -> None:
        super().__init__("taskd", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(str(self._path))


class Events:
    """A daemon's event stream, subscribed for the duration of a `with` block."""

    def __init__(self, daemon: Daemon, timeout_s: float = START_TIMEOUT_S) -> None:
        self._connection = UnixConnection(daemon.socket, timeout_s)

    def __enter__(self) -> Events:
        self._connection.request("GET", "/v1/events")
        self._response = self._connection.getresponse()
        assert self._response.status == 200
        assert self._response.readline().startswith(b"retry:")
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._connection.close()

    def wait_for(self, kind: str) -> dict[str, Any]:
        """Return the next event of this kind."""
        while line := self._response.readline():
            if line == f"event: {kind}\n".encode():
                event: dict[str, Any] = json.loads(self._response.readline().removeprefix(b"data: "))
                return event
        raise AssertionError(f"the stream ended before {kind}")


def eventually[Value](check: Callable[[], Value], timeout_s: float = START_TIMEOUT_S) -> Value:
    """Poll `check` and return its first truthy value. Fail on timeout."""
    started_at = time.monotonic()
    while True:
        value = check()
        waited_s = time.monotonic() - started_at
        if value or waited_s > timeout_s:
            assert value, "timed out waiting for the condition"
            return value
        time.sleep(min(POLL_S_MIN + waited_s / 50, POLL_S_MAX))  # Back off, to leave the CPU to other tests.


def eventually_reaches(count: Callable[[], int], goal: int) -> None:
    """Poll `count` until it is at least `goal`. Fail only if it stalls, because a busy machine makes slow progress."""
    reached, progressed_at = count(), time.monotonic()
    while reached < goal:
        assert time.monotonic() - progressed_at < START_TIMEOUT_S, f"stalled at {reached} of {goal}"
        time.sleep(POLL_S_MAX)
        if (current := count()) > reached:
            reached, progressed_at = current, time.monotonic()


class Daemon:
    """One taskd process and its state directory, which outlives it."""

    module = "taskd"  # The module for `python -m`.
    is_forked = False  # Fork from a process that has imported taskd, which is faster than starting Python.

    def __init__(
        self,
        home: Path,
        key: Path,
        role: str,
        *options: str,
        env: dict[str, str] | None = None,
        prefix: tuple[str, ...] = (),
    ) -> None:
        self.home = home
        self.key = key
        self.role = role
        self.socket = home / "taskd.sock"
        self.log = home / "log"
        self._command = [
            sys.executable, "-m", self.module, "start", "--role", role, "--state-dir", str(home),
            "--key-file", str(key), *options,
        ]  # fmt: skip
        self._env = {**os.environ, **(env or {})}
        self._prefix = prefix  # The command prefix that runs it on a LAN host.
        self.process: subprocess.Popen[bytes] | ForkedProcess | None = None
        home.mkdir(parents=True, exist_ok=True)

    def start(self, wait: bool = True, env: dict[str, str] | None = None) -> Daemon:
        """Start the process and optionally wait until it is ready. `env` applies only to this start."""
        assert self.process is None
        env = {**self._env, **(env or {})}
        if self.is_forked:
            _python, _m, _module, *arguments = self._command
            self.process = ForkedProcess(arguments, env, self.log, namespace=self._prefix[-1] if self._prefix else None)
        else:
            with self.log.open("ab") as log:
                self.process = subprocess.Popen(
                    [*self._prefix, *self._command], stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env
                )
        if wait:
            self.wait_ready()
        return self

    def wait_ready(self) -> None:
        def ready() -> bool:
            assert self.process is not None
            assert self.process.poll() is None, f"the daemon exited:\n{self.log.read_text()}"
            return self.is_ready()

        eventually(ready)
        if "worker" in self.role and self._env.get("TASKD_WORKER_HANDLERS"):
            eventually(self.offers_handlers)

    def offers_handlers(self) -> bool:
        """Whether the daemon's handlers are loaded, which happens after it reports ready."""
        node_id = self.ok("GET", "/v1/cluster")["node_id"]
        return any(node_id in handler["nodes"] for handler in self.ok("GET", "/v1/handlers")["handlers"])

    def is_ready(self) -> bool:
        try:
            return self.request("GET", "/readyz", timeout_s=5)[0] == 200
        except OSError:
            return False

    def request(self, method: str, path: str, body: Any = None, timeout_s: float = 60) -> tuple[int, Any]:
        """Send an HTTP request to the daemon's socket. Return the status and the decoded JSON or text."""
        connection = UnixConnection(self.socket, timeout_s)
        try:
            connection.request(method, path, None if body is None else json.dumps(body))
            response = connection.getresponse()
            raw = response.read()
        finally:
            connection.close()
        is_json = "json" in (response.getheader("Content-Type") or "")
        return response.status, json.loads(raw) if is_json else raw.decode(errors="replace")

    def ok(self, method: str, path: str, body: Any = None, timeout_s: float = 60) -> Any:
        """Send a request that must succeed, and return the response body."""
        status, response = self.request(method, path, body, timeout_s)
        assert status == 200, (status, response)
        return response

    def submit(self, *tasks: dict[str, Any]) -> list[str]:
        """Submit tasks and return their IDs."""
        ids: list[str] = self.ok("POST", "/v1/tasks", list(tasks))["ids"]
        return ids

    def wait(self, ids: list[str], timeout_s: float = 60) -> dict[str, dict[str, Any]]:
        """Wait for the tasks to finish, and return their results by ID. Fail if none finishes for `timeout_s`."""
        results: dict[str, dict[str, Any]] = {}
        deadline = time.monotonic() + timeout_s
        pending = list(ids)
        while pending:
            remaining_s = deadline - time.monotonic()
            assert remaining_s > 0, f"{len(pending)} tasks have not finished: {pending[:5]}"
            try:
                response = self.ok("POST", "/v1/tasks/wait", {"ids": pending, "timeout": min(remaining_s, 10)})
            except OSError, AssertionError, http.client.HTTPException:
                time.sleep(0.1)  # The leader may be temporarily down.
                continue
            results.update((result["id"], result) for result in response["results"])
            pending = [task for task in pending if task not in results]
            if response["results"]:
                deadline = time.monotonic() + timeout_s
        return results

    def kill(self) -> None:
        """Send SIGKILL and wait for the exit."""
        assert self.process is not None
        self.process.kill()
        self.process.wait()
        self.process = None

    def signal(self, number: int) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def stop(self, timeout_s: float = 30) -> int:
        """Send SIGTERM and return the exit code."""
        self.signal(signal.SIGTERM)
        return self.wait_exit(timeout_s)

    def wait_exit(self, timeout_s: float = 30) -> int:
        """Wait for the process to exit, and return its exit code."""
        assert self.process is not None
        code = self.process.wait(timeout_s)
        self.process = None
        return code


LOOPBACK = {"TASKD_NETWORK_INTERFACES": "127.0.0.1", "TASKD_NETWORK_LISTEN": "127.0.0.1:0"}
HANDLERS = {
    "TASKD_WORKER_HANDLERS": "handlers_for_tests",
    "TASKD_WORKER_HANDLER_PATH": str(Path(__file__).parents[1] / "e2e"),
    "TASKD_WORKER_SLOTS": "2",
}


class Cluster:
    """Daemons that share a key and a parent directory. They use only loopback unless `env` overrides that."""

    def __init__(self, directory: Path) -> None:
        self.env = LOOPBACK
        self.directory = directory
        self.key = directory / "cluster.key"
        self.daemons: list[Daemon] = []

    def add(
        self, name: str, role: str, *options: str, env: dict[str, str] | None = None, prefix: tuple[str, ...] = ()
    ) -> Daemon:
        """Add a daemon without starting it."""
        env = {**self.env, **(env or {})}
        daemon = Daemon(self.directory / name, self.key, role, "--name", name, *options, env=env, prefix=prefix)
        self.daemons.append(daemon)
        return daemon

    def start(self, workers: int = 1, *worker_options: str, env: dict[str, str] | None = None) -> Cluster:
        """Start one scheduler and some workers that join it by address. Discovery tests start their daemons
        manually.
        """
        port = free_port()
        self.add("head", "scheduler", "--listen", f"127.0.0.1:{port}", env={"TASKD_NETWORK_MDNS": "false"}).start()
        for number in range(workers):
            environment = {"TASKD_NETWORK_MDNS": "false", **(env or {})}
            self.add(
                f"worker{number + 1}", "worker", "--join", f"127.0.0.1:{port}", *worker_options, env=environment
            ).start()
        self.wait_for_workers(workers)
        return self

    @property
    def head(self) -> Daemon:
        return next(daemon for daemon in self.daemons if "scheduler" in daemon.role)

    def wait_for_workers(self, count: int, timeout_s: float = START_TIMEOUT_S) -> None:
        eventually(lambda: self.head.ok("GET", "/v1/cluster")["workers"] >= count, timeout_s)

    def close(self) -> None:
        """Stop all processes, killing those that do not exit gracefully."""
        for daemon in self.daemons:
            if daemon.process is not None:
                daemon.process.send_signal(signal.SIGTERM)
                daemon.process.send_signal(signal.SIGINT)  # A second signal skips waiting for calls.
                daemon.process.send_signal(signal.SIGCONT)  # A test may have paused it.
        for daemon in self.daemons:
            if daemon.process is not None:
                try:
                    daemon.process.wait(15)
                except subprocess.TimeoutExpired:
                    daemon.process.kill()
                    daemon.process.wait()
                daemon.process = None
        for daemon in self.daemons:
            stop_supervisor(daemon.home)


def stop_supervisor(home: Path) -> None:
    """Stop the supervisor left by a killed or restarting worker, and all its tasks."""
    if not (home / "worker" / SOCKET_NAME).exists():
        return
    # A supervisor that exits before accepting the connection resets it.
    with socket.socket(socket.AF_UNIX) as connection, contextlib.suppress(ConnectionError, ProcessLookupError):
        os.kill(_connect_to_supervisor(connection, home), signal.SIGTERM)
        connection.recv(1)  # Returns when it has exited.


def supervisor_pid(home: Path) -> int:
    """Return the supervisor's PID for the worker with this state directory."""
    with socket.socket(socket.AF_UNIX) as connection:
        return _connect_to_supervisor(connection, home)


def _connect_to_supervisor(connection: socket.socket, home: Path) -> int:
    """Connect to the supervisor and return its PID."""
    directory = os.open(home / "worker", os.O_PATH)
    try:
        # The full path may exceed the socket path limit.
        connection.connect(f"/proc/self/fd/{directory}/{SOCKET_NAME}")
    finally:
        os.close(directory)
    return int.from_bytes(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 4), sys.byteorder)


def is_listening(path: Path) -> bool:
    """Whether a Unix socket accepts connections. Its file appears slightly earlier."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


def accepts_connections(port: int) -> bool:
    """Whether a TCP port on loopback accepts connections."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def free_port() -> int:
    """Return an unused TCP port that no outgoing connection or other test will take during this run.

    A daemon binds it later and releases it on each restart, so it is reserved by locking one byte of a shared file.
    """
    locks = _port_locks()
    while True:
        port = random.randrange(10_000, 32_000)
        if port not in _reserved_ports:
            with socket.socket() as probe, contextlib.suppress(OSError):
                fcntl.lockf(locks, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
                probe.bind(("127.0.0.1", port))
                _reserved_ports.add(port)
                return port


@functools.cache
def _port_locks() -> int:
    path = Path(tempfile.gettempdir(), f"taskd-test-ports-{os.getuid()}")
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)


@contextmanager
def cluster(directory: Path, workers: int = 1, *options: str, env: dict[str, str] | None = None) -> Iterator[Cluster]:
    """Start a cluster, and stop it on exit."""
    instance = Cluster(directory)
    try:
        yield instance.start(workers, *options, env=env)
    finally:
        instance.close()
