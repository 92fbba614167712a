"""Moves the tasks of stopped schedulers from SQLite into a shared database, and back."""

# ruff: noqa: S608 - the SQL interpolates only our own column names

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import apsw
from msgspec.structs import astuple

from taskd.core.events import Loaded
from taskd.errors import Conflict, StoreError
from taskd.protocol.messages import CommitId, Term
from taskd.store.base import metadata_values
from taskd.store.cluster_name import record_cluster, recorded_cluster
from taskd.store.postgres.queries import (
    COMMIT_ID_COLUMNS,
    EARLIER_TERMS,
    IN_USE,
    LOCK_LAST_COMMIT,
    METADATA_COLUMNS,
    SET_LAST_COMMIT,
    TASK_COLUMNS,
    commit_id_values,
    read_commit_id,
)
from taskd.store.postgres.store import MOVE_IN_PROGRESS_LSN, PostgresStore
from taskd.store.searches import COLUMNS
from taskd.store.sqlite import queries
from taskd.store.sqlite.changes import INSERT, apply_write
from taskd.store.sqlite.expressions import IS_UNFINISHED
from taskd.store.sqlite.schema import MIGRATIONS, open_reader, open_writer, prepare, translate_error
from taskd.store.sqlite.wire import Write


async def move(database: Path, url: str, *, is_running: bool) -> int | None:
    """Copy missing data into the shared database, and mark the SQLite database as moved.

    Args:
        is_running: The scheduler is still running. Only copy, so that the real move later has less to do.

    Returns:
        The number of tasks, or None if another scheduler already moved them.

    Raises:
        Conflict: Each database has tasks that the other does not.
        ClusterMismatchError: The two databases belong to different clusters.
        StoreError, StoreUnavailable: One of the databases cannot be used.
    """
    if not is_running:
        prepare(database)  # Upgrades the SQLite database to the latest schema.
    store = PostgresStore(url, bytes(16))
    try:
        await store.open(is_moving=True)
        if cluster := recorded_cluster(database.parent):
            await store.claim_for_cluster(cluster)
        with contextlib.closing(open_reader(database)) as source:
            if source.pragma("user_version") != MIGRATIONS.latest_version:
                raise StoreError(f"{database} is in use by another version of taskd: restart the scheduler first")
            # Read the version vector first. It does not cover later changes, so the next move recopies them.
            source_state = queries.load(source)
            async with store.writing() as target:
                has_copied = await _copy(source, source_state, target, _bare_url(url), is_running=is_running)
            count: int | None = next(source.execute("SELECT count(*) FROM tasks"))[0] if has_copied else None
        if not is_running:
            with contextlib.closing(open_writer(database)) as connection:
                connection.execute("INSERT OR REPLACE INTO meta VALUES ('moved', ?)", (_bare_url(url).encode(),))
        return count
    except apsw.Error as error:
        raise translate_error(error, database) from error
    finally:
        store.close()


async def _copy(
    source: apsw.Connection, source_state: Loaded, target: Any, target_url: str, *, is_running: bool
) -> bool:
    """Copy missing changes from SQLite (`source`) to PostgreSQL (`target`), in the caller's transaction.

    If the source scheduler `is_running`, the move is marked as unfinished, so that no scheduler can lead from this
    copy. Returns False if `target` is already in use and up to date. Raises Conflict if it is in use and the two have
    diverged.
    """
    if source_state.term is None:
        raise StoreError(
            "this scheduler has no tasks yet, so there is nothing to move: set `[store] url` and start the scheduler"
        )
    last = read_commit_id(await target.fetchrow(LOCK_LAST_COMMIT))
    has_leader = last.term.epoch != 0
    source_lsns = {commit_id.term: commit_id.lsn for commit_id in source_state.version_vector}
    target_lsns = {
        commit_id.term: commit_id.lsn for commit_id in map(read_commit_id, await target.fetch(EARLIER_TERMS))
    }
    if has_leader:
        target_lsns[last.term] = last.lsn
    source_has_more = any(lsn > target_lsns.get(term, 0) for term, lsn in source_lsns.items())
    target_has_more = any(lsn > source_lsns.get(term, 0) for term, lsn in target_lsns.items())
    if has_leader and not source_has_more:
        return False
    if has_leader and target_has_more:
        raise Conflict(
            f"{target_url} and this scheduler have diverged: each has tasks that the other does not. "
            "To use this scheduler's tasks: psql -c 'DROP SCHEMA taskd CASCADE', and move again"
        )
    if target_has_more:
        # The shared database holds another cluster's data, or a backup was restored since the last copy. Start over.
        target_lsns = {}
    await _copy_tasks(source, target, target_lsns)
    await _copy_state(source_state, target, is_running=is_running)
    return True


