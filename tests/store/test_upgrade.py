"""A database that an older taskd has left behind: brought up to date, and nothing in it lost."""

from __future__ import annotations

import contextlib
from pathlib import Path

import apsw
import pytest

from taskd.core.tasks.job_numbers import COUNTER
from taskd.core.tasks.spec import TaskState, decode_record, decode_spec
from taskd.errors import StoreError
from taskd.protocol.messages import NodeRow, decode_node
from taskd.store.base import Query
from taskd.store.sqlite import schema
from taskd.store.sqlite.online_backup import SKIPPED_COUNTS, adopt
from taskd.store.sqlite.store import SQLiteStore

OLD = Path(__file__).parent / "schema_8.sql"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A database of the oldest version of the schema."""
    path = tmp_path / "taskd.db"
    with contextlib.closing(apsw.Connection(str(path))) as connection:
        connection.execute(OLD.read_text())
        connection.pragma("journal_mode", "wal")
        assert connection.pragma("user_version") == min(schema.MIGRATIONS.steps)
        assert connection.pragma("application_id") == schema.APPLICATION_ID
    return path


async def test_everything_is_still_there(path, caplog):
    caplog.set_level("INFO", "taskd")
    with contextlib.closing(SQLiteStore(path)) as store:
        assert "brought up to date" in caplog.text, "a large database takes a while"
        rows = await store.list(Query())
        states = {row.name: TaskState(row.state) for row in rows}
        assert states == {
            "done": TaskState.SUCCEEDED,
            "failed": TaskState.FAILED,
            "later": TaskState.SCHEDULED,
            "never": TaskState.QUEUED,
        }
        by_name = {row.name: row for row in rows}
        assert decode_spec(by_name["never"].spec).labels == {"kind": "fixture"}
        assert len(decode_record(by_name["failed"].record).attempts) == 2
        loaded = await store.load()
        assert [decode_node(row.value).name for row in loaded.metadata if row.kind == "node"] == ["old"]
        assert loaded.term is not None
        assert [(commit_id.term, commit_id.lsn) for commit_id in loaded.version_vector] == [
            (loaded.term, max(row.lsn for row in rows))
        ]
        assert not loaded.is_empty
    with contextlib.closing(schema.open_reader(path)) as connection:
        assert connection.pragma("user_version") == schema.MIGRATIONS.newest


async def test_nodes_become_metadata_and_removed_rows_go(path):
    with contextlib.closing(apsw.Connection(str(path))) as connection:
        connection.execute("DELETE FROM nodes; DELETE FROM metadata")
        connection.execute(
            """INSERT INTO nodes VALUES (7, 'ü"', 'scheduler,worker', 'fan', 1.5, 1), (8, 'gone', '', NULL, 2.0, 0);
            INSERT INTO metadata VALUES ('queue', '', 'gpu', x'01', 0, 5, 1, 5, 1, 4),
                ('queue', '', 'removed', x'', 0, 5, 1, 5, 1, 4),
                ('mark', 'ann', 'removed', x'', 9e999, 5, 1, 5, 1, 4)"""
        )
    with contextlib.closing(SQLiteStore(path)) as store:
        loaded = await store.load()
    *nodes, queue = loaded.metadata
    assert [decode_node(row.value) for row in nodes] == [
        NodeRow(7, 'ü"', ("scheduler", "worker"), "fan", 1.5, True),
        NodeRow(8, "gone", (), None, 2.0),
    ]
    assert {row.created for row in nodes} == set(loaded.version_vector)
    assert (queue.name, queue.created) == ("gpu", queue.commit_id)


async def test_a_backup_of_an_older_version_can_be_restored(path):
    adopt(path)
    with contextlib.closing(SQLiteStore(path)) as store:
        assert len(await store.list(Query())) == 4
        loaded = await store.load()
    assert [row.number in SKIPPED_COUNTS for row in loaded.metadata if row.name == COUNTER] == [True]


@pytest.mark.parametrize(("version", "words"), [(99, "newer taskd"), (7, "never released")])
def test_a_database_that_is_too_new_or_too_old_is_left_alone(path, version, words):
    with contextlib.closing(apsw.Connection(str(path))) as connection:
        connection.pragma("user_version", version)
    before = dump(path)
    for use in (schema.prepare, adopt):
        with pytest.raises(StoreError, match=words):
            use(path)
    assert dump(path) == before


def test_a_new_database_has_the_tables_of_an_upgraded_one(path):
    new = path.with_name("new.db")
    for each in (path, new):
        schema.prepare(each)
    assert columns_and_indexes(new) == columns_and_indexes(path)


def test_a_failed_step_leaves_the_old_version(path, monkeypatch):
    monkeypatch.setitem(schema.MIGRATIONS.steps, schema.MIGRATIONS.newest + 1, "CREATE TABLE tasks (oops)")
    before = dump(path)
    with pytest.raises(StoreError):
        schema.prepare(path)
    assert dump(path) == before


def columns_and_indexes(path: Path) -> list[tuple[object, ...]]:
    columns = """SELECT tables.name, tables.wr, tables.strict, columns.* FROM pragma_table_list AS tables,
        pragma_table_info(tables.name) AS columns WHERE tables.schema = 'main' ORDER BY 1, cid"""
    indexes = "SELECT name, sql FROM sqlite_schema WHERE type = 'index' ORDER BY name"
    with contextlib.closing(schema.open_reader(path)) as connection:
        return [*connection.execute(columns), *connection.execute(indexes)]


def dump(path: Path) -> list[tuple[object, ...]]:
    with contextlib.closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as connection:
        version = connection.pragma("user_version")
        tables = list(connection.execute("SELECT name, sql FROM sqlite_schema ORDER BY name"))
        return [(version,), *tables, *connection.execute("SELECT * FROM tasks ORDER BY id")]
