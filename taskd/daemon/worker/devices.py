"""Tracks a worker's physical GPUs: which are offered, which each attempt holds, and how it selects them.

The worker's run queue picks an attempt's devices from the offer and lists them in TASKD_RESOURCE_*. After a restart,
the daemon recovers the allocations from these variables.

Amounts are in milli-units of a device. A GPU is excluded from new attempts while it is, for example, broken or in use
outside taskd.
"""

from collections import Counter

from msgspec import Struct
from msgspec.structs import replace

from taskd.config.settings import WorkerSection
from taskd.core.effects import LaunchRequest
from taskd.core.tasks.devices import WHOLE_DEVICE, assigned_devices, device_variable_name, per_device_share
from taskd.core.tasks.spec import ErrorInfo, TaskSpec, error_info
from taskd.protocol.messages import AttemptKey, Offer
from taskd.worker.supervisor.machine_check import MACHINE_ERROR

GPUS_VARIABLE = device_variable_name("gpus")
UUIDS_VARIABLE = "TASKD_RESOURCE_GPU_UUIDS"
_GPU_GONE = error_info(MACHINE_ERROR, "its GPU is no longer available")
NO_GPU = "-1"  # A nonexistent GPU index, which hides all GPUs from a task.


class GpuAllocation(Struct, frozen=True):
    """The GPUs that an attempt holds, and its share of each."""

    names: tuple[str, ...]
    share: int
    owner: str
    uuids: tuple[str, ...] = ()  # if all are known


class GpuSet(Struct, frozen=True):
    """A worker's GPUs at a point in time."""

    names: tuple[str, ...] = ()
    amount: int = 0  # in milli-units, including excluded GPUs
    excluded: frozenset[str] = frozenset()  # not given to new attempts
    excluded_reason: str = ""  # see Offer
    variables: tuple[str, ...] = ()  # environment variables that libraries use to select these GPUs
    uuids: dict[str, str] = {}  # by name, where they are known

    @property
    def available(self) -> tuple[str, ...]:
        """The GPUs that new attempts can get."""
        return tuple(name for name in self.names if name not in self.excluded)

    def lookup_uuids(self, names: tuple[str, ...]) -> tuple[str, ...]:
        """The UUIDs of these GPUs. Empty unless all are known."""
        if any(name not in self.uuids for name in names):
            return ()
        return tuple(self.uuids[name] for name in names)


