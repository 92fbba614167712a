"""Polls the GPUs through the supervisor and keeps the worker's devices up to date."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from taskd.daemon.logs import log
from taskd.daemon.worker.devices import Devices
from taskd.daemon.worker.gpu_inventory import GpuInventory, GpuSetting, configured_gpus, model_slug
from taskd.protocol.messages import GPU_OWNERS_MAX, GPUS_MAX, GpuUsage
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor.messages import FoundGpu, GpusChecked, QueryGpus

PERIOD_S = 5.0
# Timeout for one nvidia-smi call. Without persistence mode, a call takes seconds on many GPUs.
QUERY_S_MAX = 10.0
# How long to wait for the first report at startup. Short, or the leader would give up on a restarting worker's tasks.
START_WAIT_S = 2.0


class GpuMonitor:
    """Offers a GPU only while a task can use it.

    Args:
        on_change: Called immediately when GPUs or labels may have changed.
        restart_handlers: Awaited before GPUs are offered after a period without any. A handler process started in that
            period may be missing a group, or may have cached a CUDA failure.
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
        self._report_received = asyncio.Event()
        self._are_handlers_stale = False
        self.apply_setting(setting)

    def apply_setting(self, setting: GpuSetting) -> None:
        """Apply a new value of [worker] gpus. An empty list turns GPUs and their checks off."""
        if self.inventory.setting == ():  # Nothing was checked while GPUs were off.
            self.inventory = GpuInventory(setting)
        self.inventory.setting = setting
        self._supervisor.set_configured_gpus(configured_gpus(setting))
        self._update_devices()

    async def open(self) -> None:
        """Wait briefly for the first report, so that the first offer usually includes the GPUs and their labels."""
        await self._request_report(START_WAIT_S)

    async def run_once(self) -> None:
        """Check the GPUs once. If they work again, restart the handler processes before the GPUs are offered."""
        await self._request_report(self._query_s_max)
        if self._are_handlers_stale and self.inventory.usable:
            await self._restart_handlers()
            self._are_handlers_stale = False
            await self._request_report(self._query_s_max)  # The restart may have been slow.

    def usage(self) -> tuple[GpuUsage, ...]:
        gpus = [
            _gpu_usage(name, gpu, self._devices.owners_of_gpu(name)) for name, gpu in self.inventory.listed().items()
        ]
        return tuple(gpus[:GPUS_MAX])

    async def _request_report(self, wait_s: float) -> None:
        """Request a GPU check from the supervisor and wait up to `wait_s`. A late report is still applied."""
        if self.inventory.setting == ():
            return
        self._report_received.clear()
        self._supervisor.query_gpus(QueryGpus(self._query_s_max), self._on_report)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._report_received.wait()

    def _on_report(self, report: GpusChecked) -> None:
        """Update the inventory and the devices from the supervisor's report, and log new problems."""
        known_subjects = {problem.subject for problem in self.inventory.problems()}
        self.inventory.update(report)
        for problem in self.inventory.problems():
            if problem.subject not in known_subjects:
                log("warning", "a problem with GPUs", problem=problem.text, advice=problem.advice)
        if self.inventory.is_checked and not self.inventory.usable:
            self._are_handlers_stale = True
        self._report_received.set()
        self._update_devices()
        self._on_change()

    def _update_devices(self) -> None:
        """Tell `Devices` which GPUs tasks may use now.

        After a period without usable GPUs, all stay excluded until the handler processes have been restarted, because
        those may have cached a CUDA failure.
        """
        gpus = self.inventory.gpu_set()
        if self._are_handlers_stale and self.inventory.usable:
            gpus = replace(gpus, excluded=frozenset(gpus.names), excluded_reason="about to be offered again")
        self._devices.set_gpus(gpus)


def _gpu_usage(name: str, gpu: FoundGpu, owners: tuple[str, ...]) -> GpuUsage:
    """Convert a GPU's measurements to its usage report. `owners` are the users whose tasks hold the GPU."""
    return GpuUsage(
        name=name,
        model=model_slug(gpu),
        memory_bytes=_mib_to_bytes(gpu.memory_mib),
        memory_used_bytes=_mib_to_bytes(gpu.memory_used_mib),
        load=None if gpu.load_percent is None else min(1.0, gpu.load_percent / 100),
        is_used_outside=bool(gpu.processes),
        owners=owners[:GPU_OWNERS_MAX],
    )


def _mib_to_bytes(size_mib: int | None) -> int | None:
    return None if size_mib is None else size_mib << 20
