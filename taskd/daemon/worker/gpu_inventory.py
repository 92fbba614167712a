"""Determines which GPUs a worker has and which are usable, from the settings and the supervisor's reports.

A GPU's number is its index, which shifts when an earlier card disappears. Its name is what goes in
CUDA_VISIBLE_DEVICES: a number or a UUID prefix. The listing is the latest output of nvidia-smi.
"""

import os
import re
from math import ceil

from taskd.core.tasks.constraints import GPU_MEMORY_LABEL, GPU_MODEL_LABEL, MIXED, RANGE_SEPARATOR
from taskd.core.tasks.spec import to_milli_units
from taskd.daemon.worker.devices import GpuSet
from taskd.errors import short_list
from taskd.util.formats.natural_order import natural_key
from taskd.util.formats.problem import Problem
from taskd.worker.supervisor.messages import FoundGpu, GpuListing, GpuPlatform, GpusChecked

MODEL_CHARS_MAX = 64
PROGRAMS_LISTED_MAX = 5
BEING_CHECKED = "still being checked"
OUT_OF_ORDER = "out of order (see `taskd status`)"
_UNKNOWN_ADVICE = "run `nvidia-smi` on that machine. If it hangs or fails too, repair the driver or restart the machine"
_MISSING_ADVICE = (
    "see why with `sudo dmesg`. To do without that GPU, list the others in [worker] gpus, and restart the worker"
)
_MIG_ADVICE = 'list its instances with `nvidia-smi -L`, and specify them in the settings: [worker] gpus = ["MIG-…"]'

GpuSetting = float | tuple[str, ...]  # [worker] gpus


def configured_gpus(setting: GpuSetting) -> tuple[str, ...] | None:
    """Return the GPUs that the setting specifies by list or count, or None for all detected GPUs."""
    if isinstance(setting, tuple):
        return setting
    return tuple(str(number) for number in range(ceil(setting))) or None


