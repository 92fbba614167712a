"""Notifies clients when their tasks finish, and sends all changes to event streams.

This module only forwards what the node announces, which is already durable.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from itertools import islice

from msgspec.structs import replace

from taskd.api.task_views import change_from_row
from taskd.core.effects import AnnounceNode, Change, Superseded
from taskd.core.tasks.spec import SUCCEEDED, TaskState
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.cluster import GAP, EventFilter, EventView

WATCH_BYTES_MAX = 4 << 20  # Report bytes that a watch buffers. Further reports are reread from disk.
# A reader with more unread events than this is disconnected when more arrive. A submission has at most 100,000 tasks,
# and four events follow for each. Streams share unread events, at about 200 bytes each.
UNREAD_MAX = 200_000
BATCH_COST = 20  # Per-batch overhead in events, because many small batches use memory too.
# Events built per loop iteration, in under a millisecond. They fit in one part of a relayed response.
EVENTS_PER_READ = 200
RELEASE_BATCH_SIZE = 5000  # Tasks that a watch releases per loop iteration.

_KINDS = {state: f"task.{state.display_name}" for state in TaskState}
_KINDS[TaskState.OPEN] = "task.queued"  # When an array opens, none of its tasks has started.


class TaskWatch:
    """Waits for a set of tasks to finish. `before_reporting` is awaited with the results that `next` will return."""

    def __init__(
        self, subscriptions: Subscriptions, before_reporting: Callable[[list[Change]], Awaitable[None]] | None = None
    ) -> None:
        self._before_reporting = before_reporting
        # A tuple shared by all tasks that only this watch waits for, because there may be 100,000 of them.
        self.as_sole_watcher: tuple[TaskWatch, ...] = (self,)
        self._subscriptions = subscriptions
        self._unfinished_ids: set[bytes] = set()
        self._finished: list[Change] = []
        self._report_bytes = 0  # total for the tasks in `_finished`
        self._waiter: asyncio.Future[None] | None = None

    @property
    def open(self) -> int:
        """The number of unfinished tasks."""
        return len(self._unfinished_ids)

    def add_unfinished(self, task_ids: list[bytes]) -> None:
        for task_id in task_ids:
            if task_id not in self._unfinished_ids:
                self._unfinished_ids.add(task_id)
                self._subscriptions.subscribe(task_id, self)

    def add_finished(self, change: Change) -> None:
        """Report a task that had already finished, unless `on_finished` reported it in the meantime."""
        if change.id in self._unfinished_ids:
            self.drop([change.id])
            self._buffer(change)

    def _buffer(self, change: Change) -> None:
        """Buffer a finished task for `next`.

        To bound memory use, reports beyond WATCH_BYTES_MAX in total are omitted and later read from disk.
        """
        self._report_bytes += len(change.report)
        if self._report_bytes > WATCH_BYTES_MAX:
            change = replace(change, report=b"", omitted_bytes=len(change.report))
        self._finished.append(change)

    def drop(self, task_ids: list[bytes]) -> None:
        self._unfinished_ids.difference_update(task_ids)
        for task_id in task_ids:
            self._subscriptions.unsubscribe(task_id, self)

    def on_finished(self, change: Change) -> None:
        """Called by Subscriptions when a watched task finishes."""
        self._unfinished_ids.discard(change.id)
        self._buffer(change)
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def next(self, timeout_s: float) -> list[Change]:
        """Wait for and return the tasks that finished since the last call.

        Returns an empty list on timeout, or once all tasks have been returned.
        """
        if not self._finished and self._unfinished_ids and timeout_s > 0:
            self._waiter = asyncio.get_running_loop().create_future()
            try:
                await _wait_with_timeout(self._waiter, timeout_s)
            finally:
                self._waiter = None
        finished = self._finished
        self._finished = []
        self._report_bytes = 0
        if self._before_reporting is not None:
            await self._before_reporting(finished)
        return finished

    def close(self) -> None:
        remaining = self._unfinished_ids
        self._unfinished_ids = set()
        self._subscriptions.release(remaining, self)


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


async def _wait_with_timeout(future: asyncio.Future[None], timeout_s: float) -> None:
    """Wait for the future, resolving it on timeout."""
    timer = asyncio.get_running_loop().call_later(timeout_s, _resolve, future)
    try:
        await future
    finally:
        timer.cancel()


class _EventStream:
    """One reader's event stream. It stores changes and builds events lazily, when they are read."""

    def __init__(self, event_filter: EventFilter) -> None:
        self.event_filter = event_filter
        self.wake = asyncio.Event()
        self.is_closed = False
        self._batches: deque[Iterator[Change | EventView]] = deque()
        self._unread = 0

    def add(self, batch: Sequence[Change | EventView], at_utc: float) -> None:
        """Append a batch of changes from `at_utc`, or end the stream if its reader is too slow."""
        if self.is_closed:
            return
        if self._unread > UNREAD_MAX:
            self.is_closed = True
            self._batches.clear()
            batch = [EventView(GAP, at_utc, detail="events are missing here, because this client reads too slowly")]
        self._batches.append(iter(batch))
        self._unread += len(batch) + BATCH_COST
        self.wake.set()

    @property
    def has_unread(self) -> bool:
        return bool(self._batches)

    def read(self) -> list[EventView]:
        """Pop up to EVENTS_PER_READ unread items, and return the events, if any, that pass the reader's filter."""
        items = list(islice(self._batches[0], EVENTS_PER_READ))
        self._unread -= len(items)
        if len(items) < EVENTS_PER_READ:
            self._batches.popleft()
            self._unread -= BATCH_COST
        events = []
        for item in items:
            if isinstance(item, EventView):
                events.append(item)
            elif self.event_filter.matches(_KINDS[item.state], item.id):
                events.append(_to_event(item))
        return events


