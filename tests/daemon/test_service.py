"""DaemonService: scheduler lag, cluster health, reads on non-leaders, and submission."""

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

LOCAL, OTHER, THIRD, WORKER = 5, 1, 8, 9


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
        self.registry = FakeRegistry()
        self.settings = SchedulerSettings()
        self.is_below_min_replicas = False
        self.is_being_replicated = lambda commit_id: False
        self.flaps = FlapDetector()

    def standbys(self, now: float) -> list[StandbyView]:
        return self.attached


class FakeRegistry(list[Any]):
    def get(self, node_id: int) -> None:
        return None


class FakeStore:
    is_shared = False

    def __init__(self) -> None:
        self.tasks: dict[bytes, TaskRow] = {}
        self.free = 1 << 40
        self.lookups: list[list[bytes]] = []
        self.read_started = asyncio.Event()
        self.read_gate: asyncio.Event | None = None  # If set, reads block until this event is set.

    async def rows(self, ids: list[bytes]) -> list[TaskRow]:
        found = [self.tasks[task_id] for task_id in ids if task_id in self.tasks]
        self.read_started.set()
        if self.read_gate is not None:
            await self.read_gate.wait()
        return found

    async def existing(self, ids: list[bytes]) -> set[bytes]:
        self.lookups.append(ids)
        return {task_id for task_id in ids if task_id in self.tasks}

    def free_bytes(self) -> int:
        return self.free


class ServiceHarness:
    """A DaemonService with a fake shell, scheduler and store."""

    def __init__(self, *, is_scheduler: bool = True) -> None:
        self.scheduler = FakeScheduler()
        self.peers: list[Any] = []
        self.now_utc = 1000.0
        self.store = FakeStore()
        self.events: list[ev.Event] = []
        self.reply = NodeCallResult([], "replicated")
        roles = ("scheduler",) if is_scheduler else ("worker",)
        self.shell = SimpleNamespace(
            node=SimpleNamespace(info=info(LOCAL, *roles), scheduler=self.scheduler if is_scheduler else None),
            subscriptions=Subscriptions(), store=self.store if is_scheduler else None,
            leader=None, term=None, is_stopping=False,
            leaderless_since=monotonic(), latest_id=bytes(16), exited=asyncio.get_running_loop().create_future(),
            utc=lambda: self.now_utc, call=self.call, post_event=self.events.append, is_waiting_for_space=False,
            is_store_unreachable=False,
            is_store_removed=False,
            mesh=SimpleNamespace(dial_errors=DialErrors(), peers=lambda: self.peers, fingerprint="",
            conflicting_port=0),
            is_leader=False,
        )  # fmt: skip
        shell: Any = self.shell
        calls: Any = None
        self.keep_files = AsyncMock(return_value=True)  # returns whether a standby has the files
        files: Any = SimpleNamespace(
            deletion=SimpleNamespace(protect_archives=self.keep_files),
            server=SimpleNamespace(replication_problems=dict, conflicting_port=0),
        )
        unused: Any = None
        self.service = DaemonService(
            shell,
            calls,
            files,
            cluster="lan",
            state_dir="/state",
            socket="/run/taskd/taskd.sock",
            reads_only_own_tasks=False,
            restricted_users={},
            free_disk_min_bytes=1 << 20,
            audit_log=unused,
            access=unused,
            executor_shutdown=ExecutorShutdown(calls, None),
            curves=CurveProcess(None),
            backups=None,
            runners=None,
        )

    async def call(self, make_event: Any) -> NodeCallResult:
        self.events.append(make_event(1))
        return self.reply

    def lead(self) -> None:
        self.follow(LOCAL)

    def follow(self, leader: int | None) -> None:
        self.shell.leader = leader
        self.shell.is_leader = leader == LOCAL
        self.shell.term = Term(3, leader, 1) if leader is not None else None
        self.shell.subscriptions.leader_changed()

    def connect(self, node_id: int, *roles: Any, clock_offset_s: float = 0.0) -> None:
        self.peers.append(
            SimpleNamespace(
                files_port=0,
                problems=(),
                node=info(node_id, *roles),
                address="10.0.0.1:1",
                latest_fingerprint="f00d",
                round_trip_s=0.001,
                clock_offset_s=clock_offset_s,
            )
        )

    def add_known_scheduler(self, node_id: int) -> None:
        self.scheduler.nodes.write(NodeRow(node_id, f"node-{node_id}", ("scheduler",), None, 40.0))

    def add_worker(self) -> None:
        worker = SimpleNamespace(
            node_id=WORKER, name="w", info=info(WORKER, "worker"), is_connected=True, drain_reason=None, assigned={},
            offer=SimpleNamespace(slots=4, full_capacity={}, labels={}, unavailable_reason="", unavailable_code="",
            services_by_type=dict),
            used={}, usage=None, services={},
            types=frozenset(), seen_utc=1.0, has_stopped=False, deliveries={}, without_deliveries=list,
        )  # fmt: skip
        self.scheduler.registry.append(worker)
        self.connect(WORKER, "worker")


