"""Mutants are deliberate bugs. Each breaks one protocol rule, and the simulator has to detect it.

A mutant is a function that patches the core. Its docstring says which rule it breaks, as in the table of the documents.
"""

from __future__ import annotations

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
from taskd.core.tasks import bounds as bounds_module
from taskd.core.tasks import checkpoints as checkpoints_module
from taskd.core.tasks import retry
from taskd.core.tasks import scheduling_class as class_module
from taskd.core.tasks.arrays import array_prefix_of, number_of
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.class_queue import ClassQueue
from taskd.core.tasks.devices import DeviceLoads
from taskd.core.tasks.groups import FAILURE_THRESHOLD
from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.core.tasks.schedule import ScheduledRun
from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.spec import Attempt, Condition, Outcome, Record, ResumeState, TaskState, decode_record, encode
from taskd.core.tasks.task import Task
from taskd.core.tasks.worker_refusals import refused_by
from taskd.node import Node
from taskd.protocol import messages as msg
from taskd.scheduler import scheduler as scheduler_module
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.disk import metadata as metadata_module
from taskd.scheduler.disk.ages import COUNT, Ages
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
from taskd.scheduler.leader.dependencies import Dependencies, _EndedUpstream
from taskd.scheduler.leader.dispatch import Dispatch
from taskd.scheduler.leader.history_review import HistoryReview
from taskd.scheduler.leader.late_results import LateResults
from taskd.scheduler.leader.leader import Leader
from taskd.scheduler.leader.lifecycle import TaskLifecycle
from taskd.scheduler.leader.memory_needs import MemoryNeeds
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
from taskd.worker.state.begun_attempt import BegunAttempt
from taskd.worker.state.failing_groups import FailingGroups
from taskd.worker.state.run_queue import Allocation, RunQueue
from taskd.worker.state.worker import Worker
from tests.sim import disk as disk_module
from tests.sim.host import Host
from tests.sim.schedules import SimulatedSchedules
from tests.sim.shared import SharedDatabase
from tests.sim.work import Supervisor
from tests.sim.world import World

# Which function takes which event or message: a function that is replaced has to be replaced here as well.
TABLES: tuple[dict[Any, Any], ...] = (
    scheduler_module.ON_EVENT, scheduler_module.ON_MESSAGE, leadership_module.ON_EVENT, leadership_module.ON_MESSAGE,
    leader_module.ON_CLIENT, leader_module.ON_WORKER, worker_module.ON_EVENT, worker_module.ON_MESSAGE,
)  # fmt: skip


class Patch:
    """Changes that can be taken back."""

    def __init__(self) -> None:
        self._undo: list[tuple[Any, str, Any]] = []
        self._tables = [dict(table) for table in TABLES]

    def set(self, owner: Any, name: str, value: Any) -> None:
        """Put something in the place of an attribute."""
        before = vars(owner)[name]
        self._undo.append((owner, name, before))
        setattr(owner, name, value)
        for table in TABLES:
            table.update((kind, value) for kind, function in list(table.items()) if function is before)

    def undo(self) -> None:
        """All as it was."""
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
    """The core with one bug in it."""
    patch = Patch()
    try:
        MUTANTS[name](patch)
        yield
    finally:
        patch.undo()


def _nothing(*_arguments: Any, **_options: Any) -> None:
    """Does not do what it should."""


def _early(patch: Patch, is_early: Callable[[fx.Effect], bool]) -> None:
    """Let some effects leave before the rows that they promise."""
    release = Outbox.release

    def eager(outbox: Outbox) -> list[fx.Effect]:
        early = [effect for effect in outbox._open_batch.effects if is_early(effect)]
        outbox._open_batch.effects = [effect for effect in outbox._open_batch.effects if not is_early(effect)]
        return [*outbox._with_durability(early, is_copied=False), *release(outbox)]

    patch.set(Outbox, "release", eager)


# -- Persist, then acknowledge -----------------------------------------------------------------------------------------


@mutant
def accepts_before_the_commit(patch: Patch) -> None:
    """A client is answered before its tasks are durable."""
    _early(patch, lambda effect: isinstance(effect, fx.Reply))


@mutant
def trusts_an_old_look(patch: Patch) -> None:
    """A task that was accepted, ran and ended while the store was asked for it is accepted again."""
    accept = TaskLifecycle.accept

    def careless(lifecycle: TaskLifecycle, new: ev.NewTask, now_utc: float) -> bool:
        blind = Patch()
        blind.set(RecentChanges, "is_outdated", lambda recent_changes, task_id, row: False)
        try:
            return accept(lifecycle, new, now_utc)
        finally:
            blind.undo()

    patch.set(TaskLifecycle, "accept", careless)


@mutant
def forgets_changes_during_a_read(patch: Patch) -> None:
    """The same, because so many others have changed since the store was asked."""
    patch.set(RecentChanges, "begin_read", lambda recent_changes: 0)
    patch.set(RecentChanges, "end_read", _nothing)


@mutant
def deposes_leaders_that_it_cannot_hear(patch: Patch) -> None:
    """A scheduler takes the lead of a shared database although that shows that the leader lives."""
    patch.set(Election, "on_heartbeat", _nothing)


@mutant
def writes_without_a_fence(patch: Patch) -> None:
    """A shared database takes commits of a leader after another one has taken the lead."""
    patch.set(SharedDatabase, "fence", _nothing)


@mutant
def forgets_what_a_shared_database_may_lose(patch: Patch) -> None:
    """A shared database goes back to an earlier state, and its leader does not write its last commits again."""
    patch.set(SharedDatabase, "resend", _nothing)


@mutant
def overlooks_lost_commits_of_the_previous_leader(patch: Patch) -> None:
    """A shared database loses commits of two leaders, and the second one continues as if only its own were lost."""
    patch.set(repair_module, "_has_lost_earlier_commits", _nothing)


@mutant
def forgets_the_rest_of_a_list(patch: Patch) -> None:
    """Of a list that comes in parts the first is taken, and all are answered."""
    take = Leader.on_submitted

    def hasty(leader: Leader, event: ev.Submitted, now: float) -> None:
        is_later_part = ("list", event.list_id) in leader.admission.promised
        take(leader, ev.Submitted(event.call, [], event.rest, None, event.list_id) if is_later_part else event, now)

    patch.set(Leader, "on_submitted", hasty)


@mutant
def acknowledges_results_before_the_commit(patch: Patch) -> None:
    """A worker is told to forget an outcome before it is durable."""
    _early(patch, lambda effect: isinstance(effect, fx.Send) and isinstance(effect.message, msg.Acknowledged))


@mutant
def hands_out_before_the_commit(patch: Patch) -> None:
    """An attempt leaves for its worker before its token is durable."""
    _early(patch, lambda effect: isinstance(effect, fx.Send) and isinstance(effect.message, msg.Run))


@mutant
def announces_before_the_commit(patch: Patch) -> None:
    """Waiters hear of a result before it is durable."""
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
    _early(patch, lambda effect: isinstance(effect, fx.Announce))
    release = Outbox.release

    def at_once(outbox: Outbox) -> list[fx.Effect]:
        released = release(outbox)
        early = [effect for effect in outbox._open_batch.effects if isinstance(effect, fx.Announce)]
        outbox._open_batch.effects = [
            effect for effect in outbox._open_batch.effects if not isinstance(effect, fx.Announce)
        ]
        return released + early

    patch.set(Outbox, "release", at_once)


@mutant
def waits_for_no_standby(patch: Patch) -> None:
    """Promises leave when the leader alone has what they promise, although a standby is in sync."""
    patch.set(StandbyTracker, "_check_copies", _nothing)


@mutant
def waits_long_for_a_dead_standby(patch: Patch) -> None:
    """The last standby's process dies, and everything waits for it as if it were only silent."""
    patch.set(SchedulerSettings, "lost_standby_wait_s", SchedulerSettings.copy_wait_s)


@mutant
def says_replicated_without_a_copy(patch: Patch) -> None:
    """Every accepted task is called replicated."""
    answered = Outbox._with_durability
    patch.set(Outbox, "_with_durability", lambda outbox, effects, is_copied: answered(outbox, effects, is_copied=True))


