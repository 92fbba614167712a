"""Which GPUs, and other devices with names, each attempt has. The leader counts amounts, the worker picks the devices.

An attempt finds its devices in TASKD_RESOURCE_*. From these variables the next daemon of this worker knows what is
taken.

Amounts are thousandths of a device. A GPU is *withheld* while new attempts must not get it, for example because it is
broken or used outside taskd.
"""

from __future__ import annotations

import re
from collections import Counter
from math import ceil

from msgspec import Struct
from msgspec.structs import replace

from taskd.config.settings import WorkerSection
from taskd.core.effects import Begin
from taskd.core.tasks.spec import THOUSANDTHS_PER_UNIT, ErrorInfo, TaskSpec, error_info
from taskd.protocol.messages import AttemptKey, Offer
from taskd.worker.supervisor.machine_check import MACHINE_ERROR

WHOLE_DEVICE = THOUSANDTHS_PER_UNIT
UUIDS_VARIABLE = "TASKD_RESOURCE_GPU_UUIDS"
NONE = "-1"  # A GPU number that does not exist. It hides all GPUs from a task.


class Picked(Struct, frozen=True):
    """Devices of one kind that an attempt has, and how much it takes of each."""

    names: tuple[str, ...]
    share: int
    owner: str
    uuids: tuple[str, ...] = ()  # of GPUs, if all are known


class GpuSet(Struct, frozen=True):
    """The GPUs of a worker at one moment."""

    names: tuple[str, ...] = ()
    amount: int = 0  # in thousandths, including the withheld GPUs
    withheld: frozenset[str] = frozenset()  # No new attempt gets these.
    withheld_because: str = ""  # see Offer
    variables: tuple[str, ...] = ()  # The environment variables by which libraries select these GPUs.
    uuids: dict[str, str] = {}  # by name, where they are known

    def uuids_of(self, names: tuple[str, ...]) -> tuple[str, ...]:
        """The UUIDs of these GPUs. Empty unless all are known."""
        if any(name not in self.uuids for name in names):
            return ()
        return tuple(self.uuids[name] for name in names)


