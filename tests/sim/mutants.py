"""Mutants are deliberate bugs. Each breaks one protocol rule, and the simulator has to detect it.

A mutant is a function that patches the core. Its docstring says which rule it breaks, and appears in the table in
docs/protocol.md.
"""

import contextlib
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.deadlines import Deadlines
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks import backlog as backlog_module
from taskd.core.tasks import checkpoints as checkpoints_module
from taskd.core.tasks import history as history_module
from taskd.core.tasks import retry
from taskd.core.tasks import scheduling_class as class_module
from taskd.core.tasks import size_limits as bounds_module
from taskd.core.tasks.arrays import array_task_id_prefix, array_task_index
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.class_queue import ClassQueue
from taskd.core.tasks.devices import DeviceLoads
from taskd.core.tasks.groups import FAILURE_THRESHOLD
from taskd.core.tasks.privilege_guards import rejected_kinds
from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.core.tasks.schedule import ScheduledRun
from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.spec import Attempt, Condition, Outcome, Record, ResumeState, TaskState, decode_record, encode
from taskd.core.tasks.task import Task
from taskd.node import Node
from taskd.protocol import messages as msg
from taskd.scheduler import scheduler as scheduler_module
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.disk import metadata as metadata_module
from taskd.scheduler.disk.ages import LEADER_TIME_WATERMARK, Ages
from taskd.scheduler.disk.nodes import KnownNodes
from taskd.scheduler.disk.outbox import Continue, Outbox
from taskd.scheduler.disk.recent_changes import RecentChanges
from taskd.scheduler.election import leadership as leadership_module
from taskd.scheduler.election import other_versions as other_versions_module
from taskd.scheduler.election.candidate import Candidate
from taskd.scheduler.election.election import Election
from taskd.scheduler.election.leadership import Leadership
from taskd.scheduler.election.other_versions import OtherVersions
from taskd.scheduler.election.quiesce import Quiesce
from taskd.scheduler.leader import adoption as adoption_module
from taskd.scheduler.leader import leader as leader_module
from taskd.scheduler.leader import lifecycle as lifecycle_module
from taskd.scheduler.leader import missing_inputs
from taskd.scheduler.leader import placement as placement_module
from taskd.scheduler.leader import placement_rules as rules_module
from taskd.scheduler.leader import purge as purge_module
from taskd.scheduler.leader import retention as retention_module
from taskd.scheduler.leader import worker_registry as registry_module
from taskd.scheduler.leader.adoption import Adoption
from taskd.scheduler.leader.array_counts import ArrayCount, ArrayCounts
from taskd.scheduler.leader.arrays import Arrays
from taskd.scheduler.leader.at_most_once import AtMostOnceGuard
from taskd.scheduler.leader.breakers import Breaker, Breakers
from taskd.scheduler.leader.dependencies import Dependencies, _FinishedUpstream
from taskd.scheduler.leader.dispatch import Dispatch
from taskd.scheduler.leader.history_review import HistoryReview
from taskd.scheduler.leader.late_results import LateResults
from taskd.scheduler.leader.leader import Leader
from taskd.scheduler.leader.lifecycle import TaskLifecycle
from taskd.scheduler.leader.memory_estimates import MemoryEstimator
from taskd.scheduler.leader.placement_rules import PlacementRules
from taskd.scheduler.leader.policy import SchedulingPolicy
from taskd.scheduler.leader.preemption import Preemption
from taskd.scheduler.leader.queue_rates import RateLimits
from taskd.scheduler.leader.reconcile import Reconciler
from taskd.scheduler.leader.reservation import Reservations
from taskd.scheduler.leader.retention import Retention
from taskd.scheduler.leader.schedules import Schedules
from taskd.scheduler.leader.worker_registry import KnownWorker
from taskd.scheduler.replication import merge_rules as join_module
from taskd.scheduler.replication import merger as merger_module
from taskd.scheduler.replication import standby_tracker as standbys_module
from taskd.scheduler.replication.merger import Merger
from taskd.scheduler.replication.page_sender import _Stream
from taskd.scheduler.replication.standby import Stage, Standby
from taskd.scheduler.replication.standby_tracker import StandbyTracker
from taskd.scheduler.scheduler import Scheduler
from taskd.scheduler.signing import Signer
from taskd.store.postgres import repair as repair_module
from taskd.worker.state import run_queue as run_queue_module
from taskd.worker.state import worker as worker_module
from taskd.worker.state.failing_groups import FailingGroups
from taskd.worker.state.launched_attempt import LaunchedAttempt
from taskd.worker.state.run_queue import Allocation, RunQueue
from taskd.worker.state.worker import Worker
from tests.sim import disk as disk_module
from tests.sim.host import Host
from tests.sim.processes import Supervisor
from tests.sim.schedules import SimulatedSchedules
from tests.sim.shared import SharedDatabase
from tests.sim.simulation import Simulation

# Dispatch tables. A patched function must be replaced in these as well.
TABLES: tuple[dict[Any, Any], ...] = (
    scheduler_module.ON_EVENT, scheduler_module.ON_MESSAGE, leadership_module.ON_EVENT, leadership_module.ON_MESSAGE,
    leader_module.ON_CLIENT, leader_module.ON_WORKER, worker_module.ON_EVENT, worker_module.ON_MESSAGE,
)  # fmt: skip


class Patch:
    """A set of monkeypatches that can be undone."""

    def __init__(self) -> None:
        self._undo: list[tuple[Any, str, Any]] = []
        self._tables = [dict(table) for table in TABLES]

    def set(self, owner: Any, name: str, value: Any) -> None:
        """Replace an attribute, also in the dispatch tables."""
        before = vars(owner)[name]
        self._undo.append((owner, name, before))
        setattr(owner, name, value)
        for table in TABLES:
            table.update((kind, value) for kind, function in list(table.items()) if function is before)

    def undo(self) -> None:
        """Restore all patched attributes and dispatch tables."""
        for owner, name, value in reversed(self._undo):
            setattr(owner, name, value)
        for table, before in zip(TABLES, self._tables, strict=True):
            table.update(before)


Mutant = Callable[[Patch], None]
MUTANTS: dict[str, Mutant] = {}


def mutant(function: Mutant) -> Mutant:
    """Register a mutant."""
    MUTANTS[function.__name__] = function
    return function


@contextlib.contextmanager
def mutated(name: str) -> Iterator[None]:
    """Apply the named mutant for the duration of the context."""
    patch = Patch()
    try:
        MUTANTS[name](patch)
        yield
    finally:
        patch.undo()


def _no_op(*_arguments: Any, **_options: Any) -> None:
    """Do nothing. Replaces a function to disable it."""


def _release_early(patch: Patch, is_early: Callable[[fx.Effect], bool]) -> None:
    """Release the matching effects before the rows they depend on are durable."""
    release = Outbox.release

    def eager(outbox: Outbox) -> list[fx.Effect]:
        early = [effect for effect in outbox._open_batch.effects if is_early(effect)]
        outbox._open_batch.effects = [effect for effect in outbox._open_batch.effects if not is_early(effect)]
        return [*outbox._with_durability(early, is_replicated=False), *release(outbox)]

    patch.set(Outbox, "release", eager)


# -- Persist, then acknowledge -----------------------------------------------------------------------------------------


@mutant
def accepts_before_the_commit(patch: Patch) -> None:
    """The leader responds to a client before its tasks are durable."""
    _release_early(patch, lambda effect: isinstance(effect, fx.Reply))


@mutant
def trusts_stale_lookup(patch: Patch) -> None:
    """A task that was accepted and finished during a store lookup for it is accepted again."""
    accept = TaskLifecycle.accept

    def buggy(lifecycle: TaskLifecycle, new: ev.NewTask, now_utc: float) -> bool:
        inner_patch = Patch()
        inner_patch.set(RecentChanges, "is_outdated", lambda recent_changes, task_id, row: False)
        try:
            return accept(lifecycle, new, now_utc)
        finally:
            inner_patch.undo()

    patch.set(TaskLifecycle, "accept", buggy)


@mutant
def forgets_changes_during_a_read(patch: Patch) -> None:
    """A finished task is accepted again because many other tasks changed during its store lookup."""
    patch.set(RecentChanges, "start_read", lambda recent_changes: 0)
    patch.set(RecentChanges, "end_read", _no_op)


@mutant
def deposes_unreachable_live_leader(patch: Patch) -> None:
    """A scheduler claims leadership although the shared database shows that the leader is alive."""
    patch.set(Election, "on_heartbeat", _no_op)


@mutant
def writes_without_a_fence(patch: Patch) -> None:
    """A shared database accepts commits from a deposed leader."""
    patch.set(SharedDatabase, "fence", _no_op)


@mutant
def skips_repair_after_database_rollback(patch: Patch) -> None:
    """A shared database rolls back, and the leader does not rewrite its last commits."""
    patch.set(SharedDatabase, "resend", _no_op)


@mutant
def overlooks_lost_commits_of_the_previous_leader(patch: Patch) -> None:
    """A shared database loses commits from two leaders, and the second assumes that only its own were lost."""
    patch.set(repair_module, "_has_lost_earlier_commits", _no_op)


@mutant
def forgets_the_rest_of_a_list(patch: Patch) -> None:
    """Only the first part of a multipart submission is accepted, but all parts are acknowledged."""
    take = Leader.on_submitted

    def buggy(leader: Leader, event: ev.Submitted, now: float) -> None:
        is_later_part = ("list", event.list_id) in leader.admission.reserved
        take(
            leader,
            ev.Submitted(event.call, [], event.remaining_demand, None, event.list_id) if is_later_part else event,
            now,
        )

    patch.set(Leader, "on_submitted", buggy)


