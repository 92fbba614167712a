"""Closes the connections to a hung server. Its kernel still answers keepalives, so TCP cannot detect the hang.

A statement timeout would not work, because a commit may wait hours for a replica. Instead, once a connection has been
busy for a while, the primary is queried on a new connection to see whether that backend is still active.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import asyncpg

from taskd.errors import StoreError
from taskd.store.base import StoreUnavailable
from taskd.store.postgres.servers import CONNECT_TIMEOUT_S, SETTINGS, DatabaseServers, translate_errors

CHECK_S = 1.0
PROBE_AFTER_S = 10.0  # accumulated per check, so time spent suspended does not count
_ACTIVE_PIDS_SQL = "SELECT pid FROM pg_stat_activity WHERE pid = ANY ($1) AND state NOT LIKE 'idle%'"

_log = logging.getLogger(__name__)


@dataclass(eq=False)
class _ConnectionUse:
    """A connection that is currently in use."""

    server_pid: int
    transport: asyncio.WriteTransport
    unsent_bytes: int = 0  # at the last check
    waited_s: float = 0.0  # since the last sign of progress


class ConnectionWatchdog:
    """Monitors a store's in-use connections for server hangs."""

    def __init__(self, servers: DatabaseServers) -> None:
        self._servers = servers
        self._uses: set[_ConnectionUse] = set()

    @contextlib.contextmanager
    def watch(self, connection: Any) -> Iterator[None]:
        """Monitor a connection for a server hang while this block runs."""
        use = _ConnectionUse(connection.get_server_pid(), connection._transport)
        self._uses.add(use)
        try:
            yield
        finally:
            self._uses.discard(use)

    async def run_once(self) -> None:
        """Check for hangs. Users of closed connections get StoreUnavailable and reconnect."""
        for use in self._uses:
            unsent_bytes = use.transport.get_write_buffer_size()
            use.waited_s = use.waited_s + CHECK_S if unsent_bytes == use.unsent_bytes else 0.0
            use.unsent_bytes = unsent_bytes
        if overdue := [use for use in self._uses if use.waited_s >= PROBE_AFTER_S]:
            await self._close_if_hung(overdue)

    async def _close_if_hung(self, overdue: list[_ConnectionUse]) -> None:
        """Close all connections if the server is not running a statement for one that we are still waiting on."""
        active_pids = await self._active_pids({use.server_pid for use in overdue})
        if any(use in self._uses and use.server_pid not in active_pids for use in overdue):
            _log.error("the database server is not responding: reconnecting")
            self._servers.close_connections()  # Idle connections go to the same server.
        for use in overdue:
            use.waited_s = 0.0

    async def _active_pids(self, server_pids: set[int]) -> set[int]:
        """Return which of these PostgreSQL backends are running a statement, to tell a slow server from a hang.

        The primary is queried on a new connection. If it cannot be reached, none counts as active. If it is at its
        connection limit, all do.
        """
        try:
            async with translate_errors():
                connection = await self._servers.connect(server_settings=SETTINGS, target_session_attrs="primary")
                try:
                    return {
                        row["pid"]
                        for row in await connection.fetch(_ACTIVE_PIDS_SQL, server_pids, timeout=CONNECT_TIMEOUT_S)
                    }
                finally:
                    connection.terminate()
        except (StoreUnavailable, StoreError) as error:
            # A server at its connection limit did respond, and would not let us reconnect.
            return server_pids if isinstance(error.__cause__, asyncpg.TooManyConnectionsError) else set()
