"""Runs the common store contract tests against PostgreSQL, plus PostgreSQL-specific tests."""

import asyncio
from collections.abc import AsyncIterator, Callable
from itertools import count
from socket import create_server
from urllib.parse import quote

import pytest
from msgspec.structs import replace

from taskd.core.effects import Commit
from taskd.core.tasks.spec import TaskState as S
from taskd.errors import StoreError
from taskd.protocol.messages import CommitId, Term
from taskd.store.base import Deposed, Query, StoreUnavailable
from taskd.store.postgres.schema import MIGRATIONS
from taskd.store.postgres.store import PostgresStore
from taskd.store.searches import COLUMNS
from tests.support.cluster import eventually
from tests.support.postgres_server import ADMIN, Server
from tests.support.store_samples import commit, numbers, task_id, task_row
from tests.support.store_suite import *  # noqa: F403  # the same tests, with the fixtures of this file
from tests.support.store_suite_arrays import *  # noqa: F403  # the same
from tests.support.store_suite_usage import *  # noqa: F403  # the same

# Drop the tests that apply only to a file-based database: its size, its specific errors, and use from several event
# loops.
for _name in (
    "test_database_size_and_free_disk_space_are_reported", "test_closed_store_rejects_reads_and_writes",
    "test_integer_overflow_fails_commit",
    "test_random_list_query_matches_reference_filter_and_never_breaks_store",
    "test_random_id_suffix_lookup_matches_reference_filter_and_never_breaks_store",
    # Here the stored term is the current leader's, and rows are written in full so that a commit can be retried.
    "test_reopened_store_loads_unfinished_tasks_nodes_and_leader_term", "test_updating_missing_task_fails",
    "test_failed_commit_rolls_back_and_store_remains_usable",
):  # fmt: skip
    del globals()[_name]

SCHEMA = "".join(MIGRATIONS.steps.values())


class LeaderPostgresStore(PostgresStore):
    """A store whose node becomes the leader at its first commit."""

    terms = count(1, 2)  # Odd epochs only: the store uses the next epoch to end a term.

    async def commit(self, commit: Commit) -> None:
        if not hasattr(self, "commit_id"):
            self.commit_id = CommitId(Term(next(self.terms), 5, 1), 1)
            await super().commit(Commit(0, commit_id=self.commit_id))
        self.commit_id = CommitId(self.commit_id.term, self.commit_id.lsn + 1)
        await super().commit(replace(commit, commit_id=self.commit_id))


@pytest.fixture
async def open_store(server: Server) -> AsyncIterator[Callable[[], PostgresStore]]:
    server.psql("DROP SCHEMA IF EXISTS taskd CASCADE")
    server.psql(SCHEMA)
    opened: list[PostgresStore] = []

    def open_one() -> PostgresStore:
        opened.append(LeaderPostgresStore(server.url(ADMIN), bytes(16)))
        return opened[-1]

    yield open_one
    for store in opened:
        store.close()


@pytest.fixture
def store(open_store: Callable[[], PostgresStore]) -> PostgresStore:
    return open_store()


async def test_deposed_leader_cannot_write(open_store: Callable[[], PostgresStore]) -> None:
    first, second = open_store(), open_store()
    await first.commit(commit([task_row(1)]))
    await second.commit(commit([task_row(2)]))
    with pytest.raises(Deposed) as error:
        await first.commit(commit([task_row(3)]))
    assert error.value.term == (await first.exchange_heartbeat(None)).term == second.commit_id.term
    assert numbers(await first.list(Query())) == [2, 1]


async def test_deposed_leader_can_read_after_reconnecting(
    server: Server, open_store: Callable[[], PostgresStore]
) -> None:
    """Every new connection checks whether the database has lost any of the store's commits."""
    first, second = open_store(), open_store()
    await first.commit(commit([task_row(1)]))
    await second.commit(commit([task_row(2)]))
    terminate_connections = (
        "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE application_name = 'taskd'"
    )
    await asyncio.to_thread(server.psql, terminate_connections)
    assert await asyncio.gather(*(first.existing([task_id(2)]) for _ in range(8))) == [{task_id(2)}] * 8


async def test_commit_is_idempotent(store: PostgresStore) -> None:
    await store.commit(commit([task_row(1)]))
    retried = commit([task_row(2)], commit_id=CommitId(store.commit_id.term, store.commit_id.lsn + 1))
    for _ in range(3):
        await PostgresStore.commit(store, retried)
        assert (await store.exchange_heartbeat(None)).lsn == retried.commit_id.lsn
    assert numbers(await store.list(Query())) == [2, 1]


