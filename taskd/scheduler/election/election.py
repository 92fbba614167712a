"""Decides which scheduler should lead: the live one with the lowest node ID, once no node reports a leader.

The node ID only selects the candidate. Terms decide what is valid: each new leader has a term greater than all earlier
ones. This module tracks the connected nodes and the leaders that they report.

A claim is a scheduler's attempt to become leader, which the other schedulers grant or deny. See candidate.py.
"""

from collections.abc import Iterator

from msgspec import Struct

from taskd.core.epochs import is_implausible_epoch
from taskd.core.settings import LOST_WAIT_S
from taskd.protocol.messages import Leading, NodeInfo, Term
from taskd.scheduler.election.other_versions import OtherVersions

JOIN_S = 0.6  # Long enough to find a scheduler on the LAN: discovery takes about 0.1 s, a handshake 0.02 s.
DENIED_WAIT_S = 0.2
GRANT_S = 60.0  # Stop waiting for a candidate that neither leads nor acknowledges any rows for this long.
HEARTBEAT_TIMEOUT_S = 2.0  # The timeout for a leader's heartbeat in a shared database, which is written twice a second.
REPORT_WAIT_S = 2.0  # How long we wait for a new peer to report which leader it follows.
SCHEDULER_REPORT_WAIT_S = 5.0  # A scheduler's report waits for its commits, and it may be the leader.


class _Peer(Struct, eq=False):
    """A connected node, and the content of its last Leading message."""

    info: NodeInfo
    report_due_at: float
    has_reported: bool = False
    follows: Term | None = None  # the term of the leader that the peer follows
    may_lead: bool = False

    @property
    def is_scheduler(self) -> bool:
        return "scheduler" in self.info.roles