@mutant
def accepts_alone_against_the_settings(patch: Patch) -> None:
    """min_replicas asks for a copy, and tasks are accepted without one."""
    patch.set(Scheduler, "lacks_copies", False)
    answered = Outbox._with_durability

    def careless(outbox: Outbox, effects: list[fx.Effect], is_copied: bool) -> list[fx.Effect]:
        outbox.refuses_local = False
        return answered(outbox, effects, is_copied=is_copied)

    patch.set(Outbox, "_with_durability", careless)


@mutant
def goes_on_after_a_failed_commit(patch: Patch) -> None:
    """A commit fails, and its effects happen as if it had not."""

    def forgiving(scheduler: Scheduler, event: ev.CommitFailed, now: float) -> None:
        scheduler.on_committed(ev.Committed(event.seq), now)

    patch.set(Scheduler, "on_commit_failed", forgiving)


@mutant
def standby_answers_before_its_commit(patch: Patch) -> None:
    """A standby says that it has a copy which is not on its disk yet."""

    def at_once(standby: Standby, message: msg.PageTaken | msg.Replicated) -> None:
        standby._outbox.at_once(fx.Send(message.term.node_id, message))

    patch.set(Standby, "_send_when_durable", at_once)


@mutant
def standby_answers_while_it_catches_up(patch: Patch) -> None:
    """A standby acknowledges commits although it lacks earlier ones."""
    replicate = Standby.on_replicate

    def eager(standby: Standby, sender: int, message: msg.Replicate, now: float) -> None:
        replicate(standby, sender, message, now)
        if standby.stage is Stage.CATCHING_UP and message.is_last and standby._is_of_leader(sender, message.term):
            standby._send_when_durable(msg.Replicated(message.term, message.lsn))

    patch.set(Standby, "on_replicate", eager)


# -- What has been seen ------------------------------------------------------------------------------------------------


@mutant
def advances_with_the_first_page(patch: Patch) -> None:
    """A standby advances its version vector fully when the first page has come, which leaves a gap."""
    take_page = Standby.on_page

    def hasty(standby: Standby, sender: int, page: msg.Page, now: float) -> None:
        if standby._is_of_leader(sender, page.term):
            standby._outbox.advance_version_vector(page.version_vector)
        take_page(standby, sender, page, now)

    patch.set(Standby, "on_page", hasty)


@mutant
def leaves_out_the_last_row_of_a_page(patch: Patch) -> None:
    """A page is a row short."""
    take_rows = _Stream.take_rows

    def short(stream: _Stream) -> tuple[msg.TaskRow, ...]:
        rows = take_rows(stream)
        return rows[:-1] if len(rows) > 1 else rows

    patch.set(_Stream, "take_rows", short)


@mutant
def remembers_nothing_recent(patch: Patch) -> None:
    """Whoever lacks a little is told that it lacks nothing."""
    beyond = RecentChanges.changed_between
    patch.set(
        RecentChanges,
        "changed_between",
        lambda recent_changes, theirs, ours: [] if beyond(recent_changes, theirs, ours) is not None else None,
    )


@mutant
def streams_half_of_a_commit(patch: Patch) -> None:
    """Standbys get one row less than a commit has."""
    parts = standbys_module._parts

    def half(term: msg.Term, commit: fx.Commit, lsn: int) -> list[msg.Replicate]:
        updated = commit.updated[:-1] if len(commit.updated) > 1 else commit.updated
        return parts(term, replace(commit, updated=updated), lsn)

    patch.set(standbys_module, "_parts", half)


@mutant
def streams_no_purges(patch: Patch) -> None:
    """Standbys are not told what was purged."""
    parts = standbys_module._parts

    def keeping(term: msg.Term, commit: fx.Commit, lsn: int) -> list[msg.Replicate]:
        return [replace(part, purged=()) for part in parts(term, commit, lsn)]

    patch.set(standbys_module, "_parts", keeping)


@mutant
def standby_purges_by_itself(patch: Patch) -> None:
    """A standby removes finished tasks without the leader's word."""
    replicate = Standby.on_replicate

    def prune(standby: Standby, sender: int, message: msg.Replicate, now: float) -> None:
        replicate(standby, sender, message, now)
        standby._outbox.purge([row.id for row in message.rows if row.finished_s])

    patch.set(Standby, "on_replicate", prune)


@mutant
def purges_at_once(patch: Patch) -> None:
    """Finished tasks are removed before their time."""
    ask = Leader._purge

    def hasty(leader: Leader, now: float) -> None:
        common, settings = leader.context.common, leader.context.settings
        common.settings = replace(settings, finished_age_max_s=settings.finished_age_max_s / 2)
        ask(leader, now)
        common.settings = settings

    patch.set(Leader, "_purge", hasty)


@mutant
def trusts_the_clock(patch: Patch) -> None:
    """A task is deleted when the clock alone says that it is old."""
    patch.set(
        Ages, "older_than", lambda ages, age_s: {it.commit_id.term: it.commit_id.lsn for it in ages.stamps.commits}
    )


@mutant
def trusts_the_count(patch: Patch) -> None:
    """A task is deleted when the count alone says that it is old."""
    patch.set(purge_module, "ReadOld", lambda call, before_s, *rest: fx.ReadOld(call, float("inf"), *rest))


@mutant
def joins_the_count_without_its_stamps(patch: Patch) -> None:
    """A merge takes the greater count of seconds, and keeps the stamps that were made under the lesser count."""
    merge = metadata_module.MetadataTable.merge

    def mixing(table: metadata_module.MetadataTable, rows: Any, theirs: Any) -> list[msg.MetadataRow]:
        ours = table.get("mark", "", COUNT)
        if ours is not None and ours.key in rows:
            rows[ours.key] = replace(rows[ours.key], value=ours.value)
        return merge(table, rows, theirs)

    patch.set(metadata_module.MetadataTable, "merge", mixing)


@mutant
def counts_seconds_twice(patch: Patch) -> None:
    """A leader adds the time since its own last count to a newer count that a merge has brought."""
    count = Retention.advance_leader_time

    def greedy(retention: Retention, now: float) -> None:
        retention._leader_time_s = retention._ages.leader_time_s
        count(retention, now)

    patch.set(Retention, "advance_leader_time", greedy)


@mutant
def stamps_each_term_once(patch: Patch) -> None:
    """Later commits of a term get no stamp, so their tasks are never deleted."""
    patch.set(retention_module, "STAMPS_PER_AGE", 1e-9)


@mutant
def keeps_no_history(patch: Patch) -> None:
    """A task that has returned files is deleted after `finished_age_max`."""
    patch.set(TaskLifecycle, "_mark_notable", _nothing)


@mutant
def ends_the_year_by_the_clock(patch: Patch) -> None:
    """A task stops being notable when the clock alone says that it is a year old."""
    patch.set(HistoryReview, "_is_expired", lambda review, row: row.finished_s < review._expired_before_utc)


@mutant
def keeps_the_history_for_ever(patch: Patch) -> None:
    """No review takes the mark from a notable task."""
    patch.set(purge_module.Purger, "_review_some", _nothing)


@mutant
def takes_missing_inputs_for_deleted(patch: Patch) -> None:
    """A task fails although a scheduler that is away has its inputs."""
    patch.set(KnownNodes, "recently_seen", lambda nodes, now_utc, but: [])


@mutant
def believes_an_old_search_for_inputs(patch: Patch) -> None:
    """A task fails although the scheduler with its inputs has come back since the worker looked for them."""
    judge = missing_inputs.judge_missing_inputs

    def forgetful(task: Task, ended: msg.AttemptEnded, context: Any, standbys: Any, now: float) -> msg.AttemptEnded:
        standbys.last_joined_lsn = 0
        return judge(task, ended, context, standbys, now)

    patch.set(leader_module, "judge_missing_inputs", forgetful)


@mutant
def gives_up_schedulers_by_the_clock(patch: Patch) -> None:
    """A clock that is ahead ends the wait for a scheduler, and results that only it can place are dropped."""
    patch.set(Ages, "out_of_sync_s", lambda ages, row: float("inf"))


@mutant
def journals_any_report(patch: Patch) -> None:
    """A worker does not bound reports."""
    patch.set(worker_module, "bounded_end", lambda ended: ended)


@mutant
def believes_any_report(patch: Patch) -> None:
    """The leader relies on workers to bound their reports."""
    patch.set(leader_module, "bounded_end", lambda ended: ended)


@mutant
def overlooks_the_depth_of_results(patch: Patch) -> None:
    """Results are bounded only by bytes."""
    patch.set(bounds_module, "_is_too_deep", lambda json: False)