class Devices:
    """Tracks which of a worker's devices are offered and which are allocated."""

    def __init__(self, settings: WorkerSection) -> None:
        self.held: dict[AttemptKey, GpuAllocation] = {}
        self._gpus = GpuSet()
        self.apply_settings(settings)

    def apply_settings(self, settings: WorkerSection) -> None:
        """Apply reloaded settings. Existing allocations are kept."""
        self._other_devices = {
            name: devices for name, devices in settings.resources.items() if isinstance(devices, tuple)
        }

    def set_gpus(self, gpus: GpuSet) -> None:
        """Switch to a new set of GPUs.

        Attempts keep their cards, even if indexes shift because another card was added or removed.
        """
        self._gpus = gpus
        self.held = {key: self._renumbered(allocation) for key, allocation in self.held.items()}

    def _renumbered(self, allocation: GpuAllocation) -> GpuAllocation:
        """Return the allocation with its GPUs' current names (usually indexes), looked up by UUID.

        Indexes shift when a card is added or removed, but a running attempt keeps the same physical cards.
        """
        if not allocation.uuids or not self._gpus.uuids:
            return allocation
        # If the settings list a card twice, its first name wins. A removed card is known only by its UUID.
        names_by_uuid = {uuid: name for name, uuid in reversed(self._gpus.uuids.items())}
        return replace(allocation, names=tuple(names_by_uuid.get(uuid, uuid) for uuid in allocation.uuids))

    @property
    def unoffered_amount(self) -> int:
        """The idle capacity of excluded (broken or externally used) GPUs, in milli-units, to omit from the offer.

        The share of an excluded GPU that attempts are using stays in the offer until they finish. Otherwise it would
        count twice, and another GPU would stay idle.
        """
        if not self._gpus.excluded:
            return 0
        used = self._used_by_gpu()
        return min(self._gpus.amount, sum(max(0, WHOLE_DEVICE - used[name]) for name in self._gpus.excluded))

    def apply_to(self, offer: Offer) -> Offer:
        """Return the offer with this worker's GPUs and other named devices added.

        The share of excluded GPUs that attempts still use is draining, and stays in the capacity until they finish. The
        idle share is not offered, and `Offer.excluded_gpus` counts only that share.
        """
        if not self._gpus.amount:
            return replace(offer, devices=self._other_devices)
        excluded_total = min(self._gpus.amount, WHOLE_DEVICE * len(self._gpus.excluded))
        excluded_idle = self.unoffered_amount
        return replace(
            offer,
            capacity={**offer.capacity, "gpus": self._gpus.amount - excluded_idle},
            excluded_gpus=excluded_idle,
            excluded_reason=self._gpus.excluded_reason,
            draining_gpus=excluded_total - excluded_idle,
            devices={"gpus": self._gpus.available, **self._other_devices},
        )

    def assign_to(self, request: LaunchRequest) -> LaunchRequest | ErrorInfo:
        """Record an attempt's GPUs and add the environment variables that select them.

        Returns an error if the GPUs changed since the run queue picked them.

        A command that did not request GPUs sees none, so that a forgotten --gpus fails immediately. GPUs are not hidden
        from handlers, because their process may already have used one; each call must select its own.
        """
        spec = request.spec
        if spec.http is not None or not (spec.resources or self._gpus.variables):
            return request
        names = assigned_devices(spec).get("gpus", ())
        uuid_variables: dict[str, str] = {}
        if amount := spec.resources.get("gpus"):
            allocation = GpuAllocation(names, per_device_share(amount), spec.owner, self._gpus.lookup_uuids(names))
            if request.key not in self.held and not self._fits(allocation):
                return _GPU_GONE
            if uuids := self.held.setdefault(request.key, allocation).uuids:
                uuid_variables[UUIDS_VARIABLE] = ",".join(uuids)
        visible: dict[str, str] = {}
        if spec.type in ("command", "python") and self._gpus.variables:
            visible = dict.fromkeys(self._gpus.variables, ",".join(names) or NO_GPU)
            visible["CUDA_DEVICE_ORDER"] = "PCI_BUS_ID"
        variables = {**visible, **spec.env, **uuid_variables}
        if variables != spec.env:
            request = LaunchRequest(request.key, replace(spec, env=variables))
        return self.gpu_start_failure(request) or request

    def gpu_start_failure(self, request: LaunchRequest) -> ErrorInfo | None:
        """Return the error that requeues an attempt if its GPUs became unusable while its inputs were downloading."""
        allocation = self.held.get(request.key)
        if allocation is None:
            return None
        has_same_names = ",".join(allocation.names) == request.spec.env[GPUS_VARIABLE]
        return None if has_same_names and self._gpus.excluded.isdisjoint(allocation.names) else _GPU_GONE

    def recover_allocation(self, key: AttemptKey, spec: TaskSpec) -> None:
        """Recover the GPU allocation of an attempt that outlived the previous daemon, from its environment.

        The GPUs count as taken even if they have not been detected yet.
        """
        if names := assigned_devices(spec).get("gpus"):
            uuids = tuple(spec.env[UUIDS_VARIABLE].split(",")) if UUIDS_VARIABLE in spec.env else ()
            self.held[key] = self._renumbered(
                GpuAllocation(names, per_device_share(spec.resources["gpus"]), spec.owner, uuids)
            )

    def release(self, key: AttemptKey) -> None:
        """Free the GPUs of an attempt whose processes have exited."""
        self.held.pop(key, None)

    def owners_of_gpu(self, name: str) -> tuple[str, ...]:
        """Return the users whose attempts hold all or part of this GPU."""
        return tuple(sorted({allocation.owner for allocation in self.held.values() if name in allocation.names}))

    def _fits(self, allocation: GpuAllocation) -> bool:
        used = self._used_by_gpu()
        fitting = {name for name in self._gpus.available if used[name] + allocation.share <= WHOLE_DEVICE}
        return bool(allocation.names) and fitting.issuperset(allocation.names)

    def _used_by_gpu(self) -> Counter[str]:
        """Return the allocated share of each GPU, in milli-units."""
        used = Counter[str]()
        for allocation in self.held.values():
            used.update(dict.fromkeys(allocation.names, allocation.share))
        return used
