"""The supervisor as a system service: which workers it accepts, and its tolerance of malformed input."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from taskd.core.tasks.spec import Outcome
from taskd.errors import ConfigError
from taskd.util.ipc.frames import FRAME_BYTES_MAX, FrameStream
from taskd.worker.runner.supervisor_client import ADDRESS_VARIABLE
from taskd.worker.supervisor import messages as msg
from tests.support.runner_harness import (
    USER,
    WAIT_S,
    CommandHarness,
    is_alive,
    needs_root,
    traversable_directory,
    until,
)
from tests.worker.programs import DAEMON

pytestmark = needs_root
CONNECT = msg.Connect("1", "1" * 32, {})


@pytest.fixture
async def service(directory: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[subprocess.Popen[bytes]]:
    """A running supervisor service whose socket is in `directory`."""
    path = directory / "tasks.sock"
    command = [sys.executable, "-m", "taskd", "supervisor", "--user", USER, "--directory", str(directory / "own")]
    with (directory / "supervisor.log").open("wb") as log:
        process = subprocess.Popen([*command, "--socket", path, "--allow-user", "daemon"], stderr=log)  # noqa: ASYNC220
    await until(lambda: _is_listening(directory))
    monkeypatch.setenv(ADDRESS_VARIABLE, str(path))
    yield process
    process.terminate()
    assert process.wait(20) == 0


def _is_listening(directory: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as connection:
        return connection.connect_ex(str(directory / "tasks.sock")) == 0


def _send(directory: Path, *frames: bytes) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(20)
    connection.connect(str(directory / "tasks.sock"))
    for frame in frames:
        connection.sendall(len(frame).to_bytes(4, "big") + frame)
    return connection


async def test_supervisor_service_accepts_new_worker_after_previous_one_exits(
    service: subprocess.Popen[bytes], directory: Path
) -> None:
    assert ((directory / "tasks.sock").stat().st_mode & 0o777, (directory / "tasks.sock").owner()) == (0o600, "daemon")
    for _ in range(2):
        with traversable_directory() as state:
            async with CommandHarness(state, user=USER) as harness:
                harness.keeps_tasks = True  # Otherwise the supervisor exits, for systemd to restart it.
                finished = await harness.run(shell="id -un; pwd")
                assert finished.stdout.startswith(f"{USER}\n{directory / 'own'}")
    with pytest.raises(ConfigError, match="task_user is 'daemon'"):
        await CommandHarness(directory, user="daemon").__aenter__()


async def test_supervisor_reports_that_all_tasks_share_its_configured_unix_user(
    service: subprocess.Popen[bytes], directory: Path
) -> None:
    for user in (USER, ""):
        with traversable_directory() as state:
            async with CommandHarness(state, user=user) as harness:
                harness.keeps_tasks = True
                assert harness.supervisor.shared_user == user


async def test_stopping_supervisor_terminates_tasks_gracefully(
    service: subprocess.Popen[bytes], directory: Path
) -> None:
    async with CommandHarness(directory) as harness:
        key = harness.start(shell=f"trap 'echo saved; exit 0' TERM; {DAEMON} sleep 1000 & wait")
        follower = harness.follow(key)
        pid = int(await follower.line())
        service.send_signal(signal.SIGTERM)
        finished = await harness.wait_finished(key)
        assert (finished.outcome, finished.stdout) == (Outcome.PREEMPTED, f"{pid}\nsaved\n")
        assert not is_alive(pid)
        await follower.close()
    await asyncio.to_thread(service.wait, WAIT_S)


async def test_garbage_on_socket_closes_only_that_connection(service: subprocess.Popen[bytes], directory: Path) -> None:
    async with CommandHarness(directory) as harness:
        for noise in (b"\xff" * 64, (FRAME_BYTES_MAX + 1).to_bytes(4, "big"), b""):
            with _send(directory) as connection:
                connection.sendall(noise)
                connection.shutdown(socket.SHUT_WR)
                assert connection.recv(100) == b""
        assert (await harness.run("true")).outcome is Outcome.OK


async def test_duplicate_start_request_starts_one_process(service: subprocess.Popen[bytes], directory: Path) -> None:
    command = msg.encode(msg.CommandLine(("/bin/sh", "-c", f"echo >> {directory}/out; sleep 1000"), {}))
    (directory / "out").touch(0o666)
    (directory / "out").chmod(0o666)
    with _send(directory, msg.encode(CONNECT)) as connection:
        stream = FrameStream(connection)
        null_fd = os.open(os.devnull, os.O_RDWR)
        for _ in range(2):
            message = msg.StartProcess(name="name", command=command, descriptors=2)
            stream.send(msg.encode(message), (os.dup(null_fd), os.dup(null_fd), os.eventfd(1, os.EFD_NONBLOCK)))
        stream.flush()
        os.close(null_fd)
        await until((directory / "out").read_text)
        stream.send(msg.encode(msg.Probe()))
        stream.flush()
        await until(lambda: stream.receive() is not None)
    assert (directory / "out").read_text() == "\n"