@mutant
def drops_reports_only_by_count(patch: Patch) -> None:
    """A record keeps ten reports, however large they are."""
    patch.set(bounds_module, "RECORD_BYTES_MAX", 1 << 40)


@mutant
def accepts_any_spec(patch: Patch) -> None:
    """The leader does not check the size of a spec."""
    patch.set(leader_module, "check_spec_size", lambda spec, spec_bytes: None)


@mutant
def replicates_by_count(patch: Patch) -> None:
    """A commit is cut into messages by its number of rows, not by bytes."""
    patch.set(standbys_module, "task_bytes", lambda row: 0)


@mutant
def overlooks_conditions_of_queued_tasks(patch: Patch) -> None:
    """A new leader misses the conditions of a queued task that has a umask, and deletes the results that it needs."""
    decode = backlog_module._decode_class

    def blind(spec: bytes) -> Any:
        return replace(decode(spec), after=()) if b"umask" in spec else decode(spec)

    patch.set(backlog_module, "_decode_class", blind)


@mutant
def takes_purged_rows_back(patch: Patch) -> None:
    """A task that was purged comes back from a scheduler that missed it."""
    merge = Merger._merge

    def generous(merger: Merger, row: msg.TaskRow, mine: msg.TaskRow | None, *rest: Any) -> None:
        if mine is None:
            merger._write(row, None, rest[-1])
        else:
            merge(merger, row, mine, *rest)

    patch.set(Merger, "_merge", generous)


@mutant
def passes_on_no_purge_that_it_had_nothing_of(patch: Patch) -> None:
    """A leader that is told of a purge of tasks which it never had does not have its standbys follow that."""
    patch.set(Outbox, "remember_purge", _nothing)
    patch.set(Outbox, "repeat_purge", _nothing)


@mutant
def keeps_purged_tasks_that_became_ready(patch: Patch) -> None:
    """A task that was purged elsewhere stays, and runs again, if it has become ready here since."""
    patch.set(merger_module, "_was_purged", lambda row, theirs: theirs.covers(row.commit_id))


# -- Joining -----------------------------------------------------------------------------------------------------------


@mutant
def the_newer_row_wins(patch: Patch) -> None:
    """Histories are overwritten instead of joined."""

    def overwrite(merger: Merger, row: msg.TaskRow, mine: msg.TaskRow | None, theirs: Any, now: float) -> None:
        if mine is None or row.commit_id.rank() > mine.commit_id.rank():
            merger._write(row, mine, now)

    patch.set(Merger, "_merge", overwrite)


@mutant
def the_lesser_decision_wins(patch: Patch) -> None:
    """The join takes the weaker of two decisions."""
    ranks = join_module._RANK
    patch.set(join_module, "_RANK", {state: -rank for state, rank in ranks.items()})


@mutant
def a_lost_attempt_beats_its_result(patch: Patch) -> None:
    """The join believes the leader that gave an attempt up, and not the worker that ended it."""
    progress = join_module._progress

    def backwards(attempt: Attempt) -> tuple[object, ...]:
        return attempt.outcome is Outcome.LOST, progress(attempt)

    patch.set(join_module, "_progress", backwards)


@mutant
def forgets_the_wish_to_cancel(patch: Patch) -> None:
    """The join drops it."""
    join = join_module.join

    def forgetful(mine: msg.TaskRow, theirs: msg.TaskRow, commit_id: msg.CommitId) -> msg.TaskRow:
        joined = join(mine, theirs, commit_id)
        return replace(joined, record=encode(replace(decode_record(joined.record), cancel_wanted=False)))

    patch.set(merger_module, "join", forgetful)


@mutant
def forgets_who_has_cancelled(patch: Patch) -> None:
    """The join drops the name of the administrator."""
    join = join_module.join

    def forgetful(mine: msg.TaskRow, theirs: msg.TaskRow, commit_id: msg.CommitId) -> msg.TaskRow:
        joined = join(mine, theirs, commit_id)
        return replace(joined, record=encode(replace(decode_record(joined.record), cancelled_by="")))

    patch.set(merger_module, "join", forgetful)


@mutant
def forgets_retries(patch: Patch) -> None:
    """The join takes one side's word for whether a task was retried."""
    join = join_module.join

    def forgetful(mine: msg.TaskRow, theirs: msg.TaskRow, commit_id: msg.CommitId) -> msg.TaskRow:
        return replace(join(mine, theirs, commit_id), retried_as=min(mine.retried_as, theirs.retried_as))

    patch.set(merger_module, "join", forgetful)


@mutant
def shares_a_process_again(patch: Patch) -> None:
    """A leader that reads a call from its disk does not see that the call has to run alone."""
    from_row = Task.from_row

    def forgetful(row: msg.TaskRow) -> Task:
        task = from_row(row)
        task.spec = replace(task.spec, runs_alone=False)
        return task

    patch.set(Task, "from_row", staticmethod(forgetful))


@mutant
def keeps_the_old_commit_id_after_a_join(patch: Patch) -> None:
    """A joined row is not stamped anew, so that others take it for the row they have."""
    join, adopt = join_module.join, Reconciler.adopt
    patch.set(merger_module, "join", lambda mine, theirs, commit_id: join(mine, theirs, mine.commit_id))

    def quiet(reconciler: Reconciler, row: msg.TaskRow, mine: msg.TaskRow | None, now: float) -> None:
        adopt(reconciler, row, mine, now)
        reconciler._outbox._open_batch.updated.pop(row.id, None)

    patch.set(Reconciler, "adopt", quiet)


@mutant
def supersedes_without_a_word(patch: Patch) -> None:
    """A result that was told is replaced, and nobody is told of that."""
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
    """A new term has the epoch of the last one."""

    def again(election: Election) -> msg.Term:
        epoch = election.greatest_term.epoch if election.greatest_term is not None else 1
        election.greatest_term = msg.Term(epoch, election.node.node_id, election.node.boot)
        return election.greatest_term

    patch.set(Election, "next_term", again)


@mutant
def learns_no_epoch_of_others(patch: Patch) -> None:
    """What others lead under is not remembered: two leaders under one epoch."""
    patch.set(Election, "observe_term", _nothing)


@mutant
def claims_while_a_peer_hears_a_leader(patch: Patch) -> None:
    """A scheduler that lost its leader claims although others still follow it."""
    patch.set(
        Election, "_is_in_the_way",
        lambda election, peer, now: peer.is_scheduler and peer.may_lead and peer.info.node_id < election.node.node_id,
    )  # fmt: skip


@mutant
def claims_over_a_lower_id(patch: Patch) -> None:
    """Whoever is first leads."""
    patch.set(
        Election, "_is_in_the_way",
        lambda election, peer, now: (not peer.has_reported and now < peer.report_due_at)
        or (peer.follows is not None and peer.follows.node_id != election.node.node_id),
    )  # fmt: skip


@mutant
def takes_over_without_asking(patch: Patch) -> None:
    """A claimer does not ask the live schedulers for what it lacks."""
    patch.set(Candidate, "request_rows", _nothing)


@mutant
def claims_before_the_term_is_durable(patch: Patch) -> None:
    """Others are asked under a term that a crash would forget."""
    _early(patch, lambda effect: isinstance(effect, fx.Send) and isinstance(effect.message, msg.Claim))


@mutant
def answers_a_claim_before_the_term_is_durable(patch: Patch) -> None:
    """A scheduler gives its rows to a claimer under a term that a crash would forget."""
    patch.set(Outbox, "is_durable", property(lambda outbox: True))


@mutant
def does_not_step_down(patch: Patch) -> None:
    """A leader that hears a greater term goes on."""
    patch.set(Leadership, "_step_down", _nothing)


@mutant
def never_hands_over(patch: Patch) -> None:
    """The lowest id never leads again."""
    patch.set(StandbyTracker, "hand_over_to", lambda standbys, now: None)


@mutant
def drops_what_came_during_a_hand_over(patch: Patch) -> None:
    """What waits while a leader may not decide is forgotten."""
    patch.set(Quiesce, "defer", _nothing)


@mutant
def hands_over_before_all_is_copied(patch: Patch) -> None:
    """The successor is told to lead while it lacks the last commits."""
    patch.set(StandbyTracker, "is_caught_up", lambda standbys, node_id: True)
    patch.set(Outbox, "is_idle", property(lambda outbox: True))


# -- Work --------------------------------------------------------------------------------------------------------------


