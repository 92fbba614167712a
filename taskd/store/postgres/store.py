"""A PostgreSQL store shared by all schedulers. Only the leader writes, fenced by the row in the `leadership` table.

Commits are numbered within their term. A commit can therefore be resent after a broken connection, and a database that
lost its last commits in a failover gets them back from the leader's memory (repair.py).
"""

# ruff: noqa: S608 - the SQL interpolates only our own column names and conditions; values are always bound

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Any

import asyncpg
from msgspec import DecodeError, Struct
from msgspec.structs import astuple

from taskd.core.effects import Commit
from taskd.core.events import Loaded
from taskd.core.tasks.arrays import NUMBER_MAX, entry_id, is_entry, number_of
from taskd.core.tasks.backlog import Backlog, BacklogLoader
from taskd.core.tasks.history import NotableRow
from taskd.core.tasks.id_times import last_id_of, list_position
from taskd.errors import StoreError
from taskd.protocol.messages import CommitId, TaskRow, Term
from taskd.store.base import Deposed, LeaderHeartbeat, Query, StoreUnavailable, read_metadata
from taskd.store.cluster_name import StateOfOtherCluster
from taskd.store.postgres import queries
from taskd.store.postgres.connection_watch import ConnectionWatch
from taskd.store.postgres.expressions import POSITION
from taskd.store.postgres.queries import commit_id_values, read_commit_id
from taskd.store.postgres.repair import plan_repair
from taskd.store.postgres.schema import prepare_tables
from taskd.store.postgres.servers import SETTINGS, Servers, explained, keep_alive
from taskd.store.searches import (
    COLUMNS,
    KEYED_SLICE_DIVISOR,
    TOP,
    has_labels,
    merge_slices,
    newest_of,
    page_of,
    range_of,
    skip_array_entries,
)
from taskd.store.usage import SLICE_BYTES, UsageQuery, UsageSlice, add_up

VERSION_MIN = 15
READ_S = 30.0  # A read by key takes a millisecond, and searches run in steps.
READERS = 8
# How long the leader keeps its commits in memory, because a promoted replica may be missing recent commits.
KEPT_S = 60.0
KEPT_BYTES = 64 << 20
PAGE = 5000  # tasks or IDs per page
UNFINISHED = -1  # sentinel LSN: tasks are being moved here, so no scheduler can lead
MOVING = "the tasks were copied here, but not moved: stop all schedulers, and run `taskd store move` again on each"
SCANNED = 20_000  # tasks examined per search step
USAGE_TASKS = 400  # Tasks in one slice of `usage`. They are decoded on the event loop, in about 2 ms.

_log = logging.getLogger(__name__)


class _KeptCommit(Struct, frozen=True):
    """A recent commit, kept in memory in case the database loses it."""

    commit: Commit
    commit_id: CommitId
    at: float
    size_bytes: int


class _PooledConnection(asyncpg.Connection):  # type: ignore[misc]
    def get_reset_query(self) -> str:
        """Skip the reset, which would cost an extra round trip per use."""
        return ""


