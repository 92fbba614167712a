"""Finds cluster-wide problems, and node problems that only another node can see."""

import shlex
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence

from taskd.daemon.shell import Shell, monotonic
from taskd.daemon.status.cluster_view import ClusterViews
from taskd.errors import short_list
from taskd.protocol.messages import id_text
from taskd.scheduler.leader.leader import Leader
from taskd.scheduler.leader.schedules import StuckSchedule
from taskd.scheduler.leader.stalls import find_deadlocks, idle_reservations, stalled_tasks
from taskd.scheduler.leader.worker_registry import KnownWorker
from taskd.scheduler.scheduler import Scheduler
from taskd.schema.problems import NO_LEADER
from taskd.transport.dial_errors import DialCause
from taskd.transport.mesh import PeerView
from taskd.transport.rejected_nodes import VERSION_ADVICE
from taskd.util.formats.problem import Problem
from taskd.util.formats.values import format_duration
from taskd.util.system.time_scale import scaled

CLOCK_OFFSET_S_MAX = 1.0  # Larger clock offsets make timestamps from different nodes confusing.
RECONNECT_S = 10.0  # Time for a node to restart or find a new leader before it counts as lost.
IDLE_RESERVATION_S = 600.0
STOPPED_S = 600.0  # Grace period for a cleanly stopped worker, whose machine may be rebooting.
# Delay before reporting a deadlock. A parent that submits a task and keeps computing often finishes sooner.
DEADLOCK_S = 15.0
NAMES_LISTED_MAX = 5
STAGES = {"catching_up": "catching up"}
SINGLE_DISK_MESSAGE = "no standby is in sync, so accepted tasks are on one disk only"
_NOT_STARTED = ("a task of {owner} does not start, although this worker has a free slot", "see the worker's log")
# The text and the advice for each symptom of a StalledTask.
SYMPTOMS = {
    "not_sent": _NOT_STARTED,
    "not_begun": _NOT_STARTED,
    "idle": ("a task of {owner} makes no progress", "check the disks and the network of that machine"),
    "returned": ("tasks of {owner} cannot start here", "remove the cause; taskd keeps trying"),
    "store_full": (
        "the file store cannot take results of {owner}",
        "the workers keep them, and start no further task with --fetch for this user. To free space, "
        "the user can fetch "
        "finished results and run `taskd clean ID`, and an administrator can check `taskd cluster files`",
    ),
}

NodeProblem = tuple[int | None, Problem]  # the affected node's ID, or None for the whole cluster


