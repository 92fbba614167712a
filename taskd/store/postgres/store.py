"""A PostgreSQL store shared by all schedulers. Only the leader writes, fenced by the row in the `leadership` table.

Commits are numbered within their term. A commit can therefore be resent after a broken connection, and a database that
lost its last commits in a failover gets them back from the leader's memory (repair.py).
"""

# ruff: noqa: S608 - the SQL interpolates only our own column names and conditions; values are always bound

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
from taskd.core.tasks.arrays import ARRAY_INDEX_MAX, array_task_id, array_task_index, is_array_task
from taskd.core.tasks.backlog import Backlog, BacklogLoader
from taskd.core.tasks.history import RetainedRow
from taskd.core.tasks.id_times import list_position, max_id_at
from taskd.errors import StoreError
from taskd.protocol.messages import CommitId, TaskRow, Term
from taskd.store.base import Deposed, LeaderHeartbeat, Query, StoreUnavailable, read_metadata
from taskd.store.cluster_name import ClusterMismatchError
from taskd.store.postgres import queries
from taskd.store.postgres.connection_watch import CHECK_S, ConnectionWatchdog
from taskd.store.postgres.expressions import POSITION
from taskd.store.postgres.queries import commit_id_values, read_commit_id
from taskd.store.postgres.repair import plan_repair
from taskd.store.postgres.schema import prepare_tables
from taskd.store.postgres.servers import SETTINGS, DatabaseServers, enable_keepalive, translate_errors
from taskd.store.searches import (
    COLUMNS,
    ID_UPPER_BOUND,
    KEYED_PAGE_DIVISOR,
    find_latest_submission,
    has_labels,
    merge_pages,
    read_full_page,
    skip_array_tasks,
    task_id_range,
)
from taskd.store.usage import USAGE_PAGE_BYTES, UsagePage, UsageQuery, sum_usage
from taskd.util.system import periodic

VERSION_MIN = 15
READ_TIMEOUT_S = 30.0  # A read by key takes a millisecond, and searches run in steps.
READERS = 8
# How long the leader keeps its commits in memory, because a promoted replica may be missing recent commits.
REPAIR_BUFFER_S = 60.0
REPAIR_BUFFER_BYTES = 64 << 20
PAGE_SIZE = 5000  # tasks or IDs per page
MOVE_IN_PROGRESS_LSN = -1  # sentinel LSN: tasks are being moved here, so no scheduler can lead
UNFINISHED_MOVE_MESSAGE = (
    "the tasks were copied here, but not moved: stop all schedulers, and run `taskd store move` again on each"
)
SCAN_STEP_TASKS = 20_000  # tasks examined per search step
USAGE_TASKS = 400  # Tasks in one page of `usage`. They are decoded on the event loop, in about 2 ms.

_log = logging.getLogger(__name__)


class _BufferedCommit(Struct, frozen=True):
    """A recent commit, kept in memory in case the database loses it."""

    commit: Commit
    commit_id: CommitId
    at: float
    size_bytes: int


class _PooledConnection(asyncpg.Connection):  # type: ignore[misc]
    def get_reset_query(self) -> str:
        """Skip the reset, which would cost an extra round trip per use."""
        return ""


@asynccontextmanager
async def _durable_transaction(connection: Any) -> AsyncIterator[None]:
    async with connection.transaction():
        await connection.execute(queries.MAKE_DURABLE)
        yield


