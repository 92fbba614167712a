"""The SQLite store: WAL mode, with an fsync per commit.

Short reads by key run on the event loop, using a read-only connection. Commits and long reads run in separate processes
(process.py), so that neither an fsync nor a long search blocks the loop. User searches have a dedicated process, so
they never delay the node's internal reads.
"""

import asyncio
import contextlib
import os
import shlex
import signal
import socket
import subprocess
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter
from pathlib import Path

import apsw
import msgspec

from taskd.core.effects import Commit
from taskd.core.events import Loaded
from taskd.core.tasks.arrays import array_task_index
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.history import RetainedRow
from taskd.errors import DatabaseCorrupt, StoreError
from taskd.protocol.messages import CommitId, TaskRow, Term
from taskd.store.base import LeaderHeartbeat, Query, metadata_values
from taskd.store.searches import find_latest_submission, read_full_page
from taskd.store.sqlite import queries, wire
from taskd.store.sqlite.changes import MUTABLE_COLUMNS
from taskd.store.sqlite.channel import Channel
from taskd.store.sqlite.schema import open_reader, prepare, translate_error
from taskd.store.usage import UsagePage, UsageQuery
from taskd.util.formats.problem import Problem
from taskd.util.system import subprograms

CLOSE_TIMEOUT_S = 30.0  # For the last commit and checkpoint. The process is then killed, which loses nothing durable.
KILL_TIMEOUT_S = 2.0  # For a killed process to exit. It lingers as long as its disk hangs.
UNRESPONSIVE_S = 15.0  # A slower request is reported as a problem, even if its process is still working.
EXIT_STATUS_WAIT_S = 0.1  # A dying process's sockets close slightly before its exit status is available.
# Requested socket buffer size; the kernel may grant less. A typical commit is sent in one write.
SOCKET_BYTES = 1 << 20

ROWS_ON_LOOP = 200
BYTES_ON_LOOP = 256 << 10
PURGEABLE_IDS_MAX = 5000
PURGEABLE_PAGES_MAX = 10  # Pages read per `finished_before` call: about 50 ms.

_get_mutable_columns = attrgetter(*MUTABLE_COLUMNS)
_encode_json = msgspec.json.Encoder().encode