@mutant
def mints_a_token_twice(patch: Patch) -> None:
    """All attempts of a term have the same commit number."""
    begin = TaskLifecycle.begin_attempt

    def again(lifecycle: TaskLifecycle, task: Any, worker: int, now_utc: float) -> msg.AttemptKey:
        lsn, lifecycle._outbox.lsn = lifecycle._outbox.lsn, 1
        key = begin(lifecycle, task, worker, now_utc)
        lifecycle._outbox.lsn = lsn
        return key

    patch.set(TaskLifecycle, "begin_attempt", again)


@mutant
def believes_attempts_without_a_signature(patch: Patch) -> None:
    """Whoever names an attempt is taken for the worker that it was given to."""

    def current(lifecycle: TaskLifecycle, key: msg.AttemptKey) -> Task | None:
        task = lifecycle.tasks.get(key.task_id)
        return (
            task
            if task is not None and task.key is not None and task.key.without_signature == key.without_signature
            else None
        )

    patch.set(TaskLifecycle, "task_of_open_attempt", current)
    patch.set(Signer, "verify_attempt", lambda seal, key: True)


@mutant
def does_not_reconcile(patch: Patch) -> None:
    """Attempts that a worker does not hold any more stay open."""
    on_register = Leader.on_register

    def trusting(leader: Leader, sender: int, message: msg.Register, now: float) -> None:
        worker = leader.registry.get(sender)
        held = tuple(task.key for task in worker.assigned.values() if task.key) if worker is not None else ()
        message = msg.Register(message.offer, held, message.unacknowledged, message.term)
        on_register(leader, sender, message, now)

    patch.set(Leader, "on_register", trusting)
    patch.set(Leader, "on_inventory", _nothing)


@mutant
def forgets_the_worker_outbox(patch: Patch) -> None:
    """A worker that starts again does not report what its last process had to say."""
    on_journal_loaded = Worker.on_journal_loaded

    def forgetful(worker: Worker, event: ev.JournalLoaded, now: float) -> None:
        on_journal_loaded(worker, ev.JournalLoaded(event.term, event.interrupted, []), now)

    patch.set(Worker, "on_journal_loaded", forgetful)


@mutant
def reports_only_once(patch: Patch) -> None:
    """A worker does not send an outcome again that no leader acknowledged."""
    patch.set(Worker, "_send_again", _nothing)
    on_registered = Worker.on_registered

    def quiet(worker: Worker, sender: int, message: msg.Registered, now: float) -> None:
        kept, worker._unacknowledged = worker._unacknowledged, {}
        on_registered(worker, sender, message, now)
        worker._unacknowledged = kept

    patch.set(Worker, "on_registered", quiet)


@mutant
def obeys_a_lower_term(patch: Patch) -> None:
    """A worker follows whoever spoke last."""
    on_leading = Worker.on_leading

    def obedient(worker: Worker, sender: int, message: msg.Leading, now: float) -> None:
        if message.term is not None and message.term != worker.term:
            worker.term = None
        on_leading(worker, sender, message, now)

    patch.set(Worker, "on_leading", obedient)


@mutant
def throws_late_successes_away(patch: Patch) -> None:
    """The success of an attempt that was given up is acknowledged and forgotten."""

    def careless(late: LateResults, sender: int, ended: list[msg.AttemptEnded], *_rest: Any) -> None:
        late._to_acknowledge[sender] += [it.key for it in ended]

    patch.set(LateResults, "process", careless)


@mutant
def cancels_while_it_runs(patch: Patch) -> None:
    """A task is called cancelled with an attempt still open."""
    cancel = TaskLifecycle.cancel

    def hasty(lifecycle: TaskLifecycle, task: Any, now_utc: float, user: str = "") -> None:
        cancel(lifecycle, task, now_utc, user)
        if task.state is TaskState.CANCELLING:
            lifecycle.finish(task, TaskState.CANCELLED, now_utc)

    patch.set(TaskLifecycle, "cancel", hasty)


@mutant
def runs_again_what_must_not(patch: Patch) -> None:
    """A lost task is queued again although on_lost is fail."""
    lose = TaskLifecycle.lose_attempt

    def generous(lifecycle: TaskLifecycle, task: Any, reason: str, cause: str, now_utc: float) -> None:
        if task.spec.on_lost != "fail" or task.record.cancel_wanted:
            return lose(lifecycle, task, reason, cause, now_utc)
        task.record.attempts[-1].ended_utc = now_utc
        lifecycle._close_attempt(task, task.record.attempts[-1], Outcome.LOST)
        return lifecycle._requeue(task, now_utc)

    patch.set(TaskLifecycle, "lose_attempt", generous)


@mutant
def returns_what_has_started(patch: Patch) -> None:
    """An attempt that the worker has given up counts as returned, although its code has started meanwhile."""
    reported_end = BegunAttempt.reported_end

    def careless(attempt: BegunAttempt, ended: msg.AttemptEnded) -> msg.AttemptEnded:
        return reported_end(attempt, replace(ended, started_utc=0.0) if attempt.stalled_in else ended)

    patch.set(BegunAttempt, "reported_end", careless)


@mutant
def counts_returns_as_failures(patch: Patch) -> None:
    """A returned attempt uses a retry."""
    patch.set(retry, "_UNCOUNTED", retry._UNCOUNTED - {Outcome.RETURNED})


@mutant
def keeps_all_returns(patch: Patch) -> None:
    """The record of a task grows with each return."""
    patch.set(lifecycle_module, "_drop_oldest_return", _nothing)


@mutant
def waits_for_ever_for_a_setup(patch: Patch) -> None:
    """A worker never gives up an attempt that makes no progress."""
    patch.set(Worker, "_end_stalled_attempts", _nothing)


@mutant
def runs_what_another_may_have_run(patch: Patch) -> None:
    """A scheduler that was down leads, and at once runs tasks again that must not run twice."""
    patch.set(AtMostOnceGuard, "_keep_back", _nothing)


@mutant
def begins_before_its_time(patch: Patch) -> None:
    """not_before is not looked at."""
    accept = TaskLifecycle.accept

    def hasty(lifecycle: TaskLifecycle, new: ev.NewTask, now_utc: float) -> bool:
        return accept(lifecycle, new, max(now_utc, new.spec.not_before_utc))

    patch.set(TaskLifecycle, "accept", hasty)


@mutant
def wakes_nobody_when_a_read_is_done(patch: Patch) -> None:
    """What should go on inside the core after a commit does not."""
    committed = Outbox.on_committed
    count = [0]

    def lossy(outbox: Outbox, seq: int) -> list[fx.Effect]:
        effects = committed(outbox, seq)
        count[0] += 1
        return [it for it in effects if not isinstance(it, Continue)] if count[0] % 7 == 0 else effects

    patch.set(Outbox, "on_committed", lossy)


# -- Tasks outlive their worker ----------------------------------------------------------------------------------------


@mutant
def registers_before_it_knows_what_is_held(patch: Patch) -> None:
    """A worker registers before its supervisor has told it what still runs."""
    on_journal_loaded = Worker.on_journal_loaded

    def hasty(worker: Worker, event: ev.JournalLoaded, now: float) -> None:
        on_journal_loaded(worker, replace(event, interrupted=[], held=[]), now)

    patch.set(Worker, "on_journal_loaded", hasty)


@mutant
def leaves_the_time_limit_of_a_call_to_a_shim(patch: Patch) -> None:
    """The worker keeps no time limit, although only commands have a shim that does."""
    on_progressed = Worker.on_progressed

    def forgetful(worker: Worker, event: ev.Progressed, now: float) -> None:
        on_progressed(worker, event, now)
        for started in event.started:
            worker._attempt_deadlines.clear(("timeout", started.key))

    patch.set(Worker, "on_progressed", forgetful)


@mutant
def counts_held_tasks_as_free_room(patch: Patch) -> None:
    """What runs since before the worker's start takes no room."""
    patch.set(RunQueue, "resume", lambda room, key, spec: Allocation({}, 0))


@mutant
def counts_only_the_total_of_gpus(patch: Patch) -> None:
    """A GPU share that fits on no card goes to the emptiest card."""
    pick = DeviceLoads.pick

    def or_emptiest(loads: DeviceLoads, amounts: dict[str, int]) -> msg.DeviceNames:
        picked = pick(loads, amounts)
        if picked is not None:
            return picked
        used = loads.used["gpus"]
        return {"gpus": (min(used, key=used.__getitem__),)}

    patch.set(DeviceLoads, "pick", or_emptiest)
    patch.set(DeviceLoads, "shortfall", lambda *_: 0)


