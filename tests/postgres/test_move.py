"""`taskd store check`, `move` and `move --back`, run through the CLI."""

import contextlib
import json
import subprocess
import sys
from pathlib import Path
from uuid import UUID

import apsw
import pytest

from taskd.daemon.admin.migrate import move, move_back
from taskd.daemon.lost_state import LOST_MESSAGE
from taskd.errors import StoreError
from taskd.store.cluster_name import ClusterMismatchError, recorded_cluster
from tests.support.cluster import Cluster, cluster
from tests.support.postgres_server import ADMIN, Server
from tests.support.problems import problems_of
from tests.support.replicas import replicas, store_of


def taskd(*arguments: str) -> str:
    """Run taskd, assert that it succeeds, and return its stdout."""
    command = [sys.executable, "-m", "taskd", *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout


def list_tasks(deployment: Cluster) -> list[dict[str, object]]:
    return [json.loads(line) for line in taskd("list", "--json", "--socket", str(deployment.head.socket)).splitlines()]


def test_tasks_move_to_database_and_back_with_a_task_running(durable: Server, tmp_path: Path) -> None:
    url = durable.url(ADMIN)
    assert "PostgreSQL" in taskd("store", "check", url)
    assert json.loads(taskd("store", "check", url, "--json"))["round_trip_ms"] > 0
    durable.psql("DROP SCHEMA taskd CASCADE")
    release = tmp_path / "release"
    with cluster(tmp_path / "taskd", env={"TASKD_WORKER_SLOTS": "1"}) as deployment:
        finished_ids = deployment.head.submit({"type": "command", "argv": ["true"]})
        deployment.head.wait(finished_ids)
        running_ids = deployment.head.submit(
            {"type": "command", "shell": f"until [ -e {release} ]; do sleep 0.05; done"}
        )
        waiting_ids = deployment.head.submit({"type": "command", "argv": ["true"], "after": running_ids})
        before = list_tasks(deployment)
        state = ("--state-dir", str(deployment.head.home))
        deployment.head.stop()
        assert "moved 3 tasks" in taskd("store", "move", url, *state)
        assert "already" in taskd("store", "move", url, *state)
        failing_daemon = deployment.head.start(wait=False)
        assert failing_daemon.wait_exit() != 0
        assert "taskd store move URL --back" in deployment.head.log.read_text()
        deployment.head.start(env={"TASKD_STORE_URL": url})
        assert [task["id"] for task in list_tasks(deployment)] == [task["id"] for task in before]
        release.touch()
        assert {it["state"] for it in deployment.head.wait(running_ids + waiting_ids).values()} == {"succeeded"}
        shared = list_tasks(deployment)
        deployment.head.stop()
        with pytest.raises(StoreError, match="nowhere"):
            move_back(deployment.head.home, durable.url(ADMIN, "nowhere"))
        assert store_of(deployment.head).exists()
        assert "moved 3 tasks back" in taskd("store", "move", url, "--back", *state)
        joined_later = ("--state-dir", str(tmp_path / "later"))
        assert "another scheduler has the tasks" in taskd("store", "move", url, "--back", *joined_later)
        deployment.head.start()
        assert list_tasks(deployment) == shared
        assert LOST_MESSAGE not in deployment.head.log.read_text()


def test_scheduler_reports_lost_state_if_its_tasks_are_missing_from_shared_database(
    durable: Server, tmp_path: Path
) -> None:
    shared = {"TASKD_STORE_URL": durable.url(ADMIN)}
    with cluster(tmp_path, 0) as deployment:
        head = deployment.head
        head.stop()
        assert problems_of(head.start(env=shared), "lost_state"), "its tasks were not moved"
        head.stop()
        durable.psql("DROP SCHEMA taskd CASCADE")
        taskd("store", "move", durable.url(ADMIN), "--state-dir", str(head.home))
        for _ in range(2):
            assert not problems_of(head.start(env=shared), "lost_state")
            head.stop()
        durable.psql("DROP SCHEMA taskd CASCADE")
        for _ in range(2):
            assert problems_of(head.start(env=shared), "lost_state")
            head.stop()


def test_store_move_copies_tasks_while_scheduler_runs_and_completes_after_it_stops(
    durable: Server, tmp_path: Path
) -> None:
    url = durable.url(ADMIN)
    with cluster(tmp_path / "taskd") as deployment:
        state = ("--state-dir", str(deployment.head.home))
        deployment.head.ok("PUT", "/v1/queues/later", {"paused": True})
        cancelled_id, _, deleted_id = deployment.head.submit(
            *[{"type": "command", "argv": ["true"], "queue": "later"}] * 3
        )
        assert "copied 3 tasks. Now stop all schedulers" in taskd("store", "move", url, *state)
        deployment.head.ok("POST", f"/v1/tasks/{cancelled_id}/cancel")
        deployment.head.wait(deployment.head.submit({"type": "command", "argv": ["true"]}))
        before = [task for task in list_tasks(deployment) if task["id"] != deleted_id]
        deployment.head.stop()
        # Simulate retention deleting an old task.
        with contextlib.closing(apsw.Connection(str(store_of(deployment.head)))) as database:
            database.execute("DELETE FROM tasks WHERE id = ?", (UUID(deleted_id).bytes,))
        failing_daemon = deployment.head.start(wait=False, env={"TASKD_STORE_URL": url})
        assert failing_daemon.wait_exit() != 0
        assert "copied here, but not moved" in deployment.head.log.read_text()
        assert "moved 3 tasks" in taskd("store", "move", url, *state)
        deployment.head.start(env={"TASKD_STORE_URL": url})
        assert list_tasks(deployment) == before


def test_schedulers_can_migrate_to_shared_database_in_any_order(durable: Server, tmp_path: Path) -> None:
    url = durable.url(ADMIN)
    with replicas(tmp_path, 2, 1) as deployment:
        first, second = deployment.schedulers
        ids = first.submit({"type": "add", "params": {"left": 1, "right": 1}})
        first.wait(ids)
        deployment.wait_in_sync(2)
        first.stop()
        deployment.wait_leader(2)
        ids += second.submit({"type": "add", "params": {"left": 1, "right": 1}})
        second.wait(ids)
        second.stop()
        assert "moved 1 task." in taskd("store", "move", url, "--state-dir", str(first.home))
        assert "moved 2 tasks" in taskd("store", "move", url, "--state-dir", str(second.home))
        assert "already" in taskd("store", "move", url, "--state-dir", str(first.home))
        first.start(env={"TASKD_STORE_URL": url})
        assert first.wait(ids).keys() == set(ids)
        first.stop()
        assert "moved 2 tasks back" in taskd("store", "move", url, "--back", "--state-dir", str(first.home))
        assert "start that one first" in taskd("store", "move", url, "--back", "--state-dir", str(second.home))
        first.start()
        second.start()
        deployment.wait_in_sync(2)
        assert LOST_MESSAGE not in first.log.read_text() + second.log.read_text()


def test_database_is_bound_to_one_cluster_name_until_renamed(durable: Server, tmp_path: Path) -> None:
    url = durable.url(ADMIN)
    with cluster(tmp_path, 0) as deployment:
        (task,) = deployment.head.submit({"argv": ["true"]})
        deployment.head.stop()
        move(deployment.head.home, url)
        lab = deployment.add("lab", "scheduler", "--cluster", "lab", env={"TASKD_STORE_URL": url})
        assert lab.start(wait=False).wait_exit() == 2
        assert "the shared database belongs to the cluster 'default', not to 'lab'" in lab.log.read_text()
        assert recorded_cluster(lab.home / "scheduler") is None, "the name may have been a typo"

        durable.psql(lab.log.read_text().splitlines()[-1])
        assert lab.start().ok("GET", f"/v1/tasks/{task}")["id"] == task
        lab.stop()
        for direction in (move, move_back):
            with pytest.raises(ClusterMismatchError):
                direction(deployment.head.home, url)
        assert move_back(tmp_path / "new", url) == 1
        assert recorded_cluster(tmp_path / "new/scheduler") == "lab"
