"""`taskd store check`, `move` and `move --back`, run through the CLI."""

from __future__ import annotations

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
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def tasks_of(made: Cluster) -> list[dict[str, object]]:
    return [json.loads(line) for line in taskd("list", "--json", "--socket", str(made.head.socket)).splitlines()]


def test_tasks_move_into_a_database_and_back_while_a_command_runs(durable: Server, tmp_path: Path) -> None:
    url = durable.url(ADMIN)
    assert "PostgreSQL" in taskd("store", "check", url)
    assert json.loads(taskd("store", "check", url, "--json"))["round_trip_ms"] > 0
    durable.psql("DROP SCHEMA taskd CASCADE")
    release = tmp_path / "release"
    with cluster(tmp_path / "taskd", env={"TASKD_WORKER_SLOTS": "1"}) as made:
        ended = made.head.submit({"type": "command", "argv": ["true"]})
        made.head.wait(ended)
        runs = made.head.submit({"type": "command", "shell": f"until [ -e {release} ]; do sleep 0.05; done"})
        waits = made.head.submit({"type": "command", "argv": ["true"], "after": runs})
        before = tasks_of(made)
        state = ("--state-dir", str(made.head.home))
        made.head.stop()
        assert "moved 3 tasks" in taskd("store", "move", url, *state)
        assert "already" in taskd("store", "move", url, *state)
        refused = made.head.start(wait=False)
        assert refused.wait_exit() != 0
        assert "taskd store move URL --back" in made.head.log.read_text()
        made.head.start(env={"TASKD_STORE_URL": url})
        assert [task["id"] for task in tasks_of(made)] == [task["id"] for task in before]
        release.touch()
        assert {it["state"] for it in made.head.wait(runs + waits).values()} == {"succeeded"}
        shared = tasks_of(made)
        made.head.stop()
        with pytest.raises(StoreError, match="nowhere"):
            move_back(made.head.home, durable.url(ADMIN, "nowhere"))
        assert store_of(made.head).exists()
        assert "moved 3 tasks back" in taskd("store", "move", url, "--back", *state)
        joined_later = ("--state-dir", str(tmp_path / "later"))
        assert "another scheduler has the tasks" in taskd("store", "move", url, "--back", *joined_later)
        made.head.start()
        assert tasks_of(made) == shared
        assert LOST_MESSAGE not in made.head.log.read_text()


def test_a_database_without_the_tasks_of_a_scheduler_is_a_problem(durable: Server, tmp_path: Path) -> None:
    shared = {"TASKD_STORE_URL": durable.url(ADMIN)}
    with cluster(tmp_path, 0) as made:
        head = made.head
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


def test_tasks_are_copied_while_the_scheduler_runs(durable: Server, tmp_path: Path) -> None:
    url = durable.url(ADMIN)
    with cluster(tmp_path / "taskd") as made:
        state = ("--state-dir", str(made.head.home))
        made.head.ok("PUT", "/v1/queues/later", {"paused": True})
        changes, _, goes = made.head.submit(*[{"type": "command", "argv": ["true"], "queue": "later"}] * 3)
        assert "copied 3 tasks. Now stop all schedulers" in taskd("store", "move", url, *state)
        made.head.ok("POST", f"/v1/tasks/{changes}/cancel")
        made.head.wait(made.head.submit({"type": "command", "argv": ["true"]}))
        before = [task for task in tasks_of(made) if task["id"] != goes]
        made.head.stop()
        # Simulate retention deleting an old task.
        with contextlib.closing(apsw.Connection(str(store_of(made.head)))) as database:
            database.execute("DELETE FROM tasks WHERE id = ?", (UUID(goes).bytes,))
        refused = made.head.start(wait=False, env={"TASKD_STORE_URL": url})
        assert refused.wait_exit() != 0
        assert "copied here, but not moved" in made.head.log.read_text()
        assert "moved 3 tasks" in taskd("store", "move", url, *state)
        made.head.start(env={"TASKD_STORE_URL": url})
        assert tasks_of(made) == before


def test_schedulers_move_in_any_order(durable: Server, tmp_path: Path) -> None:
    url = durable.url(ADMIN)
    with replicas(tmp_path, 2, 1) as made:
        first, second = made.schedulers
        ids = first.submit({"type": "add", "params": {"left": 1, "right": 1}})
        first.wait(ids)
        made.wait_in_sync(2)
        first.stop()
        made.wait_leader(2)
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
        made.wait_in_sync(2)
        assert LOST_MESSAGE not in first.log.read_text() + second.log.read_text()


def test_a_database_belongs_to_one_cluster_until_that_is_renamed(durable: Server, tmp_path: Path) -> None:
    url = durable.url(ADMIN)
    with cluster(tmp_path, 0) as made:
        (task,) = made.head.submit({"argv": ["true"]})
        made.head.stop()
        move(made.head.home, url)
        lab = made.add("lab", "scheduler", "--cluster", "lab", env={"TASKD_STORE_URL": url})
        assert lab.start(wait=False).wait_exit() == 2
        assert "the shared database belongs to the cluster 'default', not to 'lab'" in lab.log.read_text()
        assert recorded_cluster(lab.home / "scheduler") is None, "the name may have been a typo"

        durable.psql(lab.log.read_text().splitlines()[-1])
        assert lab.start().ok("GET", f"/v1/tasks/{task}")["id"] == task
        lab.stop()
        for direction in (move, move_back):
            with pytest.raises(ClusterMismatchError):
                direction(made.head.home, url)
        assert move_back(tmp_path / "new", url) == 1
        assert recorded_cluster(tmp_path / "new/scheduler") == "lab"
