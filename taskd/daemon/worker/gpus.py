"""What the worker knows about its NVIDIA GPUs: their models, their load, and which are in use outside taskd."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable

from taskd.core.tasks.constraints import MIXED
from taskd.daemon.logs import log
from taskd.daemon.worker.devices import Devices
from taskd.protocol.messages import GPU_OWNERS_MAX, GPUS_MAX, GpuUsage, Problem
from taskd.supervisor.messages import FoundGpu, GpuReport, QueryGpus

PERIOD_S = 5.0
# Time limit for one call of nvidia-smi. Without persistence mode, a call takes seconds on many GPUs.
QUERY_S_MAX = 10.0
# Wait for the first report at start-up. Short, or the leader would give up the tasks of a restarting worker.
START_WAIT_S = 2.0
MODEL_CHARS_MAX = 64
MODEL_LABEL = "gpu.model"
MEMORY_LABEL = "gpu.memory"
ADVICE = "type `nvidia-smi` on this machine. If it hangs or fails too, repair the driver or restart the machine"
MISSING_ADVICE = "compare `nvidia-smi -L` on this machine with [worker] gpus, and see: sudo dmesg | grep NVRM"

Query = Callable[[QueryGpus, Callable[[GpuReport], None]], None]


class GpuMonitor:
    """Runs nvidia-smi through the supervisor, and withholds the GPUs that are in use outside taskd.

    Before the first report, no GPU is offered. While nvidia-smi fails, its last report counts.
    """

    def __init__(
        self, devices: Devices, query: Query, on_report: Callable[[], None], query_s_max: float = QUERY_S_MAX
    ) -> None:
        """`on_report` is called at once when GPUs or labels may have changed."""
        self._on_report = on_report
        self._devices = devices
        self._query = query
        self._query_s_max = query_s_max
        self._found: tuple[FoundGpu, ...] = ()
        self._error = ""
        self._answered = asyncio.Event()

    async def open(self) -> None:
        """Wait a moment for the first report, so that the first offer usually has the GPUs and their labels."""
        self._devices.withhold_gpus(self._devices.nvidia_gpus)
        await self._ask(START_WAIT_S)

    async def run(self) -> None:
        """Ask again and again, until cancelled."""
        while True:
            await self.refresh()
            await asyncio.sleep(PERIOD_S)

    async def refresh(self) -> None:
        """Ask once, and wait for the report."""
        wait_s = 2 * self._query_s_max + START_WAIT_S  # A report takes two calls of nvidia-smi.
        if not await self._ask(wait_s):
            self._take(GpuReport(error=f"nvidia-smi does not answer within {wait_s:g} s"))

    def problems(self) -> list[Problem]:
        """GPUs that are gone, and an nvidia-smi that hangs, fails, or prints something unexpected."""
        found = [
            Problem("gpu", f"nvidia-smi does not list GPU {name}, so no task gets it", MISSING_ADVICE, subject=name)
            for name in self._missing()
        ]
        if self._error:
            found.append(
                Problem("gpu", f"{self._error}, so GPUs that are in use outside taskd are not noticed", ADVICE)
            )
        return found

    def _missing(self) -> list[str]:
        """GPUs in the settings that the last report lacks. Parts of a GPU (MIG) are never in a report."""
        if not self._found:
            return []
        return [name for name in self._devices.nvidia_gpus if not name.startswith("MIG-") and not self._find(name)]

    def labels(self) -> dict[str, str]:
        """The model and the memory of the GPUs. A task can get any of them, so a label must be true of all."""
        missing = self._missing()
        gpus = [self._find(name) for name in self._devices.nvidia_gpus if name not in missing]
        values = {
            MODEL_LABEL: {_model(gpu) for gpu in gpus},
            MEMORY_LABEL: {_memory(gpu) for gpu in gpus},
        }
        return {label: found.pop() if len(found) == 1 else MIXED for label, found in values.items() if any(found)}

    def usage(self) -> tuple[GpuUsage, ...]:
        """The GPUs of this worker that nvidia-smi lists."""
        gpus = [(name, self._find(name)) for name in self._devices.nvidia_gpus]
        return tuple(_usage(name, gpu, self._devices.owners_of_gpu(name)) for name, gpu in gpus if gpu is not None)[
            :GPUS_MAX
        ]

    async def _ask(self, wait_s: float) -> bool:
        """Returns whether a report came within this time. A later report is used too."""
        if not self._devices.nvidia_gpus:
            self._take(GpuReport())
            return True
        self._answered.clear()
        self._query(QueryGpus(self._query_s_max), self._take)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._answered.wait()
        return self._answered.is_set()

    def _take(self, report: GpuReport) -> None:
        if report.error and not self._error:
            log("warning", "the state of the GPUs is unknown", reason=report.error)
        self._error = report.error
        if not report.error:
            self._found = report.gpus
        self._answered.set()
        used_outside = [gpu.name for gpu in self.usage() if gpu.is_used_outside]
        self._devices.withhold_gpus(used_outside + self._missing())
        self._on_report()

    def _find(self, name: str) -> FoundGpu | None:
        """The settings name a GPU as CUDA_VISIBLE_DEVICES does: by its index, or by the beginning of its UUID."""
        return next((gpu for gpu in self._found if name == gpu.index or gpu.uuid.startswith(name)), None)


def _model(gpu: FoundGpu | None) -> str:
    """A word that needs no quotes in a shell, such as "GeForce-RTX-4090". Empty if the model is unknown."""
    if gpu is None:
        return ""
    words = re.findall(r"[A-Za-z0-9.]+", gpu.model.removeprefix("NVIDIA "))
    return "-".join(words)[:MODEL_CHARS_MAX]


def _memory(gpu: FoundGpu | None) -> str:
    if gpu is None or gpu.memory_mib is None:
        return ""
    return f"{round(gpu.memory_mib / 1024)}GiB"


def _usage(name: str, gpu: FoundGpu, owners: tuple[str, ...]) -> GpuUsage:
    return GpuUsage(
        name=name,
        model=_model(gpu),
        memory_bytes=_bytes(gpu.memory_mib),
        memory_used_bytes=_bytes(gpu.memory_used_mib),
        load=None if gpu.load_percent is None else min(1.0, gpu.load_percent / 100),
        is_used_outside=gpu.is_used_outside,
        owners=owners[:GPU_OWNERS_MAX],
    )


def _bytes(size_mib: int | None) -> int | None:
    return None if size_mib is None else size_mib << 20