class SQLiteStore:
    """Implements store.base.Store. Use from one event loop, and from one process at a time."""

    is_shared = False

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Open the database, and create or upgrade it if necessary. The directory must exist.

        Another process that still has it open can no longer write. Raises StoreError.
        """
        path = Path(path).absolute()
        identity = prepare(path)
        with contextlib.ExitStack() as cleanup:
            commits, child_commits = _socket_pair(cleanup)
            reads, child_reads = _socket_pair(cleanup)
            searches, child_searches = _socket_pair(cleanup)
            try:
                reader = open_reader(path)
                moved_to = queries.moved_to(reader)  # This also opens the shared memory.
            except apsw.Error as error:
                raise translate_error(error, path) from error
            cleanup.callback(reader.close)
            if moved_to is not None:
                raise StoreError(
                    f"the tasks of {path} were moved to {moved_to}: set `url` in [store], or move them back "
                    "with `taskd store move URL --back`"
                )
            process = _start_process(path, identity.writer, child_commits, child_reads, child_searches)
            cleanup.pop_all()
        child_commits.close()
        child_reads.close()
        child_searches.close()
        self.store_id = identity.store_id
        self.path = path
        self._file_ids = _file_ids(path)
        self._on_lost: Callable[[str], None] | None = None
        self._reader = reader
        self._process = process
        self._commits = Channel(commits, self._on_socket_closed)
        self._reads = Channel(reads, self._on_socket_closed)  # the node's internal long reads
        self._searches = Channel(searches, self._on_socket_closed)  # user searches
        self._channels = (self._commits, self._reads, self._searches)
        self._has_hung = False
        self._large_read_lock = asyncio.Lock()
        self._is_closed = False
        self._corruption_message = ""  # from the first error that reported corruption

    def problems(self) -> list[Problem]:
        return self._corruption_problems() + self._unresponsive_problems()

    def _unresponsive_problems(self) -> list[Problem]:
        if all(channel.waited_s < UNRESPONSIVE_S for channel in self._channels):
            return []
        advice = f"check the disk: findmnt -T {shlex.quote(str(self.path))}; sudo dmesg | tail"
        return [Problem("database", f"the database {self.path} is not responding", advice, subject="no answer")]

    def _corruption_problems(self) -> list[Problem]:
        """Report corruption found by any read. It affects the whole node, not just the caller that got the error."""
        message = self._corruption_message or self._reads.corruption_message or self._searches.corruption_message
        if not message:
            return []
        advice = (
            "stop this scheduler. If another scheduler is in sync, move the file away and start it again. "
            "Otherwise restore a backup: taskd restore FILE --force"
        )
        return [Problem("database", f"the database {self.path} is corrupt", advice, detail=message)]

    def record_if_corrupt(self, error: StoreError) -> StoreError:
        """Record `error` for `problems` if it reports corruption, and return it."""
        if isinstance(error, DatabaseCorrupt):
            self._corruption_message = self._corruption_message or error.message
        return error

    # -- Writing -------------------------------------------------------------------------------------------------------

    async def commit(self, commit: Commit) -> None:
        """Write a commit atomically and durably.

        Raises DatabaseFull if nothing was written, and StoreError if the outcome is unknown. After a disk error, or
        after another process has opened the database, every commit fails.
        """
        write = wire.Write(
            term=None if commit.term is None else _encode_json(commit.term),
            inserted=commit.inserted,
            updated=[_get_mutable_columns(row) for row in commit.updated],
            taken=commit.replicated,
            purged=commit.purged,
            purges=commit.purges,
            version_vector=[
                (commit_id.term.epoch, commit_id.term.node_id, commit_id.term.boot, commit_id.lsn)
                for commit_id in commit.version_vector
            ],
            last_purge=None if commit.last_purge is None else _encode_json(commit.last_purge),
            has_unreplicated=commit.has_unreplicated,
            metadata=[metadata_values(row) for row in commit.metadata if not row.is_removal],
            removed_metadata=[row.key for row in commit.metadata if row.is_removal],
        )
        await self._commits.request(write)

    async def exchange_heartbeat(self, our_term: Term | None) -> LeaderHeartbeat:
        """Not supported: only shared databases have a leader heartbeat."""
        raise NotImplementedError

    # -- Store processes -----------------------------------------------------------------------------------------------

    def watch_writer(self, on_lost: Callable[[str], None]) -> None:
        """Call `on_lost` with the reason if a store process exits unexpectedly or hangs."""
        self._on_lost = on_lost

    async def watch_for_hangs(self) -> None:
        """Kill the processes of this store if one of them hangs. Runs until cancelled."""
        async with asyncio.TaskGroup() as group:
            for channel in self._channels:
                group.create_task(channel.watch(self._process.pid, self._on_hung))

    def _on_hung(self) -> None:
        self._has_hung = True
        self._kill()
        # A process blocked on disk I/O may not even die, so do not wait for its socket to close.
        self._report_lost(f"a database process for {self.path} was not responding and was killed: check its disk")

    def _kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)

    # -- Short reads, on the event loop --------------------------------------------------------------------------------

    async def load(self) -> Loaded:
        """Load the state that a scheduler needs at startup, except tasks. Raises StoreError."""
        with self._reading():
            return queries.load(self._reader)

    async def existing(self, ids: list[bytes]) -> set[bytes]:
        """Return the subset of `ids` that exist. 20,000 new IDs take 1 to 3 ms. Raises StoreError."""
        with self._reading():
            return queries.existing(self._reader, ids)

    async def jobs(self, number: int, limit: int) -> list[bytes]:
        """Return up to `limit` IDs of Slurm jobs with this number, newest first. Raises StoreError."""
        with self._reading():
            return queries.jobs(self._reader, number, limit)

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        """Translate read errors into StoreError, and record any corruption for `problems`."""
        try:
            yield
        except apsw.Error as error:
            raise self.record_if_corrupt(translate_error(error, self.path)) from error
        except msgspec.DecodeError as error:
            raise self.record_if_corrupt(
                DatabaseCorrupt(f"{self.path} is corrupt ({error}): restore a backup")
            ) from error
        except (TypeError, ValueError, OverflowError) as error:  # A value that SQLite or Python cannot represent.
            raise StoreError(f"{self.path}: {error}") from error

    # -- Long reads for the node itself, in another process ------------------------------------------------------------

    async def backlog(self, after: bytes) -> tuple[Backlog, bytes | None]:
        """Return up to 10,000 unfinished tasks with IDs above `after`, and the next cursor or None.

        Raises StoreError, Overloaded.
        """
        response = await self._reads.request(wire.Unfinished(after))
        assert isinstance(response, wire.Waiting), response
        return response.backlog, response.next or None

    async def missing_rows(
        self, version_vector: Sequence[CommitId], after: bytes
    ) -> tuple[list[TaskRow], bytes | None]:
        """Return tasks above `after` that a peer with `version_vector` is missing, and the next cursor or None.

        Returns at most 500 tasks or about 1 MiB, and often none, because each call examines at most 20,000. Takes about
        0.5 s per million tasks. Raises StoreError, Overloaded.
        """
        return await self._read_page(wire.ScanMissing(list(version_vector), after))

    async def rows(self, ids: Sequence[bytes]) -> list[TaskRow]:
        """Return the rows for those of `ids` that exist, in the same order. Accepts any number of IDs.

        Up to 200 small rows are read on the event loop, in under a millisecond if they are recent. Raises StoreError,
        Overloaded.
        """
        distinct = tuple(dict.fromkeys(ids))
        if len(distinct) <= ROWS_ON_LOOP:
            with self._reading():
                if queries.size_bytes(self._reader, distinct) <= BYTES_ON_LOOP:
                    return queries.get(self._reader, distinct)
        rows: dict[bytes, TaskRow] = {}
        remaining = await self._fetch(sorted(distinct), rows)
        if remaining:
            async with self._large_read_lock:  # One at a time, to bound memory use.
                while remaining:
                    remaining = await self._fetch(remaining, rows)
        return [rows[task_id] for task_id in distinct if task_id in rows]

    async def _fetch(self, ids: list[bytes], rows: dict[bytes, TaskRow]) -> list[bytes]:
        """Add the rows for the sorted `ids` to `rows` until a page is full, and return the remaining IDs."""
        for start in range(0, len(ids), queries.FETCH_IDS):
            found, after = await self._read_page(wire.Fetch(ids[start : start + queries.FETCH_IDS]))
            rows |= {row.id: row for row in found}
            if after is not None:
                return ids[bisect_right(ids, after) :]
        return []

    async def ids(self, after: bytes) -> tuple[list[bytes], bytes | None]:
        """Return a page of about 20,000 task IDs above `after`, ascending, and the next cursor (None at the end).

        Raises StoreError, Overloaded.
        """
        response = await self._reads.request(wire.AllIds(after))
        assert isinstance(response, wire.Ids), response
        return response.ids, response.next or None

    async def states(self, ids: Sequence[bytes]) -> dict[bytes, int]:
        """Return the states of those of `ids` that exist. Raises StoreError, Overloaded."""
        states: dict[bytes, int] = {}
        for start in range(0, len(ids), queries.FETCH_IDS):
            response = await self._reads.request(wire.ReadStates(list(ids[start : start + queries.FETCH_IDS])))
            assert isinstance(response, wire.States), response
            states |= response.states
        return states

    async def array_task_counts(self, array: bytes) -> tuple[dict[int, int], int | None]:
        """Count an array's materialized tasks by state. Also return the highest index, or None if there are none.

        Takes about 0.4 s per million tasks. Raises StoreError, Overloaded.
        """
        last_rows, _ = await self._read_page(wire.Scan(Query(array=array), 1))
        total = Counter[int]()
        before = b""
        while True:
            response = await self._reads.request(wire.Count(before, array))
            assert isinstance(response, wire.Counts), response
            total.update(response.counts)
            if not (before := response.next):
                return dict(total), array_task_index(last_rows[0].id) if last_rows else None

    async def finished_before(
        self, time_utc: float, old_commits: Sequence[CommitId], after: bytes
    ) -> tuple[list[bytes], bytes | None]:
        """Return up to 5,000 purgeable task IDs above `after` in ascending order, and the next cursor or None.

        See core.effects.ReadExpired. Only IDs created before `time_utc` are read, so this is cheap if nothing is old.
        If many old tasks are unfinished or finished recently, one call reads up to 200,000. Raises StoreError,
        Overloaded.
        """
        ids: list[bytes] = []
        for _ in range(PURGEABLE_PAGES_MAX):
            response = await self._reads.request(
                wire.ScanFinished(time_utc, list(old_commits), after, PURGEABLE_IDS_MAX - len(ids))
            )
            assert isinstance(response, wire.Ids), response
            ids += response.ids
            after = response.next
            if not after or len(ids) >= PURGEABLE_IDS_MAX:
                break
        return ids, after or None

    async def retained(self, notability: int, before: bytes) -> tuple[list[RetainedRow], bytes | None]:
        """Return up to 5,000 tasks with this retention mark, newest first, and the next `before` or None.

        Raises StoreError, Overloaded.
        """
        response = await self._reads.request(wire.ScanRetained(notability, before))
        assert isinstance(response, wire.RetainedRows), response
        return response.rows, response.next or None

    async def _read_page(self, request: wire.Read) -> tuple[list[TaskRow], bytes | None]:
        response = await self._reads.request(request)
        assert isinstance(response, wire.Rows), response
        return response.rows, response.next or None

    # -- Long reads for users, in another process ----------------------------------------------------------------------

    async def ids_with_suffix(self, suffix: str, limit: int = 2) -> list[bytes]:
        """Return up to `limit` IDs whose hex form (without hyphens) ends with `suffix`, newest first.

        Raises StoreError, Overloaded.
        """
        ids: list[bytes] = []
        before = b""
        while len(ids) < limit:
            response = await self._searches.request(wire.ScanIds(suffix, before, limit - len(ids)))
            assert isinstance(response, wire.Ids), response
            ids += response.ids
            before = response.next
            if not before:
                break
        return ids

    async def usage(self, query: UsageQuery, after: bytes) -> UsagePage:
        """Sum the resource usage of up to 1,000 tasks with IDs above `after`. Raises StoreError, Overloaded."""
        response = await self._searches.request(wire.SumUsage(query, after))
        assert isinstance(response, wire.Sums), response
        return response.usage

    async def scan(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        """Run one bounded search step. Return the matches, newest first, and the next `query.before` or None.

        A step may find nothing although more matches follow. Raises StoreError, Overloaded.
        """
        response = await self._searches.request(wire.Scan(query, query.limit))
        assert isinstance(response, wire.Rows), response
        return response.rows, response.next or None

    async def list(self, query: Query) -> list[TaskRow]:
        """Return one full page of tasks, newest first, however long that takes. Raises StoreError, Overloaded."""
        return await read_full_page(self, query)

    async def latest_submission(self, owner: str, now_utc: float, *, only_arrays: bool = False) -> bytes | None:
        """Return the ID of the task or array that this owner submitted last. Raises StoreError, Overloaded."""
        return await find_latest_submission(self, owner, now_utc, only_arrays=only_arrays)

    # -- Files ---------------------------------------------------------------------------------------------------------

    def is_removed(self) -> bool:
        """Whether a file of the open database was deleted, moved or replaced.

        Commits would still succeed, but be lost at the next start. Blocks if the disk hangs. Raises OSError.
        """
        return _file_ids(self.path) != self._file_ids

    async def copy_into(self, target: Path) -> None:
        """Copy the open database into an empty file, even if it was deleted.

        Blocks user searches while it runs. Raises StoreError, Overloaded.
        """
        await self._searches.request(wire.CopyInto(os.fsencode(target)))

    def size_bytes(self) -> int:
        """Bytes on disk, including the write-ahead log. Raises StoreError."""
        total = 0
        for suffix in ("", "-wal", "-shm"):
            try:
                total += os.stat(f"{self.path}{suffix}").st_size
            except FileNotFoundError:
                continue
            except OSError as error:
                raise StoreError(f"{self.path}{suffix} cannot be read: {error.strerror}") from error
        return total

    def free_bytes(self) -> int:
        """Return the bytes available to us on the database's disk. Raises StoreError."""
        try:
            stats = os.statvfs(self.path.parent)
        except OSError as error:
            raise StoreError(f"{self.path}: {error.strerror}") from error
        return stats.f_bavail * stats.f_frsize

    def close(self) -> None:
        """Close the files after finishing all requests. Blocks for a few milliseconds."""
        if self._is_closed:
            return
        self._is_closed = True
        self._reader.close()
        self._reads.close()
        self._searches.close()
        self._commits.close()
        try:
            self._process.wait(KILL_TIMEOUT_S if self._has_hung else CLOSE_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(KILL_TIMEOUT_S)

    def _on_socket_closed(self) -> str:
        """Report that a store process is gone, and return the error message for the requests that now fail."""
        try:
            status = f"exited with status {self._process.wait(EXIT_STATUS_WAIT_S)}"
        except subprocess.TimeoutExpired:
            status = "stopped responding"
        reason = f"the process {self._process.pid} that writes {self.path} {status}"
        self._report_lost(reason)
        return reason

    def _report_lost(self, reason: str) -> None:
        if self._on_lost is not None and not self._is_closed:
            self._on_lost(reason)


def _file_ids(path: Path) -> list[tuple[int, int]]:
    """Return the (device, inode) of the database and its write-ahead log, if they exist.

    A later change in the result shows that the files were deleted or replaced while in use. Raises OSError.
    """
    file_ids = []
    for suffix in ("", "-wal"):
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            status = os.stat(f"{path}{suffix}")
            file_ids.append((status.st_dev, status.st_ino))
    return file_ids


def _socket_pair(cleanup: contextlib.ExitStack) -> tuple[socket.socket, socket.socket]:
    """Create a socket pair: our non-blocking end, and the store process's end."""
    parent_end, child_end = socket.socketpair()
    cleanup.callback(parent_end.close)
    cleanup.callback(child_end.close)
    parent_end.setblocking(False)
    for end in (parent_end, child_end):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BYTES)
    return parent_end, child_end


def _start_process(path: Path, writer: bytes, *sockets: socket.socket) -> subprocess.Popen[bytes]:
    """Start the store process with its sockets for commits, internal reads and searches, in that order."""
    fds = [sock.fileno() for sock in sockets]
    try:
        return subprocess.Popen(
            subprograms.command("store", path, writer.hex(), *fds),
            stdin=subprocess.DEVNULL,
            pass_fds=fds,
            env=subprograms.environment(os.environ),
            process_group=0,  # The daemon handles Ctrl-C.
        )
    except OSError as error:
        raise StoreError(f"the process that writes {path} cannot be started: {error}") from error
