"""Tests for backing up running schedulers and restoring clusters from backups."""

import contextlib
import json
import sqlite3
from pathlib import Path

from tests.support.backups import restore, taskd
from tests.support.cluster import Cluster, Daemon, eventually, free_port
from tests.support.load import Load
from tests.support.replicas import replicas, store_of


def rows_of(scheduler: Daemon) -> list[tuple[object, ...]]:
    """Return all task rows in a scheduler's database."""
    with contextlib.closing(sqlite3.connect(f"file:{store_of(scheduler)}?mode=ro", uri=True)) as connection:
        return connection.execute("SELECT id, state, epoch, lsn, record FROM tasks ORDER BY id").fetchall()


def marking_task(mark: Path) -> dict[str, object]:
    """Return a task that appends a line to `mark` on each run."""
    return {"type": "command", "shell": f"echo run >> {mark}"}


def test_single_scheduler_resumes_from_backup(fresh: Cluster, tmp_path: Path) -> None:
    settings = {"TASKD_NETWORK_MDNS": "false", "TASKD_SCHEDULER_EMPTY_WAIT_S": "1"}
    node = fresh.add("node", "scheduler,worker", env=settings).start()
    finished = node.submit(marking_task(tmp_path / "ended"))
    node.wait(finished)
    waiting = node.submit({**marking_task(tmp_path / "waiting"), "delay": 3})
    file = tmp_path / "backup.tar"
    backup = taskd("backup", str(file), "--json", socket=node.socket)
    assert backup.returncode == 0, backup.stderr
    assert json.loads(backup.stdout)["node_name"] == "node"
    assert file.stat().st_mode & 0o777 == 0o600
    assert taskd("backup", str(file), socket=node.socket).returncode == 1, "must not overwrite an existing backup"
    refused = taskd("restore", str(file), "--state-dir", str(node.home), "--key-file", str(node.key), "--force")
    assert refused.returncode == 1
    assert "another daemon" in refused.stderr

    epoch = node.ok("GET", "/v1/cluster")["term"]
    later = node.submit(marking_task(tmp_path / "later"))
    node.wait(later)
    node.kill()
    restore(node, file, "--force")
    node.start()
    view = node.ok("GET", "/v1/cluster")
    assert view["term"] > epoch
    assert node.request("GET", f"/v1/tasks/{later[0]}")[0] == 404, "tasks newer than the backup are gone"
    assert node.wait([*finished, *waiting])[waiting[0]]["state"] == "succeeded"
    assert (tmp_path / "ended").read_text() == "run\n", "finished tasks must not run again"


def test_running_task_missing_from_backup_is_reported_until_it_exits(fresh: Cluster, tmp_path: Path) -> None:
    settings = {"TASKD_NETWORK_MDNS": "false", "TASKD_SCHEDULER_EMPTY_WAIT_S": "1"}
    address = f"127.0.0.1:{free_port()}"
    head = fresh.add("head", "scheduler", "--listen", address, env=settings).start()
    fresh.add("hand", "worker", "--join", address, env=settings).start()
    fresh.wait_for_workers(1)
    file, release = tmp_path / "backup.tar", tmp_path / "release"
    assert taskd("backup", str(file), socket=head.socket).returncode == 0
    (later,) = head.submit({"shell": f"until [ -e {release} ]; do sleep 0.05; done"})
    eventually(lambda: head.ok("GET", f"/v1/tasks/{later}")["state"] == "running")
    head.kill()
    restore(head, file, "--force")
    head.start()

    def problems() -> list[tuple[str, str]]:
        return [(problem["kind"], problem["node"]) for problem in head.ok("GET", "/v1/cluster")["problems"]]

    eventually(lambda: problems() == [("unknown_tasks", "hand")], 60)
    release.touch()
    eventually(lambda: not problems(), 60)


def test_scheduler_restored_from_old_backup_rejoins_cluster_without_rerunning_tasks(tmp_path: Path) -> None:
    with replicas(tmp_path / "cluster", 2, 1) as cluster:
        first, second = cluster.schedulers
        before = first.submit(*(marking_task(tmp_path / f"before{number}") for number in range(5)))
        delayed = first.submit({**marking_task(tmp_path / "held"), "delay": 1})
        file = tmp_path / "backup.tar"
        with Load(cluster.history, second, pause_s=0) as load:
            load.wait_for(20)
            assert taskd("backup", str(file), socket=first.socket).returncode == 0
            load.wait_for(20)
        after = first.submit(*(marking_task(tmp_path / f"after{number}") for number in range(5)))
        first.wait([*before, *delayed, *after])

        first.kill()
        cluster.wait_leader(2, second)
        late = second.submit(*(marking_task(tmp_path / f"late{number}") for number in range(5)))
        restore(first, file, "--force")
        first.start()
        cluster.wait_leader(1)
        cluster.wait_in_sync(2)
        results = first.wait([*before, *delayed, *after, *late])
        assert {result["state"] for result in results.values()} == {"succeeded"}
        marks = [path for path in tmp_path.iterdir() if path.name.startswith(("before", "held", "after", "late"))]
        assert len(marks) == 16
        assert {path.read_text() for path in marks} == {"run\n"}, "nothing ran twice"
        first.wait([one for submission in cluster.history.submissions for one in [submission.id] if one])
        eventually(lambda: rows_of(first) == rows_of(second))


def test_scheduler_restored_with_duplicate_node_id_exits_while_original_is_running(
    fresh: Cluster, tmp_path: Path
) -> None:
    settings = {"TASKD_NETWORK_MDNS": "false"}
    node = fresh.add("node", "scheduler", env=settings).start()
    file = tmp_path / "backup.tar"
    assert taskd("backup", str(file), socket=node.socket).returncode == 0
    listening = next(line for line in node.log.read_text().splitlines() if "listening" in line).split("address=")[1]
    clone = fresh.add("copy", "scheduler", "--join", listening.split()[0], env=settings)
    without_key = taskd("restore", str(file), "--state-dir", str(clone.home), "--key-file", str(tmp_path / "lost"))
    assert (without_key.returncode, "taskd key import" in without_key.stderr) == (1, True)
    assert not (clone.home / "scheduler").exists()
    restore(clone, file)
    clone.start(wait=False)
    assert clone.wait_exit() == 1
    assert "node ID" in clone.log.read_text()
    assert node.is_ready()

    restore(clone, file, "--force", "--new-node")
    clone.start()
    eventually(lambda: any(view["replication"] == "in_sync" for view in node.ok("GET", "/v1/cluster")["replicas"]))


def test_backup_of_worker_fails(shared: Cluster, tmp_path: Path) -> None:
    worker = shared.daemons[1]
    done = taskd("backup", str(tmp_path / "b"), socket=worker.socket)
    assert done.returncode == 1
    assert "is a worker and has nothing to back up" in done.stderr
    assert not list(tmp_path.iterdir())


def test_backup_finds_scheduler_when_worker_has_default_socket(shared: Cluster, tmp_path: Path) -> None:
    (tmp_path / "taskd.sock").symlink_to(shared.daemons[1].socket)
    (tmp_path / "taskd-scheduler.sock").symlink_to(shared.head.socket)
    done = taskd("backup", str(tmp_path / "b"), socket=tmp_path / "taskd.sock")
    assert done.returncode == 0, done.stderr
