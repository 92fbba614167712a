"""An acknowledged commit survives a crash of the server, wherever `synchronous_commit = off` is set."""

from collections.abc import Awaitable, Callable
from contextlib import closing

import pytest

from taskd.core.effects import Commit
from taskd.protocol.messages import CommitId, Term
from taskd.store.postgres.schema import MIGRATIONS
from taskd.store.postgres.store import PostgresStore
from tests.support.cluster import eventually
from tests.support.postgres_server import ADMIN, APPLICATION, DATABASE, Server
from tests.support.store_samples import commit, task_row

TERM = Term(1, 5, 1)
# Records the setting that is in effect when a transaction that wrote a task commits.
RECORD_SETTING = """
CREATE TABLE settings (number serial, value text);
CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO settings (value) VALUES (current_setting('synchronous_commit'));
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER record AFTER INSERT ON taskd.tasks INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION record()
"""


@pytest.fixture
def asynchronous(durable: Server) -> Server:
    """A server that leaves commits in memory for as long as it can."""
    durable.psql("ALTER SYSTEM SET synchronous_commit = off; ALTER SYSTEM SET wal_writer_delay = '10s'")
    crash(durable)
    return durable


def crash(server: Server) -> None:
    server.stop()
    server.start()


async def claim_leadership(store: PostgresStore) -> None:
    await store.commit(Commit(0, commit_id=CommitId(TERM, 1)))


async def write_task(store: PostgresStore, number: int) -> None:
    await store.commit(commit([task_row(number)], commit_id=CommitId(TERM, 1 + number)))


async def test_each_kind_of_write_survives_crash(asynchronous: Server) -> None:
    async def survives(write: Callable[[PostgresStore], Awaitable[object]], query: str) -> str:
        with closing(PostgresStore(asynchronous.url(ADMIN), bytes(16))) as store:
            await write(store)
        crash(asynchronous)
        return asynchronous.psql(query)

    assert await survives(PostgresStore.open, "SELECT number FROM taskd.version") == str(MIGRATIONS.latest_version)
    # `taskd store move` writes in the same way.
    assert await survives(lambda store: store.claim_for_cluster("lab"), "SELECT name FROM taskd.cluster") == "lab"
    assert await survives(claim_leadership, "SELECT lsn FROM taskd.leadership") == "1"
    assert await survives(lambda store: write_task(store, 1), "SELECT count(*) FROM taskd.tasks") == "1"


@pytest.mark.parametrize(
    ("sql", "url_parameter", "expected"),
    [
        (f"ALTER DATABASE {DATABASE} SET synchronous_commit = off", "", "local"),
        (f"ALTER ROLE {ADMIN} SET synchronous_commit = 0", "", "local"),
        ("", "&synchronous_commit=off", "local"),
        ("", "&synchronous_commit=remote_apply", "remote_apply"),
    ],
    ids=["database", "role", "url", "stronger"],
)
async def test_only_asynchronous_commit_is_overridden(
    durable: Server, sql: str, url_parameter: str, expected: str
) -> None:
    durable.psql(sql)
    with closing(PostgresStore(durable.url(ADMIN) + url_parameter, bytes(16))) as store:
        await store.open()
        durable.psql(RECORD_SETTING)
        await claim_leadership(store)
        await write_task(store, 1)
    assert durable.psql("SELECT value FROM settings") == expected


async def test_open_connection_follows_reloaded_setting(durable: Server) -> None:
    def reload(value: str) -> None:
        durable.psql(f"ALTER SYSTEM SET synchronous_commit = {value}; SELECT pg_reload_conf()")
        # The server signals its open connections before it accepts another.
        eventually(lambda: durable.psql("SHOW synchronous_commit") == value)

    with closing(PostgresStore(durable.url(ADMIN), bytes(16))) as store:
        await store.open()
        durable.psql(RECORD_SETTING)
        await claim_leadership(store)
        for number, value in enumerate(("on", "off", "remote_apply"), 1):
            reload(value)
            await write_task(store, number)
    assert durable.psql("SELECT value FROM settings ORDER BY number").split() == ["on", "local", "remote_apply"]


def test_application_transaction_that_submits_task_survives_crash(asynchronous: Server) -> None:
    asynchronous.install()
    asynchronous.psql("CHECKPOINT")
    order = """BEGIN; INSERT INTO orders (task) VALUES (taskd_outbox.submit('{"type": "add"}')); COMMIT"""
    assert asynchronous.psql(f"{order}; SHOW synchronous_commit", APPLICATION) == "off"
    crash(asynchronous)
    assert asynchronous.psql("SELECT count(*) FROM orders JOIN taskd_outbox.tasks ON id = orders.task") == "1"