class PostgresStore:
    """Implements store.base.Store, which documents the methods. It must be constructed on a running event loop."""

    is_shared = True

    def __init__(self, url: str, store_id: bytes) -> None:
        self.store_id = store_id  # identifies this node's store, not the database, which all schedulers share
        self._servers = DatabaseServers(url)
        self._connection_watch = ConnectionWatchdog(self._servers)
        self._writer = self._pool(1, None, self._init_writer)  # No timeout: a commit may wait for a replica.
        self._readers = self._pool(READERS, READ_TIMEOUT_S, self._init_reader)
        self._lock = asyncio.Lock()  # serializes commits
        self._buffered_commits: deque[_BufferedCommit] = deque()
        self._buffered_bytes = 0
        self._last_durable: CommitId | None = None  # our last commit that is durable
        self._predecessor_commit: CommitId | None = None  # the last commit of the leader before us
        self._last_seen_lsn = 0

    def _pool(self, size: int, timeout_s: float | None, init: Callable[[Any], Coroutine[Any, Any, None]]) -> Any:
        """Create a pool that connects to the primary on demand, and runs `init` on each new connection."""

        async def watched_init(connection: Any) -> None:
            with self._connection_watch.watch(connection):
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
        enable_keepalive(connection)
        if self._buffered_commits:
            async with self._lock:
                await self._repair(connection)

    async def _init_reader(self, connection: Any) -> None:
        """Set up a new read connection, first rewriting any commits that the server lost, to avoid stale reads."""
        enable_keepalive(connection)
        last_durable = self._last_durable
        if last_durable is None:
            return
        last_stored = read_commit_id(await connection.fetchrow(queries.LAST_COMMIT))
        # Check first, because the writer may be waiting for a replica for hours.
        if last_stored.term != last_durable.term or last_stored.lsn < last_durable.lsn:
            with suppress(Deposed):  # The next commit raises Deposed again.
                async with self._acquire(self._writer) as writer, self._lock:
                    await self._repair(writer)

    @asynccontextmanager
    async def _acquire(self, pool: Any) -> AsyncIterator[Any]:
        """Acquire a pooled connection. It is watched for hangs until released, because releasing can also block."""
        with ExitStack() as watched:
            async with (await pool).acquire() as connection:
                watched.enter_context(self._connection_watch.watch(connection))
                yield connection

    async def watch_for_hangs(self) -> None:
        await periodic.every(CHECK_S, self._connection_watch.run_once)

    @asynccontextmanager
    async def _reading(self) -> AsyncIterator[Any]:
        async with translate_errors(), asyncio.timeout(READ_TIMEOUT_S), self._acquire(self._readers) as connection:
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
        async with translate_errors(), self._acquire(self._writer) as connection:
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
            if not is_moving and await connection.fetchval("SELECT lsn FROM taskd.leadership") == MOVE_IN_PROGRESS_LSN:
                raise StoreError(UNFINISHED_MOVE_MESSAGE)
        return int(version)

    async def cluster(self) -> str | None:
        """Return the cluster that the database belongs to, if any. Raises StoreUnavailable, StoreError."""
        (row,) = await self._fetch("SELECT name FROM taskd.cluster")
        name: str | None = row["name"]
        return name

    async def claim_for_cluster(self, cluster: str) -> None:
        """Claim the database for this cluster. Raises ClusterMismatchError, StoreUnavailable, StoreError."""
        owner = await self.cluster()  # Read first, because a write may have to wait for a replica.
        if owner is None:
            async with self.writing() as connection:
                sql = "UPDATE taskd.cluster SET name = coalesce(name, $1) RETURNING name"
                owner = await connection.fetchval(sql, cluster)
        if owner != cluster:
            raise ClusterMismatchError(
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
        async with translate_errors(), self._acquire(self._writer) as connection, _durable_transaction(connection):
            yield connection

    async def load(self) -> Loaded:
        """Load the state that a scheduler needs at startup, except tasks. Epoch 0 means that none has led yet."""
        async with self._reading() as connection, connection.transaction():
            await connection.execute(queries.CHECK_WRITABLE)
            last = read_commit_id(await connection.fetchrow(queries.LAST_COMMIT))
            version_vector = [read_commit_id(row) for row in await connection.fetch(queries.EARLIER_TERMS)]
            metadata = [read_metadata(tuple(row)) for row in await connection.fetch(queries.METADATA)]
            latest_id = await connection.fetchval("SELECT id FROM taskd.tasks ORDER BY id DESC LIMIT 1")
        term = last.term if last.term.epoch else None
        if term is not None:
            version_vector.append(last)
        return Loaded(
            term, version_vector, is_empty=not version_vector, metadata=metadata, newest_id=latest_id or bytes(16)
        )

    # -- Writing -------------------------------------------------------------------------------------------------------

    async def commit(self, commit: Commit) -> None:
        """Write a leader's commit, even if the caller is cancelled. Non-leader commits have no ID and are ignored."""
        if commit.commit_id is not None:
            await asyncio.shield(asyncio.ensure_future(self._commit(commit, commit.commit_id)))

    async def _commit(self, commit: Commit, commit_id: CommitId) -> None:
        """Write a commit. If the database is missing our earlier commits, rewrite them first.

        Raises Deposed if this scheduler is no longer the leader.
        """
        async with translate_errors(), self._acquire(self._writer) as connection, self._lock:
            # A commit that is being retried is already in `_buffered_commits`.
            if not self._buffered_commits or self._buffered_commits[-1].commit is not commit:
                self._buffer_for_repair(commit, commit_id)
            if not await self._write(connection, commit, commit_id):
                await self._repair(connection)
                # If the connection broke during replication, the commit may be on one server only.
                await connection.execute(queries.WAIT_FOR_REPLICAS)
            self._last_durable = commit_id

    def _buffer_for_repair(self, commit: Commit, commit_id: CommitId) -> None:
        """Buffer a commit in case a PostgreSQL failover loses it, and evict those beyond the age and size limits."""
        if commit_id.lsn == 1:  # A new term starts.
            self._clear_repair_buffer()
        size_bytes = sum(len(row.spec) + len(row.record) for row in (*commit.inserted, *commit.updated))
        now = time.monotonic()
        self._buffered_commits.append(_BufferedCommit(commit, commit_id, now, size_bytes))
        self._buffered_bytes += size_bytes
        while len(self._buffered_commits) > 1:  # The latest commit is always kept.
            oldest = self._buffered_commits[0]
            if oldest.at >= now - REPAIR_BUFFER_S and self._buffered_bytes <= REPAIR_BUFFER_BYTES:
                break
            self._buffered_bytes -= self._buffered_commits.popleft().size_bytes

    def _clear_repair_buffer(self) -> None:
        self._buffered_commits.clear()
        self._buffered_bytes = 0
        self._last_durable = None

    async def _write(self, connection: Any, commit: Commit, commit_id: CommitId) -> bool:
        """Write a commit only if its predecessor is the last one in the database, and return whether it was.

        This check fences off a deposed leader. A term's first commit (LSN 1) claims the leadership instead.
        """
        if commit_id.lsn == 1:
            return await self._claim_leadership(connection, commit_id.term)
        has_written: bool = await connection.fetchval(queries.COMMIT, *queries.commit_values(commit, commit_id))
        return has_written

    async def _claim_leadership(self, connection: Any, term: Term) -> bool:
        """Write the first commit of a term. Returns False if this term or a later one was already claimed."""
        async with _durable_transaction(connection):
            stored = read_commit_id(await connection.fetchrow(queries.LOCK_LAST_COMMIT))
            if stored.term.rank() >= term.rank() or stored.lsn == MOVE_IN_PROGRESS_LSN:
                return False
            # A leadership claim that is repeated in a repair must not change `_predecessor_commit`.
            if self._last_durable is None:
                self._predecessor_commit = stored
            if stored.term.epoch:
                await connection.execute(queries.ADD_EARLIER_TERM, *commit_id_values(stored))
            await connection.execute(queries.SET_LAST_COMMIT, *commit_id_values(CommitId(term, 1)))
        return True

    async def _repair(self, connection: Any) -> None:
        """Rewrite our recent commits that the database lost, for example in a PostgreSQL failover.

        If some are no longer in memory, claim a vacant term to force an election and a reload of the database.

        Raises:
            Deposed: Another scheduler leads, or the database lost more than we can rewrite.
            StoreUnavailable: Another scheduler claimed a term during the repair.
        """
        if not self._buffered_commits:  # Another connection has already found that we do not lead.
            return
        stored = read_commit_id(await connection.fetchrow(queries.LAST_COMMIT))
        commits = {buffered.commit_id: buffered.commit for buffered in self._buffered_commits}
        repair = plan_repair(
            stored, list(commits), last_durable=self._last_durable, predecessor=self._predecessor_commit
        )
        if repair.deposed_by is not None:
            self._clear_repair_buffer()
            raise Deposed(repair.deposed_by)
        if not repair.resend and repair.vacant_term is None:
            return
        our_term = self._buffered_commits[-1].commit_id.term
        async with _durable_transaction(connection):
            if repair.skip_to_lsn:
                await self._claim_leadership(connection, our_term)
                await connection.execute(queries.SKIP, *commit_id_values(CommitId(our_term, repair.skip_to_lsn)))
            for commit_id in repair.resend:
                if not await self._write(connection, commits[commit_id], commit_id):
                    # The next attempt finds out which scheduler leads.
                    raise StoreUnavailable("another scheduler is taking over as leader")
            if repair.vacant_term is not None:
                await self._claim_leadership(connection, repair.vacant_term)
        if repair.vacant_term is not None:
            _log.error("the database has lost commits: recent tasks may be gone or run again")
            self._clear_repair_buffer()
            raise Deposed(repair.vacant_term)

    async def exchange_heartbeat(self, our_term: Term | None) -> LeaderHeartbeat:
        """Read the leader's heartbeat. If we lead and have not committed since the last call, also write one."""
        async with self._reading() as connection:
            row = await connection.fetchrow(queries.READ_HEARTBEAT)
            last = read_commit_id(row)
            has_committed = last.lsn != self._last_seen_lsn  # A commit also shows that the leader is alive.
            if last.term == our_term and last.term.epoch and not has_committed:
                await connection.execute(queries.WRITE_HEARTBEAT, *astuple(last.term))
            self._last_seen_lsn = last.lsn
            return LeaderHeartbeat(last.term, last.lsn, row["heartbeats"], row["is_replicated"])

    # -- Reads by ID ---------------------------------------------------------------------------------------------------

    async def backlog(self, after: bytes) -> tuple[Backlog, bytes | None]:
        """Read a page of the unfinished tasks with IDs above `after`. Also returns the next cursor, or None.

        Most tasks enter the backlog as summaries. `add_tasks` yields those whose full rows must be read.
        """
        found = await self._fetch(queries.BACKLOG, after, PAGE_SIZE)
        backlog_loader = BacklogLoader()
        full_row_ids = [columns[0] for columns in backlog_loader.add_tasks(found)]
        return backlog_loader.backlog(await self.rows(full_row_ids)), backlog_loader.last_id if len(
            found
        ) == PAGE_SIZE else None

    async def missing_rows(
        self, version_vector: Sequence[CommitId], after: bytes
    ) -> tuple[list[TaskRow], bytes | None]:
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
        found = [row["id"] for row in await self._fetch(sql, after, PAGE_SIZE)]
        return found, found[-1] if len(found) == PAGE_SIZE else None

    async def array_task_counts(self, array: bytes) -> tuple[dict[int, int], int | None]:
        found = await self._fetch(queries.ARRAY_TASK_COUNTS, *task_id_range(array))
        counts = {row["state"]: row["count"] for row in found}
        return counts, max((array_task_index(row["last_id"]) for row in found), default=None)

    async def finished_before(
        self, time_utc: float, old_commits: Sequence[CommitId], after: bytes
    ) -> tuple[list[bytes], bytes | None]:
        """Return a page of IDs of tasks that are old enough to purge, and the next cursor or None.

        These tasks finished before `time_utc`, and their last change is covered by `old_commits`, the commits that are
        also old by leader uptime. The second test guards against a wrong clock. Each call examines about
        SCAN_STEP_TASKS tasks.
        """
        if not old_commits:
            return [], None
        columns = zip(*map(queries.commit_id_values, old_commits), strict=True)
        until = max_id_at(time_utc)
        ends = await self._fetch(queries.PURGEABLE_STEP_END, after, until, SCAN_STEP_TASKS)
        end = ends[0]["id"] if ends else None
        found = [
            row["id"]
            for row in await self._fetch(queries.PURGEABLE, after, end or until, time_utc, PAGE_SIZE, *columns)
        ]
        if len(found) == PAGE_SIZE:
            return found, found[-1]
        if end is not None and is_array_task(end) and found[-1:] != [end]:
            end = array_task_id(end, ARRAY_INDEX_MAX)  # Skip this array: its purge must start at its first task.
        return found, end

    async def retained(self, notability: int, before: bytes) -> tuple[list[RetainedRow], bytes | None]:
        """Return a page of the tasks with the retention mark `notability`, newest first, and the next cursor.

        `before` is empty for the first page. The cursor is None at the end.
        """
        rows = [
            RetainedRow(*values)
            for values in await self._fetch(queries.RETAINED, notability, before or ID_UPPER_BOUND, PAGE_SIZE)
        ]
        return rows, rows[-1].id if len(rows) == PAGE_SIZE else None

    # -- User searches -------------------------------------------------------------------------------------------------

    async def ids_with_suffix(self, suffix: str, limit: int = 2) -> list[bytes]:
        """Return the IDs whose hex form ends with `suffix`, newest first."""
        digits = suffix.lower()
        try:
            suffix_bytes = bytes.fromhex(digits[len(digits) % 2 :])
        except ValueError:
            return []
        # Comparing whole bytes first is faster. An ID has 16 bytes, and SQL offsets start at 1.
        found = await self._fetch(
            queries.IDS_WITH_SUFFIX, 17 - len(suffix_bytes), suffix_bytes, len(digits), digits, limit
        )
        return [row["id"] for row in found]

    async def jobs(self, number: int, limit: int) -> list[bytes]:
        return [row["id"] for row in await self._fetch(queries.JOBS, number, limit)]

    async def usage(self, query: UsageQuery, after: bytes) -> UsagePage:
        """Sum the resource usage of one page of tasks, starting after the ID `after`. Raises StoreError."""
        rows = await self._fetch(queries.USAGE, after, USAGE_TASKS, USAGE_PAGE_BYTES, query.since_utc, query.owner)
        try:
            return sum_usage(rows, query)
        except DecodeError as error:
            raise StoreError(f"a task in the database is corrupt ({error}): restore a backup") from error

    async def scan(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        """Run one step of a search, newest first. Returns the matches, and the next `before` or None at the end.

        A step examines about SCAN_STEP_TASKS tasks, because a search for something rare would otherwise read the whole
        table. With `by_position`, tasks whose IDs derive from an idempotency key are scanned separately and merged in,
        because those IDs do not sort by submission time.
        """
        if query.by_position and not query.array:
            keyed = await self._scan_by(POSITION, query)
            others = await self._scan_by("id", query, lowest=keyed[1])
            rows, before = merge_pages(keyed, others, query.limit)
        else:
            rows, before = await self._scan_by("id", query)
        return rows, before or None

    async def _scan_by(self, key: str, query: Query, lowest: bytes = b"") -> tuple[list[TaskRow], bytes]:
        """Run one search step in descending order of the SQL expression `key`, going no lower than `lowest`.

        Returns the matches and the next `query.before`, which is empty at the end.
        """
        condition, values = queries.build_condition(query, key)
        first, upper_bound = task_id_range(query.array)
        before = min(query.before or upper_bound, upper_bound)
        lowest = max(first, lowest)
        size = SCAN_STEP_TASKS if key == "id" else SCAN_STEP_TASKS // KEYED_PAGE_DIVISOR
        ends = await self._fetch(queries.step_end_sql(condition, key), lowest, before, size)
        end = ends[0][0] if ends else lowest
        sql = f"SELECT {COLUMNS} FROM taskd.tasks WHERE {condition} ORDER BY {key} DESC LIMIT $3"
        found = [TaskRow(*row) for row in await self._fetch(sql, end, before, query.limit, *values)]
        if len(found) == query.limit:
            end = found[-1].id if key == "id" else list_position(found[-1])
        elif key == "id" and not (query.array or query.with_array_tasks):
            end = skip_array_tasks(end)
        return [row for row in found if has_labels(row.spec, query.labels)], end if end > first else b""

    async def latest_submission(self, owner: str, now_utc: float, *, only_arrays: bool = False) -> bytes | None:
        return await find_latest_submission(self, owner, now_utc, only_arrays=only_arrays)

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
        return await read_full_page(self, query)
