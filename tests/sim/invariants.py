"""The invariant checker, which knows the guarantees of PROTOCOL.md but not how they are implemented.

It observes disk writes, messages to nodes and clients, and process starts and exits, and raises Violation. The numbers
refer to the list of invariants in docs/protocol.md. The checks on the final state are in final_checks.py.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.arrays import is_array
from taskd.core.tasks.privilege_guards import SUBMITTERS_LABEL
from taskd.core.tasks.spec import (
    NOTIFY,
    NOTIFYING_MAX,
    RAN_TWICE,
    REJECTIONS_KEPT,
    Attempt,
    Outcome,
    TaskSpec,
    TaskState,
)
from taskd.errors import TaskdError
from taskd.protocol import messages as msg
from taskd.protocol.messages import EMPTY_OFFER, AttemptEnded, AttemptKey, CommitId, TaskRow, Term
from tests.sim import history
from tests.sim.disk import Database, covers
from tests.sim.processes import SHARED_LOSS
from tests.sim.rows import inconsistency, is_final, key_of, missing_in, rank, record_of, spec_of, token_of
from tests.sim.sweep_rules import SweepRules
from tests.sim.trace_format import short
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.clients import ClientRequest
    from tests.sim.host import Host
    from tests.sim.processes import Process
    from tests.sim.simulation import Simulation

EPOCH_JUMP_MAX = 1 << 20
REJECTION_FRESH_S = 3.0  # A response from another version must be honored for at least this long.
WORKER_GONE_REASON = "its worker is gone"  # Why a leader abandons an attempt.
# Wrong if the attempt still runs.
NOT_RUNNING_REASONS = ("its worker stopped", "its worker no longer has it", "its worker restarted")
_NO_FAILURES = (Outcome.OK, Outcome.LOST, Outcome.PREEMPTED, Outcome.RETURNED, Outcome.UNAVAILABLE)
NON_DIVERGING_FAULTS = {
    "start_failure",
    "kill",
    "kill_leader",
    "power",
    "blackout",
    "crash_amid",
    "die_before_commit",
    "die_after_commit",
    "stop",
    "poison",
    "restart",
    "changed_offer",
    "low_disk",
    "broken_worker",
    "adopted",
}
"""Faults that never produce two concurrent leaders, and thus no diverging histories."""
HELD_BACK = (TaskState.SCHEDULED, TaskState.WAITING)
COMMITTED_S = 0.01  # A daemon is notified of a written commit within this time.
StateBeforeWrite = tuple[Term | None, dict[bytes, TaskRow | None], dict[Term, int]]
"""The state before a commit: the highest term, the rows that it overwrites, and the version vector."""


class TermHistory:
    """One term: its leader, and every commit requested in it."""

    def __init__(self, term: Term, host: Host, since: float) -> None:
        self.term = term
        self.host = host
        self.since = since  # When the leader decided to claim leadership.
        self.boot = host.boot
        self.commits: dict[int, tuple[float, list[TaskRow], list[bytes]]] = {}
        self.seen_before: dict[Term, int] | None = None  # The leader's version vector when it first announced itself.
        # By host: its version vector when it received the claim.
        self.vectors_at_claim: dict[int, dict[Term, int]] = {}
        self.has_started = False
        self.is_announced = False
        self.replicated_lsn = 0  # The highest LSN that a standby has acknowledged.


class SyncedStandby:
    """An in-sync standby, as seen by its leader."""

    def __init__(self, term: Term, since: float, lsn: int) -> None:
        self.term = term
        self.since = since
        self.lsn = lsn  # The last acknowledged LSN.
        self.is_behind = False  # It was too slow on a commit, and does not count until it catches up.


class NodeKnowledge:
    """What one daemon process has learned from other nodes."""

    def __init__(self) -> None:
        self.reported: dict[int, msg.Leading] = {}
        self.reported_since: dict[int, float] = {}
        self.requested_at = 0.0  # When its latest commit was requested.
        self.written_at = 0.0  # When the previous commit was written; only one is in flight at a time.
        self.attached: dict[int, Term] = {}  # Standbys that attached on the current connection.
        self.synced: dict[int, SyncedStandby] = {}  # The attached standbys that are in sync with our term.
        self.handed_over_term: Term | None = None  # The term in which a leader handed over to this node.
        self.has_handed_over = False  # We handed over, so the successor must take over now.
        self.stalled_until = 0.0  # The end of a pause long enough for others to move on.
        self.term: Term | None = None  # The highest term that the worker has followed.
        self.allowed: dict[AttemptKey, None] = {}  # Attempts that a legitimate leader gave to this worker.
        self.acknowledged: dict[AttemptKey, None] = {}  # Outcomes that this worker may discard.
        self.to_announce: dict[bytes, int] = {}  # Results that supersede announced ones.
        self.lost_since: dict[int, float] = {}  # When each worker disconnected.
        # Each scheduler's latest version rejection, and when it arrived.
        self.refusals: dict[int, tuple[ev.VersionRejected, float]] = {}


class InvariantChecker:
    """Checks the invariants of one simulation."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.terms: dict[Term, TermHistory] = {}
        self.knowledge_by_host: dict[int, NodeKnowledge] = {}
        self.commit_ids: dict[int, CommitId | None] = {}  # By host: the ID of the commit in flight.
        self.minted: dict[AttemptKey, int] = {}  # The worker that each attempt was created for.
        self.alone: set[AttemptKey] = set()  # attempts that must not share a process
        self.closed: dict[AttemptKey, CommitId] = {}  # The commit that first closed each attempt.
        self.released: dict[bytes, None] = {}  # Tasks that some leader considered ready.
        self.launched: dict[AttemptKey, int] = {}
        self.ended: dict[AttemptKey, Outcome] = {}
        self.reported: dict[AttemptKey, int] = {}  # Outcomes as journaled by their workers.
        self.crashed: dict[AttemptKey, None] = {}  # Attempts whose supervisor may have lost their outcome.
        self.accepted: dict[bytes, str] = {}  # The durability reported for each accepted task.
        self.announced: dict[
            bytes, tuple[int, CommitId]
        ] = {}  # The highest-ranked announced result, and the commit that decided it.
        self.purged: dict[bytes, None] = {}
        # Per database: purged rows, with the version vector at the time.
        self.purged_rows: dict[Database, dict[bytes, dict[Term, int]]] = {}
        self.resubmitted: dict[bytes, None] = {}  # tasks that a client submitted again after they had been purged
        self.excused: dict[bytes, None] = {}  # Tasks with state that existed only on a lost disk.
        self.sweep_rules = SweepRules(self)
        self._launch_counts: Counter[bytes] = Counter()

    def launch_count(self, task_id: bytes) -> int:
        """Return how many attempts of a task have been launched."""
        return self._launch_counts[task_id]

    def knowledge(self, host: Host) -> NodeKnowledge:
        """Return the knowledge of the host's current daemon process."""
        return self.knowledge_by_host[host.index]

    # -- Process lifecycle ---------------------------------------------------------------------------------------------

    def on_started(self, host: Host) -> None:
        knowledge = self.knowledge_by_host[host.index] = NodeKnowledge()
        knowledge.term = host.journal.replay()[0]

    def on_daemon_gone(self, host: Host) -> None:
        """Discard the knowledge and obligations of a dead daemon."""
        self.knowledge_by_host[host.index] = NodeKnowledge()

    def on_version_refused(self, host: Host, event: ev.VersionRejected) -> None:
        """Record a response from a scheduler of another version."""
        if event.is_scheduler:
            self.knowledge(host).refusals[event.node_id] = (event, self.sim.engine.now)

    def on_stalled(self, host: Host) -> None:
        """Record that a daemon resumed after a pause that was reported to it."""
        self.knowledge(host).stalled_until = self.sim.engine.now

    def on_power_lost(self, host: Host) -> None:
        """Record that the machine's supervisor has lost all its attempts."""
        self.crashed.update((key, None) for key, worker in self.launched.items() if worker == host.node_id)

    def on_exit(self, host: Host, status: int) -> None:
        """Check that a stopped daemon leaves no attempts running."""
        if status == 0 and host.should_stop_tasks and host.processes.running:
            raise Violation(
                "18", f"{host.name} was stopped, but {len(host.processes.running)} of its attempts still run"
            )

    def on_journal_cut(self, host: Host) -> None:
        """Hook for a journal tail lost in a power failure. Nothing is checked."""

    def on_peer_lost(self, host: Host, node_id: int) -> None:
        """Record that a daemon noticed a lost connection."""
        knowledge = self.knowledge(host)
        knowledge.reported.pop(node_id, None)
        knowledge.attached.pop(node_id, None)
        knowledge.synced.pop(node_id, None)
        knowledge.lost_since.setdefault(node_id, self.sim.engine.now)
        # A peer lost during a claim is skipped, unless it reconnects in time to be queried again.
        lost = [other.index for other in self.sim.hosts if other.node_id == node_id]
        for term_history in self.terms.values():
            if term_history.boot == host.boot and not term_history.is_announced:
                for index in lost:
                    term_history.vectors_at_claim.pop(index, None)

    def on_database_lost(self, host: Host, new: Database) -> None:
        """Excuse the state that exists only on a disk that is about to be wiped or restored from a backup."""
        others = [other.database for other in self.sim.hosts if other is not host and other.is_scheduler]
        self.excuse(host.database, [*others, new])

    def _disk(self, host: Host) -> Database:
        """Return the scheduler's durable state, including commits that a shared database lost and its leader will
        rewrite.
        """
        shared = self.sim.shared
        return shared.lost[-1] if shared is not None and shared.lost else host.database

    def excuse(self, old: Database, rest: Sequence[Database]) -> None:
        """Exempt from durability checks the tasks with state that exists only in `old`."""
        for task_id, row in old.rows.items():
            replicas = [(database.rows[task_id], database) for database in rest if task_id in database.rows]
            # Rows that a standby received before catching up do not count as replicas.
            if all(
                missing_in(rest, row) or not covers(database.version_vector, rest.commit_id)
                for rest, database in replicas
            ):
                self.excused[task_id] = None
        self.purged_rows.pop(old, None)

    # -- Disks ---------------------------------------------------------------------------------------------------------

    def on_commit_requested(self, host: Host, commit: fx.Commit, requested_at: float | None = None) -> None:
        """Record and check a commit when it is requested, because peers may receive it before it is written."""
        term = commit.term
        knowledge, now = self.knowledge(host), self.sim.engine.now if requested_at is None else requested_at
        # A claim abandoned before it was written still records its term, so that the epoch is not reused.
        is_claim = any(commit_id.term == term for commit_id in commit.version_vector)
        if (
            is_claim
            and term is not None
            and term not in self.terms
            and (term.node_id, term.boot) == (host.node_id, host.boot)
        ):
            # If the claim waited for another commit, the decision may predate messages received since.
            has_waited = now - knowledge.written_at < COMMITTED_S
            self._begin_term(host, term, decided_after=knowledge.requested_at if has_waited else now)
        knowledge.requested_at = now
        commit_id = self.commit_ids[host.index] = self._own_commit_id(host, commit)
        if commit_id is None:
            if commit.inserted or commit.updated:
                raise Violation("3", f"{host.name} writes tasks without being the leader of a term")
            for task_id in commit.purged:
                if task_id not in self.purged:
                    raise Violation("8", f"{host.name} removes {short(task_id)}, but no leader purged it")
            return
        term_history = self.terms[commit_id.term]
        if commit_id.lsn != len(term_history.commits) + 1:
            raise Violation("8", f"{host.name} assigns commit number {commit_id.lsn} after {len(term_history.commits)}")
        rows = [*commit.inserted, *commit.updated]
        term_history.commits[commit_id.lsn] = (self.sim.engine.now, rows, commit.purged)
        for row in commit.inserted:
            accepted = record_of(row.record).accepted
            # Resubmitted, or also submitted to another leader whose history does not show the purge.
            if row.id in self.purged and accepted is not None and not covers(host.database.version_vector, accepted):
                self.resubmitted[row.id] = None
        self.sweep_rules.check_commit(host, commit, commit_id)
        self.sim.schedules.check_commit(host, commit, commit_id)
        self.sim.tenants.check_commit(host, commit, commit_id, term_history.since, now)
        for row in rows:
            self._check_own_row(host, row, commit_id)
        for task_id in commit.purged:
            self._check_purge(host, task_id)

    def on_nothing_written(self, host: Host, requested_at: float) -> None:
        """Record a commit with nothing to write to a shared database. The next commit may have waited for it."""
        knowledge = self.knowledge(host)
        knowledge.requested_at, knowledge.written_at = requested_at, self.sim.engine.now

    def _own_commit_id(self, host: Host, commit: fx.Commit) -> CommitId | None:
        """Return the ID of a leader's new commit, or None for a standby, which can only repeat its own earlier
        commits.
        """
        for commit_id in commit.version_vector:
            if commit_id.term.node_id == host.node_id and commit_id.term.boot == host.boot:
                term_history = self.terms.get(commit_id.term)
                if term_history is None:
                    raise Violation("4", f"{host.name} decides under {commit_id.term}, which it never made durable")
                if commit_id.lsn > len(term_history.commits):
                    return commit_id
        return None

    def _begin_term(self, host: Host, term: Term, decided_after: float) -> None:
        greatest = host.database.term
        is_fenced = self.sim.shared is not None  # Two schedulers may claim the same epoch.
        if greatest is not None and term.epoch <= greatest.epoch and not is_fenced:
            raise Violation("4", f"{host.name} claims epoch {term.epoch} and has seen {greatest.epoch}")
        knowledge = self.knowledge(host)
        for node_id in host.peers.open if knowledge.handed_over_term is None else ():
            report = knowledge.reported.get(node_id)
            if report is None or knowledge.reported_since[node_id] > decided_after:
                continue
            # A node that still follows our predecessor has not learned of our last term yet.
            led = greatest if greatest is not None and greatest.node_id == host.node_id else None
            is_old = led is not None and report.term is not None and report.term.rank() < led.rank()
            if report.term is not None and report.term.node_id != host.node_id and not is_old:
                raise Violation("9", f"{host.name} claims leadership while {node_id} follows {report.term}")
            if report.may_lead and node_id < host.node_id and not knowledge.has_handed_over:
                raise Violation("9", f"{host.name} claims leadership while {node_id} is up and may lead")
        if knowledge.handed_over_term is None and not knowledge.has_handed_over:
            self._check_other_versions(host, decided_after)
        knowledge.handed_over_term, knowledge.has_handed_over = None, False
        for other in self.sim.hosts:  # A worker counts as absent until it registers, even if it is connected.
            knowledge.lost_since.setdefault(other.node_id, self.sim.engine.now)
        self.terms[term] = TermHistory(term, host, decided_after)

    def _check_other_versions(self, host: Host, decided_after: float) -> None:
        """Check that a claim does not conflict with recent responses from schedulers of other versions."""
        for node_id, (rejection, received_at) in self.knowledge(host).refusals.items():
            is_fresh = self.sim.engine.now - REJECTION_FRESH_S < received_at <= decided_after
            if not is_fresh or node_id in host.peers.open:
                continue
            if rejection.is_leader:
                raise Violation(
                    "29", f"{host.name} claims leadership while {rejection.name} leads with another version"
                )
            if rejection.is_newer and rejection.may_lead:
                raise Violation(
                    "29", f"{host.name} claims leadership while {rejection.name} would lead with a newer version"
                )

    def _check_own_row(self, host: Host, row: TaskRow, commit_id: CommitId) -> None:
        """Check a row that a leader writes in its own term."""
        if row.commit_id != commit_id:
            raise Violation("8", f"{host.name} writes {short(row.id)} as of {row.commit_id} in commit {commit_id}")
        if text := inconsistency(row):
            raise Violation("2", f"{host.name} writes {short(row.id)}: {text}")
        old = host.database.rows.get(row.id)
        record = record_of(row.record)
        self.sim.payloads.check_row(host, row)
        self.sim.snapshots.check_row(host, row, commit_id)
        self.sim.shortages.on_row(row)
        self.sim.services.check_row(host, row, commit_id)
        history.check_inputs(self.sim, host, row)
        self.sim.adoptions.on_row(host, row)
        self.sim.partitions.on_row(host, row, commit_id)
        for attempt in record.attempts:
            if attempt.report:
                self.sim.payloads.check_report(host, attempt.report)
        self._check_rejections(host, row)
        known = {token_of(attempt) for attempt in record_of(old.record).attempts} if old is not None else ()
        for attempt in record.attempts:
            key = key_of(row, attempt)
            is_closed = attempt.outcome is not None and not self.sim.adoptions.is_stale_loss(key, attempt)
            if is_closed and key not in self.closed:
                self.closed[key] = commit_id
                if attempt.outcome is Outcome.LOST:
                    self._check_grace_period(host, attempt, key, commit_id, is_cancelled=record.cancel_requested)
            if token_of(attempt) in known or key in self.minted:
                continue
            if (attempt.term, attempt.lsn) != (commit_id.term, commit_id.lsn):
                raise Violation("3", f"{host.name} records attempt {key}, which no leader created")
            if old is not None and is_final(old):
                raise Violation("10", f"{host.name} restarts {short(row.id)} after it finished")
            spec = spec_of(row.spec)
            # A task that one leader has queued by its clock stays queued.
            is_early = attempt.dispatched_utc < spec.not_before_utc
            if is_early and row.id not in self.released and (old is None or old.state in HELD_BACK):
                raise Violation("10", f"{host.name} starts {short(row.id)} too early")
            # If another leader's attempt is merged while ours is being committed, both have run. The same holds for an
            # attempt that was abandoned for that reason, whenever its outcome arrives.
            lost = [it for it in record.attempts if it.outcome is Outcome.LOST and it.started_utc]
            losses = [it for it in lost if token_of(it) in known and it.reason != RAN_TWICE]
            if spec.on_lost == "fail" and losses:
                raise Violation("3", f"{host.name} reruns {short(row.id)} although on_lost is fail")
            if spec.on_lost == "fail":
                self._check_first_run(host, row, commit_id)
            if old is not None and any(it.reason == SHARED_LOSS.message for it in record_of(old.record).attempts):
                self.alone.add(key)
            self.minted[key] = attempt.worker
        is_released = old is not None and old.state in HELD_BACK and row.state in (TaskState.QUEUED, TaskState.OPEN)
        if is_released and host.utc() < spec_of(row.spec).not_before_utc - self.sim.clock_error_s - 0.001:
            raise Violation("10", f"{host.name} marks {short(row.id)} ready too early")
        if row.state not in HELD_BACK:
            self.released[row.id] = None
        if row.state == TaskState.SUCCEEDED and not is_array(row.id):
            self._check_success(row)

    def _check_first_run(self, host: Host, row: TaskRow, commit_id: CommitId) -> None:
        """Check the dispatch of an at-most-once task. After mere crashes, a new leader must wait for schedulers that
        may know more.
        """
        known_launches = sum(key_of(row, attempt) in self.launched for attempt in record_of(row.record).attempts)
        has_waited = self.sim.engine.now >= self.terms[commit_id.term].since + host.settings.restart_grace_s
        if (
            known_launches < self._launch_counts[row.id]
            and not has_waited
            and not self.sim.faults.keys() - NON_DIVERGING_FAULTS
        ):
            raise Violation("3", f"{host.name} reruns {short(row.id)} although on_lost is fail")

    def _check_grace_period(
        self, host: Host, attempt: Attempt, key: AttemptKey, commit_id: CommitId, *, is_cancelled: bool
    ) -> None:
        """Check that a leader abandons a running attempt only after the grace period."""
        if not any(key in other.processes.running for other in self.sim.hosts):
            return
        # An unstarted attempt may still be in transit.
        if attempt.reason in NOT_RUNNING_REASONS and attempt.started_utc:
            raise Violation("17", f"{host.name} abandons running attempt {key} because {attempt.reason}")
        if attempt.reason != WORKER_GONE_REASON:
            return
        settings, now = host.settings, self.sim.engine.now
        since = self.knowledge(host).lost_since.get(attempt.worker, self.terms[commit_id.term].since)
        ran_s = host.utc() - attempt.started_utc - self.sim.clock_error_s
        is_long = attempt.started_utc and ran_s > settings.long_task_grace_s + 0.1
        is_worth_waiting = is_long and not is_cancelled
        wait_s = min(settings.worker_grace_s, settings.restart_grace_s)
        if now - since < max(wait_s, settings.long_task_grace_s if is_worth_waiting else 0.0) - 0.01:
            raise Violation("17", f"{host.name} abandons running attempt {key} after {now - since:.1f} s")

    def _check_success(self, row: TaskRow) -> None:
        for attempt in record_of(row.record).attempts:
            key = key_of(row, attempt)
            if attempt.outcome is Outcome.OK and self.ended.get(key) is Outcome.OK:
                if self.launched.get(key) != attempt.worker or self.minted.get(key) != attempt.worker:
                    raise Violation("3", f"{key} was minted for {attempt.worker} and run by {self.launched.get(key)}")
                return
        raise Violation("3", f"{short(row.id)} succeeded without a successful attempt")

    def _check_purge(self, host: Host, task_id: bytes) -> None:
        row = host.database.rows.get(task_id)
        if row is not None and task_id not in self.purged:  # Otherwise it repeats another leader's purge.
            self.sim.clocks.check_age(host, row)
            if host.utc() - row.finished_s < host.settings.finished_age_max_s - 1.0 - 2 * self.sim.clock_error_s:
                raise Violation("30", f"{host.name} deletes {short(task_id)}, which is too recent by its clock")
            history.check_purge(self.sim, host, row)
        self.purged[task_id] = None

    def before_write(self, host: Host, commit: fx.Commit) -> StateBeforeWrite:
        """Capture the state that the commit will overwrite."""
        self.sim.absences.before_write(host, commit, self.commit_ids.get(host.index))
        rows = host.database.rows
        changed: dict[bytes, TaskRow | None] = {}
        for row in (*commit.inserted, *commit.updated, *commit.replicated):
            changed[row.id] = rows.get(row.id)
        if commit.purges:
            changed.update(rows)
        version_vector = host.database.version_vector
        return host.database.term, changed, dict(version_vector)

    def after_write(self, host: Host, commit: fx.Commit, before: StateBeforeWrite) -> None:
        """Check the database after a commit became durable."""
        database = host.database
        self.knowledge(host).written_at = self.sim.engine.now
        greatest, changed, greatest_seen = before
        self._check_term(host, commit, greatest)
        own_commit_id = self.commit_ids.get(host.index)
        self.sim.absences.after_write(host)
        self.sim.partitions.after_write()
        purged_rows = self.purged_rows.setdefault(database, {})
        for task_id in commit.purged:
            purged_rows[task_id] = greatest_seen
        for task_id, old in changed.items():
            if task_id in self.resubmitted:
                continue
            new = database.rows.get(task_id)
            if new is not None and new is not old:
                self.sim.results.on_row_written(host, new)
            if new is None:
                if old is not None and task_id not in self.purged:
                    raise Violation("8", f"{short(task_id)} vanishes at {host.name} without being purged")
                purged_rows[task_id] = greatest_seen
            elif old is None:
                self._check_new(host, new, own_commit_id, greatest_seen)
            elif new is not old:
                # A row that a standby received before catching up is not in its history yet, so a newer row may replace
                # it.
                is_in_history = covers(greatest_seen, old.commit_id)
                if is_in_history and task_id not in self.purged and (text := missing_in(new, old)):
                    raise Violation("7", f"{host.name} overwrites {short(task_id)} and loses {text}")
                if (
                    own_commit_id is not None
                    and is_final(old)
                    and (old.state != new.state)
                    and task_id in self.announced
                ):
                    self.knowledge(host).to_announce[task_id] = new.state
        for commit_id in commit.version_vector:
            self._check_seen(host, commit_id, greatest_seen.get(commit_id.term, 0), own_commit_id)

    def _check_term(self, host: Host, commit: fx.Commit, before: Term | None) -> None:
        greatest, term = host.database.term, commit.term
        if term is not None and before is not None:
            if term.rank() < before.rank():
                raise Violation("4", f"the highest term at {host.name} goes back from {before} to {term}")
            if term.epoch > before.epoch + EPOCH_JUMP_MAX:
                raise Violation("4", f"{host.name} accepts an epoch far above its own")
        commit_id = self.commit_ids.get(host.index)
        if commit_id is not None and greatest is not None and greatest.rank() > commit_id.term.rank():
            raise Violation("4", f"{host.name} decides under {commit_id.term}, but has seen {greatest}")

    def _check_new(
        self, host: Host, row: TaskRow, own_commit_id: CommitId | None, greatest_seen: Mapping[Term, int]
    ) -> None:
        accepted = record_of(row.record).accepted
        if accepted is None:
            raise Violation("8", f"{short(row.id)} does not record the commit that accepted it")
        version_vector = self.purged_rows.get(host.database, {}).get(row.id)
        if accepted == own_commit_id or version_vector is None:
            return
        # A row that another leader changed or accepted without knowing of the purge reappears on its standbys. It also
        # reappears on a leader that never saw the acceptance, and so cannot infer the purge.
        term = host.database.term
        is_leading = term is not None and term.node_id == host.node_id
        if covers(version_vector, row.commit_id) or (is_leading and covers(greatest_seen, accepted)):
            raise Violation("8", f"{short(row.id)} was purged at {host.name} but reappears")

    def _check_seen(self, host: Host, commit_id: CommitId, before: int, own_commit_id: CommitId | None) -> None:
        """Check that a host has the contents of every commit that its version vector covers."""
        if commit_id.lsn < before:
            raise Violation("8", f"{host.name} has seen {before} commits of {commit_id.term} and now {commit_id.lsn}")
        term_history = self.terms.get(commit_id.term)
        if term_history is None:
            raise Violation("8", f"{host.name} has seen {commit_id}, which was never written")
        if commit_id == own_commit_id:
            if commit_id.lsn != before + 1:
                raise Violation("8", f"{host.name} skips its own commits before {commit_id}")
            return
        rows = host.database.rows
        for lsn in range(before + 1, commit_id.lsn + 1):
            commit = term_history.commits.get(lsn)
            if commit is None:
                raise Violation("8", f"{host.name} has seen commit {lsn} of {commit_id.term}, which was never made")
            for row in commit[1]:
                if row.id in self.purged:
                    continue  # A leader that changed it concurrently with the purge keeps its version.
                local_row = rows.get(row.id)
                if local_row is None:
                    raise Violation(
                        "8", f"{host.name} has seen {lsn} of {commit_id.term}, but is missing {short(row.id)}"
                    )
                if text := missing_in(local_row, row):
                    raise Violation(
                        "8", f"{host.name} has seen {lsn} of {commit_id.term}, but {short(row.id)} is missing {text}"
                    )

    def on_commit_failed(self, host: Host) -> None:
        """Hook for a failed commit, after which only a new process may continue. Nothing is checked."""

    # -- Messages ------------------------------------------------------------------------------------------------------

    def on_sent(self, host: Host, to: int, message: msg.Message, is_connected: bool) -> None:
        """Check a message that a node sends."""
        check = _ON_SENT.get(type(message))
        if check is not None:
            check(self, host, to, message)

    def _sent_run(self, host: Host, to: int, message: msg.Run) -> None:
        self._check_leads(host, message.term, "dispatches attempts")
        for assignment in message.assignments:
            key = assignment.key
            if self.minted.get(key) != to:
                raise Violation("3", f"{host.name} sends {key} to {to}, minted for {self.minted.get(key)}")
            row = self._disk(host).rows.get(key.task_id)
            if row is None or not any(key_of(row, attempt) == key for attempt in record_of(row.record).attempts):
                raise Violation("3", f"{host.name} dispatches {key}, which is not on its disk")
            self._check_replicated(host, CommitId(key.term, key.lsn), "dispatches an attempt")

    def _sent_cancel(self, host: Host, to: int, message: msg.Cancel) -> None:
        for key in message.keys:
            self.sim.adoptions.on_cancel(host, key)
            if message.is_abandoned:
                self.sim.partitions.on_stop_sent(host, key)

    def _check_leads(self, host: Host, term: Term, action: str) -> None:
        if self.sim.shared is not None:
            return  # Another scheduler may just have taken over. Workers follow the higher term.
        if host.database.term != term or term not in self.terms or self.terms[term].boot != host.boot:
            raise Violation("4", f"{host.name} {action} under {term}, but its highest term is {host.database.term}")

    def _check_replicated(self, host: Host, commit_id: CommitId, action: str) -> None:
        """Check that no effect of an unreplicated commit is released while a standby is in sync."""
        term_history = self.terms.get(commit_id.term)
        if term_history is None or term_history.boot != host.boot:
            return
        requested_at = term_history.commits[commit_id.lsn][0]
        for standby in self.knowledge(host).synced.values():
            if standby.term != commit_id.term:
                continue
            self._update_lagging(host, term_history, standby)
            if standby.since <= requested_at and not standby.is_behind and not self._is_replicated(host, commit_id):
                raise Violation("1", f"{host.name} {action} of commit {commit_id.lsn}, which no in-sync standby has")

    def _update_lagging(self, host: Host, term_history: TermHistory, standby: SyncedStandby) -> None:
        """Mark a standby as behind if it has acknowledged nothing for twice the grace period."""
        commit = term_history.commits.get(standby.lsn + 1)
        if commit is not None and self.sim.engine.now - commit[0] >= 2 * host.settings.replication_wait_s - 0.01:
            standby.is_behind = True

    def _on_replicated(self, host: Host, sender: int, message: msg.Replicated) -> None:
        term_history = self.terms.get(message.term)
        if term_history is None or term_history.boot != host.boot or host.database.term != message.term:
            return
        knowledge = self.knowledge(host)
        if knowledge.attached.get(sender) != message.term:
            return  # An acknowledgment from before the standby lost its leader; it will attach again.
        synced = knowledge.synced
        if sender not in synced or synced[sender].term != message.term:
            synced[sender] = SyncedStandby(message.term, self.sim.engine.now, message.lsn)
        standby = synced[sender]
        self._update_lagging(host, term_history, standby)
        standby.lsn = max(standby.lsn, message.lsn)
        if standby.is_behind and standby.lsn >= len(term_history.commits):
            standby.is_behind, standby.since = False, self.sim.engine.now

    def _is_replicated(self, host: Host, commit_id: CommitId) -> bool:
        return commit_id.lsn <= self.terms[commit_id.term].replicated_lsn or any(
            other.is_scheduler and other is not host and covers(other.database.version_vector, commit_id)
            for other in self.sim.hosts
        )

    def _sent_acknowledged(self, host: Host, to: int, message: msg.Acknowledged) -> None:
        self._check_leads(host, message.term, "acknowledges")
        for key in message.keys:
            row = self._disk(host).rows.get(key.task_id)
            if row is None:
                if self.is_known_elsewhere(host, key.task_id) or self.sweep_rules.is_in_open_array(host, key.task_id):
                    raise Violation("6", f"{host.name} acknowledges {key}, but has no such task")
                continue
            attempts = {key_of(row, attempt): attempt for attempt in record_of(row.record).attempts}
            attempt = attempts.get(key)
            is_success = self.reported.get(key) == Outcome.OK
            if is_final(row):
                pass
            elif is_success:
                raise Violation("6", f"{host.name} acknowledges the success {key}, but the task is not decided")
            elif attempt is None or attempt.outcome is None:
                raise Violation("6", f"{host.name} acknowledges {key}, but its outcome is not on the disk")
            if key in self.closed:
                self._check_replicated(host, self.closed[key], "acknowledges an outcome")

    def is_known_elsewhere(self, host: Host, task_id: bytes) -> bool:
        """Whether a scheduler known to this host has the task. A task that is on no disk cannot be recovered."""
        known = {node_id for node_id in host.database.nodes if not self.sim.is_id_shared(node_id)}
        return task_id not in self.purged and any(
            task_id in other.database.rows and other.node_id in known for other in self.sim.schedulers
        )

    def _sent_replicated(self, host: Host, to: int, message: msg.Replicated) -> None:
        database, term = host.database, message.term
        if database.term is None or database.term.rank() > term.rank():
            raise Violation("4", f"{host.name} serves {term}, but has seen {database.term}")
        if database.version_vector.get(term, 0) < message.lsn:
            raise Violation("8", f"{host.name} acknowledges {message.lsn} of {term}, but has {database.version_vector}")
        term_history = self.terms.get(term)
        if term_history is not None:
            term_history.replicated_lsn = max(term_history.replicated_lsn, message.lsn)
        before = term_history.seen_before if term_history is not None else None
        for earlier, lsn in (before or {}).items():
            if database.version_vector.get(earlier, 0) < lsn and earlier != term:
                raise Violation("8", f"{host.name} claims to be in sync with {term}, but is missing {earlier} {lsn}")

    def _sent_claim(self, host: Host, to: int, message: msg.Claim) -> None:
        if host.database.term != message.term:
            raise Violation("4", f"{host.name} claims {message.term}, which is not durable")

    def _sent_page(self, host: Host, to: int, message: msg.Page) -> None:
        greatest = host.database.term
        if greatest is None or greatest.rank() < message.term.rank():
            raise Violation("4", f"{host.name} responds to {message.term} before persisting it")

    def _sent_leading(self, host: Host, to: int, message: msg.Leading) -> None:
        term = message.term
        term_history = self.terms.get(term) if term is not None else None
        if term_history is None or term_history.boot != host.boot or term_history.is_announced:
            return
        term_history.is_announced = True
        if self.sim.shared is not None:
            return
        database = host.database
        if database.term != term:
            raise Violation("4", f"{host.name} leads under {term}, which is not its highest term")
        term_history.seen_before = dict(database.version_vector)
        knowledge = self.knowledge(host)
        for other in self.sim.hosts:
            if other is host or not other.is_scheduler or other.node_id not in host.peers.open:
                continue
            their_vector = term_history.vectors_at_claim.get(other.index)
            if their_vector is None:
                is_old = (
                    knowledge.reported_since.get(other.node_id, term_history.since) < term_history.since
                    and other.node_id in knowledge.reported
                )
                if is_old and not self.sim.is_id_shared(other.node_id):
                    raise Violation("1", f"{host.name} leads without requesting rows from {other.name}")
            else:
                for earlier, lsn in their_vector.items():
                    if database.version_vector.get(earlier, 0) < lsn:
                        raise Violation("1", f"{host.name} leads without what {other.name} had: {lsn} of {earlier}")

    def _sent_register(self, host: Host, to: int, message: msg.Register) -> None:
        term = message.term
        if term is None or term.node_id != to or message.offer == EMPTY_OFFER:
            return  # It only reports that it follows another leader, or an earlier process of this one.
        for key in host.processes.running:
            if key not in message.held:
                raise Violation("17", f"{host.name} does not report to {to} that it is running {key}")
        acknowledged = self.knowledge(host).acknowledged
        for key in host.journal.replay()[2]:
            if key not in message.unacknowledged and key not in acknowledged:
                raise Violation("6", f"worker {host.name} journaled the outcome of {key} but does not report it")

    def _sent_hand_over(self, host: Host, to: int, message: msg.HandOver) -> None:
        knowledge = self.knowledge(host)
        knowledge.has_handed_over = True
        # The standby's acknowledgment counts: the leader cannot know of a lost disk until the connection breaks.
        standby = knowledge.synced.get(to)
        has_acknowledged = standby is not None and standby.term == message.term and standby.lsn >= message.lsn
        if (
            self.sim.shared is None
            and not has_acknowledged
            and not any(
                other.node_id == to and covers(other.database.version_vector, CommitId(message.term, message.lsn))
                for other in self.sim.hosts
            )
        ):
            raise Violation("1", f"{host.name} hands over to {to}, which is missing commits")
        commits = self.terms[message.term].commits
        if message.lsn < max(commits, default=0):
            raise Violation("1", f"{host.name} hands over at {message.lsn}, but has committed up to {max(commits)}")

    def on_delivered(self, host: Host, sender: int, message: msg.Message) -> None:
        """Update a node's knowledge with a message that it received."""
        knowledge = self.knowledge(host)
        match message:
            case msg.Leading():
                before = knowledge.reported.get(sender)
                if before is None or (before.term, before.may_lead) != (message.term, message.may_lead):
                    knowledge.reported_since[sender] = self.sim.engine.now
                knowledge.reported[sender] = message
            case msg.Replicated():
                self._on_replicated(host, sender, message)
            case msg.Attach(term, _, _):
                knowledge.attached[sender] = term
                knowledge.synced.pop(sender, None)  # It starts over, and is not in sync until it acknowledges again.
            case msg.HandOver(term, _):
                knowledge.handed_over_term = term
            case msg.Claim(term, _):
                if term in self.terms:
                    self.terms[term].vectors_at_claim[host.index] = dict(host.database.version_vector)
            case msg.Denied(term, _, _):
                if term in self.terms:
                    self.terms[term].vectors_at_claim.clear()
            case msg.Register():
                # A quiesced leader defers the registration, and the worker may be gone again by then.
                if host.node.scheduler is None or not host.node.scheduler.leadership.quiesce:
                    knowledge.lost_since.pop(sender, None)
            case msg.Acknowledged(_, keys):
                knowledge.acknowledged.update(dict.fromkeys(keys))
            case msg.Run(term, assignments):
                if knowledge.term is None or term.rank() >= knowledge.term.rank():
                    for assignment in assignments:
                        knowledge.allowed[assignment.key] = None

    def on_follow(self, host: Host, effect: fx.Follow) -> None:
        """Check a node's switch to a new leader."""
        is_shared = self.sim.shared is not None
        if effect.leader == host.node_id and effect.term != host.database.term and not is_shared:
            raise Violation("4", f"{host.name} follows itself under {effect.term}, which is not durable")
        term_history = self.terms.get(effect.term) if effect.term is not None else None
        if term_history is not None and term_history.boot == host.boot and not term_history.has_started:
            term_history.has_started = True
            if term_history.since < self.knowledge(host).stalled_until:
                raise Violation("9", f"{host.name} leads with a claim from before its pause")

    # -- Workers -------------------------------------------------------------------------------------------------------

    def on_journal(self, host: Host, change: fx.WriteJournal) -> None:
        """Check and record a worker's journal write."""
        knowledge = self.knowledge(host)
        for outcome in change.ended:
            self._check_outcome(host, outcome)
            self.sim.payloads.check_report(host, outcome.report)
            self.reported[outcome.key] = outcome.outcome
        if change.term is not None:
            if knowledge.term is not None and change.term.rank() < knowledge.term.rank():
                raise Violation("4", f"worker {host.name} follows {change.term} after {knowledge.term}")
            knowledge.term = change.term

    def _check_rejections(self, host: Host, row: TaskRow) -> None:
        """Check that a rejected attempt ran no code and consumed no retry."""
        record = record_of(row.record)
        returned = [attempt for attempt in record.attempts if attempt.outcome is Outcome.RETURNED]
        keys = [key_of(row, attempt) for attempt in returned]
        if any(key in self.launched and self.ended.get(key) is not Outcome.SPAWN_FAILED for key in keys):
            raise Violation("33", f"{host.name} records an attempt of {short(row.id)} as rejected, but its code ran")
        if len(returned) > REJECTIONS_KEPT + len(self.sim.hosts):
            raise Violation("33", f"{host.name} keeps {len(returned)} rejections of {short(row.id)}")
        if returned and row.state == TaskState.FAILED and not record.reason:
            failures = sum(attempt.outcome not in _NO_FAILURES for attempt in record.attempts)
            if failures <= spec_of(row.spec).retries and not spec_of(row.spec).inherits_retries:
                raise Violation("33", f"{host.name} fails {short(row.id)}, which has retries left")

    def _check_outcome(self, host: Host, ended: AttemptEnded) -> None:
        """Check an outcome that a worker journals."""
        key, supervisor = ended.key, host.processes
        if self.minted.get(key, host.node_id) != host.node_id:
            raise Violation("3", f"{host.name} reports the end of {key}, which was minted for {self.minted[key]}")
        process = supervisor.running.get(key) or (supervisor.ended[key][0] if key in supervisor.ended else None)
        if ended.outcome == Outcome.LOST and key not in self.crashed and (process or key in self.ended):
            raise Violation("17", f"{host.name} reports {key} as lost, but its supervisor still has it")
        is_requested = host.should_stop_tasks or host.should_move_tasks or key in self.sim.clients.requeued
        is_requested = is_requested or key in supervisor.started_late or key in self.sim.shortages.stopped
        is_requested = is_requested or key in self.sim.adoptions.given_up
        if process is not None and process.survives and ended.outcome == Outcome.PREEMPTED and not is_requested:
            raise Violation("17", f"{host.name} preempts {key} without a request")

    def _check_capacity(self, host: Host, spec: TaskSpec) -> None:
        """Check that a new process fits on the worker alongside the running ones."""
        assert host.node.worker is not None
        offer = host.node.worker.offer
        processes = host.processes.running.values()
        uploads = sum(it.is_delivering and it.launch.spec.owner == spec.owner for it in processes)
        if spec.returns_files and uploads > 2 * offer.slots:
            raise Violation(
                "42", f"{host.name} starts a task whose owner has {uploads} result uploads in progress there"
            )
        specs = [spec, *(process.launch.spec for process in processes if not process.is_delivering)]
        if sum(it.type == NOTIFY for it in specs) > NOTIFYING_MAX:
            raise Violation("27", f"{host.name} runs more than {NOTIFYING_MAX} notify tasks")
        if spec.type == NOTIFY:
            return
        specs = [it for it in specs if it.type != NOTIFY]
        if len(specs) > 1 and any(it.exclusive for it in specs):
            raise Violation("18", f"{host.name} runs another attempt alongside an exclusive one")
        cpus = sum(it.resources.get("cpus", 0) for it in specs)
        slotless_types = {type for service in offer.services if service.max_concurrent for type in service.types}
        slots = sum(it.type not in slotless_types for it in specs)
        if slots > offer.slots and spec.type not in slotless_types:
            raise Violation("18", f"{host.name} runs {slots} attempts on {offer.slots} slots")
        if cpus > offer.capacity["cpus"] and (spec.type not in slotless_types or "cpus" in spec.resources):
            raise Violation("18", f"{host.name} runs attempts that need more CPUs than it has")
        if sum(it.resources.get("memory", 0) for it in specs) > offer.capacity.get("memory", 0):
            raise Violation("18", f"{host.name} runs attempts that need more memory than it has")
        shares = Counter[str]()
        for it in specs:
            if it.type != "http" and (amount := it.resources.get("gpus")):  # A service is not assigned a specific GPU.
                shares.update(dict.fromkeys(it.env["TASKD_RESOURCE_GPUS"].split(","), min(amount, 1000)))
        if any(share > 1000 for share in shares.values()):
            raise Violation("18", f"{host.name} overcommits a GPU: {dict(shares)}")

    def on_launched(self, host: Host, launch: fx.LaunchRequest) -> None:
        """Check and record the launch of an attempt."""
        key = launch.key
        if key in self.launched:
            raise Violation("3", f"{key} starts twice, at {self.launched[key]} and {host.name}")
        worker = self.minted.get(key)
        if worker is None:
            # A node with both roles messages itself without using the network.
            raise Violation("3", f"{host.name} starts {key}, which no leader created")
        if worker != host.node_id:
            raise Violation("3", f"{host.name} starts {key}, which was minted for {worker}")
        if key not in self.knowledge(host).allowed and not host.is_scheduler:
            raise Violation("4", f"{host.name} starts {key} from a stale leader")
        if launch.spec.origin == "worker" and (host.is_scheduler or SUBMITTERS_LABEL in host.offer.labels):
            raise Violation("12", f"{host.name} starts {key}, although it must reject tasks submitted through a worker")
        if key in self.alone and not launch.spec.runs_alone:
            raise Violation("36", f"{host.name} lets {key} share a process, although it was lost with one")
        self._check_capacity(host, launch.spec)
        self.launched[key] = host.node_id
        self._launch_counts[key.task_id] += 1

    def on_process_ended(self, host: Host, process: Process, outcome: Outcome) -> None:
        """Record a process exit, whether or not it is ever reported, and check its timeout."""
        key, spec = process.launch.key, process.launch.spec
        self.ended[key] = outcome
        if not process.survives:
            self.crashed[key] = None  # Its outcome is lost with its worker.
        # A timeout applies only to a started process, and only while its worker is up.
        is_connected = host.is_up and host.paused_since is None
        has_limit = spec.timeout_s and process.outcome is not Outcome.SPAWN_FAILED and is_connected
        due = max(process.since + spec.timeout_s, host.awake_since) + spec.grace_s + self.sim.clock_error_s
        if has_limit and self.sim.engine.now > due + 0.5:
            raise Violation("17", f"{key} has run for {self.sim.engine.now - process.since:.1f} s at {host.name}")

    # -- Clients -------------------------------------------------------------------------------------------------------

    def on_reply(self, host: Host, request: ClientRequest, effect: fx.Reply) -> None:
        """Check the leader's reply to a client."""
        if isinstance(effect.value, TaskdError):
            return
        rows = self._disk(host).rows
        if request.kind == "submit":
            for task in request.tasks:
                row = rows.get(task.id)
                if row is None:
                    if task.id in self.purged:
                        continue
                    raise Violation("1", f"{host.name} accepts {short(task.id)}, but it is not on its disk")
                self._check_accepted(host, row, effect.durability)
                if self.accepted.get(task.id) != "replicated":
                    self.accepted[task.id] = effect.durability
        elif request.kind == "queue":
            self.sim.tenants.on_reply(host, request)
        elif request.kind == "cancel":
            cancelled_ids = effect.value
            assert isinstance(cancelled_ids, list)
            for task_id in cancelled_ids:
                row = rows.get(task_id)
                if row is None and task_id in self.purged:
                    continue  # The reply waited so long for a standby that the task was purged.
                if row is None or not (is_final(row) or record_of(row.record).cancel_requested):
                    raise Violation("6", f"{host.name} confirms cancelling {short(task_id)} before persisting it")

    def _check_accepted(self, host: Host, row: TaskRow, durability: str) -> None:
        if durability not in ("local", "replicated"):
            raise Violation("1", f"{host.name} accepts tasks with an invalid durability: {durability!r}")
        accepted = record_of(row.record).accepted
        if accepted is None:
            raise Violation("8", f"{short(row.id)} does not record the commit that accepted it")
        if durability == "local" and host.settings.min_replicas:
            raise Violation("1", f"{host.name} accepts a task locally despite min_replicas")
        if durability == "replicated" and not self._is_on_another_disk(host, row.id):
            raise Violation("1", f"{host.name} reports that {short(row.id)} is replicated, but no other disk has it")
        self._check_replicated(host, accepted, "accepts a task")

    def _is_on_another_disk(self, host: Host, task_id: bytes) -> bool:
        return task_id in self.purged or any(
            other is not host and (task_id in other.database.rows or task_id in other.lost_ids)
            for other in self.sim.hosts
        )

    def on_second_reply(self, host: Host, effect: fx.Reply) -> None:
        raise Violation("6", f"{host.name} replies to unknown or completed call {effect.call}")

    def on_announced(self, host: Host, changes: list[fx.Change]) -> None:
        """Check the changes that a leader announces to waiters and streams."""
        knowledge = self.knowledge(host)
        for change in changes:
            if not change.state.is_final:
                continue
            row = self._disk(host).rows.get(change.id)
            if row is None:
                if change.id not in self.purged:
                    raise Violation("5", f"{host.name} announces {short(change.id)}, but it is not on its disk")
                continue
            if rank(row.state) < rank(change.state):
                raise Violation("5", f"{host.name} announces {change.state.name}, but its disk says {row.state}")
            decided = record_of(row.record).decided
            if decided is None:
                raise Violation("5", f"{host.name} announces {short(change.id)}, but its row has no decision")
            previous = self.announced.get(change.id)
            is_less = previous is not None and rank(previous[0]) > rank(change.state)
            if (
                previous is not None
                and is_less
                and covers(host.database.version_vector, previous[1])
                and change.id not in self.purged
            ):
                before = TaskState(previous[0]).name
                raise Violation("5", f"{short(change.id)} was {before}, but {host.name} makes it {change.state.name}")
            if row.state == change.state:
                self._check_replicated(host, decided, "announces a decision")
            if previous is None or rank(previous[0]) <= rank(change.state):
                self.announced[change.id] = (int(change.state), decided)
            knowledge.to_announce.pop(change.id, None)

    def on_rows_announced(self, host: Host, rows: list[TaskRow]) -> None:
        """Check the replicated rows that a standby announces to waiters and streams."""
        for row in rows:
            local_row = host.database.rows.get(row.id)
            if (
                is_final(row)
                and (local_row is None or rank(local_row.state) < rank(row.state))
                and row.id not in self.purged
            ):
                raise Violation("5", f"{host.name} announces {short(row.id)}, but its disk disagrees")

    def on_superseded(self, host: Host, effect: fx.Superseded) -> None:
        """Record the announcement that another leader's result superseded an earlier one."""
        self.knowledge(host).to_announce.pop(effect.id, None)


_ON_SENT: dict[type[msg.Message], Callable[..., None]] = {
    msg.Run: InvariantChecker._sent_run,
    msg.Cancel: InvariantChecker._sent_cancel,
    msg.Acknowledged: InvariantChecker._sent_acknowledged,
    msg.Replicated: InvariantChecker._sent_replicated,
    msg.Claim: InvariantChecker._sent_claim,
    msg.Page: InvariantChecker._sent_page,
    msg.Leading: InvariantChecker._sent_leading,
    msg.HandOver: InvariantChecker._sent_hand_over,
    msg.Register: InvariantChecker._sent_register,
}
