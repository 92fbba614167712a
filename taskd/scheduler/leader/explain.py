"""Explains why a task is waiting: a reason code, a message, and what each worker is missing for it.

In this module, `capable` workers could run the task when idle, `position` is the number of ready tasks ahead of it, and
`no_files_text` is the message for a worker that cannot reach the leader's file server.
"""

import shlex
from collections import Counter
from collections.abc import Iterable
from difflib import get_close_matches
from itertools import takewhile

from msgspec import Struct
from msgspec.structs import replace

from taskd.core.tasks.arrays import array_task_index
from taskd.core.tasks.constraints import FILES_LABEL, PYTHON_LABEL, Constraint, matches, mixes_size_and_number
from taskd.core.tasks.devices import WHOLE_DEVICE
from taskd.core.tasks.privilege_guards import REJECTION_REASONS, SUBMITTERS_LABEL
from taskd.core.tasks.scheduling_class import Blocker, SchedulingClass
from taskd.core.tasks.spec import MILLI_PER_UNIT, Outcome, TaskState, decode_report
from taskd.core.tasks.task import Task
from taskd.errors import short_list
from taskd.protocol.messages import ATTEMPTS_MAX, EMPTY_OFFER, AttemptProgress
from taskd.scheduler.leader.arrays import Arrays
from taskd.scheduler.leader.avoidance import avoidance_duration_s, avoidance_start_utc
from taskd.scheduler.leader.leader import Leader
from taskd.scheduler.leader.memory_estimates import MemoryEstimator
from taskd.scheduler.leader.placement_rules import REBOOT_S_MAX, PlacementRule, PlacementRules
from taskd.scheduler.leader.rejections import LISTED_NAMES_MAX
from taskd.scheduler.leader.stalls import find_deadlock_for
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry
from taskd.scheduler.scheduler import Scheduler

_HAS_FILES = Constraint(FILES_LABEL, "has")
_OUTCOME_TEXTS = {
    Outcome.SIGNAL: "was killed by a signal",
    Outcome.OOM: "ran out of memory",
    Outcome.TIMEOUT: "took too long",
    Outcome.LOST: "was lost with its worker",
    Outcome.SPAWN_FAILED: "could not start",
    Outcome.UNAVAILABLE: "got a 503 response, which uses no retry",
}
_RULE_TEXTS = {
    PlacementRule.STATE: "has capacity, but does not have the newest state of the task",
    PlacementRule.AVOIDANCE: "has capacity, but the task has failed there",
    PlacementRule.BACKOFF: "has capacity, but could not start or serve such a task",
    PlacementRule.MISS: "has capacity, but is missing its program",
    PlacementRule.FAILURES: "has capacity, but receives only probes: several such tasks in a row have failed there",
    PlacementRule.MEMORY: "has a free slot, but too little memory",
    PlacementRule.DELIVERIES: "has capacity, but earlier results of this user are not stored yet",
    PlacementRule.RESERVATION: "is reserved for a larger task",
}


class WorkerFit(Struct, frozen=True):
    """Whether a task fits one worker, and if not, why.

    `ever` is whether the worker could run the task when idle and connected, or None if it is disconnected and its offer
    is unknown.
    """

    node_id: int
    name: str
    fits: bool
    ever: bool | None
    reason: str
    is_connected: bool = True
    runs_as_owner: bool | None = None


class WaitReason(Struct, frozen=True):
    """Why a task is waiting.

    `until_utc` is when the reason clears on its own. `position` is how many ready tasks are ahead, among those that a
    connected worker could run.
    """

    reason: str
    text: str
    position: int | None = None
    until_utc: float | None = None
    fits: tuple[WorkerFit, ...] = ()


def explain(scheduler: Scheduler, task: Task) -> WaitReason:
    """Explain why this unfinished task has not advanced.

    Reasons: BeginTime, Dependency, ArrayTasks, Backoff, NoHandler, NoMatchingNode, WorkerClosed, Resources, MayHaveRun,
    QueuePaused, QueueFull, QueueRate, Limit, Share, Priority, Starting, Reservation, WorkerReserved, WorkerExcluded,
    FailedThere, CannotStart, NoProgram, Deadlock, Assigned, Setup, Running, Blocked, Delivery, Deliveries, Cancelling,
    WorkerAway, Memory, UserMax, Preemption, Preempting, StateElsewhere, MayStillRun. An open array has the reason of
    its first waiting task, or else ArrayTasks.
    """
    if task.state is TaskState.WAITING and scheduler.leader is not None:
        return WaitReason("Dependency", scheduler.leader.dependencies.wait_text(task.id))
    if task.state is TaskState.OPEN and scheduler.leader is not None:
        return _explain_array(scheduler, scheduler.leader.arrays, task)
    if task.state is TaskState.DEFERRED and scheduler.leader is not None:
        return _explain_deferred(scheduler.leader, task)
    if task.state is TaskState.SCHEDULED:
        return WaitReason("BeginTime", "its start time (--at, --delay) has not come yet", until_utc=task.record.due_utc)
    if task.state is TaskState.RETRYING:
        last = task.record.attempts[-1]
        outcome_text = "failed" if last.outcome is None else _OUTCOME_TEXTS.get(last.outcome, "failed")
        return WaitReason(
            "Backoff", f"attempt {last.number} {outcome_text}; it will be tried again", until_utc=task.record.due_utc
        )
    if task.record.attempts and task.key is not None:
        wait_reason = _explain_active_attempt(scheduler, task)
    else:
        assert task.scheduling_class is not None
        wait_reason = explain_ready(scheduler, task.scheduling_class, task)
    wait_reason = _with_last_rejection(scheduler, task, wait_reason)
    is_waiting = task.state in (TaskState.QUEUED, TaskState.ASSIGNED)
    if (
        is_waiting
        and scheduler.leader is not None
        and (awaited := scheduler.leader.rules.rejections.describe_awaited_workers(task))
    ):
        return replace(wait_reason, text=f"{wait_reason.text}. {awaited}")
    return wait_reason


