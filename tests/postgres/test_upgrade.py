"""A database created by an older taskd is migrated at startup."""

import asyncio
from collections.abc import AsyncIterator, Iterator

import pytest

from taskd.core.effects import Commit
from taskd.errors import StoreError
from taskd.protocol.messages import CommitId, Term
from taskd.store.base import Query
from taskd.store.migrations import ObsoleteFormat
from taskd.store.postgres.schema import MIGRATIONS
from taskd.store.postgres.store import PostgresStore
from tests.support.postgres_server import ADMIN, Server, find_postgres_bin
from tests.support.store_samples import commit, task_id, task_row

LAST_OBSOLETE_VERSION = 7


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    """A server with fsync enabled, which schedulers require."""
    if find_postgres_bin() is None:
        pytest.skip("requires a PostgreSQL server: apt install postgresql")
    server = Server(is_durable=True)
    try:
        server.install()
        yield server
    finally:
        server.close()


@pytest.fixture
async def stores(server: Server) -> AsyncIterator[list[PostgresStore]]:
    """The stores of four schedulers that share an empty database."""
    server.psql("DROP SCHEMA IF EXISTS taskd CASCADE")
    created = [PostgresStore(server.url(ADMIN), bytes(16)) for _ in range(4)]
    yield created
    for store in created:
        store.close()


async def test_concurrent_startup_runs_each_migration_once(
    server: Server, stores: list[PostgresStore], monkeypatch: pytest.MonkeyPatch
) -> None:
    old, *upgraded = stores
    term = Term(1, 5, 1)
    await old.open()
    await old.commit(Commit(0, commit_id=CommitId(term, 1)))
    await old.commit(commit([task_row(1)], commit_id=CommitId(term, 2)))
    for step in ("CREATE TABLE taskd.later (id bytea)", "INSERT INTO taskd.later SELECT id FROM taskd.tasks"):
        monkeypatch.setitem(MIGRATIONS.steps, MIGRATIONS.latest_version + 1, step)
    await asyncio.gather(*(store.open() for store in upgraded))
    assert [row.id for row in await upgraded[0].list(Query())] == [task_id(1)]
    assert server.psql("SELECT count(*) FROM taskd.later") == "1"
    assert server.psql("SELECT number FROM taskd.version") == str(MIGRATIONS.latest_version)


async def test_newer_schema_version_is_rejected(server: Server, stores: list[PostgresStore]) -> None:
    await asyncio.gather(*(store.open() for store in stores))
    server.psql("UPDATE taskd.version SET number = number + 1")
    with pytest.raises(StoreError, match="upgrade taskd on this machine"):
        await stores[0].open()


async def test_obsolete_schema_is_rejected_and_sql_suggested_by_error_fixes_it(
    server: Server, stores: list[PostgresStore]
) -> None:
    await stores[0].open()
    server.psql(f"UPDATE taskd.version SET number = {LAST_OBSOLETE_VERSION}")
    with pytest.raises(ObsoleteFormat) as caught:
        await stores[1].open()
    server.psql(caught.value.advice.splitlines()[-1])
    await stores[2].open()
    assert server.psql("SELECT number FROM taskd_obsolete.version") == str(LAST_OBSOLETE_VERSION)
