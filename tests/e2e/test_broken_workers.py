"""Tests that a broken worker accepts no tasks, rejects those it has not started, and recovers automatically."""

import asyncio
import contextlib
import os
import resource
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from taskd import Executor
from taskd.client import Client
from taskd.worker.journal.journal import Journal
from taskd.worker.supervisor.process_tree import descendants
from tests.support.cluster import HANDLERS, Cluster, Daemon, eventually, supervisor_pid
from tests.support.gate import NOT_APPLICABLE
from tests.support.problems import assert_healthy, assert_shown
from tests.support.runner_harness import USER, traversable_directory

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to mount file systems and set limits")

BROKEN = "worker1"
SLOTS = {"TASKD_WORKER_SLOTS": "2"}
COMMAND = "echo begin && sleep 0.2"
WAIT_S = 60.0

Json = dict[str, Any]


@pytest.fixture
def lab() -> Iterator[Cluster]:
    """A cluster that is not started yet. Its first worker's state directory is on a small separate disk."""
    with traversable_directory() as directory:
        disk = directory / BROKEN
        disk.mkdir()
        if subprocess.run(
            ["mount", "-t", "tmpfs", "-o", "size=8m,nr_inodes=500", "tmpfs", disk], check=False
        ).returncode:
            pytest.skip("cannot mount file systems here")
        cluster = Cluster(directory)
        try:
            yield cluster
        finally:
            cluster.close()
            subprocess.run(["umount", "--lazy", disk], check=True)


def broken_worker(lab: Cluster) -> Daemon:
    return lab.daemons[1]


def unavailable_workers(lab: Cluster) -> dict[str, str]:
    """Return the reason for each unavailable worker, by name."""
    return {
        node["name"]: node["unavailable_reason"]
        for node in lab.head.ok("GET", "/v1/nodes")["nodes"]
        if node["unavailable_reason"]
    }


def wait_until_out_of_order(lab: Cluster, text: str) -> None:
    def problems() -> list[Json]:
        return [it for it in lab.head.ok("GET", "/v1/cluster")["problems"] if text in it["text"]]

    problem = eventually(problems, WAIT_S)[0]
    assert list(eventually(lambda: unavailable_workers(lab))) == [BROKEN]
    assert unavailable_workers(lab)[BROKEN].startswith("out of order: ")
    assert problem["node"] == BROKEN
    assert_shown(lab.head, problem["kind"], text)


def wait_until_recovered(lab: Cluster) -> None:
    eventually(lambda: not unavailable_workers(lab), WAIT_S)
    assert_healthy(lab.head)
    (task,) = lab.head.submit({"shell": COMMAND, "constraints": [f"node={BROKEN}"]})
    assert lab.head.wait([task])[task]["state"] == "succeeded"


def run_array(lab: Cluster, count: int, shell: str = COMMAND) -> None:
    """Run an array and assert that all tasks succeed, without retries and with `on_lost="fail"`."""
    with Client(lab.head.socket) as client:
        array = client.with_options(on_lost="fail").array(["sh", "-c", shell], numbers=f"1-{count}")
        assert array.wait(WAIT_S)
        assert [result for result in array.results() if not result.is_success] == []


def fill(disk: Path) -> None:
    with contextlib.suppress(OSError), (disk / "big").open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))


@contextlib.contextmanager
def limited(pid: int, limit: int, value: int) -> Iterator[None]:
    """Lower a soft limit of a running process."""
    soft, hard = resource.prlimit(pid, limit)
    resource.prlimit(pid, limit, (value, hard))
    try:
        yield
    finally:
        resource.prlimit(pid, limit, (soft, hard))


