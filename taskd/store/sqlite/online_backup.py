"""Backs up a live database in a separate process, and prepares a backup for restore.

VACUUM INTO copies a single snapshot; later commits proceed and are not included. SQLite's backup API would restart
after each commit.
"""

import contextlib
import hashlib
import os
import secrets
import signal
import sys
from pathlib import Path

import apsw
import msgspec
from msgspec import Struct

from taskd.core.tasks.job_numbers import JOB_COUNTER_NAME
from taskd.errors import DatabaseCorrupt, StoreError
from taskd.store.sqlite.expressions import EMPTY_BLOB
from taskd.store.sqlite.schema import APPLICATION_ID, MIGRATIONS, open_reader, open_writer, translate_error
from taskd.util.system import linux

NICE = 10  # The backup process runs at a lower priority than the daemon.
# Jobs submitted after a backup may still be running, and scripts may still have their numbers. A restore therefore
# skips ahead in job numbers, by a random amount because the same backup can be restored twice.
SKIPPED_COUNTS = range(1_000_000, 10_000_000)
_SKIP_COUNTS = f"""INSERT INTO metadata
    SELECT 'mark', '', :name, {EMPTY_BLOB}, :counts, 0, epoch, node_id, boot, lsn, epoch, node_id, boot, lsn
    FROM version_vector WHERE true LIMIT 1
    ON CONFLICT DO UPDATE SET number = number + :counts"""  # noqa: S608 - a constant
READ_BYTES = 1 << 20
CORRUPT_STATUS = 3  # The exit code if the database is corrupt.


class Snapshot(Struct, frozen=True):
    """Metadata of a finished database backup."""

    schema: int
    store_id: str  # 32 hexadecimal digits
    bytes: int
    sha256: str


def snapshot(database: Path, target: Path) -> Snapshot:
    """Copy a consistent snapshot of a database to a new file. Raises StoreError."""
    try:
        with contextlib.closing(open_reader(database)) as connection:
            connection.pragma("synchronous", "off")  # The caller makes the copy durable.
            connection.execute("VACUUM INTO ?", (os.fspath(target),))
    except apsw.Error as error:
        raise translate_error(error, database) from error
    return describe(target)


def describe(target: Path) -> Snapshot:
    """Return the schema version, store ID, size and checksum of a finished backup. Raises StoreError."""
    try:
        with contextlib.closing(open_reader(target)) as connection:
            schema = connection.pragma("user_version")
            store_id = connection.execute("SELECT value FROM meta WHERE key = 'store_id'").get
    except apsw.Error as error:
        raise translate_error(error, target) from error
    assert isinstance(schema, int), schema
    assert isinstance(store_id, bytes), store_id
    digest = hashlib.sha256()
    with target.open("rb") as file:
        while chunk := file.read(READ_BYTES):
            digest.update(chunk)
    return Snapshot(schema, store_id.hex(), target.stat().st_size, digest.hexdigest())


def main(arguments: list[str]) -> None:
    """Entry point of the backup process, with the arguments DATABASE TARGET PARENT.

    Prints the result as JSON to stdout, or an error to stderr.
    """
    database, target, parent = arguments
    with contextlib.suppress(OSError):  # A sandbox may forbid the call.
        linux.prctl(linux.PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != int(parent):  # The parent died before the signal was set up.
        return
    os.nice(NICE)
    try:
        result = snapshot(Path(database), Path(target))
    except StoreError as error:
        sys.stderr.write(error.message)
        sys.exit(CORRUPT_STATUS if isinstance(error, DatabaseCorrupt) else 1)
    os.write(sys.stdout.fileno(), msgspec.json.encode(result))


def checkpoint(database: Path) -> None:
    """Checkpoint an unused database's write-ahead log, so that the main file is complete.

    A corrupt database is left unchanged.
    """
    with contextlib.suppress(apsw.Error), contextlib.closing(open_writer(database)) as connection:
        connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)


def prepare_restored(path: Path) -> None:
    """Verify and upgrade the backup at `path`, and give it a new identity so that a scheduler can start from it.

    It gets a new store ID, because the original may still be in use. Its contents may be stale, so its scheduler
    searches for others before leading, like one with an empty disk. Raises StoreError if it is corrupt, newer than this
    version, or not a taskd database.
    """
    try:
        with contextlib.closing(apsw.Connection(os.fspath(path), flags=apsw.SQLITE_OPEN_READWRITE)) as connection:
            version = connection.pragma("user_version")
            if connection.pragma("application_id") != APPLICATION_ID:
                raise StoreError(f"{path} is a database of another program")
            migrations = MIGRATIONS.steps_after(version, "the database in the backup")
            problem = connection.execute("PRAGMA integrity_check(1)").get
            if problem != "ok":
                raise StoreError(f"the database in the backup is corrupt: {problem}")
            connection.pragma("journal_mode", "delete")  # Without a write-ahead log, the whole database is in one file.
            connection.pragma("synchronous", "full")
            with connection:
                for migration in migrations:
                    connection.execute(migration)
                connection.pragma("user_version", MIGRATIONS.latest_version)
                connection.execute("DELETE FROM meta WHERE key = 'writer'")
                connection.execute("UPDATE meta SET value = ? WHERE key = 'store_id'", (secrets.token_bytes(16),))
                connection.execute("INSERT OR REPLACE INTO meta VALUES ('restored', ?)", (bytes([True]),))
                connection.execute(_SKIP_COUNTS, {"name": JOB_COUNTER_NAME, "counts": secrets.choice(SKIPPED_COUNTS)})
    except apsw.Error as error:
        raise translate_error(error, path) from error
