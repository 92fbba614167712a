"""SQLite-specific store tests: file ownership, versions, corruption, disk failures and process crashes."""

import asyncio
import contextlib
import os
import resource
import signal
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import apsw
import pytest
from msgspec.structs import replace

from taskd.core.tasks.arrays import array_id, array_task_id
from taskd.core.tasks.spec import TaskState
from taskd.errors import DatabaseFull, Overloaded, StoreError
from taskd.protocol.messages import TaskRow
from taskd.store.base import Query
from taskd.store.sqlite import process, queries, schema, wire
from taskd.store.sqlite.channel import WAITING_MAX
from taskd.store.sqlite.reserve import SHARED_MEMORY_BYTES
from taskd.store.sqlite.store import SQLiteStore
from tests.support.runner_harness import until
from tests.support.store_samples import ALL_OLD, commit, numbers, task_id, task_row, unfinished


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "taskd.db"


@contextlib.contextmanager
def opened(path: Path) -> Iterator[SQLiteStore]:
    with contextlib.closing(SQLiteStore(path)) as store:
        yield store


def fill(path: Path, *rows: TaskRow) -> None:
    """Create a database with these tasks."""
    with contextlib.closing(process.Writer(path, schema.prepare(path).writer)) as writer:
        writer.commit(write(*rows))


def write(*rows: TaskRow) -> wire.Write:
    """Return the wire request that inserts these tasks."""
    return wire.Write(None, [[getattr(row, name) for name in row.__struct_fields__] for row in rows], [])


# -- SQLite version and database file ----------------------------------------------------------------------------------


@pytest.mark.parametrize("version", ["3.44.6", "3.44.9", "3.50.7", "3.51.3", "3.54.1", "4.0.0"])
def test_sqlite_versions_without_commit_loss_bug_are_accepted(version: str):
    schema.check_library(version, ("ENABLE_CARRAY",))


@pytest.mark.parametrize("version", ["3.7.0", "3.40.1", "3.44.5", "3.45.0", "3.50.6", "3.51.0", "3.51.2"])
def test_sqlite_versions_that_can_lose_commits_are_rejected(version: str):
    with pytest.raises(StoreError, match="apsw"):
        schema.check_library(version, ("ENABLE_CARRAY",))


def test_sqlite_build_without_carray_extension_is_rejected():
    with pytest.raises(StoreError, match="carray"):
        schema.check_library("3.54.1", ())


def test_durability_pragmas_are_set(path: Path):
    identity = schema.prepare(path)
    writer = process.Writer(path, identity.writer)
    try:
        pragmas = {name: writer.connection.pragma(name) for name in ("journal_mode", "synchronous", "application_id")}
    finally:
        writer.close()
    assert pragmas == {"journal_mode": "wal", "synchronous": 2, "application_id": schema.APPLICATION_ID}
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


async def test_close_leaves_only_the_database_file(path: Path):
    with opened(path) as store:
        await store.commit(commit([task_row(1)]))
        assert len(os.listdir(path.parent)) == 4
        shared = path.with_name("taskd.db-shm").stat()
        assert shared.st_blocks * 512 >= shared.st_size >= SHARED_MEMORY_BYTES, (
            "unallocated shared memory would crash processes on a full disk"
        )
    assert os.listdir(path.parent) == [path.name]


def test_open_fails_if_directory_is_missing(path: Path):
    with pytest.raises(StoreError, match="cannot be created"):
        SQLiteStore(path.parent / "no" / "taskd.db")


def test_open_fails_if_path_is_a_directory(path: Path):
    path.mkdir()
    with pytest.raises(StoreError):
        SQLiteStore(path)


def test_non_database_file_is_rejected_and_unchanged(path: Path):
    path.write_bytes(b"minutes of the meeting\n" * 1000)
    before = path.read_bytes()
    with pytest.raises(StoreError, match="not a database"):
        SQLiteStore(path)
    assert path.read_bytes() == before


