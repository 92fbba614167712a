"""The database of a scheduler: SQLite in WAL mode, with an fsync for each commit.

Short reads by key run here, on the event loop, on a read-only connection. Commits and long reads run in separate
processes (process.py), so that neither an fsync nor a long search blocks the loop. Searches by users have their own
process, so they never delay the node's own reads.
"""

from __future__ import annotations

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
from taskd.core.tasks.arrays import number_of
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.history import NotableRow
from taskd.errors import DatabaseDamaged, StoreError
from taskd.protocol.messages import CommitId, TaskRow, Term
from taskd.store.base import LeaderHeartbeat, Query, metadata_values
from taskd.store.searches import newest_of, page_of
from taskd.store.sqlite import queries, wire
from taskd.store.sqlite.changes import CHANGING
from taskd.store.sqlite.channel import Channel
from taskd.store.sqlite.schema import explain, open_reader, prepare
from taskd.store.usage import UsageQuery, UsageSlice
from taskd.util.formats.problem import Problem
from taskd.util.system import subprograms

CLOSE_S = 30.0  # Time for the last commit and checkpoint. Then the process is killed, which loses nothing durable.
KILLED_S = 2.0  # Time for a killed process to exit. It stays for as long as its disk hangs.
UNANSWERED_S = 15.0  # A request that takes longer is a problem, even if its process still works.
EXIT_S = 0.1  # When a process dies, its sockets close a moment before its exit status is known.
# The requested size of socket buffers; the kernel may grant less. A usual commit is sent in one write.
SOCKET_BYTES = 1 << 20

ROWS_ON_LOOP = 200
BYTES_ON_LOOP = 256 << 10
ENDED_IDS_MAX = 5000
ENDED_SLICES_MAX = 10  # Slices that one call of `ended_before` reads: about 50 ms.

_changing = attrgetter(*CHANGING)
_encode_json = msgspec.json.Encoder().encode


