"""The leader's view of workers: which are connected, what they run, and how much capacity is free.

A worker's *offer* lists its slots, resources, labels and handlers. An unavailable worker temporarily offers no slots;
unavailable GPUs exist but are not offered. A *delivery* is an attempt whose command has exited and whose result files
are still being uploaded. *Concurrent* calls of an async handler each take only *parts* of a slot. Calls to a service
with `max_concurrent` take no slot (service_calls.py).
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from itertools import accumulate
from math import inf

from msgspec.structs import replace

from taskd.core.tasks.constraints import GPU_MEMORY_LABEL, GPU_MODEL_LABEL, matches
from taskd.core.tasks.deliveries import owners_at_delivery_limit
from taskd.core.tasks.devices import DeviceLoads
from taskd.core.tasks.groups import GroupKey, task_group_key
from taskd.core.tasks.privilege_guards import rejected_kinds
from taskd.core.tasks.scheduling_class import Needs, SchedulingClass
from taskd.core.tasks.slots import slot_parts_by_type, slots_for_parts
from taskd.core.tasks.spec import ASSIGNED, MILLI_PER_UNIT, NOTIFY, NOTIFYING_MAX, WHOLE_MACHINE
from taskd.core.tasks.task import Task
from taskd.protocol.messages import (
    ATTEMPTS_MAX,
    EMPTY_OFFER,
    AdoptableCommand,
    AttemptDevices,
    AttemptKey,
    AttemptStarted,
    DeviceNames,
    NodeInfo,
    NodeRow,
    Offer,
    ServiceInfo,
    Usage,
)
from taskd.scheduler.leader.device_layout import DeviceLayout
from taskd.scheduler.leader.policy import SchedulingPolicy, ServicePool
from taskd.scheduler.leader.service_calls import ServiceCalls

# A longer task gains nothing from prefetching, because sending it takes about a millisecond.
PREFETCH_TASK_S_MAX = 1.0
# A worker's slots and services share ATTEMPTS_MAX, so a backlog for one of them must not take it all.
PREFETCH_ATTEMPTS_MAX = ATTEMPTS_MAX // 2
COMMAND_OVERHEAD_S = 0.005  # A command holds its slot about this much longer than its measured duration.

SCHEMAS_BYTES_MAX = 1 << 20  # Total size of the schemas of one worker's handlers.


def sanitize_offer(offer: Offer) -> Offer:
    """Deduplicate an offer's handlers by type, and drop schemas beyond the size limit.

    Without a schema, only the worker validates params.
    """
    handlers = []
    size = 0
    for handler in {handler.type: handler for handler in offer.handlers}.values():
        size += len(handler.schema)
        handlers.append(handler if size <= SCHEMAS_BYTES_MAX else replace(handler, schema=b"{}"))
    return replace(offer, handlers=tuple(handlers))


class KnownWorker:
    """A worker as the leader sees it: its offer and its unfinished attempts."""

    def __init__(self, node_id: int, name: str, registry: WorkerRegistry) -> None:
        self.node_id = node_id
        self.name = name
        self.info: NodeInfo | None = None
        self.is_connected = False  # whether the worker has registered on a connection that is still open
        self.drain_reason: str | None = None  # None if the worker is not drained
        self.offer = EMPTY_OFFER
        # Whether the offer has changed since placement last checked the scheduling classes that no worker could run.
        self.has_new_offer = False
        self.types: frozenset[str] = frozenset()
        self.services: dict[str, ServiceInfo] = {}  # by type; excludes draining services
        self.calls = ServiceCalls()
        self.rejected_kinds = 0  # the kinds of tasks that it rejects (see tasks/privilege_guards.py)
        self.assigned: dict[bytes, Task] = {}  # in assignment order
        self.deliveries: dict[bytes, Task] = {}  # assigned tasks that are only uploading; they use no slot or resources
        self.notify_count = 0  # assigned tasks of type `notify`
        self.slot_parts: dict[str, int] = {}  # parts of a slot per call, by concurrent handler type
        self._concurrent_calls = 0  # assigned tasks that share slots
        self._concurrent_parts = 0
        self._exclusive_count = 0
        self.foreign_attempts: dict[AttemptKey, None] = {}  # attempts of leaders whose rows are not merged yet
        # The worker's adoptable commands (active or presumed lost) while it is connected. Each maps to its start time
        # on the leader's clock (Node.awake), or None if it is not running.
        self.commands: dict[AttemptKey, float | None] = {}
        self.pending_results: set[AttemptKey] = set()  # announced by its registration, or due after a Cancel
        self.used: dict[str, int] = {}
        self.runs_sent = 0  # Run messages sent since the worker registered
        self.seen_utc = 0.0  # when the worker was last connected
        self.reported_utc = 0.0  # when the worker last reported finished attempts
        self.freed_utc = 0.0  # the same, but only for attempts that held a slot or resources
        self.advanced_utc = 0.0  # when a task last took or released one of its slots
        self.last_end_utc = 0.0  # when its last started attempt finished, by the worker's clock
        self.sole_task: Task | None = None  # an assigned task that needs the whole machine
        self.has_stopped = False  # whether the worker shut down cleanly
        self.lost_at = -inf  # monotonic time of its last disconnect, or the term start if it has not connected
        self.has_lost_commands = False  # running commands were declared lost while it was offline (see outages.py)
        self.excused_until_utc = 0.0  # from the last offer, which a later leader does not know
        self.usage: Usage | None = None  # measured machine usage; for display only
        self._cpus_per_slot = 0  # one slot's share of the CPUs; the default for tasks that request none
        self._assigned_before_cpu_shrink: set[bytes] = set()  # task IDs
        self._held_devices: dict[AttemptKey, DeviceNames] = {}  # as the worker last reported them
        self._device_layout: DeviceLayout | None = None  # cache; reset on every change
        self._groups: frozenset[GroupKey] | None = None  # cache; reset on every change
        self._registry = registry
        self._with_new_capacity = registry.with_new_capacity
        self._policy = registry.policy

    def on_registered(self, info: NodeInfo, offer: Offer, now_utc: float) -> None:
        """Record that the worker registered, on a new or existing connection."""
        self.info = info
        self.name = info.name
        self.is_connected = True
        self.runs_sent = 0
        self.seen_utc = now_utc
        self.has_stopped = False
        self.has_lost_commands = False
        self.set_offer(offer)

    def on_disconnected(self, now_utc: float, *, has_stopped: bool) -> None:
        """Record a disconnect. The worker's attempts stay counted until they are declared lost."""
        self.is_connected = False
        self.seen_utc = now_utc
        self.has_stopped = has_stopped
        self.commands = {}
        self.pending_results = set()
        self.usage = None
        self._policy.totals = {}
        if self.offer.unavailable_code == "stop":  # What it can run when it returns is unknown.
            self.set_offer(replace(EMPTY_OFFER, excused_until_utc=self.excused_until_utc))

    def drain(self, reason: str | None) -> None:
        """Stop assigning new tasks to the worker, or resume it if `reason` is None."""
        self.drain_reason = reason
        self._with_new_capacity[self.node_id] = self

    def set_offer(self, offer: Offer) -> None:
        """Apply the slots, resources, labels and task types that the worker now advertises.

        The resource usage of its attempts is recounted, because the CPU share per slot may have changed.
        """
        cpus_before = self.offer.capacity.get("cpus", 0)
        share_before = self._cpus_per_slot
        offer = sanitize_offer(offer)
        self.offer = offer
        self.excused_until_utc = offer.excused_until_utc
        self.has_new_offer = True
        self._policy.totals = {}
        self._with_new_capacity[self.node_id] = self
        if offer.unavailable_code == "disk":
            self._registry.under_disk_pressure[self.node_id] = self
        else:
            self._registry.under_disk_pressure.pop(self.node_id, None)
        self.rejected_kinds = rejected_kinds(offer.labels, trusts_workers=self._registry.trusts_workers)
        self.types = frozenset((*offer.types, *(handler.type for handler in offer.handlers), *offer.services_by_type()))
        self.services = {type: it for it in offer.services if it.state != "draining" for type in it.types}
        self.calls.set_offer(offer, {task.spec.type for task in self.assigned.values()})
        if not offer.unavailable_reason:  # Tasks on an unavailable worker keep their share.
            self._cpus_per_slot = offer.capacity.get("cpus", 0) // max(offer.slots, 1)
        if self._cpus_per_slot < share_before or offer.capacity.get("cpus", 0) < cpus_before:
            self._assigned_before_cpu_shrink = set(self.assigned)
        self.used.clear()
        self._device_layout = None
        self.slot_parts = slot_parts_by_type(offer)
        self._concurrent_calls = 0
        self._concurrent_parts = 0
        self._exclusive_count = 0
        for task in self.without_deliveries():
            self._count_resources(task, 1)

    def set_commands(self, commands: Iterable[AdoptableCommand], awake_now: float) -> None:
        """Record a registering worker's commands and their start times, so that any presumed lost can be adopted.

        `awake_now` is when the registration arrived, on the leader's clock that excludes suspends.
        """
        self.commands = {
            command.key: None if command.ran_s is None else awake_now - command.ran_s for command in commands
        }

    def on_cancel_sent(self, key: AttemptKey) -> None:
        """Record that an attempt can no longer be adopted, although the worker holds it until it reports the result."""
        self.commands.pop(key, None)
        self.pending_results.add(key)

    def on_command_progressed(self, report: AttemptStarted, awake_now: float) -> None:
        """Record when a command started, so that the longest-running of two duplicate attempts can be kept.

        The time is reset to None once the command has exited and its results are being uploaded.
        """
        if report.progress is not None and report.progress.is_delivery:
            self.commands[report.key] = None
        elif report.started_utc and self.commands.get(report.key) is None:
            self.commands[report.key] = awake_now

    def set_held_devices(self, attempts: Iterable[AttemptDevices]) -> None:
        self._held_devices = {attempt.key: attempt.names for attempt in attempts}
        self._device_layout = None
        self._with_new_capacity[self.node_id] = self

    @property
    def device_layout(self) -> DeviceLayout:
        if self._device_layout is None:
            self._device_layout = DeviceLayout(self.offer.devices, self._held_devices, self.without_deliveries())
        return self._device_layout

    def could_run(self, scheduling_class: SchedulingClass) -> bool:
        """Whether the worker could run tasks of this class if it were idle and available."""
        offer = self.offer
        if not self._accepts(scheduling_class):
            return False
        if not offer.slots and not offer.unavailable_reason:
            return False
        if offer.excluded_reason and self._has_too_few_usable_gpus(scheduling_class):
            return False
        for name, amount in scheduling_class.needs:
            if offer.capacity.get(name, 0) < amount:
                return False
        if not scheduling_class.constraints:
            return True
        return all(matches(constraint, offer.labels) for constraint in scheduling_class.constraints)

    def could_run_later(self, scheduling_class: SchedulingClass) -> bool:
        """Whether the worker could run tasks of this class once all its GPUs are available again.

        Rules that would abandon work use this instead of `could_run`, because the GPUs are only temporarily
        unavailable.
        """
        offer = self.offer
        if not offer.excluded_reason:
            return self.could_run(scheduling_class)
        if not self._accepts(scheduling_class):
            return False
        # After booting without a driver, the GPU labels are not known yet.
        unknown = {GPU_MODEL_LABEL, GPU_MEMORY_LABEL} - offer.labels.keys()
        constraints = [constraint for constraint in scheduling_class.constraints if constraint.key not in unknown]
        has_enough = all(offer.full_capacity.get(name, 0) >= amount for name, amount in scheduling_class.needs)
        return has_enough and all(matches(constraint, offer.labels) for constraint in constraints)

    def _accepts(self, scheduling_class: SchedulingClass) -> bool:
        """Whether the worker runs this task type, and neither its privilege guards nor `user_max` forbid the class.

        Capacity and constraints are not checked.
        """
        if scheduling_class.type not in self.types:
            return False
        if scheduling_class.kinds & self.rejected_kinds:
            return False
        return not (scheduling_class.is_exclusive and self.is_too_large_for(scheduling_class))

    def _has_too_few_usable_gpus(self, scheduling_class: SchedulingClass) -> bool:
        """Whether too few GPUs remain for a task of this class while some are unavailable."""
        if scheduling_class.is_exclusive and self.offer.usable_gpus <= 0:
            return True  # An exclusive task expects its worker's GPUs, and would silently run without them.
        return self.offer.usable_gpus < dict(scheduling_class.needs).get("gpus", 0)

    def is_too_large_for(self, exclusive: SchedulingClass) -> bool:
        """Whether an exclusive task, which takes this whole worker, would exceed `user_max`."""
        return self._policy.is_too_large(exclusive, self.offer.full_capacity)

    @property
    def working_services(self) -> set[ServiceInfo]:
        """The declarations of the services that are up."""
        return {replace(service, abandoned_calls=0) for service in self.offer.services if service.state == "up"}

    @property
    def is_available(self) -> bool:
        return self.is_connected and self.drain_reason is None and not self.offer.unavailable_reason

    @property
    def slot_cpus(self) -> int:
        """The millicores given to a task that requests no CPUs; 0 until the worker has offered slots."""
        return self._cpus_per_slot

    @property
    def slots_taken(self) -> int:
        """How many slots the assigned tasks use or wait for.

        Result uploads, notifications and calls to services with `max_concurrent` take none. Concurrent calls of
        async handlers share slots.
        """
        taken = len(self.assigned) - len(self.deliveries) - self.notify_count - self.calls.count
        return (
            taken - self._concurrent_calls + slots_for_parts(self._concurrent_parts)
            if self._concurrent_calls
            else taken
        )

    def takes_slot(self, type: str) -> bool:
        return type != NOTIFY and type not in self.calls.limited

    def slot_parts_for(self, scheduling_class: SchedulingClass) -> int:
        """Return the parts of a shared slot that a task of this class takes, or 0 if it takes a whole slot."""
        return 0 if scheduling_class.needs_own_process else self.slot_parts.get(scheduling_class.type, 0)

    def _fits_held_slots(self, scheduling_class: SchedulingClass) -> bool:
        """Whether a task of this class is a concurrent call that fits in a slot already in use."""
        parts = self.slot_parts_for(scheduling_class)
        return parts > 0 and slots_for_parts(self._concurrent_parts + parts) == slots_for_parts(self._concurrent_parts)

    def without_deliveries(self) -> Iterator[Task]:
        """Return the assigned tasks that are running or have yet to run."""
        return (task for task in self.assigned.values() if task.id not in self.deliveries)

    @property
    def groups(self) -> frozenset[GroupKey]:
        """The groups of the assigned tasks that are running or have yet to run."""
        if self._groups is None:
            self._groups = frozenset(task_group_key(task.id, task.spec) for task in self.without_deliveries())
        return self._groups

    def tasks_in_array(self, array: bytes) -> list[Task]:
        return [
            task
            for task in self.assigned.values()
            if task.spec.array_task is not None and task.spec.array_task.array == array
        ]

    def is_at_delivery_limit(self, owner: str) -> bool:
        """Whether this owner's pending result uploads must finish before another task with `fetch` starts here."""
        if not self.deliveries:
            return False
        deliveries = ((task.spec.owner, task.progress) for task in self.deliveries.values())
        return owner in owners_at_delivery_limit(deliveries, self.offer.slots)

    @property
    def tasks_in_slots(self) -> list[Task]:
        """The assigned tasks that use a slot or wait for a slot."""
        return [task for task in self.without_deliveries() if self.takes_slot(task.spec.type)]

    def free_capacity(self, type: str) -> int:
        """Return how many more tasks of this type fit into its service, or else into the slots."""
        if type not in self.types:
            return 0
        service = self.calls.limited.get(type)
        return max(0, self.offer.slots - self.slots_taken) if service is None else service.free

    def saturated_service(self, type: str) -> ServiceInfo | None:
        """Return the service for this type if it is at its `max_concurrent`, otherwise None."""
        service = self.calls.limited.get(type)
        return service.info if service is not None and not service.free else None

    @property
    def active_tasks(self) -> list[Task]:
        """The assigned tasks that occupy a slot or service capacity, excluding prefetched tasks queued behind them."""
        waiting = max(0, self.slots_taken - self.offer.slots) if self.offer.slots else 0
        tasks_in_slots = self.tasks_in_slots
        return tasks_in_slots[: len(tasks_in_slots) - waiting] + self.calls.open_calls()

    @property
    def waiting_for_slots(self) -> list[Task]:
        excess = self.slots_taken - self.offer.slots if self.offer.slots else 0  # 0 if the worker is unavailable
        return self.tasks_in_slots[-excess:] if excess > 0 else []

    @property
    def backlog(self) -> list[Task]:
        """The prefetched tasks waiting for a slot or for service capacity."""
        return self.waiting_for_slots + self.calls.throttled_calls()

    def last_ahead_of(self, task: Task) -> Task | None:
        """Return the last assigned task that `task` would wait behind: one with the same service, or in the slots."""
        if (service := self.calls.limited.get(task.spec.type)) is not None:
            return next(reversed(service.calls.values()), None)
        for other in reversed(self.assigned.values()):
            if other.spec.type not in self.calls.limited:
                return other
        return None

    @property
    def memory_bytes(self) -> int:
        return self.offer.capacity.get("memory", 0) // MILLI_PER_UNIT

    @property
    def unstarted_tasks(self) -> list[Task]:
        """The assigned tasks for which the worker has reported neither a start nor a phase."""
        return [task for task in self.assigned.values() if task.state is ASSIGNED and task.progress is None]

    @property
    def started_tasks(self) -> list[Task]:
        """The tasks for which the worker has reported a start or a phase, excluding deliveries."""
        return [task for task in self.without_deliveries() if task.state is not ASSIGNED or task.progress is not None]

    @property
    def may_be_short_of_cpus(self) -> bool:
        """Whether tasks from before the worker's CPU count shrank are still running, and so use more than counted."""
        return any(task.id in self._assigned_before_cpu_shrink for task in self.started_tasks)

    @property
    def is_overcommitted(self) -> bool:
        """Whether the worker was assigned more of some resource than it has, so that tasks are queued on it."""
        if self.calls.overloaded() or (self._exclusive_count and self.calls.count):
            return True
        if any(amount > self.offer.capacity.get(name, 0) for name, amount in self.used.items()):
            return True
        return bool(self.offer.devices) and self.device_layout.has_waiting_tasks

    def could_start(self, scheduling_class: SchedulingClass) -> bool:
        """Whether a task of this class would start immediately. The worker must be available."""
        if scheduling_class.is_notify:
            return self.could_run(scheduling_class) and self.notify_count < NOTIFYING_MAX
        return self.could_run(scheduling_class) and self.has_capacity(self.load_with(scheduling_class), 1)

    def load_with(self, scheduling_class: SchedulingClass) -> float:
        """Return the worker's load with one more task of this class, which it must be able to run.

        Load is the highest utilization among the resources that the task needs, and its service's capacity or else the
        slots. Above 1, the task would be queued on the worker.
        """
        used = self.used
        offer = self.offer
        if (service := self.calls.limited.get(scheduling_class.type)) is not None:
            load = inf if self._exclusive_count else service.load_with_call
        elif self._concurrent_calls and self._fits_held_slots(scheduling_class):
            return self.slots_taken / offer.slots
        else:
            load = (self.slots_taken + 1) / offer.slots
            if scheduling_class.takes_cpu_share and self._cpus_per_slot:
                cpus = (used.get("cpus", 0) + self._cpus_per_slot) / offer.capacity["cpus"]
                load = cpus if cpus > load else load  # Several times faster than max(); runs twice per task.
        if scheduling_class.is_exclusive and self.calls.count:
            load = max(load, 1 + self.calls.count / ATTEMPTS_MAX)
        for name, amount in self.effective_needs(scheduling_class) if scheduling_class.has_needs else ():
            load = max(load, (used.get(name, 0) + amount) / offer.capacity[name])
            if load <= 1 and name in offer.devices:
                load = max(load, self._fragmented_load(self.device_layout.loads, name, amount))
        return load

    def load_with_both(self, scheduling_class: SchedulingClass, waiting: SchedulingClass) -> float:
        """Return the worker's load with one task of `scheduling_class` and the `waiting` task for which it is reserved.

        This decides whether the first may backfill. Resources that must be freed anyway before the waiting task can
        start are not counted.
        """
        others = self.resource_amounts(waiting)
        inherited = self._inherited_by(waiting)
        if (service := self.calls.limited.get(scheduling_class.type)) is None:
            load = (self.slots_taken + 1 + self.takes_slot(waiting.type) - inherited["slots"]) / self.offer.slots
        elif waiting.is_exclusive:
            return inf
        else:
            shares_service = self.calls.limited.get(waiting.type) is service
            load = service.load_with_call + shares_service / service.info.max_concurrent
        for name, amount in self.resource_amounts(scheduling_class).items():
            if amount:
                total = self.used.get(name, 0) + amount + others.get(name, 0) - inherited[name]
                load = max(load, total / self.offer.capacity[name])
            if load <= 1 and name in self.offer.devices and name in others:
                loads = self.device_layout.loads_with(scheduling_class)
                load = max(load, self._fragmented_load(loads, name, others[name]))
        return load

    def load_for_reservation(self, waiting: SchedulingClass) -> float:
        """Return the worker's load with a `waiting` task, for choosing which worker to reserve for it.

        Resources that must be freed anyway before the task gets its devices are not counted. Backfilled tasks therefore
        never raise this above 1, and do not make the reservation move.
        """
        inherited = self._inherited_by(waiting)
        if not inherited:
            return self.load_with(waiting)
        service = self.calls.limited.get(waiting.type)
        load = service.load_with_call if service else (self.slots_taken + 1 - inherited["slots"]) / self.offer.slots
        for name, amount in self.resource_amounts(waiting).items():
            if amount:
                load = max(load, 1 + (self.shortfall(name, amount) - inherited[name]) / self.offer.capacity[name])
        return load

    def _inherited_by(self, waiting: SchedulingClass) -> Counter[str]:
        """Return the slots and non-device resources guaranteed to be freed by the time `waiting` gets its devices.

        A task that needs a GPU cannot start until some GPU holders finish. Which ones is unknown, so this assumes the
        fewest holders and, for each resource, those that use the least of it.
        """
        inherited = Counter[str]()
        for resource, amount in waiting.needs:
            if resource not in self.offer.devices or not (missing := self.shortfall(resource, amount)):
                continue
            classes = (task.scheduling_class for task in self.without_deliveries() if task.spec.resources.get(resource))
            holders = [{**self.resource_amounts(it), "slots": int(self.takes_slot(it.type))} for it in classes if it]
            freed = accumulate(sorted((holder[resource] for holder in holders), reverse=True))
            count = 1 + sum(total < missing for total in freed)
            for name in {"slots", *self.used} - self.offer.devices.keys():
                minimum = sum(sorted(holder.get(name, 0) for holder in holders)[:count])
                inherited[name] = max(inherited[name], minimum)
        return inherited

    def _fragmented_load(self, loads: DeviceLoads, resource: str, amount: int) -> float:
        """Return a load above 1 if `amount` does not fit on the devices, regardless of the free total; otherwise 0."""
        shortfall = loads.shortfall(resource, amount)
        return 1 + shortfall / self.offer.capacity[resource] if shortfall else 0.0

    def shortfall(self, resource: str, amount: int) -> int:
        """Return the minimum amount of a resource that the assigned tasks must free before `amount` fits."""
        in_total = self.used.get(resource, 0) + amount - self.offer.capacity.get(resource, 0)
        on_devices = self.device_layout.loads.shortfall(resource, amount) if resource in self.offer.devices else 0
        return max(in_total, on_devices)

    def missing_resources(self, scheduling_class: SchedulingClass, tasks: list[Task]) -> list[str]:
        """Return what a task of this class would be missing if the worker ran only `tasks`.

        Each item is "slots", "service capacity" or a resource name.
        """
        if scheduling_class.is_notify:
            return []
        service = self.calls.limited.get(scheduling_class.type)
        if service is not None and sum(task.id in service.calls for task in tasks) >= service.capacity:
            return ["service capacity"]
        tasks = self.resource_holders(tasks)
        if service is None and sum(self.takes_slot(task.spec.type) for task in tasks) >= self.offer.slots:
            return ["slots"]
        if service is not None and any(task.spec.exclusive for task in tasks):
            return ["cpus"]
        if scheduling_class.is_exclusive and any(task.spec.type in self.calls.limited for task in tasks):
            return ["cpus"]
        needed = self.resource_amounts(scheduling_class)
        total = Counter(needed)
        for task in tasks:
            assert task.scheduling_class is not None
            total.update(self.resource_amounts(task.scheduling_class))
        loads = self.device_layout.loads_for(tasks)
        return [
            name
            for name, amount in needed.items()
            if amount and (total[name] > self.offer.capacity.get(name, 0) or loads.shortfall(name, amount))
        ]

    def resource_holders(self, tasks: list[Task]) -> list[Task]:
        """Return those of `tasks` whose slots and resources add up to what all of them use on this worker.

        Concurrent calls of an async handler share a slot, so one stands for each. Notifications use nothing.
        """
        holders = []
        shared = 0
        for task in tasks:
            assert task.scheduling_class is not None
            parts = self.slot_parts_for(task.scheduling_class)
            shares_earlier_slot = parts > 0 and slots_for_parts(shared + parts) == slots_for_parts(shared)
            if task.spec.type != NOTIFY and not shares_earlier_slot:
                holders.append(task)
            shared += parts
        return holders

    def resource_amounts(self, scheduling_class: SchedulingClass) -> dict[str, int]:
        """Return all resources that a task of this class uses on this worker."""
        cpu_share = 0 if scheduling_class.type in self.calls.limited else self._cpus_per_slot
        return {"cpus": cpu_share, **dict(self.effective_needs(scheduling_class))}

    def effective_needs(self, scheduling_class: SchedulingClass) -> Needs:
        """Return the resources that a task of this class uses on this worker, excluding the per-slot CPU share."""
        if not scheduling_class.is_exclusive:
            return scheduling_class.needs
        return tuple((dict(scheduling_class.needs) | {"cpus": self.offer.capacity.get("cpus", 0)}).items())

    @property
    def load_lower_bound(self) -> float:
        """A lower bound on `load_with` for any class. The worker must offer slots."""
        return min((self.slots_taken + (0 if self._concurrent_calls else 1)) / self.offer.slots, self.calls.lowest_load)

    @property
    def is_at_attempt_limit(self) -> bool:
        """Whether the worker holds as many tasks and abandoned calls as any worker may."""
        return len(self.assigned) + self.calls.abandoned_count >= ATTEMPTS_MAX

    def has_capacity(self, load: float, load_limit: float) -> bool:
        """Whether the worker can take a task that raises its load to `load`, given the class's `load_max`."""
        if load > 1 and self.calls.limited and len(self.assigned) >= PREFETCH_ATTEMPTS_MAX:
            return False
        return load <= load_limit and not self.is_at_attempt_limit

    def assign(self, task: Task) -> None:
        """Record that a task is placed on this worker, and charge it to the worker's capacity and to its limits."""
        assert task.scheduling_class is not None
        self.assigned[task.id] = task
        self._groups = None
        if task.record.memory_bytes == WHOLE_MACHINE:
            self.sole_task = task
        self.notify_count += task.scheduling_class.is_notify
        self._count_resources(task, 1)
        self._policy.count_attempt(task.scheduling_class, 1)

    def start_delivery(self, task: Task) -> None:
        """Free the slot and resources of an attempt whose command has exited and that is uploading its results."""
        if task.id in self.assigned and task.id not in self.deliveries:
            assert task.scheduling_class is not None
            self.release(task)
            self.assigned[task.id] = self.deliveries[task.id] = task
            task.scheduling_class.has_slow_results = True
            self._policy.count_delivery(task.scheduling_class, 1)

    def release(self, task: Task) -> None:
        """Undo `assign`: free the slot, resources and limits that a task holds on this worker. Idempotent.

        A task that is uploading its results holds only its limits.
        """
        if self.assigned.pop(task.id, None) is None:
            return
        assert task.scheduling_class is not None
        self._groups = None
        self._with_new_capacity[self.node_id] = self
        if task.id in self.deliveries:
            del self.deliveries[task.id]
            self._policy.count_delivery(task.scheduling_class, -1)
            return
        if task is self.sole_task:
            self.sole_task = None
        task.scheduling_class.has_slow_results = False
        self.notify_count -= task.scheduling_class.is_notify
        self._count_resources(task, -1)
        self._policy.count_attempt(task.scheduling_class, -1)

    def _count_resources(self, task: Task, sign: int) -> None:
        """Add (`sign` 1) or remove (-1) the resources of one task in `used`, and its call in `calls`.

        Concurrent calls take CPUs by whole slots.
        """
        used = self.used
        scheduling_class = task.scheduling_class
        assert scheduling_class is not None
        self._exclusive_count += sign * scheduling_class.is_exclusive
        if (service := self.calls.limited.get(scheduling_class.type)) is not None:
            if sign > 0:
                self.calls.add(service, task)
            else:
                self.calls.remove(service, task)
        elif self.slot_parts and (parts := self.slot_parts_for(scheduling_class)):
            slots_before = slots_for_parts(self._concurrent_parts)
            self._concurrent_calls += sign
            self._concurrent_parts += sign * parts
            added_slots = slots_for_parts(self._concurrent_parts) - slots_before
            used["cpus"] = used.get("cpus", 0) + added_slots * self._cpus_per_slot
        elif scheduling_class.takes_cpu_share:
            used["cpus"] = used.get("cpus", 0) + sign * self._cpus_per_slot
        for name, amount in self.effective_needs(scheduling_class) if scheduling_class.has_needs else ():
            used[name] = used.get(name, 0) + sign * amount
            if name in self.offer.devices:
                self._device_layout = None


