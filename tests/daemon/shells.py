"""Fixtures for a real Shell with a fake store and a fake mesh."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import pytest

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.backlog import Backlog
from taskd.daemon.shell import Shell
from taskd.daemon.subscriptions import Subscriptions
from taskd.node import Node
from taskd.protocol import messages as msg
from taskd.scheduler import scheduler

HEAD, WORKER = 1, 2


class FakeStore:
    """A store whose commits can be held until the test completes them."""

    store_id = bytes(16)
    is_shared = False

    def __init__(self) -> None:
        self.is_held = False
        self.commits: list[tuple[fx.Commit, asyncio.Future[None]]] = []

    async def commit(self, commit: fx.Commit) -> None:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.commits.append((commit, future))
        if not self.is_held:
            future.set_result(None)
        await future

    async def backlog(self, after: bytes) -> tuple[Backlog, bytes | None]:
        return Backlog([], [], [], b""), None

    def size_bytes(self) -> int:
        return 4096


class FakeMesh:
    def __init__(self) -> None:
        self.sent: list[tuple[int, msg.Message]] = []

    def send(self, node_id: int, message: msg.Message) -> bool:
        self.sent.append((node_id, message))
        return True

    def disconnect(self, node_id: int, reason: str) -> None: ...


OTHER_HANDLERS = {fx.ReportForgery: lambda effect: None, fx.StartRun: lambda effect: None}


@asynccontextmanager
async def running(shell: Shell) -> AsyncIterator[Shell]:
    shell.connect(OTHER_HANDLERS)
    run_task = asyncio.ensure_future(shell.run())
    try:
        yield shell
    finally:
        run_task.cancel()
        await asyncio.gather(run_task, return_exceptions=True)
        shell.close()


async def until(check: Callable[[], Any]) -> None:
    """Poll until `check` returns a true value, for at most 10 seconds."""
    async with asyncio.timeout(10):
        while not check():  # noqa: ASYNC110 # there is no single event to wait on
            await asyncio.sleep(0.001)


@pytest.fixture
def store() -> FakeStore:
    return FakeStore()


@pytest.fixture
async def head(store: FakeStore, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shell]:
    """A running scheduler shell that is the leader."""
    monkeypatch.setattr(scheduler, "JOIN_S", 0.0)
    info = msg.NodeInfo(HEAD, "head", ("scheduler",), bytes(16), 1, "1.0")
    node = Node(info, Random(1), SchedulerSettings(), None, is_founder=True)
    shell = Shell(node, Subscriptions(), FakeMesh(), store=store)  # type: ignore[arg-type]
    async with running(shell):
        shell.post_event(ev.Loaded(None, []))
        await until(lambda: shell.leader == HEAD)
        yield shell
