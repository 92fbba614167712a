"""The leader: takes submissions, hands attempts to workers, hears how they ended. Made by a claim, dropped at its end.

What becomes of a task is decided in lifecycle.py, which worker it gets in placement.py, who leads in election.py. This
file ties them to the messages of workers. Placement happens once a turn, in settle(), for all that the turn brought.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable
from functools import partial
from typing import Any

from taskd.core import events as ev
from taskd.core.context import LeaderContext
from taskd.core.deadlines import Deadlines, earliest
from taskd.core.effects import AnnounceNode, Log, ReadOld, Reply
from taskd.core.leader.admission import Admission
from taskd.core.leader.arrays import Arrays
from taskd.core.leader.at_most_once import AtMostOnceGuard
from taskd.core.leader.dependencies import Dependencies
from taskd.core.leader.dispatch import STUCK_EVERY_S, Dispatch
from taskd.core.leader.job_counter import with_job_number
from taskd.core.leader.late_results import LateResults
from taskd.core.leader.lifecycle import TaskLifecycle
from taskd.core.leader.placement_rules import PlacementRules
from taskd.core.leader.policy import SchedulingPolicy
from taskd.core.leader.reconcile import Reconciler
from taskd.core.leader.schedules import Schedules
from taskd.core.leader.task_cache import TaskCache
from taskd.core.leader.worker_expiry import PRUNE_S, WorkerExpiry
from taskd.core.leader.worker_registry import KnownWorker, WorkerRegistry
from taskd.core.replication.merger import Merger
from taskd.core.replication.standby_tracker import StandbyTracker
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.spec import RUNNING
from taskd.core.tasks.task import Task
from taskd.errors import Conflict, DiskFull, NoLeader, NotFound, Overloaded
from taskd.protocol import messages as msg

AWAIT_WORKERS_S = 2.0  # A new leader waits so long for connected workers to say what they run already.


class Leader:
    """Everything of one reign."""

    def __init__(self, context: LeaderContext) -> None:
        self.context = context
        self.term = context.term
        self.outbox = context.outbox
        self.is_stopping = False
        self.policy = SchedulingPolicy(is_fair=context.settings.fair_share)
        self.registry = WorkerRegistry(self.policy, trusts_workers=context.settings.trust_workers_about_users)
        for row in context.common.nodes.workers():
            self.registry.load_row(row)
        self.task_cache = TaskCache(context)
        self.lifecycle = TaskLifecycle(context, self.task_cache)
        self.rules = PlacementRules(self.task_cache, self.registry)
        self.is_handing_out = False  # in the last turn
        self.admission = Admission(context, self.task_cache.counts)
        self._node = context.common.node
        self._connected = context.common.connected
        self._nodes = context.common.nodes
        # What other schedulers know.
        self.worker_expiry = WorkerExpiry(context, self.registry)
        self._reconciler = Reconciler(context, self.lifecycle, self.registry)
        self.merger = Merger(context, self.worker_expiry.learn, self._reconciler)
        self.standbys = StandbyTracker(context, self.merger, self._merged)
        # What workers have run.
        self.arrays = Arrays(context, self.lifecycle, self.rules.exclusions, self._room_for_entries, self._cancel)
        self._acknowledged: defaultdict[int, list[msg.AttemptKey]] = defaultdict(list)  # in this turn, by worker
        self._late = LateResults(
            context, self.lifecycle, self.registry, self.standbys, self.have, self._acknowledged, self.on_finished
        )
        self._at_most_once = AtMostOnceGuard(context, self.task_cache.queue, self.standbys)
        # What they are to run.
        self.dependencies = Dependencies(context, self.lifecycle, self.standbys, self.have)
        self._dispatch = Dispatch(context, self.lifecycle, self.registry, self.rules)
        self._awaited: dict[int, None] = {}  # workers whose word placement waits for
        self.schedules = Schedules(context)
        self._metadata_version = -1  # of the settings of queues that we go by
        self._purged_up_to = b""  # the id where the next look for old tasks begins
        # Nodes that come and go.
        self._grace: Deadlines[int] = Deadlines()  # by worker: its open attempts are lost then,
        self._patience: Deadlines[int] = Deadlines()  # and those that have run for long
        self._timers: Deadlines[str] = Deadlines()
        self._looking: dict[int, None] = {}  # calls about tasks that are being read

    def have(self, ids: list[bytes], then: Callable[[dict[bytes, msg.TaskRow], float], None], now: float) -> None:
        """Have the unfinished ones of these tasks in memory, then go on. `then` gets all rows that were read for that:
        those of tasks that have ended, too."""

        def found(rows: dict[bytes, msg.TaskRow], now: float) -> None:
            for row in rows.values():
                self.task_cache.load_back(row)
            self.arrays.write_absent((task_id for task_id in ids if task_id not in rows), now)
            then(rows, now)

        self.context.read_rows(ids, found, now, but=self.lifecycle.tasks)

    # -- The begin of a reign ------------------------------------------------------------------------------------------

    def load(self, backlog: Backlog, now: float) -> None:
        """Take in unfinished tasks. Open attempts wait for their workers to come back."""
        for task in self.lifecycle.load(backlog, self.context.utc(now)):
            worker = self.registry.known(task.record.attempts[-1].worker)
            worker.give(task)
        for dependent in backlog.dependents:
            self.dependencies.enter(dependent.id, dependent.state, dependent.after)

    def begin(self, others: list[msg.NodeInfo], now: float, *, is_behind: bool) -> None:
        """Everything is loaded: decide from now on. `others`: schedulers that are connected. `is_behind`: see
        at_most_once.py."""
        self._remember_schedulers(now)
        for node in others:
            if self._nodes.get(node.node_id) is None:
                self._nodes.write_scheduler(node, self.context.utc(now))
        if others:
            self.standbys.expect([node.node_id for node in others], now)
        elif self.standbys.away(now):
            self.standbys.expect_nobody(now)
        self._at_most_once.begin(now + self.context.settings.restart_grace_s, is_behind=is_behind)
        for worker in self.registry:
            if worker.assigned:
                self._wait_for(worker, self.context.settings.restart_grace_s, now)
        for node_id, node in self._connected.items():
            if "worker" in node.roles:
                self._await(node_id, now)
        self._timers.set("purge", now + self.context.settings.purge_wait_s)
        self._timers.set("stuck", now + STUCK_EVERY_S)
        self._timers.set("tidy", now + PRUNE_S)

    def close(self) -> None:
        """Another scheduler leads: nothing that is still under way counts."""
        self.context.is_over = True
        for call in self._looking:
            self.outbox.at_once(Reply(call, NoLeader()))

    def _await(self, node_id: int, now: float) -> None:
        """Hand nothing out before this worker has said what it runs, or what has become of it."""
        if not self._awaited:
            self._timers.set("await", now + AWAIT_WORKERS_S)
        self._awaited[node_id] = None

    def _arrived(self, node_id: int) -> None:
        self._awaited.pop(node_id, None)

    # -- Peers ---------------------------------------------------------------------------------------------------------

    def on_peer_down(self, event: ev.PeerDown, now: float) -> None:
        """A connection is gone. What a worker ran may go on there: wait for it, unless it said goodbye."""
        self._arrived(event.node_id)
        worker = self.registry.get(event.node_id)
        if worker is None or not worker.is_connected:
            return
        worker.leaves(self.context.utc(now), has_stopped=event.is_orderly)
        self.worker_expiry.remember(worker, now)
        kind = "node.stopped" if event.is_orderly else "node.lost"
        self.outbox.after_durable(AnnounceNode(kind, worker.node_id, event.reason))
        if event.is_orderly:
            self._log("info", "worker left", worker=worker.name, reason=event.reason)
            self._lose(worker, worker.assigned.values(), "its worker stopped", "worker_stopped", now)
        else:
            self._log("warning", "worker lost", worker=worker.name, reason=event.reason, open=len(worker.assigned))
            self._wait_for(worker, self.context.settings.worker_grace_s, now)

    def _wait_for(self, worker: KnownWorker, grace_s: float, now: float) -> None:
        """Its attempts go on there, perhaps. They count as lost after `grace_s`, or later if they have run for long."""
        self._grace.set(worker.node_id, now + grace_s)
        if self._patience.get(worker.node_id) is None:
            self._patience.set(worker.node_id, now + max(grace_s, self.context.settings.long_task_grace_s))

    def _has_run_for_long(self, task: Task, now: float) -> bool:
        """Whether another attempt would throw so much work away that its worker gets more time."""
        ran_s = self.context.utc(now) - task.record.attempts[-1].started_s
        return task.state is RUNNING and ran_s > self.context.settings.long_task_grace_s

    def _lose(self, worker: KnownWorker, tasks: Iterable[Task], reason: str, cause: str, now: float) -> None:
        for task in list(tasks):
            worker.release(task)
            self.lifecycle.lose(task, reason, cause, self.context.utc(now))

    # -- Workers' messages ---------------------------------------------------------------------------------------------

    def on_register(self, sender: int, message: msg.Register, now: float) -> None:
        """A worker reports its whole state. Attempts that it no longer has are lost; unwanted ones are cancelled."""
        term = self.term
        node = self._connected.get(sender)
        if node is None:
            return  # It has gone while this waited.
        self._arrived(sender)
        worker = self.registry.known(sender)
        worker.arrives(node, message.offer, self.context.utc(now))
        self._grace.clear(sender)
        self._patience.clear(sender)
        self.worker_expiry.remember(worker, now)
        self.outbox.send(sender, msg.Registered(term))
        if message.unacknowledged:
            # They follow at once: what they decide must not be handed out again meanwhile.
            self._await(sender, now)
        here = {*message.held, *message.unacknowledged}
        for task in worker.assigned.values():
            task.run_number, task.is_recalled = 0, False  # Of an earlier connection.
        lost = [task for task in worker.assigned.values() if task.key not in here]
        self._lose(worker, lost, "its worker has lost it", "worker_restarted", now)
        self._sort_out(worker, (*message.held, *message.unacknowledged), now)
        self._at_most_once.hear((*here, message.newest) if message.newest is not None else here, now)
        unsure = [key.task_id for key in worker.foreign]
        if unsure:
            self._await(sender, now)
            self.have(unsure, partial(self._sort_out_again, worker), now)
        if worker.drain_reason is not None:
            self._dispatch.recall(worker, worker.not_begun)
        self._log("info", "worker registered", worker=worker.name, node=sender, slots=message.offer.slots)
        self.outbox.after_durable(AnnounceNode("node.up", sender, worker.name))

    def _sort_out(self, worker: KnownWorker, held: tuple[msg.AttemptKey, ...], now: float) -> None:
        """Judge the attempts that a worker holds; those that are not wanted are cancelled."""
        unwanted = self._reconciler.sort_out(worker, held, now)
        if unwanted and worker.is_connected:
            self.outbox.send(worker.node_id, msg.Cancel(self.term, tuple(unwanted)))

    def _sort_out_again(self, worker: KnownWorker, rows: dict[bytes, msg.TaskRow], now: float) -> None:
        """Tasks of attempts that could not be judged are in memory now."""
        if worker.is_connected:
            self._arrived(worker.node_id)
            self._sort_out(worker, tuple(worker.foreign), now)

    def on_offering(self, sender: int, message: msg.Offering, now: float) -> None:
        worker = self._registered(sender)
        if worker is not None:
            worker.takes(message.offer)

    def on_usage(self, sender: int, message: msg.Usage, now: float) -> None:
        worker = self._registered(sender)
        if worker is not None:
            worker.usage = message

    def on_inventory(self, sender: int, message: msg.Inventory, now: float) -> None:
        """Everything a worker holds: an attempt that it was sent and does not know is lost."""
        worker = self._registered(sender)
        if worker is None:
            return
        here = set(message.keys)
        sent = [task for task in worker.assigned.values() if task.run_number <= message.runs_seen]
        lost = [task for task in sent if task.key not in here]
        self._lose(worker, lost, "its worker has lost it", "worker_forgot", now)

    def on_started(self, sender: int, message: msg.Started, now: float) -> None:
        now_s = self.context.utc(now)
        for started in message.attempts:
            self.lifecycle.started(started, now_s)

    def on_finished(self, sender: int, message: msg.Finished, now: float) -> None:
        """Attempts have ended. All that we can judge are acknowledged, once what they changed is durable."""
        worker = self._registered(sender)
        if worker is None:
            return  # It registers again and sends them again.
        self._arrived(sender)
        now_s = worker.reported_s = self.context.utc(now)
        acknowledged = self._acknowledged[sender]
        late: list[msg.AttemptEnded] = []
        for ended in message.attempts:
            task = self.lifecycle.current(ended.key)
            if task is None:
                late.append(ended)
                continue
            # Mostly the sender; another where a worker came back under another node id.
            self.registry.known(task.record.attempts[-1].worker).release(task)
            self.lifecycle.ended(task, ended, now_s)
            if task.spec.entry is not None:
                self.rules.exclusions.on_ended(task, task.spec.entry.array, now)
            acknowledged.append(ended.key)
        if late:
            self._late.take(sender, late, now)

    def _registered(self, node_id: int) -> KnownWorker | None:
        worker = self.registry.get(node_id)
        return worker if worker is not None and worker.is_connected else None

    # -- Clients -------------------------------------------------------------------------------------------------------

    def on_submitted(self, event: ev.Submitted, now: float) -> None:
        """Take all tasks of a submission, or none."""
        if event.run is not None and not self.schedules.wants(event.run):
            self.outbox.after_durable(Reply(event.call, Conflict("the schedule has changed")))
            return
        why = self.admission.admit(event, now)
        if why is not None:
            self.outbox.after_durable(Reply(event.call, Overloaded(why)))
            return
        repeated = [new.spec.retry_of for new in event.tasks if new.spec.retry_of]
        if repeated:  # They remember it, in the same commit.
            self._looking[event.call] = None
            self.admission.keep_room(event)
            ids = [*repeated, *(new.id for new in event.tasks)]
            self.context.read_rows(ids, partial(self._accept_repeated, event), now, but=self.lifecycle.tasks)
        else:
            self._accept(event, now)

    def limits_in_use(self) -> set[str]:
        """The names of all limits of tasks that wait for a worker or run."""
        waiting = {name for scheduling_class in self.lifecycle.queue.waiting() for name, _ in scheduling_class.limits}
        return waiting | {name for kind, name in self.policy.in_use if kind == "limit"}

    def _accept_repeated(self, event: ev.Submitted, rows: dict[bytes, msg.TaskRow], now: float) -> None:
        del self._looking[event.call]
        self.admission.release_room(event)
        may_be_purged = self.context.settings.may_be_purged
        now_s = self.context.utc(now)
        for new in event.tasks:
            task = self.lifecycle.tasks.get(new.spec.retry_of)
            row = rows.get(new.spec.retry_of)
            if row is not None and not (row.finished_s and may_be_purged(row.finished_s, now_s)):
                task = Task.from_row(row)
            if task is not None:
                self.lifecycle.note_retry(task, new.id)
        self._accept(event, now, rows)

    def _accept(self, event: ev.Submitted, now: float, rows: Container[bytes] = ()) -> None:
        """Take the tasks, except those that have a row: the same request came twice, and they have ended since."""
        accept = self.lifecycle.accept
        now_s = self.context.utc(now)
        tasks = [with_job_number(new, self.context.common, now_s) for new in event.tasks]
        known = [new.id for new in tasks if new.id in rows or not accept(new, now_s)]
        if event.run is not None:
            self.schedules.started(event.run, now)
        self.outbox.after_durable(Reply(event.call, known, promises=True))

    def on_cancel_requested(self, event: ev.CancelRequested, now: float) -> None:
        self._looking[event.call] = None

        def cancelled(found: list[bytes], now: float) -> None:
            del self._looking[event.call]
            self.outbox.after_durable(Reply(event.call, found))

        self._cancel(event.ids, cancelled, now)

    def _cancel(self, ids: list[bytes], then: Callable[[list[bytes], float], None], now: float) -> None:
        """Cancel those of these tasks that are unfinished, then go on with their ids."""
        self.have(ids, lambda rows, now: then(self._cancel_here(ids, now), now), now)

    def _cancel_here(self, ids: list[bytes], now: float) -> list[bytes]:
        found: list[bytes] = []
        by_worker: dict[int, list[msg.AttemptKey]] = {}
        for task_id in ids:
            task = self.lifecycle.tasks.get(task_id)
            if task is None:
                continue
            found.append(task_id)
            is_new = not task.record.cancel_wanted
            self.lifecycle.cancel(task, self.context.utc(now))
            if is_new and task.key is not None:
                by_worker.setdefault(task.record.attempts[-1].worker, []).append(task.key)
        for node_id, keys in by_worker.items():
            if self._registered(node_id) is not None:
                self.outbox.send(node_id, msg.Cancel(self.term, tuple(keys)))
            elif self._patience.get(node_id) is not None and self._grace.get(node_id) is None:
                self._grace.set(node_id, now)  # Only what they had done was worth the wait.
        return found

    def on_drain_requested(self, event: ev.DrainRequested, now: float) -> None:
        """Give a worker nothing new and take back what it has not begun; or use it again."""
        worker = self.registry.get(event.node_id)
        if worker is None:
            self.outbox.after_durable(Reply(event.call, NotFound(f"no worker has the node id {event.node_id}")))
            return
        worker.drain(event.reason)
        self.worker_expiry.remember(worker, now)
        if event.reason is not None:
            self._dispatch.recall(worker, worker.not_begun)
        self.outbox.after_durable(Reply(event.call, None))
        kind = "node.resumed" if event.reason is None else "node.drained"
        self.outbox.after_durable(AnnounceNode(kind, worker.node_id, event.reason or ""))

    def on_forget_requested(self, event: ev.ForgetRequested, now: float) -> None:
        """Forget a node that is away. Its attempts are not waited for any more."""
        worker = self.registry.get(event.node_id)
        if worker is not None and event.node_id not in self._connected:
            self._lose(worker, worker.assigned.values(), "its worker was forgotten", "worker_lost", now)
        self.worker_expiry.on_forget_requested(event, now)

    def on_metadata_change_requested(self, event: ev.MetadataChangeRequested, now: float) -> None:
        """Write down a queue or a schedule, and go by it from now on."""
        metadata = self.context.common.metadata
        now_s = self.context.utc(now)
        try:
            metadata.change(
                event.kind, event.owner, event.name, event.value, now_s, may_use_reserve=event.may_use_reserve
            )
        except DiskFull as error:
            self.outbox.after_durable(Reply(event.call, error))
        else:
            self.outbox.after_durable(Reply(event.call, None, promises=True))

    def _follow_queues(self) -> None:
        """The settings of queues have changed, here or in a merge. What waits at workers comes back if it must not run
        now."""
        metadata = self.context.common.metadata
        if self._metadata_version == metadata.version:
            return
        self._metadata_version = metadata.version
        before = self.policy.queues
        self.policy.load(metadata.of("queue"))
        if self.policy.queues == before:
            return
        self.lifecycle.queue.unpark(list(self.lifecycle.queue.parked))
        self.lifecycle.queue.ask_all_again()
        paused = {name for name, it in self.policy.queues.items() if it.paused or it.at_once is not None}
        for worker in self.registry if paused else ():
            self._dispatch.recall(worker, [task for task in worker.not_begun if task.spec.queue in paused])

    def on_settings_changed(self) -> None:
        self.policy.is_fair = self.context.settings.fair_share
        self.lifecycle.queue.ask_all_again()

    # -- What other leaders have decided -------------------------------------------------------------------------------

    def _room_for_entries(self, owner: str) -> int | None:
        """How many entries this owner's arrays may get now; None: rows of another scheduler come in, which may be
        entries."""
        if self.merger.is_busy:
            return None
        if self.is_stopping or self.outbox.is_disk_low:
            return 0
        return self.admission.room_for_entries(owner)

    def _merged(self, now: float) -> None:
        """Another scheduler has given us everything that we lacked: judge what workers run for it, or will bring."""
        for worker in self.registry:
            self._sort_out(worker, tuple(worker.foreign), now)
            if worker.assigned and not worker.is_connected and self._grace.get(worker.node_id) is None:
                self._wait_for(worker, self.context.settings.restart_grace_s, now)

    def _remember_schedulers(self, now: float) -> None:
        """Write down which schedulers hold everything now. One that has not for days counts as given up."""
        self._nodes.write_scheduler(self._node, self.context.utc(now))
        for node_id in self.standbys.in_sync:
            self._nodes.write_scheduler(self._connected[node_id], self.context.utc(now))

    # -- Placing -------------------------------------------------------------------------------------------------------

    def end_turn(self, now: float) -> None:
        """At the end of a turn: acknowledge what came, do what is due, and hand out what fits."""
        for node_id, keys in self._acknowledged.items():
            if keys:
                self.outbox.send(node_id, msg.Acknowledged(self.term, tuple(keys)))
        self._acknowledged.clear()
        # Before anything is handed out: what has just expired must not begin.
        now_s = self.context.utc(now)
        is_behind = self.lifecycle.tick(now_s)
        if self.task_cache.array_counts.stirred:
            self.arrays.end_turn(now)
        if self.lifecycle.has_dependents or self.dependencies.is_behind:
            self.dependencies.end_turn(now)
        self._at_most_once.end_turn(now)
        self._follow_queues()
        self.schedules.end_turn(now)
        if self.rules.reservations.by_worker:
            self.rules.reservations.review()  # A holder may have been cancelled, or a worker lost.
        queue = self.lifecycle.queue
        may_hand_out = self.is_handing_out = not (self.is_stopping or self._awaited or is_behind)
        while True:
            if may_hand_out and (self.registry.grown or queue.fresh):
                self._dispatch.hand_out(now_s)
            self.task_cache.end_turn(now)
            # Handing tasks out makes room for others that are still in memory, or ends a reservation.
            if not (may_hand_out and (self.registry.grown or queue.fresh)):
                break

    # -- Time ----------------------------------------------------------------------------------------------------------

    def next_deadline(self, now: float, utc_offset_s: float) -> float | None:
        """When tick has something to do, monotonic."""
        timers_s = earliest(self.task_cache.timers.next(), self.schedules.next())
        return earliest(
            self._grace.next(),
            self._patience.next(),
            self._timers.next(),
            self._at_most_once.due,
            now if self.dependencies.is_behind else None,
            None if timers_s is None else timers_s - utc_offset_s,
        )

    def tick(self, now: float) -> None:
        for timer in self._timers.pop_due(now):
            if timer == "await":
                self._awaited.clear()
            elif timer == "stuck":
                self._timers.set("stuck", now + STUCK_EVERY_S)
                self.rules.tick(now, self.context.utc(now))
                self._dispatch.recall_stuck(self.context.utc(now))
            elif timer == "tidy":
                self._timers.set("tidy", now + PRUNE_S)
                self._remember_schedulers(now)
                self.worker_expiry.prune(now)
            else:
                self._purge(now)
        for node_id in (*self._grace.pop_due(now), *self._patience.pop_due(now)):
            worker = self.registry.get(node_id)
            if worker is None:
                continue  # Forgotten.
            is_patient = self._patience.get(node_id) is not None
            lost = [it for it in worker.assigned.values() if not (is_patient and self._has_run_for_long(it, now))]
            if lost or not is_patient:
                self._log("warning", "worker given up", worker=worker.name, open=len(lost))
            self._lose(worker, lost, "its worker is gone", "worker_lost", now)

    def _purge(self, now: float) -> None:
        """Have finished tasks removed that are old enough."""
        self._timers.set("purge", now + self.context.settings.purge_wait_s)
        if not self.context.settings.finished_age_max_s or self.merger.is_busy:
            return

        def found(event: ev.IdsRead, now: float) -> None:
            # While another's tasks come in, what we compared them with must stay.
            if self.merger.is_busy:
                return
            is_needed = self.dependencies.is_needed
            is_changing = self.outbox.__contains__
            ids = [id for id in event.ids if not (id in self.lifecycle.tasks or is_changing(id) or is_needed(id))]
            if ids:
                self.outbox.purge(ids)
            self._purged_up_to = event.after or b""
            if event.after is not None:
                self._timers.set("purge", now + 1.0)

        before_s = self.context.utc(now) - self.context.settings.finished_age_max_s
        after = self._purged_up_to
        self.context.read(lambda call: ReadOld(call, before_s, after), found)

    def gives_up_s(self, task: Task) -> float | None:
        """When the open attempt of a task counts as lost whose worker is away, UTC."""
        node_id = task.record.attempts[-1].worker
        due = self._grace.get(node_id)
        if due is None or self._has_run_for_long(task, due):
            due = self._patience.get(node_id)
        return None if due is None else self.context.utc(due)

    def _log(self, level: str, event: str, **fields: object) -> None:
        self.outbox.after_durable(Log(level, event, fields))


ON_CLIENT: dict[type[ev.Event], Callable[[Leader, Any, float], None]] = {
    ev.Submitted: Leader.on_submitted,
    ev.CancelRequested: Leader.on_cancel_requested,
    ev.DrainRequested: Leader.on_drain_requested,
    ev.ForgetRequested: Leader.on_forget_requested,
    ev.MetadataChangeRequested: Leader.on_metadata_change_requested,
}
ON_WORKER: dict[type[msg.Message], Callable[[Leader, int, Any, float], None]] = {
    msg.Inventory: Leader.on_inventory,
    msg.Started: Leader.on_started,
    msg.Finished: Leader.on_finished,
    msg.Offering: Leader.on_offering,
    msg.Usage: Leader.on_usage,
}
