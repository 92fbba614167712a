"""Runs the node's database reads in the background with limited concurrency. Each read gets exactly one result."""

import asyncio
from collections.abc import Callable
from time import monotonic

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.errors import Overloaded, StoreError
from taskd.node import Node
from taskd.protocol.messages import Term
from taskd.store.base import LeaderHeartbeat, Store, StoreUnavailable
from taskd.util.formats.problem import Problem

HEARTBEAT_POLL_S = 0.5
FAILING_S = 5.0  # A database that cannot be read for longer is a problem.
RETRY_S = 0.2
CONCURRENCY_MAX = 4  # The store has one reader process, so more concurrency would only use more memory.


class StoreReader:
    """Runs the node's database reads, and posts each result as an event."""

    def __init__(self, store: Store, post_event: Callable[[ev.Event], None], node: Node) -> None:
        self._store = store
        self._node = node
        self._post_event = post_event
        self._queue: asyncio.Queue[fx.Read] = asyncio.Queue()  # The node never requests more than reads.AT_ONCE_MAX.

    def enqueue(self, read: fx.Read) -> None:
        self._queue.put_nowait(read)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(CONCURRENCY_MAX):
                group.create_task(self._serve_reads())

    async def _serve_reads(self) -> None:
        """Run the node's queued database reads sequentially, and post each result as an event.

        A read is retried while the store is unavailable.
        """
        while True:
            read = await self._queue.get()
            try:
                event = await self._read(read)
                if self._store.is_shared and (
                    stored_term := (await self._store.exchange_heartbeat(None)).term
                ) != leading_term(self._node):
                    self._post_event(ev.LeaderSeen(stored_term))  # Another leader's rows must not count as ours.
            except StoreUnavailable, Overloaded:
                await asyncio.sleep(RETRY_S)
                self.enqueue(read)
                continue
            except StoreError as error:
                event = ev.ReadFailed(read.call, error.message)
            self._post_event(event)

    async def _read(self, read: fx.Read) -> ev.Event:
        """Run one database read that the node requested, and return its result as an event for the node."""
        store = self._store
        match read:
            case fx.ReadAll(call):
                return ev.Reloaded(call, await store.load())
            case fx.ReadBacklog(call, after):
                return ev.BacklogRead(call, *await store.backlog(after))
            case fx.ReadMissingRows(call, version_vector, after):
                return ev.RowsRead(call, *await store.missing_rows(version_vector, after))
            case fx.ReadRows(call, ids):
                return ev.RowsRead(call, await store.rows(ids))
            case fx.ReadIds(call, after):
                return ev.IdsRead(call, *await store.ids(after))
            case fx.ReadStates(call, ids):
                return ev.StatesRead(call, await store.states(ids))
            case fx.ReadArrayTaskCounts(call, array):
                return ev.ArrayTaskCountsRead(call, *await store.array_task_counts(array))
            case fx.ReadExpired(call, before_utc, old_commits, after):
                return ev.IdsRead(call, *await store.finished_before(before_utc, old_commits, after))
            case fx.ReadRetained(call, notability, before):
                return ev.RetainedRead(call, *await store.retained(notability, before))
        raise TypeError(read)


class LeaderWatch:
    """Reports a shared database's leader to the node, and writes heartbeats while this node leads."""

    def __init__(self, store: Store, post_event: Callable[[ev.Event], None], node: Node) -> None:
        self._store = store
        self._post_event = post_event
        self._node = node
        self._failing_since: float | None = None  # monotonic
        self._previous: LeaderHeartbeat | None = None

    async def run_once(self) -> None:
        """Read the leader's heartbeat from the database, and post it to the node if it is new.

        If this node leads, the same query writes its heartbeat.
        """
        try:
            heartbeat = await self._store.exchange_heartbeat(leading_term(self._node))
        except StoreUnavailable, StoreError:
            if self._failing_since is None:
                self._failing_since = monotonic()
            self._post_event(ev.LeaderSeen(None))
        else:
            self._failing_since = None
            if heartbeat != self._previous and heartbeat.term.epoch:  # Epoch 0: no scheduler has led yet.
                self._post_event(ev.LeaderSeen(heartbeat.term, heartbeat.is_replicated))
            self._previous = heartbeat

    def problems(self) -> list[Problem]:
        """Report a shared database that has been unreadable for FAILING_S.

        A standby or an idle leader makes no commits, so nothing else would notice.
        """
        if self._failing_since is None or monotonic() < self._failing_since + FAILING_S:
            return []
        return [Problem("database", "cannot read the shared database", "on that machine: taskd store check URL")]


def leading_term(node: Node) -> Term:
    """Return the term in which a node leads or is about to lead, or else NO_TERM."""
    assert node.scheduler is not None
    return node.scheduler.outbox.term