def _explain_deferred(leader: Leader, task: Task) -> WaitReason:
    """Explain why a task's failure is deferred: its command was presumed lost, but may still be running."""
    absent = [worker.name for worker in leader.deferred_failures.awaited_workers(task) if not worker.is_connected]
    if not absent:
        return WaitReason("MayStillRun", "its command no longer runs, and its result is about to be recorded")
    text = (
        f"its command may still run on {short_list(absent, LISTED_NAMES_MAX)}, behind a network partition, "
        "so its failure is "
        f"deferred while a scheduler is missing. If that machine is gone for good: taskd node forget {absent[0]}"
    )
    return WaitReason("MayStillRun", text)


def _with_last_rejection(scheduler: Scheduler, task: Task, wait_reason: WaitReason) -> WaitReason:
    """Add a worker's error to the explanation, if that worker rejected the task and will try it again."""
    attempts = task.record.attempts
    last = next((attempt for attempt in reversed(attempts) if attempt.outcome is not None), None)
    if last is None or last.outcome is not Outcome.RETURNED:
        return wait_reason
    error = decode_report(last.report).error
    if error is None:
        return wait_reason
    text = f"{scheduler.registry.name_of(last.worker)} could not start it: {error.message}"
    if wait_reason.reason == PlacementRule.BACKOFF.value:
        return replace(wait_reason, text=f"{text}. It is tried again after a pause")
    if wait_reason.reason == "Assigned" and attempts[-1].worker == last.worker:
        return replace(wait_reason, text=f"{text}. It was sent there again")
    return wait_reason


def _explain_array(scheduler: Scheduler, arrays: Arrays, array: Task) -> WaitReason:
    """Explain an open array: its progress, and the reason of its first waiting task."""
    text = arrays.progress_text(array.id)
    first = arrays.first_waiting(array.id)
    if first is None:
        return WaitReason("ArrayTasks", text)
    if (array_task := scheduler.task_cache.tasks.get(first)) is not None:
        wait_reason = explain(scheduler, array_task)
    else:  # It has no row yet, or is only on disk, behind many other tasks.
        wait_reason = explain_ready(scheduler, scheduler.task_cache.queue.class_of(array.spec))
    return replace(wait_reason, text=f"{text}; number {array_task_index(first)}: {wait_reason.text}")


def _explain_active_attempt(scheduler: Scheduler, task: Task) -> WaitReason:
    """Explain what a task that was dispatched to a worker is doing or waiting for."""
    attempt = task.record.attempts[-1]
    worker = scheduler.registry.get(attempt.worker)
    worker_name = worker.name if worker is not None else str(attempt.worker)
    if worker is None or not worker.is_connected:
        consequence = "fails" if task.spec.on_lost == "fail" else "runs elsewhere"
        text = f"{worker_name} is not connected; if it does not come back, the task {consequence}"
        if task.spec.on_lost == "fail" and task.spec.type == "command":
            text += ", or waits while a scheduler is missing"
        return WaitReason("WorkerAway", text, until_utc=scheduler.grace_deadline_utc(task))
    if task.progress is not None and task.progress.is_delivery:
        is_cancelled = scheduler.leader is not None and scheduler.leader.was_cancelled_by_user(task)
        advice = ". To discard its files, cancel it again" if is_cancelled else ""
        return WaitReason("Delivery", f"its command has exited, and {worker_name} {_phase_text(task.progress)}{advice}")
    if task.state is TaskState.CANCELLING:
        return WaitReason("Cancelling", f"it is being stopped on {worker_name}")
    if task.preemption_reason:
        return WaitReason(
            "Preempting", f"it is being stopped on {worker_name}, and will resume: {task.preemption_reason}"
        )
    if task.progress is not None and task.progress.phase:
        reason = "Setup" if task.progress.is_setup else "Blocked"
        return WaitReason(reason, f"{worker_name} {_phase_text(task.progress)}")
    if task.state is TaskState.RUNNING:
        return _explain_running(task, worker_name)
    if text := _deadlock_text(scheduler, task):
        return WaitReason("Deadlock", text)
    return _explain_assigned(scheduler, task, worker)


