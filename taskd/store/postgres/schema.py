"""Creates the tables, and upgrades the tables of an older taskd. Each file in sql/ makes the next version."""

from __future__ import annotations

import logging
from importlib.resources import files
from typing import Any

from taskd.errors import StoreError

# Not to_regclass: its cache may be older than the commit of the scheduler that we have waited for.
_HAS_TABLE = "SELECT EXISTS (SELECT FROM pg_tables WHERE schemaname = $1 AND tablename = $2)"

_log = logging.getLogger(__name__)


class MovedBack(StoreError):
    """Its tasks were moved back to a scheduler: remove `url` from [store] there. To start again with this database:
    psql -c 'DROP SCHEMA taskd_moved_back CASCADE'"""


def migrations() -> list[str]:
    """The SQL that makes each version, from version 1 on."""
    found = files(__package__).joinpath("sql").iterdir()
    return [file.read_text() for file in sorted(found, key=lambda file: file.name) if file.name.endswith(".sql")]


async def prepare_tables(connection: Any) -> None:
    """Bring the schema to the newest version. This is one transaction, so a crash leaves the old or the new version.

    Raises:
        MovedBack: The tasks of this database were moved back to a scheduler.
        StoreError: A newer taskd has upgraded the database.
    """
    steps = migrations()
    async with connection.transaction():
        await connection.execute("SELECT pg_advisory_xact_lock(7710)")  # Several schedulers may start.
        version = await _version(connection)
        if version == len(steps):
            return
        if version > len(steps):
            raise StoreError(
                f"the database was upgraded by a newer taskd (version {version} of the schema, this one knows "
                f"{len(steps)}): upgrade taskd on this machine"
            )
        if version:
            fields = {"from": version, "to": len(steps)}
            _log.info("the database is brought up to date; a large one takes a while", extra={"fields": fields})
        elif await connection.fetchval(_HAS_TABLE, "taskd_moved_back", "tasks"):
            raise MovedBack()
        for step in steps[version:]:
            await connection.execute(step)
        await connection.execute("UPDATE taskd.version SET number = $1", len(steps))


async def _version(connection: Any) -> int:
    """The version of the schema; 0 for a database without our tables."""
    if await connection.fetchval(_HAS_TABLE, "taskd", "version"):
        return int(await connection.fetchval("SELECT number FROM taskd.version"))
    return 1 if await connection.fetchval(_HAS_TABLE, "taskd", "tasks") else 0
