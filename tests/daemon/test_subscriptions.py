"""Subscriptions: watches, event streams, and waiting for a leader."""

import asyncio
from uuid import UUID

import msgspec
import pytest

from taskd.core.effects import AnnounceNode, Change, Superseded
from taskd.core.tasks.spec import Attempt, Outcome, Record, TaskState, encode
from taskd.daemon import subscriptions as hub_module
from taskd.daemon.subscriptions import Subscriptions, TaskWatch
from taskd.protocol.messages import TaskRow, Term
from taskd.schema.cluster import EventFilter, EventView

LONG_S = 60.0


def id_of(number: int) -> bytes:
    return number.to_bytes(16)


def change(number: int, state: TaskState = TaskState.SUCCEEDED) -> Change:
    return Change(id_of(number), state, 1.0, 1, 7, b"", "")


def watching(subscriptions: Subscriptions, *numbers: int) -> TaskWatch:
    watch = TaskWatch(subscriptions)
    for number in numbers:
        watch.add_unfinished([id_of(number)])
    return watch


async def start_waiting(watch: TaskWatch, timeout_s: float = LONG_S) -> asyncio.Task[list[Change]]:
    """Start `watch.next` and let it block."""
    task = asyncio.ensure_future(watch.next(timeout_s))
    await asyncio.sleep(0)
    return task


# -- Watches -----------------------------------------------------------------------------------------------------------


async def test_watch_receives_only_final_states() -> None:
    subscriptions = Subscriptions()
    watch = watching(subscriptions, 1, 2)
    waiting = await start_waiting(watch)
    subscriptions.announce([change(1, TaskState.RUNNING), change(3), change(2, TaskState.RETRYING)])
    await asyncio.sleep(0)
    assert not waiting.done()
    subscriptions.announce([change(1), change(2, TaskState.FAILED)])
    assert [one.id for one in await waiting] == [id_of(1), id_of(2)]
    assert watch.open == 0
    assert await watch.next(LONG_S) == [], "no tasks are pending, so this must not block"
    assert not subscriptions._watches


async def test_watch_buffers_results_between_calls() -> None:
    subscriptions = Subscriptions()
    watch = watching(subscriptions, 1, 2)
    subscriptions.announce([change(1)])
    assert [one.id for one in await watch.next(LONG_S)] == [id_of(1)]
    waiting = await start_waiting(watch)
    subscriptions.announce([change(2)])
    assert [one.id for one in await waiting] == [id_of(2)]


async def test_watcher_is_notified_immediately_and_once_of_already_finished_task() -> None:
    subscriptions = Subscriptions()
    watch = watching(subscriptions, 1, 2, 3)
    subscriptions.announce([change(3)])
    watch.add_finished(change(2))
    watch.add_finished(change(3))
    watch.drop([id_of(1)])
    assert [one.id for one in await watch.next(LONG_S)] == [id_of(3), id_of(2)]
    assert not subscriptions._watches
    assert not watch.open


async def test_watcher_is_notified_once_of_task_it_lists_twice() -> None:
    subscriptions = Subscriptions()
    watch = watching(subscriptions, 1, 1)
    subscriptions.announce([change(1)])
    assert len(await watch.next(0)) == 1
    assert not subscriptions._watches


async def test_all_watches_of_a_task_are_notified() -> None:
    subscriptions = Subscriptions()
    waiting = [await start_waiting(watching(subscriptions, 1)) for _ in range(3)]
    subscriptions.announce([change(1)])
    assert [len(changes) for changes in await asyncio.gather(*waiting)] == [1, 1, 1]


@pytest.mark.parametrize("timeout_s", [0.0, 0.001])
async def test_watch_returns_nothing_on_timeout(timeout_s: float) -> None:
    assert await watching(Subscriptions(), 1).next(timeout_s) == []


async def test_closed_watch_is_unregistered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub_module, "RELEASE_BATCH_SIZE", 600)
    subscriptions = Subscriptions()
    watch, other = watching(subscriptions, *range(1000)), watching(subscriptions, 5)
    waiting = await start_waiting(watch)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    watch.close()
    await asyncio.sleep(0)
    assert list(subscriptions._watches) == [id_of(5)]
    subscriptions.announce([change(5)])
    assert watch.open == 0
    assert len(await other.next(0)) == 1


