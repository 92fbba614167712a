"""Schedulers that share a PostgreSQL database, with real daemons and a real server."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from taskd.cli.main import run as run_taskd
from taskd.daemon.admin.migrate import check
from taskd.errors import StoreError
from taskd.store.base import StoreUnavailable
from taskd.store.postgres import connection_watch
from taskd.store.postgres.store import PostgresStore
from tests.support.cluster import Daemon, cluster, eventually
from tests.support.postgres_server import ADMIN, Server
from tests.support.problems import assert_healthy, problems_of
from tests.support.replicas import Replicas, replicas
from tests.support.usage_story import WORKER, check_sums_across_a_change_of_leaders
from tests.support.wrong_clock import check_deletion_with_a_wrong_clock

FAILOVER_S = 30.0  # Guaranteed by docs/how-to/shared-database.md.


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
    run_taskd(["status", "--json", *socket])
    assert '"disks": 1,' in capfd.readouterr().out


def test_the_leader_rewrites_commits_that_a_promoted_copy_lacks(durable: Server, tmp_path: Path) -> None:
    copy = Server(is_durable=True, copy_of=durable)
    hosts = f"postgresql://{ADMIN}@/shop?host={durable.directory},{copy.directory}"
    try:
        with replicas(tmp_path, 1, 1, env={"TASKD_STORE_URL": hosts}) as made:
            (leader,) = made.schedulers
            eventually(lambda: copy.psql("SELECT count(*) FROM taskd.metadata WHERE kind = 'node'") == "2")
            copy.psql("SELECT pg_wal_replay_pause()")
            # Later commits are not replicated.
            durable.psql("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")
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


@pytest.fixture
def synchronous_copy(durable: Server) -> Iterator[Server]:
    copy = Server(is_durable=True, copy_of=durable)
    try:
        durable.psql("ALTER SYSTEM SET synchronous_standby_names = '*'; SELECT pg_reload_conf()")
        eventually(lambda: durable.psql("SELECT sync_state FROM pg_stat_replication") == "sync")
        yield copy
    finally:
        copy.close()


def test_tasks_are_accepted_again_after_a_failover_from_a_frozen_primary(
    durable: Server, synchronous_copy: Server, tmp_path: Path
) -> None:
    hosts = f"postgresql://{ADMIN}@/shop?host={durable.directory},{synchronous_copy.directory}"
    with replicas(tmp_path, 2, 1, env={"TASKD_STORE_URL": hosts}) as made:
        leader, standby = made.schedulers
        ids = leader.submit(*({"type": "add", "params": {"left": it, "right": 1}} for it in range(50)))
        with durable.frozen():
            frozen_at = time.monotonic()
            synchronous_copy.psql("SELECT pg_promote()")
            ids += eventually(lambda: submit_one(leader), FAILOVER_S)
            print(f"accepted again {time.monotonic() - frozen_at:.1f} s after the primary froze")
            assert {it["state"] for it in leader.wait(ids).values()} == {"succeeded"}
            assert synchronous_copy.psql("SELECT count(*) FROM taskd.tasks") == "51"
            assert_healthy(leader)
            leader.kill()
            made.wait_leader(2)  # The standby has found the new primary too.
            standby.wait(eventually(lambda: submit_one(standby)))


def test_a_frozen_database_is_a_problem_of_each_scheduler_also_without_tasks(shared: Replicas, durable: Server) -> None:
    leader = shared.schedulers[0]
    with durable.frozen():
        eventually(lambda: {it["node"] for it in problems_of(leader, "database")} >= {"scheduler1", "scheduler2"})
    assert_healthy(leader)


async def test_only_a_commit_for_which_the_server_does_not_work_is_given_up(
    durable: Server, synchronous_copy: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_watch, "CHECK_S", 0.1)
    monkeypatch.setattr(connection_watch, "PROBE_AFTER_S", 0.2)
    sessions = "SELECT sessions FROM pg_stat_database WHERE datname = 'postgres'"
    with closing(PostgresStore(durable.url(ADMIN, "postgres"), bytes(16))) as store:
        await store.open()
        watching = asyncio.create_task(store.watch_for_hangs())

        async def write(table: str) -> None:
            async with store.writing() as connection:
                await connection.execute(f"CREATE TABLE {table} ()")

        with synchronous_copy.frozen():
            waiting = asyncio.create_task(write("waits_for_the_copy"))
            asked_often = int(durable.psql(sessions)) + 5
            await asyncio.to_thread(eventually, lambda: waiting.done() or int(durable.psql(sessions)) >= asked_often)
            assert not waiting.done()
        await waiting

        async with store.writing() as connection:
            server_pid = connection.get_server_pid()
        os.kill(server_pid, signal.SIGSTOP)
        try:
            with pytest.raises(StoreUnavailable):
                await write("again")
            await write("again")
        finally:
            os.kill(server_pid, signal.SIGCONT)
        watching.cancel()
        await asyncio.wait([watching])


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
    """Submit a task and return its ID in a list, or an empty list while the database is unavailable."""
    status, answer = leader.ask("POST", "/v1/tasks", {"type": "add", "params": {"left": 1, "right": 1}})
    return answer["ids"] if status == 200 else []


def test_usage_agrees_with_the_tasks_after_a_change_of_leaders(durable: Server, tmp_path: Path) -> None:
    with replicas(tmp_path, 2, 1, env={"TASKD_STORE_URL": durable.url(ADMIN), **WORKER}) as lab:
        check_sums_across_a_change_of_leaders(lab, tmp_path)


def test_a_leader_with_a_wrong_clock_deletes_nothing_early(durable: Server, tmp_path: Path) -> None:
    check_deletion_with_a_wrong_clock(tmp_path, {"TASKD_STORE_URL": durable.url(ADMIN)})