class ClusterProblems:
    """Finds problems of other nodes and of the cluster. Only the leader can find most of them."""

    def __init__(
        self,
        shell: Shell,
        views: ClusterViews,
        peers: Callable[[], Sequence[PeerView]],
        files_problems: Callable[[], dict[int | None, str]],
    ) -> None:
        self._shell = shell
        self._views = views
        self._peers = peers
        self._files_problems = files_problems
        self._leader_since: float | None = None  # monotonic

    def find_expensive(self) -> list[NodeProblem]:
        """Find task and schedule problems, which are costly to compute. Call this every few seconds."""
        scheduler = self._shell.node.scheduler
        if scheduler is not None:
            self._views.record_peers_seen()
        if scheduler is None or scheduler.leader is None or not self._shell.is_leader:
            self._leader_since = None
            return []
        if self._leader_since is None:
            self._leader_since = monotonic()
        leader = scheduler.leader
        now_utc = self._shell.utc()
        return [
            *_deadlocks(leader, now_utc),
            *_idle_reservations(leader, now_utc),
            *(() if self._shell.was_commit_late else _stalled_tasks(leader, now_utc)),
            *_failing_workers(leader),
            *_deferred_failures(leader),
            *_overdue_snapshots(leader),
            *_states_on_drained_workers(leader),
            *(_unknown_tasks(leader) if monotonic() >= self._leader_since + RECONNECT_S else ()),
            *_stuck_schedules(leader, now_utc),
        ]

    def find(self) -> Iterator[NodeProblem]:
        """Yield the problems that are cheap to detect (leader, nodes and replication), most urgent first.

        Each comes with the affected node's ID, or None if it concerns the whole cluster.
        """
        scheduler = self._shell.node.scheduler
        if self._shell.leader is None:
            yield None, self._no_leader(scheduler)
        elif scheduler is not None and self._shell.is_leader:
            if (rejection := self._views.rejection_problem()) is not None:
                yield None, rejection
            yield from self._no_usable_worker(scheduler)
            yield from self._missing_replicas(scheduler)
            yield from self._lost_nodes(scheduler)
            yield from self._stopped_workers(scheduler)
            yield from self._flapping_nodes(scheduler)
            yield from self._other_versions()
        yield from self._clock_offsets()

    def _no_leader(self, scheduler: Scheduler | None) -> Problem:
        causes = self._views.dial_causes()
        is_waiting = scheduler is not None and scheduler.election.other_versions.claim_blocked_reason(monotonic())
        advice = VERSION_ADVICE if is_waiting else _advice_without_leader(causes)
        return Problem(NO_LEADER, self._views.no_leader_reason(), advice)

    def _no_usable_worker(self, scheduler: Scheduler) -> Iterator[NodeProblem]:
        """Yield a cluster-wide problem if no worker is connected, or all connected ones are drained."""
        workers = [worker for worker in scheduler.registry if worker.is_connected]
        if not workers:
            yield None, Problem("no_worker", "no worker is connected", "start one: taskd start --role worker")
        elif all(worker.drain_reason is not None for worker in workers):
            names = short_list([it.name for it in workers], NAMES_LISTED_MAX)
            text = f"every connected worker is drained ({names}): no task can start"
            yield None, Problem("no_worker", text, f"taskd node resume {workers[0].name}")

    def _missing_replicas(self, scheduler: Scheduler) -> Iterator[NodeProblem]:
        """Report that no standby is in sync with the tasks, and that archives may be missing on a scheduler."""
        others = [view for view in self._views.schedulers() if view.replication != "leading"]
        if others and scheduler.durability == "local" and not scheduler.outbox.is_shared:
            stages = ", ".join(f"{it.name} is {STAGES.get(it.replication or '', 'away')}" for it in others)
            # While tasks are rejected, it would be wrong to report that they are on one disk.
            summary = SINGLE_DISK_MESSAGE if self._views.rejection_problem() is None else "no standby is in sync"
            yield None, Problem("single_replica", f"{summary} ({stages})", "taskd cluster status")
        for node_id, text in self._files_problems().items():
            yield node_id, Problem("file_replication", text, "run `taskd doctor` on each scheduler")

    def _lost_nodes(self, scheduler: Scheduler) -> Iterator[NodeProblem]:
        """Report workers and schedulers that should be connected but have been offline for RECONNECT_S.

        Stopped and drained workers are excluded. A new leader first gives all nodes that long to find it.
        """
        if self._leader_since is None or monotonic() < self._leader_since + RECONNECT_S:
            return
        seen_utc_by_id = {
            worker.node_id: self._views.seen_utc(worker)
            for worker in _workers_in_service(scheduler)
            if not worker.is_connected
        }
        for view in self._views.schedulers():
            if view.replication == "away":
                seen_utc_by_id[view.node_id] = view.seen or 0.0
        for node in (self._shell.node.info, *(peer.node for peer in self._peers())):
            seen_utc_by_id.pop(node.node_id, None)
        names = set(map(self._views.node_name, seen_utc_by_id))
        name = shlex.quote(names.pop()) if len(names) == 1 else "NAME"  # Machines with the same advice share a line.
        advice = f"check that machine. If it is gone for good: taskd node forget {name}"
        for node_id, seen_utc in seen_utc_by_id.items():
            if abs(self._shell.utc() - seen_utc) >= RECONNECT_S:
                yield node_id, Problem("node_lost", "not connected", advice, since_utc=seen_utc)

    def _stopped_workers(self, scheduler: Scheduler) -> Iterator[NodeProblem]:
        """Report workers that were stopped cleanly and have not come back."""
        if self._leader_since is None or monotonic() < self._leader_since + RECONNECT_S:
            return
        # A machine whose roles changed has a new node ID. Its old ID remains as a stopped worker.
        present = {worker.name for worker in scheduler.registry if worker.is_connected}
        advice = (
            "start it. If it is off on purpose: taskd node drain NAME. If it is gone for good: taskd node forget NAME"
        )
        for worker in scheduler.registry:
            if not worker.has_stopped or worker.drain_reason is not None or worker.name in present:
                continue
            if self._shell.utc() >= max(worker.seen_utc, worker.excused_until_utc) + scaled(STOPPED_S):
                yield (
                    worker.node_id,
                    Problem("node_lost", "stopped, and has not come back", advice, since_utc=worker.seen_utc),
                )

    def _flapping_nodes(self, scheduler: Scheduler) -> Iterator[NodeProblem]:
        """Report the nodes that keep losing their connection.

        This uses the same kind as a lost node, so that a longer outage is not announced as a new problem.
        """
        node_ids = {worker.node_id for worker in _workers_in_service(scheduler)}
        node_ids.update(view.node_id for view in self._views.schedulers())
        advice = "check the network of that machine, and whether its daemon keeps exiting: sudo journalctl -u 'taskd*'"
        now = monotonic()
        for node_id in sorted(node_ids):
            if scheduler.flaps.is_flapping(node_id, now):
                yield node_id, Problem("node_lost", "keeps losing its connection", advice)

    def _other_versions(self) -> Iterator[NodeProblem]:
        """Yield a problem for each connected node that runs a different taskd version than this leader."""
        local_version = self._shell.node.info.version
        for peer in self._peers():
            if peer.node.version != local_version:
                text = f"this node runs version {peer.node.version}, but the leader runs version {local_version}"
                yield peer.node.node_id, Problem("other_version", text, VERSION_ADVICE)

    def _clock_offsets(self) -> Iterator[NodeProblem]:
        """Report each connected node whose clock differs from ours by more than CLOCK_OFFSET_S_MAX."""
        local_name = self._shell.node.info.name  # Identify this node, because the user may have queried another one.
        for peer in self._peers():
            offset_s = peer.clock_offset_s or 0.0
            if abs(offset_s) > CLOCK_OFFSET_S_MAX:
                direction = "ahead of" if offset_s > 0 else "behind"
                text = f"the clock is {format_duration(abs(offset_s))} {direction} that of {local_name}"
                advice = "on both machines: sudo timedatectl set-ntp true"
                yield peer.node.node_id, Problem("clock_offset", text, advice)