@pytest.fixture
async def harness() -> ServiceHarness:
    return ServiceHarness()


# -- Replication lag ---------------------------------------------------------------------------------------------------


async def test_leader_reports_lag_of_all_schedulers(harness: ServiceHarness) -> None:
    harness.lead()
    harness.add_worker()
    for node_id in (OTHER, THIRD, 20):
        harness.connect(node_id)
    harness.add_known_scheduler(30)
    harness.scheduler.attached = [
        StandbyView(OTHER, "in_sync", 2, 0.5), StandbyView(THIRD, "catching_up", 0, 0.0, 70)
    ]  # fmt: skip
    harness.scheduler.election.willing = {OTHER}
    view = harness.service.status()
    assert [
        (one.node_id, one.name, one.replication, one.lag_commits, one.lag_s, one.may_lead, one.seen, one.replicated)
        for one in view.replicas
    ] == [
        (LOCAL, "node-5", "leading", 0, 0.0, True, None, None),
        (OTHER, "node-1", "in_sync", 2, 0.5, True, None, None),
        (THIRD, "node-8", "catching_up", None, None, False, None, 70),
        (20, "node-20", "catching_up", None, None, False, None, None),
        (30, "node-30", "away", None, None, False, 40.0, None),
    ]
    assert (view.schedulers, view.workers, view.slots, view.running, view.term) == (4, 1, 4, 1, 3)
    nodes = {node.node_id: node for node in harness.service.api.cluster.nodes()}
    assert {node_id: (node.replication, node.state) for node_id, node in nodes.items()} == {
        LOCAL: ("leading", "up"), OTHER: ("in_sync", "up"), THIRD: ("catching_up", "up"), 20: ("catching_up", "up"),
        30: ("away", "lost"), WORKER: (None, "up"),
    }  # fmt: skip
    assert (nodes[OTHER].lag_commits, nodes[OTHER].may_lead, nodes[30].roles) == (2, True, ["scheduler"])
    assert (nodes[OTHER].seen, nodes[30].seen) == (1000.0, 40.0)


async def test_drained_workers_are_counted_and_degrade_health_if_all_drained(harness: ServiceHarness) -> None:
    harness.lead()
    harness.add_worker()
    harness.add_worker()
    first, second = harness.scheduler.registry
    first.drain_reason = "new disk"
    view = harness.service.status()
    assert (view.workers, view.workers_drained, view.slots, view.slots_drained) == (2, 1, 8, 4)
    assert (view.health, view.reason) == ("ok", "")
    second.drain_reason = ""
    view = harness.service.status()
    assert (view.health, view.slots_drained) == ("degraded", 8)
    assert view.reason == "every connected worker is drained (w, w): no task can start"


async def test_standby_status_shows_replication_state_of_itself_and_leader(harness: ServiceHarness) -> None:
    harness.follow(OTHER)
    harness.connect(OTHER)
    harness.connect(THIRD)
    harness.scheduler.is_in_sync = True
    view = harness.service.status()
    assert [(one.node_id, one.replication) for one in view.replicas] == [
        (OTHER, "leading"), (LOCAL, "in_sync"), (THIRD, None)
    ]  # fmt: skip
    assert (view.durability, view.health) == ("replicated", "ok")
    harness.scheduler.is_in_sync = False
    assert harness.service.status().replicas[1].replication == "catching_up"
    harness.follow(None)
    assert {one.replication for one in harness.service.status().replicas} == {None}


async def test_worker_reports_current_leader() -> None:
    harness = ServiceHarness(is_scheduler=False)
    harness.connect(OTHER)
    harness.connect(THIRD)
    assert harness.service.status().reason == "no scheduler leads yet, of those that are connected: node-1, node-8"
    harness.follow(OTHER)
    view = harness.service.status()
    assert [(one.node_id, one.replication) for one in view.replicas] == [(OTHER, "leading"), (THIRD, None)]
    assert (view.leader_name, view.health, view.durability) == ("node-1", "ok", "local")
    assert not view.by_leader
    assert await harness.service.local_reads() is LocalReads.NOTHING
    harness.follow(None)
    harness.peers, harness.now_utc = [], 1060.0
    view = harness.service.status()
    assert view.reason == "no scheduler is connected: none is running, or the network blocks the connection"
    assert [(one.name, one.replication, one.seen) for one in view.replicas] == [
        ("node-1", "away", 1000.0), ("node-8", "away", 1000.0)
    ]  # fmt: skip


