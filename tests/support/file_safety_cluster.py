"""The system under test for tests/e2e/test_file_safety.py: rebootable machines and remote-controlled programs."""

import json
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from taskd.schema.tasks import UNFINISHED
from taskd.util.system.paths import files_socket
from tests.support.cluster import START_TIMEOUT_S, Cluster, eventually, free_port, stop_supervisor, supervisor_pid
from tests.support.file_server_pid import find_file_server_pid
from tests.support.runner_harness import descendants
from tests.support.timing import scaled_time

PROGRAM = Path(__file__).parents[1] / "e2e/programs/remote_controlled.py"
DISK_BYTES = 64 << 20
NEARLY_FULL_BYTES = 8 << 20


class Program:
    """The process of one attempt. `files` has the content of its directory when it started."""

    def __init__(self, connection: socket.socket) -> None:
        connection.settimeout(START_TIMEOUT_S)
        self._connection = connection
        self._responses = connection.makefile()
        greeting = json.loads(self._responses.readline())
        self.name: str = greeting["name"]
        self.task_id: str = greeting["task_id"]
        self.attempt: int = greeting["attempt"]
        self.files: dict[str, str] = greeting["files"]

    def send(self, instruction: str, argument: object = None) -> None:
        with suppress(ConnectionError):
            self._connection.sendall(json.dumps([instruction, argument]).encode() + b"\n")

    def wait(self) -> bool:
        """Wait until the program has carried out an instruction. Returns False if it has exited instead."""
        with suppress(ConnectionError):
            return bool(self._responses.readline())
        return False

    def close(self) -> None:
        self._responses.close()
        self._connection.close()


class RebootableCluster:
    """A scheduler and a worker. The worker's state is on a small tmpfs, if one can be mounted."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self._cleanup = cleanup
        self._boot_id = directory / "boot_id"
        self._started: dict[str, Program] = {}
        self.has_small_disk = cleanup.enter_context(_small_disk(directory / "worker"))

        cluster = cleanup.enter_context(closing(Cluster(directory)))
        cluster.env = {**cluster.env, "TASKD_NETWORK_MDNS": "false", **scaled_time(1 / 120)}
        address = f"127.0.0.1:{free_port()}"
        self.head = cluster.add("head", "scheduler", "--listen", address)
        env = {"TASKD_WORKER_SLOTS": "8", "TASKD_WORKER_STOP_GRACE_S": "60", "FAKE_BOOT_ID": str(self._boot_id)}
        self.worker = cluster.add("worker", "worker", "--join", address, env=env)
        self.worker.log = directory / "worker.log"

        self._listener = cleanup.enter_context(socket.socket(socket.AF_UNIX))
        self._listener.bind(str(directory / "control"))
        self._listener.listen()
        self.command = [sys.executable, "-IS", str(PROGRAM), self._listener.getsockname()]
        cleanup.callback(self.cut_power)  # A clean stop would wait for the running tasks.

    def boot(self) -> None:
        self._boot_id.write_text(str(uuid.uuid4()))
        self.head.start()
        self.worker.start()
        eventually(lambda: self.head.ok("GET", "/v1/cluster")["workers"])

    @contextmanager
    def shutting_down(self) -> Iterator[None]:
        """The programs must exit within the block. The scheduler stops first, so it receives no final snapshots."""
        self.head.stop()
        logged = len(self.worker.log.read_text())
        self.worker.signal(signal.SIGTERM)
        yield
        eventually(lambda: re.search("waiting for the files|info stopped", self.worker.log.read_text()[logged:]))
        self.worker.stop()  # A real shutdown gives up on the uploads in the same way, but only after a minute.
        stop_supervisor(self.worker.home)

    def cut_power(self) -> None:
        """Kill all processes. Unlike in a real power cut, unsynced data survives."""
        if self.head.process is None or self.worker.process is None:
            return
        supervisor = supervisor_pid(self.worker.home)
        processes = [supervisor, *descendants(supervisor)]
        self.head.kill()
        self.worker.kill()
        for number in (signal.SIGSTOP, signal.SIGKILL):  # No process gets to react to the death of another.
            for pid in processes:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)

    @contextmanager
    def nearly_full_disk(self) -> Iterator[None]:
        download = self.worker.home / "download"
        with download.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(self.worker.home).free - NEARLY_FULL_BYTES)
        yield
        download.unlink()

    @contextmanager
    def stalled_uploads(self) -> Iterator[None]:
        """Stall uploads, so that small files take as long as large ones would."""
        self._activate_file_server()
        file_server_pid = find_file_server_pid(self.head)
        os.kill(file_server_pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(file_server_pid, signal.SIGCONT)

    def task(self, program: Program) -> Any:
        return self.head.ok("GET", f"/v1/tasks/{program.task_id}")

    def attempt(self, program: Program) -> Any:
        return next((it for it in self.task(program)["attempts"] if it["number"] == program.attempt), {})

    def is_uploading(self, program: Program) -> bool:
        return "sending_results" in str(self.task(program))

    def wait_for_start(self, name: str) -> Program:
        eventually(lambda: self._has_started(name))
        program = self._started.pop(name)
        eventually(lambda: self.attempt(program).get("started"))
        return program

    def wait_for_next_attempt(self, previous: Program) -> Program | None:
        """Return the program of the task's next attempt, or None if the task finishes instead."""
        eventually(lambda: self._has_started(previous.name) or self.task(previous)["state"] not in UNFINISHED)
        return self.wait_for_start(previous.name) if previous.name in self._started else None

    def _activate_file_server(self) -> None:
        """The scheduler's file server is socket-activated, and may have had no request since the last boot."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(START_TIMEOUT_S)
            connection.connect(files_socket(str(self.head.socket)))
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            assert connection.recv(1)

    def _has_started(self, name: str) -> bool:
        while select.select([self._listener], [], [], 0)[0]:
            program = self._cleanup.enter_context(closing(Program(self._listener.accept()[0])))
            self._started[program.name] = program
        return name in self._started


@contextmanager
def _small_disk(path: Path) -> Iterator[bool]:
    path.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=700", "none", str(path)]
    is_mounted = bool(shutil.which("mount")) and subprocess.run(mount, capture_output=True, check=False).returncode == 0
    try:
        yield is_mounted
    finally:
        if is_mounted:
            subprocess.run(["umount", "--lazy", path], check=True)