async def test_commit_can_be_retried_after_deadlock(server: Server, store: PostgresStore) -> None:
    """An administrator holds a lock on a task, then requests the row that the commit has locked."""
    await store.commit(commit([task_row(1)]))
    changed = commit([], [task_row(1, S.RUNNING)], commit_id=CommitId(store.commit_id.term, store.commit_id.lsn + 1))
    admin = await server.connect(ADMIN)
    await admin.execute("SET deadlock_timeout = '1min'; BEGIN; SELECT FROM taskd.tasks FOR UPDATE")
    writing = asyncio.create_task(PostgresStore.commit(store, changed))
    has_lock_waiters = "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)"
    await asyncio.to_thread(eventually, lambda: server.psql(has_lock_waiters) == "t")
    await admin.execute("SELECT FROM taskd.leadership FOR UPDATE; COMMIT")
    with pytest.raises(StoreUnavailable):
        await writing
    await PostgresStore.commit(store, changed)
    assert [row.state for row in await store.rows([task_id(1)])] == [S.RUNNING]
    await admin.close()


async def test_reads_proceed_while_commit_waits_for_replica(server: Server, store: PostgresStore) -> None:
    await store.commit(commit([task_row(1)]))
    server.psql("ALTER SYSTEM SET synchronous_standby_names = 'gone'")
    server.psql("SELECT pg_reload_conf()")
    try:
        waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        for number in range(2, 1000):  # Until the server has reloaded its configuration.
            writing = asyncio.create_task(store.commit(commit([task_row(number)])))
            await asyncio.to_thread(eventually, lambda task=writing: task.done() or server.psql(waiting))
            if not writing.done():
                break
        async with asyncio.timeout(20):  # Each read uses a separate connection.
            found = await asyncio.gather(*(store.existing([task_id(1), task_id(number)]) for _ in range(4)))
        assert found == [{task_id(1)}] * 4
    finally:
        server.psql("ALTER SYSTEM RESET synchronous_standby_names")
        server.psql("SELECT pg_reload_conf()")
    await writing


async def test_commits_lost_by_database_are_replayed(server: Server, store: PostgresStore) -> None:
    await store.commit(commit([task_row(1)]))
    server.psql("CREATE TABLE taskd.old AS SELECT * FROM taskd.leadership")
    await store.commit(commit([task_row(2)]))
    await store.commit(commit([], [task_row(2, S.RUNNING)]))
    server.psql("DELETE FROM taskd.tasks WHERE id <> (SELECT id FROM taskd.tasks ORDER BY id LIMIT 1)")
    server.psql("UPDATE taskd.leadership SET lsn = old.lsn FROM taskd.old")
    await store.commit(commit([task_row(3)]))
    assert [(row.id, row.state) for row in await store.rows([task_id(2), task_id(3)])] == [
        (task_id(2), S.RUNNING), (task_id(3), S.QUEUED)
    ]  # fmt: skip