@mutant
def acknowledges_results_before_the_commit(patch: Patch) -> None:
    """An outcome is acknowledged to the worker before it is durable."""
    _release_early(patch, lambda effect: isinstance(effect, fx.Send) and isinstance(effect.message, msg.Acknowledged))


@mutant
def dispatches_before_the_commit(patch: Patch) -> None:
    """An attempt is dispatched before its fencing token is durable."""
    _release_early(patch, lambda effect: isinstance(effect, fx.Send) and isinstance(effect.message, msg.Run))


@mutant
def announces_before_the_commit(patch: Patch) -> None:
    """Waiters are notified of a result before it is durable."""
    next_commit = Outbox._next_commit

    def eager(outbox: Outbox) -> fx.Commit:
        commit = next_commit(outbox)
        batch = outbox._in_flight
        assert batch is not None
        early = [effect for effect in batch.effects if isinstance(effect, fx.Announce)]
        batch.effects = [effect for effect in batch.effects if not isinstance(effect, fx.Announce)]
        outbox._open_batch.effects += early
        return commit

    patch.set(Outbox, "_next_commit", eager)
    _release_early(patch, lambda effect: isinstance(effect, fx.Announce))
    release = Outbox.release

    def release_immediately(outbox: Outbox) -> list[fx.Effect]:
        released = release(outbox)
        early = [effect for effect in outbox._open_batch.effects if isinstance(effect, fx.Announce)]
        outbox._open_batch.effects = [
            effect for effect in outbox._open_batch.effects if not isinstance(effect, fx.Announce)
        ]
        return released + early

    patch.set(Outbox, "release", release_immediately)


@mutant
def waits_for_no_standby(patch: Patch) -> None:
    """Effects are released before replication although a standby is in sync."""
    patch.set(StandbyTracker, "_update_durability", _no_op)


@mutant
def waits_long_for_a_dead_standby(patch: Patch) -> None:
    """The last standby crashes, and the leader waits as long as it would for a silent one."""
    patch.set(SchedulerSettings, "lost_standby_wait_s", SchedulerSettings.replication_wait_s)


@mutant
def reports_replicated_without_a_replica(patch: Patch) -> None:
    """Every accepted task is reported as replicated."""
    with_durability = Outbox._with_durability
    patch.set(
        Outbox,
        "_with_durability",
        lambda outbox, effects, is_replicated: with_durability(outbox, effects, is_replicated=True),
    )


@mutant
def ignores_min_replicas(patch: Patch) -> None:
    """Tasks are accepted without the replica that `min_replicas` requires."""
    patch.set(Scheduler, "is_below_min_replicas", False)
    with_durability = Outbox._with_durability

    def buggy(outbox: Outbox, effects: list[fx.Effect], is_replicated: bool) -> list[fx.Effect]:
        outbox.requires_replica = False
        return with_durability(outbox, effects, is_replicated=is_replicated)

    patch.set(Outbox, "_with_durability", buggy)


@mutant
def continues_after_a_failed_commit(patch: Patch) -> None:
    """The effects of a failed commit are released."""

    def forgiving(scheduler: Scheduler, event: ev.CommitFailed, now: float) -> None:
        scheduler.on_committed(ev.Committed(event.seq), now)

    patch.set(Scheduler, "on_commit_failed", forgiving)


@mutant
def standby_acknowledges_before_its_commit(patch: Patch) -> None:
    """A standby acknowledges rows before persisting them."""

    def send_immediately(standby: Standby, message: msg.PageTaken | msg.Replicated) -> None:
        standby._outbox.emit_now(fx.Send(message.term.node_id, message))

    patch.set(Standby, "_send_when_durable", send_immediately)


@mutant
def standby_acknowledges_while_catching_up(patch: Patch) -> None:
    """A standby acknowledges commits while it is missing earlier ones."""
    replicate = Standby.on_replicate

    def eager(standby: Standby, sender: int, message: msg.Replicate, now: float) -> None:
        replicate(standby, sender, message, now)
        if standby.stage is Stage.CATCHING_UP and message.is_last and standby._is_from_leader(sender, message.term):
            standby._send_when_durable(msg.Replicated(message.term, message.lsn))

    patch.set(Standby, "on_replicate", eager)


# -- Version vectors ---------------------------------------------------------------------------------------------------


@mutant
def advances_with_the_first_page(patch: Patch) -> None:
    """A standby fully advances its version vector on the first page, leaving a gap."""
    take_page = Standby.on_page

    def buggy(standby: Standby, sender: int, page: msg.Page, now: float) -> None:
        if standby._is_from_leader(sender, page.term):
            standby._outbox.advance_version_vector(page.version_vector)
        take_page(standby, sender, page, now)

    patch.set(Standby, "on_page", buggy)


@mutant
def leaves_out_the_last_row_of_a_page(patch: Patch) -> None:
    """A page omits its last row."""
    take_rows = _Stream.pop_rows

    def short(stream: _Stream) -> tuple[msg.TaskRow, ...]:
        rows = take_rows(stream)
        return rows[:-1] if len(rows) > 1 else rows

    patch.set(_Stream, "pop_rows", short)


@mutant
def ignores_recent_changes(patch: Patch) -> None:
    """A slightly lagging scheduler is treated as up to date."""
    changed_between = RecentChanges.changed_between
    patch.set(
        RecentChanges,
        "changed_between",
        lambda recent_changes, theirs, ours: [] if changed_between(recent_changes, theirs, ours) is not None else None,
    )


@mutant
def streams_half_of_a_commit(patch: Patch) -> None:
    """A replicated commit omits one row."""
    parts = standbys_module._split_commit

    def half(term: msg.Term, commit: fx.Commit, lsn: int) -> list[msg.Replicate]:
        updated = commit.updated[:-1] if len(commit.updated) > 1 else commit.updated
        return parts(term, replace(commit, updated=updated), lsn)

    patch.set(standbys_module, "_split_commit", half)


@mutant
def streams_no_purges(patch: Patch) -> None:
    """Purges are not replicated."""
    parts = standbys_module._split_commit

    def keeping(term: msg.Term, commit: fx.Commit, lsn: int) -> list[msg.Replicate]:
        return [replace(part, purged=()) for part in parts(term, commit, lsn)]

    patch.set(standbys_module, "_split_commit", keeping)


@mutant
def standby_purges_by_itself(patch: Patch) -> None:
    """A standby purges finished tasks independently of the leader."""
    replicate = Standby.on_replicate

    def prune(standby: Standby, sender: int, message: msg.Replicate, now: float) -> None:
        replicate(standby, sender, message, now)
        standby._outbox.purge([row.id for row in message.rows if row.finished_s])

    patch.set(Standby, "on_replicate", prune)


@mutant
def purges_too_early(patch: Patch) -> None:
    """Finished tasks are purged too early."""
    purge = Leader._purge

    def buggy(leader: Leader, now: float) -> None:
        common, settings = leader.context.scheduler, leader.context.settings
        common.settings = replace(settings, finished_age_max_s=settings.finished_age_max_s / 2)
        purge(leader, now)
        common.settings = settings

    patch.set(Leader, "_purge", buggy)


@mutant
def ages_by_clock_only(patch: Patch) -> None:
    """A task expires by the wall clock alone."""
    patch.set(
        Ages, "lsns_older_than", lambda ages, age_s: {it.commit_id.term: it.commit_id.lsn for it in ages.stamps.commits}
    )


@mutant
def ages_by_counter_only(patch: Patch) -> None:
    """A task expires by the `leader seconds` counter alone."""
    patch.set(purge_module, "ReadExpired", lambda call, before_s, *rest: fx.ReadExpired(call, float("inf"), *rest))


@mutant
def merges_counter_without_its_stamps(patch: Patch) -> None:
    """A merge takes the higher `leader seconds` counter but keeps the stamps of the lower one."""
    merge = metadata_module.MetadataTable.merge

    def mixing(table: metadata_module.MetadataTable, rows: Any, theirs: Any) -> list[msg.MetadataRow]:
        ours = table.get("mark", "", LEADER_TIME_WATERMARK)
        if ours is not None and ours.key in rows:
            rows[ours.key] = replace(rows[ours.key], value=ours.value)
        return merge(table, rows, theirs)

    patch.set(metadata_module.MetadataTable, "merge", mixing)


@mutant
def counts_seconds_twice(patch: Patch) -> None:
    """A leader adds the time since its own last update to a newer counter from a merge."""
    count = Retention.advance_leader_time

    def greedy(retention: Retention, now: float) -> None:
        retention._leader_time_s = retention._ages.leader_time_s
        count(retention, now)

    patch.set(Retention, "advance_leader_time", greedy)


@mutant
def stamps_each_term_once(patch: Patch) -> None:
    """Later commits in a term get no stamp, so their tasks are never purged."""
    patch.set(retention_module, "STAMPS_PER_AGE", 1e-9)


@mutant
def keeps_no_history(patch: Patch) -> None:
    """A task that returned files is purged after `finished_age_max`."""
    patch.set(TaskLifecycle, "_mark_retained", _no_op)


@mutant
def expires_retention_by_clock_only(patch: Patch) -> None:
    """A retention mark expires by the wall clock alone."""
    patch.set(HistoryReview, "_is_expired", lambda review, row: row.finished_s < review._expired_before_utc)


