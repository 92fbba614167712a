"""Creates the PostgreSQL tables, or upgrades those written by an older taskd."""

import logging
from typing import Any

from taskd.errors import StoreError
from taskd.store.migrations import Migrations
from taskd.store.postgres import expressions, queries

MIGRATIONS = Migrations(
    "taskd.store.postgres",
    first=9,
    expressions=vars(expressions),
    obsolete_advice="to continue without its tasks, results and schedules, stop all schedulers, "
    "run this in that database with psql, and try again:\n  ALTER SCHEMA taskd RENAME TO taskd_obsolete;",
)
MIGRATION_LOCK_ID = 7710  # Serializes schedulers that start concurrently. Arbitrary, but the same in every version.
# Avoid to_regclass: its cache may predate the commit of the scheduler that we waited for.
_HAS_TABLE = "SELECT EXISTS (SELECT FROM pg_tables WHERE schemaname = $1 AND tablename = $2)"

_log = logging.getLogger(__name__)


class MovedBack(StoreError):
    """Its tasks were moved back to a scheduler: remove `url` from [store] there. To start again with this database:
    psql -c 'DROP SCHEMA taskd_moved_back CASCADE'"""


async def prepare_tables(connection: Any) -> None:
    """Migrate the schema to the latest version in one transaction, so that a crash leaves either version intact.

    Raises:
        MovedBack: This database's tasks were moved back to a scheduler.
        StoreError: The database is too new or too old.
    """
    async with connection.transaction():
        await connection.execute("SELECT pg_advisory_xact_lock($1)", MIGRATION_LOCK_ID)
        version = await _version(connection)
        steps = MIGRATIONS.steps_after(version, "the shared database")
        if not steps:
            return
        if version:
            fields = {"from": version, "to": MIGRATIONS.latest_version}
            _log.info("the database is being upgraded; a large one takes a while", extra={"fields": fields})
        elif await connection.fetchval(_HAS_TABLE, "taskd_moved_back", "tasks"):
            raise MovedBack()
        await connection.execute(queries.MAKE_DURABLE)
        for step in steps:
            await connection.execute(step)
        await connection.execute("UPDATE taskd.version SET number = $1", MIGRATIONS.latest_version)


async def _version(connection: Any) -> int:
    """Return the schema version, or 0 if the database has no taskd tables."""
    if await connection.fetchval(_HAS_TABLE, "taskd", "version"):
        return int(await connection.fetchval("SELECT number FROM taskd.version"))
    # Version 1 had no `version` table.
    return 1 if await connection.fetchval(_HAS_TABLE, "taskd", "tasks") else 0
