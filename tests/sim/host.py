"""A simulated machine: its disk, its clock, and a daemon that wraps a real Node."""

from collections import deque
from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.node import Node
from taskd.protocol import messages as msg
from taskd.protocol.messages import CommitId, Term
from taskd.protocol.session import LeadershipStatus
from taskd.scheduler.disk.outbox import Outbox
from tests.sim.clients import Relay
from tests.sim.disk import JournalFile
from tests.sim.peers import Peers
from tests.sim.processes import Supervisor
from tests.sim.shared import LOST_RESPONSE_RATE, RETRY_S
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

UTC_S = 1_800_000_000.0  # The start of simulated time.
STALL_S = 1.25  # Longer pauses are reported to the node.
JOURNAL_SYNC_S = 0.5
CLOCK_CHECK_S = 0.5
TIMER_S = 0.001  # The maximum timer lateness.
DOUBLE_DRAIN_EVERY = 8  # For one in this many seeds, effects are drained twice per tick to check that none are left.
SEND_CRASH = "death at a send"
START_S = 90.0  # The service manager sends SIGTERM to a daemon that has found no leader by then.
TICKS_MAX = 200  # Per 0.1 s. More means that a deadline stays in the past, so a real daemon would spin.


class _ObservedNode(Node):
    """Records the attempts that its worker is told to give up. A cancel from its own scheduler bypasses the network."""

    given_up: set[msg.AttemptKey]

    def _dispatch(self, sender: int, message: msg.Message, now: float) -> None:
        if type(message) is msg.Cancel and message.is_abandoned:
            self.given_up.update(message.keys)
        super()._dispatch(sender, message, now)