@mutant
def retains_history_forever(patch: Patch) -> None:
    """Retention marks are never cleared."""
    patch.set(purge_module.Purger, "_review_step", _no_op)


@mutant
def treats_missing_inputs_as_deleted(patch: Patch) -> None:
    """A task fails although an absent scheduler has its inputs."""
    patch.set(KnownNodes, "recently_seen", lambda nodes, now_utc, exclude: [])


@mutant
def trusts_stale_input_search(patch: Patch) -> None:
    """A task fails although the scheduler with its inputs returned after the worker searched for them."""
    original = missing_inputs.classify_missing_inputs

    def buggy(task: Task, ended: msg.AttemptEnded, context: Any, standbys: Any, now: float) -> msg.AttemptEnded:
        standbys.last_joined_lsn = 0
        return original(task, ended, context, standbys, now)

    patch.set(leader_module, "classify_missing_inputs", buggy)


@mutant
def expires_schedulers_by_clock_only(patch: Patch) -> None:
    """A fast clock ends the wait for an absent scheduler, and results for its attempts are dropped."""
    patch.set(Ages, "out_of_sync_s", lambda ages, row: float("inf"))


@mutant
def journals_any_report(patch: Patch) -> None:
    """A worker does not enforce report size limits."""
    patch.set(worker_module, "sanitize_attempt_ended", lambda ended: ended)


@mutant
def trusts_any_report(patch: Patch) -> None:
    """The leader relies on workers to enforce report size limits."""
    patch.set(leader_module, "sanitize_attempt_ended", lambda ended: ended)


@mutant
def overlooks_the_depth_of_results(patch: Patch) -> None:
    """Results are limited by size but not by nesting depth."""
    patch.set(bounds_module, "exceeds_depth", lambda json, depth_max: False)


@mutant
def drops_reports_only_by_count(patch: Patch) -> None:
    """A record keeps ten reports regardless of their size."""
    patch.set(bounds_module, "RECORD_BYTES_MAX", 1 << 40)


@mutant
def accepts_any_spec(patch: Patch) -> None:
    """The leader does not check the size of a spec."""
    patch.set(leader_module, "check_spec_size", lambda spec, spec_bytes: None)


@mutant
def replicates_by_count(patch: Patch) -> None:
    """A commit is split into messages by row count rather than by size."""
    patch.set(standbys_module, "task_bytes", lambda row: 0)


@mutant
def overlooks_conditions_of_queued_tasks(patch: Patch) -> None:
    """A new leader misses the dependencies of a queued task with a umask, and purges results that it needs."""
    decode = backlog_module._decode_class

    def inner_patch(spec: bytes) -> Any:
        return replace(decode(spec), after=()) if b"umask" in spec else decode(spec)

    patch.set(backlog_module, "_decode_class", inner_patch)


@mutant
def resurrects_purged_rows(patch: Patch) -> None:
    """A purged task is resurrected by a scheduler that missed the purge."""
    merge = Merger._merge_row

    def buggy(merger: Merger, row: msg.TaskRow, mine: msg.TaskRow | None, *rest: Any) -> None:
        if mine is None:
            merger._write(row, None, rest[-1])
        else:
            merge(merger, row, mine, *rest)

    patch.set(Merger, "_merge_row", buggy)


@mutant
def does_not_forward_purge_of_unknown_tasks(patch: Patch) -> None:
    """A leader does not forward a purge to its standbys if it never had the purged tasks."""
    patch.set(Outbox, "record_purge", _no_op)
    patch.set(Outbox, "repeat_purge", _no_op)


@mutant
def keeps_purged_tasks_that_became_ready(patch: Patch) -> None:
    """A task that was purged elsewhere is kept and rerun if it has since become ready locally."""
    patch.set(merger_module, "_was_purged", lambda row, theirs: theirs.covers(row.commit_id))


# -- Merging -----------------------------------------------------------------------------------------------------------


@mutant
def uses_last_writer_wins(patch: Patch) -> None:
    """Histories are resolved by last-writer-wins instead of being merged."""

    def overwrite(merger: Merger, row: msg.TaskRow, mine: msg.TaskRow | None, theirs: Any, now: float) -> None:
        if mine is None or row.commit_id.rank() > mine.commit_id.rank():
            merger._write(row, mine, now)

    patch.set(Merger, "_merge_row", overwrite)


@mutant
def prefers_lower_ranked_result(patch: Patch) -> None:
    """The merge picks the lower-ranked decision."""
    ranks = join_module._RANK
    patch.set(join_module, "_RANK", {state: -rank for state, rank in ranks.items()})


@mutant
def prefers_loss_to_reported_outcome(patch: Patch) -> None:
    """The merge prefers a presumed loss to the outcome that the worker reported."""
    progress = join_module._progress

    def backwards(attempt: Attempt) -> tuple[object, ...]:
        return attempt.outcome is Outcome.LOST, progress(attempt)

    patch.set(join_module, "_progress", backwards)


@mutant
def forgets_cancel_request(patch: Patch) -> None:
    """The merge drops a cancellation request."""
    merge = join_module.merge_rows

    def buggy(mine: msg.TaskRow, theirs: msg.TaskRow, commit_id: msg.CommitId) -> msg.TaskRow:
        merged = merge(mine, theirs, commit_id)
        return replace(merged, record=encode(replace(decode_record(merged.record), cancel_requested=False)))

    patch.set(merger_module, "merge_rows", buggy)


@mutant
def forgets_who_cancelled(patch: Patch) -> None:
    """A merge drops the name of the administrator who cancelled the task."""
    merge = join_module.merge_rows

    def buggy(mine: msg.TaskRow, theirs: msg.TaskRow, commit_id: msg.CommitId) -> msg.TaskRow:
        merged = merge(mine, theirs, commit_id)
        return replace(merged, record=encode(replace(decode_record(merged.record), cancelled_by="")))

    patch.set(merger_module, "merge_rows", buggy)


@mutant
def forgets_retries(patch: Patch) -> None:
    """The merge drops one side's record that a task was retried."""
    merge = join_module.merge_rows

    def buggy(mine: msg.TaskRow, theirs: msg.TaskRow, commit_id: msg.CommitId) -> msg.TaskRow:
        return replace(merge(mine, theirs, commit_id), retried_as=min(mine.retried_as, theirs.retried_as))

    patch.set(merger_module, "merge_rows", buggy)


@mutant
def shares_a_process_again(patch: Patch) -> None:
    """A leader that loads a call from disk ignores its run-alone flag."""
    from_row = Task.from_row

    def buggy(row: msg.TaskRow) -> Task:
        task = from_row(row)
        task.spec = replace(task.spec, runs_alone=False)
        return task

    patch.set(Task, "from_row", staticmethod(buggy))


@mutant
def keeps_old_commit_id_after_merge(patch: Patch) -> None:
    """A merged row keeps its old commit ID, so other schedulers assume that they already have it."""
    merge, adopt = join_module.merge_rows, Reconciler.adopt
    patch.set(merger_module, "merge_rows", lambda mine, theirs, commit_id: merge(mine, theirs, mine.commit_id))

    def quiet(reconciler: Reconciler, row: msg.TaskRow, mine: msg.TaskRow | None, now: float) -> None:
        adopt(reconciler, row, mine, now)
        reconciler._outbox._open_batch.updated.pop(row.id, None)

    patch.set(Reconciler, "adopt", quiet)


@mutant
def supersedes_silently(patch: Patch) -> None:
    """A published result is replaced without an event."""
    then = Outbox.after_durable
    replaced: set[bytes] = set()

    def quiet(outbox: Outbox, effect: fx.Effect) -> None:
        if isinstance(effect, fx.Superseded):
            replaced.add(effect.id)
        else:
            then(outbox, effect)

    patch.set(Outbox, "after_durable", quiet)
    next_commit = Outbox._next_commit

    def silent(outbox: Outbox) -> fx.Commit:
        commit = next_commit(outbox)
        batch = outbox._in_flight
        assert batch is not None
        for effect in batch.effects:
            if isinstance(effect, fx.Announce):
                effect.changes[:] = [change for change in effect.changes if change.id not in replaced]
        return commit

    patch.set(Outbox, "_next_commit", silent)


# -- Leadership --------------------------------------------------------------------------------------------------------


@mutant
def claims_a_used_epoch(patch: Patch) -> None:
    """A new term reuses the previous epoch."""

    def again(election: Election) -> msg.Term:
        epoch = election.greatest_term.epoch if election.greatest_term is not None else 1
        election.greatest_term = msg.Term(epoch, election.node.node_id, election.node.boot)
        return election.greatest_term

    patch.set(Election, "next_term", again)


@mutant
def learns_no_epoch_of_others(patch: Patch) -> None:
    """A scheduler does not record other leaders' terms, so two leaders share an epoch."""
    patch.set(Election, "observe_term", _no_op)


@mutant
def claims_while_a_peer_has_a_leader(patch: Patch) -> None:
    """A scheduler that lost its leader claims although its peers still follow that leader."""
    patch.set(
        Election, "_blocks_claim",
        lambda election, peer, now: peer.is_scheduler and peer.may_lead and peer.info.node_id < election.node.node_id,
    )  # fmt: skip


@mutant
def claims_over_a_lower_id(patch: Patch) -> None:
    """The first scheduler to claim leads, regardless of its ID."""
    patch.set(
        Election, "_blocks_claim",
        lambda election, peer, now: (not peer.has_reported and now < peer.report_due_at)
        or (peer.follows is not None and peer.follows.node_id != election.node.node_id),
    )  # fmt: skip


