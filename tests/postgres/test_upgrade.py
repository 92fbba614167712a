"""A database of an older taskd is brought up to date at the start."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator

import pytest

from taskd.core.effects import Commit
from taskd.errors import StoreError
from taskd.protocol.messages import CommitId, NodeRow, Term, decode_node
from taskd.store.base import Query
from taskd.store.postgres.schema import MIGRATIONS
from taskd.store.postgres.store import PostgresStore
from tests.support.postgres_server import ADMIN, Server, programs
from tests.support.store_samples import commit, task_id, task_row

OLD_TASK = f"""INSERT INTO taskd.tasks VALUES
    ('\\x{task_id(1).hex()}', 0, 0, 'default', 'noop', 'old', 'ann', 1, 1, 0, 1, 1, 1, 1, '', '', '')"""

OLD_STATE = """UPDATE taskd.leadership SET epoch = 1, node_id = 5, boot = 1, lsn = 7, heartbeats = 40;
    INSERT INTO taskd.version_vector VALUES (1, 6, 1, 3);
    INSERT INTO taskd.metadata VALUES ('queue', '', 'gpu', '\\x01', 0, 5, 1, 5, 1, 4),
        ('queue', '', 'removed', '', 0, 5, 1, 5, 1, 4);
    INSERT INTO taskd.nodes VALUES (7, 'lab1', 'scheduler,worker', 'fan', 1.5, true), (8, 'gone', '', NULL, 2, false)"""


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    """With fsync, because a scheduler refuses other servers."""
    if programs() is None:
        pytest.skip("there is no PostgreSQL server here: apt install postgresql")
    server = Server(is_durable=True)
    try:
        server.install()
        yield server
    finally:
        server.close()


@pytest.fixture
async def stores(server: Server) -> AsyncIterator[list[PostgresStore]]:
    """Of four schedulers, for an empty database."""
    server.psql("DROP SCHEMA IF EXISTS taskd CASCADE")
    made = [PostgresStore(server.url(ADMIN), bytes(16)) for _ in range(4)]
    yield made
    for store in made:
        store.close()


async def test_schedulers_that_start_at_once_upgrade_the_database(server: Server, stores: list[PostgresStore]) -> None:
    server.psql(MIGRATIONS.steps[min(MIGRATIONS.steps)])
    server.psql(OLD_TASK)
    server.psql(OLD_STATE)
    await asyncio.gather(*(store.open() for store in stores))
    loaded = await stores[1].load()
    assert loaded.version_vector == [CommitId(Term(1, 6, 1), 3), CommitId(Term(1, 5, 1), 7)]
    *nodes, queue = sorted(loaded.metadata, key=lambda row: row.key)
    assert (queue.key, queue.value, queue.created) == (("queue", "", "gpu"), b"\x01", queue.commit_id)
    assert [decode_node(row.value) for row in nodes] == [
        NodeRow(7, "lab1", ("scheduler", "worker"), "fan", 1.5, True),
        NodeRow(8, "gone", (), None, 2.0),
    ]
    assert (await stores[1].look(None)).heartbeats == 40
    leader, term = stores[0], Term(2, 5, 1)
    await leader.commit(Commit(0, commit_id=CommitId(term, 1)))
    await leader.commit(commit([task_row(2, job_number=10, labels={"a": "b"})], commit_id=CommitId(term, 2)))
    assert [(row.id, row.job_number) for row in await leader.list(Query())] == [(task_id(2), 10), (task_id(1), 0)]
    assert await leader.jobs(10, 5) == [task_id(2)]
    assert server.psql("SELECT count(*) FROM taskd.tasks WHERE is_labelled") == "1"
    assert server.psql("SELECT number FROM taskd.version") == str(MIGRATIONS.newest)


@pytest.mark.parametrize(("version", "words"), [(99, "upgrade taskd on this machine"), (2, "never released")])
async def test_a_database_that_is_too_new_or_too_old_is_refused(
    server: Server, stores: list[PostgresStore], version: int, words: str
) -> None:
    await asyncio.gather(*(store.open() for store in stores))
    server.psql(f"UPDATE taskd.version SET number = {version}")
    with pytest.raises(StoreError, match=words):
        await stores[0].open()
