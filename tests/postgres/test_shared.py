"""Schedulers that share a PostgreSQL database, with real daemons and a real server."""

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
from taskd.store.postgres.store import PostgresStore
from tests.support.clock_skew import check_retention_with_clock_jump
from tests.support.cluster import Daemon, cluster, eventually
from tests.support.postgres_server import ADMIN, Server
from tests.support.problems import assert_healthy, problems_of
from tests.support.replicas import Replicas, replicas
from tests.support.usage_scenario import WORKER_ENV, check_usage_across_failover

FAILOVER_S = 30.0  # Guaranteed by docs/how-to/shared-database.md.


@pytest.fixture
def shared(durable: Server, tmp_path: Path) -> Iterator[Replicas]:
    with replicas(tmp_path, 2, 1, env={"TASKD_STORE_URL": durable.url(ADMIN)}) as lab:
        yield lab


def test_tasks_survive_leader_crash_and_database_restart(shared: Replicas, durable: Server) -> None:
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
    shared.wait_until_converged()
    assert {it["state"] for it in first.wait(ids).values()} == {"succeeded"}
    assert durable.psql("SELECT count(*), count(DISTINCT id) FROM taskd.tasks") == "200|200"


def test_status_counts_schedulers_sharing_a_database_as_one_replica(
    shared: Replicas, capfd: pytest.CaptureFixture[str]
) -> None:
    socket = ["--socket", str(shared.schedulers[0].socket)]
    assert run_taskd(["submit", *socket, "--", "true"]) == 0
    assert "standby" not in capfd.readouterr().err
    run_taskd(["status", "--json", *socket])
    assert '"disks": 1,' in capfd.readouterr().out


def test_leader_replays_commits_missing_from_promoted_replica(durable: Server, tmp_path: Path) -> None:
    replica = Server(is_durable=True, standby_of=durable)
    hosts = f"postgresql://{ADMIN}@/shop?host={durable.directory},{replica.directory}"
    try:
        with replicas(tmp_path, 1, 1, env={"TASKD_STORE_URL": hosts}) as lab:
            (leader,) = lab.schedulers
            eventually(lambda: replica.psql("SELECT count(*) FROM taskd.metadata WHERE kind = 'node'") == "2")
            replica.psql("SELECT pg_wal_replay_pause()")
            # Later commits are not replicated.
            durable.psql("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")
            replica.psql(
                "ALTER SYSTEM SET primary_conninfo = ''; SELECT pg_reload_conf(); SELECT pg_wal_replay_resume()"
            )
            eventually(lambda: durable.psql("SELECT count(*) FROM pg_stat_replication") == "0")
            ids = leader.submit(*({"type": "add", "params": {"left": it, "right": 1}} for it in range(50)))
            leader.wait(ids)
            assert replica.psql("SELECT count(*) FROM taskd.tasks") == "0"
            durable.stop()
            replica.psql("SELECT pg_promote()")
            ids += eventually(lambda: submit_one(leader))
            assert {it["state"] for it in leader.wait(ids).values()} == {"succeeded"}
            assert replica.psql("SELECT count(*) FROM taskd.tasks") == "51"
    finally:
        replica.close()


@pytest.fixture
def synchronous_replica(durable: Server) -> Iterator[Server]:
    replica = Server(is_durable=True, standby_of=durable)
    try:
        durable.psql("ALTER SYSTEM SET synchronous_standby_names = '*'; SELECT pg_reload_conf()")
        eventually(lambda: durable.psql("SELECT sync_state FROM pg_stat_replication") == "sync")
        yield replica
    finally:
        replica.close()


def test_submissions_resume_after_failover_from_frozen_primary(
    durable: Server, synchronous_replica: Server, tmp_path: Path
) -> None:
    hosts = f"postgresql://{ADMIN}@/shop?host={durable.directory},{synchronous_replica.directory}"
    with replicas(tmp_path, 2, 1, env={"TASKD_STORE_URL": hosts}) as lab:
        leader, standby = lab.schedulers
        ids = leader.submit(*({"type": "add", "params": {"left": it, "right": 1}} for it in range(50)))
        with durable.frozen():
            frozen_at = time.monotonic()
            synchronous_replica.psql("SELECT pg_promote()")
            ids += eventually(lambda: submit_one(leader), FAILOVER_S)
            print(f"accepted again {time.monotonic() - frozen_at:.1f} s after the primary froze")
            assert {it["state"] for it in leader.wait(ids).values()} == {"succeeded"}
            assert synchronous_replica.psql("SELECT count(*) FROM taskd.tasks") == "51"
            assert_healthy(leader)
            leader.kill()
            lab.wait_leader(2)  # The standby has found the new primary too.
            standby.wait(eventually(lambda: submit_one(standby)))