# -- Streams -----------------------------------------------------------------------------------------------------------


async def read(subscriptions: Subscriptions, received: list[EventView]) -> None:
    async for events in subscriptions.stream(EventFilter()):
        received += events


async def test_stream_receives_all_changes_in_order_until_closed() -> None:
    subscriptions = Subscriptions()
    subscriptions.announce([change(1)])  # Before anyone subscribes.
    received: list[EventView] = []
    reader = asyncio.ensure_future(read(subscriptions, received))
    await asyncio.sleep(0)
    subscriptions.announce([change(1, TaskState.RUNNING), change(1)])
    subscriptions.announce_node(AnnounceNode("node.lost", 9, "silent"), 5.0)
    subscriptions.close()
    await reader
    assert [event.kind for event in received] == ["task.running", "task.succeeded", "node.lost"]
    assert (received[2].at, received[2].node_id, received[2].detail) == (5.0, 9, "silent")
    assert not subscriptions._streams


async def test_slow_event_stream_reader_is_disconnected_with_missed_events_marker(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hub_module, "UNREAD_MAX", 3)
    subscriptions = Subscriptions()
    slow = subscriptions.stream(EventFilter())
    first = asyncio.ensure_future(anext(slow))
    await asyncio.sleep(0)
    subscriptions.announce([change(0)])
    await first
    subscriptions.announce([change(number) for number in range(1, 9)])
    (stream,) = subscriptions._streams
    assert not stream.is_closed, "a caught-up reader accepts a batch of any size"
    subscriptions.announce([change(9)])
    assert len(stream._batches) == 1, "events that will never be read must be dropped"
    subscriptions.announce([change(10)])
    (events,) = [events async for events in slow]
    assert [(event.kind, event.at) for event in events] == [("gap", 1.0)]
    assert not subscriptions._streams


async def test_filtered_out_events_do_not_count_toward_stream_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub_module, "UNREAD_MAX", 3)
    subscriptions = Subscriptions()
    nodes, failed, one = [
        asyncio.ensure_future(anext(subscriptions.stream(event_filter)))
        for event_filter in (
            EventFilter(("node", "leader")), EventFilter(("task.failed",)), EventFilter(tasks=frozenset([id_of(7)])),
        )
    ]  # fmt: skip
    await asyncio.sleep(0)
    for _ in range(5):
        subscriptions.announce([change(number, TaskState.QUEUED) for number in range(100, 200)])
        await asyncio.sleep(0)
        await asyncio.sleep(0)
    subscriptions.announce([change(7), change(8, TaskState.FAILED)])
    subscriptions.announce_node(AnnounceNode("node.lost", 9, "silent"), 5.0)
    found = await asyncio.gather(nodes, failed, one)
    assert [[(event.kind, event.id[-1:]) for event in events] for events in found] == [
        [("node.lost", "")], [("task.failed", "8")], [("task.succeeded", "7")]
    ]  # fmt: skip


async def test_event_streams_do_not_keep_attempt_reports_in_memory() -> None:
    subscriptions = Subscriptions()
    reader = asyncio.ensure_future(anext(subscriptions.stream(EventFilter())))
    await asyncio.sleep(0)
    subscriptions.announce([msgspec.structs.replace(change(1), report=b"large")])
    (stream,) = subscriptions._streams
    (buffered,) = stream._batches[0]
    assert isinstance(buffered, Change)
    assert not buffered.report
    reader.cancel()


async def test_large_event_batch_is_streamed_in_chunks_without_blocking_event_loop() -> None:
    subscriptions = Subscriptions()
    received: list[EventView] = []
    reader = asyncio.ensure_future(read(subscriptions, received))
    await asyncio.sleep(0)
    subscriptions.announce([change(number, TaskState.QUEUED) for number in range(20_000)])
    assert not received
    iterations = 0
    while len(received) < 20_000:
        await asyncio.sleep(0)
        iterations += 1
    assert iterations >= 20_000 / hub_module.EVENTS_PER_READ
    subscriptions.close()
    await reader
    assert [event.id for event in received] == [str(UUID(int=number)) for number in range(20_000)]