@mutant
def takes_stop_for_restart(patch: Patch) -> None:
    """A worker is stopped, and its tasks run on."""
    on_stop_requested = Worker.on_stop_requested

    def careless(worker: Worker, event: ev.StopRequested, now: float) -> None:
        on_stop_requested(worker, replace(event, keeps_tasks=True), now)

    patch.set(Worker, "on_stop_requested", careless)


@mutant
def takes_restart_for_stop(patch: Patch) -> None:
    """A worker is restarted, and ends its tasks."""
    on_stop_requested = Worker.on_stop_requested

    def careless(worker: Worker, event: ev.StopRequested, now: float) -> None:
        on_stop_requested(worker, replace(event, keeps_tasks=False), now)

    patch.set(Worker, "on_stop_requested", careless)


@mutant
def ends_tasks_when_no_leader_was_found(patch: Patch) -> None:
    """The service manager gives a start up that finds no leader, and the worker ends its tasks."""
    patch.set(Host, "_keeps_tasks_at_term", lambda host: False)


@mutant
def says_goodbye_at_a_restart(patch: Patch) -> None:
    """A worker that is about to come back with its tasks says goodbye."""
    patch.set(Host, "_may_say_goodbye", lambda host: True)


@mutant
def forgets_an_end_when_it_is_sent(patch: Patch) -> None:
    """A supervisor forgets how a task ended before the worker has written it down."""
    progressed = Supervisor._progressed

    def forgetful(supervisor: Supervisor, started: list[msg.AttemptStarted], ended: list[msg.AttemptEnded]) -> None:
        progressed(supervisor, started, ended)
        supervisor.take(it.key for it in ended)

    patch.set(Supervisor, "_progressed", forgetful)


@mutant
def adopts_attempts_of_another_worker(patch: Patch) -> None:
    """A supervisor gives a worker what another one has left there."""
    patch.set(Supervisor, "connect", lambda supervisor, host: setattr(supervisor, "_host", host))


@mutant
def waits_5_s_for_a_long_task_after_a_change_of_leaders(patch: Patch) -> None:
    """A new leader has no more patience with attempts that have run for long."""
    begin = Leader.begin

    def hasty(leader: Leader, others: list[msg.NodeInfo], now: float, *, is_behind: bool) -> None:
        begin(leader, others, now, is_behind=is_behind)
        leader._long_task_deadlines = Deadlines()

    patch.set(Leader, "begin", hasty)


# -- Arrays and chains -------------------------------------------------------------------------------------------------


@mutant
def ends_without_counting(patch: Patch) -> None:
    """An array ends when its last entries have ended, though other numbers may never have got a row."""

    def hasty(arrays: Arrays, tally: ArrayCount, array: Task, _event: ev.EntriesRead, now: float) -> None:
        if not tally.unfinished:
            arrays._finish(tally, array, now)

    patch.set(Arrays, "_on_final_count", hasty)


@mutant
def begins_again_at_one(patch: Patch) -> None:
    """A new leader writes the entries of an array again, from the first one on."""
    found_last = Arrays._restore_progress

    def forgetful(arrays: Arrays, tally: ArrayCount, array: Task, event: ev.EntriesRead, now: float) -> None:
        found_last(arrays, tally, array, ev.EntriesRead(event.call, event.counts, None), now)

    patch.set(Arrays, "_restore_progress", forgetful)


@mutant
def drops_results_of_entries_to_come(patch: Patch) -> None:
    """The result of an entry that only another leader has written counts as that of a purged task."""
    patch.set(Arrays, "write_absent", _nothing)


@mutant
def purges_entries_of_open_arrays(patch: Patch) -> None:
    """Entries are purged by their own age, though their array goes on."""
    old_ids = disk_module.old_ids

    def by_age(rows: Mapping[bytes, msg.TaskRow], before_s: float, old_commits: Any, after: bytes) -> list[bytes]:
        return sorted(id for row in rows.values() for id in old_ids({row.id: row}, before_s, old_commits, after))

    patch.set(disk_module, "old_ids", by_age)
    purges_a_part_of_a_sweep(patch)  # The leader checks the same again.


@mutant
def misses_ends_that_come_by_merge(patch: Patch) -> None:
    """An entry that ended at another leader counts as open, and its array stands still."""
    leave = ArrayCounts.remove_entry

    def forgetful(array_counts: ArrayCounts, task_id: bytes, state: TaskState) -> None:
        leave(array_counts, task_id, state)
        array_counts.mark_dirty(array_prefix_of(task_id)).unfinished.add(number_of(task_id))

    patch.set(ArrayCounts, "remove_entry", forgetful)


@mutant
def fills_the_window_after_cancel(patch: Patch) -> None:
    """An array that was cancelled gets more entries."""
    end_early = Arrays._end_early

    def busy(arrays: Arrays, tally: ArrayCount, array: Task, now: float) -> None:
        end_early(arrays, tally, array, now)
        if tally.array is not None and tally.numbers is not None and (number := tally.peek_unwritten()) is not None:
            tally.mark_written(number)
            arrays._write(tally, array, number, now)

    patch.set(Arrays, "_end_early", busy)


@mutant
def takes_an_array_for_its_sweep(patch: Patch) -> None:
    """A task starts after a retry has succeeded, while the rest of the sweep still runs."""

    def hasty(dependencies: Dependencies, upstream: bytes, state: int, spec: object, now: float) -> None:
        dependencies._ended_upstreams.append(_EndedUpstream(upstream, state, None))

    patch.set(Dependencies, "_on_upstream_ended", hasty)


@mutant
def purges_a_part_of_a_sweep(patch: Patch) -> None:
    """The first array of a sweep is purged while a task needs its retry."""
    patch.set(purge_module.Purger, "_kept_prefixes", lambda purger, arrays, before_s: set())


@mutant
def limits_each_array_alone(patch: Patch) -> None:
    """A retry runs beside as many entries as `max_concurrent` allows."""
    patch.set(ArrayCounts, "sharing_limit", lambda counts, tally: [tally])


@mutant
def releases_after_a_failure(patch: Patch) -> None:
    """A task that needs the success of another one runs when that has failed."""
    patch.set(Condition, "holds", lambda condition, has_succeeded: condition.allows_success or not has_succeeded)


@mutant
def releases_after_a_success(patch: Patch) -> None:
    """A task that waits for the failure of another one runs when that has succeeded."""
    holds = Condition.holds
    patch.set(Condition, "holds", lambda condition, has_succeeded: has_succeeded or holds(condition, has_succeeded))


@mutant
def shares_an_exclusive_worker(patch: Patch) -> None:
    """An exclusive task takes only the CPUs that it names."""
    patch.set(registry_module.KnownWorker, "needs_of", lambda worker, scheduling_class: scheduling_class.needs)
    patch.set(RunQueue, "_with_whole_worker", lambda run_queue, spec: spec)
    patch.set(RunQueue, "_may_start", lambda run_queue, spec: True)


@mutant
def forgets_conditions_at_take_over(patch: Patch) -> None:
    """A new leader does not know what tasks wait for."""
    load = Leader.load

    def forgetful(leader: Leader, backlog: Backlog, now: float) -> None:
        load(leader, replace(backlog, dependents=[]), now)

    patch.set(Leader, "load", forgetful)


@mutant
def judges_upstreams_while_merging(patch: Patch) -> None:
    """A task that is not here yet counts as gone, and whatever waits for it is cancelled."""
    found = Dependencies._on_states_read
    standbys: Any = SimpleNamespace(has_all_commits=lambda now: True)

    def hasty(dependencies: Dependencies, ids: list[bytes], event: ev.StatesRead, now: float) -> None:
        dependencies._standbys = standbys
        found(dependencies, ids, event, now)

    patch.set(Dependencies, "_on_states_read", hasty)


@mutant
def queues_waiting_tasks_in_a_join(patch: Patch) -> None:
    """The join takes a task that waits for others for one that waits for a worker."""
    open_state = join_module._unfinished_state

    def eager(*arguments: Any) -> TaskState:
        state = open_state(*arguments)
        return TaskState.QUEUED if state is TaskState.WAITING else state

    patch.set(join_module, "_unfinished_state", eager)


# -- Bugs that there once were -----------------------------------------------------------------------------------------


