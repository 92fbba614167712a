"""Backup files and `taskd restore`, which is atomic and never deletes existing state."""

import contextlib
import os
from itertools import pairwise
from pathlib import Path

import apsw
import pytest

from taskd.config.settings import Config, NodeSection
from taskd.core.tasks.job_numbers import JOB_COUNTER_NAME
from taskd.core.tasks.spec import TaskState
from taskd.daemon.admin.restore import restore, restore_warnings
from taskd.daemon.state_dir import StateDirectory, load_or_create_identity
from taskd.errors import AlreadyRunning, Conflict, StoreError
from taskd.store.cluster_name import ClusterMismatchError
from taskd.store.migrations import ObsoleteFormat
from taskd.store.sqlite import schema
from taskd.store.sqlite.online_backup import snapshot
from taskd.store.sqlite.store import SQLiteStore
from taskd.util.formats.backup_file import FORMAT, BackupFile, Manifest, encode_prefix, encode_suffix
from tests.support.store_samples import commit, commit_id, task_id, task_row, unfinished

NODE = 42
CREATED_UTC = 1_770_000_000.0


async def store_with(path: Path, *numbers: int) -> SQLiteStore:
    """Create a database with the given tasks, a term and a version vector."""
    path.parent.mkdir(parents=True, exist_ok=True)
    store = SQLiteStore(path)
    rows = [task_row(number, TaskState.QUEUED) for number in numbers]
    await store.commit(commit(rows, term=commit_id(3, NODE, 7, 0).term, version_vector=[commit_id(3, NODE, 7, 5)]))
    return store


def backup_of(database: Path, target: Path, **changes: object) -> Path:
    """Write a backup of `database` to `target`, in the format that the daemon sends."""
    database_copy = target.with_suffix(".copy")
    taken = snapshot(database, database_copy)
    fields = {
        "format": FORMAT, "made": "2026-02-02T02:40:00Z", "version": "0.1.0", "cluster": "default", "node_id": NODE,
        "node_name": "head", "store_id": taken.store_id, "schema": taken.schema, "bytes": taken.bytes,
        "sha256": taken.sha256, **changes,
    }  # fmt: skip
    manifest = Manifest(**fields)  # type: ignore[arg-type]
    target.write_bytes(encode_prefix(manifest, CREATED_UTC) + database_copy.read_bytes() + encode_suffix(manifest))
    database_copy.unlink()
    return target


@pytest.fixture
async def backup(tmp_path: Path) -> Path:
    """A backup of three tasks, taken from an open store that accepted another task afterward."""
    with contextlib.closing(await store_with(tmp_path / "old" / "taskd.db", 1, 2, 3)) as store:
        path = backup_of(store.path, tmp_path / "backup.tar")
        await store.commit(commit([task_row(4)]))
    return path


