"""Tests for StoreReader: concurrency is limited, and each result or failure is posted as an event."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.backlog import Backlog
from taskd.daemon.store_reader import CONCURRENCY_MAX, StoreReader
from taskd.errors import Overloaded, StoreError
from taskd.protocol.messages import CommitId, TaskRow, Term

SEEN = (CommitId(Term(1, 2, 3), 4),)


BACKLOG = Backlog([], [], [], b"x")


def row(number: int) -> TaskRow:
    return TaskRow(number.to_bytes(16), 3, 0, "default", "command", "", "ann", 1.0, 1.0, 0.0, 1, 2, 3, 4, b"", b"")


class FakeStore:
    """Records requests and returns canned results. Reads block while `unblocked` is clear."""

    is_shared = False

    def __init__(self) -> None:
        self.failure: Exception | None = None
        self.free = asyncio.Event()
        self.free.set()
        self.at_once = self.at_once_max = 0
        self.asked: list[Any] = []

    async def _answer(self, *asked: Any) -> None:
        self.asked.append(asked)
        self.at_once += 1
        self.at_once_max = max(self.at_once, self.at_once_max)
        await self.free.wait()
        self.at_once -= 1
        if self.failure is not None:
            raise self.failure

    async def backlog(self, after: bytes) -> tuple[Backlog, bytes | None]:
        await self._answer("backlog", after)
        return BACKLOG, b"next"

    async def missing_rows(self, seen: Any, after: bytes) -> tuple[list[TaskRow], bytes | None]:
        await self._answer("lacking", seen, after)
        return [row(2)], None

    async def rows(self, ids: list[bytes]) -> list[TaskRow]:
        await self._answer("rows", ids)
        return [row(3)]

    async def ids(self, after: bytes) -> tuple[list[bytes], bytes | None]:
        await self._answer("ids", after)
        return [b"id"], b"next"

    async def states(self, ids: list[bytes]) -> dict[bytes, int]:
        await self._answer("states", ids)
        return {b"id": 3}

    async def array_task_counts(self, array: bytes) -> tuple[dict[int, int], int | None]:
        await self._answer("entries", array)
        return {20: 7}, 9

    async def finished_before(
        self, time_s: float, old_commits: object, after: bytes
    ) -> tuple[list[bytes], bytes | None]:
        await self._answer("ended_before", time_s, old_commits, after)
        return [b"old"], b"next"


class Stage:
    """A StoreReader on a fake store, and the events that it posted."""

    def __init__(self) -> None:
        self.store = FakeStore()
        self.told: asyncio.Queue[ev.Event] = asyncio.Queue()
        self.store_reader = StoreReader(self.store, self.told.put_nowait, None)  # type: ignore[arg-type]


@pytest.fixture
async def stage() -> AsyncIterator[Stage]:
    stage = Stage()
    work = asyncio.ensure_future(stage.store_reader.run())
    yield stage
    work.cancel()
    await asyncio.gather(work, return_exceptions=True)


@pytest.mark.parametrize(
    ("effect", "asked", "event"),
    [
        (fx.ReadBacklog(1, b"a"), ("backlog", b"a"), ev.BacklogRead(1, BACKLOG, b"next")),
        (fx.ReadMissingRows(2, SEEN, b"b"), ("lacking", SEEN, b"b"), ev.RowsRead(2, [row(2)], None)),
        (fx.ReadRows(3, [b"c"]), ("rows", [b"c"]), ev.RowsRead(3, [row(3)])),
        (fx.ReadIds(4, b"d"), ("ids", b"d"), ev.IdsRead(4, [b"id"], b"next")),
        (fx.ReadExpired(5, 6.0, (), b"e"), ("ended_before", 6.0, (), b"e"), ev.IdsRead(5, [b"old"], b"next")),
        (fx.ReadStates(6, [b"f"]), ("states", [b"f"]), ev.StatesRead(6, {b"id": 3})),
        (fx.ReadArrayTaskCounts(7, b"g"), ("entries", b"g"), ev.ArrayTaskCountsRead(7, {20: 7}, 9)),
    ],
)
async def test_every_read_runs_and_posts_its_result(stage: Stage, effect: Any, asked: Any, event: ev.Event) -> None:
    stage.store_reader.enqueue(effect)
    assert await stage.told.get() == event
    assert stage.store.asked == [asked]


async def test_a_read_that_found_the_store_busy_is_repeated(stage: Stage) -> None:
    stage.store.failure = Overloaded("too much")
    stage.store_reader.enqueue(fx.ReadIds(1, b""))
    while not stage.store.asked:  # noqa: ASYNC110
        await asyncio.sleep(0)
    stage.store.failure = None
    assert await stage.told.get() == ev.IdsRead(1, [b"id"], b"next")


async def test_a_failed_read_is_reported_and_the_next_read_runs(stage: Stage) -> None:
    stage.store.failure = error = StoreError("the disk is gone")
    stage.store_reader.enqueue(fx.ReadIds(1, b""))
    assert await stage.told.get() == ev.ReadFailed(1, str(error))
    stage.store.failure = None
    stage.store_reader.enqueue(fx.ReadIds(2, b""))
    assert await stage.told.get() == ev.IdsRead(2, [b"id"], b"next")


async def test_only_a_few_reads_run_at_once(stage: Stage) -> None:
    stage.store.free.clear()
    for call in range(3 * CONCURRENCY_MAX):
        stage.store_reader.enqueue(fx.ReadIds(call, b""))
    for _ in range(20):
        await asyncio.sleep(0)
    assert stage.store.at_once == CONCURRENCY_MAX
    stage.store.free.set()
    calls = {(await stage.told.get()).call for _ in range(3 * CONCURRENCY_MAX)}  # type: ignore[attr-defined]
    assert calls == set(range(3 * CONCURRENCY_MAX))
    assert stage.store.at_once_max == CONCURRENCY_MAX