class GpuInventory:
    """The known state of a worker's GPUs. A check that returns no result leaves it unchanged."""

    def __init__(self, setting: GpuSetting) -> None:
        self.setting = setting
        self.is_checked = False  # whether the first check has finished or is overdue
        self._platform: GpuPlatform = ""
        # Neither of the next two subsumes the other. A card has a number before any check finds its UUID, and a small
        # AMD display GPU has an ID but its number is not offered.
        self._numbers: tuple[str, ...] = ()
        self._uuids: dict[str, str] = {}  # by number
        # The same two, as of the last report with no missing cards. A card that disappears is a problem.
        self._expected_numbers: tuple[str, ...] = ()
        self._expected_uuids: dict[str, str] = {}
        self._listing = GpuListing()
        self._last_healthy_gpus: tuple[FoundGpu, ...] = ()  # the last healthy listing, so that labels outlast a fault
        self._file_fault: Problem | None = None
        self._error = ""

    def update(self, report: GpusChecked) -> None:
        """Update the known GPUs from the supervisor's latest check, keeping old values for anything that it omits.

        The set of expected cards never shrinks, so that a disappearing card is detected.
        """
        if not report.is_checked and not report.error and self.is_checked:
            return  # The check is still running.
        self.is_checked = report.is_checked or bool(report.error)
        self._platform = report.platform or self._platform
        self._error = report.error
        if report.is_checked:
            self._file_fault = report.file_fault
        if report.listing is not None:
            self._listing = report.listing
            self._last_healthy_gpus = report.listing.gpus or self._last_healthy_gpus
        self._uuids = report.card_ids or {gpu.index: gpu.uuid for gpu in self._last_healthy_gpus}
        if len(self._uuids) >= len(self._expected_uuids):
            self._expected_uuids = self._uuids
        if report.listing is not None or self._listing.fault is None:
            self._numbers = report.numbers
        # Without a driver, the numbers are only those of the cards on the bus.
        if self._listing.fault is None and len(report.numbers) >= len(self._expected_numbers):
            self._expected_numbers = report.numbers

    @property
    def names(self) -> tuple[str, ...]:
        """This worker's GPU names, as used in CUDA_VISIBLE_DEVICES."""
        configured = configured_gpus(self.setting)
        if configured is not None:
            return configured
        found = sorted({*self._expected_numbers, *self._numbers}, key=natural_key)
        return tuple(filter(self._is_visible, found))

    @property
    def usable(self) -> list[str]:
        """The GPUs that work, even if busy. Empty after a global fault, because one lost GPU can stop CUDA on all."""
        if not self.is_checked or self._global_faults():
            return []
        return [name for name in self.names if self._gpu_problem(name) is None]

    def gpu_set(self) -> GpuSet:
        """Return all of this worker's GPUs, marking as excluded those that are unchecked, broken, or used by others."""
        names = self.names
        usable = self.usable
        listed = self.listed()
        busy = {name: gpu for name, gpu in listed.items() if name in usable and gpu.processes}
        reasons = []
        if len(usable) < len(names):
            reasons.append(OUT_OF_ORDER if self.is_checked else BEING_CHECKED)
        if busy:
            programs = {process.program or "an unknown program" for gpu in busy.values() for process in gpu.processes}
            reasons.append(f"in use outside taskd by {short_list(sorted(programs), PROGRAMS_LISTED_MAX)}")
        count: float = len(names)
        if not isinstance(self.setting, tuple) and self.setting > 0:
            count = self.setting  # It may be a fraction.
        available = set(usable) - busy.keys()
        return GpuSet(
            names=names,
            amount=to_milli_units(count),
            excluded=frozenset(names) - available,
            excluded_reason=", or ".join(reasons),
            variables=self._variables(),
            uuids={name: uuid for name in names if (uuid := self._lookup_uuid(name))},
        )

    def listed(self) -> dict[str, FoundGpu]:
        """Return this worker's GPUs from the latest nvidia-smi listing, by name."""
        return self._by_name(self._listing.gpus)

    def labels(self) -> dict[str, str]:
        """Return the GPU model and memory labels. A task can get any of the GPUs, so a label must hold for all."""
        described = self._by_name(self._last_healthy_gpus)
        gpus = [described.get(name) for name in self.names if self._global_faults() or self._gpu_problem(name) is None]
        labels = {GPU_MODEL_LABEL: _model_label(gpus), GPU_MEMORY_LABEL: _memory_label(gpus)}
        return {label: value for label, value in labels.items() if value}

    def problems(self) -> list[Problem]:
        """Return the problems that prevent GPUs from being used or checked."""
        # Many machines without a GPU have nvidia-smi because they were provisioned like those with one.
        has_no_gpu = not self.names and (self._listing.fault is None or self._listing.is_driver_missing)
        if has_no_gpu or self.setting == ():
            return []
        found = self._global_faults()
        if not found:
            found = [problem for problem in map(self._gpu_problem, self.names) if problem is not None]
        if self._error:
            text = f"{self._error}, so taskd does not notice if a GPU breaks, recovers, or is used by another program"
            found.append(Problem("gpu", text, _UNKNOWN_ADVICE))
        return found

    def _visible_names(self) -> list[str] | None:
        """Return the GPUs that the daemon's own environment restricts it to, or None if unrestricted."""
        variable = "ROCR_VISIBLE_DEVICES" if self._platform == "amd" else "CUDA_VISIBLE_DEVICES"
        if variable not in os.environ:
            return None
        return os.environ[variable].replace(",", " ").split()

    def _is_visible(self, number: str) -> bool:
        """Whether the daemon's own environment (such as CUDA_VISIBLE_DEVICES) allows it to use the GPU with
        this index.
        """
        visible = self._visible_names()
        if visible is None:
            return True
        uuid = self._expected_uuids.get(number, "")
        return any(_matches_gpu(name, number, uuid) for name in visible)

    def _global_faults(self) -> list[Problem]:
        """The problems that affect all GPUs: a fault in the listing, or a device file that tasks cannot open."""
        return [fault for fault in (self._listing.fault, self._file_fault) if fault is not None]

    def _gpu_problem(self, name: str) -> Problem | None:
        """Return the problem that makes this GPU unusable even though the driver works, if any."""
        if self._is_missing(name):
            return Problem("gpu", self._missing_text(name), _MISSING_ADVICE, name)
        are_cards_chosen = isinstance(self.setting, tuple) or self._visible_names() is not None
        if are_cards_chosen and self._uuids.get(name) != self._expected_uuids.get(name):
            text = f"a GPU has vanished, so the number {name} now means another card, which no task gets"
            return Problem("gpu", text, _MISSING_ADVICE, name)
        gpu = _find_gpu(name, self._listing.gpus)
        if gpu is None:
            return None
        first_name = next(other for other in self.names if _find_gpu(other, (gpu,)))
        if first_name != name:
            text = f"the settings list one GPU twice, as {first_name} and as {name}"
            return Problem("gpu", text, "remove one of these names from [worker] gpus", name)
        if gpu.is_in_mig_mode:
            return Problem("gpu", f"GPU {name} is in MIG mode, so no task gets it as a whole", _MIG_ADVICE, name)
        if gpu.compute_mode == "Prohibited":
            advice = f"run `sudo nvidia-smi -i {gpu.index} -c DEFAULT`, or list only the other GPUs in [worker] gpus"
            return Problem("gpu", f"GPU {name} is in the compute mode Prohibited, so no task gets it", advice, name)
        return None

    def _missing_text(self, name: str) -> str:
        """Describe a missing GPU, including the UUIDs of the lost cards if known.

        The remaining cards are renumbered, so the missing number may not be that of the lost card.
        """
        listed = self._uuids.values()
        lost = [f"GPU {number} ({uuid})" for number, uuid in self._expected_uuids.items() if uuid not in listed]
        if lost and name in self._expected_numbers:
            return f"the driver no longer lists what was {' and '.join(lost)}"
        return f"the driver does not list GPU {name}, so no task gets it"

    def _is_missing(self, name: str) -> bool:
        """Whether a GPU is known to be absent: nvidia-smi does not list it or, with no listing, it has disappeared.

        `name` is as in CUDA_VISIBLE_DEVICES: an index, or a prefix of a GPU's or MIG partition's UUID.
        """
        if name.startswith("MIG-"):
            instances = self._listing.mig_instances
            if instances is None or name.startswith("MIG-GPU-"):  # CUDA accepts this old form, which is not listed.
                return False
            return not any(uuid.startswith(name) for uuid in instances)
        if self._listing.gpus:
            return _find_gpu(name, self._listing.gpus) is None
        if name in self._expected_uuids and name not in self._uuids:
            return True
        return name in self._expected_numbers and name not in self._numbers

    def _lookup_uuid(self, name: str) -> str:
        """Return the UUID of the GPU with this name, or "" if unknown."""
        return next((uuid for number, uuid in self._uuids.items() if _matches_gpu(name, number, uuid)), "")

    def _by_name(self, gpus: tuple[FoundGpu, ...]) -> dict[str, FoundGpu]:
        """Map this worker's GPU names to their descriptions in `gpus`. Names without one are omitted."""
        found = {name: _find_gpu(name, gpus) for name in self.names}
        return {name: gpu for name, gpu in found.items() if gpu is not None}

    def _variables(self) -> tuple[str, ...]:
        """The environment variables that select a task's GPUs; none if this worker manages no GPUs.

        They are also set while GPUs may still appear, so that a task cannot use those of a driver that loads late.
        """
        can_gpus_appear = not self.is_checked or self._listing.fault is not None or bool(self._error)
        has_gpus = bool(self.names or self._numbers)  # GPUs that the daemon must not use are hidden from tasks too.
        if self.setting == () or not (has_gpus or can_gpus_appear):
            return ()
        if self._platform == "amd":  # Its libraries also obey CUDA_VISIBLE_DEVICES, and would select twice.
            return ("ROCR_VISIBLE_DEVICES",)
        return ("CUDA_VISIBLE_DEVICES", "ZE_AFFINITY_MASK")


