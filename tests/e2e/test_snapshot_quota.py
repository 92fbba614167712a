"""Snapshots compete for space in the file stores of a leader and its standby. The worker has only the worker key."""

import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from taskd.cli.main import run as taskd
from taskd.client import Client, Handle
from taskd.daemon.archive_retention import ArchiveRetention
from taskd.fileserver.blob_store import NAME
from taskd.transport.keyring import load_keys
from tests.support.cluster import Daemon, eventually
from tests.support.passes import held, steppable
from tests.support.replicas import Replicas
from tests.support.timing import scaled_time

pytestmark = pytest.mark.timeout(300)

Start = Callable[..., Replicas]
WAIT_S = 90
SAVE = 'save() { head -c $1 /dev/urandom > "$TMPDIR/new"; mv "$TMPDIR/new" ckpt; }'


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """A function that starts a cluster whose snapshot interval is a second instead of a minute."""
    cluster = Replicas(tmp_path)
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")

    def start_cluster(**env: str) -> Replicas:
        cluster.build(
            2, 0, {**scaled_time(1 / 60), **steppable(), "TASKD_WORKER_SLOTS": "4", "TASKD_WORKER_HANDLERS": "", **env}
        )
        keys = load_keys(cluster.key)
        assert keys is not None
        cluster.key = tmp_path / "worker.key"
        keys.for_workers().save(cluster.key)
        cluster.add_worker(1, host=0).start()
        monkeypatch.setenv("TASKD_SOCKET", str(cluster.schedulers[1].socket))
        with ThreadPoolExecutor() as pool:  # Starting a file server can take many of these shortened intervals.
            list(pool.map(lambda daemon: daemon.request("GET", f"/v1/files/{'0' * 64}"), cluster.daemons))
        return cluster

    yield start_cluster
    cluster.close()


def stored_archives(scheduler: Daemon) -> set[str]:
    return set(filter(NAME.fullmatch, os.listdir(scheduler.home / "scheduler/files")))


def newest_snapshot(cluster: Replicas, task_id: str) -> frozenset[str]:
    snapshots = cluster.schedulers[1].ok("GET", f"/v1/tasks/{task_id}/checkpoint")["snapshots"]
    return frozenset([snapshots[0]["index"], *snapshots[0]["packs"]] if snapshots else [])


def watch_snapshots(cluster: Replicas, task_ids: list[str], count: int) -> list[frozenset[str]]:
    """Wait until `count` snapshots of each task have reached all schedulers, and return those of the first task.

    Asserts that the leader has the newest snapshot at all times.
    """
    schedulers = [it for it in cluster.schedulers if it.process is not None]
    seen: dict[str, list[frozenset[str]]] = {task_id: [] for task_id in task_ids}

    def has_enough() -> bool:
        for task_id, snapshots in seen.items():
            if snapshot := newest_snapshot(cluster, task_id):
                assert snapshot <= stored_archives(schedulers[0]) or snapshot != newest_snapshot(cluster, task_id)
                if snapshot not in snapshots and snapshot <= stored_archives(schedulers[-1]):
                    snapshots.append(snapshot)
        return all(len(snapshots) >= count for snapshots in seen.values())

    eventually(has_enough, WAIT_S)
    return seen[task_ids[0]]


def wait_until_deleted(cluster: Replicas, names: frozenset[str]) -> None:
    assert names
    eventually(lambda: all(names.isdisjoint(stored_archives(it)) for it in cluster.schedulers), WAIT_S)


def saving_script(size: str, stop: Path) -> str:
    return f"{SAVE}; until test -e {stop}; do save {size}; sleep 0.7; done"


def running_task_id(handle: Handle) -> str:
    """Wait until the task (or the only task of the sweep) is running and return its ID."""
    return eventually(lambda: [it.id for it in handle.results() if it.state == "running"])[0]


