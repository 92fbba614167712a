"""DaemonService: scheduler lag, cluster health, reads on non-leaders, and submission."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest

from taskd.api.service import LocalReads, Receipt
from taskd.core import events as ev
from taskd.core.effects import Change
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.counts import Counts
from taskd.core.tasks.spec import Record, TaskSpec, TaskState, encode
from taskd.daemon import service as service_module
from taskd.daemon import task_service
from taskd.daemon.curves import CurveProcess
from taskd.daemon.relay.executors import ExecutorShutdown
from taskd.daemon.service import DaemonService
from taskd.daemon.shell import NodeCallResult, monotonic
from taskd.daemon.status import cluster_view as views_module
from taskd.daemon.subscriptions import Subscriptions
from taskd.errors import DiskFull, NoLeader, Unavailable
from taskd.protocol.messages import HandlerInfo, NodeInfo, NodeRow, TaskRow, Term
from taskd.scheduler.disk.ages import Ages
from taskd.scheduler.disk.metadata import MetadataTable
from taskd.scheduler.disk.nodes import OUT_OF_SYNC_S_MAX, KnownNodes
from taskd.scheduler.disk.outbox import Outbox
from taskd.scheduler.election.other_versions import OtherVersions
from taskd.scheduler.replication.flaps import FlapDetector
from taskd.scheduler.replication.standby_tracker import StandbyView
from taskd.schema.cluster import Handlers
from taskd.transport.dial_errors import DialErrors

OWN, OTHER, THIRD, WORKER = 5, 1, 8, 9


def info(node_id: int, *roles: Any) -> NodeInfo:
    return NodeInfo(node_id, f"node-{node_id}", roles or ("scheduler",), bytes(16), 1, "1")


def row(number: int, state: TaskState = TaskState.SUCCEEDED, finished_s: float = 50.0) -> TaskRow:
    finished_s = finished_s if state.is_final else 0.0
    return TaskRow(
        number.to_bytes(16), state, 0, "q", "t", "", "", 1.0, 5.0, finished_s, 1, 2, 3, 4, b"", encode(Record([]))
    )  # fmt: skip


class FakeElection:
    def __init__(self) -> None:
        self.ready = True
        self.willing: set[int] = set()
        self.other_versions = OtherVersions()

    def is_ready(self, now: float) -> bool:
        return self.ready

    def may_lead(self, node_id: int) -> bool:
        return node_id in self.willing

    def no_leader_reason(self, now: float) -> str:
        return "they look for each other"


class FakeScheduler:
    """Fake of the core scheduler state that the service reads."""

    def __init__(self) -> None:
        self.is_in_sync = self.is_loading = False
        self.durability = "local"
        self.attached: list[StandbyView] = []
        metadata = MetadataTable(Outbox())
        self.nodes = KnownNodes(Outbox(), metadata, Ages(metadata))
        self.election = FakeElection()
        counts = Counts()
        counts.add(TaskState.QUEUED, TaskSpec("command", queue="q"), 2)
        counts.add(TaskState.RUNNING, TaskSpec("command", queue="q"))
        self.task_cache = SimpleNamespace(tasks={})
        self.counts = counts.as_dict
        self.leadership = SimpleNamespace(files_port=0)
        self.outbox = Outbox()
        self.registry = FakeRoster()
        self.settings = SchedulerSettings()
        self.is_below_min_replicas = False
        self.is_being_replicated = lambda commit_id: False
        self.flaps = FlapDetector()

    def standbys(self, now: float) -> list[StandbyView]:
        return self.attached


class FakeRoster(list[Any]):
    def get(self, node_id: int) -> None:
        return None


class FakeStore:
    is_shared = False

    def __init__(self) -> None:
        self.tasks: dict[bytes, TaskRow] = {}
        self.free = 1 << 40
        self.looked_for: list[list[bytes]] = []
        self.asked = asyncio.Event()
        self.answers: asyncio.Event | None = None  # If set, reads block until this event is set.

    async def rows(self, ids: list[bytes]) -> list[TaskRow]:
        found = [self.tasks[task_id] for task_id in ids if task_id in self.tasks]
        self.asked.set()
        if self.answers is not None:
            await self.answers.wait()
        return found

    async def existing(self, ids: list[bytes]) -> set[bytes]:
        self.looked_for.append(ids)
        return {task_id for task_id in ids if task_id in self.tasks}

    def free_bytes(self) -> int:
        return self.free


class Stage:
    """A DaemonService with a fake shell, scheduler and store."""

    def __init__(self, *, is_scheduler: bool = True) -> None:
        self.scheduler = FakeScheduler()
        self.peers: list[Any] = []
        self.now_utc = 1000.0
        self.store = FakeStore()
        self.told: list[ev.Event] = []
        self.answer = NodeCallResult([], "replicated")
        roles = ("scheduler",) if is_scheduler else ("worker",)
        self.shell = SimpleNamespace(
            node=SimpleNamespace(info=info(OWN, *roles), scheduler=self.scheduler if is_scheduler else None),
            subscriptions=Subscriptions(), store=self.store if is_scheduler else None,
            leader=None, term=None, is_stopping=False,
            leaderless_since=monotonic(), newest_id=bytes(16), exited=asyncio.get_running_loop().create_future(),
            utc=lambda: self.now_utc, api=self.ask, post_event=self.told.append, is_disk_full=False, is_store_unreachable=False,
            is_store_removed=False,
            mesh=SimpleNamespace(dial_errors=DialErrors(), peers=lambda: self.peers, fingerprint="", conflicting_port=0),
            is_leader=False,
        )  # fmt: skip
        shell: Any = self.shell
        calls: Any = None
        self.keep_files = AsyncMock(return_value=True)  # returns whether a standby has the files
        files: Any = SimpleNamespace(
            deletion=SimpleNamespace(protect_archives=self.keep_files),
            process=SimpleNamespace(replication_problems=dict, conflicting_port=0),
        )
        unused: Any = None
        self.service = DaemonService(
            shell,
            calls,
            files,
            cluster="lan",
            state_dir="/state",
            socket="/run/taskd/taskd.sock",
            reads_own=False,
            restricted_users={},
            free_disk_min_bytes=1 << 20,
            audit_log=unused,
            access=unused,
            executor_shutdown=ExecutorShutdown(calls, None),
            curves=CurveProcess(None),
            backups=None,
            runners=None,
        )

    async def ask(self, make: Any) -> NodeCallResult:
        self.told.append(make(1))
        return self.answer

    def lead(self) -> None:
        self.follow(OWN)

    def follow(self, leader: int | None) -> None:
        self.shell.leader = leader
        self.shell.is_leader = leader == OWN
        self.shell.term = Term(3, leader, 1) if leader is not None else None
        self.shell.subscriptions.leader_changed()

    def connect(self, node_id: int, *roles: Any, clock_offset_s: float = 0.0) -> None:
        self.peers.append(
            SimpleNamespace(
                files_port=0,
                problems=(),
                node=info(node_id, *roles),
                address="10.0.0.1:1",
                newest_fingerprint="f00d",
                round_trip_s=0.001,
                clock_offset_s=clock_offset_s,
            )
        )

    def remember(self, node_id: int) -> None:
        self.scheduler.nodes.write(NodeRow(node_id, f"node-{node_id}", ("scheduler",), None, 40.0))

    def hire(self) -> None:
        worker = SimpleNamespace(
            node_id=WORKER, name="w", info=info(WORKER, "worker"), is_connected=True, drain_reason=None, assigned={},
            offer=SimpleNamespace(slots=4, full_capacity={}, labels={}, unavailable_reason="", unavailable_code="", services_by_type=dict),
            used={}, usage=None, services={},
            types=frozenset(), seen_utc=1.0, has_stopped=False, deliveries={}, without_deliveries=list,
        )  # fmt: skip
        self.scheduler.registry.append(worker)
        self.connect(WORKER, "worker")


@pytest.fixture
async def stage() -> Stage:
    return Stage()


# -- Replication lag ---------------------------------------------------------------------------------------------------


async def test_the_leader_knows_the_lag_of_all_schedulers(stage: Stage) -> None:
    stage.lead()
    stage.hire()
    for node_id in (OTHER, THIRD, 20):
        stage.connect(node_id)
    stage.remember(30)
    stage.scheduler.attached = [
        StandbyView(OTHER, "in_sync", 2, 0.5), StandbyView(THIRD, "catching_up", 0, 0.0, 70)
    ]  # fmt: skip
    stage.scheduler.election.willing = {OTHER}
    view = stage.service.status()
    assert [
        (one.node_id, one.name, one.replication, one.lag_commits, one.lag_s, one.may_lead, one.seen, one.replicated)
        for one in view.replicas
    ] == [
        (OWN, "node-5", "leading", 0, 0.0, True, None, None),
        (OTHER, "node-1", "in_sync", 2, 0.5, True, None, None),
        (THIRD, "node-8", "catching_up", None, None, False, None, 70),
        (20, "node-20", "catching_up", None, None, False, None, None),
        (30, "node-30", "away", None, None, False, 40.0, None),
    ]
    assert (view.schedulers, view.workers, view.slots, view.running, view.term) == (4, 1, 4, 1, 3)
    nodes = {node.node_id: node for node in stage.service.api.cluster.nodes()}
    assert {node_id: (node.replication, node.state) for node_id, node in nodes.items()} == {
        OWN: ("leading", "up"), OTHER: ("in_sync", "up"), THIRD: ("catching_up", "up"), 20: ("catching_up", "up"),
        30: ("away", "lost"), WORKER: (None, "up"),
    }  # fmt: skip
    assert (nodes[OTHER].lag_commits, nodes[OTHER].may_lead, nodes[30].roles) == (2, True, ["scheduler"])
    assert (nodes[OTHER].seen, nodes[30].seen) == (1000.0, 40.0)


async def test_drained_workers_are_counted_apart_and_reported_if_no_others_exist(stage: Stage) -> None:
    stage.lead()
    stage.hire()
    stage.hire()
    first, second = stage.scheduler.registry
    first.drain_reason = "new disk"
    view = stage.service.status()
    assert (view.workers, view.workers_drained, view.slots, view.slots_drained) == (2, 1, 8, 4)
    assert (view.health, view.reason) == ("ok", "")
    second.drain_reason = ""
    view = stage.service.status()
    assert (view.health, view.slots_drained) == ("degraded", 8)
    assert view.reason == "every connected worker is drained (w, w): no task can start"


async def test_a_standby_knows_of_itself_and_its_leader(stage: Stage) -> None:
    stage.follow(OTHER)
    stage.connect(OTHER)
    stage.connect(THIRD)
    stage.scheduler.is_in_sync = True
    view = stage.service.status()
    assert [(one.node_id, one.replication) for one in view.replicas] == [
        (OTHER, "leading"), (OWN, "in_sync"), (THIRD, None)
    ]  # fmt: skip
    assert (view.durability, view.health) == ("replicated", "ok")
    stage.scheduler.is_in_sync = False
    assert stage.service.status().replicas[1].replication == "catching_up"
    stage.follow(None)
    assert {one.replication for one in stage.service.status().replicas} == {None}


async def test_a_worker_knows_who_leads() -> None:
    stage = Stage(is_scheduler=False)
    stage.connect(OTHER)
    stage.connect(THIRD)
    assert stage.service.status().reason == "no scheduler leads yet, of those that are connected: node-1, node-8"
    stage.follow(OTHER)
    view = stage.service.status()
    assert [(one.node_id, one.replication) for one in view.replicas] == [(OTHER, "leading"), (THIRD, None)]
    assert (view.leader_name, view.health, view.durability) == ("node-1", "ok", "local")
    assert not view.by_leader
    assert await stage.service.local_reads() is LocalReads.NOTHING
    stage.follow(None)
    stage.peers, stage.now_utc = [], 1060.0
    view = stage.service.status()
    assert view.reason == "no scheduler is connected: none is running, or the network blocks the connection"
    assert [(one.name, one.replication, one.seen) for one in view.replicas] == [
        ("node-1", "away", 1000.0), ("node-8", "away", 1000.0)
    ]  # fmt: skip


async def test_an_absent_scheduler_shows_when_it_was_last_seen(stage: Stage) -> None:
    stage.follow(OTHER)
    stage.connect(OTHER)
    stage.remember(OTHER)  # The stored node row of a leader has the time at which it became leader.
    stage.service.status()
    stage.peers, stage.now_utc = [], 1060.0
    stage.lead()
    seen = {one.node_id: one.seen for one in stage.service.status().replicas}
    assert seen == {OWN: None, OTHER: 1000.0}
    stage.scheduler.nodes.write(NodeRow(OTHER, "renamed", ("scheduler",), None, 1030.0))
    (view,) = (one for one in stage.service.status().replicas if one.node_id == OTHER)
    assert (view.name, view.seen) == ("renamed", 1030.0)
    stage.now_utc = 1030.0 + 10 * OUT_OF_SYNC_S_MAX
    assert [one.node_id for one in stage.service.status().replicas] == [OWN, OTHER], "there is still only one replica"
    stage.scheduler.nodes.forget([OTHER], stage.now_utc)
    assert [one.node_id for one in stage.service.status().replicas] == [OWN]
    assert stage.service.status().reason == "no worker is connected"


# -- Health and readiness ----------------------------------------------------------------------------------------------


async def test_a_cluster_is_well_or_says_why_not(stage: Stage) -> None:
    stage.lead()
    assert stage.service.status().reason == "no worker is connected"
    stage.hire()
    assert (stage.service.status().health, stage.service.status().reason) == ("ok", "")
    stage.remember(OTHER)
    why = "no standby is in sync, so accepted tasks are on one disk only (node-1 is away)"
    assert (stage.service.status().health, stage.service.status().reason) == ("degraded", why)
    stage.connect(OTHER, clock_offset_s=-90.0)
    clock = "node-1: the clock is 1m30s behind that of node-5"
    assert stage.service.status().reason == f"{why.replace('away', 'catching up')}; {clock}"
    stage.scheduler.durability = "replicated"
    stage.peers[-1].clock_offset_s = 1.0
    assert stage.service.status().health == "ok"
    assert stage.service.status().durability == "replicated"


async def test_readiness_gives_the_reason_for_not_being_ready(stage: Stage) -> None:
    ready = stage.service.ready()
    assert (ready.ready, ready.reason) == (False, "they look for each other")
    stage.scheduler.is_loading = True
    assert "becoming the leader" in stage.service.ready().reason
    assert stage.service.status().health == "down"
    stage.lead()
    assert stage.service.ready().ready
    stage.scheduler.is_below_min_replicas = True
    assert stage.service.status().refuses == views_module.NO_STANDBY
    stage.hire()
    stage.remember(OTHER)
    assert stage.service.status().reason == f"{views_module.NO_STANDBY}; no standby is in sync (node-1 is away)"
    stage.scheduler.is_below_min_replicas = False
    assert stage.service.status().refuses == ""
    stage.shell.is_stopping = True
    assert stage.service.ready().reason == "this daemon is stopping"


# -- Reads on non-leaders ----------------------------------------------------------------------------------------------


async def test_a_standby_answers_reads_only_while_it_is_in_sync(stage: Stage) -> None:
    stage.follow(OTHER)
    stage.connect(OTHER)
    assert await stage.service.local_reads() is LocalReads.NOTHING
    stage.scheduler.is_in_sync = True
    assert await stage.service.local_reads() is LocalReads.SETTLED


async def test_without_a_leader_one_is_waited_for_a_moment(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    asking = asyncio.ensure_future(stage.service.local_reads())
    await asyncio.sleep(0)
    stage.follow(OTHER)
    assert await asking is LocalReads.NOTHING
    stage.follow(None)
    stage.shell.leaderless_since = monotonic() - service_module.READ_WAIT_S
    assert await stage.service.local_reads() is LocalReads.ALL
    stage.shell.leaderless_since = monotonic()
    asking = asyncio.ensure_future(stage.service.local_reads())
    await asyncio.sleep(0)
    stage.lead()
    assert await asking is LocalReads.ALL


async def test_a_watch_on_a_standby_receives_results_of_the_leader(stage: Stage) -> None:
    stage.store.tasks = {one.id: one for one in (row(1), row(2, TaskState.RUNNING))}
    watch = await stage.service.api.tasks.watch([(1).to_bytes(16), (2).to_bytes(16), (3).to_bytes(16)])
    assert watch.open == 1
    assert [change.id for change in await watch.next(0)] == [(1).to_bytes(16)]
    stage.shell.subscriptions.announce_rows([row(2)])
    assert await watch.next(0) == [Change((2).to_bytes(16), TaskState.SUCCEEDED, 5.0, 0, 0, b"", "", row(2).commit_id)]


async def test_a_task_that_ends_during_the_store_read_is_reported_once(stage: Stage) -> None:
    ended, running, unknown = ids = [number.to_bytes(16) for number in (1, 2, 3)]
    stage.store.tasks = {one.id: one for one in (row(1), row(2, TaskState.RUNNING))}
    stage.store.answers = asyncio.Event()
    watching = asyncio.ensure_future(stage.service.api.tasks.watch(ids))
    await stage.store.asked.wait()
    stage.shell.subscriptions.announce_rows([row(1), row(2)])
    stage.store.answers.set()
    watch = await watching
    assert [change.id for change in await watch.next(0)] == [ended, running]
    assert watch.open == 0, unknown


# -- Submitting --------------------------------------------------------------------------------------------------------


def new(*numbers: int) -> list[ev.NewTask]:
    spec = TaskSpec("command")
    return [ev.NewTask(number.to_bytes(16), spec, b"") for number in numbers]


async def test_known_tasks_are_not_submitted_again_and_wait_for_their_copy(stage: Stage) -> None:
    stage.lead()
    stage.store.tasks = {row(1).id: row(1)}
    receipt = await stage.service.api.tasks.submit(new(5, 6))
    assert (receipt.known, receipt.durability) == (set(), "replicated")
    stage.shell.newest_id = (1).to_bytes(16)
    stage.answer = NodeCallResult([(7).to_bytes(16)], "local")
    receipt = await stage.service.api.tasks.submit(new(1, 7))
    assert (receipt.known, receipt.durability) == ({(1).to_bytes(16), (7).to_bytes(16)}, "local")
    stage.answer = NodeCallResult([], "")
    stage.scheduler.durability = "replicated"
    assert (await stage.service.api.tasks.submit(new(1))).durability == "replicated"
    sent = [[task.id[-1] for task in event.tasks] for event in stage.told if isinstance(event, ev.Submitted)]
    assert sent == [[5, 6], [7], []]


async def test_min_replicas_refuses_a_task_whose_files_have_no_copy(stage: Stage) -> None:
    stage.lead()
    stage.scheduler.settings = SchedulerSettings(min_replicas=1)
    stage.keep_files.return_value = False
    with pytest.raises(Unavailable, match="a replica of their files"):
        await stage.service.api.tasks.submit(new(1))
    assert stage.told == []


async def test_a_task_is_not_accepted_if_another_leader_may_have_stored_it_during_the_lookup(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def existing(ids: list[bytes]) -> set[bytes]:
        stage.shell.term = Term(5, OWN, 1)  # This node lost leadership and regained it.
        return set()

    stage.lead()
    stage.shell.newest_id = (4).to_bytes(16)
    monkeypatch.setattr(stage.store, "existing", existing)
    with pytest.raises(NoLeader):
        await stage.service.api.tasks.submit(new(1))
    assert stage.told == []


async def test_ids_above_the_newest_id_are_not_looked_up(stage: Stage) -> None:
    stage.lead()
    stage.shell.newest_id = (4).to_bytes(16)
    await stage.service.api.tasks.submit(new(5, 6))
    assert stage.store.looked_for == []
    await stage.service.api.tasks.submit(new(6, 7))
    assert len(stage.store.looked_for) == 1


async def test_a_long_list_is_written_in_parts_with_capacity_reserved_for_all(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_service, "ATOMIC_TASKS_MAX", 100)
    monkeypatch.setattr(task_service, "BATCH_TASKS", 60)
    stage.lead()
    stage.shell.newest_id = (30).to_bytes(16)
    stage.store.tasks = {row(number).id: row(number) for number in range(1, 11)}
    rooms: list[tuple[int, int | None]] = []

    async def ask(make: Any) -> NodeCallResult:
        event = make(1)
        rooms.append((len(event.tasks), event.remaining_demand and event.remaining_demand.tasks))
        if len(event.tasks) > 1:  # Another submission is interleaved.
            await stage.service.api.tasks.submit(new(1000 + len(rooms)))
        return NodeCallResult([], "replicated")

    stage.shell.ask = ask
    receipt = await stage.service.api.tasks.submit(new(*range(1, 151)))
    assert receipt == Receipt({row(number).id for number in range(1, 11)}, "replicated")
    assert rooms == [(50, 90), (1, None), (60, 30), (1, None), (30, None), (1, None)]


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (NoLeader(), "^The cluster currently has no leader"),
        (Unavailable("no copy"), "^only the first 120 tasks .* accepted: no copy"),
    ],
)
async def test_a_list_that_fails_midway_frees_its_capacity_and_names_accepted_tasks(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, error: Exception, text: str
) -> None:
    monkeypatch.setattr(task_service, "ATOMIC_TASKS_MAX", 100)
    monkeypatch.setattr(task_service, "BATCH_TASKS", 60)
    stage.lead()

    async def ask(make: Any) -> NodeCallResult:
        if make(1).remaining_demand is None:
            raise error
        return NodeCallResult([], "local")

    stage.shell.ask = ask
    with pytest.raises(type(error), match=text):
        await stage.service.api.tasks.submit(new(*range(1, 151)))
    assert stage.told[-1] == ev.ListEnded(1)


async def test_a_full_disk_refuses_new_tasks_and_recognises_known_ones(stage: Stage) -> None:
    stage.lead()
    stage.hire()
    stage.store.free = 0
    stage.service.check_free_space()
    stage.store.tasks = {row(1).id: row(1)}
    stage.shell.newest_id = (1).to_bytes(16)
    assert (await stage.service.api.tasks.submit(new(1))).known == {row(1).id}
    full = "the disk of /state on node-5 is nearly full: 0B free, 1MiB needed"
    with pytest.raises(DiskFull, match=full):
        await stage.service.api.tasks.submit(new(2))
    assert full in stage.service.status().reason
    assert stage.service.status().refuses == f"new tasks are refused: {full}"
    stage.store.free = 1 << 40
    stage.service.check_free_space()
    assert [event for event in stage.told if isinstance(event, ev.SpaceChanged)] == [
        ev.SpaceChanged(True), ev.SpaceChanged(False)
    ]  # fmt: skip
    assert stage.service.status().health == "ok"


async def test_a_full_disk_takes_no_long_list_that_begins_with_known_tasks(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_service, "ATOMIC_TASKS_MAX", 100)
    monkeypatch.setattr(task_service, "BATCH_TASKS", 60)
    stage.lead()
    stage.store.tasks = {row(number).id: row(number) for number in range(1, 61)}
    stage.shell.newest_id = (60).to_bytes(16)
    stage.store.free = 0
    stage.service.check_free_space()
    with pytest.raises(DiskFull):
        await stage.service.api.tasks.submit(new(*range(1, 151)))


@pytest.mark.parametrize(("count", "is_checked"), [(8, True), (9, False)])
async def test_many_schemas_of_one_type_are_left_to_the_workers(stage: Stage, count: int, is_checked: bool) -> None:
    stage.lead()
    stage.hire()
    (worker,) = stage.scheduler.registry
    worker.types = {"resize"}
    worker.offer.types = ()
    worker.offer.handlers = [HandlerInfo("resize", b'{"title": "%d"}' % number) for number in range(count)]
    assert (stage.service.api.cluster.handler("resize")[1] is not None) is is_checked


# -- Worker-reported handlers ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "schema",
    [b"", b"{", b"no", b"{}, {}", b"[]", b"true", b'"text"', b'{"a": "\xff"}', b"\xff", b"{'a': 1}", b'{"a":' * 20_000],
)
async def test_an_invalid_schema_does_not_break_the_list_of_handlers(stage: Stage, schema: bytes) -> None:
    stage.lead()
    stage.hire()
    (worker,) = stage.scheduler.registry
    good = HandlerInfo("resize", b'{"type": "object"}')
    worker.offer.handlers = (HandlerInfo("hostile", schema), good)
    shown = msgspec.json.decode(msgspec.json.encode(Handlers(stage.service.api.cluster.handlers())))
    (handler,) = shown["handlers"]
    assert (handler["type"], handler["schema"], handler["nodes"]) == ("resize", {"type": "object"}, [WORKER])
