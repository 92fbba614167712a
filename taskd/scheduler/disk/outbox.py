"""Group commit: an effect waits until the rows that it depends on are durable and, on a leader, replicated.

While one commit is in flight, the next (open) commit collects changes. A commit thus holds one step when the scheduler
is idle, and many when it is busy.

This module enforces taskd's one ordering rule: no effect is released until the rows of its own step and of all earlier
steps are durable on this node and, while any standby is in sync, on a standby too. New commits proceed while earlier
ones wait for a standby.

An lsn is a commit's sequence number within its term.
"""

from collections import deque
from collections.abc import Callable, Iterable

from taskd.core.effects import Announce, Change, Commit, Effect, Purge, Reply, Send
from taskd.core.tasks.spec import NO_ATTEMPT, deciding_attempt
from taskd.core.tasks.task import Task
from taskd.errors import Unavailable
from taskd.protocol.messages import SENT_IMMEDIATELY, CommitId, Message, MetadataKey, MetadataRow, TaskRow, Term
from taskd.scheduler.disk.recent_changes import RecentChanges
from taskd.scheduler.disk.version_vector import VersionVector

NO_TERM = Term(0, 0, 0)
NO_REPLICA_MESSAGE = (
    "no standby is in sync, but min_replicas requires one: submit again when `taskd cluster status` shows one"
)


class Continue(Effect, frozen=True):
    """Call `callback` with the current time. The Node handles this effect itself, so the shell never sees it."""

    callback: Callable[[float], None]


