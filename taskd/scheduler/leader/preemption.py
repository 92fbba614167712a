"""Preempts resumable tasks for an owner with a smaller share, or when a worker's hours end (decision 0062).

The decision to preempt an attempt is stored in its row, so the next leader also carries it out. Times are UTC seconds.

The tasks preempted for a waiting task are its *victims*. Their worker gets a *pinned* reservation, so that the freed
capacity goes to that task.
"""

from collections import Counter
from collections.abc import Sequence
from math import ceil, inf

from taskd.core.effects import Log
from taskd.core.tasks.class_queue import ClassQueue, Rank, task_rank
from taskd.core.tasks.devices import WHOLE_DEVICE, per_device_share
from taskd.core.tasks.ready_queue import ReadyQueue
from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.spec import MILLI_PER_UNIT, RUNNING
from taskd.core.tasks.task import Task
from taskd.protocol.messages import AttemptKey, Preempt, id_text
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.leader.placement_rules import PlacementRules
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

SEARCHED_TASKS_MAX = 256  # a search stops after the worker that reaches this count; the next starts elsewhere


class Preemption:
    """Chooses the attempts to preempt and notifies their workers."""

    def __init__(
        self, context: LeaderContext, queue: ReadyQueue, registry: WorkerRegistry, rules: PlacementRules
    ) -> None:
        self._context = context
        self._queue = queue
        self._registry = registry
        self._policy = registry.policy
        self._rules = rules
        self._stopping: list[Task] = []
        self._stops_sent: set[AttemptKey] = set()
        # A search takes milliseconds, so each tick runs only one, round-robin by owner and then by class queue.
        self._search_count = 0
        self._last_search: dict[str | ClassQueue, int] = {}

    def tick(self, now_utc: float) -> None:
        """Preempt tasks as needed. Called once a second while the leader is dispatching."""
        preemptible = self._preemptible_tasks()
        self._stopping = [task for tasks in preemptible.values() for task in tasks if task.preemption_reason]
        self._rules.reservations.unpin_idle()
        stoppable = {
            worker: [task for task in tasks if self._can_preempt(task, now_utc)]
            for worker, tasks in preemptible.items()
        }
        for worker, tasks in stoppable.items():
            if worker.offer.unavailable_code == "hours":
                self._mark_preempted(tasks, f"it was preempted because the hours of {worker.name} ended")
        if stoppable and self._context.settings.preemption and self._policy.is_fair:
            self._preempt_for_starved_task(stoppable, now_utc)
        self._send_stops()

    def _preemptible_tasks(self) -> dict[KnownWorker, list[Task]]:
        """Return the resumable tasks that hold a slot, grouped by connected worker."""
        preemptible = {}
        for worker in self._registry:
            if not worker.is_connected:
                continue
            tasks = [task for task in worker.active_tasks if _class_of(task).is_preemptible]
            if tasks:
                preemptible[worker] = tasks
        return preemptible

    def on_registered(self, worker: KnownWorker) -> None:
        """Arrange to resend this worker's preemption requests, which may have been lost with its last connection."""
        self._stops_sent.difference_update(task.key for task in worker.assigned.values())

    def explain_delay(self, task: Task, holders: Sequence[Task], now_utc: float) -> str:
        """Explain why the running tasks in `holders` are not preempted for `task`.

        Either preemption is off, or they are still exempt. Returns "" if neither applies. Does not check whether they
        would free enough capacity.
        """
        if not self._policy.is_fair or task.scheduling_class is None or task.needs_whole_machine:
            return ""
        self._registry.count_totals()
        preemptible = [holder for holder in holders if _class_of(holder).is_preemptible][:SEARCHED_TASKS_MAX]
        allowed = [holder for holder in preemptible if self._is_fair(task, [holder])]
        if not allowed or any(holder.preemption_reason for holder in allowed):
            return ""
        if not self._context.settings.preemption:
            return "their tasks are not preempted because [scheduler] preemption is off"
        remaining_s = min(map(self._exempt_until_utc, allowed)) - now_utc
        return (
            f"their tasks may be preempted in {ceil(remaining_s / 60)} min at the earliest" if remaining_s > 0 else ""
        )

    def _can_preempt(self, task: Task, now_utc: float) -> bool:
        """Whether the task's program itself is running, is not already being preempted, and is no longer exempt."""
        is_in_phase = task.progress is not None and bool(task.progress.phase)
        is_program_running = task.state is RUNNING and not is_in_phase
        return is_program_running and not task.preemption_reason and now_utc >= self._exempt_until_utc(task)

    def _exempt_until_utc(self, task: Task) -> float:
        """Return the time until which a running task is exempt from preemption.

        The exemption doubles after each preemption, so a program that rarely checkpoints still reaches its next
        checkpoint.
        """
        stops = sum(1 for attempt in task.record.attempts if attempt.preemption_reason)
        return task.changed_s + self._context.settings.preemption_exempt_s * 2.0**stops

    def _mark_preempted(self, tasks: list[Task], reason: str) -> None:
        """Record in each task's row that it is being preempted. `_send_stops` sends the requests."""
        for task in tasks:
            task.record.attempts[-1].preemption_reason = reason
            self._context.outbox.amend(task)
            self._context.outbox.after_durable(
                Log("info", "task preempted", {"task": id_text(task.id), "reason": reason})
            )
        self._stopping += tasks

    def _send_stops(self) -> None:
        """Ask the workers to stop the attempts that were chosen for preemption, once per attempt."""
        workers = {task.key: task.record.attempts[-1].worker for task in self._stopping if task.key is not None}
        for key, node_id in workers.items():
            if key not in self._stops_sent:
                self._context.outbox.send(node_id, Preempt(self._context.term, key))
        self._stops_sent = set(workers)

    # -- Fair-share preemption -----------------------------------------------------------------------------------------

    def _preempt_for_starved_task(self, stoppable: dict[KnownWorker, list[Task]], now_utc: float) -> None:
        """Free capacity for one starved task on the worker that needs the fewest victims, and reserve that worker.

        `stoppable` lists each worker's preemptible tasks.
        """
        self._registry.count_totals()
        class_queue = self._next_to_search(now_utc)
        task = class_queue.first() if class_queue is not None else None
        if class_queue is None or task is None:
            return
        reservations = self._rules.reservations
        workers = list(reservations.pinnable_workers(task, stoppable))
        self._context.scheduler.random.shuffle(workers)
        victims_by_worker: dict[KnownWorker, list[Task]] = {}
        searched = 0
        # Workers with a preemption in progress sort last, so they are popped first.
        workers.sort(key=lambda worker: any(other.preemption_reason for other in worker.active_tasks))
        while workers and searched < SEARCHED_TASKS_MAX:
            worker = workers.pop()
            searched += worker.slots_taken
            if (victims := self._choose_victims(task, worker, stoppable[worker])) is not None:
                victims_by_worker[worker] = victims
        if victims_by_worker:
            best = min(victims_by_worker, key=lambda worker: (len(victims_by_worker[worker]), worker.node_id))
            reservations.pin(class_queue, best)
            self._mark_preempted(victims_by_worker[best], f"it was preempted by a task owned by {task.spec.owner}")

    def _next_to_search(self, now_utc: float) -> ClassQueue | None:
        """Pick the next starved class queue to preempt for: round-robin over owners, then over their queues."""
        starved = self._starved_queues(now_utc)
        last_search: dict[ClassQueue | str, int] = {}  # last search number, by class queue and by owner
        for class_queue in starved:
            for key in (class_queue, class_queue.scheduling_class.owner):
                last_search[key] = self._last_search.get(key, 0)

        def search_order(class_queue: ClassQueue) -> tuple[int, int, Rank]:
            return (
                last_search[class_queue.scheduling_class.owner],
                last_search[class_queue],
                task_rank(starved[class_queue]),
            )

        chosen = min(starved, key=search_order, default=None)
        if chosen is not None:
            self._search_count += 1
            last_search[chosen] = self._search_count
            last_search[chosen.scheduling_class.owner] = self._search_count
        self._last_search = last_search
        return chosen

    def _starved_queues(self, now_utc: float) -> dict[ClassQueue, Task]:
        """Return the class queues that qualify for preemption, each with its first task.

        That task must have waited long enough and be blocked only by capacity, and its owner must have a smaller share
        than some other owner.
        """
        greatest_share = max(map(self._policy.share, self._policy.usage_by_owner), default=0.0)
        starved = {}
        for class_queue in self._queue.stuck:
            task = class_queue.first()
            if task is None or task.needs_whole_machine:
                continue
            if now_utc - task.changed_s < self._context.settings.preemption_wait_s:
                continue
            another_owner_has_more = self._policy.share(task.spec.owner) < greatest_share
            if another_owner_has_more and self._rules.reservations.needs_only_capacity(class_queue):
                starved[class_queue] = task
        return starved

    def _choose_victims(self, task: Task, worker: KnownWorker, stoppable: list[Task]) -> list[Task] | None:
        """Return the tasks to preempt on this worker so that `task` fits, or None if that is impossible.

        The largest are chosen first, which minimizes the count when a single resource is short. The list is empty if
        enough is already being preempted, or if only a reservation blocks the task.
        """
        if worker.saturated_service(task.spec.type) is not None:
            return None
        allowed = [candidate for candidate in stoppable if self._is_fair(task, [candidate])]
        remaining = [other for other in worker.active_tasks if not other.preemption_reason]
        is_stopping_any = len(remaining) < len(worker.active_tasks)
        if not allowed and not is_stopping_any:
            return None
        shortfall = self._shortfall(task, worker, remaining)
        devices = _DeviceNeed(task, worker, remaining, allowed)
        held_by = {candidate: self._amounts(candidate, worker) for candidate in allowed}

        def victim_rank(candidate: Task) -> tuple[float, float]:
            """Sort key, highest for the best victim: how much of the shortfall it frees, then its start time."""
            usefulness = sum(min(1.0, held_by[candidate][name] / amount) for name, amount in shortfall.items())
            return usefulness, candidate.changed_s  # The youngest attempt has the least work to lose.

        victims: list[Task] = []
        freed = Counter[str]()
        for candidate in sorted(allowed, key=victim_rank, reverse=True):
            useful = set(held_by[candidate] & (shortfall - freed))
            if devices.shortfall(victims):  # A freed share then helps only on a device that the task can use.
                useful -= devices.amounts.keys()
            is_needed = bool(useful) or devices.is_helped_by(candidate, victims)
            if is_needed and self._is_fair(task, [*victims, candidate]):
                victims.append(candidate)
                freed += held_by[candidate]
        for victim in victims[::-1]:  # A later choice can make an earlier one redundant.
            others = [other for other in victims if other is not victim]
            if shortfall <= freed - held_by[victim] and not devices.shortfall(others):
                victims.remove(victim)
                freed -= held_by[victim]
        return victims if shortfall <= freed and not devices.shortfall(victims) else None

    def _shortfall(self, task: Task, worker: KnownWorker, others: list[Task]) -> Counter[str]:
        """Return the resources that the task would be missing alongside `others`; empty if it fits."""
        required = self._amounts(task, worker)
        taken = sum((self._amounts(other, worker) for other in worker.resource_holders(others)), Counter[str]())
        offered = {**worker.offer.capacity, "slots": worker.offer.slots}
        return +Counter({name: amount + taken[name] - offered.get(name, 0) for name, amount in required.items()})

    def _amounts(self, task: Task, worker: KnownWorker) -> Counter[str]:
        """Return the slots and resources that a task uses on this worker, including its memory estimate."""
        amounts = Counter(worker.resource_amounts(_class_of(task)))
        amounts["slots"] = worker.offer.slots if task.needs_whole_machine else int(worker.takes_slot(task.spec.type))
        amounts["memory"] = amounts["memory"] or MILLI_PER_UNIT * self._rules.memory.expected_bytes(task, worker)
        return +amounts

    def _is_fair(self, task: Task, victims: Sequence[Task]) -> bool:
        """Whether it is fair to preempt the last of `victims` for this task, in addition to the others.

        The victim's queue must not have a higher priority. Its owner must have a larger share than the task's owner
        now, and at least an equal share afterward.
        """
        victim = victims[-1]
        if self._policy.priority(_class_of(victim)) > self._policy.priority(_class_of(task)):
            return False
        victim_owner = victim.spec.owner
        waiting_owner = task.spec.owner
        total_memory = self._policy.totals.get("memory") or inf
        memory_share = MILLI_PER_UNIT * self._rules.memory.estimate(task) / total_memory
        waiting_share_after = max(self._share(waiting_owner, plus=[task]), memory_share)
        # The first condition stops equal-share owners from repeatedly preempting each other over a minor resource.
        return (
            self._share(victim_owner) > self._share(waiting_owner)
            and waiting_share_after < 1
            and waiting_share_after <= self._share(victim_owner, without=victims)
        )

    def _share(self, owner: str, plus: Sequence[Task] = (), without: Sequence[Task] = ()) -> float:
        """Return an owner's share with `plus` running and `without` stopped, once pending preemptions complete."""
        changes = Counter(map(_class_of, (*plus, *self._rules.reservations.pinned_holders())))
        changes.subtract(map(_class_of, (*without, *self._stopping)))
        return self._policy.share_after(owner, changes)


