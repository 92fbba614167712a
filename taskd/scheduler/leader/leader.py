"""The leader, which accepts submissions, dispatches attempts and records their results for one term.

lifecycle.py manages task states, placement.py chooses workers, and election.py elects the leader. This module connects
them to worker messages. Placement runs once per event loop iteration, in `end_tick`.

A worker's *foreign* attempts were assigned by another leader whose rows have not been merged yet.
"""

from collections import defaultdict
from collections.abc import Callable, Container, Iterable
from functools import partial
from typing import Any

from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.deadlines import Deadlines, earliest
from taskd.core.effects import AnnounceNode, Log, Reply
from taskd.core.tasks.arrays import is_array
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.size_limits import check_spec_size, sanitize_attempt_ended
from taskd.core.tasks.spec import CANCELLING, RUNNING, Outcome, TaskState
from taskd.core.tasks.task import Task
from taskd.errors import Conflict, DiskFull, InvalidRequest, NoLeader, NotFound, TooLarge
from taskd.protocol import messages as msg
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.leader.admission import Admission
from taskd.scheduler.leader.adoption import Adoption
from taskd.scheduler.leader.arrays import Arrays
from taskd.scheduler.leader.at_most_once import AtMostOnceGuard
from taskd.scheduler.leader.call_history import CallHistory
from taskd.scheduler.leader.deferred_failures import DeferredFailures
from taskd.scheduler.leader.dependencies import Dependencies
from taskd.scheduler.leader.dispatch import Dispatch
from taskd.scheduler.leader.failing_workers import FailingWorkers
from taskd.scheduler.leader.job_counter import with_job_number
from taskd.scheduler.leader.late_results import LateResults
from taskd.scheduler.leader.lifecycle import TaskLifecycle
from taskd.scheduler.leader.missing_inputs import classify_missing_inputs
from taskd.scheduler.leader.outages import OUTAGE_SPREAD_S, pop_outage_peers
from taskd.scheduler.leader.placement_rules import PlacementRules
from taskd.scheduler.leader.policy import SchedulingPolicy
from taskd.scheduler.leader.preemption import Preemption
from taskd.scheduler.leader.prefetch import RECALL_WAITED_S
from taskd.scheduler.leader.purge import Purger
from taskd.scheduler.leader.reconcile import Reconciler
from taskd.scheduler.leader.retention import Retention
from taskd.scheduler.leader.schedules import Schedules
from taskd.scheduler.leader.task_cache import TaskCache
from taskd.scheduler.leader.worker_expiry import PRUNE_S, WorkerExpiry
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry
from taskd.scheduler.replication.merger import Merger
from taskd.scheduler.replication.standby_tracker import StandbyTracker
from taskd.util.formats.limits import BUILT_IN_TYPES

AWAIT_WORKERS_S = 2.0  # how long a new leader waits for connected workers to report their running attempts
REVIEW_S = RECALL_WAITED_S  # so that a review sees each prefetched task before it is overdue
_SPAWN_FAILED = Outcome.SPAWN_FAILED  # cached because enum member lookup is slow