@mutant
def takes_over_without_fetching_rows(patch: Patch) -> None:
    """A candidate does not request missing rows from the live schedulers."""
    patch.set(Candidate, "request_rows", _no_op)


@mutant
def claims_before_the_term_is_durable(patch: Patch) -> None:
    """A candidate sends its claim before persisting the term."""
    _release_early(patch, lambda effect: isinstance(effect, fx.Send) and isinstance(effect.message, msg.Claim))


@mutant
def responds_to_claim_before_term_is_durable(patch: Patch) -> None:
    """A scheduler sends its rows to a candidate before persisting the term."""
    patch.set(Outbox, "is_durable", property(lambda outbox: True))


@mutant
def does_not_step_down(patch: Patch) -> None:
    """A leader that sees a higher term does not step down."""
    patch.set(Leadership, "_step_down", _no_op)


@mutant
def never_hands_over(patch: Patch) -> None:
    """Leadership never returns to the lowest ID."""
    patch.set(StandbyTracker, "hand_over_target", lambda standbys, now: None)


@mutant
def drops_requests_during_handover(patch: Patch) -> None:
    """A quiesced leader drops requests instead of deferring them."""
    patch.set(Quiesce, "defer", _no_op)


@mutant
def hands_over_before_replication(patch: Patch) -> None:
    """The leader hands over before the successor has the last commits."""
    patch.set(StandbyTracker, "is_caught_up", lambda standbys, node_id: True)
    patch.set(Outbox, "is_idle", property(lambda outbox: True))


# -- Tasks -------------------------------------------------------------------------------------------------------------


@mutant
def mints_a_token_twice(patch: Patch) -> None:
    """All attempts in a term have the same lsn."""
    begin = TaskLifecycle.create_attempt

    def again(lifecycle: TaskLifecycle, task: Any, worker: int, now_utc: float) -> msg.AttemptKey:
        lsn, lifecycle._outbox.lsn = lifecycle._outbox.lsn, 1
        key = begin(lifecycle, task, worker, now_utc)
        lifecycle._outbox.lsn = lsn
        return key

    patch.set(TaskLifecycle, "create_attempt", again)


@mutant
def trusts_unsigned_attempts(patch: Patch) -> None:
    """Attempt signatures are not verified, so any worker can report on any attempt."""

    def current(lifecycle: TaskLifecycle, key: msg.AttemptKey) -> Task | None:
        task = lifecycle.tasks.get(key.task_id)
        return (
            task
            if task is not None and task.key is not None and task.key.without_signature == key.without_signature
            else None
        )

    patch.set(TaskLifecycle, "task_for_active_attempt", current)
    patch.set(Signer, "verify_attempt", lambda signer, key: True)


@mutant
def does_not_reconcile(patch: Patch) -> None:
    """Attempts that a worker no longer holds remain open."""
    on_register = Leader.on_register

    def trusting(leader: Leader, sender: int, message: msg.Register, now: float) -> None:
        worker = leader.registry.get(sender)
        held = tuple(task.key for task in worker.assigned.values() if task.key) if worker is not None else ()
        message = msg.Register(message.offer, held, message.unacknowledged, message.term)
        on_register(leader, sender, message, now)

    patch.set(Leader, "on_register", trusting)
    patch.set(Leader, "on_inventory", _no_op)


@mutant
def forgets_the_worker_outbox(patch: Patch) -> None:
    """A restarted worker does not report the outcomes that its previous process journaled."""
    on_journal_loaded = Worker.on_journal_loaded

    def buggy(worker: Worker, event: ev.JournalLoaded, now: float) -> None:
        on_journal_loaded(worker, ev.JournalLoaded(event.term, event.interrupted, []), now)

    patch.set(Worker, "on_journal_loaded", buggy)


@mutant
def reports_only_once(patch: Patch) -> None:
    """A worker does not resend unacknowledged outcomes."""
    patch.set(Worker, "_resend_overdue_outcomes", _no_op)
    on_registered = Worker.on_registered

    def quiet(worker: Worker, sender: int, message: msg.Registered, now: float) -> None:
        kept, worker._unacknowledged = worker._unacknowledged, {}
        on_registered(worker, sender, message, now)
        worker._unacknowledged = kept

    patch.set(Worker, "on_registered", quiet)


@mutant
def follows_a_lower_term(patch: Patch) -> None:
    """A worker follows the most recently announced leader, regardless of its term."""
    on_leading = Worker.on_leading

    def obedient(worker: Worker, sender: int, message: msg.Leading, now: float) -> None:
        if message.term is not None and message.term != worker.term:
            worker.term = None
        on_leading(worker, sender, message, now)

    patch.set(Worker, "on_leading", obedient)


@mutant
def throws_late_successes_away(patch: Patch) -> None:
    """The success of an abandoned attempt is acknowledged and discarded."""

    def buggy(late: LateResults, sender: int, ended: list[msg.AttemptEnded], *_rest: Any) -> None:
        late._to_acknowledge[sender] += [it.key for it in ended]

    patch.set(LateResults, "process", buggy)


@mutant
def cancels_while_it_runs(patch: Patch) -> None:
    """A task is marked cancelled while an attempt is still open."""
    cancel = TaskLifecycle.cancel

    def buggy(lifecycle: TaskLifecycle, task: Any, now_utc: float, user: str = "") -> None:
        cancel(lifecycle, task, now_utc, user)
        if task.state is TaskState.CANCELLING:
            lifecycle.finish(task, TaskState.CANCELLED, now_utc)

    patch.set(TaskLifecycle, "cancel", buggy)


@mutant
def reruns_at_most_once_task(patch: Patch) -> None:
    """A lost task is requeued although `on_lost` is `fail`."""
    lose = TaskLifecycle.lose_attempt

    def buggy(lifecycle: TaskLifecycle, task: Any, reason: str, cause: str, now_utc: float) -> None:
        if task.spec.on_lost != "fail" or task.record.cancel_requested:
            return lose(lifecycle, task, reason, cause, now_utc)
        task.record.attempts[-1].ended_utc = now_utc
        lifecycle._close_attempt(task, task.record.attempts[-1], Outcome.LOST)
        return lifecycle._requeue(task, now_utc)

    patch.set(TaskLifecycle, "lose_attempt", buggy)


@mutant
def rejects_started_attempt(patch: Patch) -> None:
    """An attempt that the worker abandoned counts as rejected, although its code has since started."""
    reported_end = LaunchedAttempt.outcome_for_leader

    def buggy(attempt: LaunchedAttempt, ended: msg.AttemptEnded) -> msg.AttemptEnded:
        return reported_end(attempt, replace(ended, started_utc=0.0) if attempt.stalled_progress else ended)

    patch.set(LaunchedAttempt, "outcome_for_leader", buggy)


@mutant
def counts_rejections_as_failures(patch: Patch) -> None:
    """A rejected attempt consumes a retry."""
    patch.set(retry, "_UNCOUNTED", retry._UNCOUNTED - {Outcome.RETURNED})


@mutant
def keeps_all_rejections(patch: Patch) -> None:
    """A task's record grows with each rejection."""
    patch.set(lifecycle_module, "_drop_oldest_rejection", _no_op)


@mutant
def waits_forever_for_setup(patch: Patch) -> None:
    """A worker never abandons an attempt that makes no progress."""
    patch.set(Worker, "_kill_stalled_attempts", _no_op)


@mutant
def skips_at_most_once_guard(patch: Patch) -> None:
    """A scheduler that was down becomes leader and immediately reruns at-most-once tasks."""
    patch.set(AtMostOnceGuard, "_pause_dispatch", _no_op)


@mutant
def ignores_not_before(patch: Patch) -> None:
    """`not_before` is ignored."""
    accept = TaskLifecycle.accept

    def buggy(lifecycle: TaskLifecycle, new: ev.NewTask, now_utc: float) -> bool:
        return accept(lifecycle, new, max(now_utc, new.spec.not_before_utc))

    patch.set(TaskLifecycle, "accept", buggy)


@mutant
def drops_commit_continuations(patch: Patch) -> None:
    """The core drops some continuations that wait for a commit."""
    committed = Outbox.on_committed
    count = [0]

    def lossy(outbox: Outbox, seq: int) -> list[fx.Effect]:
        effects = committed(outbox, seq)
        count[0] += 1
        return [it for it in effects if not isinstance(it, Continue)] if count[0] % 7 == 0 else effects

    patch.set(Outbox, "on_committed", lossy)


# -- Tasks outlive their worker ----------------------------------------------------------------------------------------


@mutant
def registers_before_supervisor_reports(patch: Patch) -> None:
    """A worker registers before its supervisor has reported what is still running."""
    on_journal_loaded = Worker.on_journal_loaded

    def buggy(worker: Worker, event: ev.JournalLoaded, now: float) -> None:
        on_journal_loaded(worker, replace(event, interrupted=[], held=[]), now)

    patch.set(Worker, "on_journal_loaded", buggy)


@mutant
def leaves_the_time_limit_of_a_call_to_a_shim(patch: Patch) -> None:
    """The worker leaves time limits to the shim, although only commands have one."""
    on_progressed = Worker.on_progressed

    def buggy(worker: Worker, event: ev.Progressed, now: float) -> None:
        on_progressed(worker, event, now)
        for started in event.started:
            worker._attempt_deadlines.clear(("timeout", started.key))

    patch.set(Worker, "on_progressed", buggy)


