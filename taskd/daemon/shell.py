"""The I/O shell around the pure node: feeds it events and executes its effects once per event loop iteration.

Everything in one iteration is batched into one commit, one write per peer, and one wake-up. A bug in the node or in an
effect exits the process before anything else is sent. The next process recovers from disk.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from operator import attrgetter
from typing import Any

from msgspec import Struct

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.daemon.ids import NO_ID
from taskd.daemon.logs import log, log_bug
from taskd.daemon.status.clock_jumps import ClockJumpDetector
from taskd.daemon.store_reader import StoreReader
from taskd.daemon.subscriptions import Subscriptions
from taskd.errors import DatabaseFull, Overloaded, Stopping, StoreError, TaskdError, Unavailable
from taskd.node import Node
from taskd.protocol.messages import AttemptEnded, TaskRow, Term
from taskd.scheduler.stats import Histogram
from taskd.store.base import Deposed, Store, StoreUnavailable
from taskd.transport.connection import monotonic as monotonic  # noqa: PLC0414  # The clock of the whole daemon.
from taskd.transport.mesh import Mesh
from taskd.util.formats.limits import STOP_CALL_WAIT_S
from taskd.util.formats.problem import Problem
from taskd.util.system import failpoints, periodic
from taskd.util.system.time_scale import scaled
from taskd.worker.journal.journal import Journal
from taskd.worker.runner.runner import Runner

CLOCK_CHECK_S = 0.5
# If UTC shifts by more than this against the monotonic clock, the clock was stepped. The node's time can be off by this
# much, so it must be less than a result takes to reach a client. Otherwise an attempt could appear to finish in the
# future.
CLOCK_STEP_S = 0.001
CLOCK_READINGS = 3
STALL_S = 1.25  # The default for `stall_s` of Shell.
COMMIT_RETRY_S = 0.5
LATE_COMMIT_S = 2.0  # A shared database that takes longer to commit counts as unavailable.
# If no leader has acknowledged outcomes for this long, the journal is synced, so that they survive a machine crash.
JOURNAL_SYNC_S = 0.5

EffectHandlers = Mapping[type[fx.Effect], Callable[[Any], None]]

_get_id: Callable[[TaskRow], bytes] = attrgetter("id")


class NodeCallResult(Struct, frozen=True):
    """The result of a call, and the durability of its change: "local", "replicated", or "" if nothing changed."""

    value: Any
    durability: str


class Shell:
    """Connects a Node to the outside world. Owns the clock, the commit in progress, and the pending calls.

    Events are accepted from the start, but effects are executed only after `connect`.
    """

    def __init__(
        self,
        node: Node,
        subscriptions: Subscriptions,
        mesh: Mesh,
        *,
        store: Store | None = None,
        journal: Journal | None = None,
        runner: Runner | None = None,
        stall_s: float = STALL_S,
    ) -> None:
        """A scheduler needs `store`. A worker needs `journal` and `runner`.

        Args:
            stall_s: After a longer pause of this process, the node checks its peers before making decisions. This is
                half the timeout after which peers give up on a silent node.
        """
        self.node = node
        self.subscriptions = subscriptions
        self.mesh = mesh
        self.store = store
        self.journal = journal
        self.runner = runner
        self.leader: int | None = None
        self.term: Term | None = None
        self.leaderless_since = monotonic()  # only valid while there is no leader
        self.is_stopping = False
        self.latest_id = NO_ID  # the greatest ID in the store
        self._stall_s = stall_s
        self.loop_lag = Histogram()
        self.commit_seconds = Histogram()
        self.exited: asyncio.Future[tuple[int, str]] = asyncio.get_running_loop().create_future()
        self._loop = asyncio.get_running_loop()
        self._alive_at = float("inf")  # when the event loop was last seen running; infinite until `run` starts
        self._is_broken = False
        self._is_flush_scheduled = True  # `connect` schedules the first flush.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = float("inf")
        self._commits: asyncio.Queue[fx.Commit] = asyncio.Queue(1)
        self._store_reader = StoreReader(store, self._on_read, node) if store is not None else None
        self._calls: dict[int, asyncio.Future[NodeCallResult]] = {}
        self._last_call_id = 0
        self._commit_started_at: float | None = None  # when the commit in progress started
        self._late_commit_ended_at: float | None = None
        self.is_waiting_for_space = False  # The commit in progress is waiting for disk space.
        self.is_store_removed = False  # The database files are gone, so commits are not durable.
        self._is_journal_failing = False
        self._unjournaled_attempts: list[AttemptEnded] = []
        self._unsynced_since: float | None = None
        self._clock_checked_at = 0.0  # in loop time
        self._utc_offset_s = 0.0
        self._handlers = self._builtin_handlers()
        self._read_clock()
        self.post_event(_measure_suspend())
        self._clock_jumps = ClockJumpDetector(self._utc_offset_s)

    def connect(self, handlers: EffectHandlers) -> None:
        """Add the effect handlers of the components built on this shell, and start executing effects.

        Raises:
            AssertionError: An effect that this node can request has no handler, or has two.
        """
        if duplicates := handlers.keys() & self._handlers.keys():
            raise AssertionError(f"effects with two handlers: {_format_effect_names(duplicates)}")
        self._handlers.update(handlers)
        if missing := _possible_effects(self.node) - self._handlers.keys():
            raise AssertionError(f"effects without a handler: {_format_effect_names(missing)}")
        self._loop.call_soon(self._flush_effects)

    def _builtin_handlers(self) -> dict[type[fx.Effect], Callable[[Any], None]]:
        """Return the handlers for the effects that the shell executes itself. `connect` adds the others."""
        subscriptions = self.subscriptions
        handlers: dict[type[fx.Effect], Callable[[Any], None]] = {
            fx.Send: self._send_with_failpoints if os.environ.get(failpoints.VARIABLE) else self._send,
            fx.Disconnect: lambda effect: self.mesh.disconnect(effect.node_id, effect.reason),
            fx.Reply: self._reply,
            fx.Announce: lambda effect: subscriptions.announce(effect.changes),
            fx.AnnounceRows: lambda effect: subscriptions.announce_rows(effect.rows),
            fx.AnnounceNode: lambda effect: subscriptions.announce_node(effect, self.utc()),
            fx.Superseded: lambda effect: subscriptions.announce_superseded(effect, self.utc()),
            fx.Log: lambda effect: log(effect.level, effect.event, **effect.fields),
            fx.Follow: self._set_leader,
            fx.Exit: lambda effect: self._exit(effect.status, effect.reason),
        }
        if self._store_reader is not None:
            handlers[fx.Commit] = self._commit
            handlers.update(dict.fromkeys(fx.Read.__subclasses__(), self._store_reader.enqueue))
        runner = self.runner
        if runner is not None and self.journal is not None:
            handlers[fx.Start] = lambda effect: runner.start(effect.attempts)
            handlers[fx.Terminate] = lambda effect: runner.terminate(effect.key, effect.grace_s)
            handlers[fx.Kill] = lambda effect: runner.kill(effect.key)
            handlers[fx.AbortDelivery] = runner.end_delivery
            handlers[fx.SendSignal] = runner.send_signal
            handlers[fx.ConnectStream] = runner.connect_stream
            handlers[fx.RecallCalls] = runner.recall_calls
            handlers[fx.CacheArchives] = runner.cache_archives
            handlers[fx.WriteJournal] = partial(self._write_journal, self.journal, runner)
        return handlers

    # -- Events --------------------------------------------------------------------------------------------------------

    def post_event(self, event: ev.Event) -> None:
        """Pass an event to the node. Its effects are executed before the loop waits again.

        If this process was paused for longer than `stall_s`, the node gets the event Stalled first.
        """
        if self._is_broken:
            return
        now = monotonic()
        paused_s = now - self._alive_at
        if paused_s >= 0:  # Before `run`, `_alive_at` is infinite, and pauses are not measured.
            self._alive_at = now
        try:
            if paused_s > self._stall_s:
                self.node.handle(_measure_suspend(), now)
                self.node.handle(ev.Stalled(paused_s), now)
            self.node.handle(event, now)
        except Exception as error:
            self._exit_after_bug(error)
            return
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush_effects)

    def store_lost(self, reason: str) -> None:
        """Exit the daemon because the store can no longer write."""
        self._exit(1, reason)

    def stop(self, grace_s: float, *, keeps_tasks: bool) -> None:
        """Stop gracefully, then set `exited`. `keeps_tasks` means that the daemon is about to restart."""
        self.is_stopping = True
        self.post_event(ev.StopRequested(grace_s, keeps_tasks, STOP_CALL_WAIT_S))

    async def call(self, make_event: Callable[[int], ev.Event]) -> NodeCallResult:
        """Post the event that `make_event` builds from a call ID, and wait for the node's Reply.

        Raises the TaskdError in the reply, Stopping, or Unavailable while the leader's database is removed.
        """
        if self.exited.done():
            raise Stopping()
        self._last_call_id += 1
        call_id = self._last_call_id
        event = make_event(call_id)
        # That call only waits.
        if self.is_store_removed and self.is_leader and type(event) is not ev.ReplicationAwaited:
            raise Unavailable("nothing can be changed: the leader's database was removed", advice="taskd status")
        future: asyncio.Future[NodeCallResult] = self._loop.create_future()
        self._calls[call_id] = future
        try:
            self.post_event(event)
            return await future
        finally:
            self._calls.pop(call_id, None)

    @property
    def is_leader(self) -> bool:
        return self.node.scheduler is not None and self.leader == self.node.info.node_id

    def problems(self) -> list[Problem]:
        """Return a problem if this machine's clock has jumped."""
        return self._clock_jumps.problems(self._utc_offset_s, monotonic())

    def utc(self) -> float:
        """Return the current UTC time according to the node's clock."""
        return monotonic() + self._utc_offset_s

    def _on_read(self, event: ev.Event) -> None:
        """Pass the result of a database read to the node."""
        if type(event) is ev.Reloaded:  # Other schedulers have written to the shared database.
            self.latest_id = max(self.latest_id, event.loaded.newest_id)
        self.post_event(event)

    @property
    def is_commit_late(self) -> bool:
        """Whether the commit in progress is slow. No tasks are dispatched in the meantime."""
        return self._commit_started_at is not None and monotonic() - self._commit_started_at > LATE_COMMIT_S

    @property
    def was_commit_late(self) -> bool:
        """Whether a commit is or was recently late. Workers may not have started its tasks yet."""
        ended_at = self._late_commit_ended_at
        return self.is_commit_late or (ended_at is not None and monotonic() - ended_at < LATE_COMMIT_S)

    @property
    def is_store_unreachable(self) -> bool:
        """Whether a shared database is not responding."""
        return self.store is not None and self.store.is_shared and self.is_commit_late

    # -- Effects -------------------------------------------------------------------------------------------------------

    def _flush_effects(self) -> None:
        """Execute the node's pending effects, and set the timer for its next deadline."""
        self._is_flush_scheduled = False
        if self._is_broken:
            return
        now = monotonic()
        handlers = self._handlers
        try:
            for effect in self.node.take_effects(now):
                handlers[type(effect)](effect)
            self._set_timer(now)
        except Exception as error:
            self._exit_after_bug(error)

    def _exit_after_bug(self, error: Exception) -> None:
        self._is_broken = True
        log_bug("this process is exiting because of a bug: please report it", error)
        self._exit(1, f"a bug: {error!r}")

    def _set_timer(self, now: float) -> None:
        """Arm the event loop timer for the node state machine's next deadline, or cancel it if there is none."""
        due_at = self.node.next_deadline(now)
        if due_at is None:
            due_at = float("inf")
        if due_at == self._timer_at:
            return
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._timer_at = due_at
        if due_at != float("inf"):
            self._timer = self._loop.call_later(max(0.0, due_at - now), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = float("inf")
        self.post_event(ev.Ticked())

    def _send(self, effect: fx.Send) -> None:
        self.mesh.send(effect.node_id, effect.message)

    def _send_with_failpoints(self, effect: fx.Send) -> None:
        """Send a message, with failpoints just before and after it leaves, where tests can crash the process."""
        name = type(effect.message).__name__
        failpoints.hit(f"send.before.{name}")
        self._send(effect)
        # The mesh writes at the end of this loop iteration, and uvloop at the end of the next.
        after = partial(failpoints.hit, f"send.after.{name}")
        self._loop.call_soon(lambda: self._loop.call_soon(lambda: self._loop.call_soon(after)))

    def _commit(self, effect: fx.Commit) -> None:
        """Queue a commit for `_write_commits`, and update `latest_id` with the rows that it adds."""
        for rows in (effect.inserted, effect.replicated):
            if rows:
                self.latest_id = max(self.latest_id, *map(_get_id, rows))
        self._commits.put_nowait(effect)

    def _reply(self, effect: fx.Reply) -> None:
        """Deliver the node's reply, a value or an error, to the coroutine that is waiting in `call`."""
        future = self._calls.get(effect.call)
        if future is None or future.done():
            return  # The client is gone.
        if isinstance(effect.value, TaskdError):
            future.set_exception(effect.value)
        else:
            future.set_result(NodeCallResult(effect.value, effect.durability))

    def _write_journal(self, journal: Journal, runner: Runner, effect: fx.WriteJournal) -> None:
        """Append to the worker's journal, then let the runner release the attempts whose outcomes were written.

        A failure is only logged, and those attempts are released after the next successful write.
        """
        failpoints.hit("journal.before")
        self._unjournaled_attempts += effect.ended
        try:
            journal.append(effect)
        except (OSError, StoreError) as error:
            # Outcomes are in memory and on their way to the leader. Only a crash right now would cause a duplicate run.
            if not self._is_journal_failing:
                log("error", "the journal cannot be written", reason=str(error))
            self._is_journal_failing = True
        else:
            if self._is_journal_failing:
                log("info", "the journal can be written again")
            self._is_journal_failing = False
            if self._unjournaled_attempts:
                runner.on_journaled(self._unjournaled_attempts)
                self._unjournaled_attempts = []
        failpoints.hit("journal.after")
        if effect.ended and self._unsynced_since is None:
            self._unsynced_since = monotonic()

    def _set_leader(self, effect: fx.Follow) -> None:
        """Record the new leader, or that there is none, and wake the requests that are waiting for a leader change."""
        has_stopped_leading = self.leader == self.node.info.node_id != effect.leader
        if effect.leader is None and self.leader is not None:
            self.leaderless_since = monotonic()
        self.leader = effect.leader
        self.term = effect.term
        self.subscriptions.leader_changed()
        if has_stopped_leading:
            self.subscriptions.end_streams()  # The next leader sends the events from now on.

    def _exit(self, status: int, reason: str) -> None:
        if not self.exited.done():
            self.exited.set_result((status, reason))

    # -- Background work -----------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Write commits, run reads, watch the clock, and sync the journal, until cancelled."""
        self._alive_at = monotonic()
        self._clock_checked_at = self._loop.time()
        async with asyncio.TaskGroup() as group:
            if self.store is not None:
                assert self._store_reader is not None
                group.create_task(self._write_commits(self.store))
                group.create_task(self._store_reader.run())
            if self.journal is not None:
                group.create_task(periodic.every(CLOCK_CHECK_S, self.sync_journal_once, self.journal))
            group.create_task(periodic.every(CLOCK_CHECK_S, self.check_clock_once))

    async def _write_commits(self, store: Store) -> None:
        """Write the node's commits one at a time, and post the outcome of each as an event. Runs until cancelled."""
        while True:
            commit = await self._commits.get()
            started_at = time.perf_counter()
            self._commit_started_at = monotonic()
            failpoints.hit("commit.before")
            try:
                await self._write(store, commit)
            except Deposed as error:
                self.post_event(ev.Fenced(commit, error.term))
            except (StoreError, Overloaded) as error:
                self.post_event(ev.CommitFailed(commit.seq, error.message))
            else:
                failpoints.hit("commit.after")
                self.commit_seconds.observe(time.perf_counter() - started_at)
                self.post_event(ev.Committed(commit.seq))
            if self.is_commit_late:
                self._late_commit_ended_at = monotonic()
            self._commit_started_at = None

    async def _write(self, store: Store, commit: fx.Commit) -> None:
        """Commit as soon as the disk has enough space and the database responds. Raises StoreError, Overloaded."""
        is_unreachable = False
        while True:
            await self._wait_while_store_is_removed()
            try:
                await store.commit(commit)
                break
            except DatabaseFull as error:
                if not self.is_waiting_for_space:
                    log("error", "the disk is full; writing continues when there is free space", reason=error.message)
                self.is_waiting_for_space = True
                self._commit_started_at = monotonic()  # The database responded.
            except StoreUnavailable as error:
                if not is_unreachable:
                    log("error", "the database is unreachable; running tasks continue", reason=error.message)
                is_unreachable = True
            await asyncio.sleep(scaled(COMMIT_RETRY_S))
        if self.is_waiting_for_space:
            log("info", "the disk has free space again")
        if is_unreachable:
            log("info", "the database is back")
        self.is_waiting_for_space = False

    async def _wait_while_store_is_removed(self) -> None:
        """Delay a commit while the database files are removed, because it would vanish with this process.

        Its effects are delayed too: no task starts, and workers keep their results. The wait ends if another scheduler
        connects, because it needs our commits to replicate the tasks. Raises StoreError if the daemon stops.
        """
        is_logged = False
        while self.is_store_removed and not any("scheduler" in peer.node.roles for peer in self.mesh.peers()):
            if self.is_stopping:
                raise StoreError("the database was removed")
            if not is_logged:
                log("error", "commits wait until the database is back; running tasks continue")
            is_logged = True
            await asyncio.sleep(scaled(COMMIT_RETRY_S))

    async def check_clock_once(self) -> None:
        """Measure how late this pass is as the event loop's lag, and detect process pauses and clock changes."""
        self.loop_lag.observe(max(0.0, self._loop.time() - self._clock_checked_at - CLOCK_CHECK_S))
        if monotonic() - self._alive_at > self._stall_s:
            self.post_event(ev.Ticked())  # This makes the node notice the pause.
        self._alive_at = monotonic()
        self._read_clock()
        self._clock_checked_at = self._loop.time()

    def _read_clock(self) -> None:
        """Measure the offset between UTC and the monotonic clock, and notify the node if it has changed."""
        # A pause between the two clock reads makes the difference too small, so the largest reading is the best.
        offset_s = max(time.time() - monotonic() for _ in range(CLOCK_READINGS))
        if abs(offset_s - self._utc_offset_s) > CLOCK_STEP_S:
            self._utc_offset_s = offset_s
            self.post_event(ev.ClockRead(offset_s))

    async def sync_journal_once(self, journal: Journal) -> None:
        """Fsync the journal if outcomes have waited JOURNAL_SYNC_S for a leader's acknowledgment.

        Acknowledged outcomes are already on the leader's disk.
        """
        worker = self.node.worker
        assert worker is not None
        if self._unsynced_since is None:
            return
        if not worker.unacknowledged_count:
            self._unsynced_since = None
        elif monotonic() - self._unsynced_since > scaled(JOURNAL_SYNC_S):
            self._unsynced_since = None
            failpoints.hit("journal.sync.before")
            try:
                await journal.sync()
            except (OSError, StoreError) as error:
                log("error", "the journal cannot be synced to disk", reason=str(error))
            failpoints.hit("journal.sync.after")

    def close(self) -> None:
        """Fail all waiting calls with Stopping."""
        for future in self._calls.values():
            if not future.done():
                future.set_exception(Stopping())
        if self._timer is not None:
            self._timer.cancel()


def _possible_effects(node: Node) -> set[type[fx.Effect]]:
    """Return the effects that a node with these roles can request. Unlisted effects count for both roles."""
    reads = set(fx.Read.__subclasses__())
    # Effects that are defined in other modules never leave the core.
    public = {effect for effect in fx.Effect.__subclasses__() if effect.__module__ == fx.__name__}
    effects = (public - {fx.Read}) | reads
    if node.scheduler is None:
        effects -= {fx.Commit, *reads}
    if node.worker is None:
        effects -= {fx.Start, fx.Terminate, fx.Kill, fx.AbortDelivery, fx.SendSignal, fx.ConnectStream}
        effects -= {fx.RecallCalls, fx.CacheArchives, fx.WriteJournal}
    return effects


def _format_effect_names(effects: Iterable[type[fx.Effect]]) -> str:
    return ", ".join(sorted(effect.__name__ for effect in effects))


def _measure_suspend() -> ev.SuspendMeasured:
    """Return an event with the total time that this machine has spent suspended since boot."""
    # CLOCK_BOOTTIME advances during a suspend, and CLOCK_MONOTONIC does not.
    return ev.SuspendMeasured(monotonic() - time.monotonic())