def is_short(scheduling_class: SchedulingClass) -> bool:
    """Whether tasks of this class are known to be short enough for prefetching.

    A class with slow result uploads does not qualify, because its tasks would hit the delivery limit.
    """
    mean_s = scheduling_class.mean_s
    return mean_s is not None and mean_s <= PREFETCH_TASK_S_MAX and not scheduling_class.has_slow_results


def load_max(scheduling_class: SchedulingClass, prefetch_s: float, prefetch_max: int) -> float:
    """Return the maximum load at which a worker may be assigned tasks of this class.

    At 1, every task starts immediately. Each additional unit lets one task queue behind each running task. About
    `prefetch_s` of work may be queued, so that no slot sits idle while results are in transit. Tasks of unknown or long
    duration are never queued, so that other workers do not sit idle.
    """
    mean_s = scheduling_class.mean_s
    if mean_s is None or not is_short(scheduling_class):
        return 1
    slot_s = mean_s + (COMMAND_OVERHEAD_S if scheduling_class.type == "command" else 0.0)
    if slot_s * prefetch_max > prefetch_s:
        return 1 + max(int(prefetch_s / slot_s), 1)
    return 1 + prefetch_max


class WorkerRegistry:
    """All workers known to the leader, by node ID."""

    def __init__(self, policy: SchedulingPolicy | None = None, *, trusts_workers: bool = False) -> None:
        self.policy = policy or SchedulingPolicy()
        self.trusts_workers = trusts_workers  # whether to trust the submitter that a worker reports
        self._workers: dict[int, KnownWorker] = {}
        self.under_disk_pressure: dict[int, KnownWorker] = {}  # by node ID, as of their last offers
        # Workers that may have gained capacity since the last round.
        self.with_new_capacity: dict[int, KnownWorker] = {}
        self._slot_shares: dict[str, int] = {}  # by resource: the smallest share of one slot on any worker

    def __iter__(self) -> Iterator[KnownWorker]:
        return iter(self._workers.values())

    def __len__(self) -> int:
        return len(self._workers)

    def get(self, node_id: int) -> KnownWorker | None:
        return self._workers.get(node_id)

    def name_of(self, node_id: int) -> str:
        """Return a worker's name, or its node ID if it was removed."""
        worker = self._workers.get(node_id)
        return worker.name if worker is not None else str(node_id)

    def get_or_add(self, node_id: int, name: str = "") -> KnownWorker:
        worker = self._workers.get(node_id)
        if worker is None:
            worker = self._workers[node_id] = KnownWorker(node_id, name or str(node_id), self)
        return worker

    def count_totals(self) -> None:
        """Recompute the total slots and resources of all connected workers, if the cached totals were cleared.

        Fair share measures each owner's usage as a fraction of these totals, so call this before using shares.
        """
        if not self.policy.totals:
            totals = Counter({"slots": 0})
            for worker in self:
                if worker.is_connected:
                    totals.update(worker.offer.capacity, slots=worker.offer.slots)
            self.policy.totals = dict(totals)
            self.policy.worker_count = sum(worker.is_connected for worker in self)
            self.policy.set_service_pools(self._service_pools())
            self._count_slot_shares()

    def _service_pools(self) -> dict[str, ServicePool]:
        """Return the pool of each task type that takes no slot on any connected worker."""
        connected = [worker for worker in self if worker.is_connected]
        names: dict[str, str] = {}
        capacities = Counter[str]()
        for worker in connected:
            names |= {type: service.info.name for type, service in worker.calls.limited.items()}
            capacities.update({it.info.name: it.info.max_concurrent for it in worker.calls.limited.values()})
        in_slots = {type for worker in connected for type in worker.types if worker.takes_slot(type)}
        return {type: ServicePool(name, capacities[name]) for type, name in names.items() if type not in in_slots}

    def _count_slot_shares(self) -> None:
        """For each resource, cache the smallest amount per slot on any connected worker that has the resource.

        This is the threshold above which a task counts as needing more than one slot's share.
        """
        shares = self._slot_shares
        shares.clear()
        for offer in (worker.offer for worker in self if worker.is_connected and worker.offer.slots):
            for name, amount in offer.capacity.items():
                if amount:
                    shares[name] = min(amount // offer.slots, shares.get(name, amount))

    def is_large(self, scheduling_class: SchedulingClass) -> bool:
        """Whether tasks of this class need more of a resource than one slot's share on some worker.

        Such a task may not fit when a single slot frees up, so it may need a worker reserved for it. Uses the shares
        from the last `count_totals`.
        """
        if scheduling_class.is_exclusive:
            return True
        return any(amount > self._slot_shares.get(name, amount) for name, amount in scheduling_class.needs)

    def limit_holders(self) -> dict[str, Counter[str]]:
        """Count the active attempts that hold each named concurrency limit, as {limit name: {owner: count}}."""
        holders: dict[str, Counter[str]] = defaultdict(Counter)
        for worker in self:
            for task in worker.assigned.values():
                for name in task.spec.limits:
                    holders[name][task.spec.owner] += 1
        return holders

    def pop_with_new_capacity(self) -> list[KnownWorker]:
        """Return the workers that may have gained capacity since the last call."""
        workers = list(self.with_new_capacity.values())
        self.with_new_capacity.clear()
        return workers

    def remove(self, node_id: int) -> None:
        """Remove a worker. It must be offline and have no tasks."""
        self._workers.pop(node_id, None)
        self.with_new_capacity.pop(node_id, None)
        self.under_disk_pressure.pop(node_id, None)

    def load_row(self, row: NodeRow) -> None:
        """Add or update a worker from its persisted row, when we become leader or merge another scheduler's row."""
        worker = self.get_or_add(row.node_id, row.name)
        worker.drain(row.drain_reason)  # Another leader may have resumed the worker, so placement must retry it.
        worker.seen_utc = row.seen_utc
        worker.has_stopped = row.has_stopped
        worker.excused_until_utc = row.excused_until_utc