async def test_disconnected_scheduler_shows_last_seen_time(harness: ServiceHarness) -> None:
    harness.follow(OTHER)
    harness.connect(OTHER)
    harness.add_known_scheduler(OTHER)  # The stored node row of a leader has the time at which it became leader.
    harness.service.status()
    harness.peers, harness.now_utc = [], 1060.0
    harness.lead()
    seen = {one.node_id: one.seen for one in harness.service.status().replicas}
    assert seen == {LOCAL: None, OTHER: 1000.0}
    harness.scheduler.nodes.write(NodeRow(OTHER, "renamed", ("scheduler",), None, 1030.0))
    (view,) = (one for one in harness.service.status().replicas if one.node_id == OTHER)
    assert (view.name, view.seen) == ("renamed", 1030.0)
    harness.now_utc = 1030.0 + 10 * OUT_OF_SYNC_S_MAX
    assert [one.node_id for one in harness.service.status().replicas] == [LOCAL, OTHER], (
        "there is still only one replica"
    )
    harness.scheduler.nodes.forget([OTHER], harness.now_utc)
    assert [one.node_id for one in harness.service.status().replicas] == [LOCAL]
    assert harness.service.status().reason == "no worker is connected"


# -- Health and readiness ----------------------------------------------------------------------------------------------


async def test_status_gives_reason_for_degraded_health(harness: ServiceHarness) -> None:
    harness.lead()
    assert harness.service.status().reason == "no worker is connected"
    harness.add_worker()
    assert (harness.service.status().health, harness.service.status().reason) == ("ok", "")
    harness.add_known_scheduler(OTHER)
    reason = "no standby is in sync, so accepted tasks are on one disk only (node-1 is away)"
    assert (harness.service.status().health, harness.service.status().reason) == ("degraded", reason)
    harness.connect(OTHER, clock_offset_s=-90.0)
    clock = "node-1: the clock is 1m30s behind that of node-5"
    assert harness.service.status().reason == f"{reason.replace('away', 'catching up')}; {clock}"
    harness.scheduler.durability = "replicated"
    harness.peers[-1].clock_offset_s = 1.0
    assert harness.service.status().health == "ok"
    assert harness.service.status().durability == "replicated"


async def test_readiness_gives_reason_when_not_ready(harness: ServiceHarness) -> None:
    ready = harness.service.ready()
    assert (ready.ready, ready.reason) == (False, "they look for each other")
    harness.scheduler.is_loading = True
    assert "becoming the leader" in harness.service.ready().reason
    assert harness.service.status().health == "down"
    harness.lead()
    assert harness.service.ready().ready
    harness.scheduler.is_below_min_replicas = True
    assert harness.service.status().refuses == views_module.NO_STANDBY
    harness.add_worker()
    harness.add_known_scheduler(OTHER)
    assert harness.service.status().reason == f"{views_module.NO_STANDBY}; no standby is in sync (node-1 is away)"
    harness.scheduler.is_below_min_replicas = False
    assert harness.service.status().refuses == ""
    harness.shell.is_stopping = True
    assert harness.service.ready().reason == "this daemon is stopping"


# -- Reads on non-leaders ----------------------------------------------------------------------------------------------


async def test_standby_serves_reads_only_while_in_sync(harness: ServiceHarness) -> None:
    harness.follow(OTHER)
    harness.connect(OTHER)
    assert await harness.service.local_reads() is LocalReads.NOTHING
    harness.scheduler.is_in_sync = True
    assert await harness.service.local_reads() is LocalReads.SETTLED


