"""The worker role: queues incoming attempts, starts those that fit, and retains outcomes until acknowledged.

The worker follows one leader at a time: the one with the highest term it has seen. Without a leader, it keeps running
its attempts.

Requeuing an attempt means finishing it unstarted, so that the leader places the task again. A delivery is an attempt
whose command has exited but whose result files are still being uploaded.
"""

from collections.abc import Callable, Iterable
from math import inf
from typing import Any

import msgspec
from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.batches import batches
from taskd.core.deadlines import Deadlines, earliest
from taskd.core.effects import (
    AbortDelivery,
    CacheArchives,
    ConnectStream,
    Effect,
    Exit,
    Follow,
    Kill,
    LaunchRequest,
    Log,
    RecallCalls,
    Send,
    SendSignal,
    Start,
    Terminate,
    WriteJournal,
)
from taskd.core.epochs import is_implausible_epoch
from taskd.core.tasks.constraints import EXEC_LABEL, EXEC_OFF
from taskd.core.tasks.deliveries import owners_at_delivery_limit
from taskd.core.tasks.size_limits import sanitize_attempt_ended, sanitize_attempt_started
from taskd.core.tasks.spec import WORKER_RESTARTED, ErrorInfo, Outcome, Report, TaskSpec, decode_spec, encode
from taskd.protocol import messages as msg
from taskd.protocol.messages import EMPTY_OFFER, IDLE_S_MAX
from taskd.util.formats.limits import UNAWAITED_TYPES
from taskd.worker.state.failing_groups import FailingGroups
from taskd.worker.state.idle_time import IDLE_CHECK_S, update_idle_times
from taskd.worker.state.launched_attempt import LaunchedAttempt
from taskd.worker.state.reports import ReportBatch, finished_messages
from taskd.worker.state.run_queue import RunQueue

HANDLERS_BYTES_MAX = 8 << 20  # Half a frame. The other half is enough for the rest of Register.
INVENTORY_S = 10.0
# Service changes are coalesced because users can trigger them, and the leader disconnects workers that flood it.
SERVICES_OFFER_INTERVAL_S = 0.01
PREEMPTION_GRACE_S_MAX = 600.0  # Another user may be waiting, so a task's owner cannot choose an arbitrary delay.
PROGRESS_S = 1.0  # Interval between progress messages.
# How long a stopping worker waits, after the grace period, for a leader to acknowledge the last outcomes.
# Unacknowledged outcomes stay in the journal.
STOP_ACK_TIMEOUT_S = 5.0
# A second cancel cuts the grace period short if it arrives this long after SIGTERM. Scripts retry sooner.
REPEATED_CANCEL_S = 10.0
INTERRUPT_GRACE_S = 2.0  # Delay from SIGTERM to SIGKILL for a call that outlasts the shutdown grace period.
# How long a restart waits for interrupted calls after the grace period. They die with the worker regardless.
RESTART_TIMEOUT_S = INTERRUPT_GRACE_S + 1.0
DELIVERY_BACKLOG_ERROR = ErrorInfo(
    "DeliveriesWait", "the task owner's earlier results have not been uploaded from this worker yet"
)


