"""The SQLite database file: library version checks, format detection, creation, upgrade and opening."""

import contextlib
import errno
import logging
import os
import secrets
from pathlib import Path

import apsw
from msgspec import Struct

from taskd.errors import DatabaseCorrupt, DatabaseFull, StoreError
from taskd.store.migrations import Migrations
from taskd.store.sqlite import expressions
from taskd.store.sqlite.reserve import BallastFile

APPLICATION_ID = 0x7461736B  # "task": identifies our files.
# The page size. Large rows are 10 to 30 % faster than with 4096 bytes, and small rows are equally fast.
PAGE_BYTES = 8192
BUSY_TIMEOUT_S = 10.0  # How long to wait for another program, for example a backup, that has locked the database.
WRITER_CACHE_KIB = 16 << 10
WAL_BYTES_KEPT = 64 << 20  # A log that has grown beyond this size is truncated.
MIGRATIONS = Migrations(
    "taskd.store.sqlite",
    first=13,
    expressions=vars(expressions),
    obsolete_advice="move it aside to start with an empty one",
)

_logger = logging.getLogger("taskd")
_CORRUPTION_ADVICE = "restore a backup, or move the file away to start with an empty one"


class StoreIdentity(Struct, frozen=True):
    """The result of opening a database."""

    store_id: bytes  # 16 random bytes, generated when the database is created
    # 16 random bytes, regenerated each time the database is opened. Only the process with this token may write.
    writer: bytes


def check_library(version: str, compile_options: tuple[str, ...]) -> None:
    """Raise StoreError if this SQLite version can lose commits or is missing required features.

    Up to 3.51.2, a checkpoint concurrent with a commit can corrupt a database in WAL mode. This is fixed in 3.51.3 and
    in two older branches.
    """
    numbers = tuple(int(part) for part in version.split("."))
    is_fixed = numbers >= (3, 51, 3) or (3, 50, 7) <= numbers < (3, 51) or (3, 44, 6) <= numbers < (3, 45)
    if not is_fixed:
        raise StoreError(
            f"SQLite {version} has a bug that can lose committed data (write-ahead log): install a newer apsw, "
            "whose bundled SQLite is 3.51.3 or later"
        )
    if "ENABLE_CARRAY" not in compile_options:
        raise StoreError("this SQLite was built without carray: install apsw from PyPI, which bundles one with it")


def prepare(path: Path) -> StoreIdentity:
    """Create or upgrade the database and become its sole writer, locking out processes that opened it earlier.

    Raises DatabaseFull if the disk is full even after releasing the reserved space. Raises StoreError if the file is
    not a taskd database, is newer than this version, is corrupt, or is not writable. In both cases nothing was changed.
    """
    check_library(apsw.sqlite_lib_version(), apsw.compile_options)
    try:
        BallastFile(path).free_space_for_open()
        with contextlib.suppress(FileExistsError):  # Private from the start, because tasks may have secrets in `env`.
            os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o600))
    except OSError as error:
        if error.errno == errno.ENOSPC:
            raise DatabaseFull(f"the disk containing {path} is full: free some space") from error
        raise StoreError(f"{path} cannot be created: {error.strerror}") from error
    try:
        with contextlib.closing(_open(path, apsw.SQLITE_OPEN_READONLY)) as connection:
            _check_format(connection, path)
        with contextlib.closing(open_writer(path, is_new=True)) as connection:
            return _upgrade_and_become_writer(connection, path)
    except apsw.Error as error:
        raise translate_error(error, path) from error


def open_writer(path: Path, *, is_new: bool = False) -> apsw.Connection:
    """Open a writable connection with automatic checkpoints disabled. Raises apsw.Error, StoreError."""
    connection = _open(path, apsw.SQLITE_OPEN_READWRITE)
    if is_new:
        connection.pragma("page_size", PAGE_BYTES)  # Has no effect on a database that already has pages.
    if connection.pragma("journal_mode", "wal") != "wal":
        connection.close()
        raise StoreError(f"the file system of {path} does not support a write-ahead log: use a local disk")
    connection.pragma("synchronous", "full")
    connection.pragma("journal_size_limit", WAL_BYTES_KEPT)
    connection.pragma("cache_size", -WRITER_CACHE_KIB)
    connection.wal_autocheckpoint(0)
    return connection