@contextlib.contextmanager
def frozen(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


# -- Disk --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_known", [True, False], ids=["detected before submission", "not yet detected"])
def test_full_disk_fails_no_tasks(lab: Cluster, is_known: bool) -> None:
    lab.start(5, env=SLOTS)
    disk = broken_worker(lab).home
    fill(disk)
    if is_known:
        wait_until_out_of_order(lab, "is full")
    run_array(lab, 100)
    wait_until_out_of_order(lab, "is full")
    (disk / "big").unlink()
    wait_until_recovered(lab)


def test_inode_exhaustion_fails_no_tasks(lab: Cluster) -> None:
    lab.start(2, env=SLOTS)
    files = broken_worker(lab).home / "many"
    files.mkdir()
    with contextlib.suppress(OSError):
        for number in range(1000):
            (files / str(number)).touch()
    run_array(lab, 16)
    wait_until_out_of_order(lab, "has too many files")
    for file in files.iterdir():
        file.unlink()
    wait_until_recovered(lab)


def test_read_only_task_directory_fails_no_tasks(lab: Cluster) -> None:
    tasks = lab.directory / BROKEN / "worker" / "tasks"
    tasks.parent.mkdir(0o700)
    tasks.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", tasks], check=True)
    lab.start(2, env=SLOTS)
    subprocess.run(["mount", "-o", "remount,ro", tasks], check=True)
    run_array(lab, 16)
    wait_until_out_of_order(lab, f"the disk of {tasks} is read-only")
    subprocess.run(["mount", "-o", "remount,rw", tasks], check=True)
    wait_until_recovered(lab)


def test_error_message_of_running_command_mentions_full_disk(lab: Cluster) -> None:
    lab.start(1, env=SLOTS)
    is_full = lab.directory / "is_full"
    wait = f"while [ ! -e {is_full} ]; do sleep 0.05; done"
    tasks = lab.head.submit({"shell": f"{wait}; echo lost"}, {"shell": f"{wait}; echo lost 2>&- >file"})
    eventually(lambda: all(lab.head.ok("GET", f"/v1/tasks/{task}")["state"] == "running" for task in tasks))
    fill(broken_worker(lab).home)
    is_full.touch()
    results = lab.head.wait(tasks)
    assert "No space left" in results[tasks[0]]["error"]["message"]
    assert "is full" in results[tasks[1]]["error"]["message"]


# -- Supervisor --------------------------------------------------------------------------------------------------------


def test_tasks_are_requeued_from_frozen_supervisor_and_run_once(lab: Cluster) -> None:
    lab.start(2, env=SLOTS)
    runs = lab.directory / "runs"
    with frozen(supervisor_pid(broken_worker(lab).home)):
        run_array(lab, 16, f"echo $TASKD_INDEX >> {runs}; sleep 0.2")
        wait_until_out_of_order(lab, "the task supervisor is not responding")
    wait_until_recovered(lab)
    assert len(runs.read_text().split()) == 16


def test_idle_worker_detects_frozen_supervisor(lab: Cluster) -> None:
    lab.start(1, env=SLOTS)
    with frozen(supervisor_pid(broken_worker(lab).home)):
        wait_until_out_of_order(lab, "is not responding")
    wait_until_recovered(lab)


def test_supervisor_start_failure_fails_no_tasks(lab: Cluster) -> None:
    lab.start(2, env=SLOTS)
    home = broken_worker(lab).home
    pid = supervisor_pid(home)
    blocker = home / "worker" / "tasks.sock"
    blocker.unlink()
    blocker.mkdir()
    os.kill(pid, signal.SIGKILL)
    run_array(lab, 16)
    wait_until_out_of_order(lab, "cannot be reached or started")
    blocker.rmdir()
    wait_until_recovered(lab)


# -- File descriptor and process limits --------------------------------------------------------------------------------


def pid_of(lab: Cluster, who: str) -> int:
    worker = broken_worker(lab)
    assert worker.process is not None
    return worker.process.pid if who == "worker" else supervisor_pid(worker.home)


@pytest.mark.parametrize("who", ["worker", "supervisor"])
def test_file_descriptor_exhaustion_fails_no_tasks(lab: Cluster, who: str) -> None:
    lab.start(2, env=SLOTS)
    with limited(pid_of(lab, who), resource.RLIMIT_NOFILE, 3):
        run_array(lab, 16)
        wait_until_out_of_order(lab, who)
    wait_until_recovered(lab)


def test_rlimit_nproc_exhaustion_fails_no_tasks(lab: Cluster) -> None:
    """RLIMIT_NPROC does not apply to root, so tasks run as another user. They inherit the supervisor's hard limit,
    which root cannot raise again in a container. A new supervisor starts with the original limit.
    """
    lab.start(2, env={**SLOTS, "TASKD_WORKER_TASK_USER": USER})
    supervisor = pid_of(lab, "supervisor")
    resource.prlimit(supervisor, resource.RLIMIT_NPROC, (1, 1))
    run_array(lab, 16)
    wait_until_out_of_order(lab, "cannot start processes")
    os.kill(supervisor, signal.SIGTERM)
    wait_until_recovered(lab)


@contextlib.contextmanager
def without_new_processes(pid: int) -> Iterator[None]:
    """Temporarily move a process into a cgroup that is at its pids.max."""
    root = Path("/sys/fs/cgroup/pids")
    group = root / f"taskd-test-{pid}"
    try:
        group.mkdir()
    except OSError:
        pytest.skip(NOT_APPLICABLE + "needs the cgroup v1 `pids` controller")
    try:
        (group / "cgroup.procs").write_text(str(pid))
        (group / "pids.max").write_text("1")
        yield
    finally:
        for member in (group / "cgroup.procs").read_text().split():
            (root / "cgroup.procs").write_text(member)
        eventually(lambda: not (group / "tasks").read_text())  # An exiting thread is not moved.
        group.rmdir()


@pytest.mark.parametrize("who", ["worker", "supervisor"])
def test_cgroup_pids_exhaustion_fails_no_tasks(lab: Cluster, who: str) -> None:
    lab.start(2, env=SLOTS)
    with without_new_processes(pid_of(lab, who)):
        run_array(lab, 16)
        wait_until_out_of_order(lab, "cannot start processes")
    wait_until_recovered(lab)


def test_journal_syncs_when_no_thread_can_be_started(tmp_path: Path) -> None:
    """A worker syncs its journal only when a result waits for the leader, so the first sync can come late."""
    with contextlib.closing(Journal.open(tmp_path / "journal")) as journal, without_new_processes(os.getpid()):
        asyncio.run(journal.sync())


# -- Other task types --------------------------------------------------------------------------------------------------


def test_function_calls_are_requeued_from_frozen_supervisor(lab: Cluster) -> None:
    lab.start(2, env=SLOTS)
    with frozen(pid_of(lab, "supervisor")), Executor(socket=lab.head.socket) as executor:
        futures = [executor.submit(time.sleep, 0.2) for _ in range(8)]
        assert [future.result(WAIT_S) for future in futures] == [None] * 8


def test_killed_handler_processes_restart_once_worker_can_fork_again(lab: Cluster) -> None:
    lab.start(1, env=HANDLERS)
    supervisor = pid_of(lab, "supervisor")
    with without_new_processes(supervisor):
        for shim in descendants(supervisor):
            with contextlib.suppress(ProcessLookupError):
                os.kill(shim, signal.SIGKILL)
        wait_until_out_of_order(lab, "cannot start processes")
        tasks = lab.head.submit(*[{"type": "noop"}] * 4)
    assert {result["state"] for result in lab.head.wait(tasks).values()} == {"succeeded"}


def test_handlers_load_after_worker_that_started_with_full_disk_recovers(lab: Cluster) -> None:
    tasks = lab.directory / BROKEN / "worker" / "tasks"
    lab.start(1, env=HANDLERS)
    worker = broken_worker(lab)
    worker.stop()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "nr_inodes=1", "tmpfs", tasks], check=True)
    worker.start(wait=False)
    wait_until_out_of_order(lab, "is full")
    subprocess.run(["mount", "-o", "remount,nr_inodes=500", tasks], check=True)
    (task,) = lab.head.submit({"type": "noop"})
    assert lab.head.wait([task])[task]["state"] == "succeeded"


def test_task_output_survives_file_descriptor_exhaustion_in_worker(lab: Cluster) -> None:
    lab.start(1, env=SLOTS)
    gate = lab.directory / "may_end"
    (task,) = lab.head.submit({"shell": f"while [ ! -e {gate} ]; do sleep 0.05; done; echo kept"})
    eventually(lambda: lab.head.ok("GET", f"/v1/tasks/{task}")["state"] == "running")
    with limited(pid_of(lab, "worker"), resource.RLIMIT_NOFILE, 3):
        gate.touch()
        assert lab.head.wait([task])[task]["state"] == "succeeded"
    assert lab.head.ok("GET", f"/v1/tasks/{task}/output?stream=stdout") == "kept\n"
