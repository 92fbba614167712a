"""Tests hung child processes, removed sockets and partial link failures, with real daemons and real timers."""

import os
import resource
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from taskd.client import Client
from taskd.scheduler.replication.flaps import FLAPPING_LOSSES
from taskd.worker.supervisor.process_tree import children, read_command_line
from tests.support.cluster import Cluster, Daemon, eventually
from tests.support.file_server_pid import file_server_pids, find_file_server_pid
from tests.support.lan import Lan, lan, lan_skip_reason
from tests.support.problems import assert_healthy, assert_shown, problems_of
from tests.support.replicas import Replicas, leader_at, replicas
from tests.support.runner_harness import needs_root

ADD = {"type": "add", "params": {"left": 1, "right": 2}}
RECOVERY_S = 60.0


def child_of(daemon: Daemon, module: bytes) -> int:
    assert daemon.process is not None
    return next(pid for pid in children(daemon.process.pid) if module in read_command_line(pid))


def run_with_a_new_file(daemon: Daemon, directory: Path) -> None:
    """Run a task that receives a new file and returns a copy of it."""
    content = os.urandom(2 << 20)
    (directory / "data").write_bytes(content)
    with Client(daemon.socket, send=["data"], fetch=["copy"]) as client:
        task = client.submit_command(["cp", "data", "copy"])
        task.result(timeout=RECOVERY_S)
        task.fetch(directory / task.id)
    assert (directory / task.id / "copy").read_bytes() == content


