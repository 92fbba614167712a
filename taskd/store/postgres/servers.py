"""Connects to the servers of a shared database, and translates their errors."""

import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any
from urllib.parse import parse_qsl, urlencode
from weakref import WeakSet

import asyncpg

from taskd.errors import DatabaseFull, DiskUnresponsive, StoreError
from taskd.store.base import StoreUnavailable
from taskd.store.postgres.client_files import read_client_files
from taskd.util.formats.urls import STORE_URL_EXAMPLE, check_database_url
from taskd.util.system.path_executor import PathExecutor

CONNECT_TIMEOUT_S = 5.0  # per server

# JIT would recompile each statement, and the planner would scan whole tables that were never analyzed. The other
# settings override any defaults that an administrator may have set for all roles.
SETTINGS = {
    "application_name": "taskd",
    "jit": "off",
    "enable_seqscan": "off",
    "plan_cache_mode": "force_generic_plan",
    "default_transaction_isolation": "read committed",
    "statement_timeout": "0",
    "lock_timeout": "0",
    "idle_in_transaction_session_timeout": "0",
}
# Transient errors, including running out of memory or connections, and deadlocks with manual changes to our tables.
_TEMPORARY_ERRORS = (
    OSError,
    TimeoutError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
    asyncpg.PostgresConnectionError,
    asyncpg.OperatorInterventionError,
    asyncpg.InsufficientResourcesError,
    asyncpg.InvalidTransactionStateError,
    asyncpg.TransactionRollbackError,
    asyncpg.ObjectNotInPrerequisiteStateError,
    asyncpg.PostgresSystemError,
)
# Permanent errors, which an administrator must correct.
_ADVICE = {
    asyncpg.InvalidAuthorizationSpecificationError: (
        "Add HOST:PORT:DATABASE:ROLE:PASSWORD to the ~/.pgpass (mode 0600) of the user who runs the scheduler, "
        "or allow this role in pg_hba.conf"
    ),
    asyncpg.InvalidCatalogNameError: "Create it: sudo -u postgres createdb --owner taskd taskd",
    asyncpg.InsufficientPrivilegeError: "Connect as the owner of the database",
    asyncpg.ProtocolViolationError: "Connect to PostgreSQL itself, not through PgBouncer",
    asyncpg.UndefinedObjectError: "Correct the URL",
    ValueError: f"Correct the URL, for example {STORE_URL_EXAMPLE}",
}


class DatabaseServers:
    """The servers listed in a database URL, one of which is the primary. Raises ConfigError for an invalid URL."""

    def __init__(self, url: str) -> None:
        check_database_url(url, STORE_URL_EXAMPLE)
        self._urls = _split_url_by_server(url)  # The last known primary comes first.
        self._has_connected = False
        self._client_files = PathExecutor("its password and certificates", "no connection is made")
        self._connections: WeakSet[Any] = WeakSet()

    async def connect(self, *_: object, **options: Any) -> Any:
        """Connect to the first server that accepts, and try that one first next time.

        On its own, asyncpg would spend the whole timeout on an unresponsive server. Raises StoreUnavailable,
        StoreError.
        """
        try:
            await self._client_files.run(partial(read_client_files, self._urls[0]))
        except (DiskUnresponsive, OSError) as error:
            raise _unavailable_error(error) from error
        errors: list[Exception] = []
        for url in tuple(self._urls):
            try:
                connection = await asyncpg.connect(url, timeout=CONNECT_TIMEOUT_S, **options)
            except (*_TEMPORARY_ERRORS, ValueError, asyncpg.PostgresError) as error:
                errors.append(error)
            else:
                self._urls.sort(key=lambda other: other != url)
                self._has_connected = True
                self._connections.add(connection)
                return connection
        # Errors are permanent only before the first connection. Later, an administrator is probably changing something.
        for connect_error in errors:
            if isinstance(connect_error, tuple(_ADVICE)) and not self._has_connected:
                raise _permanent_error(connect_error) from connect_error
        raise _unavailable_error(errors[0]) from errors[0]

    def close_connections(self) -> None:
        """Close all connections without waiting for their servers."""
        for connection in list(self._connections):
            connection.terminate()


def enable_keepalive(connection: Any) -> None:
    """Enable TCP keepalives to detect a server that vanished without closing its connections."""
    sock = connection._transport.get_extra_info("socket")
    if sock.family != socket.AF_UNIX:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in (
            (socket.TCP_KEEPIDLE, 5),
            (socket.TCP_KEEPINTVL, 2),
            (socket.TCP_KEEPCNT, 3),
            (socket.TCP_USER_TIMEOUT, 10_000),
        ):
            sock.setsockopt(socket.IPPROTO_TCP, option, value)


def _split_url_by_server(url: str) -> list[str]:
    """Return one URL per server listed in `url`, either in the authority or in the `host` parameter."""
    parts = re.fullmatch(r"(?P<scheme_and_user>\w+://(?:[^/?]*@)?)(?P<hosts>[^/?]*)(?P<rest>.*)", url)
    if parts and parts["hosts"]:
        return [parts["scheme_and_user"] + host + parts["rest"] for host in parts["hosts"].split(",")]
    base, _, query = url.partition("?")
    parameters = dict(parse_qsl(query))
    hosts = parameters.get("host", "").split(",")
    ports = parameters.get("port", "").split(",")
    if len(ports) == 1:
        ports *= len(hosts)
    if len(hosts) == 1 or len(ports) != len(hosts):  # asyncpg reports a mismatched port count.
        return [url]
    servers = ({"host": host, "port": port} for host, port in zip(hosts, ports, strict=True))
    return [f"{base}?{urlencode(parameters | server)}" for server in servers]


@asynccontextmanager
async def translate_errors() -> AsyncIterator[None]:
    """Translate database errors into StoreUnavailable, DatabaseFull or StoreError."""
    try:
        yield
    except asyncpg.DiskFullError as error:
        raise DatabaseFull(f"the database's disk is full: {error}") from error
    except _TEMPORARY_ERRORS as error:
        raise _unavailable_error(error) from error
    except asyncpg.PostgresError as error:
        raise _permanent_error(error) from error


def _unavailable_error(error: Exception) -> StoreUnavailable:
    return StoreUnavailable(f"the database is not available: {str(error) or type(error).__name__}")


def _permanent_error(error: Exception) -> StoreError:
    advice = next(
        (text for kind, text in _ADVICE.items() if isinstance(error, kind)), "See docs/how-to/shared-database.md"
    )
    return StoreError(f"the database cannot be used: {str(error).splitlines()[0]}. {advice}")
