"""A worker's run queue: the waiting attempts in order, and which of them fit next to the running attempts.

Most attempts take a whole slot. Two kinds of handler calls take only *parts* of a shared slot (tasks/slots.py):
*concurrent* calls of an async handler, and *short* calls, which queue up inside one process.

The run queue also enforces each service's `max_concurrent`, so that limit holds whichever leader sent the calls.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Container, Iterator
from math import ceil

from msgspec import Struct
from msgspec.structs import replace

from taskd.core.tasks.devices import DeviceLoads, devices_of, variable_of
from taskd.core.tasks.groups import GroupKey, group_of
from taskd.core.tasks.slots import SLOT_PARTS, needs_own_process, parts_by_type, slots_for
from taskd.core.tasks.spec import NOTIFY, NOTIFYING_MAX, SERVICE_TIMEOUT_S, TaskSpec
from taskd.protocol.messages import AttemptDevices, AttemptKey, DeviceNames, Offer

SHORT_CALL_S = 0.005  # Shorter handler calls share a slot, because waking a process costs more than many such calls.
SHARED_WORK_S = 0.01  # Each process gets about this much work in short calls at a time.
SHORT_CALLS_MAX = 256  # A process gets at most this many short calls at a time.
SCANNED_MAX = 64  # The search for an attempt that fits stops after this many attempts that do not fit.


class Allocation(Struct, frozen=True, gc=False):
    """The resources of a running attempt: `amounts`, and either a whole slot or `parts` of a shared slot."""

    amounts: dict[str, int]
    parts: int  # 0: a slot of its own
    is_notify: bool = False  # A `notify` task takes no slot.
    is_exclusive: bool = False
    is_concurrent: bool = False  # Concurrent calls and short calls have different processes, and so different slots.
    service: str = ""  # the name of the service whose capacity the call takes


Startable = tuple[AttemptKey, TaskSpec, Allocation]


class _DeviceHolder(Struct, frozen=True):
    amounts: dict[str, int]
    devices: DeviceNames


_NOTIFYING = Allocation({}, parts=0, is_notify=True)


class RunQueue:
    """Waiting attempts in the order in which the leader has sent them, and the amounts in use."""

    def __init__(self, offer: Offer) -> None:
        self._device_holders: dict[AttemptKey, _DeviceHolder] = {}
        self.has_device_changes = False  # whether the leader needs a new DevicesHeld
        self.set_offer(offer)
        self._waiting: deque[AttemptKey] = deque()
        self._specs: dict[AttemptKey, TaskSpec] = {}  # the specs of the waiting attempts
        self._notifications: deque[AttemptKey] = deque()  # `notify` attempts wait here, not in `_waiting`
        # By service: the calls that found it at capacity. They leave `_waiting`, to avoid head-of-line blocking.
        self._throttled: dict[str, deque[AttemptKey]] = {}
        self._open_calls: Counter[str] = Counter()  # by service
        self._notifying = 0  # the running `notify` attempts
        self._exclusive_count = 0
        self._used: Counter[str] = Counter()
        self._sharing_count = 0  # the running calls that share slots
        self._short_parts = 0  # the parts of slots that short calls take
        self._concurrent_parts = 0
        self._mean_s: dict[str, float] = {}  # the moving average of the call duration, by handler type

    def set_offer(self, offer: Offer) -> None:
        """Apply a new offer of this worker: its slots, resources, handlers and services."""
        self.offer = offer
        self._handler_types = frozenset(handler.type for handler in offer.handlers)
        self._services = offer.services_by_type()
        self._parts_by_type = parts_by_type(offer)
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
        """Whether calls wait because their service is at capacity."""
        return bool(self._throttled)

    def specs(self) -> dict[AttemptKey, TaskSpec]:
        return dict(self._specs)

    def add(self, key: AttemptKey, spec: TaskSpec) -> None:
        self._specs[key] = self._with_whole_worker(spec) if spec.exclusive else spec
        if spec.type == NOTIFY:
            self._notifications.append(key)
        else:
            self._waiting.append(key)

    def _with_whole_worker(self, spec: TaskSpec) -> TaskSpec:
        """The spec of an exclusive task, changed to ask for all CPUs and GPUs of this worker."""
        whole = {name: amount for name, amount in self.offer.capacity.items() if name in ("cpus", "gpus") and amount}
        return replace(spec, resources=spec.resources | whole)

    def returning_files(self, owners: Container[str]) -> list[AttemptKey]:
        """The waiting attempts of these owners that have `fetch`."""
        return [key for key, spec in self._specs.items() if spec.owner in owners and spec.returns_files]

    def of_groups(self, groups: Container[GroupKey]) -> list[AttemptKey]:
        """The waiting attempts that belong to these task groups."""
        return [key for key, spec in self._specs.items() if group_of(key.task_id, spec) in groups]

    def discard(self, key: AttemptKey) -> None:
        """Forget an attempt, if it waits."""
        self._specs.pop(key, None)

    # -- Running -------------------------------------------------------------------------------------------------------

    def resume(self, key: AttemptKey, spec: TaskSpec) -> Allocation:
        """Count an attempt that runs already, whether it fits or not: the offer may have become smaller."""
        if spec.type == NOTIFY:
            self._notifying += 1
            return _NOTIFYING
        amounts = self._amounts(spec, is_short=False)
        self._used.update(amounts)
        if devices := devices_of(spec):
            self._hold_devices(key, amounts, devices)
        self._exclusive_count += spec.exclusive
        return Allocation(amounts, parts=0, is_exclusive=spec.exclusive)

    def release(self, key: AttemptKey, allocation: Allocation) -> None:
        """Free the slot and the resources of an attempt whose processes have ended."""
        self._notifying -= allocation.is_notify
        self._exclusive_count -= allocation.is_exclusive
        for name, amount in allocation.amounts.items():
            self._used[name] -= amount
        if allocation.parts:
            self._count_shared(allocation, -1)
        if allocation.service:
            self._open_calls[allocation.service] -= 1
            if not self._open_calls[allocation.service]:
                del self._open_calls[allocation.service]
        if self._device_holders and (holder := self._device_holders.pop(key, None)):
            self._device_loads.add(holder.amounts, holder.devices, -1)

    def renumber_gpus(self, key: AttemptKey, names: tuple[str, ...]) -> None:
        """Record the current names of an attempt's GPUs. Does nothing if the attempt has released them."""
        holder = self._device_holders.get(key)
        if holder is not None and holder.devices.get("gpus") != names:
            self._device_loads.add(holder.amounts, holder.devices, -1)
            self._hold_devices(key, holder.amounts, holder.devices | {"gpus": names})

    def held_devices(self) -> tuple[AttemptDevices, ...]:
        """The devices of the running attempts."""
        return tuple(AttemptDevices(key, holder.devices) for key, holder in self._device_holders.items())

    def _hold_devices(self, key: AttemptKey, amounts: dict[str, int], devices: DeviceNames) -> None:
        self._device_holders[key] = _DeviceHolder(amounts, devices)
        self._device_loads.add(amounts, devices)
        self.has_device_changes = True

    def _count_shared(self, allocation: Allocation, sign: int) -> None:
        """Add (`sign` 1) or remove (-1) a call that shares a slot."""
        self._sharing_count += sign
        if allocation.is_concurrent:
            self._concurrent_parts += sign * allocation.parts
        else:
            self._short_parts += sign * allocation.parts

    def record_duration(self, type: str, duration_s: float) -> None:
        """Learn how long calls of a handler take."""
        if type in self._handler_types:
            mean_s = self._mean_s.get(type, duration_s)
            self._mean_s[type] = mean_s + (duration_s - mean_s) * 0.1

    def take_fitting(self, running: int) -> list[Startable]:
        """Take the waiting attempts that fit next to `running` other attempts, in order.

        Smaller attempts may pass an attempt that does not fit. That attempt does not wait long, because the leader
        sends no more than fits. The returned specs name each attempt's devices in their environment.
        """
        fitting: list[Startable] = []
        running -= self._notifying
        if len(self._waiting) > SCANNED_MAX + 2 * len(self._specs):  # Most keys belong to discarded attempts.
            self._waiting = deque(key for key in self._waiting if key in self._specs)
        for name, throttled in list(self._throttled.items()):
            fitting += self._take_from(throttled, running + len(fitting))
            if not throttled:
                del self._throttled[name]
        if self._waiting:
            fitting += self._take_from(self._waiting, running + len(fitting))
        if self._notifications:
            fitting += self._take_notifications()
        return fitting

    def _take_from(self, waiting: deque[AttemptKey], running: int) -> list[Startable]:
        fitting: list[Startable] = []
        skipped: list[AttemptKey] = []
        specs = self._specs
        while waiting and len(skipped) < SCANNED_MAX:
            key = waiting[0]
            spec = specs.get(key)
            if spec is None:
                waiting.popleft()  # The attempt was cancelled or given back.
                continue
            service = self._services.get(spec.type)
            if service is not None and 0 < service.max_concurrent <= self._open_calls[service.name]:
                if waiting is not self._waiting:
                    break
                self._throttled.setdefault(service.name, deque()).append(waiting.popleft())
                continue
            is_concurrent = spec.type in self._parts_by_type and not needs_own_process(spec)
            slot_parts = self._parts_by_type[spec.type] if is_concurrent else self._parts_of_short_call(spec.type)
            has_slot = self._has_slot(slot_parts, is_concurrent, running + len(fitting)) or self._needs_no_slot(spec)
            if not self._may_start(spec) or not has_slot:
                break
            waiting.popleft()
            amounts = self._amounts(spec, is_short=slot_parts > 0)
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
                    if service is None and spec.type != "http":  # A call has no environment to receive them.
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
            )
            if service is not None:
                self._open_calls[service.name] += 1
            if slot_parts:
                self._count_shared(allocation, 1)
            self._exclusive_count += spec.exclusive
            fitting.append((key, spec, allocation))
        waiting.extendleft(reversed(skipped))
        return fitting

    def default_timeout_s(self, type: str) -> float:
        """The time limit for a task of this type that sets none; 0: none."""
        if (service := self._services.get(type)) is not None:
            return service.timeout_s
        return SERVICE_TIMEOUT_S if type == "http" else 0.0

    def _may_start(self, spec: TaskSpec) -> bool:
        """Whether exclusive tasks allow this start. Nothing starts next to one, and none starts next to shared slots.

        Counting CPUs would not be enough, because calls in shared slots take none.
        """
        return not self._exclusive_count and not (spec.exclusive and self._sharing_count)

    def _take_notifications(self) -> Iterator[Startable]:
        """Take as many waiting `notify` attempts as may run at once. They need no slot, but the worker must be open."""
        while self._notifications and self._notifying < NOTIFYING_MAX and self.offer.slots:
            key = self._notifications.popleft()
            if (spec := self._specs.pop(key, None)) is not None:
                self._notifying += 1
                yield key, spec, _NOTIFYING

    def _parts_of_short_call(self, type: str) -> int:
        """How many parts of a shared slot a call takes; 0 for an attempt that takes a whole slot.

        The parts are proportional to the mean duration of the handler, so that a full slot holds SHARED_WORK_S of work.
        """
        mean_s = self._mean_s.get(type, 1.0)  # A handler that has never run counts as slow.
        if mean_s >= SHORT_CALL_S or type not in self._handler_types:
            return 0
        return (ceil(mean_s * (SHORT_CALLS_MAX / SHARED_WORK_S)) or 1) * (SLOT_PARTS // SHORT_CALLS_MAX)

    def _has_slot(self, parts: int, is_concurrent: bool, running: int) -> bool:
        """Whether `parts` of a shared slot are free, or a whole slot if `parts` is 0."""
        whole_slots = running - self._sharing_count + (0 if parts else 1)
        short_slots = slots_for(self._short_parts + (0 if is_concurrent else parts))
        concurrent_slots = slots_for(self._concurrent_parts + (parts if is_concurrent else 0))
        return whole_slots + short_slots + concurrent_slots <= self.offer.slots

    def _needs_no_slot(self, spec: TaskSpec) -> bool:
        """Under disk pressure the worker has no slots, but runs `taskd exec`. The leader limits the number."""
        return spec.exec_of is not None and self.offer.closed_by == "disk"

    def could_run(self, spec: TaskSpec) -> bool:
        """Whether the task could run if this worker were idle. The offer may have changed since the task was sent."""
        offer = self.offer
        is_known = spec.type in offer.types or spec.type in self._handler_types or spec.type in self._services
        if not is_known or (offer.slots <= 0 and not self._needs_no_slot(spec)):
            return False
        return all(offer.capacity.get(name, 0) >= amount for name, amount in spec.resources.items())

    def _amounts(self, spec: TaskSpec, *, is_short: bool) -> dict[str, int]:
        """The resources that an attempt takes. Short calls queue inside their processes, and take none by default."""
        if is_short and not spec.resources:
            return {}
        amounts = {name: amount for name, amount in spec.resources.items() if amount > 0}
        if "cpus" not in amounts and self.offer.slots:  # A closed worker has no slots, but resumes its attempts.
            amounts["cpus"] = self.offer.capacity.get("cpus", 0) // self.offer.slots
        return amounts


def _with_devices(spec: TaskSpec, devices: DeviceNames) -> TaskSpec:
    variables = {variable_of(resource): ",".join(names) for resource, names in devices.items()}
    return replace(spec, env=spec.env | variables)