@mutant
def forgets_rows_that_came_alone(patch: Patch) -> None:
    """Rows that came without what belongs to them are not remembered as such, and never reach another scheduler."""
    patch.set(Outbox, "expect_unreplicated", _nothing)


@mutant
def loses_the_page_after_a_late_one(patch: Patch) -> None:
    """A page of waiting tasks that comes late takes the next one, which is still being read, for its own."""

    arrived = ClassQueue.on_page_read

    def careless(class_queue: ClassQueue, page: list[bytes], tasks: list[Any]) -> list[Any]:
        came = arrived(class_queue, page, tasks)
        class_queue._being_read.clear()
        return came

    patch.set(ClassQueue, "on_page_read", careless)


@mutant
def takes_a_drained_scheduler_for_a_worker(patch: Patch) -> None:
    """Of a node of both roles that is away, draining the worker forgets that it is a scheduler."""

    def careless(nodes: KnownNodes, row: msg.NodeRow, *, is_connected: bool) -> None:
        nodes.write(row)

    patch.set(KnownNodes, "write_worker", careless)


@mutant
def brings_forgotten_nodes_back(patch: Patch) -> None:
    """What another scheduler remembers of a node counts, however old it is."""
    wins = metadata_module._wins
    patch.set(metadata_module, "_wins", lambda row, other: row.kind == "node" or wins(row, other))


@mutant
def takes_removed_rows_back(patch: Patch) -> None:
    """A merge takes every queue, schedule and node that it lacks."""
    join = metadata_module._join
    patch.set(metadata_module, "_join", lambda mine, other, *known: join(mine, other, *known) if mine else other)


@mutant
def keeps_rows_that_others_have_removed(patch: Patch) -> None:
    """A scheduler that returns and leads keeps the queues, schedules and nodes that the others lack."""
    join = metadata_module._join
    patch.set(metadata_module, "_join", lambda mine, other, *known: join(mine, other, *known) if other else mine)


@mutant
def standby_keeps_removed_rows(patch: Patch) -> None:
    """A standby that catches up adds the leader's metadata to its own."""
    write = Standby._write_metadata

    def adding(standby: Standby, given_lsn: int) -> None:
        standby._metadata_of_pages = standby._metadata._rows | standby._metadata_of_pages
        write(standby, given_lsn)

    patch.set(Standby, "_write_metadata", adding)


@mutant
def lets_a_change_undo_a_removal(patch: Patch) -> None:
    """A removed row returns if a scheduler that missed the removal has changed the row."""
    join = metadata_module._join

    def by_last_change(mine: Any, other: Any, ours: Any, theirs: Any) -> Any:
        if mine is None or other is None:
            row, is_known = (mine, theirs) if other is None else (other, ours)
            return None if is_known(row.commit_id) else row
        return join(mine, other, ours, theirs)

    patch.set(metadata_module, "_join", by_last_change)


@mutant
def trusts_standbys_that_seem_in_sync(patch: Patch) -> None:
    """A result is not provisional although a standby has not acknowledged it, until the leader misses that standby."""
    patch.set(StandbyTracker, "has_acknowledged", lambda standbys, node_id, commit_id: node_id in standbys.in_sync)


@mutant
def trusts_the_last_commit_of_the_leader(patch: Patch) -> None:
    """A standby assumes that the leader's own disk has each commit that the leader has streamed."""
    replicate = Standby.on_replicate

    def trusting(standby: Standby, sender: int, message: msg.Replicate, now: float) -> None:
        replicate(standby, sender, message, now)
        standby.on_leader_idle()

    patch.set(Standby, "on_replicate", trusting)


@mutant
def keeps_the_claim_of_a_process_that_stood_still(patch: Patch) -> None:
    """A claimer that stood still goes on with its claim, though those that it asked have come anew since."""
    on_stalled = Leadership.on_stalled

    def careless(leadership: Leadership, event: ev.Stalled, now: float) -> None:
        claim, leadership.claim = leadership.claim, None
        on_stalled(leadership, event, now)
        leadership.claim = claim

    patch.set(Leadership, "on_stalled", careless)


@mutant
def takes_pages_of_who_is_gone(patch: Patch) -> None:
    """A claimer goes on without one that died, and takes its last page beside the tasks that it has loaded since."""
    patch.set(Merger, "_is_given_up", lambda merger, source: False)


@mutant
def looks_around_no_more_when_it_hands_over(patch: Patch) -> None:
    """A leader that stood still while it handed over takes the next term at once, though its successor may lead."""
    on_stalled = Leadership.on_stalled

    def careless(leadership: Leadership, event: ev.Stalled, now: float) -> None:
        if not leadership.quiesce:
            on_stalled(leadership, event, now)

    patch.set(Leadership, "on_stalled", careless)


@mutant
def passes_over_tasks_that_left_the_memory_again(patch: Patch) -> None:
    """Tasks are read from the disk. Others that were in memory, and have left it by then, are forgotten."""
    ensure_loaded = Leader.ensure_loaded

    def careless(leader: Leader, ids: list[bytes], then: Any, now: float) -> None:
        ensure_loaded(leader, [task_id for task_id in ids if task_id not in leader.lifecycle.tasks], then, now)

    patch.set(Leader, "ensure_loaded", careless)


@mutant
def answers_no_call_about_tasks_that_were_being_read(patch: Patch) -> None:
    """A leader steps down while it reads tasks that a client wants cancelled, and the client is never answered."""
    close = Leader.close

    def silent(leader: Leader) -> None:
        leader._calls_awaiting_read.clear()
        close(leader)

    patch.set(Leader, "close", silent)


@mutant
def compares_with_what_it_did_not_read(patch: Patch) -> None:
    """A row is given while its task is in memory, and compared when it is on the disk alone: taken for purged."""
    read_rows = LeaderContext.read_rows

    def careless(
        context: LeaderContext, ids: Iterable[bytes], then: Any, now: float, but: Container[bytes] = ()
    ) -> None:
        read_rows(context, [task_id for task_id in ids if task_id not in but], then, now, but)

    patch.set(LeaderContext, "read_rows", careless)


@mutant
def forgets_where_tasks_came_in(patch: Patch) -> None:
    """Placement gives a task from a node with only the worker key to a worker that holds the scheduler key."""
    patch.set(class_module, "kinds_of", lambda *_: 0)


@mutant
def believes_a_worker_key_about_users(patch: Patch) -> None:
    """A worker that runs tasks as their submitters gets one whose submitter is only the word of another worker."""
    patch.set(registry_module, "refused_by", lambda labels, **_: refused_by(labels, trusts_workers=True))


# -- Who goes next -----------------------------------------------------------------------------------------------------


@mutant
def counts_from_zero(patch: Patch) -> None:
    """A new leader does not count what runs already when it compares with limits."""
    load = Leader.load

    def careless(leader: Leader, backlog: Backlog, now: float) -> None:
        load(leader, backlog, now)
        leader.policy.in_use.clear()

    count = SchedulingPolicy.count_attempt

    def forgiving(order: SchedulingPolicy, scheduling_class: SchedulingClass, sign: int) -> None:
        count(order, scheduling_class, sign)
        order._in_use = Counter({cap: number for cap, number in order.in_use.items() if number > 0})

    patch.set(Leader, "load", careless)
    patch.set(SchedulingPolicy, "count_attempt", forgiving)


@mutant
def prefetches_limited_tasks(patch: Patch) -> None:
    """Tasks that count for a limit wait at workers."""
    patch.set(
        SchedulingPolicy, "is_capped", lambda order, scheduling_class: order.stopped_by(scheduling_class) is not None
    )


@mutant
def forgets_parked_classes(patch: Patch) -> None:
    """Tasks that waited for a limit do not begin when it is free."""
    patch.set(ReadyQueue, "unpark", _nothing)


@mutant
def hands_out_a_burst(patch: Patch) -> None:
    """A queue with a rate hands out all that fits once its interval has passed."""
    patch.set(RateLimits, "on_placed", _nothing)


@mutant
def forgets_the_interval_at_take_over(patch: Patch) -> None:
    """A new leader hands out a task of a queue with a rate at once."""
    change = RateLimits.set_rates

    def hasty(rates: RateLimits, new: dict[str, float], now: float) -> None:
        rates._rates = rates._rates or {}
        change(rates, new, now)

    patch.set(RateLimits, "set_rates", hasty)