@pytest.mark.parametrize("make", ["CREATE TABLE notes (text)", "PRAGMA user_version = 3"])
def test_database_of_another_application_is_rejected_and_unchanged(path: Path, make: str):
    connection = apsw.Connection(os.fspath(path))
    connection.execute(make)
    connection.close()
    before = path.read_bytes()
    with pytest.raises(StoreError, match="another program"):
        SQLiteStore(path)
    assert path.read_bytes() == before


# -- Indexes -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("states", "index"),
    [
        ((), "sqlite_autoindex_tasks_1"),
        ((TaskState.FAILED,), "tasks_unwell"),
        ((TaskState.EXPIRED, TaskState.TIMED_OUT), "tasks_unwell"),
        ((TaskState.QUEUED, TaskState.RUNNING), "tasks_unfinished"),
        ((TaskState.FAILED, TaskState.RUNNING), "sqlite_autoindex_tasks_1"),
        ((TaskState.CANCELLED,), "sqlite_autoindex_tasks_1"),
    ],
)
@pytest.mark.parametrize("array", [b"", array_id(task_id(2), bytes(16))], ids=["tasks", "entries"])
def test_listing_tasks_by_state_uses_smallest_sql_index(
    path: Path, states: tuple[TaskState, ...], index: str, array: bytes
):
    fill(path)
    statements: list[tuple[str, apsw.Bindings | None]] = []

    def record_statement(_cursor: apsw.Cursor, sql: str, values: apsw.Bindings | None) -> bool:
        statements.append((sql, values))
        return True

    with contextlib.closing(schema.open_reader(path)) as connection:
        connection.exec_trace = record_statement
        queries.scan(connection, Query(states=states, skips_retried=True, array=array), 10)
        connection.exec_trace = None
        assert len(statements) == 2, "one query for the page boundary and one for its rows"
        for sql, values in statements:
            plan = [row[-1] for row in connection.execute(f"EXPLAIN QUERY PLAN {sql}", values)]
            assert f"INDEX {index} (id" in plan[0], plan


@pytest.mark.parametrize(
    "query",
    [
        Query(),
        Query(states=(TaskState.QUEUED,)),
        Query(states=(TaskState.FAILED,), skips_retried=True),
        Query(labels=(("a", "b"),)),
    ],
    ids=["all", "unfinished", "failed", "labelled"],
)
def test_listing_tasks_in_submission_order_needs_no_sql_sort(path: Path, query: Query):
    fill(path, task_row(1))
    statements = []
    with contextlib.closing(schema.open_reader(path)) as connection:
        connection.exec_trace = lambda cursor, sql, values: statements.append((sql, values)) or True
        queries.scan(connection, replace(query, by_position=True), 10)
        connection.exec_trace = None
        for sql, values in statements:
            plan = [row[-1] for row in connection.execute(f"EXPLAIN QUERY PLAN {sql}", values)]
            assert plan[0].startswith("SEARCH tasks USING"), plan
            assert not any("TEMP B-TREE" in step for step in plan), plan


ScanPage = tuple[list[TaskRow] | list[bytes], bytes]


