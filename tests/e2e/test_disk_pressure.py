"""Tests a worker whose disk is nearly or completely full, on a real ext4 file system with non-root tasks."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from taskd.client import Client
from taskd.client.arrays import short_id
from tests.support.cli_subprocess import taskd
from tests.support.cluster import Cluster, Daemon, eventually
from tests.support.runner_harness import USER, traversable_directory
from tests.support.small_disk import fill_disk, small_ext4

MIB = 1 << 20
DISK_BYTES = 160 * MIB
WAIT_S = 60.0


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A scheduler, and a worker on the small disk. Its store is too small for the result of `unsaved_task`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TASKD_NODE_FILES_MAX", "20MiB")
    with (
        traversable_directory() as directory,
        small_ext4(directory / "worker1", DISK_BYTES),
        closing(Cluster(directory)) as cluster,
    ):
        cluster.start(1, env={"TASKD_WORKER_SLOTS": "2", "TASKD_WORKER_TASK_USER": USER})
        monkeypatch.setenv("TASKD_SOCKET", str(cluster.head.socket))
        yield cluster


@pytest.fixture
def client(lab: Cluster) -> Iterator[Client]:
    with Client(lab.head.socket) as client:
        yield client


@pytest.fixture
def disk(lab: Cluster) -> Path:
    return lab.daemons[1].home


def leave_free(disk: Path, size_bytes: int) -> None:
    with open(disk / "other", "ab") as file:
        os.posix_fallocate(file.fileno(), file.tell(), shutil.disk_usage(disk).free - size_bytes)


def pressure(head: Daemon) -> dict[str, Any] | None:
    return next((it for it in head.ok("GET", "/v1/cluster")["problems"] if it["kind"] == "disk_pressure"), None)


def final_state(head: Daemon, task_id: str) -> str:
    return str(head.wait([task_id], WAIT_S)[task_id]["state"])


def unsaved_task(head: Daemon, client: Client, **options: Any) -> str:
    """Run a task whose directory is never evicted."""
    task = client.submit_command("echo saved >note; head -c 30M /dev/urandom >big", fetch=["big"], **options)
    assert final_state(head, task.id) == "failed"
    return task.id


def test_task_that_hits_enospc_still_returns_its_files(lab: Cluster, client: Client, disk: Path) -> None:
    saves = "mkdir out; head -c 1M /dev/urandom >out/1; echo saved"
    waits = f"until [ -e {lab.directory}/go ]; do sleep 0.05; done"
    task = client.submit_command(f"{saves}; {waits}; head -c 30M /dev/zero >out/2", fetch=["out"])
    eventually(lambda: task.output() == b"saved\n", WAIT_S)
    leave_free(disk, 12 * MIB)
    (lab.directory / "go").touch()
    assert final_state(lab.head, task.id) == "failed"
    (attempt,) = lab.head.ok("GET", f"/v1/tasks/{task.id}")["attempts"]
    assert attempt["exit_code"] == 1
    assert {Path(path).name for path in task.fetch()} == {"1", "2"}


def test_nearly_full_disk_blocks_new_tasks_but_not_running_ones(lab: Cluster, client: Client, disk: Path) -> None:
    line = f"head -c 5M /dev/zero >f; echo wrote; until [ -e {lab.directory}/go ]; do sleep 0.05; done"
    running = client.submit_command(line, name="private-name")
    eventually(lambda: running.output() == b"wrote\n", WAIT_S)
    leave_free(disk, 6 * MIB)
    problem = eventually(lambda: pressure(lab.head), WAIT_S)
    assert f"{short_id(running.id)} (5" in problem["text"]
    assert "private-name" not in str(problem)

    queued = client.submit_command("true")
    assert "worker1 is out of order: its disk is nearly full" in taskd(f"explain {queued.id}").stdout
    (lab.directory / "go").touch()
    running.result(WAIT_S)
    queued.result(WAIT_S)  # The directory of the finished task is evicted.


def test_directories_of_finished_tasks_are_evicted_to_relieve_disk_pressure(
    lab: Cluster, client: Client, disk: Path
) -> None:
    client.submit_command("head -c 6M /dev/zero >f").result(WAIT_S)
    leave_free(disk, 5 * MIB)  # The disk is not full, and the eviction threshold of a tenth is out of reach.
    eventually(lambda: shutil.disk_usage(disk).free > 10 * MIB, WAIT_S)
    client.submit_command("true").result(WAIT_S)


def test_fetch_exec_and_clean_work_on_full_disk(lab: Cluster, client: Client, disk: Path) -> None:
    Path("set").write_bytes(os.urandom(MIB))
    first = unsaved_task(lab.head, client, data=["set"])
    second = unsaved_task(lab.head, client)
    running = client.submit_command("echo started; exec sleep 600")
    eventually(lambda: running.output() == b"started\n", WAIT_S)
    fill_disk(disk)
    problem = eventually(lambda: pressure(lab.head), WAIT_S)
    assert short_id(first) in problem["text"]
    assert short_id(second) in problem["text"]
    assert "taskd clean " in problem["advice"]

    def on_full_disk(line: str) -> subprocess.CompletedProcess[str]:
        fill_disk(disk)
        return taskd(line)

    on_full_disk(f"fetch {first} note")
    assert [path.read_text() for path in Path().rglob("note")] == ["saved\n"]
    assert on_full_disk(f"exec {running.id} -- echo inside").stdout == "inside\n"
    exec_result = on_full_disk(f"exec {first} -- cat note")
    assert exec_result.stdout == "saved\n"
    assert "are not restored" in exec_result.stderr

    for frees_space in (f"exec {first} -- rm big", f"clean {second}"):
        fill_disk(disk)
        eventually(lambda: pressure(lab.head), WAIT_S)
        on_full_disk(frees_space)
        client.submit_command("true").result(WAIT_S)
        eventually(lambda: not pressure(lab.head), WAIT_S)