def files_of(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


async def test_restore_yields_state_as_of_backup(backup, tmp_path):
    restored = restore(backup, tmp_path / "new", is_forced=False, is_new_node=False)
    assert (restored.node_id, restored.moved_to, restored.manifest.node_name) == (NODE, None, "head")
    with contextlib.closing(SQLiteStore(restored.directory / "taskd.db")) as store:
        assert [row.id for row in await unfinished(store)] == [task_id(1), task_id(2), task_id(3)]
        assert store.store_id.hex() != restored.manifest.store_id, "the original store may still be in use"
        loaded = await store.load()
        assert (loaded.term, loaded.version_vector) == (commit_id(3, NODE, 7, 0).term, [commit_id(3, NODE, 7, 5)])
        assert loaded.is_empty, "it looks for other schedulers first, like an empty store"
        await store.commit(commit(term=commit_id(4, NODE, 8, 0).term))
        assert not (await store.load()).is_empty, "it has seen a leader since the restore"
    with contextlib.closing(StateDirectory(tmp_path / "new", ["scheduler"])) as state:
        assert load_or_create_identity(state, 0, CREATED_UTC).node_id == NODE
    assert (restored.directory / "taskd.db").stat().st_mode & 0o777 == 0o600


async def test_slurm_job_numbers_are_not_reused_after_restore(backup, tmp_path):
    counts = [0.0]  # The first backup has no jobs.
    for name in ("first", "second"):
        restored = restore(backup, tmp_path / name, is_forced=False, is_new_node=False)
        with contextlib.closing(SQLiteStore(restored.directory / "taskd.db")) as store:
            counts += [row.number for row in (await store.load()).metadata if row.name == JOB_COUNTER_NAME]
        backup = backup_of(restored.directory / "taskd.db", tmp_path / f"{name}.tar")
    assert [later - earlier >= 1_000_000 for earlier, later in pairwise(counts)] == [True, True]


async def test_backup_can_be_restored_as_new_node(backup, tmp_path):
    restored = restore(backup, tmp_path / "new", is_forced=False, is_new_node=True)
    assert restored.node_id == 0
    with contextlib.closing(StateDirectory(tmp_path / "new", ["scheduler"])) as state:
        assert load_or_create_identity(state, 0, CREATED_UTC + 1).node_id != NODE


async def test_forced_restore_moves_existing_database_and_wal_aside(backup, tmp_path):
    with contextlib.closing(await store_with(tmp_path / "state" / "scheduler" / "taskd.db", 8)) as store:
        await store.commit(commit([task_row(9)]))
        log = (tmp_path / "state" / "scheduler" / "taskd.db-wal").read_bytes()
        database = store.path.read_bytes()
    # Simulate a killed process: the last commits are only in the write-ahead log.
    store.path.write_bytes(database)
    store.path.with_name("taskd.db-wal").write_bytes(log)
    with pytest.raises(Conflict, match="--force"):
        restore(backup, tmp_path / "state", is_forced=False, is_new_node=False)
    restored = restore(backup, tmp_path / "state", is_forced=True, is_new_node=False)
    assert restored.moved_to is not None
    with contextlib.closing(apsw.Connection(str(restored.moved_to))) as connection:
        assert connection.execute("SELECT count(*) FROM tasks").get == 2
    second = restore(backup, tmp_path / "state", is_forced=True, is_new_node=False)
    assert second.moved_to not in (None, restored.moved_to)


@pytest.mark.parametrize("is_new_node", [False, True])
async def test_restored_state_keeps_cluster_name_of_backup(backup, tmp_path, is_new_node):
    restored = restore(backup, tmp_path / "new", is_forced=False, is_new_node=is_new_node)
    other = NodeSection(state_dir=str(tmp_path / "new"), cluster="test")
    assert "belongs to the cluster 'default'" in restore_warnings(restored.directory, Config(node=other))[0]
    with pytest.raises(ClusterMismatchError):
        StateDirectory.from_settings(other, ["scheduler"])
    StateDirectory.from_settings(NodeSection(state_dir=other.state_dir), ["scheduler"]).close()


async def test_restore_fails_while_daemon_is_running(backup, tmp_path):
    with contextlib.closing(StateDirectory(tmp_path / "state", ["scheduler"])), pytest.raises(AlreadyRunning):
        restore(backup, tmp_path / "state", is_forced=True, is_new_node=False)


async def test_restore_rejects_directory_of_another_node(backup, tmp_path):
    with contextlib.closing(StateDirectory(tmp_path / "state", ["scheduler"])) as state:
        load_or_create_identity(state, 5, CREATED_UTC)
    with pytest.raises(Conflict, match="belongs to node 5"):
        restore(backup, tmp_path / "state", is_forced=False, is_new_node=False)


def truncate(content: bytes) -> bytes:
    return content[: len(content) // 2]


def flip_bit(content: bytes) -> bytes:
    offset = len(content) // 2
    return content[:offset] + bytes([content[offset] ^ 1]) + content[offset + 1 :]


@pytest.mark.parametrize(
    ("spoil", "says"),
    [
        (truncate, "is incomplete|is corrupt"),
        (flip_bit, "checksum"),
        (lambda content: content[:700], "not a taskd backup|is incomplete"),
        (lambda content: b"", "not a taskd backup"),
        (lambda content: b"\0" * 4096, "not a taskd backup"),
        (lambda content: b"PK" + content, "not a taskd backup"),
        (lambda content: content.replace(b'"format": 1', b'"format": 2'), "format 2"),
        (lambda content: content.replace(b'"bytes"', b'"bites"'), "not a taskd backup"),
        (lambda content: content.replace(b"taskd.db", b"taskd.xx"), "is incomplete"),
    ],
)
async def test_restoring_corrupt_backup_leaves_existing_state_unchanged(backup, tmp_path, spoil, says):
    with contextlib.closing(await store_with(tmp_path / "state" / "scheduler" / "taskd.db", 8)):
        pass
    before = files_of(tmp_path / "state" / "scheduler")
    backup.write_bytes(spoil(backup.read_bytes()))
    with pytest.raises(StoreError, match=says):
        restore(backup, tmp_path / "state", is_forced=True, is_new_node=False)
    after = files_of(tmp_path / "state" / "scheduler")
    assert {name: content for name, content in after.items() if name != "lock"} == before


async def test_backup_with_newer_database_schema_is_rejected(tmp_path):
    with contextlib.closing(await store_with(tmp_path / "old" / "taskd.db", 1)) as store:
        path = store.path
    with contextlib.closing(apsw.Connection(os.fspath(path))) as connection:
        connection.pragma("user_version", schema.MIGRATIONS.latest_version + 1)
    backup = backup_of(path, tmp_path / "backup.tar")
    with pytest.raises(StoreError, match="newer taskd"):
        restore(backup, tmp_path / "new", is_forced=False, is_new_node=False)
    assert set(files_of(tmp_path / "new" / "scheduler")) == {"lock"}


async def test_obsolete_backup_is_rejected_before_creating_directory(tmp_path):
    with contextlib.closing(await store_with(tmp_path / "old" / "taskd.db", 1)) as store:
        backup = backup_of(store.path, tmp_path / "backup.tar", schema=11)
    with pytest.raises(ObsoleteFormat, match="the build that made it"):
        restore(backup, tmp_path / "new", is_forced=True, is_new_node=False)
    assert not (tmp_path / "new").exists()


async def test_missing_backup_file_raises_store_error(tmp_path):
    with pytest.raises(StoreError, match="cannot be read"):
        BackupFile(tmp_path / "none")


async def test_restoring_backup_of_corrupt_database_leaves_existing_state_unchanged(backup, tmp_path):
    directory = restore(backup, tmp_path / "new", is_forced=False, is_new_node=False).directory
    before = files_of(directory)
    database = tmp_path / "old" / "taskd.db"
    with contextlib.closing(apsw.Connection(str(database))) as connection:
        connection.execute("CREATE TABLE damaged (value); INSERT INTO damaged VALUES (NULL)")
        connection.pragma("writable_schema", "on")
        connection.execute(
            "UPDATE sqlite_schema SET sql = 'CREATE TABLE damaged (value NOT NULL)' WHERE name = 'damaged'"
        )
    corrupt_backup = backup_of(database, tmp_path / "damaged.tar")
    with pytest.raises(StoreError, match="the database in the backup is corrupt"):
        restore(corrupt_backup, tmp_path / "new", is_forced=True, is_new_node=False)
    assert files_of(directory) == before
