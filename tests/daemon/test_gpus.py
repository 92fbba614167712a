"""What a worker learns from nvidia-smi. The supervisor is real, and nvidia-smi is a script."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from taskd.config.settings import WorkerSection
from taskd.core.tasks.constraints import matches, parse
from taskd.daemon.worker.devices import Devices
from taskd.daemon.worker.gpus import GpuMonitor
from taskd.protocol.messages import GpuUsage
from taskd.runner.supervisor_client import SupervisorClient
from taskd.supervisor import messages as msg
from taskd.supervisor.main import SupervisorSettings
from taskd.version import VERSION
from tests.support.nvidia_smi import RTX, T4, NvidiaSmi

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


def monitor_of(supervisor: SupervisorClient, *names: str, query_s_max: float = 60.0) -> tuple[GpuMonitor, Devices]:
    devices = Devices(WorkerSection(gpus=names or ("0", "1")), Path("/nonexistent"))
    return GpuMonitor(devices, supervisor.query_gpus, lambda: None, query_s_max), devices


async def test_only_living_programs_outside_taskd_hold_a_gpu(supervisor: SupervisorClient, smi: NvidiaSmi) -> None:
    monitor, devices = monitor_of(supervisor)
    smi.processes((0, os.getpid(), "/usr/lib/xorg/Xorg"), (0, NO_SUCH_PID, "python"), (1, os.getpid(), "a, b"))
    await monitor.refresh()
    assert monitor.usage() == (
        GpuUsage("0", "GeForce-RTX-4090", 24564 << 20, 1200 << 20, 0.35, is_used_outside=False),
        GpuUsage("1", "GeForce-RTX-4090", 24564 << 20, 1200 << 20, 0.35, is_used_outside=True),
    )
    assert (devices.withheld_amount, monitor.problems()) == (1000, [])
    smi.processes()
    await monitor.refresh()
    assert devices.withheld_amount == 0


async def test_labels_are_true_of_every_gpu_that_a_task_can_get(supervisor: SupervisorClient, smi: NvidiaSmi) -> None:
    async def labels(*names: str) -> dict[str, str]:
        monitor, _ = monitor_of(supervisor, *names)
        await monitor.refresh()
        return monitor.labels()

    smi.gpus(RTX, T4, "[N/A], [N/A], [Not Supported], [Unknown Error]")
    assert await labels("0") == {"gpu.model": "GeForce-RTX-4090", "gpu.memory": "24GiB"}
    assert await labels("GPU-1f") == {"gpu.model": "Tesla-T4", "gpu.memory": "15GiB"}
    assert await labels("2") == await labels("MIG-8f1c") == {}
    for mixed in (await labels("0", "1"), await labels("1", "2")):
        for text in ("gpu.model=Tesla-T4", "gpu.model!=Tesla-T4", "gpu.memory in 15GiB,80GiB", "gpu.memory!=15GiB"):
            assert not matches(parse(text), mixed), text


async def test_a_gpu_that_vanishes_is_withheld_and_is_a_problem(supervisor: SupervisorClient, smi: NvidiaSmi) -> None:
    monitor, devices = monitor_of(supervisor, "0", "1")
    smi.gpus(T4)
    await monitor.refresh()
    assert [problem.text for problem in monitor.problems()] == ["nvidia-smi does not list GPU 1, so no task gets it"]
    assert (devices.withheld_amount, monitor.labels()["gpu.model"]) == (1000, "Tesla-T4")
    smi.gpus(T4, T4)
    await monitor.refresh()
    assert (devices.withheld_amount, monitor.problems()) == (0, [])


async def test_nonsense_is_a_problem_and_the_last_report_counts(supervisor: SupervisorClient, smi: NvidiaSmi) -> None:
    monitor, devices = monitor_of(supervisor)
    smi.processes((1, "[N/A]", "[N/A]"))
    await monitor.refresh()
    for script, words in (
        ("echo 'Driver/library version mismatch'; exit 18", "status 18: 'Driver/library version mismatch'"),
        (r"printf '\377\033[2J\n'", "unexpected line"),
        ("echo a,b,c,d,e,f", "unexpected line: 'a,b,c,d,e,f'"),
        ("exit 0", "lists no GPU"),
        ("exec yes", "fails with status"),
    ):
        smi.before(script)
        await monitor.refresh()
        (problem,) = monitor.problems()
        assert (problem.kind, words in problem.text, problem.text.isprintable()) == ("gpu", True, True), problem
        assert (devices.withheld_amount, monitor.labels()["gpu.memory"]) == (1000, "24GiB")
    smi.before("")
    await monitor.refresh()
    assert monitor.problems() == []


async def test_a_hanging_nvidia_smi_is_killed(supervisor: SupervisorClient, smi: NvidiaSmi) -> None:
    monitor, devices = monitor_of(supervisor, query_s_max=0.1)
    smi.before("sleep 3600")
    await monitor.open()
    await monitor.refresh()
    assert "does not answer" in monitor.problems()[0].text
    assert devices.withheld_amount == 0
    smi.before("")
    monitor, _ = monitor_of(supervisor)
    while not monitor.usage():  # The supervisor only starts the next one when the last one is gone.
        await monitor.refresh()


async def test_only_one_nvidia_smi_runs_at_a_time(supervisor: SupervisorClient, smi: NvidiaSmi) -> None:
    os.mkfifo(smi.directory / "pipe")
    smi.before("echo >>starts; cat pipe; exit 1")
    reports: asyncio.Queue[msg.GpuReport] = asyncio.Queue()
    for _ in range(5):
        supervisor.query_gpus(msg.QueryGpus(60.0), reports.put_nowait)
    await asyncio.to_thread((smi.directory / "pipe").write_text, "late")
    assert "late" in (await reports.get()).error
    assert (smi.directory / "starts").read_text() == "\n"