@pytest.mark.parametrize(
    "read",
    [
        lambda connection, end: queries.scan(connection, Query(before=end), 10),
        lambda connection, end: queries.scan(
            connection, Query(states=(TaskState.FAILED,), skips_retried=True, before=end), 10
        ),
        lambda connection, end: queries.scan(connection, Query(states=(TaskState.QUEUED,), before=end), 10),
        lambda connection, end: queries.scan_ids(connection, "0", end, 10),
        lambda connection, end: queries.scan(connection, Query(before=end, by_position=True), 10),
        lambda connection, end: queries.purgeable_ids(connection, 1e9, ALL_OLD, end, 10),
    ],
    ids=["list", "failed", "unfinished", "id suffix", "by position", "purge"],
)
def test_table_scans_skip_large_task_array_without_reading_its_rows(
    path: Path, monkeypatch: pytest.MonkeyPatch, read: Callable[[apsw.Connection, bytes], ScanPage]
):
    monkeypatch.setattr(queries, "PAGE_TASKS", 1000)
    monkeypatch.setattr(queries, "PAGE_IDS", 1000)
    array = array_id(task_id(2), bytes(16))
    failed = [array_task_id(array, number) for number in range(1, 25_001)]
    queued = [array_task_id(array, number) for number in range(25_001, 50_001)]
    rows = [replace(task_row(1, TaskState.FAILED, finished_s=2.0), id=id) for id in (task_id(1), *failed, task_id(3))]
    rows += [replace(task_row(1), id=id) for id in (array, task_id(0), *queued, task_id(4))]
    fill(path, *rows)
    profiles: list[dict[str, Any]] = []
    with contextlib.closing(schema.open_reader(path)) as connection:
        connection.trace_v2(apsw.SQLITE_TRACE_PROFILE, profiles.append)
        found, end = read(connection, b"")
        page_count = 1
        while end:
            more, end = read(connection, end)
            found, page_count = [*found, *more], page_count + 1
    assert found
    assert not {getattr(each, "id", each) for each in found} & {*failed, *queued}
    assert page_count <= 4
    assert sum(each["stmt_status"]["SQLITE_STMTSTATUS_VM_STEP"] for each in profiles) < len(failed)


# -- Corruption --------------------------------------------------------------------------------------------------------


@pytest.fixture
def damaged(path: Path) -> Path:
    """A database of 1,000 tasks with all pages overwritten, except the first few that opening reads."""
    fill(path, *(task_row(number, record=bytes(500)) for number in range(1000)))
    with path.open("r+b") as file:
        file.seek(9 * schema.PAGE_BYTES)
        file.write(b"\xa5" * (path.stat().st_size - 9 * schema.PAGE_BYTES))
    return path


async def test_corrupt_database_pages_raise_store_error(damaged: Path):
    with opened(damaged) as store:
        with pytest.raises(StoreError, match="corrupt"):
            await store.backlog(b"")
        with pytest.raises(StoreError, match="corrupt"):
            await store.rows([task_id(number) for number in range(1000)])
        with pytest.raises(StoreError, match="corrupt"):
            await store.list(Query(limit=1000))
        with pytest.raises(StoreError, match="corrupt"):
            await store.commit(commit([task_row(2000)], [task_row(number) for number in range(1000)]))
        with pytest.raises(StoreError, match="corrupt"):  # Further writes are rejected.
            await store.commit(commit([task_row(3000)]))


async def test_corrupt_task_spec_or_leader_term_raises_store_error(path: Path):
    fill(path, task_row(1, spec=b"\xc1" + b"\xa6labels\xa1a\xa1b"))
    connection = apsw.Connection(os.fspath(path))
    connection.execute("INSERT INTO meta VALUES ('term', x'00')")
    connection.close()
    with opened(path) as store:
        with pytest.raises(StoreError, match="corrupt"):
            await store.load()
        with pytest.raises(StoreError, match="corrupt"):
            await store.list(Query(labels=(("a", "b"),)))


async def test_invalid_utf8_in_task_row_raises_store_error(path: Path):
    fill(path, task_row(1), task_row(2))
    with contextlib.closing(apsw.Connection(str(path))) as connection:
        connection.execute("UPDATE tasks SET owner = CAST(x'ff' AS TEXT) WHERE id = ?", (task_id(1),))
    with opened(path) as store:
        with pytest.raises(StoreError, match=r"taskd\.db"):
            await store.rows([task_id(1)])
        with pytest.raises(StoreError, match=r"taskd\.db"):
            await store.list(Query())
        assert numbers(await store.rows([task_id(2)])) == [2]


def test_database_without_store_id_is_rejected(path: Path):
    schema.prepare(path)
    connection = apsw.Connection(os.fspath(path))
    connection.execute("DELETE FROM meta")
    connection.close()
    with pytest.raises(StoreError, match="no store ID"):
        SQLiteStore(path)


# -- Disk failures -----------------------------------------------------------------------------------------------------


@pytest.fixture
def writer(path: Path) -> Iterator[process.Writer]:
    """A writer in this process, so that its connection can be tampered with."""
    identity = schema.prepare(path)
    writer = process.Writer(path, identity.writer)
    yield writer
    writer.close()