class PostgresStore:
    """Implements store.base.Store, which documents the methods. It must be constructed on a running event loop."""

    is_shared = True

    def __init__(self, url: str, store_id: bytes) -> None:
        self.store_id = store_id  # identifies this node's store, not the database, which all schedulers share
        self._servers = Servers(url)
        self._connection_watch = ConnectionWatch(self._servers)
        self._writer = self._pool(1, None, self._init_writer)  # No timeout: a commit may wait for a replica.
        self._readers = self._pool(READERS, READ_S, self._init_reader)
        self._lock = asyncio.Lock()  # serializes commits
        self._kept_commits: deque[_KeptCommit] = deque()
        self._kept_bytes = 0
        self._last_durable: CommitId | None = None  # our last commit that is durable
        self._predecessor_commit: CommitId | None = None  # the last commit of the leader before us
        self._last_seen_lsn = 0

    def _pool(self, size: int, timeout_s: float | None, init: Callable[[Any], Coroutine[Any, Any, None]]) -> Any:
        """Create a pool that connects to the primary on demand, and runs `init` on each new connection."""

        async def watched_init(connection: Any) -> None:
            with self._connection_watch.using(connection):
                await init(connection)

        return asyncpg.create_pool(
            connect=self._servers.connect,
            min_size=0,
            max_size=size,
            command_timeout=timeout_s,
            max_inactive_connection_lifetime=0,
            server_settings=SETTINGS,
            connection_class=_PooledConnection,
            target_session_attrs="primary",
            init=watched_init,
        )

    async def _init_writer(self, connection: Any) -> None:
        """Set up a new write connection, and resend our recent commits if a failover of the database has lost them."""
        keep_alive(connection)
        if self._kept_commits:
            async with self._lock:
                await self._repair(connection)

    async def _init_reader(self, connection: Any) -> None:
        """Set up a new read connection. If the server is missing our last commit, repair it before any read."""
        keep_alive(connection)
        written = self._last_durable
        if written is None:
            return
        stored = read_commit_id(await connection.fetchrow(queries.LAST_COMMIT))
        # Check first, because the writer may be waiting for a replica for hours.
        if stored.term != written.term or stored.lsn < written.lsn:
            with suppress(Deposed):  # The next commit raises Deposed again.
                async with self._acquire(self._writer) as writer, self._lock:
                    await self._repair(writer)

    @asynccontextmanager
    async def _acquire(self, pool: Any) -> AsyncIterator[Any]:
        """Acquire a pooled connection. It is watched for hangs until released, because releasing can also block."""
        with ExitStack() as watched:
            async with (await pool).acquire() as connection:
                watched.enter_context(self._connection_watch.using(connection))
                yield connection

    async def watch_for_hangs(self) -> None:
        await self._connection_watch.run()

    @asynccontextmanager
    async def _reading(self) -> AsyncIterator[Any]:
        async with explained(), asyncio.timeout(READ_S), self._acquire(self._readers) as connection:
            yield connection

    async def _fetch(self, sql: str, *values: object) -> list[Any]:
        """Run a query and return its rows. Raises StoreUnavailable, StoreError."""
        async with self._reading() as connection:
            found: list[Any] = await connection.fetch(sql, *values)
            return found

    async def open(self, *, is_moving: bool = False) -> int:
        """Check the server, create or upgrade the tables, and return the server's major version.

        `is_moving` means that the caller is `taskd store move`, so an unfinished move is not an error. Raises
        StoreUnavailable, StoreError.
        """
        async with explained(), self._acquire(self._writer) as connection:
            version = connection.get_server_version().major
            if version < VERSION_MIN:
                raise StoreError(f"PostgreSQL {version} is too old: taskd needs {VERSION_MIN} or newer")
            if await connection.fetchval("SHOW fsync") == "off":
                raise StoreError(
                    "the database server has `fsync = off`, and can lose everything in a crash: set it to on"
                )
            if (encoding := await connection.fetchval("SHOW server_encoding")) != "UTF8":
                raise StoreError(
                    f"the database uses the encoding {encoding}, which cannot represent most characters: "
                    "sudo -u postgres createdb --owner taskd --encoding UTF8 --template template0 taskd"
                )
            await prepare_tables(connection)
            if not is_moving and await connection.fetchval("SELECT lsn FROM taskd.leadership") == UNFINISHED:
                raise StoreError(MOVING)
        return int(version)

    async def cluster(self) -> str | None:
        """Return the cluster that the database belongs to, if any. Raises StoreUnavailable, StoreError."""
        (row,) = await self._fetch("SELECT name FROM taskd.cluster")
        name: str | None = row["name"]
        return name

    async def claim_for(self, cluster: str) -> None:
        """Claim the database for this cluster. Raises StateOfOtherCluster, StoreUnavailable, StoreError."""
        owner = await self.cluster()  # Read first, because a write may have to wait for a replica.
        if owner is None:
            async with self.writing() as connection:
                claim = "UPDATE taskd.cluster SET name = coalesce(name, $1) RETURNING name"
                owner = await connection.fetchval(claim, cluster)
        if owner != cluster:
            raise StateOfOtherCluster(
                f"the shared database belongs to the cluster {owner!r}, not to {cluster!r}",
                field="node.cluster",
                advice=f"set a separate database for {cluster!r} in [store] url, or specify the name {owner!r} "
                "in --cluster, TASKD_NODE_CLUSTER or [node] cluster.\n"
                "To rename the whole cluster and keep everything, stop the daemons of all its machines, "
                "run this in that database with psql, and try again:\n  UPDATE taskd.cluster SET name = NULL;",
            )

    @asynccontextmanager
    async def writing(self) -> AsyncIterator[Any]:
        """Yield a write connection in a transaction, for tools that run while all schedulers are stopped."""
        async with explained(), self._acquire(self._writer) as connection, connection.transaction():
            yield connection

    async def load(self) -> Loaded:
        """Load the state that a scheduler needs at startup, except tasks. Epoch 0 means that none has led yet."""
        async with self._reading() as connection, connection.transaction():
            await connection.execute(queries.CHECK_WRITABLE)
            last = read_commit_id(await connection.fetchrow(queries.LAST_COMMIT))
            version_vector = [read_commit_id(row) for row in await connection.fetch(queries.EARLIER_TERMS)]
            metadata = [read_metadata(tuple(row)) for row in await connection.fetch(queries.METADATA)]
            newest = await connection.fetchval("SELECT id FROM taskd.tasks ORDER BY id DESC LIMIT 1")
        term = last.term if last.term.epoch else None
        if term is not None:
            version_vector.append(last)
        return Loaded(
            term, version_vector, is_empty=not version_vector, metadata=metadata, newest_id=newest or bytes(16)
        )

    # -- Writing -------------------------------------------------------------------------------------------------------

    async def commit(self, commit: Commit) -> None:
        """Write a leader's commit, even if the caller is cancelled. Non-leader commits have no ID and are ignored."""
        if commit.commit_id is not None:
            await asyncio.shield(asyncio.ensure_future(self._commit(commit, commit.commit_id)))

    async def _commit(self, commit: Commit, commit_id: CommitId) -> None:
        """Write a commit. If it does not directly follow the database's last commit, repair that or raise Deposed."""
        async with explained(), self._acquire(self._writer) as connection, self._lock:
            # A commit that is being retried is already in `_kept_commits`.
            if not self._kept_commits or self._kept_commits[-1].commit is not commit:
                self._keep_for_repair(commit, commit_id)
            if not await self._write(connection, commit, commit_id):
                await self._repair(connection)
                # If the connection broke during replication, the commit may be on one server only.
                await connection.execute(queries.WAIT_FOR_REPLICAS)
            self._last_durable = commit_id

    def _keep_for_repair(self, commit: Commit, commit_id: CommitId) -> None:
        """Buffer a commit in case the database loses it, and evict commits beyond the age and size limits."""
        if commit_id.lsn == 1:  # A new term begins.
            self._forget_own_commits()
        size_bytes = sum(len(row.spec) + len(row.record) for row in (*commit.inserted, *commit.updated))
        now = time.monotonic()
        self._kept_commits.append(_KeptCommit(commit, commit_id, now, size_bytes))
        self._kept_bytes += size_bytes
        while len(self._kept_commits) > 1:  # The newest commit always stays.
            oldest = self._kept_commits[0]
            if oldest.at >= now - KEPT_S and self._kept_bytes <= KEPT_BYTES:
                break
            self._kept_bytes -= self._kept_commits.popleft().size_bytes

    def _forget_own_commits(self) -> None:
        self._kept_commits.clear()
        self._kept_bytes = 0
        self._last_durable = None

    async def _write(self, connection: Any, commit: Commit, commit_id: CommitId) -> bool:
        """Write a commit if its predecessor is the last commit in the database. Returns whether it was written."""
        if commit_id.lsn == 1:
            return await self._claim(connection, commit_id.term)
        has_written: bool = await connection.fetchval(queries.COMMIT, *queries.commit_values(commit, commit_id))
        return has_written

    async def _claim(self, connection: Any, term: Term) -> bool:
        """Write the first commit of a term. Returns False if this term or a later one was already claimed."""
        async with connection.transaction():
            stored = read_commit_id(await connection.fetchrow(queries.LOCK_LAST_COMMIT))
            if stored.term.rank() >= term.rank() or stored.lsn == UNFINISHED:
                return False
            # A claim that is repeated in a repair must not change `_predecessor_commit`.
            if self._last_durable is None:
                self._predecessor_commit = stored
            if stored.term.epoch:
                await connection.execute(queries.ADD_EARLIER_TERM, *commit_id_values(stored))
            await connection.execute(queries.SET_LAST_COMMIT, *commit_id_values(CommitId(term, 1)))
        return True

    async def _repair(self, connection: Any) -> None:
        """Rewrite our recent commits that are missing from the database.

        Raises:
            Deposed: Another scheduler leads, or the database lost more than we can rewrite.
            StoreUnavailable: Another scheduler claimed a term during the repair.
        """
        if not self._kept_commits:  # Another connection has already found that we do not lead.
            return
        stored = read_commit_id(await connection.fetchrow(queries.LAST_COMMIT))
        commits = {kept.commit_id: kept.commit for kept in self._kept_commits}
        repair = plan_repair(stored, list(commits), written=self._last_durable, follows=self._predecessor_commit)
        if repair.deposed_by is not None:
            self._forget_own_commits()
            raise Deposed(repair.deposed_by)
        if not repair.resend and repair.vacant_term is None:
            return
        ours = self._kept_commits[-1].commit_id.term
        async with connection.transaction():
            if repair.skip_to_lsn:
                await self._claim(connection, ours)
                await connection.execute(queries.SKIP, *commit_id_values(CommitId(ours, repair.skip_to_lsn)))
            for commit_id in repair.resend:
                if not await self._write(connection, commits[commit_id], commit_id):
                    # The next attempt finds out which scheduler leads.
                    raise StoreUnavailable("another scheduler is taking over as leader")
            if repair.vacant_term is not None:
                await self._claim(connection, repair.vacant_term)
        if repair.vacant_term is not None:
            _log.error("the database has lost commits: recent tasks may be gone or run again")
            self._forget_own_commits()
            raise Deposed(repair.vacant_term)

    async def exchange_heartbeat(self, ours: Term | None) -> LeaderHeartbeat:
        """Read the leader's heartbeat. If we lead and have not committed since the last call, also write one."""
        async with self._reading() as connection:
            row = await connection.fetchrow(queries.READ_HEARTBEAT)
            last = read_commit_id(row)
            has_committed = last.lsn != self._last_seen_lsn  # A commit also shows that the leader is alive.
            if last.term == ours and last.term.epoch and not has_committed:
                await connection.execute(queries.WRITE_HEARTBEAT, *astuple(last.term))
            self._last_seen_lsn = last.lsn
            return LeaderHeartbeat(last.term, last.lsn, row["heartbeats"], row["is_copied"])

    # -- Reads by ID ---------------------------------------------------------------------------------------------------

    async def backlog(self, after: bytes) -> tuple[Backlog, bytes | None]:
        """Read a page of the unfinished tasks with IDs above `after`. Also returns the next cursor, or None.

        Most tasks enter the backlog as summaries. `sift` yields those whose full rows must be read.
        """
        found = await self._fetch(queries.BACKLOG, after, PAGE)
        backlog_loader = BacklogLoader()
        full_row_ids = [columns[0] for columns in backlog_loader.sift(found)]
        return backlog_loader.backlog(await self.rows(full_row_ids)), backlog_loader.last_id if len(
            found
        ) == PAGE else None

    async def lacking(self, version_vector: Sequence[CommitId], after: bytes) -> tuple[list[TaskRow], bytes | None]:
        """Return no rows, because all schedulers share this database."""
        return [], None

    async def rows(self, ids: Sequence[bytes]) -> list[TaskRow]:
        found = {row["id"]: TaskRow(*row) for row in await self._fetch(queries.ROWS, ids)} if ids else {}
        return [found[task_id] for task_id in dict.fromkeys(ids) if task_id in found]

    async def existing(self, ids: Sequence[bytes]) -> set[bytes]:
        return set(await self.states(ids))

    async def states(self, ids: Sequence[bytes]) -> dict[bytes, int]:
        return dict(await self._fetch("SELECT id, state FROM taskd.tasks WHERE id = ANY ($1)", ids)) if ids else {}

    async def ids(self, after: bytes) -> tuple[list[bytes], bytes | None]:
        sql = "SELECT id FROM taskd.tasks WHERE id > $1 ORDER BY id LIMIT $2"
        found = [row["id"] for row in await self._fetch(sql, after, PAGE)]
        return found, found[-1] if len(found) == PAGE else None

    async def entries(self, array: bytes) -> tuple[dict[int, int], int | None]:
        """Count an array's materialized tasks by state. Also return the highest index, or None if there are none."""
        found = await self._fetch(queries.ENTRIES, *range_of(array))
        counts = {row["state"]: row["count"] for row in found}
        return counts, max((number_of(row["last_id"]) for row in found), default=None)

    async def ended_before(
        self, time_utc: float, old_commits: Sequence[CommitId], after: bytes
    ) -> tuple[list[bytes], bytes | None]:
        """Return a page of purgeable task IDs, and the next cursor or None.

        These tasks finished before `time_utc`, and `old_commits` covers their last change. Each call examines about
        SCAN_STEP_TASKS tasks.
        """
        if not old_commits:
            return [], None
        columns = zip(*map(queries.commit_id_values, old_commits), strict=True)
        until = last_id_of(time_utc)
        ends = await self._fetch(queries.END_OF_OLD, after, until, SCANNED)
        end = ends[0]["id"] if ends else None
        found = [row["id"] for row in await self._fetch(queries.OLD, after, end or until, time_utc, PAGE, *columns)]
        if len(found) == PAGE:
            return found, found[-1]
        if end is not None and is_entry(end) and found[-1:] != [end]:
            end = entry_id(end, NUMBER_MAX)  # Skip this array: its purge must start at its first task.
        return found, end

    async def notable(self, notability: int, before: bytes) -> tuple[list[NotableRow], bytes | None]:
        """Return a page of the tasks with this retention mark, newest first, and the next cursor or None."""
        rows = [NotableRow(*values) for values in await self._fetch(queries.NOTABLE, notability, before or TOP, PAGE)]
        return rows, rows[-1].id if len(rows) == PAGE else None

    # -- User searches -------------------------------------------------------------------------------------------------

    async def ending_in(self, suffix: str, limit: int = 2) -> list[bytes]:
        """Return the IDs whose hex form ends with `suffix`, newest first."""
        digits = suffix.lower()
        try:
            suffix_bytes = bytes.fromhex(digits[len(digits) % 2 :])
        except ValueError:
            return []
        # Comparing whole bytes first is faster. An ID has 16 bytes, and SQL offsets start at 1.
        found = await self._fetch(queries.ENDING, 17 - len(suffix_bytes), suffix_bytes, len(digits), digits, limit)
        return [row["id"] for row in found]

    async def jobs(self, number: int, limit: int) -> list[bytes]:
        return [row["id"] for row in await self._fetch(queries.JOBS, number, limit)]

    async def usage(self, query: UsageQuery, after: bytes) -> UsageSlice:
        rows = await self._fetch(queries.USAGE, after, USAGE_TASKS, SLICE_BYTES, query.since_utc, query.owner)
        try:
            return add_up(rows, query)
        except DecodeError as error:
            raise StoreError(f"a task in the database is damaged ({error}): restore a backup") from error

    async def scan(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        """Run one step of a search, newest first. Returns the matches, and the next `before` or None at the end.

        A step examines about SCAN_STEP_TASKS tasks, because a search for something rare would otherwise read the whole
        table.
        """
        if query.by_position and not query.array:
            keyed = await self._scan_by(POSITION, query)
            others = await self._scan_by("id", query, lowest=keyed[1])
            rows, before = merge_slices(keyed, others, query.limit)
        else:
            rows, before = await self._scan_by("id", query)
        return rows, before or None

    async def _scan_by(self, key: str, query: Query, lowest: bytes = b"") -> tuple[list[TaskRow], bytes]:
        """Run one search step ordered by the SQL expression `key`, going no lower than `lowest`.

        Returns the matches, and the next `before`, which is empty at the end.
        """
        condition, values = queries.matching(query, key)
        first, top = range_of(query.array)
        before = min(query.before or top, top)
        lowest = max(first, lowest)
        size = SCANNED if key == "id" else SCANNED // KEYED_SLICE_DIVISOR
        ends = await self._fetch(queries.end_of_step(condition, key), lowest, before, size)
        end = ends[0][0] if ends else lowest
        sql = f"SELECT {COLUMNS} FROM taskd.tasks WHERE {condition} ORDER BY {key} DESC LIMIT $3"
        found = [TaskRow(*row) for row in await self._fetch(sql, end, before, query.limit, *values)]
        if len(found) == query.limit:
            end = found[-1].id if key == "id" else list_position(found[-1])
        elif key == "id" and not (query.array or query.with_entries):
            end = skip_array_entries(end)
        return [row for row in found if has_labels(row.spec, query.labels)], end if end > first else b""

    async def newest(self, owner: str, now_utc: float, *, only_arrays: bool = False) -> bytes | None:
        return await newest_of(self, owner, now_utc, only_arrays=only_arrays)

    def size_bytes(self) -> int:
        """Always 0, because the database is not on this node's disk."""
        return 0

    def free_bytes(self) -> int:
        """Practically unlimited, because the database is not on this node's disk."""
        return 1 << 62

    def close(self) -> None:
        """Drop the connections. The server finishes the statements that are running."""
        for pool in (self._writer, self._readers):
            with suppress(asyncpg.InterfaceError):  # The pool was never used.
                pool.terminate()

    # Defined last, because it shadows the builtin `list` in the rest of the class body.

    async def list(self, query: Query) -> list[TaskRow]:
        return await page_of(self, query)