@mutant
def counts_surviving_tasks_as_free_capacity(patch: Patch) -> None:
    """Tasks that survived a worker restart do not count against its capacity."""
    patch.set(RunQueue, "resume", lambda run_queue, key, spec: Allocation({}, 0))


@mutant
def counts_only_the_total_of_gpus(patch: Patch) -> None:
    """A GPU share that fits on no device is placed on the least loaded one."""
    pick = DeviceLoads.pick

    def or_emptiest(loads: DeviceLoads, quantities: dict[str, int]) -> msg.DeviceNames:
        picked = pick(loads, quantities)
        if picked is not None:
            return picked
        used = loads.used["gpus"]
        return {"gpus": (min(used, key=used.__getitem__),)}

    patch.set(DeviceLoads, "pick", or_emptiest)
    patch.set(DeviceLoads, "shortfall", lambda *_: 0)


@mutant
def treats_stop_as_restart(patch: Patch) -> None:
    """Stopping a worker leaves its tasks running."""
    on_stop_requested = Worker.on_stop_requested

    def buggy(worker: Worker, event: ev.StopRequested, now: float) -> None:
        on_stop_requested(worker, replace(event, keeps_tasks=True), now)

    patch.set(Worker, "on_stop_requested", buggy)


@mutant
def treats_restart_as_stop(patch: Patch) -> None:
    """Restarting a worker kills its tasks."""
    on_stop_requested = Worker.on_stop_requested

    def buggy(worker: Worker, event: ev.StopRequested, now: float) -> None:
        on_stop_requested(worker, replace(event, keeps_tasks=False), now)

    patch.set(Worker, "on_stop_requested", buggy)


@mutant
def kills_tasks_when_no_leader_was_found(patch: Patch) -> None:
    """A worker kills its tasks when the service manager aborts a startup that found no leader."""
    patch.set(Host, "_keeps_tasks_at_term", lambda host: False)


@mutant
def says_goodbye_at_a_restart(patch: Patch) -> None:
    """A worker sends `Goodbye` although it is restarting with its tasks still running."""
    patch.set(Host, "_may_say_goodbye", lambda host: True)


@mutant
def discards_outcome_before_it_is_journaled(patch: Patch) -> None:
    """A supervisor discards an outcome before the worker has journaled it."""
    progressed = Supervisor._progressed

    def buggy(supervisor: Supervisor, started: list[msg.AttemptStarted], ended: list[msg.AttemptEnded]) -> None:
        progressed(supervisor, started, ended)
        supervisor.acknowledge(it.key for it in ended)

    patch.set(Supervisor, "_progressed", buggy)


@mutant
def adopts_attempts_of_another_worker(patch: Patch) -> None:
    """A supervisor passes one worker's attempts to a different worker."""
    patch.set(Supervisor, "connect", lambda supervisor, host: setattr(supervisor, "_host", host))


@mutant
def skips_long_task_grace_after_failover(patch: Patch) -> None:
    """A new leader does not extend the grace period for long-running attempts."""
    begin = Leader.start

    def buggy(leader: Leader, others: list[msg.NodeInfo], now: float, *, is_behind: bool) -> None:
        begin(leader, others, now, is_behind=is_behind)
        leader._long_task_deadlines = Deadlines()

    patch.set(Leader, "start", buggy)


# -- Arrays and dependencies -------------------------------------------------------------------------------------------


@mutant
def finishes_array_without_counting(patch: Patch) -> None:
    """An array finishes when its last tasks do, although other indexes may never have been materialized."""

    def buggy(arrays: Arrays, counters: ArrayCount, array: Task, _event: ev.ArrayTaskCountsRead, now: float) -> None:
        if not counters.unfinished:
            arrays._finish(counters, array, now)

    patch.set(Arrays, "_on_final_count", buggy)


@mutant
def rematerializes_from_first_index(patch: Patch) -> None:
    """A new leader materializes an array again from its first index."""
    found_last = Arrays._restore_progress

    def buggy(arrays: Arrays, counters: ArrayCount, array: Task, event: ev.ArrayTaskCountsRead, now: float) -> None:
        found_last(arrays, counters, array, ev.ArrayTaskCountsRead(event.call, event.counts, None), now)

    patch.set(Arrays, "_restore_progress", buggy)


@mutant
def drops_results_of_unmaterialized_tasks(patch: Patch) -> None:
    """The result of an array task that only another leader materialized is treated as that of a purged task."""
    patch.set(Arrays, "materialize_missing", _no_op)


@mutant
def purges_tasks_of_unfinished_arrays(patch: Patch) -> None:
    """Array tasks are purged by their own age while their array is unfinished."""
    old_ids = disk_module.old_ids

    def by_age(rows: Mapping[bytes, msg.TaskRow], before_s: float, old_commits: Any, after: bytes) -> list[bytes]:
        return sorted(id for row in rows.values() for id in old_ids({row.id: row}, before_s, old_commits, after))

    patch.set(disk_module, "old_ids", by_age)
    purges_a_part_of_a_sweep(patch)  # The leader repeats the same check.


@mutant
def misses_array_tasks_finished_by_merge(patch: Patch) -> None:
    """An array task that finished under another leader still counts as unfinished, which stalls its array."""
    leave = ArrayCounts.remove_task

    def buggy(array_counts: ArrayCounts, task_id: bytes, state: TaskState) -> None:
        leave(array_counts, task_id, state)
        array_counts.mark_dirty(array_task_id_prefix(task_id)).unfinished.add(array_task_index(task_id))

    patch.set(ArrayCounts, "remove_task", buggy)


@mutant
def fills_the_window_after_cancel(patch: Patch) -> None:
    """A cancelled array materializes more tasks."""
    end_early = Arrays._abort

    def busy(arrays: Arrays, counters: ArrayCount, array: Task, now: float) -> None:
        end_early(arrays, counters, array, now)
        if (
            counters.array is not None
            and counters.pending_indexes is not None
            and (number := counters.peek_unmaterialized()) is not None
        ):
            counters.mark_materialized(number)
            arrays._materialize(counters, array, number, now)

    patch.set(Arrays, "_abort", busy)


@mutant
def treats_array_as_whole_sweep(patch: Patch) -> None:
    """A dependent task starts once a retry succeeds, while the rest of the sweep is still running."""

    def buggy(dependencies: Dependencies, upstream: bytes, state: int, task: Task | None, now: float) -> None:
        dependencies._finished_upstreams.append(_FinishedUpstream(upstream, state, task))

    patch.set(Dependencies, "_on_upstream_finished", buggy)


@mutant
def purges_a_part_of_a_sweep(patch: Patch) -> None:
    """The first array of a sweep is purged while a task depends on its retry."""
    patch.set(purge_module.Purger, "_kept_prefixes", lambda purger, arrays, before_s: set())


@mutant
def limits_each_array_separately(patch: Patch) -> None:
    """`max_concurrent` applies per array, so a retry lets the sweep exceed it."""
    patch.set(ArrayCounts, "sharing_limit", lambda counts, counters: [counters])


@mutant
def releases_after_a_failure(patch: Patch) -> None:
    """A task that requires its dependency to succeed runs after it fails."""
    patch.set(Condition, "is_satisfied", lambda condition, has_succeeded: condition.allows_success or not has_succeeded)


@mutant
def releases_after_a_success(patch: Patch) -> None:
    """A task that requires its dependency to fail runs after it succeeds."""
    holds = Condition.is_satisfied
    patch.set(
        Condition, "is_satisfied", lambda condition, has_succeeded: has_succeeded or holds(condition, has_succeeded)
    )


@mutant
def shares_an_exclusive_worker(patch: Patch) -> None:
    """An exclusive task occupies only the CPUs that it requests."""
    patch.set(registry_module.KnownWorker, "effective_needs", lambda worker, scheduling_class: scheduling_class.needs)
    patch.set(RunQueue, "_with_all_resources", lambda run_queue, spec: spec)
    patch.set(RunQueue, "_exclusivity_allows", lambda run_queue, spec: True)


@mutant
def forgets_dependencies_on_failover(patch: Patch) -> None:
    """A new leader does not load task dependencies."""
    load = Leader.load

    def buggy(leader: Leader, backlog: Backlog, now: float) -> None:
        load(leader, replace(backlog, dependents=[]), now)

    patch.set(Leader, "load", buggy)


@mutant
def evaluates_upstreams_while_merging(patch: Patch) -> None:
    """A task that has not been merged yet is treated as deleted, and its dependents are cancelled."""
    found = Dependencies._on_states_read
    standbys: Any = SimpleNamespace(has_all_commits=lambda now: True)

    def buggy(dependencies: Dependencies, ids: list[bytes], event: ev.StatesRead, now: float) -> None:
        dependencies._standbys = standbys
        found(dependencies, ids, event, now)

    patch.set(Dependencies, "_on_states_read", buggy)


@mutant
def queues_waiting_tasks_in_merge(patch: Patch) -> None:
    """The merge queues a task that is still waiting for its dependencies."""
    open_state = join_module._unfinished_state

    def eager(*arguments: Any) -> TaskState:
        state = open_state(*arguments)
        return TaskState.QUEUED if state is TaskState.WAITING else state

    patch.set(join_module, "_unfinished_state", eager)


# -- Past bugs ---------------------------------------------------------------------------------------------------------


@mutant
def forgets_unreplicated_rows(patch: Patch) -> None:
    """Unreplicated rows are not flagged, and never reach another scheduler."""
    patch.set(Outbox, "set_has_unreplicated", _no_op)


