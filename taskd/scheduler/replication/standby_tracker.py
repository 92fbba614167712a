"""Tracks the leader's standbys: catches each one up, streams every commit to it, and tracks acknowledgments.

    MERGING ──its rows are merged──▶ CATCHING_UP ──its first Replicated after the last page──▶ IN_SYNC

While any standby is in sync, replies wait until a standby has their commit. After the last standby disconnects, replies
wait briefly for it to return. After that they stop waiting and report local durability.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from math import inf

from msgspec import Struct, field
from msgspec.structs import replace

from taskd.core.batches import batches
from taskd.core.deadlines import earliest
from taskd.core.effects import AnnounceNode, Commit, Log, Reply
from taskd.protocol import messages as msg
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.disk.version_vector import VersionVector
from taskd.scheduler.replication.merger import Merger
from taskd.scheduler.replication.page_sender import PAGE_BYTES, encoded_bytes, task_bytes

HAND_OVER_RETRY_S = 10.0
LSN_MAX = 1 << 63  # the acknowledged LSN of a scheduler that shares our database
PART_ROWS = 2000


class StandbyStage(Enum):
    """The stage of replication, as the leader sees it."""

    MERGING = "merging"
    CATCHING_UP = "catching_up"
    IN_SYNC = "in_sync"
    STALLED = "stalled"  # The standby is connected, but has been behind for too long.


class StandbyView(Struct, frozen=True):
    """A standby as the leader sees it. `lag_s` is how long it has been behind."""

    node_id: int
    stage: str
    lag_commits: int
    lag_s: float
    sent_tasks: int = 0  # during catch-up


class _UnconfirmedCommits(Struct):
    """Commits from other terms. A standby has them once it acknowledges `lsn`."""

    lsn: int
    commit_ids: Sequence[msg.CommitId]


class _AttachedStandby(Struct, eq=False):
    """Replication state of one attached standby."""

    info: msg.NodeInfo
    version_vector: VersionVector
    since: float  # when the standby entered this stage
    stage: StandbyStage = StandbyStage.MERGING
    acknowledged: int = 0
    behind_since: float | None = None
    may_lead_at: float = 0.0  # earliest handover time, even if the standby has been in sync long enough
    confirmed: VersionVector = field(default_factory=VersionVector)  # the commits that it has acknowledged
    unconfirmed: deque[_UnconfirmedCommits] = field(default_factory=deque)


class StandbyTracker:
    """The attached standbys for one term.

    `on_merge_complete` is called once a standby has sent all rows that we were missing.
    """

    def __init__(self, context: LeaderContext, merger: Merger, on_merge_complete: Callable[[float], None]) -> None:
        self._context = context
        self._term = context.term
        self._outbox = context.outbox
        self._page_sender = context.scheduler.sender
        self._merger = merger
        self._nodes = context.scheduler.nodes
        self._on_merge_complete = on_merge_complete
        self._standbys: dict[int, _AttachedStandby] = {}
        self._expected: set[int] = set()  # standbys expected to follow us since we became leader
        self._in_flight: Commit | None = None  # the commit `last_lsn`, until it is durable on this node
        self.last_lsn = 0  # LSN of the last streamed commit
        self.last_joined_lsn = 0  # LSN of the open commit when a scheduler last attached or finished merging
        self._progress_at = 0.0  # when a standby last acknowledged a commit, or had nothing to acknowledge
        self._stop_waiting_at: float | None = None  # From this time on, replies no longer wait for a standby.
        self._is_replicated = False  # "durability.replicated" was announced, and still applies
        self._waiting_calls: deque[tuple[int, int]] = deque()  # (call, LSN) pairs waiting for all standbys

    def expect_standbys(self, node_ids: Iterable[int], now: float) -> None:
        """Make replies wait briefly for these connected schedulers, which are about to become standbys.

        Otherwise the first commits after a failover would not be replicated.
        """
        if self._outbox.is_shared:
            return
        self._expected = set(node_ids)
        self._outbox.needs_replication = True
        self._progress_at = now
        self._update_durability(now)

    def expect_no_standbys(self, now: float) -> None:
        """Start the timer after which replies report local durability, because no other scheduler is connected."""
        self._stop_waiting_at = now + self._context.settings.replication_wait_s

    # -- Attached standbys ---------------------------------------------------------------------------------------------

    def attach(self, node: msg.NodeInfo, message: msg.Attach, now: float) -> None:
        """Attach a standby: first merge the rows that we are missing, then send the rows that it is missing."""
        node_id = node.node_id
        self._page_sender.stop(node_id)
        self._merger.drop_sender(node_id)
        self.last_joined_lsn = self._outbox.lsn
        if self._outbox.is_shared:
            self._standbys[node_id] = _AttachedStandby(node, VersionVector(), now, StandbyStage.IN_SYNC, LSN_MAX)
            return
        self._standbys[node_id] = _AttachedStandby(node, VersionVector(message.version_vector), now)
        self._update_durability(now)
        if all(map(self._outbox.version_vector.covers, message.version_vector)) and not message.has_unreplicated:
            self._catch_up(node_id, now)
            return
        self._merger.expect_pages(node_id, self._term, lambda now: self._on_merged(node_id, now))
        self._outbox.send(node_id, msg.Wanted(self._term, self._outbox.version_vector.commit_ids()))

    def _on_merged(self, node_id: int, now: float) -> None:
        """After merging a standby's rows, notify the leader and start catching the standby up."""
        self.last_joined_lsn = self._outbox.lsn
        self._on_merge_complete(now)
        if node_id in self._standbys:
            self._catch_up(node_id, now)

    def _catch_up(self, node_id: int, now: float) -> None:
        """Start sending a standby its missing rows. From now on it also receives every new commit."""
        standby = self._standbys[node_id]
        standby.stage = StandbyStage.CATCHING_UP
        standby.since = now
        standby.unconfirmed.append(_UnconfirmedCommits(0, self._outbox.version_vector.commit_ids()))
        # Pages do not contain the commit in flight, and that commit was streamed before this standby attached.
        if self._in_flight is not None:
            standby.unconfirmed.append(_UnconfirmedCommits(self.last_lsn, self._in_flight.version_vector))
            for part in _split_commit(self._term, self._in_flight, self.last_lsn):
                self._outbox.send(node_id, part)
        self._page_sender.start(node_id, self._term, standby.version_vector)

    def on_peer_down(self, node_id: int, now: float, *, is_orderly: bool) -> None:
        """Remove a disconnected scheduler, and persist its replication progress.

        If it was the last standby and did not shut down cleanly, replies wait briefly for it to return.
        """
        standby = self._standbys.pop(node_id, None)
        self._expected.discard(node_id)
        if standby is None:
            if not self._expected and not self._is_replicated:
                self._update_durability(now, 0.0)  # No other standby is expected, so stop waiting immediately.
            return
        self._page_sender.stop(node_id)
        self._merger.drop_sender(node_id)
        if standby.stage in (StandbyStage.IN_SYNC, StandbyStage.STALLED):
            in_sync_until = now if standby.behind_since is None else standby.behind_since
            self._persist_standby(standby, in_sync_until)
            self._outbox.emit_now(AnnounceNode("standby.gone", node_id, standby.info.name))
        self._update_durability(now, 0.0 if is_orderly else self._context.settings.lost_standby_wait_s)

    def persist_in_sync(self, now: float) -> None:
        """Persist which standbys are in sync. A scheduler that is out of sync for days is no longer waited for."""
        for node_id in self.in_sync:
            self._persist_standby(self._standbys[node_id], now)

    def _persist_standby(self, standby: _AttachedStandby, in_sync_at: float) -> None:
        """Store when a standby was last in sync, and which commits it has acknowledged."""
        self._nodes.write_scheduler(standby.info, self._context.utc(in_sync_at), standby.confirmed.commit_ids())

    def has_acknowledged(self, node_id: int, commit_id: msg.CommitId) -> bool:
        """Whether an attached standby has acknowledged a commit, of any term."""
        standby = self._standbys.get(node_id)
        return standby is not None and standby.confirmed.covers(commit_id)

    @property
    def expects_replica(self) -> bool:
        """Whether a task accepted now will be replicated: a standby is in sync, or is expected early in the term."""
        if self._outbox.is_shared:
            return self._outbox.is_store_replicated
        return bool(self.in_sync) or (self._outbox.needs_replication and not self._is_replicated)

    @property
    def in_sync(self) -> list[int]:
        return sorted(node_id for node_id, standby in self._standbys.items() if standby.stage is StandbyStage.IN_SYNC)

    @property
    def last_synced_at(self) -> float:
        """The monotonic time at which an in-sync standby most recently caught up; -inf if there is none."""
        return max((self._standbys[node_id].since for node_id in self.in_sync), default=-inf)

    def unsynced_schedulers(self, now: float) -> list[msg.NodeRow]:
        """Return the schedulers that were recently part of the cluster but are not in sync now."""
        return self._nodes.absent_schedulers(self._context.utc(now), (self._term.node_id, *self.in_sync))

    @property
    def is_merging(self) -> bool:
        return self._merger.is_busy

    def has_all_commits(self, now: float) -> bool:
        """Whether we have every other scheduler's commits."""
        return not self._merger.is_busy and not self.unsynced_schedulers(now)

    def is_caught_up(self, node_id: int) -> bool:
        """Whether a standby is in sync and has acknowledged every commit so far."""
        standby = self._standbys.get(node_id)
        return standby is not None and standby.stage is StandbyStage.IN_SYNC and standby.acknowledged >= self.last_lsn

    def views(self, now: float) -> list[StandbyView]:
        """Return each standby scheduler's replication stage and lag, for status displays."""
        views = []
        for node_id, standby in sorted(self._standbys.items()):
            is_catching_up = standby.stage is StandbyStage.CATCHING_UP
            lag_commits = 0 if is_catching_up else max(0, self.last_lsn - standby.acknowledged)
            lag_s = 0.0 if standby.behind_since is None else now - standby.behind_since
            views.append(
                StandbyView(node_id, standby.stage.value, lag_commits, lag_s, self._page_sender.sent_count(node_id))
            )
        return views

    # -- Streaming commits ---------------------------------------------------------------------------------------------

    def stream(self, commit: Commit, lsn: int, now: float) -> None:
        """Send a commit to the standbys, so that they write it concurrently with the leader."""
        self._in_flight = commit
        self.last_lsn = lsn
        if self._stalls_at == inf:  # No standby was behind until now.
            self._progress_at = now
        if self._outbox.is_shared:
            return
        receivers = [
            (node_id, standby)
            for node_id, standby in self._standbys.items()
            if standby.stage is not StandbyStage.MERGING
        ]
        parts = _split_commit(self._term, commit, lsn) if receivers else []
        for node_id, standby in receivers:
            for part in parts:
                self._outbox.send(node_id, part)
            if len(commit.version_vector) > 1:  # The commit also brings merged commits of other terms.
                standby.unconfirmed.append(_UnconfirmedCommits(lsn, commit.version_vector))
            if standby.behind_since is None:
                standby.behind_since = now

    def on_committed(self) -> None:
        """Record that the in-flight commit is durable, so pages read from now on include it."""
        self._in_flight = None

    def on_replicated(self, sender: int, message: msg.Replicated, now: float) -> None:
        """Handle a standby's acknowledgment up to an LSN, and release the effects that were waiting for it."""
        standby = self._standbys.get(sender)
        if standby is None or message.term != self._term or standby.stage is StandbyStage.MERGING:
            return
        standby.acknowledged = max(standby.acknowledged, message.lsn)
        standby.confirmed.advance(msg.CommitId(self._term, message.lsn))
        while standby.unconfirmed and standby.unconfirmed[0].lsn <= message.lsn:
            for commit_id in standby.unconfirmed.popleft().commit_ids:
                standby.confirmed.advance(commit_id)
        is_caught_up = standby.acknowledged >= self.last_lsn
        standby.behind_since = None if is_caught_up else now
        if standby.stage is StandbyStage.CATCHING_UP or (standby.stage is StandbyStage.STALLED and is_caught_up):
            is_new = standby.stage is StandbyStage.CATCHING_UP
            standby.stage = StandbyStage.IN_SYNC
            standby.since = now
            self._log("info", "standby in sync", node=standby.info.name, lsn=message.lsn)
            self._persist_standby(standby, now)
            if is_new:
                self._outbox.emit_now(AnnounceNode("standby.in_sync", sender, standby.info.name))
            self._update_durability(now)
        if standby.stage is not StandbyStage.IN_SYNC:
            return
        self._progress_at = now
        self._outbox.emit_now(*self._outbox.on_replicated(message.lsn))

    @property
    def min_acknowledged_lsn(self) -> int:
        """The LSN of the last commit that every in-sync standby has acknowledged."""
        lsns = (standby.acknowledged for standby in self._standbys.values() if standby.stage is StandbyStage.IN_SYNC)
        return min(lsns, default=LSN_MAX)

    def await_replication(self, call: int) -> None:
        """Reply to `call` once every in-sync standby has all commits streamed so far."""
        self._waiting_calls.append((call, self.last_lsn))

    def reply_to_waiting_calls(self, *, is_closing: bool = False) -> None:
        """Reply to `await_replication` calls whose commits have reached the standbys, or to all if `is_closing`."""
        while self._waiting_calls:
            call, lsn = self._waiting_calls[0]
            if not is_closing and lsn > self.min_acknowledged_lsn:
                break
            self._waiting_calls.popleft()
            self._outbox.emit_now(Reply(call, None))

    # -- Durability ----------------------------------------------------------------------------------------------------

    def _update_durability(self, now: float, wait_max_s: float = inf) -> None:
        """Update whether client replies wait for a standby's acknowledgment.

        They do while a standby is in sync. After the last one is lost, they keep waiting for `replication_wait_s`, at
        most `wait_max_s`, in case it returns.
        """
        self._outbox.requires_replica = self._context.settings.min_replicas > 0
        if self._outbox.is_shared:
            return
        if self.in_sync:
            self._stop_waiting_at = None
            if not self._is_replicated:
                self._outbox.needs_replication = self._is_replicated = True
                self._progress_at = now
                self._announce("durability.replicated", "all tasks are replicated to a standby")
        elif self._outbox.needs_replication:
            waited_s = now - self._progress_at if self._outbox.lag else 0.0
            grace_s = max(0.0, self._context.settings.replication_wait_s - waited_s)
            self._stop_waiting_at = now + min(grace_s, wait_max_s)

    def tick(self, now: float) -> None:
        """Mark slow standbys as stalled, and fall back to local durability if the wait for a standby has expired."""
        if now >= self._stalls_at:
            self._mark_stalled(now)
        if self._stop_waiting_at is not None and now >= self._stop_waiting_at:
            self._stop_waiting_at = None
            self._is_replicated = False
            message = "no standby is in sync: new tasks are stored only on this machine's disk"
            self._log("warning", "durability is local", reason=message)
            self._announce("durability.local", message)
            self._outbox.emit_now(*self._outbox.stop_awaiting_replication())

    def _mark_stalled(self, now: float) -> None:
        """Stop counting standbys as in sync if they have been behind for too long, and warn about them."""
        for standby in self._standbys.values():
            if now >= self._stall_deadline(standby):
                standby.stage = StandbyStage.STALLED
                standby.since = now
                self._log("warning", "standby is falling behind", node=standby.info.name)
                self._outbox.emit_now(AnnounceNode("standby.behind", standby.info.node_id, standby.info.name))
        self._update_durability(now)

    @property
    def _stalls_at(self) -> float:
        """The earliest time at which a lagging in-sync standby will count as stalled."""
        return min(map(self._stall_deadline, self._standbys.values()), default=inf)

    def _stall_deadline(self, standby: _AttachedStandby) -> float:
        """Return when this standby stalls unless it acknowledges a commit; inf if it is up to date or not in sync."""
        if standby.stage is not StandbyStage.IN_SYNC or standby.behind_since is None:
            return inf
        return standby.behind_since + 2 * self._context.settings.replication_wait_s

    def next_deadline(self, now: float) -> float | None:
        """Return when `tick` next needs to run or `hand_over_target` may change."""
        lower = [self._hand_over_at(node_id) for node_id in self._standbys if node_id < self._term.node_id]
        due = [time for time in lower if now < time < inf]
        return earliest(self._stop_waiting_at, None if self._stalls_at == inf else self._stalls_at, *due)

    # -- Handover ------------------------------------------------------------------------------------------------------

    def hand_over_target(self, now: float) -> int | None:
        """Return a standby with a lower node ID than ours that has been in sync long enough to lead, or None."""
        for node_id in self.in_sync:
            if node_id < self._term.node_id and now >= self._hand_over_at(node_id):
                return node_id
        return None

    def _hand_over_at(self, node_id: int) -> float:
        """Return when this standby may take over. It must have been in sync for a while, longer if it flaps."""
        standby = self._standbys[node_id]
        if standby.stage is not StandbyStage.IN_SYNC:
            return inf
        wait_s = self._context.scheduler.flaps.leadership_delay_s(
            node_id, standby.since, self._context.settings.hand_over_after_s
        )
        return max(standby.since + wait_s, standby.may_lead_at)

    def postpone_hand_over(self, node_id: int, now: float) -> None:
        if node_id in self._standbys:
            self._standbys[node_id].may_lead_at = now + HAND_OVER_RETRY_S

    def _announce(self, kind: str, detail: str) -> None:
        self._outbox.emit_now(AnnounceNode(kind, self._term.node_id, detail))

    def _log(self, level: str, event: str, **fields: object) -> None:
        self._outbox.emit_now(Log(level, event, fields))


def _split_commit(term: msg.Term, commit: Commit, lsn: int) -> list[msg.Replicate]:
    """Split a commit into messages that fit into frames. Most commits are one message."""
    rows = [*commit.inserted, *commit.updated]
    tasks = list(batches(rows, task_bytes, PAGE_BYTES, PART_ROWS))
    purged = list(batches(commit.purged, len, PAGE_BYTES, PAGE_BYTES))
    metadata = list(batches(commit.metadata, encoded_bytes, PAGE_BYTES, PART_ROWS))
    others = tuple(commit_id for commit_id in commit.version_vector if commit_id.term != term)
    if max(len(tasks), len(purged), len(metadata)) <= 1 and sum(map(task_bytes, rows)) <= PAGE_BYTES:
        whole = tuple(rows), tuple(commit.purged)
        return [msg.Replicate(term, lsn, *whole, others, is_last=True, metadata=tuple(commit.metadata))]
    empty = msg.Replicate(term, lsn, (), (), (), is_last=False)
    parts = [replace(empty, rows=part) for part in tasks]
    parts += [replace(empty, purged=part) for part in purged]
    parts += [replace(empty, metadata=part) for part in metadata]
    parts[-1] = replace(parts[-1], version_vector=others, is_last=True)
    return parts
