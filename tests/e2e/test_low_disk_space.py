"""What a worker evicts when it is low on disk space, with real daemons, real file systems and two users."""

import itertools
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from taskd.client import ApiError, Client
from taskd.client.files import archives
from taskd.daemon.archive_retention import ArchiveRetention
from taskd.daemon.worker.evictor import Evictor
from taskd.daemon.worker.unpacked_data import UnpackedData
from taskd.files.eviction import target_free_bytes
from taskd.fileserver.eviction import StoreEvictor
from tests.support.cli_subprocess import taskd
from tests.support.cluster import Cluster, Daemon, eventually
from tests.support.file_server_pid import find_file_server_pid
from tests.support.https_cluster import access_file_of, https_cluster
from tests.support.passes import run_pass, steppable
from tests.support.small_disk import fill_disk

MIB = 1 << 20
SMALL = "size=400m,nr_inodes=3000"
OVERNIGHT_JOB = "seq 30000 | tee model"
OVERNIGHT_OUTPUT = b"".join(b"%d\n" % number for number in range(1, 30_001))


class TwoUsers(NamedTuple):
    """A cluster with clients for two users. All of the worker's state is on `disk`."""

    cluster: Cluster
    disk: Path
    ana: Client
    bob: Client

    def leave_free(self, size_bytes: int) -> None:
        """Simulate another program filling the disk until `size_bytes` are free."""
        with open(self.disk / "other", "ab") as file:
            os.posix_fallocate(file.fileno(), file.tell(), shutil.disk_usage(self.disk).free - size_bytes)

    def evict(self) -> None:
        """Let the worker choose what to evict. The supervisor frees the space of directories shortly afterwards."""
        run_pass(self.cluster.daemons[1], Evictor.run_once)

    def view(self, task_id: str) -> str:
        return str(self.cluster.head.ok("GET", f"/v1/tasks/{task_id}"))

    @contextmanager
    def stuck_delivery(self) -> Iterator[None]:
        """Stall the upload of one of Bob's results, which occupies 50 MiB of the last 95 MiB."""
        self.leave_free(95 * MIB)
        self.bob.submit_command("head -c 1M /dev/urandom >out").result()
        os.kill(store := find_file_server_pid(self.cluster.head), signal.SIGSTOP)
        uploading = self.bob.submit_command("head -c 50M /dev/urandom >out")
        eventually(lambda: "1 file (50MiB)" in self.view(uploading.id), 30)
        yield
        os.kill(store, signal.SIGCONT)

    @contextmanager
    def paused(self, queue: str) -> Iterator[None]:
        taskd(f"queue pause {queue} --socket {self.cluster.head.socket}")
        yield
        taskd(f"queue resume {queue} --socket {self.cluster.head.socket}")

    def caches(self) -> list[Path]:
        return [*self.disk.glob("worker/files/" + "?" * 64), *self.disk.glob("worker/*/data-*/")]


def run_or_skip(*command: str | Path) -> None:
    if not shutil.which(command[0]) or subprocess.run(command, check=False).returncode:
        pytest.skip("cannot mount a file system here")


@contextmanager
def mounted(disk: Path, tmpfs_options: str) -> Iterator[Path]:
    """Mount a tmpfs at `disk`, or a sparse 200 GiB ext4 image if `tmpfs_options` is empty."""
    disk.mkdir()
    if tmpfs_options:
        run_or_skip("mount", "-t", "tmpfs", "-o", tmpfs_options, "none", disk)
    else:
        image = disk.with_name("image")
        run_or_skip("truncate", "-s", "200G", image)
        run_or_skip("mkfs.ext4", "-q", "-m", "0", "-O", "^has_journal", "-N", "100000", image)
        run_or_skip("mount", "-o", "loop", image, disk)
        image.unlink()
    try:
        disk.chmod(0o700)
        yield disk
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