def _workers_in_service(scheduler: Scheduler) -> Iterator[KnownWorker]:
    """Yield the workers that should be connected: those that were neither stopped nor drained."""
    for worker in scheduler.registry:
        if not worker.has_stopped and worker.drain_reason is None:
            yield worker


def _deadlocks(leader: Leader, now_utc: float) -> Iterator[NodeProblem]:
    """Report tasks that have waited DEADLOCK_S for capacity held by the very tasks that submitted them."""
    for deadlock in find_deadlocks(leader):
        if now_utc < deadlock.since_utc + DEADLOCK_S:
            continue
        if deadlock.cap is None:
            cause = f"hold the slots or resources that they need, on {short_list(deadlock.workers, NAMES_LISTED_MAX)}"
            remedy = "add a worker"
        elif deadlock.cap[0] == "user":
            cause = "hold all that user_max allows"
            remedy = "raise user_max"
        else:
            kind, name = deadlock.cap
            cause = f"fill the {kind} {name}"
            remedy = f"give the inner tasks another {kind}"
        text = (
            f"tasks of {deadlock.owner} cannot start, because the tasks that submitted them {cause}. "
            "If those tasks wait for them, this is a deadlock"
        )
        advice = f"{remedy}, or cancel one of those tasks: taskd cancel {id_text(deadlock.parents[0])}"
        yield None, Problem("deadlock", text, advice, subject=deadlock.owner, since_utc=deadlock.since_utc)


def _idle_reservations(leader: Leader, now_utc: float) -> Iterator[NodeProblem]:
    """Report workers whose slots stay idle because they are reserved for a large task that does not fit yet."""
    for idle in idle_reservations(leader, now_utc, scaled(IDLE_RESERVATION_S)):
        slots = "a slot stays" if idle.idle_slots == 1 else f"{idle.idle_slots} slots stay"
        text = f"{slots} idle while tasks wait, because this worker is reserved for a task of {idle.owner}"
        advice = f"wait for the tasks that run there, or cancel them or that task: taskd cancel {id_text(idle.task)}"
        yield idle.node_id, Problem("idle_reservation", text, advice, since_utc=idle.since_utc)


def _stalled_tasks(leader: Leader, now_utc: float) -> Iterator[NodeProblem]:
    """Report tasks that do not start or make no progress, one problem per worker and owner.

    A full file store is attributed to the leader, not the worker.
    """
    for stalled in stalled_tasks(leader, now_utc):
        text, remedy = SYMPTOMS[stalled.symptom]
        problem = Problem(
            "no_progress",
            text.format(owner=stalled.owner),
            f"{remedy}. See also: taskd show {id_text(stalled.task)}",
            subject=stalled.owner,
            since_utc=stalled.since_utc,
            detail=stalled.detail,
            owner=stalled.owner,
        )
        yield leader.term.node_id if stalled.symptom == "store_full" else stalled.node_id, problem


def _deferred_failures(leader: Leader) -> Iterator[NodeProblem]:
    """Report each disconnected worker whose tasks are kept waiting instead of being failed as lost.

    Failing them is deferred while a scheduler is missing, because the worker may still be running them on the other
    side of a network partition.
    """
    tasks = leader.task_cache.deferred.values()
    counts = Counter(worker for task in tasks for worker in leader.deferred_failures.awaited_workers(task))
    for worker, count in counts.items():
        if worker.is_connected:
            continue
        subject = "a task waits" if count == 1 else f"{count:,} tasks wait"
        text = f"{subject} instead of failing: a scheduler is missing, so this worker may be running behind a partition"
        advice = (
            "reconnect the machine, or cancel the tasks (see `taskd list --state waiting`). "
            f"If it is gone for good: taskd node forget {shlex.quote(worker.name)}"
        )
        yield worker.node_id, Problem("deferred_failure", text, advice)