@pytest.mark.parametrize("removal", ["clean", "purge"])
@pytest.mark.parametrize("options", [[], ["--array", "1"]], ids=["task", "sweep"])
def test_unchanged_snapshot_data_is_kept_across_clean_and_purge_until_retry_succeeds(
    start: Start, options: list[str], removal: str
) -> None:
    cluster = start(TASKD_SCHEDULER_FINISHED_AGE_MAX="8s" if removal == "purge" else "1d")
    stop = cluster.directory / "stop"
    script = f"test -e data || head -c 17M /dev/urandom > data; {saving_script('200K', stop)}"
    assert taskd(["submit", *options, "--resume", "--shell", script]) == 0
    with Client() as client:
        first = client.find("last")
        old_id = running_task_id(first)
        snapshots = watch_snapshots(cluster, [old_id], 6)
        (large,) = (
            it
            for it in snapshots[-1] & snapshots[2]
            if (cluster.head.home / "scheduler/files" / it).stat().st_size > 1 << 20
        )
        wait_until_deleted(cluster, snapshots[0] - snapshots[-1])
        first.cancel()
        assert first.wait(WAIT_S)
        inherited = newest_snapshot(cluster, old_id)
        cluster.workers[0].stop()
        retry = first.retry()
        if removal == "clean":
            taskd(["clean", old_id])
        elif not options:  # The tasks of a sweep do not age until its last retry finishes.
            eventually(lambda: list(cluster.head.home.glob("scheduler/files/old-results/*")), WAIT_S)  # its output
        assert all(inherited <= stored_archives(it) for it in cluster.schedulers)

        cluster.add_worker(2, host=0).start()
        new_id = running_task_id(retry)
        snapshots = watch_snapshots(cluster, [new_id], 6)
        assert all(large in snapshot for snapshot in snapshots)
        stop.touch()
        assert retry.outcome(WAIT_S).is_success
        wait_until_deleted(cluster, snapshots[-1] - inherited)

        def is_deleted() -> bool:
            # The old task can still be retried, so its snapshot is retained until it is cleaned. Cleans skip it for
            # IDLE_S after each use, and a pruner pass that overlaps a clean would use it again.
            if removal == "clean":
                with held(cluster.head, ArchiveRetention.prune_snapshots_once):
                    taskd(["clean", first.id])
            return large not in stored_archives(cluster.head)

        eventually(is_deleted, WAIT_S)


def test_four_tasks_filling_a_third_of_quota_keep_getting_snapshots(start: Start) -> None:
    cluster = start(TASKD_NODE_FILES_MAX="16MiB")
    stop = cluster.directory / "stop"
    with Client(resume=True, fetch=["ckpt"]) as client:
        tasks = [client.submit_command(saving_script("1M", stop)) for _ in range(4)]
        snapshots = watch_snapshots(cluster, [task.id for task in tasks], 8)
        stop.touch()
        results = [task.outcome(WAIT_S) for task in tasks]
        assert all(it.is_success and it.attempts == 1 and it.files and not it.warnings for it in results)
        # A result may have had to wait: the store holds both earlier results and their snapshots until it is next
        # pruned.
        wait_until_deleted(cluster, frozenset().union(*snapshots))


def test_snapshots_continue_across_failover_when_file_store_fits_only_two(start: Start) -> None:
    cluster = start(TASKD_NODE_FILES_MAX="7MiB")
    stop = cluster.directory / "stop"
    with Client(resume=True, fetch=["ckpt"]) as client:
        task = client.submit_command(saving_script("2M", stop))
        watch_snapshots(cluster, [task.id], 4)
        cluster.head.kill()
        cluster.wait_leader(2)
        watch_snapshots(cluster, [task.id], 4)
        stop.touch()
        assert task.outcome(WAIT_S).is_success


def test_result_upload_evicts_sole_snapshot_of_its_task_if_both_do_not_fit(start: Start) -> None:
    cluster = start(TASKD_NODE_FILES_MAX="5MiB")
    stop = cluster.directory / "stop"
    with Client(resume=True, fetch=["ckpt"]) as client:
        task = client.submit_command(saving_script("3M", stop))
        eventually(lambda: len(newest_snapshot(cluster, task.id)) > 1)
        snapshot = newest_snapshot(cluster, task.id)
        eventually(lambda: b"could not be snapshotted" in task.output("stderr"), WAIT_S)
        assert all(snapshot <= stored_archives(it) for it in cluster.schedulers)
        stop.touch()
        files = task.outcome(WAIT_S).files
        wait_until_deleted(cluster, snapshot)
        assert files is not None
        assert all(files.name in stored_archives(it) for it in cluster.schedulers)