@contextmanager
def two_users(directory: Path, tmpfs_options: str, files_max: str = "1GiB") -> Iterator[TwoUsers]:
    with ExitStack() as stack:
        disk = stack.enter_context(mounted(directory / "hand", tmpfs_options))
        cluster = stack.enter_context(https_cluster(directory, files_max))
        ana = stack.enter_context(Client(access=access_file_of(cluster.head), fetch=["out"]))
        yield TwoUsers(cluster, disk, ana, stack.enter_context(Client(cluster.head.socket, fetch=["out"])))


@contextmanager
def both_roles(directory: Path, **env: str) -> Iterator[tuple[Daemon, Client]]:
    env = {"TASKD_NETWORK_MDNS": "false", "TASKD_SCHEDULER_FREE_DISK_MIN_BYTES": "24MiB", **steppable(), **env}
    with mounted(directory / "both", SMALL), closing(Cluster(directory)) as cluster:
        node = cluster.add("both", "scheduler,worker", env=env).start()
        with Client(node.socket, fetch=["out"]) as client:
            yield node, client


def final_state(head: Daemon, task_id: str) -> str:
    return str(head.wait([task_id], 60)[task_id]["state"])


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("options", [SMALL, ""], ids=["small", "large"])
def test_worker_evicts_caches_first_then_files_of_user_with_highest_disk_usage(tmp_path: Path, options: str) -> None:
    with two_users(tmp_path, options) as lab:
        total_bytes = shutil.disk_usage(lab.disk).total
        threshold = target_free_bytes(total_bytes)
        if not options:
            lab.leave_free(total_bytes * 9 // 100)
        overnight = lab.ana.submit_command(OVERNIGHT_JOB)
        overnight.result()
        large = lab.bob.submit_command("fallocate -l 150M large")
        large.result()
        used_bytes = shutil.disk_usage(lab.disk).used
        for name in ("sent", "set"):
            Path(name).write_bytes(os.urandom(10 * MIB))
        lab.bob.submit_command("true", send=["sent"], data=["set"]).result()
        run_pass(lab.cluster.daemons[1], UnpackedData.run_once)
        # The scratch directory is deleted, and so is the archive of the unpacked data.
        eventually(lambda: shutil.disk_usage(lab.disk).used < used_bytes + 22 * MIB)
        assert len(lab.caches()) == 2

        lab.leave_free(threshold - 15 * MIB)
        lab.evict()
        eventually(lambda: shutil.disk_usage(lab.disk).free >= threshold)
        assert (lab.caches(), list(large.leftover_files())) == ([], ["large"])

        lab.leave_free(threshold - 15 * MIB)
        lab.evict()
        eventually(lambda: shutil.disk_usage(lab.disk).free >= threshold)
        with pytest.raises(ApiError, match="when it is low on disk space"):
            large.leftover_files()

        lab.leave_free(threshold - 5 * MIB)  # Deleting the rest would not help.
        lab.bob.submit_command("true", send=["sent"]).result()
        eventually(lambda: not lab.caches(), 30)  # Without `evict`, to show that the evictor also runs by itself.
        assert (list(overnight.leftover_files()), overnight.output()) == (["model"], OVERNIGHT_OUTPUT)


def test_eviction_counts_both_output_logs_and_task_directories_toward_user_disk_usage(tmp_path: Path) -> None:
    with two_users(tmp_path, SMALL) as lab:
        overnight = lab.ana.submit_command("fallocate -l 15M model")
        overnight.result()
        lab.bob.submit_command("head -c 10M /dev/zero").result()
        eventually(lambda: list(lab.disk.glob("worker/output/*")))
        newer = lab.bob.submit_command("fallocate -l 10M model")
        newer.result()
        lab.leave_free(35 * MIB)
        lab.evict()
        assert not list(lab.disk.glob("worker/output/*"))
        assert overnight.leftover_files().keys() == newer.leftover_files().keys() == {"model"}


def test_finished_task_directories_are_evicted_to_free_inodes(tmp_path: Path) -> None:
    with two_users(tmp_path, SMALL) as lab:
        overnight = lab.ana.submit_command(OVERNIGHT_JOB)
        for _ in range(16):
            lab.bob.submit_command("seq 500 | xargs touch").result(60)
        Path("many").mkdir()
        for number in range(1500):
            Path(f"many/{number}").touch()
        lab.bob.submit_command("true", send=["many"]).result(90)
        assert list(overnight.leftover_files()) == ["model"]


def test_finished_task_directories_are_evicted_to_fit_input_files_of_new_task(tmp_path: Path) -> None:
    with two_users(tmp_path, SMALL) as lab:
        lab.bob.submit_command("fallocate -l 340M large").result()
        Path("sent").write_bytes(os.urandom(70 * MIB))
        lab.ana.submit_command("true", send=["sent"]).result(60)


def test_result_that_failed_to_upload_is_not_evicted_from_worker(tmp_path: Path) -> None:
    with two_users(tmp_path, SMALL, files_max="20MiB") as lab:
        failed_upload = lab.ana.submit_command("head -c 50M /dev/urandom >out", retries=0)
        assert final_state(lab.cluster.head, failed_upload.id) == "failed"
        lab.bob.submit_command("fallocate -l 20M other").result()
        lab.leave_free(30 * MIB)
        lab.evict()
        eventually(lambda: shutil.disk_usage(lab.disk).free >= 40 * MIB)
        assert list(failed_upload.leftover_files()) == ["out"]
        assert final_state(lab.cluster.head, lab.bob.submit_command("yes >f", retries=0).id) == "failed"
        assert list(failed_upload.leftover_files()) == ["out"]


def test_input_download_waits_instead_of_evicting_only_copy_of_checkpoint(tmp_path: Path) -> None:
    with two_users(tmp_path, SMALL, files_max="20MiB") as lab:
        line = "test -e state || { head -c 50M /dev/urandom >state; false; }"  # The store is too small for a snapshot.
        training = lab.ana.submit_command(line, resume=True, retries=0, queue="long", fetch=[])
        assert final_state(lab.cluster.head, training.id) == "failed"
        with lab.paused("long"):
            retry = training.retry()
            Path("sent").write_bytes(os.urandom(14 * MIB))
            lab.leave_free(25 * MIB)  # With less, the worker would not accept tasks.
            downloading = lab.bob.submit_command("true", send=["sent"], retries=0)
            eventually(lambda: "is nearly full" in lab.view(downloading.id), 30)
            assert list(training.leftover_files()) == ["state"]
            (lab.disk / "other").unlink()
        retry.result(60)
        downloading.result(60)


def test_result_that_failed_to_upload_survives_disk_filled_by_another_program(tmp_path: Path) -> None:
    with two_users(tmp_path, SMALL, files_max="20MiB") as lab:
        head = lab.cluster.head
        failed_upload = lab.ana.submit_command("head -c 50M /dev/urandom >out", retries=0)
        assert final_state(head, failed_upload.id) == "failed"
        lab.bob.submit_command("seq 150 | xargs touch").result()
        fill_disk(lab.disk)
        # The worker frees bytes before inodes, so once Bob's empty files are gone, it has already decided on Ana's
        # result.
        with suppress(OSError):
            for number in itertools.count():
                (lab.disk / f"other-{number}").touch()
        eventually(lambda: os.statvfs(lab.disk).f_favail >= 150, 60)
        assert list(failed_upload.leftover_files()) == ["out"]

        waiting = lab.bob.submit_command("true", retries=0)
        eventually(lambda: "is full" in str(head.ok("GET", "/v1/cluster")["problems"]), 30)
        (fetched,) = failed_upload.fetch(patterns=["out"])
        assert Path(fetched).stat().st_size == 50 * MIB
        failed_upload.clean()
        waiting.result(60)


@pytest.mark.parametrize(("user", "attempts"), [("bob", 1), ("ana", 2)])
def test_task_waits_for_space_held_by_result_being_uploaded(tmp_path: Path, user: str, attempts: int) -> None:
    with two_users(tmp_path, SMALL) as lab:
        with lab.stuck_delivery():
            client = lab.bob if user == "bob" else lab.ana
            task = client.submit_command("head -c 60M /dev/zero >$TMPDIR/f && echo $TASKD_ATTEMPT", retries=0)
            eventually(lambda: "waits for disk space" in lab.view(task.id), 30)
        task.result(60)
        assert int(task.output()) == attempts


def test_input_download_waits_for_stalled_result_upload_only_while_disk_space_is_low(tmp_path: Path) -> None:
    with two_users(tmp_path, SMALL) as lab:
        Path("sent").write_bytes(os.urandom(40 * MIB))
        kept = lab.ana.submit_command("fallocate -l 60M model", send=["sent"])
        kept.result()
        with lab.stuck_delivery():
            task = lab.ana.submit_command("true", send=["sent"])
            eventually(lambda: "waits for disk space" in lab.view(task.id), 30)
            (lab.disk / "other").unlink()
            task.result(20)
        assert list(kept.leftover_files()) == ["model"]


@pytest.mark.filterwarnings("ignore:taskd.* only pip reads that")
def test_enospc_from_another_disk_evicts_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir("project")
    with two_users(tmp_path, SMALL) as lab:
        kept = lab.ana.submit_command("fallocate -l 100M model")
        kept.result()
        Path("backend.py").write_text("raise OSError(28, 'No space left on device')")
        Path("pyproject.toml").write_text(
            "project = {name = 'p', version = '1'}\n"
            "build-system = {requires = [], build-backend = 'backend', backend-path = ['.']}\n"
        )
        task = lab.bob.submit_command("true", project=True)
        eventually(lambda: "cannot be installed: No space" in lab.view(task.id), 30)
        assert list(kept.leftover_files()) == ["model"]


def test_directory_of_task_that_fills_disk_is_kept_if_it_has_no_snapshot(tmp_path: Path) -> None:
    with two_users(tmp_path, SMALL, files_max="20MiB") as lab:
        # The store is too small for a snapshot.
        line = "head -c 50M /dev/urandom >state; cat /dev/zero >$TMPDIR/f 2>&-"
        task = lab.ana.submit_command(line, resume=True, retries=0, fetch=[])
        assert final_state(lab.cluster.head, task.id) == "failed"
        assert list(task.leftover_files()) == ["state"]


def test_finished_task_directories_are_evicted_for_scheduler_file_store_on_same_disk(tmp_path: Path) -> None:
    with both_roles(tmp_path) as (_, client):
        stored = client.submit_command("head -c 1M /dev/urandom >out; fallocate -l 240M large")
        stored.result()
        client.submit_command("head -c 70M /dev/urandom >out").result(60)
        assert stored.fetch()


def test_free_space_precheck_for_already_stored_file_evicts_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archives, "PRECHECK_BYTES_MIN", MIB)
    with both_roles(tmp_path, TASKD_NODE_FILES_MAX="1GiB") as (_, client):
        Path("sent").write_bytes(os.urandom(70 * MIB))
        client.submit_command("true", send=["sent"], delay=3600)
        kept = client.submit_command("fallocate -l 260M model")
        kept.result()
        # The client checks whether this size fits before it learns that the store already has the file.
        client.submit_command("true", send=["sent"], delay=3600)
        client.submit_command("true").result()
        assert list(kept.leftover_files()) == ["model"]