@mutant
def hands_out_while_paused(patch: Patch) -> None:
    """A queue is paused, and its tasks begin."""
    load = SchedulingPolicy.load

    def careless(order: SchedulingPolicy, rows: Iterable[msg.MetadataRow], now: float) -> None:
        load(order, rows, now)
        order.queues = {name: replace(settings, paused=False) for name, settings in order.queues.items()}

    patch.set(SchedulingPolicy, "load", careless)


@mutant
def older_setting_wins(patch: Patch) -> None:
    """Of two settings of a queue the one of the older commit is kept."""
    wins = metadata_module._wins

    def backwards(row: msg.MetadataRow, other: msg.MetadataRow) -> bool:
        return wins(row, other) if row.kind == "mark" else row.commit_id.rank() < other.commit_id.rank()

    patch.set(metadata_module, "_wins", backwards)


@mutant
def smaller_watermark_wins(patch: Patch) -> None:
    """Of two watermarks of a schedule, the earlier one is kept."""
    wins = metadata_module._wins

    def backwards(row: msg.MetadataRow, other: msg.MetadataRow) -> bool:
        return row.number < other.number if row.kind == "mark" else wins(row, other)

    patch.set(metadata_module, "_wins", backwards)


@mutant
def moves_the_watermark_later(patch: Patch) -> None:
    """The watermark of a schedule is written after the tasks of its run, in a commit of its own."""
    started = Schedules.on_started

    def late(schedules: Schedules, run: ScheduledRun, now: float) -> None:
        schedules._context.after_commit(lambda now: started(schedules, run, now))

    patch.set(Schedules, "on_started", late)


@mutant
def names_runs_at_random(patch: Patch) -> None:
    """The ids of a run do not follow from its moment, so two leaders that start it make two tasks."""
    patch.set(SimulatedSchedules, "task_id", lambda schedules, name, at_utc: schedules.world.new_id())


@mutant
def makes_ids_from_the_time_alone(patch: Patch) -> None:
    """The id of a job is only the time of its submission, so jobs on both sides of a cut become one task."""
    patch.set(World, "new_id", lambda world: int(world.utc_s * 50).to_bytes(6) + b"\x70" + bytes(9))


@mutant
def takes_up_an_attempt_that_was_given_up(patch: Patch) -> None:
    """A worker comes with an attempt that a join has closed, and has it recorded a second time."""
    reconcile = Reconciler.reconcile_attempts

    def careless(reconciler: Reconciler, *arguments: Any) -> None:
        blind = Patch()
        blind.set(Task, "attempt", _nothing)
        try:
            reconcile(reconciler, *arguments)
        finally:
            blind.undo()

    patch.set(Reconciler, "reconcile_attempts", careless)


# -- Placement ---------------------------------------------------------------------------------------------------------


@mutant
def reserves_no_worker(patch: Patch) -> None:
    """Small tasks take each slot that becomes free, while a large task waits."""
    patch.set(Reservations, "on_no_room", _nothing)


@mutant
def forgets_a_worker_that_was_reserved(patch: Patch) -> None:
    """A reservation ends, and the tasks that it kept away are not placed again."""
    patch.set(PlacementRules, "_offer_again", lambda rules: rules.kept_free.clear())
    patch.set(ReadyQueue, "mark_all_fresh", _nothing)


@mutant
def excludes_no_worker(patch: Patch) -> None:
    """A worker gets entries of an array however many have failed there."""
    patch.set(Breakers, "on_failure", _nothing)


@mutant
def excludes_the_last_worker(patch: Patch) -> None:
    """A worker is excluded for an array that no other worker could run."""
    patch.set(Breakers, "baseline", lambda *_: 0)


@mutant
def prefetches_before_the_first_success(patch: Patch) -> None:
    """Entries wait at a worker on which none has succeeded, so a broken worker fails them all at once."""
    patch.set(Breakers, "may_prefetch", lambda *_: True)
    patch.set(FailingGroups, "on_ended", _nothing)


@mutant
def retries_where_it_has_failed(patch: Patch) -> None:
    """A retry goes to the worker where its task has just failed, because that worker is free."""
    patch.set(rules_module, "avoided_by", lambda *_: frozenset())


@mutant
def recalls_nothing_that_is_overdue(patch: Patch) -> None:
    """Calls that were sent ahead stay at their worker, however long they turn out to be."""
    patch.set(Dispatch, "recall_overdue", _nothing)


@mutant
def trusts_a_worker_after_one_success(patch: Patch) -> None:
    """A worker is never ejected from a group that has once succeeded there."""
    patch.set(Breaker, "is_suspect", property(lambda it: not it.successes and it.failures >= FAILURE_THRESHOLD))


@mutant
def fails_all_that_was_sent_ahead(patch: Patch) -> None:
    """A broken worker keeps starting prefetched calls until the leader recalls them."""
    patch.set(FailingGroups, "on_ended", _nothing)


@mutant
def allows_no_probe(patch: Patch) -> None:
    """An ejected worker receives no probes, so it stays ejected after its repair."""
    ejected = Breakers.ejected

    def never_half_open(breakers: Breakers, task: Task) -> frozenset[int]:
        for group in breakers.tripped.values():
            for breaker in group.suspects.values():
                breaker.is_half_open = False
        return ejected(breakers, task)

    patch.set(Breakers, "ejected", never_half_open)


@mutant
def compares_calls_with_a_full_worker(patch: Patch) -> None:
    """A worker that is full of other work counts as healthy, so bad inputs eject every available worker."""
    patch.set(PlacementRules, "_is_peer", lambda *_: True)


@mutant
def blames_all_workers_for_bad_inputs(patch: Patch) -> None:
    """A run of bad inputs ejects all workers, and the sweep advances only by probes."""
    patch.set(Breakers, "baseline", lambda *_: 0)


@mutant
def forgives_503_for_ever(patch: Patch) -> None:
    """A call is given back after each 503, without a limit."""
    patch.set(retry, "forgives_unavailable", lambda *_: True)


@mutant
def ignores_the_capacity_of_a_service(patch: Patch) -> None:
    """A worker starts every call that has a slot, and leaves `max_concurrent` to the leader."""
    set_offer = RunQueue.set_offer

    def unlimited(run_queue: RunQueue, offer: msg.Offer) -> None:
        set_offer(run_queue, replace(offer, services=tuple(replace(it, max_concurrent=0) for it in offer.services)))

    patch.set(RunQueue, "set_offer", unlimited)


@mutant
def counts_throttled_calls_as_slots(patch: Patch) -> None:
    """Calls that wait for their service take slots from other services."""
    patch.set(KnownWorker, "slots_taken", property(lambda worker: len(worker.assigned)))


@mutant
def places_calls_without_regard_to_capacity(patch: Patch) -> None:
    """The leader balances calls by slots alone, and leaves `max_concurrent` to the workers."""
    patch.set(KnownWorker, "load_with", lambda worker, _: (worker.slots_taken + 1) / worker.offer.slots)


@mutant
def spends_a_retry_on_503(patch: Patch) -> None:
    """A 503 is a failure like any other."""
    patch.set(retry, "forgives_unavailable", _nothing)


@mutant
def notifies_only_in_a_slot(patch: Patch) -> None:
    """A `notify` task is placed like any other task, and waits for a slot."""
    patch.set(placement_module, "place_notifications", lambda *_: ())


@mutant
def notifies_without_a_limit(patch: Patch) -> None:
    """A worker gets and starts any number of `notify` tasks."""
    patch.set(registry_module, "NOTIFYING_MAX", 1000)
    patch.set(run_queue_module, "NOTIFYING_MAX", 1000)


def _alter_refusals(patch: Patch, **changes: bool) -> None:
    on_refused = OtherVersions.on_refused
    patch.set(
        OtherVersions, "on_refused", lambda others, event, now: on_refused(others, replace(event, **changes), now)
    )


@mutant
def claims_beside_another_version(patch: Patch) -> None:
    """A scheduler claims although a scheduler of another version answers that it leads."""
    _alter_refusals(patch, leads=False)


@mutant
def lets_the_older_version_go_first(patch: Patch) -> None:
    """Nobody leads, and a scheduler claims although a scheduler of a newer version would lead."""
    _alter_refusals(patch, may_lead=False)


@mutant
def believes_a_worker_that_it_leads(patch: Patch) -> None:
    """A node with a worker's certificate answers that it leads with another version, and no scheduler claims."""
    _alter_refusals(patch, is_scheduler=True)


