"""A single-threaded cluster of real core nodes, with simple fakes for disk, network, clock and processes.

Everything is delivered immediately and in order, unless a test holds it back.
"""

from collections import deque
from collections.abc import Callable
from hashlib import sha256
from math import ceil
from random import Random
from uuid import UUID

from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.schedule import ScheduledRun
from taskd.core.tasks.spec import (
    ArraySpec,
    Outcome,
    Record,
    Report,
    TaskSpec,
    TaskState,
    decode_record,
    encode,
    to_milli_units,
)
from taskd.node import Node
from taskd.protocol import messages as msg
from taskd.protocol.messages import NodeRow, TaskRow
from taskd.scheduler.scheduler import Scheduler
from taskd.scheduler.signing import Signer
from taskd.util.formats.cron import next_after
from tests.sim.disk import count_array_tasks, old_ids, retained_rows, states_of, to_backlog

# Simulates a command: returns its outcome if it finishes immediately, or None if it keeps running.
Work = Callable[[fx.LaunchRequest], Outcome | None]


def info(node_id: int, *roles: msg.Role, boot: int = 1) -> msg.NodeInfo:
    return msg.NodeInfo(node_id, f"node{node_id}", roles, node_id.to_bytes(16, "big"), boot, "test")


def offer(slots: int = 2, **capacity: float) -> msg.Offer:
    quantities = {"cpus": to_milli_units(slots)} | {name: to_milli_units(amount) for name, amount in capacity.items()}
    devices = {"gpus": tuple(map(str, range(ceil(capacity["gpus"]))))} if "gpus" in capacity else {}
    return msg.Offer(slots, quantities, {}, ("command", "http"), devices=devices)


def foreign_attempt_key(task_id: bytes) -> msg.AttemptKey:
    """Return a validly signed key for an attempt from a leader whose rows no scheduler has."""
    term = msg.Term(1, 9, 9)
    return msg.AttemptKey(task_id, 1, term, 5, Signer(b"").sign_attempt(task_id, 1, term, 5))