def test_all_idle_schedulers_report_unresponsive_database(shared: Replicas, durable: Server) -> None:
    leader = shared.schedulers[0]
    with durable.frozen():
        eventually(lambda: {it["node"] for it in problems_of(leader, "database")} >= {"scheduler1", "scheduler2"})
    assert_healthy(leader)


async def test_commit_is_aborted_if_backend_hangs_but_not_if_replica_is_slow(
    durable: Server, synchronous_replica: Server, scale_time
) -> None:
    scale_time(0.02)
    sessions = "SELECT sessions FROM pg_stat_database WHERE datname = 'postgres'"
    with closing(PostgresStore(durable.url(ADMIN, "postgres"), bytes(16))) as store:
        await store.open()
        watching = asyncio.create_task(store.watch_for_hangs())

        async def write(table: str) -> None:
            async with store.writing() as connection:
                await connection.execute(f"CREATE TABLE {table} ()")

        with synchronous_replica.frozen():
            waiting = asyncio.create_task(write("waits_for_the_copy"))
            sessions_after_polling = int(durable.psql(sessions)) + 5
            await asyncio.to_thread(
                eventually, lambda: waiting.done() or int(durable.psql(sessions)) >= sessions_after_polling
            )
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


def test_moving_tasks_back_to_sqlite_is_rejected_while_schedulers_run(
    shared: Replicas, durable: Server, tmp_path: Path
) -> None:
    leader = shared.schedulers[0]
    assert leader.ok("GET", "/v1/cluster")["health"] == "ok"
    assert "in PostgreSQL, on one server" in run_cli("cluster", "status", "--socket", str(leader.socket)).stdout
    result = run_cli("store", "move", "--back", durable.url(ADMIN), "--state-dir", str(tmp_path / "other"))
    assert (result.returncode, result.stdout) == (1, "")
    assert "systemctl stop" in result.stderr


def test_scheduler_waiting_for_database_can_be_stopped(durable: Server, tmp_path: Path) -> None:
    asyncio.run(check(durable.url(ADMIN)))  # This creates the tables.
    durable.psql("ALTER DATABASE shop SET default_transaction_read_only = on")
    with cluster(tmp_path) as lab:
        lab.head.stop()
        lab.head.start(wait=False, env={"TASKD_STORE_URL": durable.url(ADMIN)})
        eventually(lambda: "waiting for the database" in lab.head.log.read_text())
        assert lab.head.stop() == 0


def test_non_utf8_database_is_rejected(durable: Server) -> None:
    durable.psql("CREATE DATABASE latin ENCODING LATIN1 LOCALE 'C' TEMPLATE template0")
    with pytest.raises(StoreError, match="--encoding UTF8"):
        asyncio.run(check(durable.url(ADMIN, "latin")))


def run_cli(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", "taskd", *arguments], capture_output=True, text=True, check=False)


def submit_one(leader: Daemon) -> list[str]:
    """Submit a task and return its ID in a list, or an empty list while the database is unavailable."""
    status, response = leader.request("POST", "/v1/tasks", {"type": "add", "params": {"left": 1, "right": 1}})
    return response["ids"] if status == 200 else []


def test_resource_usage_report_matches_task_records_after_failover(durable: Server, tmp_path: Path) -> None:
    with replicas(tmp_path, 2, 1, env={"TASKD_STORE_URL": durable.url(ADMIN), **WORKER_ENV}) as lab:
        check_usage_across_failover(lab, tmp_path)


def test_clock_jump_on_leader_does_not_delete_tasks_before_retention_expires(durable: Server, tmp_path: Path) -> None:
    check_retention_with_clock_jump(tmp_path, {"TASKD_STORE_URL": durable.url(ADMIN)})