@mutant
def loses_the_page_after_a_late_one(patch: Patch) -> None:
    """A late page of queued tasks is mistaken for the next page, which is still being read."""

    arrived = ClassQueue.on_page_read

    def buggy(class_queue: ClassQueue, page: list[bytes], tasks: list[Any]) -> list[Any]:
        arrived_tasks = arrived(class_queue, page, tasks)
        class_queue._being_read.clear()
        return arrived_tasks

    patch.set(ClassQueue, "on_page_read", buggy)


@mutant
def drops_scheduler_role_on_drain(patch: Patch) -> None:
    """Draining an absent node that has both roles erases its scheduler role."""

    def buggy(nodes: KnownNodes, row: msg.NodeRow, *, is_connected: bool) -> None:
        nodes.write(row)

    patch.set(KnownNodes, "write_worker", buggy)


@mutant
def brings_forgotten_nodes_back(patch: Patch) -> None:
    """Another scheduler's row for a node always wins, however stale it is."""
    wins = metadata_module._supersedes
    patch.set(metadata_module, "_supersedes", lambda row, other: row.kind == "node" or wins(row, other))


@mutant
def resurrects_removed_rows(patch: Patch) -> None:
    """A merge takes every queue, schedule and node that is missing locally."""
    merge = metadata_module._merge_row
    patch.set(metadata_module, "_merge_row", lambda mine, other, *known: merge(mine, other, *known) if mine else other)


@mutant
def keeps_rows_that_others_have_removed(patch: Patch) -> None:
    """A scheduler that returns and leads keeps the queues, schedules and nodes that the others deleted."""
    merge = metadata_module._merge_row
    patch.set(metadata_module, "_merge_row", lambda mine, other, *known: merge(mine, other, *known) if other else mine)


@mutant
def standby_keeps_removed_rows(patch: Patch) -> None:
    """A standby that catches up adds the leader's metadata to its own instead of replacing it."""
    write = Standby._write_metadata

    def adding(standby: Standby, given_lsn: int) -> None:
        standby._page_metadata = standby._metadata._rows | standby._page_metadata
        write(standby, given_lsn)

    patch.set(Standby, "_write_metadata", adding)


@mutant
def lets_a_change_undo_a_removal(patch: Patch) -> None:
    """A deleted row is resurrected if a scheduler that missed the deletion changed it."""
    merge = metadata_module._merge_row

    def by_last_change(mine: Any, other: Any, ours: Any, theirs: Any) -> Any:
        if mine is None or other is None:
            row, is_known = (mine, theirs) if other is None else (other, ours)
            return None if is_known(row.commit_id) else row
        return merge(mine, other, ours, theirs)

    patch.set(metadata_module, "_merge_row", by_last_change)


@mutant
def trusts_standbys_that_seem_in_sync(patch: Patch) -> None:
    """A result is reported as final because a standby appears to be in sync, without its acknowledgment."""
    patch.set(StandbyTracker, "has_acknowledged", lambda standbys, node_id, commit_id: node_id in standbys.in_sync)


@mutant
def trusts_the_last_commit_of_the_leader(patch: Patch) -> None:
    """A standby assumes that the leader has persisted every commit that it streamed."""
    replicate = Standby.on_replicate

    def trusting(standby: Standby, sender: int, message: msg.Replicate, now: float) -> None:
        replicate(standby, sender, message, now)
        standby.on_leader_idle()

    patch.set(Standby, "on_replicate", trusting)


@mutant
def resumes_claim_after_pause(patch: Patch) -> None:
    """A candidate resumes its claim after a process pause, although its peers have since reconnected."""
    on_stalled = Leadership.on_stalled

    def buggy(leadership: Leadership, event: ev.Stalled, now: float) -> None:
        claim, leadership.claim = leadership.claim, None
        on_stalled(leadership, event, now)
        leadership.claim = claim

    patch.set(Leadership, "on_stalled", buggy)


@mutant
def merges_pages_from_dead_peer(patch: Patch) -> None:
    """A candidate skips a crashed scheduler, but still merges its last page after loading the tasks."""
    patch.set(Merger, "_is_abandoned", lambda merger, source: False)


@mutant
def ignores_pause_during_handover(patch: Patch) -> None:
    """A leader that paused during a handover immediately claims the next term, although its successor may lead."""
    on_stalled = Leadership.on_stalled

    def buggy(leadership: Leadership, event: ev.Stalled, now: float) -> None:
        if not leadership.quiesce:
            on_stalled(leadership, event, now)

    patch.set(Leadership, "on_stalled", buggy)


@mutant
def skips_tasks_evicted_during_read(patch: Patch) -> None:
    """Tasks that are evicted from memory while others are being read from disk are skipped."""
    ensure_loaded = Leader.ensure_loaded

    def buggy(leader: Leader, ids: list[bytes], then: Any, now: float) -> None:
        ensure_loaded(leader, [task_id for task_id in ids if task_id not in leader.lifecycle.tasks], then, now)

    patch.set(Leader, "ensure_loaded", buggy)


@mutant
def drops_pending_calls_on_step_down(patch: Patch) -> None:
    """A leader steps down while reading tasks for a cancel request, and never responds to the client."""
    close = Leader.close

    def silent(leader: Leader) -> None:
        leader._calls_awaiting_read.clear()
        close(leader)

    patch.set(Leader, "close", silent)


@mutant
def treats_evicted_task_as_purged(patch: Patch) -> None:
    """A task is evicted from memory between receiving and comparing its row, and is treated as purged."""
    read_rows = LeaderContext.read_rows

    def buggy(
        context: LeaderContext, ids: Iterable[bytes], then: Any, now: float, exclude: Container[bytes] = ()
    ) -> None:
        read_rows(context, [task_id for task_id in ids if task_id not in exclude], then, now, exclude)

    patch.set(LeaderContext, "read_rows", buggy)


@mutant
def ignores_submission_origin(patch: Patch) -> None:
    """A task submitted through a node with only the worker key is placed on a worker with the scheduler key."""
    patch.set(class_module, "task_kinds", lambda *_: 0)


@mutant
def trusts_submitter_reported_by_worker(patch: Patch) -> None:
    """A worker that runs tasks as their submitters gets a task whose submitter only a worker vouches for."""
    patch.set(registry_module, "rejected_kinds", lambda labels, **_: rejected_kinds(labels, trusts_workers=True))


# -- Scheduling order --------------------------------------------------------------------------------------------------


@mutant
def counts_from_zero(patch: Patch) -> None:
    """A new leader does not count already running tasks against limits."""
    load = Leader.load

    def buggy(leader: Leader, backlog: Backlog, now: float) -> None:
        load(leader, backlog, now)
        leader.policy.in_use.clear()

    count = SchedulingPolicy.count_attempt

    def forgiving(order: SchedulingPolicy, scheduling_class: SchedulingClass, sign: int) -> None:
        count(order, scheduling_class, sign)
        order._in_use = Counter({cap: number for cap, number in order.in_use.items() if number > 0})

    patch.set(Leader, "load", buggy)
    patch.set(SchedulingPolicy, "count_attempt", forgiving)


@mutant
def prefetches_limited_tasks(patch: Patch) -> None:
    """Tasks that are subject to a limit are prefetched."""
    patch.set(
        SchedulingPolicy,
        "is_limited",
        lambda order, scheduling_class: order.blocking_limit(scheduling_class) is not None,
    )


@mutant
def forgets_parked_classes(patch: Patch) -> None:
    """Tasks that were parked on a limit do not start when it frees up."""
    patch.set(ReadyQueue, "unpark", _no_op)


@mutant
def dispatches_a_burst(patch: Patch) -> None:
    """A rate-limited queue dispatches everything that fits once its interval has passed."""
    patch.set(RateLimits, "on_placed", _no_op)


@mutant
def forgets_rate_limit_on_failover(patch: Patch) -> None:
    """A new leader dispatches from a rate-limited queue immediately."""
    change = RateLimits.set_rates

    def buggy(rates: RateLimits, new: dict[str, float], now: float) -> None:
        rates._rates = rates._rates or {}
        change(rates, new, now)

    patch.set(RateLimits, "set_rates", buggy)


@mutant
def dispatches_while_paused(patch: Patch) -> None:
    """Tasks in a paused queue start."""
    load = SchedulingPolicy.load

    def buggy(order: SchedulingPolicy, rows: Iterable[msg.MetadataRow], now: float) -> None:
        load(order, rows, now)
        order.queues = {name: replace(settings, paused=False) for name, settings in order.queues.items()}

    patch.set(SchedulingPolicy, "load", buggy)


@mutant
def older_setting_wins(patch: Patch) -> None:
    """The merge keeps the older version of a queue's settings."""
    wins = metadata_module._supersedes

    def backwards(row: msg.MetadataRow, other: msg.MetadataRow) -> bool:
        return wins(row, other) if row.kind == "mark" else row.commit_id.rank() < other.commit_id.rank()

    patch.set(metadata_module, "_supersedes", backwards)


@mutant
def smaller_watermark_wins(patch: Patch) -> None:
    """The merge keeps the lower of a schedule's two watermarks."""
    wins = metadata_module._supersedes

    def backwards(row: msg.MetadataRow, other: msg.MetadataRow) -> bool:
        return row.number < other.number if row.kind == "mark" else wins(row, other)

    patch.set(metadata_module, "_supersedes", backwards)