class Host:
    """One machine: the running node, and the state that survives it."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.rows: dict[bytes, TaskRow] = {}
        self.term: msg.Term | None = None
        self.journal: list[fx.WriteJournal] = []
        self.running: dict[msg.AttemptKey, fx.LaunchRequest] = {}
        self.started_utc: dict[msg.AttemptKey, float] = {}
        self.uncollected: list[msg.AttemptEnded] = []  # Attempts that finished while no worker was running.
        self.signals: list[fx.Effect] = []
        self.exited: fx.Exit | None = None
        self.held_commits: list[fx.Commit] = []
        self.version_vector: dict[msg.Term, int] = {}
        self.last_purge: msg.CommitId | None = None
        self.has_unreplicated = False
        self.metadata: dict[msg.MetadataKey, msg.MetadataRow] = {}

    def write(self, commit: fx.Commit) -> None:
        """Apply a commit to the disk."""
        self.term = commit.term or self.term
        for row in commit.inserted:
            assert row.id not in self.rows, "inserted twice"
        self.rows.update((row.id, row) for row in commit.inserted)
        for row in commit.replicated:
            old = self.rows.get(row.id)
            if old is None or old.commit_id.rank() < row.commit_id.rank():
                self.rows[row.id] = row
        for row in commit.updated:
            assert row.id in self.rows, "updated a nonexistent row"
            old = self.rows[row.id]
            self.rows[row.id] = replace(row, spec=old.spec, job_number=old.job_number)  # Stores do not update these.
        for task_id in commit.purged:
            self.rows.pop(task_id, None)
        for purge in commit.purges:
            covered = {commit_id.term: commit_id.lsn for commit_id in purge.version_vector}
            for task_id, row in list(self.rows.items()):
                is_inside = purge.after < task_id and (not purge.until or task_id <= purge.until)
                is_covered = row.lsn <= covered.get(row.commit_id.term, 0)
                if is_inside and is_covered and task_id not in purge.present:
                    del self.rows[task_id]
        for commit_id in commit.version_vector:
            self.version_vector[commit_id.term] = max(commit_id.lsn, self.version_vector.get(commit_id.term, 0))
        self.last_purge = commit.last_purge or self.last_purge
        if commit.has_unreplicated is not None:
            self.has_unreplicated = commit.has_unreplicated
        for change in commit.metadata:
            change.apply_to(self.metadata)

    @property
    def node_rows(self) -> dict[int, NodeRow]:
        return {int(row.name): msg.decode_node(row.value) for row in self.metadata.values() if row.kind == "node"}

    def loaded(self) -> ev.Loaded:
        version_vector = [msg.CommitId(term, lsn) for term, lsn in self.version_vector.items()]
        return ev.Loaded(
            self.term,
            version_vector,
            self.last_purge,
            is_empty=not version_vector,
            has_unreplicated=self.has_unreplicated,
            metadata=list(self.metadata.values()),
        )

    def read(self, effect: fx.Effect) -> ev.Event:
        """Execute a read and return its result event."""
        rows = [self.rows[task_id] for task_id in sorted(self.rows)]
        match effect:
            case fx.ReadBacklog(call, after):
                waiting = (row for row in rows if row.id > after and row.state < TaskState.SUCCEEDED)
                return ev.BacklogRead(call, to_backlog(waiting))
            case fx.ReadMissingRows(call, version_vector, after):
                covered = {commit_id.term: commit_id.lsn for commit_id in version_vector}
                return ev.RowsRead(
                    call, [row for row in rows if row.id > after and row.lsn > covered.get(row.commit_id.term, 0)]
                )
            case fx.ReadRows(call, ids):
                return ev.RowsRead(call, [self.rows[task_id] for task_id in ids if task_id in self.rows])
            case fx.ReadIds(call, after):
                return ev.IdsRead(call, [row.id for row in rows if row.id > after])
            case fx.ReadStates(call, ids):
                return ev.StatesRead(call, states_of(self.rows, ids))
            case fx.ReadArrayTaskCounts(call, array):
                return ev.ArrayTaskCountsRead(call, *count_array_tasks(self.rows, array))
            case fx.ReadExpired(call, before_s, old_commits, after):
                return ev.IdsRead(call, old_ids(self.rows, before_s, old_commits, after))
            case fx.ReadRetained(call, notability, before):
                return ev.RetainedRead(call, retained_rows(self.rows, notability, before))
        raise AssertionError(effect)


class CoreSimulation:
    """The hosts by node ID, the clock, and all events in flight."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.utc_offset_s = 1_700_000_000.0
        self.hosts: dict[int, Host] = {}
        self.links: set[tuple[int, int]] = set()
        self.work: Work = lambda launch_request: None
        self.holds_commits = False
        self.holds_reads = False
        self.held_reads: list[tuple[int, fx.Effect]] = []
        self.is_founder = True
        self.last_reply: object = None
        self.replies: dict[int, object] = {}
        self.durability: dict[int, str] = {}
        self.changes: list[fx.Change] = []
        self.announced: list[tuple[int, fx.AnnounceNode]] = []
        self.superseded: list[tuple[int, fx.Superseded]] = []
        self.started: list[tuple[int, fx.LaunchRequest]] = []
        self.sent: list[tuple[int, int, msg.Message]] = []
        self.logs: list[fx.Log] = []
        self.forged: list[fx.ReportForgery] = []
        self.runs: list[ScheduledRun] = []
        self.run_rejection_reason = ""  # "full" rejects runs temporarily.
        self._calls = 0
        self._ids = 0
        self._pending_events: deque[tuple[int, ev.Event]] = deque()

    def post(self, node_id: int, event: ev.Event, source: int = 0) -> None:
        """Queue an event for a node. `source` is a peer, or 0 for the node's own machine."""
        self._pending_events.append((node_id, event))

    # -- Building ------------------------------------------------------------------------------------------------------

    def add(
        self, node_id: int, *roles: msg.Role, settings: SchedulerSettings | None = None, offer: msg.Offer | None = None
    ) -> Host:
        return self._boot(node_id, roles, settings or SchedulerSettings(), offer or OFFER, Host, 1)

    def _boot(
        self, node_id: int, roles: tuple[msg.Role, ...], settings: SchedulerSettings, offered: msg.Offer,
        make_host: Callable[[Node], Host], boot: int,
    ) -> Host:  # fmt: skip
        node = Node(
            info(node_id, *roles, boot=boot), Random(node_id * 1000 + boot),
            settings if "scheduler" in roles else None, offered if "worker" in roles else None,
            is_founder=self.is_founder, next_after=next_after, files_port=FILES_PORT,
        )  # fmt: skip
        host = self.hosts[node_id] = make_host(node)
        node.handle(ev.ClockRead(self.utc_offset_s), self.now)
        if "scheduler" in roles:
            node.handle(host.loaded(), self.now)
        if "worker" in roles:
            node.handle(self._journal_of(host), self.now)
            node.handle(ev.Progressed([], host.uncollected), self.now)
            host.uncollected.clear()
        for other in list(self.hosts):
            if other != node_id and self.hosts[other].exited is None:
                self.connect(node_id, other)
        self.settle()
        return host

    def _journal_of(self, host: Host) -> ev.JournalLoaded:
        term, launched, ended, proof, newest = None, {}, {}, b"", None
        for change in host.journal:
            if change.term is not None:
                term, proof = change.term, change.proof
            newest = change.newest or newest
            launched.update(dict.fromkeys(change.launched))
            for outcome in change.ended:
                launched.pop(outcome.key, None)
                ended[outcome.key] = outcome
            for key in change.acknowledged:
                ended.pop(key, None)
        held = [
            ev.RunningAttempt(key, launch_request.spec, host.started_utc[key], self.utc - host.started_utc[key])
            for key, launch_request in host.running.items()
        ]
        held += [ev.RunningAttempt(it.key, TaskSpec("command"), it.started_utc) for it in host.uncollected]
        return ev.JournalLoaded(term, list(launched), list(ended.values()), proof, newest, held)

    def cluster(self, workers: int = 1, **options: object) -> CoreSimulation:
        """Add a leading scheduler (ID 1) and some workers (IDs 11, 12, …)."""
        self.add(1, "scheduler", settings=options.get("settings"))  # type: ignore[arg-type]
        for number in range(workers):
            self.add(11 + number, "worker", offer=options.get("offer"))  # type: ignore[arg-type]
        self.run(1.0)
        assert self.scheduler.is_leader
        return self

    @property
    def scheduler(self) -> Scheduler:
        scheduler = self.hosts[1].node.scheduler
        assert scheduler is not None
        return scheduler

    # -- The network ---------------------------------------------------------------------------------------------------

    def connect(self, one: int, other: int) -> None:
        if "scheduler" not in self.hosts[one].node.info.roles + self.hosts[other].node.info.roles:
            return
        self.links |= {(one, other), (other, one)}
        self.post(one, ev.PeerUp(self.hosts[other].node.info), other)
        self.post(other, ev.PeerUp(self.hosts[one].node.info), one)

    def cut(self, one: int, other: int, is_orderly: bool = False) -> None:
        if (one, other) in self.links:
            self.links -= {(one, other), (other, one)}
            for end, peer in ((one, other), (other, one)):
                self.post(end, ev.PeerDown(peer, "cut", is_orderly), peer)
        self.settle()

    def crash(self, node_id: int) -> None:
        """Crash the machine, losing its memory and all its processes."""
        self.hosts[node_id].running.clear()
        self.kill(node_id)

    def kill(self, node_id: int) -> None:
        """SIGKILL the daemon. Its supervisor and commands keep running."""
        host = self.hosts[node_id]
        host.exited = fx.Exit(137, "killed")
        host.running = {
            key: launch_request for key, launch_request in host.running.items() if launch_request.spec.type == "command"
        }
        host.held_commits.clear()
        self._pending_events = deque((to, event) for to, event in self._pending_events if to != node_id)
        for one, other in list(self.links):
            if one == node_id:
                self.links -= {(one, other), (other, one)}
                self.post(other, ev.PeerDown(node_id, "reset"), node_id)
        self.settle()

    def restart(self, node_id: int) -> Host:
        """Restart the daemon on the same disk."""
        old = self.hosts[node_id]
        node = old.node
        settings = node.scheduler.settings if node.scheduler is not None else SchedulerSettings()
        offered = node.worker.offer if node.worker is not None else OFFER

        def make_host(new_node: Node) -> Host:
            host = Host(new_node)
            host.rows, host.term, host.journal = old.rows, old.term, old.journal
            host.version_vector, host.last_purge, host.has_unreplicated = (
                old.version_vector,
                old.last_purge,
                old.has_unreplicated,
            )
            host.metadata = old.metadata
            host.running, host.started_utc, host.uncollected = old.running, old.started_utc, old.uncollected
            return host

        return self._boot(node.info.node_id, node.info.roles, settings, offered, make_host, node.info.boot + 1)

    def wipe(self, node_id: int) -> Host:
        """Restart the daemon on an empty disk, and not as the cluster's founder."""
        node = self.hosts[node_id].node
        settings = node.scheduler.settings if node.scheduler is not None else SchedulerSettings()
        self.is_founder = False
        try:
            return self._boot(node_id, node.info.roles, settings, OFFER, Host, node.info.boot + 1)
        finally:
            self.is_founder = True

    def fresh_id(self) -> bytes:
        self._ids += 1
        return UUID(int=self._ids).bytes

    # -- Time ----------------------------------------------------------------------------------------------------------

    def run(self, seconds: float) -> None:
        """Advance time, stopping at each deadline."""
        end = self.now + seconds
        self.settle()
        while True:
            due = [
                (deadline, node_id)
                for node_id, host in self.hosts.items()
                if host.exited is None and (deadline := host.node.next_deadline(self.now)) is not None
            ]
            if not due or min(due)[0] > end:
                break
            self.now = max(self.now, min(due)[0])
            self.post(min(due)[1], ev.Ticked())
            self.settle()
        self.now = end
        self.settle()

    def leap(self, seconds: float) -> None:
        """Advance time in one step. Each due timer fires once."""
        self.now += seconds
        self.run(0.0)

    def handle_event(self, node_id: int, event: ev.Event) -> None:
        """Pass an event to a node."""
        self.hosts[node_id].node.handle(event, self.now)

    def settle(self) -> None:
        """Process events and effects until none are left."""
        for _ in range(100_000):
            if self._pending_events:
                node_id, event = self._pending_events.popleft()
                if self.hosts[node_id].exited is None:
                    self.handle_event(node_id, event)
            busy = False
            for node_id, host in list(self.hosts.items()):
                if host.exited is None:
                    for effect in host.node.take_effects(self.now):
                        busy = True
                        self.execute(node_id, host, effect)
            if not busy and not self._pending_events:
                return
        raise AssertionError("the cluster does not settle")

    def execute(self, node_id: int, host: Host, effect: fx.Effect) -> None:
        """Execute one effect of a node."""
        match effect:
            case fx.Send(to, message):
                self.sent.append((node_id, to, message))
                if (node_id, to) in self.links:
                    self.post(to, ev.Received(node_id, [message]), node_id)
            case fx.Commit():
                host.held_commits.append(effect)
                if not self.holds_commits:
                    self.commit(node_id)
            case fx.Reply(call, result, durability):
                self.replies[call] = result
                self.durability[call] = durability
            case fx.Read():
                self.held_reads.append((node_id, effect))
                if not self.holds_reads:
                    self.read()
            case fx.Announce(changes):
                self.changes += changes
            case fx.AnnounceNode():
                self.announced.append((node_id, effect))
            case fx.Superseded():
                self.superseded.append((node_id, effect))
            case fx.Start(attempts):
                for launch_request in attempts:
                    self._launch(node_id, host, launch_request)
            case fx.Terminate() | fx.Kill() | fx.AbortDelivery():
                host.signals.append(effect)
            case fx.WriteJournal():
                host.journal.append(effect)
            case fx.ReportForgery():
                self.forged.append(effect)
            case fx.StartRun(run):
                self.runs.append(run)
                self.start_run(node_id, run)
            case fx.Log():
                self.logs.append(effect)
            case fx.Exit():
                host.exited = effect

    def start_run(self, node_id: int, run: ScheduledRun) -> None:
        """Submit the task of a scheduled run with a deterministic ID, as the API does."""
        if self.run_rejection_reason:
            if self.run_rejection_reason != "full":
                self.post(node_id, ev.RunNotStarted(run, "failed", self.run_rejection_reason))
            return
        self._calls += 1
        spec = TaskSpec("command", name=run.name, owner=run.owner, submitted_s=self.utc)
        task_id = (
            int(run.at_utc * 1000).to_bytes(6, "big")
            + b"\x70"
            + sha256(f"{run.owner} {run.name}".encode()).digest()[:9]
        )
        self.post(node_id, ev.Submitted(self._calls, [ev.NewTask(task_id, spec, encode(spec))], None, run))

    def read(self) -> None:
        """Complete the oldest held read."""
        node_id, effect = self.held_reads.pop(0)
        self.post(node_id, self.hosts[node_id].read(effect))

    def commit(self, node_id: int) -> None:
        """Complete a node's oldest held commit."""
        commit = self.hosts[node_id].held_commits.pop(0)
        self.hosts[node_id].write(commit)
        self.post(node_id, ev.Committed(commit.seq))

    # -- Task execution ------------------------------------------------------------------------------------------------

    def _launch(self, node_id: int, host: Host, launch_request: fx.LaunchRequest) -> None:
        self.started.append((node_id, launch_request))
        host.running[launch_request.key] = launch_request
        host.started_utc[launch_request.key] = self.utc
        started = msg.AttemptStarted(launch_request.key, self.utc)
        outcome = self.work(launch_request)
        if outcome is None:
            self.post(node_id, ev.Progressed([started], []))
        else:
            del host.running[launch_request.key]
            ended = msg.AttemptEnded(launch_request.key, outcome, self.utc, self.utc, b"")
            self.post(node_id, ev.Progressed([], [ended]))

    def exit_task(
        self, task_id: bytes, outcome: Outcome = Outcome.OK, took_s: float = 0.0, report: Report | None = None
    ) -> None:
        """Make the process of a running task exit."""
        for node_id, host in self.hosts.items():
            for key in list(host.running):
                if key.task_id == task_id:
                    del host.running[key]
                    ended = msg.AttemptEnded(
                        key, outcome, self.utc - took_s, self.utc, encode(report) if report else b""
                    )
                    if host.exited is not None:
                        host.uncollected.append(ended)
                    self.post(node_id, ev.Progressed([], [ended]))
                    self.settle()
                    return
        raise AssertionError(f"{task_id.hex()} is not running anywhere")

    @property
    def utc(self) -> float:
        return self.now + self.utc_offset_s

    # -- Clients -------------------------------------------------------------------------------------------------------

    def submit(self, count: int = 1, type: str = "command", **options: object) -> list[bytes]:
        """Submit tasks to the leader and return their IDs."""
        spec = TaskSpec(type, argv=("true",), submitted_s=self.utc, **options)  # type: ignore[arg-type]
        encoded = encode(spec)
        ids = [self.fresh_id() for _ in range(count)]
        tasks = [ev.NewTask(task_id, spec, encoded) for task_id in ids]
        self.request(lambda call: ev.Submitted(call, tasks))
        return ids

    def submit_array(self, count: int, max_concurrent: int = 0, type: str = "command", **options: object) -> bytes:
        """Submit an array indexed from 1, and return its ID."""
        array = ArraySpec(((1, count),), max_concurrent)
        spec = TaskSpec(type, argv=("true",), submitted_s=self.utc, array=array, **options)  # type: ignore[arg-type]
        self._ids += 1 << 80  # The first bytes of an ID are its timestamp.
        task = ev.NewTask(self.fresh_id()[:6] + b"\x80" + bytes(9), spec, encode(spec))
        self._ids += 1 << 80
        self.request(lambda call: ev.Submitted(call, [task]))
        return task.id

    def request(self, make_event: Callable[[int], ev.Event], node_id: int = 1) -> object:
        """Send a client request. Return the reply, or None if it is still pending."""
        self._calls += 1
        self.post(node_id, make_event(self._calls))
        self.settle()
        return self.replies.get(self._calls)

    def cancel(self, *ids: bytes) -> object:
        return self.request(lambda call: ev.CancelRequested(call, list(ids)))

    def set_queue(self, name: str, value: bytes) -> object:
        """Change a queue's settings."""
        return self.request(lambda call: ev.MetadataChangeRequested(call, "queue", "", name, value))

    def state(self, task_id: bytes) -> TaskState:
        """Return the task's state on the leader's disk."""
        return TaskState(self.hosts[1].rows[task_id].state)

    def record(self, task_id: bytes) -> Record:
        return decode_record(self.hosts[1].rows[task_id].record)

    def outcomes(self, task_id: bytes) -> list[Outcome | None]:
        return [attempt.outcome for attempt in self.record(task_id).attempts]

    def workers_of(self, task_id: bytes) -> list[int]:
        """Return the workers that started the task, in order."""
        return [node_id for node_id, launch_request in self.started if launch_request.key.task_id == task_id]


FILES_PORT = 7712
OFFER = offer()
