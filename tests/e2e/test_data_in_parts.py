"""Tests multi-part data sets on real daemons: an edit transfers little, and no failure gives a task wrong data."""

import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from pathlib import Path

import pytest

from taskd.client import ApiError, Client
from taskd.client.files.task_files import TaskFiles
from taskd.worker.supervisor.process_tree import descendants
from tests.support.cluster import Daemon, eventually, supervisor_pid
from tests.support.file_server_pid import find_file_server_pid
from tests.support.replicas import Replicas
from tests.support.runner_harness import needs_root

FILES = 3000
CHECKSUM = "cd set && find . -type f | LC_ALL=C sort | xargs sha256sum | sha256sum"
DISKS = {"leader": "scheduler1/scheduler/files", "archives": "worker1/worker/files", "cache": "worker1/worker"}


@contextmanager
def started(directory: Path) -> Iterator[Replicas]:
    lab = Replicas(directory)
    try:
        yield lab.build(2, 1, {"TASKD_WORKER_TASK_USER": "self", "TASKD_SCHEDULER_FREE_DISK_MIN_BYTES": "0"})
    finally:
        lab.close()


@pytest.fixture(scope="module")
def shared_lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Replicas]:
    with started(tmp_path_factory.mktemp("parts")) as lab:
        yield lab


@pytest.fixture
def lab(shared_lab: Replicas) -> Iterator[Replicas]:
    shared_lab.wait_until_converged()
    yield shared_lab
    for daemon in shared_lab.daemons:
        if daemon.process is None:
            daemon.start()


@pytest.fixture(autouse=True)
def data_set(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Create the directory `set` with 24 MB of fresh random data."""
    monkeypatch.chdir(tmp_path)
    os.mkdir("set")
    rewrite(range(FILES))


def rewrite(numbers: range) -> None:
    for number in numbers:
        Path(f"set/{number:04}").write_bytes(os.urandom(8000))


def local_checksum() -> bytes:
    return subprocess.check_output(["sh", "-c", CHECKSUM])


def task_output(client: Client, shell: str = CHECKSUM) -> bytes:
    task = client.submit_command(shell, data=["set"])
    task.result(timeout=120)
    return task.output()


def archives_of(daemon: Daemon) -> dict[str, int]:
    """Return the inode of each complete archive, by name."""
    dir_entries = (dir_entry for directory in daemon.home.glob("*/files") for dir_entry in os.scandir(directory))
    return {dir_entry.name: dir_entry.inode() for dir_entry in dir_entries if len(dir_entry.name) == 64}


def test_edited_data_set_reuses_cached_files_of_unchanged_parts(shared) -> None:
    def inodes() -> set[bytes]:
        return set(task_output(client, "stat -c %i set/*").split())

    with Client(shared.head.socket) as client:
        first = inodes()
        stored = archives_of(shared.head)
        Path("set/1500b").touch()
        second = inodes()
        assert len(archives_of(shared.head)) - len(stored) <= 3
        assert FILES > len(first & second) > FILES / 2
        assert task_output(client) == local_checksum()

        task_output(client, "chmod u+w set/0000; echo changed > set/0000")
        Path("set/1500c").touch()
        assert task_output(client) == local_checksum(), "a modified file must not be reused"


def kill_worker(lab: Replicas) -> None:
    """Simulate a power cut: kill the daemon, file server, supervisor and shims together, then restart the worker."""
    worker = lab.workers[0]
    supervisor = supervisor_pid(worker.home)
    for pid in (*descendants(supervisor), supervisor, find_file_server_pid(worker)):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    worker.kill()
    worker.start()


def kill_leader(lab: Replicas) -> None:
    os.kill(find_file_server_pid(lab.schedulers[0]), signal.SIGKILL)
    lab.schedulers[0].kill()


def wait_for(step: str, lab: Replicas) -> Callable[[], object]:
    """Return a function that blocks until a new transfer is partway through `step`."""
    worker = lab.workers[0]
    if step in ("unpack", "link"):
        old = set(worker.home.glob("worker/cache/*"))
        return lambda: eventually(
            lambda: any(any(new.glob("part-*")) for new in set(worker.home.glob("worker/cache/*")) - old)
        )
    daemon = {"upload": lab.schedulers[0], "copy": lab.schedulers[1], "download": worker}[step]
    seen = set(archives_of(daemon))
    count = len(seen)

    def has_new_archives() -> bool:
        seen.update(archives_of(daemon))  # A worker deletes archives after unpacking them.
        return len(seen) >= count + 3

    return lambda: eventually(has_new_archives)


@pytest.mark.parametrize("kill", [kill_leader, kill_worker])
@pytest.mark.parametrize("step", ["upload", "copy", "download", "unpack", "link"])
def test_data_set_transfer_survives_crash_at_each_step(
    lab: Replicas, step: str, kill: Callable[[Replicas], None]
) -> None:
    standby = lab.schedulers[1]
    with Client(standby.socket) as client, ThreadPoolExecutor(1) as pool:
        assert task_output(client) == local_checksum()
        rewrite(range(1) if step == "link" else range(0, FILES, 10))
        wait_until_midway = wait_for(step, lab)
        sent_bytes = [0]
        client.files = TaskFiles(client.transport, lambda moved, size: sent_bytes.append(moved))
        output = pool.submit(task_output, client)
        wait_until_midway()
        arrived = archives_of(standby)
        kill(lab)
        assert output.result() == local_checksum()
    assert arrived.items() <= archives_of(standby).items(), "received parts must be retained"
    rounds = [moved for moved, following in pairwise(sent_bytes) if not following]
    assert sum(rounds) < 1.5 * FILES * 9728, "only in-flight parts may be resent"


@needs_root
@pytest.mark.parametrize("disk", DISKS)
def test_data_set_transfer_survives_full_disk_at_each_step(tmp_path: Path, disk: str) -> None:
    mount_point = tmp_path / "cluster" / DISKS[disk]
    mount_point.mkdir(parents=True, mode=0o700)
    with ExitStack() as stack:
        if subprocess.run(
            ["mount", "-t", "tmpfs", "-o", "size=600m,mode=755", "tmpfs", mount_point], check=False
        ).returncode:
            pytest.skip("tmpfs cannot be mounted")
        stack.callback(subprocess.run, ["umount", "--lazy", mount_point], check=True)
        lab = stack.enter_context(started(tmp_path / "cluster"))
        client = stack.enter_context(Client(lab.schedulers[0].socket))
        assert task_output(client) == local_checksum()
        rewrite(range(0, FILES, 10))
        filler = mount_point / "filler"
        wait_until_midway = wait_for({"leader": "upload", "archives": "download", "cache": "unpack"}[disk], lab)
        # The disk fills only after the initial free-space checks have passed.
        subprocess.run(["fallocate", "-l", "400M", filler], check=True)
        output = stack.enter_context(ThreadPoolExecutor(1)).submit(task_output, client)
        wait_until_midway()
        with suppress(OSError), filler.open("ab", buffering=0) as file:
            while file.write(bytes(16 << 20)):
                pass
        eventually(lambda: output.done() or lab.schedulers[0].ok("GET", "/v1/cluster")["problems"], 100)
        arrived = [archives_of(daemon) for daemon in lab.schedulers]
        filler.unlink()
        if isinstance(error := output.exception(), ApiError):
            assert (disk, error.code) == ("leader", "disk_full")
        assert (task_output(client) if error else output.result()) == local_checksum()
        for daemon, before in zip(lab.schedulers, arrived, strict=True):
            assert before.items() <= archives_of(daemon).items()
