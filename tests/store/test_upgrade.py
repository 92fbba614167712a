"""Upgrading a database from an older taskd without losing data."""

import contextlib
from pathlib import Path

import apsw
import pytest

from taskd.errors import StoreError
from taskd.store.base import Query
from taskd.store.migrations import Migrations
from taskd.store.sqlite import schema
from taskd.store.sqlite.online_backup import prepare_restored
from taskd.store.sqlite.store import SQLiteStore
from tests.support.store_samples import commit, task_row

LAST_OBSOLETE_VERSION = 11


@pytest.fixture
async def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A database with one task, and two additional migrations to apply to it."""
    path = tmp_path / "taskd.db"
    with contextlib.closing(SQLiteStore(path)) as store:
        await store.commit(commit([task_row(1)]))
    for step in ("CREATE TABLE later (id BLOB)", "INSERT INTO later SELECT id FROM tasks"):
        monkeypatch.setitem(schema.MIGRATIONS.steps, schema.MIGRATIONS.latest_version + 1, step)
    return path


@pytest.mark.parametrize("upgrade", [schema.prepare, prepare_restored], ids=["start", "restore"])
async def test_upgrade_runs_each_migration_once_and_keeps_tasks(path, upgrade):
    upgrade(path)
    with contextlib.closing(schema.open_reader(path)) as connection:
        assert connection.pragma("user_version") == schema.MIGRATIONS.latest_version
        assert connection.execute("SELECT count(*) FROM later").get == 1
    with contextlib.closing(SQLiteStore(path)) as store:
        assert await store.list(Query()) == [task_row(1)]


async def test_schema_upgrade_is_logged(path, caplog):
    caplog.set_level("INFO", "taskd")
    schema.prepare(path)
    assert "is being upgraded" in caplog.text


def test_stale_migration_files_from_earlier_build_are_ignored(tmp_path, monkeypatch):
    directory = tmp_path / "rebuilt_store/sql"
    directory.mkdir(parents=True)
    directory.with_name("__init__.py").touch()
    for number in (11, 12, 13):
        (directory / f"{number:04}.sql").write_text(f"step {number}")
    monkeypatch.syspath_prepend(tmp_path)
    migrations = Migrations("rebuilt_store", first=12, expressions={}, obsolete_advice="")
    assert migrations.steps_after(0, "a database") == ["step 12", "step 13"]
    assert migrations.is_obsolete(11)


def test_migrations_do_not_reuse_schema_versions_of_development_builds():
    assert min(schema.MIGRATIONS.steps) > LAST_OBSOLETE_VERSION


@pytest.mark.parametrize(("version", "words"), [(99, "newer taskd"), (LAST_OBSOLETE_VERSION, "development build")])
async def test_too_new_or_too_old_database_is_rejected_and_unchanged(path, version, words):
    with contextlib.closing(apsw.Connection(str(path))) as connection:
        connection.pragma("user_version", version)
    before = dump(path)
    for use in (schema.prepare, prepare_restored):
        with pytest.raises(StoreError, match=words):
            use(path)
    assert dump(path) == before


async def test_failed_migration_leaves_database_unchanged(path, monkeypatch):
    monkeypatch.setitem(schema.MIGRATIONS.steps, schema.MIGRATIONS.latest_version + 1, "CREATE TABLE tasks (oops)")
    before = dump(path)
    with pytest.raises(StoreError):
        schema.prepare(path)
    assert dump(path) == before


def dump(path: Path) -> list[tuple[object, ...]]:
    with contextlib.closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as connection:
        version = connection.pragma("user_version")
        tables = list(connection.execute("SELECT name, sql FROM sqlite_schema ORDER BY name"))
        return [(version,), *tables, *connection.execute("SELECT * FROM tasks ORDER BY id")]
