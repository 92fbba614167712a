"""The judge: knows the promises of PROTOCOL.md and nothing of how they are kept. Whatever is broken raises Violation.

It sees what reaches disks, what nodes say to each other, to workers and to clients, and which processes begin and end.
The numbers are those of the list of invariants in docs/protocol.md. What holds at the end is in final_checks.py.
"""

from __future__ import annotations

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
from tests.sim.rows import incoherence, is_final, key_of, missing_in, rank, record_of, spec_of, token_of
from tests.sim.sweep_rules import SweepRules
from tests.sim.trace_format import short
from tests.sim.violation import Violation
from tests.sim.work import SHARED_LOSS

if TYPE_CHECKING:
    from tests.sim.clients import Wish
    from tests.sim.host import Host
    from tests.sim.work import Process
    from tests.sim.world import World

EPOCH_JUMP_MAX = 1 << 20
REFUSAL_FRESH_S = 3.0  # An answer of another version must count for at least this long.
AWAY = "its worker is gone"  # why a leader gives an attempt up
MISTAKEN = ("its worker stopped", "its worker no longer has it", "its worker restarted")  # and what is wrong if it runs
_NO_FAILURES = (Outcome.OK, Outcome.LOST, Outcome.PREEMPTED, Outcome.RETURNED, Outcome.UNAVAILABLE)
HARMLESS = {
    "obstacle",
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
"""Faults that divide no histories: no scheduler leads while another one does."""
HELD_BACK = (TaskState.SCHEDULED, TaskState.WAITING)
COMMITTED_S = 0.01  # within it a daemon hears that its commit is written
Before = tuple[Term | None, dict[bytes, TaskRow | None], dict[Term, int]]
"""What a commit meets on the disk: the greatest term, the rows it writes over, and how much was seen."""


class Reign:
    """One term: who leads under it, and every commit that was asked for in it."""

    def __init__(self, term: Term, host: Host, since: float) -> None:
        self.term = term
        self.host = host
        self.since = since  # decided to claim
        self.boot = host.boot
        self.commits: dict[int, tuple[float, list[TaskRow], list[bytes]]] = {}
        self.seen_before: dict[Term, int] | None = None  # of the leader, when it first said that it leads
        self.asked: dict[int, dict[Term, int]] = {}  # by host: what it had seen when it was asked for its rows
        self.is_begun = False
        self.is_said = False
        self.copied_lsn = 0  # up to there a standby has said that it has everything


class Copy:
    """A standby in sync, as its leader knows it."""

    def __init__(self, term: Term, since: float, lsn: int) -> None:
        self.term = term
        self.since = since
        self.lsn = lsn  # acknowledged
        self.is_behind = False  # it took too long with a commit, and does not count until it has them all


class Sight:
    """What one process has been told by others."""

    def __init__(self) -> None:
        self.says: dict[int, msg.Leading] = {}
        self.says_since: dict[int, float] = {}
        self.asked_at = 0.0  # when its latest commit was asked for
        self.written_at = 0.0  # and when the one before it was written: no two are on their way at once
        self.attached: dict[int, Term] = {}  # standbys that follow us, by their own word on this connection
        self.synced: dict[int, Copy] = {}  # of those the ones in sync with our own term
        self.handed: Term | None = None  # the term that was handed over to us
        self.has_handed = False  # our reign to another, which has to take over now
        self.stood_still_at = 0.0  # until then, for so long that others may have gone on
        self.term: Term | None = None  # the greatest that a worker obeyed
        self.allowed: dict[AttemptKey, None] = {}  # attempts that a leader gave to this worker, rightly
        self.acknowledged: dict[AttemptKey, None] = {}  # outcomes that this worker may forget
        self.to_announce: dict[bytes, int] = {}  # decisions that replace others which were told
        self.lost_since: dict[int, float] = {}  # workers that have been away since then
        self.refusals: dict[int, tuple[ev.VersionRejected, float]] = {}  # the latest of each scheduler, and its time


class InvariantChecker:
    """Judges one world."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.reigns: dict[Term, Reign] = {}
        self.sights: dict[int, Sight] = {}
        self.commit_ids: dict[int, CommitId | None] = {}  # by host: of the commit that is on its way to the disk
        self.minted: dict[AttemptKey, int] = {}  # for which worker
        self.alone: set[AttemptKey] = set()  # attempts that must not share a process
        self.closed: dict[AttemptKey, CommitId] = {}  # by which commit an attempt first ended
        self.let_in: dict[bytes, None] = {}  # tasks that some leader took for ready
        self.begun: dict[AttemptKey, int] = {}
        self.ended: dict[AttemptKey, Outcome] = {}
        self.reported: dict[AttemptKey, int] = {}  # outcomes as their workers wrote them down
        self.crashed: dict[AttemptKey, None] = {}  # attempts whose supervisor may know nothing of their end
        self.accepted: dict[bytes, str] = {}  # with which durability
        self.told: dict[
            bytes, tuple[int, CommitId]
        ] = {}  # the weightiest decision that was announced, and what made it
        self.purged: dict[bytes, None] = {}
        self.gone: dict[Database, dict[bytes, dict[Term, int]]] = {}  # rows that were purged there, and what was seen
        self.reborn: dict[bytes, None] = {}  # tasks that a client submitted again after they had been purged
        self.excused: dict[bytes, None] = {}  # tasks of which something was on a lost disk alone
        self.sweep_rules = SweepRules(self)
        self._begun_counts: Counter[bytes] = Counter()

    def begun_count(self, task_id: bytes) -> int:
        """How many attempts of a task have begun."""
        return self._begun_counts[task_id]

    def sight(self, host: Host) -> Sight:
        """Of the process that runs there now."""
        return self.sights[host.index]

    # -- Processes come and go ---------------------------------------------------------------------------------------

    def on_started(self, host: Host) -> None:
        """A daemon starts on its disk."""
        sight = self.sights[host.index] = Sight()
        sight.term = host.journal.replay()[0]

    def on_ended(self, host: Host) -> None:
        """A daemon is gone: it owes nothing any more."""
        self.sights[host.index] = Sight()

    def on_version_refused(self, host: Host, event: ev.VersionRejected) -> None:
        """A node of another version has answered."""
        if event.is_scheduler:
            self.sight(host).refusals[event.node_id] = (event, self.world.engine.now)

    def on_stood_still(self, host: Host) -> None:
        """A daemon goes on after a stop that it was told of."""
        self.sight(host).stood_still_at = self.world.engine.now

    def on_power_lost(self, host: Host) -> None:
        """A machine crashes: its supervisor forgets everything."""
        self.crashed.update((key, None) for key, worker in self.begun.items() if worker == host.node_id)

    def on_exit(self, host: Host, status: int) -> None:
        """A daemon has ended by itself."""
        if status == 0 and host.is_to_end_tasks and host.processes.running:
            raise Violation("18", f"{host.name} was stopped, and {len(host.processes.running)} of its attempts run on")

    def on_journal_cut(self, host: Host) -> None:
        """The end of a journal was lost with the machine."""

    def on_peer_lost(self, host: Host, node_id: int) -> None:
        """A daemon has noticed that a connection is gone."""
        sight = self.sight(host)
        sight.says.pop(node_id, None)
        sight.attached.pop(node_id, None)
        sight.synced.pop(node_id, None)
        sight.lost_since.setdefault(node_id, self.world.engine.now)
        # Who is lost on the way to a reign is left out, unless it comes back in time to be asked again.
        lost = [other.index for other in self.world.hosts if other.node_id == node_id]
        for context in self.reigns.values():
            if context.boot == host.boot and not context.is_said:
                for index in lost:
                    context.asked.pop(index, None)

    def on_database_lost(self, host: Host, new: Database) -> None:
        """A disk is about to be replaced, by an empty one or an old copy. What was on it alone cannot be asked for."""
        others = [other.database for other in self.world.hosts if other is not host and other.is_scheduler]
        self.excuse(host.database, [*others, new])

    def _disk(self, host: Host) -> Database:
        """What a scheduler has made durable. If a shared database has lost some of it, its leader writes that again."""
        shared = self.world.shared
        return shared.lost[-1] if shared is not None and shared.lost else host.database

    def excuse(self, old: Database, rest: Sequence[Database]) -> None:
        """Do not ask for what was in this database alone."""
        for task_id, row in old.rows.items():
            rests = [(database.rows[task_id], database) for database in rest if task_id in database.rows]
            # What a standby took before it had caught up does not count as a copy.
            if all(
                missing_in(rest, row) or not covers(database.version_vector, rest.commit_id) for rest, database in rests
            ):
                self.excused[task_id] = None
        self.gone.pop(old, None)

    # -- Disks ---------------------------------------------------------------------------------------------------------

    def on_commit_asked(self, host: Host, commit: fx.Commit, asked_at: float | None = None) -> None:
        """A scheduler wants something written: its decisions are known from here on, others may hear of them first."""
        term = commit.term
        sight, now = self.sight(host), self.world.engine.now if asked_at is None else asked_at
        # A claim that was dropped before it was written leaves its term, so that the number is not used again.
        is_claim = any(commit_id.term == term for commit_id in commit.version_vector)
        if (
            is_claim
            and term is not None
            and term not in self.reigns
            and (term.node_id, term.boot) == (host.node_id, host.boot)
        ):
            # While another commit was on its way, whoever decided to claim may not have heard yet of what came since.
            has_waited = now - sight.written_at < COMMITTED_S
            self._begin_reign(host, term, decided_after=sight.asked_at if has_waited else now)
        sight.asked_at = now
        commit_id = self.commit_ids[host.index] = self._own_dot(host, commit)
        if commit_id is None:
            if commit.inserted or commit.updated:
                raise Violation("3", f"{host.name} decides without a term of its own")
            for task_id in commit.purged:
                if task_id not in self.purged:
                    raise Violation("8", f"{host.name} removes {short(task_id)}, and no leader purged it")
            return
        context = self.reigns[commit_id.term]
        if commit_id.lsn != len(context.commits) + 1:
            raise Violation("8", f"{host.name} gives commit number {commit_id.lsn} after {len(context.commits)}")
        rows = [*commit.inserted, *commit.updated]
        context.commits[commit_id.lsn] = (self.world.engine.now, rows, commit.purged)
        for row in commit.inserted:
            accepted = record_of(row.record).accepted
            # Submitted again; or also to another leader, which no history tells that it was purged here.
            if row.id in self.purged and accepted is not None and not covers(host.database.version_vector, accepted):
                self.reborn[row.id] = None
        self.sweep_rules.judge(host, commit, commit_id)
        self.world.schedules.judge(host, commit, commit_id)
        self.world.tenants.judge(host, commit, commit_id, context.since, now)
        for row in rows:
            self._check_own_row(host, row, commit_id)
        for task_id in commit.purged:
            self._check_purge(host, task_id)

    def on_nothing_written(self, host: Host, asked_at: float) -> None:
        """A commit had nothing for a shared database. The next one may have waited for it."""
        sight = self.sight(host)
        sight.asked_at, sight.written_at = asked_at, self.world.engine.now

    def _own_dot(self, host: Host, commit: fx.Commit) -> CommitId | None:
        """What names a commit of a leader; that of a standby can only repeat one of its earlier reigns."""
        for commit_id in commit.version_vector:
            if commit_id.term.node_id == host.node_id and commit_id.term.boot == host.boot:
                context = self.reigns.get(commit_id.term)
                if context is None:
                    raise Violation("4", f"{host.name} decides under {commit_id.term}, which it never made durable")
                if commit_id.lsn > len(context.commits):
                    return commit_id
        return None

    def _begin_reign(self, host: Host, term: Term, decided_after: float) -> None:
        greatest = host.database.term
        is_fenced = self.world.shared is not None  # Two may claim the same epoch.
        if greatest is not None and term.epoch <= greatest.epoch and not is_fenced:
            raise Violation("4", f"{host.name} claims epoch {term.epoch} and has seen {greatest.epoch}")
        sight = self.sight(host)
        for node_id in host.peers.open if sight.handed is None else ():
            said = sight.says.get(node_id)
            if said is None or sight.says_since[node_id] > decided_after:
                continue
            # A node that still follows the leader before us has not heard of our last reign yet.
            led = greatest if greatest is not None and greatest.node_id == host.node_id else None
            is_old = led is not None and said.term is not None and said.term.rank() < led.rank()
            if said.term is not None and said.term.node_id != host.node_id and not is_old:
                raise Violation("9", f"{host.name} claims while {node_id} says that it follows {said.term}")
            if said.may_lead and node_id < host.node_id and not sight.has_handed:
                raise Violation("9", f"{host.name} claims while {node_id} is there and would lead")
        if sight.handed is None and not sight.has_handed:
            self._check_other_versions(host, decided_after)
        sight.handed, sight.has_handed = None, False
        for other in self.world.hosts:  # A worker is away until it registers, even if it is connected.
            sight.lost_since.setdefault(other.node_id, self.world.engine.now)
        self.reigns[term] = Reign(term, host, decided_after)

    def _check_other_versions(self, host: Host, decided_after: float) -> None:
        """A scheduler claims, although schedulers of other versions may have answered."""
        for node_id, (refusal, heard_at) in self.sight(host).refusals.items():
            is_fresh = self.world.engine.now - REFUSAL_FRESH_S < heard_at <= decided_after
            if not is_fresh or node_id in host.peers.open:
                continue
            if refusal.is_leader:
                raise Violation("29", f"{host.name} claims while {refusal.name} leads with another version")
            if refusal.is_newer and refusal.may_lead:
                raise Violation("29", f"{host.name} claims while {refusal.name} would lead with a newer version")

    def _check_own_row(self, host: Host, row: TaskRow, commit_id: CommitId) -> None:
        """A row that a leader writes under its own term."""
        if row.commit_id != commit_id:
            raise Violation("8", f"{host.name} writes {short(row.id)} as of {row.commit_id} in commit {commit_id}")
        if text := incoherence(row):
            raise Violation("2", f"{host.name} writes {short(row.id)}: {text}")
        old = host.database.rows.get(row.id)
        record = record_of(row.record)
        self.world.contents.check_row(host, row)
        self.world.copies.judge(host, row, commit_id)
        self.world.shortages.on_row(row)
        history.check_inputs(self.world, host, row)
        self.world.adoptions.on_row(host, row)
        self.world.partitions.on_row(host, row, commit_id)
        for attempt in record.attempts:
            if attempt.report:
                self.world.contents.check_report(host, attempt.report)
        self._check_returns(host, row)
        known = {token_of(attempt) for attempt in record_of(old.record).attempts} if old is not None else ()
        for attempt in record.attempts:
            key = key_of(row, attempt)
            is_closed = attempt.outcome is not None and not self.world.adoptions.is_stale_loss(key, attempt)
            if is_closed and key not in self.closed:
                self.closed[key] = commit_id
                if attempt.outcome is Outcome.LOST:
                    self._check_patience(host, attempt, key, commit_id, is_cancelled=record.cancel_requested)
            if token_of(attempt) in known or key in self.minted:
                continue
            if (attempt.term, attempt.lsn) != (commit_id.term, commit_id.lsn):
                raise Violation("3", f"{host.name} brings up attempt {key}, which nobody minted")
            if old is not None and is_final(old):
                raise Violation("10", f"{host.name} has {short(row.id)} begin again after it was decided")
            spec = spec_of(row.spec)
            # A task that one leader has let into the queue by its clock stays there.
            is_early = attempt.dispatched_utc < spec.not_before_utc
            if is_early and row.id not in self.let_in and (old is None or old.state in HELD_BACK):
                raise Violation("10", f"{host.name} has {short(row.id)} begin before its time")
            # What another leader handed out is learned of while ours is on its way to the disk: both ran, then.
            # So had one that was given up for that reason, whenever its end is heard of.
            lost = [it for it in record.attempts if it.outcome is Outcome.LOST and it.started_utc]
            losses = [it for it in lost if token_of(it) in known and it.reason != RAN_TWICE]
            if spec.on_lost == "fail" and losses:
                raise Violation("3", f"{host.name} has {short(row.id)} run again, and on_lost is fail")
            if spec.on_lost == "fail":
                self._check_first_run(host, row, commit_id)
            if old is not None and any(it.reason == SHARED_LOSS.message for it in record_of(old.record).attempts):
                self.alone.add(key)
            self.minted[key] = attempt.worker
        is_taken_for_ready = (
            old is not None and old.state in HELD_BACK and row.state in (TaskState.QUEUED, TaskState.OPEN)
        )
        if is_taken_for_ready and host.utc() < spec_of(row.spec).not_before_utc - self.world.clock_error_s - 0.001:
            raise Violation("10", f"{host.name} takes {short(row.id)} for ready before its time")
        if row.state not in HELD_BACK:
            self.let_in[row.id] = None
        if row.state == TaskState.SUCCEEDED and not is_array(row.id):
            self._check_success(row)

    def _check_first_run(self, host: Host, row: TaskRow, commit_id: CommitId) -> None:
        """What must not run twice is handed out. Where processes only died, a new leader has to wait for those that may
        know more than it does."""
        version_vector = sum(key_of(row, attempt) in self.begun for attempt in record_of(row.record).attempts)
        has_waited = self.world.engine.now >= self.reigns[commit_id.term].since + host.settings.restart_grace_s
        if version_vector < self._begun_counts[row.id] and not has_waited and not self.world.faults.keys() - HARMLESS:
            raise Violation("3", f"{host.name} has {short(row.id)} run again, which it must not: on_lost is fail")

    def _check_patience(
        self, host: Host, attempt: Attempt, key: AttemptKey, commit_id: CommitId, *, is_cancelled: bool
    ) -> None:
        """A leader gives up an attempt that may still run."""
        if not any(key in other.processes.running for other in self.world.hosts):
            return
        if attempt.reason in MISTAKEN and attempt.started_utc:  # Else it may be on its way there.
            raise Violation("17", f"{host.name} gives {key} up because {attempt.reason}, and it runs")
        if attempt.reason != AWAY:
            return
        settings, now = host.settings, self.world.engine.now
        since = self.sight(host).lost_since.get(attempt.worker, self.reigns[commit_id.term].since)
        ran_s = host.utc() - attempt.started_utc - self.world.clock_error_s
        is_long = attempt.started_utc and ran_s > settings.long_task_grace_s + 0.1
        is_worth_waiting = is_long and not is_cancelled
        wait_s = min(settings.worker_grace_s, settings.restart_grace_s)
        if now - since < max(wait_s, settings.long_task_grace_s if is_worth_waiting else 0.0) - 0.01:
            raise Violation("17", f"{host.name} gives {key} up after {now - since:.1f} s, and it runs")

    def _check_success(self, row: TaskRow) -> None:
        for attempt in record_of(row.record).attempts:
            key = key_of(row, attempt)
            if attempt.outcome is Outcome.OK and self.ended.get(key) is Outcome.OK:
                if self.begun.get(key) != attempt.worker or self.minted.get(key) != attempt.worker:
                    raise Violation("3", f"{key} was minted for {attempt.worker} and run by {self.begun.get(key)}")
                return
        raise Violation("3", f"{short(row.id)} has succeeded, and no attempt of it did")

    def _check_purge(self, host: Host, task_id: bytes) -> None:
        row = host.database.rows.get(task_id)
        if row is not None and task_id not in self.purged:  # Else it follows what another leader has purged.
            self.world.clocks.check_age(host, row)
            if host.utc() - row.finished_s < host.settings.finished_age_max_s - 1.0 - 2 * self.world.clock_error_s:
                raise Violation("30", f"{host.name} deletes {short(task_id)}, which is young by its clock")
            history.check_purge(self.world, host, row)
        self.purged[task_id] = None

    def before_write(self, host: Host, commit: fx.Commit) -> Before:
        """What stands where the commit will write."""
        self.world.absences.before_write(host, commit, self.commit_ids.get(host.index))
        rows = host.database.rows
        changed: dict[bytes, TaskRow | None] = {}
        for row in (*commit.inserted, *commit.updated, *commit.replicated):
            changed[row.id] = rows.get(row.id)
        if commit.purges:
            changed.update(rows)
        version_vector = host.database.version_vector
        return host.database.term, changed, dict(version_vector)

    def after_write(self, host: Host, commit: fx.Commit, before: Before) -> None:
        """A commit is durable."""
        database = host.database
        self.sight(host).written_at = self.world.engine.now
        greatest, changed, greatest_seen = before
        self._check_term(host, commit, greatest)
        own_dot = self.commit_ids.get(host.index)
        self.world.absences.after_write(host)
        self.world.partitions.after_write()
        gone = self.gone.setdefault(database, {})
        for task_id in commit.purged:
            gone[task_id] = greatest_seen
        for task_id, old in changed.items():
            if task_id in self.reborn:
                continue
            new = database.rows.get(task_id)
            if new is not None and new is not old:
                self.world.results.on_row_written(host, new)
            if new is None:
                if old is not None and task_id not in self.purged:
                    raise Violation("8", f"{short(task_id)} vanishes at {host.name}, and nobody purged it")
                gone[task_id] = greatest_seen
            elif old is None:
                self._check_new(host, new, own_dot, greatest_seen)
            elif new is not old:
                # What a standby took before it had caught up is not in its history yet: a newer row may overtake it.
                is_in_history = covers(greatest_seen, old.commit_id)
                if is_in_history and task_id not in self.purged and (text := missing_in(new, old)):
                    raise Violation("7", f"{host.name} writes over {short(task_id)} and loses {text}")
                if own_dot is not None and is_final(old) and (old.state != new.state) and task_id in self.told:
                    self.sight(host).to_announce[task_id] = new.state
        for commit_id in commit.version_vector:
            self._check_seen(host, commit_id, greatest_seen.get(commit_id.term, 0), own_dot)

    def _check_term(self, host: Host, commit: fx.Commit, before: Term | None) -> None:
        greatest, term = host.database.term, commit.term
        if term is not None and before is not None:
            if term.rank() < before.rank():
                raise Violation("4", f"the greatest term at {host.name} goes back from {before} to {term}")
            if term.epoch > before.epoch + EPOCH_JUMP_MAX:
                raise Violation("4", f"{host.name} takes an epoch far above its own")
        commit_id = self.commit_ids.get(host.index)
        if commit_id is not None and greatest is not None and greatest.rank() > commit_id.term.rank():
            raise Violation("4", f"{host.name} decides under {commit_id.term}, and has seen {greatest}")

    def _check_new(self, host: Host, row: TaskRow, own_dot: CommitId | None, greatest_seen: Mapping[Term, int]) -> None:
        accepted = record_of(row.record).accepted
        if accepted is None:
            raise Violation("8", f"{short(row.id)} does not say which commit took it")
        version_vector = self.gone.get(host.database, {}).get(row.id)
        if accepted == own_dot or version_vector is None:
            return
        # What another leader has changed or accepted, without knowing of the purge, comes back to those that follow it;
        # and to a leader where that did not know of the acceptance by which it would tell that there was a purge.
        term = host.database.term
        is_leading = term is not None and term.node_id == host.node_id
        if covers(version_vector, row.commit_id) or (is_leading and covers(greatest_seen, accepted)):
            raise Violation("8", f"{short(row.id)} was purged at {host.name} and returns")

    def _check_seen(self, host: Host, commit_id: CommitId, before: int, own_dot: CommitId | None) -> None:
        """Whoever says that it has seen a commit has to have everything that was in it."""
        if commit_id.lsn < before:
            raise Violation("8", f"{host.name} has seen {before} commits of {commit_id.term} and now {commit_id.lsn}")
        context = self.reigns.get(commit_id.term)
        if context is None:
            raise Violation("8", f"{host.name} has seen {commit_id}, which nobody wrote")
        if commit_id == own_dot:
            if commit_id.lsn != before + 1:
                raise Violation("8", f"{host.name} leaves out commits of its own before {commit_id}")
            return
        rows = host.database.rows
        for lsn in range(before + 1, commit_id.lsn + 1):
            commit = context.commits.get(lsn)
            if commit is None:
                raise Violation("8", f"{host.name} has seen commit {lsn} of {commit_id.term}, which was never made")
            for row in commit[1]:
                if row.id in self.purged:
                    continue  # Whoever decides something about it beside the purge keeps what it has.
                mine = rows.get(row.id)
                if mine is None:
                    raise Violation("8", f"{host.name} has seen {lsn} of {commit_id.term}, and lacks {short(row.id)}")
                if text := missing_in(mine, row):
                    raise Violation(
                        "8", f"{host.name} has seen {lsn} of {commit_id.term}, and of {short(row.id)} lacks {text}"
                    )

    def on_commit_failed(self, host: Host) -> None:
        """A commit has failed: only a new process may go on from there."""

    # -- What nodes say ------------------------------------------------------------------------------------------------

    def on_sent(self, host: Host, to: int, message: msg.Message, is_connected: bool) -> None:
        """A node asks for a message to be sent."""
        check = _ON_SENT.get(type(message))
        if check is not None:
            check(self, host, to, message)

    def _sent_run(self, host: Host, to: int, message: msg.Run) -> None:
        self._check_leads(host, message.term, "hands out attempts")
        for assignment in message.assignments:
            key = assignment.key
            if self.minted.get(key) != to:
                raise Violation("3", f"{host.name} sends {key} to {to}, minted for {self.minted.get(key)}")
            row = self._disk(host).rows.get(key.task_id)
            if row is None or not any(key_of(row, attempt) == key for attempt in record_of(row.record).attempts):
                raise Violation("3", f"{host.name} hands out {key}, which is not on its disk")
            self._check_copied(host, CommitId(key.term, key.lsn), "hands out an attempt")

    def _sent_cancel(self, host: Host, to: int, message: msg.Cancel) -> None:
        for key in message.keys:
            self.world.adoptions.on_cancel(host, key)
            if message.is_abandoned:
                self.world.partitions.on_stop_sent(host, key)

    def _check_leads(self, host: Host, term: Term, what: str) -> None:
        if self.world.shared is not None:
            return  # Another may have taken the lead a moment ago. Workers obey the greater term.
        if host.database.term != term or term not in self.reigns or self.reigns[term].boot != host.boot:
            raise Violation("4", f"{host.name} {what} under {term}, and its greatest is {host.database.term}")

    def _check_copied(self, host: Host, commit_id: CommitId, what: str) -> None:
        """While a standby is in sync nothing leaves that only the leader has."""
        context = self.reigns.get(commit_id.term)
        if context is None or context.boot != host.boot:
            return
        asked_at = context.commits[commit_id.lsn][0]
        for copy in self.sight(host).synced.values():
            if copy.term != commit_id.term:
                continue
            self._look_behind(host, context, copy)
            if copy.since <= asked_at and not copy.is_behind and not self._has_copy(host, commit_id):
                raise Violation("1", f"{host.name} {what} of commit {commit_id.lsn}, and no standby in sync has that")

    def _look_behind(self, host: Host, context: Reign, copy: Copy) -> None:
        """A standby that acknowledges nothing for twice the grace counts as gone."""
        commit = context.commits.get(copy.lsn + 1)
        if commit is not None and self.world.engine.now - commit[0] >= 2 * host.settings.replication_wait_s - 0.01:
            copy.is_behind = True

    def _on_replicated(self, host: Host, sender: int, message: msg.Replicated) -> None:
        context = self.reigns.get(message.term)
        if context is None or context.boot != host.boot or host.database.term != message.term:
            return
        sight = self.sight(host)
        if sight.attached.get(sender) != message.term:
            return  # The answer to a commit that came before it lost us: it begins anew.
        synced = sight.synced
        if sender not in synced or synced[sender].term != message.term:
            synced[sender] = Copy(message.term, self.world.engine.now, message.lsn)
        copy = synced[sender]
        self._look_behind(host, context, copy)
        copy.lsn = max(copy.lsn, message.lsn)
        if copy.is_behind and copy.lsn >= len(context.commits):
            copy.is_behind, copy.since = False, self.world.engine.now

    def _has_copy(self, host: Host, commit_id: CommitId) -> bool:
        return commit_id.lsn <= self.reigns[commit_id.term].copied_lsn or any(
            other.is_scheduler and other is not host and covers(other.database.version_vector, commit_id)
            for other in self.world.hosts
        )

    def _sent_acknowledged(self, host: Host, to: int, message: msg.Acknowledged) -> None:
        self._check_leads(host, message.term, "acknowledges")
        for key in message.keys:
            row = self._disk(host).rows.get(key.task_id)
            if row is None:
                if self.is_known_elsewhere(host, key.task_id) or self.sweep_rules.is_to_come(host, key.task_id):
                    raise Violation("6", f"{host.name} acknowledges {key}, and has no such task")
                continue
            attempts = {key_of(row, attempt): attempt for attempt in record_of(row.record).attempts}
            attempt = attempts.get(key)
            is_success = self.reported.get(key) == Outcome.OK
            if is_final(row):
                pass
            elif is_success:
                raise Violation("6", f"{host.name} acknowledges the success {key}, and the task is not decided")
            elif attempt is None or attempt.outcome is None:
                raise Violation("6", f"{host.name} acknowledges {key}, and its outcome is not on the disk")
            if key in self.closed:
                self._check_copied(host, self.closed[key], "acknowledges an outcome")

    def is_known_elsewhere(self, host: Host, task_id: bytes) -> bool:
        """Whether a scheduler that this one knows of has the task. What no disk has any more is asked for in vain."""
        known = {node_id for node_id in host.database.nodes if not self.world.is_id_shared(node_id)}
        return task_id not in self.purged and any(
            task_id in other.database.rows and other.node_id in known for other in self.world.schedulers
        )

    def _sent_replicated(self, host: Host, to: int, message: msg.Replicated) -> None:
        database, term = host.database, message.term
        if database.term is None or database.term.rank() > term.rank():
            raise Violation("4", f"{host.name} serves {term}, and has seen {database.term}")
        if database.version_vector.get(term, 0) < message.lsn:
            raise Violation(
                "8", f"{host.name} says that it has {message.lsn} of {term}, and has {database.version_vector}"
            )
        context = self.reigns.get(term)
        if context is not None:
            context.copied_lsn = max(context.copied_lsn, message.lsn)
        before = context.seen_before if context is not None else None
        for earlier, lsn in (before or {}).items():
            if database.version_vector.get(earlier, 0) < lsn and earlier != term:
                raise Violation("8", f"{host.name} says that it is in sync with {term}, and lacks {earlier} {lsn}")

    def _sent_claim(self, host: Host, to: int, message: msg.Claim) -> None:
        if host.database.term != message.term:
            raise Violation("4", f"{host.name} claims {message.term}, which is not durable")

    def _sent_page(self, host: Host, to: int, message: msg.Page) -> None:
        greatest = host.database.term
        if greatest is None or greatest.rank() < message.term.rank():
            raise Violation("4", f"{host.name} answers {message.term} before that is durable at it")

    def _sent_leading(self, host: Host, to: int, message: msg.Leading) -> None:
        term = message.term
        context = self.reigns.get(term) if term is not None else None
        if context is None or context.boot != host.boot or context.is_said:
            return
        context.is_said = True
        if self.world.shared is not None:
            return
        database = host.database
        if database.term != term:
            raise Violation("4", f"{host.name} says that it leads under {term}, and that is not its greatest")
        context.seen_before = dict(database.version_vector)
        sight = self.sight(host)
        for other in self.world.hosts:
            if other is host or not other.is_scheduler or other.node_id not in host.peers.open:
                continue
            had = context.asked.get(other.index)
            if had is None:
                is_old = (
                    sight.says_since.get(other.node_id, context.since) < context.since and other.node_id in sight.says
                )
                if is_old and not self.world.is_id_shared(other.node_id):
                    raise Violation("1", f"{host.name} leads, and has not asked {other.name} what it has")
            else:
                for earlier, lsn in had.items():
                    if database.version_vector.get(earlier, 0) < lsn:
                        raise Violation("1", f"{host.name} leads without what {other.name} had: {lsn} of {earlier}")

    def _sent_register(self, host: Host, to: int, message: msg.Register) -> None:
        term = message.term
        if term is None or term.node_id != to or message.offer == EMPTY_OFFER:
            return  # It says only that it obeys another, or obeyed an earlier life of this one.
        for key in host.processes.running:
            if key not in message.held:
                raise Violation("17", f"{host.name} does not tell {to} that it runs {key}")
        told = self.sight(host).acknowledged
        for key in host.journal.replay()[2]:
            if key not in message.unacknowledged and key not in told:
                raise Violation("6", f"worker {host.name} has written down the outcome of {key} and does not report it")

    def _sent_hand_over(self, host: Host, to: int, message: msg.HandOver) -> None:
        sight = self.sight(host)
        sight.has_handed = True
        # What it has said counts: that its disk was lost meanwhile is not known here before its connection breaks.
        copy = sight.synced.get(to)
        has_said_so = copy is not None and copy.term == message.term and copy.lsn >= message.lsn
        if (
            self.world.shared is None
            and not has_said_so
            and not any(
                other.node_id == to and covers(other.database.version_vector, CommitId(message.term, message.lsn))
                for other in self.world.hosts
            )
        ):
            raise Violation("1", f"{host.name} hands over to {to}, which lacks commits of it")
        commits = self.reigns[message.term].commits
        if message.lsn < max(commits, default=0):
            raise Violation("1", f"{host.name} hands over at {message.lsn}, and has decided until {max(commits)}")

    def on_delivered(self, host: Host, sender: int, message: msg.Message) -> None:
        """A node is told something by another."""
        sight = self.sight(host)
        match message:
            case msg.Leading():
                before = sight.says.get(sender)
                if before is None or (before.term, before.may_lead) != (message.term, message.may_lead):
                    sight.says_since[sender] = self.world.engine.now
                sight.says[sender] = message
            case msg.Replicated():
                self._on_replicated(host, sender, message)
            case msg.Attach(term, _, _):
                sight.attached[sender] = term
                sight.synced.pop(sender, None)  # It begins anew, and is not in sync until it says so again.
            case msg.HandOver(term, _):
                sight.handed = term
            case msg.Claim(term, _):
                if term in self.reigns:
                    self.reigns[term].asked[host.index] = dict(host.database.version_vector)
            case msg.Denied(term, _, _):
                if term in self.reigns:
                    self.reigns[term].asked.clear()
            case msg.Register():
                # A quiesced leader defers the registration, and the worker may be gone again by then.
                if host.node.scheduler is None or not host.node.scheduler.leadership.quiesce:
                    sight.lost_since.pop(sender, None)
            case msg.Acknowledged(_, keys):
                sight.acknowledged.update(dict.fromkeys(keys))
            case msg.Run(term, assignments):
                if sight.term is None or term.rank() >= sight.term.rank():
                    for assignment in assignments:
                        sight.allowed[assignment.key] = None

    def on_follow(self, host: Host, effect: fx.Follow) -> None:
        """A node relays to this leader from now on."""
        is_shared = self.world.shared is not None
        if effect.leader == host.node_id and effect.term != host.database.term and not is_shared:
            raise Violation("4", f"{host.name} follows itself under {effect.term}, which is not durable")
        context = self.reigns.get(effect.term) if effect.term is not None else None
        if context is not None and context.boot == host.boot and not context.is_begun:
            context.is_begun = True
            if context.since < self.sight(host).stood_still_at:
                raise Violation("9", f"{host.name} leads by a claim that is older than its standing still")

    # -- Workers -------------------------------------------------------------------------------------------------------

    def on_journal(self, host: Host, change: fx.WriteJournal) -> None:
        """A worker writes down something."""
        sight = self.sight(host)
        for outcome in change.ended:
            self._check_end(host, outcome)
            self.world.contents.check_report(host, outcome.report)
            self.reported[outcome.key] = outcome.outcome
        if change.term is not None:
            if sight.term is not None and change.term.rank() < sight.term.rank():
                raise Violation("4", f"worker {host.name} obeys {change.term} after {sight.term}")
            sight.term = change.term

    def _check_returns(self, host: Host, row: TaskRow) -> None:
        """No code of a returned attempt has run, and such an attempt costs its task nothing."""
        record = record_of(row.record)
        returned = [attempt for attempt in record.attempts if attempt.outcome is Outcome.RETURNED]
        keys = [key_of(row, attempt) for attempt in returned]
        if any(key in self.begun and self.ended.get(key) is not Outcome.SPAWN_FAILED for key in keys):
            raise Violation("33", f"{host.name} calls an attempt of {short(row.id)} returned, and its code has run")
        if len(returned) > REJECTIONS_KEPT + len(self.world.hosts):
            raise Violation("33", f"{host.name} keeps {len(returned)} returns of {short(row.id)}")
        if returned and row.state == TaskState.FAILED and not record.reason:
            failures = sum(attempt.outcome not in _NO_FAILURES for attempt in record.attempts)
            if failures <= spec_of(row.spec).retries:
                raise Violation("33", f"{host.name} fails {short(row.id)}, which has retries left")

    def _check_end(self, host: Host, ended: AttemptEnded) -> None:
        """A worker writes down how an attempt ended."""
        key, supervisor = ended.key, host.processes
        if self.minted.get(key, host.node_id) != host.node_id:
            raise Violation("3", f"{host.name} reports the end of {key}, which was minted for {self.minted[key]}")
        process = supervisor.running.get(key) or (supervisor.ended[key][0] if key in supervisor.ended else None)
        if ended.outcome == Outcome.LOST and key not in self.crashed and (process or key in self.ended):
            raise Violation("17", f"{host.name} calls {key} lost, and its supervisor has kept it")
        is_wanted = host.is_to_end_tasks or host.is_to_move_tasks or key in self.world.clients.requeued
        is_wanted = is_wanted or key in supervisor.started_late or key in self.world.shortages.stopped
        is_wanted = is_wanted or key in self.world.adoptions.given_up
        if process is not None and process.survives and ended.outcome == Outcome.PREEMPTED and not is_wanted:
            raise Violation("17", f"{host.name} ends {key}, and nobody has stopped it")

    def _check_room(self, host: Host, spec: TaskSpec) -> None:
        """A worker starts a process beside others."""
        assert host.node.worker is not None
        offer = host.node.worker.offer
        processes = host.processes.running.values()
        deliveries = sum(it.is_delivering and it.begin.spec.owner == spec.owner for it in processes)
        if spec.returns_files and deliveries > 2 * offer.slots:
            raise Violation("42", f"{host.name} starts a task whose owner has {deliveries} deliveries there")
        specs = [spec, *(process.begin.spec for process in processes if not process.is_delivering)]
        if sum(it.type == NOTIFY for it in specs) > NOTIFYING_MAX:
            raise Violation("27", f"{host.name} runs more than {NOTIFYING_MAX} notify tasks")
        if spec.type == NOTIFY:
            return
        specs = [it for it in specs if it.type != NOTIFY]
        if len(specs) > 1 and any(it.exclusive for it in specs):
            raise Violation("18", f"{host.name} runs another attempt beside an exclusive one")
        cpus = sum(it.resources.get("cpus", 0) for it in specs)
        if len(specs) > offer.slots or cpus > offer.capacity["cpus"]:
            raise Violation("18", f"{host.name} runs {len(specs)} attempts on {offer.slots} slots, with {cpus} cpus")
        if sum(it.resources.get("memory", 0) for it in specs) > offer.capacity.get("memory", 0):
            raise Violation("18", f"{host.name} runs attempts that need more memory than it has")
        shares = Counter[str]()
        for it in specs:
            if it.type != "http" and (amount := it.resources.get("gpus")):  # A service is not told its card.
                shares.update(dict.fromkeys(it.env["TASKD_RESOURCE_GPUS"].split(","), min(amount, 1000)))
        if any(share > 1000 for share in shares.values()):
            raise Violation("18", f"{host.name} overcommits a GPU: {dict(shares)}")

    def on_begun(self, host: Host, begin: fx.LaunchRequest) -> None:
        """A worker starts a process."""
        key = begin.key
        if key in self.begun:
            raise Violation("3", f"{key} begins twice, at {self.begun[key]} and {host.name}")
        worker = self.minted.get(key)
        if worker is None:
            # A node that is scheduler and worker at once talks to itself without a network.
            raise Violation("3", f"{host.name} begins {key}, which nobody minted")
        if worker != host.node_id:
            raise Violation("3", f"{host.name} begins {key}, which was minted for {worker}")
        if key not in self.sight(host).allowed and not host.is_scheduler:
            raise Violation("4", f"{host.name} begins {key} of a leader below its greatest term")
        if begin.spec.origin == "worker" and (host.is_scheduler or SUBMITTERS_LABEL in host.offer.labels):
            raise Violation("12", f"{host.name} keeps such tasks away and begins {key}, which came in at a worker")
        if key in self.alone and not begin.spec.runs_alone:
            raise Violation("36", f"{host.name} lets {key} share a process, although it was lost with one")
        self._check_room(host, begin.spec)
        self.begun[key] = host.node_id
        self._begun_counts[key.task_id] += 1

    def on_process_ended(self, host: Host, process: Process, outcome: Outcome) -> None:
        """A process has ended, whatever becomes of the word."""
        key, spec = process.begin.key, process.begin.spec
        self.ended[key] = outcome
        if not process.survives:
            self.crashed[key] = None  # Its end is lost with its worker.
        # A limit counts for what has begun, and while its worker is here.
        is_connected = host.is_up and host.paused_since is None
        has_limit = spec.timeout_s and process.outcome is not Outcome.SPAWN_FAILED and is_connected
        due = max(process.since + spec.timeout_s, host.awake_since) + spec.grace_s + self.world.clock_error_s
        if has_limit and self.world.engine.now > due + 0.5:
            raise Violation("17", f"{key} has run for {self.world.engine.now - process.since:.1f} s at {host.name}")

    # -- Clients -------------------------------------------------------------------------------------------------------

    def on_reply(self, host: Host, wish: Wish, effect: fx.Reply) -> None:
        """A client's call is answered by the leader."""
        if isinstance(effect.value, TaskdError):
            return
        rows = self._disk(host).rows
        if wish.kind == "submit":
            for task in wish.tasks:
                row = rows.get(task.id)
                if row is None:
                    if task.id in self.purged:
                        continue
                    raise Violation("1", f"{host.name} accepts {short(task.id)}, and it is not on its disk")
                self._check_accepted(host, row, effect.durability)
                if self.accepted.get(task.id) != "replicated":
                    self.accepted[task.id] = effect.durability
        elif wish.kind == "queue":
            self.world.tenants.on_reply(host, wish)
        elif wish.kind == "cancel":
            answer = effect.value
            assert isinstance(answer, list)
            for task_id in answer:
                row = rows.get(task_id)
                if row is None and task_id in self.purged:
                    continue  # The answer waited for a standby for so long that its task's time was over.
                if row is None or not (is_final(row) or record_of(row.record).cancel_requested):
                    raise Violation("6", f"{host.name} says that {short(task_id)} is cancelled, and has not so on disk")

    def _check_accepted(self, host: Host, row: TaskRow, durability: str) -> None:
        if durability not in ("local", "replicated"):
            raise Violation("1", f"{host.name} accepts tasks and does not say how durably: {durability!r}")
        accepted = record_of(row.record).accepted
        if accepted is None:
            raise Violation("8", f"{short(row.id)} does not say which commit took it")
        if durability == "local" and host.settings.min_replicas:
            raise Violation("1", f"{host.name} accepts a task alone, and is not to")
        if durability == "replicated" and not self._is_elsewhere(host, row.id):
            raise Violation("1", f"{host.name} says that {short(row.id)} is replicated, and no other disk has it")
        self._check_copied(host, accepted, "accepts a task")

    def _is_elsewhere(self, host: Host, task_id: bytes) -> bool:
        return task_id in self.purged or any(
            other is not host and (task_id in other.database.rows or task_id in other.lost_ids)
            for other in self.world.hosts
        )

    def on_second_reply(self, host: Host, effect: fx.Reply) -> None:
        """An answer that nobody waits for."""
        raise Violation("6", f"{host.name} answers call {effect.call} twice, or one that was never made")

    def on_announced(self, host: Host, changes: list[fx.Change]) -> None:
        """Waiters and streams are told of changes."""
        sight = self.sight(host)
        for change in changes:
            if not change.state.is_final:
                continue
            row = self._disk(host).rows.get(change.id)
            if row is None:
                if change.id not in self.purged:
                    raise Violation("5", f"{host.name} announces {short(change.id)}, and it is not on its disk")
                continue
            if rank(row.state) < rank(change.state):
                raise Violation("5", f"{host.name} announces {change.state.name}, and its disk says {row.state}")
            decided = record_of(row.record).decided
            if decided is None:
                raise Violation("5", f"{host.name} announces {short(change.id)}, and its row has no decision")
            told = self.told.get(change.id)
            is_less = told is not None and rank(told[0]) > rank(change.state)
            if (
                told is not None
                and is_less
                and covers(host.database.version_vector, told[1])
                and change.id not in self.purged
            ):
                before = TaskState(told[0]).name
                raise Violation("5", f"{short(change.id)} was {before}, and {host.name} makes it {change.state.name}")
            if row.state == change.state:
                self._check_copied(host, decided, "announces a decision")
            if told is None or rank(told[0]) <= rank(change.state):
                self.told[change.id] = (int(change.state), decided)
            sight.to_announce.pop(change.id, None)

    def on_rows_announced(self, host: Host, rows: list[TaskRow]) -> None:
        """Waiters and streams at a standby are told of rows that it took."""
        for row in rows:
            mine = host.database.rows.get(row.id)
            if is_final(row) and (mine is None or rank(mine.state) < rank(row.state)) and row.id not in self.purged:
                raise Violation("5", f"{host.name} announces {short(row.id)}, and its disk does not say so")

    def on_superseded(self, host: Host, effect: fx.Superseded) -> None:
        """Streams are told that a result was replaced by another leader's."""
        self.sight(host).to_announce.pop(effect.id, None)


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