def test_upload_is_rejected_only_if_eviction_cannot_free_enough_space(tmp_path: Path) -> None:
    with both_roles(tmp_path, TASKD_NODE_FILES_MAX="1GiB") as (node, client):
        kept = client.submit_command("fallocate -l 30M model")
        kept.result()
        run_or_skip("fallocate", "-l", str(shutil.disk_usage(node.home).free - 45 * MIB), node.home / "other")
        Path("sent").write_bytes(os.urandom(60 * MIB))
        with pytest.raises(ApiError, match="is nearly full"):
            client.submit_command("true", send=["sent"])
        assert list(kept.leftover_files()) == ["model"]

        os.truncate("sent", 48 * MIB)
        client.submit_command("true", send=["sent"], delay=3600)
        with pytest.raises(ApiError, match="when it is low on disk space"):
            kept.leftover_files()


def test_result_that_failed_to_upload_is_not_evicted_to_meet_scheduler_free_disk_minimum(tmp_path: Path) -> None:
    with both_roles(tmp_path, TASKD_NODE_FILES_MAX="20MiB") as (node, client):
        failed_upload = client.submit_command("head -c 50M /dev/urandom >out", retries=0)
        assert final_state(node, failed_upload.id) == "failed"
        size_bytes = shutil.disk_usage(node.home).free - 15 * MIB
        client.submit_command(f"fallocate -l {size_bytes} $TMPDIR/f; sleep 2").result(60)
        assert list(failed_upload.leftover_files()) == ["out"]


