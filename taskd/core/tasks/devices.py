"""Packs tasks onto devices: GPUs, and other resources that a worker lists by name.

A task takes either whole devices or a share of one device, and the shares of a device never exceed it. The worker picks
the devices. The leader runs the same algorithm, so that it sends only tasks that fit. Amounts are in milli-units.
"""

import re
from collections.abc import Mapping
from math import ceil

from taskd.core.tasks.spec import MILLI_PER_UNIT, TaskSpec
from taskd.protocol.messages import DeviceNames

WHOLE_DEVICE = MILLI_PER_UNIT


class DeviceLoads:
    """The used share of each device that a worker offers.

    Attributes:
        used: By resource, then by device name.
    """

    def __init__(self, offered: DeviceNames) -> None:
        self.used = {resource: dict.fromkeys(names, 0) for resource, names in offered.items()}

    def add(self, amounts: Mapping[str, int], devices: DeviceNames, sign: int = 1) -> None:
        """Add (`sign` 1) or remove (-1) the load of a task that requests `amounts`. Devices not offered are ignored."""
        for resource, names in devices.items():
            used = self.used.get(resource, {})
            for name in names:
                if name in used:
                    used[name] += sign * per_device_share(amounts.get(resource, 0))

    def pick(self, amounts: Mapping[str, int]) -> DeviceNames | None:
        """Choose devices for a task, or return None if it does not fit.

        The fullest devices that fit are chosen (best fit), which keeps whole devices free.
        """
        picked = {}
        for resource, used in self.used.items():
            amount = amounts.get(resource, 0)
            if not amount:
                continue
            fitting = [name for name in used if used[name] + per_device_share(amount) <= WHOLE_DEVICE]
            if len(fitting) < _device_count(amount):
                return None
            fitting.sort(key=used.__getitem__, reverse=True)
            picked[resource] = tuple(fitting[: _device_count(amount)])
        return picked

    def shortfall(self, resource: str, amount: int) -> int:
        """Return how much of a device resource, such as GPUs, other tasks must free before `amount` fits.

        Amounts are in milli-units of a device. The result is 0 for a resource that is not divided into devices.
        """
        if resource not in self.used:
            return 0
        count = _device_count(amount)
        emptiest = sorted(self.used[resource].values())[:count]
        missing_devices = count - len(emptiest)
        excess = sum(max(0, used + per_device_share(amount) - WHOLE_DEVICE) for used in emptiest)
        return excess + missing_devices * per_device_share(amount)


def per_device_share(amount: int) -> int:
    """Return the per-device load of a request for `amount` milli-units: a fraction, or the whole device."""
    return min(amount, WHOLE_DEVICE)


def device_variable_name(resource: str) -> str:
    """Return the environment variable that lists an attempt's devices for this resource, comma-separated."""
    return "TASKD_RESOURCE_" + re.sub(r"\W", "_", resource).upper()


def assigned_devices(spec: TaskSpec) -> DeviceNames:
    """Return the devices that the worker recorded in an attempt's environment."""
    listed = {resource: spec.env.get(device_variable_name(resource)) for resource in spec.resources}
    return {resource: tuple(names.split(",")) for resource, names in listed.items() if names}


def _device_count(amount: int) -> int:
    return ceil(amount / WHOLE_DEVICE)