def ids_in(path: Path) -> list[int]:
    connection = schema.open_reader(path)
    try:
        return [int.from_bytes(id[10:]) for (id,) in connection.execute("SELECT id FROM tasks ORDER BY id")]
    finally:
        connection.close()


def test_full_disk_fails_only_the_current_commit(writer: process.Writer, path: Path):
    writer.commit(write(task_row(1)))
    pages = writer.connection.pragma("page_count")
    writer.connection.pragma("max_page_count", pages)
    reserve = path.with_name("taskd.db-reserve")
    assert reserve.stat().st_blocks * 512 >= reserve.stat().st_size > 0
    with pytest.raises(DatabaseFull, match="full"):
        writer.commit(write(*(task_row(number, record=bytes(50_000)) for number in range(2, 10))))
    assert not reserve.exists(), "the reserved disk space was released, but was not enough"
    assert not writer.connection.in_transaction
    assert ids_in(path) == [1]
    writer.connection.pragma("max_page_count", 1 << 30)  # Space has been freed.
    writer.commit(write(task_row(2)))
    assert ids_in(path) == [1, 2]


def test_read_only_disk_fails_the_commit(writer: process.Writer, path: Path):
    writer.commit(write(task_row(1)))
    writer.connection.pragma("query_only", True)
    with pytest.raises(StoreError, match="cannot be written"):
        writer.commit(write(task_row(2)))
    assert not writer.connection.in_transaction
    assert ids_in(path) == [1]


class FaultyDisk(apsw.VFS):
    """A VFS that fails fsync for files of the kind in `failing_kind`."""

    def __init__(self) -> None:
        super().__init__("faulty", "unix", makedefault=True)
        self.failing_kind: int | None = None
        self.fsyncs = 0

    def xOpen(self, name, flags):  # noqa: N802 - apsw's name
        return FaultyFile(self, name, flags)


class FaultyFile(apsw.VFSFile):
    def __init__(self, disk: FaultyDisk, name, flags) -> None:
        super().__init__("unix", name, flags)
        self.disk = disk
        self.kind = flags[0] & (apsw.SQLITE_OPEN_WAL | apsw.SQLITE_OPEN_MAIN_DB)

    def xSync(self, flags):  # noqa: N802 - apsw's name
        self.disk.fsyncs += 1
        if self.kind == self.disk.failing_kind:
            raise apsw.IOError("the disk says no")
        super().xSync(flags)


@contextlib.contextmanager
def faulty_disk() -> Iterator[FaultyDisk]:
    """Use a FaultyDisk for all databases opened in this context."""
    disk = FaultyDisk()
    try:
        yield disk
    finally:
        disk.unregister()


def test_every_commit_is_synced_before_it_is_acknowledged(path: Path):
    with faulty_disk() as disk, contextlib.closing(process.Writer(path, schema.prepare(path).writer)) as writer:
        for number in range(5):
            fsyncs = disk.fsyncs
            writer.commit(write(task_row(number)))
            assert disk.fsyncs > fsyncs


def test_failed_fsync_disables_further_writes(path: Path):
    with faulty_disk() as disk:
        writer = process.Writer(path, schema.prepare(path).writer)
        writer.commit(write(task_row(1)))
        disk.failing_kind = apsw.SQLITE_OPEN_WAL
        with pytest.raises(StoreError, match="check the disk"):
            writer.commit(write(task_row(2)))
        assert not writer.connection.in_transaction
        disk.failing_kind = None
        fsyncs = disk.fsyncs
        with pytest.raises(StoreError, match="check the disk"):
            writer.commit(write(task_row(3)))
        writer.checkpoint()
        writer.close()
        assert disk.fsyncs == fsyncs
    schema.prepare(path)  # After a restart, the failed commit may be present, but the rejected one must not be.
    assert ids_in(path) in ([1], [1, 2])