class Worker:
    """The worker role of one node."""

    def __init__(
        self, node: msg.NodeInfo, offer: msg.Offer, utc: Callable[[float], float], awake: Callable[[float], float]
    ) -> None:
        """`utc` and `awake` convert the monotonic `now` of events: see Node."""
        self.node = node
        self._effects: list[Effect] = []
        self.offer = self._trimmed_offer(offer)
        self.utc = utc
        self._awake = awake
        self.term: msg.Term | None = None  # the highest term that this worker has followed
        self.leader: int | None = None
        self.is_stopping = False
        self._keeps_tasks = False  # this stop is a restart, so commands keep running
        self._had_calls_at_stop = False
        self._forced_stop_reason = ""  # why the stop does not wait for result uploads
        self._is_registered = False
        self._offered_at = -inf
        self._schedulers: dict[int, None] = {}  # node IDs of the connected schedulers
        self._unacknowledged_at_last_inventory: dict[msg.AttemptKey, None] = {}
        self._run_queue = RunQueue(self.offer)
        self._failing_groups = FailingGroups()
        self._running: dict[msg.AttemptKey, LaunchedAttempt] = {}
        # The subset of `_running` that has released its slots.
        self._deliveries: dict[msg.AttemptKey, LaunchedAttempt] = {}
        self._unacknowledged: dict[msg.AttemptKey, msg.AttemptEnded] = {}
        self._usage: msg.Usage | None = None
        self._runs_seen = 0  # the Run messages received since we registered
        self._latest_attempt: msg.AttemptKey | None = None  # the last attempt received from any leader
        # Deadline kinds: timeout, stop, grace (after SIGTERM).
        self._attempt_deadlines: Deadlines[tuple[str, msg.AttemptKey]] = Deadlines()
        self._timers: Deadlines[str] = Deadlines()
        self._newly_started: dict[msg.AttemptKey, None] = {}  # started this tick, or changed in a way the leader needs
        self._has_progress = False  # some progress has not yet been sent to the leader
        self._term_proof = b""  # the leader's signature of our term, which schedulers require from workers
        self._newly_finished: list[msg.AttemptEnded] = []  # attempts that finished this tick
        self._report_batch = ReportBatch()
        self._newly_acknowledged: list[msg.AttemptKey] = []

    # -- Leader tracking -----------------------------------------------------------------------------------------------

    def on_journal_loaded(self, event: ev.JournalLoaded, now: float) -> None:
        """Restore the previous process's state from the journal.

        Commands keep running, other attempts are lost, and unacknowledged outcomes must still be reported.
        """
        self.term = event.term
        self._term_proof = event.proof
        self._latest_attempt = event.newest
        for finished in event.unacknowledged:
            self._unacknowledged[finished.key] = finished
        for held in event.held:
            if held.key not in self._unacknowledged:
                self._running[held.key] = LaunchedAttempt(
                    held.spec,
                    self._run_queue.resume(held.key, held.spec),
                    now,
                    started_utc=held.started_utc,
                    started_awake_at=self._awake(now) - held.ran_s,
                )
                self._timers.set("idle", now + IDLE_CHECK_S)
        report = encode(Report(error=ErrorInfo(WORKER_RESTARTED, "the worker exited while the task was running")))
        for key in event.interrupted:
            if key not in self._unacknowledged and key not in self._running:
                self._record_outcome(msg.AttemptEnded(key, Outcome.LOST, 0.0, self.utc(now), report))

    def on_leading(self, sender: int, message: msg.Leading, now: float) -> None:
        """Handle a scheduler's report of who leads. If the sender is a new leader, follow it and register.

        Stale or implausible terms are rejected. If our leader reports that it has stepped down, we have no leader.
        """
        term = message.term
        if term is None or term.node_id != sender:
            if self.leader == sender:
                self._lose_leader()
            return
        if self.term is not None and term.rank() < self.term.rank():
            # Tell the scheduler why we do not follow it. Its disk may be new or restored, with a very old epoch.
            self._log("warning", "term rejected: this worker follows a newer leader", peer=sender, epoch=term.epoch)
            self._effects.append(Send(sender, msg.Register(EMPTY_OFFER, (), (), self.term, self._term_proof)))
            return
        known_epoch = self.term.epoch if self.term is not None else None
        if is_implausible_epoch(term.epoch, known_epoch):
            self._log(
                "error", "term rejected: its epoch is impossible", peer=sender, epoch=term.epoch, known=known_epoch
            )
            return
        if sender == self.leader and term == self.term:
            if message.proof != self._term_proof:  # The cluster key has been rotated.
                self._term_proof = message.proof
                self._effects.append(WriteJournal(term, launched=[], ended=[], acknowledged=[], proof=self._term_proof))
                self._notify_schedulers()
            return  # A duplicate. A second Register could race with attempts sent in response to the first.
        self.term = term
        self.leader = sender
        self._term_proof = message.proof
        self._is_registered = False
        self._timers.clear("inventory")
        self._effects.append(WriteJournal(term, launched=[], ended=[], acknowledged=[], proof=self._term_proof))
        self._effects.append(Follow(sender, term))
        self._notify_schedulers()
        self._register(sender, term, now)

    def _register(self, leader: int, term: msg.Term, now: float) -> None:
        """Send a new leader our offer, the attempts we hold, and those with unacknowledged outcomes."""
        held = (*self._running, *self._run_queue)
        unacknowledged = tuple(self._unacknowledged)[: msg.ATTEMPTS_MAX]
        # Two leaders that are unaware of each other can together send us more than ATTEMPTS_MAX attempts.
        for key in held[msg.ATTEMPTS_MAX :]:
            self._run_queue.discard(key)  # The leader reruns attempts omitted from Register elsewhere.
        held = held[: msg.ATTEMPTS_MAX]
        adoptable = tuple(
            msg.AdoptableCommand(key, running.ran_s(self._awake(now)))
            for key in held
            if (running := self._running.get(key)) is not None and running.is_adoptable
        )
        register = msg.Register(
            self._effective_offer,
            held,
            unacknowledged,
            term,
            self._term_proof,
            self._latest_attempt,
            adoptable,
            self._report_devices(),
        )
        self._effects.append(Send(leader, register))

    def on_registered(self, sender: int, message: msg.Registered, now: float) -> None:
        """Send the leader that accepted our registration the starts, usage and outcomes that it missed."""
        if sender != self.leader or message.term != self.term:
            return
        self._is_registered = True
        self._runs_seen = 0
        self._send_started([key for key, running in self._running.items() if running.started_utc or running.progress])
        self._send_usage()
        self._report_batch.clear()
        newly_finished_keys = {finished.key for finished in self._newly_finished}  # Sent at the end of this tick.
        self._send_finished(
            [finished for key, finished in self._unacknowledged.items() if key not in newly_finished_keys]
        )
        self._timers.set("inventory", now + INVENTORY_S)

    def on_peer_up(self, event: ev.PeerUp, now: float) -> None:
        """Send a newly connected scheduler the term that we follow, so that it knows whether a leader exists."""
        if "scheduler" in event.node.roles and "scheduler" not in self.node.roles:
            self._schedulers[event.node.node_id] = None
            self._effects.append(Send(event.node.node_id, self._leading_message))

    def on_node_id_collided(self, event: ev.NodeIdCollided, now: float) -> None:
        """Handle a duplicate node ID: exit, or just log an error if we already have a leader."""
        if "scheduler" in self.node.roles:
            return  # The scheduler role handles the collision.
        reason = event.text(self.node.node_id)
        if self.leader is None:
            self._effects.append(Exit(1, reason))
        else:
            self._log("error", "two nodes have the same ID", other=event.name, address=event.address, reason=reason)

    def on_peer_down(self, event: ev.PeerDown, now: float) -> None:
        """Handle a closed connection. Without a leader, attempts keep running and their outcomes are retained."""
        self._schedulers.pop(event.node_id, None)
        if event.node_id == self.leader:
            self._lose_leader()

    def _lose_leader(self) -> None:
        """Stop following a leader that disconnected or stepped down, and notify the schedulers.

        Attempts keep running, and are reported when the worker registers with the next leader.
        """
        self.leader = None
        self._is_registered = False
        self._timers.clear("inventory")
        self._effects.append(Follow(None, None))
        self._notify_schedulers()

    def _notify_schedulers(self) -> None:
        """Tell the schedulers which leader we follow, so that one that cannot reach the leader knows it exists.

        On a node with both roles, only the scheduler role reports this.
        """
        for node_id in self._schedulers:
            self._effects.append(Send(node_id, self._leading_message))

    @property
    def _leading_message(self) -> msg.Leading:
        return msg.Leading(self.term, proof=self._term_proof) if self.leader is not None else msg.Leading(None)

    @property
    def _effective_offer(self) -> msg.Offer:
        """The offer to advertise to the leader. It has no slots while the worker restarts or stops."""
        if self._keeps_tasks:
            return replace(self.offer, slots=0, unavailable_reason="restarting", unavailable_code="restart")
        if self.is_stopping:  # Its services and handlers stay listed while their last calls finish.
            return replace(
                EMPTY_OFFER,
                handlers=self.offer.handlers,
                services=self.offer.services,
                unavailable_reason="stopping",
                unavailable_code="stop",
                excused_until_utc=self.offer.excused_until_utc,
            )
        return self.offer

    def _is_from_leader(self, sender: int, term: msg.Term) -> bool:
        return sender == self.leader and term == self.term

    # -- Leader requests -----------------------------------------------------------------------------------------------

    def on_run(self, sender: int, message: msg.Run, now: float) -> None:
        """Queue the assigned attempts, ignoring duplicates."""
        if not self._is_from_leader(sender, message.term):
            return
        self._runs_seen += 1
        for assignment in message.assignments:
            key = self._latest_attempt = assignment.key  # Leaders send attempts in ascending order.
            if key in self._run_queue or key in self._running or key in self._unacknowledged:
                continue
            try:
                spec = decode_spec(assignment.spec)
            except (msgspec.DecodeError, UnicodeDecodeError) as error:
                # The spec is corrupt or comes from a newer scheduler. Another worker may be able to read it.
                error_details = ErrorInfo(
                    "UnreadableTask", f"this worker cannot read the task's specification: {error}"
                )
                self._record_outcome(
                    msg.AttemptEnded(key, Outcome.SPAWN_FAILED, 0.0, self.utc(now), encode(Report(error=error_details)))
                )
                continue
            if self.is_stopping or not self._run_queue.could_run(spec):
                self._requeue(key, now)
                continue
            self._run_queue.add(key, spec)

    def on_cancel(self, sender: int, message: msg.Cancel, now: float) -> None:
        """Cancel attempts. A command's result files are still uploaded unless the user cancels a second time."""
        if not self._is_from_leader(sender, message.term):
            return
        for key in message.keys:
            running = self._running.get(key)
            if running is not None and running.is_delivering and message.is_repeated:
                self._effects.append(AbortDelivery(key, "the task was cancelled a second time"))
            elif running is not None and message.is_abandoned:
                self._preempt(key, now, running.spec.grace_s)
            elif running is not None:
                should_kill_now = message.is_repeated and now >= running.terminated_at + REPEATED_CANCEL_S
                self._terminate(key, now, 0.0 if should_kill_now else running.spec.grace_s)
            elif key not in self._unacknowledged:
                self._requeue(key, now)  # The attempt is waiting or unknown; either way it will never run.

    def on_recall(self, sender: int, message: msg.Recall, now: float) -> None:
        """Requeue the recalled attempts that have not started."""
        if not self._is_from_leader(sender, message.term):
            return
        queued_in_handlers = []
        for key in message.keys:
            if key in self._run_queue:
                self._requeue(key, now)
            elif key in self._running and self._running[key].may_be_queued:
                queued_in_handlers.append(key)
        if queued_in_handlers:
            self._effects.append(RecallCalls(queued_in_handlers))

    def on_preempt(self, sender: int, message: msg.Preempt, now: float) -> None:
        """Stop a running attempt, so that the leader can queue its task again."""
        running = self._running.get(message.key)
        if running is not None and self._is_from_leader(sender, message.term):
            running.is_requeued = True
            self._preempt(message.key, now, min(running.spec.grace_s, PREEMPTION_GRACE_S_MAX))

    def on_signal(self, sender: int, message: msg.Signal, now: float) -> None:
        if message.key in self._running and self._is_from_leader(sender, message.term):
            self._effects.append(SendSignal(message.key, message.number, message.target))

    def on_enter(self, sender: int, message: msg.Enter, now: float) -> None:
        """Connect a client's stream to a running command, as for `taskd exec`, unless this worker forbids that."""
        is_allowed = self._run_queue.offer.labels.get(EXEC_LABEL) != EXEC_OFF
        if is_allowed and message.key in self._running and self._is_from_leader(sender, message.term):
            self._effects.append(ConnectStream(message.key, message.stream))

    def on_download_ahead(self, sender: int, message: msg.DownloadAhead, now: float) -> None:
        """Download the inputs of a task that the leader expects to send here later."""
        if self._is_from_leader(sender, message.term) and not self.is_stopping:
            self._effects.append(CacheArchives(message.archives))

    def _requeue(self, key: msg.AttemptKey, now: float, start_failure: ErrorInfo | None = None) -> None:
        """Finish an unstarted attempt so that the leader requeues its task. The outcome is resent until acknowledged.

        With a `start_failure`, the leader backs off before sending such a task again.
        """
        self._run_queue.discard(key)
        self._report_batch.make_due(now)
        if start_failure is None:
            self._record_outcome(msg.AttemptEnded(key, Outcome.PREEMPTED, 0.0, self.utc(now)))
        else:
            self._record_outcome(
                msg.AttemptEnded(key, Outcome.RETURNED, 0.0, self.utc(now), encode(Report(error=start_failure)))
            )

    def on_acknowledged(self, sender: int, message: msg.Acknowledged, now: float) -> None:
        """Drop the outcomes that the leader has recorded."""
        # Do this first, because the acknowledgment releases failing task groups. The attempts waiting here were sent
        # before the leader saw the failures.
        self._requeue_failing_groups(now)
        for key in message.keys:
            if self._unacknowledged.pop(key, None) is not None:
                self._newly_acknowledged.append(key)

    # -- Task processes ------------------------------------------------------------------------------------------------

    def on_progressed(self, event: ev.Progressed, now: float) -> None:
        """Record the starts, progress and outcomes reported by the runners, and set the timeouts of started calls."""
        for started in map(sanitize_attempt_started, event.started):
            running = self._running.get(started.key)
            if running is None:
                continue
            was_in_setup = running.is_in_setup
            has_just_started = not running.started_utc and started.started_utc > 0
            if started.progress is not None:
                self._record_progress(started.key, running, started.progress, now)
            elif has_just_started and running.progress is not None:
                running.update_progress(msg.NO_PROGRESS, now)  # Setup is complete.
            if has_just_started:
                running.started_utc = started.started_utc
                running.started_awake_at = self._awake(now)
                self._newly_started[started.key] = None
                if started.key.number > 1:  # It may have crashed a worker, and `crash_limit` counts reported starts.
                    self._report_batch.make_due(now)
            has_new_snapshots = started.snapshots is not None and started.snapshots != running.snapshots
            has_new_memory_usage = started.memory_bytes not in (0, running.memory_bytes)  # 0: not measured
            if has_new_snapshots or has_new_memory_usage:
                running.snapshots = started.snapshots or running.snapshots
                running.memory_bytes = started.memory_bytes or running.memory_bytes
                if self._is_registered:
                    self._send_started([started.key])
            # A command's time limit is enforced by its shim, even while the worker is down.
            if not running.timeout_s or running.spec.type == "command" or not running.started_utc:
                continue
            if running.is_in_setup:
                self._attempt_deadlines.clear(("timeout", started.key))
            elif was_in_setup:
                self._attempt_deadlines.set(("timeout", started.key), now + running.timeout_s)
            elif has_just_started:
                # Runners report a start after a short delay. The delay counts as runtime, but a clock jump must not.
                ran_s = min(max(0.0, self.utc(now) - started.started_utc), now - running.launched_at)
                self._attempt_deadlines.set(("timeout", started.key), now + running.timeout_s - ran_s)
        for finished in map(sanitize_attempt_ended, event.ended):
            self._on_attempt_finished(finished)
        if event.ended and self.is_stopping and not self._keeps_tasks:  # A delivery can outlast the grace period.
            self._timers.set("stop", max(self._timers.get("stop") or now, now + STOP_ACK_TIMEOUT_S))

    def _record_progress(
        self, key: msg.AttemptKey, running: LaunchedAttempt, progress: msg.AttemptProgress, now: float
    ) -> None:
        """Record an attempt's progress, and free its slot when its result upload (delivery) starts.

        Three changes are reported to the leader in this tick. The start of a delivery and a change in whether the file
        store is full affect which tasks can start here, and a client may be following the start of an upload.
        """
        previous = running.progress or msg.NO_PROGRESS
        is_new_delivery = progress.is_delivery and key not in self._deliveries
        has_changed_upload = progress.is_store_full != previous.is_store_full or progress.archive != previous.archive
        self._has_progress |= running.update_progress(progress, now)
        if is_new_delivery:
            self._deliveries[key] = running
            self._run_queue.release(key, running.allocation)
        if is_new_delivery or has_changed_upload:
            self._newly_started[key] = None
            self._report_batch.make_due(now)

    def _on_attempt_finished(self, finished: msg.AttemptEnded) -> None:
        """Release the resources and timers of a finished attempt, and record its outcome."""
        key = finished.key
        running = self._running.pop(key, None)
        if running is None:
            return
        if key in self._deliveries:
            del self._deliveries[key]
        else:
            self._run_queue.release(key, running.allocation)
        if finished.started_utc:
            self._run_queue.record_duration(running.spec.type, finished.ended_utc - finished.started_utc)
        if self._attempt_deadlines:
            self._attempt_deadlines.clear(("timeout", key))
            self._attempt_deadlines.clear(("stop", key))
            self._attempt_deadlines.clear(("grace", key))
        self._newly_started.pop(key, None)
        reported = running.outcome_for_leader(finished)
        if running.declared_retries:
            reported = replace(reported, declared_retries=running.declared_retries)
        self._failing_groups.record_outcome(reported, running.spec)
        self._record_outcome(reported)

    def _record_outcome(self, finished: msg.AttemptEnded) -> None:
        """Queue an outcome for the journal and the leader, and keep it until the leader acknowledges it."""
        self._unacknowledged[finished.key] = finished
        self._newly_finished.append(finished)

    def _terminate(self, key: msg.AttemptKey, now: float, grace_s: float) -> None:
        """Send SIGTERM unless already sent, and schedule SIGKILL after `grace_s` unless it is already due sooner."""
        kill_at = self._attempt_deadlines.get(("grace", key))
        if grace_s:
            grace_s += self._running[key].spec.term_delay_s
        if kill_at is None:
            self._effects.append(Terminate(key, grace_s))
            self._running[key].terminated_at = min(self._running[key].terminated_at, now)
        if kill_at is None or kill_at > now + grace_s:
            self._attempt_deadlines.set(("grace", key), now + grace_s)

    def _preempt(self, key: msg.AttemptKey, now: float, grace_s: float) -> None:
        """Stop a running attempt so that its task runs again. A command that has already exited keeps its outcome."""
        running = self._running[key]
        if not running.is_delivering:
            running.outcome_override = running.outcome_override or Outcome.PREEMPTED
        self._terminate(key, now, grace_s)

    # -- Node events ---------------------------------------------------------------------------------------------------

    def on_offer_changed(self, event: ev.OfferChanged, now: float) -> None:
        """Apply and advertise a new offer. All waiting attempts are requeued because they may no longer fit.

        Updates that change only `services` are rate-limited.
        """
        previous_offer = self.offer
        self.offer = self._trimmed_offer(event.offer)
        self._run_queue.set_offer(self.offer)
        changes_only_services = self.offer != previous_offer and self.offer == replace(
            previous_offer, services=self.offer.services
        )
        if changes_only_services and now < self._offered_at + SERVICES_OFFER_INTERVAL_S:
            self._timers.set("offer", self._offered_at + SERVICES_OFFER_INTERVAL_S)
        else:
            self._send_offer(now)
        for key in list(self._run_queue):
            self._requeue(key, now)
        if event.stops_running:
            for key, running in self._running.items():
                self._preempt(key, now, running.spec.grace_s)

    def _send_offer(self, now: float) -> None:
        self._timers.clear("offer")
        self._offered_at = now
        if self.leader is not None and not self.is_stopping:
            self._effects.append(Send(self.leader, msg.Offering(self.offer)))

    def _trimmed_offer(self, offer: msg.Offer) -> msg.Offer:
        """Return `offer` with as many of its handlers as fit in one message."""
        handler_batches = batches(offer.handlers, lambda info: len(encode(info)), HANDLERS_BYTES_MAX, msg.HANDLERS_MAX)
        handlers = next(handler_batches, ())
        if omitted := offer.handlers[len(handlers) :]:
            text = "some handlers are not offered because their descriptions are too large in total"
            self._log("error", text, count=len(omitted), first=omitted[0].type)
        return replace(offer, handlers=handlers)

    def on_gpus_renumbered(self, event: ev.GpusRenumbered, now: float) -> None:
        for key, names in event.names.items():
            self._run_queue.renumber_gpus(key, names)

    def on_usage_measured(self, event: ev.UsageMeasured, now: float) -> None:
        """Send the usage to the leader, and keep it for the next leader."""
        self._usage = event.usage
        self._send_usage()

    def _send_usage(self) -> None:
        if self.leader is not None and self._is_registered and self._usage is not None:
            self._effects.append(Send(self.leader, self._usage))

    def on_stop_requested(self, event: ev.StopRequested, now: float) -> None:
        """Requeue waiting attempts, stop commands, and give the other attempts time to finish.

        The worker has stopped once the last outcome is acknowledged or the stop times out. A restart leaves commands
        running and does not wait for acknowledgments.
        """
        # A second request counts only if it turns a restart into a stop.
        if self.is_stopping and (event.keeps_tasks or not self._keeps_tasks):
            return
        self.is_stopping = True
        self._keeps_tasks = event.keeps_tasks
        self._had_calls_at_stop |= self.open_call_count > 0
        if self.leader is not None:
            self._effects.append(Send(self.leader, msg.Offering(self._effective_offer)))
        for key in list(self._run_queue):
            self._requeue(key, now)
        interrupt_at = now + event.grace_s
        interrupt_calls_at = max(interrupt_at, now + event.call_wait_s)
        for key, running in self._running.items():
            if running.spec.type not in UNAWAITED_TYPES:
                self._attempt_deadlines.set(("stop", key), interrupt_calls_at)
            elif running.spec.type != "command":
                self._attempt_deadlines.set(("stop", key), interrupt_at)
            elif not event.keeps_tasks:
                self._preempt(key, now, running.stop_grace_s(event.grace_s))
        if not event.keeps_tasks:
            self._timers.set("stop", interrupt_at + STOP_ACK_TIMEOUT_S)
        else:
            self._timers.set("stop", (interrupt_calls_at if self.open_call_count else interrupt_at) + RESTART_TIMEOUT_S)

    def longest_stop_grace_s(self, grace_s: float) -> float:
        """Return the longest delay until SIGKILL if the worker were stopped now with this grace period."""
        return max((it.spec.term_delay_s + it.stop_grace_s(grace_s) for it in self._running.values()), default=grace_s)

    def on_stop_forced(self, event: ev.StopForced, now: float) -> None:
        """Force a stop: skip the rest of the grace period and abandon unfinished result uploads."""
        if not self.is_stopping:
            return
        self._forced_stop_reason = self._forced_stop_reason or event.reason
        for key, running in self._running.items():
            is_spared = event.spares_calls and running.spec.type not in UNAWAITED_TYPES
            if not is_spared and not self._survives_restart(running):
                self._attempt_deadlines.clear(("stop", key))
                self._preempt(key, now, INTERRUPT_GRACE_S)
        if self._keeps_tasks and not event.spares_calls and (timeout_at := self._timers.get("stop")) is not None:
            self._timers.set("stop", min(timeout_at, now + RESTART_TIMEOUT_S))

    def _survives_restart(self, running: LaunchedAttempt) -> bool:
        return self._keeps_tasks and running.spec.type == "command"

    def assigned_attempts(self) -> dict[msg.AttemptKey, TaskSpec]:
        """Return the attempts that are running or waiting on this worker."""
        return self._run_queue.specs() | {key: running.spec for key, running in self._running.items()}

    def awaited_deliveries(self) -> dict[msg.AttemptKey, msg.AttemptProgress]:
        """Return the progress of each result upload that a stop must wait for."""
        awaited = {}
        for key, running in self._running.items():
            if running.progress is not None and running.is_delivering and not self._survives_restart(running):
                awaited[key] = running.progress
        return awaited

    @property
    def has_stopped(self) -> bool:
        """Whether a requested shutdown has finished, so that the daemon may exit.

        A restart leaves commands running, and waits only for the other attempts or a timeout. A full stop waits for all
        attempts, and then for a limited time until the leader acknowledges their outcomes.
        """
        has_timed_out = self._timers.get("stop") is None
        if self._keeps_tasks:
            return has_timed_out or all(map(self._survives_restart, self._running.values()))
        if not self.is_stopping or self._running:
            return False
        # The last call may end during a failover. The next leader would repeat it if its outcome stayed in the journal.
        expects_leader = self._is_registered or self._had_calls_at_stop
        return not self._unacknowledged or not expects_leader or has_timed_out

    @property
    def running_count(self) -> int:
        return len(self._running)

    @property
    def open_call_count(self) -> int:
        """The number of running service, HTTP and handler calls."""
        return sum(running.spec.type not in UNAWAITED_TYPES for running in self._running.values())

    @property
    def waiting_count(self) -> int:
        return len(self._run_queue)

    @property
    def unacknowledged_count(self) -> int:
        return len(self._unacknowledged)

    def next_deadline(self) -> float | None:
        """Return the monotonic time at which `on_ticked` next has work to do."""
        return earliest(self._attempt_deadlines.next(), self._timers.next())

    def on_ticked(self, event: ev.Ticked, now: float) -> None:
        """Handle expired attempt deadlines, and run the periodic inventory and stall checks."""
        for kind, key in self._attempt_deadlines.pop_due(now):
            running = self._running.get(key)
            if running is None:
                continue
            self._on_attempt_deadline(kind, key, running, now)
        for timer in self._timers.pop_due(now):
            if timer == "inventory" and self.leader is not None:
                self._send_inventory(self.leader)
                self._timers.set("inventory", now + INVENTORY_S)
                self._resend_overdue_outcomes()
            elif timer == "offer":
                self._send_offer(now)
            elif timer == "idle" and self._running:
                self._timers.set("idle", now + IDLE_CHECK_S)
                self._kill_stalled_attempts()

    def _on_attempt_deadline(self, kind: str, key: msg.AttemptKey, running: LaunchedAttempt, now: float) -> None:
        """Terminate an attempt on timeout or worker shutdown, or kill it once its grace period expires."""
        if kind == "timeout":
            running.outcome_override = Outcome.TIMEOUT
            self._terminate(key, now, running.spec.grace_s)
        elif kind == "stop":
            self._preempt(key, now, INTERRUPT_GRACE_S)
        elif self._forced_stop_reason and running.spec.type == "command" and not self._survives_restart(running):
            self._effects.append(AbortDelivery(key, self._forced_stop_reason))
        else:
            self._effects.append(Kill(key))

    def _send_inventory(self, leader: int) -> None:
        """Send the leader all our attempt keys, so that it can detect attempts known to only one side."""
        keys = (*self._running, *self._run_queue, *self._unacknowledged)
        if len(keys) <= msg.ATTEMPTS_MAX:  # The leader would count omitted attempts as lost.
            self._effects.append(Send(leader, msg.Inventory(self._runs_seen, keys)))

    def _kill_stalled_attempts(self) -> None:
        """Update the idle times, and kill the attempts whose setup has made no progress for IDLE_S_MAX.

        A stalled delivery is left alone, because its command has already done the work.
        """
        self._has_progress |= update_idle_times(self._running.values())
        for key, running in self._running.items():
            if running.is_in_setup and running.idle_s >= IDLE_S_MAX and running.stalled_progress is None:
                running.stalled_progress = running.progress
                self._effects.append(Kill(key))

    def _resend_overdue_outcomes(self) -> None:
        """Resend outcomes that were already unacknowledged at the last inventory.

        The leader may have learned of their tasks since then.
        """
        previously_unacknowledged = self._unacknowledged_at_last_inventory
        unacknowledged = self._unacknowledged
        overdue = [finished for key, finished in unacknowledged.items() if key in previously_unacknowledged]
        if overdue:
            self._send_finished(overdue)
        self._unacknowledged_at_last_inventory = dict.fromkeys(unacknowledged)

    def _send_started(self, keys: Iterable[msg.AttemptKey], *, with_snapshots: bool = True) -> None:
        """Send the leader the start time, progress and, optionally, snapshot status of these attempts."""
        assert self.leader is not None
        started = [(key, self._running[key]) for key in keys]
        attempts = tuple(
            msg.AttemptStarted(
                key,
                running.started_utc,
                running.progress,
                running.snapshots if with_snapshots else None,
                running.memory_bytes,
            )
            for key, running in started
        )
        for first in range(0, len(attempts), msg.ATTEMPTS_MAX):
            self._effects.append(Send(self.leader, msg.Started(attempts[first : first + msg.ATTEMPTS_MAX])))

    def end_tick(self, now: float) -> list[Effect]:
        """Finish a tick: launch attempts that fit, journal and report changes, and return the pending effects."""
        if self._newly_started:
            self._effects.append(WriteJournal(term=None, launched=list(self._newly_started), ended=[], acknowledged=[]))
        if self._has_progress and self._is_registered and self._timers.get("progress") is None:
            self._has_progress = False
            self._timers.set("progress", now + PROGRESS_S)
            keys = [key for key, running in self._running.items() if running.progress is not None]
            self._send_started(keys, with_snapshots=False)
        if self._deliveries and self._run_queue:
            self._requeue_over_delivery_limit(now)
        self._requeue_failing_groups(now)
        startable = self._run_queue.pop_startable(len(self._running) - len(self._deliveries))
        if startable:
            for key, spec, allocation in startable:
                timeout_s = self._run_queue.default_timeout_s(spec.type)
                retries = self._run_queue.declared_retries(spec.type) if spec.inherits_retries else 0
                self._running[key] = LaunchedAttempt(spec, allocation, now, timeout_s, retries)
            self._effects.append(Start([LaunchRequest(key, spec) for key, spec, _ in startable]))
            if self._timers.get("idle") is None:
                self._timers.set("idle", now + IDLE_CHECK_S)
        if self._run_queue.has_device_changes and self.leader is not None and self._is_registered:
            self._effects.append(Send(self.leader, msg.DevicesHeld(self._report_devices())))
        if self._newly_finished or self._newly_acknowledged:
            self._effects.append(
                WriteJournal(None, [], self._newly_finished, self._newly_acknowledged, newest=self._latest_attempt)
            )
        if self._is_registered:
            self._report_batch.add(self._newly_started, self._newly_finished)
            self._send_reports(now)
        self._newly_started = {}
        self._newly_finished = []
        self._newly_acknowledged = []
        effects = self._effects
        self._effects = []
        return effects

    def _report_devices(self) -> tuple[msg.AttemptDevices, ...]:
        """Return the held devices for a message to the leader, and mark them as reported."""
        self._run_queue.has_device_changes = False
        return self._run_queue.held_devices()[: msg.ATTEMPTS_MAX]

    def _requeue_failing_groups(self, now: float) -> None:
        """Requeue the waiting attempts of task groups that keep failing here (see failing_groups.py)."""
        if groups := self._failing_groups.paused_groups(self._unacknowledged, self.term):
            for key in self._run_queue.attempts_in_groups(groups):
                self._requeue(key, now)

    def _requeue_over_delivery_limit(self, now: float) -> None:
        """Requeue waiting attempts that produce result files if their owner has too many result uploads pending here.

        The leader applies the same limit, but may have sent these attempts before it learned of the uploads.
        """
        deliveries = ((it.spec.owner, it.progress) for it in self._deliveries.values())
        if owners := owners_at_delivery_limit(deliveries, self.offer.slots):
            for key in self._run_queue.attempts_with_fetch(owners):
                self._requeue(key, now, DELIVERY_BACKLOG_ERROR)

    def _send_reports(self, now: float) -> None:
        """Send the batched starts and outcomes to the leader if they are due, or set a timer for them."""
        # Throttled calls start only as fast as in-flight calls finish, regardless of free slots.
        parallelism = len(self._running) if self._run_queue.has_throttled_calls else self.offer.slots
        due_at = self._report_batch.due_at(len(self._run_queue), parallelism)
        if due_at is not None and now < due_at:
            self._timers.set("reports", due_at)
        elif due_at is not None:
            self._timers.clear("reports")
            started, finished = self._report_batch.pop_all(now)
            self._send_finished(finished)  # Outcomes go first, so that the leader never shows more runs than slots.
            self._send_started(started)

    def _send_finished(self, finished: list[msg.AttemptEnded]) -> None:
        assert self.leader is not None
        self._effects += [Send(self.leader, message) for message in finished_messages(finished)]

    def _log(self, level: str, event: str, **fields: object) -> None:
        self._effects.append(Log(level, event, fields))


