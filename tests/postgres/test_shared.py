"""Schedulers with one PostgreSQL database: real daemons and a real server."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.cli.main import run as run_taskd
from taskd.daemon.admin.migrate import check
from taskd.errors import StoreError
from tests.integration.cluster import Daemon, cluster, eventually
from tests.integration.replicas import Replicas, replicas
from tests.integration.test_usage_report import WORKER, check_sums_across_a_change_of_leaders
from tests.integration.test_wrong_clock import check_deletion_with_a_wrong_clock
from tests.postgres.server import ADMIN, Server, programs


@pytest.fixture
def durable() -> Iterator[Server]:
    if programs() is None:
        pytest.skip("there is no PostgreSQL server here: apt install postgresql")
    server = Server(is_durable=True)
    try:
        yield server
    finally:
        server.close()


@pytest.fixture
def shared(durable: Server, tmp_path: Path) -> Iterator[Replicas]:
    with replicas(tmp_path, 2, 1, env={"TASKD_STORE_URL": durable.url(ADMIN)}) as made:
        yield made


def test_tasks_go_on_when_the_leader_dies_and_the_database_restarts(shared: Replicas, durable: Server) -> None:
    first, second = shared.schedulers
    ids = first.submit(*({"type": "add", "params": {"left": number, "right": 1}} for number in range(100)))
    assert {it["state"] for it in second.wait(ids).values()} == {"succeeded"}
    first.kill()
    shared.wait_leader(2)
    ids += second.submit(*({"type": "add", "params": {"left": number, "right": 1}} for number in range(100)))
    durable.stop()
    durable.start()
    assert {it["state"] for it in second.wait(ids).values()} == {"succeeded"}
    first.start()
    shared.wait_until_whole()
    assert {it["state"] for it in first.wait(ids).values()} == {"succeeded"}
    assert durable.psql("SELECT count(*), count(DISTINCT id) FROM taskd.tasks") == "200|200"


def test_schedulers_that_share_one_database_are_one_disk(shared: Replicas, capfd: pytest.CaptureFixture[str]) -> None:
    socket = ["--socket", str(shared.schedulers[0].socket)]
    assert run_taskd(["submit", *socket, "--", "true"]) == 0
    assert "standby" not in capfd.readouterr().err
    run_taskd(["status", *socket])
    assert " 1 disk " in capfd.readouterr().out


def test_the_leader_rewrites_commits_that_a_promoted_copy_lacks(durable: Server, tmp_path: Path) -> None:
    copy = Server(is_durable=True, copy_of=durable)
    hosts = f"postgresql://{ADMIN}@/shop?host={durable.directory},{copy.directory}"
    try:
        with replicas(tmp_path, 1, 1, env={"TASKD_STORE_URL": hosts}) as made:
            (leader,) = made.schedulers
            eventually(lambda: copy.psql("SELECT count(*) FROM taskd.nodes") == "2")
            copy.psql("SELECT pg_wal_replay_pause()")
            durable.psql("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")  # What follows reaches no copy.
            copy.psql("ALTER SYSTEM SET primary_conninfo = ''; SELECT pg_reload_conf(); SELECT pg_wal_replay_resume()")
            eventually(lambda: durable.psql("SELECT count(*) FROM pg_stat_replication") == "0")
            ids = leader.submit(*({"type": "add", "params": {"left": it, "right": 1}} for it in range(50)))
            leader.wait(ids)
            assert copy.psql("SELECT count(*) FROM taskd.tasks") == "0"
            durable.stop()
            copy.psql("SELECT pg_promote()")
            ids += eventually(lambda: submit_one(leader))
            assert {it["state"] for it in leader.wait(ids).values()} == {"succeeded"}
            assert copy.psql("SELECT count(*) FROM taskd.tasks") == "51"
    finally:
        copy.close()


def test_tasks_do_not_move_back_while_schedulers_use_them(shared: Replicas, durable: Server, tmp_path: Path) -> None:
    leader = shared.schedulers[0]
    assert leader.ok("GET", "/v1/cluster")["health"] == "ok"
    assert "in PostgreSQL, on one server" in run_cli("cluster", "status", "--socket", str(leader.socket)).stdout
    done = run_cli("store", "move", "--back", durable.url(ADMIN), "--state-dir", str(tmp_path / "other"))
    assert (done.returncode, done.stdout) == (1, "")
    assert "systemctl stop" in done.stderr


def test_a_scheduler_that_waits_for_a_database_can_be_stopped(durable: Server, tmp_path: Path) -> None:
    asyncio.run(check(durable.url(ADMIN)))  # This creates the tables.
    durable.psql("ALTER DATABASE shop SET default_transaction_read_only = on")
    with cluster(tmp_path) as made:
        made.head.stop()
        made.head.start(wait=False, env={"TASKD_STORE_URL": durable.url(ADMIN)})
        eventually(lambda: "waiting for the database" in made.head.log.read_text())
        assert made.head.stop() == 0


def test_a_database_that_cannot_hold_every_text_is_refused(durable: Server) -> None:
    durable.psql("CREATE DATABASE latin ENCODING LATIN1 LOCALE 'C' TEMPLATE template0")
    with pytest.raises(StoreError, match="--encoding UTF8"):
        asyncio.run(check(durable.url(ADMIN, "latin")))


def run_cli(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", "taskd", *arguments], capture_output=True, text=True, check=False)


def submit_one(leader: Daemon) -> list[str]:
    """The id of a new task; none while the database is away."""
    status, answer = leader.ask("POST", "/v1/tasks", {"type": "add", "params": {"left": 1, "right": 1}})
    return answer["ids"] if status == 200 else []


def test_usage_agrees_with_the_tasks_after_a_change_of_leaders(durable: Server, tmp_path: Path) -> None:
    with replicas(tmp_path, 2, 1, env={"TASKD_STORE_URL": durable.url(ADMIN), **WORKER}) as lab:
        check_sums_across_a_change_of_leaders(lab, tmp_path)


def test_a_leader_with_a_wrong_clock_deletes_nothing_early(durable: Server, tmp_path: Path) -> None:
    check_deletion_with_a_wrong_clock(tmp_path, {"TASKD_STORE_URL": durable.url(ADMIN)})