async def test_reads_wait_briefly_for_leader(harness: ServiceHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    pending = asyncio.ensure_future(harness.service.local_reads())
    await asyncio.sleep(0)
    harness.follow(OTHER)
    assert await pending is LocalReads.NOTHING
    harness.follow(None)
    harness.shell.leaderless_since = monotonic() - service_module.READ_WAIT_S
    assert await harness.service.local_reads() is LocalReads.ALL
    harness.shell.leaderless_since = monotonic()
    pending = asyncio.ensure_future(harness.service.local_reads())
    await asyncio.sleep(0)
    harness.lead()
    assert await pending is LocalReads.ALL


async def test_waiting_for_tasks_on_standby_receives_replicated_results(harness: ServiceHarness) -> None:
    harness.store.tasks = {one.id: one for one in (row(1), row(2, TaskState.RUNNING))}
    watch = await harness.service.api.tasks.watch([(1).to_bytes(16), (2).to_bytes(16), (3).to_bytes(16)])
    assert watch.open == 1
    assert [change.id for change in await watch.next(0)] == [(1).to_bytes(16)]
    harness.shell.subscriptions.announce_rows([row(2)])
    assert await watch.next(0) == [Change((2).to_bytes(16), TaskState.SUCCEEDED, 5.0, 0, 0, b"", "", row(2).commit_id)]


async def test_task_finishing_during_store_read_is_reported_once(harness: ServiceHarness) -> None:
    finished, running, unknown = ids = [number.to_bytes(16) for number in (1, 2, 3)]
    harness.store.tasks = {one.id: one for one in (row(1), row(2, TaskState.RUNNING))}
    harness.store.read_gate = asyncio.Event()
    watching = asyncio.ensure_future(harness.service.api.tasks.watch(ids))
    await harness.store.read_started.wait()
    harness.shell.subscriptions.announce_rows([row(1), row(2)])
    harness.store.read_gate.set()
    watch = await watching
    assert [change.id for change in await watch.next(0)] == [finished, running]
    assert watch.open == 0, unknown


# -- Submitting --------------------------------------------------------------------------------------------------------


def new_tasks(*numbers: int) -> list[ev.NewTask]:
    spec = TaskSpec("command")
    return [ev.NewTask(number.to_bytes(16), spec, b"") for number in numbers]


async def test_duplicate_task_ids_are_not_resubmitted_but_wait_for_replication(harness: ServiceHarness) -> None:
    harness.lead()
    harness.store.tasks = {row(1).id: row(1)}
    receipt = await harness.service.api.tasks.submit(new_tasks(5, 6))
    assert (receipt.known, receipt.durability) == (set(), "replicated")
    harness.shell.latest_id = (1).to_bytes(16)
    harness.reply = NodeCallResult([(7).to_bytes(16)], "local")
    receipt = await harness.service.api.tasks.submit(new_tasks(1, 7))
    assert (receipt.known, receipt.durability) == ({(1).to_bytes(16), (7).to_bytes(16)}, "local")
    harness.reply = NodeCallResult([], "")
    harness.scheduler.durability = "replicated"
    assert (await harness.service.api.tasks.submit(new_tasks(1))).durability == "replicated"
    sent = [[task.id[-1] for task in event.tasks] for event in harness.events if isinstance(event, ev.Submitted)]
    assert sent == [[5, 6], [7], []]


async def test_min_replicas_rejects_task_with_unreplicated_files(harness: ServiceHarness) -> None:
    harness.lead()
    harness.scheduler.settings = SchedulerSettings(min_replicas=1)
    harness.keep_files.return_value = False
    with pytest.raises(Unavailable, match="a replica of their files"):
        await harness.service.api.tasks.submit(new_tasks(1))
    assert harness.events == []


async def test_submission_fails_if_term_changes_during_duplicate_lookup(
    harness: ServiceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def existing(ids: list[bytes]) -> set[bytes]:
        harness.shell.term = Term(5, LOCAL, 1)  # This node lost leadership and regained it.
        return set()

    harness.lead()
    harness.shell.latest_id = (4).to_bytes(16)
    monkeypatch.setattr(harness.store, "existing", existing)
    with pytest.raises(NoLeader):
        await harness.service.api.tasks.submit(new_tasks(1))
    assert harness.events == []


async def test_task_ids_newer_than_all_stored_ids_skip_duplicate_lookup(harness: ServiceHarness) -> None:
    harness.lead()
    harness.shell.latest_id = (4).to_bytes(16)
    await harness.service.api.tasks.submit(new_tasks(5, 6))
    assert harness.store.lookups == []
    await harness.service.api.tasks.submit(new_tasks(6, 7))
    assert len(harness.store.lookups) == 1


async def test_large_submission_is_batched_with_queue_capacity_reserved_up_front(
    harness: ServiceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_service, "ATOMIC_TASKS_MAX", 100)
    monkeypatch.setattr(task_service, "BATCH_TASKS", 60)
    harness.lead()
    harness.shell.latest_id = (30).to_bytes(16)
    harness.store.tasks = {row(number).id: row(number) for number in range(1, 11)}
    reservations: list[tuple[int, int | None]] = []

    async def call(make_event: Any) -> NodeCallResult:
        event = make_event(1)
        reservations.append((len(event.tasks), event.remaining_demand and event.remaining_demand.tasks))
        if len(event.tasks) > 1:  # Another submission is interleaved.
            await harness.service.api.tasks.submit(new_tasks(1000 + len(reservations)))
        return NodeCallResult([], "replicated")

    harness.shell.call = call
    receipt = await harness.service.api.tasks.submit(new_tasks(*range(1, 151)))
    assert receipt == Receipt({row(number).id for number in range(1, 11)}, "replicated")
    assert reservations == [(50, 90), (1, None), (60, 30), (1, None), (30, None), (1, None)]


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (NoLeader(), "^The cluster currently has no leader"),
        (Unavailable("no copy"), "^only the first 120 tasks .* accepted: no copy"),
    ],
)
async def test_partly_failed_submission_releases_queue_capacity_and_reports_accepted_tasks(
    harness: ServiceHarness, monkeypatch: pytest.MonkeyPatch, error: Exception, text: str
) -> None:
    monkeypatch.setattr(task_service, "ATOMIC_TASKS_MAX", 100)
    monkeypatch.setattr(task_service, "BATCH_TASKS", 60)
    harness.lead()

    async def call(make_event: Any) -> NodeCallResult:
        if make_event(1).remaining_demand is None:
            raise error
        return NodeCallResult([], "local")

    harness.shell.call = call
    with pytest.raises(type(error), match=text):
        await harness.service.api.tasks.submit(new_tasks(*range(1, 151)))
    assert harness.events[-1] == ev.ListEnded(1)


