"""A database that an older taskd has left behind: brought up to date, and nothing in it lost."""

from __future__ import annotations

import contextlib
from pathlib import Path

import apsw
import pytest

from taskd.core.tasks.spec import TaskState, decode_record, decode_spec
from taskd.errors import StoreError
from taskd.store.base import Query
from taskd.store.sqlite import schema
from taskd.store.sqlite.online_backup import adopt, snapshot
from taskd.store.sqlite.store import SQLiteStore

OLD = Path(__file__).parent / "schema_1.sql"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A database of version 1 of the schema."""
    path = tmp_path / "taskd.db"
    with contextlib.closing(apsw.Connection(str(path))) as connection:
        connection.execute(OLD.read_text())
        connection.pragma("journal_mode", "wal")
        assert connection.pragma("user_version") == 1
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
        assert [node.name for node in loaded.nodes] == ["old"]
        assert loaded.term is not None
        # Since version 2 a store says what it holds: all that its own scheduler had committed.
        assert [(commit_id.term, commit_id.lsn) for commit_id in loaded.version_vector] == [
            (loaded.term, max(row.lsn for row in rows))
        ]
        assert not loaded.is_empty
    with contextlib.closing(schema.open_reader(path)) as connection:
        assert connection.pragma("user_version") == schema.newest_version()


@pytest.mark.parametrize("is_backup", [False, True])
async def test_the_rows_of_renamed_tables_are_kept(path, monkeypatch, is_backup):
    version_6 = schema._migrations()[:6]
    with monkeypatch.context() as older:
        older.setattr(schema, "_migrations", lambda: version_6)
        schema.prepare(path)
    with contextlib.closing(schema.open_writer(path)) as connection:
        connection.execute("INSERT INTO named VALUES ('queue', '', 'gpu', x'01', 0, 5, 1, 2, 3, 4)")
        version_vector = list(connection.execute("SELECT epoch, lsn FROM seen"))
    if is_backup:
        backup = path.with_name("backup.db")
        assert snapshot(path, backup).schema == 6
        adopt(backup)
        path = backup
    with contextlib.closing(SQLiteStore(path)) as store:
        loaded = await store.load()
    assert [(row.key, row.value) for row in loaded.metadata] == [(("queue", "", "gpu"), b"\x01")]
    assert [(commit_id.term.epoch, commit_id.lsn) for commit_id in loaded.version_vector] == version_vector != []


def test_a_failed_step_leaves_the_old_version(path, monkeypatch):
    steps = schema._migrations()
    monkeypatch.setattr(schema, "_migrations", lambda: [*steps, "CREATE TABLE tasks (oops)"])
    before = dump(path)
    with pytest.raises(StoreError):
        schema.prepare(path)
    assert dump(path) == before


def dump(path: Path) -> list[tuple[object, ...]]:
    with contextlib.closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as connection:
        version = connection.pragma("user_version")
        tables = list(connection.execute("SELECT name, sql FROM sqlite_schema ORDER BY name"))
        return [(version,), *tables, *connection.execute("SELECT * FROM tasks ORDER BY id")]
