"""Connects to the application's database and translates its errors into actionable ones."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import asyncpg
from asyncpg import Connection

from taskd.errors import ConfigError, TaskdError, Unavailable
from taskd.util.formats.urls import FORWARD_URL_EXAMPLE, check_database_url

VERSION_MIN = 13  # The first version of PostgreSQL with gen_random_uuid().
CONNECT_TIMEOUT_S = 10.0
COMMAND_TIMEOUT_S = 30.0  # Statements take milliseconds, so after this long the connection is probably dead.


@asynccontextmanager
async def connect_database(url: str) -> AsyncIterator[Connection]:
    """Open a database connection for the duration of an `async with` block.

    Raises Unavailable if the database is or becomes unreachable, and ConfigError for problems that need an
    administrator.
    """
    check_database_url(url, FORWARD_URL_EXAMPLE)
    try:
        connection = await asyncpg.connect(
            url,
            timeout=CONNECT_TIMEOUT_S,
            command_timeout=COMMAND_TIMEOUT_S,
            server_settings={"application_name": "taskd forward"},
            statement_cache_size=0,  # PgBouncer may run each statement on a different connection.
        )
        try:
            version = connection.get_server_version().major
            if version < VERSION_MIN:
                raise ConfigError(f"PostgreSQL {version} is too old: `taskd forward` needs {VERSION_MIN} or newer")
            yield connection
        finally:
            connection.terminate()
    except (OSError, ValueError, asyncpg.PostgresError, asyncpg.InterfaceError) as error:
        raise _translate_error(error, url) from error


def _translate_error(error: Exception, url: str) -> TaskdError:
    """Turn a database error into a ConfigError with advice, or into Unavailable if a retry may help."""
    name = url.partition("?")[0].rpartition("/")[2] or "DATABASE"
    message = str(error).partition("\n")[0] or type(error).__name__
    setup_advice = (
        f"run `taskd forward --sql APPLICATION_ROLE postgresql://YOUR_ROLE@ | psql {name}` as its administrator"
    )
    match error:
        case asyncpg.UndefinedTableError() | asyncpg.UndefinedColumnError():
            return ConfigError(f"the database has no table for tasks yet: {setup_advice}")
        case asyncpg.InsufficientPrivilegeError():
            return ConfigError(
                f"{message}: connect as the role taskd-forward, or grant this role the required privileges: "
                f"{setup_advice}"
            )
        case asyncpg.InvalidAuthorizationSpecificationError() if "does not exist" in message:
            return ConfigError(f"{message}: {setup_advice}")
        case asyncpg.InvalidAuthorizationSpecificationError():
            return ConfigError(f"{message}. Put the password in ~/.pgpass, or in the file named by $PGPASSFILE")
        case asyncpg.InvalidCatalogNameError():
            return ConfigError(f"{message}: `psql --list` shows all databases")
        case ValueError():
            return ConfigError(f"{message}. Example URL: {FORWARD_URL_EXAMPLE}")
    return Unavailable(f"the database is not responding: {message}")