@pytest.mark.parametrize("has_cancelled_retry", [False, True])
def test_pending_retry_protects_directory_whose_snapshot_was_evicted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_cancelled_retry: bool
) -> None:
    with both_roles(tmp_path, TASKD_SCHEDULER_FINISHED_AGE_MAX="3s", TASKD_NODE_FILES_MAX="30MiB") as (node, client):
        monkeypatch.setenv("TASKD_SOCKET", str(node.socket))
        line = "test -e state || { head -c 15M /dev/urandom >state; false; }"
        training = client.submit_command(line, resume=True, retries=0, queue="long", fetch=[])
        assert final_state(node, training.id) == "failed"
        taskd("queue pause long")
        newest = training
        if has_cancelled_retry:
            newest = training.retry()
            newest.cancel()
        eventually(lambda: not list(node.home.glob("scheduler/files/" + "?" * 64)), 60)
        client.submit_command("head -c 20M /dev/urandom >out; fallocate -l 15M newer").result(60)
        run_pass(node, StoreEvictor.run_once)
        stored = json.loads(taskd(f"show {newest.id} --json").stdout)["stored"]
        assert [(files["kind"], files["status"]) for files in stored] == [("state", "evicted")]

        retry = training.retry()
        run_or_skip("fallocate", "-l", str(shutil.disk_usage(node.home).free - 35 * MIB), node.home / "other")
        run_pass(node, Evictor.run_once)
        eventually(lambda: shutil.disk_usage(node.home).free >= 40 * MIB, 30)
        assert list(training.leftover_files()) == ["state"]
        taskd("queue resume long")
        retry.result(60)