class Host:
    """A simulated machine, identified by its index. Its daemon gets a new boot number on every start."""

    def __init__(
        self, sim: Simulation, index: int, node_id: int, roles: tuple[msg.Role, ...],
        settings: SchedulerSettings, offer: msg.Offer,
    ) -> None:  # fmt: skip
        random = sim.engine.random
        self.sim = sim
        self.index = index
        self.node_id = node_id
        self.roles = roles
        self.settings = settings
        self.offer = offer
        self.is_scheduler = "scheduler" in roles
        self.is_worker = "worker" in roles
        self.name = f"{'s' if self.is_scheduler else 'w'}{node_id}"
        # State that survives the process.
        self.database = sim.shared or sim.new_database()
        self.journal = JournalFile()
        self.processes = Supervisor(sim, self)
        self.lost_ids: dict[bytes, None] = {}  # Tasks that were on this machine's lost disks.
        self.stopped_for_s: float | None = 0.0  # The downtime after a graceful stop.
        self.installed_protocol = msg.PROTOCOL_VERSION  # Takes effect at the next start.
        self.is_retired = False  # It will never be started again.
        self.is_absent = False  # Powered off for months.
        self.base_s = random.uniform(0.0, 1e6)  # The offset of the monotonic clock.
        self.skew_s = 0.0
        self.suspended_s = 0.0  # Total time suspended, including the whole of a suspend in progress.
        self.suspended_until = 0.0
        self.commit_s = 0.002  # Commit latency.
        self.read_s = 0.0  # Extra read latency.
        self.is_full = False
        # State of the running daemon.
        self.boot = 0
        self.starts = 0
        self.protocol = self.installed_protocol
        self.is_up = False
        self.is_off = False  # The whole machine is powered off, not just the daemon.
        self.is_starting = False
        self.is_ready = False  # It has found a leader.
        self.should_stop_tasks = False  # It is being stopped, not just restarted.
        self.should_move_tasks = False  # It was paused with a request to move its tasks elsewhere.
        self.awake_since = 0.0  # When it last started or resumed.
        self.paused_since: float | None = None
        self.pauses = 0
        self.node: Node
        self.info: msg.NodeInfo
        self.peers: Peers
        self.relay: Relay
        self.leader: int | None = None
        self.term: msg.Term | None = None
        self.commit: fx.Commit | None = None  # In flight.
        self.written: dict[CommitId, fx.Commit] = {}  # The commits written to a shared database in the current term.
        self.follows: CommitId | None = None  # The last commit in the shared database when the current term began.
        self.commit_requested_at = 0.0  # When the in-flight commit was requested.
        # Pending faults.
        self.effects_left: int | None = None  # Until a crash in the middle of a tick.
        self.dies_at_commit = ""  # "before" or "after" the next commit.
        self.fails_commit = False
        self.fails_read = False
        self._backlog: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()
        self._is_drain_scheduled = False
        self._timer_at = self._due_at = float("inf")
        self._ticked = (-1.0, 0)
        self._effect_handlers: dict[type[fx.Effect], Callable[[Any], None]] = {
            fx.Send: self._send, fx.Disconnect: self._disconnect, fx.Commit: self._commit,
            **dict.fromkeys(fx.Read.__subclasses__(), self._read),
            fx.Reply: self._reply, fx.Announce: self._announce, fx.AnnounceNode: self._ignore,
            fx.ReportForgery: self._ignore,
            fx.AnnounceRows: self._announce_rows, fx.Superseded: self._superseded,
            fx.Start: self._start, fx.Terminate: self._terminate, fx.Kill: self._kill, fx.AbortDelivery: self._kill,
            fx.WriteJournal: self._journal,
            fx.StartRun: lambda effect: sim.schedules.start_run(self, effect.run),
            fx.SendSignal: self._ignore, fx.ConnectStream: self._ignore, fx.RecallCalls: self._ignore,
            fx.CacheArchives: lambda effect: sim.count_fault("download_ahead"),
            fx.Log: self._log, fx.Follow: self._follow, fx.Exit: self._exit,
        }  # fmt: skip

    def watch(self, kind: type[fx.Effect], callback: Callable[[Any], None]) -> None:
        """Call `callback` after each effect of this type is executed."""
        handler = self._effect_handlers[kind]

        def watched(effect: Any) -> None:
            handler(effect)
            callback(effect)

        self._effect_handlers[kind] = watched

    def crash_on_send(self, side: str, kind: type[msg.Message]) -> None:
        """Crash the daemon once, just "before" or just "after" it sends a message of this type."""
        send = self._effect_handlers[fx.Send]

        def send_and_crash(effect: fx.Send) -> None:
            if type(effect.message) is not kind:
                return send(effect)
            self._effect_handlers[fx.Send] = send
            if side == "after":
                send(effect)
                if (end := self.peers.open.get(effect.node_id)) is not None:
                    end.flush()
            self.sim.count_fault(SEND_CRASH)
            return self._crash_mid_tick()

        self._effect_handlers[fx.Send] = send_and_crash

    # -- Clocks ------------------------------------------------------------------------------------------------------

    def monotonic(self) -> float:
        return self.sim.engine.now + self.base_s

    def awake(self) -> float:
        """The monotonic clock that stops during a suspend."""
        return max(self.sim.engine.now, self.suspended_until) + self.base_s - self.suspended_s

    def utc(self) -> float:
        return self.sim.engine.now + UTC_S + self.skew_s

    @property
    def silent_since(self) -> float | None:
        """When this machine stopped sending heartbeats, or None."""
        return self.paused_since

    def set_clock(self, skew_s: float) -> None:
        """Set the clock skew. The daemon notices shortly afterward."""
        self.skew_s = skew_s
        self.sim.engine.after(CLOCK_CHECK_S * self.sim.engine.random.random(), self.deliver, self._read_clock)

    def _read_clock(self) -> None:
        self.sim.clocks.on_clock_read(self)
        self.handle_event(ev.ClockRead(self.utc() - self.monotonic()))

    # -- Lifecycle -----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the daemon from the state on disk."""
        if self.is_up or self.is_absent:
            return
        sim, random = self.sim, self.sim.engine.random
        self.is_up, self.is_off, self.is_starting = True, False, False
        self.is_ready = self.should_stop_tasks = self.should_move_tasks = False
        self.awake_since = sim.engine.now
        self.starts += 1
        self.protocol = self.installed_protocol
        self.boot = random.getrandbits(62)
        self.info = msg.NodeInfo(self.node_id, self.name, self.roles, self._store_id(), self.boot, "sim")
        self.leader = self.term = None
        self.paused_since = None
        self._backlog.clear()
        self._is_drain_scheduled = False
        self._timer_at = self._due_at = float("inf")
        self.peers, self.relay = Peers(sim, self), Relay(sim, self)
        self.node = _ObservedNode(
            self.info, Random(random.getrandbits(64)), self.settings if self.is_scheduler else None,
            self.offer if self.is_worker else None, is_founder=self._is_founder(),
        )  # fmt: skip
        self.node.given_up = sim.adoptions.given_up
        sim.log_trace(self, "starts")
        sim.checker.on_started(self)
        self._read_clock()
        self.handle_event(ev.SuspendMeasured(self.suspended_s))
        if self.node.scheduler is not None:
            self._observe_cancels(self.node.scheduler.outbox)
            self.handle_event(self.database.loaded())
            self.node.scheduler.outbox.recent_changes.ids_max = sim.recent_max
            if sim.shared is not None:
                self.deliver(sim.shared.poll, self, None)
        if self.is_worker:
            self._connect_to_supervisor()
        self.peers.start()
        sim.engine.after(START_S, self.deliver_to_boot, self.boot, self._expect_ready)

    def _observe_cancels(self, outbox: Outbox) -> None:
        """Report each Cancel to the checker when it is queued, because its reason may be gone by the time it is
        sent.
        """
        send = outbox.send

        def observed(node_id: int, message: msg.Message) -> None:
            if type(message) is msg.Cancel and message.is_abandoned:
                for key in message.keys:
                    self.sim.partitions.on_stop_decided(self, key)
            send(node_id, message)

        outbox.send = observed

    def standing(self) -> LeadershipStatus:
        """What the daemon reports to a node of another version."""
        return LeadershipStatus(self.node.is_leader_or_candidate, self.node.may_lead)

    def _store_id(self) -> bytes:
        """Return the store ID, or a per-host substitute if the database is shared."""
        return self.database.store_id if self.sim.shared is None else self.index.to_bytes(16)

    def _connect_to_supervisor(self) -> None:
        """Load the attempts held by the supervisor. This precedes any peer, so that registration lists everything
        running.
        """
        loaded = self.journal.loaded()
        self.processes.connect(self)
        self.processes.acknowledge(ended.key for ended in loaded.unacknowledged)
        self.handle_event(replace(loaded, held=self.processes.held()))
        self.handle_event(ev.Progressed([], self.processes.uncollected()))

    def _expect_ready(self) -> None:
        if not self.is_ready:
            self.stop(1.0, None)

    def _is_founder(self) -> bool:
        """Whether this daemon just created the cluster key, in which case no other node can have tasks."""
        return self.index == 0 and self.starts == 1

    def stop(self, grace_s: float, stopped_for_s: float | None) -> None:
        """Send SIGTERM, like `systemctl stop`, and start again `stopped_for_s` after the exit.

        Before the daemon is ready, SIGTERM means that startup failed, and tasks keep running.
        """
        self.stopped_for_s = stopped_for_s
        self.should_stop_tasks = self.is_ready
        self.sim.log_trace(self, "is stopped")
        self.handle_event(ev.StopRequested(grace_s, self._keeps_tasks_at_term(), self._call_wait_s))

    @property
    def _call_wait_s(self) -> float:
        """How long a stop waits for calls. Half of the seeds interrupt them after the grace period."""
        return 3.0 if self.sim.seed % 2 else 0.0

    def _keeps_tasks_at_term(self) -> bool:
        return not self.is_ready

    def restart(self, grace_s: float) -> None:
        """Send SIGUSR2, like `systemctl restart`. Tasks keep running."""
        if not self.should_stop_tasks:
            self.stopped_for_s = None
        self.sim.log_trace(self, "is restarted")
        self.handle_event(ev.StopRequested(grace_s, keeps_tasks=True, call_wait_s=self._call_wait_s))

    def kill(self) -> None:
        """Send SIGKILL: in-memory state is lost, and the OS closes the connections."""
        if self.is_up:
            self.sim.log_trace(self, "is killed")
            self._shut_down(is_silent=False)
            self.peers.die(is_silent=False)

    def lose_power(self) -> None:
        """Cut the power, losing all unsynced writes."""
        if self.is_up:
            self.sim.log_trace(self, "loses power")
            self.sim.checker.on_power_lost(self)
            self._shut_down(is_silent=True)
            self.processes.die()
            self.peers.die(is_silent=True)
            self.is_off = True
            self.journal.truncate(self.sim.engine.random.randint(self.journal.synced, len(self.journal.changes)))
            self.sim.checker.on_journal_cut(self)

    def _shut_down(self, *, is_silent: bool) -> None:
        self.is_up = False
        self.paused_since = None
        self.effects_left, self.dies_at_commit = None, ""
        self._backlog.clear()
        commit, self.commit = self.commit, None
        if commit is not None and self.sim.engine.random.random() < 0.5:
            self._write(commit)  # The commit became durable, but the daemon was never notified.
        self.processes.lose_worker()
        self.relay.die()
        self.sim.checker.on_daemon_gone(self)

    def _exit(self, effect: fx.Exit) -> None:
        self.sim.log_trace(self, f"exits with {effect.status}: {effect.reason}")
        for end in list(self.peers.ends):
            end.flush()
        self._shut_down(is_silent=False)
        self.peers.stop(sends_goodbye=self._may_say_goodbye())
        self.sim.checker.on_exit(self, effect.status)
        self.sim.on_exit(self, effect.status)

    def _may_say_goodbye(self) -> bool:
        """Whether nothing is running here, since the leader does not wait for a worker's tasks after a goodbye."""
        return not self.processes.running

    def pause(self, duration_s: float) -> None:
        """Send SIGSTOP, and SIGCONT after `duration_s`. Task processes and the store keep running."""
        if not self.is_up or self.paused_since is not None:
            return
        self.sim.log_trace(self, f"is paused for {duration_s:.2f} s")
        self.paused_since = self.sim.engine.now
        self.pauses += 1
        for end in self.peers.ends:
            end.other.expect_silence(self._is_paused, self.boot, self.pauses)
        self.sim.engine.after(duration_s, self.resume, self.boot, self.pauses)

    def suspend(self, duration_s: float) -> None:
        """Suspend the machine. Unlike a pause, this also stops its commands."""
        if self.is_up and self.paused_since is None:
            self.sim.count_fault("suspend")
            self.suspended_s += duration_s
            self.suspended_until = self.sim.engine.now + duration_s
            self.pause(duration_s)

    def _is_paused(self, boot: int, pauses: int) -> bool:
        return self.boot == boot and self.paused_since is not None and self.pauses == pauses

    def resume(self, boot: int, pauses: int) -> None:
        """Resume after a pause and process everything that arrived meanwhile."""
        if not self._is_paused(boot, pauses):
            return
        assert self.paused_since is not None
        duration_s = self.sim.engine.now - self.paused_since
        self.paused_since = None
        self.awake_since = self.sim.engine.now
        self.sim.log_trace(self, "resumes")
        if duration_s > STALL_S:
            if not self._is_drain_scheduled:  # Otherwise it may already be the leader without having announced it.
                self.sim.checker.on_stalled(self)
            self.handle_event(ev.SuspendMeasured(self.suspended_s))
            self.handle_event(ev.Stalled(duration_s))
        while self._backlog and self.is_up and self.paused_since is None:
            action, arguments = self._backlog.popleft()
            action(*arguments)

    # -- Input ---------------------------------------------------------------------------------------------------------

    def deliver(self, action: Callable[..., None], *arguments: Any) -> None:
        """Run an action in the daemon: immediately if it is running, on resume if it is paused, and never if it is
        down.
        """
        if self.paused_since is not None:
            self._backlog.append((action, arguments))
        elif self.is_up:
            action(*arguments)

    def deliver_to_boot(self, boot: int, action: Callable[..., None], *arguments: Any) -> None:
        """Like `deliver`, but drop the action if the daemon has restarted since `boot`."""
        if self.boot == boot:
            self.deliver(action, *arguments)

    def handle_event(self, event: ev.Event) -> None:
        """Pass an event to the node. Its effects run shortly afterward, batched with those of other events."""
        if not self.is_up:
            return
        sim = self.sim
        if sim.is_traced:
            sim.log_trace(self, "hears", event)
        self.node.handle(event, self.monotonic())
        if not self._is_drain_scheduled:
            self._is_drain_scheduled = True
            sim.engine.after(
                sim.tick_s * sim.engine.random.random(), self.deliver_to_boot, self.boot, self._drain_effects
            )

    # -- Output --------------------------------------------------------------------------------------------------------

    def _drain_effects(self) -> None:
        self._is_drain_scheduled = False
        handlers, sim = self._effect_handlers, self.sim
        effects = self.node.take_effects(self.monotonic())
        if sim.seed % DOUBLE_DRAIN_EVERY == 0:
            remaining = self.node.take_effects(self.monotonic())
            assert not remaining, f"effects remain after a drain: {remaining}"
        for effect in effects:
            if type(effect) is fx.Commit and sim.shared is None:
                # Record the decision even if it is never written, because peers may receive it first.
                sim.checker.on_commit_requested(self, effect)
        for effect in effects:
            if self.effects_left is not None:
                self.effects_left -= 1
                if self.effects_left < 0:
                    self._crash_mid_tick()
                    return
            if sim.is_traced:
                sim.log_trace(self, "does", effect)
            handlers[type(effect)](effect)
            if not self.is_up:
                return
        for end in self.peers.open.values():
            end.flush()
        self._set_timer()

    def _crash_mid_tick(self) -> None:
        """Crash after flushing a random subset of the connections."""
        random = self.sim.engine.random
        for end in self.peers.open.values():
            if random.random() < 0.5:
                end.flush()
        self.kill()
        self.sim.restart_later(self)

    def _set_timer(self) -> None:
        """Schedule a tick at the node's next deadline. An earlier timer is not moved: it re-arms itself when it
        fires.
        """
        due = self.node.next_deadline(self.monotonic())
        engine = self.sim.engine
        self._due_at = float("inf")
        if due is not None:
            self._due_at = max(due - self.base_s, engine.now) + TIMER_S * engine.random.random()
            self._sleep_until(self._due_at)

    def _sleep_until(self, time: float) -> None:
        if time < self._timer_at:
            self._timer_at = time
            self.sim.engine.at(time, self.deliver_to_boot, self.boot, self._on_timer, time)

    def _on_timer(self, at: float) -> None:
        if at != self._timer_at:
            return
        self._timer_at = float("inf")
        if self._due_at <= self.sim.engine.now:
            self._due_at = float("inf")
            self._count_tick()
            self.handle_event(ev.Ticked())
        elif self._due_at < float("inf"):
            self._sleep_until(self._due_at)

    def _count_tick(self) -> None:
        rounded_now = round(self.sim.engine.now, 1)
        count = self._ticked[1] + 1 if self._ticked[0] == rounded_now else 1
        self._ticked = (rounded_now, count)
        if count > TICKS_MAX:
            raise Violation("11", f"{self.name} ticks {count} times in 0.1 s: a deadline stays in the past")

    def _ignore(self, effect: fx.Effect) -> None:
        """Ignore an effect that is irrelevant to the simulation."""

    def _send(self, effect: fx.Send) -> None:
        end = self.peers.open.get(effect.node_id)
        self.sim.checker.on_sent(self, effect.node_id, effect.message, end is not None)
        if end is not None:
            self.sim.payloads.check_message(self, effect.message)
            end.send(self.sim.payloads.forge(effect.message))

    def send_call(self, node_id: int, message: msg.Message) -> bool:
        """Send a relayed call, flushed on the next loop iteration. Return False if the peer is not connected."""
        end = self.peers.open.get(node_id)
        if end is None:
            return False
        if end.send(message) and not self._is_drain_scheduled:
            self.sim.engine.after(0.0, self.deliver_to_boot, self.boot, end.flush)
        return True

    def _disconnect(self, effect: fx.Disconnect) -> None:
        end = self.peers.open.get(effect.node_id)
        if end is not None:
            end.flush()
            end.close(effect.reason)

    # -- The disk ----------------------------------------------------------------------------------------------------

    def _commit(self, effect: fx.Commit) -> None:
        if self.commit is not None:
            raise Violation("11", f"{self.name} has two commits in flight")
        self.commit, self.commit_requested_at = effect, self.sim.engine.now
        random = self.sim.engine.random
        delay_s = self.commit_s * random.uniform(0.5, 2.0)
        # The store is a separate process, so it keeps running while the daemon is paused.
        self.sim.engine.after(delay_s, self._end_commit, self.boot, effect)

    def _end_commit(self, boot: int, commit: fx.Commit) -> None:
        if boot != self.boot or self.commit is not commit or not self.is_up:
            return
        if self.dies_at_commit:
            if self.dies_at_commit == "after":
                self._write(commit)
            self.commit = None
            self.kill()
            self.sim.restart_later(self)
            return
        if self._retry_if_database_down(self._end_commit, boot, commit):
            return
        self.commit = None
        if self.is_full or self.fails_commit:
            if self.fails_commit and self.sim.engine.random.random() < 0.5:
                self._write(commit)  # A failed commit may have been written anyway.
            self.fails_commit = False
            self.sim.log_trace(self, "cannot commit")
            self.sim.checker.on_commit_failed(self)
            self.deliver_to_boot(boot, self.handle_event, ev.CommitFailed(commit.seq, "no space left on device"))
            return
        leader_term = self._write(commit)
        if leader_term is None and self.sim.shared is not None and self.sim.engine.random.random() < LOST_RESPONSE_RATE:
            leader_term = self._write(commit)  # Sent again.
        event = ev.Committed(commit.seq) if leader_term is None else ev.Fenced(commit, leader_term)
        self.deliver_to_boot(boot, self.handle_event, event)

    def _retry_if_database_down(self, retry: Callable[..., None], *arguments: Any) -> bool:
        """If the shared database is down, schedule `retry` and return True."""
        is_down = self.sim.shared is not None and self.sim.shared.is_away
        if is_down:
            self.sim.engine.after(RETRY_S, retry, *arguments)
        return is_down

    def _write(self, commit: fx.Commit) -> Term | None:
        """Write a commit. If another leader has fenced the shared database, return its term instead."""
        if (shared := self.sim.shared) is not None:
            if commit.commit_id is None or shared.has(commit.commit_id):
                self.sim.checker.on_nothing_written(self, self.commit_requested_at)
                return None
            if commit.commit_id.lsn == 1:
                self.written = {}
                self.follows = shared.last_commit()
            shared.resend(self)
            if leader_term := shared.fence(commit.commit_id):
                return leader_term
            self.written[commit.commit_id] = commit
            for lost in shared.lost if commit.commit_id.lsn == 1 else ():
                self.sim.checker.excuse(lost, [shared])
            shared.lost.clear()
            self.sim.checker.on_commit_requested(self, commit, self.commit_requested_at)
        before = self.sim.checker.before_write(self, commit)
        self.database.write(commit)
        self.sim.checker.after_write(self, commit, before)
        return None

    def _read(self, effect: Any) -> None:
        """Schedule a read, which sees the durable state at some point between request and response."""
        random = self.sim.engine.random
        self.sim.engine.after(0.002 * random.random(), self._read_now, self.boot, effect, self.read_s)

    def _read_now(self, boot: int, effect: Any, extra_delay_s: float) -> None:
        if (
            boot != self.boot
            or not self.is_up
            or self._retry_if_database_down(self._read_now, boot, effect, extra_delay_s)
        ):
            return
        leader_term = None
        if (shared := self.sim.shared) is not None:
            shared.resend(self)
            leader_term = shared.term
        result: ev.Event = self.database.read(effect)
        if self.fails_read:
            self.fails_read = False
            result = ev.ReadFailed(effect.call, "database disk image is malformed")
        delay_s = extra_delay_s + 0.002 * self.sim.engine.random.random()
        self.sim.engine.after(delay_s, self.deliver_to_boot, boot, self._on_read_done, result, leader_term)

    def _on_read_done(self, result: ev.Event, leader_term: Term | None) -> None:
        """Deliver a read result. Report a leader change first, so that a deposed leader does not act on its successor's
        writes.
        """
        assert self.node.scheduler is not None
        if leader_term is not None and leader_term != self.node.scheduler.outbox.term:
            self.handle_event(ev.LeaderSeen(leader_term))
        self.handle_event(result)

    # -- Other effects -------------------------------------------------------------------------------------------------

    def _reply(self, effect: fx.Reply) -> None:
        self.relay.on_reply(effect)

    def _announce(self, effect: fx.Announce) -> None:
        self.sim.checker.on_announced(self, effect.changes)
        self.sim.results.query(self, [change.id for change in effect.changes])

    def _announce_rows(self, effect: fx.AnnounceRows) -> None:
        self.sim.checker.on_rows_announced(self, effect.rows)
        self.sim.results.query(self, [row.id for row in effect.rows])

    def _superseded(self, effect: fx.Superseded) -> None:
        self.sim.checker.on_superseded(self, effect)

    def _start(self, effect: fx.Start) -> None:
        for launch in effect.attempts:
            self.processes.start(launch)

    def _terminate(self, effect: fx.Terminate) -> None:
        self.processes.terminate(effect.key)

    def _kill(self, effect: fx.Kill | fx.AbortDelivery) -> None:
        self.processes.kill(effect.key)

    def _journal(self, effect: fx.WriteJournal) -> None:
        self.sim.checker.on_journal(self, effect)
        self.journal.changes.append(effect)
        self.processes.acknowledge(ended.key for ended in effect.ended)
        if effect.ended and self.journal.unsynced_since is None:
            self.journal.unsynced_since = self.sim.engine.now
            delay_s = JOURNAL_SYNC_S * (1 + self.sim.engine.random.random())
            self.sim.engine.after(delay_s, self.deliver_to_boot, self.boot, self._sync_journal)

    def _sync_journal(self) -> None:
        self.journal.unsynced_since = None
        if self.node.worker is not None and self.node.worker.unacknowledged_count:
            self.journal.synced = len(self.journal.changes)

    def _log(self, effect: fx.Log) -> None:
        if self.sim.on_log is not None:
            self.sim.on_log(self, effect)

    def _follow(self, effect: fx.Follow) -> None:
        self.leader, self.term = effect.leader, effect.term
        self.is_ready |= self.leader is not None
        self.sim.checker.on_follow(self, effect)
        self.relay.on_follow()
