"""The scheduler role of a node: routes all events and messages to the responsible component.

election/leadership.py decides which scheduler leads. While this scheduler leads, leader/leader.py manages the tasks.
Otherwise replication/standby.py maintains a replica.
"""

from collections.abc import Callable
from typing import Any

from taskd.core import events as ev
from taskd.core.deadlines import earliest
from taskd.core.effects import Commit, Disconnect, Effect, Exit, Log, Reply
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.task import Task
from taskd.errors import NoLeader, Stopping, Unavailable
from taskd.protocol import messages as msg
from taskd.scheduler.context import LeaderContext, SchedulerContext
from taskd.scheduler.disk.outbox import NO_TERM
from taskd.scheduler.election.election import HEARTBEAT_TIMEOUT_S, JOIN_S
from taskd.scheduler.election.leadership import Leadership
from taskd.scheduler.leader.arrays import Progress
from taskd.scheduler.leader.leader import ON_CLIENT, ON_WORKER, Leader
from taskd.scheduler.leader.task_cache import TaskCache
from taskd.scheduler.leader.worker_registry import WorkerRegistry
from taskd.scheduler.replication.row_checks import validate_rows
from taskd.scheduler.replication.standby import Stage, Standby
from taskd.scheduler.replication.standby_tracker import StandbyView

ClientRequest = (
    ev.Submitted
    | ev.CancelRequested
    | ev.RequeueRequested
    | ev.SignalRequested
    | ev.EnterRequested
    | ev.DrainRequested
    | ev.ForgetRequested
    | ev.MetadataChangeRequested
)