def test_expired_results_are_evicted_after_worker_caches_when_both_share_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With this minimum, the store itself deletes nothing above 2 MiB.
    env = {"TASKD_SCHEDULER_FINISHED_AGE_MAX": "3s", "TASKD_SCHEDULER_FREE_DISK_MIN_BYTES": "1MiB"}
    with both_roles(tmp_path, **env) as (node, client):

        def run_until_space_is_reclaimed() -> None:
            size_bytes = shutil.disk_usage(node.home).free - 30 * MIB
            has_space = "[ $(df -m --output=avail . | tail -1) -ge 40 ]"
            client.submit_command(f"fallocate -l {size_bytes} f; until {has_space}; do sleep 0.1; done; rm f").result(
                60
            )

        monkeypatch.setenv("TASKD_SOCKET", str(node.socket))
        Path("set").write_bytes(os.urandom(20 * MIB))
        old = client.submit_command("head -c 40M /dev/urandom >out", data=["set"])
        old.result()
        eventually(lambda: not list(node.home.glob("scheduler/files/" + "?" * 64)), 60)
        run_pass(node, ArchiveRetention.purge_once)  # The purge that deleted the data archive has then freed its space.
        assert shutil.disk_usage(node.home).used < 100 * MIB  # The cache, result and reserves use 90 MiB.
        assert list(node.home.glob("worker/*/data-*/"))
        run_until_space_is_reclaimed()
        assert not list(node.home.glob("worker/*/data-*/"))
        assert "stored until the space is needed" in taskd(f"show {old.id}").stdout
        run_until_space_is_reclaimed()
        assert "their space was needed" in taskd(f"show {old.id}").stdout
