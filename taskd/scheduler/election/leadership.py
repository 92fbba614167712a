"""A scheduler's leadership state machine: following, claiming, leading, handing over and stepping down.

election.py decides which scheduler should lead, candidate.py runs a claim, and leader/leader.py runs one term. A leader
is quiesced while it must not make decisions (quiesce.py).
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from taskd.core import events as ev
from taskd.core.deadlines import earliest
from taskd.core.effects import AnnounceNode, Disconnect, Effect, Exit, Follow, Log, Reply
from taskd.errors import NoLeader
from taskd.protocol import messages as msg
from taskd.scheduler.context import LeaderContext, SchedulerContext
from taskd.scheduler.disk.outbox import Continue
from taskd.scheduler.disk.version_vector import VersionVector
from taskd.scheduler.election.candidate import Candidate
from taskd.scheduler.election.election import JOIN_S, Election
from taskd.scheduler.election.quiesce import HAND_OVER_S, SUCCESSOR_WAIT_S, Quiesce, QuiesceReason
from taskd.scheduler.leader.leader import Leader
from taskd.scheduler.replication.standby import Stage, Standby


class _ReceivedClaim(NamedTuple):
    sender: int
    claim: msg.Claim


class _LostLeader(NamedTuple):
    """A leader that we lost while in sync, and the commits that it had."""

    node: msg.NodeInfo
    lost_utc: float
    commit_ids: list[msg.CommitId]


class Leadership:
    """Whether this scheduler leads, claims or follows, and the transitions between these states."""

    def __init__(self, context: SchedulerContext, standby: Standby, files_port: int) -> None:
        self.election = Election(context.node)
        self.leader: Leader | None = None  # set while we lead
        self.claim: Candidate | None = None  # set while we claim
        self.quiesce = Quiesce()
        self.is_stopping = False
        self.files_port = files_port  # of our file server; 0 if we have none
        self._context = context
        self._node = context.node
        self._connected = context.connected
        self._outbox = context.outbox
        self._nodes = context.nodes
        self._signer = context.signer
        self._page_sender = context.sender
        self._standby = standby
        self._pending_claim: _ReceivedClaim | None = None  # responded to once all our rows are durable
        self._last_leader: _LostLeader | None = None
        # What we last broadcast: the term that we follow, and whether we are willing to lead.
        self._announced_term: msg.Term | None = None
        self._announced_may_lead = False
        self._rejected_peers: dict[int, None] = {}  # connected peers whose invalid term was already logged

    def call_leader(self, action: Callable[[Leader, float], None], now: float) -> None:
        """Call `action` with the leader. It is deferred while quiesced, and dropped if we do not lead."""
        if self.quiesce:
            self.quiesce.defer(partial(self.call_leader, action))
        elif self.leader is not None:
            action(self.leader, now)

    # -- Peers ---------------------------------------------------------------------------------------------------------

    def on_peer_up(self, event: ev.PeerUp, now: float) -> None:
        """Register a connected node, and send it the term that we follow."""
        node = event.node
        self._connected[node.node_id] = node
        self.election.on_peer_up(node, now)
        self._outbox.send(node.node_id, self._leading_message(now))
        if "scheduler" in node.roles and node.node_id != self._node.node_id:
            if self.leader is not None:
                known = self._nodes.get(node.node_id)
                seen_utc = known.seen_utc if known is not None and known.roles else self._context.utc(now)
                self._nodes.write_scheduler(node, seen_utc)
            if self.claim is not None:
                self.claim.request_rows(node.node_id)

    def on_journal_loaded(self, event: ev.JournalLoaded, now: float) -> None:
        """Treat this node's own worker, which is now ready, like any other peer."""
        self.on_peer_up(ev.PeerUp(self._node), now)

    def on_peer_down(self, event: ev.PeerDown, now: float) -> None:
        """Remove a disconnected node from the election, from replication, and from our leadership claim or term."""
        node_id = event.node_id
        term_before = self.election.followed_term
        node = self._connected.pop(node_id, None)
        self._rejected_peers.pop(node_id, None)
        self.election.on_peer_down(node_id, now, event.is_orderly)
        self._page_sender.stop(node_id)
        if self._pending_claim is not None and self._pending_claim.sender == node_id:
            self._pending_claim = None
        is_scheduler = node is not None and "scheduler" in node.roles
        if node is not None and not event.is_orderly:
            self._context.flaps.record_disconnect(node_id, now)
        if term_before is not None and self.election.followed_term is None:
            if term_before.node_id == node_id:
                self._remember_lost_leader(node, now)
            self._standby.unfollow()
        if self.claim is not None:
            self.claim.on_peer_down(node_id, now)
        if self.leader is not None and is_scheduler:
            self.leader.standbys.on_peer_down(node_id, now, is_orderly=event.is_orderly)
        self.call_leader(lambda leader, now: leader.on_peer_down(event, now), now)

    def on_dialing_changed(self, event: ev.DialingChanged, now: float) -> None:
        self.election.is_dialing = event.is_dialing

    def _remember_lost_leader(self, node: msg.NodeInfo | None, now: float) -> None:
        """Remember the commits of the leader that we stop following, so that we can store them if we lead next."""
        if node is not None and self._standby.stage is Stage.IN_SYNC:
            self._last_leader = _LostLeader(node, self._context.utc(now), self._standby.leader_commits())

    def on_node_id_collided(self, event: ev.NodeIdCollided, now: float) -> None:
        """Handle another live node that has our node ID.

        Exit if we are the newcomer, meaning that we are still discovering other nodes. Otherwise log an error.
        """
        reason = event.text(self._node.node_id)
        if self._followed_term is None and not self.election.is_ready(now):
            self._outbox.emit_now(Exit(1, reason))
        else:
            self._log("error", "two nodes have the same ID", other=event.name, address=event.address, reason=reason)

    # -- Schedulers with other protocol versions -----------------------------------------------------------------------

    @property
    def is_leader_or_candidate(self) -> bool:
        return self.leader is not None or self.claim is not None

    def on_version_rejected(self, event: ev.VersionRejected, now: float) -> None:
        self.election.other_versions.on_rejected(event, now)

    def _yield_to_newer_version(self, now: float) -> None:
        """Step down if a newer-version scheduler also leads, or is waiting for us while we have no workers."""
        others = self.election.other_versions
        if (newer_leader := others.newer_leader(now)) is not None:
            self._drop_claim()
            if self.leader is not None:
                self._step_down(f"{newer_leader} leads with a newer version of taskd", now)
        waiting = others.newer_candidate(now) if self.leader is not None else None
        blocks_without_workers = waiting is not None and not self._has_workers()
        if others.has_blocked_too_long(now, blocks_without_workers=blocks_without_workers):
            self._step_down(f"no worker is connected, and {waiting} has a newer version of taskd", now)

    def _has_workers(self) -> bool:
        return any("worker" in node.roles for node in self._connected.values())

    # -- The leader that we follow -------------------------------------------------------------------------------------

    def on_leading(self, sender: int, message: msg.Leading, now: float) -> None:
        """Record which leader a node reports. If that changes our own leader, start or stop replicating."""
        term = message.term
        followed = self.election.followed_term
        # The greatest term that we already know needs no signature.
        is_proven = term is not None and (
            term == self.election.greatest_term or self._signer.verify_term(term, message.proof)
        )
        if not self._observe_term(sender, lambda: self.election.on_leading(sender, message, is_proven=is_proven), now):
            return
        if term is not None and term.node_id == sender and self.election.is_stale(term):
            # Let the stale leader know why we do not follow it.
            self._outbox.send(sender, msg.Denied(term, self.election.greatest_term, self.election.followed_term))
        if self.election.followed_term is not None and self.election.followed_term != followed:
            self._drop_claim()
            self._last_leader = None
            self._standby.follow(self.election.followed_term)
        elif followed is not None and self.election.followed_term is None:
            self._standby.unfollow()

    @property
    def _followed_term(self) -> msg.Term | None:
        """The term of the leader that we obey; our own while we lead."""
        return self.leader.term if self.leader is not None else self.election.followed_term

    def _local_status(self, now: float) -> tuple[msg.Term | None, bool]:
        """Return what we report to other nodes: the term that we follow, and whether we are willing to lead."""
        return self._followed_term, self.election.is_ready(now) and not self.is_stopping

    def _leading_message(self, now: float) -> msg.Leading:
        term, may_lead = self._local_status(now)
        signature = self._signer.sign_term(self.leader.term) if self.leader is not None else b""
        return msg.Leading(term, may_lead, signature, self.files_port)

    def broadcast_leading(self, now: float) -> None:
        leading = self._leading_message(now)
        for node_id in self._connected:
            self._outbox.send(node_id, leading)

    def _broadcast_change(self, now: float) -> None:
        """Notify the rest of this daemon and all nodes if the leader that we follow has changed.

        Other nodes are also told when our willingness to lead changes.
        """
        term, may_lead = self._local_status(now)
        if term == self._announced_term and may_lead == self._announced_may_lead:
            return
        if term != self._announced_term:
            self._outbox.emit_now(Follow(term.node_id if term is not None else None, term))
        self._announced_term = term
        self._announced_may_lead = may_lead
        self.broadcast_leading(now)

    def on_register(self, sender: int, message: msg.Register, now: float) -> None:
        """Register a worker, or reply with our leadership state if we do not lead or its term differs.

        The message carries the greatest term that the worker has obeyed, which may be new to us and make us step down.
        """
        term = message.term

        def record_term() -> None:
            """Record the worker's term. Raises ValueError if the term is new to us and no leader has signed it."""
            if term is not None:
                greatest = self.election.greatest_term
                is_new_term = greatest is None or term.rank() > greatest.rank()  # Only a new term needs a signature.
                if is_new_term and sender != self._node.node_id and not self._signer.verify_term(term, message.proof):
                    raise ValueError(f"a worker has followed term {term.epoch}, but has no signature for it")
                self.election.observe_term(term)

        if not self._observe_term(sender, record_term, now):
            return
        if self.leader is None or term not in (None, self.leader.term):  # The worker does not know our term yet.
            self._outbox.send(sender, self._leading_message(now))
            return
        self.call_leader(lambda leader, now: leader.on_register(sender, message, now), now)

    def _observe_term(self, sender: int, record_term: Callable[[], None], now: float) -> bool:
        """Record a term that `sender` reported, and step down or drop our claim if it outranks ours.

        `record_term` raises ValueError for an invalid term. That is logged once per connection, and False is returned.
        """
        before = self.election.greatest_term
        try:
            record_term()
        except ValueError as error:
            if sender not in self._rejected_peers:
                self._rejected_peers[sender] = None
                self._log("error", "term refused", peer=sender, reason=str(error))
            return False
        greatest = self.election.greatest_term
        if greatest is not None and greatest != before:
            self._outbox.write_greatest_term(greatest)
            if self.claim is not None and greatest.rank() > self.claim.term.rank():
                self._drop_claim()
            if self.leader is not None and greatest.rank() > self.leader.term.rank():
                self._step_down(f"node {greatest.node_id} has a higher term", now)
        return True

    # -- Claims --------------------------------------------------------------------------------------------------------

    def advance_election(self, now: float) -> None:
        """At the end of a tick, start a leadership claim or handover if one is due, and respond to another scheduler's
        claim.
        """
        self._yield_to_newer_version(now)
        if self.leader is not None:
            successor = self.leader.standbys.hand_over_target(now) if not self.quiesce else None
            if successor is not None and self.election.may_lead(successor):
                self._hand_over(successor, now)
        elif self.claim is None and not self.is_stopping and self.election.may_claim(now):
            self._start_claim()
        if self._pending_claim is not None and self._outbox.is_durable:
            candidate, claim = self._pending_claim
            self._pending_claim = None
            self._page_sender.start(candidate, claim.term, VersionVector(claim.version_vector))

    def _start_claim(self) -> None:
        self.election.followed_term = None
        self._standby.unfollow()
        self.claim = Candidate(LeaderContext(self.election.next_term(), self._context), self._on_won)
        self.claim.start([node.node_id for node in self.election.schedulers()])

    def _on_won(self, leader: Leader, now: float) -> None:
        """Start leading, because our leadership claim is complete."""
        self.claim = None
        self.leader = leader
        self._context.stats.leader_changes += 1
        self._log("info", "leading", epoch=leader.term.epoch, tasks=len(leader.task_cache))
        self._outbox.emit_now(AnnounceNode("leader.changed", self._node.node_id, f"term {leader.term.epoch}"))
        if self._last_leader is not None and self._nodes.is_scheduler(self._last_leader.node.node_id):
            self._nodes.write_scheduler(*self._last_leader)
        self._last_leader = None
        leader.start(list(self.election.schedulers()), now, is_behind=self._may_be_missing_commits(now))

    def _may_be_missing_commits(self, now: float) -> bool:
        """Whether an earlier leader may have commits that we are missing. If so, at-most-once tasks must wait."""
        if self._context.is_shared:
            return False  # All schedulers use the same database.
        # Being in sync only briefly is not enough: a leader that just started may itself be missing commits.
        in_sync_since = self._standby.in_sync_since
        return in_sync_since is None or now < in_sync_since + self._context.settings.restart_grace_s

    def _drop_claim(self) -> None:
        """Abandon our leadership claim, if we have one."""
        if self.claim is not None:
            self.claim.close()
            self.claim = None
            self._resign()
            # Force a new Leading message, so that the schedulers that granted the claim stop waiting for us.
            self._announced_term = None
            self._announced_may_lead = not self._announced_may_lead

    def _resign(self) -> None:
        """Discard our uncommitted changes. Waiting clients get NoLeader; log lines and node events still go out."""
        dropped = self._outbox.resign()
        self._context.metadata.roll_back()
        for effect in dropped:
            if isinstance(effect, Reply):
                self._outbox.emit_now(Reply(effect.call, NoLeader()))
            elif isinstance(effect, Log | AnnounceNode):
                self._outbox.emit_now(effect)

    def _step_down(self, reason: str, now: float) -> None:
        """Stop leading. Changes that are not yet durable were never acknowledged, so clients retry with the next
        leader.
        """
        assert self.leader is not None
        self._log("warning", "stepping down", reason=reason, epoch=self.leader.term.epoch)
        self.leader.close()
        self.leader = None
        self._resign()
        self.quiesce.end(now)  # The deferred calls now find that we do not lead.

    def on_claim(self, sender: int, message: msg.Claim, now: float) -> None:
        """Grant or deny another scheduler's leadership claim.

        A granted candidate is sent the rows that it is missing, once they are durable here.
        """
        if message.term.node_id != sender:
            self._outbox.emit_now(Disconnect(sender, "it claimed leadership for another node"))
            return
        is_valid = self._observe_term(sender, lambda: self.election.observe_term(message.term), now)
        if not is_valid or self.election.greatest_term != message.term:
            self._outbox.send(sender, msg.Denied(message.term, self.election.greatest_term, self._followed_term))
            return
        self.election.grant(message.term, now)
        self._standby.unfollow()
        self._pending_claim = _ReceivedClaim(sender, message)

    def on_page_taken(self, sender: int, message: msg.PageTaken, now: float) -> None:
        """Continue a row transfer after a page was acknowledged.

        If the receiver is the candidate whose claim we granted, renew the grant so that it outlasts a long transfer.
        """
        if message.term == self.election.granted_term and sender == message.term.node_id:
            self.election.grant(message.term, now)
        self._page_sender.on_page_taken(sender, message)

    def on_denied(self, sender: int, message: msg.Denied, now: float) -> None:
        """Handle a rejection of our term: a greater term exists, or the sender follows another leader."""
        greatest = message.greatest
        if greatest is not None and not self._observe_term(sender, lambda: self.election.observe_term(greatest), now):
            return
        if self.claim is not None and message.term == self.claim.term:
            self._drop_claim()
        self.election.on_denied(now)

    def obey_term(self, term: msg.Term, now: float) -> None:
        """Adopt the leader term found in the shared database, stepping down if it is greater than ours."""
        self._observe_term(self._node.node_id, lambda: self.election.observe_term(term), now)

    def abandon_term(self, term: msg.Term, now: float) -> None:
        """Stop leading or claiming under `term`, because the shared database rejects its commits."""
        if self.leader is not None and self.leader.term == term:
            self._step_down("the database no longer has this term", now)
        elif self.claim is not None and self.claim.term == term:
            self._drop_claim()

    # -- Pauses and handovers ------------------------------------------------------------------------------------------

    def on_stalled(self, event: ev.Stalled, now: float) -> None:
        """After this process was paused, check for a newer leader before making any decisions."""
        is_leader = self.leader is not None
        self._log("warning", "this process was paused", seconds=round(event.duration_s, 1), leads=is_leader)
        if not is_leader:
            self._drop_claim()  # The schedulers that we contacted may have restarted and lost our claim.
            self.election.join(now)
        elif self._nodes.absent_schedulers(self._context.utc(now), (self._node.node_id,)):
            # A leader that is handing over also waits this long, because its successor may lead by now.
            self.quiesce.start(self.quiesce.reason or QuiesceReason.CHECKING_FOR_LEADER, now + JOIN_S)

    def on_stop_requested(self, event: ev.StopRequested, now: float) -> None:
        """Begin a graceful shutdown: drop any leadership claim, and stop dispatching.

        A leader waits up to SUCCESSOR_WAIT_S for a successor, if another scheduler is connected.
        """
        self.is_stopping = True
        self._drop_claim()
        if self.leader is not None:
            self.leader.is_stopping = True
            if not self.quiesce and any(self.election.schedulers()):
                self.quiesce.start(QuiesceReason.AWAITING_SUCCESSOR, now + SUCCESSOR_WAIT_S)

    def _hand_over(self, successor: int, now: float) -> None:
        """Start a handover: make no new decisions, and notify the successor once it has all commits."""
        self._log("info", "handing over", to=successor)
        self.quiesce.start(QuiesceReason.FINISHING, now + HAND_OVER_S, successor)

    def end_tick(self, effects: list[Effect], now: float) -> None:
        """Advance a leadership handover, and report any change of leader to the other nodes. Runs last in a tick.

        A tick has several rounds, and `effects` are this round's. A `Continue` (deferred callback) among them may still
        write, as the end of a merge does, so the successor is then notified in a later round.
        """
        if self.leader is not None:
            standbys = self.leader.standbys
            if self.quiesce.reason is QuiesceReason.AWAITING_SUCCESSOR:
                if standbys.in_sync:
                    self._hand_over(standbys.in_sync[0], now)
                elif not any(self.election.schedulers()):
                    # The quiesce ends in the next round of this tick.
                    self._outbox.emit_now(Continue(self.quiesce.end))
            if self.quiesce.reason is QuiesceReason.FINISHING:
                may_still_write = any(type(effect) is Continue for effect in effects)
                if not may_still_write:
                    self._notify_successor(self.leader, now)
        self._broadcast_change(now)

    def _notify_successor(self, leader: Leader, now: float) -> None:
        """Ask the successor to take over, once all our commits are durable and it has acknowledged them."""
        successor = self.quiesce.successor
        if successor is not None and self._outbox.is_idle and leader.standbys.is_caught_up(successor):
            self._outbox.send(successor, msg.HandOver(leader.term, leader.standbys.last_lsn))
            self.quiesce.start(QuiesceReason.HANDING_OVER, now + HAND_OVER_S)

    def on_hand_over(self, sender: int, message: msg.HandOver, now: float) -> None:
        """Claim leadership at our leader's request, once all of its commits are durable here."""
        term = message.term
        if self._standby.term != term or sender != term.node_id or self.is_stopping:
            return

        def claim(now: float) -> None:
            has_all = self._context.is_shared or self._outbox.version_vector.lsn_of(term) >= message.lsn
            if self._standby.term == term and has_all:
                self._standby.on_leader_idle()
                self._remember_lost_leader(self._connected.get(sender), now)
                self._start_claim()

        self._outbox.after_durable(Continue(claim))

    def _on_quiesce_timeout(self, now: float) -> None:
        """Resume leading after a timed pause in decisions (a quiesce): the wait after a stall is over, or a handover
        failed.

        A successor that was told to take over may already have used the next term. In that case, skip that term and
        claim leadership again.
        """
        was_successor_notified = self.quiesce.reason is QuiesceReason.HANDING_OVER
        if self.quiesce.successor is not None and self.leader is not None:
            self.leader.standbys.postpone_hand_over(self.quiesce.successor, now)
        if was_successor_notified and self.leader is not None and not self.is_stopping:
            self._step_down("the standby chosen as the next leader is not responding", now)
            self.election.next_term()  # Uses up the term that the successor may have taken.
            self._start_claim()
        else:
            self.quiesce.end(now)

    def next_deadline(self, now: float) -> float | None:
        """Return the monotonic time at which `on_ticked` has work, or `advance_election` may decide differently."""
        return earliest(self.election.next_deadline(now), self.quiesce.until)

    def on_ticked(self, event: ev.Ticked, now: float) -> None:
        if self.quiesce.until is not None and now >= self.quiesce.until:
            self._on_quiesce_timeout(now)

    def _log(self, level: str, event: str, **fields: object) -> None:
        self._outbox.emit_now(Log(level, event, fields))


ON_EVENT: dict[type[ev.Event], Callable[[Leadership, Any, float], None]] = {
    ev.PeerUp: Leadership.on_peer_up,
    ev.JournalLoaded: Leadership.on_journal_loaded,
    ev.PeerDown: Leadership.on_peer_down,
    ev.DialingChanged: Leadership.on_dialing_changed,
    ev.NodeIdCollided: Leadership.on_node_id_collided,
    ev.VersionRejected: Leadership.on_version_rejected,
    ev.Stalled: Leadership.on_stalled,
    ev.StopRequested: Leadership.on_stop_requested,
    ev.Ticked: Leadership.on_ticked,
}
ON_MESSAGE: dict[type[msg.Message], Callable[[Leadership, int, Any, float], None]] = {
    msg.Leading: Leadership.on_leading,
    msg.Register: Leadership.on_register,
    msg.Claim: Leadership.on_claim,
    msg.PageTaken: Leadership.on_page_taken,
    msg.Denied: Leadership.on_denied,
    msg.HandOver: Leadership.on_hand_over,
}