class _DeviceNeed:
    """Computes a waiting task's shortfall on one worker's devices, such as GPUs."""

    def __init__(self, task: Task, worker: KnownWorker, remaining: list[Task], stoppable: list[Task]) -> None:
        """Find the worker's devices on which preemption could make `task` fit.

        `remaining` are the worker's tasks that are not already being preempted; `stoppable` are those of them that may
        be.
        """
        self.amounts = {name: amount for name, amount in _class_of(task).needs if name in worker.offer.devices}
        self._devices = worker.device_layout.devices
        self._loads = worker.device_layout.loads_for(remaining)
        # Ignore each device on which the task would not fit even after all possible preemptions.
        unavoidable = worker.device_layout.loads_for(set(remaining).difference(stoppable))
        for resource, amount in self.amounts.items():
            for name, used in unavoidable.used[resource].items():
                if used + per_device_share(amount) > WHOLE_DEVICE:
                    del self._loads.used[resource][name]

    def shortfall(self, victims: list[Task]) -> int:
        """Return how much device capacity the waiting task would still be missing if `victims` stopped."""
        if not self.amounts:
            return 0
        self._count(victims, -1)
        missing = sum(self._loads.shortfall(resource, amount) for resource, amount in self.amounts.items())
        self._count(victims, 1)
        return missing

    def is_helped_by(self, candidate: Task, victims: list[Task]) -> bool:
        return candidate in self._devices and self.shortfall([*victims, candidate]) < self.shortfall(victims)

    def _count(self, tasks: list[Task], sign: int) -> None:
        for task in tasks:
            self._loads.add(task.spec.resources, self._devices.get(task, {}), sign)


def _class_of(task: Task) -> SchedulingClass:
    assert task.scheduling_class is not None
    return task.scheduling_class