ON_EVENT: dict[type[ev.Event], Callable[[Worker, Any, float], None]] = {
    ev.JournalLoaded: Worker.on_journal_loaded,
    ev.PeerUp: Worker.on_peer_up,
    ev.PeerDown: Worker.on_peer_down,
    ev.NodeIdCollided: Worker.on_node_id_collided,
    ev.Progressed: Worker.on_progressed,
    ev.OfferChanged: Worker.on_offer_changed,
    ev.GpusRenumbered: Worker.on_gpus_renumbered,
    ev.UsageMeasured: Worker.on_usage_measured,
    ev.StopRequested: Worker.on_stop_requested,
    ev.StopForced: Worker.on_stop_forced,
    ev.Ticked: Worker.on_ticked,
}
ON_MESSAGE: dict[type[msg.Message], Callable[[Worker, int, Any, float], None]] = {
    msg.Leading: Worker.on_leading,
    msg.Registered: Worker.on_registered,
    msg.Run: Worker.on_run,
    msg.Cancel: Worker.on_cancel,
    msg.Recall: Worker.on_recall,
    msg.Preempt: Worker.on_preempt,
    msg.Signal: Worker.on_signal,
    msg.Enter: Worker.on_enter,
    msg.DownloadAhead: Worker.on_download_ahead,
    msg.Acknowledged: Worker.on_acknowledged,
}
