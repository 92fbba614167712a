"""The shell around a real node: event posting, and handling of disk, clock and internal failures."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable
from random import Random
from typing import Any

import pytest

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import TaskSpec, encode
from taskd.daemon import shell as shell_module
from taskd.daemon.shell import NodeCallResult, Shell
from taskd.daemon.status.metrics import NodeCollector
from taskd.daemon.subscriptions import Subscriptions
from taskd.errors import DatabaseFull, StoreError, Unavailable
from taskd.node import Node
from taskd.protocol import messages as msg
from taskd.scheduler.replication.standby_tracker import StandbyView
from taskd.schema.cluster import EventFilter
from taskd.util.system import failpoints
from tests.daemon.shells import HEAD, OTHER_HANDLERS, WORKER, FakeMesh, FakeStore, running, until

TERM = msg.Term(1, HEAD, 1)


class FakeJournal:
    def __init__(self) -> None:
        self.failure: Exception | None = None
        self.records: list[fx.WriteJournal] = []
        self.syncs = asyncio.Queue[None]()

    def append(self, records: fx.WriteJournal) -> None:
        if self.failure is not None:
            raise self.failure
        self.records.append(records)

    async def sync(self) -> None:
        self.syncs.put_nowait(None)


class FakeRunner:
    def __init__(self) -> None:
        self.started: list[fx.LaunchRequest] = []
        self.written: list[msg.AttemptEnded] = []

    def start(self, begins: list[fx.LaunchRequest]) -> None:
        self.started += begins

    def on_journaled(self, ended: list[msg.AttemptEnded]) -> None:
        self.written += ended

    def terminate(self, key: msg.AttemptKey) -> None: ...

    def send_signal(self, effect: fx.SendSignal) -> None: ...
    def end_delivery(self, effect: fx.AbortDelivery) -> None: ...

    def connect_stream(self, effect: fx.ConnectStream) -> None: ...

    def recall_calls(self, effect: fx.RecallCalls) -> None: ...
    def cache_archives(self, effect: fx.CacheArchives) -> None: ...
    def kill(self, key: msg.AttemptKey) -> None: ...


@pytest.fixture
async def worker() -> AsyncIterator[Shell]:
    """A worker that is registered with a leader."""
    offer = msg.Offer(4, {"cpus": 4000}, {}, ("command",))
    info = msg.NodeInfo(WORKER, "worker", ("worker",), b"w" * 16, 1, "1.0")
    shell = Shell(
        Node(info, Random(1), None, offer), Subscriptions(), FakeMesh(), journal=FakeJournal(), runner=FakeRunner()
    )
    async with running(shell):
        shell.post_event(ev.JournalLoaded(None, [], []))
        shell.post_event(ev.PeerUp(msg.NodeInfo(HEAD, "head", ("scheduler",), bytes(16), 1, "1.0")))
        shell.post_event(ev.Received(HEAD, [msg.Leading(TERM)]))
        shell.post_event(ev.Received(HEAD, [msg.Registered(TERM)]))
        await until(lambda: shell.leader == HEAD)
        yield shell


def submitted(*numbers: int) -> Callable[[int], ev.Event]:
    spec = TaskSpec("command", argv=("true",), submitted_s=time.time())
    tasks = [ev.NewTask(number.to_bytes(16), spec, encode(spec)) for number in numbers]
    return lambda call: ev.Submitted(call, tasks)


def run_event(*numbers: int) -> ev.Received:
    spec = encode(TaskSpec("command", argv=("true",)))
    keys = [msg.AttemptKey(number.to_bytes(16), 1, TERM, 2) for number in numbers]
    return ev.Received(HEAD, [msg.Run(TERM, tuple(msg.Assignment(key, spec) for key in keys))])


# -- Clients and the disk ----------------------------------------------------------------------------------------------


async def test_client_gets_response_only_after_commit(head: Shell, store: FakeStore) -> None:
    store.is_held = True
    pending = asyncio.ensure_future(head.call(submitted(1)))
    await until(lambda: store.commits[-1][0].inserted)
    assert not pending.done()
    store.commits[-1][1].set_result(None)
    assert await pending == NodeCallResult([], "local")


async def test_events_in_one_loop_iteration_share_commit(head: Shell, store: FakeStore) -> None:
    before = len(store.commits)
    await asyncio.gather(*(head.call(submitted(number)) for number in range(1, 50)))
    assert len(store.commits) == before + 1


async def test_failed_commit_fails_all_waiters_and_stops_daemon(head: Shell, store: FakeStore) -> None:
    store.is_held = True
    first = asyncio.ensure_future(head.call(submitted(1)))
    await until(lambda: store.commits[-1][0].inserted)
    second = asyncio.ensure_future(head.call(submitted(2)))  # Queued behind the commit that fails.
    await asyncio.sleep(0)
    store.commits[-1][1].set_exception(StoreError("the disk is full"))
    for pending in (first, second):
        with pytest.raises(Unavailable, match="may or may not"):
            await pending
    assert await head.exited == (1, "commit failed: the disk is full")
    with pytest.raises(Unavailable, match="stopping"):
        await head.call(submitted(3))


async def test_cancelled_client_call_is_cleaned_up(head: Shell, store: FakeStore) -> None:
    store.is_held = True
    pending = asyncio.ensure_future(head.call(submitted(1)))
    await until(lambda: store.commits[-1][0].inserted)
    pending.cancel()
    with pytest.raises(asyncio.CancelledError):
        await pending
    assert not head._calls
    store.commits[-1][1].set_result(None)
    await until(lambda: head.node.scheduler is not None and head.node.scheduler.outbox.is_idle)
    assert not head.exited.done()


async def test_commit_is_retried_while_disk_is_full(head: Shell, store: FakeStore, scale_time) -> None:
    scale_time(0.01)
    store.is_held = True
    pending = asyncio.ensure_future(head.call(submitted(1)))
    await until(lambda: store.commits[-1][0].inserted)
    for _ in range(3):
        commit_count = len(store.commits)
        store.commits[-1][1].set_exception(DatabaseFull("the disk is full"))
        await until(lambda: len(store.commits) > commit_count)  # noqa: B023  # awaited before it changes
        assert head.is_waiting_for_space
        assert not head.is_commit_late, "the database has responded"
    assert not pending.done()
    assert store.commits[-1][0] is store.commits[-2][0]
    store.commits[-1][1].set_result(None)
    await pending
    assert not head.is_waiting_for_space
    assert not head.exited.done()


async def test_death_of_database_writer_stops_daemon_immediately(head: Shell) -> None:
    head.store_lost("the process that writes ended with status -9")
    assert await head.exited == (1, "the process that writes ended with status -9")


async def test_shutdown_fails_client_requests_waiting_for_commit(head: Shell, store: FakeStore) -> None:
    store.is_held = True
    pending = asyncio.ensure_future(head.call(submitted(1)))
    await until(lambda: store.commits[-1][0].inserted)
    head.close()
    with pytest.raises(Unavailable, match="stopping"):
        await pending


# -- Bugs --------------------------------------------------------------------------------------------------------------


async def test_state_machine_exception_stops_daemon_and_discards_pending_side_effects(
    head: Shell, store: FakeStore, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail_midway(event: ev.Event, now: float) -> None:
        head.node.scheduler.outbox.after_durable(fx.Send(WORKER, msg.Leading(TERM)))  # type: ignore[union-attr]
        raise ZeroDivisionError

    assert isinstance(head.mesh, FakeMesh)
    commits = len(store.commits)
    monkeypatch.setattr(head.node, "handle", fail_midway)
    pending = asyncio.ensure_future(head.call(submitted(1)))
    status, reason = await head.exited
    assert (status, "ZeroDivisionError" in reason) == (1, True)
    await asyncio.sleep(0)
    assert head.mesh.sent == []
    assert len(store.commits) == commits
    assert any(record.exc_info for record in caplog.records if record.levelno == logging.ERROR)
    head.close()
    with pytest.raises(Unavailable):
        await pending


async def test_exception_while_launching_task_stops_daemon(
    worker: Shell, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def broken(begins: list[fx.LaunchRequest]) -> None:
        raise RuntimeError("no such runner")

    monkeypatch.setattr(worker.runner, "start", broken)
    worker.post_event(run_event(1))
    status, reason = await worker.exited
    assert status == 1
    assert "no such runner" in reason
    assert caplog.records


# -- The clock ---------------------------------------------------------------------------------------------------------


async def test_clock_jump_is_reported_to_node(head: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    events: list[ev.ClockRead] = []
    handle = head.node.handle

    def recording_handle(event: ev.Event, now: float) -> None:
        if isinstance(event, ev.ClockRead):
            events.append(event)
        handle(event, now)

    monkeypatch.setattr(head.node, "handle", recording_handle)
    real_time = time.time
    before_s = head.utc()
    head._read_clock()
    assert events == [], "a steady clock produces no event"
    monkeypatch.setattr(shell_module.time, "time", lambda: real_time() + 3600.0)
    head._read_clock()
    head._read_clock()
    assert len(events) == 1
    assert 3599 < head.utc() - before_s < 3700


async def test_small_clock_adjustment_is_tracked(head: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise an attempt that just finished on this machine would have a finish time in the future."""
    real_time = time.time
    monkeypatch.setattr(shell_module.time, "time", lambda: real_time() + 0.04)
    head._read_clock()
    assert time.time() <= head.utc() + 0.002