class Subscriptions:
    """All watches and event streams of one daemon."""

    def __init__(self) -> None:
        self._watches: dict[bytes, tuple[TaskWatch, ...]] = {}
        self._streams: set[_EventStream] = set()
        self._stream_lock = asyncio.Lock()  # Only one stream builds events per loop iteration.
        self._leader_waiters: list[asyncio.Future[None]] = []
        self._leader_events: list[asyncio.Event] = []

    def subscribe(self, task_id: bytes, watch: TaskWatch) -> None:
        """Notify a watch when this task finishes."""
        others = self._watches.get(task_id)
        self._watches[task_id] = watch.as_sole_watcher if others is None else (*others, watch)

    def unsubscribe(self, task_id: bytes, watch: TaskWatch) -> None:
        """Stop notifying this watch when the task finishes."""
        watches = self._watches.pop(task_id, ())
        if watches is watch.as_sole_watcher:  # No other watch waits for this task.
            return
        others = tuple(other for other in watches if other is not watch)
        if others:
            self._watches[task_id] = others

    def release(self, task_ids: set[bytes], watch: TaskWatch) -> None:
        """Unsubscribe a watch permanently and empty `task_ids`, spreading a large set over several loop iterations."""
        for _ in range(min(len(task_ids), RELEASE_BATCH_SIZE)):
            self.unsubscribe(task_ids.pop(), watch)
        if task_ids:
            asyncio.get_running_loop().call_soon(self.release, task_ids, watch)
        else:
            watch.as_sole_watcher = ()  # Break the reference cycle so that the watch is freed immediately.

    def watched_ids(self) -> list[bytes]:
        return list(self._watches)

    def notify_watches(self, changes: list[Change]) -> None:
        """Wake the clients that wait for any task that these state changes finish. Idempotent."""
        for change in changes:
            if change.state >= SUCCEEDED:
                for watch in self._watches.pop(change.id, ()):
                    watch.on_finished(change)

    def announce(self, changes: list[Change]) -> None:
        """Deliver task state changes to the watches and the matching event streams."""
        if self._watches:
            self.notify_watches(changes)
        if self._streams:
            kinds = {_KINDS[state] for state in {change.state for change in changes}}
            # Results can be large, so streams do not store them.
            batch = [replace(change, report=b"") if change.report else change for change in changes]
            for stream in self._streams:
                if any(map(stream.event_filter.matches_kind, kinds)):
                    stream.add(batch, changes[-1].at_utc)

    def announce_rows(self, rows: list[TaskRow]) -> None:
        """Notify watches and event streams of task changes that were replicated from another scheduler."""
        watches = self._watches
        if self._streams:
            self.announce([change_from_row(row) for row in rows])
        elif watches:
            self.announce([change_from_row(row) for row in rows if row.id in watches])

    def announce_superseded(self, effect: Superseded, now_utc: float) -> None:
        """Notify the streams that a task's outcome was superseded."""
        if self._streams:
            detail = f"{_state_label(effect.after)}; this replaces an earlier result: {_state_label(effect.before)}"
            self._publish(EventView("task.superseded", now_utc, id_text(effect.id), detail=detail), effect.id)

    def announce_node(self, effect: AnnounceNode, now_utc: float) -> None:
        """Notify the streams of an event about a node, or about a task on that node."""
        task_id = id_text(effect.task) if effect.task else ""
        event = EventView(effect.kind, now_utc, task_id, effect.node_id, effect.detail, effect.owner)
        self._publish(event, effect.task)

    def _publish(self, event: EventView, task_id: bytes = b"") -> None:
        for stream in self._streams:
            if stream.event_filter.matches(event.kind, task_id):
                stream.add([event], event.at)

    async def stream(self, event_filter: EventFilter) -> AsyncIterator[list[EventView]]:
        """Yield matching events in batches. Ends at `end_streams`, or with a `gap` event if the reader is too slow."""
        stream = _EventStream(event_filter)
        self._streams.add(stream)
        try:
            while not stream.is_closed:
                await stream.wake.wait()
                stream.wake.clear()
                while stream.has_unread:
                    async with self._stream_lock:
                        await asyncio.sleep(0)
                        events = stream.read()
                    if events:
                        yield events
        finally:
            self._streams.discard(stream)

    def end_streams(self) -> None:
        """End all streams after their unread events."""
        for stream in self._streams:
            stream.is_closed = True
            stream.wake.set()

    def leader_changed(self) -> None:
        """Wake everything that waits for a leader."""
        waiters = self._leader_waiters
        self._leader_waiters = []
        for waiter in waiters:
            _resolve(waiter)
        for event in self._leader_events:
            event.set()

    def new_leader_event(self) -> asyncio.Event:
        """Return an event that is set whenever the leader changes. The caller clears it."""
        event = asyncio.Event()
        self._leader_events.append(event)
        return event

    async def wait_for_leader(self, timeout_s: float) -> None:
        """Wait until the leader changes or the timeout expires."""
        waiter = asyncio.get_running_loop().create_future()
        self._leader_waiters.append(waiter)
        try:
            await _wait_with_timeout(waiter, timeout_s)
        finally:
            if waiter in self._leader_waiters:
                self._leader_waiters.remove(waiter)

    def close(self) -> None:
        """End all streams, and wake all watches so that they return their buffered results."""
        self.end_streams()
        for watch in set().union(*self._watches.values()):
            watch.close()
            if watch._waiter is not None:
                _resolve(watch._waiter)
        self.leader_changed()


def _state_label(state: TaskState) -> str:
    return state.display_name.replace("_", " ")


def _to_event(change: Change) -> EventView:
    worker = change.worker or None
    return EventView(_KINDS[change.state], change.at_utc, id_text(change.id), worker, change.reason, change.owner)