class Outbox:
    """The rows that are not yet durable, and the effects that wait for them.

    `version_vector` holds the durable commits, and `recent_changes` the tasks that recent commits changed.
    """

    def __init__(self, *, is_shared: bool = False) -> None:
        self.is_shared = is_shared  # Other schedulers write to the same database while we do not lead.
        self.is_store_replicated = False  # The shared database writes to two disks.
        self.term = NO_TERM  # the term under which our own rows are written
        self.lsn = 0  # the number of the open commit, from 1; 0 while we do not lead
        self.version_vector = VersionVector()
        self.recent_changes = RecentChanges(self.version_vector)
        self.durable_metadata: dict[MetadataKey, MetadataRow] = {}  # as of `version_vector`
        self.last_purge: CommitId | None = None
        # Unreplicated rows are those on disk, or being written, that `version_vector` does not cover.
        self.has_unreplicated = False
        self._has_old_unreplicated = False  # unreplicated rows from before this process, not in `recent_changes`
        self.needs_replication = False  # a standby is (or just was) in sync: effects wait for its acknowledgment
        self.is_disk_low = False  # there is not enough free space for new tasks
        self.requires_replica = False  # a reply that would promise local durability becomes an error
        self._seq = 0
        self._replicated_lsn = 0  # the last commit of our term that a standby has acknowledged
        self._open_batch = _Batch()
        self._in_flight: _Batch | None = None
        # Batches that are durable on this node, and that no standby has acknowledged yet.
        self._awaiting_replication: deque[_Batch] = deque()
        self._is_broken = False  # a commit failed: this process makes no more decisions
        self._immediate_effects: list[Effect] = []

    # -- Terms ---------------------------------------------------------------------------------------------------------

    def load(
        self, version_vector: Iterable[CommitId], last_purge: CommitId | None, *, has_unreplicated: bool = False
    ) -> None:
        """Restore the state that was loaded from the database.

        `has_unreplicated` means that the version vector does not cover some rows, e.g. after an interrupted merge.
        """
        self.version_vector = VersionVector(version_vector)
        self.recent_changes = RecentChanges(self.version_vector)
        self.last_purge = last_purge
        self.has_unreplicated = self._has_old_unreplicated = has_unreplicated

    def start_term(self, term: Term) -> None:
        """Write under a new term from now on, and make it durable with the next commit."""
        self.term = term
        self.lsn = 1
        self._replicated_lsn = 0
        self.needs_replication = False
        self._open_batch.greatest_term = term

    def write_greatest_term(self, term: Term) -> None:
        """Persist the greatest leader term seen so far with the next commit."""
        self._open_batch.greatest_term = term

    def resign(self) -> list[Effect]:
        """Stop leading: drop the rows of the open commit, and all effects that wait for our commits.

        A commit in flight continues. Returns the dropped effects, so that their clients can be notified.
        """
        dropped: list[Effect] = []
        for batch in self._batches():
            if batch.lsn or batch is self._open_batch:
                dropped += batch.effects
                batch.effects = []
        self._awaiting_replication.clear()
        before = self._open_batch
        self._open_batch = _Batch()
        self._open_batch.greatest_term = before.greatest_term
        if before.has_unreplicated is not None:
            # The changes that would have covered the unreplicated rows are dropped.
            self.has_unreplicated = self._open_batch.has_unreplicated = True
        self.term = NO_TERM
        self.lsn = 0
        self.needs_replication = False
        if self.is_shared:
            self.recent_changes.forget_all()
        return dropped

    def on_fenced(self, seq: int) -> None:
        """Discard the commit in flight, which a shared database rejected because another scheduler leads.

        If we still lead under the term of that commit, the caller must call `resign` first.
        """
        assert seq == self._seq, (seq, self._seq)
        self._in_flight = None

    def reload(self, version_vector: Iterable[CommitId]) -> None:
        """Set the version vector that was read from a shared database when we took the lead."""
        self.version_vector = VersionVector(version_vector)

    # -- Writing -------------------------------------------------------------------------------------------------------

    def insert(self, task: Task) -> None:
        self._open_batch.inserted[task.id] = task

    def update(self, task: Task) -> None:
        """Write a changed task. The row is encoded from the task's state at the time the commit is sent to disk."""
        if task.id not in self._open_batch.inserted:
            self._open_batch.updated[task.id] = task
            if self._open_batch.amended:
                self._open_batch.amended.discard(task.id)

    def amend(self, task: Task) -> None:
        """Write new information about a task whose state is unchanged, without notifying clients of a state change."""
        if task.id not in self._open_batch.inserted:
            if task.id not in self._open_batch.updated:
                self._open_batch.amended.add(task.id)
            self._open_batch.updated[task.id] = task

    def write_metadata(self, row: MetadataRow) -> None:
        self._open_batch.metadata[row.key] = row

    def purge(self, ids: list[bytes]) -> None:
        self._open_batch.purged += ids

    def repeat_purge(self, task_id: bytes) -> None:
        """Resend a task's purge to the standbys, unless this commit writes the task again."""
        self._open_batch.purged_again.append(task_id)

    def write_received_rows(self, rows: Iterable[TaskRow]) -> None:
        """Write rows from another scheduler. The store skips a row unless it is newer than the stored row."""
        self._open_batch.received_rows += rows

    def apply_remote_purge(self, purge: Purge) -> None:
        self._open_batch.purges.append(purge)

    def advance_version_vector(self, commit_ids: Iterable[CommitId]) -> None:
        version_vector = self._open_batch.version_vector
        for commit_id in commit_ids:
            if commit_id.lsn > max(self.version_vector.lsn_of(commit_id.term), version_vector.get(commit_id.term, 0)):
                version_vector[commit_id.term] = commit_id.lsn

    def set_has_unreplicated(self, *, has_unreplicated: bool) -> None:
        """Persist with the next commit whether we have rows that our version vector does not cover.

        Such rows exist when only some of another scheduler's rows have arrived. The flag ensures that they are still
        replicated, even after a restart.
        """
        if has_unreplicated != self.has_unreplicated:
            self.has_unreplicated = self._open_batch.has_unreplicated = has_unreplicated

    def record_purge(self, commit_id: CommitId) -> None:
        """Persist the commit ID of the latest task purge that this scheduler has applied."""
        self._open_batch.last_purge = commit_id

    # -- Effects -------------------------------------------------------------------------------------------------------

    def send(self, node_id: int, message: Message) -> None:
        """Send a message: immediately if it is in SENT_IMMEDIATELY, else once everything written so far is durable."""
        emit = self.emit_now if type(message) in SENT_IMMEDIATELY else self.after_durable
        emit(Send(node_id, message))

    def after_durable(self, effect: Effect) -> None:
        """Release `effect` when everything written so far is durable."""
        self._open_batch.effects.append(effect)

    def emit_now(self, *effects: Effect) -> None:
        """Release these effects without waiting. They must not depend on anything that is not yet durable."""
        self._immediate_effects += effects

    def pop_immediate(self) -> list[Effect]:
        """Return the effects that do not wait. They must be executed before the effects from `release`."""
        effects = self._immediate_effects
        self._immediate_effects = []
        return effects

    # -- Queries -------------------------------------------------------------------------------------------------------

    @property
    def commit_id(self) -> CommitId:
        """The ID of the open commit, which is collecting changes."""
        return CommitId(self.term, self.lsn)

    def covers(self, commit_id: CommitId) -> bool:
        """Whether the version vector will cover this commit when everything written so far is durable."""
        if self.version_vector.covers(commit_id) or (commit_id.term == self.term and commit_id.lsn <= self.lsn):
            return True
        return any(commit_id.lsn <= batch.version_vector.get(commit_id.term, 0) for batch in self._batches())

    def written_metadata(self) -> list[MetadataRow]:
        """Return the durable metadata, followed by the rows and removals of the commit in flight."""
        in_flight = self._in_flight.metadata.values() if self._in_flight is not None else ()
        return [*self.durable_metadata.values(), *in_flight]

    def __contains__(self, task_id: bytes) -> bool:
        """Whether a task has a pending write."""
        in_flight = self._in_flight
        return task_id in self._open_batch or (in_flight is not None and task_id in in_flight)

    def will_announce(self, task_id: bytes) -> bool:
        """Whether a task has a pending state change. Amendments do not count."""
        batches = (self._open_batch, self._in_flight)
        return any(batch is not None and task_id in batch and task_id not in batch.amended for batch in batches)

    def is_outdated(self, task_id: bytes, row: TaskRow | None) -> bool:
        """Whether a task is changing, or has changed since this row, or its absence, was read."""
        return task_id in self or self.recent_changes.is_outdated(task_id, row)

    @property
    def is_idle(self) -> bool:
        """Whether nothing waits to become durable, on this node or on a standby."""
        return self.is_durable and not self._awaiting_replication

    @property
    def is_durable(self) -> bool:
        """Whether nothing waits to become durable on this node."""
        return self._in_flight is None and not self._open_batch.has_rows

    @property
    def lag(self) -> int:
        """The number of commits that are durable on this node, but not yet on a standby."""
        return len(self._awaiting_replication)

    # -- Commits -------------------------------------------------------------------------------------------------------

    def release(self) -> list[Effect]:
        """Return what can proceed now: the next commit if there are rows to write, or else the effects that waited for
        it.

        Returns nothing while a commit is in flight, or after one has failed.
        """
        if self._in_flight is not None or self._is_broken:
            return []
        if self._open_batch.has_rows:
            return [self._next_commit()]
        effects = self._open_batch.effects
        self._open_batch.effects = []
        if not effects:
            return []
        if self._awaiting_replication:
            self._awaiting_replication[-1].effects += effects  # Keep the order: earlier effects are still waiting.
            return []
        # These effects depend only on earlier commits, so they have the durability of our last commit.
        last_lsn = self.lsn - 1
        is_last_commit_replicated = 0 < last_lsn <= self._replicated_lsn
        return self._with_durability(effects, is_replicated=is_last_commit_replicated)

    def on_committed(self, seq: int) -> list[Effect]:
        """Handle the in-flight commit becoming durable. Return its effects, unless they must also wait for a
        standby.
        """
        batch = self._in_flight
        assert batch is not None
        assert seq == self._seq, (seq, self._seq)
        self._in_flight = None
        for commit_id in batch.commit_ids():
            self.version_vector.advance(commit_id)
        for row in batch.metadata.values():
            row.apply_to(self.durable_metadata)
        # Free the rows: a batch that is waiting for replication needs only its effects.
        batch.inserted = {}
        batch.updated = {}
        batch.received_rows = []
        # The batch has none of our decisions, so it needs no replication. Its effects only have to stay in order.
        if not batch.lsn:
            if self._awaiting_replication:
                self._awaiting_replication[-1].effects += batch.effects
                return []
            return batch.effects
        self._awaiting_replication.append(batch)
        return self._pop_released()

    def on_replicated(self, lsn: int) -> list[Effect]:
        """Record that a standby acknowledged our term up to `lsn`. Return the effects that waited for those commits."""
        self._replicated_lsn = max(self._replicated_lsn, lsn)
        return self._pop_released()

    def stop_awaiting_replication(self) -> list[Effect]:
        """Stop waiting for standbys, because none is in sync. Return the effects that were waiting for one."""
        self.needs_replication = False
        return self._pop_released()

    def _pop_released(self) -> list[Effect]:
        """Remove the durable batches that no longer wait for a standby, oldest first, and return their effects."""
        released: list[Effect] = []
        waiting = self._awaiting_replication
        while waiting:
            is_replicated = waiting[0].lsn <= self._replicated_lsn
            if self.needs_replication and not is_replicated:
                break
            batch = waiting.popleft()
            released += self._with_durability(batch.effects, is_replicated=is_replicated)
        return released

    def _with_durability(self, effects: list[Effect], is_replicated: bool) -> list[Effect]:
        """Return the effects, marking each reply to a write as "replicated" or "local".

        If a replica is required and the write has none, the reply becomes an Unavailable error instead.
        """
        is_replicated |= self.is_store_replicated
        durability = "replicated" if is_replicated else "local"
        is_rejected = self.requires_replica and not is_replicated
        result: list[Effect] = []
        for effect in effects:
            if type(effect) is not Reply or not effect.promises_durability:
                result.append(effect)
            elif is_rejected:
                result.append(Reply(effect.call, Unavailable(NO_REPLICA_MESSAGE), "", promises_durability=True))
            else:
                result.append(Reply(effect.call, effect.value, durability, promises_durability=True))
        return result

    def on_commit_failed(self) -> list[Effect]:
        """Drop all waiting effects and never release any again, because a commit failed.

        Returns the dropped effects, so that their clients can be notified.
        """
        self._is_broken = True
        dropped = [effect for batch in self._batches() for effect in batch.effects]
        self._awaiting_replication.clear()
        self._open_batch = _Batch()
        self._in_flight = None
        return dropped

    def _batches(self) -> list[_Batch]:
        """Return all batches that can have waiting effects, oldest first."""
        if self._in_flight is None:
            return [*self._awaiting_replication, self._open_batch]
        return [*self._awaiting_replication, self._in_flight, self._open_batch]

    def _next_commit(self) -> Commit:
        """Turn the writes batched so far into the next database commit, and start a new batch.

        This encodes the changed tasks and records them in `recent_changes`. Their new states are announced once the
        commit is durable.
        """
        self._seq += 1
        batch = self._open_batch
        self._open_batch = _Batch()
        self._in_flight = batch
        commit_id = self.commit_id
        if self.lsn:  # We lead, so the commit gets the next number of our term.
            self.lsn += 1
            batch.lsn = batch.version_vector[commit_id.term] = commit_id.lsn
            if batch.purged_again:
                received_ids = {row.id for row in batch.received_rows}
                batch.purged += [id for id in batch.purged_again if id not in batch and id not in received_ids]
            if batch.purged:
                batch.last_purge = commit_id

        changed = (*batch.inserted.values(), *batch.updated.values())
        assert self.lsn or not changed, "only a leader may write tasks"
        inserted = [task.row(commit_id) for task in batch.inserted.values()]
        updated = [task.row(commit_id) for task in batch.updated.values()]
        changes = [build_change(task, commit_id) for task in changed if task.id not in batch.amended]

        self.recent_changes.record(commit_id, [*batch.inserted, *batch.updated])
        # A page's version vector may be older than the commits that have arrived since the page was read.
        batch.version_vector = {
            term: lsn for term, lsn in batch.version_vector.items() if lsn > self.version_vector.lsn_of(term)
        }
        if batch.has_unreplicated is False and self._has_old_unreplicated:
            self._has_old_unreplicated = False
            self.recent_changes.forget_before([*self.version_vector.commit_ids(), *batch.commit_ids()])
        for row in batch.received_rows:
            if not self.recent_changes.is_outdated(row.id, row):
                self.recent_changes.record(row.commit_id, [row.id])
        self.recent_changes.forget(batch.purged)
        if batch.purges:
            self.recent_changes.forget_all()

        if batch.last_purge is not None:
            self.last_purge = batch.last_purge
        if changes:
            batch.effects.append(Announce(changes))
        return Commit(
            seq=self._seq,
            term=batch.greatest_term,
            inserted=inserted,
            updated=updated,
            replicated=batch.received_rows,
            purged=batch.purged,
            purges=batch.purges,
            version_vector=batch.commit_ids(),
            last_purge=batch.last_purge,
            has_unreplicated=batch.has_unreplicated,
            metadata=list(batch.metadata.values()),
            commit_id=commit_id if batch.lsn else None,
        )


