"""Tests leader loss at each step of a file transfer, and disk replacement. No task may fail or get corrupt files.

To catch a transfer in flight, a test suspends the file server at the other end until the request arrives there.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from taskd.client import Client
from taskd.daemon.file_port import PORT_DEFAULT
from tests.support.cluster import Daemon, eventually
from tests.support.file_processes import file_process
from tests.support.lan import Lan, lan, why_not
from tests.support.problems import assert_shown
from tests.support.replicas import Replicas, replicas, wipe

REASON = why_not()
pytestmark = [pytest.mark.namespaces, pytest.mark.skipif(REASON is not None, reason=str(REASON))]
STEPS = ["upload", "copy", "download", "return", "fetch"]


@pytest.fixture(scope="module")
def network() -> Iterator[Lan]:
    with lan(3) as made:
        yield made


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory, network: Lan) -> Iterator[Replicas]:
    with replicas(tmp_path_factory.mktemp("lan"), 2, 1, network, {"TASKD_WORKER_TASK_USER": "self"}) as made:
        with Client(made.workers[0].socket) as client:
            client.files.store(b"This starts the file processes.")
        yield made


@pytest.fixture
def made(whole: Replicas, network: Lan, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Replicas]:
    """A healthy cluster, and a file `data` that is new to it."""
    monkeypatch.chdir(tmp_path)
    Path("data").write_bytes(os.urandom(2 << 20))
    wait_until_healthy(whole)
    eventually(lambda: uploads_reach_all(whole))  # File servers learn of a scheduler shortly after their daemons do.
    yield whole
    network.heal()
    for daemon in whole.daemons:
        if daemon.process is None:
            daemon.start(wait=False)


def wait_until_healthy(made: Replicas) -> None:
    """Wait until all nodes are connected and have all files. Recent transient problems may still be listed."""
    made.wait_until_whole()
    leader = made.schedulers[0]
    fading = {"node_lost", "failed_requests"}
    eventually(lambda: all(it["kind"] in fading for it in leader.ok("GET", "/v1/cluster")["problems"]))


def uploads_reach_all(made: Replicas) -> bool:
    with Client(made.workers[0].socket) as client:
        name = client.files.store(os.urandom(16))
    return all((daemon.home / "scheduler/files" / name).exists() for daemon in made.schedulers)


def has_unread_request(pid: int) -> bool:
    """Whether the file server's port has unread bytes in this process's network namespace."""
    rows = [
        line.split() for name in ("tcp", "tcp6") for line in Path(f"/proc/{pid}/net/{name}").read_text().split("\n")
    ]
    return any(row[1].endswith(f":{PORT_DEFAULT:04X}") and int(row[4].partition(":")[2], 16) for row in rows if row)


@contextmanager
def interrupted(daemon: Daemon, lose_leader: Callable[[], object]) -> Iterator[None]:
    """Call `lose_leader` while the transfer that the block starts with `daemon` is in flight."""
    pid = file_process(daemon)
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
        eventually(lambda: has_unread_request(pid))
        lose_leader()
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


@pytest.mark.parametrize("is_silent", [False, True], ids=["killed", "silent"])
@pytest.mark.parametrize("step", STEPS)
def test_the_leader_is_lost(made: Replicas, network: Lan, step: str, is_silent: bool) -> None:
    leader, standby = made.schedulers
    os.mkfifo("go")

    def lose_leader() -> None:
        if is_silent:
            network.cut(1)
        else:
            os.kill(file_process(leader), signal.SIGKILL)
            leader.kill()

    with Client(made.workers[0].socket, send=["data"], fetch=["twice"]) as client, ThreadPoolExecutor(1) as pool:
        line = f"cat {Path.cwd()}/go; cat data data > twice"
        if step in ("upload", "copy"):
            with interrupted(leader if step == "upload" else standby, lose_leader):
                submitted = pool.submit(client.submit_command, line)
            task = submitted.result()
        elif step == "download":
            gate = client.submit_command(["true"], delay="1h", send=[], fetch=[])
            task = client.submit_command(line, after=[f"any:{gate.id}"])
            with interrupted(leader, lose_leader):
                gate.cancel()
        else:
            task = client.submit_command(line)

        with open("go", "w") as go:  # Blocks until the command is running.
            if step == "return":
                with interrupted(leader, lose_leader):
                    go.close()
        task.result()
        if step == "fetch":
            with interrupted(leader, lose_leader):
                fetched = pool.submit(task.fetch)
            fetched.result()
        else:
            task.fetch()
    assert Path("twice").read_bytes() == 2 * Path("data").read_bytes()


def test_each_disk_is_replaced_in_turn(made: Replicas) -> None:
    with Client(made.workers[0].socket, send=["data"], fetch=["twice"]) as client:
        finished = client.submit_command("cat data data > twice")
        finished.result()
        gate = client.submit_command(["true"], delay="1h", send=[], fetch=[])
        waiting = client.submit_command("cat data > twice", after=[f"any:{gate.id}"])
        for daemon in made.schedulers:
            daemon.stop()
            stored = list(daemon.home.glob(f"scheduler/files/{'?' * 64}"))
            wipe(daemon)
            daemon.start()
            wait_until_healthy(made)
            eventually(lambda stored=stored: all(path.exists() for path in stored))
        for cached in made.workers[0].home.glob("worker/files/*"):
            cached.unlink()
        gate.cancel()
        for task, times in ((finished, 2), (waiting, 1)):
            task.fetch()
            assert Path("twice").read_bytes() == times * Path("data").read_bytes()
            Path("twice").unlink()


def test_files_with_one_copy_are_not_called_replicated(made: Replicas) -> None:
    leader, standby = made.schedulers
    with Client(leader.socket) as client:
        name = client.files.store(os.urandom(10))
    task = {"argv": ["true"], "send": [name], "delay": "1h"}
    assert leader.ok("POST", "/v1/tasks", task)["durability"] == "replicated"
    files = standby.home / "scheduler/files"
    files.rename(files.with_name("away"))
    files.touch()  # Prevents the standby from storing files.
    assert leader.ok("POST", "/v1/tasks", task)["durability"] == "local"
    assert_shown(leader, "file_replication", "scheduler2 lacks")
    files.unlink()
    wait_until_healthy(made)
    assert (files / name).exists()
