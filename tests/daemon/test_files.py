"""The daemon deletes only unused archives, and stops and starts the file process."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
from msgspec.structs import replace

from taskd.api.service import Caller
from taskd.config.settings import Config, NetworkSection
from taskd.core.disk.metadata import MetadataTable
from taskd.core.disk.outbox import Outbox
from taskd.core.events import NewTask
from taskd.core.tasks.spec import FilesSpec, Report, ReturnedFiles, TaskSpec, TaskState, encode
from taskd.daemon import archive_names
from taskd.daemon import files as files_module
from taskd.daemon.files import Files
from taskd.daemon.shell import Shell, monotonic
from taskd.daemon.subscriptions import Subscriptions
from taskd.errors import ConfigError, FilesMissing
from taskd.fileserver.blob_store import SENDER_SUFFIX, Sender
from taskd.fileserver.schedulers import FilesPort
from taskd.net.keyring import Keys
from taskd.net.mesh import Mesh, PeerView
from taskd.protocol.messages import MetadataRow, NodeInfo, TaskRow
from taskd.schema.cluster import FreeRequest
from taskd.store.base import Query
from taskd.store.sqlite.store import SQLiteStore
from tests.support.cluster import free_port
from tests.support.file_nodes import KEY, Node, named
from tests.support.stage import until
from tests.support.store_samples import commit, task_row

MONTH_S = 30 * 86_400.0


@pytest.fixture
async def files(tmp_path: Path) -> AsyncIterator[Files]:
    (tmp_path / "files").mkdir()
    config = Config(network=NetworkSection(listen=("127.0.0.1:0",)))
    node = NodeInfo(1, "head", ("scheduler",), b"s" * 16, 1, "1")
    made = Files(tmp_path / "files", f"{tmp_path}/taskd.sock", config, node, None)
    yield made
    made.close()


@pytest.fixture
def standby(tmp_path: Path) -> Iterator[Node]:
    made = Node(tmp_path, 2, "scheduler")
    yield made
    made.stop()


def put(directory: Path, content: bytes, age_s: float) -> str:
    path = directory / "files" / named(content)
    path.write_bytes(content)
    os.utime(path, (0, time.time() - age_s))
    return path.name


async def test_old_archives_are_deleted_unless_a_listed_task_uses_them(
    files: Files, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archive_names, "ROWS_MAX", 2)  # So the oldest task is in the last slice.
    new = put(tmp_path, b"new", 0)
    waiting, nightly, finished, unknown = (
        put(tmp_path, content, MONTH_S) for content in (b"waiting", b"nightly", b"finished", b"unknown")
    )
    returned = put(tmp_path, b"returned", MONTH_S)
    released = put(tmp_path, b"released", 0)
    os.utime(tmp_path / "files" / released, (0, 0))
    both = TaskSpec("command", files=FilesSpec((new, missing := named(b"missing"))))
    with pytest.raises(FilesMissing) as caught:
        await files.need([NewTask(b"", both, b"")])
    assert (new in caught.value.message, missing in caught.value.message) == (False, True)

    def spec(name: str) -> bytes:
        return encode(TaskSpec("command", argv=("true",), files=FilesSpec((name,))))

    rows = [task_row(number) for number in range(3, 8)]
    rows += [task_row(1, spec=spec(waiting)), task_row(2, TaskState.SUCCEEDED, finished_s=1.0, spec=spec(finished))]
    done = task_row(9, TaskState.SUCCEEDED, finished_s=1.0, spec=spec(released))
    rows.append(replace(done, record=encode(Report(files=ReturnedFiles(returned, 1, 1)))))
    schedule = MetadataRow(
        "schedule",
        "ana",
        "job",
        b'{"tasks":{"send":["%b"]}}' % nightly.encode(),
        0.0,
        0.0,
        rows[0].commit_id,
        rows[0].commit_id,
    )
    schedules = MetadataTable(Outbox())
    schedules.load([schedule])
    store = SQLiteStore(tmp_path / "taskd.db")
    try:
        await store.commit(commit(rows))
        await files.purge(store, schedules)
        assert (tmp_path / "files" / unknown).exists()  # Only the clock says that it is old.
        monkeypatch.setattr(files_module, "monotonic", lambda: monotonic() + 3600.0)
        await files.purge(store, schedules)
    finally:
        store.close()
    left = {path.name for path in (tmp_path / "files").iterdir()}
    assert left == {new, waiting, nightly, finished, returned}
    assert unknown not in left


async def test_a_time_of_use_from_a_clock_that_was_ahead_is_corrected(files: Files, tmp_path: Path) -> None:
    name = put(tmp_path, b"future", -12 * MONTH_S)
    store = SQLiteStore(tmp_path / "taskd.db")
    try:
        await files.purge(store, MetadataTable(Outbox()))
    finally:
        store.close()
    assert (tmp_path / "files" / name).stat().st_mtime <= time.time()


def naming(number: int, name: str, state: TaskState = TaskState.SUCCEEDED, owner: str = "bob") -> TaskRow:
    """A task that needs this archive."""
    spec = encode(TaskSpec("command", argv=("true",), files=FilesSpec((name,))))
    row = task_row(number, state, finished_s=1.0 if state.is_final else 0.0, spec=spec)
    return replace(row, owner=owner)


class CountingStore(SQLiteStore):
    """Counts the searches."""

    scans = 0

    async def scan(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        self.scans += 1
        return await super().scan(query)


async def test_tasks_are_not_read_again_for_an_archive_whose_task_is_still_listed(files: Files, tmp_path: Path) -> None:
    name = put(tmp_path, b"old", MONTH_S)
    store = CountingStore(tmp_path / "taskd.db")
    try:
        await store.commit(commit([naming(1, name)]))
        for _ in range(3):
            put(tmp_path, b"old", MONTH_S)  # Its hour has passed.
            await files.purge(store, MetadataTable(Outbox()))
        assert (store.scans, os.listdir(tmp_path / "files")) == (1, [name])
        os.utime(tmp_path / "files" / name, (0, 0))  # Released, so a finished task no longer keeps it.
        await files.purge(store, MetadataTable(Outbox()))
    finally:
        store.close()
    assert os.listdir(tmp_path / "files") == []


async def test_freeing_deletes_only_files_of_that_owner_which_are_not_in_use(files: Files, tmp_path: Path) -> None:
    def sent(content: bytes, user: str = "bob", age_s: float = 3600.0) -> str:
        name = put(tmp_path, content, age_s)
        (tmp_path / "files" / f"{name}{SENDER_SUFFIX}").write_text(Sender(user).text)
        return name

    def left() -> set[str]:
        return {path.stem for path in (tmp_path / "files").iterdir()}

    sent(b"unnamed")
    finished, waiting, shared, nightly = map(sent, (b"finished", b"waiting", b"shared", b"nightly"))
    kept = {waiting, shared, nightly, sent(b"of ana", "ana"), sent(b"a result without a record yet", age_s=0.0)}
    rows = [naming(1, finished), naming(2, waiting, TaskState.QUEUED), naming(3, waiting)]
    rows += [naming(4, shared, owner="ana"), naming(5, shared)]
    schedules = MetadataTable(Outbox())
    schedules.load(
        [MetadataRow("schedule", "bob", "job", nightly.encode(), 0.0, 0.0, rows[0].commit_id, rows[0].commit_id)]
    )
    shell = SimpleNamespace(leader=1, subscriptions=Subscriptions())
    mesh = SimpleNamespace(peers=list, ring=SimpleNamespace(keys=Keys(KEY)))
    running = asyncio.create_task(files.run(cast("Shell", shell), cast("Mesh", mesh), lambda: None))
    store = SQLiteStore(tmp_path / "taskd.db")
    try:
        await store.commit(commit(rows))
        await files.free(FreeRequest("bob"), store, schedules)
        assert left() == {*kept, finished}
        await files.free(FreeRequest("bob", finished=True), store, schedules)
        assert left() == kept
        assert [(it.owner, it.bytes // 4096) for it in (await files.usage()).owners] == [("bob", 4), ("ana", 1)]
        assert (await files.transfers.get(Caller("bob", False), ".")).status == 404, "only for administrators"
    finally:
        running.cancel()
        store.close()


def test_an_address_that_the_machine_lacks_names_the_setting() -> None:
    with pytest.raises(ConfigError, match="does not have that address") as caught:
        files_module._open_port(["203.0.113.77:7710"])
    assert caught.value.field == "network.listen"


async def test_a_worker_knows_whether_it_can_fetch_files(files: Files, monkeypatch: pytest.MonkeyPatch) -> None:
    """Tasks with files go only to workers that can. To find out starts no process."""
    monkeypatch.setattr(files_module, "PROBE_S", 0.0)
    monkeypatch.setattr(files_module, "PEER_CHECK_S", 0.01)
    leader = NodeInfo(2, "leader", ("scheduler",), b"s" * 16, 1, "1")
    peer = PeerView(leader, "127.0.0.1:7710", "", None, None, 0, files.port)  # It is our own port.
    peers = [peer]
    shell, mesh = SimpleNamespace(leader=2, subscriptions=Subscriptions()), SimpleNamespace(peers=lambda: peers)
    seen: asyncio.Queue[bool] = asyncio.Queue()
    running = asyncio.create_task(
        files.run(cast("Shell", shell), cast("Mesh", mesh), lambda: seen.put_nowait(files.is_reachable))
    )
    async with asyncio.timeout(20):
        assert await seen.get() is True
        peers[:] = [replace(peer, files_port=free_port())]
        assert await seen.get() is False
    running.cancel()
    assert files._process is None


async def test_files_are_compared_again_with_a_standby_that_has_restarted_between_two_checks(
    standby: Node, files: Files, tmp_path: Path
) -> None:
    copy = standby.files / put(tmp_path, b"data", 0)
    copy.write_bytes(b"data")
    node = NodeInfo(2, "standby", ("scheduler",), b"s" * 16, 1, "1")
    peers = [PeerView(node, "127.0.0.1:7710", KEY.fingerprint, None, None, 0, standby.port)]
    shell = SimpleNamespace(leader=1, subscriptions=Subscriptions())
    mesh = SimpleNamespace(peers=lambda: peers, ring=SimpleNamespace(keys=Keys(KEY)))
    running = asyncio.create_task(files.run(cast("Shell", shell), cast("Mesh", mesh), lambda: None))
    try:
        await until(lambda: files._comparison is not None and files._comparison.cluster.schedulers)
        assert files.copies_problems() == {}
        copy.unlink()
        peers[0] = replace(peers[0], node=replace(node, boot=2))
        await until(files.copies_problems)
        assert files.copies_problems()[2].startswith("standby lacks 1 archive")
    finally:
        running.cancel()


async def test_the_submissions_of_one_owner_leave_connections_for_others(
    files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[str] = []
    is_answered = asyncio.Event()

    async def ask(session: object, method: str, name: str) -> SimpleNamespace:
        asked.append(name)
        if name == "of bert":
            await is_answered.wait()
        return SimpleNamespace(status=404)

    monkeypatch.setattr(files, "_ask", ask)
    many = asyncio.gather(*(files._have_copies({"of bert"}, "bert") for _ in range(100)))
    await asyncio.create_task(files._have_copies({"of anna"}, "anna"))
    assert asked.count("of bert") == files_module.OWNER_COUNTING_MAX
    is_answered.set()
    await many


async def test_a_worker_deletes_archives_that_no_task_has_used_for_long(
    files: Files, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files_module, "PURGE_S", 0.001)
    new, old = put(tmp_path, b"new", 0), put(tmp_path, b"old", MONTH_S)
    pruning = asyncio.create_task(files.keep_pruning_cache())
    await until(lambda: not (tmp_path / "files" / old).exists())
    pruning.cancel()
    await asyncio.gather(pruning, return_exceptions=True)
    assert os.listdir(tmp_path / "files") == [new]


@pytest.mark.parametrize(("number", "is_blamed"), [(errno.ECONNREFUSED, True), (errno.EADDRNOTAVAIL, False)])
def test_the_firewall_is_not_blamed_when_local_ports_are_used_up(
    monkeypatch: pytest.MonkeyPatch, number: int, is_blamed: bool
) -> None:
    def fail(*arguments: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(socket, "create_connection", fail)
    problem = files_module._probe(FilesPort(1, "head", "127.0.0.1", 7712, "", boot=1))
    assert problem is not None
    assert ("firewall" in problem.advice) == is_blamed