@pytest.fixture
def made(fresh: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """A scheduler and a worker whose file servers are running."""
    monkeypatch.chdir(tmp_path)
    fresh.start(env={"TASKD_WORKER_TASK_USER": "self"})
    run_with_a_new_file(fresh.head, tmp_path)
    return fresh


def test_submission_survives_hung_file_server(made: Cluster, tmp_path: Path) -> None:
    os.kill(find_file_server_pid(made.head), signal.SIGSTOP)
    run_with_a_new_file(made.head, tmp_path)
    assert_healthy(made.head)


def test_crash_looping_file_server_is_reported(made: Cluster, tmp_path: Path) -> None:
    worker = made.daemons[1]
    for count in range(1, FLAPPING_LOSSES + 1):
        os.kill(find_file_server_pid(worker), signal.SIGKILL)
        eventually(lambda count=count: worker.log.read_text().count("the file server exited") == count)
        run_with_a_new_file(made.head, tmp_path)
    assert_shown(made.head, "file_server", "keeps exiting")


def test_file_server_out_of_descriptors_is_reported(made: Cluster) -> None:
    process = find_file_server_pid(made.head)
    _, hard = resource.prlimit(process, resource.RLIMIT_NOFILE)
    resource.prlimit(process, resource.RLIMIT_NOFILE, (len(os.listdir(f"/proc/{process}/fd")), hard))
    assert_shown(made.head, "file_server", "Too many open files")


def test_removed_sockets_are_recreated(made: Cluster, tmp_path: Path) -> None:
    sockets = [path for daemon in made.daemons for path in daemon.home.glob("*.sock")]
    modes = [path.stat().st_mode for path in sockets]
    for path in sockets:
        path.unlink()
    eventually(lambda: all(path.exists() for path in sockets) and all(it.is_ready() for it in made.daemons))
    run_with_a_new_file(made.head, tmp_path)
    assert [path.stat().st_mode for path in sockets] == modes
    assert_healthy(made.head)


def test_socket_that_cannot_be_recreated_is_reported(made: Cluster, tmp_path: Path) -> None:
    worker = made.daemons[1]
    (tmp_path / "data").replace(worker.socket)
    assert_shown(made.head, "socket", "is not a socket or a symlink")
    worker.socket.unlink()
    assert_healthy(made.head)
    assert worker.is_ready()


def suspend_file_server(standby: Daemon, client: Client) -> int:
    """Send SIGSTOP to a standby's file server and return its PID."""
    client.files.store(b"This starts the file servers.")
    process = eventually(lambda: file_server_pids(standby))[0]
    os.kill(process, signal.SIGSTOP)
    return process


def test_upload_does_not_block_on_unresponsive_standby(tmp_path: Path) -> None:
    with replicas(tmp_path, 2, 1) as lab, Client(lab.schedulers[0].socket) as client:
        standby = lab.schedulers[1]
        process = suspend_file_server(standby, client)
        client.files.store(b"The standby gets this later.")
        assert "restarting it" not in standby.log.read_text()
        os.kill(process, signal.SIGCONT)
        assert_healthy(lab.schedulers[0])


def test_submission_does_not_block_on_unresponsive_standby(tmp_path: Path) -> None:
    with replicas(tmp_path, 2, 1) as lab, Client(lab.schedulers[0].socket) as client:
        process = suspend_file_server(lab.schedulers[1], client)
        (tmp_path / "data").write_text("The standby gets this later.")
        client.with_options(send=[tmp_path / "data"]).submit_command(["true"])
        with suppress(ProcessLookupError):  # It may have been replaced by now.
            os.kill(process, signal.SIGCONT)
        assert_healthy(lab.schedulers[0])


def test_file_server_that_keeps_hanging_is_restarted_and_reported(made: Cluster, tmp_path: Path) -> None:
    worker = made.daemons[1]
    for count in (1, 2):
        os.kill(find_file_server_pid(worker), signal.SIGSTOP)
        eventually(lambda count=count: worker.log.read_text().count("restarting it") == count, RECOVERY_S)
        run_with_a_new_file(made.head, tmp_path)
    assert_shown(made.head, "file_server", "is not responding")


def test_standby_takes_over_when_leader_store_process_hangs(tmp_path: Path) -> None:
    with replicas(tmp_path, 2, 1) as lab, ThreadPoolExecutor(1) as background:
        first, second = lab.schedulers
        os.kill(child_of(first, b"taskd.store.sqlite.process"), signal.SIGSTOP)
        submission = background.submit(lab.workers[0].submit, ADD)
        reported = set()

        def has_taken_over() -> bool:
            _, cluster = second.request("GET", "/v1/cluster")
            reported.update((it["kind"], it["node"]) for it in cluster.get("problems", ()))
            return leader_at(second) == 2

        eventually(has_taken_over, RECOVERY_S)
        assert ("database", "scheduler1") in reported
        assert "worker1" not in {node for _, node in reported}
        assert first.wait_exit() == 1
        assert "was not responding and was killed" in first.log.read_text()
        second.wait(submission.result())


@pytest.fixture
def network() -> Iterator[Lan]:
    if reason := lan_skip_reason():
        pytest.skip(reason)
    with lan(3) as created:
        yield created


@pytest.fixture
def lab(network: Lan, tmp_path: Path) -> Iterator[Replicas]:
    """Two schedulers on hosts 1 and 2, and a worker on host 3."""
    with replicas(tmp_path, 2, 1, network) as created:
        yield created


@pytest.mark.namespaces
@pytest.mark.timeout(240)
def test_flapping_worker_link_is_reported(lab: Replicas, network: Lan) -> None:
    leader = lab.schedulers[0]
    for _ in range(FLAPPING_LOSSES):
        network.cut(3)
        eventually(lambda: leader.ok("GET", "/v1/cluster")["workers"] == 0)
        network.reconnect(3)
        lab.wait_for_workers(1)
    assert_shown(leader, "node_lost", "keeps losing its connection")
    assert_healthy(leader)


@pytest.mark.namespaces
def test_worker_that_cannot_reach_standby_is_reported(lab: Replicas, network: Lan) -> None:
    leader, standby = lab.schedulers
    network.cut_one_way(3, 2)
    assert_shown(leader, "scheduler_port", "cannot connect to the scheduler at")
    assert [it["node"] for it in problems_of(leader, "scheduler_port")] == ["worker1"]
    standby.kill()
    eventually(lambda: not problems_of(leader, "scheduler_port"), 10)  # The worker is no longer at fault.


@needs_root
def test_unkillable_process_is_reported(made: Cluster, tmp_path: Path) -> None:
    def kinds() -> list[str]:
        return [problem["kind"] for problem in made.head.ok("GET", "/v1/cluster")["problems"]]

    mount = "truncate -s 16M image && mkfs.ext4 -q image && mkdir disk && mount -o loop image disk"
    if subprocess.run(["sh", "-c", mount], check=False).returncode:
        pytest.skip("cannot mount file systems here")
    with ExitStack() as stack, Client(made.head.socket) as client:
        stack.callback(subprocess.run, ["umount", "--lazy", "disk"], check=True)
        with ExitStack() as frozen:
            subprocess.run(["fsfreeze", "--freeze", "disk"], check=True)
            frozen.callback(subprocess.run, ["fsfreeze", "--unfreeze", "disk"], check=True)
            client.submit_command(["touch", f"{tmp_path}/disk/file"], timeout=1, grace=0.1)
            eventually(lambda: kinds() == ["no_progress"], 90)
            client.submit_command(["true"]).result(timeout=60)
        eventually(lambda: not kinds(), RECOVERY_S)