class Scheduler:
    def __init__(self, context: SchedulerContext, *, is_founder: bool, files_port: int) -> None:
        self.node = context.node
        self.outbox = context.outbox
        self.nodes = context.nodes
        self.metadata = context.metadata
        self.ages = context.ages
        self.signer = context.signer
        self.stats = context.stats
        self.flaps = context.flaps
        self._context = context
        self._is_founder = is_founder
        self._standby = Standby(self.outbox, context.sender, context.metadata)
        self.leadership = Leadership(context, self._standby, files_port)
        self.election = self.leadership.election
        self._empty_task_cache = TaskCache(LeaderContext(NO_TERM, context))
        self._empty_registry = WorkerRegistry()

    # -- Views ---------------------------------------------------------------------------------------------------------

    @property
    def leader(self) -> Leader | None:
        return self.leadership.leader

    @property
    def is_leader(self) -> bool:
        return self.leader is not None

    @property
    def is_loading(self) -> bool:
        """Whether this scheduler is about to become the leader."""
        return self.leadership.claim is not None

    @property
    def settings(self) -> SchedulerSettings:
        return self._context.settings

    @property
    def is_in_sync(self) -> bool:
        """Whether this scheduler is the leader, or a standby that has all of the leader's commits."""
        return self.is_leader or (self._standby.stage is Stage.IN_SYNC and self.election.followed_term is not None)

    @property
    def task_cache(self) -> TaskCache:
        """The unfinished tasks; empty unless this scheduler leads."""
        return self.leader.task_cache if self.leader is not None else self._empty_task_cache

    @property
    def registry(self) -> WorkerRegistry:
        """The workers; empty unless this scheduler leads."""
        return self.leader.registry if self.leader is not None else self._empty_registry

    def grace_deadline_utc(self, task: Task) -> float | None:
        """Return when a task's active attempt will be declared lost if its worker stays disconnected."""
        return self.leader.grace_deadline_utc(task) if self.leader is not None else None

    def standbys(self, now: float) -> list[StandbyView]:
        return self.leader.standbys.views(now) if self.leader is not None else []

    @property
    def durability(self) -> str:
        """The durability of a task that is accepted now: "replicated" or "local"."""
        if self.outbox.is_shared:
            is_replicated = self.outbox.is_store_replicated
        else:
            is_replicated = self.leader is not None and bool(self.leader.standbys.in_sync)
        return "replicated" if is_replicated else "local"

    @property
    def is_below_min_replicas(self) -> bool:
        """Whether submissions are rejected because `min_replicas` requires a standby and none is available."""
        return self.settings.min_replicas > 0 and self.leader is not None and not self.leader.standbys.expects_replica

    def counts(self) -> dict[tuple[str, str], int]:
        """Count unfinished tasks by state and queue. Unmaterialized array tasks are counted as "unmaterialized"."""
        counts = self.task_cache.counts.as_dict()
        for _, array in self.task_cache.array_counts.open_arrays():
            progress = self.progress(array.id)
            key = ("unmaterialized", array.spec.queue)
            if progress is not None and progress.unmaterialized:
                counts[key] = counts.get(key, 0) + progress.unmaterialized
        return counts

    def progress(self, array: bytes) -> Progress | None:
        """Return an array's progress, or None if the array is not open or this scheduler does not lead."""
        return self.leader.arrays.progress(array) if self.leader is not None else None

    def is_provisional(self, commit_id: msg.CommitId) -> bool:
        """Whether a result written by this commit may still be superseded.

        That is possible while another scheduler is not known to have the commit, because it could lead and decide
        differently.
        """
        if self.outbox.is_shared:
            return False
        return not all(
            self._scheduler_has_commit(node_id, commit_id) for node_id in self.nodes.schedulers_without(commit_id)
        )

    def _scheduler_has_commit(self, node_id: int, commit_id: msg.CommitId) -> bool:
        """Whether scheduler `node_id` is known to have a commit, based on live replication state.

        A leader knows this only for its standbys, and a standby only for its leader.
        """
        if node_id == self.node.node_id:
            return True
        if self.leader is not None:
            return self.leader.standbys.has_acknowledged(node_id, commit_id)
        followed_term = self._standby.term
        return (
            followed_term is not None
            and followed_term.node_id == node_id
            and self._standby.leader_has_commit(commit_id)
        )

    def is_being_replicated(self, commit_id: msg.CommitId) -> bool:
        """Whether an in-sync standby has yet to acknowledge this commit of our current term.

        Post a ReplicationAwaited event to wait for the acknowledgment.
        """
        leader = self.leader
        return (
            leader is not None
            and commit_id.term == leader.term
            and commit_id.lsn > leader.standbys.min_acknowledged_lsn
        )

    # -- Startup and configuration -------------------------------------------------------------------------------------

    def on_loaded(self, event: ev.Loaded, now: float) -> None:
        """Restore the state loaded from the database at startup, and start searching for other schedulers.

        A scheduler with an empty database searches longer before it may lead, because another one may have the tasks.
        """
        self.election.greatest_term = event.term
        self.outbox.load(event.version_vector, event.purged, has_unreplicated=event.has_unreplicated)
        self.metadata.load(event.metadata)
        may_be_missing_tasks = event.is_empty and not self._is_founder
        if self._context.is_shared:
            self.election.join(now, HEARTBEAT_TIMEOUT_S)
        else:
            self.election.join(now, max(JOIN_S, self.settings.empty_wait_s) if may_be_missing_tasks else JOIN_S)

    def on_settings_changed(self, event: ev.SettingsChanged, now: float) -> None:
        self._context.settings = event.settings
        if self.leader is not None:
            self.leader.on_settings_changed()

    def on_keys_changed(self, event: ev.KeysChanged, now: float) -> None:
        """Use the new secrets. A leader sends the new signature of its term to all nodes."""
        self.signer.set_secrets(event.secrets, event.replaced)
        if self.is_leader:
            self.leadership.broadcast_leading(now)

    # -- Clients and workers -------------------------------------------------------------------------------------------

    def on_client(self, event: ClientRequest, now: float) -> None:
        """Pass a client's request to the leader, or reject it if this scheduler does not lead or cannot accept tasks.

        The request is deferred while the leader is quiesced, for example during a handover.
        """
        leadership = self.leadership
        if leadership.quiesce:
            if isinstance(event, ev.Submitted):
                # Reply NoLeader after the wait, so that the caller retries and rechecks which of its tasks are new.
                leadership.quiesce.defer(lambda now: self.outbox.emit_now(Reply(event.call, NoLeader())))
            else:
                leadership.quiesce.defer(lambda now: self.on_client(event, now))
        elif leadership.leader is None:
            self.outbox.emit_now(Reply(event.call, NoLeader()))
        elif isinstance(event, ev.Submitted) and (rejection := self._submission_rejection()) is not None:
            self.outbox.emit_now(Reply(event.call, rejection))
        else:
            ON_CLIENT[type(event)](leadership.leader, event, now)

    def _submission_rejection(self) -> Unavailable | None:
        if self.leadership.is_stopping:
            return Stopping()
        if self.is_below_min_replicas:
            return Unavailable("no standby is in sync, and min_replicas requires one")
        return None

    def on_replication_awaited(self, event: ev.ReplicationAwaited, now: float) -> None:
        """Reply once the in-sync standbys have all commits so far, or immediately if this scheduler does not lead."""
        if self.leader is not None:
            self.leader.standbys.await_replication(event.call)
        else:
            self.outbox.emit_now(Reply(event.call, None))

    def on_batch_ended(self, event: ev.ListEnded, now: float) -> None:
        """Release the capacity that was reserved for the remaining parts of a batch submission."""
        if self.leader is not None:
            self.leader.admission.end_batch(event.list_id)

    def on_run_skipped(self, event: ev.RunNotStarted, now: float) -> None:
        """Record that a run of a schedule was skipped, or could not be submitted."""
        self.leadership.call_leader(
            lambda leader, now: leader.schedules.skip_run(event.run, event.kind, event.reason, now), now
        )

    def on_worker(self, sender: int, message: msg.Message, now: float) -> None:
        """Pass a message from a registered worker to the leader."""
        handler = ON_WORKER[type(message)]
        self.leadership.call_leader(lambda leader, now: handler(leader, sender, message, now), now)

    # -- Replication ---------------------------------------------------------------------------------------------------

    def on_page(self, sender: int, message: msg.Page, now: float) -> None:
        """Route a page of missing rows to our leadership claim, the leader or the standby."""
        claim = self.leadership.claim
        leader = self.leader
        if self._disconnect_if_invalid(sender, message):
            return
        if claim is not None and message.term == claim.term:
            claim.merger.on_page(sender, message, now)
        elif leader is not None and message.term == leader.term:
            leader.merger.on_page(sender, message, now)
        else:
            self._standby.on_page(sender, message, now)
            if self._standby.stage is Stage.IN_SYNC:
                self.election.end_discovery(now)

    def _disconnect_if_invalid(self, sender: int, message: msg.Page | msg.Replicate) -> bool:
        """Disconnect the sender if the message has invalid rows, and return whether it did."""
        problem = validate_rows(message.rows, message.metadata)
        if problem:
            self.outbox.emit_now(Log("error", "rejected invalid rows", {"peer": sender, "reason": problem}))
            self.outbox.emit_now(Disconnect(sender, problem))
        return bool(problem)

    def on_attach(self, sender: int, message: msg.Attach, now: float) -> None:
        """Accept the sender as a standby, if we lead in the term that it wants to follow."""
        node = self._context.connected.get(sender)
        leader = self.leader
        if leader is not None and node is not None and message.term == leader.term:
            leader.standbys.attach(node, message, now)

    def on_replicated(self, sender: int, message: msg.Replicated, now: float) -> None:
        if self.leader is not None:
            self.leader.standbys.on_replicated(sender, message, now)

    def on_wanted(self, sender: int, message: msg.Wanted, now: float) -> None:
        """As a standby, send the leader the rows that it is missing."""
        self._standby.on_wanted(sender, message)

    def on_replicate(self, sender: int, message: msg.Replicate, now: float) -> None:
        if not self._disconnect_if_invalid(sender, message):
            self._standby.on_replicate(sender, message, now)

    # -- Storage -------------------------------------------------------------------------------------------------------

    def on_read(self, event: ev.ReadDone, now: float) -> None:
        self._context.reads.on_read_done(event, now)

    def on_read_failed(self, event: ev.ReadFailed, now: float) -> None:
        """Exit, because a scheduler cannot work without reading its database."""
        self.outbox.emit_now(Exit(1, f"reading the database failed: {event.reason}"))

    def on_space_changed(self, event: ev.SpaceChanged, now: float) -> None:
        self.outbox.is_disk_low = event.is_low

    def on_committed(self, event: ev.Committed, now: float) -> None:
        if self.leader is not None:
            self.leader.standbys.on_committed()
        self.outbox.emit_now(*self.outbox.on_committed(event.seq))

    def on_commit_failed(self, event: ev.CommitFailed, now: float) -> None:
        """Drop the pending effects, send errors to their clients, and exit. The next process reloads from disk."""
        error = Stopping("the scheduler could not write to its disk; the call may or may not have taken effect")
        for effect in self.outbox.on_commit_failed():
            if isinstance(effect, Reply):
                self.outbox.emit_now(Reply(effect.call, error))
        self.outbox.emit_now(Exit(1, f"commit failed: {event.reason}"))

    def on_fenced(self, event: ev.Fenced, now: float) -> None:
        """Step down: another scheduler took over the shared database, so our last commit was not written."""
        assert event.commit.commit_id is not None
        self.leadership.obey_term(event.term, now)
        self.leadership.abandon_term(event.commit.commit_id.term, now)
        self.outbox.on_fenced(event.commit.seq)

    def on_leader_seen(self, event: ev.LeaderSeen, now: float) -> None:
        """Follow the leader recorded in a shared database, even if we have no connection to it."""
        self.outbox.is_store_replicated = event.is_replicated
        self.election.on_heartbeat(event.term, now)
        if event.term is not None:
            self.leadership.obey_term(event.term, now)

    # -- Event loop ----------------------------------------------------------------------------------------------------

    def end_tick(self, now: float) -> list[Effect]:
        """Finish an event loop iteration, and return the effects that are ready to run.

        If they include a commit, a leader also streams it to the standbys.
        """
        leadership = self.leadership
        leadership.advance_election(now)
        leader = leadership.leader
        if leader is not None and not leadership.quiesce:
            leader.end_tick(now)
        lsn = self.outbox.lsn  # the number of the open commit, before `release` starts the next one
        released = self.outbox.release()
        if leader is not None:
            leader.standbys.reply_to_waiting_calls()
            for effect in released:
                if type(effect) is Commit:
                    leader.standbys.stream(effect, lsn, now)
        immediate = self.outbox.pop_immediate()
        leadership.end_tick(immediate + released, now)
        return immediate + self.outbox.pop_immediate() + released  # `leadership.end_tick` may have added effects.

    def next_deadline(self, now: float, utc_offset_s: float) -> float | None:
        """Return the monotonic time at which `on_ticked` next needs to run."""
        due = [self.leadership.next_deadline(now)]
        if self.leader is not None:
            due.append(self.leader.standbys.next_deadline(now))
            if not self.leadership.quiesce:
                due.append(self.leader.next_deadline(now, utc_offset_s))
        return earliest(*due)

    def on_ticked(self, event: ev.Ticked, now: float) -> None:
        if self.leader is not None:
            self.leader.standbys.tick(now)
            if not self.leadership.quiesce:
                self.leader.tick(now)

    @property
    def has_stopped(self) -> bool:
        """Whether nothing is left to do after StopRequested."""
        if self.leader is None:
            return self.outbox.is_durable
        return self.outbox.is_idle and not self.leadership.quiesce


