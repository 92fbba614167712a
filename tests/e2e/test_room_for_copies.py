"""Snapshots compete for space in the file stores of a leader and its standby. The worker has only the worker key."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from taskd.cli.main import run as taskd
from taskd.client import Client, Handle
from taskd.fileserver.blob_store import NAME
from taskd.transport.keyring import load_keys
from tests.support.cluster import Daemon, eventually
from tests.support.replicas import Replicas

pytestmark = pytest.mark.timeout(300)

Start = Callable[..., Replicas]
WAIT_S = 90
SAVE = 'save() { head -c $1 /dev/urandom > "$TMPDIR/new"; mv "$TMPDIR/new" ckpt; }'


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """A function that starts a cluster whose snapshot interval is a second instead of a minute."""
    made = Replicas(tmp_path)
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")

    def start_cluster(**env: str) -> Replicas:
        made.build(2, 0, {"ALTERED_COPY_S": "1", "TASKD_WORKER_SLOTS": "4", "TASKD_WORKER_HANDLERS": "", **env})
        keys = load_keys(made.key)
        assert keys is not None
        made.key = tmp_path / "worker.key"
        keys.for_workers().save(made.key)
        made.add_worker(1, host=0).start()
        monkeypatch.setenv("TASKD_SOCKET", str(made.schedulers[1].socket))
        with ThreadPoolExecutor() as pool:  # Starting a file server can take many of these shortened intervals.
            list(pool.map(lambda daemon: daemon.ask("GET", f"/v1/files/{'0' * 64}"), made.daemons))
        return made

    yield start_cluster
    made.close()


def stored(scheduler: Daemon) -> set[str]:
    return set(filter(NAME.fullmatch, os.listdir(scheduler.home / "scheduler/files")))


def newest_copy(cluster: Replicas, task_id: str) -> frozenset[str]:
    copies = cluster.schedulers[1].ok("GET", f"/v1/tasks/{task_id}/checkpoint")["snapshots"]
    return frozenset([copies[0]["index"], *copies[0]["packs"]] if copies else [])


def watch_copies(cluster: Replicas, task_ids: list[str], count: int) -> list[frozenset[str]]:
    """Wait until `count` snapshots of each task have reached all schedulers, and return those of the first task.

    Asserts that the leader has the newest snapshot at all times.
    """
    schedulers = [it for it in cluster.schedulers if it.process is not None]
    seen: dict[str, list[frozenset[str]]] = {task_id: [] for task_id in task_ids}

    def has_enough() -> bool:
        for task_id, copies in seen.items():
            if copy := newest_copy(cluster, task_id):
                assert copy <= stored(schedulers[0]) or copy != newest_copy(cluster, task_id)
                if copy not in copies and copy <= stored(schedulers[-1]):
                    copies.append(copy)
        return all(len(copies) >= count for copies in seen.values())

    eventually(has_enough, WAIT_S)
    return seen[task_ids[0]]


def wait_until_deleted(cluster: Replicas, names: frozenset[str]) -> None:
    assert names
    eventually(lambda: all(names.isdisjoint(stored(it)) for it in cluster.schedulers), WAIT_S)


def saving(size: str, stop: Path) -> str:
    return f"{SAVE}; until test -e {stop}; do save {size}; sleep 0.7; done"


def only_task(handle: Handle) -> str:
    """Wait until the task (or the only task of the sweep) is running and return its ID."""
    return eventually(lambda: [it.id for it in handle.results() if it.state == "running"])[0]


@pytest.mark.parametrize("removal", ["clean", "purge"])
@pytest.mark.parametrize("options", [[], ["--array", "1"]], ids=["task", "sweep"])
def test_an_unchanged_pack_stays_until_the_retry_has_succeeded(start: Start, options: list[str], removal: str) -> None:
    cluster = start(TASKD_SCHEDULER_FINISHED_AGE_MAX="8s" if removal == "purge" else "1d")
    stop = cluster.directory / "stop"
    script = f"test -e data || head -c 17M /dev/urandom > data; {saving('200K', stop)}"
    assert taskd(["submit", *options, "--resume", "--shell", script]) == 0
    with Client() as client:
        first = client.find("last")
        old_id = only_task(first)
        copies = watch_copies(cluster, [old_id], 6)
        (large,) = (
            it for it in copies[-1] & copies[2] if (cluster.head.home / "scheduler/files" / it).stat().st_size > 1 << 20
        )
        wait_until_deleted(cluster, copies[0] - copies[-1])
        first.cancel()
        assert first.wait(WAIT_S)
        inherited = newest_copy(cluster, old_id)
        cluster.workers[0].stop()
        retry = first.retry()
        if removal == "clean":
            taskd(["clean", old_id])
        elif not options:  # The tasks of a sweep do not age until its last retry finishes.
            eventually(lambda: list(cluster.head.home.glob("scheduler/files/old-results/*")), WAIT_S)  # its output
        assert all(inherited <= stored(it) for it in cluster.schedulers)

        cluster.add_worker(2, host=0).start()
        new_id = only_task(retry)
        copies = watch_copies(cluster, [new_id], 6)
        assert all(large in copy for copy in copies)
        stop.touch()
        assert retry.outcome(WAIT_S).is_success
        wait_until_deleted(cluster, copies[-1] - inherited)
        if removal == "clean":  # The old task can still be retried, so its snapshot was retained while there was space.
            taskd(["clean", first.id])
        eventually(lambda: large not in stored(cluster.head), WAIT_S)


def test_four_tasks_whose_states_fill_a_third_of_the_share_get_all_their_copies(start: Start) -> None:
    cluster = start(TASKD_NODE_FILES_MAX="16MiB")
    stop = cluster.directory / "stop"
    with Client(resume=True, fetch=["ckpt"]) as client:
        tasks = [client.submit_command(saving("1M", stop)) for _ in range(4)]
        copies = watch_copies(cluster, [task.id for task in tasks], 8)
        stop.touch()
        results = [task.outcome(WAIT_S) for task in tasks]
        assert all(it.is_success and it.attempts == 1 and it.files and not it.warnings for it in results)
        # A result may have had to wait: the store holds both earlier results and their snapshots until it is next
        # pruned.
        wait_until_deleted(cluster, frozenset().union(*copies))


def test_copies_go_on_in_room_for_two_also_under_the_next_leader(start: Start) -> None:
    cluster = start(TASKD_NODE_FILES_MAX="7MiB")
    stop = cluster.directory / "stop"
    with Client(resume=True, fetch=["ckpt"]) as client:
        task = client.submit_command(saving("2M", stop))
        watch_copies(cluster, [task.id], 4)
        cluster.head.kill()
        cluster.wait_leader(2)
        watch_copies(cluster, [task.id], 4)
        stop.touch()
        assert task.outcome(WAIT_S).is_success


def test_a_result_takes_the_room_of_the_only_copy(start: Start) -> None:
    cluster = start(TASKD_NODE_FILES_MAX="5MiB")
    stop = cluster.directory / "stop"
    with Client(resume=True, fetch=["ckpt"]) as client:
        task = client.submit_command(saving("3M", stop))
        eventually(lambda: len(newest_copy(cluster, task.id)) > 1)
        copy = newest_copy(cluster, task.id)
        eventually(lambda: b"could not be copied" in task.output("stderr"), WAIT_S)
        assert all(copy <= stored(it) for it in cluster.schedulers)
        stop.touch()
        files = task.outcome(WAIT_S).files
        wait_until_deleted(cluster, copy)
        assert files is not None
        assert all(files.name in stored(it) for it in cluster.schedulers)