def open_reader(path: Path) -> apsw.Connection:
    """Open a read-only connection. Raises apsw.Error."""
    return _open(path, apsw.SQLITE_OPEN_READONLY)


def translate_error(error: apsw.Error, path: Path) -> StoreError:
    """Translate an SQLite error into a StoreError with advice."""
    detail = str(error)
    code = apsw.mapping_extended_result_codes.get(getattr(error, "extendedresult", 0))
    if isinstance(code, str):
        detail += f", {code}"
    match error:
        case apsw.CorruptError() | apsw.NotADBError():
            return DatabaseCorrupt(f"{path} is corrupt or not a database ({detail}): {_CORRUPTION_ADVICE}")
        case apsw.FullError():
            return DatabaseFull(f"the disk containing {path} is full ({detail}): free some space")
        case apsw.ReadOnlyError() | apsw.PermissionsError():
            message = (
                f"{path} cannot be written ({detail}): check the permissions and whether the disk is mounted read-only"
            )
        case apsw.CantOpenError():
            message = f"{path} cannot be opened ({detail}): check that its directory exists and is writable"
        case apsw.BusyError() | apsw.LockedError():
            message = f"another program has locked {path} ({detail})"
        case apsw.IOError():
            message = f"reading or writing {path} failed ({detail}): check the disk"
        case _:
            message = f"{path}: {detail}"
    return StoreError(message)


def _open(path: Path, flags: int) -> apsw.Connection:
    connection = apsw.Connection(os.fspath(path), flags=flags)
    connection.set_busy_timeout(round(BUSY_TIMEOUT_S * 1000))
    # A transaction then waits for another program's lock at its start, not in the middle.
    connection.transaction_mode = "IMMEDIATE"
    return connection


def _check_format(connection: apsw.Connection, path: Path) -> None:
    """Raise StoreError unless the database is empty, or is taskd's and has a version that we can use or upgrade."""
    version = connection.pragma("user_version")
    is_empty = not version and connection.execute("SELECT 1 FROM sqlite_schema").get is None
    if connection.pragma("application_id") != APPLICATION_ID and not is_empty:
        raise StoreError(f"{path} is a database that belongs to another program: give taskd its own directory")
    MIGRATIONS.steps_after(version, str(path))  # Raises if the version is too old or too new.


def _upgrade_and_become_writer(connection: apsw.Connection, path: Path) -> StoreIdentity:
    """Create or upgrade the tables, and store a new writer token, which locks out any earlier writer."""
    writer = secrets.token_bytes(16)
    with connection:  # One transaction, so a crash leaves the old or the new version.
        version = connection.pragma("user_version")
        # An upgrade takes about 2 s for a million tasks, and everything waits for it.
        if 0 < version < MIGRATIONS.latest_version:
            fields = {"path": path, "size_bytes": path.stat().st_size, "from": version, "to": MIGRATIONS.latest_version}
            _logger.info("the database is being upgraded; a large one takes a while", extra={"fields": fields})
        for migration in MIGRATIONS.steps_after(version, str(path)):
            connection.execute(migration)
        if not version:
            connection.pragma("application_id", APPLICATION_ID)
            connection.execute("INSERT INTO meta VALUES ('store_id', ?)", (secrets.token_bytes(16),))
        if version < MIGRATIONS.latest_version:
            connection.pragma("user_version", MIGRATIONS.latest_version)
        connection.execute("INSERT OR REPLACE INTO meta VALUES ('writer', ?)", (writer,))
        store_id = connection.execute("SELECT value FROM meta WHERE key = 'store_id'").get
    if not isinstance(store_id, bytes) or len(store_id) != 16:
        raise StoreError(f"{path} is corrupt (it has no store ID): {_CORRUPTION_ADVICE}")
    return StoreIdentity(store_id, writer)
