"""Which GPUs, and other devices with names, each attempt has. The leader counts amounts, the worker picks the devices.

An attempt finds its devices in TASKD_RESOURCE_*. From these variables the next daemon of this worker knows what is
taken.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from math import ceil
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from taskd.config.settings import WorkerSection
from taskd.core.effects import Begin
from taskd.core.tasks.spec import TaskSpec, units
from taskd.daemon.worker.capacity import amd_gpus, nvidia_gpus, resources
from taskd.protocol.messages import AttemptKey, Offer

ONE = units(1)
NONE = "-1"  # A GPU number that does not exist. It hides all GPUs from a task.


class Picked(Struct, frozen=True):
    """Devices of one kind that an attempt has, and how much it takes of each."""

    names: tuple[str, ...]
    share: int
    owner: str


class Devices:
    """The devices of one worker."""

    def __init__(self, settings: WorkerSection, root: Path = Path("/")) -> None:
        """Tests pass another `root` of the file system."""
        self._root = root
        self.held: dict[AttemptKey, dict[str, Picked]] = {}
        self._withheld: frozenset[str] = frozenset()  # GPUs that no new attempt gets
        self.change(settings)

    def change(self, settings: WorkerSection) -> None:
        """The settings were read again. Attempts keep what they have."""
        self._names = {
            name: given if isinstance(given, tuple) else tuple(map(str, range(ceil(given))))
            for name, given in resources(settings, self._root).items()
            if isinstance(given, tuple) or name == "gpus"
        }
        # The libraries of AMD also obey CUDA_VISIBLE_DEVICES, and would count twice.
        is_amd = not nvidia_gpus(self._root) and amd_gpus(self._root)
        self._visible = ("ROCR_VISIBLE_DEVICES",) if is_amd else ("CUDA_VISIBLE_DEVICES", "ZE_AFFINITY_MASK")
        self.nvidia_gpus = () if is_amd else self._names.get("gpus", ())  # the names that nvidia-smi may know

    def withhold_gpus(self, names: Iterable[str]) -> None:
        """Withhold exactly these GPUs from new attempts. Running attempts keep their GPUs."""
        self._withheld = frozenset(names)

    @property
    def withheld_amount(self) -> int:
        """The thousandths of GPUs that are not offered. The share of a withheld GPU that attempts use stays in the
        offer until they end. Otherwise that share would count twice, and another GPU would stay idle."""
        if not self._withheld:
            return 0
        taken = self._taken("gpus")
        return sum(max(0, ONE - taken[name]) for name in self._withheld.intersection(self.nvidia_gpus))

    def applied(self, offer: Offer) -> Offer:
        """The offer without the GPUs that are withheld."""
        gpus = offer.capacity.get("gpus", 0)
        withheld = min(gpus, self.withheld_amount)
        if not withheld:
            return offer
        return replace(offer, capacity={**offer.capacity, "gpus": gpus - withheld}, withheld_gpus=withheld)

    def into(self, begin: Begin) -> Begin:
        """The same attempt with variables for its devices. A command without GPUs sees none, so that a forgotten --gpus
        is an error at once. A handler process may have used its GPU before, so there the call has to choose."""
        spec = begin.spec
        if not self._names or spec.http is not None:
            return begin
        held = self.held.get(begin.key) or self._pick(begin.key, spec.resources, spec.owner)
        numbers = {_variable(name): ",".join(picked.names) for name, picked in held.items()}
        visible: dict[str, str] = {}
        if spec.type in ("command", "python") and "gpus" in self._names:
            visible = dict.fromkeys(self._visible, numbers.get(_variable("gpus"), NONE))
            visible["CUDA_DEVICE_ORDER"] = "PCI_BUS_ID"
        variables = {**visible, **spec.env, **numbers}
        return begin if variables == spec.env else Begin(begin.key, replace(spec, env=variables))

    def hold(self, key: AttemptKey, spec: TaskSpec) -> None:
        """An attempt of an earlier daemon is still running."""
        for name in self._names:
            if names := spec.env.get(_variable(name)):
                share = min(spec.resources.get(name, ONE), ONE)
                self.held.setdefault(key, {})[name] = Picked(tuple(names.split(",")), share, spec.owner)

    def release(self, key: AttemptKey) -> None:
        """The processes of an attempt have ended."""
        self.held.pop(key, None)

    def owners_of_gpu(self, name: str) -> tuple[str, ...]:
        """The users whose attempts have this GPU, or a part of it."""
        picked = (held["gpus"] for held in self.held.values() if "gpus" in held)
        return tuple(sorted({it.owner for it in picked if name in it.names}))

    def _pick(self, key: AttemptKey, wanted: dict[str, int], owner: str) -> dict[str, Picked]:
        picked: dict[str, Picked] = {}
        for name in self._names.keys() & wanted.keys():
            share = min(wanted[name], ONE)
            used = self._taken(name)
            offered = [device for device in self._names[name] if name != "gpus" or device not in self._withheld]
            # Prefer the fullest device that has enough free capacity, otherwise the emptiest. The leader counts only
            # totals, so a task can fit although no single device has enough.
            best = sorted(offered, key=lambda device: -used[device] if used[device] + share <= ONE else used[device])
            picked[name] = Picked(tuple(best[: ceil(wanted[name] / ONE)]), share, owner)
        if picked:
            self.held[key] = picked
        return picked

    def _taken(self, resource: str) -> Counter[str]:
        """The thousandths that attempts have of each device."""
        taken = Counter[str]()
        for held in self.held.values():
            if resource in held:
                taken.update(dict.fromkeys(held[resource].names, held[resource].share))
        return taken


def _variable(resource: str) -> str:
    return "TASKD_RESOURCE_" + re.sub(r"\W", "_", resource).upper()
