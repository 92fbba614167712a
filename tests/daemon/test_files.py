"""The daemon deletes only archives that nobody needs, and ends and starts the file process."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
from msgspec.structs import replace

from taskd.config.settings import Config, NetworkSection
from taskd.core.disk.named import Named
from taskd.core.disk.outbox import Outbox
from taskd.core.events import NewTask
from taskd.core.tasks.spec import FilesSpec, Report, ReturnedFiles, TaskSpec, TaskState, encode
from taskd.daemon import files as files_module
from taskd.daemon.files import Files
from taskd.daemon.hub import Hub
from taskd.daemon.shell import Shell
from taskd.errors import FilesMissing
from taskd.net.mesh import Mesh, PeerView
from taskd.protocol.messages import NamedRow, NodeInfo
from taskd.store.sqlite.store import SQLiteStore
from tests.files.nodes import named
from tests.integration.cluster import free_port
from tests.store.samples import commit, task_row

MONTH_S = 30 * 86_400.0


@pytest.fixture
async def files(tmp_path: Path) -> AsyncIterator[Files]:
    (tmp_path / "files").mkdir()
    config = Config(network=NetworkSection(listen=("127.0.0.1:0",)))
    node = NodeInfo(1, "head", ("scheduler",), b"s" * 16, 1, "1")
    made = Files(tmp_path / "files", f"{tmp_path}/taskd.sock", config, node)
    yield made
    made.close()


def put(directory: Path, content: bytes, age_s: float) -> str:
    path = directory / "files" / named(content)
    path.write_bytes(content)
    os.utime(path, (0, time.time() - age_s))
    return path.name


async def test_old_archives_go_unless_a_listed_task_names_them(
    files: Files, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files_module, "ROWS_MAX", 2)  # So the oldest task is in the last slice.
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
    schedule = NamedRow(
        "schedule", "ana", "job", b'{"tasks":{"send":["%b"]}}' % nightly.encode(), 0.0, 0.0, rows[0].dot
    )
    schedules = Named(Outbox())
    schedules.load([schedule])
    store = SQLiteStore(tmp_path / "taskd.db")
    try:
        await store.commit(commit(rows))
        await files.purge(store, schedules)
    finally:
        store.close()
    left = {path.name for path in (tmp_path / "files").iterdir()}
    assert left == {new, waiting, nightly, finished, returned}
    assert unknown not in left


async def test_a_worker_knows_whether_it_can_fetch_files(files: Files, monkeypatch: pytest.MonkeyPatch) -> None:
    """Tasks with files go only to workers that can. To find out starts no process."""
    monkeypatch.setattr(files_module, "PROBE_S", 0.0)
    monkeypatch.setattr(files_module, "TELL_S", 0.01)
    leader = NodeInfo(2, "leader", ("scheduler",), b"s" * 16, 1, "1")
    peer = PeerView(leader, "127.0.0.1:7710", "", None, None, 0, files.port)  # It is our own port.
    peers = [peer]
    shell, mesh = SimpleNamespace(leader=2, hub=Hub()), SimpleNamespace(peers=lambda: peers)
    seen: asyncio.Queue[bool] = asyncio.Queue()
    files.on_reachable = lambda: seen.put_nowait(files.is_reachable)
    running = asyncio.create_task(files.run(cast("Shell", shell), cast("Mesh", mesh)))
    async with asyncio.timeout(20):
        assert await seen.get() is True
        peers[:] = [replace(peer, files_port=free_port())]
        assert await seen.get() is False
    running.cancel()
    assert files._process is None