def _explain_assigned(scheduler: Scheduler, task: Task, worker: KnownWorker) -> WaitReason:
    """Explain why a connected worker has not started a task that was assigned to it."""
    assert task.scheduling_class is not None
    tasks_ahead = list(takewhile(lambda other: other is not task, worker.unstarted_tasks))
    shortages = worker.missing_resources(task.scheduling_class, worker.started_tasks + tasks_ahead)
    if not shortages:
        return WaitReason(
            "Assigned", f"it was sent to {worker.name}, which has capacity for it and has not started it yet"
        )
    needed = "a free slot" if shortages == ["slots"] else f"free {' and '.join(shortages)}"
    text = f"it waits at {worker.name} for {needed}"
    if scheduler.leader is not None:
        text = "; ".join(
            [text, *_blocking_rule_texts(_blocking_rules(scheduler.leader.rules, task, scheduler.registry))]
        )
    return WaitReason("Assigned", text)


def _deadlock_text(scheduler: Scheduler, task: Task | None) -> str:
    """Describe the deadlock that a task is in; empty if there is none."""
    if scheduler.leader is None or task is None:
        return ""
    deadlock = find_deadlock_for(scheduler.leader, task)
    if deadlock is None:
        return ""
    if deadlock.cap is not None:
        kind, name = deadlock.cap
        blocker = "its owner's user_max" if kind == "user" else f"the {kind} {name}"
        fix = "raise user_max" if kind == "user" else f"give the inner tasks another {kind}"
        return (
            f"a running task submitted it, and {blocker} is full of tasks with unfinished tasks of their own. "
            f"If they wait for those tasks, it is a deadlock: cancel one, or {fix}"
        )
    worker_names = short_list(deadlock.workers, LISTED_NAMES_MAX)
    return (
        f"a running task submitted it, and everything it could use is held by tasks with unfinished tasks of their own "
        f"({len(deadlock.parents)} on {worker_names}). "
        "If they wait for those tasks, it is a deadlock: cancel one, or add slots"
    )


def explain_ready(scheduler: Scheduler, scheduling_class: SchedulingClass, task: Task | None = None) -> WaitReason:
    """Explain why a scheduling class's ready tasks are waiting.

    The queue position is slow to compute, so it is set only if `task` is given.
    """
    workers = sorted(scheduler.registry, key=lambda worker: worker.node_id)
    no_files_text = (
        f"cannot reach port {scheduler.leadership.files_port} of the leader for files: open it in the firewall"
    )
    fits = tuple(_worker_fit(worker, scheduling_class, no_files_text) for worker in workers)
    connected = [worker for worker in workers if worker.is_connected]
    queue = scheduler.task_cache.queue
    position = _queue_position(scheduler, task, scheduling_class, connected) if task is not None else None
    capable = [worker for worker in connected if worker.could_run(scheduling_class)]
    if (wait_reason := _explain_no_worker(scheduling_class, connected, capable, fits, no_files_text)) is not None:
        return replace(wait_reason, position=position, fits=fits)
    if queue.is_on_hold(scheduling_class):
        text = "another scheduler is offline and may know that it has run, and on_lost is fail"
        return WaitReason("MayHaveRun", text, position, queue.held_until_utc, fits)
    wait_reason = _explain_queued(
        scheduler, scheduling_class, task or queue.first_task(scheduling_class), position, fits
    )
    if wait_reason.reason == "Resources" and (excluded_gpus_text := _excluded_gpus_text(connected, scheduling_class)):
        wait_reason = replace(wait_reason, text=f"{wait_reason.text}; {excluded_gpus_text}")
    if (
        task is not None
        and scheduler.leader is not None
        and wait_reason.reason in ("Resources", "Reservation", "Share")
    ):
        return _with_holders(wait_reason, task, scheduling_class, capable, scheduler.leader)
    return wait_reason


def _queue_position(
    scheduler: Scheduler, task: Task, scheduling_class: SchedulingClass, connected: list[KnownWorker]
) -> int | None:
    """Count the ready tasks that are ahead of this one."""
    policy = scheduler.registry.policy

    def compare(other: SchedulingClass) -> int:
        """Return which tasks of `other` are ahead: all (positive), none (negative), or better-ranked ones (0)."""
        # Tasks that no worker can run do not delay others. If no worker is connected, all tasks count.
        if connected and not any(worker.could_run(other) for worker in connected):
            return -1
        if priority_difference := policy.priority(other) - policy.priority(scheduling_class):
            return priority_difference
        # With fair share, the tasks of other owners have no fixed place ahead of this task.
        return -1 if policy.is_fair and other.owner != scheduling_class.owner else 0

    return scheduler.task_cache.queue.position(task, compare)