async def _copy_tasks(source: apsw.Connection, target: Any, target_lsns: dict[Term, int]) -> None:
    """Copy the tasks changed since `target_lsns`, the target's version vector, or replace all if it is empty."""
    is_incremental = bool(target_lsns)
    if is_incremental:
        # Delete the tasks that finished since the last copy. They are recopied unless they were purged. The next leader
        # purges tasks that had finished earlier.
        finished_ids = {row["id"] for row in await target.fetch("SELECT id FROM taskd.tasks WHERE is_open")}
        finished_ids.difference_update(id for (id,) in source.execute(f"SELECT id FROM tasks WHERE {IS_UNFINISHED}"))
        await target.execute("DELETE FROM taskd.tasks WHERE id = ANY ($1)", finished_ids)
    else:
        await target.execute("TRUNCATE taskd.tasks")
    version_vector = [CommitId(term, lsn) for term, lsn in target_lsns.items()]
    after = b""
    while True:
        rows, after = queries.missing_rows(source, version_vector, after)
        if is_incremental:
            await target.execute("DELETE FROM taskd.tasks WHERE id = ANY ($1)", [row.id for row in rows])
        values = map(astuple, rows)
        await target.copy_records_to_table("tasks", schema_name="taskd", columns=list(TASK_COLUMNS), records=values)
        if not after:
            break
    if not is_incremental:
        await target.execute("ANALYZE taskd.tasks")


async def _copy_state(source_state: Loaded, target: Any, *, is_running: bool) -> None:
    """Replace everything in the shared database except the tasks.

    While the scheduler `is_running`, the move is marked as unfinished, so that no scheduler can lead from this copy.
    """
    assert source_state.term is not None
    lsns = {commit_id.term: commit_id.lsn for commit_id in source_state.version_vector}
    last = (
        CommitId(Term(0, 0, 0), MOVE_IN_PROGRESS_LSN)
        if is_running
        else CommitId(source_state.term, lsns.pop(source_state.term, 0))
    )
    await target.execute(SET_LAST_COMMIT, *commit_id_values(last))
    for table, columns, records in (
        ("version_vector", COMMIT_ID_COLUMNS, [commit_id_values(CommitId(term, lsn)) for term, lsn in lsns.items()]),
        ("metadata", METADATA_COLUMNS, [metadata_values(row) for row in source_state.metadata]),
    ):
        await target.execute(f"DELETE FROM taskd.{table}")
        await target.copy_records_to_table(table, schema_name="taskd", columns=list(columns), records=records)


async def move_back(temp_path: Path, url: str, install: Callable[[], None]) -> int:
    """Export the shared database to a new SQLite file at `temp_path`, and return the number of tasks.

    `install` is called to move the file to its destination.

    Raises MovedBack, Conflict, ClusterMismatchError, StoreError, StoreUnavailable.
    """
    store = PostgresStore(url, bytes(16))
    try:
        await store.open()
        async with store.writing() as connection:
            if await connection.fetchval(IN_USE):  # Tasks that a scheduler accepts from now on would be lost.
                raise Conflict(
                    f"a scheduler is still using {_bare_url(url)}: first run `sudo systemctl stop taskd@scheduler` on "
                    "every scheduler"
                )
        loaded = await store.load()
        if loaded.term is None:
            raise StoreError(f"{_bare_url(url)} has no tasks")
        if cluster := recorded_cluster(temp_path.parent):
            await store.claim_for_cluster(cluster)
        prepare(temp_path)
        with contextlib.closing(open_writer(temp_path)) as target:
            target.execute("BEGIN")
            async with store.writing() as source:
                count = 0
                async for row in source.cursor(f"SELECT {COLUMNS} FROM taskd.tasks ORDER BY id", prefetch=5000):
                    target.execute(INSERT, tuple(row))
                    count += 1
            metadata = list(map(metadata_values, loaded.metadata))
            version_vector = list(map(commit_id_values, loaded.version_vector))
            apply_write(
                target,
                Write(queries.encode_json(loaded.term), [], [], version_vector=version_vector, metadata=metadata),
            )
            target.execute("COMMIT")
            target.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
        if cluster := await store.cluster():
            record_cluster(temp_path.parent, cluster)
        install()
        async with store.writing() as connection:
            await connection.execute("ALTER SCHEMA taskd RENAME TO taskd_moved_back")
        return count
    except apsw.Error as error:
        raise translate_error(error, temp_path) from error
    finally:
        store.close()


def _bare_url(url: str) -> str:
    """Strip the credentials and query from a database URL."""
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"
