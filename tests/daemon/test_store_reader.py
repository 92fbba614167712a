"""Tests for StoreReader: concurrency is limited, and each result or failure is posted as an event."""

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
        self.unblocked = asyncio.Event()
        self.unblocked.set()
        self.concurrency = self.concurrency_max = 0
        self.requests: list[Any] = []

    async def _handle(self, *request: Any) -> None:
        self.requests.append(request)
        self.concurrency += 1
        self.concurrency_max = max(self.concurrency, self.concurrency_max)
        await self.unblocked.wait()
        self.concurrency -= 1
        if self.failure is not None:
            raise self.failure

    async def backlog(self, after: bytes) -> tuple[Backlog, bytes | None]:
        await self._handle("backlog", after)
        return BACKLOG, b"next"

    async def missing_rows(self, seen: Any, after: bytes) -> tuple[list[TaskRow], bytes | None]:
        await self._handle("lacking", seen, after)
        return [row(2)], None

    async def rows(self, ids: list[bytes]) -> list[TaskRow]:
        await self._handle("rows", ids)
        return [row(3)]

    async def ids(self, after: bytes) -> tuple[list[bytes], bytes | None]:
        await self._handle("ids", after)
        return [b"id"], b"next"

    async def states(self, ids: list[bytes]) -> dict[bytes, int]:
        await self._handle("states", ids)
        return {b"id": 3}

    async def array_task_counts(self, array: bytes) -> tuple[dict[int, int], int | None]:
        await self._handle("entries", array)
        return {20: 7}, 9

    async def finished_before(
        self, time_s: float, old_commits: object, after: bytes
    ) -> tuple[list[bytes], bytes | None]:
        await self._handle("ended_before", time_s, old_commits, after)
        return [b"old"], b"next"


class ReaderHarness:
    """A StoreReader on a fake store, and the events that it posted."""

    def __init__(self) -> None:
        self.store = FakeStore()
        self.events: asyncio.Queue[ev.Event] = asyncio.Queue()
        self.store_reader = StoreReader(self.store, self.events.put_nowait, None)  # type: ignore[arg-type]


@pytest.fixture
async def harness() -> AsyncIterator[ReaderHarness]:
    harness = ReaderHarness()
    reader_task = asyncio.ensure_future(harness.store_reader.run())
    yield harness
    reader_task.cancel()
    await asyncio.gather(reader_task, return_exceptions=True)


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
async def test_database_read_posts_its_result_as_event(
    harness: ReaderHarness, effect: Any, asked: Any, event: ev.Event
) -> None:
    harness.store_reader.enqueue(effect)
    assert await harness.events.get() == event
    assert harness.store.requests == [asked]


async def test_read_is_retried_when_store_is_overloaded(harness: ReaderHarness) -> None:
    harness.store.failure = Overloaded("too much")
    harness.store_reader.enqueue(fx.ReadIds(1, b""))
    while not harness.store.requests:  # noqa: ASYNC110
        await asyncio.sleep(0)
    harness.store.failure = None
    assert await harness.events.get() == ev.IdsRead(1, [b"id"], b"next")


async def test_failed_read_is_reported_and_next_read_runs(harness: ReaderHarness) -> None:
    harness.store.failure = error = StoreError("the disk is gone")
    harness.store_reader.enqueue(fx.ReadIds(1, b""))
    assert await harness.events.get() == ev.ReadFailed(1, str(error))
    harness.store.failure = None
    harness.store_reader.enqueue(fx.ReadIds(2, b""))
    assert await harness.events.get() == ev.IdsRead(2, [b"id"], b"next")


async def test_read_concurrency_is_limited(harness: ReaderHarness) -> None:
    harness.store.unblocked.clear()
    for call in range(3 * CONCURRENCY_MAX):
        harness.store_reader.enqueue(fx.ReadIds(call, b""))
    for _ in range(20):
        await asyncio.sleep(0)
    assert harness.store.concurrency == CONCURRENCY_MAX
    harness.store.unblocked.set()
    calls = {(await harness.events.get()).call for _ in range(3 * CONCURRENCY_MAX)}  # type: ignore[attr-defined]
    assert calls == set(range(3 * CONCURRENCY_MAX))
    assert harness.store.concurrency_max == CONCURRENCY_MAX