async def test_full_disk_rejects_new_tasks_but_acknowledges_already_stored_ones(harness: ServiceHarness) -> None:
    harness.lead()
    harness.add_worker()
    harness.store.free = 0
    await harness.service.check_disk_once()
    harness.store.tasks = {row(1).id: row(1)}
    harness.shell.latest_id = (1).to_bytes(16)
    assert (await harness.service.api.tasks.submit(new_tasks(1))).known == {row(1).id}
    full = "the disk of /state on node-5 is nearly full: 0B free, 1MiB needed"
    with pytest.raises(DiskFull, match=full):
        await harness.service.api.tasks.submit(new_tasks(2))
    assert full in harness.service.status().reason
    assert harness.service.status().refuses == f"new tasks are refused: {full}"
    harness.store.free = 1 << 40
    await harness.service.check_disk_once()
    assert [event for event in harness.events if isinstance(event, ev.SpaceChanged)] == [
        ev.SpaceChanged(True), ev.SpaceChanged(False)
    ]  # fmt: skip
    assert harness.service.status().health == "ok"


async def test_full_disk_rejects_large_submission_even_if_first_batch_is_already_stored(
    harness: ServiceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_service, "ATOMIC_TASKS_MAX", 100)
    monkeypatch.setattr(task_service, "BATCH_TASKS", 60)
    harness.lead()
    harness.store.tasks = {row(number).id: row(number) for number in range(1, 61)}
    harness.shell.latest_id = (60).to_bytes(16)
    harness.store.free = 0
    await harness.service.check_disk_once()
    with pytest.raises(DiskFull):
        await harness.service.api.tasks.submit(new_tasks(*range(1, 151)))


@pytest.mark.parametrize(("count", "is_checked"), [(8, True), (9, False)])
async def test_leader_skips_params_validation_if_task_type_has_too_many_schemas(
    harness: ServiceHarness, count: int, is_checked: bool
) -> None:
    harness.lead()
    harness.add_worker()
    (worker,) = harness.scheduler.registry
    worker.types = {"resize"}
    worker.offer.types = ()
    worker.offer.handlers = [HandlerInfo("resize", b'{"title": "%d"}' % number) for number in range(count)]
    assert (harness.service.api.cluster.handler("resize")[1] is not None) is is_checked


# -- Worker-reported handlers ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "schema",
    [b"", b"{", b"no", b"{}, {}", b"[]", b"true", b'"text"', b'{"a": "\xff"}', b"\xff", b"{'a': 1}", b'{"a":' * 20_000],
)
async def test_invalid_schema_does_not_break_handler_list(harness: ServiceHarness, schema: bytes) -> None:
    harness.lead()
    harness.add_worker()
    (worker,) = harness.scheduler.registry
    good = HandlerInfo("resize", b'{"type": "object"}')
    worker.offer.handlers = (HandlerInfo("hostile", schema), good)
    decoded = msgspec.json.decode(msgspec.json.encode(Handlers(harness.service.api.cluster.handlers())))
    (handler,) = decoded["handlers"]
    assert (handler["type"], handler["schema"], handler["nodes"]) == ("resize", {"type": "object"}, [WORKER])