async def test_pause_between_clock_reads_is_not_a_clock_change(head: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    real_time = time.time
    pauses_s = iter([0.5])
    monkeypatch.setattr(shell_module.time, "time", lambda: real_time() - next(pauses_s, 0.0))
    head._read_clock()
    assert real_time() <= head.utc() + 0.002


async def test_clock_is_polled_periodically(head: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    real_time = time.time
    monkeypatch.setattr(shell_module.time, "time", lambda: real_time() - 3600.0)
    before_s = head.utc()
    await until(lambda: before_s - head.utc() > 3500)


def record_events(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> list[ev.Event]:
    """Return a list that records every event delivered to the node from now on."""
    events: list[ev.Event] = []
    handle = shell.node.handle

    def recording_handle(event: ev.Event, now: float) -> None:
        events.append(event)
        handle(event, now)

    monkeypatch.setattr(shell.node, "handle", recording_handle)
    return events


@pytest.mark.parametrize("stood_still_s", [1.2, 1.3, 600.0])
async def test_event_loop_stall_is_reported_to_state_machine_before_other_events(
    head: Shell, monkeypatch: pytest.MonkeyPatch, stood_still_s: float
) -> None:
    events = record_events(head, monkeypatch)
    real = shell_module.monotonic
    monkeypatch.setattr(shell_module, "monotonic", lambda: real() + stood_still_s)
    head._alive_at = real()
    head.post_event(ev.PeerDown(77, "silent"))
    head.post_event(ev.PeerDown(78, "silent"))
    kinds = [type(event).__name__ for event in events]
    assert kinds == ["SuspendMeasured", "Stalled"] * (stood_still_s > 1.25) + ["PeerDown", "PeerDown"]
    if isinstance(events[1], ev.Stalled):
        assert stood_still_s <= events[1].duration_s < stood_still_s + 10


async def test_event_loop_stall_is_detected_on_idle_node(head: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    events = record_events(head, monkeypatch)
    real = shell_module.monotonic
    head._alive_at = real()
    monkeypatch.setattr(shell_module, "monotonic", lambda: real() + 5.0)
    await head.check_clock_once()
    assert any(isinstance(event, ev.Stalled) for event in events)


async def test_slow_startup_is_not_reported_as_event_loop_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    info = msg.NodeInfo(HEAD, "head", ("scheduler",), bytes(16), 1, "1.0")
    shell = Shell(Node(info, Random(1), SchedulerSettings(), None), Subscriptions(), FakeMesh(), store=FakeStore())  # type: ignore[arg-type]
    events = record_events(shell, monkeypatch)
    real = shell_module.monotonic
    monkeypatch.setattr(shell_module, "monotonic", lambda: real() + 60.0)
    shell.post_event(ev.Loaded(None, []))
    assert [type(event).__name__ for event in events] == ["Loaded"]
    shell.close()


# -- Other schedulers --------------------------------------------------------------------------------------------------


async def test_disconnect_effect_disconnects_peer(head: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    disconnects: list[tuple[int, str]] = []
    monkeypatch.setattr(head.mesh, "disconnect", lambda node_id, reason: disconnects.append((node_id, reason)))
    with monkeypatch.context() as patch:
        patch.setattr(head.node, "take_effects", lambda now: [fx.Disconnect(7, "it lies")])
        head._flush_effects()
    assert disconnects == [(7, "it lies")]


async def test_highest_task_id_is_updated_by_inserted_rows_but_not_by_updated_rows(head: Shell) -> None:
    def row(number: int) -> msg.TaskRow:
        return msg.TaskRow(number.to_bytes(16), 3, 0, "q", "t", "", "", 1.0, 1.0, 0.0, 1, 2, 3, 4, b"", b"")

    assert head.latest_id == bytes(16)
    head._commit(fx.Commit(1, inserted=[row(5), row(9), row(7)]))
    assert head.latest_id == (9).to_bytes(16)
    await until(head._commits.empty)
    head._commit(fx.Commit(2, replicated=[row(8)], updated=[row(12)]))
    assert head.latest_id == (9).to_bytes(16), "updated rows are already known"


async def test_losing_leadership_closes_event_streams(head: Shell) -> None:
    stream = head.subscriptions.stream(EventFilter())
    reading = asyncio.ensure_future(anext(stream, None))
    await asyncio.sleep(0)
    head._set_leader(fx.Follow(HEAD, TERM))
    await asyncio.sleep(0)
    assert not reading.done()
    head._set_leader(fx.Follow(None, None))
    assert await reading is None
    assert head.leader is None


# -- The journal -------------------------------------------------------------------------------------------------------


async def test_journal_failure_is_logged_once_and_work_continues(
    worker: Shell, caplog: pytest.LogCaptureFixture
) -> None:
    assert isinstance(worker.journal, FakeJournal)
    assert isinstance(worker.runner, FakeRunner)
    runner = worker.runner
    caplog.set_level(logging.INFO, "taskd")
    worker.journal.failure = StoreError("no space left")

    async def run(number: int) -> None:
        worker.post_event(run_event(number))
        await until(lambda: len(runner.started) == number)
        worker.post_event(ev.Progressed([], [msg.AttemptEnded(runner.started[-1].key, 0, 1.0, 2.0, b"")]))
        await asyncio.sleep(0)

    for number in (1, 2, 3):
        await run(number)
    assert runner.written == [], "the supervisor must retain these results"
    worker.journal.failure = None
    await run(4)
    assert [it.key for it in runner.written] == [it.key for it in runner.started]
    messages = [record.message for record in caplog.records if "journal" in record.message]
    assert messages == ["the journal cannot be written", "the journal can be written again"]


async def test_task_outcomes_unacknowledged_by_leader_are_fsynced_to_worker_journal(worker: Shell, scale_time) -> None:
    assert isinstance(worker.journal, FakeJournal)
    assert isinstance(worker.runner, FakeRunner)
    runner = worker.runner
    scale_time(0)
    worker.post_event(run_event(1))
    await until(lambda: runner.started)
    key = runner.started[0].key
    worker.post_event(ev.Progressed([], [msg.AttemptEnded(key, 0, 1.0, 2.0, b"")]))
    async with asyncio.timeout(10):  # The shell's own pass, so that this also shows that it is scheduled.
        await worker.journal.syncs.get()


# -- Failpoints --------------------------------------------------------------------------------------------------------


async def test_failpoints_fire_before_and_after_send_journal_write_and_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    hits: list[str] = []
    monkeypatch.setenv(failpoints.VARIABLE, "some.point")
    monkeypatch.setattr(failpoints, "hit", lambda name, **fields: hits.append(name))
    store = FakeStore()
    info = msg.NodeInfo(HEAD, "head", ("scheduler",), bytes(16), 1, "1.0")
    shell = Shell(
        Node(info, Random(1), SchedulerSettings(), None),
        Subscriptions(),
        FakeMesh(),
        store=store,
        journal=FakeJournal(),
        runner=FakeRunner(),
    )  # type: ignore[arg-type]
    shell._handlers[fx.Send](fx.Send(WORKER, msg.Leading(TERM)))
    assert hits == ["send.before.Leading"]
    await until(lambda: hits[-1] == "send.after.Leading")
    shell._handlers[fx.WriteJournal](fx.WriteJournal(None, [], [], []))
    assert hits[2:] == ["journal.before", "journal.after"]
    shell._commit(fx.Commit(1))
    writing = asyncio.ensure_future(shell._write_commits(store))  # type: ignore[arg-type]
    monkeypatch.setattr(shell, "post_event", lambda event: hits.append(type(event).__name__))
    await until(lambda: hits[-1] == "Committed")
    assert hits[4:] == ["commit.before", "commit.after", "Committed"]
    writing.cancel()
    await asyncio.gather(writing, return_exceptions=True)
    shell.close()


# -- Metrics -----------------------------------------------------------------------------------------------------------


async def test_metrics_reflect_node_state(head: Shell) -> None:
    await head.call(submitted(1, 2, 3))
    text = NodeCollector(head, lambda: 4, list, list).render().decode()
    lines = set(text.splitlines())
    assert 'taskd_tasks{queue="default",state="queued"} 3.0' in lines
    assert 'taskd_tasks_submitted_total{queue="default",type="command"} 3.0' in lines
    assert "taskd_is_leader 1.0" in lines
    assert "taskd_peer_reconnects_total 4.0" in lines
    assert {
        "taskd_durability 0.0",
        "taskd_standbys_in_sync 0.0",
        "taskd_in_sync 1.0",
        "taskd_leader_epoch 1.0",
        'taskd_tasks{queue="default",state="running"} 0.0',
    } <= lines
    assert any(line.startswith('taskd_queue_oldest_age_seconds{queue="default"}') for line in lines)


async def test_metrics_report_lag_per_standby(head: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    assert head.node.scheduler is not None
    views = [StandbyView(5, "in_sync", 2, 0.5), StandbyView(6, "catching_up", 0, 0.0)]
    monkeypatch.setattr(head.node.scheduler, "standbys", lambda now: views)
    lines = set(NodeCollector(head, lambda: 4, list, list).render().decode().splitlines())
    assert 'taskd_replication_lag_commits{node="5"} 2.0' in lines
    assert 'taskd_replication_lag_seconds{node="5"} 0.5' in lines
    assert "taskd_standbys_in_sync 1.0" in lines


@pytest.mark.parametrize(
    ("store", "handlers", "error"),
    [
        (FakeStore(), {fx.ReportForgery: print}, "without a handler: StartRun$"),
        (None, OTHER_HANDLERS, "without a handler: Commit, ReadAll, "),
        (FakeStore(), {**OTHER_HANDLERS, fx.Log: print}, "with two handlers: Log$"),
    ],
)
async def test_each_state_machine_effect_type_requires_exactly_one_handler(
    store: Any, handlers: Any, error: str
) -> None:
    info = msg.NodeInfo(HEAD, "head", ("scheduler",), bytes(16), 1, "1.0")
    shell = Shell(Node(info, Random(1), SchedulerSettings(), None), Subscriptions(), FakeMesh(), store=store)
    with pytest.raises(AssertionError, match=error):
        shell.connect(handlers)