@mutant
def moves_the_watermark_later(patch: Patch) -> None:
    """A schedule's watermark is written in a separate commit, after the tasks of its run."""
    started = Schedules.on_started

    def late(schedules: Schedules, run: ScheduledRun, now: float) -> None:
        schedules._context.after_commit(lambda now: started(schedules, run, now))

    patch.set(Schedules, "on_started", late)


@mutant
def uses_random_run_ids(patch: Patch) -> None:
    """Run IDs do not derive from the scheduled time, so two leaders create two tasks for one run."""
    patch.set(SimulatedSchedules, "task_id", lambda schedules, name, at_utc: schedules.sim.new_id())


@mutant
def derives_ids_from_time_only(patch: Patch) -> None:
    """A job's ID is only its submission time, so jobs on both sides of a partition collide."""
    patch.set(Simulation, "new_id", lambda sim: int(sim.utc_s * 50).to_bytes(6) + b"\x70" + bytes(9))


@mutant
def duplicates_abandoned_attempt(patch: Patch) -> None:
    """A worker registers an attempt that a merge has closed, and the leader records it a second time."""
    reconcile = Reconciler.reconcile_attempts

    def buggy(reconciler: Reconciler, *arguments: Any) -> None:
        inner_patch = Patch()
        inner_patch.set(Task, "attempt", _no_op)
        try:
            reconcile(reconciler, *arguments)
        finally:
            inner_patch.undo()

    patch.set(Reconciler, "reconcile_attempts", buggy)


# -- Placement ---------------------------------------------------------------------------------------------------------


@mutant
def reserves_no_worker(patch: Patch) -> None:
    """Small tasks take every free slot and starve a large task."""
    patch.set(Reservations, "on_no_capacity", _no_op)


@mutant
def forgets_a_worker_that_was_reserved(patch: Patch) -> None:
    """Tasks that a reservation blocked are not reconsidered when it ends."""
    patch.set(PlacementRules, "_retry_blocked_workers", lambda rules: rules.blocked_workers.clear())
    patch.set(ReadyQueue, "mark_all_fresh", _no_op)


@mutant
def excludes_no_worker(patch: Patch) -> None:
    """A worker keeps receiving an array's tasks however many have failed there."""
    patch.set(Breakers, "on_failure", _no_op)


@mutant
def excludes_the_last_worker(patch: Patch) -> None:
    """A worker is ejected for an array that no other worker can run."""
    patch.set(Breakers, "baseline", lambda *_: 0)


@mutant
def prefetches_before_the_first_success(patch: Patch) -> None:
    """Array tasks are prefetched before any has succeeded on the worker, so a broken worker fails them all."""
    patch.set(Breakers, "may_prefetch", lambda *_: True)
    patch.set(FailingGroups, "record_outcome", _no_op)


@mutant
def retries_where_it_has_failed(patch: Patch) -> None:
    """A retry is placed on the worker where the task just failed, because that worker is free."""
    patch.set(rules_module, "avoided_workers", lambda *_: frozenset())


@mutant
def recalls_nothing_that_is_overdue(patch: Patch) -> None:
    """Prefetched calls are never recalled, however long the calls turn out to take."""
    patch.set(Dispatch, "recall_overdue", _no_op)


@mutant
def trusts_a_worker_after_one_success(patch: Patch) -> None:
    """A worker is never ejected for a task group that has succeeded there once."""
    patch.set(Breaker, "is_suspect", property(lambda it: not it.successes and it.failures >= FAILURE_THRESHOLD))


@mutant
def fails_all_prefetched_tasks(patch: Patch) -> None:
    """A broken worker keeps starting prefetched calls until the leader recalls them."""
    patch.set(FailingGroups, "record_outcome", _no_op)


@mutant
def allows_no_probe(patch: Patch) -> None:
    """An ejected worker receives no probes, so it stays ejected after it recovers."""
    ejected = Breakers.ejected

    def never_half_open(breakers: Breakers, task: Task) -> frozenset[int]:
        for group in breakers.tripped.values():
            for breaker in group.suspects.values():
                breaker.is_half_open = False
        return ejected(breakers, task)

    patch.set(Breakers, "ejected", never_half_open)


@mutant
def compares_calls_with_a_full_worker(patch: Patch) -> None:
    """A worker that is busy with other tasks counts as healthy, so bad inputs eject every available worker."""
    patch.set(PlacementRules, "_is_breaker_peer", lambda *_: True)


@mutant
def blames_all_workers_for_bad_inputs(patch: Patch) -> None:
    """A run of bad inputs ejects all workers, and the sweep advances only through probes."""
    patch.set(Breakers, "baseline", lambda *_: 0)


@mutant
def requeues_on_503_forever(patch: Patch) -> None:
    """A call is requeued after every 503, without limit."""
    patch.set(retry, "is_unavailable_retry_free", lambda *_: True)


@mutant
def ignores_the_capacity_of_a_service(patch: Patch) -> None:
    """A worker starts every call that has a slot, and leaves `max_concurrent` to the leader."""
    set_offer = RunQueue.set_offer

    def unlimited(run_queue: RunQueue, offer: msg.Offer) -> None:
        set_offer(run_queue, replace(offer, services=tuple(replace(it, max_concurrent=0) for it in offer.services)))

    patch.set(RunQueue, "set_offer", unlimited)


@mutant
def counts_calls_as_slots(patch: Patch) -> None:
    """The leader counts the calls to a service with `max_concurrent` as busy slots."""
    patch.set(KnownWorker, "slots_taken", property(lambda worker: len(worker.assigned)))


@mutant
def places_calls_without_regard_to_capacity(patch: Patch) -> None:
    """The leader balances calls by slots alone, and leaves `max_concurrent` to the workers."""
    patch.set(KnownWorker, "load_with", lambda worker, _: (worker.slots_taken + 1) / worker.offer.slots)


@mutant
def calls_wait_for_slots_on_the_worker(patch: Patch) -> None:
    """A worker starts a call only while it has a free slot."""
    has_capacity = RunQueue._has_service_capacity

    def buggy(run_queue: RunQueue, service: msg.ServiceInfo, running_count: int) -> bool:
        return running_count < run_queue.offer.slots and has_capacity(run_queue, service, running_count)

    patch.set(RunQueue, "_has_service_capacity", buggy)


@mutant
def calls_take_a_share_of_the_cpus(patch: Patch) -> None:
    """The leader charges each call one slot's share of the CPUs."""
    count_resources = KnownWorker._count_resources

    def buggy(worker: KnownWorker, task: Task, sign: int) -> None:
        count_resources(worker, task, sign)
        if task.spec.type in worker.calls.limited:
            worker.used["cpus"] = worker.used.get("cpus", 0) + sign * worker.slot_cpus

    patch.set(KnownWorker, "_count_resources", buggy)


@mutant
def ignores_abandoned_calls(patch: Patch) -> None:
    """A worker leaves abandoned calls to the leader."""
    has_capacity = RunQueue._has_service_capacity

    def buggy(run_queue: RunQueue, service: msg.ServiceInfo, running_count: int) -> bool:
        return has_capacity(run_queue, replace(service, abandoned_calls=0), running_count)

    patch.set(RunQueue, "_has_service_capacity", buggy)


@mutant
def forgets_the_declared_retries(patch: Patch) -> None:
    """A worker does not report its service's retries."""
    patch.set(RunQueue, "declared_retries", lambda *_: 0)


@mutant
def purges_failed_calls(patch: Patch) -> None:
    """A failed call is deleted as soon as a successful one."""
    patch.set(history_module, "is_failed_call", lambda *_: False)


@mutant
def counts_a_skipped_step_as_failed(patch: Patch) -> None:
    """Every outcome but success satisfies `failed:`."""
    patch.set(_FinishedUpstream, "has_succeeded", property(lambda upstream: upstream.state == TaskState.SUCCEEDED))


@mutant
def cancels_the_steps_behind_a_skipped_one(patch: Patch) -> None:
    """Only the direct dependent of a successful task counts as skipped."""
    on_unmet = TaskLifecycle.on_dependency_unmet

    def buggy(lifecycle: TaskLifecycle, task: Task, *arguments: Any, is_skipped: bool, **options: Any) -> None:
        is_fallback = not all(condition.allows_success for condition in task.spec.after)
        on_unmet(lifecycle, task, *arguments, is_skipped=is_skipped and is_fallback, **options)

    patch.set(TaskLifecycle, "on_dependency_unmet", buggy)


@mutant
def counts_the_delay_from_the_submission(patch: Patch) -> None:
    """A step's delay passes while it waits for its dependencies."""
    on_met = TaskLifecycle.on_dependencies_met
    patch.set(
        TaskLifecycle, "on_dependencies_met", lambda lifecycle, task, _: on_met(lifecycle, task, task.spec.submitted_s)
    )


@mutant
def spends_a_retry_on_503(patch: Patch) -> None:
    """A 503 consumes a retry like any other failure."""
    patch.set(retry, "is_unavailable_retry_free", _no_op)


@mutant
def notifies_only_in_a_slot(patch: Patch) -> None:
    """A `notify` task is placed like any other task, and waits for a slot."""
    patch.set(placement_module, "place_notifications", lambda *_: ())


@mutant
def notifies_without_a_limit(patch: Patch) -> None:
    """A worker receives and starts any number of `notify` tasks."""
    patch.set(registry_module, "NOTIFYING_MAX", 1000)
    patch.set(run_queue_module, "NOTIFYING_MAX", 1000)


