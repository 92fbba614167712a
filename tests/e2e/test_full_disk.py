"""Tests a daemon with both roles on a small, separate file system that really fills up."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path

import pytest

from taskd.client import Client
from taskd.client.arrays import short_id
from tests.support.cli_subprocess import taskd
from tests.support.cluster import Cluster, Daemon, UnixConnection, eventually
from tests.support.runner_harness import USER, traversable_directory
from tests.support.small_disk import fill_disk, small_ext4

DISK_BYTES = 160 << 20
ENV = {
    "TASKD_WORKER_SLOTS": "8",
    "TASKD_NODE_FILES_MAX": "1GiB",
    "TASKD_NETWORK_MDNS": "false",
    "TASKD_SCHEDULER_FREE_DISK_MIN_BYTES": "24MiB",
}

TRUE = {"type": "command", "argv": ["true"]}


@pytest.fixture
def disk() -> Iterator[Path]:
    with traversable_directory() as directory, small_ext4(directory / "disk", DISK_BYTES) as disk:
        yield disk


@pytest.fixture
def daemon(disk: Path, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Daemon]:
    """A scheduler and worker with its state on the small disk and its log elsewhere. The parameter is the task user."""
    cluster = Cluster(disk)
    env = {**ENV, "TASKD_WORKER_TASK_USER": getattr(request, "param", "")}
    daemon = cluster.add("both", "scheduler,worker", env=env)
    daemon.log = tmp_path / "log"
    try:
        yield daemon.start()
    finally:
        cluster.close()


def has_logged(daemon: Daemon, text: str) -> bool:
    return text in daemon.log.read_text()


def test_full_disk_accepts_results_but_rejects_new_tasks(disk: Path, daemon: Daemon, tmp_path: Path):
    gate = tmp_path / "may_end"
    gated_task = {"type": "command", "shell": f"while [ ! -e {gate} ]; do sleep 0.05; done"}
    running = daemon.submit(*[gated_task] * 5)
    waiting = daemon.submit(*[{**TRUE, "constraints": ["no=where"]}] * 50)
    eventually(lambda: all(daemon.ok("GET", f"/v1/tasks/{task}")["state"] == "running" for task in running))
    fill_disk(disk)
    eventually(lambda: daemon.request("POST", "/v1/tasks", TRUE)[0] == 507)
    gate.touch()
    assert {result["state"] for result in daemon.wait(running).values()} == {"succeeded"}
    with ThreadPoolExecutor() as threads:
        while not has_logged(daemon, "the disk is full"):
            fill_disk(disk)  # Use up the reserved disk space too.
            cancelling = threads.submit(daemon.ok, "POST", f"/v1/tasks/{waiting.pop()}/cancel")
            eventually(lambda: cancelling.done() or has_logged(daemon, "the disk is full"))  # noqa: B023 # evaluated before the next iteration
        assert "the scheduler's disk is full" in daemon.ok("GET", "/v1/cluster")["reason"]
        assert not cancelling.done()
        (disk / "big").unlink()
        cancelling.result(10)
    eventually(lambda: daemon.request("POST", "/v1/tasks", TRUE)[0] == 200, 10)


def test_restart_on_full_disk_waits_for_space(disk: Path, daemon: Daemon):
    daemon.stop()
    fill_disk(disk)
    daemon.start(wait=False)
    eventually(lambda: has_logged(daemon, "waiting for free space"))
    (disk / "big").unlink()
    daemon.wait_ready()
    (task,) = daemon.submit(TRUE)
    assert daemon.wait([task], 10)[task]["state"] == "succeeded"


@pytest.mark.parametrize("daemon", ["", USER], indirect=True)
def test_task_filling_scheduler_disk_is_stopped_and_still_returns_its_files(disk: Path, daemon: Daemon, tmp_path: Path):
    runaway = "echo saved >model; cat /dev/zero >large 2>&-; exec sleep 600"
    greedy = {"type": "command", "shell": runaway, "fetch": ["model"]}
    modest = {"type": "command", "shell": f"echo small > file; while [ ! -e {disk}/may_end ]; do sleep 0.05; done"}
    modest_id, greedy_id = daemon.submit(modest, greedy)
    result = daemon.wait([greedy_id])[greedy_id]
    error = result["error"]
    assert error["type"] == "DiskFull"
    assert "stopped to protect the scheduler" in error["message"]
    taskd(f"fetch {greedy_id} --to {tmp_path} --socket {daemon.socket}")
    assert [path.read_text() for path in tmp_path.rglob("model")] == ["saved\n"]
    (disk / "may_end").touch()
    assert daemon.wait([modest_id])[modest_id]["state"] == "succeeded"
    eventually(lambda: daemon.request("POST", "/v1/tasks", TRUE)[0] == 200, 10)


def test_outputs_too_large_for_store_remain_on_worker(disk: Path, daemon: Daemon, tmp_path: Path):
    socket_option = f"--socket {daemon.socket}"
    runaway = "mkdir out; head -c 1M /dev/urandom >out/model; cat /dev/zero >out/large 2>&-; exec sleep 600"
    (task,) = daemon.submit({"type": "command", "shell": runaway, "fetch": ["out"]})
    result = daemon.wait([task], 120)[task]
    assert result["state"] == "failed"
    assert len(daemon.ok("GET", f"/v1/tasks/{task}")["attempts"]) == 1
    (advice,) = [text.partition("To download them: taskd ")[2] for text in result["warnings"] if "To download" in text]
    fill_disk(disk)
    taskd(f"{advice} --to {tmp_path} {socket_option}")
    assert [path.stat().st_size for path in tmp_path.rglob("model")] == [1 << 20]

    eventually(lambda: f"taskd clean {short_id(task)}" in str(daemon.ok("GET", "/v1/cluster")["problems"]), 30)
    assert daemon.request("POST", "/v1/tasks", TRUE)[0] == 507
    fill_disk(disk)
    taskd(f"exec {task} {socket_option} -- rm out/model")
    fill_disk(disk)
    taskd(f"clean {task} {socket_option}")
    eventually(lambda: daemon.request("POST", "/v1/tasks", TRUE)[0] == 200, 10)


def test_result_transfer_recovers_from_full_worker_and_client_disks(disk: Path, daemon: Daemon, tmp_path: Path):
    gate, destination = tmp_path / "may_end", disk / "back"
    destination.mkdir()
    with Client(daemon.socket) as client:
        script = f"head -c 2000000 /dev/zero > result; while [ ! -e {gate} ]; do sleep 0.05; done"
        task = client.submit_command(script, fetch=["result"])
        eventually(lambda: daemon.ok("GET", f"/v1/tasks/{task.id}")["state"] == "running")
        fill_disk(disk)
        status, body = send(daemon, b"sent")
        assert (status, "is nearly full: these files need" in body) == (507, True)
        os.truncate(disk / "big", (disk / "big").stat().st_size - (1 << 20))  # Leave space for the task's stderr.
        gate.touch()
        eventually(lambda: b"waiting to upload files" in task.output("stderr"))
        (disk / "big").unlink()
        task.result()
        fill_disk(disk)
        retry_command = f"taskd fetch {short_id(task.id)} --to {destination}"
        with pytest.raises(
            OSError, match=f"No space left on device. To try again: {retry_command}\n.* twice their size"
        ):
            task.fetch(destination)
        (disk / "big").unlink()
        assert task.fetch(destination) == [f"{destination}/result"]
    assert (destination / "result").stat().st_size == 2_000_000
    assert send(daemon, b"sent")[0] == 200


def send(daemon: Daemon, content: bytes) -> tuple[int, str]:
    """Upload an archive the way a client does."""
    connection = UnixConnection(daemon.home / "files.sock", 30)
    try:
        connection.request("PUT", f"/v1/files/{sha256(content).hexdigest()}", content)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()