ON_EVENT: dict[type[ev.Event], Callable[[Scheduler, Any, float], None]] = {
    ev.Loaded: Scheduler.on_loaded,
    ev.SettingsChanged: Scheduler.on_settings_changed,
    ev.KeysChanged: Scheduler.on_keys_changed,
    **dict.fromkeys(ON_CLIENT, Scheduler.on_client),
    ev.ReplicationAwaited: Scheduler.on_replication_awaited,
    ev.ListEnded: Scheduler.on_batch_ended,
    ev.RunNotStarted: Scheduler.on_run_skipped,
    **dict.fromkeys(ev.ReadDone.__subclasses__(), Scheduler.on_read),
    ev.ReadFailed: Scheduler.on_read_failed,
    ev.SpaceChanged: Scheduler.on_space_changed,
    ev.Committed: Scheduler.on_committed,
    ev.CommitFailed: Scheduler.on_commit_failed,
    ev.Fenced: Scheduler.on_fenced,
    ev.LeaderSeen: Scheduler.on_leader_seen,
    ev.Ticked: Scheduler.on_ticked,
}
ON_MESSAGE: dict[type[msg.Message], Callable[[Scheduler, int, Any, float], None]] = {
    **dict.fromkeys(ON_WORKER, Scheduler.on_worker),
    msg.Page: Scheduler.on_page,
    msg.Attach: Scheduler.on_attach,
    msg.Replicated: Scheduler.on_replicated,
    msg.Wanted: Scheduler.on_wanted,
    msg.Replicate: Scheduler.on_replicate,
}
