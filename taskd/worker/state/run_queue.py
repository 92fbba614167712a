"""A worker's run queue: the waiting attempts, in order, and which of them fit alongside the running ones.

Most attempts take a whole slot. Two kinds of handler calls take only parts of a shared slot (tasks/slots.py):
concurrent calls of an async handler, and short calls, which queue up inside one process.

A call to a service with `max_concurrent` takes no slot, and waits in that service's own queue. The worker enforces the
limit, so it holds regardless of which leader sent the calls.
"""

from collections import Counter, deque
from collections.abc import Container, Iterator
from math import ceil

from msgspec import Struct
from msgspec.structs import replace

from taskd.core.tasks.devices import DeviceLoads, assigned_devices, device_variable_name
from taskd.core.tasks.groups import GroupKey, task_group_key
from taskd.core.tasks.slots import SLOT_PARTS, needs_own_process, slot_parts_by_type, slots_for_parts
from taskd.core.tasks.spec import NOTIFY, NOTIFYING_MAX, SERVICE_TIMEOUT_S, TaskSpec
from taskd.protocol.messages import ATTEMPTS_MAX, AttemptDevices, AttemptKey, DeviceNames, Offer, ServiceInfo

SHORT_CALL_S = 0.005  # Shorter handler calls share a slot, because waking a process costs more than many such calls.
SHARED_WORK_S = 0.01  # Each process gets about this much work in short calls at a time.
SHORT_CALLS_MAX = 256  # A process gets at most this many short calls at a time.
SCANNED_MAX = 64  # The search for an attempt that fits stops after this many attempts that do not fit.


class Allocation(Struct, frozen=True, gc=False):
    """The resources of a running attempt: `amounts`, and either a whole slot or `parts` of a shared slot."""

    amounts: dict[str, int]
    parts: int  # 0 means a whole slot
    is_notify: bool = False  # A `notify` task takes no slot.
    is_exclusive: bool = False
    is_concurrent: bool = False  # Concurrent and short calls use separate processes, and thus separate slots.
    service: str = ""  # the service whose concurrency limit the call counts against
    is_limited_call: bool = False  # The service had such a limit at the start, so the call takes no slot.


Startable = tuple[AttemptKey, TaskSpec, Allocation]


class _DeviceHolder(Struct, frozen=True):
    amounts: dict[str, int]
    devices: DeviceNames


_NOTIFY_ALLOCATION = Allocation({}, parts=0, is_notify=True)


