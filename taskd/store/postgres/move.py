"""Moves the tasks of stopped schedulers into a shared database, and back."""

# ruff: noqa: S608 - the SQL is made of column names of our own

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import apsw
from msgspec.structs import astuple

from taskd.core.events import Loaded
from taskd.errors import Conflict, StoreError
from taskd.protocol.messages import CommitId, TaskRow, Term
from taskd.store.base import metadata_values, node_values
from taskd.store.postgres.queries import IN_USE
from taskd.store.postgres.store import UNFINISHED, PostgresStore
from taskd.store.searches import COLUMNS
from taskd.store.sqlite import queries
from taskd.store.sqlite.changes import INSERT, apply
from taskd.store.sqlite.schema import explain, open_reader, open_writer, prepare
from taskd.store.sqlite.wire import Write

_COLUMNS = TaskRow.__struct_fields__


async def move(database: Path, url: str, *, is_running: bool) -> int | None:
    """Copy what the shared database lacks, and mark the old one. Returns how many tasks there are; None if another
    scheduler has moved them already. `is_running`: the scheduler goes on, and this leaves less for the move itself.
    Raises Conflict, StoreError, StoreAway."""
    if not is_running:
        prepare(database)  # This upgrades it.
    store = PostgresStore(url, bytes(16))
    try:
        await store.open(is_moving=True)
        with contextlib.closing(open_reader(database)) as source:
            ours = queries.load(source)  # First: it does not cover what changes meanwhile, so that is copied again.
            async with store.writing() as target:
                has_copied = await _copy(source, ours, target, _place(url), is_running=is_running)
            count: int | None = next(source.execute("SELECT count(*) FROM tasks"))[0] if has_copied else None
        if not is_running:
            with contextlib.closing(open_writer(database)) as connection:
                connection.execute("INSERT OR REPLACE INTO meta VALUES ('moved', ?)", (_place(url).encode(),))
        return count
    except apsw.Error as error:
        raise explain(error, database) from error
    finally:
        store.close()


async def _copy(source: apsw.Connection, ours: Loaded, target: Any, place: str, *, is_running: bool) -> bool:
    """Copy in one transaction. Returns whether there was anything to move."""
    if ours.term is None:
        raise StoreError("this scheduler has no tasks yet: set `[store] url` and start it")
    *leads, lsn, _ = await target.fetchrow("SELECT * FROM taskd.reign FOR UPDATE")
    lsns = {commit_id.term: commit_id.lsn for commit_id in ours.version_vector}
    known = {Term(*it[:3]): it[3] for it in await target.fetch("SELECT * FROM taskd.seen")}
    if leads[0]:
        known[Term(*leads)] = lsn
    knows_more = any(lsn > known.get(term, 0) for term, lsn in lsns.items())
    lacks_some = any(lsn > lsns.get(term, 0) for term, lsn in known.items())
    if leads[0] and not knows_more:
        return False
    if leads[0] and lacks_some:
        raise Conflict(
            f"both {place} and this scheduler have tasks that the other one lacks. "
            "To use those of this one: psql -c 'DROP SCHEMA taskd CASCADE', and move again"
        )
    if lacks_some:
        known = {}  # The copy is of another cluster, or a backup was restored since.
    if known:
        # What has ended since is copied again, unless it was purged. The next leader purges what had ended before.
        ended = {it[0] for it in await target.fetch("SELECT id FROM taskd.tasks WHERE is_open")}
        ended.difference_update(id for (id,) in source.execute("SELECT id FROM tasks WHERE state < 20"))
        await target.execute("DELETE FROM taskd.tasks WHERE id = ANY ($1)", ended)
    else:
        await target.execute("TRUNCATE taskd.tasks")
    version_vector = [CommitId(term, lsn) for term, lsn in known.items()]
    after = b""
    while True:
        rows, after = queries.lacking(source, version_vector, after)
        if known:
            await target.execute("DELETE FROM taskd.tasks WHERE id = ANY ($1)", [row.id for row in rows])
        values = map(astuple, rows)
        await target.copy_records_to_table("tasks", schema_name="taskd", columns=_COLUMNS, records=values)
        if not after:
            break
    if not known:
        await target.execute("ANALYZE taskd.tasks")
    reign = (0, 0, 0, UNFINISHED) if is_running else (*astuple(ours.term), lsns.pop(ours.term, 0))
    await target.execute("UPDATE taskd.reign SET epoch = $1, node_id = $2, boot = $3, lsn = $4", *reign)
    for table, records in {
        "seen": [(*astuple(term), lsn) for term, lsn in lsns.items()],
        "nodes": [node_values(row) for row in ours.nodes],
        "named": [metadata_values(row) for row in ours.metadata],
    }.items():
        await target.execute(f"DELETE FROM taskd.{table}")
        await target.copy_records_to_table(table, schema_name="taskd", records=records)
    return True


async def move_back(copy: Path, url: str, replace: Callable[[], None]) -> int:
    """Write everything into a new database at `copy`, which `replace` then puts into its final place. Returns how many
    tasks there are. Raises MovedBack, Conflict, StoreError, StoreAway."""
    store = PostgresStore(url, bytes(16))
    try:
        await store.open()
        async with store.writing() as connection:
            if await connection.fetchval(IN_USE):  # What they accept from now on would be lost.
                raise Conflict(
                    f"a scheduler uses {_place(url)}: first run `sudo systemctl stop taskd@scheduler` on each of them"
                )
        loaded = await store.load()
        if loaded.term is None:
            raise StoreError(f"{_place(url)} has no tasks")
        prepare(copy)
        with contextlib.closing(open_writer(copy)) as target:
            target.execute("BEGIN")
            async with store.writing() as source:
                count = 0
                async for row in source.cursor(f"SELECT {COLUMNS} FROM taskd.tasks ORDER BY id", prefetch=5000):
                    target.execute(INSERT, tuple(row))
                    count += 1
            nodes = list(map(node_values, loaded.nodes))
            metadata = list(map(metadata_values, loaded.metadata))
            version_vector = [(*astuple(commit_id.term), commit_id.lsn) for commit_id in loaded.version_vector]
            apply(
                target,
                Write(
                    queries.encode_json(loaded.term), [], [], nodes, version_vector=version_vector, metadata=metadata
                ),
            )
            target.execute("COMMIT")
            target.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
        replace()
        async with store.writing() as connection:
            await connection.execute("ALTER SCHEMA taskd RENAME TO taskd_moved_back")
        return count
    except apsw.Error as error:
        raise explain(error, copy) from error
    finally:
        store.close()


def _place(url: str) -> str:
    """A database without the password in its URL."""
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"