class _Batch:
    """One commit's changes, and the effects that wait for them.

    Not a Struct, because the fields are read several times for every task.
    """

    __slots__ = (
        "amended",
        "effects",
        "greatest_term",
        "has_unreplicated",
        "inserted",
        "last_purge",
        "lsn",
        "metadata",
        "purged",
        "purged_again",
        "purges",
        "received_rows",
        "updated",
        "version_vector",
    )

    def __init__(self) -> None:
        self.lsn = 0  # the commit's number in our term; 0 if the batch has none of our decisions
        self.effects: list[Effect] = []
        self.greatest_term: Term | None = None
        self.inserted: dict[bytes, Task] = {}
        self.updated: dict[bytes, Task] = {}
        self.amended: set[bytes] = set()  # the tasks in `updated` whose state has not changed
        self.metadata: dict[MetadataKey, MetadataRow] = {}
        self.received_rows: list[TaskRow] = []
        self.purged: list[bytes] = []  # IDs of the tasks that this commit deletes
        self.purged_again: list[bytes] = []  # IDs of tasks deleted earlier, whose purge is resent to the standbys
        self.purges: list[Purge] = []  # ID ranges in which to delete the tasks that another scheduler purged
        self.version_vector: dict[Term, int] = {}
        self.last_purge: CommitId | None = None
        self.has_unreplicated: bool | None = None

    def __contains__(self, task_id: bytes) -> bool:
        return task_id in self.inserted or task_id in self.updated

    @property
    def has_rows(self) -> bool:
        """Whether the batch has anything to write: tasks, purges, metadata or replication state."""
        if self.inserted or self.updated or self.received_rows:
            return True
        if self.purged or self.purged_again or self.purges:
            return True
        if self.metadata or self.version_vector:
            return True
        return self.greatest_term is not None or self.has_unreplicated is not None

    def commit_ids(self) -> list[CommitId]:
        return [CommitId(term, lsn) for term, lsn in self.version_vector.items()]


def build_change(task: Task, commit_id: CommitId) -> Change:
    """Build the state-change event for waiting clients and event streams."""
    record = task.record
    spec = task.spec
    attempt = deciding_attempt(record) or NO_ATTEMPT
    report = attempt.report if task.finished_s else b""
    reason = record.reason or attempt.reason
    # Positional arguments are faster, and this runs for every change of every task.
    return Change(
        task.id,
        task.state,
        task.changed_s,
        attempt.number,
        attempt.worker,
        report,
        reason,
        commit_id,
        spec.name,
        spec.owner,
        0,
        record.reason_code,
        attempt.ended_utc - attempt.started_utc if task.finished_s and attempt.started_utc else None,
        record.has_succeeded_twice,
    )