def _overdue_snapshots(leader: Leader) -> Iterator[NodeProblem]:
    """Report `resume` tasks that have no recent snapshot, one problem per worker and owner."""
    tasks = {
        (it.record.attempts[-1].worker, it.spec.owner): it for it in leader.lifecycle.tasks_with_snapshot_problems()
    }
    for (node_id, owner), task in tasks.items():
        text = f"a task of {owner} with --resume has no recent snapshot, so its work would be lost with this machine"
        advice = f"taskd show {id_text(task.id)}"
        detail = leader.lifecycle.snapshot_problem(task)
        yield node_id, Problem("no_snapshot", text, advice, subject=owner, detail=detail, owner=owner)


def _states_on_drained_workers(leader: Leader) -> Iterator[NodeProblem]:
    """Report tasks that would wait forever because the worker with their latest state is drained."""
    for side_queue in leader.task_cache.queue.side_queues():
        task = side_queue.first()
        worker = leader.rules.awaited_worker(task) if task is not None else None
        if task is not None and worker is not None and worker.drain_reason is not None:
            owner = task.spec.owner
            text = (
                f"a task of {owner} waits for this drained worker, the only one with the latest state of its directory"
            )
            advice = (
                f"taskd node resume {worker.name}. If the worker stays offline, the task starts from its last snapshot"
            )
            yield worker.node_id, Problem("no_snapshot", text, advice, subject=f"{owner}, waiting", owner=owner)


def _failing_workers(leader: Leader) -> Iterator[NodeProblem]:
    """Report workers on which an owner's tasks keep failing, one problem per worker and owner.

    The task's type and error are private, so they go in the detail.
    """
    for failing in leader.failing_workers.reportable():
        text = f"{'tasks of a sweep' if failing.is_sweep else 'calls'} of {failing.owner} fail here"
        if failing.succeeds_elsewhere:
            text += ", but succeed on other workers"
        advice = (
            f"see the error: taskd show {id_text(failing.last_task)}. "
            "This problem clears when a probe succeeds there. "
            f"After a repair, make the next task a probe: taskd node resume {leader.registry.name_of(failing.node_id)}"
        )
        detail = failing.last_error if failing.is_sweep else f"{failing.type}: {failing.last_error}"
        problem = Problem("failing_worker", text, advice, subject=failing.owner, detail=detail, owner=failing.owner)
        yield failing.node_id, problem


def _unknown_tasks(leader: Leader) -> Iterator[NodeProblem]:
    """Report workers that hold attempts unknown to this leader, for example after a restore from a backup."""
    for worker in leader.registry:
        if worker.is_connected and worker.foreign_attempts:
            count = "a task" if len(worker.foreign_attempts) == 1 else f"{len(worker.foreign_attempts):,} tasks"
            text = f"the worker holds {count} that this leader does not know, and cannot list or cancel"
            advice = "bring back the scheduler that is offline. After a restore, wait: their results will be dropped"
            yield worker.node_id, Problem("unknown_tasks", text, advice)


def _stuck_schedules(leader: Leader, now_utc: float) -> Iterator[NodeProblem]:
    """Report schedules that cannot run.

    There is one problem per owner, so that one user cannot fill the list. Schedule names are private.
    """
    by_owner: dict[str, list[StuckSchedule]] = defaultdict(list)
    for stuck in leader.schedules.stuck_schedules(now_utc):
        by_owner[stuck.owner].append(stuck)
    for owner, schedules in sorted(by_owner.items()):
        count = "a schedule" if len(schedules) == 1 else f"{len(schedules):,} schedules"
        problem = Problem(
            "schedule",
            f"{count} of {owner} cannot run",
            f"as {owner} or an administrator: taskd schedule list",
            subject=owner,
            detail="; ".join(f"{stuck.name}: {stuck.reason}" for stuck in schedules[:NAMES_LISTED_MAX]),
            owner=owner,
        )
        yield None, problem


def _advice_without_leader(causes: set[DialCause]) -> str:
    """Return advice for a node that finds no leader, given why its connections to schedulers failed."""
    if DialCause.KEY in causes:
        return "if that is your scheduler: `taskd key show --role worker` there, and `taskd key import --force` here"
    if DialCause.VERSION in causes:
        return VERSION_ADVICE
    if DialCause.NO_RESPONSE in causes:
        return "start the scheduler there, or open its port in the firewall"
    if DialCause.NO_ADDRESS in causes:
        return "correct the name in --join or [network] join, or check the name server: getent hosts NAME"
    return "start a scheduler, or see its log"
