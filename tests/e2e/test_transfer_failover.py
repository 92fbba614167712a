"""Tests leader loss at each step of a file transfer, and disk replacement. No task may fail or get corrupt files.

To catch a transfer in flight, a test suspends the file server at the other end until the request arrives there.
"""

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
from tests.support.file_server_pid import find_file_server_pid
from tests.support.lan import Lan, lan, lan_skip_reason
from tests.support.problems import assert_shown
from tests.support.replicas import Replicas, replicas, wipe

REASON = lan_skip_reason()
pytestmark = [pytest.mark.namespaces, pytest.mark.skipif(REASON is not None, reason=str(REASON))]
STEPS = ["upload", "copy", "download", "return", "fetch"]


@pytest.fixture(scope="module")
def network() -> Iterator[Lan]:
    with lan(3) as lab:
        yield lab


@pytest.fixture(scope="module")
def shared_lab(tmp_path_factory: pytest.TempPathFactory, network: Lan) -> Iterator[Replicas]:
    with replicas(tmp_path_factory.mktemp("lan"), 2, 1, network, {"TASKD_WORKER_TASK_USER": "self"}) as lab:
        with Client(lab.workers[0].socket) as client:
            client.files.store(b"This starts the file servers.")
        yield lab


@pytest.fixture
def lab(shared_lab: Replicas, network: Lan, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Replicas]:
    """A healthy cluster, and a file `data` that is new to it."""
    monkeypatch.chdir(tmp_path)
    Path("data").write_bytes(os.urandom(2 << 20))
    wait_until_healthy(shared_lab)
    # File servers learn of a scheduler shortly after their daemons do.
    eventually(lambda: uploads_reach_all(shared_lab))
    yield shared_lab
    network.heal()
    for daemon in shared_lab.daemons:
        if daemon.process is None:
            daemon.start(wait=False)


def wait_until_healthy(lab: Replicas) -> None:
    """Wait until all nodes are connected and have all files. Recent transient problems may still be listed."""
    lab.wait_until_converged()
    leader = lab.schedulers[0]
    transient = {"node_lost", "failed_requests"}
    eventually(lambda: all(it["kind"] in transient for it in leader.ok("GET", "/v1/cluster")["problems"]))


def uploads_reach_all(lab: Replicas) -> bool:
    with Client(lab.workers[0].socket) as client:
        name = client.files.store(os.urandom(16))
    return all((daemon.home / "scheduler/files" / name).exists() for daemon in lab.schedulers)


def has_unread_request(pid: int) -> bool:
    """Whether the file server's port has unread bytes in this process's network namespace."""
    rows = [
        line.split() for name in ("tcp", "tcp6") for line in Path(f"/proc/{pid}/net/{name}").read_text().split("\n")
    ]
    return any(row[1].endswith(f":{PORT_DEFAULT:04X}") and int(row[4].partition(":")[2], 16) for row in rows if row)


@contextmanager
def interrupted(daemon: Daemon, lose_leader: Callable[[], object]) -> Iterator[None]:
    """Call `lose_leader` while the transfer that the block starts with `daemon` is in flight."""
    pid = find_file_server_pid(daemon)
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
def test_transfer_survives_leader_loss(lab: Replicas, network: Lan, step: str, is_silent: bool) -> None:
    leader, standby = lab.schedulers
    os.mkfifo("go")

    def lose_leader() -> None:
        if is_silent:
            network.cut(1)
        else:
            os.kill(find_file_server_pid(leader), signal.SIGKILL)
            leader.kill()

    with Client(lab.workers[0].socket, send=["data"], fetch=["twice"]) as client, ThreadPoolExecutor(1) as pool:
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


def test_files_survive_rolling_disk_replacement(lab: Replicas) -> None:
    with Client(lab.workers[0].socket, send=["data"], fetch=["twice"]) as client:
        finished = client.submit_command("cat data data > twice")
        finished.result()
        gate = client.submit_command(["true"], delay="1h", send=[], fetch=[])
        waiting = client.submit_command("cat data > twice", after=[f"any:{gate.id}"])
        for daemon in lab.schedulers:
            daemon.stop()
            stored = list(daemon.home.glob(f"scheduler/files/{'?' * 64}"))
            wipe(daemon)
            daemon.start()
            wait_until_healthy(lab)
            eventually(lambda stored=stored: all(path.exists() for path in stored))
        for cached in lab.workers[0].home.glob("worker/files/*"):
            cached.unlink()
        gate.cancel()
        for task, times in ((finished, 2), (waiting, 1)):
            task.fetch()
            assert Path("twice").read_bytes() == times * Path("data").read_bytes()
            Path("twice").unlink()


def test_submission_reports_local_durability_if_standby_is_missing_its_input_files(lab: Replicas) -> None:
    leader, standby = lab.schedulers
    with Client(leader.socket) as client:
        name = client.files.store(os.urandom(10))
    task = {"argv": ["true"], "send": [name], "delay": "1h"}
    assert leader.ok("POST", "/v1/tasks", task)["durability"] == "replicated"
    files = standby.home / "scheduler/files"
    files.rename(files.with_name("away"))
    files.touch()  # Prevents the standby from storing files.
    assert leader.ok("POST", "/v1/tasks", task)["durability"] == "local"
    assert_shown(leader, "file_replication", "scheduler2 is missing")
    files.unlink()
    wait_until_healthy(lab)
    assert (files / name).exists()
