"""Tests kill -9 under load: every acknowledged task finishes, with exactly one recorded success."""

import os
from pathlib import Path

from tests.support.cluster import HANDLERS, Cluster, Daemon, eventually

TASKS = 2000


def submit_marks(node: Daemon, marks: Path, count: int) -> list[str]:
    """Submit commands that each record their runs in a separate file."""
    marks.mkdir()
    tasks = [{"shell": f"echo $TASKD_FENCE >> {marks}/{number}"} for number in range(count)]
    return node.submit(*tasks)


def runs(marks: Path) -> list[int]:
    return [len(mark.read_text().splitlines()) for mark in marks.iterdir()]


def check_record(head: Daemon, ids: list[str]) -> None:
    """Assert that every task succeeded and that a sample of them each have exactly one successful attempt."""
    results = head.wait(ids, 100)
    assert set(results) == set(ids)
    assert {result["state"] for result in results.values()} == {"succeeded"}
    for task in ids[:: max(1, len(ids) // 50)]:
        attempts = head.ok("GET", f"/v1/tasks/{task}")["attempts"]
        assert [attempt["outcome"] for attempt in attempts].count("ok") == 1


def test_scheduler_kill_loses_and_reruns_no_tasks(fresh: Cluster, tmp_path: Path) -> None:
    fresh.start(2, env={"TASKD_WORKER_SLOTS": "2"})
    head = fresh.head
    release = tmp_path / "release"
    long = head.submit(*[{"shell": f"echo $$ >> {tmp_path}/long; until [ -e {release} ]; do sleep 0.05; done"}] * 2)
    eventually(lambda: (tmp_path / "long").exists() and len((tmp_path / "long").read_text().split()) == 2)
    ids = submit_marks(head, tmp_path / "marks", TASKS)
    eventually(lambda: len(os.listdir(tmp_path / "marks")) > TASKS // 4)
    head.kill()
    head.start()
    check_record(head, ids)
    release.touch()
    check_record(head, long)
    pids = (tmp_path / "long").read_text().split()
    assert len(pids) == 2, "commands running across the restart must not be restarted"
    assert len(runs(tmp_path / "marks")) == TASKS
    assert max(runs(tmp_path / "marks")) == 1, "workers must keep their tasks, so none runs twice"


def test_tasks_of_killed_worker_are_reassigned(fresh: Cluster, tmp_path: Path) -> None:
    fresh.start(2, env={"TASKD_WORKER_SLOTS": "2"})
    head, victim = fresh.head, fresh.daemons[1]
    ids = submit_marks(head, tmp_path / "marks", TASKS)
    eventually(lambda: len(os.listdir(tmp_path / "marks")) > TASKS // 4)
    victim.kill()
    check_record(head, ids)
    victim.start()
    fresh.wait_for_workers(2)
    assert min(runs(tmp_path / "marks")) >= 1


def test_handler_tasks_survive_worker_and_scheduler_kills(fresh: Cluster) -> None:
    fresh.start(2, env=HANDLERS)
    head = fresh.head
    ids = head.submit(*[{"type": "add", "params": {"left": number}} for number in range(TASKS * 5)])
    fresh.daemons[1].kill()
    head.kill()
    head.start()
    results = head.wait(ids, 100)
    assert [results[task]["result"] for task in ids] == [number + 1 for number in range(TASKS * 5)]


def test_scheduler_restarts_with_1500_distinct_resource_requests_queued(fresh: Cluster) -> None:
    """Each task requests a different resource quantity, so each heads its own queue. After the restart, all are only on
    disk.
    """
    head = fresh.start(0).head
    ids = head.submit(*[{"argv": ["true"], "resources": {"disk": number}} for number in range(1, 1501)])
    head.kill()
    head.start()
    head.ok("POST", "/v1/tasks/cancel", {"ids": ids})
    assert {result["state"] for result in head.wait(ids).values()} == {"cancelled"}


def test_scheduler_persists_worker_addresses_on_stop(fresh: Cluster) -> None:
    fresh.start(1)
    fresh.wait_for_workers(1)
    fresh.head.stop()
    (saved,) = fresh.directory.rglob("addresses.json")
    assert saved.parent.name == "scheduler"
    assert "127.0.0.1" in saved.read_text()
    fresh.head.start()
    fresh.wait_for_workers(1)