def _alter_version_rejections(patch: Patch, **changes: bool) -> None:
    on_rejected = OtherVersions.on_rejected
    patch.set(
        OtherVersions, "on_rejected", lambda others, event, now: on_rejected(others, replace(event, **changes), now)
    )


@mutant
def claims_despite_leader_of_another_version(patch: Patch) -> None:
    """A scheduler claims although a scheduler of another version reports `leads`."""
    _alter_version_rejections(patch, is_leader=False)


@mutant
def lets_the_older_version_go_first(patch: Patch) -> None:
    """With no leader, a scheduler claims although a scheduler of a newer version reports `may_lead`."""
    _alter_version_rejections(patch, may_lead=False)


@mutant
def trusts_worker_that_claims_to_lead(patch: Patch) -> None:
    """A node of another version with a worker certificate reports `leads`, and no scheduler claims."""
    _alter_version_rejections(patch, is_scheduler=True)


@mutant
def waits_for_a_silent_version(patch: Patch) -> None:
    """The `refusal` from a leader of another version remains valid long after that leader has died."""
    patch.set(other_versions_module, "REJECTION_VALID_S", 3600.0)


@mutant
def leads_alongside_newer_version(patch: Patch) -> None:
    """Two leaders of different versions reconnect after a partition, and neither steps down."""
    patch.set(OtherVersions, "newer_leader", _no_op)


@mutant
def leads_forever_without_workers(patch: Patch) -> None:
    """An old-version leader still blocks the upgraded scheduler after all workers have been upgraded."""
    patch.set(other_versions_module, "WITHOUT_WORKERS_S", 3600.0)


@mutant
def merges_snapshots_by_outcome(patch: Patch) -> None:
    """A stale snapshot from a leader that abandoned the attempt wins over another leader's newer snapshots."""
    merge = join_module._merge_attempt

    def by_outcome(one: Attempt, other: Attempt) -> Attempt:
        return replace(merge(one, other), snapshots=max(one, other, key=join_module._progress).snapshots)

    patch.set(join_module, "_merge_attempt", by_outcome)


@mutant
def accepts_snapshot_of_abandoned_attempt(patch: Patch) -> None:
    """A snapshot from an abandoned attempt is attributed to the open attempt."""
    started = TaskLifecycle.on_started

    def for_any_attempt(lifecycle: TaskLifecycle, report: msg.AttemptStarted, now_utc: float) -> None:
        task = lifecycle.tasks.get(report.key.task_id)
        if task is not None and task.key is not None and report.snapshots is not None:
            report = replace(report, key=task.key)
        started(lifecycle, report, now_utc)

    patch.set(TaskLifecycle, "on_started", for_any_attempt)


@mutant
def drops_inherited_snapshots_on_retry(patch: Patch) -> None:
    """A retry that took no snapshot passes none to its own retry, so the state is purged with the first task."""
    state_for_retry = checkpoints_module.state_for_retry

    def only_with_snapshots(row: msg.TaskRow) -> ResumeState | None:
        return (
            state_for_retry(row) if any(attempt.snapshots for attempt in decode_record(row.record).attempts) else None
        )

    patch.set(checkpoints_module, "state_for_retry", only_with_snapshots)


@mutant
def falls_back_in_a_manual_retry(patch: Patch) -> None:
    """A manual retry inherits the fallback snapshot chosen after an early failure."""
    patch.set(checkpoints_module, "with_chosen_fallback", lambda state, use_previous: state)


@mutant
def does_not_wait_for_a_reboot(patch: Patch) -> None:
    """A task waits for the only worker that has its state only while that worker is connected."""
    patch.set(rules_module, "REBOOT_S_MAX", 0.0)


@mutant
def preempts_for_any_smaller_share(patch: Patch) -> None:
    """Fair shares are compared before the preemption instead of after it."""

    def is_fair(preemption: Preemption, task: Task, victims: list[Task]) -> bool:
        return preemption._share(victims[-1].spec.owner) > preemption._share(task.spec.owner)

    patch.set(Preemption, "_is_fair", is_fair)


@mutant
def ignores_non_preemptible_tasks(patch: Patch) -> None:
    """Tasks are preempted for a task that still does not fit alongside the non-preemptible ones."""
    shortfall = Preemption._shortfall
    patch.set(
        Preemption,
        "_shortfall",
        lambda it, task, worker, others: shortfall(it, task, worker, [other for other in others if other.spec.resumes]),
    )


@mutant
def kills_command_of_reconnected_worker(patch: Patch) -> None:
    """An abandoned command is cancelled although its task is still queued."""
    patch.set(Adoption, "orphans", lambda *_: [])


@mutant
def treats_abandoned_attempt_as_failure(patch: Patch) -> None:
    """One leader kills an abandoned attempt, and the next leader treats the signal as a failure."""
    on_cancel = Worker.on_cancel

    def as_if_by_a_user(worker: Worker, sender: int, message: msg.Cancel, now: float) -> None:
        on_cancel(worker, sender, replace(message, is_abandoned=False), now)

    patch.set(Worker, "on_cancel", as_if_by_a_user)


@mutant
def requeues_oom_killed_tasks_forever(patch: Patch) -> None:
    """A task that exhausted the memory of the largest machine by itself is requeued."""
    patch.set(MemoryEstimator, "_no_retry_reason", lambda *_, was_alone: "")


@mutant
def frees_the_slot_at_the_start(patch: Patch) -> None:
    """The start of a command is mistaken for the start of its delivery."""
    on_progressed = Worker.on_progressed
    delivery = msg.AttemptProgress(None, "sends", "sending_results")

    def too_early(worker: Worker, event: ev.Progressed, now: float) -> None:
        on_progressed(worker, replace(event, started=[replace(it, progress=delivery) for it in event.started]), now)

    patch.set(Worker, "on_progressed", too_early)


@mutant
def has_no_delivery_limit(patch: Patch) -> None:
    """Tasks start however many deliveries are pending on their worker."""
    patch.set(KnownWorker, "is_at_delivery_limit", lambda *_: False)
    patch.set(Worker, "_requeue_over_delivery_limit", lambda *_: None)


@mutant
def keeps_the_slot_of_a_delivery(patch: Patch) -> None:
    """The leader counts a slot as occupied until the result files are stored."""
    patch.set(KnownWorker, "start_delivery", lambda *_: None)


# -- Two live attempts -------------------------------------------------------------------------------------------------


@mutant
def never_adopts_over_open_attempt(patch: Patch) -> None:
    """An orphan never replaces the open attempt, however much work it has done."""
    patch.set(Adoption, "_work_s", lambda *_: 0.0)


@mutant
def counts_a_suspend_as_work(patch: Patch) -> None:
    """Running time includes time spent suspended."""
    patch.set(Node, "awake", lambda node, now: now)


@mutant
def ignores_the_work_in_a_snapshot(patch: Patch) -> None:
    """An attempt that resumed from a snapshot is credited only with its own running time."""
    patch.set(lifecycle_module, "snapshot_work_s", lambda *_: 0.0)


@mutant
def counts_the_duplicate_against_the_limit(patch: Patch) -> None:
    """An orphan is stopped because its own duplicate exhausts its limit."""
    rejection_reason = Adoption._rejection_reason

    def strict(adoption: Adoption, task: Task, orphan: Attempt, now: float) -> str:
        scheduling_class = adoption._lifecycle.queue.class_of(task.spec)
        is_full = adoption._registry.policy.would_exceed_limit_if_reopened(scheduling_class, orphan.dispatched_utc)
        return "its limit is full" if is_full else rejection_reason(adoption, task, orphan, now)

    patch.set(Adoption, "_rejection_reason", strict)


@mutant
def discards_snapshot_of_finished_attempt(patch: Patch) -> None:
    """An orphan is adopted although a finished attempt left a snapshot with more work."""
    patch.set(adoption_module, "snapshot_work_s", lambda *_: 0.0)


@mutant
def stops_the_loser_before_the_commit(patch: Patch) -> None:
    """The losing attempt is stopped before the adoption is durable."""
    send = Outbox.send

    def buggy(outbox: Outbox, node_id: int, message: msg.Message) -> None:
        if type(message) is msg.Cancel and message.is_abandoned:
            outbox.emit_now(fx.Send(node_id, message))
        else:
            send(outbox, node_id, message)

    patch.set(Outbox, "send", buggy)


@mutant
def ignores_generations_in_merge(patch: Patch) -> None:
    """The merge ignores generations, so the losing attempt outranks the adopted one again."""
    patch.set(join_module, "_precedence", join_module._token)


@mutant
def fails_command_running_across_partition(patch: Patch) -> None:
    """An isolated scheduler fails a task whose command is still running across the partition."""
    patch.set(TaskLifecycle, "_fail_or_defer", TaskLifecycle._fail)


@mutant
def fails_as_soon_as_the_scheduler_returns(patch: Patch) -> None:
    """A deferred task fails before the workers across the partition have had time to reconnect."""
    patch.set(StandbyTracker, "last_synced_at", float("-inf"))


@mutant
def reruns_deferred_task_after_merge(patch: Patch) -> None:
    """The merge requeues a deferred task, which must not get another attempt."""
    unfinished_state = join_module._unfinished_state

    def requeued(*arguments: Any) -> TaskState:
        state = unfinished_state(*arguments)
        return TaskState.QUEUED if state is TaskState.DEFERRED else state

    patch.set(join_module, "_unfinished_state", requeued)
    patch.set(Record, "is_last_run_lost", False)