@mutant
def waits_for_a_silent_version(patch: Patch) -> None:
    """The answer of a leader of another version still counts long after that leader has died."""
    patch.set(other_versions_module, "REFUSAL_VALID_S", 3600.0)


@mutant
def leads_beside_a_newer_version(patch: Patch) -> None:
    """Two leaders of different versions meet after a partition, and both continue."""
    patch.set(OtherVersions, "newer_leader", _nothing)


@mutant
def leads_no_workers_for_ever(patch: Patch) -> None:
    """All workers are upgraded, and a leader of the old version still keeps the upgraded scheduler waiting."""
    patch.set(other_versions_module, "WITHOUT_WORKERS_S", 3600.0)


@mutant
def joins_copies_by_the_outcome(patch: Patch) -> None:
    """One leader has given an attempt up, and its old copy wins over the newer ones that another leader has."""
    join = join_module._join_attempt

    def by_outcome(one: Attempt, other: Attempt) -> Attempt:
        return replace(join(one, other), copies=max(one, other, key=join_module._progress).copies)

    patch.set(join_module, "_join_attempt", by_outcome)


@mutant
def takes_the_copy_of_a_cut_off_attempt(patch: Patch) -> None:
    """An attempt that was given up reports a copy, and the leader takes it for one of the open attempt."""
    started = TaskLifecycle.on_started

    def for_any_attempt(lifecycle: TaskLifecycle, report: msg.AttemptStarted, now_utc: float) -> None:
        task = lifecycle.tasks.get(report.key.task_id)
        if task is not None and task.key is not None and report.copies is not None:
            report = replace(report, key=task.key)
        started(lifecycle, report, now_utc)

    patch.set(TaskLifecycle, "on_started", for_any_attempt)


@mutant
def passes_on_only_its_own_copies(patch: Patch) -> None:
    """A retry that has made no copy passes nothing on to its own retry, so the state goes with the first task."""
    state_for_retry = checkpoints_module.state_for_retry

    def if_it_has_copies(row: msg.TaskRow) -> ResumeState | None:
        return state_for_retry(row) if any(attempt.copies for attempt in decode_record(row.record).attempts) else None

    patch.set(checkpoints_module, "state_for_retry", if_it_has_copies)


@mutant
def falls_back_in_a_manual_retry(patch: Patch) -> None:
    """A manual retry inherits the fallback that an early failure has chosen."""
    patch.set(checkpoints_module, "with_chosen_fallback", lambda state, wants_previous: state)


@mutant
def does_not_wait_for_a_reboot(patch: Patch) -> None:
    """A task waits for the worker with its only state only while that worker is connected."""
    patch.set(rules_module, "REBOOT_S_MAX", 0.0)


@mutant
def gives_way_to_whoever_has_less(patch: Patch) -> None:
    """The shares are compared before the change, and not after it."""

    def is_fair(preemption: Preemption, task: Task, victims: list[Task]) -> bool:
        return preemption._share(victims[-1].spec.owner) > preemption._share(task.spec.owner)

    patch.set(Preemption, "_is_fair", is_fair)


@mutant
def counts_on_tasks_that_cannot_give_way(patch: Patch) -> None:
    """Tasks are stopped for one that does not fit beside those that stay."""
    lack = Preemption._shortfall
    patch.set(
        Preemption,
        "_shortfall",
        lambda it, task, worker, others: lack(it, task, worker, [other for other in others if other.spec.resumes]),
    )


@mutant
def ends_the_command_of_a_returning_worker(patch: Patch) -> None:
    """A command that was given up is cancelled, although its task is still queued."""
    patch.set(Adoption, "orphans", lambda *_: [])


@mutant
def takes_a_given_up_attempt_for_a_failure(patch: Patch) -> None:
    """One leader ends an attempt that it has given up, and the next one takes the signal for a failure."""
    on_cancel = Worker.on_cancel

    def as_if_by_a_user(worker: Worker, sender: int, message: msg.Cancel, now: float) -> None:
        on_cancel(worker, sender, replace(message, is_given_up=False), now)

    patch.set(Worker, "on_cancel", as_if_by_a_user)


@mutant
def gives_killed_tasks_back_for_ever(patch: Patch) -> None:
    """A task that has filled the largest machine alone starts again."""
    patch.set(MemoryNeeds, "_why_it_fails", lambda *_, was_alone: "")


@mutant
def frees_the_slot_at_the_start(patch: Patch) -> None:
    """The start of a command is taken for the start of its delivery."""
    on_progressed = Worker.on_progressed
    delivery = msg.AttemptProgress(None, "sends", "sending_results")

    def too_early(worker: Worker, event: ev.Progressed, now: float) -> None:
        on_progressed(worker, replace(event, started=[replace(it, progress=delivery) for it in event.started]), now)

    patch.set(Worker, "on_progressed", too_early)


@mutant
def has_no_bound_on_deliveries(patch: Patch) -> None:
    """Tasks start however many results wait on their worker."""
    patch.set(KnownWorker, "is_at_delivery_bound", lambda *_: False)
    patch.set(Worker, "_give_back_beyond_bound", lambda *_: None)


@mutant
def keeps_the_slot_of_a_delivery(patch: Patch) -> None:
    """The leader counts a slot as taken until the files are stored."""
    patch.set(KnownWorker, "begin_delivery", lambda *_: None)


# -- Two live attempts -------------------------------------------------------------------------------------------------


@mutant
def keeps_the_current_attempt(patch: Patch) -> None:
    """An orphan never replaces the open attempt, however much work it has."""
    patch.set(Adoption, "_work_s", lambda *_: 0.0)


@mutant
def counts_a_suspend_as_work(patch: Patch) -> None:
    """Running time includes the time that the machine was suspended."""
    patch.set(Node, "awake", lambda node, now: now)


@mutant
def ignores_the_work_in_a_snapshot(patch: Patch) -> None:
    """An attempt that has resumed from a snapshot is credited only with its own running time."""
    patch.set(lifecycle_module, "snapshot_work_s", lambda *_: 0.0)


@mutant
def counts_the_duplicate_against_the_limit(patch: Patch) -> None:
    """An orphan is stopped because its own duplicate fills its limit."""
    refusal = Adoption._refusal

    def strict(adoption: Adoption, task: Task, orphan: Attempt, now: float) -> str:
        scheduling_class = adoption._lifecycle.queue.class_of(task.spec)
        is_full = adoption._registry.policy.has_lost_its_place(scheduling_class, orphan.dispatched_utc)
        return "its limit is full" if is_full else refusal(adoption, task, orphan, now)

    patch.set(Adoption, "_refusal", strict)


@mutant
def discards_the_snapshot_of_an_ended_attempt(patch: Patch) -> None:
    """An orphan is adopted although an attempt that has ended has left a snapshot with more work."""
    patch.set(adoption_module, "snapshot_work_s", lambda *_: 0.0)


@mutant
def stops_the_loser_before_the_commit(patch: Patch) -> None:
    """The attempt that loses is stopped before the adoption is durable."""
    send = Outbox.send

    def hasty(outbox: Outbox, node_id: int, message: msg.Message) -> None:
        if type(message) is msg.Cancel and message.is_given_up:
            outbox.at_once(fx.Send(node_id, message))
        else:
            send(outbox, node_id, message)

    patch.set(Outbox, "send", hasty)


@mutant
def ignores_generations_in_a_join(patch: Patch) -> None:
    """The join orders attempts by their numbers, so the loser outranks the survivor again."""
    patch.set(join_module, "_precedence", join_module._token)


@mutant
def fails_a_command_behind_a_partition(patch: Patch) -> None:
    """An isolated scheduler fails a task whose command still runs on the other side."""
    patch.set(TaskLifecycle, "_fail_or_defer", TaskLifecycle._fail)


@mutant
def fails_as_soon_as_the_scheduler_returns(patch: Patch) -> None:
    """A deferred task fails before the workers of the other side have had time to reconnect."""
    patch.set(StandbyTracker, "last_synced_at", float("-inf"))


@mutant
def reruns_a_deferred_task_after_a_join(patch: Patch) -> None:
    """The join requeues a deferred task, which must get no further attempt."""
    unfinished_state = join_module._unfinished_state

    def requeued(*arguments: Any) -> TaskState:
        state = unfinished_state(*arguments)
        return TaskState.QUEUED if state is TaskState.DEFERRED else state

    patch.set(join_module, "_unfinished_state", requeued)
    patch.set(Record, "is_last_run_lost", False)