def _explain_no_worker(
    scheduling_class: SchedulingClass,
    connected: list[KnownWorker],
    capable: list[KnownWorker],
    fits: tuple[WorkerFit, ...],
    no_files_text: str,
) -> WaitReason | None:
    """Explain why no worker would take a task of this class even when idle. Returns None if one would.

    Args:
        capable: The connected workers that meet the class's requirements, even if drained or unavailable.
        fits: The per-worker explanations, including those of disconnected workers.
        no_files_text: The message for a worker that cannot reach the leader's file server.
    """
    if not connected:
        return WaitReason("NoMatchingNode", _none_connected_text(fits))
    of_type = [worker for worker in connected if scheduling_class.type in worker.types]
    if not of_type:
        if down := [worker.name for worker in connected if scheduling_class.type in worker.services]:
            text = (
                f"the service for {scheduling_class.type!r} accepts no connections on "
                f"{short_list(down, LISTED_NAMES_MAX)}"
            )
            return WaitReason("NoHandler", text)
        hint = _suggest_type(scheduling_class.type, connected)
        return WaitReason("NoHandler", f"no connected worker has a handler for {scheduling_class.type!r}{hint}")
    if not capable:
        if excluded_gpus_text := _excluded_gpus_text(connected, scheduling_class):
            return WaitReason("Resources", f"it waits while {excluded_gpus_text}")
        return WaitReason("NoMatchingNode", _no_capable_worker_text(of_type, scheduling_class, no_files_text))
    if any(worker.is_available for worker in capable):
        return None
    if unavailable := [worker for worker in capable if worker.offer.unavailable_reason and worker.drain_reason is None]:
        texts = [f"{worker.name} is {worker.offer.unavailable_reason}" for worker in unavailable]
        return WaitReason("WorkerClosed", short_list(texts, LISTED_NAMES_MAX))
    return WaitReason("NoMatchingNode", "every worker that could run it is drained")


def _with_holders(
    wait_reason: WaitReason,
    waiting: Task,
    scheduling_class: SchedulingClass,
    capable: list[KnownWorker],
    leader: Leader,
) -> WaitReason:
    """Extend an explanation with the other users who hold the resource that the waiting task is most short of.

    Only users who have held it for at least a minute are listed. The text also says whether their tasks may be
    preempted.
    """
    capable = [worker for worker in capable if worker.is_available]
    resource = _scarcest_resource(scheduling_class, capable)
    if resource == "slots" and not any(worker.takes_slot(scheduling_class.type) for worker in capable):
        return wait_reason
    amount_by_owner = Counter[str]()
    held_s: dict[str, float] = {}
    holding_tasks: list[Task] = []
    now_utc = leader.rules.now_utc
    for worker in capable:
        for task in worker.active_tasks:
            owner = task.spec.owner
            assert task.scheduling_class is not None
            if owner == scheduling_class.owner:
                continue
            slots = MILLI_PER_UNIT if worker.takes_slot(task.spec.type) else 0
            amounts = {**worker.resource_amounts(task.scheduling_class), "slots": slots}
            if amount := amounts.get(resource):
                amount_by_owner[owner] += amount
                holding_tasks.append(task)
                held_s[owner] = max(held_s.get(owner, 0.0), now_utc - task.record.attempts[-1].dispatched_utc)
    holder_texts = [
        f"{owner} holds {_format_quantity(resource, amount)} (for {_format_rough_duration(held_s[owner])})"
        for owner, amount in amount_by_owner.most_common()
        if held_s[owner] >= 60
    ]
    if not holder_texts:
        return wait_reason
    text = f"{wait_reason.text}; {short_list(holder_texts, LISTED_NAMES_MAX)}"
    if preemption_note := leader.preemption.explain_delay(waiting, holding_tasks, now_utc):
        text += f"; {preemption_note}"
    if wait_reason.reason == "Reservation" or wait_reason.position == 0:
        text += "; this task is next"
    return replace(wait_reason, text=text)


def _scarcest_resource(scheduling_class: SchedulingClass, workers: list[KnownWorker]) -> str:
    """Return the resource that is short on the most workers. GPUs win a tie. "slots" if no resource is short."""
    shortages = Counter[str]()
    for worker in workers:
        for name, amount in scheduling_class.needs:
            if worker.shortfall(name, amount):
                shortages[name] += 1
    return max(shortages, key=lambda name: (shortages[name], name == "gpus"), default="slots")