async def test_leader_is_deposed_if_database_loses_more_commits_than_it_can_replay(
    server: Server, store: PostgresStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.commit(commit([task_row(1)]))
    server.psql("CREATE TABLE taskd.old AS SELECT * FROM taskd.leadership")
    monkeypatch.setattr("taskd.store.postgres.store.REPAIR_BUFFER_BYTES", 3 * store._buffered_bytes)
    for number in (2, 3, 4):
        await store.commit(commit([task_row(number)]))
    server.psql("DELETE FROM taskd.tasks WHERE id <> (SELECT id FROM taskd.tasks ORDER BY id LIMIT 1)")
    server.psql("UPDATE taskd.leadership SET lsn = old.lsn FROM taskd.old")
    for number in (5, 6):
        with pytest.raises(Deposed):  # This forces the leader to reload its state.
            await store.commit(commit([task_row(number)]))
        assert numbers(await store.list(Query())) == [4, 3, 1]
    del store.commit_id
    await store.commit(commit([task_row(7)]))
    assert numbers(await store.list(Query())) == [7, 4, 3, 1]


@pytest.mark.parametrize("is_older_task_lost", [False, True])
async def test_leader_term_ends_if_commits_of_previous_leader_are_lost(
    server: Server, open_store: Callable[[], PostgresStore], is_older_task_lost: bool
) -> None:
    """Otherwise a task would remain running in the database without the leader knowing about it."""
    first, second = open_store(), open_store()
    await first.commit(commit([task_row(1, S.RUNNING)]))
    server.psql("CREATE TABLE taskd.old AS TABLE taskd.leadership; CREATE TABLE taskd.old_tasks AS TABLE taskd.tasks")
    if is_older_task_lost:
        await first.commit(commit([], [task_row(1, S.SUCCEEDED)]))
    await second.commit(commit([task_row(2)]))
    failover = f"""TRUNCATE taskd.leadership, taskd.version_vector, taskd.tasks;
        INSERT INTO taskd.leadership TABLE taskd.old;
        INSERT INTO taskd.tasks ({COLUMNS}) SELECT {COLUMNS} FROM taskd.old_tasks"""
    server.psql(failover)
    assert ((await second.exchange_heartbeat(None)).term.rank() > second.commit_id.term.rank()) == is_older_task_lost
    assert numbers(await second.list(Query())) == [2, 1]


async def test_unanalyzed_task_table_is_not_scanned_sequentially(server: Server, store: PostgresStore) -> None:
    for batch in range(5):
        await store.commit(commit([task_row(batch * 1000 + number) for number in range(1000)]))
        await store.commit(commit([], [task_row(batch * 1000 + number, S.RUNNING) for number in range(0, 1000, 10)]))
        await store.rows([task_id(number) for number in range(100)])
        await store.backlog(b"")
    store.close()  # Closing flushes the statistics.
    scans = "SELECT idx_scan > 0, seq_tup_read FROM pg_stat_user_tables WHERE relid = 'taskd.tasks'::regclass"
    eventually(lambda: server.psql(scans).startswith("t"))
    assert server.psql(scans) == "t|0"


async def test_unresponsive_host_falls_back_to_next_host(
    server: Server, open_store: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("taskd.store.postgres.servers.CONNECT_TIMEOUT_S", 2.0)
    with create_server(("127.0.0.1", 0)) as silent:
        hosts = f"127.0.0.1:{silent.getsockname()[1]},{quote(str(server.directory), safe='')}"
        store = PostgresStore(f"postgresql://{ADMIN}@{hosts}/shop", bytes(16))
        assert (await store.exchange_heartbeat(None)).term.epoch == 0
        store.close()


@pytest.mark.parametrize(
    ("url", "advice"),
    [
        ("postgresql://admin@/missing?host=DIRECTORY", "createdb"),
        ("postgresql://nobody@/shop?host=DIRECTORY", "pgpass"),
        ("postgresql://admin@/shop?host=DIRECTORY&sslmod=require", "Correct the URL"),
        ("postgresql://admin@localhost/shop?sslmode=x", "Correct the URL"),
    ],
)
async def test_invalid_database_url_fails_fast_and_suggests_a_fix(server: Server, url: str, advice: str) -> None:
    store = PostgresStore(url.replace("DIRECTORY", str(server.directory)), bytes(16))
    with pytest.raises(StoreError, match=advice):
        await store.open()
    store.close()


async def test_temporary_login_lockout_is_retryable(server: Server, open_store: Callable[[], PostgresStore]) -> None:
    server.psql("CREATE ROLE late SUPERUSER LOGIN")
    store = LeaderPostgresStore(server.url("late"), bytes(16))
    try:
        await store.commit(commit([task_row(1)]))
        server.psql("ALTER ROLE late NOLOGIN")
        server.psql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'late'")
        retried = commit([task_row(2)], commit_id=CommitId(store.commit_id.term, store.commit_id.lsn + 1))
        for _ in range(2):  # The first try may only discover the broken connection.
            with pytest.raises(StoreUnavailable):
                await PostgresStore.commit(store, retried)
        server.psql("ALTER ROLE late LOGIN")
        await PostgresStore.commit(store, retried)
        assert numbers(await store.list(Query())) == [2, 1]
    finally:
        store.close()
        server.psql("DROP ROLE late")


async def test_role_statement_timeout_does_not_abort_commits(
    server: Server, open_store: Callable[[], PostgresStore]
) -> None:
    server.psql("CREATE ROLE hurried SUPERUSER LOGIN; ALTER ROLE hurried SET statement_timeout = 1")
    store = LeaderPostgresStore(server.url("hurried"), bytes(16))
    try:
        await store.commit(commit([task_row(number) for number in range(3000)]))
    finally:
        store.close()
        server.psql("DROP ROLE hurried")


async def test_retried_commit_still_waits_for_synchronous_replica(server: Server, store: PostgresStore) -> None:
    waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    server.psql("ALTER SYSTEM SET synchronous_standby_names = 'copy'")
    try:
        await store.commit(commit([task_row(1)]))
        server.psql("SELECT pg_reload_conf()")
        for number in range(2, 1000):  # Until the server has reloaded its configuration.
            last = commit([task_row(number)], commit_id=CommitId(store.commit_id.term, number + 1))
            writing = asyncio.ensure_future(PostgresStore.commit(store, last))
            await asyncio.to_thread(eventually, lambda it=writing: it.done() or server.psql(waiting))
            if not writing.done():
                break
        server.psql(f"SELECT pg_terminate_backend(pid) FROM ({waiting}) AS found")
        with pytest.raises(StoreUnavailable):
            await writing
        writing = asyncio.ensure_future(PostgresStore.commit(store, last))
        await asyncio.to_thread(eventually, lambda: writing.done() or server.psql(waiting))
        assert not writing.done()
    finally:
        server.psql("ALTER SYSTEM RESET synchronous_standby_names")
        server.psql("SELECT pg_reload_conf()")
    await writing