class Leader:
    """The state of one term as leader."""

    def __init__(self, context: LeaderContext) -> None:
        self.context = context
        self.term = context.term
        self.outbox = context.outbox
        self.is_stopping = False
        self.policy = SchedulingPolicy()
        self.policy.configure(context.settings)
        self.registry = WorkerRegistry(self.policy, trusts_workers=context.settings.trust_workers_about_users)
        for row in context.scheduler.nodes.workers():
            self.registry.load_row(row)
        self.task_cache = TaskCache(context)
        self.lifecycle = TaskLifecycle(context, self.task_cache)
        self.rules = PlacementRules(self.task_cache, self.registry)
        self.call_history = CallHistory()
        self.is_dispatching = False  # whether dispatch was allowed in the last iteration
        self.admission = Admission(context, self.task_cache.counts)
        self._node = context.scheduler.node
        self._connected = context.scheduler.connected
        self._nodes = context.scheduler.nodes
        # Replication.
        self.worker_expiry = WorkerExpiry(context, self.registry)
        self._adoption = Adoption(context, self.lifecycle, self.registry)
        self._reconciler = Reconciler(context, self.lifecycle, self.registry, self._adoption)
        self.merger = Merger(context, self.worker_expiry.on_row_merged, self._reconciler)
        self.standbys = StandbyTracker(context, self.merger, self._on_merged)
        # Result processing.
        self._retention = Retention(context)
        self.failing_workers = FailingWorkers(self.rules.breakers, self.registry)
        self.arrays = Arrays(context, self.lifecycle, self.failing_workers, self._array_task_capacity, self._cancel)
        # Attempts to acknowledge at the end of this iteration, by worker.
        self._to_acknowledge: defaultdict[int, list[msg.AttemptKey]] = defaultdict(list)
        self._late_results = LateResults(
            context,
            self.lifecycle,
            self.registry,
            self.standbys,
            self._retention,
            self.ensure_loaded,
            acknowledged=self._to_acknowledge,
            on_finished=self.on_finished,
        )
        self._at_most_once = AtMostOnceGuard(context, self.task_cache.queue, self.standbys)
        # Scheduling.
        self.dependencies = Dependencies(context, self.lifecycle, self.standbys, self.ensure_loaded)
        self._dispatch = Dispatch(context, self.lifecycle, self.registry, self.rules)
        self.preemption = Preemption(context, self.task_cache.queue, self.registry, self.rules)
        self._awaited_workers: dict[int, None] = {}  # placement is paused until these workers report
        self._registering: dict[int, msg.Register] = {}  # registrations waiting for a disk read, by worker
        self.deferred_failures = DeferredFailures(
            context, self.lifecycle, self.registry, self.standbys, self._registering
        )
        self.schedules = Schedules(context)
        self._metadata_version = -1  # metadata version of the queue settings in effect
        self._purger = Purger(
            self.context, self._retention, self._is_in_use, lambda: self.merger.is_busy, self.standbys.has_all_commits
        )
        self._retried_ids_by_call: dict[int, set[bytes]] = {}  # tasks whose rows are being read for a retry
        # When each disconnected worker's active attempts are declared lost.
        self._grace_deadlines: Deadlines[int] = Deadlines()
        # The extended deadline for long-running attempts.
        self._long_task_deadlines: Deadlines[int] = Deadlines()
        self._timers: Deadlines[str] = Deadlines()
        self._calls_awaiting_read: dict[int, None] = {}  # client calls waiting for a disk read

    @property
    def is_awaiting_workers(self) -> bool:
        """Whether placement is paused until a worker registers, which happens briefly at the start of a term."""
        return bool(self._awaited_workers)

    def ensure_loaded(
        self, ids: list[bytes], then: Callable[[dict[bytes, msg.TaskRow], float], None], now: float
    ) -> None:
        """Load the unfinished tasks among `ids` into memory, then call `then`.

        The callback receives all rows that were read, including those of finished tasks.
        """

        def on_read(rows: dict[bytes, msg.TaskRow], now: float) -> None:
            for row in rows.values():
                self.task_cache.load_back(row)
            self.arrays.materialize_missing((task_id for task_id in ids if task_id not in rows), now)
            then(rows, now)

        self.context.read_rows(ids, on_read, now, exclude=self.lifecycle.tasks)

    # -- Start and end of a term ---------------------------------------------------------------------------------------

    def load(self, backlog: Backlog, now: float) -> None:
        """Load the unfinished tasks. Active attempts wait for their workers to reconnect."""
        for task in self.lifecycle.load(backlog, self.context.utc(now)):
            worker = self.registry.get_or_add(task.record.attempts[-1].worker)
            worker.assign(task)
        for dependent in backlog.dependents:
            self.dependencies.register(dependent.id, dependent.state, dependent.after)

    def start(self, others: list[msg.NodeInfo], now: float, *, is_behind: bool) -> None:
        """Start leading, once the backlog is loaded.

        `others` are the connected schedulers. `is_behind` means that we may be missing the previous leader's last
        commits, so tasks that must not run twice wait (at_most_once.py).
        """
        self._record_scheduler_sync(now)
        self.worker_expiry.drop_former_workers([self.context.scheduler.node, *others])
        for node in others:
            if not self._nodes.is_scheduler(node.node_id):
                self._nodes.write_scheduler(node, self.context.utc(now))
        if others:
            self.standbys.expect_standbys([node.node_id for node in others], now)
        elif self.standbys.unsynced_schedulers(now):
            self.standbys.expect_no_standbys(now)
        self._at_most_once.start(now + self.context.settings.restart_grace_s, is_behind=is_behind)
        for worker in self.registry:
            worker.lost_at = now
            if worker.assigned:
                self._start_grace_period(worker, self.context.settings.restart_grace_s, now)
        for node_id, node in self._connected.items():
            if "worker" in node.roles:
                self._pause_placement_for(node_id, now)
        self._retention.start(now)
        self.call_history.started_at = now
        self._timers.set("purge", now + self.context.settings.purge_wait_s)
        self._timers.set("review", now + REVIEW_S)
        self._timers.set("tidy", now + PRUNE_S)

    def close(self) -> None:
        """Step down in favor of another leader. Reads still in flight are ignored."""
        self.context.is_over = True
        self.standbys.reply_to_waiting_calls(is_closing=True)
        for call in self._calls_awaiting_read:
            self.outbox.emit_now(Reply(call, NoLeader()))

    def _pause_placement_for(self, node_id: int, now: float) -> None:
        """Pause placement until this worker has reported its attempts and their results."""
        if not self._awaited_workers:
            self._timers.set("await", now + AWAIT_WORKERS_S)
        self._awaited_workers[node_id] = None

    def _resume_placement_for(self, node_id: int) -> None:
        self._awaited_workers.pop(node_id, None)

    # -- Peers ---------------------------------------------------------------------------------------------------------

    def on_peer_down(self, event: ev.PeerDown, now: float) -> None:
        """Handle a peer disconnect.

        A worker's tasks may still be running, so it gets a grace period unless it shut down cleanly.
        """
        self._resume_placement_for(event.node_id)
        self._registering.pop(event.node_id, None)
        worker = self.registry.get(event.node_id)
        if worker is None or not worker.is_connected:
            return
        worker.on_disconnected(self.context.utc(now), has_stopped=event.is_orderly)
        worker.lost_at = now
        self.worker_expiry.persist(worker, now)
        kind = "node.stopped" if event.is_orderly else "node.lost"
        self.outbox.after_durable(AnnounceNode(kind, worker.node_id, event.reason))
        if event.is_orderly:
            self._log("info", "worker left", worker=worker.name, reason=event.reason)
            self._declare_lost(worker, worker.assigned.values(), "its worker stopped", "worker_stopped", now)
        else:
            self._log("warning", "worker lost", worker=worker.name, reason=event.reason, open=len(worker.assigned))
            self._start_grace_period(worker, self.context.settings.worker_grace_s, now)

    def _start_grace_period(self, worker: KnownWorker, grace_s: float, now: float) -> None:
        """Schedule a disconnected worker's attempts to be declared lost after `grace_s` (later if long-running)."""
        for task in worker.assigned.values():
            task.unreachable_since_utc = task.unreachable_since_utc or self.context.utc(now)
        self._grace_deadlines.set(worker.node_id, now + grace_s)
        if self._long_task_deadlines.get(worker.node_id) is None:
            self._long_task_deadlines.set(worker.node_id, now + max(grace_s, self.context.settings.long_task_grace_s))

    def _has_extended_grace(self, task: Task, now: float) -> bool:
        """Whether this task gets the longer grace period while its worker is disconnected.

        Restarting a long-running task would waste its work, and a cancelled task gets no new attempt that could return
        its files.
        """
        started_utc = task.record.attempts[-1].started_utc
        if task.state is CANCELLING:
            return bool(started_utc and task.spec.files is not None and task.spec.files.fetch)
        return task.state is RUNNING and self.context.utc(now) - started_utc > self.context.settings.long_task_grace_s

    def _declare_lost(self, worker: KnownWorker, tasks: Iterable[Task], reason: str, cause: str, now: float) -> None:
        """Mark the worker's attempts of `tasks` as lost. `reason` is shown to users; `cause` is a metrics label."""
        for task in list(tasks):
            worker.release(task)
            self.lifecycle.lose_attempt(task, reason, cause, self.context.utc(now))

    # -- Worker messages -----------------------------------------------------------------------------------------------

    def on_register(self, sender: int, message: msg.Register, now: float) -> None:
        """Register a worker after loading the tasks of the commands it is still running.

        If those commands were declared lost, their tasks may exist only on disk. They must be loaded first, because the
        worker reports starts, snapshots and results as soon as it is registered.
        """
        received_at = self.context.scheduler.awake(now)
        if self._connected_worker(sender) is not None:
            self._register(sender, message, received_at, now)  # The worker never disconnected.
            return

        def on_loaded(rows: dict[bytes, msg.TaskRow], now: float) -> None:
            latest = self._registering.get(sender)  # The worker may have left or reconnected during the read.
            if latest is not None and latest.adoptable == message.adoptable:
                self._register(sender, self._registering.pop(sender), received_at, now)

        self._registering[sender] = message
        self.ensure_loaded([command.key.task_id for command in message.adoptable], on_loaded, now)
        if sender in self._registering:
            self._pause_placement_for(sender, now)

    def _register(self, sender: int, message: msg.Register, received_at: float, now: float) -> None:
        """Accept a worker's registration and reconcile the attempts it reports with the leader's records.

        Attempts that the worker no longer has are declared lost; unwanted ones are cancelled.
        """
        term = self.term
        node = self._connected.get(sender)
        if node is None:
            return  # The worker disconnected while this message was queued.
        self._resume_placement_for(sender)
        worker = self.registry.get_or_add(sender)
        worker.on_registered(node, message.offer, self.context.utc(now))
        worker.set_commands(message.adoptable, received_at)
        worker.pending_results = set(message.unacknowledged)
        worker.set_held_devices(message.devices)
        self._grace_deadlines.clear(sender)
        self._long_task_deadlines.clear(sender)
        self.worker_expiry.persist(worker, now)
        self.outbox.send(sender, msg.Registered(term))
        if message.unacknowledged:
            # The results will follow immediately. Do not redispatch their tasks until they arrive.
            self._pause_placement_for(sender, now)
        for other in pop_outage_peers(worker, self.registry):
            self._awaited_workers[other.node_id] = None
            self._timers.set("await", now + OUTAGE_SPREAD_S)
        held = set(message.held)
        reported = {*held, *message.unacknowledged}
        self.rules.breakers.on_resumed(worker)
        lost = [task for task in worker.assigned.values() if task.key not in reported]
        self._declare_lost(worker, lost, "its worker no longer has it", "worker_restarted", now)
        self._reconciler.reconcile_attempts(worker, (*message.held, *message.unacknowledged), now)
        for task in worker.assigned.values():
            if task.key in held:
                task.unreachable_since_utc = 0.0
            # `run_number` and `is_recalled` refer to the worker's previous connection.
            task.run_number = 0
            task.is_recalled = False
        self.preemption.on_registered(worker)
        self._at_most_once.on_attempts_reported(
            (*reported, message.newest) if message.newest is not None else reported, now
        )
        foreign_task_ids = [key.task_id for key in worker.foreign_attempts]
        if foreign_task_ids:
            self._pause_placement_for(sender, now)
            self.ensure_loaded(foreign_task_ids, partial(self._reconcile_again, worker), now)
        if worker.drain_reason is not None:
            self._dispatch.recall(worker, worker.unstarted_tasks)
        self._log("info", "worker registered", worker=worker.name, node=sender, slots=message.offer.slots)
        self.outbox.after_durable(AnnounceNode("node.up", sender, worker.name))

    def _reconcile_again(self, worker: KnownWorker, rows: dict[bytes, msg.TaskRow], now: float) -> None:
        """Reconcile the attempts that another leader assigned to this worker, now that their tasks are in memory."""
        if worker.is_connected:
            self._resume_placement_for(worker.node_id)
            self._reconciler.reconcile_attempts(worker, tuple(worker.foreign_attempts), now)

    def on_offering(self, sender: int, message: msg.Offering, now: float) -> None:
        """Apply a worker's new offer, or update its pending registration if it is not registered yet."""
        worker = self._connected_worker(sender)
        if worker is not None:
            earlier_services = worker.working_services
            worker.set_offer(message.offer)
            if worker.working_services - earlier_services:
                self.rules.breakers.on_resumed(worker)  # A deployment may have fixed it.
        elif sender in self._registering:
            self._registering[sender] = replace(self._registering[sender], offer=message.offer)

    def on_devices_held(self, sender: int, message: msg.DevicesHeld, now: float) -> None:
        worker = self._connected_worker(sender)
        if worker is not None:
            worker.set_held_devices(message.attempts)

    def on_usage(self, sender: int, message: msg.Usage, now: float) -> None:
        worker = self._connected_worker(sender)
        if worker is not None:
            worker.usage = message

    def on_inventory(self, sender: int, message: msg.Inventory, now: float) -> None:
        """Handle a worker's full list of attempts. Any attempt that it received but does not list is declared lost."""
        worker = self._connected_worker(sender)
        if worker is None:
            return
        reported = set(message.keys)
        worker.commands = {key: started_at for key, started_at in worker.commands.items() if key in reported}
        worker.pending_results &= reported
        sent = [task for task in worker.assigned.values() if task.run_number <= message.runs_seen]
        lost = [task for task in sent if task.key not in reported]
        self._declare_lost(worker, lost, "its worker no longer has it", "worker_forgot", now)

    def on_started(self, sender: int, message: msg.Started, now: float) -> None:
        """Record the starts, progress and memory use that a worker reports.

        An attempt frees its slot once it is only uploading results. A new start may trigger an input download for a
        later task.
        """
        now_utc = self.context.utc(now)
        reporter = self._connected_worker(sender)
        for started in message.attempts:
            task = self.lifecycle.task_for_active_attempt(started.key)
            is_new = task is not None and task.state is TaskState.ASSIGNED and started.started_utc > 0
            is_new_command = is_new and task is not None and task.spec.type == "command"
            if reporter is not None and (is_new_command or started.key in reporter.commands):
                reporter.on_command_progressed(started, self.context.scheduler.awake(now))
            self.lifecycle.on_started(started, now_utc)
            if task is None:
                continue
            worker = self.registry.get_or_add(task.record.attempts[-1].worker)
            if started.memory_bytes:
                self.rules.memory.on_measured(task, started.memory_bytes)
            if started.progress is not None and started.progress.is_delivery:
                worker.start_delivery(task)
            elif is_new and (archives := self.rules.downloads.choose(task, worker)):
                self.outbox.send(worker.node_id, msg.DownloadAhead(self.term, archives))

    def on_finished(self, sender: int, message: msg.Finished, now: float) -> None:
        """Record the results of a worker's finished attempts, and free their capacity.

        Results are acknowledged once the changes are durable, unless they depend on rows that have not been merged yet.
        """
        worker = self._connected_worker(sender)
        if worker is None:
            return  # The worker will register again and resend the results.
        self._resume_placement_for(sender)
        now_utc = self.context.utc(now)
        worker.reported_utc = now_utc
        acknowledged = self._to_acknowledge[sender]
        late: list[msg.AttemptEnded] = []
        calls: list[tuple[Task, msg.AttemptEnded]] = []
        for result in map(sanitize_attempt_ended, message.attempts):
            if worker.commands or worker.pending_results:
                worker.commands.pop(result.key, None)
                worker.pending_results.discard(result.key)
            task = self.lifecycle.task_for_active_attempt(result.key)
            if task is None:
                late.append(result)
                continue
            # This is normally the sender, unless the worker reconnected under a different node ID.
            self.registry.get_or_add(task.record.attempts[-1].worker).release(task)
            classified = (
                self.rules.memory.on_ended(task, worker, result, now_utc) if task.spec.type == "command" else result
            )
            if classified.outcome == _SPAWN_FAILED:
                classified = classify_missing_inputs(task, classified, self.context, self.standbys, now)
            classified = self.rules.rejections.on_ended(task, classified, now, now_utc)
            self.lifecycle.on_ended(task, classified, now_utc)
            self.rules.on_ended(task, now)
            if task.spec.type not in BUILT_IN_TYPES:
                calls.append((task, classified))
            if task.spec.resources or worker.takes_slot(task.spec.type):
                worker.freed_utc = now_utc
            if result.started_utc:
                worker.advanced_utc = now_utc
                worker.last_end_utc = max(worker.last_end_utc, result.ended_utc)
            acknowledged.append(result.key)
        self.call_history.record(worker, calls, now)
        if late:
            self._late_results.process(sender, late, now)

    def _connected_worker(self, node_id: int) -> KnownWorker | None:
        worker = self.registry.get(node_id)
        return worker if worker is not None and worker.is_connected else None

    # -- Clients -------------------------------------------------------------------------------------------------------

    def on_submitted(self, event: ev.Submitted, now: float) -> None:
        """Accept or reject a submission atomically."""
        if event.run is not None and not self.schedules.should_start(event.run):
            self.outbox.after_durable(Reply(event.call, Conflict("the schedule has changed")))
            return
        try:
            for new in event.tasks:
                check_spec_size(new.spec, new.spec_bytes)
                if self.policy.user_max:
                    self.policy.check_user_max(new.spec)
        except (TooLarge, InvalidRequest) as error:
            self.outbox.after_durable(Reply(event.call, error))
            return
        rejection = self.admission.admit(event, now)
        if rejection is not None:
            self.outbox.after_durable(Reply(event.call, rejection))
            return
        retried = [new.spec.retry_of for new in event.tasks if new.spec.retry_of]
        if retried:  # Read the original tasks first, so that they are linked to their retries in the same commit.
            self._calls_awaiting_read[event.call] = None
            self._retried_ids_by_call[event.call] = set(retried)
            self.admission.reserve(event)
            ids = [*retried, *(new.id for new in event.tasks)]
            self.context.read_rows(ids, partial(self._accept_retries, event), now, exclude=self.lifecycle.tasks)
        else:
            self._accept(event, now)

    def limits_in_use(self) -> set[str]:
        waiting = {
            name for scheduling_class in self.lifecycle.queue.waiting_counts() for name, _ in scheduling_class.limits
        }
        return waiting | {name for kind, name in self.policy.in_use if kind == "limit"}

    def _accept_retries(self, event: ev.Submitted, rows: dict[bytes, msg.TaskRow], now: float) -> None:
        """Accept a submission of manual retries and link each original task (in `rows` or in memory) to its retry.

        The submission is rejected if it retries an array that already has a different retry.
        """
        del self._calls_awaiting_read[event.call]
        del self._retried_ids_by_call[event.call]
        self.admission.release(event)
        for new in event.tasks:
            original = self.lifecycle.tasks.get(new.spec.retry_of) or rows.get(new.spec.retry_of)
            is_known = new.id in rows or new.id in self.lifecycle.tasks
            has_other_retry = original is not None and original.retried_as not in (b"", new.id)
            if is_array(new.id) and not is_known and has_other_retry:
                self.outbox.after_durable(Reply(event.call, Conflict("this sweep was just retried by another request")))
                return
        self._accept(event, now, rows)
        self._link_originals(event, rows, now)

    def _link_originals(self, event: ev.Submitted, rows: dict[bytes, msg.TaskRow], now: float) -> None:
        """Record the ID of each submitted retry in its original task, which is in memory or in `rows`."""
        for new in event.tasks:
            task = self.lifecycle.tasks.get(new.spec.retry_of)
            row = rows.get(new.spec.retry_of)
            # An old array may belong to a recent sweep. Writing it is safe because the purger rereads the row.
            if row is not None and (is_array(row.id) or not self._retention.may_be_purged(row)):
                task = Task.from_row(row)
            if task is not None:
                self.lifecycle.link_retry(task, new.id)
                if is_array(task.id):
                    self.dependencies.on_retried(task.id, now)

    def _accept(self, event: ev.Submitted, now: float, rows: Container[bytes] = ()) -> None:
        """Add a submission's tasks and, once they are durable, reply with the IDs of those that were duplicates.

        `rows` holds IDs that were found on disk. They are skipped: an identical request submitted them earlier, and
        they have since finished.
        """
        now_utc = self.context.utc(now)
        tasks = [with_job_number(new, self.context.scheduler, now_utc) for new in event.tasks]
        duplicate_ids = []
        for new in tasks:
            is_accepted = new.id not in rows and self.lifecycle.accept(new, now_utc)
            if not is_accepted:
                duplicate_ids.append(new.id)
        if event.run is not None:
            self.schedules.on_started(event.run, now)
        self.outbox.after_durable(Reply(event.call, duplicate_ids, promises_durability=True))

    def on_cancel_requested(self, event: ev.CancelRequested, now: float) -> None:
        """Cancel tasks for a client, and reply with the IDs of those that were unfinished.

        A second cancel of the same tasks forces the stop: workers cut short a long grace period or a result upload.
        """
        self._calls_awaiting_read[event.call] = None

        def on_cancelled(cancelled_ids: list[bytes], now: float) -> None:
            del self._calls_awaiting_read[event.call]
            self.outbox.after_durable(Reply(event.call, cancelled_ids))

        tasks = [task for task in map(self.lifecycle.tasks.get, event.ids) if task is not None]
        # A request that includes new tasks (e.g. a sweep after a retry) does not count as a second cancel.
        if event.is_by_id and all(map(self.was_cancelled_by_user, tasks)):
            self._repeat_cancels(tasks, now)
        for task in tasks:
            task.is_cancelled_by_user = True
        self._cancel(event.ids, event.user, on_cancelled, now)

    def was_cancelled_by_user(self, task: Task) -> bool:
        """Whether a client asked this leader to cancel the task or its array."""
        array = self.lifecycle.tasks.get(task.spec.array_task.array) if task.spec.array_task is not None else None
        return task.is_cancelled_by_user or (array is not None and array.is_cancelled_by_user)

    def _repeat_cancels(self, cancelled: list[Task], now: float) -> None:
        """Escalate to a forced stop for tasks that a user cancelled a second time. Arrays expand to their tasks.

        Connected workers are told to cut the graceful stop short. If a disconnected worker is in its extended grace
        period, its cancelled attempts are declared lost immediately.
        """
        by_worker: dict[int, dict[msg.AttemptKey, Task]] = {}
        for task in cancelled:
            targets = [task]
            if task.spec.array is not None:
                targets = [array_task for worker in self.registry for array_task in worker.tasks_in_array(task.id)]
            for target in targets:
                # The first cancel may still await a read.
                if target.key is not None and target.record.cancel_requested:
                    by_worker.setdefault(target.record.attempts[-1].worker, {})[target.key] = target
        for node_id, tasks in by_worker.items():
            if self._connected_worker(node_id) is not None:
                self.outbox.send(node_id, msg.Cancel(self.term, tuple(tasks), is_repeated=True))
            elif self._long_task_deadlines.get(node_id) is not None and self._grace_deadlines.get(node_id) is None:
                # The normal grace period has expired, and only the extended one for long tasks is still running.
                self._declare_lost(
                    self.registry.get_or_add(node_id), tasks.values(), "its worker is gone", "worker_lost", now
                )

    def _cancel(self, ids: list[bytes], user: str, then: Callable[[list[bytes], float], None], now: float) -> None:
        """Cancel the unfinished tasks among `ids` on behalf of `user`, then call `then` with their IDs."""
        self.ensure_loaded(ids, lambda rows, now: then(self._cancel_loaded(ids, user, now), now), now)

    def _cancel_loaded(self, ids: list[bytes], user: str, now: float) -> list[bytes]:
        """Cancel the unfinished tasks among `ids` on behalf of `user`, notify their workers, and return their IDs.

        The caller must have loaded them into memory. Any other ID is skipped.
        """
        cancelled_ids: list[bytes] = []
        by_worker: dict[int, list[msg.AttemptKey]] = {}
        for task_id in ids:
            task = self.lifecycle.tasks.get(task_id)
            if task is None:
                continue
            cancelled_ids.append(task_id)
            is_new = not task.record.cancel_requested
            self.lifecycle.cancel(task, self.context.utc(now), user)
            if is_new and task.key is not None:
                by_worker.setdefault(task.record.attempts[-1].worker, []).append(task.key)
        for node_id, keys in by_worker.items():
            if self._connected_worker(node_id) is not None:
                self.outbox.send(node_id, msg.Cancel(self.term, tuple(keys)))
            elif self._long_task_deadlines.get(node_id) is not None and self._grace_deadlines.get(node_id) is None:
                # The worker is in its extended grace period. Recheck whether its tasks still qualify for it.
                self._grace_deadlines.set(node_id, now)
        return cancelled_ids

    def on_requeue_requested(self, event: ev.RequeueRequested, now: float) -> None:
        self._forward_to_workers(event.call, [msg.Preempt(self.term, key) for key in event.keys])

    def on_signal_requested(self, event: ev.SignalRequested, now: float) -> None:
        self._forward_to_workers(
            event.call, [msg.Signal(self.term, key, event.number, event.target) for key in event.keys]
        )

    def on_enter_requested(self, event: ev.EnterRequested, now: float) -> None:
        """Make a worker connect a client's stream to a running attempt, as for `taskd exec`."""
        self._forward_to_workers(event.call, [msg.Enter(self.term, event.key, event.stream)])

    def _forward_to_workers(self, call: int, messages: Iterable[msg.Preempt | msg.Signal | msg.Enter]) -> None:
        """Send each message to the worker of its attempt, and reply to `call` with the IDs of the tasks reached.

        A message is dropped if its attempt is no longer active or the worker is disconnected.
        """
        reached = []
        for message in messages:
            task = self.lifecycle.task_for_active_attempt(message.key)
            worker = self._connected_worker(task.record.attempts[-1].worker) if task is not None else None
            if worker is not None:
                self.outbox.send(worker.node_id, message)
                reached.append(message.key.task_id)
        self.outbox.after_durable(Reply(call, reached))

    def on_drain_requested(self, event: ev.DrainRequested, now: float) -> None:
        """Drain a worker and recall its unstarted tasks, or resume the worker if `event.reason` is None."""
        worker = self.registry.get(event.node_id)
        if worker is None:
            self.outbox.after_durable(Reply(event.call, NotFound(f"no worker has node ID {event.node_id}")))
            return
        worker.drain(event.reason)
        self.worker_expiry.persist(worker, now)
        if event.reason is None:
            self.rules.breakers.on_resumed(worker)
        else:
            self._dispatch.recall(worker, worker.unstarted_tasks)
        self.outbox.after_durable(Reply(event.call, None))
        kind = "node.resumed" if event.reason is None else "node.drained"
        self.outbox.after_durable(AnnounceNode(kind, worker.node_id, event.reason or ""))

    def on_forget_requested(self, event: ev.ForgetRequested, now: float) -> None:
        """Handle `taskd node forget`: remove a disconnected node from the cluster, and declare its attempts lost."""
        worker = self.registry.get(event.node_id)
        if worker is not None and event.node_id not in self._connected:
            self._declare_lost(worker, worker.assigned.values(), "its worker was forgotten", "worker_lost", now)
        self.worker_expiry.on_forget_requested(event, now)

    def on_metadata_change_requested(self, event: ev.MetadataChangeRequested, now: float) -> None:
        """Store a change to a queue's settings or to a schedule."""
        metadata = self.context.scheduler.metadata
        now_utc = self.context.utc(now)
        try:
            metadata.change(
                event.kind, event.owner, event.name, event.value, now_utc, may_use_reserve=event.may_use_reserve
            )
        except DiskFull as error:
            self.outbox.after_durable(Reply(event.call, error))
        else:
            self.outbox.after_durable(Reply(event.call, None, promises_durability=True))

    def _apply_queue_settings(self, now: float) -> None:
        """Apply queue settings changed by a client or a merge.

        Prefetched tasks in paused or limited queues are recalled.
        """
        metadata = self.context.scheduler.metadata
        if self._metadata_version == metadata.version:
            return
        self._metadata_version = metadata.version
        previous_queues = self.policy.queues
        self.policy.load(metadata.rows_of_kind("queue"), now)
        if self.policy.queues == previous_queues:
            return
        self.lifecycle.queue.unpark(list(self.lifecycle.queue.parked))
        self.lifecycle.queue.mark_all_fresh()
        paused = {name for name, queue in self.policy.queues.items() if queue.can_block_tasks}
        if not paused:
            return
        for worker in self.registry:
            self._dispatch.recall(worker, [task for task in worker.unstarted_tasks if task.spec.queue in paused])

    def on_settings_changed(self) -> None:
        """Apply the new settings, and let placement reconsider all waiting tasks."""
        self.policy.configure(self.context.settings)
        self.lifecycle.queue.unpark(list(self.lifecycle.queue.parked))
        self.lifecycle.queue.mark_all_fresh()

    # -- Merging with other leaders ------------------------------------------------------------------------------------

    def _array_task_capacity(self, owner: str) -> int | None:
        """Return how many array tasks may be materialized for `owner` now.

        Returns None (unknown) during a merge, which may add array tasks.
        """
        if self.merger.is_busy:
            return None
        if self.is_stopping or self.outbox.is_disk_low:
            return 0
        return self.admission.array_task_capacity(owner)

    def _on_merged(self, now: float) -> None:
        """After merging another scheduler's rows, reconcile the attempts that it dispatched while it was leader."""
        self._record_scheduler_sync(now)  # The other scheduler may have removed some schedulers.
        for worker in self.registry:
            self._reconciler.reconcile_attempts(worker, tuple(worker.foreign_attempts), now)
            if worker.assigned and not worker.is_connected and self._grace_deadlines.get(worker.node_id) is None:
                self._start_grace_period(worker, self.context.settings.restart_grace_s, now)

    def _record_scheduler_sync(self, now: float) -> None:
        """Record that this scheduler and its standbys are in sync, and which commits they have."""
        self._nodes.write_scheduler(self._node, self.context.utc(now), self.outbox.version_vector.commit_ids())
        self.standbys.persist_in_sync(now)

    # -- Placement -----------------------------------------------------------------------------------------------------

    def end_tick(self, now: float) -> None:
        """Finish an event loop iteration: acknowledge results, run due timers and dispatch tasks."""
        for node_id, keys in self._to_acknowledge.items():
            if keys:
                self.outbox.send(node_id, msg.Acknowledged(self.term, tuple(keys)))
        self._to_acknowledge.clear()
        if self._adoption.postponed:
            self._adoption.decide_postponed(now)
        if self.task_cache.newly_deferred:
            self.deferred_failures.review_new(now)
        # Timers run before placement, because a task that has just expired must not start.
        now_utc = self.context.utc(now)
        has_overdue_timers = self.lifecycle.tick(now_utc)
        if self.task_cache.array_counts.dirty:
            self.arrays.end_tick(now)
        if self.lifecycle.has_dependents or self.dependencies.has_pending_work:
            self.dependencies.end_tick(now)
        self._at_most_once.end_tick(now)
        self._apply_queue_settings(now)
        if self.policy.queues:
            self.lifecycle.queue.unpark([("rate", queue) for queue in self.policy.rates.unthrottle_due(now)])
        self.schedules.end_tick(now)
        # A reservation's holder may have been cancelled, or its worker lost.
        self.rules.reservations.release_outdated()
        queue = self.lifecycle.queue
        can_dispatch = not (self.is_stopping or self._awaited_workers or has_overdue_timers)
        self.is_dispatching = can_dispatch
        while True:
            if can_dispatch and (self.registry.with_new_capacity or queue.fresh):
                self._dispatch.run_placement(now_utc)
            self.task_cache.end_tick(now)
            # Repeat if placement moved spilled tasks to the head of a queue or released a reservation.
            if not (can_dispatch and (self.registry.with_new_capacity or queue.fresh)):
                break

    # -- Timers --------------------------------------------------------------------------------------------------------

    def next_deadline(self, now: float, utc_offset_s: float) -> float | None:
        """Return the monotonic time at which `tick` next needs to run."""
        timers_utc = earliest(self.task_cache.timers.next(), self.schedules.next_due_utc())
        return earliest(
            self._grace_deadlines.next(),
            self._long_task_deadlines.next(),
            self._timers.next(),
            self._at_most_once.next_deadline,
            self.policy.rates.next_deadline() if self.policy.queues else None,
            now if self.dependencies.has_pending_work else None,
            None if timers_utc is None else timers_utc - utc_offset_s,
        )

    def tick(self, now: float) -> None:
        """Run due periodic jobs, and handle expired grace periods of disconnected workers."""
        for timer in self._timers.pop_due(now):
            if timer == "await":
                self._awaited_workers.clear()
            elif timer == "review":
                self._timers.set("review", now + REVIEW_S)
                if self.is_dispatching:
                    self.preemption.tick(self.context.utc(now))
                self.deferred_failures.review_all(now)
                self.rules.tick(now, self.context.utc(now))
                self._recall_overdue(now)
            elif timer == "overdue":
                self._recall_overdue(now)
            elif timer == "tidy":
                self._timers.set("tidy", now + PRUNE_S)
                self._record_scheduler_sync(now)
                self.worker_expiry.prune(now)
            else:
                self._purge(now)
        for node_id in (*self._grace_deadlines.pop_due(now), *self._long_task_deadlines.pop_due(now)):
            self._on_grace_expired(node_id, now)

    def _on_grace_expired(self, node_id: int, now: float) -> None:
        """Declare a worker's attempts lost, because it did not reconnect within the grace period.

        Long-running tasks, which are costly to restart, and cancelled tasks with files to return are spared until an
        extended grace period expires too.
        """
        worker = self.registry.get(node_id)
        if worker is None:
            return  # The worker was removed.
        if node_id in self._registering:  # The worker has reconnected and is only waiting for a disk read.
            self._grace_deadlines.set(node_id, now + REVIEW_S)
            return
        spares_long_tasks = self._long_task_deadlines.get(node_id) is not None
        lost = list(worker.assigned.values())
        if spares_long_tasks:
            lost = [task for task in lost if not self._has_extended_grace(task, now)]
        if lost or not spares_long_tasks:
            self._log("warning", "worker declared lost", worker=worker.name, open=len(lost))
        worker.has_lost_commands |= any(task.state is RUNNING and task.spec.type == "command" for task in lost)
        self._declare_lost(worker, lost, "its worker is gone", "worker_lost", now)

    def _recall_overdue(self, now: float) -> None:
        """Recall tasks that have been queued on a worker for too long, and schedule the next check."""
        if (next_s := self._dispatch.recall_overdue(self.context.utc(now))) is not None:
            self._timers.set("overdue", now + next_s)

    def _purge(self, now: float) -> None:
        """Run one step of purging old finished tasks. If work remains, the next step runs in a second."""
        self._timers.set("purge", now + self.context.settings.purge_wait_s)
        self._retention.advance_leader_time(now)
        self._purger.step(lambda now: self._timers.set("purge", now + 1.0), now)

    def _is_in_use(self, task_id: bytes) -> bool:
        """Whether a task must not be purged now."""
        is_changing = task_id in self.lifecycle.tasks or task_id in self.outbox
        is_retried = any(task_id in ids for ids in self._retried_ids_by_call.values())
        return is_changing or is_retried or self.dependencies.is_needed(task_id)

    def grace_deadline_utc(self, task: Task) -> float | None:
        """Return when this task's active attempt will be declared lost. Its worker must be disconnected."""
        node_id = task.record.attempts[-1].worker
        due = self._grace_deadlines.get(node_id)
        if due is None or self._has_extended_grace(task, due):
            due = self._long_task_deadlines.get(node_id)
        return None if due is None else self.context.utc(due)

    def _log(self, level: str, event: str, **fields: object) -> None:
        self.outbox.after_durable(Log(level, event, fields))


ON_CLIENT: dict[type[ev.Event], Callable[[Leader, Any, float], None]] = {
    ev.Submitted: Leader.on_submitted,
    ev.CancelRequested: Leader.on_cancel_requested,
    ev.RequeueRequested: Leader.on_requeue_requested,
    ev.SignalRequested: Leader.on_signal_requested,
    ev.EnterRequested: Leader.on_enter_requested,
    ev.DrainRequested: Leader.on_drain_requested,
    ev.ForgetRequested: Leader.on_forget_requested,
    ev.MetadataChangeRequested: Leader.on_metadata_change_requested,
}
ON_WORKER: dict[type[msg.Message], Callable[[Leader, int, Any, float], None]] = {
    msg.Inventory: Leader.on_inventory,
    msg.Started: Leader.on_started,
    msg.Finished: Leader.on_finished,
    msg.Offering: Leader.on_offering,
    msg.DevicesHeld: Leader.on_devices_held,
    msg.Usage: Leader.on_usage,
}