def model_slug(gpu: FoundGpu) -> str:
    """Return the GPU model as a shell-safe slug such as "GeForce-RTX-4090", or "" if unknown."""
    parts = re.findall(r"[A-Za-z0-9.]+", gpu.model.removeprefix("NVIDIA "))
    return "-".join(parts)[:MODEL_CHARS_MAX]


def _find_gpu(name: str, gpus: tuple[FoundGpu, ...]) -> FoundGpu | None:
    return next((gpu for gpu in gpus if _matches_gpu(name, gpu.index, gpu.uuid)), None)


def _matches_gpu(name: str, number: str, uuid: str) -> bool:
    """Whether `name` refers to this GPU, by number or UUID prefix as in CUDA_VISIBLE_DEVICES."""
    if name.isdecimal():
        return name == number
    return uuid.startswith(name)


def _model_label(gpus: list[FoundGpu | None]) -> str:
    """Return the GPUs' model as a label value: MIXED if they differ, and "" if unknown."""
    models = {"" if gpu is None else model_slug(gpu) for gpu in gpus}
    return MIXED if len(models) > 1 else next(iter(models), "")


def _memory_label(gpus: list[FoundGpu | None]) -> str:
    """Return the value of the worker's GPU memory label: the size per GPU, or a range if the GPUs differ.

    It is MIXED if the size is known for only some GPUs, and "" if for none.
    """
    sizes_gib = []
    for gpu in gpus:
        if gpu is not None and gpu.memory_mib is not None:
            sizes_gib.append(round(gpu.memory_mib / 1024))
    if not sizes_gib:
        return ""
    if len(sizes_gib) < len(gpus):
        return MIXED
    if min(sizes_gib) == max(sizes_gib):
        return f"{sizes_gib[0]}GiB"
    return f"{min(sizes_gib)}GiB{RANGE_SEPARATOR}{max(sizes_gib)}GiB"