def test_failed_wal_checkpoint_disables_further_writes(path: Path):
    with faulty_disk() as disk:
        writer = process.Writer(path, schema.prepare(path).writer)
        writer.commit(write(task_row(1, record=bytes(process.CHECKPOINT_PAGES * schema.PAGE_BYTES))))
        disk.failing_kind = apsw.SQLITE_OPEN_MAIN_DB
        writer.checkpoint()
        disk.failing_kind = None
        with pytest.raises(StoreError, match="check the disk"):
            writer.commit(write(task_row(2)))
        writer.close()
    schema.prepare(path)
    assert ids_in(path) == [1]


def test_large_wal_is_checkpointed_between_commits(writer: process.Writer, path: Path):
    for number in range(30):
        writer.commit(write(task_row(number, record=bytes(process.CHECKPOINT_PAGES * schema.PAGE_BYTES // 10))))
        writer.checkpoint()
    log_bytes = Path(f"{path}-wal").stat().st_size
    assert log_bytes < 1.5 * process.CHECKPOINT_PAGES * schema.PAGE_BYTES


def test_wal_checkpoint_blocked_by_reader_does_not_fail_commits(writer: process.Writer, path: Path):
    writer.commit(write(task_row(1)))
    reader = schema.open_reader(path)
    with reader:
        assert reader.execute("SELECT count(*) FROM tasks").get == 1
        for number in range(2, 6):
            writer.commit(write(task_row(number, record=bytes(process.CHECKPOINT_PAGES * schema.PAGE_BYTES))))
            writer.checkpoint()
    reader.close()
    assert ids_in(path) == [1, 2, 3, 4, 5]


async def test_write_error_in_store_process_disables_writes_but_not_reads(path: Path):
    with opened(path) as store:
        await store.commit(commit([task_row(1)]))
        pid = store._process.pid
        before = resource.prlimit(pid, resource.RLIMIT_FSIZE, (1 << 16, resource.RLIM_INFINITY))
        with pytest.raises(StoreError, match="check the disk"):
            await store.commit(commit([task_row(2, record=bytes(1 << 20))]))
        resource.prlimit(pid, resource.RLIMIT_FSIZE, before)
        with pytest.raises(StoreError, match="check the disk"):
            await store.commit(commit([task_row(3)]))
        assert numbers(await unfinished(store)) == [1]
        assert numbers(await store.list(Query())) == [1]


# -- Concurrent access -------------------------------------------------------------------------------------------------


async def test_reads_proceed_while_commit_is_blocked(path: Path):
    with opened(path) as store:
        await store.commit(commit([task_row(1)]))
        other = apsw.Connection(os.fspath(path))
        other.execute("BEGIN IMMEDIATE")
        waiting = asyncio.ensure_future(store.commit(commit([task_row(2)])))
        assert numbers(await store.list(Query())) == [1]
        assert await store.states([task_id(1)]) == {task_id(1): 3}
        assert numbers(await store.rows([task_id(1), task_id(2)])) == [1]
        assert not waiting.done()
        other.execute("ROLLBACK")
        other.close()
        await waiting
        assert numbers(await unfinished(store)) == [1, 2]


def query_process_pid(store: SQLiteStore) -> int:
    """Return the PID of the process that serves user queries, which is started last."""
    writer = store._process.pid
    *_, searcher = Path(f"/proc/{writer}/task/{writer}/children").read_text().split()
    return int(searcher)


async def test_scheduler_reads_are_not_blocked_by_slow_user_queries(path: Path):
    with opened(path) as store:
        await store.commit(commit([task_row(1)]))
        assert numbers(await store.list(Query())) == [1]
        searcher = query_process_pid(store)
        os.kill(searcher, signal.SIGSTOP)
        try:
            waiting = [asyncio.ensure_future(store.list(Query())) for _ in range(WAITING_MAX)]
            await asyncio.sleep(0)
            with pytest.raises(Overloaded):
                await store.list(Query())
            assert numbers(await store.rows([task_id(1)])) == [1]
            assert len((await store.backlog(b""))[0].ready) == 1
            assert await store.ids(b"") == ([task_id(1)], None)
            assert await store.finished_before(1.0, ALL_OLD, b"") == ([], None)
            assert not any(request.done() for request in waiting)
        finally:
            os.kill(searcher, signal.SIGCONT)
        assert {tuple(numbers(rows)) for rows in await asyncio.gather(*waiting)} == {(1,)}


async def test_only_store_that_opened_database_last_can_write(path: Path):
    with opened(path) as old:
        await old.commit(commit([task_row(1)]))
        with opened(path) as new:
            assert numbers(await unfinished(new)) == [1]
            with pytest.raises(StoreError, match="opened by another"):
                await old.commit(commit([task_row(2)]))
            await new.commit(commit([task_row(3)]))
            with pytest.raises(StoreError, match="opened by another"):
                await old.commit(commit([task_row(4)]))
            assert numbers(await unfinished(old)) == [1, 3]


# -- Process crashes ---------------------------------------------------------------------------------------------------


async def test_killed_writer_process_fails_commits_but_not_reads(path: Path):
    with opened(path) as store:
        await store.commit(commit([task_row(1)]))
        waiting = [
            asyncio.ensure_future(store.commit(commit([task_row(2)]))),
            asyncio.ensure_future(store.states([task_id(1)])),
        ]
        os.kill(store._process.pid, signal.SIGKILL)
        outcomes = await asyncio.gather(*waiting, return_exceptions=True)
        assert all(outcome is None or isinstance(outcome, StoreError | dict) for outcome in outcomes)
        store._process.wait()
        with pytest.raises(StoreError, match="status -9"):
            await store.commit(commit([task_row(3)]))
        assert 1 in numbers(await store.list(Query()))
        assert numbers(await store.rows([task_id(1)])) == [1]


async def test_writer_process_exit_is_detected_while_store_is_idle(path: Path):
    lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    with opened(path) as store:
        store.watch_writer(lambda reason: lost.done() or lost.set_result(reason))
        await store.commit(commit([task_row(1)]))
        os.kill(store._process.pid, signal.SIGKILL)
        async with asyncio.timeout(10):
            assert "status -9" in await lost


@pytest.mark.parametrize("which", ["writer", "searcher"])
@pytest.mark.usefixtures("quick_hangs")
async def test_hung_database_process_is_detected_while_store_is_idle(path: Path, which: str):
    lost: list[str] = []
    with opened(path) as store:
        store.watch_writer(lost.append)
        await store.commit(commit([task_row(1)]))
        os.kill(store._process.pid if which == "writer" else query_process_pid(store), signal.SIGSTOP)
        watching = asyncio.create_task(store.watch_for_hangs())
        await until(lambda: bool(lost))
        assert "was not responding" in lost[0]
        with pytest.raises(StoreError):
            await store.commit(commit([task_row(2)]))
        watching.cancel()
        await asyncio.wait([watching])


async def test_closing_store_is_not_reported_as_writer_crash(path: Path):
    lost: list[str] = []
    with opened(path) as store:
        store.watch_writer(lost.append)
        await store.commit(commit([task_row(1)]))
    await asyncio.sleep(0)
    assert lost == []


async def test_store_process_ignores_signals_meant_for_daemon(path: Path):
    with opened(path) as store:
        await store.commit(commit([task_row(1)]))  # Ensures that the process has set up its signal handling.
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            os.kill(store._process.pid, number)
        await store.commit(commit([task_row(2)]))
        assert os.getpgid(store._process.pid) != os.getpgid(0)
        # Same session, because the worker's reaper treats other sessions as leftover task processes.
        assert os.getsid(store._process.pid) == os.getsid(0)


async def test_large_rows_are_not_read_on_event_loop(path: Path, monkeypatch: pytest.MonkeyPatch):
    rows = [task_row(number, env={"LARGE": "x" * (1 << 20)}) for number in range(1, 11)]
    with opened(path) as store:
        await store.commit(commit(rows))
        monkeypatch.delattr(queries, "get")
        ids = [row.id for row in reversed(rows)]
        assert await asyncio.gather(*(store.rows(ids) for _ in range(3))) == [rows[::-1]] * 3
