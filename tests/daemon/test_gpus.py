"""GPU monitoring with a real supervisor and a fake nvidia-smi."""

import asyncio
import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from taskd.config.settings import WorkerSection
from taskd.daemon.worker.devices import Devices
from taskd.daemon.worker.gpus import GpuMonitor
from taskd.protocol.messages import EMPTY_OFFER, GpuUsage
from taskd.version import VERSION
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor.gpus.external_use import ExternalUseFilter, is_in_host_pid_namespace
from taskd.worker.supervisor.main import SupervisorSettings
from tests.support.nvidia_smi import RTX, NvidiaSmi

NO_SUCH_PID = 1 << 23


@pytest.fixture
def smi(tmp_path: Path) -> NvidiaSmi:
    return NvidiaSmi(tmp_path / "bin")


@pytest.fixture
async def supervisor(tmp_path: Path, smi: NvidiaSmi) -> AsyncIterator[SupervisorClient]:
    connect = msg.Connect(VERSION, os.urandom(16).hex(), {"PATH": smi.path})
    client = SupervisorClient(tmp_path, connect, msg.Configure(), SupervisorSettings(str(tmp_path)))
    await client.open()
    yield client
    await client.close()


def make_monitor(supervisor: SupervisorClient, query_s_max: float = 60.0) -> tuple[GpuMonitor, Devices]:
    devices = Devices(WorkerSection())
    monitor = GpuMonitor(
        2.0,
        devices,
        supervisor,
        on_change=lambda: None,
        restart_handlers=lambda: asyncio.sleep(0),
        query_s_max=query_s_max,
    )
    return monitor, devices


async def test_only_non_taskd_processes_using_much_gpu_memory_make_gpu_unavailable(
    supervisor: SupervisorClient, smi: NvidiaSmi
) -> None:
    monitor, devices = make_monitor(supervisor)
    pid = os.getpid()
    harmless = [(0, pid, 900, "/usr/lib/xorg/Xorg"), (0, pid, 256, "ptyxis")]
    for process, name in {
        (1, pid, 257, "/home/anna/tra\x1bin --password a,b"): "train",
        (1, pid, "[N/A]", "python"): "python",
        (1, "[N/A]", "[N/A]", "[N/A]"): "an unknown program",
    }.items():
        smi.processes(*harmless, process)
        await monitor.run_once()
        assert monitor.usage() == (
            GpuUsage("0", "GeForce-RTX-4090", 24564 << 20, 1200 << 20, 0.35, is_used_outside=False),
            GpuUsage("1", "GeForce-RTX-4090", 24564 << 20, 1200 << 20, 0.35, is_used_outside=True),
        )
        assert (devices.unoffered_amount, monitor.inventory.problems()) == (1000, [])
        assert devices.apply_to(EMPTY_OFFER).excluded_reason == f"in use outside taskd by {name}"
    for script in (
        "exec yes",
        "seq -f %g,GPU-1,1,1,1,T4 7000",
        "kill -KILL $PPID",
    ):  # If a query fails, the last good result still applies.
        smi.before(script)
        await monitor.run_once()
        assert (devices.unoffered_amount, len(monitor.inventory.problems())) == (1000, 1)
    smi.reset()
    await monitor.run_once()
    assert (devices.unoffered_amount, monitor.inventory.problems()) == (0, [])


async def test_small_process_makes_exclusive_mode_gpu_unavailable(supervisor: SupervisorClient, smi: NvidiaSmi) -> None:
    monitor, _ = make_monitor(supervisor)
    smi.gpus(RTX, RTX, compute_mode="Exclusive_Process")
    smi.processes((0, os.getpid(), 74, "python"), (1, os.getpid(), 30, "nvidia-cuda-mps-server"))
    await monitor.run_once()
    assert monitor.inventory.gpu_set().excluded == {"0"}


async def test_dead_process_makes_gpu_unavailable_only_if_its_gpu_memory_stays_allocated(
    supervisor: SupervisorClient, smi: NvidiaSmi
) -> None:
    monitor, devices = make_monitor(supervisor)
    smi.processes((0, NO_SUCH_PID, 9000, "[Not Found]"))
    await monitor.run_once()
    assert devices.unoffered_amount == 0
    await monitor.run_once()
    assert devices.unoffered_amount == (1000 if is_in_host_pid_namespace() else 0)


def test_process_left_by_finished_task_counts_as_gpu_use_outside_taskd() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        gpu = msg.FoundGpu("0", "GPU-0", "T4", 15360, 9000, 0, False, (msg.GpuProcess(child.pid, "python", 9000),))
        report = msg.GpusChecked("nvidia", ("0",), listing=msg.GpuListing((gpu,)))
        assert ExternalUseFilter(list).filter_report(report).listing.gpus[0].processes == ()
        assert ExternalUseFilter(lambda: [child.pid]).filter_report(report) == report


async def test_hung_nvidia_smi_is_killed(supervisor: SupervisorClient, smi: NvidiaSmi) -> None:
    monitor, devices = make_monitor(supervisor, query_s_max=0.1)
    smi.before("sleep 3600")
    while not monitor.inventory.problems():
        await monitor.open()
    assert "did not respond" in monitor.inventory.problems()[0].text
    assert devices.unoffered_amount == 0
    smi.before("")
    monitor, _ = make_monitor(supervisor)
    while not monitor.usage():  # The supervisor starts a new query only after the previous process has exited.
        await monitor.run_once()


async def test_concurrent_gpu_queries_share_one_nvidia_smi_run_and_all_get_responses(
    supervisor: SupervisorClient, smi: NvidiaSmi
) -> None:
    os.mkfifo(smi.directory / "pipe")
    smi.before("echo >>starts; cat pipe; exit")
    reports: asyncio.Queue[msg.GpusChecked] = asyncio.Queue()
    for time_max_s in (60.0, 60.0, 0.0):
        supervisor.query_gpus(msg.QueryGpus(time_max_s), reports.put_nowait)
    assert (await reports.get()).error == ""
    assert "the GPU driver did not respond" in (await reports.get()).error
    await asyncio.to_thread((smi.directory / "pipe").write_text, "late")
    assert "late" in (await reports.get()).error
    assert (smi.directory / "starts").read_text() == "\n"
