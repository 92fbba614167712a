"""Tests that a node that lost its state is not mistaken for a new node."""

import contextlib
from pathlib import Path

import apsw
import pytest

from tests.support.backups import restore, taskd
from tests.support.cluster import Cluster, Daemon, eventually, free_port
from tests.support.problems import assert_clears, assert_shown, problems_of
from tests.support.replicas import store_of, wipe

QUICK = {"TASKD_NETWORK_MDNS": "false", "TASKD_SCHEDULER_EMPTY_WAIT_S": "0"}
LATER = {"type": "noop", "delay": 3600}
LOST = "has lost its tasks and schedules"


def lose_database(daemon: Daemon) -> None:
    assert daemon.stop() == 0
    for path in store_of(daemon).parent.glob("taskd.db*"):
        path.unlink()


def test_emptied_database_is_reported_as_data_loss_across_restarts_until_acknowledged(fresh: Cluster) -> None:
    head = fresh.add("head", "scheduler", env=QUICK).start()
    head.submit(LATER)
    head.stop()
    assert LOST not in head.log.read_text()
    store_of(head).write_bytes(b"")
    head.start()
    assert LOST in head.log.read_text()
    head.submit(LATER)
    head.stop()
    head.start()
    (problem,) = problems_of(head, "lost_state")
    status, body = head.request("GET", "/v1/backup")
    assert (status, "could replace a good one" in body["error"]["message"]) == (409, True)
    Path(problem["advice"].rpartition(" rm ")[2]).unlink()
    assert_clears(head, "lost_state")


def test_worker_logs_missing_journal(fresh: Cluster) -> None:
    node = fresh.add("node", "scheduler,worker", env=QUICK).start()
    node.stop()
    assert "journal" not in node.log.read_text()
    (node.home / "worker/journal").unlink()
    node.start()
    assert "the journal is missing or empty" in node.log.read_text()
    assert problems_of(node, "lost_state") == []


def test_restoring_backup_or_wiping_state_directory_clears_data_loss_warning(fresh: Cluster, tmp_path: Path) -> None:
    head = fresh.add("head", "scheduler", env=QUICK).start()
    assert taskd("backup", str(tmp_path / "backup.tar"), socket=head.socket).returncode == 0
    lose_database(head)
    head.start()
    assert_shown(head, "lost_state", LOST)
    head.stop()
    wipe(head)
    assert problems_of(head.start(), "lost_state") == []
    lose_database(head)
    assert problems_of(head.start(), "lost_state")
    head.stop()
    restore(head, tmp_path / "backup.tar", "--force")  # The backup predates this directory's history.
    assert problems_of(head.start(), "lost_state") == []


def test_data_loss_warning_clears_only_after_sync_with_scheduler_that_has_the_tasks(fresh: Cluster) -> None:
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    first, second = (
        fresh.add(name, "scheduler", "--listen", listen_address, "--join", other, env=QUICK).start()
        for name, listen_address, other in (("first", *addresses), ("second", *reversed(addresses)))
    )

    def wait_until_in_sync() -> None:
        eventually(lambda: first.ok("POST", "/v1/tasks", [LATER])["durability"] != "local")

    wait_until_in_sync()
    (task,) = first.submit(LATER)
    lose_database(second)
    second.start()
    eventually(lambda: "the database has its tasks again" in second.log.read_text())
    assert_clears(first, "lost_state")

    second.stop()
    lose_database(first)
    assert problems_of(first.start(), "lost_state")
    second.start()
    assert_clears(first, "lost_state")
    first.ok("GET", f"/v1/tasks/{task}")

    for daemon in (second, first):
        lose_database(daemon)
    first.start()
    second.start()
    wait_until_in_sync()
    eventually(lambda: {problem["node"] for problem in problems_of(first, "lost_state")} == {"first", "second"})


@pytest.mark.parametrize("path", ["/v1/backup", "/v1/usage"])
def test_reading_corrupt_database_page_reports_corruption_in_cluster_status(fresh: Cluster, path: str) -> None:
    head = fresh.add("head", "scheduler", env=QUICK).start()
    head.ok("POST", "/v1/tasks/cancel", {"ids": head.submit(*[LATER] * 300)})
    head.stop()
    with contextlib.closing(apsw.Connection(str(store_of(head)))) as database:
        pages = database.execute("SELECT pageno FROM dbstat WHERE name = 'tasks' AND pagetype = 'leaf'").get
        page_bytes = database.pragma("page_size")
    with store_of(head).open("r+b") as file:
        file.seek((pages[len(pages) // 2] - 1) * page_bytes)
        file.write(bytes(page_bytes))
    head.start()
    assert head.request("GET", path)[0] >= 500
    assert_shown(head, "database", "is corrupt")