class Devices:
    """The devices of one worker."""

    def __init__(self, settings: WorkerSection) -> None:
        self.held: dict[AttemptKey, dict[str, Picked]] = {}
        self._gpus = GpuSet()
        self.change(settings)

    def change(self, settings: WorkerSection) -> None:
        """The settings were read again. Attempts keep what they have."""
        self._other_devices = {name: given for name, given in settings.resources.items() if isinstance(given, tuple)}

    def change_gpus(self, gpus: GpuSet) -> None:
        """Use a new set of GPUs.

        Attempts keep their cards, even if the numbers shift because another card has come or gone.
        """
        self._gpus = gpus
        for held in self.held.values():
            if "gpus" in held:
                held["gpus"] = self._renumbered(held["gpus"])

    def _renumbered(self, picked: Picked) -> Picked:
        """The same GPUs under their current names, which are found by their UUIDs."""
        if not picked.uuids or not self._gpus.uuids:
            return picked
        # If the settings name one card twice, its first name counts. A card that is gone has only its UUID.
        names_by_uuid = {uuid: name for name, uuid in reversed(self._gpus.uuids.items())}
        return replace(picked, names=tuple(names_by_uuid.get(uuid, uuid) for uuid in picked.uuids))

    @property
    def unoffered_amount(self) -> int:
        """The thousandths of GPUs that are not offered. The share of a withheld GPU that attempts use stays in the
        offer until they end. Otherwise that share would count twice, and another GPU would stay idle."""
        if not self._gpus.withheld:
            return 0
        taken = self._used_by_device("gpus")
        return min(self._gpus.amount, sum(max(0, WHOLE_DEVICE - taken[name]) for name in self._gpus.withheld))

    def applied(self, offer: Offer) -> Offer:
        """The offer with this worker's GPUs.

        The share of withheld GPUs that attempts still use is *draining*, and stays in the capacity until they end.
        The idle share is not offered. `Offer.withheld_gpus` counts only that idle share.
        """
        if not self._gpus.amount:
            return offer
        withheld_total = min(self._gpus.amount, WHOLE_DEVICE * len(self._gpus.withheld))
        withheld_idle = self.unoffered_amount
        return replace(
            offer,
            capacity={**offer.capacity, "gpus": self._gpus.amount - withheld_idle},
            withheld_gpus=withheld_idle,
            withheld_because=self._gpus.withheld_because,
            draining_gpus=withheld_total - withheld_idle,
        )

    def assign_to(self, begin: Begin) -> Begin | ErrorInfo:
        """Assign devices to an attempt, and return it with the variables that name them, or an error about its GPUs.

        A command that has not asked for GPUs sees none, so that a forgotten --gpus fails at once. GPUs are not hidden
        from handlers, because their process may already have used one; each call has to select its own.
        """
        spec = begin.spec
        if spec.http is not None or not (spec.resources or self._gpus.variables):
            return begin
        held = self.held.get(begin.key) or self._pick(begin.key, spec.resources, spec.owner)
        numbers = {_variable(name): ",".join(picked.names) for name, picked in held.items()}
        if "gpus" in held and held["gpus"].uuids:
            numbers[UUIDS_VARIABLE] = ",".join(held["gpus"].uuids)
        visible: dict[str, str] = {}
        if spec.type in ("command", "python") and self._gpus.variables:
            visible = dict.fromkeys(self._gpus.variables, numbers.get(_variable("gpus"), NONE))
            visible["CUDA_DEVICE_ORDER"] = "PCI_BUS_ID"
        variables = {**visible, **spec.env, **numbers}
        if variables != spec.env:
            begin = Begin(begin.key, replace(spec, env=variables))
        return self.gpu_obstacle(begin) or begin

    def gpu_obstacle(self, begin: Begin) -> ErrorInfo | None:
        """The error that returns an attempt to the leader, if it cannot use the GPUs that `assign_to` has given it."""
        picked = self.held.get(begin.key, {}).get("gpus")
        if picked is None:
            return None
        are_enough = len(picked.names) * WHOLE_DEVICE >= begin.spec.resources["gpus"]
        have_same_names = ",".join(picked.names) == begin.spec.env[_variable("gpus")]
        if are_enough and have_same_names and self._gpus.withheld.isdisjoint(picked.names):
            return None
        return error_info(MACHINE_ERROR, "its GPU is no longer available")

    def hold(self, key: AttemptKey, spec: TaskSpec) -> None:
        """Mark as taken the devices of an attempt that has outlived the previous daemon, as its variables name them.

        Its GPUs count even if they have not been found yet.
        """
        for name in ("gpus", *self._other_devices):
            if names := spec.env.get(_variable(name)):
                share = min(spec.resources.get(name, WHOLE_DEVICE), WHOLE_DEVICE)
                picked = Picked(tuple(names.split(",")), share, spec.owner)
                if name == "gpus" and UUIDS_VARIABLE in spec.env:
                    picked = self._renumbered(replace(picked, uuids=tuple(spec.env[UUIDS_VARIABLE].split(","))))
                self.held.setdefault(key, {})[name] = picked

    def release(self, key: AttemptKey) -> None:
        """Free the devices of an attempt whose processes have ended."""
        self.held.pop(key, None)

    def owners_of_gpu(self, name: str) -> tuple[str, ...]:
        """The users whose attempts have this GPU, or a part of it."""
        picked = (held["gpus"] for held in self.held.values() if "gpus" in held)
        return tuple(sorted({it.owner for it in picked if name in it.names}))

    def _pick(self, key: AttemptKey, wanted: dict[str, int], owner: str) -> dict[str, Picked]:
        """Choose devices for the amounts that an attempt wants, record them as held, and return them by resource."""
        picked: dict[str, Picked] = {}
        gpus = tuple(gpu for gpu in self._gpus.names if gpu not in self._gpus.withheld)
        for name, offered in {"gpus": gpus, **self._other_devices}.items():
            if name not in wanted:
                continue
            share = min(wanted[name], WHOLE_DEVICE)
            used = self._used_by_device(name)
            # Prefer the fullest device that has enough free capacity, otherwise the emptiest. The leader counts only
            # totals, so a task can fit although no single device has enough.
            best = sorted(
                offered, key=lambda device: -used[device] if used[device] + share <= WHOLE_DEVICE else used[device]
            )
            names = tuple(best[: ceil(wanted[name] / WHOLE_DEVICE)])
            picked[name] = Picked(names, share, owner, self._gpus.uuids_of(names) if name == "gpus" else ())
        if picked:
            self.held[key] = picked
        return picked

    def _used_by_device(self, resource: str) -> Counter[str]:
        """The thousandths that attempts have of each device."""
        taken = Counter[str]()
        for held in self.held.values():
            if resource in held:
                taken.update(dict.fromkeys(held[resource].names, held[resource].share))
        return taken


def _variable(resource: str) -> str:
    return "TASKD_RESOURCE_" + re.sub(r"\W", "_", resource).upper()