class RunQueue:
    """The waiting attempts, in the order the leader sent them, and the resources in use."""

    def __init__(self, offer: Offer) -> None:
        self._device_holders: dict[AttemptKey, _DeviceHolder] = {}
        self.has_device_changes = False  # whether the leader needs a new DevicesHeld
        self.set_offer(offer)
        self._waiting: deque[AttemptKey] = deque()
        self._specs: dict[AttemptKey, TaskSpec] = {}  # the specs of the waiting attempts
        self._notifications: deque[AttemptKey] = deque()  # `notify` attempts wait here, not in `_waiting`
        self._throttled: dict[str, deque[AttemptKey]] = {}  # the waiting calls of each service with `max_concurrent`
        self._in_flight_calls: Counter[str] = Counter()  # by service
        self._limited_call_count = 0
        self._running_notify_count = 0
        self._exclusive_count = 0
        self._used: Counter[str] = Counter()
        self._sharing_count = 0  # running calls in shared slots
        self._short_parts = 0  # slot parts taken by short calls
        self._concurrent_parts = 0
        self._mean_s: dict[str, float] = {}  # the moving average of the call duration, by handler type

    def set_offer(self, offer: Offer) -> None:
        """Apply the worker's new offer: its slots, resources, handlers and services."""
        self.offer = offer
        self._handlers = {handler.type: handler for handler in offer.handlers}
        self._services = offer.services_by_type()
        self._abandoned_count = sum(service.abandoned_calls for service in offer.services)
        self._parts_by_type = slot_parts_by_type(offer)
        self._device_loads = DeviceLoads(offer.devices)
        for holder in self._device_holders.values():
            self._device_loads.add(holder.amounts, holder.devices)

    # -- Waiting -------------------------------------------------------------------------------------------------------

    def __contains__(self, key: AttemptKey) -> bool:
        return key in self._specs

    def __iter__(self) -> Iterator[AttemptKey]:
        return iter(self._specs)

    def __len__(self) -> int:
        return len(self._specs)

    @property
    def has_throttled_calls(self) -> bool:
        """Whether any calls are waiting because their service is at capacity."""
        return bool(self._throttled)

    def specs(self) -> dict[AttemptKey, TaskSpec]:
        return dict(self._specs)

    def add(self, key: AttemptKey, spec: TaskSpec) -> None:
        """Queue an attempt. An exclusive task needs all resources, and those without a slot wait in separate queues."""
        self._specs[key] = self._with_all_resources(spec) if spec.exclusive else spec
        if spec.type == NOTIFY:
            self._notifications.append(key)
        elif (service := self._services.get(spec.type)) is not None and service.max_concurrent:
            self._throttled.setdefault(service.name, deque()).append(key)
        else:
            self._waiting.append(key)

    def _with_all_resources(self, spec: TaskSpec) -> TaskSpec:
        """Return the spec of an exclusive task, modified to request all of this worker's CPUs and GPUs."""
        all_resources = {
            name: amount for name, amount in self.offer.capacity.items() if name in ("cpus", "gpus") and amount
        }
        return replace(spec, resources=spec.resources | all_resources)

    def attempts_with_fetch(self, owners: Container[str]) -> list[AttemptKey]:
        """Return the waiting attempts of `owners` that upload result files."""
        return [key for key, spec in self._specs.items() if spec.owner in owners and spec.returns_files]

    def attempts_in_groups(self, groups: Container[GroupKey]) -> list[AttemptKey]:
        """Return the waiting attempts that belong to `groups`."""
        return [key for key, spec in self._specs.items() if task_group_key(key.task_id, spec) in groups]

    def discard(self, key: AttemptKey) -> None:
        self._specs.pop(key, None)

    # -- Running -------------------------------------------------------------------------------------------------------

    def resume(self, key: AttemptKey, spec: TaskSpec) -> Allocation:
        """Account for an attempt that survived a worker restart, even if the offer has shrunk and it no longer fits."""
        if spec.type == NOTIFY:
            self._running_notify_count += 1
            return _NOTIFY_ALLOCATION
        amounts = self._required_amounts(spec, takes_cpu_share=True)
        self._used.update(amounts)
        if devices := assigned_devices(spec):
            self._hold_devices(key, amounts, devices)
        self._exclusive_count += spec.exclusive
        return Allocation(amounts, parts=0, is_exclusive=spec.exclusive)

    def release(self, key: AttemptKey, allocation: Allocation) -> None:
        """Free the slot and resources of an attempt whose processes have exited."""
        self._running_notify_count -= allocation.is_notify
        self._exclusive_count -= allocation.is_exclusive
        self._limited_call_count -= allocation.is_limited_call
        for name, amount in allocation.amounts.items():
            self._used[name] -= amount
        if allocation.parts:
            self._count_shared(allocation, -1)
        if allocation.service:
            self._in_flight_calls[allocation.service] -= 1
            if not self._in_flight_calls[allocation.service]:
                del self._in_flight_calls[allocation.service]
        if self._device_holders and (holder := self._device_holders.pop(key, None)):
            self._device_loads.add(holder.amounts, holder.devices, -1)

    def renumber_gpus(self, key: AttemptKey, names: tuple[str, ...]) -> None:
        """Update an attempt's GPU names after the GPUs were renumbered. No-op if the attempt has released them."""
        holder = self._device_holders.get(key)
        if holder is not None and holder.devices.get("gpus") != names:
            self._device_loads.add(holder.amounts, holder.devices, -1)
            self._hold_devices(key, holder.amounts, holder.devices | {"gpus": names})

    def held_devices(self) -> tuple[AttemptDevices, ...]:
        return tuple(AttemptDevices(key, holder.devices) for key, holder in self._device_holders.items())

    def _hold_devices(self, key: AttemptKey, amounts: dict[str, int], devices: DeviceNames) -> None:
        self._device_holders[key] = _DeviceHolder(amounts, devices)
        self._device_loads.add(amounts, devices)
        self.has_device_changes = True

    def _count_shared(self, allocation: Allocation, sign: int) -> None:
        """Add (`sign` 1) or remove (-1) the slot usage of a handler call that shares a slot."""
        self._sharing_count += sign
        if allocation.is_concurrent:
            self._concurrent_parts += sign * allocation.parts
        else:
            self._short_parts += sign * allocation.parts

    def record_duration(self, type: str, duration_s: float) -> None:
        """Update the moving average of a handler's call duration."""
        if type in self._handlers:
            mean_s = self._mean_s.get(type, duration_s)
            self._mean_s[type] = mean_s + (duration_s - mean_s) * 0.1

    def pop_startable(self, running_count: int) -> list[Startable]:
        """Dequeue, in order, the waiting attempts that fit alongside `running_count` running attempts.

        Smaller attempts may overtake one that does not fit. It does not wait long, because the leader sends no more
        than fits. The returned specs list each attempt's devices in their environment.
        """
        startable: list[Startable] = []
        slot_users = running_count - self._running_notify_count - self._limited_call_count
        if len(self._waiting) > SCANNED_MAX + 2 * len(self._specs):  # Most keys belong to discarded attempts.
            self._waiting = deque(key for key in self._waiting if key in self._specs)
        if self._waiting:
            startable += self._pop_startable_from(self._waiting, slot_users)
        for name, throttled in list(self._throttled.items()):
            startable += self._pop_startable_from(throttled, running_count + len(startable))
            if not throttled:
                del self._throttled[name]
        if self._notifications:
            startable += self._pop_notifications()
        return startable

    def _pop_startable_from(self, waiting: deque[AttemptKey], running_count: int) -> list[Startable]:
        """Dequeue the attempts in `waiting` that fit alongside `running_count` others, and reserve their resources.

        `running_count` counts only attempts in slots, unless `waiting` is a service's queue. The scan stops when the
        slots or the service are full. Attempts that need unavailable resources keep their place in the queue.
        """
        startable: list[Startable] = []
        skipped: list[AttemptKey] = []
        specs = self._specs
        while waiting and len(skipped) < SCANNED_MAX:
            key = waiting[0]
            spec = specs.get(key)
            if spec is None:
                waiting.popleft()  # The attempt was cancelled or requeued.
                continue
            service = self._services.get(spec.type)
            is_limited_call = service is not None and service.max_concurrent > 0
            is_concurrent = spec.type in self._parts_by_type and not needs_own_process(spec)
            slot_parts = self._parts_by_type[spec.type] if is_concurrent else self._estimate_slot_parts(spec.type)
            others = running_count + len(startable)
            if service is not None and is_limited_call:
                has_capacity = self._has_service_capacity(service, others)
            else:
                has_capacity = self._has_slot(slot_parts, is_concurrent, others) or self._needs_no_slot(spec)
            if not has_capacity or not self._exclusivity_allows(spec):
                break
            waiting.popleft()
            takes_cpu_share = not is_limited_call and (not slot_parts or bool(spec.resources))
            amounts = self._required_amounts(spec, takes_cpu_share=takes_cpu_share)
            if amounts and any(
                self._used[name] + amount > self.offer.capacity.get(name, 0) for name, amount in amounts.items()
            ):
                skipped.append(key)
                continue
            if spec.resources and self.offer.devices:
                devices = self._device_loads.pick(amounts)
                if devices is None:
                    skipped.append(key)
                    continue
                if devices:
                    self._hold_devices(key, amounts, devices)
                    if service is None and spec.type != "http":  # HTTP calls have no environment variables.
                        spec = _with_devices(spec, devices)
            del specs[key]
            for name, amount in amounts.items():
                self._used[name] += amount
            allocation = Allocation(
                amounts,
                slot_parts,
                is_exclusive=spec.exclusive,
                is_concurrent=is_concurrent,
                service="" if service is None else service.name,
                is_limited_call=is_limited_call,
            )
            self._limited_call_count += is_limited_call
            if service is not None:
                self._in_flight_calls[service.name] += 1
            if slot_parts:
                self._count_shared(allocation, 1)
            self._exclusive_count += spec.exclusive
            startable.append((key, spec, allocation))
        waiting.extendleft(reversed(skipped))
        return startable

    def _has_service_capacity(self, service: ServiceInfo, running_count: int) -> bool:
        """Whether one more call fits into the service, and alongside `running_count` attempts on this worker."""
        is_full = self._in_flight_calls[service.name] + service.abandoned_calls >= service.max_concurrent
        return not is_full and running_count + self._abandoned_count < ATTEMPTS_MAX

    def default_timeout_s(self, type: str) -> float:
        """Return the time limit for a task of this type that sets none, or 0 for no limit."""
        if (service := self._services.get(type)) is not None:
            return service.timeout_s
        return SERVICE_TIMEOUT_S if type == "http" else 0.0

    def declared_retries(self, type: str) -> int:
        """Return the retries that this worker's service or handler declares for a task type."""
        declaration = self._services.get(type) or self._handlers.get(type)
        return 0 if declaration is None else declaration.retries

    def _exclusivity_allows(self, spec: TaskSpec) -> bool:
        """Whether `spec` can start, given that an exclusive task must run alone.

        Counting CPUs is not enough, because calls in shared slots or without a slot reserve none.
        """
        return not self._exclusive_count and not (spec.exclusive and (self._sharing_count or self._limited_call_count))

    def _pop_notifications(self) -> Iterator[Startable]:
        """Dequeue `notify` attempts up to NOTIFYING_MAX. They need no slot, but the worker must be available."""
        while self._notifications and self._running_notify_count < NOTIFYING_MAX and self.offer.slots:
            key = self._notifications.popleft()
            if (spec := self._specs.pop(key, None)) is not None:
                self._running_notify_count += 1
                yield key, spec, _NOTIFY_ALLOCATION

    def _estimate_slot_parts(self, type: str) -> int:
        """Return how many of a slot's SLOT_PARTS a short handler call takes, or 0 if it takes a whole slot.

        Parts are proportional to the handler's mean duration, so that a full slot holds SHARED_WORK_S of work.
        """
        mean_s = self._mean_s.get(type, 1.0)  # A handler that has never run counts as slow.
        if mean_s >= SHORT_CALL_S or type not in self._handlers:
            return 0
        return (ceil(mean_s * (SHORT_CALLS_MAX / SHARED_WORK_S)) or 1) * (SLOT_PARTS // SHORT_CALLS_MAX)

    def _has_slot(self, parts: int, is_concurrent: bool, running_count: int) -> bool:
        """Whether `parts` of a shared slot are free, or a whole slot if `parts` is 0.

        Concurrent calls of async handlers and short calls are packed into separate slots.
        """
        whole_slots = running_count - self._sharing_count + (0 if parts else 1)
        short_slots = slots_for_parts(self._short_parts + (0 if is_concurrent else parts))
        concurrent_slots = slots_for_parts(self._concurrent_parts + (parts if is_concurrent else 0))
        return whole_slots + short_slots + concurrent_slots <= self.offer.slots

    def _needs_no_slot(self, spec: TaskSpec) -> bool:
        """Whether this is a `taskd exec` task on a worker that is low on disk space.

        Such a worker offers no slots but still runs exec tasks. The leader limits their number.
        """
        return spec.exec_of is not None and self.offer.unavailable_code == "disk"

    def could_run(self, spec: TaskSpec) -> bool:
        """Whether the task could run if this worker were idle. The offer may have changed since the task was sent."""
        offer = self.offer
        is_supported = spec.type in offer.types or spec.type in self._handlers or spec.type in self._services
        if not is_supported or (offer.slots <= 0 and not self._needs_no_slot(spec)):
            return False
        return all(offer.capacity.get(name, 0) >= amount for name, amount in spec.resources.items())

    def _required_amounts(self, spec: TaskSpec, *, takes_cpu_share: bool) -> dict[str, int]:
        """Return the resources to reserve. With `takes_cpu_share`, a task that requests no CPUs gets a slot's share."""
        if not takes_cpu_share and not spec.resources:
            return {}
        amounts = {name: amount for name, amount in spec.resources.items() if amount > 0}
        # An unavailable worker has no slots but still resumes attempts.
        if takes_cpu_share and "cpus" not in amounts and self.offer.slots:
            amounts["cpus"] = self.offer.capacity.get("cpus", 0) // self.offer.slots
        return amounts


def _with_devices(spec: TaskSpec, devices: DeviceNames) -> TaskSpec:
    variables = {device_variable_name(resource): ",".join(names) for resource, names in devices.items()}
    return replace(spec, env=spec.env | variables)