class SQLiteStore:
    """See store.base.Store. To be used by one event loop, and by one process at a time."""

    is_shared = False

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Open the database, and create or upgrade it if necessary. The directory must exist.

        Another process that still has it open can no longer write. Raises StoreError.
        """
        path = Path(path).absolute()
        identity = prepare(path)
        with contextlib.ExitStack() as undo:
            commits, their_commits = _socket_pair(undo)
            reads, their_reads = _socket_pair(undo)
            searches, their_searches = _socket_pair(undo)
            try:
                reader = open_reader(path)
                moved_to = queries.moved_to(reader)  # This also opens the shared memory.
            except apsw.Error as error:
                raise explain(error, path) from error
            undo.callback(reader.close)
            if moved_to is not None:
                raise StoreError(
                    f"the tasks of {path} were moved to {moved_to}: set `url` in the section [store], or get them back "
                    "with `taskd store move URL --back`"
                )
            process = _start_process(path, identity.writer, their_commits, their_reads, their_searches)
            undo.pop_all()
        their_commits.close()
        their_reads.close()
        their_searches.close()
        self.store_id = identity.store_id
        self.path = path
        self._file_ids = _file_ids(path)
        self._on_lost: Callable[[str], None] | None = None
        self._reader = reader
        self._process = process
        self._commits = Channel(commits, self._on_socket_closed)
        self._reads = Channel(reads, self._on_socket_closed)  # the node's own long reads
        self._searches = Channel(searches, self._on_socket_closed)  # searches by users
        self._channels = (self._commits, self._reads, self._searches)
        self._has_hung = False
        self._large_read = asyncio.Lock()
        self._is_closed = False
        self._damage = ""  # the first error that has called the database damaged

    def problems(self) -> list[Problem]:
        """What is wrong with this database now."""
        return self._damage_problems() + self._silence_problems()

    def _silence_problems(self) -> list[Problem]:
        if all(channel.waited_s < UNANSWERED_S for channel in self._channels):
            return []
        advice = f"check the disk: findmnt -T {shlex.quote(str(self.path))}; sudo dmesg | tail"
        return [Problem("database", f"the database {self.path} does not answer", advice, subject="no answer")]

    def _damage_problems(self) -> list[Problem]:
        """The damage that any read has met. It concerns the whole node, and not only the caller who got the error."""
        damage = self._damage or self._reads.damage or self._searches.damage
        if not damage:
            return []
        advice = (
            "stop this scheduler. If another scheduler is in sync, move the file away and start it again. "
            "Otherwise restore a backup: taskd restore FILE --force"
        )
        return [Problem("database", f"the database {self.path} is damaged", advice, detail=damage)]

    def record_if_damage(self, error: StoreError) -> StoreError:
        """Return an error of this database, after noting it for `problems` if it reports damage."""
        if isinstance(error, DatabaseDamaged):
            self._damage = self._damage or error.message
        return error

    # -- Writing -------------------------------------------------------------------------------------------------------

    async def commit(self, commit: Commit) -> None:
        """Make everything durable, or nothing. Raises NoRoom if nothing was written, and StoreError if that is unknown.

        After a disk error, or after another process has opened the database, every commit fails.
        """
        write = wire.Write(
            term=None if commit.term is None else _encode_json(commit.term),
            inserted=commit.inserted,
            updated=[_changing(row) for row in commit.updated],
            taken=commit.taken,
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
        await self._commits.ask(write)

    async def exchange_heartbeat(self, ours: Term | None) -> LeaderHeartbeat:
        """Only shared databases show who leads."""
        raise NotImplementedError

    # -- The processes -------------------------------------------------------------------------------------------------

    def watch_writer(self, on_lost: Callable[[str], None]) -> None:
        """Call `on_lost` with the reason if a process of this store ends by itself, or hangs."""
        self._on_lost = on_lost

    async def watch_for_hangs(self) -> None:
        """Kill the processes of this store if one of them hangs. Runs until cancelled."""
        async with asyncio.TaskGroup() as group:
            for channel in self._channels:
                group.create_task(channel.watch(self._process.pid, self._on_hung))

    def _on_hung(self) -> None:
        self._has_hung = True
        self._kill()
        # A process that waits for a disk may not even die, so the end of its socket is not awaited.
        self._report_lost(f"a process of the database {self.path} does not answer, and was killed: check its disk")

    def _kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)

    # -- Short reads, on the event loop --------------------------------------------------------------------------------

    async def load(self) -> Loaded:
        """What a scheduler needs at start, except tasks. Raises StoreError."""
        with self._reading():
            return queries.load(self._reader)

    async def existing(self, ids: list[bytes]) -> set[bytes]:
        """Which of these ids exist. 20,000 new ones take 1 to 3 ms. Raises StoreError."""
        with self._reading():
            return queries.existing(self._reader, ids)

    async def jobs(self, number: int, limit: int) -> list[bytes]:
        """Ids of the Slurm jobs with this number, newest first, at most `limit`. Raises StoreError."""
        with self._reading():
            return queries.jobs(self._reader, number, limit)

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        """Turn the errors of a read into StoreError, and note any damage for `problems`."""
        try:
            yield
        except apsw.Error as error:
            raise self.record_if_damage(explain(error, self.path)) from error
        except msgspec.DecodeError as error:
            raise self.record_if_damage(
                DatabaseDamaged(f"{self.path} is damaged ({error}): restore a backup")
            ) from error
        except (TypeError, ValueError, OverflowError) as error:  # A value that SQLite or Python cannot represent.
            raise StoreError(f"{self.path}: {error}") from error

    # -- Long reads for the node itself, in another process ------------------------------------------------------------

    async def backlog(self, after: bytes) -> tuple[Backlog, bytes | None]:
        """Unfinished tasks by id, above `after`, at most 10,000; and where to continue, None at the end. Raises
        StoreError, Overloaded."""
        answer = await self._reads.ask(wire.Unfinished(after))
        assert isinstance(answer, wire.Waiting), answer
        return answer.backlog, answer.next or None

    async def lacking(self, version_vector: Sequence[CommitId], after: bytes) -> tuple[list[TaskRow], bytes | None]:
        """Tasks by id, above `after`, whose last change is not covered by `version_vector`; and where to continue, None
        at the end. Returns at most 500 tasks or about 1 MiB, often none, because each call looks at no more than
        20,000. About 0.5 s for a million. Raises StoreError, Overloaded."""
        return await self._slice_of_rows(wire.Lacking(list(version_vector), after))

    async def rows(self, ids: Sequence[bytes]) -> list[TaskRow]:
        """The rows of those ids that exist, in the order of `ids`, for any number of ids. Up to 200 small ones are read
        here, in less than a millisecond if they are recent. Raises StoreError, Overloaded."""
        distinct = tuple(dict.fromkeys(ids))
        if len(distinct) <= ROWS_ON_LOOP:
            with self._reading():
                if queries.size_bytes(self._reader, distinct) <= BYTES_ON_LOOP:
                    return queries.get(self._reader, distinct)
        rows: dict[bytes, TaskRow] = {}
        left = await self._fetch(sorted(distinct), rows)
        if left:
            async with self._large_read:  # So the memory of large reads does not add up.
                while left:
                    left = await self._fetch(left, rows)
        return [rows[task_id] for task_id in distinct if task_id in rows]

    async def _fetch(self, ids: list[bytes], rows: dict[bytes, TaskRow]) -> list[bytes]:
        """Add the rows of these ascending ids to `rows`, until a slice is full. Returns the ids that are left."""
        for start in range(0, len(ids), queries.FETCH_IDS):
            found, after = await self._slice_of_rows(wire.Fetch(ids[start : start + queries.FETCH_IDS]))
            rows |= {row.id: row for row in found}
            if after is not None:
                return ids[bisect_right(ids, after) :]
        return []

    async def ids(self, after: bytes) -> tuple[list[bytes], bytes | None]:
        """All ids above `after`, ascending, about 20,000; and where to continue, None at the end. Raises StoreError,
        Overloaded."""
        answer = await self._reads.ask(wire.AllIds(after))
        assert isinstance(answer, wire.Ids), answer
        return answer.ids, answer.next or None

    async def states(self, ids: Sequence[bytes]) -> dict[bytes, int]:
        """The states of those tasks that exist, for any number of ids. Raises StoreError, Overloaded."""
        states: dict[bytes, int] = {}
        for start in range(0, len(ids), queries.FETCH_IDS):
            answer = await self._reads.ask(wire.ReadStates(list(ids[start : start + queries.FETCH_IDS])))
            assert isinstance(answer, wire.States), answer
            states |= answer.states
        return states

    async def entries(self, array: bytes) -> tuple[dict[int, int], int | None]:
        """How many entries of an array have a row, by state; and the greatest number, None without entries. About 0.4 s
        for a million. Raises StoreError, Overloaded."""
        newest, _ = await self._slice_of_rows(wire.Scan(Query(array=array), 1))
        total = Counter[int]()
        before = b""
        while True:
            answer = await self._reads.ask(wire.Count(before, array))
            assert isinstance(answer, wire.Counts), answer
            total.update(answer.counts)
            if not (before := answer.next):
                return dict(total), number_of(newest[0].id) if newest else None

    async def ended_before(
        self, time_utc: float, old_commits: Sequence[CommitId], after: bytes
    ) -> tuple[list[bytes], bytes | None]:
        """Ids above `after` of old tasks, ascending, at most 5,000; and where to continue,
        None at the end: see core.effects.ReadOld. Raises StoreError, Overloaded.

        Only ids made before this time are read, so this is cheap if nothing is old. If very many old tasks are
        unfinished or ended lately, one call reads 200,000 of them.
        """
        ids: list[bytes] = []
        for _ in range(ENDED_SLICES_MAX):
            answer = await self._reads.ask(wire.Ended(time_utc, list(old_commits), after, ENDED_IDS_MAX - len(ids)))
            assert isinstance(answer, wire.Ids), answer
            ids += answer.ids
            after = answer.next
            if not after or len(ids) >= ENDED_IDS_MAX:
                break
        return ids, after or None

    async def notable(self, notability: int, before: bytes) -> tuple[list[NotableRow], bytes | None]:
        """Up to 5,000 notable tasks below `before`, newest first; and where to continue, None at the end. Raises
        StoreError, Overloaded."""
        answer = await self._reads.ask(wire.ScanNotable(notability, before))
        assert isinstance(answer, wire.NotableRows), answer
        return answer.rows, answer.next or None

    async def _slice_of_rows(self, request: wire.Read) -> tuple[list[TaskRow], bytes | None]:
        answer = await self._reads.ask(request)
        assert isinstance(answer, wire.Rows), answer
        return answer.rows, answer.next or None

    # -- Long reads for users, in another process ----------------------------------------------------------------------

    async def ending_in(self, suffix: str, limit: int = 2) -> list[bytes]:
        """Ids whose hexadecimal form, without hyphens, ends with this text; newest first, at most `limit`. Raises
        StoreError, Overloaded."""
        ids: list[bytes] = []
        before = b""
        while len(ids) < limit:
            answer = await self._searches.ask(wire.ScanIds(suffix, before, limit - len(ids)))
            assert isinstance(answer, wire.Ids), answer
            ids += answer.ids
            before = answer.next
            if not before:
                break
        return ids

    async def usage(self, query: UsageQuery, after: bytes) -> UsageSlice:
        """Sum the resource usage of up to 1,000 tasks with ids above `after`. Raises StoreError, Overloaded."""
        answer = await self._searches.ask(wire.AddUpUsage(query, after))
        assert isinstance(answer, wire.Sums), answer
        return answer.usage

    async def scan(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        """Some tasks, newest first, after a short search; and `before` of the next search, None at the end. Raises
        StoreError, Overloaded."""
        answer = await self._searches.ask(wire.Scan(query, query.limit))
        assert isinstance(answer, wire.Rows), answer
        return answer.rows, answer.next or None

    async def list(self, query: Query) -> list[TaskRow]:
        """One page of tasks, newest first, however long the search takes. Raises StoreError, Overloaded."""
        return await page_of(self, query)

    async def newest(self, owner: str, now_utc: float, *, only_arrays: bool = False) -> bytes | None:
        """The task, or array, that this owner submitted last. Raises StoreError, Overloaded."""
        return await newest_of(self, owner, now_utc, only_arrays=only_arrays)

    # -- Files ---------------------------------------------------------------------------------------------------------

    def is_removed(self) -> bool:
        """Whether a file of the open database was deleted, moved or replaced. Commits then still succeed, but the next
        start would not find them. Blocks while the disk hangs. Raises OSError."""
        return _file_ids(self.path) != self._file_ids

    async def copy_into(self, target: Path) -> None:
        """Copy the open database into an empty file, even if it was removed. Searches wait meanwhile. Raises
        StoreError, Overloaded."""
        await self._searches.ask(wire.CopyInto(os.fsencode(target)))

    def size_bytes(self) -> int:
        """Bytes on disk, including the write-ahead log. Raises StoreError."""
        total = 0
        for suffix in ("", "-wal", "-shm"):
            with contextlib.suppress(FileNotFoundError):
                total += os.stat(f"{self.path}{suffix}").st_size
        return total

    def free_bytes(self) -> int:
        """Free bytes on the database's disk that we can use. Raises StoreError."""
        try:
            found = os.statvfs(self.path.parent)
        except OSError as error:
            raise StoreError(f"{self.path}: {error.strerror}") from error
        return found.f_bavail * found.f_frsize

    def close(self) -> None:
        """Close the files after finishing all requests. Blocks for some milliseconds."""
        if self._is_closed:
            return
        self._is_closed = True
        self._reader.close()
        self._reads.close()
        self._searches.close()
        self._commits.close()
        try:
            self._process.wait(KILLED_S if self._has_hung else CLOSE_S)
        except subprocess.TimeoutExpired:
            self._kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(KILLED_S)

    def _on_socket_closed(self) -> str:
        """Report that a process of the store is lost, and return the reason for the requests that now fail."""
        try:
            ended = f"ended with status {self._process.wait(EXIT_S)}"
        except subprocess.TimeoutExpired:
            ended = "stopped answering"
        reason = f"the process {self._process.pid} that writes {self.path} {ended}"
        self._report_lost(reason)
        return reason

    def _report_lost(self, reason: str) -> None:
        if self._on_lost is not None and not self._is_closed:
            self._on_lost(reason)


