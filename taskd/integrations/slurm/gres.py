"""Parses generic resources, mainly GPUs: the values of --gres, --gpus and --gpu-bind."""

import re
from collections.abc import Sequence
from typing import NamedTuple

from taskd.integrations.slurm import values
from taskd.util.formats.limits import AMOUNT_MAX

GPU = "gpu"
_SUFFIXES = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30}


class GenericResource(NamedTuple):
    """An amount of a resource. `model` is a label that the machine must have, or empty."""

    name: str
    model: str
    amount: int


def parse_gres(text: str) -> list[GenericResource]:
    """Parse a --gres value such as `gpu:a100:2,fpga`. Raises ValueError."""
    if text.lower() == "none":
        return []
    return [_parse_resource(re.sub("^gres[/:]", "", item)) for item in values.split_commas(text)]


def parse_gpus(text: str) -> list[GenericResource]:
    """Parse a --gpus value such as `2` or `a100:2`. Raises ValueError."""
    return [_parse_resource(f"{GPU}:{item}") for item in values.split_commas(text)]


def _parse_resource(text: str) -> GenericResource:
    """Parse NAME[:MODEL][:COUNT], such as `gpu:a100:2`. Raises ValueError."""
    name, *parts = re.split("[:=]", text.strip())
    amount = re.fullmatch(r"([0-9]{1,9})([KMG]?)", parts[-1].upper()) if parts else None
    models = parts[:-1] if amount else parts
    are_names_valid = all(re.fullmatch(r"\w(?:[\w.-]*\w)?", part, re.ASCII) for part in (name, *models))
    if len(models) > 1 or not are_names_valid:
        raise ValueError("specify a count and an optional type, such as --gpus=2 or --gres=gpu:a100:2")
    count = int(amount[1]) * _SUFFIXES[amount[2]] if amount else 1
    if count > AMOUNT_MAX:
        raise ValueError(f"specify a count of at most {AMOUNT_MAX}. Disk space cannot be reserved, so omit it")
    model = models[0] if models else ""
    return GenericResource(name, model, count)


class GpuBinding(NamedTuple):
    """Which of a step's GPUs each task sees. `numbers` are the values after the colon in --gpu-bind."""

    kind: str = "none"
    numbers: Sequence[int] = ()

    def devices_for_task(self, task: int, devices: Sequence[str]) -> list[str]:
        """Select one task's GPUs from the step's `devices`. Raises IndexError.

        With `per_task:N` each task gets N GPUs, and with `single:N` N tasks share each GPU. `map_gpu` lists a GPU index
        per task, and `mask_gpu` a bit mask. Lists wrap around if there are more tasks.
        """
        if not devices or self.kind == "none":
            return list(devices)
        number = self.numbers[task % len(self.numbers)]
        if self.kind == "per_task":
            return [devices[(task * number + offset) % len(devices)] for offset in range(min(number, len(devices)))]
        if self.kind == "single":
            return [devices[task // number % len(devices)]]
        if self.kind == "map_gpu":
            return [devices[number]]
        return [device for bit, device in enumerate(devices) if number >> bit & 1]


def parse_gpu_binding(text: str) -> GpuBinding:
    """Parse a --gpu-bind value. Raises ValueError."""
    kind, _, argument = text.lower().removeprefix("verbose").lstrip(",").removesuffix(",verbose").partition(":")
    if kind in ("", "none", "closest"):  # Tasks are not bound to CPUs, so no GPU is closer than another.
        return GpuBinding()
    if kind in ("per_task", "single") and argument.isdecimal() and int(argument):
        return GpuBinding(kind, [int(argument)])
    items = [re.fullmatch(r"(0x[0-9a-f]+|[0-9a-f]+)(?:\*([0-9]{1,4}))?", item) for item in argument.split(",")]
    numbers: list[int] = []
    for item in items:
        if item is None or kind not in ("map_gpu", "mask_gpu"):
            raise ValueError("use none, closest, per_task:N, single:N, map_gpu:LIST or mask_gpu:LIST")
        digits, repeats = item.groups(default="1")
        is_hexadecimal = kind == "mask_gpu" or not digits.isdecimal()
        number = int(digits, 16 if is_hexadecimal else 10)
        numbers += [number] * max(1, int(repeats))
    return GpuBinding(kind, numbers)