async def test_cancelled_stream_is_unregistered() -> None:
    subscriptions = Subscriptions()
    stream = subscriptions.stream(EventFilter())
    reading = asyncio.ensure_future(anext(stream))
    await asyncio.sleep(0)
    reading.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reading
    await stream.aclose()  # type: ignore[attr-defined]
    assert not subscriptions._streams


# -- Changes replicated from other schedulers --------------------------------------------------------------------------


def row(number: int, state: TaskState = TaskState.SUCCEEDED) -> TaskRow:
    attempt = Attempt(1, Term(1, 2, 3), 4, 7, 1.0, 1.0, 2.0, Outcome.OK, b"report")
    record = encode(Record([attempt], reason="so"))
    return TaskRow(id_of(number), state, 0, "q", "t", "", "", 1.0, 5.0, 5.0, 1, 2, 3, 4, b"", record)


async def test_task_watcher_on_standby_is_notified_of_replicated_results() -> None:
    subscriptions = Subscriptions()
    watch = watching(subscriptions, 1, 2)
    subscriptions.announce_rows([row(1), row(2, TaskState.RUNNING), row(3)])
    assert await watch.next(0) == [
        Change(id_of(1), TaskState.SUCCEEDED, 5.0, 1, 7, b"report", "so", row(1).commit_id, run_s=1.0)
    ]
    assert watch.open == 1


async def test_replicated_task_rows_without_watcher_are_not_decoded() -> None:
    subscriptions = Subscriptions()
    corrupt_row = msgspec.structs.replace(row(1), record=b"\xc1")
    subscriptions.announce_rows([corrupt_row])
    watch = watching(subscriptions, 2)
    subscriptions.announce_rows([corrupt_row, row(2)])
    assert len(await watch.next(0)) == 1


async def test_event_stream_reports_replicated_and_superseded_task_results() -> None:
    subscriptions = Subscriptions()
    received: list[EventView] = []
    reader = asyncio.ensure_future(read(subscriptions, received))
    await asyncio.sleep(0)
    subscriptions.announce_rows([row(1)])
    subscriptions.announce_superseded(Superseded(id_of(1), TaskState.TIMED_OUT, TaskState.SUCCEEDED), 9.0)
    subscriptions.end_streams()
    await reader
    assert [(event.kind, event.at, event.detail) for event in received] == [
        ("task.succeeded", 5.0, "so"),
        ("task.superseded", 9.0, "succeeded; this replaces an earlier result: timed out"),
    ]
    assert {event.id for event in received} == {str(UUID(int=1))}


# -- Leader changes and shutdown ---------------------------------------------------------------------------------------


async def test_wait_for_leader_wakes_on_leader_change() -> None:
    subscriptions = Subscriptions()
    waiting = asyncio.ensure_future(subscriptions.wait_for_leader(LONG_S))
    await asyncio.sleep(0)
    subscriptions.leader_changed()
    await waiting
    assert not subscriptions._leader_waiters


async def test_wait_for_leader_cleans_up_after_timeout_or_cancel() -> None:
    subscriptions = Subscriptions()
    await subscriptions.wait_for_leader(0.001)
    waiting = asyncio.ensure_future(subscriptions.wait_for_leader(LONG_S))
    await asyncio.sleep(0)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    assert not subscriptions._leader_waiters


async def test_close_wakes_all_waiters_with_partial_results() -> None:
    subscriptions = Subscriptions()
    watches = [watching(subscriptions, 1, 2), watching(subscriptions, 2)]
    subscriptions.announce([change(1)])
    waiting = [await start_waiting(watch) for watch in watches]
    for_leader = asyncio.ensure_future(subscriptions.wait_for_leader(LONG_S))
    await asyncio.sleep(0)
    subscriptions.close()
    assert [len(changes) for changes in await asyncio.gather(*waiting)] == [1, 0]
    await for_leader
    assert not subscriptions._watches
    subscriptions.close()
