"""Implements `taskd store`: checks a shared database and migrates a scheduler's tasks. Requires asyncpg."""

import asyncio
import contextlib
import time
from pathlib import Path
from typing import NamedTuple

from taskd.daemon.admin.restore import DATABASE, make_durable, retire_database
from taskd.daemon.lost_state import clear_state_marker
from taskd.daemon.state_dir import StateDirectory
from taskd.errors import AlreadyRunning, ConfigError
from taskd.store.postgres import move as copies
from taskd.store.postgres.schema import MovedBack
from taskd.store.postgres.store import PostgresStore
from taskd.store.sqlite import queries
from taskd.store.sqlite.schema import open_reader
from taskd.util.system.file_status import path_exists


class ServerReport(NamedTuple):
    """The result of `taskd store check`. `last_leader` is a node ID, or None if the database has no tasks yet."""

    version: str
    last_leader: int | None
    round_trip_ms: float
    replicated: bool


async def check(url: str) -> ServerReport:
    """Probe a PostgreSQL server for its version, last leader, round-trip time, and synchronous replication.

    Creates any missing tables. Raises StoreUnavailable, StoreError.
    """
    store = PostgresStore(url, bytes(16))
    with contextlib.closing(store):
        version = await store.open()
        started_at = time.perf_counter()
        for _ in range(20):
            heartbeat = await store.exchange_heartbeat(None)
        round_trip_ms = (time.perf_counter() - started_at) / 20 * 1000
    last_leader = heartbeat.term.node_id if heartbeat.term.epoch else None
    return ServerReport(str(version), last_leader, round_trip_ms, heartbeat.is_replicated)


def move(state_dir: Path, url: str) -> tuple[int | None, bool]:
    """Move the tasks of the scheduler with this state directory into a shared database.

    Returns:
        The number of tasks, or None if another scheduler has already moved them; and whether the scheduler is running.
        If it is running, the tasks were only copied, which makes the next call fast.

    Raises:
        Conflict, ConfigError, StoreError, StoreUnavailable: The tasks were not moved.
    """
    database = state_dir / "scheduler" / DATABASE
    with contextlib.suppress(PermissionError):  # StateDirectory reports a permission error below.
        if not path_exists(database):  # Check before locking, which would create an empty state directory.
            raise ConfigError(f"{database} does not exist: specify the scheduler's directory with --state-dir")
    try:
        state = StateDirectory(state_dir, ["scheduler"])
    except AlreadyRunning:
        return asyncio.run(copies.move(database, url, is_running=True)), True
    with contextlib.closing(state):
        count = asyncio.run(copies.move(database, url, is_running=False))
        make_durable(state.main, state_dir)
    return count, False


def move_back(state_dir: Path, url: str) -> int | None:
    """Move the tasks back into the scheduler's local database.

    Returns the number of tasks, or None if another scheduler already has them and will replicate them. Raises
    AlreadyRunning, ConfigError, StoreError, StoreUnavailable.
    """
    with contextlib.closing(StateDirectory(state_dir, ["scheduler"])) as state:
        database = state.main / DATABASE
        new_database = database.with_name("moving-back.db")
        new_database.unlink(missing_ok=True)  # Left over from an interrupted move.

        def replace_database() -> None:
            if path_exists(database):
                retire_database(database)
            new_database.rename(database)
            make_durable(state.main, state_dir)

        try:
            return asyncio.run(copies.move_back(new_database, url, replace_database))
        except MovedBack:
            # Another scheduler took the tasks, so rename our stale database and start empty. A database that was never
            # moved to PostgreSQL is kept.
            if path_exists(database):  # A scheduler that joined after the move has none.
                with contextlib.closing(open_reader(database)) as reader:
                    if queries.moved_to(reader) is None:
                        raise
                retire_database(database)
            clear_state_marker(state.main)
            return None