class Election:
    """One scheduler's view of the other nodes and of the current leader."""

    def __init__(self, node: NodeInfo) -> None:
        self.node = node
        self.greatest_term: Term | None = None  # the greatest term seen, durable or about to be
        self.followed_term: Term | None = None  # the term of the leader that we are connected to
        self.granted_term: Term | None = None  # of a candidate whose claim we granted, and that is not leading yet
        self.other_versions = OtherVersions()
        self.is_dialing = False  # see DialingChanged
        self._granted_until = 0.0
        self._peers: dict[int, _Peer] = {}
        self._joined_at: float | None = None  # until this time we only discover other nodes
        # We do not claim before this time, because a leader may come back, or the scheduler that denied us may lead.
        self._wait_until = 0.0
        self._leader_lost_at = -HEARTBEAT_TIMEOUT_S  # when the connection to a leader last broke

    # -- Time ----------------------------------------------------------------------------------------------------------

    def join(self, now: float, wait_s: float = JOIN_S) -> None:
        """Discover other nodes for `wait_s` before claiming leadership. Called at startup and after the process was
        paused.
        """
        self._joined_at = now + wait_s

    def end_discovery(self, now: float) -> None:
        """End discovery early, because we are in sync and therefore have the cluster's tasks."""
        self._joined_at = now if self._joined_at is None else min(self._joined_at, now)
        self.is_dialing = False

    def next_deadline(self, now: float) -> float | None:
        """Return the next time at which `may_claim` can change without an event, or None."""
        times = [self._joined_at, self._wait_until, self.other_versions.next_deadline(now)]
        if self.granted_term is not None:
            times.append(self._granted_until)
        times += [peer.report_due_at for peer in self._peers.values() if not peer.has_reported]
        upcoming = [time for time in times if time is not None and time > now]
        return min(upcoming, default=None)

    # -- Peers ---------------------------------------------------------------------------------------------------------

    def on_peer_up(self, node: NodeInfo, now: float) -> None:
        """Track a newly connected node, with a deadline by which it must report the leader that it follows."""
        if node.node_id != self.node.node_id:
            wait_s = SCHEDULER_REPORT_WAIT_S if "scheduler" in node.roles else REPORT_WAIT_S
            self._peers[node.node_id] = _Peer(node, now + wait_s)
        if "scheduler" in node.roles:
            self.other_versions.forget(node.node_id)

    def on_peer_down(self, node_id: int, now: float, is_orderly: bool) -> None:
        """Remove a peer. If a leader or candidate disconnected without Goodbye, wait briefly for it to reconnect."""
        self._peers.pop(node_id, None)
        if self.followed_term is not None and self.followed_term.node_id == node_id:
            self._leader_lost_at = now
        for term in (self.followed_term, self.granted_term):
            if term is not None and term.node_id == node_id and not is_orderly:
                self._wait_until = max(self._wait_until, now + LOST_WAIT_S)
        self._stop_following(node_id)

    def _stop_following(self, node_id: int) -> None:
        """Stop regarding this node as our leader, or as the candidate that we wait for."""
        if self.followed_term is not None and self.followed_term.node_id == node_id:
            self.followed_term = None
        if self.granted_term is not None and self.granted_term.node_id == node_id:
            self.granted_term = None

    def schedulers(self) -> Iterator[NodeInfo]:
        """Iterate over the other connected schedulers, lowest ID first."""
        return (self._peers[node_id].info for node_id in sorted(self._peers) if self._peers[node_id].is_scheduler)

    def may_lead(self, node_id: int) -> bool:
        """Whether a connected node has reported that it is willing to lead."""
        peer = self._peers.get(node_id)
        return peer is not None and peer.may_lead

    def on_leading(self, sender: int, message: Leading, *, is_proven: bool) -> None:
        """Record which leader a node follows. A worker's report counts only with that leader's signature.

        Raises:
            ValueError: The term is impossible or not proven. The node then counts as following no leader.
        """
        peer = self._peers.get(sender)
        if peer is None:
            return
        term = message.term
        # Stop waiting for this peer, even if its message is invalid.
        peer.has_reported = True
        peer.follows = None
        peer.may_lead = message.may_lead
        if term is not None:
            if not is_proven and not peer.is_scheduler:
                raise ValueError(f"a worker follows term {term.epoch}, but has no signature for it")
            self.observe_term(term)
        peer.follows = term
        if not peer.is_scheduler:
            return
        if term is None or term.node_id != sender:
            self._stop_following(sender)
        elif self.greatest_term is not None and term.rank() >= self.greatest_term.rank():
            self.followed_term = term
            self.granted_term = None

    def observe_term(self, term: Term) -> None:
        """Record a term that a scheduler has reported, directly or through a worker.

        A node that knows no term accepts any epoch up to EPOCH_MAX, so that it can join an old cluster.

        Raises:
            ValueError: The epoch is impossibly high.
        """
        known = self.greatest_term.epoch if self.greatest_term is not None else None
        if is_implausible_epoch(term.epoch, known):
            raise ValueError(f"epoch {term.epoch} is too far above the highest known epoch, {known or 0}")
        if self.greatest_term is None or term.rank() > self.greatest_term.rank():
            self.greatest_term = term
            if self.followed_term is not None and term.rank() > self.followed_term.rank():
                self.followed_term = None

    def grant(self, term: Term, now: float) -> None:
        """Accept another scheduler's leadership claim, and make no claim ourselves for GRANT_S while it catches up.

        Called again for each page of rows that the candidate acknowledges, which extends the wait.
        """
        self.followed_term = None
        self.granted_term = term
        self._granted_until = now + GRANT_S

    def is_stale(self, term: Term) -> bool:
        """Whether a greater term is known."""
        return self.greatest_term is not None and term.rank() < self.greatest_term.rank()

    # -- Our own claim -------------------------------------------------------------------------------------------------

    def is_ready(self, now: float) -> bool:
        """Whether node discovery has run long enough."""
        return self._joined_at is not None and now >= self._joined_at and not self.is_dialing

    def may_claim(self, now: float) -> bool:
        """Whether to claim leadership now: no node leads or follows a leader, and no scheduler with a lower ID would
        claim.
        """
        if self.followed_term is not None:
            return False
        if self.granted_term is not None and now < self._granted_until:
            return False
        if not self.is_ready(now) or now < self._wait_until:
            return False
        if self.other_versions.claim_blocked_reason(now):
            return False
        return all(not self._blocks_claim(peer, now) for peer in self._peers.values())

    def _blocks_claim(self, peer: _Peer, now: float) -> bool:
        """Whether this peer blocks our claim: it may follow another leader, or would lead and has a lower ID."""
        if not peer.has_reported:
            return now < peer.report_due_at  # The peer is about to report its leader.
        if peer.follows is not None and peer.follows.node_id != self.node.node_id:
            return True
        return peer.is_scheduler and peer.may_lead and peer.info.node_id < self.node.node_id

    def no_leader_reason(self, now: float) -> str:
        """Explain to a user why no leader is known."""
        if reason := self.other_versions.claim_blocked_reason(now):
            return reason
        if self._joined_at is not None and self._joined_at - now > JOIN_S:
            remaining_s = self._joined_at - now
            reason = "this scheduler's disk is empty or was restored"
            return f"{reason}: it will lead in {remaining_s:.0f} s unless it finds a scheduler that has tasks"
        if not self.is_ready(now):
            return "no scheduler leads yet: they are still looking for each other"
        for peer in self._peers.values():
            if peer.follows is not None and peer.follows.node_id != self.node.node_id:
                return f"{peer.info.name} sees a leader (node {peer.follows.node_id}) that this node cannot reach"
        return "no scheduler leads: they are about to agree on one"

    def next_term(self) -> Term:
        """Create a term for this node that is greater than all known terms."""
        epoch = self.greatest_term.epoch + 1 if self.greatest_term is not None else 1
        self.greatest_term = Term(epoch, self.node.node_id, self.node.boot)
        return self.greatest_term

    def on_heartbeat(self, term: Term | None, now: float) -> None:
        """Postpone claiming leadership, because the shared database shows that the leader of `term` is alive.

        None means that the database is not responding, which postpones the claim too. A heartbeat that arrives just
        after the leader's connection broke is ignored, because it was written earlier.
        """
        is_stale_heartbeat = now < self._leader_lost_at + HEARTBEAT_TIMEOUT_S / 2
        if term is None or (term.node_id != self.node.node_id and not is_stale_heartbeat):
            self._wait_until = max(self._wait_until, now + HEARTBEAT_TIMEOUT_S)

    def on_denied(self, now: float) -> None:
        """Back off briefly after our leadership claim was denied."""
        self._wait_until = max(self._wait_until, now + DENIED_WAIT_S)