def _file_ids(path: Path) -> list[tuple[int, int]]:
    """The device and the inode of the database and of its write-ahead log, as far as they exist. Raises OSError."""
    found = []
    for suffix in ("", "-wal"):
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            status = os.stat(f"{path}{suffix}")
            found.append((status.st_dev, status.st_ino))
    return found


def _socket_pair(undo: contextlib.ExitStack) -> tuple[socket.socket, socket.socket]:
    """A pair of sockets: our non-blocking end, and the end for the store's process."""
    ours, theirs = socket.socketpair()
    undo.callback(ours.close)
    undo.callback(theirs.close)
    ours.setblocking(False)
    for end in (ours, theirs):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BYTES)
    return ours, theirs


def _start_process(path: Path, writer: bytes, *sockets: socket.socket) -> subprocess.Popen[bytes]:
    """Start the store's process with its sockets for commits, the node's own reads, and searches, in that order."""
    files = [each.fileno() for each in sockets]
    try:
        return subprocess.Popen(
            subprograms.command("store", path, writer.hex(), *files),
            stdin=subprocess.DEVNULL,
            pass_fds=files,
            env=subprograms.environment(os.environ),
            process_group=0,  # The daemon handles a Ctrl-C at the terminal.
        )
    except OSError as error:
        raise StoreError(f"the process that writes {path} cannot be started: {error}") from error
