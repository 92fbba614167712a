"""Has the supervisor check the GPUs again and again, and keeps the worker's devices up to date."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from taskd.daemon.logs import log
from taskd.daemon.worker.devices import Devices
from taskd.daemon.worker.gpu_inventory import GpuInventory, GpuSetting, model_word, named_gpus
from taskd.protocol.messages import GPU_OWNERS_MAX, GPUS_MAX, GpuUsage
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor.messages import FoundGpu, GpusChecked, QueryGpus

PERIOD_S = 5.0
# Time limit for one call of nvidia-smi. Without persistence mode, a call takes seconds on many GPUs.
QUERY_S_MAX = 10.0
# Wait for the first report at start-up. Short, or the leader would give up the tasks of a restarting worker.
START_WAIT_S = 2.0


class GpuMonitor:
    """Offers a GPU only while a task can use it.

    Args:
        on_change: Is called at once when GPUs or labels may have changed.
        restart_handlers: Is awaited before GPUs are offered after a time without any. A handler process that was
            started in that time may lack a group, or remember that CUDA has failed.
    """

    def __init__(
        self,
        setting: GpuSetting,
        devices: Devices,
        supervisor: SupervisorClient,
        *,
        on_change: Callable[[], None],
        restart_handlers: Callable[[], Awaitable[None]],
        query_s_max: float = QUERY_S_MAX,
    ) -> None:
        self.inventory = GpuInventory(setting)
        self._devices = devices
        self._supervisor = supervisor
        self._on_change = on_change
        self._restart_handlers = restart_handlers
        self._query_s_max = query_s_max
        self._answered = asyncio.Event()
        self._are_handlers_stale = False
        self.change(setting)

    def change(self, setting: GpuSetting) -> None:
        """Apply a new value of [worker] gpus. An empty list turns GPUs and their checks off."""
        if self.inventory.setting == ():  # Nothing was checked meanwhile.
            self.inventory = GpuInventory(setting)
        self.inventory.setting = setting
        self._supervisor.name_gpus(named_gpus(setting))
        self._update_devices()

    async def open(self) -> None:
        """Wait a moment for the first report, so that the first offer usually has the GPUs and their labels."""
        await self._request_report(START_WAIT_S)

    async def run(self) -> None:
        """Ask again and again, until cancelled."""
        while True:
            await self.refresh()
            await asyncio.sleep(PERIOD_S)

    async def refresh(self) -> None:
        """Check the GPUs once. If they work again, restart the handler processes before the GPUs are offered."""
        await self._request_report(self._query_s_max)
        if self._are_handlers_stale and self.inventory.usable:
            await self._restart_handlers()
            self._are_handlers_stale = False
            await self._request_report(self._query_s_max)  # The restart may have taken long.

    def usage(self) -> tuple[GpuUsage, ...]:
        """The GPUs of this worker that nvidia-smi lists."""
        gpus = [_usage(name, gpu, self._devices.owners_of_gpu(name)) for name, gpu in self.inventory.listed().items()]
        return tuple(gpus[:GPUS_MAX])

    async def _request_report(self, wait_s: float) -> None:
        """Have the supervisor check the GPUs, and wait up to `wait_s` for its report. A later report is used too."""
        if self.inventory.setting == ():
            return
        self._answered.clear()
        self._supervisor.query_gpus(QueryGpus(self._query_s_max), self._on_report)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._answered.wait()

    def _on_report(self, report: GpusChecked) -> None:
        """Update the inventory and the devices from the supervisor's report, and log new problems."""
        known = {problem.subject for problem in self.inventory.problems()}
        self.inventory.update(report)
        for problem in self.inventory.problems():
            if problem.subject not in known:
                log("warning", "a problem with GPUs", problem=problem.text, advice=problem.advice)
        if self.inventory.has_verdict and not self.inventory.usable:
            self._are_handlers_stale = True
        self._answered.set()
        self._update_devices()
        self._on_change()

    def _update_devices(self) -> None:
        """Pass the current GPUs to `Devices`. All are withheld while the handler processes still need their restart."""
        gpus = self.inventory.gpu_set()
        if self._are_handlers_stale and self.inventory.usable:
            gpus = replace(gpus, withheld=frozenset(gpus.names), withheld_because="about to be offered again")
        self._devices.change_gpus(gpus)


def _usage(name: str, gpu: FoundGpu, owners: tuple[str, ...]) -> GpuUsage:
    return GpuUsage(
        name=name,
        model=model_word(gpu),
        memory_bytes=_bytes(gpu.memory_mib),
        memory_used_bytes=_bytes(gpu.memory_used_mib),
        load=None if gpu.load_percent is None else min(1.0, gpu.load_percent / 100),
        is_used_outside=bool(gpu.processes),
        owners=owners[:GPU_OWNERS_MAX],
    )


def _bytes(size_mib: int | None) -> int | None:
    return None if size_mib is None else size_mib << 20