def _format_rough_duration(seconds: float) -> str:
    """Format a duration of at least a minute, rounded down coarsely.

    The text must rarely change, because clients print each new version.
    """
    minutes = int(seconds // 60)
    if minutes >= 60:
        return f"over {minutes // 60} h"
    if minutes >= 10:
        return f"over {minutes // 10 * 10} min"
    return "over 1 min"


def _no_capable_worker_text(workers: list[KnownWorker], scheduling_class: SchedulingClass, no_files_text: str) -> str:
    """Explain why none of these workers could run such a task, using the worker that comes closest."""
    user_constraints = [constraint for constraint in scheduling_class.constraints if constraint != _HAS_FILES]

    def is_forbidden(worker: KnownWorker) -> bool:
        """Whether a security rule or the firewall excludes this worker, as opposed to insufficient resources."""
        return _unable_reason(worker, scheduling_class, no_files_text) in (*REJECTION_REASONS.values(), no_files_text)

    def closeness(worker: KnownWorker) -> list[int]:
        """Return a sort key that is greater the closer this worker comes to being able to run the task."""
        met = sum(matches(constraint, worker.offer.labels) for constraint in user_constraints)
        amounts = [worker.offer.full_capacity.get(name, 0) for name, _ in scheduling_class.needs]
        return [met, is_forbidden(worker), *amounts]

    best = max(workers, key=closeness)
    verb = "may" if is_forbidden(best) else "could ever"
    text = f"no connected worker {verb} run it: {best.name} {_unable_reason(best, scheduling_class, no_files_text)}"
    if scheduling_class.needs_gpus and not any(worker.offer.full_capacity.get("gpus") for worker in workers):
        text += ". If taskd has not found the GPUs of a machine, set [worker] gpus there"
    return text


def _explain_queued(
    scheduler: Scheduler,
    scheduling_class: SchedulingClass,
    task: Task | None,
    position: int | None,
    fits: tuple[WorkerFit, ...],
) -> WaitReason:
    """Explain why a task is waiting although at least one worker is allowed to take it."""
    if text := _deadlock_text(scheduler, task):
        return WaitReason("Deadlock", text, fits=fits)
    if (blocker := scheduler.registry.policy.blocking_limit(scheduling_class)) is not None:
        return WaitReason(*_explain_blocker(blocker, scheduling_class, scheduler.registry), fits=fits)
    capable = [worker for worker in scheduler.registry if worker.is_connected and worker.could_run(scheduling_class)]
    if scheduler.leader is not None and task is not None:
        wait_reason = _explain_rules(scheduler.leader.rules, task, capable, position, fits)
        if wait_reason is not None:
            return wait_reason
    if text := _fair_share_text(scheduler, scheduling_class, capable):
        return WaitReason("Share", text, fits=fits)
    if position and any(fit.fits for fit in fits):
        return WaitReason("Priority", _tasks_ahead_text(position), position, fits=fits)
    if any(fit.fits for fit in fits):
        return WaitReason("Starting", "it will start shortly", position, fits=fits)
    text = "every worker that could run it is busy" + (f", and {_tasks_ahead_text(position)}" if position else "")
    return WaitReason("Resources", text, position, fits=fits)


def _excluded_gpus_text(workers: list[KnownWorker], scheduling_class: SchedulingClass) -> str:
    """List the workers whose GPUs would suit these tasks but are currently excluded, and why. Empty if none."""
    if not scheduling_class.needs_gpus and not scheduling_class.is_exclusive:
        return ""
    descriptions = [
        f"{worker.offer.excluded_reason} on {worker.name}"
        for worker in workers
        if worker.offer.excluded_reason and worker.could_run_later(scheduling_class)
    ]
    if not descriptions:
        return ""
    return f"GPUs are {short_list(descriptions, LISTED_NAMES_MAX)}"


def _explain_rules(
    rules: PlacementRules, task: Task, capable: list[KnownWorker], position: int | None, fits: tuple[WorkerFit, ...]
) -> WaitReason | None:
    """Explain a wait caused by a reservation for this task or by a placement rule, or return None.

    `capable` are the workers that could run the task when idle.
    """
    rule_by_worker = _blocking_rules(rules, task, capable)
    reserved = rules.reservations.worker_for(task)
    fits = _fits_under_rules(fits, rule_by_worker, reserved)
    if reserved is not None and rules.reservations.by_worker[reserved].is_pinned:
        owners = sorted({other.spec.owner for other in reserved.active_tasks if other.preemption_reason})
        text = (
            f"it is next: tasks of {short_list(owners, LISTED_NAMES_MAX) or 'others'} on {reserved.name} are being "
            "preempted"
        )
        return WaitReason("Preemption", text, position, fits=fits)
    awaited_worker = rules.awaited_worker(task)
    if awaited_worker is not None and awaited_worker not in rule_by_worker:
        text = f"it waits for {awaited_worker.name}, the only worker with the newest state of its directory"
        if not awaited_worker.is_connected:
            text += (
                f". That worker is offline, and is awaited for up to {REBOOT_S_MAX / 60:g} minutes. "
                f"To start from the last snapshot now: taskd node forget {shlex.quote(awaited_worker.name)}"
            )
        elif awaited_worker not in capable and awaited_worker.offer.excluded_reason:
            text += f". Its GPUs are {awaited_worker.offer.excluded_reason}"
            text += f". If it goes offline, the task starts from its last snapshot after {REBOOT_S_MAX / 60:g} minutes"
        return WaitReason(PlacementRule.STATE.value, text, position, fits=fits)
    if full := [worker for worker, rule in rule_by_worker.items() if rule is PlacementRule.MEMORY]:
        return WaitReason("Memory", _memory_text(rules.memory, task, full), position, fits=fits)
    if delivering := [worker for worker, rule in rule_by_worker.items() if rule is PlacementRule.DELIVERIES]:
        return WaitReason("Deliveries", _deliveries_text(task.spec.owner, delivering), position, fits=fits)
    if reserved is not None:
        assert task.scheduling_class is not None
        text = f"{reserved.name} is reserved for it"
        if fragmented := _fragmentation_text(reserved, task.scheduling_class):
            text += f"; {reserved.name} {fragmented}"
        return WaitReason("Reservation", text, position, fits=fits)
    if not rule_by_worker:
        return None
    rule = next(iter(rule_by_worker.values()))
    until_utc = avoidance_start_utc(task) + avoidance_duration_s(task) if rule is PlacementRule.AVOIDANCE else None
    awaited = "the end of a pause" if rule is PlacementRule.BACKOFF else "another worker"
    return WaitReason(
        rule.value,
        f"it waits for {awaited}: {'; '.join(_blocking_rule_texts(rule_by_worker))}",
        position,
        until_utc,
        fits,
    )


def _fits_under_rules(
    fits: tuple[WorkerFit, ...], rule_by_worker: dict[KnownWorker, PlacementRule], reserved: KnownWorker | None
) -> tuple[WorkerFit, ...]:
    """Mark workers as not fitting if a placement rule excludes them or they are reserved for the task."""
    texts = {worker.node_id: _RULE_TEXTS[rule] for worker, rule in rule_by_worker.items()}
    if reserved is not None:
        texts[reserved.node_id] = "is reserved for it"
    return tuple(replace(fit, fits=False, reason=texts[fit.node_id]) if fit.node_id in texts else fit for fit in fits)


def _deliveries_text(owner: str, workers: list[KnownWorker]) -> str:
    """Explain that a task is waiting for these workers to upload its owner's earlier results."""
    owner_deliveries = (task for worker in workers for task in worker.deliveries.values() if task.spec.owner == owner)
    if any(task.progress is not None and task.progress.is_store_full for task in owner_deliveries):
        return (
            f"the file store does not have enough space for earlier results of {owner}: use taskd clean, "
            "or raise files_max"
        )
    return (
        f"earlier results of {owner} are still being uploaded from "
        f"{short_list([worker.name for worker in workers], LISTED_NAMES_MAX)}"
    )


def _memory_text(memory: MemoryEstimator, task: Task, full: list[KnownWorker]) -> str:
    """Explain that a task cannot use the free slots of the workers in `full`, because they are low on memory."""
    estimate = memory.estimate(task)
    size = f"{estimate / (1 << 30):,.1f} GiB"
    if task.needs_whole_machine:
        return "it was killed twice for lack of memory, and waits to run alone on the largest machine"
    if not estimate:
        return f"other tasks need the memory of {short_list([worker.name for worker in full], LISTED_NAMES_MAX)}"
    if task.spec.array_task is None or estimate == task.record.memory_bytes:
        return f"it was killed for lack of memory, and waits for {size}, or for a whole machine"
    capacities = [
        f"{worker.name} has capacity for {len(worker.tasks_in_array(task.spec.array_task.array))}" for worker in full
    ]
    return f"tasks of this sweep need about {size}; {short_list(capacities, LISTED_NAMES_MAX)}"


def _blocking_rules(
    rules: PlacementRules, task: Task, workers: Iterable[KnownWorker]
) -> dict[KnownWorker, PlacementRule]:
    """Map each worker that has capacity for a task, but is excluded by a placement rule, to that rule."""
    assert task.scheduling_class is not None
    with_capacity = [worker for worker in workers if worker.is_available and worker.could_start(task.scheduling_class)]
    return {worker: rule for worker in with_capacity if (rule := rules.blocking_rule(task, worker)) is not None}


def _blocking_rule_texts(rule_by_worker: dict[KnownWorker, PlacementRule]) -> list[str]:
    return [f"{worker.name} {_RULE_TEXTS[rule]}" for worker, rule in rule_by_worker.items()][:LISTED_NAMES_MAX]


def _explain_blocker(blocker: Blocker, scheduling_class: SchedulingClass, registry: WorkerRegistry) -> tuple[str, str]:
    """Return the reason code and message for a queue or limit that blocks these tasks."""
    kind, name = blocker
    if kind == "user":
        policy = registry.policy
        if resource := policy.exceeded_user_max(scheduling_class, ignore_held=True):
            return "UserMax", f"it cannot start until this limit is raised: {policy.describe_user_max(resource)}"
        return "UserMax", policy.describe_user_max(policy.exceeded_user_max(scheduling_class))
    if kind == "rate":
        rate = registry.policy.queues[name].rate
        return "QueueRate", f"its queue {name} starts one task every {1 / (rate or 1):.3g} s"
    if kind == "queue":
        settings = registry.policy.queues[name]
        if settings.paused:
            return (
                "QueuePaused",
                f"its queue {name} is paused; to resume it: taskd queue resume {shlex.quote(name)}",
            )
        return (
            "QueueFull",
            f"its queue {name} runs at most {settings.max_concurrent} at a time, and that limit is reached",
        )
    return "Limit", _limit_text(name, scheduling_class, registry)


def _limit_text(name: str, scheduling_class: SchedulingClass, registry: WorkerRegistry) -> str:
    """Describe how many tasks hold the limit `name`, and which owner has the most."""
    holders = registry.limit_holders()[name]
    ((main_owner, count),) = holders.most_common(1)
    total = holders.total()
    tasks = "1 task holds it" if total == 1 else f"{total} tasks hold it"
    whose = f"{count} of them are"
    if count == total:
        whose = "all of them are" if total > 1 else "it is"
    return f"it waits for the limit {name}:{dict(scheduling_class.limits)[name]}: {tasks}, {whose} {main_owner}'s"


def _fair_share_text(scheduler: Scheduler, scheduling_class: SchedulingClass, capable: list[KnownWorker]) -> str:
    """List the owners who may go first because their share is no larger than this owner's. Empty if none."""
    policy = scheduler.registry.policy
    if not policy.is_fair:
        return ""
    scheduler.registry.count_totals()
    owner_share = policy.placement_share(scheduling_class)
    pool = policy.service_pools.get(scheduling_class.type)
    priority = policy.priority(scheduling_class)
    rivals: dict[str, float] = {}  # the share of each owner who waits for the same workers
    for other in scheduler.task_cache.queue.waiting_counts():
        if other.owner == scheduling_class.owner or policy.priority(other) != priority:
            continue
        may_start = policy.blocking_limit(other) is None
        shares_pool = policy.service_pools.get(other.type) == pool
        if may_start and shares_pool and any(worker.could_run(other) for worker in capable):
            rivals[other.owner] = policy.placement_share(other)
    smaller_shares = sorted((share, owner) for owner, share in rivals.items() if share <= owner_share)[
        :LISTED_NAMES_MAX
    ]
    if not smaller_shares:
        return ""
    shares = ", ".join(f"{owner} {share:.0%}" for share, owner in smaller_shares)
    owner = scheduling_class.owner
    if pool is not None:
        return f"users take turns at the service {pool.name!r}: {owner} has {owner_share:.0%} of it, {shares}"
    return (
        f"the next free slot goes to the user with the smallest share: {owner} has {owner_share:.0%} of the cluster, "
        f"{shares}"
    )


def _worker_fit(worker: KnownWorker, scheduling_class: SchedulingClass, no_files_text: str) -> WorkerFit:
    """Check whether such a task fits this worker now, and whether it would run there as its owner."""
    offer = worker.offer
    runs_as_owner = offer.labels.get(SUBMITTERS_LABEL) == "yes" or offer.task_user == scheduling_class.owner
    fit = _capacity_fit(worker, scheduling_class, no_files_text)
    return fit if offer == EMPTY_OFFER else replace(fit, runs_as_owner=runs_as_owner)


def _capacity_fit(worker: KnownWorker, scheduling_class: SchedulingClass, no_files_text: str) -> WorkerFit:
    """Check whether this worker could start such a task now, or ever, with a human-readable reason."""
    offer = worker.offer
    unable_reason = _unable_reason(worker, scheduling_class, no_files_text)
    if not worker.is_connected:
        could_ever_fit = None if offer == EMPTY_OFFER else not unable_reason
        reason = "is not connected" + (f", and {unable_reason}" if could_ever_fit is False else "")
        return WorkerFit(
            worker.node_id, worker.name, fits=False, ever=could_ever_fit, reason=reason, is_connected=False
        )
    if unable_reason:
        reason = unable_reason
    elif worker.drain_reason is not None:
        reason = "is drained" + (f": {worker.drain_reason}" if worker.drain_reason else "")
    elif offer.unavailable_reason:
        reason = f"is {offer.unavailable_reason}"
    elif not worker.could_run(scheduling_class):  # The worker is missing only the excluded GPUs.
        reason = (
            f"has {_format_amount('gpus', offer.excluded_gpus + offer.draining_gpus)} of its GPUs "
            f"{offer.excluded_reason}"
        )
    elif scheduling_class.is_notify:
        if worker.could_start(scheduling_class):
            return WorkerFit(worker.node_id, worker.name, fits=True, ever=True, reason="has capacity")
        reason = f"is already sending {worker.notify_count} messages"
    elif (service := worker.saturated_service(scheduling_class.type)) is not None:
        reason = f"has its service {service.name!r} at capacity (max_concurrent is {service.max_concurrent})"
        if service.abandoned_calls:
            reason += f", including {service.abandoned_calls} cancelled or timed out, awaited for up to ten minutes"
    elif worker.is_at_attempt_limit:
        reason = f"already holds {ATTEMPTS_MAX:,} tasks and calls, the maximum for one worker"
    elif not worker.free_capacity(scheduling_class.type) and not worker.could_start(scheduling_class):
        reason = "its only slot is busy" if offer.slots == 1 else f"all {offer.slots} slots are busy"
    elif worker.load_with(scheduling_class) > 1:
        reason = _scarce_resources_text(worker, scheduling_class)
    else:
        return WorkerFit(worker.node_id, worker.name, fits=True, ever=True, reason="has capacity")
    return WorkerFit(worker.node_id, worker.name, fits=False, ever=not unable_reason, reason=reason)


def _scarce_resources_text(worker: KnownWorker, scheduling_class: SchedulingClass) -> str:
    """Describe the free amount of each resource that the worker has too little of for such a task."""

    def free(name: str) -> int:
        return worker.offer.capacity.get(name, 0) - worker.used.get(name, 0)

    scarce = [name for name, amount in worker.effective_needs(scheduling_class) if amount > free(name)]
    if not scarce and (fragmented := _fragmentation_text(worker, scheduling_class)):
        return fragmented
    if not scarce:
        scarce = ["cpus"]  # A task that requests no CPUs takes one slot's share of them.
    return ", ".join(f"has {_format_quantity(name, max(0, free(name)))} free" for name in scarce)


def _fragmentation_text(worker: KnownWorker, scheduling_class: SchedulingClass) -> str:
    """Explain why such a task fits on no device, although enough is free in total. Empty if that is not the case."""
    for name, amount in scheduling_class.needs:
        free = worker.offer.capacity.get(name, 0) - worker.used.get(name, 0)
        if amount > free or not worker.shortfall(name, amount):
            continue
        device = "GPU" if name == "gpus" else "device"
        loads = worker.device_layout.loads.used[name].values()
        idle = sum(used == 0 for used in loads)
        if idle:
            detail = f"only {idle} whole {device}{'s' if idle > 1 else ''}"
        else:
            detail = f"at most {_format_amount(name, WHOLE_DEVICE - min([WHOLE_DEVICE, *loads]))} on one {device}"
        return f"has {_format_quantity(name, free)} free in total, but {detail}"
    return ""


def _unable_reason(worker: KnownWorker, scheduling_class: SchedulingClass, no_files_text: str) -> str:
    """Explain why the worker could not run such a task even when idle.

    Empty if it could. This mirrors the rules of `KnownWorker.could_run`, most helpful first. Excluded GPUs count as
    present.
    """
    offer = worker.offer
    if scheduling_class.type not in worker.types:
        return f"does not run type {scheduling_class.type!r}"
    if unmet := [constraint for constraint in scheduling_class.constraints if not matches(constraint, offer.labels)]:
        return no_files_text if _HAS_FILES in unmet else _unmet_text(unmet, offer.labels)
    capacity = offer.full_capacity
    if insufficient := [(name, amount) for name, amount in scheduling_class.needs if capacity.get(name, 0) < amount]:
        return ", ".join(
            f"has {_format_quantity(name, capacity.get(name, 0))} (the task needs {_format_amount(name, amount)})"
            for name, amount in insufficient
        )
    if scheduling_class.is_exclusive and worker.is_too_large_for(scheduling_class):
        return "has more CPUs or GPUs than one user may hold (user_max)"
    if not offer.slots and not offer.unavailable_reason:
        return "has no slots"
    return next(
        (reason for kind, reason in REJECTION_REASONS.items() if kind & worker.rejected_kinds & scheduling_class.kinds),
        "",
    )


def _explain_running(task: Task, worker: str) -> WaitReason:
    progress = task.progress
    if progress is None or not progress.line:
        return WaitReason("Running", f"it runs on {worker}")
    return WaitReason("Running", f"it runs on {worker}: {progress.line}")


def _phase_text(progress: AttemptProgress) -> str:
    text = progress.text if progress.fraction is None else f"{progress.text}: {progress.fraction:.0%}"
    return f"{text}: no progress for {progress.idle_s} s" if progress.idle_s else text


def _unmet_text(unmet: list[Constraint], labels: dict[str, str]) -> str:
    """Describe the constraints that a worker's labels do not meet, as a phrase to follow the worker's name."""
    for constraint in unmet:
        if constraint.op == "has" and all(key.startswith(PYTHON_LABEL) for key in constraint.keys):
            return "does not have Python " + " or ".join(key.removeprefix(PYTHON_LABEL) for key in constraint.keys)
        if mixes_size_and_number(constraint, labels):
            label = f"{constraint.key}={labels[constraint.key]}"
            return f"has {label}, which cannot be compared with {constraint.values[0]}: only one of them has a unit"
    return "does not meet: " + ", ".join(constraint.text for constraint in unmet)


def _none_connected_text(fits: tuple[WorkerFit, ...]) -> str:
    """Explain that no worker is connected, listing the disconnected workers that could run the task."""
    capable = [fit.name for fit in fits if fit.ever]
    return "no worker is connected" + (f"; {', '.join(capable[:LISTED_NAMES_MAX])} could run it" if capable else "")


def _tasks_ahead_text(position: int) -> str:
    return "1 task comes first" if position == 1 else f"{position} tasks come first"


def _format_quantity(name: str, milli_units: int) -> str:
    """Format a resource amount with its noun, such as "no GPU", "2 CPUs" or "4.0 GiB of memory"."""
    noun = {"cpus": "CPU", "gpus": "GPU", "slots": "slot"}.get(name)
    if not milli_units:
        return f"no {noun or name}"
    amount = _format_amount(name, milli_units)
    if noun is None:
        return f"{amount} of {name}"
    return f"{amount} {noun}" if milli_units == MILLI_PER_UNIT else f"{amount} {noun}s"


def _format_amount(name: str, milli_units: int) -> str:
    """Format a resource amount, such as "2" or "4.0 GiB"."""
    units = milli_units / MILLI_PER_UNIT
    return f"{round(units / (1 << 30), 2):,} GiB" if name == "memory" else f"{units:g}"


def _suggest_type(requested_type: str, workers: list[KnownWorker]) -> str:
    """Suggest the offered types that differ only in their module, or else the most similar type."""
    offered = sorted({type for worker in workers for type in worker.types})
    _, _, function = requested_type.rpartition(".")
    in_other_modules = [type for type in offered if type.split(".")[-1] == function]
    suggestions = in_other_modules or get_close_matches(requested_type, offered, n=1)
    return f"; did you mean {' or '.join(map(repr, suggestions[:LISTED_NAMES_MAX]))}?" if suggestions else ""
