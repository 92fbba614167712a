"""Tests a daemon with both roles on a small, separate file system that really fills up."""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path

import pytest

from taskd.client import Client
from taskd.client.arrays import short_id
from tests.support.cluster import Cluster, Daemon, UnixConnection, eventually
from tests.support.small_disk import fill, small_ext4
from tests.support.stage import USER, open_directory
from tests.support.typed_command import taskd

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
    with open_directory() as directory, small_ext4(directory / "disk", DISK_BYTES) as disk:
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


def says(daemon: Daemon, text: str) -> bool:
    return text in daemon.log.read_text()


def test_a_full_disk_accepts_results_and_new_tasks_wait_for_space(disk: Path, daemon: Daemon, tmp_path: Path):
    may_end = tmp_path / "may_end"
    waits = {"type": "command", "shell": f"while [ ! -e {may_end} ]; do sleep 0.05; done"}
    running = daemon.submit(*[waits] * 5)
    waiting = daemon.submit(*[{**TRUE, "constraints": ["no=where"]}] * 50)
    eventually(lambda: all(daemon.ok("GET", f"/v1/tasks/{task}")["state"] == "running" for task in running))
    fill(disk)
    eventually(lambda: daemon.ask("POST", "/v1/tasks", TRUE)[0] == 507)
    may_end.touch()
    assert {result["state"] for result in daemon.wait(running).values()} == {"succeeded"}
    with ThreadPoolExecutor() as threads:
        while not says(daemon, "the disk is full"):
            fill(disk)  # Use up the reserve too.
            cancelling = threads.submit(daemon.ok, "POST", f"/v1/tasks/{waiting.pop()}/cancel")
            eventually(lambda: cancelling.done() or says(daemon, "the disk is full"))  # noqa: B023 # evaluated before the next iteration
        assert "the scheduler's disk is full" in daemon.ok("GET", "/v1/cluster")["reason"]
        assert not cancelling.done()
        (disk / "big").unlink()
        cancelling.result(10)
    eventually(lambda: daemon.ask("POST", "/v1/tasks", TRUE)[0] == 200, 10)


def test_a_restart_on_a_full_disk_waits_for_space(disk: Path, daemon: Daemon):
    daemon.stop()
    fill(disk)
    daemon.start(wait=False)
    eventually(lambda: says(daemon, "waiting for free space"))
    (disk / "big").unlink()
    daemon.wait_ready()
    (task,) = daemon.submit(TRUE)
    assert daemon.wait([task], 10)[task]["state"] == "succeeded"


@pytest.mark.parametrize("daemon", ["", USER], indirect=True)
def test_a_runaway_writer_is_stopped_for_the_scheduler_and_returns_its_files(
    disk: Path, daemon: Daemon, tmp_path: Path
):
    runaway = "echo saved >model; cat /dev/zero >large 2>&-; exec sleep 600"
    greedy = {"type": "command", "shell": runaway, "fetch": ["model"]}
    modest = {"type": "command", "shell": f"echo small > file; while [ ! -e {disk}/may_end ]; do sleep 0.05; done"}
    modest_id, greedy_id = daemon.submit(modest, greedy)
    end = daemon.wait([greedy_id])[greedy_id]
    error = end["error"]
    assert error["type"] == "DiskFull"
    assert "stopped to protect the scheduler" in error["message"]
    taskd(f"fetch {greedy_id} --to {tmp_path} --socket {daemon.socket}")
    assert [path.read_text() for path in tmp_path.rglob("model")] == ["saved\n"]
    (disk / "may_end").touch()
    assert daemon.wait([modest_id])[modest_id]["state"] == "succeeded"
    eventually(lambda: daemon.ask("POST", "/v1/tasks", TRUE)[0] == 200, 10)


def test_outputs_that_do_not_fit_into_the_store_stay_on_the_worker(disk: Path, daemon: Daemon, tmp_path: Path):
    at_daemon = f"--socket {daemon.socket}"
    runaway = "mkdir out; head -c 1M /dev/urandom >out/model; cat /dev/zero >out/large 2>&-; exec sleep 600"
    (task,) = daemon.submit({"type": "command", "shell": runaway, "fetch": ["out"]})
    end = daemon.wait([task], 120)[task]
    assert end["state"] == "failed"
    assert len(daemon.ok("GET", f"/v1/tasks/{task}")["attempts"]) == 1
    (advice,) = [text.partition("To download them: taskd ")[2] for text in end["warnings"] if "To download" in text]
    fill(disk)
    taskd(f"{advice} --to {tmp_path} {at_daemon}")
    assert [path.stat().st_size for path in tmp_path.rglob("model")] == [1 << 20]

    eventually(lambda: f"taskd clean {short_id(task)}" in str(daemon.ok("GET", "/v1/cluster")["problems"]), 30)
    assert daemon.ask("POST", "/v1/tasks", TRUE)[0] == 507
    fill(disk)
    taskd(f"exec {task} {at_daemon} -- rm out/model")
    fill(disk)
    taskd(f"clean {task} {at_daemon}")
    eventually(lambda: daemon.ask("POST", "/v1/tasks", TRUE)[0] == 200, 10)


def test_returned_files_wait_for_space_at_the_worker_and_at_the_user(disk: Path, daemon: Daemon, tmp_path: Path):
    may_end, back = tmp_path / "may_end", disk / "back"
    back.mkdir()
    with Client(daemon.socket) as client:
        script = f"head -c 2000000 /dev/zero > result; while [ ! -e {may_end} ]; do sleep 0.05; done"
        task = client.submit_command(script, fetch=["result"])
        eventually(lambda: daemon.ok("GET", f"/v1/tasks/{task.id}")["state"] == "running")
        fill(disk)
        status, answer = send(daemon, b"sent")
        assert (status, "is nearly full: these files need" in answer) == (507, True)
        os.truncate(disk / "big", (disk / "big").stat().st_size - (1 << 20))  # Leave space for the task's stderr.
        may_end.touch()
        eventually(lambda: b"files have to wait" in task.output("stderr"))
        (disk / "big").unlink()
        task.result()
        fill(disk)
        again = f"taskd fetch {short_id(task.id)} --to {back}"
        with pytest.raises(OSError, match=f"No space left on device. To try again: {again}\n.* twice their size"):
            task.fetch(back)
        (disk / "big").unlink()
        assert task.fetch(back) == [f"{back}/result"]
    assert (back / "result").stat().st_size == 2_000_000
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
